//! Adds the two directives that hitless reloads need to the `defaults` sections of a haproxy.cfg.

use hafleet_haproxy::text::{is_section_keyword, split};

/// Makes an old process serve one more request on an idle HTTP connection before closing it.
const IDLE_CLOSE: &str = "option idle-close-on-response";
/// Makes a new process restore the server states.
const LOAD_STATE: &str = "load-server-state-from-file global";

/// Inserts the missing directives after each `defaults` header in `text`. Returns the new text, and one pair per
/// changed section: the 1-based line number of its header in `text`, and the inserted lines.
pub(super) fn add_reload_directives(
    text: &str,
    supports_idle_close: bool,
) -> (String, Vec<(usize, Vec<String>)>) {
    let lines: Vec<_> = text.lines().collect();
    let (mut updated, mut added) = (String::new(), Vec::new());
    for (index, line) in lines.iter().enumerate() {
        updated.push_str(line);
        updated.push('\n');
        if line.split_whitespace().next() != Some("defaults") {
            continue;
        }
        let section = lines.iter().skip(index + 1);
        let section: Vec<_> = section
            .take_while(|line| !is_section_header(line))
            .collect();
        let has_directive = |keyword: &str, value: &str| {
            section
                .iter()
                .any(|line| sets_directive(line, keyword, value))
        };
        let mut missing = Vec::new();
        if supports_idle_close
            && has_directive("mode", "http")
            && !has_directive("option", "idle-close-on-response")
        {
            missing.push(IDLE_CLOSE);
        }
        if !has_directive("load-server-state-from-file", "") {
            missing.push(LOAD_STATE);
        }
        let first_nonblank_line = section.iter().find(|line| !line.trim().is_empty());
        let indent = first_nonblank_line
            .map_or("    ", |line| &line[..line.len() - line.trim_start().len()]);
        let missing: Vec<_> = missing
            .iter()
            .map(|line| format!("{indent}{line}"))
            .collect();
        for line in &missing {
            updated.push_str(line);
            updated.push('\n');
        }
        if !missing.is_empty() {
            added.push((index + 1, missing));
        }
    }
    (updated, added)
}

/// Returns whether `line` sets `expected_keyword` to `expected_value`, or to any value if `expected_value` is empty.
/// The negated form, such as `no option NAME`, also counts as a setting.
fn sets_directive(line: &str, expected_keyword: &str, expected_value: &str) -> bool {
    let words = split(line);
    let words: Vec<_> = words.iter().map(String::as_str).collect();
    match words.as_slice() {
        ["no", keyword, value, ..] => *keyword == expected_keyword && *value == expected_value,
        [keyword, value, ..] => {
            *keyword == expected_keyword && (expected_value.is_empty() || *value == expected_value)
        }
        _ => false,
    }
}

fn is_section_header(line: &str) -> bool {
    let first = line.split_whitespace().next();
    first.is_some_and(is_section_keyword)
}

#[cfg(test)]
mod tests {
    use super::*;

    const SUPPORTS_IDLE_CLOSE: bool = true;

    #[test]
    fn missing_directives_are_added_to_each_defaults_section() {
        let text = "global\n\tdaemon\n\ndefaults\n\tmode http\nfrontend a\n\tbind :80\ndefaults tcp\n  mode tcp\n  \
                    load-server-state-from-file none\ndefaults\n";
        let (updated, added) = add_reload_directives(text, SUPPORTS_IDLE_CLOSE);
        let expected = "defaults\n\toption idle-close-on-response\n\tload-server-state-from-file global\n\tmode http\n";
        assert!(updated.contains(expected), "{updated}");
        assert!(updated.contains("defaults tcp\n  mode tcp\n"), "{updated}");
        assert!(updated.ends_with("defaults\n    load-server-state-from-file global\n"));
        let header_lines_and_counts: Vec<_> = added
            .iter()
            .map(|(line, added)| (*line, added.len()))
            .collect();
        assert_eq!(header_lines_and_counts, [(4, 2), (11, 1)]);
        assert_eq!(
            add_reload_directives(&updated, SUPPORTS_IDLE_CLOSE),
            (updated.clone(), vec![])
        );
    }

    #[test]
    fn explicit_settings_are_preserved() {
        let text = "defaults\n  mode http\n  no option idle-close-on-response\n  load-server-state-from-file local\n";
        let (_, added) = add_reload_directives(text, SUPPORTS_IDLE_CLOSE);
        assert!(added.is_empty());
    }
}
