//! Protects HAProxy from broken updates of allow and deny lists that the spec references by a local path. Such a list
//! is usually written by a program that downloads a feed.
//!
//! The agent converts each list to one network per line, and HAProxy reads that copy. The copy survives restarts. A
//! broken update is *held back*, which means that the previous copy stays in effect:
//!
//! - A deny list is held back if it is missing, empty or has lost most of its networks, because a failed download must
//!   not admit every client.
//! - An allow list is held back if it is missing, blank or has an invalid line, because a failed download must not
//!   reject every client. An allow list may otherwise shrink, even to nothing but comments.
//!
//! An operator approves an empty or shrunken list with `hafleet node reload`.
//!
//! A *lockout entry* is a deny list entry that would lock out all clients, a node or a trusted proxy. If an update adds
//! such an entry, the entry is skipped unless an operator runs `hafleet node reload --force-lists`.
//!
//! An *embedded* list is stored in the spec's `files` instead of at a local path. `hafleet-changes` checks the updates
//! of embedded lists, and calls [`ListsCache::record_rejection`] when it rejects an update.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use hafleet_kit::file;
use hafleet_model::report::NodeCondition;
use hafleet_model::spec::{NetworkList, SpecFile};
use hafleet_model::{Digest, Spec};
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::lockout::LockoutGuard;

/// A file that was modified more recently than this may still be being written.
const MIN_FILE_AGE: Duration = Duration::from_secs(2);
/// How long a rejected update of an embedded list is reported. Feeds are polled at least daily, so a feed that is still
/// broken is rejected again before this time elapses.
const REJECTION_TTL: Duration = Duration::from_secs(25 * 3_600);

/// The converted content of each list that a spec references by a local path.
pub(crate) type Lists = BTreeMap<ListFile, Arc<str>>;

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct ListFile {
    path: String,
    is_deny_list: bool,
}

impl ListFile {
    fn copy_name(&self) -> String {
        let prefix = if self.is_deny_list {
            "denied"
        } else {
            "allowed"
        };
        format!("{prefix}-{}.lst", Digest::of(self.path.as_bytes()).short())
    }
}

/// Builds a [`LockoutGuard`], which finds lockout entries.
type MakeGuard = dyn Fn() -> LockoutGuard + Send + Sync;

/// The last accepted version of each address list. Clones share the same state.
#[derive(Clone)]
pub struct ListsCache {
    /// The directory in which converted copies persist across restarts.
    dir: Arc<Path>,
    make_guard: Arc<MakeGuard>,
    state: Arc<Mutex<State>>,
}

#[derive(Default)]
struct State {
    tracked: BTreeMap<ListFile, TrackedList>,
    /// Rejected updates of embedded lists, by file name.
    rejected: BTreeMap<String, RejectedUpdate>,
}

struct RejectedUpdate {
    rejected_at: Instant,
    reason: String,
    /// The content that remained in effect. The rejection is obsolete once the spec has different content.
    text: Arc<str>,
}

#[derive(Default)]
struct TrackedList {
    /// The converted content for HAProxy, or `None` until a version has been accepted.
    text: Option<Arc<str>>,
    /// Set while `text` is a conversion by an agent older than 0.4.0. Holds the digest of the list file that was
    /// converted. See [`Self::detect_legacy_conversion`].
    legacy_source_digest: Option<Digest>,
    /// The file's fingerprint at the last read, or the error from that attempt.
    last_read: Option<Result<FileFingerprint, String>>,
    save_state: SaveState,
    /// Whether an operator has approved the file even though it has shrunk.
    is_approved: bool,
    /// Whether an operator has run `node reload --force-lists`, which also approves lockout entries.
    is_forced: bool,
    /// The reason why the latest update is held back, if it is.
    hold_reason: Option<String>,
    /// A description of the lines that are invalid, were skipped, or are lockout entries.
    line_errors: Option<String>,
}

/// The progress of saving a list's accepted version to disk.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
enum SaveState {
    #[default]
    Pending,
    /// The last attempt failed. The failure has been logged, so retries are silent.
    Failed,
    Saved,
}

/// The metadata that is compared to detect changes to a file.
#[derive(Clone, Copy, PartialEq, Eq)]
struct FileFingerprint {
    mtime_secs: i64,
    mtime_nanos: i64,
    size: u64,
    inode: u64,
}

impl ListsCache {
    pub(crate) fn new(
        data_dir: &Path,
        make_guard: impl Fn() -> LockoutGuard + Send + Sync + 'static,
    ) -> Self {
        Self {
            make_guard: Arc::new(make_guard),
            dir: data_dir.join("lists").into(),
            state: Arc::default(),
        }
    }

    pub fn guard(&self) -> LockoutGuard {
        (self.make_guard)()
    }

    /// Returns the local lists of `spec`, after rereading any changed files. A list is omitted if no version of it has
    /// been accepted yet. HAProxy then reads the original file instead of a copy, and reports any error in it.
    pub(crate) fn current(&self, spec: &Spec) -> Lists {
        let mut state = self.state.lock();
        let lists = referenced_lists(spec).into_iter().filter_map(|list| {
            let tracked = state.tracked.entry(list.clone());
            let tracked = tracked.or_insert_with(|| TrackedList::load(&self.copy_path(&list)));
            tracked.refresh(&list, &*self.make_guard);
            Some((list, tracked.text.clone()?))
        });
        lists.collect()
    }

    /// Adds the converted copy of each local list to `spec.files`, and points the access rules at those copies.
    pub(crate) fn embed_in(&self, spec: &mut Spec) {
        for (list, text) in self.current(spec) {
            let name = list.copy_name();
            for access in spec
                .frontends
                .iter_mut()
                .flat_map(|frontend| &mut frontend.access)
            {
                let field = match list.is_deny_list {
                    true => &mut access.deny_file,
                    false => &mut access.allow_file,
                };
                if field.as_ref() == Some(&list.path) {
                    *field = Some(name.clone());
                }
            }
            spec.files.insert(name, SpecFile::Text(text));
        }
    }

    /// Persists the lists of `spec` for the next start and deletes all other copies. Called in every round in which
    /// HAProxy runs `spec`, so a failed write is retried.
    pub fn persist(&self, spec: &Spec) {
        let referenced = referenced_lists(spec);
        let mut state = self.state.lock();
        state.tracked.retain(|list, _| referenced.contains(list));
        for (list, tracked) in &mut state.tracked {
            if tracked.save_state == SaveState::Saved {
                continue;
            }
            let Some(text) = &tracked.text else {
                continue;
            };
            let result = file::create_dir_all(&self.dir)
                .and_then(|()| file::write(&self.copy_path(list), text.as_bytes(), file::PRIVATE));
            if let Err(error) = &result
                && tracked.save_state == SaveState::Pending
            {
                tracing::warn!(path = list.path, %error, "cannot save a copy of the address list; until a retry succeeds, a restart \
                     loses this version");
            }
            tracked.save_state = result.map_or(SaveState::Failed, |()| SaveState::Saved);
        }
        self.remove_copies_except(&referenced);
    }

    fn remove_copies_except(&self, referenced: &BTreeSet<ListFile>) {
        let copies: BTreeSet<_> = referenced.iter().map(|list| self.copy_path(list)).collect();
        let entries = fs::read_dir(&self.dir).into_iter().flatten().flatten();
        let paths = entries.map(|entry| entry.path());
        for path in paths.filter(|path| !copies.contains(path)) {
            // A leftover copy is harmless, and the next call tries again.
            let _ = file::remove(&path);
        }
    }

    /// Approves the lists that are held back because they shrank. `force` also approves lockout entries.
    pub(crate) fn approve(&self, force: bool) {
        let mut state = self.state.lock();
        for tracked in state
            .tracked
            .values_mut()
            .filter(|tracked| force || tracked.hold_reason.is_some())
        {
            tracked.is_approved = true;
            tracked.is_forced = force;
            // Make the next refresh read the file again.
            tracked.last_read = None;
        }
    }

    /// Records that an update of the embedded list `name` was rejected, and that `text` remains in effect.
    pub fn record_rejection(&self, name: &str, reason: String, text: Arc<str>) {
        let rejected_at = Instant::now();
        let rejection = RejectedUpdate {
            rejected_at,
            reason,
            text,
        };
        self.state
            .lock()
            .rejected
            .insert(name.to_owned(), rejection);
    }

    /// Rereads changed files, and returns the state of the node conditions `ListUpdateRejected` and `InvalidListLines`.
    ///
    /// Each condition is paired with a message about the first affected list, or with `None` if no list is affected.
    pub fn conditions(&self, spec: Option<&Spec>) -> [(NodeCondition, Option<String>); 2] {
        let mut state = self.state.lock();
        for (list, tracked) in &mut state.tracked {
            tracked.refresh(list, &*self.make_guard);
        }
        state.rejected.retain(|name, rejection| {
            let current_text = spec.and_then(|spec| spec.files.get(name)?.text());
            current_text == Some(&rejection.text) && rejection.rejected_at.elapsed() < REJECTION_TTL
        });
        let first_message = |message_of: fn(&TrackedList) -> Option<&String>| {
            let mut files = state.tracked.iter();
            files.find_map(|(list, tracked)| {
                Some(format!("{}: {}", list.path, message_of(tracked)?))
            })
        };
        let first_rejection = || {
            let (name, rejection) = state.rejected.first_key_value()?;
            Some(format!("{name}: {}", rejection.reason))
        };
        let hold_reason = first_message(|tracked| tracked.hold_reason.as_ref());
        let line_errors = first_message(|tracked| tracked.line_errors.as_ref());
        [
            (
                NodeCondition::ListUpdateRejected,
                hold_reason.or_else(first_rejection),
            ),
            (NodeCondition::InvalidListLines, line_errors),
        ]
    }

    fn copy_path(&self, list: &ListFile) -> PathBuf {
        self.dir.join(list.copy_name())
    }
}

impl TrackedList {
    /// Loads the copy that an earlier run of the agent persisted, if there is one.
    fn load(copy: &Path) -> Self {
        let Ok(text) = fs::read_to_string(copy) else {
            return Self::default();
        };
        Self {
            text: Some(text.into()),
            save_state: SaveState::Saved,
            ..Self::default()
        }
    }

    /// Reads the file again if it has changed, and accepts it unless it looks broken.
    fn refresh(&mut self, list: &ListFile, make_guard: &MakeGuard) {
        let fingerprint = read_fingerprint(&list.path);
        if self.last_read.as_ref() == Some(&fingerprint) {
            return;
        }
        let may_be_incomplete = fingerprint
            .as_ref()
            .is_ok_and(|fingerprint| is_recently_modified(*fingerprint));
        if self.text.is_some() && may_be_incomplete {
            return;
        }
        let accepted = match &fingerprint {
            Ok(_) => self.read_and_convert(list, make_guard),
            Err(error) => Err(error.clone()),
        };
        self.last_read = Some(fingerprint);
        // An approval applies to one read only.
        self.is_approved = false;
        self.is_forced = false;
        match accepted {
            // A version counts as held back only if a previous version stays in effect.
            Err(reason) => self.hold_reason = self.text.is_some().then_some(reason),
            Ok(text) => {
                self.hold_reason = None;
                if self.text.as_deref() != Some(&text) {
                    self.save_state = SaveState::Pending;
                }
                self.text = Some(text.into());
            }
        }
    }

    fn read_and_convert(
        &mut self,
        list: &ListFile,
        make_guard: &MakeGuard,
    ) -> Result<String, String> {
        let content = read(&list.path)?;
        if list.is_deny_list {
            return self.convert_deny_list(&content, &make_guard());
        }
        let previous = self.text.as_deref().unwrap_or_default();
        if !self.is_approved
            && let Some(warning) = NetworkList::allow_list_warning(&content, previous)
        {
            return Err(warning);
        }
        // `convert` returns `None` if HAProxy can read the allow list as it is.
        Ok(NetworkList::convert(&content)?.unwrap_or(content))
    }

    /// Converts the `content` of a deny list, or returns the reason for keeping the previous version.
    fn convert_deny_list(&mut self, content: &str, guard: &LockoutGuard) -> Result<String, String> {
        let Some(previous) = self.text.clone() else {
            // This is the first version of the list. Its lockout entries are kept and only cause a warning, as in the
            // first version of an embedded list.
            let parsed = NetworkList::parse(content);
            self.line_errors = guard.warning(&parsed.text).or_else(|| parsed.problems());
            return Ok(parsed.text);
        };
        let parsed = match self.is_forced {
            true => NetworkList::parse(content),
            false => guard.parse_deny_list(content, &previous),
        };
        self.detect_legacy_conversion(content, &previous, &parsed);
        if self.legacy_source_digest.is_some() {
            self.line_errors = Some(
                "its ranges and netmasks are ignored as before 0.4.0, until the file changes or you reload with --force-lists".to_owned(),
            );
            return Ok(previous.as_ref().to_owned());
        }
        let previous_count = NetworkList::leading_networks(&previous).count();
        if !self.is_approved
            && let Some(shrink_warning) = parsed.shrink_warning(previous_count)
        {
            return Err(shrink_warning);
        }
        self.line_errors = parsed.problems();
        Ok(parsed.text)
    }

    /// Sets `legacy_source_digest` while a conversion by an agent older than 0.4.0 must stay in effect.
    ///
    /// Those agents ignored ranges and netmasks, so they may have converted the same file differently. An upgrade must
    /// not change which clients are denied. The old conversion therefore stays in effect until the file changes or an
    /// operator uses `--force-lists`.
    ///
    /// `content` is the text of the list file, and `parsed` is this agent's conversion of that text. `previous` is the
    /// copy that is in effect.
    fn detect_legacy_conversion(&mut self, content: &str, previous: &str, parsed: &NetworkList) {
        let digest = Digest::of(content.as_bytes());
        let matches_previous =
            |text| NetworkList::leading_networks(text).eq(NetworkList::leading_networks(previous));
        // Check for an old conversion only at the first read after the agent starts. Old agents parsed only the
        // network at the start of each line, so their conversion equals the `leading_networks` of `content`.
        if self.last_read.is_none() && matches_previous(content) && !matches_previous(&parsed.text)
        {
            self.legacy_source_digest = Some(digest);
        }
        let has_file_changed = self.legacy_source_digest != Some(digest);
        if has_file_changed || self.is_forced {
            self.legacy_source_digest = None;
        }
    }
}

/// Returns the lists that `spec` references by absolute path, or none if the spec has a Jinja `template`.
fn referenced_lists(spec: &Spec) -> BTreeSet<ListFile> {
    if spec.template.is_some() {
        return BTreeSet::new();
    }
    let rules = spec.frontends.iter().flat_map(|frontend| &frontend.access);
    rules
        .flat_map(|rule| [(&rule.deny_file, true), (&rule.allow_file, false)])
        .filter_map(|(file, is_deny_list)| {
            let path = file.clone().filter(|file| file.starts_with('/'))?;
            Some(ListFile { path, is_deny_list })
        })
        .collect()
}

fn read_fingerprint(path: &str) -> Result<FileFingerprint, String> {
    let metadata =
        fs::metadata(path).map_err(|error| format!("the file cannot be read: {error}"))?;
    if !metadata.is_file() {
        return Err("not a regular file".to_owned());
    }
    let max_bytes = SpecFile::MAX_BYTES;
    if usize::try_from(metadata.size()).is_ok_and(|bytes| bytes <= max_bytes) {
        return Ok(FileFingerprint {
            mtime_secs: metadata.mtime(),
            mtime_nanos: metadata.mtime_nsec(),
            size: metadata.size(),
            inode: metadata.ino(),
        });
    }
    Err(format!(
        "the file has {} bytes; the limit is {max_bytes}",
        metadata.size()
    ))
}

fn is_recently_modified(fingerprint: FileFingerprint) -> bool {
    let mtime_secs = u64::try_from(fingerprint.mtime_secs).unwrap_or_default();
    let age =
        SystemTime::now().duration_since(SystemTime::UNIX_EPOCH + Duration::from_secs(mtime_secs));
    age.is_ok_and(|age| age < MIN_FILE_AGE)
}

fn read(path: &str) -> Result<String, String> {
    let content = fs::read(path).map_err(|error| format!("the file cannot be read: {error}"))?;
    Ok(String::from_utf8_lossy(&content).into_owned())
}

#[cfg(test)]
#[path = "address_lists_tests.rs"]
mod tests;
