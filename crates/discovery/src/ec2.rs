//! Discovers EC2 instances by polling. All queries share one client, which applies rate limits and counts API calls.
//!
//! Instance tags are interpreted in [`crate::mapping`], because backends that share a query may use different tags.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::Arc;

use async_trait::async_trait;
use hafleet_aws::{Ec2Api, Instance, InstanceQuery};
use tokio::time::{sleep, timeout};

use crate::response::{
    Address, AddressKind, DiscoveredServer, Readiness, SourceError, SourceResponse,
};
use crate::schedule::PollSchedule;
use crate::source::{ResponseSender, Source, SourceSettings};

#[derive(Debug)]
pub struct Ec2Source {
    client: Arc<dyn Ec2Api>,
    query: InstanceQuery,
    name: String,
    settings: SourceSettings,
}

impl Ec2Source {
    pub fn new(client: Arc<dyn Ec2Api>, query: InstanceQuery, settings: SourceSettings) -> Self {
        Self {
            client,
            name: format!("ec2{query}"),
            query,
            settings,
        }
    }

    async fn poll(&self) -> Result<SourceResponse, SourceError> {
        let time_limit = self.settings.timeout;
        // The shared client caches results. Reuse a result that is younger than half the poll interval.
        let max_age = self.settings.interval / 2;
        let request = self.client.cached_instances(&self.query, max_age);
        let instances = timeout(time_limit, request).await;
        let instances = instances.map_err(|_| {
            let reason = format!("no complete response within {time_limit:?}");
            SourceError::unreachable(&self.name, reason)
        })??;
        Ok(SourceResponse {
            warnings: instances
                .iter()
                .filter_map(|instance| instance.warning.clone())
                .collect(),
            servers: instances.into_iter().map(DiscoveredServer::from).collect(),
            ..SourceResponse::default()
        })
    }
}

#[async_trait]
impl Source for Ec2Source {
    async fn discover(&self, sender: &ResponseSender) {
        let mut schedule = PollSchedule::new(self.settings.interval);
        let mut logged_warnings = BTreeSet::new();
        loop {
            let delay = match self.poll().await {
                Ok(response) => {
                    for warning in response.warnings.difference(&logged_warnings) {
                        tracing::warn!(source = self.name, "{warning}");
                    }
                    logged_warnings.clone_from(&response.warnings);
                    sender.send(Ok(response));
                    schedule.after_response()
                }
                Err(error) => {
                    let delay = match error {
                        SourceError::Throttled { .. } => schedule.after_throttling(),
                        _ => schedule.after_error(),
                    };
                    sender.send(Err(error));
                    delay
                }
            };
            sleep(delay).await;
        }
    }
}

impl From<Instance> for DiscoveredServer {
    fn from(instance: Instance) -> Self {
        let readiness = if instance.is_in_service() {
            Readiness::InService
        } else {
            Readiness::OutOfService
        };
        let address = |kind, ip| Address { kind, ip };
        let private = instance.private_ip.map(IpAddr::from);
        let public = instance.public_ip.map(IpAddr::from);
        let ipv6 = instance.ipv6.into_iter().map(IpAddr::from);
        let addresses = private
            .map(|ip| address(AddressKind::Private, ip))
            .into_iter()
            .chain(public.map(|ip| address(AddressKind::Public, ip)))
            .chain(ipv6.map(|ip| address(AddressKind::Ipv6, ip)));
        Self {
            id: instance.id,
            addresses: addresses.collect(),
            port: None,
            weight: None,
            zone: instance.zone,
            readiness,
            labels: instance.tags,
        }
    }
}
