//! Files that are distributed with the spec. Users refer to them by name, and rendering replaces the names with paths.

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use hafleet_model::spec::{Diagnostic, Diagnostics, SpecFile};
use hafleet_model::{Digest, Spec};

use super::RenderedConfig;
use super::lua::LuaAccess;
use super::prelude::MAPS_DIR_VAR;
use crate::certificates::InstalledCertificates;
use crate::patterns::PatternUsage;
use crate::text::{FileKind, named_files};

/// The subdirectory for the spec's files, inside the directory where the agent writes HAProxy's map files.
pub const SPEC_FILES_DIR: &str = "files";

/// A spec file with the content that HAProxy reads. Cheap to clone.
#[derive(Debug, Clone)]
pub struct RenderedSpecFile(Arc<Content>);

#[derive(Debug)]
struct Content {
    name: String,
    text: Arc<str>,
    /// The content as written in the spec. `text` differs only for a crt-list, whose certificate names become paths.
    source: Arc<str>,
    digest: Digest,
    purpose: FilePurpose,
    is_known_valid: bool,
}

/// How the configuration uses a file, which determines whether a change to the file needs a reload.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum FilePurpose {
    /// A map or ACL list, whose entries can be changed at runtime.
    Patterns(PatternUsage),
    /// A map or ACL list that Lua may have read. The script would keep the old content, so a change needs a reload.
    PatternsReadByLua(PatternUsage),
    /// A crt-list, which is read at startup.
    Certificates,
    /// Data that is read at startup.
    StaticData,
    /// Content that HAProxy evaluates, and that can therefore read other files and environment variables.
    Code,
}

impl FilePurpose {
    /// Returns whether the file is plain data. A crt-list is not, because it makes HAProxy read other files.
    fn is_data(self) -> bool {
        self.usage().is_some() || self == Self::StaticData
    }

    fn usage(self) -> Option<PatternUsage> {
        match self {
            Self::Patterns(usage) | Self::PatternsReadByLua(usage) => Some(usage),
            Self::Certificates | Self::StaticData | Self::Code => None,
        }
    }

    /// Returns the purpose of the file `name`, given that Lua scripts may also read or modify it.
    fn with_lua(self, lua: &LuaAccess, name: &str) -> Self {
        match self {
            Self::Patterns(mut usage) if lua.may_locate(name) => {
                usage.is_written_by_traffic |= lua.may_write;
                match lua.may_read {
                    true => Self::PatternsReadByLua(usage),
                    false => Self::Patterns(usage),
                }
            }
            _ => self,
        }
    }
}

impl PartialEq for RenderedSpecFile {
    fn eq(&self, other: &Self) -> bool {
        let key = |file: &Self| (file.0.digest, file.0.purpose);
        Arc::ptr_eq(&self.0, &other.0) || (key(self) == key(other) && self.name() == other.name())
    }
}

impl Eq for RenderedSpecFile {}

impl RenderedSpecFile {
    fn new(
        name: &str,
        source: &Arc<str>,
        purpose: FilePurpose,
        certificates: &InstalledCertificates,
    ) -> Self {
        let text = match purpose {
            FilePurpose::Certificates => resolve_certificate_names(source, certificates).into(),
            _ => Arc::clone(source),
        };
        Self(Arc::new(Content {
            name: name.to_owned(),
            digest: Digest::of(text.as_bytes()),
            source: Arc::clone(source),
            purpose,
            is_known_valid: match purpose {
                FilePurpose::Patterns(usage) => usage.is_known_valid(&text),
                _ => false,
            },
            text,
        }))
    }

    fn is_reusable_for(&self, name: &str, source: &Arc<str>, purpose: FilePurpose) -> bool {
        // A crt-list's content depends on the installed certificates, which may have changed.
        if purpose == FilePurpose::Certificates {
            return false;
        }
        self.name() == name
            && self.0.purpose == purpose
            && (Arc::ptr_eq(&self.0.source, source) || self.0.source == *source)
    }

    pub fn name(&self) -> &str {
        &self.0.name
    }

    pub fn text(&self) -> &Arc<str> {
        &self.0.text
    }

    pub fn digest(&self) -> Digest {
        self.0.digest
    }

    /// Returns how the file's entries are used, if the file is a map or ACL list.
    pub fn usage(&self) -> Option<PatternUsage> {
        self.0.purpose.usage()
    }

    pub(super) fn needs_reload(&self) -> bool {
        !matches!(self.0.purpose, FilePurpose::Patterns(_))
    }

    /// Returns whether the file is plain data that HAProxy does not evaluate: a map, ACL list, static page or CA file.
    pub fn is_data(&self) -> bool {
        self.0.purpose.is_data()
    }

    pub fn is_certificate_list(&self) -> bool {
        self.0.purpose == FilePurpose::Certificates
    }

    /// Returns whether HAProxy is certain to accept the file, so that validation with HAProxy can be skipped.
    pub fn is_known_valid(&self) -> bool {
        self.0.is_known_valid
    }
}

/// Replaces the names of fleet certificates in a crt-list with their paths.
fn resolve_certificate_names(list: &str, certificates: &InstalledCertificates) -> String {
    let lines = list.split_inclusive('\n').map(|line| {
        let end = line.find(|c: char| c.is_whitespace() || c == '[');
        let (name, rest) = line.split_at(end.unwrap_or(line.len()));
        match certificates
            .iter()
            .find(|certificate| certificate.name().as_str() == name)
        {
            Some(certificate) => format!("{}{rest}", certificate.path()),
            None => line.to_owned(),
        }
    });
    lines.collect()
}

/// Records how the configuration uses each of the spec's files. A file that is not referenced has the purpose `None`.
#[derive(Debug, Default)]
pub(super) struct FileRegistry {
    purposes: BTreeMap<String, Option<FilePurpose>>,
}

impl FileRegistry {
    pub(super) fn for_spec(spec: &Spec) -> Self {
        let purposes = spec.files.keys().map(|name| (name.clone(), None));
        Self {
            purposes: purposes.collect(),
        }
    }

    /// Registers and returns the spec files that servers use as CA files.
    pub(super) fn register_ca_files(&mut self, spec: &Spec) -> Arc<BTreeSet<String>> {
        let mut ca_files = BTreeSet::new();
        if !self.purposes.is_empty() {
            let servers = spec.backends.iter().flat_map(|backend| &backend.servers);
            for name in servers.filter_map(|server| server.tls.as_ref()?.ca.as_ref()) {
                let is_spec_file = self.register(name, FilePurpose::StaticData);
                if is_spec_file {
                    ca_files.insert(name.clone());
                }
            }
        }
        Arc::new(ca_files)
    }

    /// Records that `name` is used for `purpose`. Returns `false` if the spec has no such file.
    pub(super) fn register(&mut self, name: &str, purpose: FilePurpose) -> bool {
        let Some(registered) = self.purposes.get_mut(name) else {
            return false;
        };
        // Two different purposes combine into one that needs a reload: `StaticData` if both purposes are plain data,
        // and `Code` otherwise.
        *registered = Some(match (*registered, purpose) {
            (None, purpose) => purpose,
            (Some(FilePurpose::Patterns(first)), FilePurpose::Patterns(second)) => {
                FilePurpose::Patterns(first.merge(second))
            }
            (Some(registered), purpose) if registered == purpose => registered,
            (Some(registered), purpose) if registered.is_data() && purpose.is_data() => {
                FilePurpose::StaticData
            }
            _ => FilePurpose::Code,
        });
        true
    }

    /// Replaces the names of spec files in the verbatim `text` with their paths, and registers their use.
    pub(super) fn resolve<'t>(&mut self, text: &'t str) -> Cow<'t, str> {
        if self.purposes.is_empty() {
            return Cow::Borrowed(text);
        }
        let (mut resolved, mut copied_until) = (String::new(), 0);
        for file in named_files(text) {
            let before = text.get(..file.range.start).unwrap_or_default();
            let line_prefix = before.rsplit('\n').next().unwrap_or_default();
            let purpose = match file.kind {
                FileKind::Map | FileKind::List => {
                    FilePurpose::Patterns(PatternUsage::from_line_prefix(line_prefix))
                }
                FileKind::CertificateList => FilePurpose::Certificates,
                FileKind::Page | FileKind::Authority => FilePurpose::StaticData,
                _ => FilePurpose::Code,
            };
            let is_spec_file = self.register(file.name, purpose);
            if is_spec_file {
                resolved.push_str(text.get(copied_until..file.range.start).unwrap_or_default());
                resolved.push_str(&quoted_path_after(line_prefix, file.name));
                copied_until = file.range.end;
            }
        }
        match copied_until {
            0 => Cow::Borrowed(text),
            _ => Cow::Owned(resolved + text.get(copied_until..).unwrap_or_default()),
        }
    }

    /// Returns the spec files that `config` uses. If `config` loads Lua, every file counts as used, because a script
    /// may read any file. Reuses unchanged files from `previous`. Fails if a file's content is missing.
    pub(super) fn into_files(
        self,
        spec: &Spec,
        config: &str,
        certificates: &InstalledCertificates,
        previous: Option<&RenderedConfig>,
    ) -> Result<Vec<RenderedSpecFile>, Diagnostics> {
        let lua = self.lua_access(spec, config);
        let (mut files, mut diagnostics) = (Vec::new(), Vec::new());
        for (name, purpose) in &self.purposes {
            let purpose = match (*purpose, &lua) {
                (Some(purpose), Some(lua)) => purpose.with_lua(lua, name),
                (Some(purpose), None) => purpose,
                // A script may load an unreferenced file as a module.
                (None, Some(_)) => FilePurpose::Code,
                (None, None) => continue,
            };
            let Some(text) = spec.files.get(name).and_then(SpecFile::text) else {
                let message =
                    "file content is missing: apply the spec from the location of its files";
                diagnostics.push(Diagnostic::new(format!("files.{name}"), message));
                continue;
            };
            let mut previous_files = previous.into_iter().flat_map(RenderedConfig::spec_files);
            let unchanged = previous_files.find(|file| file.is_reusable_for(name, text, purpose));
            let create = || RenderedSpecFile::new(name, text, purpose, certificates);
            files.push(unchanged.cloned().unwrap_or_else(create));
        }
        match diagnostics.is_empty() {
            true => Ok(files),
            false => Err(Diagnostics(diagnostics)),
        }
    }

    /// Returns what Lua may do with the spec's files, or `None` if there are no files or `config` loads no Lua.
    fn lua_access(&self, spec: &Spec, config: &str) -> Option<LuaAccess> {
        if self.purposes.is_empty() {
            return None;
        }
        let names: Vec<_> = self.purposes.keys().map(String::as_str).collect();
        let scripts = self.purposes.iter().filter_map(|(name, purpose)| {
            let text = spec.files.get(name)?.text()?;
            let may_be_script = !purpose.is_some_and(FilePurpose::is_data);
            may_be_script.then_some(&**text)
        });
        LuaAccess::infer(config, &names, scripts)
    }
}

/// Returns the quoted path of the file `name`. The quoting depends on `before`, the text that precedes the path on its
/// line. The path contains a variable, which HAProxy expands only inside double quotes.
fn quoted_path_after(before: &str, name: &str) -> String {
    let path = spec_file_path(name);
    let outer_quote = open_quote(before);
    // HAProxy parses a converter's arguments a second time, and splits them at commas. A second, inner pair of quotes
    // protects the path during that pass.
    let needs_inner_quotes =
        starts_converter_argument(before) && !ends_with_inner_quote(before, outer_quote);
    let path = match needs_inner_quotes {
        true => format!("'{path}'"),
        false => path,
    };
    match outer_quote {
        None => format!("\"{path}\""),
        Some('"') => path,
        // Single quotes prevent variable expansion, so close them before the path and reopen them after it.
        Some(_) => format!("'\"{path}\"'"),
    }
}

/// Returns whether `before` ends where the first argument of a converter starts. Actions such as `set-map(…)` and
/// `add-acl(…)` are not converters.
fn starts_converter_argument(before: &str) -> bool {
    let unquoted = before.trim_end_matches(['"', '\'', '\\']);
    // HAProxy's prefix `opt@` marks a file as optional.
    let call = unquoted.strip_suffix("opt@").unwrap_or(unquoted);
    call.ends_with('(') && !call.ends_with("-map(") && !call.ends_with("-acl(")
}

/// Returns whether `before` ends with an *inner quote*: a quote character that is escaped or differs from
/// `outer_quote`. HAProxy first parses the line, and removes only the outer quotes. An inner quote takes effect later,
/// when HAProxy parses the converter's argument.
fn ends_with_inner_quote(before: &str, outer_quote: Option<char>) -> bool {
    let is_escaped = before.ends_with("\\\"") || before.ends_with("\\'");
    let is_inner_quote = |last_char| "\"'".contains(last_char) && outer_quote != Some(last_char);
    is_escaped || before.chars().next_back().is_some_and(is_inner_quote)
}

/// Returns the path of the file `name`, for use inside double quotes.
pub(super) fn spec_file_path(name: &str) -> String {
    format!("${{{MAPS_DIR_VAR}}}/{SPEC_FILES_DIR}/{name}")
}

/// Returns the quote character that is still open at the end of `line`.
fn open_quote(line: &str) -> Option<char> {
    let mut open = None;
    let mut chars = line.chars();
    while let Some(c) = chars.next() {
        match (c, open) {
            ('\'' | '"', None) => open = Some(c),
            (_, Some(quote)) if c == quote => open = None,
            // Skip an escaped character. Single quotes have no escapes.
            ('\\', None | Some('"')) => drop(chars.next()),
            _ => {}
        }
    }
    open
}

#[cfg(test)]
mod tests {
    use super::*;

    fn test_registry() -> FileRegistry {
        let entries = ["a.map", "b.lst", "c.lua"].map(|name| (name.to_owned(), None));
        FileRegistry {
            purposes: entries.into(),
        }
    }

    #[test]
    fn names_resolve_to_paths_in_any_quoting() {
        // The input and the resolved line, in which `${M}` abbreviates the directory of the spec's files.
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
            // These lines name no spec file, and stay unchanged.
            ("lua-load /c.lua", "lua-load /c.lua"),
            (
                "errorfile 503 503.http # a.map",
                "errorfile 503 503.http # a.map",
            ),
        ];
        for (text, expected) in cases {
            let expected = expected.replace("${M}", "${HAFLEET_MAPS}/files");
            assert_eq!(test_registry().resolve(text), expected);
        }
    }

    #[test]
    fn file_used_as_map_and_page_is_static_data() {
        let mut registry = test_registry();
        registry.resolve("acl a path,map(a.map) x\nerrorfile 503 a.map\nacl b src -f b.lst\n");
        let purposes = &registry.purposes;
        assert_eq!(purposes["a.map"], Some(FilePurpose::StaticData));
        // The other files are unaffected: `b.lst` is used only as an ACL list, and `c.lua` is unused.
        assert!(matches!(purposes["b.lst"], Some(FilePurpose::Patterns(_))));
        assert_eq!(purposes["c.lua"], None);
    }

    #[test]
    fn data_file_becomes_code_if_a_line_also_evaluates_it() {
        for line in [
            "http-request return status 200 lf-file a.map",
            "lua-load a.map",
            "filter spoe config a.map",
            "bind :443 ssl crt-list a.map",
        ] {
            let mut registry = test_registry();
            registry.resolve(&format!(
                "errorfile 503 a.map\n{line}\nacl a src -f a.map\n"
            ));
            assert_eq!(
                registry.purposes["a.map"],
                Some(FilePurpose::Code),
                "{line}"
            );
        }
    }
}
