//! Reads the spec named on the command line. The input is one of these:
//! - a YAML or JSON file with a spec or a single part;
//! - several part files of one team, or a directory of them;
//! - a *spec directory*, which contains `spec.yaml`, the spec's files and a `parts` directory;
//! - a haproxy.cfg, given as one or more files or as a directory of `.cfg` files.
//!
//! The files of a haproxy.cfg are joined and stored in the `haproxy_cfg` field of a generated spec. Line numbers in
//! diagnostics are mapped back to the original files.

pub(crate) mod directory;
mod encoding;
mod input;
mod part_file;
mod referenced_files;

use std::collections::HashMap;
use std::path::{Path, PathBuf};

use hafleet_api::failure::diagnostics;
use hafleet_api::v1;
use hafleet_haproxy::elb;
use hafleet_haproxy::text::is_section_keyword;
use hafleet_model::Spec;
use hafleet_model::spec::{
    self, Diagnostic, Diagnostics, LoadedSpec, MAX_SPEC_BYTES, NetworkList, PartSelection,
};
use tonic::{Code, Status};

pub(crate) use input::InputArgs;
pub(crate) use part_file::PartFile;
pub(crate) use referenced_files::read as read_content;

use crate::client::Client;
use crate::failure::Failure;

/// The spec field that holds a complete haproxy.cfg.
const HAPROXY_CFG_FIELD: &str = "haproxy_cfg";

/// The maximum number of characters of a source line that an error quotes.
const MAX_EXCERPT_CHARS: usize = 120;

/// A spec and the files that it was read from. Not to be confused with [`spec::SpecFile`], which is an entry in a
/// spec's `files` section.
#[derive(Debug, Default)]
pub(crate) struct SpecFile {
    /// The spec text to send to the fleet.
    pub(crate) text: String,
    /// The display name of the first file.
    pub(crate) name: String,
    /// The base directory for the relative `from` paths in the spec's `files` section.
    directory: PathBuf,
    /// The files of a haproxy.cfg. Empty for a YAML or JSON spec.
    cfg_files: Vec<SourceFile>,
    /// Whether the user named the spec's directory instead of its file.
    is_directory: bool,
    /// The part files that have been read. Reading a part does not by itself include it; see `with_parts`.
    pub(crate) parts: part_file::PartFiles,
    /// Whether `parts` are *included*. Only included parts are merged into the spec and sent with it. They replace all
    /// of the fleet's parts.
    pub(crate) with_parts: bool,
    /// Set if the input is `parts` instead of a spec. `text` is then empty.
    pub(crate) selection: Option<PartSelection>,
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
        if let [path] = paths
            && let Some(spec_path) = directory::find_spec(path)?
            && let source = SourceFile::read(&spec_path)?
            && !spec::is_part(&source.text)
        {
            let mut file = Self::from_spec(&spec_path, source);
            file.is_directory = true;
            return Ok(file);
        }
        let mut sources = Vec::new();
        for argument in paths {
            for path in expand_path(argument)? {
                sources.push((path.clone(), SourceFile::read(&path)?));
            }
        }
        let is_spec = |(path, source): &(PathBuf, SourceFile)| !is_haproxy_cfg(path, &source.text);
        let Some(spec_index) = sources.iter().position(is_spec) else {
            let cfg_files = sources.into_iter().map(|(_, source)| source);
            return Ok(Self::from_cfg_files(cfg_files.collect()));
        };
        let is_single_file = matches!(paths, [path] if !path.is_dir());
        if sources
            .iter()
            .any(|(_, source)| spec::is_part(&source.text))
        {
            let parts = part_file::parse_all(sources.into_iter().map(|(_, source)| Ok(source)))?;
            return Self::from_parts(paths, parts, is_single_file);
        }
        let (path, source) = sources.remove(spec_index);
        match paths {
            _ if is_single_file => Ok(Self::from_spec(&path, source)),
            [directory] if directory::cfg_files(directory)?.is_empty() => {
                Err(unusable_directory(directory))
            }
            _ => Err(Failure::invalid(format_args!(
                "{} is not a haproxy.cfg; only haproxy.cfg files or parts can be combined, and a spec must be a single file",
                source.name
            ))),
        }
    }

    fn from_parts(
        paths: &[PathBuf],
        parts: part_file::PartFiles,
        is_single_file: bool,
    ) -> Result<Self, Failure> {
        let (name, selection) = match parts.first_key_value() {
            Some((id, file)) if is_single_file => {
                (file.name.clone(), PartSelection::Part(id.clone()))
            }
            _ => {
                let names: Vec<_> = paths
                    .iter()
                    .map(|path| path.display().to_string())
                    .collect();
                (
                    names.join(" "),
                    PartSelection::Team(part_file::only_team(&parts)?),
                )
            }
        };
        Ok(Self {
            name,
            parts,
            selection: Some(selection),
            ..Self::default()
        })
    }

    /// Like [`Self::read`], but includes the parts if `with_parts` is set. `paths` must then be a spec directory.
    fn read_with(paths: &[PathBuf], with_parts: bool) -> Result<Self, Failure> {
        let mut file = Self::read(paths)?;
        if with_parts && !file.is_directory {
            return Err(Failure::invalid(format_args!(
                "{}: --with-parts needs a directory with spec.yaml and parts/, as `hafleet spec get --into` writes it",
                file.name
            )));
        }
        if with_parts {
            file.include_parts()?;
        }
        Ok(file)
    }

    /// Like [`Self::read`], but always includes the parts of a spec directory. Intended for read-only commands.
    pub(crate) fn read_complete(paths: &[PathBuf]) -> Result<Self, Failure> {
        let mut file = Self::read(paths)?;
        if file.has_parts_directory() {
            file.include_parts()?;
        }
        Ok(file)
    }

    fn from_spec(path: &Path, SourceFile { name, text }: SourceFile) -> Self {
        Self {
            text,
            name,
            directory: path.parent().unwrap_or(Path::new("")).to_owned(),
            ..Self::default()
        }
    }

    /// Wraps a spec that is not from a file. `name` identifies it in errors.
    pub(crate) fn from_text(name: String, text: String) -> Self {
        Self::from_spec(Path::new(""), SourceFile { name, text })
    }

    fn from_cfg_files(cfg_files: Vec<SourceFile>) -> Self {
        let name = cfg_files.first().map(|first| first.name.clone());
        let mut file = Self {
            name: name.unwrap_or_default(),
            cfg_files,
            ..Self::default()
        };
        // `inherit_fleet_settings` later replaces the default settings with the fleet's.
        file.wrap_in_spec(&Spec::default());
        file
    }

    pub(crate) fn has_parts_directory(&self) -> bool {
        self.is_directory && directory::exists(&directory::parts_path(&self.directory))
    }

    /// Reads the part files of a spec directory into `parts`. Does not set `with_parts`.
    pub(crate) fn read_parts(&mut self) -> Result<(), Failure> {
        self.parts = part_file::read_all(&self.directory)?;
        Ok(())
    }

    fn include_parts(&mut self) -> Result<(), Failure> {
        self.with_parts = true;
        self.read_parts()
    }

    /// Warns that included parts will be ignored. Call this before an RPC that cannot carry parts.
    pub(crate) fn warn_if_parts_are_ignored(&self) {
        if self.with_parts {
            crate::print::note(
                "the fleet uses its own parts, not the directory's; omit --endpoint to use the files (warning)",
            );
        }
    }

    /// Returns the text of each included or selected part, keyed by part name.
    pub(crate) fn part_texts(&self) -> HashMap<String, String> {
        if !self.with_parts && self.selection.is_none() {
            return HashMap::new();
        }
        let parts = self.parts.iter();
        let texts = parts.map(|(id, part)| (id.to_string(), part.loaded.text().to_string()));
        texts.collect()
    }

    pub(crate) fn is_haproxy_cfg(&self) -> bool {
        !self.cfg_files.is_empty()
    }

    /// Joins the haproxy.cfg files, wraps them in a spec, and stores that spec in `self.text`. Settings that a
    /// haproxy.cfg cannot express are copied from the spec `current`.
    fn wrap_in_spec(&mut self, current: &Spec) {
        let mut joined = String::new();
        for file in &self.cfg_files {
            joined.push_str(&file.text);
            if !file.text.is_empty() && !file.text.ends_with('\n') {
                joined.push('\n');
            }
        }
        self.text = spec::wrap_haproxy_cfg(&joined, current);
    }

    /// Completes a haproxy.cfg with settings from the fleet's spec: DNS records, ACME certificates, the rollout policy
    /// and others that a haproxy.cfg cannot express.
    ///
    /// Returns the revision of the fleet's spec. The caller must make its write conditional on that revision, so that
    /// it cannot overwrite newer settings. Returns `None` if the input is not a haproxy.cfg or the fleet has no spec.
    pub(crate) async fn inherit_fleet_settings(
        &mut self,
        client: &mut Client,
    ) -> Result<Option<String>, Failure> {
        if !self.is_haproxy_cfg() {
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

    /// Parses and validates the spec, and merges the included parts. Errors include their file and line.
    pub(crate) fn load(&self) -> Result<LoadedSpec, Failure> {
        if self.selection.is_some() {
            return Err(Failure::invalid(format_args!(
                "{} is a part, but this command needs a whole spec; preview the part with `hafleet plan`",
                self.name
            )));
        }
        let mut parts = Vec::new();
        if self.with_parts {
            parts.extend(self.parts.values().map(|part| part.loaded.clone()));
        }
        let loaded = spec::load(&self.text).and_then(|loaded| loaded.with_parts(parts));
        let validated = loaded.and_then(|loaded| elb::check_conflicts(&loaded).map(|()| loaded));
        validated.map_err(|diagnostics| self.failure(&diagnostics))
    }

    /// Returns the local content of the entries in the spec's `files` section, keyed by entry name.
    pub(crate) fn read_referenced_files(
        &self,
        loaded: &LoadedSpec,
    ) -> Result<HashMap<String, String>, Failure> {
        referenced_files::read_all(&self.directory, loaded)
    }

    /// Inlines the referenced files into `loaded`, and converts allow and deny lists to HAProxy's format. Only commands
    /// that work without a fleet need this, because an agent normally does both.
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
            // `convert` returns `None` if HAProxy can already read the list.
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

    /// Converts the error from an RPC that sent this spec, and adds file names to the error's diagnostics.
    pub(crate) fn rpc_failure(&self, status: &Status) -> Failure {
        if let Some(failure) = Failure::for_renamed_field(status) {
            return failure;
        }
        let diagnostics = diagnostics(status);
        if status.code() == Code::InvalidArgument && !diagnostics.is_empty() {
            return self.failure(&Diagnostics(diagnostics));
        }
        Failure::from(status)
    }

    pub(crate) fn format_diagnostic(&self, diagnostic: &Diagnostic) -> String {
        if let Some(id) = &diagnostic.part {
            let name = self.parts.get(id).map(|file| file.name.clone());
            return Diagnostics::from(diagnostic.clone()).with_files(|_| name.clone());
        }
        if !self.is_haproxy_cfg() {
            let message = Diagnostics::from(diagnostic.clone()).with_file(&self.name);
            return message + &excerpt(&self.text, diagnostic);
        }
        match self.locate_in_haproxy_cfg(diagnostic) {
            Some((name, line, message)) => format!("{name}:{line}: {message}"),
            None => format!(
                "{}: {}",
                self.name,
                self.with_source_locations(&diagnostic.message)
            ),
        }
    }

    /// Maps a diagnostic about a haproxy.cfg to `(file name, line in that file, message)`. The diagnostic's message
    /// must start with "line N: ", where N is a line of the joined files. That prefix is removed.
    pub(crate) fn locate_in_haproxy_cfg<'a>(
        &'a self,
        diagnostic: &'a Diagnostic,
    ) -> Option<(&'a str, usize, &'a str)> {
        if diagnostic.path != HAPROXY_CFG_FIELD {
            return None;
        }
        let (joined_line, message) = diagnostic.message.strip_prefix("line ")?.split_once(": ")?;
        let (name, line) = self.source_location(joined_line.parse().ok()?)?;
        Some((name, line, message))
    }

    /// Replaces each "line N of haproxy_cfg (…)" in a routing test's error with the original file's name and line.
    fn with_source_locations(&self, message: &str) -> String {
        let mut translated = String::new();
        let mut rest = message;
        while let Some((prefix, remainder)) = self.translate_first_location(rest) {
            translated.push_str(&prefix);
            rest = remainder;
        }
        translated + rest
    }

    /// Rewrites the first "line N of haproxy_cfg (…)" in `message` as `FILE:LINE`. Returns the rewritten text up to and
    /// including that location, and the rest of the message.
    fn translate_first_location<'a>(&self, message: &'a str) -> Option<(String, &'a str)> {
        let (before, after) = message.split_once(&format!(" of {HAPROXY_CFG_FIELD} ("))?;
        let (before, joined_line) = before.rsplit_once("line ")?;
        let (name, line) = self.source_location(joined_line.parse().ok()?)?;
        let (_, remainder) = after.split_once(')')?;
        Some((format!("{before}{name}:{line}"), remainder))
    }

    /// Maps a line of the joined haproxy.cfg to a file name and a line in that file. Line numbers start at 1.
    fn source_location(&self, line: usize) -> Option<(&str, usize)> {
        let mut preceding_lines = 0;
        for file in &self.cfg_files {
            let lines = file.text.lines().count();
            if line <= preceding_lines + lines {
                return Some((&file.name, line.checked_sub(preceding_lines)?));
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
        let bytes = crate::input::read_bytes(path, 2 * MAX_SPEC_BYTES)?;
        // `{name}{error}` needs no separator, because the error's message starts with a colon.
        let text = encoding::decode(bytes)
            .map_err(|error| Failure::invalid(format_args!("{name}{error}")))?;
        Ok(Self { name, text })
    }
}

/// Inlines file `contents` into `spec`. The contents come from [`SpecFile::read_referenced_files`].
pub(crate) fn with_file_contents(mut spec: Spec, contents: &HashMap<String, String>) -> Spec {
    for (name, content) in contents {
        let file = spec::SpecFile::Text(content.as_str().into());
        spec.files.insert(name.clone(), file);
    }
    spec
}

/// Expands a directory to the files that `haproxy -f` would load from it. Without any, expands it to its part files.
fn expand_path(path: &Path) -> Result<Vec<PathBuf>, Failure> {
    if !path.is_dir() {
        return Ok(vec![path.to_owned()]);
    }
    let mut files = directory::cfg_files(path)?;
    if files.is_empty() {
        files = directory::part_paths_below(path)?;
    }
    // An empty directory is more likely an incomplete checkout than a request to prune all parts.
    match files.is_empty() {
        true => Err(unusable_directory(path)),
        false => Ok(files),
    }
}

fn unusable_directory(path: &Path) -> Failure {
    Failure::invalid(format_args!(
        "{}: the directory has no .cfg files and no spec.yaml or parts; specify the YAML or JSON file of a spec or part",
        path.display()
    ))
}

/// Quotes the line of a syntax error in `text`. Also quotes the previous line, which often holds the cause.
fn excerpt(text: &str, diagnostic: &Diagnostic) -> String {
    // Only a syntax error has a position but no field path.
    let is_syntax_error = diagnostic.path.is_empty() && diagnostic.column.is_some();
    let line = match diagnostic.line {
        Some(line) if is_syntax_error => usize::try_from(line).unwrap_or(usize::MAX),
        _ => return String::new(),
    };
    let numbered = text.lines().zip(1_usize..);
    let context = numbered.filter(|(_, number)| (line.saturating_sub(1)..=line).contains(number));
    let quoted = context.map(|(text, number)| {
        let text: String = text.chars().take(MAX_EXCERPT_CHARS).collect();
        format!("\n{number:>6}  {text}")
    });
    quoted.collect()
}

fn first_word(text: &str) -> Option<&str> {
    let mut lines = text.lines().map(str::trim);
    let first = lines.find(|line| !line.is_empty() && !line.starts_with('#'))?;
    first.split_whitespace().next()
}

fn starts_with_section(text: &str) -> bool {
    first_word(text).is_some_and(is_section_keyword)
}

/// Returns whether `text` is a haproxy.cfg: it starts with a section keyword, or it is from a `.cfg` file and does not
/// start like YAML or JSON.
fn is_haproxy_cfg(path: &Path, text: &str) -> bool {
    let Some(word) = first_word(text) else {
        return false;
    };
    let is_mapping = word.ends_with(':') || word.starts_with('{') || word == "---";
    is_section_keyword(word)
        || (path.extension().is_some_and(|extension| extension == "cfg") && !is_mapping)
}

#[cfg(test)]
#[path = "tests.rs"]
mod tests;
