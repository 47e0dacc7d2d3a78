//! Parses and validates the text of a spec.

use std::sync::{Arc, OnceLock};

use serde::de::DeserializeOwned;
use serde_json::Value;
use serde_saphyr::Spanned;
use serde_saphyr::budget::{Budget, BudgetBreach};

use super::diagnostic::{Diagnostic, Diagnostics};
use super::https::{self, Expansion};
use super::positions::{Node, Positions};
use super::team::MergedParts;
use super::{Spec, schema_errors, syntax_errors, unknown_field, validate};

pub const MAX_SPEC_BYTES: usize = 16 * 1024 * 1024;

/// The maximum number of *values* (YAML nodes) in a spec. Every list, mapping, key and scalar is one value. For
/// example, a server with four fields has nine values: the mapping, four keys and four scalars.
pub const MAX_SPEC_VALUES: usize = 600_000;

const MAX_DEPTH: usize = 64;

/// The maximum total size of a spec's scalars after its aliases are expanded.
const MAX_EXPANDED_BYTES: usize = 64 * 1024 * 1024;

/// A margin in `Budget::max_events` for the parser events that start and end the YAML stream and document.
const FRAMING_EVENTS: usize = 8;

/// A valid spec together with its source text, which is used to locate diagnostics.
#[derive(Debug, Clone)]
pub struct LoadedSpec {
    /// The spec. After [`Self::merge_parts`], it includes the items of the teams' parts.
    pub spec: Spec,
    /// The parts that were merged into `spec`, if any.
    pub(super) merged: Option<Arc<MergedParts>>,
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
    /// If the message starts with `line N`, the position is line N of the field's multi-line text.
    pub fn locate(&self, diagnostic: Diagnostic) -> Diagnostic {
        let after_prefix = diagnostic.message.strip_prefix("line ");
        let field_line = after_prefix.and_then(|rest| rest.split([':', ' ']).next()?.parse().ok());
        self.locate_line(diagnostic, field_line)
    }

    /// Adds the position of the diagnostic's field. `field_line` selects a line (1-based) within a multi-line text.
    pub fn locate_line(&self, diagnostic: Diagnostic, field_line: Option<usize>) -> Diagnostic {
        // A diagnostic about a team's part may have been located already. Its `part` is then set.
        if diagnostic.part.is_some() {
            return diagnostic;
        }
        let merged = self.merged.as_ref();
        if let Some(in_part) = merged.and_then(|merged| merged.locate(&diagnostic)) {
            return in_part;
        }
        let positions = self.positions.get_or_init(|| index_positions(&self.text));
        positions.locate_line(diagnostic, field_line.filter(|line| *line > 0))
    }
}

/// Indexes the source positions in `text`. This costs as much as loading the spec, so call it only to locate an error.
pub(super) fn index_positions(text: &str) -> Positions {
    let lines: Vec<_> = text.lines().collect();
    parse_with_positions(text, MAX_SPEC_VALUES).map_or_else(
        |_| Positions::default(),
        |root| {
            let origins = https::expand(&mut root.value.to_value()).origins;
            root.value.positions(&lines).with_origins(origins)
        },
    )
}

/// Parses and validates a spec in YAML or JSON.
///
/// # Errors
/// Returns the errors with their locations. A syntax error stops parsing, so it is reported alone. An error about
/// the whole text has an empty path.
pub fn load(text: &str) -> Result<LoadedSpec, Diagnostics> {
    if text.len() > MAX_SPEC_BYTES {
        let message = format!(
            "the spec is too large: {} bytes exceeds the limit of {MAX_SPEC_BYTES}; move long texts to `files`",
            text.len()
        );
        return Err(Diagnostic::new("", message).into());
    }
    let (spec, value_count) = parse_document(text)?;
    Ok(LoadedSpec {
        spec,
        merged: None,
        text: text.into(),
        value_count,
        positions: OnceLock::new(),
    })
}

/// A kind of file that users write: a spec or a part.
pub(super) trait DocumentSchema: DeserializeOwned {
    /// A phrase that describes the expected top-level fields. It appears in the error for a text that is not a mapping.
    const OUTLINE: &str;
    const MAX_VALUES: usize;

    /// Adds the fields that presets imply to the untyped document.
    fn expand(_root: &mut Value) -> Expansion {
        Expansion::default()
    }

    fn validate(&self) -> Vec<Diagnostic>;

    /// Guesses which of the `valid` fields the user meant when they wrote the unknown field `name` at `path`.
    fn intended_field<'a>(path: &str, name: &str, valid: &[&'a str]) -> Option<&'a str> {
        unknown_field::intended_field(path, name, valid.iter().copied())
    }

    /// Returns advice for the unknown field `name`. `parent` is the enclosing mapping's path; `valid` lists its fields.
    fn unknown_field_remedy(parent: &str, name: &str, valid: &[&str]) -> String;
}

impl DocumentSchema for Spec {
    const OUTLINE: &str = "sections such as `frontends` and `backends`";
    const MAX_VALUES: usize = MAX_SPEC_VALUES;

    fn expand(root: &mut Value) -> Expansion {
        https::expand(root)
    }

    fn validate(&self) -> Vec<Diagnostic> {
        validate::validate(self)
    }

    fn unknown_field_remedy(parent: &str, name: &str, valid: &[&str]) -> String {
        unknown_field::remedy(parent, name, valid)
    }
}

/// Parses and validates `text`, and returns the result with its number of values.
pub(super) fn parse_document<T: DocumentSchema>(text: &str) -> Result<(T, usize), Diagnostics> {
    let mut value =
        parse_yaml(text, T::MAX_VALUES).map_err(|errors| paste_artifact(text).unwrap_or(errors))?;
    let value_count = count_values(&value);
    if !value.is_object() {
        let message = format!("expected a mapping with `version: 1` and {}", T::OUTLINE);
        return Err(Diagnostic {
            line: Some(1),
            ..Diagnostic::new("", message)
        }
        .into());
    }
    let mut diagnostics = T::expand(&mut value).errors;
    let document: T = match serde_path_to_error::deserialize(value) {
        Ok(document) => document,
        Err(error) => {
            // serde stops at the first schema error. Parse again with positions, to locate it and to find the others.
            let root = parse_with_positions(text, T::MAX_VALUES)?.value;
            return Err(paste_artifact(text).unwrap_or_else(|| {
                Diagnostics(schema_errors::collect_errors::<T>(text, &root, error))
            }));
        }
    };
    diagnostics.extend(document.validate());
    if diagnostics.is_empty() {
        return Ok((document, value_count));
    }
    let positions = index_positions(text);
    let diagnostics = diagnostics.into_iter();
    Err(Diagnostics::truncated(
        diagnostics.map(|diagnostic| positions.locate(diagnostic)),
    ))
}

/// Looks for copy-and-paste artifacts in a text that failed to parse: Markdown code fences and no-break spaces.
fn paste_artifact(text: &str) -> Option<Diagnostics> {
    let mut lines = text.lines().zip(1..);
    let (line, message) =
        lines.find_map(|(line, number)| Some((number, describe_artifact(line)?)))?;
    let diagnostic = Diagnostic {
        line: Some(line),
        ..Diagnostic::new("", message)
    };
    Some(diagnostic.into())
}

fn describe_artifact(line: &str) -> Option<&'static str> {
    // NO-BREAK SPACE, NARROW NO-BREAK SPACE and FIGURE SPACE.
    const NO_BREAK: [char; 3] = ['\u{a0}', '\u{202f}', '\u{2007}'];
    if line.trim_start().starts_with("```") {
        return Some(
            "this line is a Markdown code fence, probably copied with the spec: remove it",
        );
    }
    let indent = line.split(|c: char| !c.is_whitespace()).next();
    let is_in_indent = indent.is_some_and(|indent| indent.contains(NO_BREAK));
    let is_after_colon = line
        .split_once(':')
        .is_some_and(|(_, value)| value.starts_with(NO_BREAK));
    (is_in_indent || is_after_colon).then_some(
        "this line contains no-break spaces, probably copied from a web page or chat: \
         replace them with regular spaces",
    )
}

/// Parses YAML or JSON into an untyped value, for fragments and incomplete specs.
///
/// The result has at most `max_values` nodes, counting each use of an alias.
///
/// # Errors
/// Returns the first syntax error or exceeded limit.
pub fn parse_yaml(text: &str, max_values: usize) -> Result<Value, Diagnostics> {
    // Tracking positions doubles the parsing time, so the first parse omits them. If that parse fails without exceeding
    // a limit, a second parse tracks positions, and its result or located error is returned.
    let error = match deserialize::<Value>(text, budget(max_values)) {
        Ok(value) => return Ok(value),
        Err(error) => error,
    };
    if exceeded_limit(&error, max_values).is_some() {
        return Err(syntax_diagnostic(&error, max_values).into());
    }
    let root = parse_with_positions(text, max_values)?;
    Ok(root.value.to_value())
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

/// Returns the parser's limits. Aliases, anchors and merge keys need no stricter limit than `max_values`, because every
/// value that they expand to counts toward `max_values`.
fn budget(max_values: usize) -> Budget {
    let mut budget = Budget::default();
    budget.max_nodes = max_values;
    // A YAML node produces at most two parser events, the start and end of a list or mapping. Allow three, as a margin.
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
        // With `emit_comments`, the parser limits the number of consecutive comment lines. A spec has no such limit.
        emit_comments: false,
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
        part: None,
    }
}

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
