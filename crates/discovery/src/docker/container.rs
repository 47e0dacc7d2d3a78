//! Converts an inspected container to a discovered server.

use std::collections::{BTreeMap, HashMap};
use std::net::IpAddr;

use bollard::models::{
    ContainerInspectResponse, ContainerState, EndpointSettings, HealthStatusEnum,
};
use hafleet_model::spec::Server;

use crate::mapping::{BACKEND_LABEL, NETWORK_LABEL};
use crate::response::{Address, AddressKind, DiscoveredServer, Readiness, SkippedItem};

const PORT_LABEL: &str = "hafleet.port";

const WEIGHT_LABEL: &str = "hafleet.weight";

/// Only labels with this prefix are reported, because images often have long, unrelated labels.
const LABEL_PREFIX: &str = "hafleet.";

/// Converts a container to a server. Returns `None` if the container is not running, and `Err` if it is unusable.
pub(super) fn to_server(
    container: ContainerInspectResponse,
) -> Option<Result<DiscoveredServer, SkippedItem>> {
    let state = container.state.unwrap_or_default();
    if !state.running.unwrap_or(false) || state.restarting.unwrap_or(false) {
        return None;
    }
    let name = container.name.or(container.id).unwrap_or_default();
    let name = name.trim_start_matches('/').to_owned();
    let labels = container.config.and_then(|config| config.labels);
    let settings = container.network_settings;
    let networks = settings.and_then(|settings| settings.networks);
    let server = parse_container(
        &name,
        &state,
        labels.unwrap_or_default(),
        networks.unwrap_or_default(),
    );
    Some(server.map_err(|reason| SkippedItem { name, reason }))
}

fn parse_container(
    name: &str,
    state: &ContainerState,
    labels: HashMap<String, String>,
    networks: HashMap<String, EndpointSettings>,
) -> Result<DiscoveredServer, String> {
    if state.paused.unwrap_or(false) {
        return Err("container is paused".to_owned());
    }
    let labels: BTreeMap<_, _> = labels
        .into_iter()
        .filter(|(label, _)| label.starts_with(LABEL_PREFIX))
        .collect();
    if labels
        .get(BACKEND_LABEL)
        .is_none_or(|backend| backend.trim().is_empty())
    {
        return Err(format!(
            "label {BACKEND_LABEL} is empty: set it to a backend name"
        ));
    }
    let addresses = addresses(networks, labels.get(NETWORK_LABEL))?;
    Ok(DiscoveredServer {
        id: name.to_owned(),
        addresses,
        port: parse_label_number(&labels, PORT_LABEL, 1, u16::MAX)?,
        weight: parse_label_number(&labels, WEIGHT_LABEL, 0, Server::MAX_WEIGHT)?,
        zone: None,
        readiness: readiness(state),
        labels,
    })
}

/// Returns one address per network, preferring IPv4, sorted by network name. Fails if the container has no address or
/// is not attached to `selected_network`.
fn addresses(
    networks: HashMap<String, EndpointSettings>,
    selected_network: Option<&String>,
) -> Result<Vec<Address>, String> {
    let networks: BTreeMap<_, _> = networks.into_iter().collect();
    if let Some(selected_network) =
        selected_network.filter(|selected_network| !networks.contains_key(*selected_network))
    {
        let names: Vec<_> = networks.keys().map(String::as_str).collect();
        return Err(format!(
            "label {NETWORK_LABEL} is {selected_network:?}, but the container's networks are: {}",
            names.join(", ")
        ));
    }
    let addresses = networks.into_iter().filter_map(|(name, endpoint)| {
        Some(Address {
            ip: parse_ip(endpoint.ip_address).or_else(|| parse_ip(endpoint.global_ipv6_address))?,
            kind: AddressKind::Network(name),
        })
    });
    let addresses: Vec<_> = addresses.collect();
    if addresses.is_empty() {
        return Err(
            "container has no IP address, as with the `host` and `none` networks: connect it to another network".to_owned(),
        );
    }
    Ok(addresses)
}

/// Parses an address. Docker reports a missing address as an empty string, and an invalid one as placeholder text.
fn parse_ip(text: Option<String>) -> Option<IpAddr> {
    text?.parse().ok()
}

fn parse_label_number(
    labels: &BTreeMap<String, String>,
    label: &str,
    min: u16,
    max: u16,
) -> Result<Option<u16>, String> {
    let Some(text) = labels.get(label) else {
        return Ok(None);
    };
    let number = text.trim().parse().ok();
    let number = number.filter(|number| (min..=max).contains(number));
    number
        .map(Some)
        .ok_or_else(|| format!("label {label} is {text:?}: expected a number from {min} to {max}"))
}

fn readiness(state: &ContainerState) -> Readiness {
    let health = state.health.as_ref().and_then(|health| health.status);
    match health {
        Some(HealthStatusEnum::STARTING | HealthStatusEnum::UNHEALTHY) => Readiness::OutOfService,
        None
        | Some(HealthStatusEnum::EMPTY | HealthStatusEnum::NONE | HealthStatusEnum::HEALTHY) => {
            Readiness::InService
        }
    }
}

#[cfg(test)]
#[path = "container_tests.rs"]
mod tests;
