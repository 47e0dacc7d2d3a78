//! Operators and functions of the language on values.

use std::sync::{Arc, LazyLock};

use cel::common::ast::operators as op;
use cel::common::value::{CowVal, Val};
use cel::objects::{KeyRef, Map};
use cel::{Env, ExecutionError, ResolveResult, Value};

use super::budget::{Budget, Stop};

/// What is said where an operator has values that it cannot take.
pub(super) const TYPES: &str = "the values have incompatible types";

/// More than a number takes as a text, in bytes.
const SHORT: usize = 64;

/// The value of an operator or function that looks at all of its arguments.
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
    let found = match (name, &value) {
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
    found.ok_or_else(|| Stop::failed(format!("cannot apply {} to this value", spoken(name))))
}

/// What people call an operator or function.
fn spoken(name: &str) -> &str {
    match name {
        op::NEGATE => "-",
        name => name,
    }
}

/// What the language's own conversion `name` makes of a plain value.
fn converted(name: &str, value: Value) -> Option<Value> {
    static LANGUAGE: LazyLock<Env> = LazyLock::new(Env::stdlib);
    let value: Box<dyn Val> = value.try_into().ok()?;
    let arguments = vec![CowVal::from(value)];
    let convert = LANGUAGE.find_overload(name, &arguments)?;
    convert(arguments).ok()?.as_ref().try_into().ok()
}

/// The whole number that `value` is, whatever its type; any other value as it is. None of a fraction.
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
    let is_so = match (name, &left, &right) {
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
        (op::IN, wanted, Value::List(values)) => {
            for value in values.iter() {
                if equal(value, wanted, budget)? {
                    return Ok(Value::Bool(true));
                }
            }
            false
        }
        (op::IN, wanted, Value::Map(map)) => entry(map, wanted, budget)?.is_some(),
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
    Ok(Value::Bool(is_so))
}

/// How many bytes `left + right` makes or copies. A left side that nobody else has is added to where it is.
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
        ExecutionError::Overflow(sign, ..) => {
            Stop::failed(format!("integer overflow in {sign}"))
        }
        _ => Stop::failed(TYPES),
    })
}

/// Which of two values is greater.
pub(super) fn compared(
    one: &Value,
    other: &Value,
    budget: &mut Budget,
) -> Result<std::cmp::Ordering, Stop> {
    if let (Value::String(one), Value::String(other)) = (one, other) {
        budget.read(one.len().min(other.len()))?;
    }
    let order = one.partial_cmp(other);
    order.ok_or_else(|| Stop::failed(TYPES))
}

/// Whether two values are the same. What is shared in them is looked at as often as it is there.
fn equal(one: &Value, other: &Value, budget: &mut Budget) -> Result<bool, Stop> {
    budget.step(1)?;
    match (one, other) {
        (Value::List(one), Value::List(other)) => {
            if one.len() != other.len() {
                return Ok(false);
            }
            for (one, other) in one.iter().zip(other.iter()) {
                if !equal(one, other, budget)? {
                    return Ok(false);
                }
            }
            Ok(true)
        }
        (Value::Map(one), Value::Map(other)) => {
            if one.map.len() != other.map.len() {
                return Ok(false);
            }
            for (key, value) in one.map.iter() {
                let is_same = match other.get(key) {
                    Some(other) => equal(value, other, budget)?,
                    None => false,
                };
                if !is_same {
                    return Ok(false);
                }
            }
            Ok(true)
        }
        (Value::String(one), Value::String(other)) => {
            budget.read(one.len().min(other.len()))?;
            Ok(one == other)
        }
        _ => Ok(one == other),
    }
}

fn index(of: &Value, place: &Value, budget: &mut Budget) -> Result<Value, Stop> {
    match of {
        Value::List(values) => {
            let place = match whole(place) {
                Some(Value::Int(place)) => usize::try_from(place).ok(),
                Some(Value::UInt(place)) => usize::try_from(place).ok(),
                _ => return Err(Stop::failed(TYPES)),
            };
            let found = place.and_then(|place| values.get(place)).cloned();
            found.ok_or_else(|| Stop::failed("list index out of range"))
        }
        Value::Map(map) => {
            let found = entry(map, place, budget)?.cloned();
            found.ok_or_else(|| match place {
                Value::String(name) => missing(name),
                _ => Stop::failed("map key not found"),
            })
        }
        _ => Err(Stop::failed(TYPES)),
    }
}

/// The value of `key`, where a number is the same key whatever its type.
fn entry<'a>(map: &'a Map, key: &Value, budget: &mut Budget) -> Result<Option<&'a Value>, Stop> {
    budget.read_text(key)?;
    let Some(whole) = whole(key) else {
        return Ok(None);
    };
    let key = KeyRef::try_from(&whole).map_err(|_| Stop::failed(TYPES))?;
    Ok(map.get(&key))
}

/// What is said of something that lacks `name`.
pub(super) fn missing(name: &str) -> Stop {
    Stop::failed(format!(
        "a value has no {name}: HAProxy leaves a column empty where it does not apply; test for it with has(x.{name})"
    ))
}
