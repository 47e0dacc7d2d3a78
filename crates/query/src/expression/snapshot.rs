//! Converts each load balancer's data (a [`PartialResult`]) to CEL values. Data that the expression does not use is
//! omitted.

use std::collections::HashMap;
use std::sync::Arc;

use cel::Value;
use cel::objects::{Key, Map};

use crate::partial_result::PartialResult;
use crate::server::ServerState;
use crate::statistics::{Row, RowKind, Statistics};
use crate::{columns, info};

use super::budget::{Budget, EvalError};
use super::dependencies::Dependencies;

type Fields = HashMap<Key, Value>;

/// The estimated memory use of a record field, including its name, value and map slot.
const FIELD_BYTES: usize = 192;

/// Builds the CEL variable `lbs`, which has one record per load balancer, and charges its memory to `budget`.
pub(super) fn lbs(
    partial_results: &[PartialResult],
    dependencies: &Dependencies,
    budget: &mut Budget,
) -> Result<Value, EvalError> {
    let mut lbs = Vec::with_capacity(partial_results.len());
    for partial in partial_results {
        let rows = partial.table.iter().flat_map(Statistics::rows);
        let field_count: usize = rows.map(|row| row.fields().count()).sum();
        budget.allocate((field_count + partial.info.fields().count()) * FIELD_BYTES)?;
        lbs.push(lb_record(partial, dependencies));
    }
    Ok(Value::List(Arc::new(lbs)))
}

fn lb_record(partial: &PartialResult, dependencies: &Dependencies) -> Value {
    let node = &partial.message;
    let mut fields = Fields::new();
    let strings = [
        ("id", &node.node_id),
        ("zone", &node.zone),
        ("address", &node.address),
        ("agent_version", &node.agent_version),
        // The newest spec revision that the node has stored.
        ("held_revision", &node.held_revision),
        ("applied_revision", &node.applied_revision),
        ("applied_endpoints", &node.applied_endpoints),
        ("apply_error", &node.apply_error),
    ];
    for (name, value) in strings {
        put(&mut fields, name, string_value(value));
    }
    put(&mut fields, "leader", Value::Bool(node.leader));
    put(&mut fields, "drained", Value::Bool(node.drained));
    put(
        &mut fields,
        "old_processes",
        Value::Int(node.old_processes.into()),
    );
    put(
        &mut fields,
        "old_connections",
        int_value(node.old_connections),
    );
    let counters = [
        ("connections", partial.connections()),
        ("request_rate", node.request_rate),
        ("errors", node.errors),
    ];
    for (name, counter) in counters {
        if let Some(counter) = counter {
            put(&mut fields, name, int_value(counter));
        }
    }
    put(&mut fields, "age", Value::Float(partial.age.as_secs_f64()));
    let info_fields = partial.info.fields().flat_map(|(name, value)| {
        let is_number = info::is_number(name);
        with_alias(name, info::alias(name), parse_value(value, is_number))
    });
    put(&mut fields, "info", map_value(info_fields.collect()));
    if let Some(stats) = &partial.table {
        insert_row_lists(&mut fields, stats, dependencies);
    }
    map_value(fields)
}

/// Adds the lists `frontends`, `backends`, `servers` and `listeners`, but only if the expression uses them.
fn insert_row_lists(fields: &mut Fields, stats: &Statistics, dependencies: &Dependencies) {
    // Each server's record, with the name of its backend.
    let servers: Vec<(&str, Value)> = stats
        .rows_of_kind(RowKind::Server)
        .map(|row| (row.proxy(), server_record(row)))
        .collect();
    let lists = [
        ("frontends", RowKind::Frontend),
        ("backends", RowKind::Backend),
        ("servers", RowKind::Server),
        ("listeners", RowKind::Listener),
    ];
    for (name, kind) in lists
        .into_iter()
        .filter(|(_, kind)| dependencies.lists.contains(kind))
    {
        let values = match kind {
            RowKind::Server => list_value(servers.iter().map(|(_, server)| server.clone())),
            RowKind::Backend => backend_list(stats, &servers, dependencies),
            RowKind::Frontend => list_value(
                stats
                    .rows_of_kind(kind)
                    .map(|row| map_value(row_fields(row, row.proxy()))),
            ),
            RowKind::Listener => list_value(stats.rows_of_kind(kind).map(|row| {
                let mut fields = row_fields(row, row.service());
                put(&mut fields, "frontend", string_value(row.proxy()));
                map_value(fields)
            })),
        };
        put(fields, name, values);
    }
}

/// Builds the list `backends`. If the expression uses `backend.servers`, each backend's record also lists its servers.
fn backend_list(
    stats: &Statistics,
    servers: &[(&str, Value)],
    dependencies: &Dependencies,
) -> Value {
    let mut by_backend: HashMap<&str, Vec<Value>> = HashMap::new();
    if dependencies.nested_servers {
        for (backend, server) in servers {
            by_backend.entry(backend).or_default().push(server.clone());
        }
    }
    list_value(stats.rows_of_kind(RowKind::Backend).map(|row| {
        let mut fields = row_fields(row, row.proxy());
        if dependencies.nested_servers {
            let servers = by_backend.remove(row.proxy()).unwrap_or_default();
            put(&mut fields, "servers", Value::List(Arc::new(servers)));
        }
        map_value(fields)
    }))
}

fn server_record(row: Row<'_>) -> Value {
    let mut fields = row_fields(row, row.service());
    put(&mut fields, "backend", string_value(row.proxy()));
    // hafleet's field `state` is derived from HAProxy's column `status`, which nodes send only if it is needed.
    if row.field("status").is_some() {
        put(
            &mut fields,
            "state",
            string_value(ServerState::from_row(row).key()),
        );
    }
    let is_backup = row.number("bck").is_some_and(|count| count > 0);
    put(&mut fields, "backup", Value::Bool(is_backup));
    map_value(fields)
}

fn row_fields(row: Row<'_>, record_name: &str) -> Fields {
    let fields = row.fields().flat_map(|(name, value)| {
        let is_number = columns::find(name).map(|column| column.is_number);
        with_alias(name, columns::alias(name), parse_value(value, is_number))
    });
    let mut fields: Fields = fields.collect();
    put(&mut fields, "name", string_value(record_name));
    fields
}

/// Yields `value` under `name`, and again under `alias`. The alias is the field's name in other HAProxy versions.
fn with_alias(name: &str, alias: Option<&str>, value: Value) -> impl Iterator<Item = (Key, Value)> {
    let alias = alias.map(|alias| (key(alias), value.clone()));
    [(key(name), value)].into_iter().chain(alias)
}

/// Converts a field's value from HAProxy to an integer or a string, depending on `is_number`:
///
/// - `Some(false)`, a known text field: always a string.
/// - `Some(true)`, a known numeric field: an integer if possible. A number that is too large becomes `i64::MAX`.
/// - `None`, an unknown field: an integer if the value parses as an `i64`.
fn parse_value(value: &str, is_number: Option<bool>) -> Value {
    match (is_number, value.parse::<i64>()) {
        (Some(true) | None, Ok(number)) => Value::Int(number),
        (Some(true), Err(_)) if !value.is_empty() && value.bytes().all(|b| b.is_ascii_digit()) => {
            Value::Int(i64::MAX)
        }
        _ => string_value(value),
    }
}

fn int_value(value: u64) -> Value {
    Value::Int(i64::try_from(value).unwrap_or(i64::MAX))
}

fn string_value(value: &str) -> Value {
    Value::String(Arc::new(value.to_owned()))
}

fn key(name: &str) -> Key {
    Key::String(Arc::new(name.to_owned()))
}

fn put(fields: &mut Fields, name: &str, value: Value) {
    fields.insert(key(name), value);
}

fn map_value(fields: Fields) -> Value {
    Value::Map(Map {
        map: Arc::new(fields),
    })
}

fn list_value(values: impl Iterator<Item = Value>) -> Value {
    Value::List(Arc::new(values.collect()))
}
