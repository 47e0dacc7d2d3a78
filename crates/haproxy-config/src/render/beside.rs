//! Files that stand beside the configuration: the certificates of a bind, since a line of HAProxy's has 64 words and each
//! certificate takes two, and pages, since a line has no line ends.

use std::ffi::OsStr;
use std::path::Path;

use hafleet_model::Digest;
use hafleet_model::spec::ErrorPages;

use super::lines::Lines;
use super::routes::RenderedMap;

/// As many certificates stand in the `bind` line itself.
pub(super) const ON_THE_LINE: usize = 16;
/// What the name of a list of certificates ends with, behind its digest.
const LIST_ENDING: &str = ".crt-list";

/// What stands beside the configuration.
#[derive(Debug, Default)]
pub(super) struct Beside {
    /// What routes, lists and numbers are looked up in.
    pub(super) maps: Vec<RenderedMap>,
    /// Everything else.
    pub(super) files: Vec<FileBeside>,
    /// Those of the lists of certificates in which a running process can be told others.
    pub(super) certificate_lists: Vec<CertificateList>,
    /// The frontends that count the requests of blocked clients.
    pub(super) counting: Vec<String>,
}

/// The certificates of a bind, where they can come and go while HAProxy runs: all are the fleet's, and the first stays.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CertificateList {
    /// The frontend's name, a dot, and the number of the bind.
    pub name: String,
    /// The files of the certificates, in their order.
    pub files: Vec<String>,
}

impl CertificateList {
    /// Whether the file `path` beside a configuration is such a list.
    pub fn is_one(path: &Path) -> bool {
        let file = path.file_name().and_then(OsStr::to_str);
        file.is_some_and(|file| file.ends_with(LIST_ENDING))
    }

    /// Whether the file `path` is this list, with whatever certificates.
    pub fn is_in(&self, path: &Path) -> bool {
        let file = path.file_name().and_then(OsStr::to_str);
        let stem = file.and_then(|file| file.strip_suffix(LIST_ENDING)?.rsplit_once('-'));
        stem.is_some_and(|(name, _)| name == self.name)
    }
}

/// A file that HAProxy reads when it starts.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct FileBeside {
    /// Its name. One with another content has another, so that the configuration is another as well.
    pub file_name: String,
    /// Its content.
    pub text: String,
}

impl FileBeside {
    fn new(name: &str, ending: &str, text: String) -> Self {
        let digest = Digest::of(text.as_bytes()).to_string();
        Self {
            file_name: format!("{name}-{}{ending}", &digest[..16]),
            text,
        }
    }

    /// The page of the proxy `name` for answers of `status`.
    pub(super) fn page(name: &str, status: &str, page: &str) -> Self {
        Self::new(&format!("{name}.{status}"), ".html", page.to_owned())
    }

    /// The list of `files` for the bind `name`: a file a line, the one for clients that name no host first
    /// (Configuration Manual, section 5.1, `crt-list`).
    ///
    /// # Errors
    /// The first of `files` whose path cannot stand in a list.
    pub(super) fn crt_list(name: &str, files: &[String]) -> Result<Self, String> {
        let is_special = |c: char| c.is_whitespace() || c.is_control() || "[]#\\".contains(c);
        if let Some(file) = files.iter().find(|file| file.contains(is_special)) {
            return Err(file.clone());
        }
        let text: String = files.iter().map(|file| format!("{file}\n")).collect();
        Ok(Self::new(name, LIST_ENDING, text))
    }
}

/// Writes the pages of the proxy `name`, which stands at `path` in the spec: it answers with them in place of HAProxy's own.
pub(super) fn pages(
    lines: &mut Lines,
    path: &str,
    name: &str,
    pages: &ErrorPages,
    beside: &mut Beside,
) {
    for (status, page) in &pages.0 {
        let origin = format!("{path}.error_pages.{status}");
        let page = FileBeside::page(name, status, page);
        lines
            .line(&origin, "http-error status")
            .word(status)
            .fixed("content-type 'text/html; charset=utf-8' file")
            .file_beside(&page.file_name)
            .end();
        if !beside.files.contains(&page) {
            beside.files.push(page);
        }
    }
}
