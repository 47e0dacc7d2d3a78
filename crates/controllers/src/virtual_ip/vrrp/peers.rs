//! Selects the addresses to which a node sends unicast VRRP advertisements.
//!
//! A load balancer remains a peer even if its agent is unreachable, because its keepalived may still be running or may
//! start before the agent. Without advertisements, that keepalived would claim the VIP.

use std::collections::BTreeMap;
use std::net::IpAddr;

use hafleet_cluster::{Member, View};
use hafleet_dataplane::Networks;
use hafleet_model::{NodeId, Spec};

/// The address that each load balancer, including this node, uses for the advertisements of one VIP. All nodes must
/// select the same addresses, because keepalived listens only on the address from which it sends.
pub(super) type Peers = BTreeMap<NodeId, IpAddr>;

/// The inputs from which the peers of every VIP are selected.
pub(super) struct PeerSelector<'a> {
    pub(super) spec: &'a Spec,
    pub(super) view: &'a View,
    pub(super) networks: &'a Networks,
    /// The previous selection, by VIP.
    pub(super) previous: &'a BTreeMap<IpAddr, Peers>,
}

impl PeerSelector<'_> {
    /// Returns the peers of `vip`, whose advertisements leave through `interface`.
    pub(super) fn peers(&self, vip: IpAddr, interface: &str) -> Peers {
        // Witnesses only vote and run no HAProxy. A node that was removed from the fleet has `is_counted == false`, and
        // stays a peer only while it is live.
        let members = self.view.members.iter().filter(|member| {
            !member.report.is_witness && (member.is_counted || member.liveness.is_live())
        });
        let peers = members.filter_map(|member| {
            let address = self.address_of(member, vip, interface)?;
            Some((member.report.id.clone(), address))
        });
        peers.collect()
    }

    /// Selects an address of `member` in the same IP family as `vip`. Prefers an address on the network of `interface`.
    fn address_of(&self, member: &Member, vip: IpAddr, interface: &str) -> Option<IpAddr> {
        let report = &member.report;
        let previous = self
            .previous
            .get(&vip)
            .and_then(|peers| peers.get(&report.id));
        // An agent that has just started has not reported its machine's addresses yet, so keep its previous address.
        let is_unreported = report.machine_addresses.is_empty();
        // The agent's listen address may have been removed from this machine. The agent then cannot gossip, so peers
        // would never learn of a new address. Keep the lost address, which leaves keepalived in the VRRP fault state.
        let is_own_lost_address = |address: IpAddr| {
            member.is_self && address == report.address.ip() && !self.networks.has_address(address)
        };
        if let Some(&previous) = previous
            && (is_unreported || is_own_lost_address(previous))
        {
            return Some(previous);
        }

        let is_vip = |address: IpAddr| {
            report.vips.contains_key(&address)
                || self.spec.virtual_routers().any(|(vip, _)| vip == address)
        };
        let candidates = [report.address.ip(), report.data_address]
            .into_iter()
            .chain(report.machine_addresses.iter().copied())
            .filter(|address| address.is_ipv4() == vip.is_ipv4() && !is_vip(*address));
        candidates.min_by_key(|address| {
            let is_on_other_network = self.networks.interface(*address) != Some(interface);
            let is_behind_nat = !report.machine_addresses.contains(address);
            (is_on_other_network, is_behind_nat)
        })
    }
}
