//! Reads the local files that a spec's `files` entries reference with `from`.

use std::collections::HashMap;
use std::path::Path;

use hafleet_kit::file::parent_directory;
use hafleet_model::spec::{AttachedFile, LoadedSpec, SpecFile};
use hafleet_model::{Attachments, Digest};

use super::encoding;
use crate::failure::Failure;
use crate::input::read_bytes;

/// Reads the files that `loaded` references, keyed by entry name. Paths are relative to the spec's `directory`.
///
/// An entry is normally read from its `from` file. If the entry has a digest (`sha256`), that file may be unset or
/// missing. The fallback is then `directory/ENTRY_NAME`, which `hafleet spec get --into` writes. The fallback is used
/// only if it matches the digest. Otherwise the entry is skipped, because the fleet may already have the content.
///
/// # Errors
/// Fails if a file is unreadable, is not a regular file, or has content that a spec does not allow.
pub(super) fn read_all(
    directory: &Path,
    loaded: &LoadedSpec,
) -> Result<HashMap<String, String>, Failure> {
    let mut contents = HashMap::new();
    let mut total_bytes = 0;
    for (name, file) in &loaded.spec.files {
        // Skip entries whose content is inline in the spec.
        let SpecFile::Attached(AttachedFile { from, sha256 }) = file else {
            continue;
        };
        let content = match from {
            // Without a digest, a missing `from` file is an error, which `read_source` reports.
            Some(from) if sha256.is_none() || directory.join(from).exists() => {
                read_source(directory, name, from)?
            }
            _ => match read_exported(&directory.join(name), *sha256) {
                Some(exported) => exported,
                None => continue,
            },
        };
        total_bytes += content.len();
        if total_bytes > Attachments::MAX_BYTES {
            return Err(Failure::invalid(format_args!(
                "the spec's files exceed {} MiB in total; keep some of them on the nodes and reference those by path",
                Attachments::MAX_BYTES / (1024 * 1024)
            )));
        }
        contents.insert(name.clone(), content);
    }
    Ok(contents)
}

fn read_source(directory: &Path, name: &str, from: &str) -> Result<String, Failure> {
    let path = directory.join(from);
    let invalid = |problem: &str| Failure::invalid(format_args!("files.{name}: {from}: {problem}"));
    // `directory` may be empty, and the error should then show ".". `parent_directory` makes that substitution, but it
    // needs a file path, hence the dummy name "spec".
    let metadata = path.metadata().map_err(|error| {
        invalid(&format!(
            "{error} (relative to {}, the directory of the spec file)",
            parent_directory(&directory.join("spec")).display()
        ))
    })?;
    if metadata.is_dir() {
        return Err(invalid("is a directory; specify a file"));
    }
    if !metadata.is_file() {
        return Err(invalid("not a regular file; copy its content to one"));
    }

    read(&path).map_err(|failure| Failure::new(failure.exit, format!("files.{name}: {failure}")))
}

/// Returns the content of the file that `hafleet spec get --into` wrote to `path`, if it has the digest `sha256`.
fn read_exported(path: &Path, sha256: Option<Digest>) -> Option<String> {
    if !path.is_file() {
        return None;
    }
    let content = read(path).ok()?;
    (Some(Digest::of(content.as_bytes())) == sha256).then_some(content)
}

/// Reads `path` (`-` for stdin) and normalises the text to UTF-8 with `\n` line endings. A raw HTTP response is not
/// normalised, because its `Content-Length` must stay correct.
///
/// # Errors
/// Fails if the file is unreadable or too large, or has content that a spec does not allow.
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
    let is_http_response = bytes.starts_with(b"HTTP/");
    let content = match String::from_utf8(bytes) {
        Ok(response) if is_http_response => response,
        Ok(text) => encoding::decode(text.into_bytes())
            .map_err(|problem| Failure::invalid(format_args!("{name}{problem}")))?,
        Err(error) => encoding::decode(error.into_bytes())
            .map_err(|problem| Failure::invalid(format_args!("{name}{problem}")))?,
    };
    match SpecFile::content_error(&content) {
        Some(problem) => Err(Failure::invalid(format_args!("{name}: {problem}"))),
        None => Ok(content),
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use hafleet_model::spec;

    use super::*;

    fn read_entry(directory: &Path, entry: &str) -> Result<HashMap<String, String>, String> {
        let text = format!("version: 1\nfiles:\n  a.map: {entry}\n");
        let contents = read_all(directory, &spec::load(&text).unwrap());
        contents.map_err(|failure| failure.to_string())
    }

    #[test]
    fn text_is_normalized_except_in_http_responses() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("a.map");
        fs::write(&path, "\u{feff}a b\r\nc d\r\n").unwrap();
        let files = read_entry(directory.path(), "{from: ./a.map}").unwrap();
        assert_eq!(files["a.map"], "a b\nc d\n");
        let page = "HTTP/1.1 503 Busy\r\nContent-Length: 2\r\n\r\n\r\n";
        fs::write(&path, page).unwrap();
        assert_eq!(
            read_entry(directory.path(), "{from: a.map}").unwrap()["a.map"],
            page
        );
    }

    #[test]
    fn invalid_file_is_reported_but_missing_file_with_a_digest_is_allowed() {
        let directory = tempfile::tempdir().unwrap();
        fs::create_dir(directory.path().join("lists")).unwrap();
        fs::write(directory.path().join("latin"), b"stra\xdfe x\n").unwrap();
        for (from, expected_message) in [
            ("lists", "directory"),
            ("latin", "UTF-8"),
            ("none", "directory of the spec file"),
            ("/dev/null", "not a regular file"),
        ] {
            let error = read_entry(directory.path(), &format!("{{from: {from}}}")).unwrap_err();
            assert!(
                error.contains(expected_message) && error.contains(from),
                "{error}"
            );
            assert!(error.contains("files.a.map"), "{error}");
        }

        // An entry with a digest does not need its `from` file. This digest is the SHA-256 of an empty file.
        let digest = "e3b0c44298fc1c149afbf4c8996fb92427ae41e4649b934ca495991b7852b855";
        let read_with_digest = || {
            read_entry(
                directory.path(),
                &format!("{{from: none, sha256: {digest}}}"),
            )
        };
        assert_eq!(
            read_with_digest(),
            Ok(HashMap::new()),
            "the fleet may have the content"
        );

        // The fallback is the file with the entry's name, `a.map`. It is used only if it has that digest.
        let saved = directory.path().join("a.map");
        fs::write(&saved, "content with another digest").unwrap();
        assert_eq!(read_with_digest(), Ok(HashMap::new()));
        fs::write(&saved, "").unwrap();
        assert_eq!(
            read_with_digest().unwrap()["a.map"],
            "",
            "the digest matches"
        );
    }
}
