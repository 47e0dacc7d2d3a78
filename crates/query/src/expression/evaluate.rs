//! Evaluates CEL expressions within a [`Budget`] of steps and memory.
//!
//! hafleet uses the parser of the `cel` crate but not its interpreter, so that each step can be charged to the budget
//! before it is performed. Values that are used twice are shared rather than copied.
//!
//! The parser expands macros such as `all`, `map` and `filter` into *comprehensions*. A comprehension is a loop that
//! folds a list into an accumulator variable. The names of accumulators start with `@`.

use std::collections::HashMap;
use std::sync::Arc;

use cel::common::ast::operators as op;
use cel::common::ast::{
    CallExpr, ComprehensionExpr, EntryExpr, Expr, LiteralValue, MapExpr, SelectExpr,
};
use cel::objects::{Key, KeyRef, Map};
use cel::{IdedExpr, Value};
use serde_json::{Map as JsonMap, Number, Value as Json};

use crate::partial_result::GatheredResults;

use super::budget::{Budget, EvalError};
use super::dependencies::Dependencies;
use super::functions::Function;
use super::operators::{self, TYPE_MISMATCH};
use super::{extensions, snapshot};

// Estimates of memory use. `LIST_BYTES`, `MAP_BYTES` and `STRING_BYTES` are fixed overheads that exclude the contents.
const ELEMENT_BYTES: usize = size_of::<Value>();
const LIST_BYTES: usize = 64;
const ENTRY_BYTES: usize = 2 * (size_of::<Key>() + ELEMENT_BYTES);
const MAP_BYTES: usize = 128;
const STRING_BYTES: usize = 64;

/// The maximum nesting depth of a result. JSON parsers reject deeper values.
const MAX_DEPTH: usize = 120;

type EvalResult = Result<Value, EvalError>;

/// Evaluates `root` over the data from all load balancers. The error explains why the expression has no value.
pub(super) fn evaluate(
    root: &IdedExpr,
    dependencies: &Dependencies,
    gathered: &GatheredResults,
    budget: &mut Budget,
) -> Result<Json, String> {
    let value = Evaluator::new(dependencies, gathered, budget).and_then(|mut evaluator| {
        let value = evaluator.eval(root)?;
        evaluator.convert_to_json(&value, MAX_DEPTH)
    });
    value.map_err(EvalError::into_message)
}

pub(super) struct Evaluator<'a> {
    gathered: &'a GatheredResults,
    /// The variables in scope, innermost last.
    scope: Vec<(&'a str, Value)>,
    budget: &'a mut Budget,
}

impl<'a> Evaluator<'a> {
    pub(super) fn new(
        dependencies: &Dependencies,
        gathered: &'a GatheredResults,
        budget: &'a mut Budget,
    ) -> Result<Self, EvalError> {
        let lbs = snapshot::lbs(&gathered.partial_results, dependencies, budget)?;
        let newest = Value::from(gathered.newest_revision.as_str());
        Ok(Self {
            gathered,
            scope: vec![("lbs", lbs), ("newest_revision", newest)],
            budget,
        })
    }

    pub(super) fn eval(&mut self, expression: &'a IdedExpr) -> EvalResult {
        self.budget.charge_steps(1)?;
        let remaining_bytes_before = self.budget.remaining_bytes();
        let value = self.eval_node(expression);
        // Only a list, map or string can keep the expression's intermediate values alive. After any other result,
        // those values have been dropped, so return their memory to the budget.
        if !matches!(value, Ok(Value::List(_) | Value::Map(_) | Value::String(_))) {
            self.budget.restore(remaining_bytes_before);
        }
        value
    }

    /// Evaluates one node of the syntax tree. [`Self::eval`] wraps this to charge a step and refund unused memory.
    fn eval_node(&mut self, expression: &'a IdedExpr) -> EvalResult {
        match &expression.expr {
            Expr::Literal(literal) => self.literal(literal),
            Expr::Ident(name) => self.variable(name),
            Expr::Select(select) => self.select(select),
            Expr::Call(call) => self.call(call),
            Expr::List(list) => {
                self.budget
                    .allocate(LIST_BYTES + list.elements.len() * ELEMENT_BYTES)?;
                let elements = list.elements.iter().map(|element| self.eval(element));
                Ok(Value::List(Arc::new(elements.collect::<Result<_, _>>()?)))
            }
            Expr::Map(map) => self.map(map),
            Expr::Comprehension(comprehension) => self.comprehension(comprehension),
            Expr::Struct(_) | Expr::Unspecified => Err(EvalError::failed("unsupported expression")),
        }
    }

    fn literal(&mut self, literal: &LiteralValue) -> EvalResult {
        Ok(match literal {
            LiteralValue::Boolean(value) => Value::Bool(*value.inner()),
            LiteralValue::Double(value) => Value::Float(*value.inner()),
            LiteralValue::Int(value) => Value::Int(*value.inner()),
            LiteralValue::UInt(value) => Value::UInt(*value.inner()),
            LiteralValue::Null => Value::Null,
            LiteralValue::String(value) => {
                self.budget.allocate(STRING_BYTES + value.inner().len())?;
                Value::from(value.inner())
            }
            LiteralValue::Bytes(_) => return Err(EvalError::failed(TYPE_MISMATCH)),
        })
    }

    fn variable(&mut self, name: &str) -> EvalResult {
        let mut scope = self.scope.iter_mut().rev();
        let binding = scope.find(|(bound_name, _)| *bound_name == name);
        let (_, value) =
            binding.ok_or_else(|| EvalError::failed(format!("unknown variable {name}")))?;
        // Reading an accumulator moves its value out of `scope`. If a list accumulator were cloned instead, each append
        // would copy the shared list. The move is safe because the loop body reads the accumulator only once.
        Ok(match name.starts_with('@') {
            true => std::mem::replace(value, Value::Null),
            false => value.clone(),
        })
    }

    fn select(&mut self, select: &'a SelectExpr) -> EvalResult {
        let Value::Map(map) = self.eval(&select.operand)? else {
            return Err(EvalError::failed(TYPE_MISMATCH));
        };
        let field = map.get(&KeyRef::String(&select.field));
        // `test` is set for `has(x.field)`.
        match (field, select.test) {
            (field, true) => Ok(Value::Bool(field.is_some())),
            (Some(value), false) => Ok(value.clone()),
            (None, false) => Err(operators::missing_field(&select.field)),
        }
    }

    fn map(&mut self, map: &'a MapExpr) -> EvalResult {
        self.budget
            .allocate(MAP_BYTES + map.entries.len() * ENTRY_BYTES)?;
        let mut result = Map {
            map: Arc::new(HashMap::new()),
        };
        for entry in &map.entries {
            let EntryExpr::MapEntry(entry) = &entry.expr else {
                return Err(EvalError::failed("unsupported expression"));
            };
            let (key, value) = (self.eval(&entry.key)?, self.eval(&entry.value)?);
            self.budget.charge_string_read(&key)?;
            let key: Key = key
                .try_into()
                .map_err(|_| EvalError::failed(TYPE_MISMATCH))?;
            if result.get(&key).is_some() {
                return Err(EvalError::failed(format!("duplicate map key {key}")));
            }
            Arc::make_mut(&mut result.map).insert(key, value);
        }
        Ok(Value::Map(result))
    }

    fn call(&mut self, call: &'a CallExpr) -> EvalResult {
        // These operators may skip an operand or ignore its error, so their operands are not evaluated in advance.
        match (call.func_name.as_str(), call.args.as_slice()) {
            (op::CONDITIONAL, [condition, if_true, if_false]) => {
                let chosen = if self.eval_bool(condition)? {
                    if_true
                } else {
                    if_false
                };
                return self.eval(chosen);
            }
            (operator @ (op::LOGICAL_AND | op::LOGICAL_OR), [left, right]) => {
                let decisive = operator == op::LOGICAL_OR;
                return self.short_circuit(left, right, decisive);
            }
            // `all` and `exists` use this operator in their loop condition. It returns true if its operand fails.
            (op::NOT_STRICTLY_FALSE, [value]) => {
                return match self.eval_bool(value) {
                    Err(EvalError::Failed(_)) => Ok(Value::Bool(true)),
                    result => result.map(Value::Bool),
                };
            }
            _ => {}
        }
        // The receiver of a method call (`target`) becomes the first argument.
        let arguments = call.target.as_deref().into_iter().chain(&call.args);
        let arguments = arguments.map(|argument| self.eval(argument));
        let arguments: Vec<_> = arguments.collect::<Result<_, _>>()?;
        match Function::find(&call.func_name) {
            Some(function) => extensions::call(function, &arguments, self.gathered, self.budget),
            None => operators::call(&call.func_name, arguments, self.budget),
        }
    }

    fn eval_bool(&mut self, expression: &'a IdedExpr) -> Result<bool, EvalError> {
        match self.eval(expression)? {
            Value::Bool(value) => Ok(value),
            _ => Err(EvalError::failed(TYPE_MISMATCH)),
        }
    }

    /// Evaluates `||` or `&&`. `decisive` is the operand value that determines the result: true for `||`, and false for
    /// `&&`. If either operand has that value, an evaluation error in the other operand is ignored.
    fn short_circuit(
        &mut self,
        left: &'a IdedExpr,
        right: &'a IdedExpr,
        decisive: bool,
    ) -> EvalResult {
        let left = match self.eval_bool(left) {
            Ok(left) if left == decisive => return Ok(Value::Bool(decisive)),
            Err(error @ EvalError::BudgetExceeded(_)) => return Err(error),
            left => left,
        };
        match self.eval_bool(right)? == decisive {
            true => Ok(Value::Bool(decisive)),
            false => left.map(Value::Bool),
        }
    }

    fn comprehension(&mut self, comprehension: &'a ComprehensionExpr) -> EvalResult {
        let elements = match self.eval(&comprehension.iter_range)? {
            Value::List(elements) => elements,
            Value::Map(map) => {
                self.budget
                    .allocate(LIST_BYTES + map.map.len() * ELEMENT_BYTES)?;
                Arc::new(map.map.keys().map(Value::from).collect())
            }
            _ => return Err(EvalError::failed(TYPE_MISMATCH)),
        };
        let accumulator = self.eval(&comprehension.accu_init)?;
        let accumulator_index = self.scope.len();
        self.scope.push((&comprehension.accu_var, accumulator));
        // `run_loop` replaces this placeholder with each element.
        self.scope.push((&comprehension.iter_var, Value::Null));
        let result = self.run_loop(comprehension, &elements, accumulator_index);
        self.scope.truncate(accumulator_index);
        result
    }

    /// Runs a comprehension over `elements`. In `scope`, the accumulator is at `accumulator_index`, and the loop
    /// variable is at the next index.
    fn run_loop(
        &mut self,
        comprehension: &'a ComprehensionExpr,
        elements: &[Value],
        accumulator_index: usize,
    ) -> EvalResult {
        // In `all` and `exists`, an error for one element does not stop the loop. The error is reported at the end,
        // unless a later element decides the result.
        let mut pending_error = None;
        for element in elements {
            self.budget.charge_steps(1)?;
            // Save the accumulator and restore it below, because evaluating the condition moves it out of `scope`.
            let accumulator = self.scope[accumulator_index].1.clone();
            let should_continue = self.eval_bool(&comprehension.loop_cond)?;
            let previous_bool = match accumulator {
                Value::Bool(value) => Some(Value::Bool(value)),
                _ => None,
            };
            self.scope[accumulator_index].1 = accumulator;
            if !should_continue {
                break;
            }
            self.scope[accumulator_index + 1].1 = element.clone();
            let step = self.eval(&comprehension.loop_step);
            // Only `all` and `exists` have a bool accumulator and defer errors. Other loops fail on the first error.
            let Some(previous) = previous_bool else {
                self.scope[accumulator_index].1 = step?;
                continue;
            };
            self.scope[accumulator_index].1 = match step {
                Ok(current) => {
                    // The accumulator flips when `all` meets a false element, or `exists` meets a true element.
                    let decides_result = current != previous;
                    if decides_result {
                        pending_error = None;
                    }
                    current
                }
                Err(EvalError::Failed(message)) => {
                    pending_error = Some(message);
                    previous
                }
                Err(error) => return Err(error),
            };
        }
        match pending_error {
            Some(message) => Err(EvalError::Failed(message)),
            None => self.eval(&comprehension.result),
        }
    }

    /// Converts a value to JSON with sorted keys. JSON cannot share values, so each copy is charged to the budget.
    fn convert_to_json(
        &mut self,
        value: &Value,
        remaining_depth: usize,
    ) -> Result<Json, EvalError> {
        self.budget.allocate(size_of::<Json>())?;
        let inner_depth = remaining_depth.checked_sub(1);
        let inner_depth =
            inner_depth.ok_or_else(|| EvalError::failed("the result is nested too deeply"))?;
        Ok(match value {
            Value::Null => Json::Null,
            Value::Bool(value) => Json::Bool(*value),
            Value::Int(value) => (*value).into(),
            Value::UInt(value) => (*value).into(),
            Value::Float(value) => {
                let number = Number::from_f64(*value).map(Json::Number);
                number.ok_or_else(|| EvalError::failed("the result is not a finite number"))?
            }
            Value::String(value) => {
                self.budget.allocate(value.len())?;
                Json::String(value.to_string())
            }
            Value::List(values) => {
                let values = values
                    .iter()
                    .map(|value| self.convert_to_json(value, inner_depth));
                Json::Array(values.collect::<Result<_, _>>()?)
            }
            Value::Map(map) => {
                let mut fields = Vec::with_capacity(map.map.len());
                for (key, value) in map.map.iter() {
                    let key = key.to_string();
                    self.budget.allocate(STRING_BYTES + key.len())?;
                    fields.push((key, self.convert_to_json(value, inner_depth)?));
                }
                fields.sort_by(|(left, _), (right, _)| left.cmp(right));
                Json::Object(fields.into_iter().collect::<JsonMap<_, _>>())
            }
            _ => {
                return Err(EvalError::failed(
                    "the result cannot be represented as JSON",
                ));
            }
        })
    }
}
