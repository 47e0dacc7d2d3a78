//! Instances by their ids. Load balancers ask for their own, each for itself; AWS is asked for all of them in one go, and what
//! it said a moment ago is as good.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use hafleet_aws::{Instance, SourceError};
use parking_lot::Mutex;
use tokio::time::Instant;

/// How long an error counts for all who ask.
const AFTER_ERROR: Duration = Duration::from_secs(1);

/// How long others are waited for before AWS is asked.
const GATHERING: Duration = Duration::from_millis(2);

/// Questions to one set of regions and roles.
#[derive(Debug, Default)]
pub(crate) struct Together {
    /// When each id was last wanted.
    wanted: Mutex<BTreeMap<String, Instant>>,
    last: tokio::sync::Mutex<Option<Last>>,
}

/// The last answer of AWS, with the ids that it is about.
#[derive(Debug)]
struct Last {
    at: Instant,
    ids: BTreeSet<String>,
    said: Result<BTreeMap<String, Instance>, SourceError>,
}

impl Together {
    /// Those of the instances `ids` that there are, as of `max_age` ago or later. `ask` finds all of the ids that it is given.
    ///
    /// May be dropped at any point; the next one asks.
    pub(crate) async fn get<F>(
        &self,
        ids: &BTreeSet<String>,
        max_age: Duration,
        ask: impl FnOnce(BTreeSet<String>) -> F,
    ) -> Result<Vec<Instance>, SourceError>
    where
        F: Future<Output = Result<Vec<Instance>, SourceError>>,
    {
        self.want(ids);
        // The first caller asks for the ids of all that wait here.
        let mut last = self.last.lock().await;
        let is_good = |last: &Last| {
            let max_age = match last.said {
                Ok(_) => max_age,
                Err(_) => max_age.min(AFTER_ERROR),
            };
            last.at.elapsed() <= max_age && last.ids.is_superset(ids)
        };
        if !last.as_ref().is_some_and(is_good) {
            // Those that ask at the same moment are among them.
            tokio::time::sleep(GATHERING).await;
            let all = self.all_wanted(max_age);
            let at = Instant::now();
            let said = ask(all.clone()).await;
            let by_id = |found: Vec<Instance>| {
                let found = found.into_iter();
                found.map(|item| (item.id.clone(), item)).collect()
            };
            *last = Some(Last {
                at,
                ids: all,
                said: said.map(by_id),
            });
        }
        let Some(Last { said, .. }) = &*last else {
            return Ok(Vec::new());
        };
        let found = said.as_ref().map_err(Clone::clone)?;
        Ok(ids.iter().filter_map(|id| found.get(id).cloned()).collect())
    }

    fn want(&self, ids: &BTreeSet<String>) {
        let mut wanted = self.wanted.lock();
        let now = Instant::now();
        wanted.extend(ids.iter().map(|id| (id.clone(), now)));
    }

    /// Without those that nobody has asked for in a while.
    fn all_wanted(&self, max_age: Duration) -> BTreeSet<String> {
        let mut wanted = self.wanted.lock();
        wanted.retain(|_, since| since.elapsed() <= max_age * 4);
        wanted.keys().cloned().collect()
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicUsize, Ordering};

    use futures_util::future::join_all;

    use super::*;

    const AGE: Duration = Duration::from_secs(5);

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

    #[derive(Default)]
    struct Aws {
        together: Together,
        asked: AtomicUsize,
        is_down: bool,
    }

    impl Aws {
        /// How many of the instances there are.
        async fn get(&self, ids: BTreeSet<String>) -> Result<usize, SourceError> {
            let found = self.together.get(&ids, AGE, |all| async move {
                self.asked.fetch_add(1, Ordering::Relaxed);
                tokio::time::sleep(Duration::from_millis(50)).await;
                match self.is_down {
                    true => Err(SourceError::malformed("EC2", "nonsense")),
                    false => Ok(all.iter().map(|id| instance(id)).collect()),
                }
            });
            found.await.map(|found| found.len())
        }

        fn asked(&self) -> usize {
            self.asked.load(Ordering::Relaxed)
        }
    }

    fn pairs() -> impl Iterator<Item = BTreeSet<String>> {
        (0..100).map(|number| [format!("i-a{number}"), format!("i-b{number}")].into())
    }

    #[tokio::test(start_paused = true)]
    async fn all_who_ask_are_one_question_in_a_while() {
        let aws = Aws::default();
        for _ in 0..3 {
            let found = join_all(pairs().map(|ids| aws.get(ids))).await;
            assert!(found.iter().all(|found| *found == Ok(2)));
        }
        assert_eq!(aws.asked(), 1);
        assert_eq!(aws.get(["i-new".to_owned()].into()).await, Ok(1));
        assert_eq!(aws.asked(), 2, "a new ID triggers a query");
        tokio::time::sleep(AGE * 2).await;
        join_all(pairs().map(|ids| aws.get(ids))).await;
        assert_eq!(aws.asked(), 3);
    }

    #[tokio::test(start_paused = true)]
    async fn an_error_is_for_all_who_ask_and_soon_forgotten() {
        let aws = Aws {
            is_down: true,
            ..Aws::default()
        };
        let found = join_all(pairs().map(|ids| aws.get(ids))).await;
        assert!(found.iter().all(Result::is_err));
        assert_eq!(aws.asked(), 1);
        tokio::time::sleep(AFTER_ERROR * 2).await;
        assert!(aws.get(["i-a1".to_owned()].into()).await.is_err());
        assert_eq!(aws.asked(), 2);
    }
}
