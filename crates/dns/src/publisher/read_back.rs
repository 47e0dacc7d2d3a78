//! Schedules and performs *read-backs*, which read the fleet's DNS names from the provider again.
//!
//! A read-back follows each change, so that status output shows the provider's actual records.
//!
//! Read-backs also repeat while the fleet is *degraded*, which means that a member is unreachable. That member may be a
//! second leader on the other side of a partition, and the repeated reads detect its writes early.

use std::collections::BTreeSet;
use std::time::{Duration, SystemTime};

use tokio::time::Instant;

use super::PublicationInput;
use super::reconciler::ZoneReconciler;
use crate::fence::Ownership;
use crate::provider::ProviderError;
use crate::record::RecordSet;

/// The minimum interval between the periodic read-backs of a degraded fleet. It also applies to the read-back after a
/// write, while more writes are pending.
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
    /// Returns the time of the next read-back, or `None` if none is needed. The reconciler also reads the whole zone
    /// periodically, on a separate schedule.
    pub(super) fn next_read_back_at(&self, input: &PublicationInput) -> Option<Instant> {
        let last_read = self.last_read.as_ref()?;
        // After a write, read back immediately. If more writes are pending, wait, because writes are more urgent.
        if last_read.is_outdated {
            return Some(if self.is_unfinished {
                last_read.at + DEGRADED_INTERVAL
            } else {
                last_read.at
            });
        }

        // When a member becomes unreachable, wait a full interval before the first read-back. An immediate read would
        // delay that member's removal from DNS.
        let interval_start = self.degraded_since?.max(last_read.at);
        let records = input.publication.records.iter();
        let zones: BTreeSet<_> = records.map(|record| &record.zone).collect();
        let requests_per_zone = self
            .requests_to_read_zone()
            .min(self.requests_to_read_names());
        let requests = requests_per_zone * zones.len();
        let requests = u32::try_from(requests).unwrap_or(u32::MAX);
        let requests_per_second = u32::from(input.publication.requests_per_second.max(1));
        // The read-backs of all zones may use at most half of the API rate limit, hence the factor of 2.
        let rate_limited_interval = Duration::from_secs(2) * requests / requests_per_second;
        Some(interval_start + DEGRADED_INTERVAL.max(rate_limited_interval))
    }

    /// Reads the fleet's names, or the whole zone if that takes fewer requests.
    pub(super) async fn read_back(&mut self) -> Result<(), ProviderError> {
        let is_full_read_cheaper = self.requests_to_read_zone() <= self.requests_to_read_names();
        let Some(mut records) = self.records.clone().filter(|_| !is_full_read_cheaper) else {
            return self.read().await;
        };

        // Read each name and its ownership record, the TXT record that identifies the name's last writer.
        let names = self.name_states.keys();
        let names = names.flat_map(|name| [name.clone(), Ownership::record_name(name)]);
        let names: BTreeSet<_> = names.collect();
        let started = Instant::now();
        let mut fresh = self.provider().records_at(&names).await?.sets;
        fresh.retain(|set| names.contains(&set.key.name));
        // The provider's result pages may overlap, so remove duplicates.
        fresh.sort();
        fresh.dedup_by(|left, right| left.key == right.key);

        records.retain(|set| !names.contains(&set.key.name));
        records.extend(fresh);
        self.record_read(records, started);
        Ok(())
    }

    fn requests_to_read_zone(&self) -> usize {
        self.records.as_ref().map_or(0, Vec::len) / PAGE_SIZE + 1
    }

    /// Counts two requests per name (its records and its ownership record), plus one for the zone apex.
    fn requests_to_read_names(&self) -> usize {
        self.name_states.len() * 2 + 1
    }
}
