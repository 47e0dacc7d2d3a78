//! Actions that register and deregister instances, or enable and disable whole zones and subnets.

use std::collections::BTreeSet;

use hafleet_haproxy::elb::places::{Known as Places, PlaceFault, misplaced};
use hafleet_model::Spec;
use hafleet_model::spec::LoadBalancer;
use hafleet_model::spec::load_balancer::Instance;
use serde_json::{Value, json};

use super::answer::Fault;
use super::change::{add, most, remove};
use super::describe::{invalid_instance, named};
use super::form::Form;
use super::{Elb, Known};

/// Returns the instance IDs in the request.
pub(super) fn ids(form: &Form) -> Result<Vec<String>, Fault> {
    let members = form.members("Instances");
    let ids = members
        .iter()
        .map(|member| member.required("InstanceId").map(str::to_owned));
    ids.collect()
}

/// Keeps only EC2 instance IDs, dropping IP addresses and names.
pub(super) fn of_ec2(ids: impl IntoIterator<Item = String>) -> BTreeSet<String> {
    let ids = ids.into_iter();
    ids.filter(|id| matches!(Instance::read(id), Some(Instance::Ec2(_))))
        .collect()
}

/// Checks that the instances being registered exist in EC2. If EC2 does not respond, they are accepted: the load
/// balancer's discovery sources then fail too, which `hafleet status` reports.
pub(super) async fn expect_known(agent: &dyn Elb, fleet: &Known, form: &Form) -> Result<(), Fault> {
    let existing = fleet.instances(named(form, fleet)?);
    let new = ids(form)?.into_iter().filter(|id| !existing.contains(id));
    let new = of_ec2(new);
    if new.is_empty() {
        return Ok(());
    }
    let Some(states) = agent.instance_states(&new).await else {
        return Ok(());
    };
    match new.iter().find(|id| !states.contains_key(*id)) {
        Some(unknown) => Err(invalid_instance(unknown)),
        None => Ok(()),
    }
}

fn registered(balancer: &LoadBalancer, fleet: &Known) -> Value {
    let instances = fleet.instances(balancer).into_iter();
    let instances = instances.map(|id| json!({"InstanceId": id}));
    json!({"Instances": instances.collect::<Vec<_>>()})
}

pub(super) fn register(
    form: &Form,
    fleet: &Known,
    balancer: &mut LoadBalancer,
) -> Result<Value, Fault> {
    let mut ids = ids(form)?;
    for id in &ids {
        let is_valid = match Instance::read(id) {
            Some(Instance::Ec2(_) | Instance::Address(_)) => true,
            Some(Instance::Named(name)) => fleet.has_server(name),
            None => false,
        };
        if !is_valid {
            return Err(invalid_instance(id));
        }
    }
    // A restored member of the Auto Scaling group is not listed explicitly, so that it is removed when it leaves the
    // group.
    let group = fleet.of_group(balancer);
    let excluded = std::mem::take(&mut balancer.except_instances);
    let (restored, excluded) = excluded.into_iter().partition(|id| ids.contains(id));
    let restored: Vec<String> = restored;
    balancer.except_instances = excluded;
    ids.retain(|id| !(restored.contains(id) && group.contains(id)));
    add(&mut balancer.instances, ids);
    if balancer.instances.len() > most("classic-registered-instances") {
        return Err(Fault::configuration(
            "there are as many instances as a load balancer may have",
        ));
    }
    Ok(registered(balancer, fleet))
}

pub(super) fn deregister(
    form: &Form,
    fleet: &Known,
    balancer: &mut LoadBalancer,
) -> Result<Value, Fault> {
    let ids = ids(form)?;
    remove(&mut balancer.instances, &ids);
    // The instance may also belong to the Auto Scaling group, which discovery cannot rule out, so exclude it
    // explicitly.
    let discovered = fleet.found(balancer).map(|endpoint| &endpoint.name);
    let discovered = discovered.filter(|_| balancer.auto_scaling_group.is_some());
    let discovered: BTreeSet<_> = discovered.collect();
    let newly_excluded = ids.into_iter().filter(|id| discovered.contains(id)).collect();
    // Drop the exclusions of instances that are no longer discovered.
    balancer.except_instances.retain(|id| discovered.contains(id));
    add(&mut balancer.except_instances, newly_excluded);
    Ok(registered(balancer, fleet))
}

pub(super) fn attach_subnets(
    form: &Form,
    _: &Known,
    balancer: &mut LoadBalancer,
) -> Result<Value, Fault> {
    let subnets = form.texts("Subnets");
    remove(&mut balancer.except_subnets, &subnets);
    add(&mut balancer.subnets, subnets);
    Ok(json!({"Subnets": balancer.subnets}))
}

pub(super) fn detach_subnets(
    form: &Form,
    _: &Known,
    balancer: &mut LoadBalancer,
) -> Result<Value, Fault> {
    let subnets = form.texts("Subnets");
    remove(&mut balancer.subnets, &subnets);
    add(&mut balancer.except_subnets, subnets);
    Ok(json!({"Subnets": balancer.subnets}))
}

pub(super) fn enable_zones(
    form: &Form,
    _: &Known,
    balancer: &mut LoadBalancer,
) -> Result<Value, Fault> {
    let zones = form.texts("AvailabilityZones");
    remove(&mut balancer.except_zones, &zones);
    add(&mut balancer.availability_zones, zones);
    Ok(json!({"AvailabilityZones": balancer.availability_zones}))
}

pub(super) fn disable_zones(
    form: &Form,
    _: &Known,
    balancer: &mut LoadBalancer,
) -> Result<Value, Fault> {
    let zones = form.texts("AvailabilityZones");
    let had_zones = !balancer.availability_zones.is_empty();
    remove(&mut balancer.availability_zones, &zones);
    if had_zones && balancer.availability_zones.is_empty() {
        return Err(Fault::configuration(
            "a load balancer has at least one zone: enable another one first",
        ));
    }
    add(&mut balancer.except_zones, zones);
    Ok(json!({"AvailabilityZones": balancer.availability_zones}))
}

/// Rejects a change that points an instance at a forbidden address or port, or that adds a listener on an agent's port.
/// Existing violations do not block other changes.
pub(super) fn expect_places(
    fleet: &Known,
    addresses: &Places,
    balancers: Vec<LoadBalancer>,
) -> Result<(), Fault> {
    let ports = |balancers: &[LoadBalancer]| -> BTreeSet<u16> {
        let listeners = balancers.iter().flat_map(|balancer| &balancer.listeners);
        listeners.map(|listener| listener.port).collect()
    };
    let (old_ports, new_ports) = (ports(&fleet.spec().load_balancers), ports(&balancers));
    for port in new_ports.difference(&old_ports) {
        if let Some(node) = addresses.agents.listening(*port) {
            let message =
                format!("port {port} is in use: the agent of {node} listens there. Take another");
            return Err(Fault::configuration(message));
        }
    }
    let violations = |spec: &Spec| misplaced(spec, &fleet.endpoints, addresses);
    let before = violations(fleet.spec());
    let after = violations(&Spec {
        load_balancers: balancers,
        ..fleet.spec().clone()
    });
    // An unresolved hostname receives no traffic, so it is allowed.
    let mut new_violations = after
        .iter()
        .filter(|item| item.fault != PlaceFault::Unknown && !before.contains(item));
    match new_violations.next() {
        Some(violation) => Err(Fault::new(400, "InvalidInstance", violation.to_string())),
        None => Ok(()),
    }
}
