//! Files that come with the spec. A configuration names them by their names, and HAProxy finds them by paths.

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use hafleet_model::spec::{Finding, Findings, SpecFile};
use hafleet_model::{Digest, Spec};

use super::Rendered;
use super::prelude::MAPS;
use crate::certificates::Held;
use crate::patterns::Usage;
use crate::text::{FileKind, named_files, split};

/// Where they are in the directory of what stands beside the configuration.
pub const GIVEN_DIR: &str = "files";

/// A file that came with the spec, as HAProxy is to find it. Cheap to clone.
#[derive(Debug, Clone)]
pub struct GivenFile(Arc<Content>);

#[derive(Debug)]
struct Content {
    name: String,
    text: Arc<str>,
    /// The text in the spec, where that is another.
    source: Arc<str>,
    digest: Digest,
    purpose: Purpose,
    is_sure: bool,
}

/// What HAProxy does with a file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Purpose {
    /// It looks up entries, which can be changed while it runs.
    Patterns(Usage),
    /// It reads the names of certificates when it starts.
    Certificates,
    /// It reads it as data when it starts.
    Once,
    /// It evaluates the content, which can therefore read other files and environment variables.
    Code,
}

impl Purpose {
    fn is_data(self) -> bool {
        matches!(self, Self::Patterns(_) | Self::Once)
    }
}

impl PartialEq for GivenFile {
    fn eq(&self, other: &Self) -> bool {
        let of = |file: &Self| (file.0.digest, file.0.purpose);
        Arc::ptr_eq(&self.0, &other.0) || (of(self) == of(other) && self.name() == other.name())
    }
}

impl Eq for GivenFile {}

impl GivenFile {
    fn new(name: &str, source: &Arc<str>, purpose: Purpose, held: &Held) -> Self {
        let text = match purpose {
            Purpose::Certificates => with_paths(source, held).into(),
            _ => Arc::clone(source),
        };
        Self(Arc::new(Content {
            name: name.to_owned(),
            digest: Digest::of(text.as_bytes()),
            source: Arc::clone(source),
            purpose,
            is_sure: match purpose {
                Purpose::Patterns(usage) => usage.is_sure_of(&text),
                _ => false,
            },
            text,
        }))
    }

    /// Its name in the spec.
    pub fn name(&self) -> &str {
        &self.0.name
    }

    /// Its content.
    pub fn text(&self) -> &Arc<str> {
        &self.0.text
    }

    /// The digest of its content.
    pub fn digest(&self) -> Digest {
        self.0.digest
    }

    /// What its entries are used for, where they can be changed while HAProxy runs.
    pub fn usage(&self) -> Option<Usage> {
        match self.0.purpose {
            Purpose::Patterns(usage) => Some(usage),
            Purpose::Certificates | Purpose::Once | Purpose::Code => None,
        }
    }

    /// Returns whether it is a map, a list, a static page or a CA file. HAProxy evaluates nothing in those.
    pub fn is_data(&self) -> bool {
        self.0.purpose.is_data()
    }

    /// Whether it names certificates.
    pub fn is_certificate_list(&self) -> bool {
        self.0.purpose == Purpose::Certificates
    }

    /// Whether HAProxy takes it in any case.
    pub fn is_sure(&self) -> bool {
        self.0.is_sure
    }
}

/// A list of certificates with the files of the fleet's, which it may call by their names.
fn with_paths(list: &str, held: &Held) -> String {
    let lines = list.split_inclusive('\n').map(|line| {
        let end = line.find(|c: char| c.is_whitespace() || c == '[');
        let (name, rest) = line.split_at(end.unwrap_or(line.len()));
        match held.iter().find(|held| held.name().as_str() == name) {
            Some(held) => format!("{}{rest}", held.path()),
            None => line.to_owned(),
        }
    });
    lines.collect()
}

/// The names of the spec's files, and what the configuration asks of those that it names.
#[derive(Debug, Default)]
pub(super) struct Names {
    purposes: BTreeMap<String, Option<Purpose>>,
}

impl Names {
    pub(super) fn of(spec: &Spec) -> Self {
        let names = spec.files.keys().map(|name| (name.clone(), None));
        Self {
            purposes: names.collect(),
        }
    }

    /// Those that servers of `spec` name as their authorities.
    pub(super) fn of_authorities(&mut self, spec: &Spec) -> Arc<BTreeSet<String>> {
        let mut found = BTreeSet::new();
        if !self.purposes.is_empty() {
            let servers = spec.backends.iter().flat_map(|backend| &backend.servers);
            let named = servers.filter_map(|server| server.tls.as_ref()?.ca.as_ref());
            found.extend(named.filter(|name| self.note(name, Purpose::Once)).cloned());
        }
        Arc::new(found)
    }

    /// Notes that `name` is used for `purpose`, if it is one of them; whether it is.
    pub(super) fn note(&mut self, name: &str, purpose: Purpose) -> bool {
        let Some(known) = self.purposes.get_mut(name) else {
            return false;
        };
        *known = Some(match (*known, purpose) {
            (None, purpose) => purpose,
            (Some(Purpose::Patterns(one)), Purpose::Patterns(other)) => {
                Purpose::Patterns(one.and(other))
            }
            (Some(known), purpose) if known == purpose => known,
            (Some(known), purpose) if known.is_data() && purpose.is_data() => Purpose::Once,
            _ => Purpose::Code,
        });
        true
    }

    /// `text`, a part of a configuration in the author's words, with paths in the places of names.
    pub(super) fn resolve<'t>(&mut self, text: &'t str) -> Cow<'t, str> {
        if self.purposes.is_empty() {
            return Cow::Borrowed(text);
        }
        let (mut resolved, mut done) = (String::new(), 0);
        for file in named_files(text) {
            let before = text.get(..file.range.start).unwrap_or_default();
            let line = before.rsplit('\n').next().unwrap_or_default();
            let purpose = match file.kind {
                FileKind::Map | FileKind::List => Purpose::Patterns(Usage::behind(line)),
                FileKind::CertificateList => Purpose::Certificates,
                FileKind::Page | FileKind::Authority => Purpose::Once,
                _ => Purpose::Code,
            };
            if self.note(file.name, purpose) {
                resolved.push_str(text.get(done..file.range.start).unwrap_or_default());
                resolved.push_str(&path_behind(line, file.name));
                done = file.range.end;
            }
        }
        match done {
            0 => Cow::Borrowed(text),
            _ => Cow::Owned(resolved + text.get(done..).unwrap_or_default()),
        }
    }

    /// The files of `spec` that HAProxy reads with the configuration `frame`; those that are as in the `last` one are taken from there.
    /// What no line names, a program in Lua may read.
    ///
    /// # Errors
    /// Those whose content is not in `spec`.
    pub(super) fn into_files(
        self,
        spec: &Spec,
        frame: &str,
        held: &Held,
        last: Option<&Rendered>,
    ) -> Result<Vec<GivenFile>, Findings> {
        let has_programs = !self.purposes.is_empty() && may_run_lua(frame);
        let unnamed = has_programs.then_some(Purpose::Code);
        let (mut files, mut faults) = (Vec::new(), Vec::new());
        for (name, purpose) in &self.purposes {
            let Some(purpose) = purpose.or(unnamed) else {
                continue;
            };
            let Some(text) = spec.files.get(name).and_then(SpecFile::text) else {
                let message = "file content is missing: apply the spec from the location of its files";
                faults.push(Finding::new(format!("files.{name}"), message));
                continue;
            };
            let mut known = last.into_iter().flat_map(Rendered::given);
            let same = known.find(|known| {
                let Content { source, .. } = &*known.0;
                known.name() == name
                    && known.0.purpose == purpose
                    && purpose != Purpose::Certificates
                    && (Arc::ptr_eq(source, text) || source == text)
            });
            let made = || GivenFile::new(name, text, purpose, held);
            files.push(same.cloned().unwrap_or_else(made));
        }
        match faults.is_empty() {
            true => Ok(files),
            false => Err(Findings(faults)),
        }
    }
}

/// Whether something in `text` may have HAProxy run a program in Lua.
fn may_run_lua(text: &str) -> bool {
    let lines = text.lines().map(str::trim_start);
    let mut lines = lines.filter(|line| line.starts_with(['l', '"', '\'', '\\', '$']));
    lines.any(|line| {
        let first = split(line).into_iter().next().unwrap_or_default();
        first.starts_with("lua-load") || first.contains('$')
    })
}

/// The path of the file `name`, as a part of the word that `before`, the line up to there, has begun.
fn path_behind(before: &str, name: &str) -> String {
    let path = path_of(name);
    let (quote, last) = (open_quote(before), before.chars().next_back());
    // An argument of a converter is read once more, and ends at a comma.
    let is_escaped = before.ends_with("\\\"") || before.ends_with("\\'");
    let is_inner = |last| "\"'".contains(last) && quote != Some(last);
    let is_quoted = is_escaped || last.is_some_and(is_inner);
    let called = before.trim_end_matches(['"', '\'', '\\']);
    let called = called.strip_suffix("opt@").unwrap_or(called);
    let is_argument =
        called.ends_with('(') && !called.ends_with("-map(") && !called.ends_with("-acl(");
    let path = match is_argument && !is_quoted {
        true => format!("'{path}'"),
        false => path,
    };
    match quote {
        None => format!("\"{path}\""),
        Some('"') => path,
        Some(_) => format!("'\"{path}\"'"),
    }
}

/// The path of the file `name`, as it stands between double quotes.
pub(super) fn path_of(name: &str) -> String {
    format!("${{{MAPS}}}/{GIVEN_DIR}/{name}")
}

/// The quotation mark that is open at the end of `line`.
fn open_quote(line: &str) -> Option<char> {
    let mut open = None;
    let mut chars = line.chars();
    while let Some(c) = chars.next() {
        match (c, open) {
            ('\'' | '"', None) => open = Some(c),
            (_, Some(quote)) if c == quote => open = None,
            ('\\', None | Some('"')) => drop(chars.next()),
            _ => {}
        }
    }
    open
}

#[cfg(test)]
mod tests {
    use super::*;

    fn names() -> Names {
        let names = ["a.map", "b.lst", "c.lua"].map(|name| (name.to_owned(), None));
        Names {
            purposes: names.into(),
        }
    }

    #[test]
    fn names_become_paths_whatever_quotes_are_around_them() {
        let cases = [
            ("lua-load c.lua 1", r#"lua-load "${M}/c.lua" 1"#),
            ("lua-load 'c.lua'", r#"lua-load ''"${M}/c.lua"''"#),
            ("lua-load \"c.lua\"", r#"lua-load "${M}/c.lua""#),
            ("acl a src -f b.lst", r#"acl a src -f "${M}/b.lst""#),
            (
                "acl a path,map(a.map) x",
                r#"acl a path,map("'${M}/a.map'") x"#,
            ),
            (
                "acl a \"path,map(a.map, x)\" x",
                r#"acl a "path,map('${M}/a.map', x)" x"#,
            ),
            (
                "acl a 'path,map(a.map)' x",
                r#"acl a 'path,map('"'${M}/a.map'"')' x"#,
            ),
            (
                "acl a \"path,map('a.map')\" x",
                r#"acl a "path,map('${M}/a.map')" x"#,
            ),
            (
                "http-request set-map(a.map) %[src] 1",
                r#"http-request set-map("${M}/a.map") %[src] 1"#,
            ),
            ("lua-load /c.lua", "lua-load /c.lua"),
            (
                "errorfile 503 503.http # a.map",
                "errorfile 503 503.http # a.map",
            ),
        ];
        for (text, expected) in cases {
            let expected = expected.replace("${M}", "${HAFLEET_MAPS}/files");
            assert_eq!(names().resolve(text), expected);
        }
    }

    #[test]
    fn a_file_that_is_used_in_two_ways_is_read_once() {
        let mut names = names();
        names.resolve("acl a path,map(a.map) x\nerrorfile 503 a.map\nacl b src -f b.lst\n");
        let purposes: Vec<_> = names.purposes.values().copied().collect();
        assert_eq!(purposes[0], Some(Purpose::Once));
        assert!(matches!(purposes[1], Some(Purpose::Patterns(_))));
        assert_eq!(purposes[2], None);
    }

    #[test]
    fn file_is_code_if_any_line_evaluates_it() {
        for line in [
            "http-request return status 200 lf-file a.map",
            "lua-load a.map",
            "filter spoe config a.map",
            "bind :443 ssl crt-list a.map",
        ] {
            let mut names = names();
            names.resolve(&format!(
                "errorfile 503 a.map\n{line}\nacl a src -f a.map\n"
            ));
            assert_eq!(names.purposes["a.map"], Some(Purpose::Code), "{line}");
        }
    }
}
