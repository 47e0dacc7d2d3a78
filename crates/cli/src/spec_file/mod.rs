//! Reads the spec named on the command line: a YAML or JSON file, or a haproxy.cfg in one or more files or a directory.
//!
//! A haproxy.cfg is wrapped in a spec's `haproxy_cfg` field. Its diagnostics are mapped back to the original files.

mod encoding;
mod referenced_files;

use std::collections::HashMap;
use std::fs;
use std::path::{Path, PathBuf};

use hafleet_api::failure::diagnostics;
use hafleet_api::v1;
use hafleet_haproxy::elb;
use hafleet_haproxy::text::is_section_keyword;
use hafleet_model::Spec;
use hafleet_model::spec::{self, Diagnostic, Diagnostics, LoadedSpec, MAX_SPEC_BYTES, NetworkList};
use tonic::{Code, Status};

pub(crate) use referenced_files::read as read_content;

use crate::client::Client;
use crate::failure::Failure;

/// The spec field that holds a complete haproxy.cfg.
const HAPROXY_CFG_FIELD: &str = "haproxy_cfg";

/// The maximum number of characters of a source line that an error quotes.
const MAX_EXCERPT_CHARS: usize = 120;

/// A spec and the files that it was read from. Unrelated to [`spec::SpecFile`], an entry of a spec's `files`.
#[derive(Debug)]
pub(crate) struct SpecFile {
    /// The spec text to send to the fleet.
    pub(crate) text: String,
    /// The display name of the first file.
    pub(crate) name: String,
    /// The directory against which the `from` paths of the spec's `files` entries are resolved.
    directory: PathBuf,
    /// The files of a haproxy.cfg. Empty for a YAML or JSON spec.
    parts: Vec<SourceFile>,
}

#[derive(Debug)]
struct SourceFile {
    name: String,
    text: String,
}

impl SpecFile {
    /// Reads `paths`, which are files, directories, or `-` for stdin.
    ///
    /// # Errors
    /// Fails if a file is unreadable or is not text, or if a spec is combined with other files.
    pub(crate) fn read(paths: &[PathBuf]) -> Result<Self, Failure> {
        let mut parts = Vec::new();
        for path in paths.iter().map(|path| expand_path(path)) {
            for path in path? {
                parts.push((path.clone(), SourceFile::read(&path)?));
            }
        }
        let is_spec = |(path, part): &(PathBuf, SourceFile)| !is_haproxy_cfg(path, &part.text);
        let mut specs = parts.iter().filter(|part| is_spec(part));
        match (specs.next(), parts.len()) {
            (Some((path, spec)), 1) => Ok(Self {
                text: spec.text.clone(),
                name: spec.name.clone(),
                directory: path.parent().unwrap_or(Path::new("")).to_owned(),
                parts: Vec::new(),
            }),
            (Some((_, spec)), _) => Err(Failure::invalid(format_args!(
                "{} is not a haproxy.cfg; only haproxy.cfg files can be combined, and a spec must be a single file",
                spec.name
            ))),
            (None, _) => Ok(Self::from_parts(
                parts.into_iter().map(|(_, part)| part).collect(),
            )),
        }
    }

    fn from_parts(parts: Vec<SourceFile>) -> Self {
        let mut file = Self {
            text: String::new(),
            name: parts
                .first()
                .map(|part| part.name.clone())
                .unwrap_or_default(),
            directory: PathBuf::new(),
            parts,
        };
        file.wrap_in_spec(&Spec::default());
        file
    }

    /// Sets `text` to a spec with the joined haproxy.cfg files, and the HAProxy-independent settings of `current`.
    fn wrap_in_spec(&mut self, current: &Spec) {
        let mut joined = String::new();
        for part in &self.parts {
            joined.push_str(&part.text);
            // The file may lack a final newline.
            if !part.text.is_empty() && !part.text.ends_with('\n') {
                joined.push('\n');
            }
        }
        self.text = spec::wrap_haproxy_cfg(&joined, current);
    }

    /// Copies the settings that a haproxy.cfg cannot express, such as DNS records, ACME certificates and the rollout
    /// policy, from the fleet's spec.
    ///
    /// Returns the revision that they came from, which the write must expect to be current. Returns `None` if this is
    /// not a haproxy.cfg or the fleet has no spec.
    pub(crate) async fn inherit_fleet_settings(
        &mut self,
        client: &mut Client,
    ) -> Result<Option<String>, Failure> {
        if self.parts.is_empty() {
            return Ok(None);
        }
        let request = client.request(v1::GetSpecRequest::default());
        let current = match client.admin.get_spec(request).await {
            Ok(current) => current.into_inner(),
            Err(status) if status.code() == Code::NotFound => return Ok(None),
            Err(status) => return Err(status.into()),
        };
        let revision = current.revision.unwrap_or_default().revision;
        let loaded = spec::load(&current.spec).map_err(|diagnostics| {
            Failure::invalid(format_args!(
                "cannot preserve the DNS settings of the fleet's spec {revision}, because this CLI \
                 cannot parse it: {diagnostics}"
            ))
        })?;
        self.wrap_in_spec(&loaded.spec);
        Ok(Some(revision))
    }

    /// Parses and validates the spec. Errors include their file and line.
    pub(crate) fn load(&self) -> Result<LoadedSpec, Failure> {
        let loaded = spec::load(&self.text);
        let validated = loaded.and_then(|loaded| elb::check_conflicts(&loaded).map(|()| loaded));
        validated.map_err(|diagnostics| self.failure(&diagnostics))
    }

    /// Reads the locally available files that `loaded` references, keyed by entry name.
    pub(crate) fn read_referenced_files(
        &self,
        loaded: &LoadedSpec,
    ) -> Result<HashMap<String, String>, Failure> {
        referenced_files::read_all(&self.directory, loaded)
    }

    /// Inlines the referenced files into `loaded`, and normalises the files that serve as allow or deny lists. An agent
    /// normally does both, so this is for commands that work without a fleet.
    pub(crate) fn inline_files(&self, loaded: &mut LoadedSpec) -> Result<(), Failure> {
        for (name, content) in self.read_referenced_files(loaded)? {
            let content = spec::SpecFile::Text(content.into());
            loaded.spec.files.insert(name, content);
        }
        let mut converted = Vec::new();
        for name in loaded.spec.address_lists() {
            let Some(text) = loaded.spec.files.get(name).and_then(spec::SpecFile::text) else {
                continue;
            };
            let list = NetworkList::convert(text).map_err(|problems| {
                let diagnostic = Diagnostic::new(format!("files.{name}"), problems);
                self.failure(&loaded.locate(diagnostic).into())
            })?;
            converted.extend(list.map(|list| (name.to_owned(), spec::SpecFile::Text(list.into()))));
        }
        loaded.spec.files.extend(converted);
        Ok(())
    }

    /// Formats `diagnostics` as one error, each with its file and line.
    pub(crate) fn failure(&self, diagnostics: &Diagnostics) -> Failure {
        let lines: Vec<_> = diagnostics
            .0
            .iter()
            .map(|diagnostic| self.format_diagnostic(diagnostic))
            .collect();
        Failure::invalid(lines.join("\n"))
    }

    /// Converts the error of an RPC that carried this spec, adding file names to its diagnostics.
    pub(crate) fn rpc_failure(&self, status: &Status) -> Failure {
        let diagnostics = diagnostics(status);
        if status.code() == Code::InvalidArgument && !diagnostics.is_empty() {
            return self.failure(&Diagnostics(diagnostics));
        }
        Failure::from(status)
    }

    pub(crate) fn format_diagnostic(&self, diagnostic: &Diagnostic) -> String {
        if self.parts.is_empty() {
            let message = Diagnostics::from(diagnostic.clone()).with_file(&self.name);
            return format!("{message}{}", self.excerpt(diagnostic));
        }
        // Diagnostics for a haproxy.cfg start with "line N: ", where N counts lines in the joined text.
        let location = (diagnostic.path == HAPROXY_CFG_FIELD)
            .then(|| diagnostic.message.strip_prefix("line ")?.split_once(": "))
            .flatten()
            .and_then(|(line, message)| Some((self.source_location(line.parse().ok()?)?, message)));
        match location {
            Some(((name, line), message)) => format!("{name}:{line}: {message}"),
            None => format!("{}: {}", self.name, diagnostic.message),
        }
    }

    /// For a syntax error, quotes the offending line and the line before it, which often holds the cause.
    fn excerpt(&self, diagnostic: &Diagnostic) -> String {
        // Only a syntax error has a position but no field path.
        let is_syntax_error = diagnostic.path.is_empty() && diagnostic.column.is_some();
        let Some(line) = diagnostic.line.filter(|_| is_syntax_error) else {
            return String::new();
        };
        let line = usize::try_from(line).unwrap_or(usize::MAX);
        let numbered = self.text.lines().zip(1_usize..);
        let context =
            numbered.filter(|(_, number)| (line.saturating_sub(1)..=line).contains(number));
        let quoted = context.map(|(text, number)| {
            let text: String = text.chars().take(MAX_EXCERPT_CHARS).collect();
            format!("\n{number:>6}  {text}")
        });
        quoted.collect()
    }

    /// Maps a line of the joined haproxy.cfg to a file name and a line in that file. Line numbers start at 1.
    fn source_location(&self, line: usize) -> Option<(&str, usize)> {
        let mut preceding_lines = 0;
        for part in &self.parts {
            let lines = part.text.lines().count();
            if line <= preceding_lines + lines {
                return Some((&part.name, line.checked_sub(preceding_lines)?));
            }
            preceding_lines += lines;
        }
        None
    }
}

impl SourceFile {
    fn read(path: &Path) -> Result<Self, Failure> {
        let name = match path == Path::new("-") {
            true => "standard input".to_owned(),
            false => path.display().to_string(),
        };
        // Allow for UTF-16, which doubles the size.
        let bytes = super::commands::read_bytes(path, 2 * MAX_SPEC_BYTES)?;
        let text = encoding::decode(bytes)
            .map_err(|error| Failure::invalid(format_args!("{name}{error}")))?;
        Ok(Self { name, text })
    }
}

/// Returns `path`, or for a directory the files that HAProxy would load from it (Management Guide, section 3, `-f`).
fn expand_path(path: &Path) -> Result<Vec<PathBuf>, Failure> {
    if !path.is_dir() {
        return Ok(vec![path.to_owned()]);
    }
    let directory = path.display();
    let entries = fs::read_dir(path).and_then(Iterator::collect::<Result<Vec<_>, _>>);
    let entries =
        entries.map_err(|error| Failure::invalid(format_args!("{directory}: {error}")))?;
    let is_config = |path: &PathBuf| {
        let name = path.file_name().unwrap_or_default().to_string_lossy();
        name.ends_with(".cfg") && !name.starts_with('.') && path.is_file()
    };
    let mut files: Vec<_> = entries
        .iter()
        .map(fs::DirEntry::path)
        .filter(is_config)
        .collect();
    files.sort();
    if files.is_empty() {
        return Err(Failure::invalid(format_args!(
            "{directory}: the directory has no .cfg files; specify a file instead"
        )));
    }
    Ok(files)
}

/// Returns whether `text` is a haproxy.cfg: it starts with a section keyword, or has a `.cfg` extension and does not
/// start like a YAML or JSON mapping.
fn is_haproxy_cfg(path: &Path, text: &str) -> bool {
    let mut lines = text.lines().map(str::trim);
    let first = lines.find(|line| !line.is_empty() && !line.starts_with('#'));
    let Some(word) = first.and_then(|line| line.split_whitespace().next()) else {
        return false;
    };
    let is_mapping = word.ends_with(':') || word.starts_with('{') || word == "---";
    is_section_keyword(word)
        || (path.extension().is_some_and(|extension| extension == "cfg") && !is_mapping)
}

#[cfg(test)]
#[path = "tests.rs"]
mod tests;
