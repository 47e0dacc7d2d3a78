//! From text to a valid spec, or to findings that name the place of each fault.

use std::sync::{Arc, OnceLock};

use serde::de::{DeserializeOwned, IgnoredAny};
use serde_json::Value;
use serde_saphyr::Spanned;
use serde_saphyr::budget::{Budget, BudgetBreach};

use super::finding::{Finding, Findings};
use super::located::{Node, Positions};
use super::{Spec, faults, notation, validate};

/// The longest text of a spec, in bytes.
pub const MAX_SPEC_BYTES: usize = 16 * 1024 * 1024;

/// The most values in a spec: lists, mappings, their keys, and what these are. A server with an address, a port and a check has
/// nine.
pub const MAX_SPEC_VALUES: usize = 600_000;

/// The deepest nesting of lists and mappings.
const MAX_DEPTH: usize = 64;

/// The most text in a spec after its aliases are expanded, in bytes.
const MAX_EXPANDED_BYTES: usize = 64 * 1024 * 1024;

/// What the reader sees before and behind the first value.
const EVENTS_AROUND: usize = 8;

/// A valid spec, with the memory of where each of its parts was written.
#[derive(Debug, Clone)]
pub struct LoadedSpec {
    /// The spec itself.
    pub spec: Spec,
    /// What it was read from.
    pub(super) text: Arc<str>,
    /// How many values that has, or more.
    pub(super) values: usize,
    pub(super) positions: OnceLock<Positions>,
}

impl LoadedSpec {
    /// What it was read from.
    pub fn text(&self) -> &str {
        &self.text
    }

    /// Ties a finding that was made later (by a template, or by HAProxy) to the line of its path.
    pub fn locate(&self, finding: Finding) -> Finding {
        let positions = self.positions.get_or_init(|| positions(&self.text));
        positions.locate(finding)
    }
}

/// Where each part of `text` was written. This takes as long as all the rest of reading it, and is rarely asked for.
fn positions(text: &str) -> Positions {
    parse(text, MAX_SPEC_VALUES)
        .map_or_else(|_| Positions::default(), |root| root.value.positions())
}

/// Reads a spec from YAML, or from JSON, which is YAML too, and validates it.
///
/// # Errors
/// Everything found wrong. A fault of the notation ends the reading, so it comes alone.
pub fn load(text: &str) -> Result<LoadedSpec, Findings> {
    if text.len() > MAX_SPEC_BYTES {
        let message = format!(
            "the text has {} bytes; at most {MAX_SPEC_BYTES} are allowed",
            text.len()
        );
        return Err(Finding::new("", message).into());
    }
    let value = read(text, MAX_SPEC_VALUES).map_err(|found| pasted(text).unwrap_or(found))?;
    let values = count(&value);
    if !value.is_object() {
        let message = "a mapping is expected that begins with `version: 1` and has `frontends` and `backends`";
        return Err(Finding {
            line: Some(1),
            ..Finding::new("", message)
        }
        .into());
    }
    let spec: Spec = match serde_path_to_error::deserialize(value) {
        Ok(spec) => spec,
        Err(fault) => {
            let root = parse(text, MAX_SPEC_VALUES)?.value;
            return Err(pasted(text).unwrap_or_else(|| Findings(faults::all(&root, fault))));
        }
    };
    let findings = validate::validate(&spec);
    if findings.is_empty() {
        return Ok(LoadedSpec {
            spec,
            text: text.into(),
            values,
            positions: OnceLock::new(),
        });
    }
    let positions = positions(text);
    let findings = findings.into_iter();
    Err(Findings::truncated(
        findings.map(|finding| positions.locate(finding)),
    ))
}

/// What a text that cannot be read has from the page that it was copied from, if it has something.
fn pasted(text: &str) -> Option<Findings> {
    // Narrow and of fixed width too (Unicode, category Zs).
    const NO_BREAK: [char; 3] = ['\u{a0}', '\u{202f}', '\u{2007}'];
    let mut lines = text.lines().zip(1..);
    let found = lines.find_map(|(line, number)| {
        let indent = line.split(|c: char| !c.is_whitespace()).next();
        let has_no_break = |text: &str| text.contains(NO_BREAK);
        let behind_key = line
            .split_once(':')
            .and_then(|(_, value)| value.chars().next());
        let message = match () {
            () if line.trim_start().starts_with("```") => {
                "this line is from the page that the spec was copied from: leave it out"
            }
            () if indent.is_some_and(has_no_break)
                || behind_key.is_some_and(|c| NO_BREAK.contains(&c)) =>
            {
                "it has no-break spaces, as pages and chats have them: write ordinary ones"
            }
            () => return None,
        };
        Some((number, message))
    });
    let (line, message) = found?;
    let finding = Finding {
        line: Some(line),
        ..Finding::new("", message)
    };
    Some(finding.into())
}

/// Reads a part of a spec, or one that is not whole yet, from YAML or JSON, without asking what it means. What is used again in it
/// (`*alias`) counts as often as it is used, and all of it has at most `max_values` values.
///
/// # Errors
/// The first fault of the notation.
pub fn read(text: &str, max_values: usize) -> Result<Value, Findings> {
    // To note where each value stands takes as long as to read it, so that is left to texts with a fault.
    deserialize(text, budget(max_values)).or_else(|error| {
        match exceeded_limit(&error, max_values) {
            Some(_) => Err(finding(&error, max_values).into()),
            None => Ok(parse(text, max_values)?.value.to_value()),
        }
    })
}

/// Returns whether agents before 0.4.0 reject the valid spec `text`, because it has too many aliases, anchors or merge keys.
pub fn needs_unlimited_aliases(text: &str) -> bool {
    let mut released = budget(MAX_SPEC_VALUES);
    released.max_aliases = 50_000;
    released.max_anchors = 50_000;
    released.max_merge_keys = 10_000;
    released.enforce_alias_anchor_ratio = true;
    text.contains(['&', '<']) && deserialize::<IgnoredAny>(text, released).is_err()
}

/// How many values `value` has, with itself and with keys.
pub(super) fn count(value: &Value) -> usize {
    match value {
        Value::Array(items) => 1 + items.iter().map(count).sum::<usize>(),
        Value::Object(fields) => 1 + fields.values().map(|one| 1 + count(one)).sum::<usize>(),
        _ => 1,
    }
}

fn parse(text: &str, max_values: usize) -> Result<Spanned<Node>, Findings> {
    deserialize(text, budget(max_values)).map_err(|error| finding(&error, max_values).into())
}

/// Returns the parser's limits. Aliases need none of their own, because everything that they expand to is counted.
fn budget(max_values: usize) -> Budget {
    let mut budget = Budget::default();
    budget.max_nodes = max_values;
    budget.max_events = 3 * max_values + EVENTS_AROUND;
    budget.max_depth = MAX_DEPTH;
    budget.max_total_scalar_bytes = MAX_EXPANDED_BYTES;
    budget.max_aliases = max_values;
    budget.max_anchors = max_values;
    budget.max_merge_keys = max_values;
    budget.enforce_alias_anchor_ratio = false;
    budget
}

fn deserialize<T: DeserializeOwned>(
    text: &str,
    budget: Budget,
) -> Result<T, Box<serde_saphyr::Error>> {
    let replayed_events = 2 * budget.max_nodes;
    let options = serde_saphyr::options! {
        strict_booleans: true,
        with_snippet: false,
        budget: Some(budget),
        alias_limits: serde_saphyr::alias_limits! { max_total_replayed_events: replayed_events },
    };
    serde_saphyr::from_str_with_options(text, options).map_err(Box::new)
}

fn finding(error: &serde_saphyr::Error, max_values: usize) -> Finding {
    let position = error.location();
    Finding {
        path: String::new(),
        line: position.map(|position| position.line()),
        column: position.map(|position| position.column()),
        message: exceeded_limit(error, max_values)
            .unwrap_or_else(|| notation::plain(first_sentence(&error.to_string()))),
    }
}

/// Names the limit that `error` is about, if any.
fn exceeded_limit(error: &serde_saphyr::Error, max_values: usize) -> Option<String> {
    use serde_saphyr::Error;
    let too_deep = || {
        format!(
            "lists and mappings are nested more than {MAX_DEPTH} levels deep, which is the limit"
        )
    };
    let too_many = || {
        format!(
            "the spec has more than {max_values} values (about 60,000 servers), counting each use of an alias; discover servers with `sources`, or split the fleet"
        )
    };
    match error.without_snippet() {
        Error::AliasError { error, .. } => exceeded_limit(error, max_values),
        Error::RecursiveReferencesRequireWeakTypes { .. } => {
            Some("an alias is used inside the value that it refers to".to_owned())
        }
        Error::AliasReplayStackDepthExceeded { .. } => Some(too_deep()),
        Error::AliasReplayLimitExceeded { .. } => Some(too_many()),
        Error::Budget { breach, .. } => Some(match breach {
            BudgetBreach::Depth { .. } => too_deep(),
            BudgetBreach::ScalarBytes { .. } | BudgetBreach::RecordedAnchorBytes { .. } => format!(
                "the spec has more than {} MiB of text, counting each use of an alias; move long texts to `files`",
                MAX_EXPANDED_BYTES >> 20
            ),
            BudgetBreach::Documents { .. } => {
                "a spec is one document. Remove the lines '---'".to_owned()
            }
            _ => too_many(),
        }),
        error => error
            .to_string()
            .contains("recursion limit exceeded")
            .then(too_deep),
    }
}

/// The reader's own words without the position that it puts before or after them.
fn first_sentence(text: &str) -> String {
    let line = text
        .lines()
        .next()
        .unwrap_or(text)
        .trim_start_matches("error: ");
    let line = line
        .split_once(": ")
        .filter(|(head, _)| head.starts_with("line "))
        .map_or(line, |(_, rest)| rest);
    let line = line.split(" at line ").next().unwrap_or(line);
    line.split(", set ").next().unwrap_or(line).to_owned()
}

#[cfg(test)]
#[path = "load_tests.rs"]
mod tests;
