//! Detects changes to *external files*: certificates, maps, lists, error pages and Lua scripts that users manage on the
//! node and that the configuration refers to. HAProxy reads these files only at startup. A later change takes effect
//! only if the agent reloads HAProxy or sends the new content through the Runtime API.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use serde::{Deserialize, Serialize};

use crate::files::FileFingerprint;
use crate::render::RenderedConfig;
use crate::text::{FileKind, named_files};

/// How old a change must be before it is reported. A newer change may be incomplete: for example, the certificate may
/// be written already, but not yet its key.
const MIN_FILE_AGE: Duration = Duration::from_secs(2);

/// The external files that a process has loaded, with their fingerprints at that time.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub(crate) struct ExternalFiles(BTreeMap<PathBuf, FileFingerprint>);

impl ExternalFiles {
    /// Fingerprints the files that a process would load for `rendered`. Excludes the files below `managed_dir`, because
    /// hafleet writes them itself and never modifies them.
    pub(crate) fn scan(rendered: &RenderedConfig, managed_dir: &Path) -> Self {
        let mut collector = FileCollector::new(rendered.body());
        for file in named_files(rendered.body()) {
            collector.add(file.kind, file.name);
        }
        for list in rendered.crt_list_texts() {
            collector.add_crt_list(list);
        }
        collector
            .fingerprints
            .retain(|path, _| !path.starts_with(managed_dir));
        Self(collector.fingerprints)
    }

    /// Returns the files that have changed since they were loaded. A deleted file does not count as changed.
    ///
    /// Returns no files at all until the most recent change is [`MIN_FILE_AGE`] old.
    pub(crate) fn changed(&self) -> Self {
        let now = SystemTime::now();
        let mut changed = BTreeMap::new();
        for (path, loaded) in &self.0 {
            let Ok(metadata) = fs::metadata(path) else {
                continue;
            };
            let fingerprint = FileFingerprint::from_metadata(&metadata);
            if fingerprint == *loaded {
                continue;
            }
            if is_too_recent(&metadata, now) {
                return Self::default();
            }
            changed.insert(path.clone(), fingerprint);
        }
        Self(changed)
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(crate) fn paths(&self) -> impl Iterator<Item = String> {
        self.0.keys().map(|path| path.display().to_string())
    }

    /// Records that the content of the file `name` was sent through the Runtime API, by updating its fingerprint.
    ///
    /// A file that was modified within [`MIN_FILE_AGE`] may be incomplete. Such a file keeps its old fingerprint, so
    /// that [`Self::changed`] reports it again later.
    pub(crate) fn mark_reloaded(&mut self, name: &str) {
        let path = Path::new(name);
        let Some(fingerprint) = self.0.get_mut(path) else {
            return;
        };
        let Ok(metadata) = fs::metadata(path) else {
            return;
        };
        if !is_too_recent(&metadata, SystemTime::now()) {
            *fingerprint = FileFingerprint::from_metadata(&metadata);
        }
    }

    pub(crate) fn summary(&self) -> String {
        const MAX_SHOWN: usize = 3;
        hafleet_kit::abridged(self.0.keys().map(|path| path.display()), MAX_SHOWN)
    }
}

/// Returns whether a file was modified within [`MIN_FILE_AGE`]. A modification time in the future is not too recent.
fn is_too_recent(metadata: &fs::Metadata, now: SystemTime) -> bool {
    let age = metadata
        .modified()
        .map(|modified| now.duration_since(modified));
    matches!(age, Ok(Ok(age)) if age < MIN_FILE_AGE)
}

struct FileCollector {
    /// The base directory of relative certificate paths.
    crt_base: Option<PathBuf>,
    /// The base directory of relative CA file paths.
    ca_base: Option<PathBuf>,
    fingerprints: BTreeMap<PathBuf, FileFingerprint>,
}

impl FileCollector {
    fn new(text: &str) -> Self {
        let first_argument_of = |keyword: &str| {
            let mut lines = text.lines().map(str::split_whitespace);
            lines.find_map(|mut words| {
                if words.next() != Some(keyword) {
                    return None;
                }
                words.next().map(PathBuf::from)
            })
        };
        Self {
            crt_base: first_argument_of("crt-base"),
            ca_base: first_argument_of("ca-base"),
            fingerprints: BTreeMap::new(),
        }
    }

    /// Fingerprints the file `name`, if it exists. For a `crt-list`, or a directory of certificates or CAs, also
    /// fingerprints each entry.
    fn add(&mut self, kind: FileKind, name: &str) {
        let base = match kind {
            FileKind::Certificate | FileKind::CertificateList => self.crt_base.as_ref(),
            FileKind::Authority => self.ca_base.as_ref(),
            _ => None,
        };
        // `join` leaves an absolute path unchanged.
        let path = base.map_or_else(|| PathBuf::from(name), |base| base.join(name));
        // The process's working directory is unknown, so paths that are still relative are not tracked.
        if !path.is_absolute() {
            return;
        }
        let Ok(metadata) = fs::metadata(&path) else {
            return;
        };
        if metadata.is_dir() {
            if !matches!(kind, FileKind::Certificate | FileKind::Authority) {
                return;
            }
            let entries = fs::read_dir(&path).into_iter().flatten().flatten();
            for entry in entries {
                // `FileKind::Other` prevents recursion into subdirectories.
                self.add(FileKind::Other, &entry.path().to_string_lossy());
            }
        } else if !metadata.is_file() {
            return;
        }
        let is_new = self
            .fingerprints
            .insert(path.clone(), FileFingerprint::from_metadata(&metadata))
            .is_none();
        if kind == FileKind::CertificateList
            && is_new
            && let Ok(text) = fs::read_to_string(&path)
        {
            self.add_crt_list(&text);
        }
    }

    fn add_crt_list(&mut self, text: &str) {
        let files = text.lines().filter_map(|line| {
            let file = line.split_whitespace().next()?;
            (!file.starts_with('#')).then_some(file)
        });
        for file in files {
            self.add(FileKind::Certificate, file);
        }
    }
}

#[cfg(test)]
mod tests {
    use hafleet_model::spec::load;

    use super::*;
    use crate::fixture::node;
    use crate::render::render;
    use crate::sandbox::Sandbox;

    /// Writes `text` to `path`, and backdates the modification time.
    fn write(path: &Path, text: &str, seconds_ago: u64) {
        fs::write(path, text).unwrap();
        let modified = SystemTime::now() - Duration::from_secs(seconds_ago);
        let file = fs::File::options().write(true).open(path).unwrap();
        file.set_modified(modified).unwrap();
    }

    #[test]
    fn route_path_is_not_mistaken_for_a_file() {
        let dir = tempfile::tempdir().unwrap();
        let spec = format!(
            "version: 1\nbackends: [{{name: app}}]\n\
             frontends: [{{name: web, binds: [{{port: 80}}], routes: [{{path_prefix: '{}/', backend: app}}]}}]",
            dir.path().display()
        );
        let rendered = render(&load(&spec).unwrap().spec, &node(), &Sandbox::none()).unwrap();
        let files = ExternalFiles::scan(&rendered, Path::new("/managed"));
        assert_eq!(files, ExternalFiles::default());
    }

    #[test]
    fn detects_changes_to_all_referenced_files() {
        let dir = tempfile::tempdir().unwrap();
        let managed_dir = dir.path().join("managed");
        let path_of = |name: &str| dir.path().join(name);
        fs::create_dir(&managed_dir).unwrap();
        fs::create_dir(path_of("certs")).unwrap();
        let names = [
            "a.pem",
            "b.pem",
            "ca.pem",
            "e.http",
            "x.map",
            "pid",
            "certs/c.pem",
        ];
        for name in names.into_iter().chain(["managed/fleet.pem", "unused"]) {
            write(&path_of(name), "1", 60);
        }
        write(&path_of("list"), "b.pem [alpn h2] example.com\n", 60);
        let dir = dir.path().display();
        let text = format!(
            "global\n crt-base {dir}\n ca-base {dir}\n pidfile {dir}/pid\nlisten l\n bind :1 ssl crt a.pem crt {dir}/certs \
             crt-list list ca-file ca.pem\n bind :2 ssl crt {dir}/managed/fleet.pem\n errorfile 503 \"{dir}/e.http\"\n \
             # errorfile 500 {dir}/unused\n use_backend %[path,map({dir}/x.map,none)]\n"
        );
        let scan = || ExternalFiles::scan(&RenderedConfig::from_text(&text, ""), &managed_dir);
        // HAProxy never reads `pid`. `managed/fleet.pem` belongs to hafleet. Only a comment refers to `unused`.
        let ignored = ["pid", "managed/fleet.pem", "unused"];
        for name in names
            .into_iter()
            .chain(["list", "managed/fleet.pem", "unused"])
        {
            let loaded = scan();
            assert!(loaded.changed().is_empty());
            write(&path_of(name), "2", 0);
            assert!(
                loaded.changed().is_empty(),
                "{name} was modified too recently"
            );
            write(&path_of(name), "2", 30);
            let path = path_of(name).display().to_string();
            let expected = if ignored.contains(&name) { "" } else { &path };
            assert_eq!(loaded.changed().summary(), expected);
        }
        let loaded = scan();
        fs::remove_file(path_of("a.pem")).unwrap();
        assert!(
            loaded.changed().is_empty(),
            "a deleted file is not a change"
        );
    }
}
