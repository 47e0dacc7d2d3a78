//! Differences between texts, as people read them.

use std::time::Duration;

use similar::TextDiff;

/// For how long the shortest difference is looked for. Texts of which every line differs would take for ever.
const SEARCH: Duration = Duration::from_millis(500);

/// The unified difference from `old` to `new` with three lines of context; empty when they are equal.
pub fn unified(old_name: &str, old: &str, new_name: &str, new: &str) -> String {
    if old == new {
        return String::new();
    }
    TextDiff::configure()
        .timeout(SEARCH)
        .diff_lines(old, new)
        .unified_diff()
        .context_radius(3)
        .header(old_name, new_name)
        .to_string()
}

/// `difference` with at most `lines` lines, and how many more there are.
pub fn shortened(difference: &str, lines: usize) -> String {
    let more = difference.lines().count().saturating_sub(lines);
    if more == 0 {
        return difference.to_owned();
    }
    let shown = difference.split_inclusive('\n').take(lines);
    let shown: String = shown.collect();
    // What follows a backslash is no line of a text.
    format!("{shown}\\ and {more} more lines\n")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn equal_texts_differ_in_nothing() {
        assert_eq!(unified("a", "x\n", "b", "x\n"), "");
    }

    #[test]
    fn a_changed_line_is_shown_with_both_names() {
        let text = unified("1.1", "a\nb\n", "1.2", "a\nc\n");
        assert!(
            text.contains("--- 1.1") && text.contains("+++ 1.2"),
            "{text}"
        );
        assert!(text.contains("-b") && text.contains("+c"), "{text}");
    }

    #[test]
    fn a_long_difference_is_counted() {
        let new: String = (0..100).map(|n| format!("{n}\n")).collect();
        let text = shortened(&unified("a", "", "b", &new), 10);
        assert_eq!(text.lines().count(), 11);
        assert!(text.ends_with("\\ and 93 more lines\n"), "{text}");
        assert_eq!(shortened("a\n", 10), "a\n");
    }

    #[test]
    fn texts_that_have_nothing_in_common_are_compared_in_no_time() {
        let lines =
            |mark: char| -> String { (0..200_000).map(|n| format!("{mark}{n}\n")).collect() };
        let begun = std::time::Instant::now();
        let text = unified("a", &lines('a'), "b", &lines('b'));
        assert_eq!(text.lines().count(), 3 + 400_000);
        // The whole search would take some ten minutes.
        assert!(
            begun.elapsed() < Duration::from_secs(60),
            "{:?}",
            begun.elapsed()
        );
    }
}
