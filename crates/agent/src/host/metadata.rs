//! What EC2 knows of this node: its addresses, and which instance it is. The instance metadata service is asked before the node first
//! speaks of itself, and again and again: a public address may be another one from one day to the next.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::Duration;

use hafleet_aws::{Metadata, MetadataAddress};
use hafleet_cluster::Cluster;
use hafleet_model::TextError;
use hafleet_model::report::InstanceName;
use hafleet_model::spec::NodeAddress;
use hafleet_state::{Activation, Outcome, Pace, Reconcile};
use tokio::time::timeout;

use crate::config::Fact;

/// The metadata service is on the machine's own link, and what it says hardly ever changes.
pub(crate) const ADDRESSES_PACE: Pace = Pace::every_ms(60_000).backoff_ms(1_000, 60_000);
/// An instance stays the one that it is.
pub(crate) const INSTANCE_PACE: Pace = Pace::every_ms(3_600_000).backoff_ms(5_000, 300_000);
/// How long the start of an agent waits for the metadata service. A node that begins without its address is not published
/// until it has it.
const PATIENCE: Duration = Duration::from_secs(5);

/// Keeps what the node says of its addresses equal to what EC2 says of them.
pub(crate) struct AddressesLoop {
    pub(crate) sources: BTreeMap<NodeAddress, Fact<IpAddr>>,
    pub(crate) known: BTreeMap<NodeAddress, IpAddr>,
    pub(crate) cluster: Cluster,
}

/// Has this node say which instance it is.
pub(crate) struct InstanceLoop {
    pub(crate) source: Option<Fact<InstanceName>>,
    pub(crate) known: Option<InstanceName>,
    pub(crate) cluster: Cluster,
}

/// The addresses that are known when the agent starts.
pub(crate) async fn addresses_at_start(
    sources: &BTreeMap<NodeAddress, Fact<IpAddr>>,
) -> BTreeMap<NodeAddress, IpAddr> {
    let given = sources.iter().filter_map(|(kind, source)| match source {
        Fact::Given(address) => Some((*kind, *address)),
        Fact::Metadata => None,
    });
    let mut known = given.collect();
    in_time("its addresses", ask_addresses(sources, &mut known)).await;
    known
}

/// The instance, if it is known when the agent starts.
pub(crate) async fn instance_at_start(source: Option<&Fact<InstanceName>>) -> Option<InstanceName> {
    match source? {
        Fact::Given(name) => Some(name.clone()),
        Fact::Metadata => in_time("its instance", ask_instance()).await,
    }
}

async fn in_time<T>(what: &str, asked: impl Future<Output = Result<T, String>>) -> Option<T> {
    let error = match timeout(PATIENCE, asked).await {
        Ok(Ok(known)) => return Some(known),
        Ok(Err(error)) => error,
        Err(_) => "the instance metadata service timed out".to_owned(),
    };
    tracing::error!(error, "this node has not determined {what} yet");
    None
}

/// Puts the addresses that EC2 has to be asked for to `known`, and takes away those that the machine does not have. Where the
/// service does not answer, what is known stays.
async fn ask_addresses(
    sources: &BTreeMap<NodeAddress, Fact<IpAddr>>,
    known: &mut BTreeMap<NodeAddress, IpAddr>,
) -> Result<(), String> {
    let metadata = Metadata::new();
    let mut failed = None;
    let asked = sources
        .iter()
        .filter(|(_, source)| **source == Fact::Metadata);
    for (kind, _) in asked {
        let category = match kind {
            NodeAddress::Public => MetadataAddress::Public,
            NodeAddress::Private => MetadataAddress::Private,
            NodeAddress::Ipv6 => MetadataAddress::Ipv6,
            NodeAddress::Moving => continue,
        };
        match metadata.address(category).await {
            Ok(Some(address)) => drop(known.insert(*kind, address)),
            Ok(None) => drop(known.remove(kind)),
            Err(error) => failed = Some(error.to_string()),
        }
    }
    failed.map_or(Ok(()), Err)
}

async fn ask_instance() -> Result<InstanceName, String> {
    let asked = Metadata::new().instance().await;
    let (region, id) = asked.map_err(|error| error.to_string())?;
    let name = format!("{region}/{id}").parse();
    name.map_err(|error: TextError| error.to_string())
}

impl Reconcile for AddressesLoop {
    const NAME: &'static str = "addresses";

    async fn reconcile(&mut self, _: Activation) -> Outcome {
        let mut sources = self.sources.values();
        if !sources.any(|source| *source == Fact::Metadata) {
            return Outcome::Inert("all addresses are set in agent.toml");
        }
        let mut known = self.known.clone();
        let asked = ask_addresses(&self.sources, &mut known).await;
        if known != self.known {
            tracing::info!(?known, "node addresses changed");
            self.known.clone_from(&known);
            self.cluster.report(|report| report.addresses = known);
        }
        asked.map_or_else(Outcome::Failed, |()| Outcome::Done)
    }
}

impl Reconcile for InstanceLoop {
    const NAME: &'static str = "instance";

    async fn reconcile(&mut self, _: Activation) -> Outcome {
        if self.source != Some(Fact::Metadata) || self.known.is_some() {
            return Outcome::Inert("the instance is already known or not required");
        }
        match ask_instance().await {
            Ok(name) => {
                tracing::info!(%name, "identified the EC2 instance");
                self.known = Some(name.clone());
                self.cluster.report(|report| report.instance = Some(name));
                Outcome::Done
            }
            Err(error) => Outcome::Failed(error),
        }
    }
}
