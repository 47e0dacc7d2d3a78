//! Tests of the runtime updates between two versions of a map or ACL list.

use proptest::prelude::*;

use super::*;

/// Describes the edit from `old` to `new`. `line_prefix` is the text before the file's name in `haproxy.cfg`, such as
/// `map(`. It determines how HAProxy matches the entries, and thus whether their order matters.
fn describe_edit(old: &str, new: &str, line_prefix: &str) -> String {
    let edit = PatternEdit::between(
        old,
        &new.into(),
        PatternUsage::from_line_prefix(line_prefix),
    );
    edit.map_or_else(|| "nothing".to_owned(), |edit| edit.to_string())
}

#[test]
fn only_differing_entries_are_edited() {
    let old = "# hosts\na 1\nb 2\nc 3\nd 4\n";
    let cases = [
        ("# names\n\na  1\nb 2\r\nc 3\nd 4", "nothing"),
        ("# hosts\na 1\nb 2\nc 3\nd 4\ne 5\n", "1 entry added"),
        ("a 1\nb 2\nb1 5\nc 3\nd 4\n", "1 entry added"),
        ("d 4\nc 3\na 1\nb 2\n", "nothing"),
        (
            "a 1\nb 0\nd 4\ne 5\nf 6\n",
            "2 entries added, 1 entry changed, 1 entry removed",
        ),
        ("a 1\nb\nc 3\nd 4\n", "replaced entirely"),
        // Duplicate keys cannot be edited individually.
        ("a 1\nb 2\nc 3\nd 4\na 5\n", "replaced entirely"),
    ];
    for (new, expected) in cases {
        assert_eq!(describe_edit(old, new, "map("), expected, "{new}");
    }
    assert_eq!(
        describe_edit("a 1\nb 2\na 3\n", "a 1\nb 2\n", "map("),
        "replaced entirely"
    );
}

#[test]
fn ordered_map_keeps_its_order() {
    let old = "a 1\nb 2\nc 3\n";
    let cases = [
        ("a 1\nb 2\nc 3\nd 4\n", "1 entry added"),
        ("b 0\nc 3\n", "1 entry changed, 1 entry removed"),
        ("a 1\nd 4\nb 2\nc 3\n", "replaced entirely"),
        ("b 2\na 1\nc 3\n", "replaced entirely"),
    ];
    for (new, expected) in cases {
        assert_eq!(describe_edit(old, new, "map_sub("), expected, "{new}");
    }
}

#[test]
fn two_spellings_of_one_cidr_force_a_replacement() {
    let old = "10.0.0.0/8 a\n192.0.2.1 b\n";
    assert_eq!(
        describe_edit(
            old,
            "192.0.2.1/32 c\n10.0.0.0/8 a\n192.0.2.1 b\n",
            "map_ip("
        ),
        "replaced entirely"
    );
    assert_eq!(
        describe_edit(old, "192.0.2.2 c\n10.0.0.0/8 a\n192.0.2.1 b\n", "map_ip("),
        "1 entry added"
    );
    // The other spelling may be among the changed lines, or be a netmask. Swapping two spellings is a change too.
    for (old, new) in [
        ("192.0.2.1/32 a\n", "192.0.2.1 b\n192.0.2.1/32 a\n"),
        (
            "10.0.0.0/255.0.0.0 a\n",
            "10.0.0.0/8 b\n10.0.0.0/255.0.0.0 a\n",
        ),
        ("fd00::a a\nFD00::A b\n", "FD00::A b\nfd00::a a\n"),
    ] {
        assert_eq!(
            describe_edit(old, new, "map_ip("),
            "replaced entirely",
            "{new}"
        );
    }
}

/// Simulates HAProxy: returns the entries of `old` after applying `edit`, with added entries at the end.
fn apply_edit(old: &str, edit: PatternEdit, has_values: bool) -> Vec<(String, String)> {
    let parse = |text: &str| -> Vec<_> {
        let entries = entries(text, has_values);
        entries
            .map(|(key, value)| (key.to_owned(), value.to_owned()))
            .collect()
    };
    match edit {
        PatternEdit::Replace(text) => parse(&text),
        PatternEdit::Incremental {
            added,
            changed,
            removed,
        } => {
            let mut current = parse(old);
            current.extend(added);
            for (key, value) in &mut current {
                if let Some((_, new)) = changed.iter().find(|(changed_key, _)| changed_key == key) {
                    value.clone_from(new);
                }
            }
            current.retain(|(key, _)| !removed.contains(key));
            current
        }
    }
}

proptest! {
    #[test]
    fn applying_the_edit_yields_the_new_content(
        old in "([abc] ?[12]?\r?\n|#a\n|\n){0,8}",
        new in "([abcd] ?[12]?\n|#a\n| d 2\n){0,8}([ab] 1)?",
        line_prefix in prop::sample::select(vec!["map(", "map_end(", "map_ip(", "acl a path -f "]),
    ) {
        let usage = PatternUsage::from_line_prefix(line_prefix);
        let new: Arc<str> = new.into();
        let expected: Vec<_> = entries(&new, usage.has_values).map(|(key, value)| (key.to_owned(), value.to_owned())).collect();
        let edit = PatternEdit::between(&old, &new, usage);
        let edit = edit.unwrap_or(PatternEdit::Incremental { added: vec![], changed: vec![], removed: vec![] });
        let actual = apply_edit(&old, edit, usage.has_values);
        if usage.order == EntryOrder::All {
            prop_assert_eq!(actual, expected);
        } else {
            // Order is irrelevant. For each key, compare the entry count and the first value, which lookups return.
            let first_value_and_count = |all: &[(String, String)]| {
                let mut by_key = std::collections::BTreeMap::new();
                for (key, value) in all {
                    by_key.entry(key.clone()).or_insert((value.clone(), 0)).1 += 1;
                }
                by_key
            };
            prop_assert_eq!(first_value_and_count(&actual), first_value_and_count(&expected));
        }
    }
}
