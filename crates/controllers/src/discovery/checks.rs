//! Fetches the results of health checks for the backends whose servers depend on them.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use hafleet_discovery::checks::Checks;
use tokio::time::Instant;

/// The minimum time between two fetches of the same results. It is shorter than any usual check interval.
const POLL_INTERVAL: Duration = Duration::from_millis(400);
/// Large backends are polled less often: the pause is at least this multiple of the duration of a fetch.
const PAUSE_FACTOR: u32 = 4;

/// Reads the results of health checks from the fleet's HAProxy processes.
pub trait CheckReader: Send + Sync {
    /// Returns within a short time. Omits the backends for which no results are available.
    fn read<'a>(&'a self, backends: &'a BTreeSet<String>) -> BoxFuture<'a, Checks>;
}

/// The most recent results.
pub(super) struct CheckCache {
    reader: Arc<dyn CheckReader>,
    /// The backends for which `checks` were requested.
    backends: BTreeSet<String>,
    checks: Checks,
    expires_at: Instant,
}

impl CheckCache {
    pub(super) fn new(reader: Arc<dyn CheckReader>) -> Self {
        Self {
            reader,
            backends: BTreeSet::new(),
            checks: Checks::new(),
            expires_at: Instant::now(),
        }
    }

    pub(super) fn expires_at(&self) -> Instant {
        self.expires_at
    }

    /// Returns whether the last call of [`Self::get`] has covered all of `backends`.
    pub(super) fn covers(&self, backends: &BTreeSet<String>) -> bool {
        self.backends.is_superset(backends)
    }

    /// Returns the current results of `backends`.
    pub(super) async fn get(&mut self, backends: BTreeSet<String>) -> Checks {
        let started_at = Instant::now();
        if backends.is_empty() {
            self.checks.clear();
        } else if started_at >= self.expires_at || !self.covers(&backends) {
            self.checks = self.reader.read(&backends).await;
            self.expires_at =
                Instant::now() + POLL_INTERVAL.max(started_at.elapsed() * PAUSE_FACTOR);
        }
        self.backends = backends;
        self.checks.clone()
    }
}
