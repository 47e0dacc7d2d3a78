//! Files on this node that a configuration names and people change: certificates, maps, lists, error pages, Lua. HAProxy reads
//! them only when it starts.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use serde::{Deserialize, Serialize};

use crate::files::Stamp;
use crate::render::Rendered;
use crate::text::{FileKind, named_files};

/// A file that was changed so recently may still be being written, or another that belongs to it.
const SETTLED: Duration = Duration::from_secs(2);

/// The files that a process has read, as they were then.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub(crate) struct FilesRead(BTreeMap<PathBuf, Stamp>);

impl FilesRead {
    /// What a process reads that starts now with `rendered`, but for what is below `own`: hafleet's files are never changed.
    pub(crate) fn now(rendered: &Rendered, own: &Path) -> Self {
        let mut files = Finder::new(rendered.body());
        for file in named_files(rendered.body()) {
            files.add(file.kind, file.name);
        }
        for (_, text) in rendered.files_beside() {
            files.add_list(&text);
        }
        let lists = rendered.given().iter();
        for list in lists.filter(|file| file.is_certificate_list()) {
            files.add_list(list.text());
        }
        files.found.retain(|path, _| !path.starts_with(own));
        Self(files.found)
    }

    /// Those that are another by now: none while one of them was changed a moment ago. One that is gone is no other.
    pub(crate) fn changed(&self) -> Self {
        let now = SystemTime::now();
        let mut changed = BTreeMap::new();
        for (path, read) in &self.0 {
            let Ok(metadata) = fs::metadata(path) else {
                continue;
            };
            let stamp = Stamp::of(&metadata);
            if stamp == *read {
                continue;
            }
            let age = metadata.modified().map(|then| now.duration_since(then));
            if matches!(age, Ok(Ok(age)) if age < SETTLED) {
                return Self::default();
            }
            changed.insert(path.clone(), stamp);
        }
        Self(changed)
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Where they are.
    pub(crate) fn paths(&self) -> impl Iterator<Item = String> {
        self.0.keys().map(|path| path.display().to_string())
    }

    /// The same for a process that was told what the file `name` has now. One that was changed just now counts as it was.
    pub(crate) fn read_again(&mut self, name: &str) {
        let path = Path::new(name);
        let Some(stamp) = self.0.get_mut(path) else {
            return;
        };
        let Ok(metadata) = fs::metadata(path) else {
            return;
        };
        let age = metadata
            .modified()
            .map(|then| SystemTime::now().duration_since(then));
        if !matches!(age, Ok(Ok(age)) if age < SETTLED) {
            *stamp = Stamp::of(&metadata);
        }
    }

    /// Their names, for people: some of them where there are many.
    pub(crate) fn names(&self) -> String {
        const SHOWN: usize = 3;
        hafleet_kit::abridged(self.0.keys().map(|path| path.display()), SHOWN)
    }
}

/// Finds the files that a text names.
struct Finder {
    /// Where certificates without a directory are (`crt-base`), and those of authorities (`ca-base`).
    bases: [Option<PathBuf>; 2],
    found: BTreeMap<PathBuf, Stamp>,
}

impl Finder {
    fn new(text: &str) -> Self {
        let base = |keyword: &str| {
            let mut lines = text.lines().map(str::split_whitespace);
            lines.find_map(|mut words| {
                (words.next() == Some(keyword)).then(|| words.next().map(PathBuf::from))?
            })
        };
        Self {
            bases: [base("crt-base"), base("ca-base")],
            found: BTreeMap::new(),
        }
    }

    /// Adds the file `name`, with those that it lists or that are in it.
    fn add(&mut self, kind: FileKind, name: &str) {
        let [certificates, authorities] = &self.bases;
        let base = match kind {
            FileKind::Certificate | FileKind::CertificateList => certificates.as_ref(),
            FileKind::Authority => authorities.as_ref(),
            _ => None,
        };
        // An absolute path stays as it is.
        let path = base.map_or_else(|| PathBuf::from(name), |base| base.join(name));
        let metadata = path.is_absolute().then(|| fs::metadata(&path).ok());
        let Some(metadata) = metadata.flatten() else {
            return;
        };
        if metadata.is_dir() {
            if !matches!(kind, FileKind::Certificate | FileKind::Authority) {
                return;
            }
            let entries = fs::read_dir(&path).into_iter().flatten().flatten();
            for entry in entries {
                self.add(FileKind::Other, &entry.path().to_string_lossy());
            }
        } else if !metadata.is_file() {
            return;
        }
        let before = self.found.insert(path.clone(), Stamp::of(&metadata));
        if kind == FileKind::CertificateList
            && before.is_none()
            && let Ok(text) = fs::read_to_string(&path)
        {
            self.add_list(&text);
        }
    }

    /// Adds the certificates of a `crt-list`.
    fn add_list(&mut self, text: &str) {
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
    use super::*;

    fn write(path: &Path, text: &str, seconds_ago: u64) {
        fs::write(path, text).unwrap();
        let then = SystemTime::now() - Duration::from_secs(seconds_ago);
        let file = fs::File::options().write(true).open(path).unwrap();
        file.set_modified(then).unwrap();
    }

    #[test]
    fn a_file_that_is_named_in_any_way_is_seen_to_change() {
        let dir = tempfile::tempdir().unwrap();
        let (own, at) = (dir.path().join("own"), |name: &str| dir.path().join(name));
        fs::create_dir(&own).unwrap();
        fs::create_dir(at("certs")).unwrap();
        let names = [
            "a.pem",
            "b.pem",
            "ca.pem",
            "e.http",
            "x.map",
            "pid",
            "certs/c.pem",
        ];
        for name in names.into_iter().chain(["own/held", "unnamed"]) {
            write(&at(name), "1", 60);
        }
        write(&at("list"), "b.pem [alpn h2] example.com\n", 60);
        let dir = dir.path().display();
        let text = format!(
            "global\n crt-base {dir}\n ca-base {dir}\n pidfile {dir}/pid\nlisten l\n bind :1 ssl crt a.pem crt {dir}/certs \
             crt-list list ca-file ca.pem\n bind :2 ssl crt {dir}/own/held\n errorfile 503 \"{dir}/e.http\"\n \
             # errorfile 500 {dir}/unnamed\n use_backend %[path,map({dir}/x.map,none)]\n"
        );
        let read = || FilesRead::now(&Rendered::from_text(&text, ""), &own);
        let of_others = ["pid", "own/held", "unnamed"];
        for name in names.into_iter().chain(["list", "own/held", "unnamed"]) {
            let read = read();
            assert!(read.changed().is_empty());
            write(&at(name), "2", 0);
            assert!(read.changed().is_empty(), "{name} was written just now");
            write(&at(name), "2", 30);
            let path = at(name).display().to_string();
            let expected = if of_others.contains(&name) { "" } else { &path };
            assert_eq!(read.changed().names(), expected);
        }
        let read = read();
        fs::remove_file(at("a.pem")).unwrap();
        assert!(read.changed().is_empty(), "one that is gone is no other");
    }
}
