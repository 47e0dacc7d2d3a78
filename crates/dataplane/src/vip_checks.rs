//! Diagnostics for the virtual IPs of a proposed spec.

use std::collections::BTreeSet;
use std::net::IpAddr;

use hafleet_cluster::View;
use hafleet_model::spec::Finding;
use hafleet_model::{NodeId, Spec};

use crate::network::Networks;

/// The node that is known at `address`.
pub fn owner(view: &View, address: IpAddr) -> Option<&NodeId> {
    let mut members = view.members.iter();
    let known = members.find(|member| {
        let report = &member.report;
        [report.address.ip(), report.data_address].contains(&address)
    });
    known.map(|member| &member.report.id)
}

/// The addresses of `spec` that cannot move, since a node is known by them.
pub(crate) fn faults(spec: &Spec, view: &View) -> Vec<Finding> {
    let addresses = spec.addresses.iter().enumerate();
    let faults = addresses.filter_map(|(index, address)| {
        let ip = address.ip?;
        let owner = owner(view, ip)?;
        let message = format!(
            "{ip} is {owner}'s own address and cannot be a virtual IP; use an address that is not \
             assigned to any machine"
        );
        Some(Finding::new(format!("addresses[{index}].ip"), message))
    });
    faults.collect()
}

/// The addresses of `spec` that the fleet's `newest` one lacks, and that this node cannot have. Mostly they are misspelt.
pub(crate) fn warnings(spec: &Spec, newest: Option<&Spec>, view: &View) -> Vec<Finding> {
    let known = newest.into_iter().flat_map(Spec::virtual_routers);
    let known: BTreeSet<_> = known.map(|(ip, _)| ip).collect();
    let addresses = spec.addresses.iter().enumerate();
    let warnings = addresses.filter_map(|(index, address)| {
        let ip = address.ip.filter(|ip| !known.contains(ip))?;
        let own = &view.own()?.report.id;
        Networks::read().interface(ip).is_none().then(|| {
            let message = format!(
                "{own} has no interface in the network of {ip} and cannot hold this virtual IP; \
                 unless another load balancer can, use an address in the load balancers' network"
            );
            Finding::new(format!("addresses[{index}].ip"), message)
        })
    });
    warnings.collect()
}
