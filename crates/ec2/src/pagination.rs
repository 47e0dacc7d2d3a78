//! Pagination of `DescribeInstances` and other calls. An error on any page fails the whole call.

use std::collections::{BTreeMap, BTreeSet, HashSet};

use aws_sdk_ec2::types::{Filter, Instance as SdkInstance, InstanceLifecycleType};
use hafleet_aws::{Filters, Instance, SourceError};

use crate::convert;
use crate::region_client::RegionClient;

#[derive(Debug, Default)]
pub(crate) struct Instances {
    pub(crate) all: BTreeMap<String, Instance>,
    /// The IDs of the Spot Instances.
    pub(crate) spot: BTreeSet<String>,
}

pub(crate) async fn collect_instances(
    client: &RegionClient,
    filters: &Filters,
    results: &mut Instances,
) -> Result<(), SourceError> {
    let visit = |id: &str, instance: &SdkInstance| {
        let converted = convert::instance(instance, &client.target.region);
        results
            .all
            .extend(converted.map(|instance| (id.to_owned(), instance)));
        if instance.instance_lifecycle == Some(InstanceLifecycleType::Spot) {
            results.spot.insert(id.to_owned());
        }
    };
    for_each_instance(client, filters, visit).await
}

/// Returns the states of the instances that match all `filters`, by ID.
pub(crate) async fn states(
    client: &RegionClient,
    filters: &Filters,
) -> Result<BTreeMap<String, String>, SourceError> {
    let mut states = BTreeMap::new();
    let visit = |id: &str, instance: &SdkInstance| {
        let state = instance.state().and_then(|state| state.name());
        states.extend(state.map(|state| (id.to_owned(), state.as_str().to_owned())));
    };
    for_each_instance(client, filters, visit).await?;
    Ok(states)
}

async fn for_each_instance(
    client: &RegionClient,
    filters: &Filters,
    mut visit: impl FnMut(&str, &SdkInstance),
) -> Result<(), SourceError> {
    let operation = client.operation_name("EC2 DescribeInstances");
    let filters = filters.iter().map(|(name, values)| {
        Filter::builder()
            .name(name)
            .set_values(Some(values.clone()))
            .build()
    });
    let filters: Vec<_> = filters.collect();
    let mut pages = Paginator::default();
    loop {
        let sdk = client.acquire().await;
        let page = sdk
            .ec2
            .describe_instances()
            .set_filters(Some(filters.clone()))
            .max_results(client.page_size())
            .set_next_token(pages.token());
        let page = Box::pin(page.send()).await;
        let page = page.map_err(|error| client.convert_error(&operation, &error))?;
        for reservation in page.reservations() {
            for instance in reservation.instances() {
                let Some(id) = instance.instance_id() else {
                    return Err(SourceError::malformed(operation, "an instance has no ID"));
                };
                visit(id, instance);
            }
        }
        if !pages.advance(&operation, page.next_token())? {
            return Ok(());
        }
    }
}

/// The state of a paginated call. Only a page without a next token is the last. More pages can follow an empty page.
#[derive(Debug, Default)]
pub(crate) struct Paginator {
    token: Option<String>,
    seen_tokens: HashSet<String>,
}

impl Paginator {
    pub(crate) fn token(&self) -> Option<String> {
        self.token.clone()
    }

    /// Records a page's `next` token and returns whether more pages follow. A repeated token is an error, because it
    /// would cause an infinite loop.
    pub(crate) fn advance(
        &mut self,
        operation: &str,
        next: Option<&str>,
    ) -> Result<bool, SourceError> {
        let Some(next) = next.filter(|token| !token.is_empty()) else {
            return Ok(false);
        };
        if !self.seen_tokens.insert(next.to_owned()) {
            return Err(SourceError::malformed(
                operation,
                "a pagination token was repeated",
            ));
        }
        self.token = Some(next.to_owned());
        Ok(true)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pagination_ends_without_token_and_rejects_cycles() {
        let mut pages = Paginator::default();
        assert_eq!(pages.token(), None);
        assert_eq!(pages.advance("EC2", Some("a")), Ok(true));
        assert_eq!(pages.token().as_deref(), Some("a"));
        assert_eq!(pages.advance("EC2", Some("b")), Ok(true));
        assert!(matches!(
            pages.advance("EC2", Some("a")),
            Err(SourceError::Malformed { .. })
        ));
        assert_eq!(pages.advance("EC2", None), Ok(false));
        assert_eq!(pages.advance("EC2", Some("")), Ok(false));
    }
}
