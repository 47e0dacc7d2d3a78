//! Computes the desired record sets of a DNS name that resolves to the fleet's nodes. Performs no I/O.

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

const DIGEST_LEN: usize = 16;

/// Returns the set identifier, which distinguishes record sets with the same name and type. It starts with the fleet's
/// prefix, and hafleet never modifies sets whose identifiers lack that prefix.
///
/// An identifier that would be too long is truncated and ends with a digest of `suffix`.
pub fn record_set_identifier(fleet: &FleetName, suffix: &str) -> String {
    let full = format!("{}{suffix}", identifier_prefix(fleet));
    if full.len() <= MAX_IDENTIFIER_LEN {
        return full;
    }
    let digest = Digest::of(suffix.as_bytes()).to_string();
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

/// Returns the desired record sets of a name and its aliases, keyed by name. A name maps to no sets if there is no
/// address to publish.
pub fn desired_records(
    published: &PublishedName,
    fleet: &FleetName,
    nodes: &BTreeMap<NodeId, NodeObservation>,
    selection: &NodeSelection,
    checks: &HealthCheckIds,
) -> BTreeMap<String, Vec<RecordSet>> {
    let builder = RecordSetBuilder {
        published,
        fleet,
        nodes,
        selection,
        checks,
        ttl: u32::try_from(published.ttl.duration().as_secs()).unwrap_or(u32::MAX),
    };
    let address_sets = builder.address_sets();
    let address_types: BTreeSet<_> = address_sets
        .iter()
        .map(|set| set.key.record_type.clone())
        .collect();
    let mut names: BTreeMap<_, _> = published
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
    names.insert(normalize_name(&published.name), address_sets);
    names
}

struct RecordSetBuilder<'a> {
    published: &'a PublishedName,
    fleet: &'a FleetName,
    nodes: &'a BTreeMap<NodeId, NodeObservation>,
    selection: &'a NodeSelection,
    checks: &'a HealthCheckIds,
    ttl: u32,
}

impl RecordSetBuilder<'_> {
    fn address_sets(&self) -> Vec<RecordSet> {
        let mut sets = Vec::new();
        for record_type in [RecordType::A, RecordType::Aaaa] {
            match &self.published.routing {
                Routing::Simple => {
                    let nodes = self.selection.published.iter();
                    sets.extend(self.address_set(
                        &record_type,
                        None,
                        nodes,
                        RoutingPolicy::Simple,
                        None,
                    ));
                }
                Routing::Multivalue => {
                    let nodes = &self.selection.published;
                    sets.extend(
                        self.sets_per_node(&record_type, nodes, |_| RoutingPolicy::Multivalue),
                    );
                }
                Routing::Weighted => {
                    let nodes = self
                        .selection
                        .published
                        .union(&self.selection.draining)
                        .cloned()
                        .collect();
                    sets.extend(self.sets_per_node(&record_type, &nodes, |id| {
                        RoutingPolicy::Weighted(self.weight(id))
                    }));
                }
                Routing::Failover { primary } => {
                    let is_primary = |id: &&NodeId| primary.contains(id);
                    let published = || self.selection.published.iter();
                    let (primaries, secondaries) = (
                        published().filter(is_primary),
                        published().filter(|id| !is_primary(id)),
                    );
                    let check = self.checks.primaries.clone();
                    sets.extend(self.address_set(
                        &record_type,
                        Some("primary"),
                        primaries,
                        RoutingPolicy::Primary,
                        check,
                    ));
                    sets.extend(self.address_set(
                        &record_type,
                        Some("secondary"),
                        secondaries,
                        RoutingPolicy::Secondary,
                        None,
                    ));
                }
            }
        }
        sets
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

    /// Builds one record set from the addresses of `nodes`, or returns `None` if they have no address of `record_type`.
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
            let address_kinds = self.published.addresses.iter();
            address_kinds
                .filter_map(|kind| node.addresses.get(kind))
                .copied()
        });
        let values: BTreeSet<_> = addresses
            // `moving` holds the fleet's virtual IPs, if this name publishes them.
            .chain(self.published.moving.iter().copied())
            .filter(matches_type)
            .map(|address| address.to_string())
            .collect();
        let key = RecordKey::new(&self.published.name, record_type.clone());
        let key = match identifier_suffix {
            Some(suffix) => key.with_identifier(self::record_set_identifier(self.fleet, suffix)),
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

    fn alias_sets(
        &self,
        name: &str,
        alias_type: DnsAliasType,
        address_types: &BTreeSet<RecordType>,
    ) -> Vec<RecordSet> {
        let target = normalize_name(&self.published.name);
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
                        zone: self.published.zone.clone(),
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
