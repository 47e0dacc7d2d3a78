//! The files and environment variables that HAProxy may read when it evaluates a spec for a user who is not an admin.
//!
//! HAProxy then runs in a restricted sandbox, which may read the files and variables that the *verbatim* lines (raw
//! HAProxy syntax) refer to. The user cannot add or change verbatim lines, and therefore cannot widen this access.
//!
//! Each file with a private key is hidden from the sandbox. The configuration instead names a *throwaway* file: a valid
//! substitute without a real secret.

use std::collections::BTreeSet;
use std::fs;
use std::io;
use std::ops::Range;
use std::path::{Path, PathBuf};

use hafleet_identity::Bundle;

use crate::aux_files;
use crate::render::{MAPS_DIR_VAR, RenderedConfig, quote_word};
use crate::text::{FileKind, NamedFile, Variables, named_files, named_variables, split};

/// Files above this size are assumed to be maps or lists, and are not searched for private keys.
const MAX_KEY_FILE_BYTES: u64 = 1 << 20;
/// The depth to which a `lua-prepend-path` directory is searched for modules.
const MAX_MODULE_DEPTH: usize = 4;

/// The files and environment variables that HAProxy may read in a restricted sandbox.
#[derive(Debug, Default)]
pub(crate) struct SandboxAccess {
    pub(super) files: BTreeSet<PathBuf>,
    /// The referenced files that contain secrets. They are hidden even inside readable directories such as `/usr`.
    pub(super) secrets: BTreeSet<PathBuf>,
    /// The names of the environment variables that are passed to HAProxy.
    pub(super) variables: BTreeSet<String>,
    /// The directory of the configuration's auxiliary files, such as maps. The throwaway files are written there too.
    aux_dir: PathBuf,
    /// The variables that file names may refer to.
    config_variables: Variables,
    /// The directories in which HAProxy may look up a relative path.
    base_dirs: Vec<PathBuf>,
}

enum FileVisibility {
    /// The file has secrets, so the sandbox cannot read it.
    Hidden,
    /// The file has no secrets or does not exist. Its path is not replaced, so HAProxy reads it or reports it missing.
    NotHidden,
}

impl SandboxAccess {
    /// Allows the variables and non-secret files that the verbatim lines of `rendered` need. `directory` is HAProxy's
    /// working directory. Call [`Self::replace_secrets`] next to handle the TLS files of all lines, verbatim or not.
    pub(crate) fn new(rendered: &RenderedConfig, aux_dir: &Path, directory: &Path) -> Self {
        let mut access = Self {
            aux_dir: aux_dir.to_owned(),
            base_dirs: vec![directory.to_owned()],
            ..Self::default()
        };
        access
            .config_variables
            .set(MAPS_DIR_VAR, aux_dir.display().to_string());
        for line in rendered.verbatim_lines() {
            access
                .variables
                .extend(named_variables(line).map(str::to_owned));
            access.add_setting(&split(line));
            for file in named_files(line)
                .into_iter()
                .filter(|file| !is_secret_by_keyword(line, file))
            {
                access.allow_unless_secret(file.name);
            }
        }
        access
    }

    /// Replaces each secret file that the configuration `text` names with a throwaway file, and allows access to the CA
    /// files. Returns the new text, which has the same line numbers.
    pub(super) fn replace_secrets(&mut self, text: &str) -> io::Result<String> {
        let certificate = self.aux_dir.join("throwaway.pem");
        let bundle = Bundle::placeholder().map_err(io::Error::other)?;
        aux_files::write_transient(&certificate, bundle.pem().expose())?;
        let mut replaced = String::with_capacity(text.len());
        for line in text.lines() {
            replaced.push_str(&self.replace_in_line(line, &certificate)?);
            replaced.push('\n');
        }
        Ok(replaced)
    }

    fn replace_in_line(&mut self, line: &str, throwaway_certificate: &Path) -> io::Result<String> {
        let files = named_files(line);
        if files.is_empty() {
            return Ok(line.to_owned());
        }
        let mut replaced = line.to_owned();
        // Replace from the end, so that the ranges of earlier names stay valid.
        for file in files.iter().rev() {
            let name_range = with_quotes(line, file.range.clone());
            let keyword = keyword_before(line, file);
            // Issuer, OCSP and SCTL files would not match the throwaway certificate, so drop these options.
            if file.kind == FileKind::Certificate && ["issuer", "ocsp", "sctl"].contains(&keyword) {
                let start = line[..name_range.start]
                    .rfind(keyword)
                    .unwrap_or(name_range.start);
                replaced.replace_range(start..name_range.end, "");
                continue;
            }
            let replacement = self.hide_and_substitute(file, keyword, throwaway_certificate)?;
            let Some(path) = replacement
                .as_deref()
                .and_then(Path::to_str)
                .and_then(quote_word)
            else {
                continue;
            };
            // Other lines refer to a `crt-store` entry by its alias, or else by its file name. The file name is about
            // to change, so add the old name as an alias.
            let needs_alias = keyword == "crt"
                && line.trim_start().starts_with("load ")
                && !line.contains(" alias ");
            let alias = needs_alias.then(|| format!(" alias {}", &line[name_range.clone()]));
            replaced.replace_range(name_range, &(path + &alias.unwrap_or_default()));
        }
        // The throwaway certificate has no OCSP responder.
        Ok(replaced.replace("ocsp-update on", "ocsp-update off"))
    }

    /// If `file` contains secrets, hides it and returns the path of a throwaway substitute. Returns `None` if the
    /// configuration keeps the original path. Also allows access to `file` if it is a CA file without secrets.
    fn hide_and_substitute(
        &mut self,
        file: &NamedFile<'_>,
        keyword: &str,
        throwaway_certificate: &Path,
    ) -> io::Result<Option<PathBuf>> {
        let is_ticket_keys = keyword == "tls-ticket-keys";
        let is_ca_option = keyword.starts_with("ca-") || keyword == "crl-file";
        match file.kind {
            FileKind::CertificateList => {
                self.write_throwaway_crt_list(file.name, throwaway_certificate)
            }
            FileKind::Certificate => match self.hide_if_exists(file.name) {
                FileVisibility::Hidden => Ok(Some(throwaway_certificate.to_owned())),
                FileVisibility::NotHidden => Ok(None),
            },
            FileKind::Authority if is_ca_option => match self.allow_unless_secret(file.name) {
                FileVisibility::Hidden => Ok(Some(throwaway_certificate.to_owned())),
                FileVisibility::NotHidden => Ok(None),
            },
            _ if is_ticket_keys => match self.hide_if_exists(file.name) {
                FileVisibility::Hidden => self.write_throwaway_ticket_keys().map(Some),
                FileVisibility::NotHidden => Ok(None),
            },
            _ => Ok(None),
        }
    }

    fn write_throwaway_ticket_keys(&self) -> io::Result<PathBuf> {
        let path = self.aux_dir.join("throwaway.keys");
        // HAProxy requires three keys of 48 bytes each, which is 64 characters in base64.
        let zero_key = format!("{}\n", "A".repeat(64));
        aux_files::write_transient(&path, &zero_key.repeat(3))?;
        Ok(path)
    }

    /// Copies the `crt-list` file `name`, replacing each certificate in it with `certificate`. Returns the copy's path,
    /// or `None` if the file cannot be read.
    fn write_throwaway_crt_list(
        &mut self,
        name: &str,
        certificate: &Path,
    ) -> io::Result<Option<PathBuf>> {
        let list_paths = self.existing_paths(name).into_iter();
        let Some(list) = list_paths
            .filter_map(|path| fs::read_to_string(path).ok())
            .next()
        else {
            return Ok(None);
        };
        let mut copy = String::new();
        for entry in list.lines().map(str::trim_start) {
            let end = entry.find(|c: char| c.is_whitespace() || c == '[');
            let (file, options) = entry.split_at(end.unwrap_or(entry.len()));
            // Present the entry's options as a `bind` line, which `named_files` can parse.
            let as_bind = format!("bind : {}", options.replace(['[', ']'], " "));
            for ca_file in named_files(&as_bind) {
                self.allow_unless_secret(ca_file.name);
            }
            // `#` starts a comment, and `@` refers to a `crt-store` entry.
            let names_a_file = !file.is_empty() && !file.starts_with(['#', '@']);
            let visibility = if names_a_file {
                self.hide_if_exists(file)
            } else {
                FileVisibility::NotHidden
            };
            match visibility {
                FileVisibility::Hidden => copy.extend([&certificate.to_string_lossy(), options]),
                FileVisibility::NotHidden => copy.push_str(entry),
            }
            copy.push('\n');
        }
        let digest = hafleet_model::Digest::of(name.as_bytes());
        let path = self
            .aux_dir
            .join(format!("throwaway-{}.list", digest.short()));
        aux_files::write_transient(&path, &copy.replace("ocsp-update on", "ocsp-update off"))?;
        Ok(Some(path))
    }

    /// Records the effect of a `global` line that changes which files HAProxy reads. Other lines are ignored.
    fn add_setting(&mut self, words: &[String]) {
        self.config_variables.apply(words);
        let words: Vec<_> = words.iter().map(String::as_str).collect();
        match words[..] {
            ["crt-base" | "key-base" | "ca-base", directory]
            | ["default-path", "origin", directory] => {
                self.base_dirs
                    .push(self.config_variables.expand(directory).text.into());
            }
            ["issuers-chain-path", directory] => {
                self.allow_unless_secret(directory);
            }
            ["lua-prepend-path", pattern, ..] => {
                // In a pattern such as `/opt/lua/?.lua`, the `?` stands for the module name.
                let directory = pattern.split('?').next().unwrap_or_default();
                for directory in self.existing_paths(directory) {
                    add_lua_modules(&directory, MAX_MODULE_DEPTH, &mut self.files);
                }
            }
            _ => {}
        }
    }

    /// Allows access to the file or directory `name`. If it contains a private key, hides it instead.
    fn allow_unless_secret(&mut self, name: &str) -> FileVisibility {
        let (secret, public): (Vec<_>, Vec<_>) = self
            .existing_paths(name)
            .into_iter()
            .partition(|path| has_private_key(path));
        self.files.extend(public);
        self.hide_paths(secret)
    }

    /// Hides the certificate file or directory `name`, and the files that HAProxy finds by adding a suffix to `name`.
    fn hide_if_exists(&mut self, name: &str) -> FileVisibility {
        let names = ["", ".key", ".rsa", ".ecdsa"].map(|suffix| format!("{name}{suffix}"));
        let paths: Vec<_> = names
            .iter()
            .flat_map(|name| self.existing_paths(name))
            .collect();
        self.hide_paths(paths)
    }

    fn hide_paths(&mut self, paths: Vec<PathBuf>) -> FileVisibility {
        if paths.is_empty() {
            return FileVisibility::NotHidden;
        }
        self.secrets.extend(paths);
        FileVisibility::Hidden
    }

    /// Returns the existing paths that `name` can mean, with symbolic links resolved.
    fn existing_paths(&self, name: &str) -> BTreeSet<PathBuf> {
        let name = self.config_variables.expand(name).text;
        if name.is_empty() {
            return BTreeSet::new();
        }
        self.base_dirs
            .iter()
            .filter_map(|base| base.join(&name).canonicalize().ok())
            .collect()
    }
}

fn is_secret_by_keyword(line: &str, file: &NamedFile<'_>) -> bool {
    matches!(file.kind, FileKind::Certificate | FileKind::CertificateList)
        || keyword_before(line, file) == "tls-ticket-keys"
}

fn keyword_before<'l>(line: &'l str, file: &NamedFile<'_>) -> &'l str {
    let before = &line[..with_quotes(line, file.range.clone()).start];
    before.split_whitespace().next_back().unwrap_or_default()
}

/// Extends the `range` of a file name in `line` to the quotes around it.
fn with_quotes(line: &str, range: Range<usize>) -> Range<usize> {
    let start = line[..range.start].trim_end_matches(['"', '\'']).len();
    let end = line.len() - line[range.end..].trim_start_matches(['"', '\'']).len();
    start..end
}

/// Returns whether the file `path`, or a file directly in the directory `path`, contains a private key in PEM format.
fn has_private_key(path: &Path) -> bool {
    let entries = fs::read_dir(path).into_iter().flatten().flatten();
    entries
        .map(|entry| entry.path())
        .chain([path.to_owned()])
        .any(|file| {
            let is_small = fs::metadata(&file)
                .is_ok_and(|metadata| metadata.is_file() && metadata.len() <= MAX_KEY_FILE_BYTES);
            is_small
                && fs::read(&file)
                    .is_ok_and(|bytes| String::from_utf8_lossy(&bytes).contains("PRIVATE KEY-----"))
        })
}

/// Adds the Lua and C modules in `directory`, and in up to `depth` levels of subdirectories, to `files`.
fn add_lua_modules(directory: &Path, depth: usize, files: &mut BTreeSet<PathBuf>) {
    for entry in fs::read_dir(directory).into_iter().flatten().flatten() {
        let path = entry.path();
        if path
            .extension()
            .is_some_and(|extension| extension == "lua" || extension == "so")
        {
            files.extend(path.canonicalize());
        } else if depth > 0 {
            add_lua_modules(&path, depth - 1, files);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn setenv_overrides_a_value_but_presetenv_does_not() {
        let mut access = SandboxAccess::default();
        for line in [
            "presetenv LISTS /a",
            "setenv LISTS /b",
            "presetenv LISTS /c",
        ] {
            access.add_setting(&split(line));
        }
        assert_eq!(
            access.config_variables.expand("${LISTS}/deny.lst").text,
            "/b/deny.lst"
        );
    }
}
