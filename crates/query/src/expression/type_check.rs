//! Type-checks a CEL expression, and collects its [`Dependencies`]: the statistics that nodes must send to evaluate it.
//!
//! - A *record* is a value with named fields, such as a load balancer. Each field that the expression may read is a
//!   dependency.
//! - `Type::join` returns the common type of two types, if they have one.
//! - `Type::Never` is the element type of an empty list. It can be joined with every type.
//! - `Type::Dyn` (`dyn` in CEL) is a type that is known only at run time.

use cel::IdedExpr;
use cel::common::ast::operators as op;
use cel::common::ast::{
    CallExpr, ComprehensionExpr, EntryExpr, Expr, LiteralValue, MapExpr, SelectExpr, SourceInfo,
};

use super::dependencies::Dependencies;
use super::functions::Function;
use super::types::{self, Type};
use super::{ExpressionError, offset};

pub(super) struct Checked {
    pub(super) ty: Type,
    pub(super) dependencies: Dependencies,
}

pub(super) fn check(
    source: &str,
    root: &IdedExpr,
    positions: &SourceInfo,
) -> Result<Checked, ExpressionError> {
    let mut checker = Checker {
        source,
        positions,
        scope: Vec::new(),
        dependencies: Dependencies::default(),
    };
    let ty = checker.type_of(root)?;
    // The user sees the entire result, so every field of every record in the result is a dependency.
    checker.dependencies.add_all_fields(&ty);
    Ok(Checked {
        ty,
        dependencies: checker.dependencies,
    })
}

struct Checker<'a> {
    source: &'a str,
    positions: &'a SourceInfo,
    /// The loop variables and accumulators in scope, innermost last.
    scope: Vec<(&'a str, Type)>,
    dependencies: Dependencies,
}

/// The standard CEL functions and macros that hafleet supports.
const STANDARD_FUNCTIONS: [&str; 15] = [
    "size",
    "contains",
    "startsWith",
    "endsWith",
    "int",
    "uint",
    "double",
    "string",
    "dyn",
    "has",
    "all",
    "exists",
    "exists_one",
    "filter",
    "map",
];

type TypeResult = Result<Type, ExpressionError>;

impl<'a> Checker<'a> {
    fn error(&self, node: &IdedExpr, message: impl Into<String>) -> ExpressionError {
        let mut position = offset(self.positions, node.id);
        // For `x.field`, the parser reports the position of the dot. Point at the field name instead.
        if matches!(node.expr, Expr::Select(_))
            && self.source.as_bytes().get(position) == Some(&b'.')
        {
            position += 1;
        }
        ExpressionError::at(self.source, position, message)
    }

    fn type_of(&mut self, expression: &'a IdedExpr) -> TypeResult {
        match &expression.expr {
            Expr::Literal(literal) => Ok(match literal {
                LiteralValue::Boolean(_) => Type::Bool,
                LiteralValue::Double(_) => Type::Double,
                LiteralValue::Int(_) => Type::Int,
                LiteralValue::UInt(_) => Type::Uint,
                LiteralValue::String(_) => Type::String,
                LiteralValue::Null => Type::Null,
                LiteralValue::Bytes(_) => {
                    return Err(
                        self.error(expression, "bytes literals are not supported; use a string")
                    );
                }
            }),
            Expr::Ident(name) => self.variable(expression, name),
            Expr::Select(select) => self.select(expression, select),
            Expr::Call(call) => self.call(expression, call),
            Expr::List(list) => self.list_literal(&list.elements),
            Expr::Map(map) => self.map_literal(map),
            Expr::Comprehension(comprehension) => self.comprehension(comprehension),
            Expr::Struct(_) | Expr::Unspecified => {
                Err(self.error(expression, "message literals are not supported"))
            }
        }
    }

    /// Joins the types of two values, such as the branches of a conditional, and updates the dependencies.
    ///
    /// Joining can turn a record type into `dyn`. All fields of that record then become dependencies, because the
    /// checker cannot track which fields of a `dyn` value are read.
    fn merge(&mut self, left: &Type, right: &Type) -> Option<Type> {
        let joined = left.join(right);
        if joined.as_ref().is_none_or(|ty| ty.records().is_empty()) {
            self.dependencies.add_reachable_fields(left);
            self.dependencies.add_reachable_fields(right);
        }
        joined
    }

    fn list_literal(&mut self, elements: &'a [IdedExpr]) -> TypeResult {
        let mut element_type = Type::Never;
        for item in elements {
            let ty = self.type_of(item)?;
            element_type = self.merge(&element_type, &ty).unwrap_or(Type::Dyn);
        }
        Ok(Type::list(element_type))
    }

    fn map_literal(&mut self, map: &'a MapExpr) -> TypeResult {
        let (mut key_type, mut value_type) = (Type::Never, Type::Never);
        for entry in &map.entries {
            let EntryExpr::MapEntry(entry) = &entry.expr else {
                continue;
            };
            let (key, value) = (self.type_of(&entry.key)?, self.type_of(&entry.value)?);
            // Only scalars may be keys, which prevents exponentially large types. The type of `{a: a}` contains the
            // type of `a` twice, so each `.map(a, {a: a})` in a chain would double the size of the result's type.
            if !key.is_key() {
                let message = format!(
                    "a map key must be a string, int, uint or bool, found {} {key}",
                    article(&key)
                );
                return Err(self.error(&entry.key, message));
            }
            key_type = key_type.join(&key).unwrap_or(Type::Dyn);
            value_type = self.merge(&value_type, &value).unwrap_or(Type::Dyn);
        }
        Ok(Type::Map(Box::new(key_type), Box::new(value_type)))
    }

    fn variable(&self, node: &IdedExpr, name: &str) -> TypeResult {
        let bound = self
            .scope
            .iter()
            .rev()
            .find(|(bound_name, _)| *bound_name == name);
        if let Some(variable_type) = bound
            .map(|(_, ty)| ty.clone())
            .or_else(|| types::variable(name))
        {
            return Ok(variable_type);
        }
        let locals = self.scope.iter().map(|(bound_name, _)| *bound_name);
        // Do not suggest names that start with `@`. The parser generates those for loop accumulators.
        let locals = locals.filter(|bound_name| !bound_name.starts_with('@'));
        let candidates: Vec<_> = types::VARIABLES.into_iter().chain(locals).collect();
        Err(self.error(
            node,
            format!("unknown variable {name}; {}", suggestion(name, &candidates)),
        ))
    }

    fn select(&mut self, node: &'a IdedExpr, select: &'a SelectExpr) -> TypeResult {
        let ty = self.type_of(&select.operand)?;
        let field = select.field.as_str();
        let field_type = match &ty {
            unknown if unknown.is_dynamic() => Type::Dyn,
            Type::Map(_, value) => (**value).clone(),
            record if record.is_record() => match record.field(field) {
                Some(field_type) => {
                    self.dependencies.add_field(record, field);
                    field_type
                }
                None => {
                    let hint = suggestion(field, &record.field_names());
                    return Err(self.error(node, format!("{record} has no field {field}; {hint}")));
                }
            },
            Type::List(element) => {
                let message = format!(
                    "a list has no fields; use .map(x, x.{field}) or .all(x, …) to access each {element}"
                );
                return Err(self.error(node, message));
            }
            other => {
                return Err(self.error(node, format!("{} {other} has no fields", article(other))));
            }
        };
        // `test` is set for `has(x.field)`, which only checks that the field is present.
        Ok(if select.test { Type::Bool } else { field_type })
    }

    fn comprehension(&mut self, comprehension: &'a ComprehensionExpr) -> TypeResult {
        let range = self.type_of(&comprehension.iter_range)?;
        let element_type = match range {
            Type::List(element) => *element,
            Type::Map(key, _) => *key,
            unknown if unknown.is_dynamic() => Type::Dyn,
            other => {
                let message = format!(
                    "can only iterate over a list or map, found {} {other}",
                    article(&other)
                );
                return Err(self.error(&comprehension.iter_range, message));
            }
        };
        // A comprehension is a loop such as `all` or `map`. Each step computes a new accumulator from one element.
        let initial = self.type_of(&comprehension.accu_init)?;
        self.scope.push((&comprehension.iter_var, element_type));
        self.scope.push((&comprehension.accu_var, initial.clone()));
        let step = self.type_of(&comprehension.loop_step);
        self.scope.pop();
        self.scope.pop();
        let step = step?;
        // The loop's result is computed from the final accumulator. That accumulator comes from the last step, or is
        // the initial value if the range is empty, so join both types.
        self.scope.push((
            &comprehension.accu_var,
            initial.join(&step).unwrap_or(Type::Dyn),
        ));
        let result = self.type_of(&comprehension.result);
        self.scope.pop();
        result
    }

    fn call(&mut self, node: &'a IdedExpr, call: &'a CallExpr) -> TypeResult {
        let arguments: Vec<&'a IdedExpr> = call
            .target
            .as_deref()
            .into_iter()
            .chain(&call.args)
            .collect();
        let mut argument_types = Vec::with_capacity(arguments.len());
        for argument in &arguments {
            argument_types.push(self.type_of(argument)?);
        }
        if let Some(function) = Function::find(&call.func_name) {
            return self.extension_function(node, call, function, &argument_types);
        }
        self.operator(call, &arguments, &argument_types)
            .unwrap_or_else(|| self.standard_function(node, call, &argument_types))
    }

    fn extension_function(
        &mut self,
        node: &IdedExpr,
        call: &CallExpr,
        function: Function,
        argument_types: &[Type],
    ) -> TypeResult {
        // `target` is the receiver of a method call. hafleet's own functions cannot be called as methods.
        let result_type = if call.target.is_some() {
            None
        } else {
            function.result_type(argument_types)
        };
        let Some(result_type) = result_type else {
            let given: Vec<_> = argument_types.iter().map(ToString::to_string).collect();
            let given = given.join(", ");
            return Err(self.error(
                node,
                format!("expected {}; found arguments ({given})", function.usage()),
            ));
        };
        match function {
            Function::RollingRestartable | Function::Up => {
                let name = call.args.first().and_then(string_literal);
                self.dependencies.add_backend(name);
            }
            // The argument is a server, which may be in any backend. `None` adds a dependency on all backends.
            Function::SurvivesRestart => self.dependencies.add_backend(None),
            Function::Connections => self.dependencies.counters = true,
            Function::Sum
            | Function::Min
            | Function::Max
            | Function::Flatten
            | Function::Converged => {}
        }
        Ok(result_type)
    }

    /// Returns the result type of an operator, or `None` if `call` is not an operator.
    fn operator(
        &mut self,
        call: &CallExpr,
        arguments: &[&'a IdedExpr],
        argument_types: &[Type],
    ) -> Option<TypeResult> {
        let (left, right) = (argument_types.first()?, argument_types.get(1));
        let mismatch = |checker: &Self, node: &IdedExpr, expected: &str, actual: &Type| {
            Some(Err(checker.error(
                node,
                format!("expected {expected}, found {} {actual}", article(actual)),
            )))
        };
        match (call.func_name.as_str(), right) {
            // The parser generates `NOT_STRICTLY_FALSE` as the loop condition of `all` and `exists`.
            (op::LOGICAL_NOT | op::NOT_STRICTLY_FALSE, None) => {
                if !may_be(left, &Type::Bool) {
                    return mismatch(self, arguments[0], "a bool", left);
                }
                Some(Ok(Type::Bool))
            }
            (op::LOGICAL_AND | op::LOGICAL_OR, Some(right)) => {
                for (node, ty) in arguments.iter().zip([left, right]) {
                    if !may_be(ty, &Type::Bool) {
                        return mismatch(self, node, "a bool", ty);
                    }
                }
                Some(Ok(Type::Bool))
            }
            (op::CONDITIONAL, Some(right)) => {
                // In `a ? b : c`, `left` is the type of `a`, and `right` is the type of `b`.
                let (condition_type, else_type) = (left, argument_types.get(2)?);
                if !may_be(condition_type, &Type::Bool) {
                    return mismatch(self, arguments[0], "a bool", condition_type);
                }
                Some(match self.merge(right, else_type) {
                    Some(joined) => Ok(joined),
                    None => Err(self.error(
                        arguments[2],
                        format!("both branches of a conditional must have the same type, found {right} and {else_type}"),
                    )),
                })
            }
            (op::NEGATE, None) => {
                if !left.is_number() {
                    return mismatch(self, arguments[0], "a number", left);
                }
                Some(Ok(left.clone()))
            }
            (op::ADD | op::SUBSTRACT | op::MULTIPLY | op::DIVIDE | op::MODULO, Some(right)) => {
                Some(self.arithmetic(&call.func_name, arguments, left, right))
            }
            (op::EQUALS | op::NOT_EQUALS, Some(right)) => {
                let is_comparable = left.join(right).is_some()
                    || (left.is_number() && right.is_number())
                    || [left, right].contains(&&Type::Null);
                let contains_records = !left.records().is_empty() || !right.records().is_empty();
                Some(if contains_records {
                    Err(self.error(
                        arguments[0],
                        "whole records cannot be compared; compare a field, such as .name",
                    ))
                } else if is_comparable {
                    Ok(Type::Bool)
                } else {
                    Err(self.error(arguments[1], format!("{left} and {right} are never equal")))
                })
            }
            (op::LESS | op::LESS_EQUALS | op::GREATER | op::GREATER_EQUALS, Some(right)) => {
                let is_ordered =
                    |ty: &Type| ty.is_number() || matches!(ty, Type::String | Type::Bool);
                let is_compatible =
                    (left.is_number() && right.is_number()) || left.join(right).is_some();
                Some(if is_compatible && is_ordered(left) && is_ordered(right) {
                    Ok(Type::Bool)
                } else {
                    Err(self.error(arguments[1], format!("cannot compare {left} with {right}")))
                })
            }
            (op::IN, Some(right)) => {
                let can_contain = match right {
                    Type::List(element) => {
                        element.join(left).is_some() && left.records().is_empty()
                    }
                    Type::Map(key, _) => key.join(left).is_some(),
                    unknown => unknown.is_dynamic(),
                };
                Some(if can_contain {
                    Ok(Type::Bool)
                } else {
                    Err(self.error(
                        arguments[1],
                        format!(
                            "{} {left} cannot be in {} {right}",
                            article(left),
                            article(right)
                        ),
                    ))
                })
            }
            (op::INDEX, Some(right)) => Some(self.index(call, arguments, left, right)),
            _ => None,
        }
    }

    fn arithmetic(
        &mut self,
        operator: &str,
        arguments: &[&IdedExpr],
        left: &Type,
        right: &Type,
    ) -> TypeResult {
        let is_concatenation = matches!(left, Type::List(_) | Type::String) && operator == op::ADD;
        match self.merge(left, right) {
            Some(joined) if is_concatenation || left.is_dynamic() || right.is_dynamic() => {
                Ok(joined)
            }
            Some(joined)
                if joined.is_number() && !(operator == op::MODULO && joined == Type::Double) =>
            {
                Ok(joined)
            }
            _ => {
                let hint = if left.is_number() && right.is_number() {
                    "; convert one operand with double(…) or int(…)"
                } else {
                    ""
                };
                // The parser's name for `+` is `_+_`, and likewise for the other operators.
                let symbol = operator.trim_matches('_');
                Err(self.error(
                    arguments[1],
                    format!("unsupported operation {left} {symbol} {right}{hint}"),
                ))
            }
        }
    }

    fn index(
        &mut self,
        call: &CallExpr,
        arguments: &[&'a IdedExpr],
        container_type: &Type,
        index_type: &Type,
    ) -> TypeResult {
        match container_type {
            Type::List(element) if may_be(index_type, &Type::Int) => Ok((**element).clone()),
            Type::Map(key, value) if key.join(index_type).is_some() => Ok((**value).clone()),
            record if record.is_record() => {
                let name = call.args.get(1).and_then(string_literal);
                let Some(name) = name else {
                    return Err(self.error(
                        arguments[1],
                        "the field name must be a string literal, such as [\"scur\"]",
                    ));
                };
                self.dependencies.add_field(record, name);
                match record.field(name) {
                    Some(field_type) => Ok(field_type),
                    // Accept an unknown field, because it may be a statistic that a newer HAProxy reports. A load
                    // balancer (`Type::Lb`) is the exception, because its fields are not HAProxy statistics.
                    None if !matches!(record, Type::Lb) => Ok(Type::Dyn),
                    None => {
                        let hint = suggestion(name, &record.field_names());
                        Err(self.error(
                            arguments[1],
                            format!("{record} has no field {name}; {hint}"),
                        ))
                    }
                }
            }
            unknown if unknown.is_dynamic() => Ok(Type::Dyn),
            other => Err(self.error(
                arguments[1],
                format!(
                    "{} {other} cannot be indexed by {} {index_type}",
                    article(other),
                    article(index_type)
                ),
            )),
        }
    }

    fn standard_function(
        &self,
        node: &IdedExpr,
        call: &CallExpr,
        argument_types: &[Type],
    ) -> TypeResult {
        let is_string = |ty: &Type| may_be(ty, &Type::String);
        let result = match (call.func_name.as_str(), argument_types) {
            ("size", [Type::List(_) | Type::Map(..) | Type::String | Type::Dyn | Type::Never]) => {
                Some(Type::Int)
            }
            ("contains" | "startsWith" | "endsWith", [text, substring])
                if call.target.is_some() =>
            {
                (is_string(text) && is_string(substring)).then_some(Type::Bool)
            }
            ("int", [ty]) => (ty.is_number() || is_string(ty)).then_some(Type::Int),
            ("uint", [ty]) => (ty.is_number() || is_string(ty)).then_some(Type::Uint),
            ("double", [ty]) => (ty.is_number() || is_string(ty)).then_some(Type::Double),
            ("string", [ty]) => {
                (ty.is_number() || is_string(ty) || *ty == Type::Bool).then_some(Type::String)
            }
            // `dyn(x)` rejects records, because the checker cannot track which fields of a `dyn` value are read.
            ("dyn", [ty]) if ty.records().is_empty() => Some(Type::Dyn),
            _ => None,
        };
        if let Some(result) = result {
            return Ok(result);
        }
        let name = &call.func_name;
        let given: Vec<_> = argument_types.iter().map(ToString::to_string).collect();
        if STANDARD_FUNCTIONS.contains(&name.as_str()) {
            return Err(self.error(
                node,
                format!(
                    "{name} does not accept the arguments ({})",
                    given.join(", ")
                ),
            ));
        }
        let candidates: Vec<_> = Function::ALL
            .iter()
            .map(|(function_name, _)| *function_name)
            .chain(STANDARD_FUNCTIONS)
            .collect();
        Err(self.error(
            node,
            format!("unknown function {name}; {}", suggestion(name, &candidates)),
        ))
    }
}

fn string_literal(node: &IdedExpr) -> Option<&str> {
    match &node.expr {
        Expr::Literal(LiteralValue::String(text)) => Some(text.inner()),
        _ => None,
    }
}

/// Returns whether a value of type `actual` can have type `expected` at run time.
fn may_be(actual: &Type, expected: &Type) -> bool {
    actual.is_dynamic() || actual == expected
}

fn article(ty: &Type) -> &'static str {
    if matches!(ty, Type::Int | Type::Info) {
        "an"
    } else {
        "a"
    }
}

fn suggestion(name: &str, candidates: &[&str]) -> String {
    crate::suggestion::suggestion(name, candidates, "see the full list (docs: Columns)")
}
