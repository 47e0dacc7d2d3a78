//! Detects and reverts *drift* in the spec's maps and ACL lists: entries that were changed through the Runtime API.
//!
//! There are two ways to detect drift:
//!
//! - HAProxy reports a version and an entry count for each file, here called its *counters*. They are cheap to query,
//!   and reveal added and deleted entries.
//! - A *read* dumps all entries that HAProxy holds for a file. Only a read reveals a changed value. Reads are
//!   expensive, so large files are read less often.
//!
//! Files that HAProxy rules or Lua scripts modify at runtime are never checked.

use std::collections::BTreeMap;
use std::path::Path;
use std::time::{Duration, Instant};

use hafleet_kit::block_in_place;
use hafleet_model::report::ApplyMethod;
use hafleet_model::spec::Network;
use hafleet_model::with_causes;

use super::Proxy;
use super::adopt::ActiveProcess;
use crate::patterns::{Entry, EntryOrder, PatternEdit, PatternUsage, entries};
use crate::plan::{Plan, Step};
use crate::process::ProcessId;
use crate::render::{RenderedConfig, RenderedSpecFile, SPEC_FILES_DIR};
use crate::runtime::{LoadedPatterns, PatternRef, RuntimeError, RuntimeSocket};

/// Files up to this size are read in every drift check.
const SMALL_FILE_BYTES: usize = 256 * 1024;
/// The average rate at which larger files are read. For example, a 2 MiB file is read every 64 s. If the file's
/// counters change, the next drift check reads the file without waiting for that interval.
const READ_BYTES_PER_SECOND: u64 = 32 * 1024;
/// Files with longer lines are not compared. HAProxy splits lines that exceed its buffer (`tune.bufsize`), so the
/// loaded entries would never match the file.
const MAX_COMPARABLE_LINE_BYTES: usize = 8 * 1024;
/// The size limit for a dump. It leaves room for the largest file that a spec may have, plus the ID that HAProxy prints
/// before each entry.
const MAX_DUMP_BYTES: usize = 2 * RuntimeSocket::MAX_REPLY;

/// The last read of each file, by file name. A read that found drift is not recorded, so the file is read again.
#[derive(Debug, Default)]
pub(super) struct FileReads(BTreeMap<String, FileRead>);

#[derive(Debug, Clone)]
struct FileRead {
    process: ProcessId,
    counters: String,
    at: Instant,
    /// Whether the dump failed, so that the loaded entries are unknown.
    has_failed: bool,
}

impl FileRead {
    /// Returns whether this earlier read makes the `next` read unnecessary. `size` is the file's size in bytes.
    fn is_still_valid(&self, next: &Self, size: usize) -> bool {
        let interval = Duration::from_secs(size as u64 / READ_BYTES_PER_SECOND);
        size > SMALL_FILE_BYTES
            && (self.process, &self.counters) == (next.process, &next.counters)
            && next.at.saturating_duration_since(self.at) < interval
    }

    /// Returns whether this read shows that `process`, which now reports `counters`, has no keys besides the file's.
    fn rules_out_added_keys(&self, process: ProcessId, counters: &str) -> bool {
        !self.has_failed && self.process == process && self.counters == counters
    }
}

impl Proxy {
    /// Adds a step to `plan` for each file of `rendered` that has drifted. The step replaces all loaded entries.
    pub(super) async fn revert_file_drift(
        &mut self,
        mut plan: Plan,
        rendered: &RenderedConfig,
    ) -> Result<Plan, RuntimeError> {
        if plan.change >= ApplyMethod::Reload {
            return Ok(plan);
        }
        let Some(current) = self.inspector.live_process() else {
            return Ok(plan);
        };
        let files_to_check = rendered.spec_files().iter().filter(|file| {
            let applied = current.applied.as_ref();
            let applied_digest =
                applied.and_then(|applied| applied.attachment_digests.get(file.name()));
            // A file that this plan changes is left for the next drift check.
            let is_unchanged = applied_digest == Some(&file.digest());
            is_unchanged && is_static(file)
        });
        let files_to_check: Vec<_> = files_to_check.collect();
        let is_in_spec = |name: &str| rendered.file_names().any(|other| other == name);
        self.file_reads.0.retain(|name, _| is_in_spec(name));
        if files_to_check.is_empty() {
            return Ok(plan);
        }
        let socket = RuntimeSocket::new(&current.socket).with_max_reply(MAX_DUMP_BYTES);
        let loaded = socket.loaded_patterns().await?;
        let mut steps = Vec::new();
        for file in files_to_check {
            let has_drifted = self
                .check_drift_and_record_read(&socket, current.process, &loaded, file)
                .await;
            if has_drifted {
                let name = file.name().to_owned();
                plan.drift
                    .push(format!("the entries of file {name} were changed"));
                let edit = PatternEdit::Replace(file.text().clone());
                steps.push(Step::EditFile { name, edit });
            }
        }
        Ok(match steps.is_empty() {
            true => plan,
            false => plan.with_steps(steps, "reverting drift: file entries"),
        })
    }

    /// Replaces the loaded entries of each file that differs from `rendered`, without consulting the applied state.
    pub(super) async fn replace_outdated_files(
        &mut self,
        current: &ActiveProcess,
        rendered: &RenderedConfig,
    ) -> Result<(), RuntimeError> {
        let socket = RuntimeSocket::new(&current.socket).with_max_reply(MAX_DUMP_BYTES);
        let (process, loaded) = (current.process, socket.loaded_patterns().await?);
        // An earlier read may have been compared with another text.
        self.file_reads.0.clear();
        for file in rendered.spec_files().iter().filter(|file| is_static(file)) {
            if self
                .check_drift_and_record_read(&socket, process, &loaded, file)
                .await
            {
                let edit = PatternEdit::Replace(file.text().clone());
                self.edit_file(&socket, process, file.name(), &edit).await?;
            }
        }
        Ok(())
    }

    /// Applies `edit` to a file that HAProxy has loaded. `name` is either the name of a file in the spec, or the
    /// absolute path of a CIDR list on this node.
    pub(super) async fn edit_file(
        &mut self,
        socket: &RuntimeSocket,
        process: ProcessId,
        name: &str,
        edit: &PatternEdit,
    ) -> Result<(), RuntimeError> {
        let loaded = socket.loaded_patterns().await?;
        let Some((patterns, counters)) = self.find_file(&loaded, name) else {
            return Err(RuntimeError::Rejected {
                command: format!("update file {name}"),
                message: "the file is not loaded".to_owned(),
            });
        };
        let matching_read = self
            .file_reads
            .0
            .remove(name)
            .filter(|read| read.rules_out_added_keys(process, counters));
        // An HAProxy rule or an operator may already have added the keys that `edit` adds. Delete those keys first, to
        // avoid duplicates. Deleting is slow for large maps before HAProxy 2.9, so skip it if possible: if the counters
        // are the same as at the last read, no keys have been added.
        if matching_read.is_none() {
            socket.delete_added_keys(&patterns, edit).await?;
        }
        socket.edit_patterns(&patterns, edit).await?;
        // Record the new counters, so that the agent's own edit does not trigger another read.
        if let Some(mut read) = matching_read
            && let Some((_, counters)) = self.find_file(&socket.loaded_patterns().await?, name)
        {
            counters.clone_into(&mut read.counters);
            self.file_reads.0.insert(name.to_owned(), read);
        }
        Ok(())
    }

    /// Returns the Runtime API reference and the counters of the file `name`, if HAProxy has loaded it.
    fn find_file<'l>(
        &self,
        loaded: &'l LoadedPatterns,
        name: &str,
    ) -> Option<(PatternRef, &'l str)> {
        // If `name` is an absolute path, `join` returns it unchanged.
        let path = Path::new(SPEC_FILES_DIR).join(name);
        loaded.find(&self.inspector.files().maps_root(), &path)
    }

    /// Returns whether the loaded entries of `file` differ from its text. Returns `false` if no read is due.
    async fn check_drift_and_record_read(
        &mut self,
        socket: &RuntimeSocket,
        process: ProcessId,
        loaded: &LoadedPatterns,
        file: &RenderedSpecFile,
    ) -> bool {
        let (name, text) = (file.name(), file.text());
        // The file is not loaded if it is referenced only inside an inactive `.if` block.
        let loaded_file = self.find_file(loaded, name);
        let (Some((patterns, counters)), Some(usage)) = (loaded_file, file.usage()) else {
            return false;
        };
        let mut read = FileRead {
            process,
            counters: counters.to_owned(),
            at: Instant::now(),
            has_failed: false,
        };
        let last_read = self.file_reads.0.get(name);
        if last_read.is_some_and(|last_read| last_read.is_still_valid(&read, text.len())) {
            return false;
        }
        let has_drifted = match socket.dump_patterns(&patterns).await {
            Ok(dump) => {
                block_in_place(|| !has_same_entries(&dump, text, usage) && is_comparable(text))
            }
            // Only log the failure. A file that is too large to read in time must not block the rest of the plan.
            Err(error) => {
                tracing::warn!(file = name, error = %with_causes(&error), "failed to check a file for drift");
                read.has_failed = true;
                false
            }
        };
        // A failed read is recorded too. Otherwise every drift check would retry a large file.
        if has_drifted {
            self.file_reads.0.remove(name);
        } else {
            self.file_reads.0.insert(name.to_owned(), read);
        }
        has_drifted
    }
}

/// Returns whether `file` is a map or list that only the agent modifies.
fn is_static(file: &RenderedSpecFile) -> bool {
    file.usage()
        .is_some_and(|usage| !usage.is_written_by_traffic)
}

/// Returns whether `dump`, the output of `show map` or `show acl`, gives the same lookup results as `text`.
fn has_same_entries(dump: &str, text: &str, usage: PatternUsage) -> bool {
    let loaded = || {
        dump.lines().map(|line| {
            let (_id, entry) = line.split_once(' ').unwrap_or_default();
            if usage.has_values {
                entry.split_once(' ').unwrap_or((entry, ""))
            } else {
                (entry, "")
            }
        })
    };
    let desired = || entries(text, usage.has_values);
    if loaded().eq(desired()) {
        return true;
    }
    // Runtime edits append entries, which changes their order. Ignore the order unless it affects lookups.
    let loaded = in_lookup_order(loaded(), usage.order);
    loaded.is_some() && loaded == in_lookup_order(desired(), usage.order)
}

/// Sorts `entries` without changing any lookup result: entries that compete for a lookup keep their order, because the
/// first one wins. Returns `None` if any two entries may compete.
fn in_lookup_order<'t>(
    entries: impl Iterator<Item = Entry<'t>>,
    order: EntryOrder,
) -> Option<Vec<Entry<'t>>> {
    let mut entries: Vec<_> = entries.collect();
    let network = |(key, _): &Entry<'_>| key.parse::<Network>().ok();
    match order {
        EntryOrder::SameKey => entries.sort_by_key(|(key, _)| *key),
        EntryOrder::SameNetwork if entries.iter().all(|entry| network(entry).is_some()) => {
            entries.sort_by_cached_key(network);
        }
        EntryOrder::SameNetwork | EntryOrder::All => return None,
    }
    Some(entries)
}

/// Returns whether HAProxy and [`entries`] parse `text` in the same way. If not, a comparison is meaningless.
fn is_comparable(text: &str) -> bool {
    !text.contains('\0')
        && text
            .lines()
            .all(|line| line.len() <= MAX_COMPARABLE_LINE_BYTES)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_differences_that_affect_lookups_are_drift() {
        let text = "# hosts\na  one two\nb\n #c 3\na 4\n";
        // `line_prefix` is the configuration text before the file name, which determines how the file is used.
        let is_same = |dump: &str, line_prefix: &str| {
            has_same_entries(dump, text, PatternUsage::from_line_prefix(line_prefix))
        };
        assert!(is_same(
            "0x1 a one two\n0x2 b \n0x3 #c 3\n0x4 a 4",
            "map_end("
        ));
        // The order of distinct keys matters for suffix matches, but not for exact matches.
        let reordered = "0x2 b \n0x1 a one two\n0x3 #c 3\n0x4 a 4";
        assert!(is_same(reordered, "map(") && !is_same(reordered, "map_end("));
        // The order of duplicate keys always matters.
        assert!(!is_same("0x4 a 4\n0x2 b \n0x3 #c 3\n0x1 a one two", "map("));
        assert!(!is_same("", "map("));
        // An ACL list has no values, so each whole line is a pattern.
        assert!(is_same(
            "0x1 a  one two\n0x2 b\n0x3 #c 3\n0x4 a 4",
            "acl a path -f "
        ));
    }

    #[test]
    fn swapped_spellings_of_one_network_are_drift() {
        let usage = PatternUsage::from_line_prefix("map_ip(");
        let is_same_when_swapped = |first: &str, second: &str| {
            let dump = format!("0x1 {second} b\n0x2 {first} a");
            has_same_entries(&dump, &format!("{first} a\n{second} b\n"), usage)
        };
        assert!(is_same_when_swapped("10.0.0.1", "10.0.0.0/8"));
        assert!(!is_same_when_swapped("10.0.0.1", "10.0.0.1/32"));
        assert!(!is_same_when_swapped("10.0.0.0/255.0.0.0", "10.0.0.0/8"));
    }

    #[test]
    fn failed_read_does_not_rule_out_added_keys() {
        let process = ProcessId::of(std::process::id()).unwrap();
        let read = |has_failed| FileRead {
            process,
            counters: "0 entry_cnt=5".to_owned(),
            at: Instant::now(),
            has_failed,
        };
        assert!(read(false).rules_out_added_keys(process, "0 entry_cnt=5"));
        assert!(!read(false).rules_out_added_keys(process, "0 entry_cnt=6"));
        assert!(!read(true).rules_out_added_keys(process, "0 entry_cnt=5"));
    }

    #[test]
    fn large_file_is_read_rarely_unless_counters_change() {
        const MIB: usize = 1024 * 1024;
        let first = FileRead {
            process: ProcessId::of(std::process::id()).unwrap(),
            counters: "0 entry_cnt=5".to_owned(),
            at: Instant::now(),
            has_failed: false,
        };
        let after = |seconds, counters: &str| FileRead {
            counters: counters.to_owned(),
            at: first.at + Duration::from_secs(seconds),
            ..first.clone()
        };
        assert!(!first.is_still_valid(&first, SMALL_FILE_BYTES));
        // At `READ_BYTES_PER_SECOND`, a file of 2 MiB is due every 64 s.
        assert!(first.is_still_valid(&after(60, &first.counters), 2 * MIB));
        assert!(!first.is_still_valid(&after(70, &first.counters), 2 * MIB));
        assert!(!first.is_still_valid(&after(1, "0 entry_cnt=6"), 2 * MIB));
    }
}
