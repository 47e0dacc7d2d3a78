//! Reads this node's addresses and instance ID from the EC2 instance metadata service (IMDS).
//!
//! IMDS is queried before the node's first report. Addresses are then polled, because a public address can change.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::Duration;

use hafleet_aws::{ImdsClient, MetadataAddress};
use hafleet_cluster::Cluster;
use hafleet_model::ParseValueError;
use hafleet_model::report::InstanceName;
use hafleet_model::spec::NodeAddress;
use hafleet_state::{Activation, Outcome, Reconcile, Schedule};
use tokio::time::timeout;

use crate::config::ValueSource;

/// Polls once per minute. Addresses rarely change, and a query is cheap because IMDS is link-local.
pub(crate) const ADDRESSES_SCHEDULE: Schedule =
    Schedule::every_ms(60_000).backoff_ms(1_000, 60_000);
/// Retries a failed lookup with a backoff. The regular interval is long because the instance ID never changes.
pub(crate) const INSTANCE_SCHEDULE: Schedule =
    Schedule::every_ms(3_600_000).backoff_ms(5_000, 300_000);
/// How long startup waits for IMDS. Startup waits because a node is not published in DNS until its address is known.
const STARTUP_TIMEOUT: Duration = Duration::from_secs(5);

/// The control loop that keeps the node's reported addresses in sync with IMDS.
pub(crate) struct AddressesLoop {
    pub(crate) sources: BTreeMap<NodeAddress, ValueSource<IpAddr>>,
    pub(crate) known: BTreeMap<NodeAddress, IpAddr>,
    pub(crate) cluster: Cluster,
}

/// The control loop that retries the instance lookup if it failed at startup.
pub(crate) struct InstanceLoop {
    pub(crate) source: Option<ValueSource<InstanceName>>,
    pub(crate) known: Option<InstanceName>,
    pub(crate) cluster: Cluster,
}

/// Returns the addresses set in `agent.toml`, and those that IMDS provides within the startup timeout.
pub(crate) async fn addresses_at_start(
    sources: &BTreeMap<NodeAddress, ValueSource<IpAddr>>,
) -> BTreeMap<NodeAddress, IpAddr> {
    let configured = sources.iter().filter_map(|(kind, source)| match source {
        ValueSource::Given(address) => Some((*kind, *address)),
        ValueSource::Metadata => None,
    });
    let mut known = configured.collect();
    with_startup_timeout("its addresses", refresh_addresses(sources, &mut known)).await;
    known
}

pub(crate) async fn instance_at_start(
    source: Option<&ValueSource<InstanceName>>,
) -> Option<InstanceName> {
    match source? {
        ValueSource::Given(name) => Some(name.clone()),
        ValueSource::Metadata => with_startup_timeout("its instance", fetch_instance()).await,
    }
}

async fn with_startup_timeout<T>(
    subject: &str,
    query: impl Future<Output = Result<T, String>>,
) -> Option<T> {
    let error = match timeout(STARTUP_TIMEOUT, query).await {
        Ok(Ok(value)) => return Some(value),
        Ok(Err(error)) => error,
        Err(_) => "the instance metadata service timed out".to_owned(),
    };
    tracing::error!(error, "this node has not determined {subject} yet");
    None
}

/// Updates `known` from IMDS, removing addresses that the instance has lost. A failed query keeps the previous value.
async fn refresh_addresses(
    sources: &BTreeMap<NodeAddress, ValueSource<IpAddr>>,
    known: &mut BTreeMap<NodeAddress, IpAddr>,
) -> Result<(), String> {
    let metadata = ImdsClient::new();
    let mut last_error = None;
    let from_metadata = sources
        .iter()
        .filter(|(_, source)| **source == ValueSource::Metadata);
    for (kind, _) in from_metadata {
        let category = match kind {
            NodeAddress::Public => MetadataAddress::Public,
            NodeAddress::Private => MetadataAddress::Private,
            NodeAddress::Ipv6 => MetadataAddress::Ipv6,
            // VIPs do not come from IMDS.
            NodeAddress::Vip => continue,
        };
        match metadata.address(category).await {
            Ok(Some(address)) => drop(known.insert(*kind, address)),
            Ok(None) => drop(known.remove(kind)),
            Err(error) => last_error = Some(error.to_string()),
        }
    }
    last_error.map_or(Ok(()), Err)
}

async fn fetch_instance() -> Result<InstanceName, String> {
    let response = ImdsClient::new().instance().await;
    let (region, id) = response.map_err(|error| error.to_string())?;
    let name = format!("{region}/{id}").parse();
    name.map_err(|error: ParseValueError| error.to_string())
}

impl Reconcile for AddressesLoop {
    const NAME: &'static str = "addresses";

    async fn reconcile(&mut self, _: Activation) -> Outcome {
        let mut sources = self.sources.values();
        if !sources.any(|source| *source == ValueSource::Metadata) {
            return Outcome::Idle("all addresses are set in agent.toml");
        }
        let mut known = self.known.clone();
        let result = refresh_addresses(&self.sources, &mut known).await;
        if known != self.known {
            tracing::info!(?known, "node addresses changed");
            self.known.clone_from(&known);
            self.cluster
                .update_report(|report| report.addresses = known);
        }
        result.map_or_else(Outcome::Failed, |()| Outcome::Done)
    }
}

impl Reconcile for InstanceLoop {
    const NAME: &'static str = "instance";

    async fn reconcile(&mut self, _: Activation) -> Outcome {
        if self.source != Some(ValueSource::Metadata) || self.known.is_some() {
            return Outcome::Idle("the instance is already known or not required");
        }
        match fetch_instance().await {
            Ok(name) => {
                tracing::info!(%name, "identified the EC2 instance");
                self.known = Some(name.clone());
                self.cluster
                    .update_report(|report| report.instance = Some(name));
                Outcome::Done
            }
            Err(error) => Outcome::Failed(error),
        }
    }
}
