//! Remembers failed moves and *dry runs* for each pair of Elastic IP and network interface. This module does no I/O.
//!
//! A dry run is an EC2 call that only tests the permission for a move. A *target* is a private address on an interface.

use std::collections::BTreeMap;
use std::time::Duration;

use hafleet_aws::{ElasticIp, PrivateAddress, SourceError};
use hafleet_kit::Backoff;
use tokio::time::Instant;

/// The delay before a failed move is retried. Each attempt closes the connections of the Elastic IP's clients. The
/// delay therefore applies only while clients can still reach the Elastic IP on its current node.
const RETRY_BACKOFF: Backoff = Backoff::new(Duration::from_secs(60), Duration::from_secs(1800));
/// How long a failure is remembered if the move is not retried. This must exceed the longest backoff.
const FAILURE_TTL: Duration = Duration::from_secs(3600);
/// The delay until the next dry run if the last dry run showed that the move is permitted.
const GRANTED_RECHECK_INTERVAL: Duration = Duration::from_secs(600);
/// The delay until the next dry run if the last dry run had any other result.
const RECHECK_INTERVAL: Duration = Duration::from_secs(10);

/// An allocation ID and a network interface ID.
type Key = (String, String);

fn key(address: &ElasticIp, target: &PrivateAddress) -> Key {
    (address.id.clone(), target.interface.clone())
}

#[derive(Debug, Default)]
pub(super) struct TargetHistory {
    failures: BTreeMap<Key, Failure>,
    dry_runs: BTreeMap<Key, DryRun>,
}

#[derive(Debug)]
pub(super) struct Failure {
    pub(super) error: SourceError,
    pub(super) failed_at: Instant,
    instance: String,
    backoff: Backoff,
    /// The end of the backoff, or `None` once it has passed.
    retry_at: Option<Instant>,
}

#[derive(Debug)]
struct DryRun {
    permission: Permission,
    recheck_at: Instant,
}

#[derive(Debug)]
enum Permission {
    Granted,
    Denied(SourceError),
    /// The dry run failed without a denial, or the Elastic IP was unassociated. Without an association, a dry run
    /// cannot test the permission for `DisassociateAddress`.
    Unknown,
}

impl TargetHistory {
    /// Clears the backoffs and records that have expired at `now`.
    pub(super) fn expire(&mut self, now: Instant) {
        self.failures.retain(|_, failure| {
            failure.retry_at = failure.retry_at.filter(|retry_at| now < *retry_at);
            now < failure.failed_at + FAILURE_TTL
        });
        self.dry_runs
            .retain(|_, dry_run| now < dry_run.recheck_at + GRANTED_RECHECK_INTERVAL);
    }

    /// Records a failed attempt to move `address` to `target`, and doubles the backoff.
    pub(super) fn record_failure(
        &mut self,
        address: &ElasticIp,
        target: &PrivateAddress,
        error: SourceError,
        now: Instant,
    ) {
        let previous = self.failures.remove(&key(address, target));
        let mut backoff = previous.map_or(RETRY_BACKOFF, |previous| previous.backoff);
        let failure = Failure {
            error,
            failed_at: now,
            instance: target.instance.clone(),
            retry_at: Some(now + backoff.next_delay()),
            backoff,
        };
        self.failures.insert(key(address, target), failure);
    }

    pub(super) fn record_success(&mut self, address: &ElasticIp, target: &PrivateAddress) {
        self.failures.remove(&key(address, target));
    }

    pub(super) fn clear_failures(&mut self, instance: &str) {
        self.failures
            .retain(|_, failure| failure.instance != instance);
    }

    pub(super) fn failure(&self, address: &ElasticIp, target: &PrivateAddress) -> Option<&Failure> {
        self.failures.get(&key(address, target))
    }

    pub(super) fn is_backing_off(&self, address: &ElasticIp, target: &PrivateAddress) -> bool {
        self.failure(address, target)
            .is_some_and(|failure| failure.retry_at.is_some())
    }

    pub(super) fn record_dry_run(
        &mut self,
        address: &ElasticIp,
        target: &PrivateAddress,
        result: &Result<(), SourceError>,
        now: Instant,
    ) {
        let (permission, interval) = match result {
            Ok(()) if address.association.is_some() => {
                (Permission::Granted, GRANTED_RECHECK_INTERVAL)
            }
            Err(error @ SourceError::Denied { .. }) => {
                (Permission::Denied(error.clone()), RECHECK_INTERVAL)
            }
            _ => (Permission::Unknown, RECHECK_INTERVAL),
        };
        let dry_run = DryRun {
            permission,
            recheck_at: now + interval,
        };
        self.dry_runs.insert(key(address, target), dry_run);
    }

    /// Returns when the next dry run is due, or `None` if no dry run is recorded.
    pub(super) fn recheck_at(
        &self,
        address: &ElasticIp,
        target: &PrivateAddress,
    ) -> Option<Instant> {
        Some(self.dry_runs.get(&key(address, target))?.recheck_at)
    }

    pub(super) fn is_granted(&self, address: &ElasticIp, target: &PrivateAddress) -> bool {
        let dry_run = self.dry_runs.get(&key(address, target));
        dry_run.is_some_and(|dry_run| matches!(dry_run.permission, Permission::Granted))
    }

    pub(super) fn denial(
        &self,
        address: &ElasticIp,
        target: &PrivateAddress,
    ) -> Option<&SourceError> {
        match &self.dry_runs.get(&key(address, target))?.permission {
            Permission::Denied(error) => Some(error),
            Permission::Granted | Permission::Unknown => None,
        }
    }
}
