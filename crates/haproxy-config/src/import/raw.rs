//! Collects the lines of a section that go into its `raw` field.

use serde_json::{Map, Value, json};

use crate::text::keyword;

/// The lines that have no spec field. A comment is kept only if the line that follows it is kept. `comments` buffers
/// the comments until that line is reached.
#[derive(Debug, Default)]
pub(super) struct RawLines {
    lines: Vec<String>,
    comments: Vec<String>,
}

impl RawLines {
    /// Appends a line that the importer has generated, and discards the buffered comments.
    pub(super) fn add(&mut self, line: String) {
        self.comments.clear();
        self.lines.push(line);
    }

    /// Appends a line of the imported file, together with the comments that precede it. Blank lines are dropped.
    pub(super) fn keep(&mut self, line: &str) {
        let line = line.trim();
        match line.chars().next() {
            None => {}
            Some('#') => self.comments.push(line.to_owned()),
            Some(_) => {
                self.lines.append(&mut self.comments);
                self.lines.push(collapse_whitespace(line));
            }
        }
    }

    /// Discards the buffered comments, because the line that they describe has become a field.
    pub(super) fn discard_comments(&mut self) {
        self.comments.clear();
    }

    pub(super) fn has_keyword(&self, word: &str) -> bool {
        self.lines.iter().any(|line| keyword(line) == word)
    }

    pub(super) fn is_empty(&self) -> bool {
        self.lines.is_empty()
    }

    pub(super) fn insert_into(self, fields: &mut Map<String, Value>) {
        if !self.lines.is_empty() {
            fields.insert("raw".into(), json!(self.lines));
        }
    }
}

/// Collapses whitespace, unless quotes or escapes could make it significant.
fn collapse_whitespace(line: &str) -> String {
    if line.contains(['"', '\'', '\\']) {
        return line.to_owned();
    }
    line.split_whitespace().collect::<Vec<_>>().join(" ")
}
