//! The names and signatures of the functions that hafleet adds to CEL.

use super::types::Type;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Function {
    Sum,
    Min,
    Max,
    Flatten,
    RollingRestartable,
    Up,
    SurvivesRestart,
    Converged,
    Connections,
}

impl Function {
    pub(super) const ALL: [(&'static str, Self); 9] = [
        ("sum", Self::Sum),
        ("min", Self::Min),
        ("max", Self::Max),
        ("flatten", Self::Flatten),
        ("rolling_restartable", Self::RollingRestartable),
        ("up", Self::Up),
        ("survives_restart", Self::SurvivesRestart),
        ("converged", Self::Converged),
        ("connections", Self::Connections),
    ];

    pub(super) fn find(name: &str) -> Option<Self> {
        let entry = Self::ALL
            .iter()
            .find(|(function_name, _)| *function_name == name);
        entry.map(|(_, function)| *function)
    }

    /// Returns the signature, for error messages.
    pub(super) fn usage(self) -> &'static str {
        match self {
            Self::Sum => "sum(LIST of numbers)",
            Self::Min => "min(LIST of numbers)",
            Self::Max => "max(LIST of numbers)",
            Self::Flatten => "flatten(LIST of lists)",
            Self::RollingRestartable => {
                "rolling_restartable(\"BACKEND\", AT_A_TIME, MIN_UP), such as (\"app\", 2, 0.8)"
            }
            Self::Up => "up(\"BACKEND\")",
            Self::SurvivesRestart => "survives_restart(\"SERVER\")",
            Self::Converged => "converged()",
            Self::Connections => "connections()",
        }
    }

    /// Returns the result type, or `None` if the function does not accept these argument types.
    pub(super) fn result_type(self, arguments: &[Type]) -> Option<Type> {
        let accepts = |expected: &[Type]| {
            let fits = expected
                .iter()
                .zip(arguments)
                .all(|(expected, actual)| expected.join(actual).is_some());
            expected.len() == arguments.len() && fits
        };
        match self {
            Self::Sum | Self::Min | Self::Max => match arguments {
                [Type::List(element)] if element.is_number() => Some(match &**element {
                    Type::Never => Type::Int,
                    element => element.clone(),
                }),
                [Type::Dyn] => Some(Type::Dyn),
                _ => None,
            },
            Self::Flatten => match arguments {
                [Type::List(element)] => match &**element {
                    Type::List(inner) => Some(Type::list((**inner).clone())),
                    unknown if unknown.is_dynamic() => Some(Type::list(unknown.clone())),
                    _ => None,
                },
                [Type::Dyn] => Some(Type::Dyn),
                _ => None,
            },
            Self::RollingRestartable => {
                let fraction_types = [Type::Double, Type::Int];
                let fits = |fraction: Type| accepts(&[Type::String, Type::Int, fraction]);
                fraction_types.into_iter().any(fits).then_some(Type::Bool)
            }
            Self::Up | Self::SurvivesRestart => accepts(&[Type::String]).then_some(Type::Bool),
            Self::Converged => accepts(&[]).then_some(Type::Bool),
            Self::Connections => accepts(&[]).then_some(Type::Int),
        }
    }
}
