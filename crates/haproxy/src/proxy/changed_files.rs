//! Reacts to changes in *external files*: local files that the configuration refers to but hafleet does not write, such
//! as a certificate that another program renews or a list that an operator edits.

use std::fs;
use std::sync::Arc;

use parking_lot::Mutex;

use hafleet_model::with_causes;

use super::Inspector;
use crate::check::CheckError;
use crate::external_files::ExternalFiles;
use crate::patterns::{PatternEdit, PatternType, PatternUsage};
use crate::plan::{AppliedConfig, Step};
use crate::render::RenderedConfig;
use crate::text::{FileKind, NamedFile, named_files};

/// The changes to the external files that a process has loaded.
#[derive(Debug)]
pub(super) enum ChangedFiles {
    Unchanged,
    /// Only CIDR lists have changed, and these steps update them at runtime.
    Lists(Vec<Step>),
    /// Other files have changed and are valid. The string is the user-facing reason for the reload.
    NeedsReload(String),
    /// HAProxy rejects the changed files, with this user-facing message. The running process keeps the old content.
    Rejected(String),
}

/// The file versions that HAProxy last rejected, and its error message. This cache avoids validating them again.
#[derive(Debug, Default)]
pub(super) struct RejectedFiles(Mutex<Option<(ExternalFiles, String)>>);

impl RejectedFiles {
    fn message_for(&self, files: &ExternalFiles) -> Option<String> {
        let rejected = self.0.lock();
        let (last, message) = rejected.as_ref()?;
        (last == files).then(|| message.clone())
    }

    fn store(&self, files: ExternalFiles, message: String) {
        *self.0.lock() = Some((files, message));
    }
}

impl Inspector {
    /// Fingerprints the external files that a process would load for `rendered`.
    pub(super) fn external_files(&self, rendered: &RenderedConfig) -> ExternalFiles {
        ExternalFiles::scan(rendered, self.certificates().dir())
    }

    /// Checks whether external files have changed since they were loaded, and whether HAProxy accepts them.
    pub(super) async fn check_external_files(
        &self,
        applied: &AppliedConfig,
        rendered: &RenderedConfig,
    ) -> ChangedFiles {
        let changed = applied.files.changed();
        if changed.is_empty() {
            return ChangedFiles::Unchanged;
        }
        let names = changed.summary();
        if let Some(message) = self.rejected_files().message_for(&changed) {
            return ChangedFiles::Rejected(message);
        }
        if let Some(steps) = list_update_steps(&changed, rendered) {
            return ChangedFiles::Lists(steps);
        }
        match self.check(rendered).await {
            Ok(_) => ChangedFiles::NeedsReload(format!("files changed on this node: {names}")),
            Err(error @ CheckError::Invalid(_)) => {
                let error = with_causes(&error);
                tracing::error!(
                    files = names,
                    error,
                    "HAProxy rejected changed files and keeps their previous content"
                );
                let message = format!("HAProxy rejected the changes to {names}: {error}");
                self.rejected_files().store(changed, message.clone());
                ChangedFiles::Rejected(message)
            }
            // HAProxy could not be run. Ignore the changes for now; the next apply validates them again.
            Err(CheckError::Tool(_)) => ChangedFiles::Unchanged,
        }
    }
}

/// Returns the steps that update the `changed` files at runtime. Returns `None` unless every file is a valid CIDR list.
/// Also returns `None` if a Lua script may have read the files, because a runtime update would not reach the script.
fn list_update_steps(changed: &ExternalFiles, rendered: &RenderedConfig) -> Option<Vec<Step>> {
    if rendered.may_lua_read_files() {
        return None;
    }
    let text = rendered.body_without_servers();
    let cidr_list_usage = |file: &NamedFile<'_>| {
        let preceding_text = text.get(..file.range.start).unwrap_or_default();
        let usage =
            PatternUsage::from_line_prefix(preceding_text.rsplit('\n').next().unwrap_or_default());
        let is_list = file.kind == FileKind::List && !usage.has_values;
        Some(usage).filter(|usage| is_list && usage.keys == PatternType::Networks)
    };
    let update_step = |name: String| {
        let references = named_files(text).into_iter();
        let usages = references
            .filter(|file| file.name == name)
            .map(|file| cidr_list_usage(&file));
        // Every reference must use the file as a CIDR list. Otherwise this yields `None`.
        let usages: Option<Vec<_>> = usages.collect();
        let usage = *usages?.first()?;
        let content: Arc<str> = fs::read_to_string(&name).ok()?.into();
        let is_valid = usage.is_known_valid(&content);
        let edit = PatternEdit::Replace(content);
        is_valid.then_some(Step::EditFile { name, edit })
    };
    changed.paths().map(update_step).collect()
}
