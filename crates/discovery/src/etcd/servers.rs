//! Parses the etcd keys `<prefix>/<server>`, whose values are an address, `address:port` or JSON.

use std::net::{IpAddr, SocketAddr};

use hafleet_model::spec::Server;
use serde::Deserialize;

use super::keys::Keys;
use crate::response::{
    Address, AddressKind, DiscoveredServer, Readiness, SkippedItem, SourceResponse,
};

const MAX_ZONE_BYTES: usize = 128;
const MAX_EXCERPT_CHARS: usize = 80;

/// The JSON form of a server. Unknown fields are ignored, because other tools may add their own.
#[derive(Debug, Default, Deserialize)]
struct ServerEntry {
    address: String,
    port: Option<u16>,
    weight: Option<u16>,
    zone: Option<String>,
}

/// Parses the servers under `prefix`, which ends in a slash. Invalid keys are reported as skipped.
pub(super) fn parse_keys(prefix: &str, keys: &Keys) -> SourceResponse {
    let mut response = SourceResponse::default();
    for (name, value) in keys.under_prefix(prefix) {
        match parse_server(name, value) {
            Ok(discovered) => response.servers.push(discovered),
            Err(reason) => response.skipped.push(SkippedItem {
                name: format!("{prefix}{}", String::from_utf8_lossy(name)),
                reason,
            }),
        }
    }
    response
}

fn parse_server(name: &[u8], value: &[u8]) -> Result<DiscoveredServer, String> {
    let name = std::str::from_utf8(name).map_err(|_| "key is not valid UTF-8".to_owned())?;
    if name.is_empty() || name.contains('/') {
        return Err("not a server key: put the server name directly after the prefix".to_owned());
    }
    let value = std::str::from_utf8(value).map_err(|_| "value is not valid UTF-8".to_owned())?;
    let value = value.trim();

    let ServerEntry {
        address,
        port,
        weight,
        zone,
    } = if value.starts_with('{') {
        let invalid_json = |error| format!("invalid JSON: {error}");
        serde_json::from_str(value).map_err(invalid_json)?
    } else {
        ServerEntry {
            address: value.to_owned(),
            ..ServerEntry::default()
        }
    };

    let (ip, address_port) = parse_address(&address).map_err(|reason| {
        format!("{reason}, or JSON such as {{\"address\": \"192.0.2.7\", \"port\": 8080}}")
    })?;
    let port = port.or(address_port);
    if port == Some(0) {
        return Err("invalid port 0: use 1 to 65535".to_owned());
    }
    if let Some(weight) = weight.filter(|weight| *weight > Server::MAX_WEIGHT) {
        let max = Server::MAX_WEIGHT;
        return Err(format!("weight {weight} is too large: use 0 to {max}"));
    }
    let is_valid_zone = |zone: &String| {
        (1..=MAX_ZONE_BYTES).contains(&zone.len()) && zone.chars().all(|c| c.is_ascii_graphic())
    };
    if let Some(zone) = zone.as_ref().filter(|zone| !is_valid_zone(zone)) {
        let zone = excerpt(zone);
        return Err(format!(
            "invalid zone {zone:?}: use printable ASCII without spaces"
        ));
    }

    let kind = AddressKind::Private;
    Ok(DiscoveredServer {
        id: name.to_owned(),
        addresses: vec![Address { kind, ip }],
        port,
        weight,
        zone,
        readiness: Readiness::InService,
        labels: Default::default(),
    })
}

/// Parses an IP address with an optional port. An IPv6 address without a port may be written with or without brackets.
pub(crate) fn parse_address(text: &str) -> Result<(IpAddr, Option<u16>), String> {
    let with_port = |socket_addr: SocketAddr| (socket_addr.ip(), Some(socket_addr.port()));
    let unbracketed = text
        .strip_prefix('[')
        .and_then(|rest| rest.strip_suffix(']'))
        .unwrap_or(text);
    let without_port = unbracketed.parse().map(|ip| (ip, None));
    without_port.or_else(|_| text.parse().map(with_port)).map_err(|_| {
        format!(
            "{:?} is not an IP address with an optional port: use 192.0.2.7:8080 or [2001:db8::7]:8080",
            excerpt(text)
        )
    })
}

/// Truncates `text` for use in an error message.
pub(crate) fn excerpt(text: &str) -> String {
    text.chars().take(MAX_EXCERPT_CHARS).collect()
}

#[cfg(test)]
#[path = "servers_tests.rs"]
mod tests;
