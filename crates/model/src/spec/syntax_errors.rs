//! Replaces the YAML parser's technical error messages with hints that name the likely mistake.

/// Pairs of `(fragment, hint)`. A parser message is replaced by the hint of the first fragment that it contains.
const HINTS: [(&str, &str); 19] = [
    ("illegal placement of ':'", UNEXPECTED_COLON),
    ("mapping values are not allowed", UNEXPECTED_COLON),
    ("mapping keys are not allowed", UNEXPECTED_COLON),
    ("unclosed bracket '['", UNCLOSED_LIST),
    ("flow sequence", UNCLOSED_LIST),
    ("unclosed bracket '{'", UNCLOSED_MAPPING),
    ("flow mapping", UNCLOSED_MAPPING),
    ("did not find expected key", BAD_INDENTATION),
    (
        "simple key",
        "a ':' is missing here, or the line is not indented enough",
    ),
    ("'-' indicator", BAD_LIST_ITEM),
    ("block sequence entries not allowed", BAD_LIST_ITEM),
    ("tab", "tabs are not allowed for indentation. Use spaces"),
    ("unclosed quote", UNCLOSED_QUOTE),
    ("found unexpected end of stream", UNCLOSED_QUOTE),
    (
        "unknown escape character",
        "invalid escape sequence in a double-quoted string. Use single quotes",
    ),
    (
        "unknown anchor",
        "'*' starts an alias, but no earlier anchor ('&') has that name. A string that starts with '*' needs quotes",
    ),
    (
        "multiple",
        "a spec must be a single YAML document. Remove the '---' line",
    ),
    (
        "unexpected character",
        "a string that starts with this character needs quotes",
    ),
    (
        "cannot start any token",
        "a string that starts with this character needs quotes",
    ),
];

const UNEXPECTED_COLON: &str = "unexpected ':'. Check for an unclosed bracket or quote before it, or for incorrect indentation";
const UNCLOSED_LIST: &str = "unclosed '['. Check for a missing ']' or comma";
const UNCLOSED_MAPPING: &str = "unclosed '{'. Check for a missing '}' or comma";
const BAD_INDENTATION: &str =
    "this line does not continue the preceding block. Check its indentation";
const BAD_LIST_ITEM: &str =
    "a list item must start with '- ' and be indented like the preceding items";
const UNCLOSED_QUOTE: &str = "unclosed quote. Add the closing quote";

pub(super) fn explain(message: String) -> String {
    let entry = HINTS
        .iter()
        .find(|(fragment, _)| message.contains(fragment));
    entry.map_or(message, |(_, hint)| (*hint).to_owned())
}

#[cfg(test)]
mod tests {
    use crate::spec::load;

    #[test]
    fn syntax_errors_name_likely_cause() {
        for (text, expected) in [
            ("binds: [{port: 80}\nname: app\n", "3:5: unexpected ':'"),
            ("frontends: [\n", "missing ']' or comma"),
            ("global: {maxconn: 5\n", "missing '}' or comma"),
            (
                "frontends:\n  - name: a\n binds: 1\n",
                "4:2: this line does not continue",
            ),
            ("global:\n\tmaxconn: 5\n", "Use spaces"),
            (
                "global:\n  maxconn: 5\n  threads 4\n",
                "4:3: a ':' is missing",
            ),
            ("global: maxconn: 5\n", "2:16: unexpected ':'"),
            ("vars: {a: \"x}\n", "unclosed quote"),
            ("vars: {a: \"\\d\"}\n", "Use single quotes"),
            ("vars: {a: *.example.com}\n", "starts with '*' needs quotes"),
            ("vars: {a: @x}\n", "needs quotes"),
            ("---\nversion: 1\n", "single YAML document"),
        ] {
            let error = load(&format!("version: 1\n{text}")).unwrap_err();
            assert!(error.to_string().contains(expected), "{text:?}: {error}");
        }
    }
}
