//! Splits lines into words, and recognises the words whose value is unknown until HAProxy starts.

use crate::text::{quote_word, raw_words, split, without_comment};

/// Splits `line` into words as HAProxy does, except that a word with an environment variable keeps its quotes. It
/// therefore equals no literal word, and [`has_variable`] still recognises it.
pub(super) fn words(line: &str) -> Vec<String> {
    let words = raw_words(line).zip(split(line));
    let words = words.map(
        |(written, value)| match (has_variable(written), has_variable(&value)) {
            (true, _) => written.to_owned(),
            // Escapes spell what looks like a variable. Quote it, so that it does not become one.
            (false, true) => quote_word(&value).unwrap_or(value),
            (false, false) => value,
        },
    );
    words.collect()
}

/// Returns whether `word` may refer to an environment variable. HAProxy expands variables only inside double quotes
/// (Configuration Manual, section 2.3).
pub(super) fn has_variable(word: &str) -> bool {
    word.contains('$') && word.contains('"')
}

/// Returns whether none of `words` has a variable.
pub(super) fn are_literal(words: &[impl AsRef<str>]) -> bool {
    !words.iter().any(|word| has_variable(word.as_ref()))
}

/// Returns whether a variable determines which setting `line` changes, as in `option "$NAME"`.
pub(super) fn has_variable_keyword(line: &str) -> bool {
    let is_prefix = |word: &&str| ["no", "default", "option", "timeout"].contains(word);
    let keyword = raw_words(line).find(|word| !is_prefix(word));
    keyword.is_some_and(has_variable)
}

pub(super) fn as_strs(words: &[String]) -> Vec<&str> {
    words.iter().map(String::as_str).collect()
}

/// Returns whether `word` is in the space-separated `list`.
pub(super) fn is_listed(list: &str, word: &str) -> bool {
    list.split(' ').any(|listed| listed == word)
}

/// Returns whether `line` has one of the space-separated `names` outside a comment, even within a longer expression.
pub(super) fn mentions(line: &str, names: &str) -> bool {
    let mut identifiers = without_comment(line).split(|c: char| !c.is_alphanumeric() && c != '_');
    identifiers.any(|identifier| is_listed(names, identifier))
}
