//! Text for people: figures as they write them, and what others wrote, on its way to a terminal.

use std::borrow::Cow;
use std::fmt::{Display, Write as _};

/// `40 s`, `6 min`, `3 h`, `12 days`: two of a unit are the least of it.
pub fn span(seconds: u64) -> String {
    match seconds {
        ..=119 => format!("{seconds} s"),
        120..=7_199 => format!("{} min", seconds / 60),
        7_200..=172_799 => format!("{} h", seconds / 3_600),
        _ => format!("{} days", seconds / 86_400),
    }
}

/// `text` with what a terminal would obey written out, as JSON writes it (`\u001b`): control characters but those in `kept`, and
/// those that turn the direction of writing. So JSON text means the same afterwards.
pub fn visible<'a>(text: &'a str, kept: &[char]) -> Cow<'a, str> {
    let is_obeyed = |character: char| {
        let turns = matches!(character, '\u{202a}'..='\u{202e}' | '\u{2066}'..='\u{2069}');
        (character.is_control() && !kept.contains(&character)) || turns
    };
    if !text.contains(is_obeyed) {
        return Cow::Borrowed(text);
    }
    let mut written = String::with_capacity(text.len() + 16);
    for character in text.chars() {
        match character {
            shown if !is_obeyed(shown) => written.push(shown),
            '\n' => written.push_str("\\n"),
            '\r' => written.push_str("\\r"),
            '\t' => written.push_str("\\t"),
            // Nothing fails to be written into a string.
            hidden => drop(write!(written, "\\u{:04x}", u32::from(hidden))),
        }
    }
    Cow::Owned(written)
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
    fn spans_have_one_unit() {
        assert_eq!(
            [119, 120, 7_200, 172_800].map(span),
            ["119 s", "2 min", "2 h", "2 days"]
        );
    }

    #[test]
    fn what_a_terminal_would_obey_is_written_out() {
        let sent = "a\u{1b}]0;b\u{7}\u{9b}2J\u{7f}\r\n\tc\u{202e}d\u{2066} ü ש";
        let shown = "a\\u001b]0;b\\u0007\\u009b2J\\u007f\\r\\n\\tc\\u202ed\\u2066 ü ש";
        assert_eq!(visible(sent, &[]), shown);
        assert_eq!(visible("one\n\ttwo\r", &['\n', '\t']), "one\n\ttwo\\r");
    }
}
