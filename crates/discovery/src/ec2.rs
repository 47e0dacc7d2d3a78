//! Discovers EC2 instances by polling. All queries share one client, so that its rate limits and call counts cover the
//! whole agent.
//!
//! Instance tags are interpreted in [`mapping`](crate::mapping), because backends that share a query may use different
//! tags.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::Arc;

use async_trait::async_trait;
use hafleet_aws::{AskEc2, Instance, InstanceQuery};
use tokio::time::{sleep, timeout};

use crate::answer::{Address, AddressKind, Answer, Condition, Found, SourceError};
use crate::pauses::Pauses;
use crate::source::{Answers, Source, SourceSettings};

/// A source that polls one EC2 instance query.
#[derive(Debug)]
pub struct Ec2Source {
    client: Arc<dyn AskEc2>,
    query: InstanceQuery,
    name: String,
    settings: SourceSettings,
}

impl Ec2Source {
    /// Creates a source that runs `query`. All sources should share the same `client`.
    pub fn new(client: Arc<dyn AskEc2>, query: InstanceQuery, settings: SourceSettings) -> Self {
        Self {
            client,
            name: format!("ec2{query}"),
            query,
            settings,
        }
    }

    async fn ask(&self) -> Result<Answer, SourceError> {
        let time_limit = self.settings.timeout;
        // Reuse another caller's cached result if it is younger than half the interval.
        let max_age = self.settings.interval / 2;
        let request = self.client.instances_lately(&self.query, max_age);
        let instances = timeout(time_limit, request).await;
        let instances = instances.map_err(|_| {
            let reason = format!("no complete response within {time_limit:?}");
            SourceError::unreachable(&self.name, reason)
        })??;
        Ok(Answer {
            warnings: instances
                .iter()
                .filter_map(|instance| instance.warning.clone())
                .collect(),
            found: instances.into_iter().map(Found::from).collect(),
            ..Answer::default()
        })
    }
}

#[async_trait]
impl Source for Ec2Source {
    async fn follow(&self, sender: &Answers) {
        let mut schedule = Pauses::new(self.settings.interval);
        let mut logged = BTreeSet::new();
        loop {
            let delay = match self.ask().await {
                Ok(response) => {
                    for warning in response.warnings.difference(&logged) {
                        tracing::warn!(source = self.name, "{warning}");
                    }
                    logged.clone_from(&response.warnings);
                    sender.put(Ok(response));
                    schedule.after_answer()
                }
                Err(error) => {
                    let delay = match error {
                        SourceError::Throttled { .. } => schedule.after_throttling(),
                        _ => schedule.after_error(),
                    };
                    sender.put(Err(error));
                    delay
                }
            };
            sleep(delay).await;
        }
    }
}

impl From<Instance> for Found {
    fn from(instance: Instance) -> Self {
        let readiness = if instance.is_in_service() {
            Condition::InService
        } else {
            Condition::SetAside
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
            condition: readiness,
            labels: instance.tags,
        }
    }
}
