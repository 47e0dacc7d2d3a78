//! Encodes and decodes *container reports*, in which a node sends its discovered containers to the leader.
//!
//! The protobuf names cannot change. `Said` is the report, `left_out` lists the skipped containers, and `set_aside`
//! means out of service.

use std::net::IpAddr;

use hafleet_api::v1;
use hafleet_api::v1::publish_found_request::Said;
use hafleet_discovery::{
    Address, AddressKind, DiscoveredServer, Readiness, SkippedItem, SourceError, SourceResponse,
};

const MAX_SHOWN_ID_CHARS: usize = 80;

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("invalid {field} in container {id:?}")]
pub struct InvalidContainerError {
    field: &'static str,
    id: String,
}

pub fn encode_report(result: Result<SourceResponse, SourceError>) -> Said {
    match result {
        Ok(response) => Said::Found(v1::FoundServers {
            servers: response.servers.into_iter().map(encode_server).collect(),
            left_out: response.skipped.into_iter().map(encode_skipped).collect(),
        }),
        Err(error) => Said::Error(error.to_string()),
    }
}

pub(super) fn encode_skipped(item: SkippedItem) -> v1::LeftOut {
    v1::LeftOut {
        what: item.name,
        why: item.reason,
    }
}

fn encode_server(server: DiscoveredServer) -> v1::FoundServer {
    let addresses = server
        .addresses
        .into_iter()
        .map(|address| v1::FoundAddress {
            ip: address.ip.to_string(),
            network: match address.kind {
                AddressKind::Network(network) => network,
                AddressKind::Private | AddressKind::Public | AddressKind::Ipv6 => String::new(),
            },
        });
    v1::FoundServer {
        id: server.id,
        addresses: addresses.collect(),
        port: server.port.map(u32::from),
        weight: server.weight.map(u32::from),
        zone: server.zone.unwrap_or_default(),
        set_aside: server.readiness == Readiness::OutOfService,
        labels: server.labels.into_iter().collect(),
    }
}

/// Decodes the report from `node`. Returns `Err` if the report is malformed. Returns `Ok(Err(_))` if the report says
/// that the node could not query its Docker engine.
pub fn decode_report(
    report: Said,
    node: &str,
) -> Result<Result<SourceResponse, SourceError>, InvalidContainerError> {
    let servers = match report {
        Said::Found(servers) => servers,
        Said::Error(reason) => {
            let what = format!("the Docker engine of {node}");
            return Ok(Err(SourceError::Unreachable { what, reason }));
        }
    };
    let decoded: Result<_, _> = servers.servers.into_iter().map(decode_server).collect();
    let skipped = servers.left_out.into_iter().map(|item| SkippedItem {
        name: item.what,
        reason: item.why,
    });
    Ok(Ok(SourceResponse {
        servers: decoded?,
        skipped: skipped.collect(),
        ..SourceResponse::default()
    }))
}

fn decode_server(server: v1::FoundServer) -> Result<DiscoveredServer, InvalidContainerError> {
    let invalid = |field| InvalidContainerError {
        field,
        id: server.id.chars().take(MAX_SHOWN_ID_CHARS).collect(),
    };
    let to_u16 = |field, number: Option<u32>| {
        let converted = number.map(u16::try_from).transpose();
        converted.map_err(|_| invalid(field))
    };
    let mut addresses = Vec::new();
    for address in &server.addresses {
        let ip: IpAddr = address.ip.parse().map_err(|_| invalid("addresses"))?;
        let kind = match address.network.as_str() {
            "" => AddressKind::Private,
            network => AddressKind::Network(network.to_owned()),
        };
        addresses.push(Address { kind, ip });
    }
    Ok(DiscoveredServer {
        addresses,
        port: to_u16("port", server.port)?,
        weight: to_u16("weight", server.weight)?,
        zone: Some(server.zone.clone()).filter(|zone| !zone.is_empty()),
        readiness: match server.set_aside {
            true => Readiness::OutOfService,
            false => Readiness::InService,
        },
        labels: server.labels.clone().into_iter().collect(),
        id: server.id,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn report_round_trips() {
        let response = SourceResponse {
            servers: vec![DiscoveredServer {
                id: "web".into(),
                addresses: vec![Address {
                    kind: AddressKind::Network("front".into()),
                    ip: IpAddr::from([192, 0, 2, 7]),
                }],
                port: Some(80),
                weight: None,
                zone: Some("a".into()),
                readiness: Readiness::OutOfService,
                labels: [("hafleet.backend".to_owned(), "app".to_owned())].into(),
            }],
            skipped: vec![SkippedItem {
                name: "db".into(),
                reason: "it has no port".into(),
            }],
            ..SourceResponse::default()
        };
        let decoded = decode_report(encode_report(Ok(response.clone())), "n1").unwrap();
        assert_eq!(decoded, Ok(response));
        let error = decode_report(Said::Error("connection refused".into()), "n1").unwrap();
        let message = error.unwrap_err().to_string();
        assert!(
            message.contains("n1") && message.contains("connection refused"),
            "{message}"
        );
    }

    #[test]
    fn invalid_ports_and_addresses_are_rejected() {
        let decode = |server| {
            let servers = vec![server];
            let left_out = Vec::new();
            decode_report(Said::Found(v1::FoundServers { servers, left_out }), "n1")
        };
        let port = v1::FoundServer {
            port: Some(70_000),
            ..Default::default()
        };
        assert!(decode(port).unwrap_err().to_string().contains("port"));
        let address = v1::FoundAddress {
            ip: "not an IP address".into(),
            network: String::new(),
        };
        let addresses = v1::FoundServer {
            addresses: vec![address],
            ..Default::default()
        };
        assert!(
            decode(addresses)
                .unwrap_err()
                .to_string()
                .contains("addresses")
        );
    }
}
