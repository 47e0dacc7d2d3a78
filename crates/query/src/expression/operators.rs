//! CEL's standard operators and functions. They charge their work and memory to the query's [`Budget`], and fail when
//! the budget is exhausted.

use std::sync::{Arc, LazyLock};

use cel::common::ast::operators as op;
use cel::common::value::{CowVal, Val};
use cel::objects::{KeyRef, Map};
use cel::{Env, ExecutionError, ResolveResult, Value};

use super::budget::{Budget, EvalError};

pub(super) const TYPE_MISMATCH: &str = "the values have incompatible types";

/// An upper bound on the size of a number converted to a string.
const NUMBER_STRING_BYTES: usize = 64;

/// Applies an operator or function that does not short-circuit.
pub(super) fn call(
    name: &str,
    arguments: Vec<Value>,
    budget: &mut Budget,
) -> Result<Value, EvalError> {
    let arguments = match <[Value; 1]>::try_from(arguments) {
        Ok([value]) => return unary(name, value, budget),
        Err(arguments) => arguments,
    };
    match <[Value; 2]>::try_from(arguments) {
        Ok([left, right]) => binary(name, left, right, budget),
        Err(_) => Err(EvalError::failed(TYPE_MISMATCH)),
    }
}

fn unary(name: &str, value: Value, budget: &mut Budget) -> Result<Value, EvalError> {
    let int_value = |count: usize| Value::Int(i64::try_from(count).unwrap_or(i64::MAX));
    budget.charge_string_read(&value)?;
    let result = match (name, &value) {
        (op::LOGICAL_NOT, Value::Bool(value)) => Some(Value::Bool(!value)),
        (op::NEGATE, Value::Int(number)) => number.checked_neg().map(Value::Int),
        (op::NEGATE, Value::Float(number)) => Some(Value::Float(-number)),
        ("size", Value::List(values)) => Some(int_value(values.len())),
        ("size", Value::Map(map)) => Some(int_value(map.map.len())),
        ("size", Value::String(text)) => Some(int_value(text.chars().count())),
        ("dyn", _) | ("string", Value::String(_)) => Some(value),
        ("int" | "uint" | "double" | "string", _) => {
            budget.allocate(NUMBER_STRING_BYTES)?;
            convert_scalar(name, value)
        }
        _ => return Err(EvalError::failed(TYPE_MISMATCH)),
    };
    result.ok_or_else(|| {
        EvalError::failed(format!("cannot apply {} to this value", display_name(name)))
    })
}

/// Converts the parser's internal name for unary minus to `-`, for error messages.
fn display_name(name: &str) -> &str {
    match name {
        op::NEGATE => "-",
        name => name,
    }
}

/// Applies the standard conversion function `name` to a scalar.
fn convert_scalar(name: &str, value: Value) -> Option<Value> {
    static STDLIB: LazyLock<Env> = LazyLock::new(Env::stdlib);
    let value: Box<dyn Val> = value.try_into().ok()?;
    let arguments = vec![CowVal::from(value)];
    let convert = STDLIB.find_overload(name, &arguments)?;
    convert(arguments).ok()?.as_ref().try_into().ok()
}

/// Converts a float such as `2.0` to an integer, for use as an index or key. Returns `None` if no integer equals the
/// float. Values that are not floats are returned unchanged.
fn normalize_integer(value: &Value) -> Option<Value> {
    match value {
        Value::Float(number) if number.fract() == 0.0 => {
            let number = || Value::Float(*number);
            convert_scalar("int", number()).or_else(|| convert_scalar("uint", number()))
        }
        Value::Float(_) => None,
        other => Some(other.clone()),
    }
}

fn binary(name: &str, left: Value, right: Value, budget: &mut Budget) -> Result<Value, EvalError> {
    match name {
        op::ADD => {
            budget.allocate(concat_bytes(&left, &right))?;
            arithmetic_result(left + right)
        }
        op::SUBSTRACT => arithmetic_result(left - right),
        op::MULTIPLY => arithmetic_result(left * right),
        op::DIVIDE => arithmetic_result(left / right),
        op::MODULO => arithmetic_result(left % right),
        op::INDEX => index(&left, &right, budget),
        _ => predicate(name, &left, &right, budget).map(Value::Bool),
    }
}

/// Applies a binary operator or method that returns a bool: a comparison, `in`, or a string test such as `contains`.
fn predicate(
    name: &str,
    left: &Value,
    right: &Value,
    budget: &mut Budget,
) -> Result<bool, EvalError> {
    let result = match (name, left, right) {
        (op::EQUALS, ..) => equal(left, right, budget)?,
        (op::NOT_EQUALS, ..) => !equal(left, right, budget)?,
        (op::LESS | op::LESS_EQUALS | op::GREATER | op::GREATER_EQUALS, ..) => {
            let order = compare(left, right, budget)?;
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
                    return Ok(true);
                }
            }
            false
        }
        (op::IN, needle, Value::Map(map)) => lookup(map, needle, budget)?.is_some(),
        (_, Value::String(text), Value::String(pattern)) => {
            budget.charge_read(text.len() + pattern.len())?;
            match name {
                "contains" => text.contains(pattern.as_str()),
                "startsWith" => text.starts_with(pattern.as_str()),
                "endsWith" => text.ends_with(pattern.as_str()),
                _ => return Err(EvalError::failed(TYPE_MISMATCH)),
            }
        }
        _ => return Err(EvalError::failed(TYPE_MISMATCH)),
    };
    Ok(result)
}

/// Returns how many bytes `left + right` copies. `right` is always copied. `left` is copied only if its `Arc` has other
/// references, because otherwise it is extended in place.
fn concat_bytes(left: &Value, right: &Value) -> usize {
    let copied_len = |ref_count: usize, length: usize| if ref_count == 1 { 0 } else { length };
    match (left, right) {
        (Value::List(left), Value::List(right)) => {
            (copied_len(Arc::strong_count(left), left.len()) + right.len()) * size_of::<Value>()
        }
        (Value::String(left), Value::String(right)) => {
            copied_len(Arc::strong_count(left), left.len()) + right.len()
        }
        _ => 0,
    }
}

fn arithmetic_result(result: ResolveResult) -> Result<Value, EvalError> {
    result.map_err(|error| match error {
        ExecutionError::DivisionByZero(_) | ExecutionError::RemainderByZero(_) => {
            EvalError::failed("division by zero")
        }
        ExecutionError::Overflow(operator, ..) => {
            EvalError::failed(format!("integer overflow in {operator}"))
        }
        _ => EvalError::failed(TYPE_MISMATCH),
    })
}

pub(super) fn compare(
    left: &Value,
    right: &Value,
    budget: &mut Budget,
) -> Result<std::cmp::Ordering, EvalError> {
    if let (Value::String(left), Value::String(right)) = (left, right) {
        budget.charge_read(left.len().min(right.len()))?;
    }
    let order = left.partial_cmp(right);
    order.ok_or_else(|| EvalError::failed(TYPE_MISMATCH))
}

/// Compares two values recursively. Every comparison costs one step, even if the same shared value is visited again.
fn equal(left: &Value, right: &Value, budget: &mut Budget) -> Result<bool, EvalError> {
    budget.charge_steps(1)?;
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
            budget.charge_read(left.len().min(right.len()))?;
            Ok(left == right)
        }
        _ => Ok(left == right),
    }
}

fn index(container: &Value, key: &Value, budget: &mut Budget) -> Result<Value, EvalError> {
    match container {
        Value::List(values) => {
            let position = match normalize_integer(key) {
                Some(Value::Int(position)) => usize::try_from(position).ok(),
                Some(Value::UInt(position)) => usize::try_from(position).ok(),
                _ => return Err(EvalError::failed(TYPE_MISMATCH)),
            };
            let element = position.and_then(|position| values.get(position)).cloned();
            element.ok_or_else(|| EvalError::failed("list index out of range"))
        }
        Value::Map(map) => {
            let element = lookup(map, key, budget)?.cloned();
            element.ok_or_else(|| match key {
                Value::String(name) => missing_field(name),
                _ => EvalError::failed("map key not found"),
            })
        }
        _ => Err(EvalError::failed(TYPE_MISMATCH)),
    }
}

/// Looks up `key`, treating equal numbers of different types as the same key.
fn lookup<'a>(
    map: &'a Map,
    key: &Value,
    budget: &mut Budget,
) -> Result<Option<&'a Value>, EvalError> {
    budget.charge_string_read(key)?;
    // A fractional number cannot be a key.
    let Some(normalized) = normalize_integer(key) else {
        return Ok(None);
    };
    let key = KeyRef::try_from(&normalized).map_err(|_| EvalError::failed(TYPE_MISMATCH))?;
    Ok(map.get(&key))
}

pub(super) fn missing_field(name: &str) -> EvalError {
    EvalError::failed(format!(
        "a value has no {name}: HAProxy leaves a column empty where it does not apply; test for it with has(x.{name})"
    ))
}
