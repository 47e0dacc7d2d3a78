//! All pages of `DescribeInstances`, or none.

use std::collections::{BTreeMap, BTreeSet, HashSet};

use aws_sdk_ec2::types::{Filter, Instance as Described, InstanceLifecycleType};
use hafleet_aws::{Filters, Instance, SourceError};

use crate::reading;
use crate::region_client::RegionClient;

/// Instances that were found.
#[derive(Debug, Default)]
pub(crate) struct Instances {
    /// All, by id.
    pub(crate) all: BTreeMap<String, Instance>,
    /// Those that EC2 may take away at any time.
    pub(crate) spot: BTreeSet<String>,
}

/// Adds the instances that match all `filters` to `found`.
pub(crate) async fn instances(
    client: &RegionClient,
    filters: &Filters,
    found: &mut Instances,
) -> Result<(), SourceError> {
    let take = |id: &str, instance: &Described| {
        let read = reading::instance(instance, &client.name.region);
        found
            .all
            .extend(read.map(|instance| (id.to_owned(), instance)));
        if instance.instance_lifecycle == Some(InstanceLifecycleType::Spot) {
            found.spot.insert(id.to_owned());
        }
    };
    each(client, filters, take).await
}

/// The states of those that match all `filters`, by id.
pub(crate) async fn states(
    client: &RegionClient,
    filters: &Filters,
) -> Result<BTreeMap<String, String>, SourceError> {
    let mut found = BTreeMap::new();
    let take = |id: &str, instance: &Described| {
        let state = instance.state().and_then(|state| state.name());
        found.extend(state.map(|state| (id.to_owned(), state.as_str().to_owned())));
    };
    each(client, filters, take).await?;
    Ok(found)
}

/// Hands each instance of all pages, with its id, to `take`.
async fn each(
    client: &RegionClient,
    filters: &Filters,
    mut take: impl FnMut(&str, &Described),
) -> Result<(), SourceError> {
    let what = client.call("EC2 DescribeInstances");
    let filters = filters.iter().map(|(name, values)| {
        Filter::builder()
            .name(name)
            .set_values(Some(values.clone()))
            .build()
    });
    let filters: Vec<_> = filters.collect();
    let mut pages = Pages::default();
    loop {
        let sdk = client.acquire().await;
        let page = sdk
            .ec2
            .describe_instances()
            .set_filters(Some(filters.clone()))
            .max_results(client.instances_a_page())
            .set_next_token(pages.token());
        let page = Box::pin(page.send()).await;
        let page = page.map_err(|error| client.failure(&what, &error))?;
        for reservation in page.reservations() {
            for instance in reservation.instances() {
                let Some(id) = instance.instance_id() else {
                    return Err(SourceError::malformed(what, "an instance has no ID"));
                };
                take(id, instance);
            }
        }
        if !pages.go_on(&what, page.next_token())? {
            return Ok(());
        }
    }
}

/// Where in a row of pages one is. A page may be empty and not be the last; the last has no token.
#[derive(Debug, Default)]
pub(crate) struct Pages {
    token: Option<String>,
    seen: HashSet<String>,
}

impl Pages {
    /// The token for the next page.
    pub(crate) fn token(&self) -> Option<String> {
        self.token.clone()
    }

    /// Takes the token of a page; whether there are more. One that came before would go round for ever.
    pub(crate) fn go_on(&mut self, what: &str, next: Option<&str>) -> Result<bool, SourceError> {
        let Some(next) = next.filter(|token| !token.is_empty()) else {
            return Ok(false);
        };
        if !self.seen.insert(next.to_owned()) {
            return Err(SourceError::malformed(
                what,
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
    fn pages_end_without_a_token_and_never_go_round() {
        let mut pages = Pages::default();
        assert_eq!(pages.token(), None);
        assert_eq!(pages.go_on("EC2", Some("a")), Ok(true));
        assert_eq!(pages.token().as_deref(), Some("a"));
        assert_eq!(pages.go_on("EC2", Some("b")), Ok(true));
        assert!(matches!(
            pages.go_on("EC2", Some("a")),
            Err(SourceError::Malformed { .. })
        ));
        assert_eq!(pages.go_on("EC2", None), Ok(false));
        assert_eq!(pages.go_on("EC2", Some("")), Ok(false));
    }
}
