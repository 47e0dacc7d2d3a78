//! The implementation of the functions that hafleet adds to CEL.

use std::sync::Arc;

use cel::Value;

use crate::answer::Standing;
use crate::checks::{Check, Share};
use crate::part::{Asked, Part, some_backends};
use crate::tally::Tally;
use crate::v1::{ConvergedCheck, NodePart, RestartImpactCheck, RollingRestartCheck, UpCheck};

use super::budget::{Budget, Stop};
use super::functions::Function;
use super::operate;

/// The cost of running a built-in check, in steps per statistics row and per load balancer.
const STEPS_OF_A_ROW: usize = 8;
const STEPS_OF_A_PART: usize = 64;

pub(super) fn call(
    function: Function,
    arguments: &[Value],
    gathered: &Asked,
    budget: &mut Budget,
) -> Result<Value, Stop> {
    for argument in arguments {
        budget.read_text(argument)?;
    }
    match (function, arguments) {
        (Function::Sum, [Value::List(values)]) => sum(values, budget),
        (Function::Min | Function::Max, [Value::List(values)]) => extreme(function, values, budget),
        (Function::Flatten, [Value::List(lists)]) => flatten(lists, budget),
        (Function::RollingRestartable, [Value::String(backend), Value::Int(at_a_time), fraction]) => {
            let fraction = match fraction {
                Value::Float(fraction) => *fraction,
                Value::Int(0) => 0.0,
                Value::Int(1) => 1.0,
                _ => f64::NAN,
            };
            let min_up = Share::new(fraction).map_err(|error| Stop::failed(error.to_string()))?;
            let at_a_time = u32::try_from(*at_a_time).ok().filter(|count| *count > 0);
            let at_a_time =
                at_a_time.ok_or_else(|| Stop::failed("AT_A_TIME must be at least 1"))?;
            let check = Check::RollingRestart(RollingRestartCheck {
                backend: backend.to_string(),
                at_a_time,
                min_up_millionths: min_up.millionths(),
            });
            decide(&check, gathered, budget, |stats| {
                Tally::of(stats, backend, |_| false).into_iter().collect()
            })
        }
        (Function::Up, [Value::String(backend)]) => {
            let check = Check::Up(UpCheck {
                backend: backend.to_string(),
                ..UpCheck::default()
            });
            decide(&check, gathered, budget, |stats| {
                Tally::of(stats, backend, |_| false).into_iter().collect()
            })
        }
        (Function::SurvivesRestart, [Value::String(server)]) => {
            let servers = vec![server.to_string()];
            let check = Check::RestartImpact(RestartImpactCheck { servers });
            let request = check.wanted(gathered.at);
            decide(&check, gathered, budget, |stats| request.impacts(stats))
        }
        (Function::Converged, []) => {
            decide(&Check::Converged(ConvergedCheck {}), gathered, budget, |_| {
                Vec::new()
            })
        }
        (Function::Connections, []) => {
            budget.step(gathered.parts.len())?;
            let current = gathered.parts.iter().filter_map(Part::connections);
            let sum = current.fold(0, u64::saturating_add);
            Ok(Value::Int(i64::try_from(sum).unwrap_or(i64::MAX)))
        }
        _ => Err(Stop::failed(format!("expected {}", function.usage()))),
    }
}

/// Runs a built-in check and converts its status to a bool. An UNKNOWN status becomes an error.
fn decide(
    check: &Check,
    gathered: &Asked,
    budget: &mut Budget,
    tallies: impl Fn(&crate::Statistics) -> Vec<Tally>,
) -> Result<Value, Stop> {
    budget.step(gathered.rows() * STEPS_OF_A_ROW + gathered.parts.len() * STEPS_OF_A_PART)?;
    let part = |part: &Part| Part {
        message: NodePart {
            tallies: part.table.as_ref().map(&tallies).unwrap_or_default(),
            backends: part.table.as_ref().map(some_backends).unwrap_or_default(),
            ..part.message.clone()
        },
        age: part.age,
        ..Part::default()
    };
    let gathered = Asked {
        parts: gathered.parts.iter().map(part).collect(),
        missing: gathered.missing.clone(),
        newest_revision: gathered.newest_revision.clone(),
        newest_endpoints: gathered.newest_endpoints.clone(),
        at: gathered.at,
    };
    // `Expression::answer` has already enforced the limit on missing nodes.
    let answer = check.answer(&gathered, u32::MAX);
    match answer.standing() {
        Standing::Ok => Ok(Value::Bool(true)),
        Standing::Warning => Ok(Value::Bool(!matches!(check, Check::Converged(_)))),
        Standing::Critical => Ok(Value::Bool(false)),
        Standing::Unknown | Standing::Unspecified => Err(Stop::failed(answer.summary)),
    }
}

fn flatten(lists: &[Value], budget: &mut Budget) -> Result<Value, Stop> {
    let mut flattened = Vec::new();
    for list in lists {
        let Value::List(values) = list else {
            return Err(Stop::failed("flatten requires a list of lists"));
        };
        budget.make((1 + values.len()) * size_of::<Value>())?;
        flattened.extend(values.iter().cloned());
    }
    Ok(Value::List(Arc::new(flattened)))
}

fn sum(values: &[Value], budget: &mut Budget) -> Result<Value, Stop> {
    budget.step(values.len())?;
    let mut total = Value::Int(0);
    for (index, value) in values.iter().enumerate() {
        total = match (&total, value) {
            (_, first @ (Value::Float(_) | Value::UInt(_))) if index == 0 => first.clone(),
            (Value::Int(left), Value::Int(right)) => Value::Int(left.saturating_add(*right)),
            (Value::UInt(left), Value::UInt(right)) => Value::UInt(left.saturating_add(*right)),
            (Value::Float(left), Value::Float(right)) => Value::Float(left + right),
            _ => return Err(Stop::failed("sum requires a list of numbers of the same type")),
        };
    }
    Ok(total)
}

fn extreme(function: Function, values: &[Value], budget: &mut Budget) -> Result<Value, Stop> {
    let Some((first, rest)) = values.split_first() else {
        return Err(Stop::failed(
            "an empty list has no minimum or maximum",
        ));
    };
    let mut best = first;
    for value in rest {
        budget.step(1)?;
        let order = operate::compared(value, best, budget)?;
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
