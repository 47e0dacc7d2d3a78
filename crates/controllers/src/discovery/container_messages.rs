//! Converts the containers that a node discovers to and from the protobuf message for the leader.

use std::net::IpAddr;

use hafleet_api::v1;
use hafleet_api::v1::publish_found_request::Said;
use hafleet_discovery::{Address, AddressKind, Answer, Condition, Found, LeftOut, SourceError};

/// An invalid field in a node's container report.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("invalid {field} in container {id:?}")]
pub struct BadFound {
    field: &'static str,
    id: String,
}

/// Encodes the result of a node's Docker source for the leader.
pub fn said_of(result: Result<Answer, SourceError>) -> Said {
    match result {
        Ok(answer) => Said::Found(v1::FoundServers {
            servers: answer.found.into_iter().map(found).collect(),
            left_out: answer.left_out.into_iter().map(left_out).collect(),
        }),
        Err(error) => Said::Error(error.to_string()),
    }
}

pub(super) fn left_out(item: LeftOut) -> v1::LeftOut {
    v1::LeftOut {
        what: item.what,
        why: item.why,
    }
}

fn found(found: Found) -> v1::FoundServer {
    let addresses = found.addresses.into_iter().map(|address| v1::FoundAddress {
        ip: address.ip.to_string(),
        network: match address.kind {
            AddressKind::Network(network) => network,
            AddressKind::Private | AddressKind::Public | AddressKind::Ipv6 => String::new(),
        },
    });
    v1::FoundServer {
        id: found.id,
        addresses: addresses.collect(),
        port: found.port.map(u32::from),
        weight: found.weight.map(u32::from),
        zone: found.zone.unwrap_or_default(),
        set_aside: found.condition == Condition::SetAside,
        labels: found.labels.into_iter().collect(),
    }
}

/// Decodes the result of the Docker source of `node`. The inner error is the failure that the node reported.
pub fn answer_of(report: Said, node: &str) -> Result<Result<Answer, SourceError>, BadFound> {
    let servers = match report {
        Said::Found(servers) => servers,
        Said::Error(reason) => {
            let what = format!("the Docker engine of {node}");
            return Ok(Err(SourceError::Unreachable { what, why: reason }));
        }
    };
    let decoded: Result<_, _> = servers.servers.into_iter().map(read).collect();
    let left_out = servers.left_out.into_iter().map(|item| LeftOut {
        what: item.what,
        why: item.why,
    });
    Ok(Ok(Answer {
        found: decoded?,
        left_out: left_out.collect(),
        ..Answer::default()
    }))
}

fn read(server: v1::FoundServer) -> Result<Found, BadFound> {
    let invalid = |field| BadFound {
        field,
        id: server.id.chars().take(80).collect(),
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
    Ok(Found {
        addresses,
        port: to_u16("port", server.port)?,
        weight: to_u16("weight", server.weight)?,
        zone: Some(server.zone.clone()).filter(|zone| !zone.is_empty()),
        condition: match server.set_aside {
            true => Condition::SetAside,
            false => Condition::InService,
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
        let answer = Answer {
            found: vec![Found {
                id: "web".into(),
                addresses: vec![Address {
                    kind: AddressKind::Network("front".into()),
                    ip: IpAddr::from([192, 0, 2, 7]),
                }],
                port: Some(80),
                weight: None,
                zone: Some("a".into()),
                condition: Condition::SetAside,
                labels: [("hafleet.backend".to_owned(), "app".to_owned())].into(),
            }],
            left_out: vec![LeftOut {
                what: "db".into(),
                why: "it has no port".into(),
            }],
            ..Answer::default()
        };
        let decoded = answer_of(said_of(Ok(answer.clone())), "n1").unwrap();
        assert_eq!(decoded, Ok(answer));
        let error = answer_of(Said::Error("it is down".into()), "n1").unwrap();
        let message = error.unwrap_err().to_string();
        assert!(
            message.contains("n1") && message.contains("it is down"),
            "{message}"
        );
    }

    #[test]
    fn invalid_ports_and_addresses_are_rejected() {
        let decode = |server| {
            let servers = vec![server];
            let left_out = Vec::new();
            answer_of(Said::Found(v1::FoundServers { servers, left_out }), "n1")
        };
        let port = v1::FoundServer {
            port: Some(70_000),
            ..Default::default()
        };
        assert!(decode(port).unwrap_err().to_string().contains("port"));
        let address = v1::FoundAddress {
            ip: "here".into(),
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
