//! Instances, registered and taken out again, and the zones and subnets that are taken out with all that is in them.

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

/// The ids that a request has.
pub(super) fn ids(form: &Form) -> Result<Vec<String>, Fault> {
    let members = form.members("Instances");
    let ids = members
        .iter()
        .map(|member| member.required("InstanceId").map(str::to_owned));
    ids.collect()
}

/// Those of `ids` that EC2 has given.
pub(super) fn of_ec2(ids: impl IntoIterator<Item = String>) -> BTreeSet<String> {
    let ids = ids.into_iter();
    ids.filter(|id| matches!(Instance::read(id), Some(Instance::Ec2(_))))
        .collect()
}

/// Sees that EC2 has the instances that a request registers. Where it does not answer, they are taken: the sources of the load
/// balancer have the same trouble then, and `hafleet status` tells it.
pub(super) async fn expect_known(agent: &dyn Elb, known: &Known, form: &Form) -> Result<(), Fault> {
    let there = known.instances(named(form, known)?);
    let new = ids(form)?.into_iter().filter(|id| !there.contains(id));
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

fn registered(balancer: &LoadBalancer, known: &Known) -> Value {
    let instances = known.instances(balancer).into_iter();
    let instances = instances.map(|id| json!({"InstanceId": id}));
    json!({"Instances": instances.collect::<Vec<_>>()})
}

pub(super) fn register(
    form: &Form,
    known: &Known,
    balancer: &mut LoadBalancer,
) -> Result<Value, Fault> {
    let mut ids = ids(form)?;
    for id in &ids {
        let is_known = match Instance::read(id) {
            Some(Instance::Ec2(_) | Instance::Address(_)) => true,
            Some(Instance::Named(name)) => known.has_server(name),
            None => false,
        };
        if !is_known {
            return Err(invalid_instance(id));
        }
    }
    // One of the group's comes back as it came, and leaves with the group.
    let group = known.of_group(balancer);
    let out = std::mem::take(&mut balancer.except_instances);
    let (back, out) = out.into_iter().partition(|id| ids.contains(id));
    let back: Vec<String> = back;
    balancer.except_instances = out;
    ids.retain(|id| !(back.contains(id) && group.contains(id)));
    add(&mut balancer.instances, ids);
    if balancer.instances.len() > most("classic-registered-instances") {
        return Err(Fault::configuration(
            "there are as many instances as a load balancer may have",
        ));
    }
    Ok(registered(balancer, known))
}

pub(super) fn deregister(
    form: &Form,
    known: &Known,
    balancer: &mut LoadBalancer,
) -> Result<Value, Fault> {
    let ids = ids(form)?;
    remove(&mut balancer.instances, &ids);
    // It may come by the group as well, and discovery says no more than that it is there.
    let found = known.found(balancer).map(|endpoint| &endpoint.name);
    let found = found.filter(|_| balancer.auto_scaling_group.is_some());
    let found: BTreeSet<_> = found.collect();
    let new = ids.into_iter().filter(|id| found.contains(id)).collect();
    // Those that are gone need no word any more.
    balancer.except_instances.retain(|id| found.contains(id));
    add(&mut balancer.except_instances, new);
    Ok(registered(balancer, known))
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
    let had_some = !balancer.availability_zones.is_empty();
    remove(&mut balancer.availability_zones, &zones);
    if had_some && balancer.availability_zones.is_empty() {
        return Err(Fault::configuration(
            "a load balancer has at least one zone: enable another one first",
        ));
    }
    add(&mut balancer.except_zones, zones);
    Ok(json!({"AvailabilityZones": balancer.availability_zones}))
}

/// Sees that a change leads no instance to where programs may not have one, neither by its address nor by a port, and that no
/// listener wants an agent's port. What was there before is no reason to refuse another change.
pub(super) fn expect_places(
    known: &Known,
    places: &Places,
    balancers: Vec<LoadBalancer>,
) -> Result<(), Fault> {
    let ports = |balancers: &[LoadBalancer]| -> BTreeSet<u16> {
        let listeners = balancers.iter().flat_map(|balancer| &balancer.listeners);
        listeners.map(|listener| listener.port).collect()
    };
    let (had, wanted) = (ports(&known.spec().load_balancers), ports(&balancers));
    for port in wanted.difference(&had) {
        if let Some(node) = places.agents.listening(*port) {
            let message =
                format!("port {port} is in use: the agent of {node} listens there. Take another");
            return Err(Fault::configuration(message));
        }
    }
    let of = |spec: &Spec| misplaced(spec, &known.endpoints, places);
    let before = of(known.spec());
    let after = of(&Spec {
        load_balancers: balancers,
        ..known.spec().clone()
    });
    // A name that nobody knows yet leads nowhere.
    let mut new = after
        .iter()
        .filter(|item| item.fault != PlaceFault::Unknown && !before.contains(item));
    match new.next() {
        Some(misplaced) => Err(Fault::new(400, "InvalidInstance", misplaced.to_string())),
        None => Ok(()),
    }
}
