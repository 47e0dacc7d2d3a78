//! A model of a Route 53 zone, as AWS documents it: batches are atomic, and a deletion must match the record exactly.
//!
//! The zone also checks every applied batch against invariants I8, I9 and I21. Each batch must update the *ownership
//! record* of the fleet's DNS name. The record identifies the leader that wrote it. Each write renews that leader's
//! *lease* on the name.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use hafleet_dns::provider::Change;
use hafleet_dns::record::RecordKey;
use hafleet_dns::{Ownership, RecordSet};
use hafleet_model::NodeId;

use crate::checker::CheckResult;
use crate::plan::Millis;
use crate::publication::{LEASE, NAME};

#[derive(Debug, Default)]
pub(crate) struct Zone {
    records: BTreeMap<RecordKey, RecordSet>,
    /// Every ownership value that was ever written.
    history: BTreeSet<String>,
    holder: Option<Holder>,
    was_published: bool,
}

/// The leader that wrote last.
#[derive(Debug)]
struct Holder {
    ownership: Ownership,
    /// When the leader's node took over the DNS name. A new term of the same node does not reset this time.
    since: Millis,
    renewed_at: Millis,
}

impl Holder {
    fn has_lease(&self, now: Millis) -> bool {
        Duration::from_millis(now.saturating_sub(self.renewed_at)) < LEASE
    }
}

impl Zone {
    pub(crate) fn records(&self) -> Vec<RecordSet> {
        self.records.values().cloned().collect()
    }

    /// Applies all changes or none, and returns whether they were applied.
    pub(crate) fn apply(&mut self, changes: &[Change]) -> bool {
        let mut records = self.records.clone();
        for change in changes {
            let set = change.record();
            match change {
                Change::Delete(set) if records.get(&set.key) != Some(set) => return false,
                Change::Create(set) if records.contains_key(&set.key) => return false,
                Change::Delete(_) => drop(records.remove(&set.key)),
                Change::Create(_) | Change::Upsert(_) => {
                    drop(records.insert(set.key.clone(), set.clone()));
                }
            }
        }
        self.records = records;
        true
    }

    /// Checks a batch that was just applied. `has_quorum` is whether the writer reached a quorum in its current term.
    pub(crate) fn check(
        &mut self,
        changes: &[Change],
        has_quorum: bool,
        now: Millis,
    ) -> CheckResult {
        let is_published = self.records.keys().any(|key| key.name == NAME);
        if self.was_published && !is_published {
            return Err(("I8", format!("{NAME} was left without any address")));
        }
        self.was_published |= is_published;

        // Each value of the ownership record must be new. Otherwise a stale compare-and-swap could succeed (ABA).
        let mut writes = changes
            .iter()
            .filter(|change| !matches!(change, Change::Delete(_)));
        let Some(ownership) =
            writes.find_map(|change| Ownership::from_record(change.record()).ok())
        else {
            return Err((
                "I9",
                format!("{NAME} was changed without updating the ownership record"),
            ));
        };
        if !self.history.insert(ownership.to_string()) {
            return Err(("I9", format!("{ownership} was written twice")));
        }

        // This batch's term must be at least the holder's. A takeover before the holder's lease expires needs a quorum.
        let mut held_since = now;
        if let Some(holder) = &self.holder {
            let Ownership { leader, term, .. } = &holder.ownership;
            if ownership.term < *term {
                return Err(("I9", format!("{ownership} was written after term {term}")));
            }
            let is_takeover = (leader, *term) != (&ownership.leader, ownership.term);
            if is_takeover && !has_quorum && holder.has_lease(now) {
                let age = now - holder.renewed_at;
                let message = format!(
                    "{ownership} was written without a quorum, {age} ms after {leader} of term {term}"
                );
                return Err(("I21", message));
            }
            if *leader == ownership.leader {
                held_since = holder.since;
            }
        }
        self.holder = Some(Holder {
            ownership,
            since: held_since,
            renewed_at: now,
        });
        Ok(())
    }

    /// Returns the leader that wrote last, if it took over the name before `cutoff` and its lease has not expired.
    pub(crate) fn lease_holder(&self, cutoff: Millis, now: Millis) -> Option<&NodeId> {
        let holder = self.holder.as_ref()?;
        (holder.since < cutoff && holder.has_lease(now)).then_some(&holder.ownership.leader)
    }
}
