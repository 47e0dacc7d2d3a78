//! Following the files on the node that a configuration names: a renewed certificate, a longer list.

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

/// What the files are now that a process has read.
#[derive(Debug)]
pub(super) enum ChangedFiles {
    /// As they were.
    Nothing,
    /// Lists of networks, which the running process can be told.
    Lists(Vec<Step>),
    /// Others, and why a new process is needed, for people.
    Usable(String),
    /// Others that HAProxy refuses, and how, for people. What runs goes on with those that it has read.
    Refused(String),
}

/// The newest files that HAProxy has refused, and its words: they are not tried again and again.
#[derive(Debug, Default)]
pub(super) struct Refused(Mutex<Option<(FilesRead, String)>>);

impl Refused {
    fn words_on(&self, files: &FilesRead) -> Option<String> {
        let refused = self.0.lock();
        let (last, words) = refused.as_ref()?;
        (last == files).then(|| words.clone())
    }

    fn keep(&self, files: FilesRead, words: String) {
        *self.0.lock() = Some((files, words));
    }
}

impl Inspector {
    /// What a process reads that starts now with `rendered`.
    pub(super) fn files_read(&self, rendered: &Rendered) -> FilesRead {
        FilesRead::now(rendered, self.certificates().dir())
    }

    /// Whether files that were read for `rendered` are others by now, and HAProxy would have them.
    pub(super) async fn newer_files(&self, known: &Known, rendered: &Rendered) -> ChangedFiles {
        let changed = known.files.changed();
        if changed.is_empty() {
            return ChangedFiles::Nothing;
        }
        let names = changed.names();
        if let Some(words) = self.refused().words_on(&changed) {
            return ChangedFiles::Refused(words);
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
                let words = format!("HAProxy rejected the changes to {names}: {error}");
                self.refused().keep(changed, words.clone());
                ChangedFiles::Refused(words)
            }
            // It is asked again when the configuration is applied.
            Err(CheckError::Tool(_)) => ChangedFiles::Nothing,
        }
    }
}

/// What brings the running process to the `changed` files, where all of them are lists of networks that HAProxy takes in any case.
fn lists(changed: &FilesRead, rendered: &Rendered) -> Option<Vec<Step>> {
    let text = rendered.frame();
    let usage = |file: &NamedFile<'_>| {
        let before = text.get(..file.range.start).unwrap_or_default();
        let usage = Usage::behind(before.rsplit('\n').next().unwrap_or_default());
        let is_list = file.kind == FileKind::List && !usage.has_values;
        Some(usage).filter(|usage| is_list && usage.keys == Accepts::Networks)
    };
    let step = |name: String| {
        let named = named_files(text).into_iter();
        let usages = named
            .filter(|file| file.name == name)
            .map(|file| usage(&file));
        let usages: Option<Vec<_>> = usages.collect();
        let usage = *usages?.first()?;
        let content: Arc<str> = fs::read_to_string(&name).ok()?.into();
        let is_sure = usage.is_sure_of(&content);
        let edit = Edit::Whole(content);
        is_sure.then_some(Step::EditFile { name, edit })
    };
    changed.paths().map(step).collect()
}
