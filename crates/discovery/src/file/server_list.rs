//! Parses a JSON server list. One invalid entry invalidates the whole file.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};
use std::num::NonZeroU16;

use hafleet_model::endpoints::MAX_ENDPOINTS;
use hafleet_model::spec::Server;
use serde::Deserialize;

use crate::response::{Address, AddressKind, DiscoveredServer, Readiness};

#[derive(Debug, thiserror::Error)]
pub(super) enum ListError {
    #[error(
        "{0}; expected an array of objects with `address` and optional `name`, `port`, `weight` and `zone`"
    )]
    Json(#[from] serde_json::Error),
    #[error("duplicate server {0:?}: give each server a unique `name`")]
    Duplicate(String),
    #[error("{0} servers exceed the limit of {MAX_ENDPOINTS}")]
    TooMany(usize),
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct ServerEntry {
    address: IpAddr,
    name: Option<String>,
    port: Option<NonZeroU16>,
    weight: Option<Weight>,
    zone: Option<String>,
}

#[derive(Deserialize)]
#[serde(try_from = "u64")]
struct Weight(u16);

impl TryFrom<u64> for Weight {
    type Error = String;

    fn try_from(number: u64) -> Result<Self, String> {
        let weight = u16::try_from(number).ok();
        let allowed = weight.filter(|weight| *weight <= Server::MAX_WEIGHT);
        allowed.map(Self).ok_or_else(|| {
            format!(
                "weight {number} is out of range: use 0 to {}",
                Server::MAX_WEIGHT
            )
        })
    }
}

/// Parses the servers in `content`, preserving their order.
///
/// # Errors
/// Fails if any part of `content` is invalid.
pub(super) fn parse(content: &[u8]) -> Result<Vec<DiscoveredServer>, ListError> {
    let entries: Vec<ServerEntry> = serde_json::from_slice(content)?;
    if entries.len() > MAX_ENDPOINTS {
        return Err(ListError::TooMany(entries.len()));
    }
    let servers: Vec<_> = entries.into_iter().map(to_server).collect();
    let mut ids = BTreeSet::new();
    match servers
        .iter()
        .find(|server| !ids.insert(server.id.as_str()))
    {
        Some(duplicate) => Err(ListError::Duplicate(duplicate.id.clone())),
        None => Ok(servers),
    }
}

fn to_server(entry: ServerEntry) -> DiscoveredServer {
    let port = entry.port.map(NonZeroU16::get);
    let default_id = || match port {
        Some(port) => SocketAddr::new(entry.address, port).to_string(),
        None => entry.address.to_string(),
    };
    let name = entry.name.filter(|name| !name.is_empty());
    DiscoveredServer {
        id: name.unwrap_or_else(default_id),
        addresses: vec![Address {
            kind: AddressKind::Private,
            ip: entry.address,
        }],
        port,
        weight: entry.weight.map(|Weight(weight)| weight),
        zone: entry.zone,
        readiness: Readiness::InService,
        labels: Default::default(),
    }
}

#[cfg(test)]
#[path = "server_list_tests.rs"]
mod tests;
