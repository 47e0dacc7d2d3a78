//! Finds and expands references to environment variables (Configuration Manual, section 2.3).

use std::collections::BTreeMap;

/// Longer values are ignored. They cannot be paths or addresses, and each `setenv` line could double their size.
const MAX_VALUE_BYTES: usize = 4096;

/// The variables of an HAProxy that inherits the environment of this process.
#[derive(Debug, Default)]
pub struct Variables {
    /// The variables that the configuration sets.
    assigned: BTreeMap<String, String>,
}

/// A word whose variables are replaced with their values.
#[derive(Debug)]
pub struct ExpandedWord {
    pub text: String,
    /// Whether every variable had a value or a default.
    pub is_complete: bool,
}

impl Variables {
    pub fn set(&mut self, name: &str, value: String) {
        self.assigned.insert(name.to_owned(), value);
    }

    fn get(&self, name: &str) -> Option<String> {
        let assigned = self.assigned.get(name).cloned();
        assigned.or_else(|| std::env::var(name).ok())
    }

    /// Applies the `words` of a `setenv` or `presetenv` line. Ignores other lines.
    pub fn apply(&mut self, words: &[String]) {
        if let [keyword, name, value] = words
            && (keyword == "setenv" || (keyword == "presetenv" && self.get(name).is_none()))
            && let value = self.expand(value).text
            && value.len() <= MAX_VALUE_BYTES
        {
            self.set(name, value);
        }
    }

    /// Expands `$NAME`, `${NAME}` and `${NAME-default}` in an unquoted word.
    pub fn expand(&self, word: &str) -> ExpandedWord {
        let mut parts = word.split('$');
        let mut text = parts.next().unwrap_or_default().to_owned();
        let mut is_complete = true;
        for part in parts {
            let braced = part.strip_prefix('{').and_then(|part| part.split_once('}'));
            let (reference, rest) =
                braced.unwrap_or_else(|| part.split_at(leading_identifier(part).len()));
            let value = match reference.split_once('-') {
                Some((name, default)) => self.get(name).or_else(|| Some(default.to_owned())),
                None => self.get(reference),
            };
            is_complete &= value.is_some();
            text.extend([value.as_deref().unwrap_or_default(), rest]);
        }
        ExpandedWord { text, is_complete }
    }
}

/// Returns the environment variables that `text` may refer to. Quoting is ignored, so the result can have extra names.
pub fn named_variables(text: &str) -> impl Iterator<Item = &str> {
    let references = ["$", "env(", "defined("].into_iter();
    references
        .flat_map(|prefix| text.split(prefix).skip(1))
        .map(|rest| leading_identifier(rest.trim_start_matches('{')))
        .filter(|name| !name.is_empty())
}

/// Returns the variable name at the start of `text`, or an empty string if there is none.
fn leading_identifier(text: &str) -> &str {
    let rest = text.trim_start_matches(|c: char| c.is_ascii_alphanumeric() || c == '_');
    &text[..text.len() - rest.len()]
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::split;

    #[test]
    fn values_do_not_grow_exponentially() {
        let mut variables = Variables::default();
        variables.set("A", "a".to_owned());
        for _ in 0..20 {
            variables.apply(&split("setenv A $A$A"));
        }
        assert_eq!(variables.expand("$A").text.len(), MAX_VALUE_BYTES);
    }
}
