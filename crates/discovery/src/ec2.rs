//! Instances of EC2, polled. The client is one for all queries, so that its limits and its count of calls are the agent's.
//!
//! The tags of an instance are left to [`mapping`](crate::mapping): a tag's meaning differs between backends, and the
//! question does not.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::Arc;

use async_trait::async_trait;
use hafleet_aws::{AskEc2, Instance, InstanceQuery};
use tokio::time::{sleep, timeout};

use crate::answer::{Address, AddressKind, Answer, Condition, Found, SourceError};
use crate::pauses::Pauses;
use crate::source::{Answers, Source, SourceSettings};

/// One question to EC2.
#[derive(Debug)]
pub struct Ec2Source {
    client: Arc<dyn AskEc2>,
    query: InstanceQuery,
    name: String,
    settings: SourceSettings,
}

impl Ec2Source {
    /// The source that asks `query` of `client`, of which there should be one for all sources.
    pub fn new(client: Arc<dyn AskEc2>, query: InstanceQuery, settings: SourceSettings) -> Self {
        Self {
            client,
            name: format!("ec2{query}"),
            query,
            settings,
        }
    }

    async fn ask(&self) -> Result<Answer, SourceError> {
        let limit = self.settings.timeout;
        // An answer to somebody else is as good as one's own, if it is not half as old as they become.
        let max_age = self.settings.interval / 2;
        let asked = self.client.instances_lately(&self.query, max_age);
        let found = timeout(limit, asked).await;
        let found = found.map_err(|_| {
            let why = format!("no complete response within {limit:?}");
            SourceError::unreachable(&self.name, why)
        })??;
        Ok(Answer {
            warnings: found
                .iter()
                .filter_map(|instance| instance.warning.clone())
                .collect(),
            found: found.into_iter().map(Found::from).collect(),
            ..Answer::default()
        })
    }
}

#[async_trait]
impl Source for Ec2Source {
    async fn follow(&self, answers: &Answers) {
        let mut pauses = Pauses::new(self.settings.interval);
        let mut logged = BTreeSet::new();
        loop {
            let pause = match self.ask().await {
                Ok(answer) => {
                    for warning in answer.warnings.difference(&logged) {
                        tracing::warn!(source = self.name, "{warning}");
                    }
                    logged.clone_from(&answer.warnings);
                    answers.put(Ok(answer));
                    pauses.after_answer()
                }
                Err(error) => {
                    let pause = match error {
                        SourceError::Throttled { .. } => pauses.after_throttling(),
                        _ => pauses.after_error(),
                    };
                    answers.put(Err(error));
                    pause
                }
            };
            sleep(pause).await;
        }
    }
}

impl From<Instance> for Found {
    fn from(instance: Instance) -> Self {
        let condition = if instance.is_in_service() {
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
            condition,
            labels: instance.tags,
        }
    }
}
