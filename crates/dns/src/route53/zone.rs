//! One hosted zone.

use std::collections::{BTreeMap, BTreeSet};

use async_trait::async_trait;
use aws_sdk_route53::types::{ChangeBatch, ChangeStatus as ApiStatus, RrType};
use hafleet_model::FleetName;

use super::call::Api;
use super::checks::Checks;
use super::convert;
use crate::checks::{Kept, WantedCheck};
use crate::provider::{Change, ChangeId, ChangeStatus, Excerpt, Provider, ProviderError};
use crate::record::{RecordSet, normal};

/// A hosted zone.
#[derive(Debug, Clone)]
pub struct Route53Zone {
    api: Api,
    pub(super) checks: Checks,
    pub(super) id: String,
    page_size: u16,
}

/// Where a page begins.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
struct Page {
    name: Option<String>,
    record_type: Option<RrType>,
    identifier: Option<String>,
}

impl Page {
    fn is_at(&self, name: &str) -> bool {
        self.name.as_deref().map(normal).as_deref() == Some(name)
    }
}

impl Route53Zone {
    pub(super) fn new(api: Api, checks: Checks, id: String, page_size: u16) -> Self {
        Self {
            api,
            checks,
            id,
            page_size,
        }
    }

    /// The sets of the page that begins at `page`, and where the next one does.
    async fn page(&self, page: &Page) -> Result<(Vec<RecordSet>, Option<Page>), ProviderError> {
        let request = self
            .api
            .client()
            .await
            .list_resource_record_sets()
            .hosted_zone_id(&self.id)
            .max_items(i32::from(self.page_size.clamp(1, 300)))
            .set_start_record_name(page.name.clone())
            .set_start_record_type(page.record_type.clone())
            .set_start_record_identifier(page.identifier.clone());
        let answer = self
            .api
            .ask("ListResourceRecordSets", request.send())
            .await?;
        let next = answer.is_truncated().then_some(Page {
            name: answer.next_record_name,
            record_type: answer.next_record_type,
            identifier: answer.next_record_identifier,
        });
        if next
            .as_ref()
            .is_some_and(|next| next.name.is_none() || next == page)
        {
            return Err(self.unknown("the record set list is truncated but has no valid next marker"));
        }
        let sets = answer.resource_record_sets.iter();
        let sets = sets.map(|set| convert::read(set, &self.id));
        Ok((sets.collect(), next))
    }

    fn unknown(&self, why: &str) -> ProviderError {
        ProviderError::Unknown {
            what: self.api.zone.clone(),
            why: why.to_owned(),
        }
    }
}

#[async_trait]
impl Provider for Route53Zone {
    fn zone(&self) -> &str {
        &self.id
    }

    async fn records(&self) -> Result<Vec<RecordSet>, ProviderError> {
        // A set that a page begins with is not always new: sets may have come and gone in between.
        let mut records = BTreeMap::new();
        let mut page = Some(Page::default());
        while let Some(at) = page {
            let (sets, next) = self.page(&at).await?;
            records.extend(sets.into_iter().map(|set| (set.key.clone(), set)));
            page = next;
        }
        Ok(records.into_values().collect())
    }

    /// What is below a name comes right after it (Amazon Route 53 API Reference, `ListResourceRecordSets`, "Sort order").
    async fn records_at(&self, names: &BTreeSet<String>) -> Result<Excerpt, ProviderError> {
        let (mut sets, rest) = self.page(&Page::default()).await?;
        let is_whole = rest.is_none();
        for name in names.iter().filter(|_| !is_whole) {
            let mut page = Some(Page {
                name: Some(name.clone()),
                ..Page::default()
            });
            while let Some(at) = page.take_if(|page| page.is_at(name)) {
                let (more, next) = self.page(&at).await?;
                sets.extend(more);
                page = next;
            }
        }
        Ok(Excerpt { sets, is_whole })
    }

    async fn change(&self, batch: &[Change]) -> Result<ChangeId, ProviderError> {
        let changes: Result<Vec<_>, _> = batch.iter().map(convert::change).collect();
        let built = changes.and_then(|changes| {
            ChangeBatch::builder()
                .comment("hafleet")
                .set_changes(Some(changes))
                .build()
        });
        let built = built.map_err(|error| ProviderError::Rejected {
            what: self.api.zone.clone(),
            why: error.to_string(),
        })?;
        let request = self
            .api
            .client()
            .await
            .change_resource_record_sets()
            .hosted_zone_id(&self.id)
            .change_batch(built);
        let answer = self
            .api
            .ask("ChangeResourceRecordSets", request.send())
            .await?;
        let id = answer.change_info().map(|info| info.id().to_owned());
        id.map(ChangeId)
            .ok_or_else(|| self.unknown("the response contains no change ID"))
    }

    async fn status(&self, change: &ChangeId) -> Result<ChangeStatus, ProviderError> {
        let request = self.api.client().await.get_change().id(&change.0);
        let answer = self.api.ask("GetChange", request.send()).await?;
        let status = answer.change_info().map(|info| info.status().clone());
        Ok(match status {
            Some(ApiStatus::Insync) => ChangeStatus::InSync,
            _ => ChangeStatus::Pending,
        })
    }

    fn max_changes(&self) -> usize {
        1000
    }

    fn max_characters(&self) -> usize {
        32_000
    }

    async fn keep_checks(
        &self,
        fleet: &FleetName,
        wanted: &[WantedCheck],
    ) -> Result<Kept, ProviderError> {
        self.keep(fleet, wanted).await
    }

    async fn drop_checks(
        &self,
        fleet: &FleetName,
        keep: &BTreeSet<String>,
    ) -> Result<(), ProviderError> {
        self.drop_all_but(fleet, keep).await
    }
}
