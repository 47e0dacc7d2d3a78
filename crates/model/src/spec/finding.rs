//! What is wrong with a spec, and where.

use std::fmt;

use serde::Serialize;

/// One thing that is wrong with a spec.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Finding {
    /// Where in the structure, such as `frontends[0].binds[1].port`; empty for the whole.
    pub path: String,
    /// Line in the text, from 1; none when no text stands behind it.
    pub line: Option<u64>,
    /// Column in that line, from 1.
    pub column: Option<u64>,
    /// What was found and what is allowed.
    pub message: String,
}

impl Finding {
    /// A finding at `path`, not yet tied to a line.
    pub fn new(path: impl Into<String>, message: impl Into<String>) -> Self {
        Self {
            path: path.into(),
            line: None,
            column: None,
            message: message.into(),
        }
    }
}

impl fmt::Display for Finding {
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

/// All that is wrong with a spec; never empty.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, thiserror::Error)]
pub struct Findings(pub Vec<Finding>);

impl Findings {
    /// The most validation errors that are reported for one spec.
    pub const MAX: usize = 100;

    /// Collects the first [`Self::MAX`] of `findings`, and adds the number of the rest.
    pub fn truncated(mut findings: impl ExactSizeIterator<Item = Finding>) -> Self {
        let mut first: Vec<_> = findings.by_ref().take(Self::MAX).collect();
        if let more @ 1.. = findings.len() {
            first.push(Finding::new(
                "",
                format!("{more} more errors are not shown"),
            ));
        }
        Self(first)
    }

    /// The findings one a line, each with `file` before its position, as compilers print them.
    pub fn with_file(&self, file: &str) -> String {
        let line = |finding: &Finding| match finding.line {
            Some(_) => format!("{file}:{finding}"),
            None => format!("{file}: {finding}"),
        };
        self.0.iter().map(line).collect::<Vec<_>>().join("\n")
    }
}

impl fmt::Display for Findings {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (index, finding) in self.0.iter().enumerate() {
            if index > 0 {
                f.write_str("\n")?;
            }
            finding.fmt(f)?;
        }
        Ok(())
    }
}

impl From<Finding> for Findings {
    fn from(finding: Finding) -> Self {
        Self(vec![finding])
    }
}
