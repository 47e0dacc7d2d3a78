//! The value of an expression over what came back.
//!
//! The parser is the language's; what an expression may cost is ours to say, so the evaluation is ours too: each step of it is
//! paid for before it is done ([`Budget`]). Values that are used twice are shared, not copied.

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

/// What an element of a list takes, and a list besides; an entry of a map, and a map besides; a text besides its letters; in bytes.
const ELEMENT: usize = size_of::<Value>();
const LIST: usize = 64;
const ENTRY: usize = 2 * (size_of::<Key>() + ELEMENT);
const MAP: usize = 128;
const TEXT: usize = 64;

/// How deep lists and maps may lie in each other in an answer: those who read JSON refuse more.
const MAX_DEPTH: usize = 120;

type Found = Result<Value, Stop>;

/// Evaluates `root` over `asked`; the reason, when nobody knows its value.
pub(super) fn evaluate(
    root: &IdedExpr,
    needs: &Needs,
    asked: &Asked,
    budget: &mut Budget,
) -> Result<Json, String> {
    let value = Evaluation::begin(needs, asked, budget).and_then(|mut evaluation| {
        let value = evaluation.value(root)?;
        evaluation.json(&value, MAX_DEPTH)
    });
    value.map_err(Stop::words)
}

pub(super) struct Evaluation<'a> {
    asked: &'a Asked,
    /// The variables, the innermost last.
    scope: Vec<(&'a str, Value)>,
    budget: &'a mut Budget,
}

impl<'a> Evaluation<'a> {
    pub(super) fn begin(
        needs: &Needs,
        asked: &'a Asked,
        budget: &'a mut Budget,
    ) -> Result<Self, Stop> {
        let lbs = snapshot::lbs(&asked.parts, needs, budget)?;
        let newest = Value::from(asked.newest_revision.as_str());
        Ok(Self {
            asked,
            scope: vec![("lbs", lbs), ("newest_revision", newest)],
            budget,
        })
    }

    pub(super) fn value(&mut self, expression: &'a IdedExpr) -> Found {
        self.budget.step(1)?;
        let bytes = self.budget.bytes();
        let value = self.worked_out(expression);
        // Of what was made on the way to a number or to true and false, nothing is left.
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
        let known = scope.find(|(known, _)| *known == name);
        let (_, value) = known.ok_or_else(|| Stop::failed(format!("unknown variable {name}")))?;
        // What a loop gathers is used once in each of its steps, and goes on from there: a copy would be made at each step.
        Ok(match name.starts_with('@') {
            true => std::mem::replace(value, Value::Null),
            false => value.clone(),
        })
    }

    fn select(&mut self, select: &'a SelectExpr) -> Found {
        let Value::Map(map) = self.value(&select.operand)? else {
            return Err(Stop::failed(TYPES));
        };
        let found = map.get(&KeyRef::String(&select.field));
        match (found, select.test) {
            (found, true) => Ok(Value::Bool(found.is_some())),
            (Some(value), false) => Ok(value.clone()),
            (None, false) => Err(operate::missing(&select.field)),
        }
    }

    fn map(&mut self, map: &'a MapExpr) -> Found {
        self.budget.make(MAP + map.entries.len() * ENTRY)?;
        let mut made = Map {
            map: Arc::new(HashMap::new()),
        };
        for entry in &map.entries {
            let EntryExpr::MapEntry(entry) = &entry.expr else {
                return Err(Stop::failed("unsupported expression"));
            };
            let (key, value) = (self.value(&entry.key)?, self.value(&entry.value)?);
            self.budget.read_text(&key)?;
            let key: Key = key.try_into().map_err(|_| Stop::failed(TYPES))?;
            if made.get(&key).is_some() {
                return Err(Stop::failed(format!("duplicate map key {key}")));
            }
            Arc::make_mut(&mut made.map).insert(key, value);
        }
        Ok(Value::Map(made))
    }

    fn call(&mut self, call: &'a CallExpr) -> Found {
        match (call.func_name.as_str(), call.args.as_slice()) {
            (op::CONDITIONAL, [condition, yes, no]) => {
                let chosen = if self.truth(condition)? { yes } else { no };
                return self.value(chosen);
            }
            (op::LOGICAL_AND, [left, right]) => return self.either(left, right, false),
            (op::LOGICAL_OR, [left, right]) => return self.either(left, right, true),
            (op::NOT_STRICTLY_FALSE, [value]) => {
                return match self.truth(value) {
                    Err(Stop::Failed(_)) => Ok(Value::Bool(true)),
                    known => known.map(Value::Bool),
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

    /// `||`, where true decides whatever becomes of the other side, or `&&`, where false does.
    fn either(&mut self, left: &'a IdedExpr, right: &'a IdedExpr, decides: bool) -> Found {
        let left = match self.truth(left) {
            Ok(left) if left == decides => return Ok(Value::Bool(decides)),
            Err(over @ Stop::Over(_)) => return Err(over),
            left => left,
        };
        match self.truth(right)? == decides {
            true => Ok(Value::Bool(decides)),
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
        let gathered = self.value(&comprehension.accu_init)?;
        let outside = self.scope.len();
        self.scope.push((&comprehension.accu_var, gathered));
        self.scope.push((&comprehension.iter_var, Value::Null));
        let result = self.repeat(comprehension, &elements, outside);
        self.scope.truncate(outside);
        result
    }

    /// Does the loop over `elements`. What it gathers is the variable at `place`, and the element the one behind it.
    fn repeat(
        &mut self,
        comprehension: &'a ComprehensionExpr,
        elements: &[Value],
        place: usize,
    ) -> Found {
        // Of `all` and `exists`, an element without a value counts only if no other decides.
        let mut failed = None;
        for element in elements {
            self.budget.step(1)?;
            let gathered = self.scope[place].1.clone();
            let goes_on = self.truth(&comprehension.loop_cond)?;
            let is_undecided = matches!(gathered, Value::Bool(_)).then(|| gathered.clone());
            self.scope[place].1 = gathered;
            if !goes_on {
                break;
            }
            self.scope[place + 1].1 = element.clone();
            self.scope[place].1 = match (self.value(&comprehension.loop_step), is_undecided) {
                (Err(Stop::Failed(words)), Some(before)) => {
                    failed = Some(words);
                    before
                }
                (step, Some(before)) => {
                    let now = step?;
                    if now != before {
                        failed = None;
                    }
                    now
                }
                (step, None) => step?,
            };
        }
        match failed {
            Some(words) => Err(Stop::Failed(words)),
            None => self.value(&comprehension.result),
        }
    }

    /// A value in JSON, with the fields of a record by name. What was shared is written out as often as it is there.
    fn json(&mut self, value: &Value, depth: usize) -> Result<Json, Stop> {
        self.budget.make(size_of::<Json>())?;
        let within = depth.checked_sub(1);
        let within = within.ok_or_else(|| Stop::failed("the result is nested too deeply"))?;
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
                let values = values.iter().map(|value| self.json(value, within));
                Json::Array(values.collect::<Result<_, _>>()?)
            }
            Value::Map(map) => {
                let mut fields = Vec::with_capacity(map.map.len());
                for (key, value) in map.map.iter() {
                    let key = key.to_string();
                    self.budget.make(TEXT + key.len())?;
                    fields.push((key, self.json(value, within)?));
                }
                fields.sort_by(|(one, _), (other, _)| one.cmp(other));
                Json::Object(fields.into_iter().collect::<JsonMap<_, _>>())
            }
            _ => return Err(Stop::failed("the result cannot be represented as JSON")),
        })
    }
}
