//! Errors and warnings about a spec, with their locations.

use std::fmt;

use serde::Serialize;

use super::PartId;

/// An error or warning about one field of a spec or a part.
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
    /// The part that contains the problem. `None` if the problem is in the file that was passed to the parser.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub part: Option<PartId>,
}

impl Diagnostic {
    pub fn new(path: impl Into<String>, message: impl Into<String>) -> Self {
        Self {
            path: path.into(),
            line: None,
            column: None,
            message: message.into(),
            part: None,
        }
    }

    /// Formats the diagnostic as `FILE:LINE:COLUMN: …`. Without `file`, a diagnostic in a part uses `part <ID>`.
    fn in_file(&self, file: Option<String>) -> String {
        let file = file.or_else(|| Some(format!("part {}", self.part.as_ref()?)));
        // A column is shown only together with a line.
        let position = self.line.into_iter().chain(self.line.and(self.column));
        let location = file.into_iter().chain(position.map(|n| n.to_string()));
        let location = location.collect::<Vec<_>>().join(":");

        let mut fields = vec![location.as_str(), self.path.as_str()];
        fields.retain(|field| !field.is_empty());
        fields.push(&self.message);
        fields.join(": ")
    }
}

impl fmt::Display for Diagnostic {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.in_file(None))
    }
}

/// The errors that make a spec invalid. Never empty.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, thiserror::Error)]
pub struct Diagnostics(pub Vec<Diagnostic>);

impl Diagnostics {
    /// The maximum number of errors that are reported for one spec.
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

    pub(super) fn check(errors: impl IntoIterator<Item = Diagnostic>) -> Result<(), Self> {
        let errors: Vec<_> = errors.into_iter().collect();
        match errors.is_empty() {
            true => Ok(()),
            false => Err(Self::truncated(errors.into_iter())),
        }
    }

    /// Formats one diagnostic per line, as `FILE:LINE:COLUMN: …`. A diagnostic in a part shows `part <ID>` as `FILE`.
    pub fn with_file(&self, file: &str) -> String {
        self.with_files(|part| part.is_none().then(|| file.to_owned()))
    }

    /// Like [`Self::with_file`], but `file_of(Some(part))` names a part's file, and `file_of(None)` the spec's file.
    pub fn with_files(&self, file_of: impl Fn(Option<&PartId>) -> Option<String>) -> String {
        let line = |diagnostic: &Diagnostic| diagnostic.in_file(file_of(diagnostic.part.as_ref()));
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
