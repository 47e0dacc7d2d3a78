//! The reloads of this node's HAProxy: how soon the next may come, and what became of the last ones.
//!
//! Changes that need a new process are coalesced: after one reload the next waits for the interval, with some jitter
//! so that a fleet does not reload in step, and takes the newest spec then. The last hundred are kept on disk, so
//! that a restart of the agent does not forget them.

use std::collections::VecDeque;
use std::path::{Path, PathBuf};
use std::time::Duration;

use hafleet_api::convert::{duration, timestamp};
use hafleet_api::v1;
use hafleet_kit::file;
use hafleet_model::Revision;
use serde::{Deserialize, Serialize};
use tokio::sync::watch;
use tokio::time::Instant;

/// How many reloads are kept.
const KEPT: usize = 100;
/// The version of the file.
const VERSION: u32 = 1;
/// The jitter, as a part of the interval.
const JITTER: f64 = 0.2;

/// One reload, or start, of HAProxy.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Reload {
    /// Counted up from 1 on each node.
    pub id: u64,
    /// When it began, in milliseconds since 1970 by this node's clock.
    pub at_ms: i64,
    /// The spec that it was for.
    pub revision: Revision,
    /// Why a new process was needed.
    pub reason: String,
    /// How the old process handed over, and why that way; none when there was no old one.
    pub handover: Option<String>,
    /// How long it took, in milliseconds.
    pub(crate) took_ms: u64,
    /// The new process, or why there is none and the old one goes on.
    pub(crate) outcome: Result<u32, String>,
}

impl From<Reload> for v1::Reload {
    fn from(reload: Reload) -> Self {
        let (pid, error) = match reload.outcome {
            Ok(pid) => (pid, String::new()),
            Err(error) => (0, error),
        };
        Self {
            id: reload.id,
            at: Some(timestamp(reload.at_ms)),
            revision: reload.revision.to_string(),
            reason: reload.reason,
            handover: reload.handover.unwrap_or_default(),
            took: Some(duration(Duration::from_millis(reload.took_ms))),
            pid,
            error,
        }
    }
}

/// The file as written.
#[derive(Debug, Serialize, Deserialize)]
struct Written {
    version: u32,
    reloads: VecDeque<Reload>,
}

/// The last reloads, shared between the loop that makes them and the API that shows them and asks for more.
#[derive(Debug, Clone)]
pub struct ReloadLog {
    file: PathBuf,
    reloads: watch::Sender<VecDeque<Reload>>,
    /// How often somebody asked for one.
    asked: watch::Sender<u64>,
}

impl ReloadLog {
    /// Reads the log at `file`. One that cannot be read is begun anew: it is for people, and nothing rests on it.
    pub fn open(file: PathBuf) -> Self {
        let reloads = read(&file).unwrap_or_else(|error| {
            tracing::warn!(%error, file = %file.display(), "cannot read the reload log; starting a new one");
            VecDeque::new()
        });
        Self {
            reloads: watch::Sender::new(reloads),
            file,
            asked: watch::Sender::default(),
        }
    }

    /// Asks for a reload though nothing else does, and waits for what becomes of the next one.
    pub async fn ask(&self) -> Reload {
        let mut reloads = self.reloads.subscribe();
        self.request();
        let made = reloads.changed().await;
        let reload = reloads.borrow().back().cloned().filter(|_| made.is_ok());
        match reload {
            Some(reload) => reload,
            None => std::future::pending().await,
        }
    }

    /// Asks for a reload, and does not wait for it.
    pub fn request(&self) {
        self.asked.send_modify(|count| *count += 1);
    }

    /// How often somebody asked for a reload, and when it is asked again.
    pub fn asked(&self) -> watch::Receiver<u64> {
        self.asked.subscribe()
    }

    /// Adds a reload; its id is given here.
    pub fn add(&self, reload: Reload) {
        self.reloads.send_modify(|reloads| {
            let id = reloads.back().map_or(1, |last| last.id.saturating_add(1));
            reloads.push_back(Reload { id, ..reload });
            while reloads.len() > KEPT {
                reloads.pop_front();
            }
        });
        let written = Written {
            version: VERSION,
            reloads: self.reloads.borrow().clone(),
        };
        if let Err(error) = write(&self.file, &written) {
            tracing::warn!(%error, file = %self.file.display(), "cannot write the reload log");
        }
    }

    /// The last reloads, newest first.
    pub fn newest_first(&self) -> Vec<Reload> {
        self.reloads.borrow().iter().rev().cloned().collect()
    }
}

fn read(file: &Path) -> std::io::Result<VecDeque<Reload>> {
    let written: Written = match std::fs::read(file) {
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => return Ok(VecDeque::new()),
        text => serde_json::from_slice(&text?)?,
    };
    match written.version {
        VERSION => Ok(written.reloads),
        version => Err(std::io::Error::other(format!("unsupported format version {version}"))),
    }
}

fn write(path: &Path, written: &Written) -> std::io::Result<()> {
    file::write(path, &serde_json::to_vec(written)?, file::PRIVATE)
}

/// When the next reload may begin.
#[derive(Debug)]
pub struct ReloadPace {
    interval: Duration,
    not_before: Option<Instant>,
    /// When the last process has taught the next one its tables.
    taught: Option<Instant>,
}

impl ReloadPace {
    /// At most one reload in `interval`.
    pub fn new(interval: Duration) -> Self {
        Self {
            interval,
            not_before: None,
            taught: None,
        }
    }

    /// When a reload may begin that is wanted at `now`; none when at once.
    pub fn wait(&self, now: Instant) -> Option<Instant> {
        self.not_before.filter(|not_before| *not_before > now)
    }

    /// The same for one that ends a trial, which waits for nothing but tables.
    pub(crate) fn wait_to_go_back(&self, now: Instant) -> Option<Instant> {
        self.taught.filter(|taught| *taught > now)
    }

    /// A reload has begun at `now`, after which `least` has to pass. `chance` is from 0 to 1 and decides the jitter.
    pub(crate) fn reloaded(&mut self, now: Instant, least: Duration, chance: f64) {
        let interval = self.interval.max(least);
        let jitter = interval.mul_f64(JITTER * chance.clamp(0.0, 1.0));
        self.not_before = Some(now + interval + jitter);
        self.taught = Some(now + least);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use hafleet_model::Term;

    fn reload(sequence: u64) -> Reload {
        Reload {
            id: 0,
            at_ms: 5,
            revision: Revision::new(Term(1), sequence),
            reason: "frontend web changed".into(),
            handover: None,
            took_ms: 90,
            outcome: if sequence.is_multiple_of(2) {
                Ok(7)
            } else {
                Err("port taken".into())
            },
        }
    }

    #[test]
    fn the_last_hundred_survive_a_restart() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("reloads.json");
        let log = ReloadLog::open(file.clone());
        for sequence in 1..=103 {
            log.add(reload(sequence));
        }
        let kept = ReloadLog::open(file).newest_first();
        assert_eq!((kept.len(), kept[0].id, kept[99].id), (100, 103, 4));
        assert_eq!(
            kept[0],
            Reload {
                id: 103,
                ..reload(103)
            }
        );
    }

    #[test]
    fn a_log_that_cannot_be_read_is_begun_anew() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("reloads.json");
        for text in ["", "{", "{\"version\":9,\"reloads\":[]}", "\u{0}"] {
            std::fs::write(&file, text).unwrap();
            assert!(ReloadLog::open(file.clone()).newest_first().is_empty());
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_reload_waits_for_the_interval_after_the_last() {
        let mut pace = ReloadPace::new(Duration::from_secs(2));
        let now = Instant::now();
        assert_eq!(pace.wait(now), None);
        pace.reloaded(now, Duration::ZERO, 0.5);
        assert_eq!(pace.wait(now), Some(now + Duration::from_millis(2_200)));
        assert_eq!(pace.wait_to_go_back(now), None);
        assert_eq!(pace.wait(now + Duration::from_millis(2_200)), None);
        let least = Duration::from_secs(6);
        pace.reloaded(now, least, 0.0);
        assert_eq!(pace.wait(now), Some(now + least));
        assert_eq!(pace.wait_to_go_back(now), Some(now + least));
    }
}
