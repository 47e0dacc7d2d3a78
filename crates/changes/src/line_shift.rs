//! Translates line numbers from a resolved spec back to the text that the caller submitted.
//!
//! The leader *resolves* a spec before validating it. Resolving rewrites the `files` section: it adds each file's
//! digest, and may replace an inline address list with an attachment. All lines after that section shift as a result.

use hafleet_api::{Failure, failure};
use hafleet_model::spec::{Diagnostic, Diagnostics};

/// A routing test's message can refer to a routing rule, as in `raw (line 6)`. This text precedes the line number.
const LINE_REFERENCE: &str = " (line ";

/// The line at which the rewritten region ends, in the submitted text and in the resolved text. The two texts are
/// identical after that region. Both numbers are 0 if nothing was rewritten.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct LineShift {
    submitted_end: u64,
    resolved_end: u64,
}

impl LineShift {
    pub(crate) fn between(submitted: &str, resolved: &str) -> Self {
        if submitted == resolved {
            return Self::default();
        }
        let pairs = submitted.lines().rev().zip(resolved.lines().rev());
        let common_trailing_lines = pairs.take_while(|(left, right)| left == right).count();
        let end = |text: &str| (text.lines().count() - common_trailing_lines) as u64;
        Self {
            submitted_end: end(submitted),
            resolved_end: end(resolved),
        }
    }

    /// Converts a line number in the resolved text to a line number in the submitted text. Lines after the rewritten
    /// region are shifted. Earlier lines keep their number, capped at `submitted_end`.
    fn line(self, line: u64) -> u64 {
        match line.checked_sub(self.resolved_end) {
            Some(distance @ 1..) => self.submitted_end + distance,
            _ => line.min(self.submitted_end).max(1),
        }
    }

    pub(crate) fn remap_diagnostic(self, mut diagnostic: Diagnostic) -> Diagnostic {
        // The line numbers of a team's part refer to the part's own file, which is not rewritten.
        if diagnostic.part.is_some() {
            return diagnostic;
        }
        diagnostic.line = diagnostic.line.map(|line| self.line(line));
        // The message of a routing test also has line numbers, each of which follows a `LINE_REFERENCE`.
        if diagnostic.path.starts_with("tests[") {
            let mut segments = diagnostic.message.split(LINE_REFERENCE);
            let first = segments.next().unwrap_or_default().to_owned();
            let rest = segments.map(|segment| {
                let after_number = segment.trim_start_matches(|c: char| c.is_ascii_digit());
                match segment
                    .strip_suffix(after_number)
                    .unwrap_or_default()
                    .parse()
                {
                    Ok(line) => format!("{LINE_REFERENCE}{}{after_number}", self.line(line)),
                    Err(_) => format!("{LINE_REFERENCE}{segment}"),
                }
            });
            diagnostic.message = std::iter::once(first).chain(rest).collect();
        }
        diagnostic
    }

    pub(crate) fn remap_diagnostics(self, diagnostics: Vec<Diagnostic>) -> Vec<Diagnostic> {
        let diagnostics = diagnostics.into_iter();
        diagnostics
            .map(|diagnostic| self.remap_diagnostic(diagnostic))
            .collect()
    }

    /// Translates the diagnostics of an invalid spec. A `Remote` failure can have diagnostics too, because a node
    /// without HAProxy asks a peer to validate specs.
    pub(crate) fn remap_failure(self, failure: Failure) -> Failure {
        let diagnostics = match &failure {
            Failure::InvalidSpec(diagnostics) => diagnostics.0.clone(),
            Failure::Remote(status) => failure::diagnostics(status),
            _ => Vec::new(),
        };
        match diagnostics
            .iter()
            .any(|diagnostic| diagnostic.line.is_some())
        {
            true => Failure::InvalidSpec(Diagnostics(self.remap_diagnostics(diagnostics))),
            false => failure,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_lines_after_the_change_move() {
        let (short, long) = ("a\nfiles\nb\nc\n", "a\nfiles\nsha\nsha\nb\nc\n");
        let added = LineShift::between(short, long);
        assert_eq!(
            [1, 2, 4, 5, 6].map(|line| added.line(line)),
            [1, 2, 2, 3, 4]
        );
        let removed = LineShift::between(long, short);
        assert_eq!([1, 2, 3, 4].map(|line| removed.line(line)), [1, 2, 5, 6]);
        let failure = Diagnostic::new("tests[0]", "decided by raw (line 6): `a (line b)`");
        assert_eq!(
            added.remap_diagnostic(failure).message,
            "decided by raw (line 4): `a (line b)`"
        );
    }
}
