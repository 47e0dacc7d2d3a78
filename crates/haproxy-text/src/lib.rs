//! A lightweight parser for HAProxy's configuration syntax.
//!
//! [`sections`] splits a configuration into [`Section`]s, and [`Inheritance`] tracks what they inherit from `defaults`.
//! [`split`] tokenizes a line, and [`quote_word`] quotes a value as one word. [`Bind`], [`Server`] and [`named_files`]
//! interpret specific lines.
//!
//! All of hafleet parses configuration text through this crate, so that it is interpreted consistently.

mod bind;
mod files;
mod names;
mod quote;
mod server;
mod tokenizer;
mod variables;

use std::collections::BTreeMap;

pub use bind::{Bind, RawBind, parse_ip_address, parse_socket_address, raw_binds};
pub use files::{FileKind, NamedFile, named_files};
pub use names::{is_host_name, is_name};
pub use quote::{escape_log_format, quote_word};
pub use server::Server;
pub use tokenizer::{normalize_whitespace, raw_words, split, without_comment};
pub use variables::{ExpandedWord, Variables, named_variables};

/// HAProxy's limit on the words in a line (`MAX_LINE_ARGS`).
pub const MAX_WORDS: usize = 64;

/// The keywords that start a section, as listed in the Configuration Manual's table of contents and in HAProxy 3.x.
const SECTION_KEYWORDS: [&str; 21] = [
    "acme",
    "backend",
    "cache",
    "crt-store",
    "defaults",
    "fcgi-app",
    "frontend",
    "global",
    "healthcheck",
    "http-errors",
    "listen",
    "log-forward",
    "log-profile",
    "mailers",
    "namespace_list",
    "peers",
    "program",
    "resolvers",
    "ring",
    "traces",
    "userlist",
];

pub fn is_section_keyword(word: &str) -> bool {
    SECTION_KEYWORDS.contains(&word)
}

/// A section of a configuration, or the preamble before the first section.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Section<'t> {
    /// The words of the first line, such as `frontend web from shared`. Empty for the preamble.
    pub header: Vec<&'t str>,
    /// The zero-based line number of the header.
    pub line: usize,
    /// The lines of the body, each with its zero-based line number in the whole text.
    pub lines: Vec<(usize, &'t str)>,
}

impl<'t> Section<'t> {
    /// Returns the section keyword, such as `frontend`, or an empty string for the preamble.
    pub fn kind(&self) -> &'t str {
        self.header.first().copied().unwrap_or_default()
    }

    /// Returns the section's name, or `None` if it has none, as in `global` or `defaults from base`.
    pub fn name(&self) -> Option<&'t str> {
        self.header.get(1).copied().filter(|name| *name != "from")
    }

    /// Returns the `defaults` section that the header names with `from`, such as `base` in `backend app from base`.
    pub fn parent(&self) -> Option<&'t str> {
        let from_clause = self
            .header
            .windows(2)
            .skip(1)
            .find(|pair| pair[0] == "from");
        from_clause.map(|pair| pair[1])
    }

    /// Returns whether the body has a directive such as `.if`, which can make this section or later ones conditional.
    pub fn has_conditions(&self) -> bool {
        let mut lines = self.lines.iter();
        lines.any(|(_, line)| line.trim_start().starts_with('.'))
    }
}

/// Splits `text` into sections. The first one is always the preamble, even if it is empty.
pub fn sections(text: &str) -> Vec<Section<'_>> {
    let mut sections = vec![Section {
        header: Vec::new(),
        line: 0,
        lines: Vec::new(),
    }];
    for (index, line) in text.lines().enumerate() {
        if is_section_keyword(keyword(line)) {
            sections.push(Section {
                header: plain_words(line),
                line: index,
                lines: Vec::new(),
            });
        } else if let Some(section) = sections.last_mut() {
            section.lines.push((index, line));
        }
    }
    sections
}

/// Returns the words of `text` that can affect the proxy (frontend or backend) called `name`. Omits comments and the
/// sections of other proxies.
pub fn words_affecting_proxy<'t>(text: &'t str, name: &str) -> Vec<&'t str> {
    let is_relevant = |section: &Section<'_>| {
        let is_proxy = ["backend", "frontend", "listen"].contains(&section.kind());
        !is_proxy || section.name() == Some(name)
    };
    let sections = sections(text).into_iter().filter(is_relevant);
    let words = sections.flat_map(|section| {
        let body = section.lines.into_iter();
        let body = body.flat_map(|(_, line)| plain_words(line));
        section.header.into_iter().chain(body)
    });
    words.collect()
}

/// Splits a line into words and drops its comment. Keeps quotes and escapes, except redundant quotes around a word.
pub fn plain_words(line: &str) -> Vec<&str> {
    raw_words(line)
        .map(tokenizer::strip_redundant_quotes)
        .collect()
}

/// Returns the first of the [`plain_words`] of `line` without parsing the rest, or an empty string if there is none.
pub fn keyword(line: &str) -> &str {
    let first = raw_words(line).next().unwrap_or_default();
    tokenizer::strip_redundant_quotes(first)
}

/// Tracks the settings that proxies inherit. `T` holds the settings of one section, in a form that the caller chooses.
///
/// A proxy inherits from the `defaults` section that it names with `from`. Without `from`, it inherits from the last
/// `defaults` section above it (Configuration Manual, section 4).
#[derive(Debug)]
pub struct Inheritance<'t, T> {
    named: BTreeMap<&'t str, T>,
    latest: T,
}

impl<T: Default> Default for Inheritance<'_, T> {
    fn default() -> Self {
        Self {
            named: BTreeMap::new(),
            latest: T::default(),
        }
    }
}

impl<'t, T: Clone + Default> Inheritance<'t, T> {
    /// Returns the settings that `section` inherits. A `defaults` section inherits only through `from`. An unknown
    /// parent yields `T::default()`.
    pub fn inherited_by(&self, section: &Section<'_>) -> T {
        match section.parent() {
            Some(parent) => self.named.get(parent).cloned().unwrap_or_default(),
            None if section.kind() == "defaults" => T::default(),
            None => self.latest.clone(),
        }
    }

    /// Records the `settings` of a `defaults` section for later sections. Ignores other kinds of section.
    pub fn record(&mut self, section: &Section<'t>, settings: &T) {
        if section.kind() != "defaults" {
            return;
        }
        self.latest = settings.clone();
        if let Some(name) = section.name() {
            self.named.insert(name, settings.clone());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn proxy_is_unaffected_by_other_proxies() {
        let text = "global\n maxconn 5\nbackend a\n server s :1 # one\nbackend b\n server s :2\n";
        let with_b_changed = text.replace(":2", ":3 # two");
        assert_eq!(
            words_affecting_proxy(text, "a"),
            words_affecting_proxy(&with_b_changed, "a")
        );
        assert_ne!(
            words_affecting_proxy(text, "b"),
            words_affecting_proxy(&with_b_changed, "b")
        );
        assert_ne!(
            words_affecting_proxy(text, "a"),
            words_affecting_proxy(&text.replace('5', "6"), "a")
        );
    }

    #[test]
    fn sections_have_names_and_inherit_defaults() {
        let text = "# mine\ndefaults\n  a\ndefaults one from two # x\n  b\nfrontend web\n  c\n\nbackend app from one\nbackend lost from gone\n";
        let sections = sections(text);
        let mut inheritance = Inheritance::default();
        let mut actual = Vec::new();
        for section in &sections {
            // Here, a section's settings are its inherited lines followed by its own, concatenated.
            let mut settings: String = inheritance.inherited_by(section);
            settings.extend(section.lines.iter().map(|(_, line)| line.trim()));
            inheritance.record(section, &settings);
            actual.push((section.kind(), section.name(), section.parent(), settings));
        }
        let expected = [
            ("", None, None, "# mine"),
            ("defaults", None, None, "a"),
            ("defaults", Some("one"), Some("two"), "b"),
            ("frontend", Some("web"), None, "bc"),
            ("backend", Some("app"), Some("one"), "b"),
            ("backend", Some("lost"), Some("gone"), ""),
        ];
        let expected =
            expected.map(|(kind, name, parent, settings)| (kind, name, parent, settings.into()));
        assert_eq!(actual, expected);
        assert_eq!(sections[3].lines, [(6, "  c"), (7, "")]);
    }

    #[test]
    fn redundant_quotes_are_removed_from_names() {
        let text = "frontend \"web\" from 'plain one' # \"x\"\nbackend 'app'\nhealthcheck h\nbackend a\\ b\n";
        let sections = sections(text);
        let headers: Vec<_> = sections
            .iter()
            .map(|section| section.header.clone())
            .collect();
        let expected: [&[&str]; 5] = [
            &[],
            &["frontend", "web", "from", "'plain one'"],
            &["backend", "app"],
            &["healthcheck", "h"],
            &["backend", "a\\ b"],
        ];
        assert_eq!(headers, expected);
        assert_eq!(
            plain_words(r#"a "" "$X" 'b#c'"#),
            ["a", "\"\"", "\"$X\"", "'b#c'"]
        );
    }
}
