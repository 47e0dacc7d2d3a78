//! Pattern files that are distributed with a spec: maps and ACL lists. HAProxy reads them at startup, and later changes
//! are applied through the Runtime API.
//!
//! A change is computed against the file's last applied text, not against the entries in HAProxy. Reading 100,000
//! entries from HAProxy would take longer than applying the change. A periodic drift check compares HAProxy's entries
//! with that text. The check skips files that HAProxy's own rules modify ([`PatternUsage::is_written_by_traffic`]).

mod edit;
mod usage;

pub use edit::PatternEdit;
pub use usage::{EntryOrder, PatternType, PatternUsage};

/// A key and its value. In an ACL list, the key is the pattern and the value is empty.
pub type Entry<'t> = (&'t str, &'t str);

/// Parses `text` as a map if `has_values`, and otherwise as an ACL list. `#` starts a comment line. Blanks are trimmed,
/// except at the end of an ACL pattern. This matches `pat_ref_read_from_file` and `pat_ref_read_from_file_smp` in
/// HAProxy's `pattern.c`.
pub fn entries(text: &str, has_values: bool) -> impl Iterator<Item = Entry<'_>> {
    text.split('\n')
        .filter_map(move |line| parse_entry(line, has_values))
}

fn parse_entry(line: &str, has_values: bool) -> Option<Entry<'_>> {
    let blanks = [' ', '\t'];
    if line.starts_with('#') {
        return None;
    }
    let line = line.split('\r').next()?.trim_start_matches(blanks);
    if line.is_empty() {
        return None;
    }
    if !has_values {
        return Some((line, ""));
    }
    let (key, value) = line.split_once(blanks).unwrap_or((line, ""));
    Some((key, value.trim_matches(blanks)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_entries_like_haproxy() {
        let text = "# a comment\n\n a  one two \n\tb\r\n #c 3\n  \r\nd\t4\r5";
        let map: Vec<_> = entries(text, true).collect();
        assert_eq!(map, [("a", "one two"), ("b", ""), ("#c", "3"), ("d", "4")]);
        let list: Vec<_> = entries(text, false).map(|(pattern, _)| pattern).collect();
        assert_eq!(list, ["a  one two ", "b", "#c 3", "d\t4"]);
    }
}
