//! Amazon Route 53 as a provider.
//!
//! A client finds zones ([`Route53::zone`]); each zone is a [`Provider`](crate::Provider). The SDK retries nothing but what gets
//! credentials: the publisher pauses, looks again, and decides anew. Every request spends a token of a [`Budget`].

mod call;
mod checks;
mod convert;
mod zone;

use std::sync::Arc;
use std::time::Duration;

use aws_sdk_route53::Client;
use aws_sdk_route53::types::HostedZoneConfig;
use hafleet_aws::{Reloadable, StaticKey};
use hafleet_model::spec::DnsProvider;

use crate::budget::Budget;
use crate::provider::ProviderError;
use crate::record::normal;
use call::Api;
use checks::Checks;
use zone::Route53Zone;

/// Health checks can be made each two seconds, and 50 in one stroke, in the whole account (Amazon Route 53 Developer Guide, "API
/// request throttling"). Half of the stroke is left to others.
const CREATE_EACH: Duration = Duration::from_secs(2);
const CREATE_AT_ONCE: u32 = 25;

/// Requests about health checks in a second. Those about records have a budget of their own.
const CHECKS_PER_SECOND: u16 = 2;

/// How Route53 is asked. The default leaves all to the SDK's own sources, as for EC2.
#[derive(Debug, Clone)]
pub struct Route53Settings {
    /// How long one request may take.
    pub timeout: Duration,
    /// Where Route53 is, in place of the SDK's `AWS_ENDPOINT_URL_ROUTE_53` and of AWS itself.
    pub endpoint: Option<String>,
    /// Says which partition of AWS is asked, and where credentials come from, in place of the environment's, the profile's or
    /// the instance's.
    pub region: Option<String>,
    /// A key in place of the SDK's own sources.
    pub key: Option<StaticKey>,
    /// Record sets on a page, 1 to 300 (Amazon Route 53 API Reference, `ListResourceRecordSets`, `MaxItems`).
    pub page_size: u16,
}

impl Default for Route53Settings {
    fn default() -> Self {
        Self {
            timeout: Duration::from_secs(10),
            endpoint: None,
            region: None,
            key: None,
            page_size: 300,
        }
    }
}

/// A client of Route53. Cheap to clone; clones share connections, credentials and the budget.
#[derive(Debug, Clone)]
pub struct Route53 {
    settings: Route53Settings,
    budget: Budget,
    /// For requests about health checks, and for new ones.
    checks: (Budget, Budget),
    client: Arc<Reloadable<Client>>,
}

impl Route53 {
    /// One that has asked nothing yet.
    pub fn new(settings: Route53Settings, budget: Budget) -> Self {
        Self {
            settings,
            budget,
            checks: (
                Budget::new(CHECKS_PER_SECOND),
                Budget::slow(CREATE_EACH, CREATE_AT_ONCE),
            ),
            client: Arc::default(),
        }
    }

    /// The zone of that id or name.
    ///
    /// # Errors
    /// When there is none of that name, or more than one: then its id has to be given. That there is none of an id shows when it
    /// is read.
    pub async fn zone(&self, zone: &str) -> Result<Route53Zone, ProviderError> {
        let id = match DnsProvider::Route53.zone_id(zone) {
            Some(id) => id.to_owned(),
            None => self.zone_named(zone).await?,
        };
        let api = self.api(zone);
        let (budget, creations) = self.checks.clone();
        let checks = Checks {
            api: Api {
                budget,
                ..api.clone()
            },
            creations,
        };
        Ok(Route53Zone::new(api, checks, id, self.settings.page_size))
    }

    async fn zone_named(&self, name: &str) -> Result<String, ProviderError> {
        let api = self.api(name);
        let request = api
            .client()
            .await
            .list_hosted_zones_by_name()
            .dns_name(normal(name));
        let found = api.ask("ListHostedZonesByName", request.send()).await?;
        // They begin at the name, in the order of names.
        let zones: Vec<_> = found
            .hosted_zones()
            .iter()
            .filter(|zone| normal(zone.name()) == normal(name))
            .collect();
        let id = |id: &str| id.trim_start_matches("/hostedzone/").to_owned();
        match zones.as_slice() {
            [zone] => Ok(id(zone.id())),
            [] => Err(ProviderError::Zone {
                what: name.to_owned(),
                why: "Route 53 has no hosted zone with this name".to_owned(),
            }),
            several => {
                let ids: Vec<_> = several
                    .iter()
                    .map(|zone| {
                        let is_private = zone.config().is_some_and(HostedZoneConfig::private_zone);
                        let kind = if is_private { "private" } else { "public" };
                        format!("{} ({kind})", id(zone.id()))
                    })
                    .collect();
                Err(ProviderError::Zone {
                    what: name.to_owned(),
                    why: format!(
                        "several hosted zones have this name; set `zone` to one of these IDs: {}",
                        ids.join(", ")
                    ),
                })
            }
        }
    }

    fn api(&self, zone: &str) -> Api {
        Api {
            settings: self.settings.clone(),
            client: Arc::clone(&self.client),
            budget: self.budget.clone(),
            zone: zone.to_owned(),
        }
    }
}
