//! Unified diffs for display.

use std::time::Duration;

use similar::TextDiff;

/// The time limit for finding a minimal diff, which takes very long if every line differs.
const DIFF_TIMEOUT: Duration = Duration::from_millis(500);

/// Returns the unified diff from `old` to `new` with three lines of context, or an empty string if they are equal.
pub fn unified(old_name: &str, old: &str, new_name: &str, new: &str) -> String {
    if old == new {
        return String::new();
    }
    TextDiff::configure()
        .timeout(DIFF_TIMEOUT)
        .diff_lines(old, new)
        .unified_diff()
        .context_radius(3)
        .header(old_name, new_name)
        .to_string()
}

pub fn truncate(diff: &str, max_lines: usize) -> String {
    let omitted = diff.lines().count().saturating_sub(max_lines);
    if omitted == 0 {
        return diff.to_owned();
    }
    let shown = diff.split_inclusive('\n').take(max_lines);
    let shown: String = shown.collect();
    // The backslash marks the last line as a note, as in `\ No newline at end of file`.
    format!("{shown}\\ and {omitted} more lines\n")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn equal_texts_have_empty_diff() {
        assert_eq!(unified("a", "x\n", "b", "x\n"), "");
    }

    #[test]
    fn diff_shows_names_and_changed_lines() {
        let text = unified("1.1", "a\nb\n", "1.2", "a\nc\n");
        assert!(
            text.contains("--- 1.1") && text.contains("+++ 1.2"),
            "{text}"
        );
        assert!(text.contains("-b") && text.contains("+c"), "{text}");
    }

    #[test]
    fn long_diff_is_truncated() {
        let new: String = (0..100).map(|n| format!("{n}\n")).collect();
        let text = truncate(&unified("a", "", "b", &new), 10);
        // The diff has 3 header lines and 100 added lines. The output has 10 of them, plus a line that counts the rest.
        assert_eq!(text.lines().count(), 11);
        assert!(text.ends_with("\\ and 93 more lines\n"), "{text}");
        assert_eq!(truncate("a\n", 10), "a\n");
    }

    #[test]
    fn unrelated_texts_are_diffed_quickly() {
        let lines =
            |prefix: char| -> String { (0..200_000).map(|n| format!("{prefix}{n}\n")).collect() };
        let start = std::time::Instant::now();
        let text = unified("a", &lines('a'), "b", &lines('b'));
        assert_eq!(text.lines().count(), 3 + 400_000);
        // Without the timeout, the search would take about ten minutes.
        assert!(
            start.elapsed() < Duration::from_secs(60),
            "{:?}",
            start.elapsed()
        );
    }
}
