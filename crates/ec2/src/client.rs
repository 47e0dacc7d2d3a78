//! The client: a query goes to all its regions and roles, and their answers become one.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use futures_util::future::try_join_all;
use hafleet_aws::connect::own_region;
use hafleet_aws::{AskEc2, Ec2Settings, Instance, InstanceQuery, SourceError};
use tokio::sync::Mutex;

use crate::pages::Instances;
use crate::region_client::{RegionClient, RoleAndRegion};
use crate::together::Together;
use crate::{lifecycle, pages, spot};

/// A client of EC2 and Auto Scaling. Callers share its connections, credentials, rate limits and responses.
#[derive(Debug)]
pub(crate) struct Ec2 {
    settings: Ec2Settings,
    known: Mutex<Discovered>,
    /// By the regions and roles that are asked.
    together: Mutex<BTreeMap<RegionsAndRoles, Arc<Together>>>,
}

type RegionsAndRoles = (BTreeSet<String>, BTreeSet<String>);

/// Facts of the surroundings, found out when they are first needed.
#[derive(Debug, Default)]
struct Discovered {
    own_region: Option<String>,
    clients: BTreeMap<RoleAndRegion, Arc<RegionClient>>,
}

/// A client that has asked nothing yet: credentials and the own region are looked for at the first question, and again at the
/// next while there are none.
pub fn connect(settings: Ec2Settings) -> Arc<dyn AskEc2> {
    Arc::new(Ec2 {
        settings,
        known: Mutex::default(),
        together: Mutex::default(),
    })
}

#[async_trait]
impl AskEc2 for Ec2 {
    async fn instances(&self, query: &InstanceQuery) -> Result<Vec<Instance>, SourceError> {
        let calls = query.calls()?;
        let clients = self.clients(query).await?;
        let calls = &calls;
        let asked = clients.iter().map(|client| async move {
            let mut found = Instances::default();
            for filters in calls {
                pages::instances(client, filters, &mut found).await?;
            }
            let Instances { mut all, spot } = found;
            if self.settings.lifecycle {
                lifecycle::fill_in(client, &mut all).await?;
                spot::fill_in(client, &spot, &mut all).await?;
            }
            Ok(all)
        });
        let mut all = BTreeMap::new();
        for found in try_join_all(asked).await? {
            all.extend(found);
        }
        Ok(all.into_values().collect())
    }

    async fn instances_lately(
        &self,
        query: &InstanceQuery,
        max_age: Duration,
    ) -> Result<Vec<Instance>, SourceError> {
        let Some(ids) = query.only_ids() else {
            return self.instances(query).await;
        };
        let client = (query.regions.clone(), query.roles.clone());
        let mut all = self.together.lock().await;
        let together = Arc::clone(all.entry(client).or_default());
        drop(all);
        let ask = |ids: BTreeSet<String>| async move {
            let mut found = Vec::new();
            for query in query.of_ids(&ids) {
                found.extend(self.instances(&query).await?);
            }
            Ok(found)
        };
        together.get(ids, max_age, ask).await
    }

    async fn states(
        &self,
        region: Option<&str>,
        ids: &BTreeSet<String>,
    ) -> Result<BTreeMap<String, String>, SourceError> {
        let client = self.in_region(region).await?;
        let mut states = BTreeMap::new();
        for filters in InstanceQuery::of_any_state(ids) {
            states.extend(pages::states(&client, &filters).await?);
        }
        states.retain(|id, _| ids.contains(id));
        Ok(states)
    }

    async fn regions(&self, first: &str) -> Result<Option<BTreeSet<String>>, SourceError> {
        let mut known = self.known.lock().await;
        let own = known.own_region(&self.settings).await;
        let name = RoleAndRegion {
            role: None,
            region: own.unwrap_or_else(|_| first.to_owned()),
        };
        let client = known.client(name, &self.settings).await;
        drop(known);
        client.regions().await
    }
}

impl Ec2 {
    /// The client for the own account in `region`, or else in the own region.
    pub(crate) async fn in_region(
        &self,
        region: Option<&str>,
    ) -> Result<Arc<RegionClient>, SourceError> {
        let mut known = self.known.lock().await;
        let region = match region {
            Some(region) => region.to_owned(),
            None => known.own_region(&self.settings).await?,
        };
        let name = RoleAndRegion { role: None, region };
        Ok(known.client(name, &self.settings).await)
    }

    async fn clients(&self, query: &InstanceQuery) -> Result<Vec<Arc<RegionClient>>, SourceError> {
        let settings = &self.settings;
        let mut known = self.known.lock().await;
        let regions = match query.regions.is_empty() {
            true => vec![known.own_region(settings).await?],
            false => query.regions.iter().cloned().collect(),
        };
        let roles = match query.roles.is_empty() {
            true => vec![None],
            false => query.roles.iter().cloned().map(Some).collect(),
        };
        let mut clients = Vec::new();
        for region in &regions {
            for role in &roles {
                let name = RoleAndRegion {
                    role: role.clone(),
                    region: region.clone(),
                };
                clients.push(known.client(name, settings).await);
            }
        }
        Ok(clients)
    }
}

impl Discovered {
    async fn client(&mut self, name: RoleAndRegion, settings: &Ec2Settings) -> Arc<RegionClient> {
        if let Some(client) = self.clients.get(&name) {
            return Arc::clone(client);
        }
        // Credential providers call STS in the agent's own region, if that is known.
        let home = match &settings.key {
            Some(_) => None,
            None => self.own_region(settings).await.ok(),
        };
        let home = home.unwrap_or_else(|| name.region.clone());
        let client = Arc::new(RegionClient::new(name.clone(), home, settings.clone()));
        self.clients.insert(name, Arc::clone(&client));
        client
    }

    async fn own_region(&mut self, settings: &Ec2Settings) -> Result<String, SourceError> {
        if let Some(region) = &settings.region {
            return Ok(region.clone());
        }
        if self.own_region.is_none() {
            self.own_region = own_region().await;
        }
        self.own_region.clone().ok_or_else(|| {
            SourceError::unconfigured(
                "EC2",
                "no region is specified, and none was found in AWS_REGION, the profile or the instance metadata",
            )
        })
    }
}
