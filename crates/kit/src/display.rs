//! Formatting for terminals: human-readable durations, and escaping of untrusted text.

use std::borrow::Cow;
use std::fmt::{Display, Write as _};

/// Formats a duration in the largest unit that fits at least twice: `40 s`, `90 s`, `6 min`, `3 h` or `12 days`.
pub fn format_seconds(seconds: u64) -> String {
    match seconds {
        ..=119 => format!("{seconds} s"),
        120..=7_199 => format!("{} min", seconds / 60),
        7_200..=172_799 => format!("{} h", seconds / 3_600),
        _ => format!("{} days", seconds / 86_400),
    }
}

/// Escapes the characters that a terminal would interpret: bidirectional overrides, and control characters other than
/// those in `allowed`. The escapes use JSON syntax (`\u001b`), so JSON text keeps its meaning.
pub fn escape_control<'a>(text: &'a str, allowed: &[char]) -> Cow<'a, str> {
    let needs_escape = |character: char| {
        let is_bidi_control =
            matches!(character, '\u{202a}'..='\u{202e}' | '\u{2066}'..='\u{2069}');
        (character.is_control() && !allowed.contains(&character)) || is_bidi_control
    };
    if !text.contains(needs_escape) {
        return Cow::Borrowed(text);
    }
    let mut escaped = String::with_capacity(text.len() + 16);
    for character in text.chars() {
        match character {
            printable if !needs_escape(printable) => escaped.push(printable),
            '\n' => escaped.push_str("\\n"),
            '\r' => escaped.push_str("\\r"),
            '\t' => escaped.push_str("\\t"),
            // Writing to a `String` cannot fail.
            control => drop(write!(escaped, "\\u{:04x}", u32::from(control))),
        }
    }
    Cow::Owned(escaped)
}

/// Lists the first `limit` of `items` and counts the rest: `a, b and 3 more`.
pub fn abridged(items: impl IntoIterator<Item: Display>, limit: usize) -> String {
    let mut items = items.into_iter();
    let first: Vec<_> = items
        .by_ref()
        .take(limit)
        .map(|item| item.to_string())
        .collect();
    match items.count() {
        0 => first.join(", "),
        more => format!("{} and {more} more", first.join(", ")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn abridged_list_counts_the_rest() {
        let list = |count: u8| abridged(1..=count, 2);
        assert_eq!([0, 2, 5].map(list), ["", "1, 2", "1, 2 and 3 more"]);
    }

    #[test]
    fn durations_use_a_single_unit() {
        assert_eq!(
            [119, 120, 7_200, 172_800].map(format_seconds),
            ["119 s", "2 min", "2 h", "2 days"]
        );
    }

    #[test]
    fn control_characters_are_escaped() {
        let input = "a\u{1b}]0;b\u{7}\u{9b}2J\u{7f}\r\n\tc\u{202e}d\u{2066} ü ש";
        let expected = "a\\u001b]0;b\\u0007\\u009b2J\\u007f\\r\\n\\tc\\u202ed\\u2066 ü ש";
        assert_eq!(escape_control(input, &[]), expected);
        assert_eq!(
            escape_control("one\n\ttwo\r", &['\n', '\t']),
            "one\n\ttwo\\r"
        );
    }
}
