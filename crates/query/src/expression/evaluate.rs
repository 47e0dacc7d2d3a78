//! The expression evaluator.
//!
//! hafleet uses the `cel` crate's parser but its own evaluator, so that it can charge each step to a [`Budget`] before
//! performing it. Values that are used twice are shared rather than copied.

use std::collections::HashMap;
use std::sync::Arc;

use cel::common::ast::operators as op;
use cel::common::ast::{
    CallExpr, ComprehensionExpr, EntryExpr, Expr, LiteralValue, MapExpr, SelectExpr,
};
use cel::objects::{Key, KeyRef, Map};
use cel::{IdedExpr, Value};
use serde_json::{Map as JsonMap, Number, Value as Json};

use crate::part::Asked;

use super::budget::{Budget, Stop};
use super::functions::Function;
use super::needs::Needs;
use super::operate::{self, TYPES};
use super::{ours, snapshot};

/// Estimated memory use in bytes: per element or entry, and the fixed overhead of a list, map or string.
const ELEMENT: usize = size_of::<Value>();
const LIST: usize = 64;
const ENTRY: usize = 2 * (size_of::<Key>() + ELEMENT);
const MAP: usize = 128;
const TEXT: usize = 64;

/// The maximum nesting depth of a result. JSON parsers reject deeper values.
const MAX_DEPTH: usize = 120;

type Found = Result<Value, Stop>;

/// Evaluates `root` over the gathered parts, and returns its value or the reason why it is unknown.
pub(super) fn evaluate(
    root: &IdedExpr,
    dependencies: &Needs,
    gathered: &Asked,
    budget: &mut Budget,
) -> Result<Json, String> {
    let value = Evaluation::begin(dependencies, gathered, budget).and_then(|mut evaluator| {
        let value = evaluator.value(root)?;
        evaluator.json(&value, MAX_DEPTH)
    });
    value.map_err(Stop::words)
}

pub(super) struct Evaluation<'a> {
    asked: &'a Asked,
    /// The variables in scope, innermost last.
    scope: Vec<(&'a str, Value)>,
    budget: &'a mut Budget,
}

impl<'a> Evaluation<'a> {
    pub(super) fn begin(
        dependencies: &Needs,
        gathered: &'a Asked,
        budget: &'a mut Budget,
    ) -> Result<Self, Stop> {
        let lbs = snapshot::lbs(&gathered.parts, dependencies, budget)?;
        let newest = Value::from(gathered.newest_revision.as_str());
        Ok(Self {
            asked: gathered,
            scope: vec![("lbs", lbs), ("newest_revision", newest)],
            budget,
        })
    }

    pub(super) fn value(&mut self, expression: &'a IdedExpr) -> Found {
        self.budget.step(1)?;
        let bytes = self.budget.bytes();
        let value = self.worked_out(expression);
        // A scalar result or an error keeps no intermediate allocation alive.
        if !matches!(value, Ok(Value::List(_) | Value::Map(_) | Value::String(_))) {
            self.budget.free(bytes);
        }
        value
    }

    fn worked_out(&mut self, expression: &'a IdedExpr) -> Found {
        match &expression.expr {
            Expr::Literal(literal) => self.literal(literal),
            Expr::Ident(name) => self.variable(name),
            Expr::Select(select) => self.select(select),
            Expr::Call(call) => self.call(call),
            Expr::List(list) => {
                self.budget.make(LIST + list.elements.len() * ELEMENT)?;
                let elements = list.elements.iter().map(|element| self.value(element));
                Ok(Value::List(Arc::new(elements.collect::<Result<_, _>>()?)))
            }
            Expr::Map(map) => self.map(map),
            Expr::Comprehension(comprehension) => self.comprehension(comprehension),
            Expr::Struct(_) | Expr::Unspecified => Err(Stop::failed("unsupported expression")),
        }
    }

    fn literal(&mut self, literal: &LiteralValue) -> Found {
        Ok(match literal {
            LiteralValue::Boolean(value) => Value::Bool(*value.inner()),
            LiteralValue::Double(value) => Value::Float(*value.inner()),
            LiteralValue::Int(value) => Value::Int(*value.inner()),
            LiteralValue::UInt(value) => Value::UInt(*value.inner()),
            LiteralValue::Null => Value::Null,
            LiteralValue::String(value) => {
                self.budget.make(TEXT + value.inner().len())?;
                Value::from(value.inner())
            }
            LiteralValue::Bytes(_) => return Err(Stop::failed(TYPES)),
        })
    }

    fn variable(&mut self, name: &str) -> Found {
        let mut scope = self.scope.iter_mut().rev();
        let bound_name = scope.find(|(bound_name, _)| *bound_name == name);
        let (_, value) = bound_name.ok_or_else(|| Stop::failed(format!("unknown variable {name}")))?;
        // A loop's accumulator is read once per iteration. Move it out, because sharing it would force a copy in each
        // iteration.
        Ok(match name.starts_with('@') {
            true => std::mem::replace(value, Value::Null),
            false => value.clone(),
        })
    }

    fn select(&mut self, select: &'a SelectExpr) -> Found {
        let Value::Map(map) = self.value(&select.operand)? else {
            return Err(Stop::failed(TYPES));
        };
        let field = map.get(&KeyRef::String(&select.field));
        match (field, select.test) {
            (field, true) => Ok(Value::Bool(field.is_some())),
            (Some(value), false) => Ok(value.clone()),
            (None, false) => Err(operate::missing(&select.field)),
        }
    }

    fn map(&mut self, map: &'a MapExpr) -> Found {
        self.budget.make(MAP + map.entries.len() * ENTRY)?;
        let mut result = Map {
            map: Arc::new(HashMap::new()),
        };
        for entry in &map.entries {
            let EntryExpr::MapEntry(entry) = &entry.expr else {
                return Err(Stop::failed("unsupported expression"));
            };
            let (key, value) = (self.value(&entry.key)?, self.value(&entry.value)?);
            self.budget.read_text(&key)?;
            let key: Key = key.try_into().map_err(|_| Stop::failed(TYPES))?;
            if result.get(&key).is_some() {
                return Err(Stop::failed(format!("duplicate map key {key}")));
            }
            Arc::make_mut(&mut result.map).insert(key, value);
        }
        Ok(Value::Map(result))
    }

    fn call(&mut self, call: &'a CallExpr) -> Found {
        match (call.func_name.as_str(), call.args.as_slice()) {
            (op::CONDITIONAL, [condition, if_true, if_false]) => {
                let chosen = if self.truth(condition)? { if_true } else { if_false };
                return self.value(chosen);
            }
            (op::LOGICAL_AND, [left, right]) => return self.either(left, right, false),
            (op::LOGICAL_OR, [left, right]) => return self.either(left, right, true),
            (op::NOT_STRICTLY_FALSE, [value]) => {
                return match self.truth(value) {
                    Err(Stop::Failed(_)) => Ok(Value::Bool(true)),
                    result => result.map(Value::Bool),
                };
            }
            _ => {}
        }
        let arguments = call.target.as_deref().into_iter().chain(&call.args);
        let arguments = arguments.map(|argument| self.value(argument));
        let arguments: Vec<_> = arguments.collect::<Result<_, _>>()?;
        match Function::find(&call.func_name) {
            Some(function) => ours::call(function, &arguments, self.asked, self.budget),
            None => operate::call(&call.func_name, arguments, self.budget),
        }
    }

    fn truth(&mut self, expression: &'a IdedExpr) -> Result<bool, Stop> {
        match self.value(expression)? {
            Value::Bool(value) => Ok(value),
            _ => Err(Stop::failed(TYPES)),
        }
    }

    /// Evaluates `||` (`decisive` is true) or `&&` (`decisive` is false). An operand equal to `decisive` determines the
    /// result even if the other operand fails.
    fn either(&mut self, left: &'a IdedExpr, right: &'a IdedExpr, decisive: bool) -> Found {
        let left = match self.truth(left) {
            Ok(left) if left == decisive => return Ok(Value::Bool(decisive)),
            Err(error @ Stop::Over(_)) => return Err(error),
            left => left,
        };
        match self.truth(right)? == decisive {
            true => Ok(Value::Bool(decisive)),
            false => left.map(Value::Bool),
        }
    }

    fn comprehension(&mut self, comprehension: &'a ComprehensionExpr) -> Found {
        let elements = match self.value(&comprehension.iter_range)? {
            Value::List(elements) => elements,
            Value::Map(map) => {
                self.budget.make(LIST + map.map.len() * ELEMENT)?;
                Arc::new(map.map.keys().map(Value::from).collect())
            }
            _ => return Err(Stop::failed(TYPES)),
        };
        let accumulator = self.value(&comprehension.accu_init)?;
        let outer_len = self.scope.len();
        self.scope.push((&comprehension.accu_var, accumulator));
        self.scope.push((&comprehension.iter_var, Value::Null));
        let result = self.repeat(comprehension, &elements, outer_len);
        self.scope.truncate(outer_len);
        result
    }

    /// Runs a comprehension over `elements`. The accumulator is at `scope[slot]`, and the loop variable follows it.
    fn repeat(
        &mut self,
        comprehension: &'a ComprehensionExpr,
        elements: &[Value],
        slot: usize,
    ) -> Found {
        // For `all` and `exists`, an element's error counts only if no other element determines the result.
        let mut pending_error = None;
        for element in elements {
            self.budget.step(1)?;
            let accumulator = self.scope[slot].1.clone();
            let should_continue = self.truth(&comprehension.loop_cond)?;
            let previous_bool = matches!(accumulator, Value::Bool(_)).then(|| accumulator.clone());
            self.scope[slot].1 = accumulator;
            if !should_continue {
                break;
            }
            self.scope[slot + 1].1 = element.clone();
            self.scope[slot].1 = match (self.value(&comprehension.loop_step), previous_bool) {
                (Err(Stop::Failed(message)), Some(previous)) => {
                    pending_error = Some(message);
                    previous
                }
                (step, Some(previous)) => {
                    let current = step?;
                    if current != previous {
                        pending_error = None;
                    }
                    current
                }
                (step, None) => step?,
            };
        }
        match pending_error {
            Some(message) => Err(Stop::Failed(message)),
            None => self.value(&comprehension.result),
        }
    }

    /// Converts a value to JSON with sorted keys. A shared value is charged and written once per occurrence.
    fn json(&mut self, value: &Value, depth: usize) -> Result<Json, Stop> {
        self.budget.make(size_of::<Json>())?;
        let inner_depth = depth.checked_sub(1);
        let inner_depth = inner_depth.ok_or_else(|| Stop::failed("the result is nested too deeply"))?;
        Ok(match value {
            Value::Null => Json::Null,
            Value::Bool(value) => Json::Bool(*value),
            Value::Int(value) => (*value).into(),
            Value::UInt(value) => (*value).into(),
            Value::Float(value) => {
                let number = Number::from_f64(*value).map(Json::Number);
                number.ok_or_else(|| Stop::failed("the result is not a finite number"))?
            }
            Value::String(value) => {
                self.budget.make(value.len())?;
                Json::String(value.to_string())
            }
            Value::List(values) => {
                let values = values.iter().map(|value| self.json(value, inner_depth));
                Json::Array(values.collect::<Result<_, _>>()?)
            }
            Value::Map(map) => {
                let mut fields = Vec::with_capacity(map.map.len());
                for (key, value) in map.map.iter() {
                    let key = key.to_string();
                    self.budget.make(TEXT + key.len())?;
                    fields.push((key, self.json(value, inner_depth)?));
                }
                fields.sort_by(|(left, _), (right, _)| left.cmp(right));
                Json::Object(fields.into_iter().collect::<JsonMap<_, _>>())
            }
            _ => return Err(Stop::failed("the result cannot be represented as JSON")),
        })
    }
}
