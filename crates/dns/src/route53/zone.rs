//! The [`Provider`] implementation for a Route 53 hosted zone.

use std::collections::{BTreeMap, BTreeSet};

use async_trait::async_trait;
use aws_sdk_route53::types::{ChangeBatch, ChangeStatus as ApiStatus, RrType};
use hafleet_model::FleetName;

use super::api::ApiClient;
use super::checks::HealthCheckClient;
use super::convert;
use crate::checks::{CheckSyncResult, DesiredCheck};
use crate::provider::{Change, ChangeId, ChangeStatus, Provider, ProviderError, ZoneExcerpt};
use crate::record::{RecordSet, normalize_name};

const MAX_PAGE_SIZE: u16 = 300;
const MAX_CHANGES_PER_BATCH: usize = 1000;
const MAX_CHARACTERS_PER_BATCH: usize = 32_000;

#[derive(Debug, Clone)]
pub struct Route53Zone {
    api: ApiClient,
    pub(super) checks: HealthCheckClient,
    pub(super) id: String,
    page_size: u16,
}

/// The position at which a page of record sets starts. The default selects the first page, which starts at the apex.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
struct PageCursor {
    name: Option<String>,
    record_type: Option<RrType>,
    identifier: Option<String>,
}

impl PageCursor {
    fn is_at(&self, name: &str) -> bool {
        self.name.as_deref().map(normalize_name).as_deref() == Some(name)
    }
}

impl Route53Zone {
    pub(super) fn new(
        api: ApiClient,
        checks: HealthCheckClient,
        id: String,
        page_size: u16,
    ) -> Self {
        Self {
            api,
            checks,
            id,
            page_size,
        }
    }

    /// Returns the page that starts at `cursor`, and the cursor of the next page.
    async fn list_page(
        &self,
        cursor: &PageCursor,
    ) -> Result<(Vec<RecordSet>, Option<PageCursor>), ProviderError> {
        let request = self
            .api
            .client()
            .await
            .list_resource_record_sets()
            .hosted_zone_id(&self.id)
            .max_items(i32::from(self.page_size.clamp(1, MAX_PAGE_SIZE)))
            .set_start_record_name(cursor.name.clone())
            .set_start_record_type(cursor.record_type.clone())
            .set_start_record_identifier(cursor.identifier.clone());
        let response = self
            .api
            .send("ListResourceRecordSets", request.send())
            .await?;
        let next = response.is_truncated().then_some(PageCursor {
            name: response.next_record_name,
            record_type: response.next_record_type,
            identifier: response.next_record_identifier,
        });
        if next
            .as_ref()
            .is_some_and(|next| next.name.is_none() || next == cursor)
        {
            return Err(self.unreachable_error(
                "the record set list is truncated but has no valid next marker",
            ));
        }
        let sets = response.resource_record_sets.iter();
        let sets = sets.map(|set| convert::from_api_set(set, &self.id));
        Ok((sets.collect(), next))
    }

    /// Builds the error for a malformed response. Such a response is handled as if Route 53 were unreachable.
    fn unreachable_error(&self, reason: &str) -> ProviderError {
        ProviderError::Unreachable {
            what: self.api.zone.clone(),
            reason: reason.to_owned(),
        }
    }
}

#[async_trait]
impl Provider for Route53Zone {
    fn zone(&self) -> &str {
        &self.id
    }

    async fn records(&self) -> Result<Vec<RecordSet>, ProviderError> {
        // Collect the sets by key, because pages can overlap if the zone changes between requests.
        let mut records = BTreeMap::new();
        let mut next_page = Some(PageCursor::default());
        while let Some(cursor) = next_page {
            let (sets, next) = self.list_page(&cursor).await?;
            records.extend(sets.into_iter().map(|set| (set.key.clone(), set)));
            next_page = next;
        }
        Ok(records.into_values().collect())
    }

    /// Reads the zone's first page. If the zone has more pages, also reads the pages that start at each of `names`.
    ///
    /// The result shows whether each name has subdomains, because Route 53 lists subdomains directly after their parent
    /// (Amazon Route 53 API Reference, `ListResourceRecordSets`, "Sort order").
    async fn records_at(&self, names: &BTreeSet<String>) -> Result<ZoneExcerpt, ProviderError> {
        let (mut sets, second_page) = self.list_page(&PageCursor::default()).await?;
        let is_complete = second_page.is_none();
        if is_complete {
            return Ok(ZoneExcerpt { sets, is_complete });
        }
        for name in names {
            let mut next_page = Some(PageCursor {
                name: Some(name.clone()),
                ..PageCursor::default()
            });
            // The sets at `name` may span several pages, so continue while the next page still starts at `name`.
            while let Some(cursor) = next_page.take_if(|page| page.is_at(name)) {
                let (page_sets, next) = self.list_page(&cursor).await?;
                sets.extend(page_sets);
                next_page = next;
            }
        }
        Ok(ZoneExcerpt { sets, is_complete })
    }

    async fn change(&self, batch: &[Change]) -> Result<ChangeId, ProviderError> {
        let changes: Result<Vec<_>, _> = batch.iter().map(convert::to_api_change).collect();
        let change_batch = changes.and_then(|changes| {
            ChangeBatch::builder()
                .comment("hafleet")
                .set_changes(Some(changes))
                .build()
        });
        let change_batch = change_batch.map_err(|error| ProviderError::Rejected {
            what: self.api.zone.clone(),
            reason: error.to_string(),
        })?;
        let request = self
            .api
            .client()
            .await
            .change_resource_record_sets()
            .hosted_zone_id(&self.id)
            .change_batch(change_batch);
        let response = self
            .api
            .send("ChangeResourceRecordSets", request.send())
            .await?;
        let id = response.change_info().map(|info| info.id().to_owned());
        id.map(ChangeId)
            .ok_or_else(|| self.unreachable_error("the response contains no change ID"))
    }

    async fn status(&self, change: &ChangeId) -> Result<ChangeStatus, ProviderError> {
        let request = self.api.client().await.get_change().id(&change.0);
        let response = self.api.send("GetChange", request.send()).await?;
        let status = response.change_info().map(|info| info.status().clone());
        Ok(match status {
            Some(ApiStatus::Insync) => ChangeStatus::InSync,
            _ => ChangeStatus::Pending,
        })
    }

    fn max_changes(&self) -> usize {
        MAX_CHANGES_PER_BATCH
    }

    fn max_characters(&self) -> usize {
        MAX_CHARACTERS_PER_BATCH
    }

    async fn sync_checks(
        &self,
        fleet: &FleetName,
        desired: &[DesiredCheck],
    ) -> Result<CheckSyncResult, ProviderError> {
        self.ensure_checks(fleet, desired).await
    }

    async fn prune_checks(
        &self,
        fleet: &FleetName,
        keep: &BTreeSet<String>,
    ) -> Result<(), ProviderError> {
        self.delete_checks_except(fleet, keep).await
    }
}
