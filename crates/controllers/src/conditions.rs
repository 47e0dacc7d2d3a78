//! What the leader tells everybody of its work that does not go as the spec wants: names that are not in DNS, sources that do not
//! answer. `hafleet status` and alerts then say it, whichever agent is asked.

use std::collections::BTreeMap;
use std::time::Duration;

use hafleet_cluster::Cluster;
use hafleet_kit::abridged;
use hafleet_model::report::MachineTrouble;
use tokio::time::Instant;

/// What is over sooner is nobody's business: a spec that was just applied, a call that is tried again.
const LASTING: Duration = Duration::from_secs(10);

/// How often other words about the same are told. Some count seconds.
const AGAIN: Duration = Duration::from_secs(60);

/// What is told of one part of the leader's work.
pub(crate) struct ConditionReporter {
    cluster: Cluster,
    kinds: &'static [MachineTrouble],
    since: BTreeMap<MachineTrouble, Instant>,
    told: BTreeMap<MachineTrouble, (String, Instant)>,
}

impl ConditionReporter {
    /// Creates a reporter that owns these `kinds` of conditions.
    pub(crate) fn new(cluster: &Cluster, kinds: &'static [MachineTrouble]) -> Self {
        Self {
            cluster: cluster.clone(),
            kinds,
            since: BTreeMap::new(),
            told: BTreeMap::new(),
        }
    }

    /// Tells what of `found` has lasted for a while, and takes back what is over.
    pub(crate) fn tell(&mut self, found: &BTreeMap<MachineTrouble, String>) {
        let now = Instant::now();
        self.since.retain(|kind, _| found.contains_key(kind));
        let mut is_other = false;
        for kind in self.kinds {
            let Some(words) = found.get(kind) else {
                is_other |= self.told.remove(kind).is_some();
                continue;
            };
            let since = *self.since.entry(*kind).or_insert(now);
            let is_due = match self.told.get(kind) {
                None => now.saturating_duration_since(since) >= LASTING,
                Some((told, at)) => told != words && now.saturating_duration_since(*at) >= AGAIN,
            };
            if is_due {
                self.told.insert(*kind, (words.clone(), now));
                is_other = true;
            }
        }
        if !is_other {
            return;
        }
        let (kinds, told) = (self.kinds, &self.told);
        self.cluster.report(|report| {
            report.troubles.retain(|kind, _| !kinds.contains(kind));
            let told = told.iter().map(|(kind, (words, _))| (*kind, words.clone()));
            report.troubles.extend(told);
        });
    }
}

/// Describes each kind by the names of its subjects and the reason for the first.
pub(crate) fn with_reasons<T: AsRef<str>>(
    kinds: [(MachineTrouble, &[(T, T)]); 2],
) -> BTreeMap<MachineTrouble, String> {
    let told = kinds.into_iter().filter_map(|(kind, found)| {
        let (_, why) = found.first()?;
        let names = abridged(found.iter().map(|(name, _)| name.as_ref()), 1);
        Some((kind, format!("{names}: {}", why.as_ref())))
    });
    told.collect()
}
