//! Files that a spec names by `from`, beside its own.

use std::collections::HashMap;
use std::path::Path;

use hafleet_kit::file::directory_of;
use hafleet_model::spec::{KeptFile, LoadedSpec, SpecFile};
use hafleet_model::{Digest, Texts};

use super::text;
use crate::commands::read_bytes;
use crate::failure::Failure;

/// The contents of the files that `loaded` names by `from`, by the names of their entries. `directory` is that of the spec. Where
/// the spec has a digest, and the file is not there, one of the entry's own name does, as `hafleet spec get --into` writes it;
/// without that it is left out, since the fleet may have it.
///
/// # Errors
/// When a file cannot be read, is none, or may not be a file of a spec.
pub(super) fn contents(
    directory: &Path,
    loaded: &LoadedSpec,
) -> Result<HashMap<String, String>, Failure> {
    let mut contents = HashMap::new();
    let mut bytes = 0;
    for (name, file) in &loaded.spec.files {
        let SpecFile::Kept(KeptFile { from, sha256 }) = file else {
            continue;
        };
        let there = from.as_ref().map(|from| (from, directory.join(from)));
        let there = there.filter(|(_, path)| sha256.is_none() || path.exists());
        let Some((from, path)) = there else {
            let saved = directory.join(name);
            let saved = saved.is_file().then(|| read(&saved).ok()).flatten();
            let is_it = |content: &String| Some(Digest::of(content.as_bytes())) == *sha256;
            contents.extend(saved.filter(is_it).map(|content| (name.clone(), content)));
            continue;
        };
        let refused =
            |problem: &str| Failure::invalid(format_args!("files.{name}: {from}: {problem}"));
        let kind = path.metadata().map_err(|error| {
            refused(&format!(
                "{error} (relative to {}, the directory of the spec file)",
                directory_of(&directory.join("spec")).display()
            ))
        })?;
        if kind.is_dir() {
            return Err(refused("is a directory; specify a file"));
        }
        if !kind.is_file() {
            return Err(refused("not a regular file; copy its content to one"));
        }
        let content = read(&path)
            .map_err(|failure| Failure::new(failure.exit, format!("files.{name}: {failure}")))?;
        bytes += content.len();
        if bytes > Texts::MAX_BYTES {
            return Err(Failure::invalid(format_args!(
                "the spec's files exceed {} MiB in total; keep some of them on the nodes and reference those by path",
                Texts::MAX_BYTES / (1024 * 1024)
            )));
        }
        contents.insert(name.clone(), content);
    }
    Ok(contents)
}

/// The content of `path`, or of standard input for `-`, as a spec has it: in UTF-8, its lines ended by `\n`. A page with headers
/// stays as it is, since these say how long it is.
///
/// # Errors
/// When it cannot be read, or may not be a file of a spec.
pub(crate) fn read(path: &Path) -> Result<String, Failure> {
    let name = match path == Path::new("-") {
        true => "standard input".to_owned(),
        false => path.display().to_string(),
    };
    let bytes = read_bytes(path, SpecFile::MAX_BYTES)?;
    if bytes.len() > SpecFile::MAX_BYTES {
        return Err(Failure::invalid(format_args!(
            "{name}: exceeds the limit of {} MiB for a file in a spec",
            SpecFile::MAX_BYTES / (1024 * 1024)
        )));
    }
    let is_page = bytes.starts_with(b"HTTP/");
    let content = match String::from_utf8(bytes) {
        Ok(page) if is_page => page,
        Ok(text) => text::decoded(text.into_bytes())
            .map_err(|fault| Failure::invalid(format_args!("{name}{fault}")))?,
        Err(error) => text::decoded(error.into_bytes())
            .map_err(|fault| Failure::invalid(format_args!("{name}{fault}")))?,
    };
    match SpecFile::fault_of_content(&content) {
        Some(fault) => Err(Failure::invalid(format_args!("{name}: {fault}"))),
        None => Ok(content),
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use hafleet_model::spec;

    use super::*;

    fn of(directory: &Path, entry: &str) -> Result<HashMap<String, String>, String> {
        let text = format!("version: 1\nfiles:\n  a.map: {entry}\n");
        let contents = contents(directory, &spec::load(&text).unwrap());
        contents.map_err(|failure| failure.to_string())
    }

    #[test]
    fn files_are_read_as_people_save_them() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("a.map");
        fs::write(&path, "\u{feff}a b\r\nc d\r\n").unwrap();
        let read = of(directory.path(), "{from: ./a.map}").unwrap();
        assert_eq!(read["a.map"], "a b\nc d\n");
        let page = "HTTP/1.1 503 Busy\r\nContent-Length: 2\r\n\r\n\r\n";
        fs::write(&path, page).unwrap();
        assert_eq!(
            of(directory.path(), "{from: a.map}").unwrap()["a.map"],
            page
        );
    }

    #[test]
    fn what_is_no_file_is_refused_with_its_name() {
        let directory = tempfile::tempdir().unwrap();
        fs::create_dir(directory.path().join("lists")).unwrap();
        fs::write(directory.path().join("latin"), b"stra\xdfe x\n").unwrap();
        for (from, word) in [
            ("lists", "directory"),
            ("latin", "UTF-8"),
            ("none", "directory of the spec file"),
            ("/dev/null", "not a regular file"),
        ] {
            let error = of(directory.path(), &format!("{{from: {from}}}")).unwrap_err();
            assert!(error.contains(word) && error.contains(from), "{error}");
            assert!(error.contains("files.a.map"), "{error}");
        }
        let digest = "e3b0c44298fc1c149afbf4c8996fb92427ae41e4649b934ca495991b7852b855";
        let known = || {
            of(
                directory.path(),
                &format!("{{from: none, sha256: {digest}}}"),
            )
        };
        assert_eq!(known(), Ok(HashMap::new()), "the fleet may have the content");
        let saved = directory.path().join("a.map");
        fs::write(&saved, "another").unwrap();
        assert_eq!(known(), Ok(HashMap::new()));
        fs::write(&saved, "").unwrap();
        assert_eq!(known().unwrap()["a.map"], "", "the digest matches");
    }
}
