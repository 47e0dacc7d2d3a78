//! The interface that DNS providers implement.
//!
//! A *set* is a [`RecordSet`]. Its *key* is its name, record type and optional identifier. A *batch* is a list of
//! [`Change`]s that the provider applies atomically.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use async_trait::async_trait;
use hafleet_model::FleetName;
use hafleet_model::spec::DnsProvider;

use crate::capacity::NameCapacity;
use crate::checks::{CheckSyncResult, DesiredCheck};
use crate::record::RecordSet;

/// One change in an atomic batch.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum Change {
    /// Deletes the set, which must exist with exactly this content.
    Delete(RecordSet),
    /// Creates the set. No set with the same key may exist.
    Create(RecordSet),
    /// Creates the set, or replaces the existing set with the same key.
    Upsert(RecordSet),
}

impl Change {
    pub fn record(&self) -> &RecordSet {
        match self {
            Self::Delete(record) | Self::Create(record) | Self::Upsert(record) => record,
        }
    }
}

/// The provider's ID for an accepted batch, used to poll its propagation.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ChangeId(pub String);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ChangeStatus {
    /// Some name servers may still serve the old records.
    Pending,
    /// All name servers have applied the batch (`INSYNC` in Route 53).
    InSync,
}

/// A subset of a zone's record sets.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ZoneExcerpt {
    pub sets: Vec<RecordSet>,
    /// Whether `sets` contains the entire zone.
    pub is_complete: bool,
}

/// A failed request to a DNS provider.
///
/// In each variant, `what` names the zone or the API call, and `reason` describes the failure.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ProviderError {
    /// The batch conflicts with the current records or contains an invalid record. Nothing was changed.
    #[error("{what} rejected the changes: {reason}")]
    Rejected { what: String, reason: String },
    /// The rate limit was exceeded, or the previous batch is still in progress. Nothing was changed.
    #[error("{what} is throttled: {reason}")]
    Throttled { what: String, reason: String },
    /// No valid response arrived. Only a read can show whether the batch was applied.
    #[error("{what} is unreachable: {reason}")]
    Unreachable { what: String, reason: String },
    /// The provider reported an internal error. This node is not at fault, so another leader would fail too.
    /// Only a read can show whether the batch was applied.
    #[error("{what} failed: {reason}")]
    ServerError { what: String, reason: String },
    /// The credentials are missing or invalid, or they lack a permission.
    #[error("{what} denied access: {reason}")]
    Denied { what: String, reason: String },
    /// The zone does not exist, or its name is ambiguous.
    #[error("zone {what}: {reason}")]
    InvalidZone {
        what: String,
        /// The problem, and how to correct it.
        reason: String,
    },
}

impl ProviderError {
    /// Returns whether the batch may have been applied despite this error.
    pub fn is_indeterminate(&self) -> bool {
        matches!(self, Self::Unreachable { .. } | Self::ServerError { .. })
    }
}

/// A client that reads and modifies one DNS zone.
///
/// [Fencing](crate::fence) depends on two guarantees: a batch is atomic, and [`Change::Delete`] succeeds only if the
/// set matches exactly.
#[async_trait]
pub trait Provider: Send + Sync + 'static {
    /// Returns the provider's canonical ID of the zone, even if the spec refers to the zone by name. Alias records need
    /// this ID, because an alias specifies the zone of its target.
    fn zone(&self) -> &str;

    /// Returns the name of the credential that this client uses for changes, such as a TSIG key name. The result is
    /// empty if all clients of the zone use the same credential.
    fn identity(&self) -> &str {
        ""
    }

    /// Reads all record sets of the zone.
    ///
    /// # Errors
    /// Fails if the zone cannot be read completely.
    async fn records(&self) -> Result<Vec<RecordSet>, ProviderError>;

    /// Reads the record sets at `names` and at the zone apex.
    ///
    /// In DNS, a name without records still exists if it has subdomains. For a name with subdomains, the result
    /// therefore includes at least one set of a subdomain.
    ///
    /// An implementation may return additional sets. The default implementation returns the whole zone.
    ///
    /// # Errors
    /// See [`records`](Self::records).
    async fn records_at(&self, _names: &BTreeSet<String>) -> Result<ZoneExcerpt, ProviderError> {
        let sets = self.records().await?;
        Ok(ZoneExcerpt {
            sets,
            is_complete: true,
        })
    }

    /// Applies `batch` atomically.
    ///
    /// # Errors
    /// After an [indeterminate](ProviderError::is_indeterminate) error the batch may have been applied. After any other
    /// error it was not.
    async fn change(&self, batch: &[Change]) -> Result<ChangeId, ProviderError>;

    /// Returns the propagation status of the batch whose ID is `change`.
    ///
    /// # Errors
    /// Fails if the provider cannot be queried.
    async fn status(&self, change: &ChangeId) -> Result<ChangeStatus, ProviderError>;

    /// Returns whether all name servers of the zone serve the TXT values that a batch wrote. `change` is the batch's
    /// ID, and `txt_values` is keyed by record name.
    ///
    /// # Errors
    /// Fails if a name server cannot be queried.
    async fn is_propagated(
        &self,
        change: &ChangeId,
        _txt_values: &BTreeMap<String, BTreeSet<String>>,
    ) -> Result<bool, ProviderError> {
        Ok(self.status(change).await? == ChangeStatus::InSync)
    }

    /// Returns the maximum size of a batch in records, where each value of a set is one record. [`Change::Upsert`]
    /// counts double.
    fn max_changes(&self) -> usize;

    /// Returns the maximum total length of a batch's values. [`Change::Upsert`] counts double.
    fn max_characters(&self) -> usize;

    /// Returns the maximum number of sets with the same name and type, and of values in one set. The defaults are the
    /// limits of Route 53 (Amazon Route 53 Developer Guide, "Quotas").
    fn capacity(&self) -> NameCapacity {
        NameCapacity {
            max_sets: 100,
            max_values: 400,
        }
    }

    /// Creates or updates the `desired` health checks, which the provider runs against the nodes. Never deletes a
    /// check. Returns early instead of waiting if the provider's rate limit is reached.
    ///
    /// The default implementation does nothing, for providers without health checks.
    ///
    /// # Errors
    /// Fails if the existing checks cannot be listed.
    async fn sync_checks(
        &self,
        _fleet: &FleetName,
        _desired: &[DesiredCheck],
    ) -> Result<CheckSyncResult, ProviderError> {
        Ok(CheckSyncResult::default())
    }

    /// Deletes the fleet's health checks for this zone, except those whose IDs are in `keep`.
    ///
    /// # Errors
    /// Fails if a check cannot be deleted.
    async fn prune_checks(
        &self,
        _fleet: &FleetName,
        _keep: &BTreeSet<String>,
    ) -> Result<(), ProviderError> {
        Ok(())
    }
}

#[async_trait]
pub trait ZoneLookup: Send + Sync + 'static {
    /// Returns the provider for `zone`, which is a zone name or ID from the spec.
    ///
    /// # Errors
    /// Fails if the zone does not exist or is ambiguous, or if the lookup fails.
    async fn open(
        &self,
        provider: &DnsProvider,
        zone: &str,
    ) -> Result<Arc<dyn Provider>, ProviderError>;
}
