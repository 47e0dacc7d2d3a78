//! ELB API actions that register and deregister instances, or enable and disable whole zones and subnets.
//!
//! A load balancer gets its instances from its `instances` list and, through discovery, from its Auto Scaling group.
//! An instance that matches one of its `except_*` lists receives no traffic, even if discovery finds the instance.

use std::collections::BTreeSet;

use hafleet_haproxy::elb::instances::{AddressContext, InstanceAddressError, invalid_instances};
use hafleet_model::spec::LoadBalancer;
use hafleet_model::spec::load_balancer::Instance;
use serde_json::{Value, json};

use super::change::{account_limit, add_unique, remove_all};
use super::describe::{invalid_instance, requested_balancer};
use super::form::Form;
use super::response::ElbError;
use super::{Elb, FleetSnapshot};

/// Returns the IDs in the request's `Instances`. Each is an EC2 instance ID, an address or a server name.
pub(super) fn requested_ids(form: &Form) -> Result<Vec<String>, ElbError> {
    let members = form.members("Instances");
    let ids = members
        .iter()
        .map(|member| member.required_text("InstanceId").map(str::to_owned));
    ids.collect()
}

pub(super) fn ec2_ids(ids: impl IntoIterator<Item = String>) -> BTreeSet<String> {
    let ids = ids.into_iter();
    ids.filter(|id| matches!(Instance::parse(id), Some(Instance::Ec2(_))))
        .collect()
}

/// Checks that the instances being registered exist in EC2.
///
/// The check passes if EC2 does not respond. The load balancer's discovery sources then fail too, which
/// `hafleet status` reports.
pub(super) async fn check_exist_in_ec2(
    agent: &dyn Elb,
    fleet: &FleetSnapshot,
    form: &Form,
) -> Result<(), ElbError> {
    let registered = fleet.instances(requested_balancer(form, fleet)?);
    let new_ids = requested_ids(form)?
        .into_iter()
        .filter(|id| !registered.contains(id));
    let new_ids = ec2_ids(new_ids);
    if new_ids.is_empty() {
        return Ok(());
    }
    let Some(states) = agent.instance_states(&new_ids).await else {
        return Ok(());
    };
    match new_ids.iter().find(|id| !states.contains_key(*id)) {
        Some(unknown) => Err(invalid_instance(unknown)),
        None => Ok(()),
    }
}

fn describe_instances(balancer: &LoadBalancer, fleet: &FleetSnapshot) -> Value {
    let instances = fleet.instances(balancer).into_iter();
    let instances = instances.map(|id| json!({"InstanceId": id}));
    json!({"Instances": instances.collect::<Vec<_>>()})
}

pub(super) fn register(
    form: &Form,
    fleet: &FleetSnapshot,
    balancer: &mut LoadBalancer,
) -> Result<Value, ElbError> {
    let mut ids = requested_ids(form)?;
    for id in &ids {
        let is_valid = match Instance::parse(id) {
            Some(Instance::Ec2(_) | Instance::Address(_)) => true,
            Some(Instance::Named(name)) => fleet.has_server(name),
            None => false,
        };
        if !is_valid {
            return Err(invalid_instance(id));
        }
    }
    // If a member of the Auto Scaling group was deregistered earlier, it is in `except_instances`. Removing it from
    // that list registers it again. Do not also add it to `instances`, or it would stay registered after it leaves the
    // group.
    let group_members = fleet.group_instances(balancer);
    let excluded = std::mem::take(&mut balancer.except_instances);
    let (restored, still_excluded): (Vec<String>, Vec<String>) =
        excluded.into_iter().partition(|id| ids.contains(id));
    balancer.except_instances = still_excluded;
    let is_restored_group_member =
        |id: &String| restored.contains(id) && group_members.contains(id);
    ids.retain(|id| !is_restored_group_member(id));
    add_unique(&mut balancer.instances, ids);
    if balancer.instances.len() > account_limit("classic-registered-instances") {
        return Err(ElbError::invalid_configuration(
            "the load balancer has reached its limit of instances: deregister some first",
        ));
    }
    Ok(describe_instances(balancer, fleet))
}

pub(super) fn deregister(
    form: &Form,
    fleet: &FleetSnapshot,
    balancer: &mut LoadBalancer,
) -> Result<Value, ElbError> {
    let ids = requested_ids(form)?;
    remove_all(&mut balancer.instances, &ids);
    // A member of the Auto Scaling group must also go into `except_instances`, or discovery would register it again.
    let discovered: BTreeSet<&String> = match balancer.auto_scaling_group {
        Some(_) => fleet
            .discovered(balancer)
            .map(|endpoint| &endpoint.name)
            .collect(),
        None => BTreeSet::new(),
    };
    let newly_excluded = ids
        .into_iter()
        .filter(|id| discovered.contains(id))
        .collect();
    // Prune `except_instances`: an instance that is no longer discovered needs no entry. Without an Auto Scaling group,
    // `discovered` is empty, so all entries are removed.
    balancer
        .except_instances
        .retain(|id| discovered.contains(id));
    add_unique(&mut balancer.except_instances, newly_excluded);
    Ok(describe_instances(balancer, fleet))
}

pub(super) fn attach_subnets(
    form: &Form,
    _: &FleetSnapshot,
    balancer: &mut LoadBalancer,
) -> Result<Value, ElbError> {
    let subnets = form.strings("Subnets");
    remove_all(&mut balancer.except_subnets, &subnets);
    add_unique(&mut balancer.subnets, subnets);
    Ok(json!({"Subnets": balancer.subnets}))
}

pub(super) fn detach_subnets(
    form: &Form,
    _: &FleetSnapshot,
    balancer: &mut LoadBalancer,
) -> Result<Value, ElbError> {
    let subnets = form.strings("Subnets");
    remove_all(&mut balancer.subnets, &subnets);
    add_unique(&mut balancer.except_subnets, subnets);
    Ok(json!({"Subnets": balancer.subnets}))
}

pub(super) fn enable_zones(
    form: &Form,
    _: &FleetSnapshot,
    balancer: &mut LoadBalancer,
) -> Result<Value, ElbError> {
    let zones = form.strings("AvailabilityZones");
    remove_all(&mut balancer.except_zones, &zones);
    add_unique(&mut balancer.availability_zones, zones);
    Ok(json!({"AvailabilityZones": balancer.availability_zones}))
}

pub(super) fn disable_zones(
    form: &Form,
    _: &FleetSnapshot,
    balancer: &mut LoadBalancer,
) -> Result<Value, ElbError> {
    let zones = form.strings("AvailabilityZones");
    let had_zones = !balancer.availability_zones.is_empty();
    remove_all(&mut balancer.availability_zones, &zones);
    if had_zones && balancer.availability_zones.is_empty() {
        return Err(ElbError::invalid_configuration(
            "a load balancer needs at least one zone: enable another one first",
        ));
    }
    add_unique(&mut balancer.except_zones, zones);
    Ok(json!({"AvailabilityZones": balancer.availability_zones}))
}

/// Rejects a change that points an instance at a forbidden address or port, or that adds a listener on an agent's port.
/// `changed` holds the new and modified load balancers. Only violations that the change introduces are errors.
pub(super) fn check_addresses(
    fleet: &FleetSnapshot,
    addresses: &AddressContext,
    changed: Vec<LoadBalancer>,
) -> Result<(), ElbError> {
    let ports = |balancers: &[LoadBalancer]| -> BTreeSet<u16> {
        let listeners = balancers.iter().flat_map(|balancer| &balancer.listeners);
        listeners.map(|listener| listener.port).collect()
    };
    let (old_ports, new_ports) = (ports(&fleet.spec().load_balancers), ports(&changed));
    for port in new_ports.difference(&old_ports) {
        if let Some(node) = addresses.agents.node_on_port(*port) {
            let message =
                format!("port {port} is in use by the agent of {node}: choose another port");
            return Err(ElbError::invalid_configuration(message));
        }
    }
    // Compare the violations before and after the change. Check only the changed load balancers, because the fleet may
    // have thousands of others.
    let mut spec = fleet.spec().clone();
    let is_changed = |old: &LoadBalancer| changed.iter().any(|new| new.name == old.name);
    spec.load_balancers.retain(is_changed);
    let before = invalid_instances(&spec, &fleet.endpoints, addresses);
    spec.load_balancers = changed;
    let after = invalid_instances(&spec, &fleet.endpoints, addresses);
    // An instance whose hostname does not resolve is allowed, because it receives no traffic.
    let mut new_violations = after.iter().filter(|violation| {
        violation.error != InstanceAddressError::Unresolved && !before.contains(violation)
    });
    match new_violations.next() {
        Some(violation) => Err(ElbError::new(400, "InvalidInstance", violation.to_string())),
        None => Ok(()),
    }
}
