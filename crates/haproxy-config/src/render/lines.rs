//! Lines under construction: each knows which part of the spec it came from, and what of it may change at run time.
//!
//! Keywords enter as `&'static str`; everything that comes from a spec enters through [`Line::word`] and its
//! relatives, which quote. Only [`Lines::verbatim`], for `raw` fields, lets text through as it is. So an injection
//! is a type error, not a matter of care.

use std::fmt::{self, Display, Write as _};
use std::sync::Arc;

use hafleet_model::spec::Finding;

use super::given::{self, Names, Purpose};
use super::prelude::MAPS;
use crate::patterns::Usage;
use crate::text::{format_literal, quote_word, split};

/// The most words that HAProxy reads of a line (`MAX_LINE_ARGS`).
const MOST_WORDS: usize = 64;

/// A configuration under construction.
#[derive(Debug, Default)]
pub(super) struct Lines {
    text: String,
    shape: String,
    frame: String,
    origins: Vec<Origin>,
    findings: Vec<Finding>,
    /// The files that come with the spec.
    names: Names,
}

/// The part of the spec that a line came from.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Origin {
    /// What stands at a path.
    Path(String),
    /// One of the servers of the backend at a path, by its place among them.
    Server(Arc<str>, usize),
}

impl Origin {
    /// Whether the line is in the words of the spec's author, who may have written anything.
    pub(super) fn is_verbatim(&self) -> bool {
        let whole = ["raw", "template", "haproxy_cfg"];
        let is_own = |path: &str| whole.contains(&path) || path.contains(".raw[");
        matches!(self, Self::Path(path) if is_own(path))
    }
}

impl Display for Origin {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Path(path) => f.write_str(path),
            Self::Server(backend, index) => write!(f, "{backend}.servers[{index}]"),
        }
    }
}

/// The line of a server, to be written as often as the server stays as it is.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct ServerLine {
    text: Box<str>,
    /// Where in it an id can go.
    id_at: Option<usize>,
    /// The same with a blank in place of each value that the Runtime API can change; none where that can add and remove it.
    shape: Option<Box<str>>,
}

/// A place in a configuration under construction.
#[derive(Debug, Clone, Copy)]
pub(super) struct Mark {
    at: usize,
    line: usize,
}

/// Lines that stand in a configuration, and what each came from.
#[derive(Debug)]
pub(super) struct Excerpt {
    text: String,
    origins: Vec<Origin>,
}

impl Excerpt {
    /// The lines.
    pub(super) fn text(&self) -> &str {
        &self.text
    }
}

/// What [`Lines`] amount to.
#[derive(Debug)]
pub(super) struct Built {
    /// The configuration.
    pub(super) text: String,
    /// The same with a blank in place of each value that the Runtime API can change.
    pub(super) shape: String,
    /// The same without the lines of the spec's own servers.
    pub(super) frame: String,
    /// What each line of `text` came from.
    pub(super) origins: Vec<Origin>,
    /// The files that come with the spec, with what is asked of them.
    pub(super) names: Names,
}

impl Lines {
    /// None yet, in which `names` stand for files.
    pub(super) fn naming(names: Names) -> Self {
        Self {
            names,
            ..Self::default()
        }
    }

    /// Begins a section after an empty line, such as `frontend web`.
    pub(super) fn section(&mut self, origin: &str, keyword: &'static str) -> Line<'_> {
        if !self.text.is_empty() {
            self.push("", Some(""), origin.to_owned());
        }
        Line::new(self, origin, "").fixed(keyword)
    }

    /// A line inside a section.
    pub(super) fn line(&mut self, origin: &str, keyword: &'static str) -> Line<'_> {
        Line::new(self, origin, "    ").fixed(keyword)
    }

    /// A `raw` field's text as it is, one or more lines.
    pub(super) fn verbatim(&mut self, origin: &str, indent: &str, text: &str) {
        if text.contains('\0') {
            self.fault(
                origin,
                "contains a NUL character, which HAProxy cannot parse",
            );
        }
        for line in self.names.resolve(text).lines() {
            let line = format!("{indent}{line}");
            self.push(&line, Some(&line), origin.to_owned());
        }
    }

    /// Where the next line will stand.
    pub(super) fn mark(&self) -> Mark {
        Mark {
            at: self.text.len(),
            line: self.origins.len(),
        }
    }

    /// What was written since `mark`.
    pub(super) fn since(&self, mark: Mark) -> Excerpt {
        Excerpt {
            text: self.text.get(mark.at..).unwrap_or_default().to_owned(),
            origins: self.origins.get(mark.line..).unwrap_or_default().to_vec(),
        }
    }

    /// Writes a section of `lines` that stand elsewhere too. That it changes is no reason to reload.
    pub(super) fn aside(&mut self, header: &str, lines: [&Excerpt; 2]) {
        self.push("", None, String::new());
        self.push(header, None, String::new());
        for Excerpt { text, origins } in lines {
            self.text.push_str(text);
            self.frame.push_str(text);
            self.origins.extend(origins.iter().cloned());
        }
    }

    /// Writes the line of a server, with the number that HAProxy would give it if it is to have one: it changes nothing to have that
    /// written, or not.
    pub(super) fn server(&mut self, origin: Origin, line: &ServerLine, id: Option<usize>) {
        match line.id_at.zip(id) {
            Some((at, id)) => {
                let (before, after) = line.text.split_at(at);
                self.text.push_str(before);
                let _ = write!(self.text, " id {id}");
                push_line(&mut self.text, after);
            }
            None => push_line(&mut self.text, &line.text),
        }
        self.origins.push(origin);
    }

    /// Notes what of a server only a reload can change. Their order is the names': the one in the text alone is worth no reload.
    pub(super) fn server_shape(&mut self, line: &ServerLine) {
        if let Some(shape) = &line.shape {
            push_line(&mut self.shape, shape);
        }
    }

    /// Notes that a value cannot be written.
    pub(super) fn fault(&mut self, path: &str, message: impl Into<String>) {
        self.findings.push(Finding::new(path, message));
    }

    /// The finished text.
    ///
    /// # Errors
    /// All values that cannot be written.
    pub(super) fn finish(self) -> Result<Built, Vec<Finding>> {
        if !self.findings.is_empty() {
            return Err(self.findings);
        }
        Ok(Built {
            text: self.text,
            shape: self.shape,
            frame: self.frame,
            origins: self.origins,
            names: self.names,
        })
    }

    fn push(&mut self, text: &str, shape: Option<&str>, origin: String) {
        push_line(&mut self.text, text);
        push_line(&mut self.frame, text);
        if let Some(shape) = shape {
            push_line(&mut self.shape, shape);
        }
        self.origins.push(Origin::Path(origin));
    }
}

fn push_line(all: &mut String, line: &str) {
    all.push_str(line);
    all.push('\n');
}

/// One line under construction; it is written when dropped by [`Line::end`].
#[must_use = "a line is written by end()"]
pub(super) struct Line<'a> {
    lines: &'a mut Lines,
    origin: String,
    text: String,
    shape: String,
    is_apart: bool,
    id_at: Option<usize>,
}

impl<'a> Line<'a> {
    fn new(lines: &'a mut Lines, origin: &str, indent: &str) -> Self {
        Self {
            lines,
            origin: origin.to_owned(),
            text: indent.to_owned(),
            shape: indent.to_owned(),
            is_apart: false,
            id_at: None,
        }
    }

    fn append(&mut self, text: &str, shape: &str) {
        let shape = (!self.is_apart).then_some((&mut self.shape, shape));
        for (line, word) in [(&mut self.text, text)].into_iter().chain(shape) {
            if !line.trim_start().is_empty() {
                line.push(' ');
            }
            line.push_str(word);
        }
    }

    fn quoted(&mut self, value: &str) -> String {
        quote_word(value).unwrap_or_else(|| {
            let message = format!(
                "{value:?} contains a control character, which is not allowed in an HAProxy configuration"
            );
            self.lines.fault(&self.origin, message);
            "''".to_owned()
        })
    }

    /// One or more words of HAProxy's own.
    pub(super) fn fixed(mut self, words: &'static str) -> Self {
        self.append(words, words);
        self
    }

    /// A value, as one word.
    pub(super) fn word(mut self, value: impl Display) -> Self {
        let word = self.quoted(&value.to_string());
        self.append(&word, &word);
        self
    }

    /// A value that is compared, inside the braces of a condition. They end at a word that is a brace, in quotes too.
    pub(super) fn pattern(self, value: impl Display) -> Self {
        let value = value.to_string();
        if value == "}" {
            let message = "HAProxy cannot match a lone closing brace";
            self.lines.fault(&self.origin, message);
        }
        self.word(value)
    }

    /// A value where HAProxy expects a log-format string; it stands for itself.
    pub(super) fn format_word(self, value: &str) -> Self {
        self.word(format_literal(value))
    }

    /// A value that the Runtime API can change while HAProxy runs.
    pub(super) fn changeable(mut self, value: impl Display) -> Self {
        let word = self.quoted(&value.to_string());
        self.append(&word, "_");
        self
    }

    /// Notes a `name` at `path` that is none, for one that stands inside an expression.
    pub(super) fn expect_name(self, path: &str, name: &str) -> Self {
        super::expect_name(self.lines, path, name);
        self
    }

    /// Here an id can go.
    pub(super) fn id(mut self) -> Self {
        self.id_at = Some(self.text.len());
        self
    }

    /// An expression of HAProxy's own around a map file of ours; `file` is made of characters of names.
    pub(super) fn map_lookup(self, before: &'static str, file: &str, after: &'static str) -> Self {
        self.naming(&[file], &format!("{before}'${{{MAPS}}}/{file}'{after}"))
    }

    /// The number that a map file of ours has for `key`; both are made of characters of names.
    pub(super) fn number_lookup(self, key: &str, file: &str, after: &'static str) -> Self {
        let lookup = format!("str({key}),map_str_int('${{{MAPS}}}/{file}'){after}");
        self.naming(&[key, file], &lookup)
    }

    /// The path of a file that stands beside the configuration, as its maps do; `file` is made of characters of names.
    pub(super) fn file_beside(self, file: &str) -> Self {
        self.naming(&[file], &format!("${{{MAPS}}}/{file}"))
    }

    /// The same of a file whose entries the Runtime API can change, but for the one that `stays`.
    pub(super) fn changeable_file_beside(self, file: &str, stays: &str) -> Self {
        let length = self.shape.len();
        let mut line = self.file_beside(file);
        line.shape.truncate(length);
        let _ = write!(line.shape, " {stays} _");
        line
    }

    /// An expression of HAProxy's own, in quotes, if what it has of others is `names`.
    fn naming(mut self, names: &[&str], expression: &str) -> Self {
        if let Some(other) = names.iter().find(|name| !super::is_name(name)) {
            let message = format!("{other:?} is not a valid name for a generated file or a map key");
            self.lines.fault(&self.origin, message);
            return self;
        }
        let word = format!("\"{expression}\"");
        self.append(&word, &word);
        self
    }

    /// The file `name` that came with the spec, or else `other`.
    pub(super) fn file(mut self, name: &str, purpose: Purpose, other: impl Display) -> Self {
        if !self.lines.names.note(name, purpose) {
            return self.word(other);
        }
        let word = format!("\"{}\"", given::path_of(name));
        self.append(&word, &word);
        self
    }

    /// The file `name` of patterns that are compared, inside the braces of a condition.
    pub(super) fn patterns(self, name: &str) -> Self {
        let purpose = Purpose::Patterns(Usage::behind(&self.text));
        match self.lines.names.note(name, purpose) {
            true => self.file(name, purpose, name),
            false => self.pattern(name),
        }
    }

    /// A keyword and its value, if there is one.
    pub(super) fn option(self, keyword: &'static str, value: Option<impl Display>) -> Self {
        match value {
            Some(value) => self.fixed(keyword).word(value),
            None => self,
        }
    }

    /// A keyword without value, if it holds.
    pub(super) fn flag(self, keyword: &'static str, holds: bool) -> Self {
        if holds { self.fixed(keyword) } else { self }
    }

    /// What follows in this line can be turned on and off while HAProxy runs, if `is_apart`.
    pub(super) fn apart(mut self, is_apart: bool) -> Self {
        self.is_apart = is_apart;
        self
    }

    /// Writes the line.
    pub(super) fn end(self) {
        // Counted only where there can be so many.
        let may_be_long = self.text.len() >= 2 * MOST_WORDS;
        if may_be_long && split(&self.text).len() > MOST_WORDS {
            let message = format!(
                "the generated line has more than {MOST_WORDS} words, which is HAProxy's limit: \
                 split the rule or use fewer values"
            );
            self.lines.fault(&self.origin, message);
        }
        self.lines.push(&self.text, Some(&self.shape), self.origin);
    }

    /// Writes a line that means nothing while the Runtime API has turned off what it is about.
    pub(super) fn end_apart(self) {
        self.lines.push(&self.text, None, self.origin);
    }

    /// Writes nothing, but gives the line of a server, which the Runtime API may be able to add and remove.
    pub(super) fn of_server(self, is_dynamic: bool) -> ServerLine {
        ServerLine {
            text: self.text.into(),
            id_at: self.id_at,
            shape: (!is_dynamic).then(|| self.shape.into()),
        }
    }

    /// What was written so far, without its indent.
    pub(super) fn text(&self) -> &str {
        self.text.trim_start()
    }
}
