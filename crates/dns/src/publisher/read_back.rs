//! Verification reads of a zone. Status reports their results rather than the leader's own writes.

use std::collections::BTreeSet;
use std::time::{Duration, SystemTime};

use tokio::time::Instant;

use super::PublicationInput;
use super::reconciler::ZoneReconciler;
use crate::fence::Ownership;
use crate::provider::ProviderError;
use crate::record::RecordSet;

/// How often the fleet's names are read while a member is unreachable, and may therefore act as a second leader.
const DEGRADED_INTERVAL: Duration = Duration::from_secs(5);

/// The number of record sets that Route 53 returns per request.
const PAGE_SIZE: usize = 300;

/// The result of the last successful read of the fleet's names.
#[derive(Debug)]
pub(super) struct LastRead {
    pub(super) records: Vec<RecordSet>,
    pub(super) at: Instant,
    pub(super) wall_time: SystemTime,
    /// Whether this leader has changed a name since the read.
    pub(super) is_outdated: bool,
}

impl ZoneReconciler {
    /// Returns when the fleet's names have to be read again, if that is before the next periodic read of the whole zone.
    pub(super) fn read_back_due(&self, input: &PublicationInput) -> Option<Instant> {
        let last = self.last_read.as_ref()?;
        // Writes that are still pending go first.
        if last.is_outdated {
            return Some(if self.is_unfinished {
                last.at + DEGRADED_INTERVAL
            } else {
                last.at
            });
        }
        // The first read waits too, so that it does not delay the removal of the unreachable member.
        let since = self.degraded_since?.max(last.at);
        // The reads of all zones together use at most half of the request budget.
        let records = input.publication.records.iter();
        let zones: BTreeSet<_> = records.map(|record| &record.zone).collect();
        let requests = self.zone_pages().min(self.name_pages()) * zones.len();
        let requests = u32::try_from(requests).unwrap_or(u32::MAX);
        let budget = u32::from(input.publication.requests_per_second.max(1));
        Some(since + DEGRADED_INTERVAL.max(Duration::from_secs(2) * requests / budget))
    }

    /// Reads the fleet's names, or the whole zone if that takes fewer requests.
    pub(super) async fn read_back(&mut self) -> Result<(), ProviderError> {
        let is_small = self.zone_pages() <= self.name_pages();
        let Some(mut records) = self.records.clone().filter(|_| !is_small) else {
            return self.read().await;
        };
        let names = self.names.keys();
        let names = names.flat_map(|name| [name.clone(), Ownership::record_name(name)]);
        let names: BTreeSet<_> = names.collect();
        let started = Instant::now();
        let mut fresh = self.provider().records_at(&names).await?.sets;
        fresh.retain(|set| names.contains(&set.key.name));
        // Pages may overlap.
        fresh.sort();
        fresh.dedup_by(|left, right| left.key == right.key);
        records.retain(|set| !names.contains(&set.key.name));
        records.extend(fresh);
        self.record_read(records, started);
        Ok(())
    }

    fn zone_pages(&self) -> usize {
        self.records.as_ref().map_or(0, Vec::len) / PAGE_SIZE + 1
    }

    /// Returns the number of requests that a read of each name and of its ownership record takes.
    fn name_pages(&self) -> usize {
        self.names.len() * 2 + 1
    }
}
