//! Fuzzes the parsers of service discovery: server files, etcd keys of servers and services, Docker containers,
//! containers reported by another node, and DNS responses. Each entry must be either accepted or skipped with a reason.

#![no_main]

use std::collections::{BTreeMap, BTreeSet};

use hafleet_api::v1;
use hafleet_model::secrets::{CertificateName, Confidential};
use hafleet_model::spec::Server;
use hickory_resolver::proto::op::Message;
use hickory_resolver::proto::rr::RData;
use libfuzzer_sys::fuzz_target;
use prost::Message as _;

// The parsers' source files are included by path, to avoid building the cloud SDK that their crate depends on. This
// alias and the re-exports below make the imports in those files resolve.
extern crate self as hafleet_discovery;

pub use response::{
    Address, AddressKind, DiscoveredServer, Readiness, SkippedItem, SourceError, SourceResponse,
};

#[path = "../../crates/discovery/src/docker/container.rs"]
mod container;
#[path = "../../crates/discovery/src/etcd/keys.rs"]
#[allow(dead_code)]
mod keys;
#[path = "../../crates/discovery/src/mapping.rs"]
#[allow(dead_code)]
mod mapping;
#[path = "../../crates/discovery/src/dns/reply.rs"]
#[allow(dead_code)]
mod reply;
#[path = "../../crates/discovery/src/response.rs"]
#[allow(dead_code)]
mod response;
#[path = "../../crates/discovery/src/file/server_list.rs"]
mod server_list;
#[path = "../../crates/discovery/src/etcd/servers.rs"]
mod servers;
#[path = "../../crates/discovery/src/services/mod.rs"]
#[allow(dead_code, unused_imports)]
mod services;
#[path = "../../crates/discovery/src/dns/srv.rs"]
#[allow(dead_code)]
mod srv;
/// The paths through which the included files import each other.
mod etcd {
    pub(crate) use crate::keys::Keys;
    pub(crate) use crate::servers;
}

const PREFIX: &str = "/app/";

/// A certificate store that contains `www.pem` and accepts any PEM as valid.
#[derive(Debug)]
struct StubCertificates;

impl services::CertificateStore for StubCertificates {
    fn validate(&self, pem: &Confidential) -> Result<Confidential, String> {
        Ok(pem.clone())
    }

    fn contains(&self, name: &CertificateName) -> bool {
        name.as_str() == "www.pem"
    }
}

fuzz_target!(|bytes: &[u8]| {
    if let Ok(entries) = server_list::parse(bytes) {
        let ids: BTreeSet<_> = entries.iter().map(|entry| &entry.id).collect();
        assert_eq!(ids.len(), entries.len(), "duplicate server ID");
    }
    check_container(bytes);
    check_dns_response(bytes);
    check_node_report(bytes);
    // Treat each line as an etcd `key=value` pair.
    let lines = bytes.split(|byte| *byte == b'\n');
    let pairs = lines.filter_map(|line| {
        let end = line.iter().position(|byte| *byte == b'=')?;
        Some((
            [PREFIX.as_bytes(), &line[..end]].concat(),
            line[end + 1..].to_vec(),
        ))
    });
    let pairs: BTreeMap<_, _> = pairs.collect();
    let count = pairs.len();
    let etcd_revision = 1;
    let keys = keys::Keys::new(pairs, etcd_revision);
    let result = servers::parse_keys(PREFIX, &keys);
    assert_eq!(
        result.servers.len() + result.skipped.len(),
        count,
        "{result:?}"
    );
    let result = services::parse_keys(PREFIX, &keys, &StubCertificates);
    let names: BTreeSet<_> = result
        .services
        .iter()
        .map(|service| &service.name)
        .collect();
    assert_eq!(
        names.len(),
        result.services.len(),
        "duplicate service name: {result:?}"
    );
});

/// Parses `bytes` as Docker's response to a container inspection.
fn check_container(bytes: &[u8]) {
    let Ok(inspected) = serde_json::from_slice(bytes) else {
        return;
    };
    if let Some(Ok(server)) = container::to_server(inspected) {
        assert!(
            !server.addresses.is_empty(),
            "server has no address: {server:?}"
        );
        assert!(server.port != Some(0), "{server:?}");
        assert!(
            server
                .weight
                .is_none_or(|weight| weight <= Server::MAX_WEIGHT),
            "{server:?}"
        );
    }
}

/// Parses `bytes` as a node's report of its local Docker containers.
fn check_node_report(bytes: &[u8]) {
    if let Ok(request) = v1::PublishFoundRequest::decode(bytes) {
        hafleet_agent::fuzzing::container_report(request);
    }
}

/// Parses `bytes` as a DNS response to the question that it contains, and checks the selected SRV targets.
fn check_dns_response(bytes: &[u8]) {
    let Ok(message) = Message::from_vec(bytes) else {
        return;
    };
    let Some(question) = message.queries.first() else {
        return;
    };
    let (name, record_type) = (question.name().clone(), question.query_type());
    let Ok(reply::Reply::Resolved(records)) =
        reply::interpret(Ok(message), "ns", &name, record_type)
    else {
        return;
    };
    let services = records.data.iter().filter_map(|record| match record {
        RData::SRV(service) => Some(service),
        _ => None,
    });
    let selected = srv::select_targets(services.clone());
    assert!(
        selected.len() <= services.count(),
        "more targets than SRV records"
    );
    for service in selected {
        let weight = service.weight.unwrap_or(1);
        assert!((1..=Server::MAX_WEIGHT).contains(&weight), "{service:?}");
    }
}
