//! Quoting of values for HAProxy's configuration. All of hafleet quotes through this module.
//!
//! Outside quotes, HAProxy splits words at spaces, interprets `$NAME` and `\x41`, and starts a comment at `#`
//! (Configuration Manual, section 2.2, "Quoting and escaping"). Inside single quotes only the single quote is special,
//! so any value with a potentially special character is single-quoted.

/// Returns whether `c` has no special meaning anywhere in a word.
fn is_plain(c: char) -> bool {
    c.is_ascii_alphanumeric() || "-_./:,=@+*%()[]?&~!|<>^;".contains(c)
}

/// Control characters cannot be quoted, because HAProxy's parser is line-based and its strings are NUL-terminated.
fn is_unquotable(c: char) -> bool {
    c.is_control()
}

/// Quotes `value` as exactly one word. Returns `None` if it contains a control character.
pub fn quote_word(value: &str) -> Option<String> {
    if value.chars().any(is_unquotable) {
        return None;
    }
    if !value.is_empty() && value.chars().all(is_plain) {
        return Some(value.to_owned());
    }
    Some(format!("'{}'", value.replace('\'', r"'\''")))
}

/// Escapes `value` as literal text in a log-format string, where `%` starts a variable (Configuration Manual, section
/// 8.2.4, "Custom log format").
pub fn escape_log_format(value: &str) -> String {
    value.replace('%', "%%")
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::split;

    #[test]
    fn quotes_only_when_needed() {
        assert_eq!(quote_word("192.0.2.1:80").unwrap(), "192.0.2.1:80");
        assert_eq!(quote_word("a b").unwrap(), "'a b'");
        assert_eq!(quote_word("").unwrap(), "''");
        assert_eq!(quote_word("it's $HOME").unwrap(), r"'it'\''s $HOME'");
    }

    proptest! {
        #[test]
        fn any_value_round_trips_or_is_rejected(value in any::<String>()) {
            match quote_word(&value) {
                None => prop_assert!(value.chars().any(char::is_control)),
                Some(quoted) => {
                    prop_assert_eq!(split(&format!("server {quoted} end")), ["server", &value, "end"]);
                }
            }
        }
    }
}
