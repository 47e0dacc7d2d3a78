//! Gossips *conditions*: persistent faults of leader tasks, such as unpublished DNS records or failing discovery
//! sources. Every agent can then show them in `hafleet status` and in alerts.

use std::collections::BTreeMap;
use std::time::Duration;

use hafleet_cluster::Cluster;
use hafleet_kit::abridged;
use hafleet_model::report::NodeCondition;
use tokio::time::Instant;

/// How long a condition must persist before it is reported. This hides transient faults, such as those caused by a
/// newly applied spec or a retried call.
const REPORT_DELAY: Duration = Duration::from_secs(10);

/// The minimum interval between updates of a condition's message. Some messages contain an elapsed time and change
/// every second.
const MIN_UPDATE_INTERVAL: Duration = Duration::from_secs(60);

/// Debounces the conditions of one leader task and publishes them in the node's report.
pub(crate) struct ConditionReporter {
    cluster: Cluster,
    kinds: &'static [NodeCondition],
    first_seen: BTreeMap<NodeCondition, Instant>,
    reported: BTreeMap<NodeCondition, ReportedCondition>,
}

struct ReportedCondition {
    message: String,
    updated_at: Instant,
}

impl ConditionReporter {
    /// Creates a reporter that sets and clears only these `kinds` of conditions.
    pub(crate) fn new(cluster: &Cluster, kinds: &'static [NodeCondition]) -> Self {
        Self {
            cluster: cluster.clone(),
            kinds,
            first_seen: BTreeMap::new(),
            reported: BTreeMap::new(),
        }
    }

    /// Reports the `current` conditions that have persisted long enough, and clears those that are resolved.
    pub(crate) fn update(&mut self, current: &BTreeMap<NodeCondition, String>) {
        let now = Instant::now();
        self.first_seen.retain(|kind, _| current.contains_key(kind));
        let mut has_changed = false;
        for kind in self.kinds {
            let Some(message) = current.get(kind) else {
                has_changed |= self.reported.remove(kind).is_some();
                continue;
            };
            let first_seen_at = *self.first_seen.entry(*kind).or_insert(now);
            let is_due = match self.reported.get(kind) {
                None => now.saturating_duration_since(first_seen_at) >= REPORT_DELAY,
                Some(reported) => {
                    let since_update = now.saturating_duration_since(reported.updated_at);
                    reported.message != *message && since_update >= MIN_UPDATE_INTERVAL
                }
            };
            if is_due {
                let condition = ReportedCondition {
                    message: message.clone(),
                    updated_at: now,
                };
                self.reported.insert(*kind, condition);
                has_changed = true;
            }
        }
        if !has_changed {
            return;
        }
        let (kinds, reported) = (self.kinds, &self.reported);
        self.cluster.update_report(|report| {
            report.conditions.retain(|kind, _| !kinds.contains(kind));
            let reported = reported
                .iter()
                .map(|(kind, condition)| (*kind, condition.message.clone()));
            report.conditions.extend(reported);
        });
    }
}

/// Builds a message for each kind of condition that affects at least one item. Each item is a `(name, reason)` pair.
/// The message shows the first item and counts the rest, for example `web and 2 more: timed out`.
pub(crate) fn condition_messages<T: AsRef<str>>(
    kinds: [(NodeCondition, &[(T, T)]); 2],
) -> BTreeMap<NodeCondition, String> {
    let messages = kinds.into_iter().filter_map(|(kind, affected)| {
        let (_, reason) = affected.first()?;
        let names = abridged(affected.iter().map(|(name, _)| name.as_ref()), 1);
        Some((kind, format!("{names}: {}", reason.as_ref())))
    });
    messages.collect()
}
