//! The Amazon Route 53 provider.
//!
//! [`Route53::zone`] looks up a hosted zone and returns its [`Provider`](crate::Provider). Every request spends a token
//! from a rate limiter, the [`Budget`].
//!
//! The AWS SDK retries only the loading of credentials. Any other failure is returned to the caller, which backs off,
//! rereads the zone and plans its changes again.

mod api;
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
use crate::record::normalize_name;
use api::ApiClient;
use checks::HealthCheckClient;
use zone::Route53Zone;

/// An account can create one health check every two seconds, with a burst of 50 (Amazon Route 53 Developer Guide, "API
/// request throttling"). hafleet uses half of that burst, and leaves the rest for other programs in the account.
const CHECK_CREATION_INTERVAL: Duration = Duration::from_secs(2);
const CHECK_CREATION_BURST: u32 = 25;

/// The rate limit for API calls that manage health checks. Calls that manage DNS records have a separate [`Budget`].
const CHECK_REQUESTS_PER_SECOND: u16 = 2;

/// Settings of the Route 53 client. For each `None` field, the AWS SDK uses its standard configuration sources.
#[derive(Debug, Clone)]
pub struct Route53Settings {
    pub timeout: Duration,
    /// An endpoint URL that overrides `AWS_ENDPOINT_URL_ROUTE_53` and the default endpoint.
    pub endpoint: Option<String>,
    /// The region that selects the AWS partition and the credential endpoints. Overrides the environment, the profile
    /// and the instance metadata.
    pub region: Option<String>,
    /// An access key to use instead of the SDK's credential chain.
    pub key: Option<StaticKey>,
    /// The number of record sets per page, from 1 to 300 (Amazon Route 53 API Reference, `ListResourceRecordSets`,
    /// `MaxItems`).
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

/// A Route 53 client. Clones are cheap and share connections, credentials and budgets.
#[derive(Debug, Clone)]
pub struct Route53 {
    settings: Route53Settings,
    budget: Budget,
    check_request_budget: Budget,
    check_creation_budget: Budget,
    client: Arc<Reloadable<Client>>,
}

impl Route53 {
    /// Creates a client without sending any request.
    pub fn new(settings: Route53Settings, budget: Budget) -> Self {
        Self {
            settings,
            budget,
            check_request_budget: Budget::new(CHECK_REQUESTS_PER_SECOND),
            check_creation_budget: Budget::with_interval(
                CHECK_CREATION_INTERVAL,
                CHECK_CREATION_BURST,
            ),
            client: Arc::default(),
        }
    }

    /// Returns the hosted zone with the given ID or name.
    ///
    /// # Errors
    /// Fails if no zone or several zones have the name. An unknown ID is not detected until the zone is read.
    pub async fn zone(&self, zone: &str) -> Result<Route53Zone, ProviderError> {
        let id = match DnsProvider::Route53.zone_id(zone) {
            Some(id) => id.to_owned(),
            None => self.find_zone_id(zone).await?,
        };
        let api = self.api(zone);
        let checks = HealthCheckClient {
            api: ApiClient {
                budget: self.check_request_budget.clone(),
                ..api.clone()
            },
            creations: self.check_creation_budget.clone(),
        };
        Ok(Route53Zone::new(api, checks, id, self.settings.page_size))
    }

    async fn find_zone_id(&self, name: &str) -> Result<String, ProviderError> {
        let api = self.api(name);
        let request = api
            .client()
            .await
            .list_hosted_zones_by_name()
            .dns_name(normalize_name(name));
        let response = api.send("ListHostedZonesByName", request.send()).await?;
        // The list starts at the requested name and continues with other zones in name order.
        let zones: Vec<_> = response
            .hosted_zones()
            .iter()
            .filter(|zone| normalize_name(zone.name()) == normalize_name(name))
            .collect();
        let strip_id_prefix = |id: &str| id.trim_start_matches("/hostedzone/").to_owned();
        match zones.as_slice() {
            [zone] => Ok(strip_id_prefix(zone.id())),
            [] => Err(ProviderError::InvalidZone {
                what: name.to_owned(),
                reason: "Route 53 has no hosted zone with this name".to_owned(),
            }),
            several => {
                let ids: Vec<_> = several
                    .iter()
                    .map(|zone| {
                        let is_private = zone.config().is_some_and(HostedZoneConfig::private_zone);
                        let kind = if is_private { "private" } else { "public" };
                        format!("{} ({kind})", strip_id_prefix(zone.id()))
                    })
                    .collect();
                Err(ProviderError::InvalidZone {
                    what: name.to_owned(),
                    reason: format!(
                        "several hosted zones have this name; set `zone` to one of these IDs: {}",
                        ids.join(", ")
                    ),
                })
            }
        }
    }

    fn api(&self, zone: &str) -> ApiClient {
        ApiClient {
            settings: self.settings.clone(),
            client: Arc::clone(&self.client),
            budget: self.budget.clone(),
            zone: zone.to_owned(),
        }
    }
}
