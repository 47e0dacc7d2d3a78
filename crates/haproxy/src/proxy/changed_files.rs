//! Reacts to changes in local files that the configuration refers to, such as a renewed certificate or an edited list.

use std::fs;
use std::sync::Arc;

use parking_lot::Mutex;

use hafleet_model::with_causes;

use super::Inspector;
use crate::check::CheckError;
use crate::outside::FilesRead;
use crate::patterns::{Accepts, Edit, Usage};
use crate::plan::{Known, Step};
use crate::render::Rendered;
use crate::text::{FileKind, NamedFile, named_files};

/// The changes to the external files that a process has loaded.
#[derive(Debug)]
pub(super) enum ChangedFiles {
    Nothing,
    /// Only CIDR lists have changed, and these steps update them at runtime.
    Lists(Vec<Step>),
    /// Other files have changed and are valid. The string is the user-facing reason for the reload.
    Usable(String),
    /// HAProxy rejects the changed files, with this user-facing message. The running process keeps the old content.
    Refused(String),
}

/// The file versions that HAProxy last rejected, with the error message. They are cached to avoid validating them
/// repeatedly.
#[derive(Debug, Default)]
pub(super) struct Refused(Mutex<Option<(FilesRead, String)>>);

impl Refused {
    fn words_on(&self, files: &FilesRead) -> Option<String> {
        let rejected = self.0.lock();
        let (last, message) = rejected.as_ref()?;
        (last == files).then(|| message.clone())
    }

    fn keep(&self, files: FilesRead, message: String) {
        *self.0.lock() = Some((files, message));
    }
}

impl Inspector {
    /// Fingerprints the external files that a process would load for `rendered`.
    pub(super) fn files_read(&self, rendered: &Rendered) -> FilesRead {
        FilesRead::now(rendered, self.certificates().dir())
    }

    /// Checks whether external files have changed since they were loaded, and whether HAProxy accepts them.
    pub(super) async fn newer_files(&self, applied: &Known, rendered: &Rendered) -> ChangedFiles {
        let changed = applied.files.changed();
        if changed.is_empty() {
            return ChangedFiles::Nothing;
        }
        let names = changed.names();
        if let Some(message) = self.refused().words_on(&changed) {
            return ChangedFiles::Refused(message);
        }
        if let Some(steps) = lists(&changed, rendered) {
            return ChangedFiles::Lists(steps);
        }
        match self.check(rendered).await {
            Ok(_) => ChangedFiles::Usable(format!("files changed on this node: {names}")),
            Err(error @ CheckError::Invalid(_)) => {
                let error = with_causes(&error);
                tracing::error!(
                    files = names,
                    error,
                    "HAProxy rejected changed files and keeps their previous content"
                );
                let message = format!("HAProxy rejected the changes to {names}: {error}");
                self.refused().keep(changed, message.clone());
                ChangedFiles::Refused(message)
            }
            // The validation is repeated at the next apply.
            Err(CheckError::Tool(_)) => ChangedFiles::Nothing,
        }
    }
}

/// Returns the steps that update the `changed` files at runtime, provided that all are CIDR lists known to be valid.
fn lists(changed: &FilesRead, rendered: &Rendered) -> Option<Vec<Step>> {
    let text = rendered.frame();
    let usage = |file: &NamedFile<'_>| {
        let before = text.get(..file.range.start).unwrap_or_default();
        let usage = Usage::behind(before.rsplit('\n').next().unwrap_or_default());
        let is_list = file.kind == FileKind::List && !usage.has_values;
        Some(usage).filter(|usage| is_list && usage.keys == Accepts::Networks)
    };
    let step = |name: String| {
        let references = named_files(text).into_iter();
        let usages = references
            .filter(|file| file.name == name)
            .map(|file| usage(&file));
        let usages: Option<Vec<_>> = usages.collect();
        let usage = *usages?.first()?;
        let content: Arc<str> = fs::read_to_string(&name).ok()?.into();
        let is_valid = usage.is_sure_of(&content);
        let edit = Edit::Whole(content);
        is_valid.then_some(Step::EditFile { name, edit })
    };
    changed.paths().map(step).collect()
}
