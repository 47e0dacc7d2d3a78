//! The functions that hafleet adds to CEL: list helpers such as `sum`, and fleet-wide checks such as `up`.
//!
//! The checks read one [`PartialResult`] per node, which has that node's statistics and status.

use std::sync::Arc;

use cel::Value;

use crate::answer::CheckStatus;
use crate::checks::{Check, Percentage};
use crate::partial_result::{GatheredResults, PartialResult, backend_suggestions};
use crate::tally::Tally;
use crate::v1::{ConvergedCheck, NodePart, RestartImpactCheck, RollingRestartCheck, UpCheck};

use super::budget::{Budget, EvalError};
use super::functions::Function;
use super::operators;

/// The cost of a check per statistics row and per partial result. It is charged to the [`Budget`] that limits an
/// evaluation.
const CHECK_STEPS_PER_ROW: usize = 8;
const CHECK_STEPS_PER_NODE: usize = 64;

pub(super) fn call(
    function: Function,
    arguments: &[Value],
    gathered: &GatheredResults,
    budget: &mut Budget,
) -> Result<Value, EvalError> {
    for argument in arguments {
        budget.charge_string_read(argument)?;
    }
    match (function, arguments) {
        (Function::Sum, [Value::List(values)]) => sum(values, budget),
        (Function::Min | Function::Max, [Value::List(values)]) => {
            min_or_max(function, values, budget)
        }
        (Function::Flatten, [Value::List(lists)]) => flatten(lists, budget),
        (
            Function::RollingRestartable,
            [Value::String(backend), Value::Int(at_a_time), fraction],
        ) => {
            let fraction = match fraction {
                Value::Float(fraction) => *fraction,
                Value::Int(0) => 0.0,
                Value::Int(1) => 1.0,
                // Any other value is invalid. Pass NaN, so that `Percentage::new` returns its error.
                _ => f64::NAN,
            };
            let min_up =
                Percentage::new(fraction).map_err(|error| EvalError::failed(error.to_string()))?;
            let at_a_time = u32::try_from(*at_a_time).ok().filter(|count| *count > 0);
            let at_a_time =
                at_a_time.ok_or_else(|| EvalError::failed("AT_A_TIME must be at least 1"))?;
            let check = Check::RollingRestart(RollingRestartCheck {
                backend: backend.to_string(),
                at_a_time,
                min_up_millionths: min_up.millionths(),
            });
            run_check(&check, gathered, budget, |stats| {
                Tally::from_statistics(stats, backend, |_| false)
                    .into_iter()
                    .collect()
            })
        }
        (Function::Up, [Value::String(backend)]) => {
            let check = Check::Up(UpCheck {
                backend: backend.to_string(),
                ..UpCheck::default()
            });
            run_check(&check, gathered, budget, |stats| {
                Tally::from_statistics(stats, backend, |_| false)
                    .into_iter()
                    .collect()
            })
        }
        (Function::SurvivesRestart, [Value::String(server)]) => {
            let servers = vec![server.to_string()];
            let check = Check::RestartImpact(RestartImpactCheck { servers });
            let request = check.partial_result_request(gathered.at);
            run_check(&check, gathered, budget, |stats| {
                request.impact_tallies(stats)
            })
        }
        (Function::Converged, []) => run_check(
            &Check::Converged(ConvergedCheck {}),
            gathered,
            budget,
            |_| Vec::new(),
        ),
        (Function::Connections, []) => {
            budget.charge_steps(gathered.partial_results.len())?;
            let connections = gathered
                .partial_results
                .iter()
                .filter_map(PartialResult::connections);
            let sum = connections.fold(0, u64::saturating_add);
            Ok(Value::Int(i64::try_from(sum).unwrap_or(i64::MAX)))
        }
        _ => Err(EvalError::failed(format!("expected {}", function.usage()))),
    }
}

/// Runs a fleet-wide check and converts its Nagios status ([`CheckStatus`]) to a bool. UNKNOWN becomes an error.
///
/// A check does not read the statistics directly. It reads server counts, called *tallies*. `count_servers` computes
/// the tallies from each partial result's statistics.
fn run_check(
    check: &Check,
    gathered: &GatheredResults,
    budget: &mut Budget,
    count_servers: impl Fn(&crate::Statistics) -> Vec<Tally>,
) -> Result<Value, EvalError> {
    budget.charge_steps(
        gathered.row_count() * CHECK_STEPS_PER_ROW
            + gathered.partial_results.len() * CHECK_STEPS_PER_NODE,
    )?;
    let with_tallies = |partial: &PartialResult| PartialResult {
        message: NodePart {
            tallies: partial
                .table
                .as_ref()
                .map(&count_servers)
                .unwrap_or_default(),
            backends: partial
                .table
                .as_ref()
                .map(backend_suggestions)
                .unwrap_or_default(),
            ..partial.message.clone()
        },
        age: partial.age,
        ..PartialResult::default()
    };
    let gathered = GatheredResults {
        partial_results: gathered.partial_results.iter().map(with_tallies).collect(),
        missing: gathered.missing.clone(),
        newest_revision: gathered.newest_revision.clone(),
        newest_endpoints: gathered.newest_endpoints.clone(),
        at: gathered.at,
    };
    // `u32::MAX` allows any number of nodes to be missing. `Expression::answer` has already enforced the user's limit.
    let answer = check.answer(&gathered, u32::MAX);
    match answer.standing() {
        CheckStatus::Ok => Ok(Value::Bool(true)),
        // A warning normally counts as true: a degraded backend is still up. The exception is `converged`, for which a
        // warning means that a node has an outdated revision.
        CheckStatus::Warning => Ok(Value::Bool(!matches!(check, Check::Converged(_)))),
        CheckStatus::Critical => Ok(Value::Bool(false)),
        CheckStatus::Unknown | CheckStatus::Unspecified => Err(EvalError::failed(answer.summary)),
    }
}

fn flatten(lists: &[Value], budget: &mut Budget) -> Result<Value, EvalError> {
    let mut flattened = Vec::new();
    for list in lists {
        let Value::List(values) = list else {
            return Err(EvalError::failed("flatten requires a list of lists"));
        };
        budget.allocate((1 + values.len()) * size_of::<Value>())?;
        flattened.extend(values.iter().cloned());
    }
    Ok(Value::List(Arc::new(flattened)))
}

fn sum(values: &[Value], budget: &mut Budget) -> Result<Value, EvalError> {
    budget.charge_steps(values.len())?;
    let mut total = Value::Int(0);
    for (index, value) in values.iter().enumerate() {
        total = match (&total, value) {
            // The first element determines the type of the sum.
            (_, first @ (Value::Float(_) | Value::UInt(_))) if index == 0 => first.clone(),
            (Value::Int(left), Value::Int(right)) => Value::Int(left.saturating_add(*right)),
            (Value::UInt(left), Value::UInt(right)) => Value::UInt(left.saturating_add(*right)),
            (Value::Float(left), Value::Float(right)) => Value::Float(left + right),
            _ => {
                return Err(EvalError::failed(
                    "sum requires a list of numbers of the same type",
                ));
            }
        };
    }
    Ok(total)
}

fn min_or_max(
    function: Function,
    values: &[Value],
    budget: &mut Budget,
) -> Result<Value, EvalError> {
    let Some((first, rest)) = values.split_first() else {
        return Err(EvalError::failed("an empty list has no minimum or maximum"));
    };
    let mut best = first;
    for value in rest {
        budget.charge_steps(1)?;
        let order = operators::compare(value, best, budget)?;
        let is_better = match function {
            Function::Min => order.is_lt(),
            _ => order.is_gt(),
        };
        if is_better {
            best = value;
        }
    }
    Ok(best.clone())
}
