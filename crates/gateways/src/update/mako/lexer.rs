//! The lexer for Python expressions in Mako templates.

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Token {
    Name(String),
    /// A number as written in the source.
    Number(String),
    /// The value of a string literal, with escapes resolved.
    Str(String),
    Punct(&'static str),
}

/// Operators and delimiters. Longer entries come first, so that `<=` is not read as `<` and `=`.
const PUNCTUATION: [&str; 27] = [
    "**", "//", "==", "!=", "<>", "<=", ">=", "<<", ">>", "(", ")", "[", "]", "{", "}", ",", ":",
    ".", "<", ">", "=", "+", "-", "*", "/", "%", "|",
];

/// Tokenizes `text` up to its end, or up to the first of `terminators` outside brackets. Returns the tokens, the
/// terminator if one was found, and the number of bytes consumed, including the terminator.
pub(super) fn tokenize(
    text: &str,
    terminators: &[&'static str],
) -> Result<(Vec<Token>, Option<&'static str>, usize), String> {
    let (mut tokens, mut offset, mut depth) = (Vec::new(), 0, 0_usize);
    while let Some(first) = text[offset..].chars().next() {
        let rest = &text[offset..];
        if first.is_whitespace() {
            offset += first.len_utf8();
        } else if let Some((value, length)) = string_literal(rest)? {
            tokens.push(Token::Str(value));
            offset += length;
        } else if first.is_alphabetic() || first == '_' {
            let length = prefix_len(rest, |c| c.is_alphanumeric() || c == '_');
            tokens.push(Token::Name(rest[..length].to_owned()));
            offset += length;
        } else if first.is_ascii_digit() {
            let length = prefix_len(rest, |c| c.is_ascii_alphanumeric());
            tokens.push(Token::Number(rest[..length].to_owned()));
            offset += length;
        } else {
            let matched = PUNCTUATION.iter().find(|punct| rest.starts_with(**punct));
            let punct = *matched.ok_or_else(|| format!("unexpected character {first:?}"))?;
            offset += punct.len();
            if depth == 0 && terminators.contains(&punct) {
                return Ok((tokens, Some(punct), offset));
            }
            match punct {
                "(" | "[" | "{" => depth += 1,
                ")" | "]" | "}" => {
                    depth = depth
                        .checked_sub(1)
                        .ok_or_else(|| format!("unmatched {punct}"))?;
                }
                _ => {}
            }
            tokens.push(Token::Punct(punct));
        }
    }
    Ok((tokens, None, offset))
}

fn prefix_len(text: &str, predicate: impl Fn(char) -> bool) -> usize {
    text.find(|c| !predicate(c)).unwrap_or(text.len())
}

/// Parses a string literal at the start of `text`, and returns its value and its length in the source.
fn string_literal(text: &str) -> Result<Option<(String, usize)>, String> {
    let is_prefix = |c: char| matches!(c, 'u' | 'U' | 'r' | 'R');
    let prefix_length = usize::from(text.starts_with(is_prefix));
    let is_raw = text.starts_with(['r', 'R']);
    let Some(quote) = text[prefix_length..]
        .chars()
        .next()
        .filter(|c| "'\"".contains(*c))
    else {
        return Ok(None);
    };
    if text[prefix_length..].starts_with(&quote.to_string().repeat(3)) {
        return Err("triple-quoted strings are not supported; use ordinary quotes".to_owned());
    }
    let mut value = String::new();
    let mut chars = text[prefix_length + 1..].char_indices();
    while let Some((offset, c)) = chars.next() {
        match c {
            // The length covers the prefix, both quotes and the contents.
            c if c == quote => return Ok(Some((value, prefix_length + 1 + offset + 1))),
            '\\' if !is_raw => match chars.next().map(|(_, c)| c) {
                Some('n') => value.push('\n'),
                Some('t') => value.push('\t'),
                Some(c @ ('\\' | '\'' | '"')) => value.push(c),
                Some(c) => value.extend(['\\', c]),
                None => break,
            },
            c => value.push(c),
        }
    }
    Err(format!("unterminated string; add the closing {quote}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn terminators_in_brackets_and_strings_are_ignored() {
        let (tokens, terminator, consumed_bytes) =
            tokenize(r#" a["}"] | n}"#, &["|", "}"]).unwrap();
        assert_eq!(
            (tokens.len(), terminator, consumed_bytes),
            (4, Some("|"), 9)
        );
        let (tokens, terminator, _) = tokenize(r"u'it\'s' 10", &["}"]).unwrap();
        assert_eq!(
            tokens,
            [Token::Str("it's".into()), Token::Number("10".into())]
        );
        assert_eq!(terminator, None);
        for invalid in ["'open", "a ? b", "a)"] {
            assert!(tokenize(invalid, &["}"]).is_err(), "{invalid}");
        }
    }
}
