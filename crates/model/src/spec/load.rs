//! Parses and validates the text of a spec.

use std::sync::{Arc, OnceLock};

use serde::de::{DeserializeOwned, IgnoredAny};
use serde_json::Value;
use serde_saphyr::Spanned;
use serde_saphyr::budget::{Budget, BudgetBreach};

use super::diagnostic::{Diagnostic, Diagnostics};
use super::positions::{Node, Positions};
use super::{Spec, schema_errors, syntax_errors, validate};

pub const MAX_SPEC_BYTES: usize = 16 * 1024 * 1024;

/// The maximum number of *values* (YAML nodes) in a spec, counting lists, mappings, keys and scalars. For example, a
/// server with a name, an address, a port and `check` has nine.
pub const MAX_SPEC_VALUES: usize = 600_000;

const MAX_DEPTH: usize = 64;

/// The maximum total size of a spec's scalars after its aliases are expanded.
const MAX_EXPANDED_BYTES: usize = 64 * 1024 * 1024;

/// An allowance for the parser's stream and document events.
const FRAMING_EVENTS: usize = 8;

/// A valid spec together with its source text, which is used to locate diagnostics.
#[derive(Debug, Clone)]
pub struct LoadedSpec {
    pub spec: Spec,
    pub(super) text: Arc<str>,
    /// An upper bound on the number of YAML nodes in `text`.
    pub(super) value_count: usize,
    pub(super) positions: OnceLock<Positions>,
}

impl LoadedSpec {
    pub fn text(&self) -> &str {
        &self.text
    }

    /// Adds the line and column to a diagnostic from a later stage, such as template rendering or HAProxy's check.
    pub fn locate(&self, diagnostic: Diagnostic) -> Diagnostic {
        let positions = self.positions.get_or_init(|| index_positions(&self.text));
        positions.locate(diagnostic)
    }
}

/// Indexes the source positions in `text`. Call it lazily: it costs as much as loading the spec, and is rarely needed.
fn index_positions(text: &str) -> Positions {
    parse_with_positions(text, MAX_SPEC_VALUES)
        .map_or_else(|_| Positions::default(), |root| root.value.positions())
}

/// Parses and validates a spec in YAML or JSON.
///
/// # Errors
/// Returns the errors with their locations. A syntax error stops parsing, so it is reported alone.
pub fn load(text: &str) -> Result<LoadedSpec, Diagnostics> {
    if text.len() > MAX_SPEC_BYTES {
        let message = format!(
            "the spec is too large: {} bytes exceeds the limit of {MAX_SPEC_BYTES}; move long texts to `files`",
            text.len()
        );
        return Err(Diagnostic::new("", message).into());
    }
    let value = parse_yaml(text, MAX_SPEC_VALUES)
        .map_err(|errors| paste_artifact(text).unwrap_or(errors))?;
    let value_count = count_values(&value);
    if !value.is_object() {
        let message =
            "expected a mapping with `version: 1` and sections such as `frontends` and `backends`";
        return Err(Diagnostic {
            line: Some(1),
            ..Diagnostic::new("", message)
        }
        .into());
    }
    let spec: Spec = match serde_path_to_error::deserialize(value) {
        Ok(spec) => spec,
        Err(error) => {
            let root = parse_with_positions(text, MAX_SPEC_VALUES)?.value;
            return Err(paste_artifact(text)
                .unwrap_or_else(|| Diagnostics(schema_errors::collect_errors(&root, error))));
        }
    };
    let diagnostics = validate::validate(&spec);
    if diagnostics.is_empty() {
        return Ok(LoadedSpec {
            spec,
            text: text.into(),
            value_count,
            positions: OnceLock::new(),
        });
    }
    let positions = index_positions(text);
    let diagnostics = diagnostics.into_iter();
    Err(Diagnostics::truncated(
        diagnostics.map(|diagnostic| positions.locate(diagnostic)),
    ))
}

/// Looks for copy-and-paste artifacts in a text that failed to parse: Markdown code fences and no-break spaces.
fn paste_artifact(text: &str) -> Option<Diagnostics> {
    // The regular, narrow and figure no-break spaces (Unicode category Zs).
    const NO_BREAK: [char; 3] = ['\u{a0}', '\u{202f}', '\u{2007}'];
    let mut lines = text.lines().zip(1..);
    let artifact = lines.find_map(|(line, number)| {
        let indent = line.split(|c: char| !c.is_whitespace()).next();
        let has_no_break = |text: &str| text.contains(NO_BREAK);
        let after_colon = line
            .split_once(':')
            .and_then(|(_, value)| value.chars().next());
        let message = match () {
            () if line.trim_start().starts_with("```") => {
                "this line is a Markdown code fence, probably copied with the spec: remove it"
            }
            () if indent.is_some_and(has_no_break)
                || after_colon.is_some_and(|c| NO_BREAK.contains(&c)) =>
            {
                "this line contains no-break spaces, probably copied from a web page or chat: \
                 replace them with regular spaces"
            }
            () => return None,
        };
        Some((number, message))
    });
    let (line, message) = artifact?;
    let diagnostic = Diagnostic {
        line: Some(line),
        ..Diagnostic::new("", message)
    };
    Some(diagnostic.into())
}

/// Parses YAML or JSON into an untyped value, for fragments and incomplete specs.
///
/// The result has at most `max_values` nodes, counting each use of an alias.
///
/// # Errors
/// Returns the first syntax error or exceeded limit.
pub fn parse_yaml(text: &str, max_values: usize) -> Result<Value, Diagnostics> {
    // Tracking positions doubles the parsing time, so it is done only after a syntax error, to locate that error.
    deserialize(text, budget(max_values)).or_else(|error| {
        match exceeded_limit(&error, max_values) {
            Some(_) => Err(syntax_diagnostic(&error, max_values).into()),
            None => Ok(parse_with_positions(text, max_values)?.value.to_value()),
        }
    })
}

/// Returns whether agents before 0.4.0 reject the valid spec `text`, because it has too many aliases, anchors or merge keys.
pub fn needs_unlimited_aliases(text: &str) -> bool {
    let mut old_budget = budget(MAX_SPEC_VALUES);
    old_budget.max_aliases = 50_000;
    old_budget.max_anchors = 50_000;
    old_budget.max_merge_keys = 10_000;
    old_budget.enforce_alias_anchor_ratio = true;
    // Anchors need `&` and merge keys need `<`, so a text with neither need not be parsed.
    text.contains(['&', '<']) && deserialize::<IgnoredAny>(text, old_budget).is_err()
}

/// Counts the YAML nodes in `value`, including keys and `value` itself.
pub(super) fn count_values(value: &Value) -> usize {
    match value {
        Value::Array(items) => 1 + items.iter().map(count_values).sum::<usize>(),
        Value::Object(fields) => {
            1 + fields
                .values()
                .map(|field| 1 + count_values(field))
                .sum::<usize>()
        }
        _ => 1,
    }
}

fn parse_with_positions(text: &str, max_values: usize) -> Result<Spanned<Node>, Diagnostics> {
    deserialize(text, budget(max_values))
        .map_err(|error| syntax_diagnostic(&error, max_values).into())
}

/// Returns the parser's limits. Aliases need no separate limit, because every value that they expand to is counted.
fn budget(max_values: usize) -> Budget {
    let mut budget = Budget::default();
    budget.max_nodes = max_values;
    // A list or mapping produces a start and an end event, so three events per node leave a margin.
    budget.max_events = 3 * max_values + FRAMING_EVENTS;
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
    // Expanding an alias replays the parser events of its anchor, and each node has at most two events.
    let replayed_events = 2 * budget.max_nodes;
    let options = serde_saphyr::options! {
        strict_booleans: true,
        with_snippet: false,
        budget: Some(budget),
        alias_limits: serde_saphyr::alias_limits! { max_total_replayed_events: replayed_events },
    };
    serde_saphyr::from_str_with_options(text, options).map_err(Box::new)
}

fn syntax_diagnostic(error: &serde_saphyr::Error, max_values: usize) -> Diagnostic {
    let position = error.location();
    Diagnostic {
        path: String::new(),
        line: position.map(|position| position.line()),
        column: position.map(|position| position.column()),
        message: exceeded_limit(error, max_values)
            .unwrap_or_else(|| syntax_errors::explain(bare_message(&error.to_string()))),
    }
}

/// Returns a message if `error` is about an exceeded limit.
fn exceeded_limit(error: &serde_saphyr::Error, max_values: usize) -> Option<String> {
    use serde_saphyr::Error;
    let too_deep =
        || format!("lists and mappings are nested deeper than the limit of {MAX_DEPTH} levels");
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
                "a spec must be a single YAML document. Remove the '---' lines".to_owned()
            }
            _ => too_many(),
        }),
        error => error
            .to_string()
            .contains("recursion limit exceeded")
            .then(too_deep),
    }
}

/// Strips the position (`line 1 column 2: `, ` at line …`) and hints about parser options (`, set …`) from a message.
fn bare_message(text: &str) -> String {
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
