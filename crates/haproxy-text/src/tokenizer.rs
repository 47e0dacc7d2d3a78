//! Splits configuration lines into words, following HAProxy's quoting rules.

/// Splits a line into words and drops its comment. The words keep their quotes, escapes and quoted whitespace
/// (Configuration Manual, section 2.2, "Quoting and escaping").
pub fn raw_words(line: &str) -> impl Iterator<Item = &str> {
    let mut rest = line;
    std::iter::from_fn(move || {
        let word;
        (word, rest) = split_first_word(rest);
        (!word.is_empty()).then_some(word)
    })
}

/// Splits `text` into its first word and the remainder. The word is empty at a comment or the end of the line.
fn split_first_word(text: &str) -> (&str, &str) {
    let text = text.trim_start_matches(is_blank);
    text.split_at(first_word_end(text))
}

/// Returns the offset of the first unquoted whitespace or `#`, or the length of `text`.
fn first_word_end(text: &str) -> usize {
    let mut open_quote = None;
    // All special characters are ASCII, so they cannot occur inside a multi-byte character.
    let mut bytes = text.bytes().enumerate();
    while let Some((offset, byte)) = bytes.next() {
        match (byte, open_quote) {
            (b'\'' | b'"', None) => open_quote = Some(byte),
            (_, Some(open)) if byte == open => open_quote = None,
            // Skip the escaped character. Inside single quotes, a backslash has no special meaning.
            (b'\\', None | Some(b'"')) => drop(bytes.next()),
            (b'#', None) => return offset,
            (_, None) if is_blank(char::from(byte)) => return offset,
            _ => {}
        }
    }
    text.len()
}

fn is_blank(c: char) -> bool {
    c == ' ' || ('\t'..='\r').contains(&c)
}

/// Trims `line` and separates its words with single spaces, for comparisons that ignore formatting.
pub fn normalize_whitespace(line: &str) -> String {
    let mut parts = Vec::new();
    let (mut word, mut rest) = split_first_word(line);
    while !word.is_empty() {
        parts.push(word);
        (word, rest) = split_first_word(rest);
    }
    // Only the comment is left, in which quotes have no meaning.
    parts.extend(rest.split_whitespace());
    parts.join(" ")
}

pub fn without_comment(line: &str) -> &str {
    let mut rest = line;
    loop {
        let (word, remainder) = split_first_word(rest);
        if word.is_empty() {
            return &line[..line.len() - remainder.len()];
        }
        rest = remainder;
    }
}

/// Splits a line into words as HAProxy does: drops the comment and quotes, and resolves escapes but not variables.
pub fn split(line: &str) -> Vec<String> {
    raw_words(line).map(unescape).collect()
}

pub(super) fn strip_redundant_quotes(word: &str) -> &str {
    let inner = ['"', '\''].into_iter().find_map(|quote| {
        let inner = word.strip_prefix(quote)?.strip_suffix(quote)?;
        let is_plain = |c: char| !is_blank(c) && !"\"'\\$#".contains(c);
        (!inner.is_empty() && inner.chars().all(is_plain)).then_some(inner)
    });
    inner.unwrap_or(word)
}

fn unescape(word: &str) -> String {
    let mut unescaped = String::new();
    let mut open_quote = None;
    let mut chars = word.chars();
    while let Some(c) = chars.next() {
        match (c, open_quote) {
            ('\'' | '"', None) => open_quote = Some(c),
            (_, Some(open)) if c == open => open_quote = None,
            ('\\', None | Some('"')) => push_escape(&mut unescaped, &mut chars),
            _ => unescaped.push(c),
        }
    }
    unescaped
}

/// Consumes the escape after a backslash, and appends its character to `word`. Unknown escapes keep the backslash.
fn push_escape(word: &mut String, rest: &mut std::str::Chars<'_>) {
    let mut lookahead = rest.clone();
    let decoded = match lookahead.next() {
        Some(c @ (' ' | '\\' | '#' | '\'' | '"' | '$')) => Some(c),
        Some('n') => Some('\n'),
        Some('r') => Some('\r'),
        Some('t') => Some('\t'),
        Some('x') => {
            let digits = lookahead.as_str().get(..2);
            let code = digits.and_then(|digits| u8::from_str_radix(digits, 16).ok());
            // Consume both hex digits.
            lookahead.nth(1);
            code.filter(u8::is_ascii).map(char::from)
        }
        _ => None,
    };
    match decoded {
        Some(c) => {
            word.push(c);
            *rest = lookahead;
        }
        None => word.push('\\'),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn splits_lines_like_haproxy() {
        let cases: [(&str, &[&str]); 9] = [
            (
                "\tserver  a\t192.0.2.1:80 ",
                &["server", "a", "192.0.2.1:80"],
            ),
            (r#"a "b c"' d' '' # e"#, &["a", "b c d", ""]),
            (
                r"GET / HTTP/1.1\r\nHost:\ www",
                &["GET", "/", "HTTP/1.1\r\nHost: www"],
            ),
            (r"^/a\.b \1 \x41\x4 \#", &[r"^/a\.b", r"\1", r"A\x4", "#"]),
            (r#"'\n' "\"\n" "it's""#, &[r"\n", "\"\n", "it's"]),
            ("word#comment", &["word"]),
            ("# all of it", &[]),
            (r"end\", &[r"end\"]),
            ("\\é 'à b'\u{a0}ü c", &["\\é", "à b\u{a0}ü", "c"]),
        ];
        for (line, words) in cases {
            assert_eq!(split(line), words, "{line}");
        }
    }

    #[test]
    fn normalize_whitespace_keeps_only_quoted_whitespace() {
        let line = " http-response  set-header X \"a  b\"\t'c  d' e\\  #  old  one ";
        let expected = "http-response set-header X \"a  b\" 'c  d' e\\  # old one";
        assert_eq!(normalize_whitespace(line), expected);
        assert_eq!(normalize_whitespace(" \t"), "");
    }
}
