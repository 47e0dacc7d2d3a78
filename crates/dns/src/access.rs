//! Tests whether this node may publish a name, without changing the zone.

use std::collections::BTreeSet;

use hafleet_model::spec::PublishedName;

use crate::fence::Ownership;
use crate::provider::{Change, ProviderError, ZoneLookup};
use crate::record::{RecordSet, RecordType};

/// Checks that this node can read the zone of `record` and may write to it.
///
/// No provider has a dry run, so this requests the deletion of an ownership record with a value that never exists. The
/// provider authorises the request before it rejects the change.
///
/// # Errors
/// Fails if the zone cannot be read, or if the write fails for any reason other than its content.
pub async fn check_access(
    zones: &dyn ZoneLookup,
    record: &PublishedName,
) -> Result<(), ProviderError> {
    let provider = zones.open(&record.provider, &record.zone).await?;
    provider.records_at(&BTreeSet::new()).await?;
    let name = Ownership::record_name(&record.name);
    let value = "\"hafleet permission check\"".to_owned();
    let absent = RecordSet::simple(&name, RecordType::Txt, 60, [value]);
    match provider.change(&[Change::Delete(absent)]).await {
        Ok(_) | Err(ProviderError::Rejected { .. }) => Ok(()),
        Err(error) => Err(error),
    }
}
