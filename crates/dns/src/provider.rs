//! The contract of DNS providers. Route53 is the first of them.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use async_trait::async_trait;
use hafleet_model::FleetName;
use hafleet_model::spec::DnsProvider;

use crate::checks::{Kept, WantedCheck};
use crate::record::RecordSet;
use crate::room::Room;

/// One change of a batch.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum Change {
    /// The set has to be there exactly so, and goes.
    Delete(RecordSet),
    /// There may be no set of that key, and this one comes.
    Create(RecordSet),
    /// The set of that key becomes this one, whether there was one or not.
    Upsert(RecordSet),
}

impl Change {
    /// The set that it is about.
    pub fn record(&self) -> &RecordSet {
        match self {
            Self::Delete(record) | Self::Create(record) | Self::Upsert(record) => record,
        }
    }
}

/// A change that was accepted, for asking how far it is.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ChangeId(pub String);

/// How far a change is.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ChangeStatus {
    /// Some name servers may still answer as before.
    Pending,
    /// All name servers have it (Route53: `INSYNC`).
    InSync,
}

/// A part of a zone's record sets.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Excerpt {
    /// The sets.
    pub sets: Vec<RecordSet>,
    /// Whether these are all that the zone has.
    pub is_whole: bool,
}

/// An error of a provider.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[expect(missing_docs, reason = "messages say what their fields are")]
pub enum ProviderError {
    /// The batch does not fit what is there, or a record of it is wrong. Nothing of it was done.
    #[error("{what} rejected the changes: {why}")]
    Rejected { what: String, why: String },
    /// It has too much to do, or the change before is not done yet. Nothing was done.
    #[error("{what} is throttled: {why}")]
    Throttled { what: String, why: String },
    /// No answer came. Whether the change was made has to be read.
    #[error("{what} is unreachable: {why}")]
    Unknown { what: String, why: String },
    /// It answered that something of its own is broken. Whether the change was made has to be read. No other leader would hear
    /// anything else.
    #[error("{what} failed: {why}")]
    Broken { what: String, why: String },
    /// Credentials are missing or do not allow it.
    #[error("{what} denied access: {why}")]
    Refused { what: String, why: String },
    /// There is no such zone, or several.
    #[error("zone {what}: {why}")]
    Zone {
        what: String,
        /// What was found, and what to write instead.
        why: String,
    },
}

impl ProviderError {
    /// Whether a change that ended so may have been made all the same.
    pub fn leaves_open(&self) -> bool {
        matches!(self, Self::Unknown { .. } | Self::Broken { .. })
    }
}

/// Keeps one zone.
///
/// A batch is applied wholly or not at all, and [`Change::Delete`] applies only to a set that is exactly as given: the fence
/// rests on both.
#[async_trait]
pub trait Provider: Send + Sync + 'static {
    /// The provider's own name for the zone: the same for each way in which a spec may name it. Alias records name their
    /// target's zone so.
    fn zone(&self) -> &str;

    /// As whom the zone is changed, such as by the name of a key. Two providers of one zone can differ in that.
    fn identity(&self) -> &str {
        ""
    }

    /// All record sets of the zone.
    ///
    /// # Errors
    /// When they cannot be had whole.
    async fn records(&self) -> Result<Vec<RecordSet>, ProviderError>;

    /// All sets of `names`, and at least one of those below each, if it has any; also those of the zone's apex. Others may be
    /// among them.
    ///
    /// # Errors
    /// As [`records`](Self::records).
    async fn records_at(&self, _names: &BTreeSet<String>) -> Result<Excerpt, ProviderError> {
        let sets = self.records().await?;
        Ok(Excerpt {
            sets,
            is_whole: true,
        })
    }

    /// Makes the changes, all or none.
    ///
    /// # Errors
    /// Some [leave open](ProviderError::leaves_open) whether they were made; all others say that they were not.
    async fn change(&self, batch: &[Change]) -> Result<ChangeId, ProviderError>;

    /// How far a change is.
    ///
    /// # Errors
    /// When it cannot be asked.
    async fn status(&self, change: &ChangeId) -> Result<ChangeStatus, ProviderError>;

    /// Whether all that ask any name server of the zone hear these `texts`, by their names, which `change` wrote.
    ///
    /// # Errors
    /// When some of them cannot be asked.
    async fn is_everywhere(
        &self,
        change: &ChangeId,
        _texts: &BTreeMap<String, BTreeSet<String>>,
    ) -> Result<bool, ProviderError> {
        Ok(self.status(change).await? == ChangeStatus::InSync)
    }

    /// How many changes a batch may have. [`Change::Upsert`] counts double.
    fn max_changes(&self) -> usize;

    /// How many characters the values of a batch may have. Those of [`Change::Upsert`] count double.
    fn max_characters(&self) -> usize;

    /// The room of one name and type. The default is Route53's (Amazon Route 53 Developer Guide, "Quotas").
    fn room(&self) -> Room {
        Room {
            sets: 100,
            values: 400,
        }
    }

    /// Brings the fleet's health checks of the zone's names nearer to what is wanted, as far as the provider's pace allows
    /// without waiting. Others of the fleet stay.
    ///
    /// # Errors
    /// When it is not known which there are.
    async fn keep_checks(
        &self,
        _fleet: &FleetName,
        _wanted: &[WantedCheck],
    ) -> Result<Kept, ProviderError> {
        Ok(Kept::default())
    }

    /// Removes all health checks that the fleet has for names of the zone, but those of these ids.
    ///
    /// # Errors
    /// When some could not be removed.
    async fn drop_checks(
        &self,
        _fleet: &FleetName,
        _keep: &BTreeSet<String>,
    ) -> Result<(), ProviderError> {
        Ok(())
    }
}

/// Finds who keeps a zone.
#[async_trait]
pub trait Zones: Send + Sync + 'static {
    /// The provider of `zone`, as a spec names it.
    ///
    /// # Errors
    /// When there is no such zone or several, or when nobody can be asked.
    async fn open(
        &self,
        provider: &DnsProvider,
        zone: &str,
    ) -> Result<Arc<dyn Provider>, ProviderError>;
}
