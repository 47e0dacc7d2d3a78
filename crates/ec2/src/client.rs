//! The top-level client, which fans a query out to its regions and IAM roles and merges the results.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use futures_util::future::try_join_all;
use hafleet_aws::connect::default_region;
use hafleet_aws::{Ec2Api, Ec2Settings, Instance, InstanceQuery, SourceError};
use tokio::sync::Mutex;

use crate::batcher::InstanceBatcher;
use crate::pagination::Instances;
use crate::region_client::{RegionClient, RoleAndRegion};
use crate::{lifecycle, pagination, spot};

/// A client of EC2 and Auto Scaling. Callers share its connections, credentials, rate limits and responses.
#[derive(Debug)]
pub(crate) struct Ec2Client {
    settings: Ec2Settings,
    cache: Mutex<ClientCache>,
    batchers: Mutex<BTreeMap<RegionsAndRoles, Arc<InstanceBatcher>>>,
}

type RegionsAndRoles = (BTreeSet<String>, BTreeSet<String>);

#[derive(Debug, Default)]
struct ClientCache {
    /// The region that was detected from the environment, the AWS profile or the instance metadata.
    default_region: Option<String>,
    clients: BTreeMap<RoleAndRegion, Arc<RegionClient>>,
}

/// Creates a client without making any requests. The first API call resolves the credentials and the default region.
/// If that fails, each later call tries again.
pub fn connect(settings: Ec2Settings) -> Arc<dyn Ec2Api> {
    Arc::new(Ec2Client {
        settings,
        cache: Mutex::default(),
        batchers: Mutex::default(),
    })
}

#[async_trait]
impl Ec2Api for Ec2Client {
    async fn instances(&self, query: &InstanceQuery) -> Result<Vec<Instance>, SourceError> {
        // A query may need several `DescribeInstances` calls, each with its own set of filters. The result is their union.
        let filter_sets = query.calls()?;
        let clients = self.clients(query).await?;
        let filter_sets = &filter_sets;
        let requests = clients.iter().map(|client| async move {
            let mut instances = Instances::default();
            for filters in filter_sets {
                pagination::collect_instances(client, filters, &mut instances).await?;
            }
            let Instances {
                all: mut by_id,
                spot: spot_instances,
            } = instances;
            // A running instance may be out of service because of its Auto Scaling state or a Spot interruption notice.
            if self.settings.lifecycle {
                lifecycle::set_lifecycles(client, &mut by_id).await?;
                spot::mark_interrupted(client, &spot_instances, &mut by_id).await?;
            }
            Ok(by_id)
        });

        let mut by_id = BTreeMap::new();
        for instances in try_join_all(requests).await? {
            by_id.extend(instances);
        }
        Ok(by_id.into_values().collect())
    }

    async fn cached_instances(
        &self,
        query: &InstanceQuery,
        max_age: Duration,
    ) -> Result<Vec<Instance>, SourceError> {
        // Only lookups by instance ID are batched and cached.
        let Some(ids) = query.only_ids() else {
            return self.instances(query).await;
        };
        let regions_and_roles = (query.regions.clone(), query.roles.clone());
        let mut batchers = self.batchers.lock().await;
        let batcher = Arc::clone(batchers.entry(regions_and_roles).or_default());
        // Release the lock before the query, so that lookups can run concurrently and be batched.
        drop(batchers);
        let fetch = |ids: BTreeSet<String>| async move {
            let mut instances = Vec::new();
            for query in query.with_ids(&ids) {
                instances.extend(self.instances(&query).await?);
            }
            Ok(instances)
        };
        batcher.get(ids, max_age, fetch).await
    }

    async fn states(
        &self,
        region: Option<&str>,
        ids: &BTreeSet<String>,
    ) -> Result<BTreeMap<String, String>, SourceError> {
        let client = self.region_client(region).await?;
        let mut states = BTreeMap::new();
        for filters in InstanceQuery::any_state_filters(ids) {
            states.extend(pagination::states(&client, &filters).await?);
        }
        states.retain(|id, _| ids.contains(id));
        Ok(states)
    }

    async fn regions(
        &self,
        fallback_region: &str,
    ) -> Result<Option<BTreeSet<String>>, SourceError> {
        let mut cache = self.cache.lock().await;
        let default_region = cache.default_region(&self.settings).await;
        let target = RoleAndRegion {
            role: None,
            region: default_region.unwrap_or_else(|_| fallback_region.to_owned()),
        };
        let client = cache.client(target, &self.settings).await;
        drop(cache);
        client.regions().await
    }
}

impl Ec2Client {
    /// Returns the client for the agent's own AWS account. If `region` is `None`, uses the default region.
    pub(crate) async fn region_client(
        &self,
        region: Option<&str>,
    ) -> Result<Arc<RegionClient>, SourceError> {
        let mut cache = self.cache.lock().await;
        let region = match region {
            Some(region) => region.to_owned(),
            None => cache.default_region(&self.settings).await?,
        };
        let target = RoleAndRegion { role: None, region };
        Ok(cache.client(target, &self.settings).await)
    }

    async fn clients(&self, query: &InstanceQuery) -> Result<Vec<Arc<RegionClient>>, SourceError> {
        let settings = &self.settings;
        let mut cache = self.cache.lock().await;
        let regions = match query.regions.is_empty() {
            true => vec![cache.default_region(settings).await?],
            false => query.regions.iter().cloned().collect(),
        };
        let roles = match query.roles.is_empty() {
            true => vec![None],
            false => query.roles.iter().cloned().map(Some).collect(),
        };
        let mut clients = Vec::new();
        for region in &regions {
            for role in &roles {
                let target = RoleAndRegion {
                    role: role.clone(),
                    region: region.clone(),
                };
                clients.push(cache.client(target, settings).await);
            }
        }
        Ok(clients)
    }
}

impl ClientCache {
    async fn client(&mut self, target: RoleAndRegion, settings: &Ec2Settings) -> Arc<RegionClient> {
        if let Some(client) = self.clients.get(&target) {
            return Arc::clone(client);
        }
        // Credential providers call the AWS Security Token Service in `home_region`. Use the default region if there is
        // one, and otherwise the target's region. A static key needs no provider, so it skips the region detection.
        let home_region = match &settings.key {
            Some(_) => None,
            None => self.default_region(settings).await.ok(),
        };
        let home_region = home_region.unwrap_or_else(|| target.region.clone());
        let client = Arc::new(RegionClient::new(
            target.clone(),
            home_region,
            settings.clone(),
        ));
        self.clients.insert(target, Arc::clone(&client));
        client
    }

    /// Returns the configured region, or else the detected one. A failed detection is repeated on the next call.
    async fn default_region(&mut self, settings: &Ec2Settings) -> Result<String, SourceError> {
        if let Some(region) = &settings.region {
            return Ok(region.clone());
        }
        if self.default_region.is_none() {
            self.default_region = default_region().await;
        }
        self.default_region.clone().ok_or_else(|| {
            SourceError::unconfigured(
                "EC2",
                "no region is specified, and none was found in AWS_REGION, the profile or the instance metadata",
            )
        })
    }
}
