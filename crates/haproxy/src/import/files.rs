//! Files that a configuration names, for a spec that takes them in.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io::{self, Read as _};
use std::os::unix::fs::{MetadataExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};

use hafleet_model::spec::SpecFile;
use rustix::fs::OFlags;

use crate::text::{FileKind, named_files, plain_words};

/// Where HAProxy looks for what a configuration names without a directory.
#[derive(Debug, Clone)]
pub struct Bases {
    /// The directory of the configuration.
    pub config: PathBuf,
    /// The directory in which HAProxy is started; that of the configuration is tried too.
    pub start: PathBuf,
}

/// Whose eyes a file may come before.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Readers {
    /// Whoever reads it has it already.
    Same,
    /// Everybody who may look at the fleet: on its node everybody may read it, too.
    Everybody,
}

/// A file that a configuration names.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FoundFile {
    /// The first line that names it, counted from 1.
    pub line: usize,
    /// As it is named there.
    pub name: String,
    /// What HAProxy takes it for.
    pub kind: FileKind,
    /// Where it is.
    pub path: PathBuf,
}

impl FoundFile {
    /// Its content.
    ///
    /// # Errors
    /// Why a spec cannot have it, such as `it is a directory`.
    pub fn read(&self, readers: Readers) -> Result<String, String> {
        if self.name.contains('$') {
            return Err("its name contains a variable".to_owned());
        }
        let mut options = File::options();
        // A pipe would be waited for.
        let flags = OFlags::NONBLOCK.bits().cast_signed();
        let file = options.read(true).custom_flags(flags).open(&self.path);
        let file = file.map_err(|error| match error.kind() {
            io::ErrorKind::NotFound => "it does not exist".to_owned(),
            _ => format!("it cannot be read: {error}"),
        })?;
        let found = file.metadata().map_err(|error| error.to_string())?;
        if !found.is_file() {
            let what = if found.is_dir() {
                "a directory"
            } else {
                "not a regular file"
            };
            return Err(format!("it is {what}"));
        }
        if readers == Readers::Everybody && found.mode() & 0o004 == 0 {
            return Err(
                "it is not world-readable (`chmod o+r`), and every viewer of the fleet could read it in the spec"
                    .to_owned(),
            );
        }
        let limit = SpecFile::MAX_BYTES;
        if found.size() > limit as u64 {
            return Err(format!(
                "it is {} bytes, and the limit is {limit}",
                found.size()
            ));
        }
        let mut content = Vec::new();
        let read = file.take(limit as u64 + 1).read_to_end(&mut content);
        read.map_err(|error| format!("it cannot be read: {error}"))?;
        let content =
            String::from_utf8(content).map_err(|_| "it is not UTF-8 text".to_owned())?;
        SpecFile::fault_of_content(&content).map_or(Ok(content), Err)
    }
}

/// The files that the configuration `text` names, each once, in its order.
pub fn found_files(text: &str, bases: &Bases) -> Vec<FoundFile> {
    let (mut base, mut authorities) = (bases.start.clone(), PathBuf::new());
    for line in text.lines() {
        match plain_words(line).as_slice() {
            ["default-path", "config", ..] => base.clone_from(&bases.config),
            ["default-path", "parent", ..] => base = bases.config.join(".."),
            ["default-path", "origin", there, ..] => base = bases.start.join(there),
            ["ca-base", there, ..] => authorities = PathBuf::from(there),
            _ => {}
        }
    }
    let mut seen = BTreeSet::new();
    let files = named_files(text).into_iter();
    let files = files.filter(|file| seen.insert(file.name));
    let files = files.map(|file| {
        let name = match file.kind {
            FileKind::Authority => authorities.join(file.name),
            _ => PathBuf::from(file.name),
        };
        let path = base.join(&name);
        let beside = bases.config.join(&name);
        FoundFile {
            line: file.line,
            name: file.name.to_owned(),
            kind: file.kind,
            path: if path.exists() { path } else { beside },
        }
    });
    files.collect()
}

/// The configuration `text` with other names for files: `names` has them by those that stand there.
pub fn renamed(text: &str, names: &BTreeMap<String, String>) -> String {
    let (mut renamed, mut end) = (String::new(), 0);
    for file in named_files(text) {
        if let Some(name) = names.get(file.name) {
            renamed.push_str(text.get(end..file.range.start).unwrap_or_default());
            renamed.push_str(name);
            end = file.range.end;
        }
    }
    renamed + text.get(end..).unwrap_or_default()
}

/// The files of a spec to be: each content under a name of its own.
#[derive(Debug, Clone, Default)]
pub struct TakenIn(pub BTreeMap<String, String>);

impl TakenIn {
    /// Takes in `content`, which `path` has; the name that it gets, which is the file's if that is free. Where another content has it,
    /// `mark` tells them apart.
    pub fn add(&mut self, path: &Path, kind: FileKind, content: &str, mark: &str) -> String {
        let file = path.file_name().unwrap_or_default().to_string_lossy();
        let is_allowed = |c: char| c.is_ascii_alphanumeric() || "._-".contains(c);
        let plain = |text: &str| text.replace(|c: char| !is_allowed(c), "-");
        let (stem, ending) = match file.rsplit_once('.') {
            Some((stem, ending)) if !stem.is_empty() && !ending.is_empty() => (stem, ending),
            _ => (&*file, ending(kind)),
        };
        let stem = plain(stem);
        let stem = stem.trim_start_matches(|c: char| !c.is_ascii_alphanumeric());
        let stem = if stem.is_empty() { "file" } else { stem };
        let (ending, mark) = (plain(ending), plain(mark));
        // With a number of three digits.
        let others = ending.len() + mark.len() + "--999.".len();
        let longest = SpecFile::MAX_NAME_BYTES.saturating_sub(others);
        let stem: String = stem.chars().take(longest).collect();
        let names = (1..).map(|number| match number {
            1 => format!("{stem}.{ending}"),
            2 => format!("{stem}-{mark}.{ending}"),
            _ => format!("{stem}-{mark}-{}.{ending}", number - 1),
        });
        let mut free = names.filter(|name| {
            let has = self.0.get(name);
            has.is_none_or(|has| has == content)
        });
        let name = free.next().unwrap_or_default();
        self.0.insert(name.clone(), content.to_owned());
        name
    }
}

/// What the names of such files end with.
fn ending(kind: FileKind) -> &'static str {
    match kind {
        FileKind::Map => "map",
        FileKind::Lua => "lua",
        FileKind::Page | FileKind::FormatPage => "http",
        FileKind::Authority => "pem",
        _ => "lst",
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::fs;

    #[test]
    fn files_are_found_where_haproxy_looks() {
        let dir = tempfile::tempdir().unwrap();
        let at = |name: &str| dir.path().join(name);
        for name in ["etc/lists", "run", "ca"] {
            fs::create_dir_all(at(name)).unwrap();
        }
        for name in ["etc/lists/a.lst", "run/a.lst", "etc/b.lst", "ca/c.pem"] {
            fs::write(at(name), name).unwrap();
        }
        let bases = Bases {
            config: at("etc"),
            start: at("run"),
        };
        let found = |head: &str, name: &str| {
            let text = format!("{head}\nacl x src -f {name} -f {name}\n");
            let found = found_files(&text, &bases);
            assert_eq!((found.len(), found[0].line), (1, 2));
            found[0].read(Readers::Same)
        };
        assert_eq!(found("", "a.lst").unwrap(), "run/a.lst");
        assert_eq!(found("", "b.lst").unwrap(), "etc/b.lst");
        let config = "default-path config";
        assert_eq!(found(config, "lists/a.lst").unwrap(), "etc/lists/a.lst");
        assert_eq!(
            found("default-path parent", "run/a.lst").unwrap(),
            "run/a.lst"
        );
        let origin = format!("default-path origin {}", at("etc/lists").display());
        assert_eq!(found(&origin, "a.lst").unwrap(), "etc/lists/a.lst");
        let text = format!("ca-base {}\nbind :1 ssl ca-file c.pem", at("ca").display());
        let authority = found_files(&text, &bases);
        assert_eq!(authority[0].read(Readers::Same).unwrap(), "ca/c.pem");
    }

    #[test]
    fn what_a_spec_cannot_have_is_told_with_the_reason() {
        use std::os::unix::fs::PermissionsExt as _;
        let dir = tempfile::tempdir().unwrap();
        let read = |name: &str, readers| {
            let (line, kind, path) = (1, FileKind::Map, dir.path().join(name));
            let name = name.to_owned();
            let file = FoundFile {
                line,
                name,
                kind,
                path,
            };
            file.read(readers).unwrap_err()
        };
        let key = "-----BEGIN PRIVATE KEY-----\n";
        for (name, content) in [
            ("key.pem", key.as_bytes()),
            ("bytes", b"\xff"),
            ("nul", b"a\0"),
        ] {
            fs::write(dir.path().join(name), content).unwrap();
        }
        let large = fs::File::create(dir.path().join("large")).unwrap();
        large.set_len(SpecFile::MAX_BYTES as u64 + 1).unwrap();
        let _socket = std::os::unix::net::UnixListener::bind(dir.path().join("socket")).unwrap();
        for (name, why) in [
            ("gone", "does not exist"),
            (".", "a directory"),
            ("socket", "cannot be read"),
            ("key.pem", "certificate put"),
            ("bytes", "UTF-8"),
            ("nul", "NUL"),
            ("large", "the limit is"),
            ("${DIR}/a", "variable"),
        ] {
            let told = read(name, Readers::Same);
            assert!(told.contains(why), "{name}: {told}");
        }
        let path = dir.path().join("secret");
        fs::write(&path, "x").unwrap();
        fs::set_permissions(&path, fs::Permissions::from_mode(0o640)).unwrap();
        assert!(read("secret", Readers::Everybody).contains("chmod"));
    }

    #[test]
    fn different_contents_never_share_a_name() {
        let mut files = TakenIn::default();
        let mut add = |path: &str, content: &str| {
            let name = files.add(Path::new(path), FileKind::List, content, "lb 2");
            assert_eq!(SpecFile::fault_of_name(&name), None);
            name
        };
        assert_eq!(add("/a/x.map", "1"), "x.map");
        assert_eq!(add("/b/x.map", "1"), "x.map");
        assert_eq!(add("/b/x.map", "2"), "x-lb-2.map");
        assert_eq!(add("/c/x.map", "3"), "x-lb-2-2.map");
        assert_eq!(add("/c/blocked", ""), "blocked.lst");
        assert_eq!(add("/c/.größe n", ""), "gr--e-n.lst");
        assert_eq!(add("/c/..", ""), "file.lst");
        add(&format!("/{}.map", "a".repeat(200)), "");
    }

    #[test]
    fn names_change_and_nothing_else() {
        let text =
            "acl a src -f '/x/a.lst' # /x/a.lst\r\nuse_backend %[path,map(/x/b.map,/x/a.lst)]\n";
        let names = [("/x/a.lst", "a.lst"), ("/x/b.map", "b.map")];
        let names = names.map(|(from, to)| (from.to_owned(), to.to_owned()));
        assert_eq!(
            renamed(text, &names.into()),
            "acl a src -f 'a.lst' # /x/a.lst\r\nuse_backend %[path,map(b.map,/x/a.lst)]\n"
        );
    }
}
