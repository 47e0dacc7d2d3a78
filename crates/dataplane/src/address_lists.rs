//! Address lists that the spec names by a path on this node, usually written by a program that downloads a feed.
//!
//! HAProxy gets a converted copy, which also survives restarts. A failed download must not let everybody in, so a deny list that is
//! missing, empty or has lost most of its networks is held back until an operator reloads the node. An allow list may shrink, but is
//! held back if a line is invalid. Lists in the spec's `files` are guarded by `hafleet-changes`, which reports rejections here.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use hafleet_kit::file;
use hafleet_model::report::MachineTrouble;
use hafleet_model::spec::{NetworkList, SpecFile};
use hafleet_model::{Digest, Spec};
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::lockout::LockoutGuard;

/// A file that was changed so recently may still be being written.
const SETTLED: Duration = Duration::from_secs(2);
/// Of a list that was refused nobody need be told who has not tried again for so long. Feeds are asked daily or more often.
const REMEMBERED: Duration = Duration::from_secs(25 * 3_600);

/// The lists that a spec names by paths on this node, as HAProxy gets them.
pub(crate) type Lists = BTreeMap<ListFile, Arc<str>>;

/// A list on this node, and its use.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct ListFile {
    path: String,
    is_deny_list: bool,
}

impl ListFile {
    /// Returns the name of the converted copy.
    fn name(&self) -> String {
        let prefix = if self.is_deny_list {
            "denied"
        } else {
            "allowed"
        };
        format!("{prefix}-{}.lst", Digest::of(self.path.as_bytes()).short())
    }
}

/// Builds the guard from the current members and spec.
type MakeGuard = dyn Fn() -> LockoutGuard + Send + Sync;

/// Follows lists. Cheap to clone; all clones are one.
#[derive(Clone)]
pub struct ListsCache {
    /// Where they are kept for the next start.
    dir: Arc<Path>,
    guard: Arc<MakeGuard>,
    state: Arc<Mutex<State>>,
}

#[derive(Default)]
struct State {
    files: BTreeMap<ListFile, Followed>,
    /// Lists of the spec of which a newer one was refused, by their names.
    refused: BTreeMap<String, Refused>,
}

/// A list of the spec that stayed as it was.
struct Refused {
    at: Instant,
    why: String,
    /// What it was then, and still is.
    text: Arc<str>,
}

/// A file of this node.
#[derive(Default)]
struct Followed {
    /// What HAProxy gets of it; none before there was anything.
    text: Option<Arc<str>>,
    /// The digest of the file, while it is unchanged since an agent before 0.4.0 read it differently.
    read_by_old_agent: Option<Digest>,
    /// What the file was when it was last read, or why it could not be.
    seen: Option<Result<Mark, String>>,
    /// The text is kept for the next start.
    is_kept: bool,
    /// A person wants the file as it is.
    is_approved: bool,
    /// An operator has approved the lockout entries too, with `node reload --force-lists`.
    is_forced: bool,
    /// Why the newest is not taken.
    held: Option<String>,
    /// Which lines are none.
    faults: Option<String>,
}

/// What tells one content of a file from the next.
type Mark = (i64, i64, u64, u64);

impl ListsCache {
    /// With what was kept in `data_dir` when this node's agent ran before.
    pub(crate) fn new(
        data_dir: &Path,
        guard: impl Fn() -> LockoutGuard + Send + Sync + 'static,
    ) -> Self {
        Self {
            guard: Arc::new(guard),
            dir: data_dir.join("lists").into(),
            state: Arc::default(),
        }
    }

    /// Returns the guard against lockouts for the current members and spec.
    pub fn guard(&self) -> LockoutGuard {
        (self.guard)()
    }

    /// Those that `spec` names. One that never could be read is not among them: HAProxy says what is wrong with it.
    pub(crate) fn current(&self, spec: &Spec) -> Lists {
        let mut state = self.state.lock();
        let lists = files_of(spec).into_iter().filter_map(|list| {
            let file = state.files.entry(list.clone());
            let file = file.or_insert_with(|| Followed::kept(&self.copy(&list)));
            file.refresh(&list, &*self.guard);
            Some((list, file.text.clone()?))
        });
        lists.collect()
    }

    /// Replaces the paths of lists in `spec` with converted copies in its `files`.
    pub(crate) fn bring(&self, spec: &mut Spec) {
        for (list, text) in self.current(spec) {
            let name = list.name();
            for access in spec.frontends.iter_mut().flat_map(|one| &mut one.access) {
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

    /// HAProxy runs `spec`: its lists are kept for the next start, and no others.
    pub fn keep(&self, spec: &Spec) {
        let wanted = files_of(spec);
        let mut state = self.state.lock();
        state.files.retain(|list, _| wanted.contains(list));
        for (list, one) in &mut state.files {
            let Some(text) = one.text.as_ref().filter(|_| !one.is_kept) else {
                continue;
            };
            let written = file::make_directory(&self.dir)
                .and_then(|()| file::write(&self.copy(list), text.as_bytes(), file::PRIVATE));
            if let Err(error) = written {
                tracing::warn!(path = list.path, %error, "cannot save a copy of the address list; after a restart, the file will be used \
                     without comparison to this version");
            }
            one.is_kept = true;
        }
        let kept: BTreeSet<_> = wanted.iter().map(|list| self.copy(list)).collect();
        let entries = fs::read_dir(&self.dir).into_iter().flatten().flatten();
        let others = entries.map(|entry| entry.path());
        for path in others.filter(|path| !kept.contains(path)) {
            let _ = file::remove(&path);
        }
    }

    /// Accepts the files that are held back for having shrunk. With `force`, also accepts the entries that were skipped as dangerous.
    pub(crate) fn approve(&self, force: bool) {
        let mut state = self.state.lock();
        for file in state
            .files
            .values_mut()
            .filter(|file| force || file.held.is_some())
        {
            (file.is_approved, file.is_forced, file.seen) = (true, force, None);
        }
    }

    /// The list `name` of the spec was to be replaced, and stays what it is: `text`.
    pub fn refuse(&self, name: &str, why: String, text: Arc<str>) {
        let at = Instant::now();
        let refused = Refused { at, why, text };
        self.state.lock().refused.insert(name.to_owned(), refused);
    }

    /// What somebody should know of lists while the fleet has `spec`: `FILE: why`, of the first of each kind.
    pub fn troubles(&self, spec: Option<&Spec>) -> [(MachineTrouble, Option<String>); 2] {
        let mut state = self.state.lock();
        for (list, file) in &mut state.files {
            file.refresh(list, &*self.guard);
        }
        state.refused.retain(|name, refused| {
            let now = spec.and_then(|spec| spec.files.get(name)?.text());
            now == Some(&refused.text) && refused.at.elapsed() < REMEMBERED
        });
        let of_files = |words: fn(&Followed) -> Option<&String>| {
            let mut told = state.files.iter();
            told.find_map(|(list, file)| Some(format!("{}: {}", list.path, words(file)?)))
        };
        let refused = || {
            let (name, refused) = state.refused.first_key_value()?;
            Some(format!("{name}: {}", refused.why))
        };
        let held = of_files(|file| file.held.as_ref());
        let faults = of_files(|file| file.faults.as_ref());
        [
            (MachineTrouble::Lists, held.or_else(refused)),
            (MachineTrouble::Lines, faults),
        ]
    }

    fn copy(&self, list: &ListFile) -> PathBuf {
        self.dir.join(list.name())
    }
}

impl Followed {
    /// With what an earlier run of the agent has kept at `copy`.
    fn kept(copy: &Path) -> Self {
        let Ok(text) = fs::read_to_string(copy) else {
            return Self::default();
        };
        Self {
            text: Some(text.into()),
            is_kept: true,
            ..Self::default()
        }
    }

    /// Reads the file again if it has changed, and accepts it unless it looks broken.
    fn refresh(&mut self, list: &ListFile, guard: &MakeGuard) {
        let found = mark_of(&list.path);
        if self.seen.as_ref() == Some(&found) {
            return;
        }
        if self.text.is_some() && found.as_ref().is_ok_and(|mark| is_fresh(*mark)) {
            return;
        }
        let content = found.clone().and_then(|_| read(&list.path));
        let accepted = content.and_then(|content| match list.is_deny_list {
            true => self.deny_list(&content, &guard()),
            false => Ok(NetworkList::convert(&content)?.unwrap_or(content)),
        });
        self.seen = Some(found);
        (self.is_approved, self.is_forced) = (false, false);
        match accepted {
            // Without a previous list there is nothing to keep.
            Err(why) => self.held = self.text.is_some().then_some(why),
            Ok(text) => {
                self.held = None;
                self.is_kept &= self.text.as_deref() == Some(&text);
                self.text = Some(text.into());
            }
        }
    }

    /// Converts the `content` of a deny list, or returns why the previous list stays.
    fn deny_list(&mut self, content: &str, guard: &LockoutGuard) -> Result<String, String> {
        let Some(previous) = self.text.clone() else {
            // A list that was just added to the spec is applied in full, as the spec's own lists are.
            let list = NetworkList::parse(content);
            self.faults = guard.warning(&list.text).or_else(|| list.problems());
            return Ok(list.text);
        };
        let list = match self.is_forced {
            true => NetworkList::parse(content),
            false => guard.parse_deny_list(content, &previous),
        };
        if self.is_unchanged_since_upgrade(content, &previous, &list) {
            self.faults = Some(
                "its ranges and netmasks are ignored as before 0.4.0, until the file changes or you reload with --force-lists".to_owned(),
            );
            return Ok(previous.as_ref().to_owned());
        }
        let before = NetworkList::first_words(&previous).count();
        if let Some(objection) = list.objection(before).filter(|_| !self.is_approved) {
            return Err(objection);
        }
        self.faults = list.problems();
        Ok(list.text)
    }

    /// Returns whether `previous` is what 0.3.0 made of this very `content`, and `parsed` would deny other clients.
    fn is_unchanged_since_upgrade(
        &mut self,
        content: &str,
        previous: &str,
        parsed: &NetworkList,
    ) -> bool {
        let digest = Digest::of(content.as_bytes());
        let denies_the_same =
            |text| NetworkList::first_words(text).eq(NetworkList::first_words(previous));
        if self.seen.is_none() && denies_the_same(content) && !denies_the_same(&parsed.text) {
            self.read_by_old_agent = Some(digest);
        }
        self.read_by_old_agent
            .take_if(|known| *known != digest || self.is_forced);
        self.read_by_old_agent.is_some()
    }
}

/// Returns the lists that `spec` names by paths. A template has its own way to name files.
fn files_of(spec: &Spec) -> BTreeSet<ListFile> {
    let frontends = spec.frontends.iter().filter(|_| spec.template.is_none());
    let rules = frontends.flat_map(|frontend| &frontend.access);
    rules
        .flat_map(|rule| [(&rule.deny_file, true), (&rule.allow_file, false)])
        .filter_map(|(file, is_deny_list)| {
            let path = file.clone().filter(|file| file.starts_with('/'))?;
            Some(ListFile { path, is_deny_list })
        })
        .collect()
}

fn mark_of(path: &str) -> Result<Mark, String> {
    let found = fs::metadata(path).map_err(|error| format!("the file cannot be read: {error}"))?;
    if !found.is_file() {
        return Err("not a regular file".to_owned());
    }
    let most = SpecFile::MAX_BYTES;
    if usize::try_from(found.size()).is_ok_and(|bytes| bytes <= most) {
        return Ok((found.mtime(), found.mtime_nsec(), found.size(), found.ino()));
    }
    Err(format!(
        "the file has {} bytes; the limit is {most}",
        found.size()
    ))
}

fn is_fresh((seconds, ..): Mark) -> bool {
    let then = u64::try_from(seconds).unwrap_or_default();
    let age = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH + Duration::from_secs(then));
    age.is_ok_and(|age| age < SETTLED)
}

fn read(path: &str) -> Result<String, String> {
    let content = fs::read(path).map_err(|error| format!("the file cannot be read: {error}"))?;
    Ok(String::from_utf8_lossy(&content).into_owned())
}

#[cfg(test)]
#[path = "address_lists_tests.rs"]
mod tests;
