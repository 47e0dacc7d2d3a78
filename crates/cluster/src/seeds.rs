//! Resolves the seeds, the `host:port` peer addresses in `agent.toml`. Lookups repeat, because DNS records can change.

use std::collections::BTreeMap;
use std::io;
use std::net::SocketAddr;
use std::pin::pin;
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio_util::sync::CancellationToken;

/// The interval between lookups once a seed has addresses.
const REFRESH_INTERVAL: Duration = Duration::from_secs(60);
const WARNING_INTERVAL: Duration = Duration::from_secs(3_600);
/// The interval between lookups while a seed has no address.
const RETRY_INTERVAL: Duration = Duration::from_secs(2);
/// How long a lookup may take before it is reported as failed.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(5);

type LookupResult = io::Result<Vec<SocketAddr>>;

#[derive(Debug)]
pub(crate) struct Seeds {
    resolved: Mutex<ResolvedSeeds>,
}

/// A snapshot of each seed's addresses. An unresolved seed has an empty list.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ResolvedSeeds {
    seeds: BTreeMap<String, Vec<SocketAddr>>,
}

impl ResolvedSeeds {
    pub fn new(seeds: impl IntoIterator<Item = (String, Vec<SocketAddr>)>) -> Self {
        Self {
            seeds: seeds.into_iter().collect(),
        }
    }

    pub(crate) fn len(&self) -> usize {
        self.seeds.len()
    }

    pub(crate) fn addresses(&self) -> impl Iterator<Item = SocketAddr> {
        self.seeds.values().flatten().copied()
    }

    /// Returns the addresses of each seed.
    pub(crate) fn iter(&self) -> impl Iterator<Item = &[SocketAddr]> {
        self.seeds.values().map(Vec::as_slice)
    }

    pub(crate) fn all_match(&self, predicate: impl Fn(SocketAddr) -> bool) -> bool {
        let mut seeds = self.seeds.values();
        seeds.all(|resolved| resolved.iter().any(|address| predicate(*address)))
    }

    /// Returns the names of the seeds for which no address matches `predicate`, including unresolved seeds.
    pub(crate) fn unmatched(&self, predicate: impl Fn(SocketAddr) -> bool) -> Vec<String> {
        let has_no_match =
            |resolved: &[SocketAddr]| !resolved.iter().any(|address| predicate(*address));
        let unmatched = self
            .seeds
            .iter()
            .filter(|(_, resolved)| has_no_match(resolved));
        unmatched.map(|(name, _)| name.clone()).collect()
    }
}

impl Seeds {
    /// Spawns a task for each of `names` (`host:port`), so that a slow lookup delays no other seed. Notifies `changed`
    /// after each successful lookup.
    pub(crate) fn start(
        names: Vec<String>,
        changed: &Arc<Notify>,
        stop: &CancellationToken,
    ) -> Arc<Self> {
        Self::start_with(names, changed, stop, |name| async move {
            Ok(tokio::net::lookup_host(name).await?.collect())
        })
    }

    fn start_with<F: Future<Output = LookupResult> + Send + 'static>(
        names: Vec<String>,
        changed: &Arc<Notify>,
        stop: &CancellationToken,
        lookup: impl Fn(String) -> F + Clone + Send + 'static,
    ) -> Arc<Self> {
        let unresolved = ResolvedSeeds::new(names.into_iter().map(|name| (name, Vec::new())));
        let seeds = Arc::new(Self {
            resolved: Mutex::new(unresolved.clone()),
        });
        for name in unresolved.seeds.into_keys() {
            let task = Arc::clone(&seeds).resolve_loop(name, Arc::clone(changed), lookup.clone());
            tokio::spawn(stop.clone().run_until_cancelled_owned(task));
        }
        seeds
    }

    pub(crate) fn resolved(&self) -> ResolvedSeeds {
        self.resolved.lock().clone()
    }

    /// Resolves one seed repeatedly. On failure, the seed keeps its previous addresses, which are a better guess than no
    /// address.
    async fn resolve_loop<F: Future<Output = LookupResult>>(
        self: Arc<Self>,
        name: String,
        changed: Arc<Notify>,
        lookup: impl Fn(String) -> F,
    ) {
        let mut warned_at = None;
        let mut interval = RETRY_INTERVAL;
        loop {
            let mut pending = pin!(lookup(name.clone()));
            let result = match tokio::time::timeout(LOOKUP_TIMEOUT, &mut pending).await {
                Ok(result) => result,
                Err(_) => {
                    warn_of_failure(&name, &io::ErrorKind::TimedOut.into(), &mut warned_at);
                    // The system resolver cannot be cancelled, so each further lookup would block another thread.
                    pending.await
                }
            };
            match result {
                Ok(addresses) => {
                    self.resolved.lock().seeds.insert(name.clone(), addresses);
                    changed.notify_one();
                    interval = REFRESH_INTERVAL;
                    warned_at = None;
                }
                Err(error) => warn_of_failure(&name, &error, &mut warned_at),
            }
            tokio::time::sleep(interval).await;
        }
    }
}

/// Logs a failed lookup, at most once per [`WARNING_INTERVAL`].
fn warn_of_failure(seed: &str, error: &io::Error, warned_at: &mut Option<Instant>) {
    if warned_at.is_none_or(|time| time.elapsed() >= WARNING_INTERVAL) {
        tracing::warn!(seed, %error, "failed to resolve a seed; will keep retrying");
        *warned_at = Some(Instant::now());
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicUsize, Ordering};

    use tokio::time::{sleep, timeout};

    use super::*;

    #[test]
    fn unresolved_seed_never_matches() {
        let known: SocketAddr = "10.0.0.1:1".parse().unwrap();
        let other: SocketAddr = "10.0.0.2:1".parse().unwrap();
        let seeds = ResolvedSeeds::new([
            ("matching".to_owned(), vec![other, known]),
            ("unresolved".to_owned(), Vec::new()),
            ("other".to_owned(), vec![other]),
        ]);
        assert_eq!(
            seeds.unmatched(|address| address == known),
            ["other", "unresolved"]
        );
    }

    #[tokio::test(start_paused = true)]
    async fn hung_lookup_delays_no_other_seed_and_is_not_repeated() {
        const HANG: Duration = Duration::from_secs(600);
        let hung_lookups = Arc::new(AtomicUsize::new(0));
        let counter = Arc::clone(&hung_lookups);
        let lookup = move |name: String| {
            let counter = Arc::clone(&counter);
            async move {
                if name == "hung" {
                    counter.fetch_add(1, Ordering::Relaxed);
                    sleep(HANG).await;
                }
                Ok(vec!["192.0.2.1:7440".parse().unwrap()])
            }
        };
        let names = ["hung", "hung", "quick"].map(String::from).into();
        let changed = Arc::new(Notify::new());
        let seeds = Seeds::start_with(names, &changed, &CancellationToken::new(), lookup);
        let unresolved = || seeds.resolved().unmatched(|_| true);

        let notified = timeout(Duration::from_millis(1), changed.notified());
        notified.await.unwrap();
        assert_eq!(unresolved(), ["hung"]);

        // The late result is used.
        sleep(HANG + RETRY_INTERVAL).await;
        assert_eq!(unresolved(), [""; 0]);
        assert_eq!(hung_lookups.load(Ordering::Relaxed), 1);
    }
}
