//! Checks that this node's DNS provider credentials are sufficient to publish a name. The check never changes the zone.

use std::collections::BTreeSet;

use hafleet_model::spec::PublishedName;

use crate::fence::Ownership;
use crate::provider::{Change, ProviderError, ZoneLookup};
use crate::record::{RecordSet, RecordType};

const ARBITRARY_TTL: u32 = 60;

/// Checks that this node can read the zone of `published` and may write to it.
///
/// No DNS provider offers a dry run, so this function tries to delete a TXT record that does not exist. Providers check
/// permissions before they look for the record. A `Rejected` error therefore shows that this node has write access.
///
/// # Errors
/// Fails if the zone cannot be read, or if the deletion fails with any error other than `Rejected`.
pub async fn check_access(
    zones: &dyn ZoneLookup,
    published: &PublishedName,
) -> Result<(), ProviderError> {
    let provider = zones.open(&published.provider, &published.zone).await?;
    // Requesting an empty set of names is the cheapest test of read access.
    provider.records_at(&BTreeSet::new()).await?;
    let name = Ownership::record_name(&published.name);
    let value = "\"hafleet permission check\"".to_owned();
    let nonexistent_record = RecordSet::simple(&name, RecordType::Txt, ARBITRARY_TTL, [value]);
    match provider.change(&[Change::Delete(nonexistent_record)]).await {
        Ok(_) | Err(ProviderError::Rejected { .. }) => Ok(()),
        Err(error) => Err(error),
    }
}
