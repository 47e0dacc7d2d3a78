//! CEL's standard operators and functions, with their cost charged to the budget.

use std::sync::{Arc, LazyLock};

use cel::common::ast::operators as op;
use cel::common::value::{CowVal, Val};
use cel::objects::{KeyRef, Map};
use cel::{Env, ExecutionError, ResolveResult, Value};

use super::budget::{Budget, Stop};

/// The error message for operands of unsupported types.
pub(super) const TYPES: &str = "the values have incompatible types";

/// An upper bound on the size of a number converted to a string.
const SHORT: usize = 64;

/// Applies an operator or function that does not short-circuit.
pub(super) fn call(name: &str, arguments: Vec<Value>, budget: &mut Budget) -> Result<Value, Stop> {
    let arguments = match <[Value; 1]>::try_from(arguments) {
        Ok([value]) => return of_one(name, value, budget),
        Err(arguments) => arguments,
    };
    match <[Value; 2]>::try_from(arguments) {
        Ok([left, right]) => of_two(name, left, right, budget),
        Err(_) => Err(Stop::failed(TYPES)),
    }
}

fn of_one(name: &str, value: Value, budget: &mut Budget) -> Result<Value, Stop> {
    let count = |count: usize| Value::Int(i64::try_from(count).unwrap_or(i64::MAX));
    budget.read_text(&value)?;
    let result = match (name, &value) {
        (op::LOGICAL_NOT, Value::Bool(value)) => Some(Value::Bool(!value)),
        (op::NEGATE, Value::Int(number)) => number.checked_neg().map(Value::Int),
        (op::NEGATE, Value::Float(number)) => Some(Value::Float(-number)),
        ("size", Value::List(values)) => Some(count(values.len())),
        ("size", Value::Map(map)) => Some(count(map.map.len())),
        ("size", Value::String(text)) => Some(count(text.chars().count())),
        ("dyn", _) | ("string", Value::String(_)) => Some(value),
        ("int" | "uint" | "double" | "string", _) => {
            budget.make(SHORT)?;
            converted(name, value)
        }
        _ => return Err(Stop::failed(TYPES)),
    };
    result.ok_or_else(|| Stop::failed(format!("cannot apply {} to this value", spoken(name))))
}

/// Returns the name of an operator or function as users write it.
fn spoken(name: &str) -> &str {
    match name {
        op::NEGATE => "-",
        name => name,
    }
}

/// Applies the standard conversion function `name` to a scalar.
fn converted(name: &str, value: Value) -> Option<Value> {
    static LANGUAGE: LazyLock<Env> = LazyLock::new(Env::stdlib);
    let value: Box<dyn Val> = value.try_into().ok()?;
    let arguments = vec![CowVal::from(value)];
    let convert = LANGUAGE.find_overload(name, &arguments)?;
    convert(arguments).ok()?.as_ref().try_into().ok()
}

/// Converts an integral float to an integer, and returns `None` for any other float. Other values are returned
/// unchanged.
fn whole(value: &Value) -> Option<Value> {
    match value {
        Value::Float(number) if number.fract() == 0.0 => {
            let number = || Value::Float(*number);
            converted("int", number()).or_else(|| converted("uint", number()))
        }
        Value::Float(_) => None,
        other => Some(other.clone()),
    }
}

fn of_two(name: &str, left: Value, right: Value, budget: &mut Budget) -> Result<Value, Stop> {
    match name {
        op::ADD => {
            budget.make(grown(&left, &right))?;
            return worked_out(left + right);
        }
        op::SUBSTRACT => return worked_out(left - right),
        op::MULTIPLY => return worked_out(left * right),
        op::DIVIDE => return worked_out(left / right),
        op::MODULO => return worked_out(left % right),
        op::INDEX => return index(&left, &right, budget),
        _ => {}
    }
    let result = match (name, &left, &right) {
        (op::EQUALS, ..) => equal(&left, &right, budget)?,
        (op::NOT_EQUALS, ..) => !equal(&left, &right, budget)?,
        (op::LESS | op::LESS_EQUALS | op::GREATER | op::GREATER_EQUALS, ..) => {
            let order = compared(&left, &right, budget)?;
            match name {
                op::LESS => order.is_lt(),
                op::LESS_EQUALS => order.is_le(),
                op::GREATER => order.is_gt(),
                _ => order.is_ge(),
            }
        }
        (op::IN, needle, Value::List(values)) => {
            for value in values.iter() {
                if equal(value, needle, budget)? {
                    return Ok(Value::Bool(true));
                }
            }
            false
        }
        (op::IN, needle, Value::Map(map)) => entry(map, needle, budget)?.is_some(),
        (_, Value::String(text), Value::String(part)) => {
            budget.read(text.len() + part.len())?;
            match name {
                "contains" => text.contains(part.as_str()),
                "startsWith" => text.starts_with(part.as_str()),
                "endsWith" => text.ends_with(part.as_str()),
                _ => return Err(Stop::failed(TYPES)),
            }
        }
        _ => return Err(Stop::failed(TYPES)),
    };
    Ok(Value::Bool(result))
}

/// Returns the number of bytes that `left + right` allocates or copies. An unshared left operand is extended in place.
fn grown(left: &Value, right: &Value) -> usize {
    let copied = |owners: usize, length: usize| if owners == 1 { 0 } else { length };
    match (left, right) {
        (Value::List(left), Value::List(right)) => {
            (copied(Arc::strong_count(left), left.len()) + right.len()) * size_of::<Value>()
        }
        (Value::String(left), Value::String(right)) => {
            copied(Arc::strong_count(left), left.len()) + right.len()
        }
        _ => 0,
    }
}

fn worked_out(result: ResolveResult) -> Result<Value, Stop> {
    result.map_err(|error| match error {
        ExecutionError::DivisionByZero(_) | ExecutionError::RemainderByZero(_) => {
            Stop::failed("division by zero")
        }
        ExecutionError::Overflow(operator, ..) => {
            Stop::failed(format!("integer overflow in {operator}"))
        }
        _ => Stop::failed(TYPES),
    })
}

pub(super) fn compared(
    left: &Value,
    right: &Value,
    budget: &mut Budget,
) -> Result<std::cmp::Ordering, Stop> {
    if let (Value::String(left), Value::String(right)) = (left, right) {
        budget.read(left.len().min(right.len()))?;
    }
    let order = left.partial_cmp(right);
    order.ok_or_else(|| Stop::failed(TYPES))
}

/// Compares two values deeply. A shared value is charged once per occurrence.
fn equal(left: &Value, right: &Value, budget: &mut Budget) -> Result<bool, Stop> {
    budget.step(1)?;
    match (left, right) {
        (Value::List(left), Value::List(right)) => {
            if left.len() != right.len() {
                return Ok(false);
            }
            for (left, right) in left.iter().zip(right.iter()) {
                if !equal(left, right, budget)? {
                    return Ok(false);
                }
            }
            Ok(true)
        }
        (Value::Map(left), Value::Map(right)) => {
            if left.map.len() != right.map.len() {
                return Ok(false);
            }
            for (key, value) in left.map.iter() {
                let is_same = match right.get(key) {
                    Some(right) => equal(value, right, budget)?,
                    None => false,
                };
                if !is_same {
                    return Ok(false);
                }
            }
            Ok(true)
        }
        (Value::String(left), Value::String(right)) => {
            budget.read(left.len().min(right.len()))?;
            Ok(left == right)
        }
        _ => Ok(left == right),
    }
}

fn index(container: &Value, key: &Value, budget: &mut Budget) -> Result<Value, Stop> {
    match container {
        Value::List(values) => {
            let position = match whole(key) {
                Some(Value::Int(position)) => usize::try_from(position).ok(),
                Some(Value::UInt(position)) => usize::try_from(position).ok(),
                _ => return Err(Stop::failed(TYPES)),
            };
            let element = position.and_then(|position| values.get(position)).cloned();
            element.ok_or_else(|| Stop::failed("list index out of range"))
        }
        Value::Map(map) => {
            let element = entry(map, key, budget)?.cloned();
            element.ok_or_else(|| match key {
                Value::String(name) => missing(name),
                _ => Stop::failed("map key not found"),
            })
        }
        _ => Err(Stop::failed(TYPES)),
    }
}

/// Looks up `key`, treating equal numbers of different types as the same key.
fn entry<'a>(map: &'a Map, key: &Value, budget: &mut Budget) -> Result<Option<&'a Value>, Stop> {
    budget.read_text(key)?;
    let Some(normalized) = whole(key) else {
        return Ok(None);
    };
    let key = KeyRef::try_from(&normalized).map_err(|_| Stop::failed(TYPES))?;
    Ok(map.get(&key))
}

/// Returns the error for a value without the field `name`.
pub(super) fn missing(name: &str) -> Stop {
    Stop::failed(format!(
        "a value has no {name}: HAProxy leaves a column empty where it does not apply; test for it with has(x.{name})"
    ))
}
