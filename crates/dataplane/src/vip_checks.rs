//! Diagnostics for the virtual IPs (VIPs) of a proposed spec, which lists them under `addresses`.

use std::collections::BTreeSet;
use std::net::IpAddr;

use hafleet_cluster::View;
use hafleet_model::spec::Diagnostic;
use hafleet_model::{NodeId, Spec};

use crate::network::Networks;

/// Returns the node that uses `address` as its agent or data address.
pub fn address_owner(view: &View, address: IpAddr) -> Option<&NodeId> {
    let mut members = view.members.iter();
    let owner = members.find(|member| {
        let report = &member.report;
        [report.address.ip(), report.data_address].contains(&address)
    });
    owner.map(|member| &member.report.id)
}

/// Returns an error for each VIP in `spec` that is a node's own address and therefore cannot move.
pub(crate) fn errors(spec: &Spec, view: &View) -> Vec<Diagnostic> {
    let addresses = spec.addresses.iter().enumerate();
    let errors = addresses.filter_map(|(index, address)| {
        let ip = address.ip?;
        let owner = address_owner(view, ip)?;
        let message = format!(
            "{ip} is {owner}'s own address and cannot be a virtual IP; use an address that is not \
             assigned to any machine"
        );
        Some(Diagnostic::new(format!("addresses[{index}].ip"), message))
    });
    errors.collect()
}

/// Warns about each new VIP in `spec` that is outside this node's networks, which usually indicates a typo.
pub(crate) fn warnings(spec: &Spec, current: Option<&Spec>, view: &View) -> Vec<Diagnostic> {
    let existing = current.into_iter().flat_map(Spec::virtual_routers);
    let existing: BTreeSet<_> = existing.map(|(ip, _)| ip).collect();
    let addresses = spec.addresses.iter().enumerate();
    let warnings = addresses.filter_map(|(index, address)| {
        let ip = address.ip.filter(|ip| !existing.contains(ip))?;
        let node_id = &view.local_member()?.report.id;
        Networks::read().interface(ip).is_none().then(|| {
            let message = format!(
                "{node_id} has no interface in the network of {ip} and cannot hold this virtual IP; \
                 unless another load balancer can, use an address in the load balancers' network"
            );
            Diagnostic::new(format!("addresses[{index}].ip"), message)
        })
    });
    warnings.collect()
}
