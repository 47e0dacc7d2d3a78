//! Batches and caches lookups by instance ID. hafleet emulates the AWS ELB API, and each emulated load balancer polls
//! its own instances. The batcher combines these lookups into one AWS query.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use hafleet_aws::{Instance, SourceError};
use parking_lot::Mutex;
use tokio::time::Instant;

/// The maximum time for which a query's error stays in the cache.
const ERROR_TTL: Duration = Duration::from_secs(1);

/// How long a lookup waits for others to join its batch.
const BATCH_DELAY: Duration = Duration::from_millis(2);

/// Batches the lookups that use the same AWS regions and IAM roles.
#[derive(Debug, Default)]
pub(crate) struct InstanceBatcher {
    /// The time at which each ID was last requested.
    requested: Mutex<BTreeMap<String, Instant>>,
    cache: tokio::sync::Mutex<Option<CachedBatch>>,
}

/// The result of the latest query, and the IDs that it covered.
#[derive(Debug)]
struct CachedBatch {
    fetched_at: Instant,
    ids: BTreeSet<String>,
    result: Result<BTreeMap<String, Instance>, SourceError>,
}

impl InstanceBatcher {
    /// Looks up `ids`, and omits instances that do not exist. Uses the cached result if it is at most `max_age` old. On
    /// a cache miss, calls `fetch` with every ID that any caller has requested recently.
    ///
    /// This method is cancel safe: if a caller is cancelled during `fetch`, the next waiting caller makes the query.
    pub(crate) async fn get<F>(
        &self,
        ids: &BTreeSet<String>,
        max_age: Duration,
        fetch: impl FnOnce(BTreeSet<String>) -> F,
    ) -> Result<Vec<Instance>, SourceError>
    where
        F: Future<Output = Result<Vec<Instance>, SourceError>>,
    {
        self.register(ids);
        // The first caller to get the lock queries AWS on behalf of all waiting callers.
        let mut cache = self.cache.lock().await;
        let is_usable = |batch: &CachedBatch| {
            let max_age = match batch.result {
                Ok(_) => max_age,
                Err(_) => max_age.min(ERROR_TTL),
            };
            batch.fetched_at.elapsed() <= max_age && batch.ids.is_superset(ids)
        };
        if !cache.as_ref().is_some_and(is_usable) {
            // Let concurrent callers register their IDs.
            tokio::time::sleep(BATCH_DELAY).await;
            // Add `ids` explicitly. After a long wait for the lock, `recent_ids` may no longer include them.
            let batch_ids = &self.recent_ids(max_age) | ids;
            let started_at = Instant::now();
            let result = fetch(batch_ids.clone()).await;
            // The age of a successful result counts from the start of the query, but the age of an error counts from
            // the end. Otherwise, a query that takes longer than `ERROR_TTL` to fail would cache an expired error, and
            // each waiting caller would repeat the query.
            let fetched_at = if result.is_ok() {
                started_at
            } else {
                Instant::now()
            };
            let by_id = |instances: Vec<Instance>| {
                let instances = instances.into_iter();
                instances
                    .map(|instance| (instance.id.clone(), instance))
                    .collect()
            };
            *cache = Some(CachedBatch {
                fetched_at,
                ids: batch_ids,
                result: result.map(by_id),
            });
        }
        // The cache is always filled at this point, so the `else` branch never runs.
        let Some(CachedBatch { result, .. }) = &*cache else {
            return Ok(Vec::new());
        };
        let instances = result.as_ref().map_err(Clone::clone)?;
        Ok(ids
            .iter()
            .filter_map(|id| instances.get(id).cloned())
            .collect())
    }

    fn register(&self, ids: &BTreeSet<String>) {
        let mut requested = self.requested.lock();
        let now = Instant::now();
        requested.extend(ids.iter().map(|id| (id.clone(), now)));
    }

    /// Returns the IDs that were requested within the last `4 * max_age`. Other IDs are probably no longer being
    /// polled, and are removed from `requested`.
    fn recent_ids(&self, max_age: Duration) -> BTreeSet<String> {
        let mut requested = self.requested.lock();
        requested.retain(|_, requested_at| requested_at.elapsed() <= max_age * 4);
        requested.keys().cloned().collect()
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicUsize, Ordering};

    use futures_util::future::join_all;

    use super::*;

    const MAX_AGE: Duration = Duration::from_secs(5);

    fn instance(id: &str) -> Instance {
        Instance {
            id: id.to_owned(),
            region: "eu-west-1".to_owned(),
            zone: None,
            vpc: None,
            private_ip: None,
            public_ip: None,
            ipv6: Vec::new(),
            security_groups: Vec::new(),
            tags: BTreeMap::new(),
            lifecycle: None,
            warning: None,
        }
    }

    /// A batcher in front of a simulated AWS, in which every requested instance exists.
    #[derive(Default)]
    struct MockAws {
        batcher: InstanceBatcher,
        queries: AtomicUsize,
        is_down: bool,
    }

    impl MockAws {
        /// Looks up `ids` and returns the number of instances found.
        async fn get(&self, ids: BTreeSet<String>) -> Result<usize, SourceError> {
            let result = self.batcher.get(&ids, MAX_AGE, |batch_ids| async move {
                self.queries.fetch_add(1, Ordering::Relaxed);
                tokio::time::sleep(Duration::from_millis(50)).await;
                match self.is_down {
                    true => Err(SourceError::malformed("EC2", "invalid response")),
                    false => Ok(batch_ids.iter().map(|id| instance(id)).collect()),
                }
            });
            result.await.map(|instances| instances.len())
        }

        fn query_count(&self) -> usize {
            self.queries.load(Ordering::Relaxed)
        }
    }

    /// Returns the instance IDs of 100 lookups, with two IDs per lookup.
    fn lookups() -> impl Iterator<Item = BTreeSet<String>> {
        (0..100).map(|number| [format!("i-a{number}"), format!("i-b{number}")].into())
    }

    #[tokio::test(start_paused = true)]
    async fn concurrent_lookups_share_one_cached_query() {
        let aws = MockAws::default();
        for _ in 0..3 {
            let results = join_all(lookups().map(|ids| aws.get(ids))).await;
            assert!(results.iter().all(|result| *result == Ok(2)));
        }
        assert_eq!(aws.query_count(), 1);
        assert_eq!(aws.get(["i-new".to_owned()].into()).await, Ok(1));
        assert_eq!(aws.query_count(), 2, "a new ID triggers a query");

        // After the cache has expired, all lookups again share one query.
        tokio::time::sleep(MAX_AGE * 2).await;
        join_all(lookups().map(|ids| aws.get(ids))).await;
        assert_eq!(aws.query_count(), 3);
    }

    #[tokio::test(start_paused = true)]
    async fn errors_are_shared_and_cached_briefly() {
        let aws = MockAws {
            is_down: true,
            ..MockAws::default()
        };
        let results = join_all(lookups().map(|ids| aws.get(ids))).await;
        assert!(results.iter().all(Result::is_err));
        assert_eq!(aws.query_count(), 1);
        tokio::time::sleep(ERROR_TTL * 2).await;
        assert!(aws.get(["i-a1".to_owned()].into()).await.is_err());
        assert_eq!(aws.query_count(), 2);
    }

    #[tokio::test(start_paused = true)]
    async fn slow_failure_is_shared_by_waiting_callers() {
        let batcher = InstanceBatcher::default();
        let queries = &AtomicUsize::new(0);
        let slow_failure = move |_: BTreeSet<String>| async move {
            queries.fetch_add(1, Ordering::Relaxed);
            tokio::time::sleep(ERROR_TTL * 2).await;
            Err(SourceError::malformed("EC2", "invalid response"))
        };
        let ids = BTreeSet::from(["i-1".to_owned()]);
        let results = join_all((0..3).map(|_| batcher.get(&ids, MAX_AGE, slow_failure))).await;
        assert!(results.iter().all(Result::is_err));
        assert_eq!(queries.load(Ordering::Relaxed), 1);
    }

    #[tokio::test(start_paused = true)]
    async fn lookup_succeeds_after_waiting_for_a_slow_query() {
        let batcher = InstanceBatcher::default();
        // The first query is slow. When the second caller gets the lock, `recent_ids` no longer includes its ID.
        let slow_fetch = |ids: BTreeSet<String>| async move {
            tokio::time::sleep(MAX_AGE * 10).await;
            Ok(ids.iter().map(|id| instance(id)).collect())
        };
        let [first, second] = ["i-1", "i-2"].map(|id| BTreeSet::from([id.to_owned()]));
        let (_, second_result) = tokio::join!(
            batcher.get(&first, MAX_AGE, slow_fetch),
            batcher.get(&second, MAX_AGE, slow_fetch),
        );
        assert_eq!(second_result.unwrap(), [instance("i-2")]);
    }
}
