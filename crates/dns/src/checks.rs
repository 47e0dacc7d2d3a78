//! Computes the health checks that the DNS provider should run against the nodes. With these checks, DNS fails over
//! even if all agents are down. This module performs no I/O.
//!
//! Each check belongs to a *published name*: a DNS name in the spec whose records point to the nodes.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::net::IpAddr;
use std::time::Duration;

use hafleet_model::NodeId;
use hafleet_model::spec::{PublishedName, Routing};

use crate::desired::HealthCheckIds;
use crate::provider::ProviderError;
use crate::record::normalize_name;
use crate::service::{NodeObservation, NodeSelection};

/// Identifies a health check within a fleet.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct CheckKey {
    /// The published name that uses the check.
    pub name: String,
    pub subject: CheckSubject,
}

/// The node or nodes that a health check monitors.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum CheckSubject {
    Node(NodeId),
    /// All primary nodes of a name with failover routing.
    Primaries,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DesiredCheck {
    pub key: CheckKey,
    pub target: CheckTarget,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum CheckTarget {
    /// Probes a port on one node.
    Port {
        address: IpAddr,
        port: u16,
        /// The HTTP request to send, or `None` if a TCP connection is sufficient.
        http: Option<HttpCheck>,
        interval: Duration,
        /// The number of consecutive failures after which the node is unhealthy.
        fall: u16,
    },
    /// Passes while any of these child checks passes (a "calculated" check in Route 53).
    AnyOf(Vec<CheckKey>),
}

/// The request of an HTTP health check, which passes on a status from 200 to 399.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct HttpCheck {
    /// The host name in the request. HAProxy uses this name to select a route and a certificate.
    pub host: String,
    pub path: String,
    pub tls: bool,
}

impl HttpCheck {
    /// Returns the request for the health check of `spec_name`, or `None` if the check has no path. The request uses
    /// HTTPS if the check's port is in `tls_ports`.
    pub fn for_name(spec_name: &PublishedName, tls_ports: &BTreeSet<u16>) -> Option<Self> {
        let check = spec_name.health_check.as_ref()?;
        Some(Self {
            // The published name may be a wildcard, but a request needs a concrete host. Any label can replace `*`.
            host: normalize_name(&spec_name.name).replacen('*', "health-check", 1),
            path: check.path.clone()?,
            tls: tls_ports.contains(&check.port),
        })
    }
}

/// The result of one attempt to bring a zone's health checks at the provider in line with the desired checks.
#[derive(Debug, Clone, Default)]
pub struct CheckSyncResult {
    /// The provider's ID for each desired check that already exists.
    pub ids: BTreeMap<CheckKey, String>,
    /// The error that prevented the creation of the remaining desired checks.
    pub error: Option<ProviderError>,
    /// How long to wait before creating the next check. Set only if the rate limit has postponed a creation.
    pub retry_after: Option<Duration>,
}

/// Returns whether `address` is reachable from the internet. Route 53 rejects health checks for other addresses (Amazon
/// Route 53 API Reference, `HealthCheckConfig`, `IPAddress`).
pub fn is_checkable(address: IpAddr) -> bool {
    match address {
        IpAddr::V4(v4) => {
            let [first, second, ..] = v4.octets();
            // 100.64.0.0/10 (RFC 6598).
            let is_carrier_grade_nat = first == 100 && (64..128).contains(&second);
            let is_internal =
                v4.is_private() || v4.is_loopback() || v4.is_link_local() || is_carrier_grade_nat;
            !is_internal && !v4.is_unspecified() && !v4.is_multicast() && !v4.is_broadcast()
        }
        IpAddr::V6(v6) => {
            let is_internal =
                v6.is_loopback() || v6.is_unique_local() || v6.is_unicast_link_local();
            !is_internal && !v6.is_unspecified() && !v6.is_multicast()
        }
    }
}

/// Returns the first address of `node` that `spec_name` publishes and that is reachable from the internet.
fn checkable_address(spec_name: &PublishedName, node: &NodeObservation) -> Option<IpAddr> {
    let mut address_kinds = spec_name.addresses.iter();
    address_kinds.find_map(|kind| {
        let address = node.addresses.get(kind)?;
        is_checkable(*address).then_some(*address)
    })
}

/// Returns the published nodes that should have a health check, but have no [checkable](is_checkable) address.
pub fn uncheckable_nodes<'a>(
    spec_name: &PublishedName,
    nodes: &'a BTreeMap<NodeId, NodeObservation>,
    selection: &NodeSelection,
) -> Vec<&'a NodeId> {
    let nodes = nodes.iter();
    let needing_check = nodes
        .filter(|(id, _)| spec_name.health_check.is_some() && selection.published.contains(*id));
    needing_check
        .filter(|(_, node)| checkable_address(spec_name, node).is_none())
        .map(|(id, _)| id)
        .collect()
}

/// Returns the desired health checks of a published name. Each published or draining node gets a check, if it has a
/// checkable address. With failover routing, the last entry is an `AnyOf` check over the primary nodes' checks, if any.
///
/// `tls_ports` are the ports on which HAProxy terminates TLS.
pub fn desired_checks(
    spec_name: &PublishedName,
    nodes: &BTreeMap<NodeId, NodeObservation>,
    selection: &NodeSelection,
    tls_ports: &BTreeSet<u16>,
) -> Vec<DesiredCheck> {
    let Some(check) = &spec_name.health_check else {
        return Vec::new();
    };
    let name = normalize_name(&spec_name.name);
    let key = |subject| CheckKey {
        name: name.clone(),
        subject,
    };
    let address = |id: &NodeId| checkable_address(spec_name, nodes.get(id)?);
    let selected_nodes = selection.published.union(&selection.draining);
    let mut checks: Vec<_> = selected_nodes
        .filter_map(|id| {
            Some(DesiredCheck {
                key: key(CheckSubject::Node(id.clone())),
                target: CheckTarget::Port {
                    address: address(id)?,
                    port: check.port,
                    http: HttpCheck::for_name(spec_name, tls_ports),
                    interval: check.interval.duration(),
                    fall: check.fall,
                },
            })
        })
        .collect();
    if let Routing::Failover { primary } = &spec_name.routing {
        let is_primary = |desired: &&DesiredCheck| match &desired.key.subject {
            CheckSubject::Node(id) => primary.contains(id),
            CheckSubject::Primaries => false,
        };
        let children: Vec<_> = checks
            .iter()
            .filter(is_primary)
            .map(|desired| desired.key.clone())
            .collect();
        if !children.is_empty() {
            checks.push(DesiredCheck {
                key: key(CheckSubject::Primaries),
                target: CheckTarget::AnyOf(children),
            });
        }
    }
    checks
}

/// Selects the provider's check IDs for the published name `name` from `ids`, which covers the whole zone.
pub fn check_ids_for(name: &str, ids: &BTreeMap<CheckKey, String>) -> HealthCheckIds {
    let name = normalize_name(name);
    let mut checks = HealthCheckIds::default();
    for (key, id) in ids.iter().filter(|(key, _)| key.name == name) {
        match &key.subject {
            CheckSubject::Node(node) => {
                checks.by_node.insert(node.clone(), id.clone());
            }
            CheckSubject::Primaries => checks.primaries = Some(id.clone()),
        }
    }
    checks
}

impl fmt::Display for CheckKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.subject {
            CheckSubject::Node(id) => write!(f, "{} {id}", self.name),
            CheckSubject::Primaries => write!(f, "{} primaries", self.name),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_public_addresses_are_checkable() {
        for internal in [
            "10.0.0.1",
            "172.16.3.4",
            "192.168.1.1",
            "100.64.0.1",
            "127.0.0.1",
            "169.254.1.1",
            "fd00::1",
            "fe80::1",
            "::1",
        ] {
            assert!(!is_checkable(internal.parse().unwrap()), "{internal}");
        }
        for public in ["203.0.113.9", "100.128.0.1", "2001:db8::1"] {
            assert!(is_checkable(public.parse().unwrap()), "{public}");
        }
    }
}
