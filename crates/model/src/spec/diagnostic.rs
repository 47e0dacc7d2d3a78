//! Errors and warnings about a spec, with their locations.

use std::fmt;

use serde::Serialize;

/// An error or warning about one part of a spec.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Diagnostic {
    /// The field path, such as `frontends[0].binds[1].port`; empty for the spec as a whole.
    pub path: String,
    /// The 1-based line in the spec text, if known.
    pub line: Option<u64>,
    /// The 1-based column.
    pub column: Option<u64>,
    /// The problem and its remedy.
    pub message: String,
}

impl Diagnostic {
    pub fn new(path: impl Into<String>, message: impl Into<String>) -> Self {
        Self {
            path: path.into(),
            line: None,
            column: None,
            message: message.into(),
        }
    }
}

impl fmt::Display for Diagnostic {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if let Some(line) = self.line {
            write!(f, "{line}:")?;
            if let Some(column) = self.column {
                write!(f, "{column}:")?;
            }
            f.write_str(" ")?;
        }
        if !self.path.is_empty() {
            write!(f, "{}: ", self.path)?;
        }
        f.write_str(&self.message)
    }
}

/// The errors that make a spec invalid. Never empty.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, thiserror::Error)]
pub struct Diagnostics(pub Vec<Diagnostic>);

impl Diagnostics {
    /// The most validation errors that are reported for one spec.
    pub const MAX: usize = 100;

    /// Collects the first [`Self::MAX`] diagnostics, followed by a count of the rest.
    pub fn truncated(mut diagnostics: impl ExactSizeIterator<Item = Diagnostic>) -> Self {
        let mut reported: Vec<_> = diagnostics.by_ref().take(Self::MAX).collect();
        if let more @ 1.. = diagnostics.len() {
            reported.push(Diagnostic::new(
                "",
                format!("{more} more errors are not shown"),
            ));
        }
        Self(reported)
    }

    /// Formats one diagnostic per line in compiler style, as `FILE:LINE:COLUMN: …`.
    pub fn with_file(&self, file: &str) -> String {
        let line = |diagnostic: &Diagnostic| match diagnostic.line {
            Some(_) => format!("{file}:{diagnostic}"),
            None => format!("{file}: {diagnostic}"),
        };
        self.0.iter().map(line).collect::<Vec<_>>().join("\n")
    }
}

impl fmt::Display for Diagnostics {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (index, diagnostic) in self.0.iter().enumerate() {
            if index > 0 {
                f.write_str("\n")?;
            }
            diagnostic.fmt(f)?;
        }
        Ok(())
    }
}

impl From<Diagnostic> for Diagnostics {
    fn from(diagnostic: Diagnostic) -> Self {
        Self(vec![diagnostic])
    }
}
