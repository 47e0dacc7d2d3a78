//! Computes the desired record sets of a published name from the selected nodes. Performs no I/O.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use hafleet_model::spec::{DnsAliasType, PublishedName, Routing};
use hafleet_model::{Digest, FleetName, NodeId};

use crate::record::{Policy, RecordData, RecordKey, RecordSet, RecordType, normal};
use crate::service::{NodeEvidence, Service};

/// The IDs of a name's existing health checks.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct HealthChecks {
    pub of_nodes: BTreeMap<NodeId, String>,
    /// The calculated check for failover routing, which passes while any primary node is healthy.
    pub of_primaries: Option<String>,
}

/// The maximum length of a set identifier, in characters (Amazon Route 53 API Reference, `ResourceRecordSet`,
/// `SetIdentifier`).
const MAX_IDENTIFIER: usize = 128;

/// Returns the identifier for one of a name's several record sets. Sets without the fleet's prefix are never modified.
///
/// An identifier that would be too long is truncated and ends with a digest of `suffix`.
pub fn identifier(fleet: &FleetName, suffix: &str) -> String {
    let full = format!("{}{suffix}", identifier_prefix(fleet));
    if full.len() <= MAX_IDENTIFIER {
        return full;
    }
    let digest = Digest::of(suffix.as_bytes()).to_string();
    let digest = digest.rsplit(':').next().unwrap_or_default();
    let digest: String = digest.chars().take(16).collect();
    let truncated = full.chars().take(MAX_IDENTIFIER - 1 - digest.len());
    format!("{}.{digest}", truncated.collect::<String>())
}

/// Returns the prefix of all set identifiers of `fleet`.
pub fn identifier_prefix(fleet: &FleetName) -> String {
    format!("hafleet-{fleet}-")
}

/// Returns the desired record sets of a name and its aliases, keyed by name. A name maps to no sets if there is no
/// address to publish.
pub fn wanted(
    published: &PublishedName,
    fleet: &FleetName,
    nodes: &BTreeMap<NodeId, NodeEvidence>,
    selection: &Service,
    checks: &HealthChecks,
) -> BTreeMap<String, Vec<RecordSet>> {
    let builder = Scene {
        published,
        fleet,
        nodes,
        service: selection,
        checks,
        ttl: u32::try_from(published.ttl.duration().as_secs()).unwrap_or(u32::MAX),
    };
    let address_sets = builder.main();
    let types: BTreeSet<_> = address_sets.iter().map(|set| set.key.record_type.clone()).collect();
    let mut names: BTreeMap<_, _> = published
        .aliases
        .iter()
        .map(|alias| {
            let sets = if address_sets.is_empty() {
                Vec::new()
            } else {
                builder.alias(&alias.name, alias.alias_type, &types)
            };
            (normal(&alias.name), sets)
        })
        .collect();
    names.insert(normal(&published.name), address_sets);
    names
}

struct Scene<'a> {
    published: &'a PublishedName,
    fleet: &'a FleetName,
    nodes: &'a BTreeMap<NodeId, NodeEvidence>,
    service: &'a Service,
    checks: &'a HealthChecks,
    ttl: u32,
}

impl Scene<'_> {
    fn main(&self) -> Vec<RecordSet> {
        let mut sets = Vec::new();
        for record_type in [RecordType::A, RecordType::Aaaa] {
            match &self.published.routing {
                Routing::Simple => {
                    let nodes = self.service.published.iter();
                    sets.extend(self.set(&record_type, None, nodes, Policy::Simple, None));
                }
                Routing::Multivalue => {
                    let nodes = &self.service.published;
                    sets.extend(self.per_node(&record_type, nodes, |_| Policy::Multivalue));
                }
                Routing::Weighted => {
                    let nodes = self
                        .service
                        .published
                        .union(&self.service.draining)
                        .cloned()
                        .collect();
                    sets.extend(
                        self.per_node(&record_type, &nodes, |id| Policy::Weighted(self.weight(id))),
                    );
                }
                Routing::Failover { primary } => {
                    let is_primary = |id: &&NodeId| primary.contains(id);
                    let published = || self.service.published.iter();
                    let (primaries, secondaries) = (
                        published().filter(is_primary),
                        published().filter(|id| !is_primary(id)),
                    );
                    let check = self.checks.of_primaries.clone();
                    sets.extend(self.set(
                        &record_type,
                        Some("primary"),
                        primaries,
                        Policy::Primary,
                        check,
                    ));
                    sets.extend(self.set(
                        &record_type,
                        Some("secondary"),
                        secondaries,
                        Policy::Secondary,
                        None,
                    ));
                }
            }
        }
        sets
    }

    fn per_node(
        &self,
        record_type: &RecordType,
        nodes: &BTreeSet<NodeId>,
        policy: impl Fn(&NodeId) -> Policy,
    ) -> Vec<RecordSet> {
        let set = |id: &NodeId| {
            let check = self.checks.of_nodes.get(id).cloned();
            let identifier = Some(id.as_str());
            self.set(
                record_type,
                identifier,
                std::iter::once(id),
                policy(id),
                check,
            )
        };
        nodes.iter().filter_map(set).collect()
    }

    /// Builds one record set from the addresses of `nodes`, or returns `None` if they have no address of `record_type`.
    fn set<'n>(
        &self,
        record_type: &RecordType,
        identifier: Option<&str>,
        nodes: impl Iterator<Item = &'n NodeId>,
        policy: Policy,
        health_check: Option<String>,
    ) -> Option<RecordSet> {
        let matches_type = |address: &IpAddr| address.is_ipv4() == (*record_type == RecordType::A);
        let addresses = nodes.filter_map(|id| self.nodes.get(id)).flat_map(|node| {
            let kinds = self.published.addresses.iter();
            kinds.filter_map(|kind| node.addresses.get(kind)).copied()
        });
        let values: BTreeSet<_> = addresses
            .chain(self.published.moving.iter().copied())
            .filter(matches_type)
            .map(|address| address.to_string())
            .collect();
        let key = RecordKey::new(&self.published.name, record_type.clone());
        let key = match identifier {
            Some(suffix) => key.with_identifier(self::identifier(self.fleet, suffix)),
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
        if self.service.draining.contains(id) {
            return 0;
        }
        self.nodes.get(id).map_or(0, |node| node.weight)
    }

    fn alias(
        &self,
        name: &str,
        alias_type: DnsAliasType,
        types: &BTreeSet<RecordType>,
    ) -> Vec<RecordSet> {
        let target = normal(&self.published.name);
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
                let set = |record_type: &RecordType| RecordSet {
                    key: RecordKey::new(name, record_type.clone()),
                    data: RecordData::Alias {
                        zone: self.published.zone.clone(),
                        target: target.clone(),
                    },
                    policy: Policy::Simple,
                    health_check: None,
                };
                types.iter().map(set).collect()
            }
        }
    }
}

#[cfg(test)]
#[path = "wanted_tests.rs"]
mod tests;
