//! Converts the `global` and `defaults` sections of a `haproxy.cfg` to the spec's fields of the same names. Anything
//! that has no field is kept *raw*: as verbatim HAProxy lines.

use std::collections::BTreeSet;

use serde_json::{Map, Value, json};

use super::raw::RawLines;
use super::server::{MILLISECONDS, parse_duration};
use super::tls::OBSOLETE_OPTIONS;
use super::words::{are_literal, as_strs, words};
use crate::text::{plain_words, raw_words};

/// The timeouts that have a spec field.
const TIMEOUTS: [&str; 8] = [
    "connect",
    "client",
    "server",
    "http-request",
    "http-keep-alive",
    "queue",
    "tunnel",
    "check",
];

/// The options that hafleet enables for all proxies.
const DEFAULT_OPTIONS: [&str; 2] = ["redispatch", "dontlognull"];

pub(super) fn convert_global<'t>(lines: impl Iterator<Item = &'t str>) -> Map<String, Value> {
    let mut fields = Map::new();
    let mut raw = RawLines::default();
    let mut follows_condition = false;
    for line in lines {
        let words = words(line);
        // Fields are rendered first. A line must keep its position below an `.if`, or below a raw line with its keyword.
        follows_condition |= words.first().is_some_and(|word| word == ".if");
        let field = match as_strs(&words).as_slice() {
            ["ssl-default-bind-options", ..] => {
                keep_effective_bind_options(line, &mut raw);
                continue;
            }
            words if follows_condition || !are_literal(words) => None,
            [keyword, ..] if raw.has_keyword(keyword) => None,
            ["maxconn", number] => number
                .parse()
                .ok()
                .map(|number: u32| ("maxconn", json!(number))),
            ["nbthread", number] => number
                .parse()
                .ok()
                .map(|number: u16| ("threads", json!(number))),
            ["user", name] => Some(("user", json!(name))),
            ["group", name] => Some(("group", json!(name))),
            ["hard-stop-after", duration] => parse_duration(duration, MILLISECONDS)
                .map(|duration| ("hard_stop_after", json!(duration))),
            ["close-spread-time", duration] => parse_duration(duration, MILLISECONDS)
                .map(|duration| ("close_spread_time", json!(duration))),
            _ => None,
        };
        match field.filter(|(name, _)| !fields.contains_key(*name)) {
            Some((name, value)) => {
                fields.insert(name.into(), value);
                raw.discard_comments();
            }
            None => raw.keep(line),
        }
    }
    // Without `hard-stop-after`, old processes run without a time limit. `0s` preserves that, unlike hafleet's default.
    let hard_stop_after = fields.entry("hard_stop_after");
    hard_stop_after.or_insert_with(|| json!("0s"));
    raw.insert_into(&mut fields);
    fields
}

/// Keeps an `ssl-default-bind-options` line without [`OBSOLETE_OPTIONS`], about which HAProxy would warn for each
/// structured TLS bind.
fn keep_effective_bind_options(line: &str, raw: &mut RawLines) {
    let words = raw_words(line).zip(plain_words(line));
    let effective = words.filter(|(_, plain)| !OBSOLETE_OPTIONS.contains(plain));
    match Vec::from_iter(effective.map(|(written, _)| written)).as_slice() {
        [_keyword] => raw.discard_comments(),
        words => raw.keep(&words.join(" ")),
    }
}

#[derive(Debug, Default)]
pub(super) struct DefaultsContext {
    /// The timeouts that some proxy leaves unset. They become `0s` (no timeout), to override hafleet's built-in values.
    pub(super) unset_timeouts: BTreeSet<&'static str>,
    /// Whether raw sections or raw servers inherit from `defaults`.
    pub(super) has_raw_dependents: bool,
    pub(super) has_global_log: bool,
}

/// Converts the `defaults` section. Also overrides each built-in setting of hafleet that would change the behaviour.
pub(super) fn convert_defaults<'t>(
    lines: impl Iterator<Item = &'t str>,
    context: &DefaultsContext,
) -> Map<String, Value> {
    let mut fields = Map::new();
    let mut raw = RawLines::default();
    let mut timeouts = Map::new();
    let mut unmentioned_options: Vec<_> = DEFAULT_OPTIONS.to_vec();

    // HAProxy's default mode is `tcp`.
    let mut is_tcp = true;
    let mut has_log_line = false;

    for line in lines {
        let words = words(line);
        let words = as_strs(&words);
        if let ["option", name, ..] | ["no", "option", name, ..] = words.as_slice() {
            unmentioned_options.retain(|option| option != name);
        }
        has_log_line |= matches!(words.as_slice(), ["log", ..] | ["no", "log", ..]);

        let is_converted = match words.as_slice() {
            ["mode", word] => {
                is_tcp = *word == "tcp";
                is_tcp || *word == "http"
            }
            ["maxconn", number] => try_set_maxconn(number, &mut fields),
            ["timeout", name, duration] => try_set_timeout(name, duration, &mut timeouts),
            // hafleet always sets these options.
            ["option", "idle-close-on-response" | "socket-stats"] => true,
            ["option", name] => DEFAULT_OPTIONS.contains(name),
            // A converted server gets a copy of the line's options. The line stays only if raw text may need it.
            ["default-server", ..] => !context.has_raw_dependents,
            _ => false,
        };
        if is_converted {
            raw.discard_comments();
        } else {
            raw.keep(line);
        }
    }

    // hafleet enables `DEFAULT_OPTIONS`, logging and `mode http`. Undo each of them unless the original had it too.
    for option in unmentioned_options {
        raw.add(format!("no option {option}"));
    }
    if context.has_global_log && !has_log_line {
        raw.add("no log".to_owned());
    }
    if is_tcp && context.has_raw_dependents {
        raw.add("mode tcp".to_owned());
    }
    for name in &context.unset_timeouts {
        timeouts.insert(name.replace('-', "_"), json!("0s"));
    }
    if !timeouts.is_empty() {
        fields.insert("timeouts".into(), Value::Object(timeouts));
    }
    raw.insert_into(&mut fields);
    fields
}

/// Sets the `maxconn` field, and returns whether `number` is valid.
pub(super) fn try_set_maxconn(number: &str, fields: &mut Map<String, Value>) -> bool {
    let number = number.parse::<u32>();
    if let Ok(number) = number {
        fields.insert("maxconn".into(), json!(number));
    }
    number.is_ok()
}

/// Sets the field for `timeout NAME DURATION`. Returns `false` if there is no such field or the duration is invalid.
pub(super) fn try_set_timeout(
    name: &str,
    duration: &str,
    timeouts: &mut Map<String, Value>,
) -> bool {
    if !TIMEOUTS.contains(&name) {
        return false;
    }
    let Some(duration) = parse_duration(duration, MILLISECONDS) else {
        return false;
    };
    timeouts.insert(name.replace('-', "_"), json!(duration));
    true
}
