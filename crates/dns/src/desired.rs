//! Computes the desired record sets of a DNS name in the spec. Performs no I/O.
//!
//! The *main name* has A and AAAA records with the addresses of the fleet's nodes. Its *aliases* are other names that
//! point to the main name.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use hafleet_model::spec::{DnsAliasType, PublishedName, Routing};
use hafleet_model::{Digest, FleetName, NodeId};

use crate::record::{RecordData, RecordKey, RecordSet, RecordType, RoutingPolicy, normalize_name};
use crate::service::{NodeObservation, NodeSelection};

/// The IDs of a name's existing health checks.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct HealthCheckIds {
    pub by_node: BTreeMap<NodeId, String>,
    /// For failover routing, the check that passes while any primary node is healthy.
    pub primaries: Option<String>,
}

/// The maximum length of a set identifier, in characters (Amazon Route 53 API Reference, `ResourceRecordSet`,
/// `SetIdentifier`).
const MAX_IDENTIFIER_LEN: usize = 128;

/// The number of hexadecimal digits in the digest that ends a truncated identifier.
const DIGEST_LEN: usize = 16;

/// Returns a set identifier, which distinguishes record sets with the same name and type. The identifier starts with
/// [`identifier_prefix`]. hafleet never modifies a set whose identifier lacks that prefix.
///
/// An identifier that would be too long is truncated. A digest of `suffix` is then appended to keep it unique.
pub fn record_set_identifier(fleet: &FleetName, suffix: &str) -> String {
    let full = format!("{}{suffix}", identifier_prefix(fleet));
    if full.len() <= MAX_IDENTIFIER_LEN {
        return full;
    }
    let digest = Digest::of(suffix.as_bytes()).to_string();
    // Keep only the hexadecimal digits, which follow the algorithm name and a colon.
    let digest = digest.rsplit(':').next().unwrap_or_default();
    let digest: String = digest.chars().take(DIGEST_LEN).collect();
    let truncated = full
        .chars()
        .take(MAX_IDENTIFIER_LEN - ".".len() - digest.len());
    format!("{}.{digest}", truncated.collect::<String>())
}

pub fn identifier_prefix(fleet: &FleetName) -> String {
    format!("hafleet-{fleet}-")
}

/// Returns the desired record sets of the main name and its aliases, keyed by name. If there is no address to publish,
/// every name maps to an empty list.
pub fn desired_records(
    spec_name: &PublishedName,
    fleet: &FleetName,
    nodes: &BTreeMap<NodeId, NodeObservation>,
    selection: &NodeSelection,
    checks: &HealthCheckIds,
) -> BTreeMap<String, Vec<RecordSet>> {
    let builder = RecordSetBuilder {
        spec_name,
        fleet,
        nodes,
        selection,
        checks,
        ttl: u32::try_from(spec_name.ttl.duration().as_secs()).unwrap_or(u32::MAX),
    };
    let address_sets = builder.address_sets();
    let address_types: BTreeSet<_> = address_sets
        .iter()
        .map(|set| set.key.record_type.clone())
        .collect();
    let mut sets_by_name: BTreeMap<_, _> = spec_name
        .aliases
        .iter()
        .map(|alias| {
            let sets = if address_sets.is_empty() {
                Vec::new()
            } else {
                builder.alias_sets(&alias.name, alias.alias_type, &address_types)
            };
            (normalize_name(&alias.name), sets)
        })
        .collect();
    sets_by_name.insert(normalize_name(&spec_name.name), address_sets);
    sets_by_name
}

struct RecordSetBuilder<'a> {
    spec_name: &'a PublishedName,
    fleet: &'a FleetName,
    nodes: &'a BTreeMap<NodeId, NodeObservation>,
    selection: &'a NodeSelection,
    checks: &'a HealthCheckIds,
    ttl: u32,
}

impl RecordSetBuilder<'_> {
    /// Builds the A and AAAA record sets of the main name, according to its routing policy.
    fn address_sets(&self) -> Vec<RecordSet> {
        let in_service = &self.selection.published;
        let mut sets = Vec::new();
        for record_type in &[RecordType::A, RecordType::Aaaa] {
            match &self.spec_name.routing {
                Routing::Simple => sets.extend(self.simple_set(record_type)),
                Routing::Multivalue => {
                    let policy = |_: &NodeId| RoutingPolicy::Multivalue;
                    sets.extend(self.sets_per_node(record_type, in_service, policy));
                }
                Routing::Weighted => {
                    // Draining nodes keep their sets, with weight 0.
                    let nodes = in_service
                        .union(&self.selection.draining)
                        .cloned()
                        .collect();
                    let policy = |id: &NodeId| RoutingPolicy::Weighted(self.weight(id));
                    sets.extend(self.sets_per_node(record_type, &nodes, policy));
                }
                Routing::Failover { primary } => {
                    sets.extend(self.failover_sets(record_type, |id| primary.contains(id)));
                }
            }
        }
        sets
    }

    fn simple_set(&self, record_type: &RecordType) -> Option<RecordSet> {
        let (identifier_suffix, health_check) = (None, None);
        let nodes = self.selection.published.iter();
        self.address_set(
            record_type,
            identifier_suffix,
            nodes,
            RoutingPolicy::Simple,
            health_check,
        )
    }

    /// Builds one set for the primary nodes and one for the others. Only the primary set has a health check.
    fn failover_sets(
        &self,
        record_type: &RecordType,
        is_primary: impl Fn(&NodeId) -> bool,
    ) -> Vec<RecordSet> {
        let nodes = || self.selection.published.iter();
        let primary_set = self.address_set(
            record_type,
            Some("primary"),
            nodes().filter(|id| is_primary(id)),
            RoutingPolicy::Primary,
            self.checks.primaries.clone(),
        );
        let secondary_set = self.address_set(
            record_type,
            Some("secondary"),
            nodes().filter(|id| !is_primary(id)),
            RoutingPolicy::Secondary,
            None,
        );
        primary_set.into_iter().chain(secondary_set).collect()
    }

    fn sets_per_node(
        &self,
        record_type: &RecordType,
        nodes: &BTreeSet<NodeId>,
        policy: impl Fn(&NodeId) -> RoutingPolicy,
    ) -> Vec<RecordSet> {
        let set_for_node = |id: &NodeId| {
            let check = self.checks.by_node.get(id).cloned();
            let identifier = Some(id.as_str());
            self.address_set(
                record_type,
                identifier,
                std::iter::once(id),
                policy(id),
                check,
            )
        };
        nodes.iter().filter_map(set_for_node).collect()
    }

    /// Builds one record set from the addresses of `nodes` and the name's VIPs. Returns `None` if none of these
    /// addresses is of `record_type`.
    fn address_set<'n>(
        &self,
        record_type: &RecordType,
        identifier_suffix: Option<&str>,
        nodes: impl Iterator<Item = &'n NodeId>,
        policy: RoutingPolicy,
        health_check: Option<String>,
    ) -> Option<RecordSet> {
        let matches_type = |address: &IpAddr| address.is_ipv4() == (*record_type == RecordType::A);
        let addresses = nodes.filter_map(|id| self.nodes.get(id)).flat_map(|node| {
            let address_kinds = self.spec_name.addresses.iter();
            address_kinds
                .filter_map(|kind| node.addresses.get(kind))
                .copied()
        });
        let values: BTreeSet<_> = addresses
            .chain(self.spec_name.vips.iter().copied())
            .filter(matches_type)
            .map(|address| address.to_string())
            .collect();
        let key = RecordKey::new(&self.spec_name.name, record_type.clone());
        let key = match identifier_suffix {
            Some(suffix) => key.with_identifier(record_set_identifier(self.fleet, suffix)),
            None => key,
        };
        (!values.is_empty()).then_some(RecordSet {
            key,
            data: RecordData::Values {
                ttl: self.ttl,
                values,
            },
            policy,
            health_check,
        })
    }

    fn weight(&self, id: &NodeId) -> u8 {
        if self.selection.draining.contains(id) {
            return 0;
        }
        self.nodes.get(id).map_or(0, |node| node.weight)
    }

    /// Builds the sets that point the alias `name` at the main name. Depending on `alias_type`, the result is one
    /// CNAME, or one Route 53 alias record for each of `address_types`.
    fn alias_sets(
        &self,
        name: &str,
        alias_type: DnsAliasType,
        address_types: &BTreeSet<RecordType>,
    ) -> Vec<RecordSet> {
        let target = normalize_name(&self.spec_name.name);
        match alias_type {
            DnsAliasType::Cname => {
                vec![RecordSet::simple(
                    name,
                    RecordType::Cname,
                    self.ttl,
                    [target],
                )]
            }
            DnsAliasType::Alias => {
                let alias_set = |record_type: &RecordType| RecordSet {
                    key: RecordKey::new(name, record_type.clone()),
                    data: RecordData::Alias {
                        zone: self.spec_name.zone.clone(),
                        target: target.clone(),
                    },
                    policy: RoutingPolicy::Simple,
                    health_check: None,
                };
                address_types.iter().map(alias_set).collect()
            }
        }
    }
}

#[cfg(test)]
#[path = "desired_tests.rs"]
mod tests;
