//! A YAML or JSON tree that records source positions, for locating diagnostics.

use std::collections::BTreeMap;
use std::fmt;

use serde::de::{Deserialize, Deserializer, Error, MapAccess, SeqAccess, Visitor};
use serde_json::{Number, Value};
use serde_saphyr::Spanned;

use super::diagnostic::Diagnostic;

/// A 1-based line and column.
pub(super) type Position = (u64, u64);

/// The source position of each field, keyed by the field's path, such as `frontends[0].name`.
#[derive(Debug, Clone, Default)]
pub(super) struct Positions {
    /// The position of each value. For a field that contains a list or a mapping, this is the position of its key.
    values: BTreeMap<String, Position>,
    /// The position of each mapping field's key.
    keys: BTreeMap<String, Position>,
    /// The number of the first source line of each *block*. A block is a multi-line string whose lines appear unchanged
    /// in the source, as in a YAML literal (`|`).
    blocks: BTreeMap<String, u64>,
    /// For each value that a preset implies, the path of the written field that implies it.
    origins: BTreeMap<String, String>,
}

impl Positions {
    pub(super) fn with_origins(self, origins: BTreeMap<String, String>) -> Self {
        Self { origins, ..self }
    }

    /// Returns the position of `path`, or of its nearest ancestor that appears in the text.
    pub(super) fn nearest(&self, path: &str) -> Option<Position> {
        ancestors(path).find_map(|path| self.values.get(path).copied())
    }

    pub(super) fn key_position(&self, path: &str) -> Option<Position> {
        self.keys.get(path).copied()
    }

    /// Sets the diagnostic's line and column from its path, unless the line is already set. A diagnostic about an
    /// implied value moves to the field that implies the value.
    pub(super) fn locate(&self, mut diagnostic: Diagnostic) -> Diagnostic {
        let origin = ancestors(&diagnostic.path).find_map(|path| self.origins.get(path));
        if let Some(origin) = origin {
            diagnostic.path.clone_from(origin);
        }
        if diagnostic.line.is_none() {
            (diagnostic.line, diagnostic.column) = self.nearest(&diagnostic.path).unzip();
        }
        diagnostic
    }

    /// Like [`Self::locate`], but can point at a line inside a block. `field_line` is the 1-based line within the
    /// string. It is ignored if the value is not a block.
    pub(super) fn locate_line(
        &self,
        diagnostic: Diagnostic,
        field_line: Option<usize>,
    ) -> Diagnostic {
        let mut located = self.locate(diagnostic);
        if let Some(first_line) = self.blocks.get(&located.path)
            && let Some(field_line) = field_line
        {
            located.line = Some(first_line.saturating_add(field_line as u64) - 1);
        }
        located
    }
}

/// Returns `path`, followed by the paths of its parents.
fn ancestors(path: &str) -> impl Iterator<Item = &str> {
    std::iter::successors(Some(path), |path| path.get(..path.rfind(['.', '['])?))
}

/// An untyped YAML value whose children have source positions.
#[derive(Debug)]
pub(super) enum Node {
    Scalar(Value),
    Sequence(Vec<Spanned<Node>>),
    Mapping(Vec<(Spanned<String>, Spanned<Node>)>),
}

impl Node {
    pub(super) fn to_value(&self) -> Value {
        match self {
            Self::Scalar(value) => value.clone(),
            Self::Sequence(items) => {
                Value::Array(items.iter().map(|item| item.value.to_value()).collect())
            }
            Self::Mapping(entries) => {
                let entries = entries.iter();
                let entries =
                    entries.map(|(key, entry)| (key.value.clone(), entry.value.to_value()));
                Value::Object(entries.collect())
            }
        }
    }

    /// Indexes the positions of all descendants by path. `source` holds the source lines, for finding blocks.
    pub(super) fn positions(&self, source: &[&str]) -> Positions {
        let mut positions = Positions::default();
        self.collect_positions("", source, &mut positions);
        positions
    }

    fn collect_positions(&self, path: &str, source: &[&str], positions: &mut Positions) {
        match self {
            Self::Scalar(Value::String(text)) if text.contains('\n') => {
                if let Some(&(reported_line, _)) = positions.values.get(path)
                    && let Some(first_line) = block_start(text, reported_line, source)
                {
                    positions.blocks.insert(path.to_owned(), first_line);
                }
            }
            Self::Scalar(_) => {}
            Self::Sequence(items) => {
                for (index, item) in items.iter().enumerate() {
                    let path = format!("{path}[{index}]");
                    positions.values.insert(path.clone(), position_of(item));
                    item.value.collect_positions(&path, source, positions);
                }
            }
            Self::Mapping(entries) => {
                for (key, entry) in entries {
                    let path = match path {
                        "" => key.value.clone(),
                        _ => format!("{path}.{}", key.value),
                    };
                    let position = match entry.value {
                        Self::Scalar(_) => position_of(entry),
                        Self::Sequence(_) | Self::Mapping(_) => position_of(key),
                    };
                    positions.values.insert(path.clone(), position);
                    positions.keys.insert(path.clone(), position_of(key));
                    entry.value.collect_positions(&path, source, positions);
                }
            }
        }
    }
}

/// Returns the source line on which the multi-line string `text` starts. Returns `None` if the string is not a block,
/// because its line breaks are folded or escaped in the source.
///
/// `reported_line` comes from the parser. It is the string's first non-blank line, so leading blank lines precede it.
fn block_start(text: &str, reported_line: u64, source: &[&str]) -> Option<u64> {
    let blank_lines = text
        .lines()
        .take_while(|line| line.trim().is_empty())
        .count();
    let first_line = reported_line.checked_sub(blank_lines as u64)?;
    let first_index = usize::try_from(first_line.checked_sub(1)?).ok()?;
    let mut pairs = text.lines().zip(source.get(first_index..)?);
    pairs
        .all(|(line, source_line)| line.trim() == source_line.trim())
        .then_some(first_line)
}

/// Returns the position of a value. For a YAML alias, this is the position of the alias, not of its anchor.
fn position_of<T>(spanned: &Spanned<T>) -> Position {
    (spanned.referenced.line(), spanned.referenced.column())
}

impl<'de> Deserialize<'de> for Node {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_any(NodeVisitor)
    }
}

struct NodeVisitor;

impl<'de> Visitor<'de> for NodeVisitor {
    type Value = Node;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a value, a list or a mapping")
    }

    fn visit_unit<E: Error>(self) -> Result<Node, E> {
        Ok(Node::Scalar(Value::Null))
    }

    fn visit_none<E: Error>(self) -> Result<Node, E> {
        Ok(Node::Scalar(Value::Null))
    }

    fn visit_bool<E: Error>(self, value: bool) -> Result<Node, E> {
        Ok(Node::Scalar(Value::Bool(value)))
    }

    fn visit_i64<E: Error>(self, value: i64) -> Result<Node, E> {
        Ok(Node::Scalar(value.into()))
    }

    fn visit_u64<E: Error>(self, value: u64) -> Result<Node, E> {
        Ok(Node::Scalar(value.into()))
    }

    fn visit_f64<E: Error>(self, value: f64) -> Result<Node, E> {
        let number =
            Number::from_f64(value).ok_or_else(|| E::custom("expected a finite number"))?;
        Ok(Node::Scalar(Value::Number(number)))
    }

    fn visit_str<E: Error>(self, value: &str) -> Result<Node, E> {
        Ok(Node::Scalar(Value::String(value.to_owned())))
    }

    fn visit_string<E: Error>(self, value: String) -> Result<Node, E> {
        Ok(Node::Scalar(Value::String(value)))
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut seq: A) -> Result<Node, A::Error> {
        let mut items = Vec::new();
        while let Some(item) = seq.next_element()? {
            items.push(item);
        }
        Ok(Node::Sequence(items))
    }

    fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<Node, A::Error> {
        let mut entries = Vec::new();
        while let Some(entry) = map.next_entry()? {
            entries.push(entry);
        }
        Ok(Node::Mapping(entries))
    }
}
