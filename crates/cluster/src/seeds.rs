//! Resolves the seeds, the `host:port` peer addresses in `agent.toml`. Lookups repeat, because DNS records can change.

use std::collections::{BTreeMap, HashMap};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio_util::sync::CancellationToken;

/// The interval between lookups once all seeds have addresses.
const REFRESH_INTERVAL: Duration = Duration::from_secs(60);
const WARNING_INTERVAL: Duration = Duration::from_secs(3_600);
/// The interval between lookups while a seed has no address.
const RETRY_INTERVAL: Duration = Duration::from_secs(2);

#[derive(Debug)]
pub(crate) struct Seeds {
    names: Vec<String>,
    addresses: Mutex<HashMap<String, Vec<SocketAddr>>>,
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
    /// Spawns a task that resolves `names` (`host:port`) and notifies `changed` after each round.
    pub(crate) fn start(
        names: Vec<String>,
        changed: Arc<Notify>,
        stop: CancellationToken,
    ) -> Arc<Self> {
        let seeds = Arc::new(Self {
            names,
            addresses: Mutex::default(),
        });
        if !seeds.names.is_empty() {
            tokio::spawn(Arc::clone(&seeds).resolve_loop(changed, stop));
        }
        seeds
    }

    pub(crate) fn resolved(&self) -> ResolvedSeeds {
        let addresses = self.addresses.lock();
        let addresses_of = |name: &String| addresses.get(name).cloned().unwrap_or_default();
        ResolvedSeeds {
            seeds: self
                .names
                .iter()
                .map(|name| (name.clone(), addresses_of(name)))
                .collect(),
        }
    }

    async fn resolve_loop(self: Arc<Self>, changed: Arc<Notify>, stop: CancellationToken) {
        let mut warned_at = HashMap::new();
        loop {
            for name in &self.names {
                self.resolve(name, &mut warned_at).await;
            }
            changed.notify_one();
            let are_all_resolved = self.resolved().all_match(|_| true);
            let interval = if are_all_resolved {
                REFRESH_INTERVAL
            } else {
                RETRY_INTERVAL
            };
            tokio::select! {
                biased;
                () = stop.cancelled() => return,
                () = tokio::time::sleep(interval) => {}
            }
        }
    }

    /// Resolves one seed. On failure, the seed keeps its previous addresses, which are a better guess than no address.
    async fn resolve(&self, name: &str, warned_at: &mut HashMap<String, Instant>) {
        match tokio::net::lookup_host(name).await {
            Ok(resolved) => {
                let resolved: Vec<_> = resolved.collect();
                let mut addresses = self.addresses.lock();
                addresses.insert(name.to_owned(), resolved);
                warned_at.remove(name);
            }
            Err(error) => {
                let has_warned_recently = warned_at
                    .get(name)
                    .is_some_and(|time| time.elapsed() < WARNING_INTERVAL);
                if !has_warned_recently {
                    tracing::warn!(seed = name, %error, "failed to resolve a seed; will keep retrying");
                    warned_at.insert(name.to_owned(), Instant::now());
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unresolved_seed_never_matches() {
        let known: SocketAddr = "10.0.0.1:1".parse().unwrap();
        let other: SocketAddr = "10.0.0.2:1".parse().unwrap();
        let seeds = Seeds {
            names: ["matching", "unresolved", "other", "other"]
                .map(String::from)
                .into(),
            addresses: Mutex::new(HashMap::from([
                ("matching".to_owned(), vec![other, known]),
                ("other".to_owned(), vec![other]),
            ])),
        };
        assert_eq!(
            seeds.resolved().unmatched(|address| address == known),
            ["other", "unresolved"]
        );
    }
}
