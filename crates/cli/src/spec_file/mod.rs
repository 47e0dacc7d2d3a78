//! What people give as a spec: YAML or JSON, or a haproxy.cfg as it is, in one file, several, or a directory.
//!
//! Of a haproxy.cfg a spec is made that is nothing else, and what is wrong with it is told at its own file and line.

mod beside;
mod text;

use std::collections::HashMap;
use std::fs;
use std::path::{Path, PathBuf};

use hafleet_api::failure::findings;
use hafleet_api::v1;
use hafleet_haproxy::elb;
use hafleet_haproxy::text::begins_section;
use hafleet_model::Spec;
use hafleet_model::spec::{self, Finding, Findings, LoadedSpec, MAX_SPEC_BYTES, NetworkList};
use tonic::{Code, Status};

pub(crate) use beside::read as read_content;

use crate::client::Client;
use crate::failure::Failure;

/// Where in a spec a whole haproxy.cfg stands.
const WHOLE: &str = "haproxy_cfg";

/// The most characters that are shown of a line.
const MOST_SHOWN: usize = 120;

/// A spec, and where it came from.
#[derive(Debug)]
pub(crate) struct SpecFile {
    /// For the fleet.
    pub(crate) text: String,
    /// What the first file is called.
    pub(crate) name: String,
    /// Where that is.
    directory: PathBuf,
    /// The files of a haproxy.cfg; none for a spec.
    parts: Vec<Part>,
}

/// One file of a haproxy.cfg.
#[derive(Debug)]
struct Part {
    name: String,
    text: String,
}

impl SpecFile {
    /// Reads what `paths` name: files, a directory, or standard input for `-`.
    ///
    /// # Errors
    /// When a file cannot be read, is no text, or is a spec beside others.
    pub(crate) fn read(paths: &[PathBuf]) -> Result<Self, Failure> {
        let mut parts = Vec::new();
        for path in paths.iter().map(|path| files(path)) {
            for path in path? {
                parts.push((path.clone(), Part::read(&path)?));
            }
        }
        let is_spec = |(path, part): &(PathBuf, Part)| !is_haproxy_cfg(path, &part.text);
        let mut specs = parts.iter().filter(|part| is_spec(part));
        match (specs.next(), parts.len()) {
            (Some((path, spec)), 1) => Ok(Self {
                text: spec.text.clone(),
                name: spec.name.clone(),
                directory: path.parent().unwrap_or(Path::new("")).to_owned(),
                parts: Vec::new(),
            }),
            (Some((_, spec)), _) => Err(Failure::invalid(format_args!(
                "{} does not begin as a haproxy.cfg does, and only such files can be given together; a spec is one file",
                spec.name
            ))),
            (None, _) => Ok(Self::of_parts(
                parts.into_iter().map(|(_, part)| part).collect(),
            )),
        }
    }

    fn of_parts(parts: Vec<Part>) -> Self {
        let mut file = Self {
            text: String::new(),
            name: parts
                .first()
                .map(|part| part.name.clone())
                .unwrap_or_default(),
            directory: PathBuf::new(),
            parts,
        };
        file.wrap(&Spec::default());
        file
    }

    /// Makes the spec of a haproxy.cfg, with what says nothing of HAProxy as in `before`.
    fn wrap(&mut self, before: &Spec) {
        let mut whole = String::new();
        for part in &self.parts {
            whole.push_str(&part.text);
            // The last line of a file may have no end.
            if !part.text.is_empty() && !part.text.ends_with('\n') {
                whole.push('\n');
            }
        }
        self.text = spec::of_haproxy_cfg(&whole, before);
    }

    /// The names in DNS, the certificates that the fleet orders and the waves stay when a haproxy.cfg takes the place of the fleet's
    /// spec, since it can say nothing of
    /// them. Gives the revision from which they were taken, which has to be the newest still when this one is written.
    ///
    /// # Errors
    /// When the fleet's spec cannot be had.
    pub(crate) async fn keep_names(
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
        let loaded = spec::load(&current.spec).map_err(|findings| {
            Failure::invalid(format_args!(
                "the names in DNS of the fleet's spec {revision} are to stay, and this command cannot read it: {findings}"
            ))
        })?;
        self.wrap(&loaded.spec);
        Ok(Some(revision))
    }

    /// Reads it as a spec.
    ///
    /// # Errors
    /// What is wrong with it, at its place.
    pub(crate) fn load(&self) -> Result<LoadedSpec, Failure> {
        let loaded = spec::load(&self.text);
        let examined = loaded.and_then(|loaded| elb::examine(&loaded).map(|()| loaded));
        examined.map_err(|findings| self.failure(&findings))
    }

    /// The contents of the files that it names by `from` and that are at hand, by the names of their entries. `loaded` is what it
    /// says.
    ///
    /// # Errors
    /// When one cannot be read, or may not be a file of a spec.
    pub(crate) fn contents(&self, loaded: &LoadedSpec) -> Result<HashMap<String, String>, Failure> {
        beside::contents(&self.directory, loaded)
    }

    /// Puts these contents into `loaded` and converts its address lists, as an agent would, for use without a fleet.
    ///
    /// # Errors
    /// As [`SpecFile::contents`].
    pub(crate) fn fill(&self, loaded: &mut LoadedSpec) -> Result<(), Failure> {
        for (name, content) in self.contents(loaded)? {
            let content = spec::SpecFile::Text(content.into());
            loaded.spec.files.insert(name, content);
        }
        let mut converted = Vec::new();
        for name in loaded.spec.address_lists() {
            let Some(text) = loaded.spec.files.get(name).and_then(spec::SpecFile::text) else {
                continue;
            };
            let list = NetworkList::convert(text).map_err(|problems| {
                let finding = Finding::new(format!("files.{name}"), problems);
                self.failure(&loaded.locate(finding).into())
            })?;
            converted.extend(list.map(|list| (name.to_owned(), spec::SpecFile::Text(list.into()))));
        }
        loaded.spec.files.extend(converted);
        Ok(())
    }

    /// Faults, each with the file and the line where it stands.
    pub(crate) fn failure(&self, findings: &Findings) -> Failure {
        let lines: Vec<_> = findings
            .0
            .iter()
            .map(|finding| self.told(finding))
            .collect();
        Failure::invalid(lines.join("\n"))
    }

    /// A refused call that carried the spec.
    pub(crate) fn refused(&self, status: &Status) -> Failure {
        let found = findings(status);
        if status.code() == Code::InvalidArgument && !found.is_empty() {
            return self.failure(&Findings(found));
        }
        Failure::from(status)
    }

    /// A finding with the file and the line where it stands.
    pub(crate) fn told(&self, finding: &Finding) -> String {
        if self.parts.is_empty() {
            let told = Findings::from(finding.clone()).with_file(&self.name);
            return format!("{told}{}", self.lines_at(finding));
        }
        let placed = (finding.path == WHOLE)
            .then(|| finding.message.strip_prefix("line ")?.split_once(": "))
            .flatten()
            .and_then(|(line, words)| Some((self.place(line.parse().ok()?)?, words)));
        match placed {
            Some(((name, line), words)) => format!("{name}:{line}: {words}"),
            None => format!("{}: {}", self.name, finding.message),
        }
    }

    /// The line at which the notation has a fault, and the one before it, where the reason may be.
    fn lines_at(&self, finding: &Finding) -> String {
        let (true, Some(line), Some(_)) = (finding.path.is_empty(), finding.line, finding.column)
        else {
            return String::new();
        };
        let line = usize::try_from(line).unwrap_or(usize::MAX);
        let numbered = self.text.lines().zip(1_usize..);
        let near = numbered.filter(|(_, number)| (line.saturating_sub(1)..=line).contains(number));
        let shown = near.map(|(text, number)| {
            let text: String = text.chars().take(MOST_SHOWN).collect();
            format!("\n{number:>6}  {text}")
        });
        shown.collect()
    }

    /// The file and the line in it of a line of the whole, both from 1.
    fn place(&self, line: usize) -> Option<(&str, usize)> {
        let mut before = 0;
        for part in &self.parts {
            let lines = part.text.lines().count();
            if line <= before + lines {
                return Some((&part.name, line.checked_sub(before)?));
            }
            before += lines;
        }
        None
    }
}

impl Part {
    fn read(path: &Path) -> Result<Self, Failure> {
        let name = match path == Path::new("-") {
            true => "standard input".to_owned(),
            false => path.display().to_string(),
        };
        // A text in UTF-16 has twice the bytes.
        let bytes = super::commands::read_bytes(path, 2 * MAX_SPEC_BYTES)?;
        let text = text::decoded(bytes)
            .map_err(|fault| Failure::invalid(format_args!("{name}{fault}")))?;
        Ok(Self { name, text })
    }
}

/// The files that `path` stands for: itself, or those of a directory that HAProxy would read there (Management Guide,
/// section 3, `-f`).
fn files(path: &Path) -> Result<Vec<PathBuf>, Failure> {
    if !path.is_dir() {
        return Ok(vec![path.to_owned()]);
    }
    let shown = path.display();
    let entries = fs::read_dir(path).and_then(Iterator::collect::<Result<Vec<_>, _>>);
    let entries = entries.map_err(|error| Failure::invalid(format_args!("{shown}: {error}")))?;
    let is_read = |path: &PathBuf| {
        let name = path.file_name().unwrap_or_default().to_string_lossy();
        name.ends_with(".cfg") && !name.starts_with('.') && path.is_file()
    };
    let mut files: Vec<_> = entries
        .iter()
        .map(fs::DirEntry::path)
        .filter(is_read)
        .collect();
    files.sort();
    if files.is_empty() {
        return Err(Failure::invalid(format_args!(
            "{shown}: no file in this directory ends in .cfg; name the file"
        )));
    }
    Ok(files)
}

/// Whether `text` is HAProxy's own: it begins with one of its sections, or is called so and does not begin as a mapping.
fn is_haproxy_cfg(path: &Path, text: &str) -> bool {
    let mut lines = text.lines().map(str::trim);
    let first = lines.find(|line| !line.is_empty() && !line.starts_with('#'));
    let Some(word) = first.and_then(|line| line.split_whitespace().next()) else {
        return false;
    };
    let is_mapping = word.ends_with(':') || word.starts_with('{') || word == "---";
    begins_section(word) || (path.extension().is_some_and(|end| end == "cfg") && !is_mapping)
}

#[cfg(test)]
#[path = "tests.rs"]
mod tests;
