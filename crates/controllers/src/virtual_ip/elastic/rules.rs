//! The spec's rules for the private addresses that may hold an Elastic IP. The module performs no I/O.
//!
//! EC2 forwards an Elastic IP's traffic to one private address of an instance, called the *target*. A node's *data
//! address* is its own address for client traffic.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr};

use hafleet_aws::{ElasticIp, PrivateAddress};
use hafleet_haproxy::RenderedConfig;
use hafleet_haproxy::text::Bind;
use hafleet_model::Spec;
use hafleet_model::spec::Network;

/// The restrictions on an Elastic IP's target. `TargetRules::default()` allows every target.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct TargetRules {
    vips: BTreeSet<IpAddr>,
    /// The networks to which the spec restricts each Elastic IP's target, by allocation ID. No entry means no limit.
    private_ips: BTreeMap<String, Vec<Network>>,
    /// The addresses on which HAProxy listens. Empty if it listens on all IPv4 addresses, or if they are unknown.
    bind_addresses: BTreeSet<IpAddr>,
    /// Whether HAProxy also listens on each node's own data address (`address: node`).
    binds_data_address: bool,
}

impl TargetRules {
    /// Derives the rules from `spec`. `config` is `spec` as rendered for the node with the data address
    /// `local_address`.
    pub(super) fn new(spec: &Spec, config: &RenderedConfig, local_address: IpAddr) -> Self {
        // A bind from a template or a raw line can differ between nodes, or use a host name or a variable. The
        // bind addresses then count as unknown.
        let has_verbatim_bind = config
            .verbatim_lines()
            .any(|line| Bind::parse(line).is_some());
        let listeners = config.listeners().iter();
        // A wildcard listener has no address, which makes the whole result `None`.
        let bind_addresses: Option<BTreeSet<_>> =
            listeners.map(|listener| listener.address).collect();
        let bind_addresses = bind_addresses
            .filter(|_| !has_verbatim_bind)
            .unwrap_or_default();

        let restricted = spec
            .addresses
            .iter()
            .filter(|address| !address.private_ips.is_empty());
        Self {
            vips: spec.virtual_routers().map(|(vip, _)| vip).collect(),
            private_ips: restricted
                .filter_map(|address| {
                    Some((address.elastic_ip.clone()?, address.private_ips.clone()))
                })
                .collect(),
            binds_data_address: bind_addresses.contains(&local_address),
            bind_addresses,
        }
    }

    pub(super) fn is_vip(&self, target: &PrivateAddress) -> bool {
        self.vips.contains(&target.address.into())
    }

    /// Returns whether the spec allows `address` to be associated with `target`.
    pub(super) fn allows(&self, address: &ElasticIp, target: &PrivateAddress) -> bool {
        let is_listed = self.private_ips.get(&address.id).is_none_or(|networks| {
            let mut networks = networks.iter();
            networks.any(|network| network.contains(target.address.into()))
        });
        is_listed && !self.is_vip(target)
    }

    /// Returns whether HAProxy may be listening on `address`, on the node with the given `data_address`.
    pub(super) fn may_listen_on(&self, address: Ipv4Addr, data_address: Option<IpAddr>) -> bool {
        self.bind_addresses.is_empty()
            || self.bind_addresses.contains(&address.into())
            || (self.binds_data_address && data_address == Some(address.into()))
    }
}
