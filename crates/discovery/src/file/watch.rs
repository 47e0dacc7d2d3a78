//! Detects changes to a file by watching its directory. Unlike a watch on the file itself, a directory watch also
//! detects that a rename or a symlink swap has replaced the file.

use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use notify::event::{AccessKind, AccessMode};
use notify::{Event, EventKind, RecommendedWatcher, RecursiveMode, Watcher};
use tokio::sync::Notify;
use tokio::time::{Instant, timeout, timeout_at};
use tracing::warn;

/// How long the directory must be idle before a change is considered complete.
const DEBOUNCE_DELAY: Duration = Duration::from_millis(30);

/// The limit on the total debounce time, in case the directory never becomes idle.
const MAX_DEBOUNCE_DELAY: Duration = Duration::from_millis(300);

/// The device and inode numbers of a directory.
type DirectoryId = (u64, u64);

/// A watch on the directory that contains a file.
///
/// Callers must also poll: the watch misses changes if the directory is missing or the kernel's watch limit is reached.
#[derive(Debug)]
pub struct DirectoryWatch {
    directory: PathBuf,
    signals: Arc<Signals>,
    watched: Option<(DirectoryId, RecommendedWatcher)>,
    has_logged_failure: bool,
}

/// The state through which the watcher's thread wakes the waiting task.
#[derive(Debug, Default)]
struct Signals {
    changed: Notify,
    /// Whether the watch must be recreated, because the directory was removed or the watcher failed.
    is_lost: AtomicBool,
}

impl DirectoryWatch {
    /// Creates a watch for the parent directory of `file`. It is inactive until [`Self::ensure_active`] is called.
    pub fn for_file(file: &Path) -> Self {
        Self {
            directory: file.parent().unwrap_or(file).to_owned(),
            signals: Arc::default(),
            watched: None,
            has_logged_failure: false,
        }
    }

    /// Recreates the watch if it was lost or the directory was replaced. Call this before reading the file.
    pub fn ensure_active(&mut self) {
        let current_id = directory_id(&self.directory);
        let is_lost = self.signals.is_lost.swap(false, Ordering::SeqCst);
        let watched_id = self.watched.as_ref().map(|(id, _)| *id);
        if !is_lost && watched_id == current_id {
            return;
        }
        self.watched = None;
        let Some(id) = current_id else { return };
        match watch(&self.directory, &self.signals) {
            Ok(watcher) => {
                self.watched = Some((id, watcher));
                self.has_logged_failure = false;
            }
            Err(error) if !self.has_logged_failure => {
                let directory = self.directory.display();
                warn!(%error, "cannot watch {directory}; falling back to polling");
                self.has_logged_failure = true;
            }
            Err(_) => {}
        }
    }

    /// Completes once the directory has changed and become idle again. Spurious wakeups are possible.
    ///
    /// A change that happens while no task is waiting is reported by the next call.
    pub async fn changed(&self) {
        self.signals.changed.notified().await;
        let deadline = Instant::now() + MAX_DEBOUNCE_DELAY;
        let idle = async {
            while timeout(DEBOUNCE_DELAY, self.signals.changed.notified())
                .await
                .is_ok()
            {}
        };
        let _ = timeout_at(deadline, idle).await;
    }
}

fn directory_id(directory: &Path) -> Option<DirectoryId> {
    let metadata = std::fs::metadata(directory).ok()?;
    Some((metadata.dev(), metadata.ino()))
}

fn watch(directory: &Path, signals: &Arc<Signals>) -> notify::Result<RecommendedWatcher> {
    let (signals, watched_directory) = (Arc::clone(signals), directory.to_owned());
    let mut watcher = notify::recommended_watcher(move |event: notify::Result<Event>| {
        match &event {
            Ok(event) if !is_change(event.kind) => return,
            Ok(event) if event.kind.is_remove() && event.paths.contains(&watched_directory) => {
                signals.is_lost.store(true, Ordering::SeqCst);
            }
            Ok(_) => {}
            Err(_) => signals.is_lost.store(true, Ordering::SeqCst),
        }
        signals.changed.notify_one();
    })?;
    watcher.watch(directory, RecursiveMode::NonRecursive)?;
    Ok(watcher)
}

/// Returns whether an event is a modification. Reading a file also causes events, which must not trigger another read.
fn is_change(kind: EventKind) -> bool {
    match kind {
        EventKind::Access(AccessKind::Close(AccessMode::Write)) => true,
        EventKind::Access(_) => false,
        _ => true,
    }
}
