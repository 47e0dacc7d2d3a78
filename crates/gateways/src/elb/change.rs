//! The ELB API actions that modify load balancers.
//!
//! Each action mutates a copy of the spec's load balancers, and [`edits`] converts the difference to spec edits. A
//! failed action may leave that copy partly modified, so the caller must discard it. As in AWS, actions are
//! idempotent.

use std::collections::BTreeMap;

use hafleet_api::v1;
use hafleet_api::v1::spec_edit::Action;
use hafleet_model::spec::load_balancer::{Listener, Protocol, certificate_name};
use hafleet_model::spec::{LoadBalancer, validate_load_balancer};
use jiff::Timestamp;
use serde_json::{Map, Value, json};

use super::FleetSnapshot;
use super::describe::{LIMITS, unknown_action};
use super::form::Form;
use super::response::ElbError;
use super::{attributes, instances, listener_policies};

/// AWS's limit on tags per load balancer.
const MAX_TAGS: usize = 10;
const MAX_TAG_KEY_CHARS: usize = 128;
const MAX_TAG_VALUE_CHARS: usize = 256;
// Error messages quote only this much of a client's input.
const MAX_QUOTED_PROTOCOL_CHARS: usize = 40;
const MAX_QUOTED_CERTIFICATE_CHARS: usize = 200;
/// The tag that attaches an Auto Scaling group to a load balancer.
const GROUP_TAG: &str = "hafleet:auto-scaling-group";
/// The tag that lists a load balancer's hostnames, separated by spaces. When several load balancers share a port,
/// requests are routed by these hostnames.
const HOSTS_TAG: &str = "hafleet:hosts";

pub(super) fn apply_action(
    action: &str,
    form: &Form,
    fleet: &FleetSnapshot,
    balancers: &mut Vec<LoadBalancer>,
) -> Result<Value, ElbError> {
    match action {
        "CreateLoadBalancer" => create_balancer(form, fleet, balancers),
        "DeleteLoadBalancer" => {
            let name = form.required_text("LoadBalancerName")?;
            balancers.retain(|balancer| balancer.name != name);
            Ok(json!({}))
        }
        // Unlike the other actions, these two name their load balancer in a list.
        "AddTags" | "RemoveTags" => {
            let names = form.strings("LoadBalancerNames");
            let [name] = names.as_slice() else {
                return Err(ElbError::invalid(
                    "LoadBalancerNames must contain exactly one name",
                ));
            };
            let balancer = find_balancer(balancers, name)?;
            match action {
                "AddTags" => add_tags(balancer, form)?,
                _ => remove_tags(balancer, form)?,
            }
            Ok(json!({}))
        }
        _ => {
            let handler = action_handler(action).ok_or_else(|| unknown_action(action))?;
            let balancer = find_balancer(balancers, form.required_text("LoadBalancerName")?)?;
            handler(form, fleet, balancer)
        }
    }
}

/// Returns the load balancers that are new or modified in `after`.
pub(super) fn changed(before: &[LoadBalancer], mut after: Vec<LoadBalancer>) -> Vec<LoadBalancer> {
    let old_by_name = by_name(before);
    after.retain(|new| old_by_name.get(new.name.as_str()) != Some(&new));
    after
}

pub(super) fn validate(balancers: &[LoadBalancer]) -> Result<(), ElbError> {
    let Some(diagnostic) = balancers.iter().flat_map(validate_load_balancer).next() else {
        return Ok(());
    };
    let message = format!("{}: {}", diagnostic.path, diagnostic.message);
    Err(match diagnostic.path.starts_with("attributes") {
        true => ElbError::invalid_configuration(message),
        false => ElbError::invalid(message),
    })
}

type ActionHandler = fn(&Form, &FleetSnapshot, &mut LoadBalancer) -> Result<Value, ElbError>;

/// Returns the handler of an action that modifies one existing load balancer.
fn action_handler(action: &str) -> Option<ActionHandler> {
    Some(match action {
        "CreateLoadBalancerListeners" => create_listeners,
        "DeleteLoadBalancerListeners" => delete_listeners,
        "SetLoadBalancerListenerSSLCertificate" => set_certificate,
        "ConfigureHealthCheck" => attributes::configure_health_check,
        "RegisterInstancesWithLoadBalancer" => instances::register,
        "DeregisterInstancesFromLoadBalancer" => instances::deregister,
        "ModifyLoadBalancerAttributes" => attributes::modify,
        "CreateAppCookieStickinessPolicy" => listener_policies::create_app_cookie,
        "CreateLBCookieStickinessPolicy" => listener_policies::create_lb_cookie,
        "CreateLoadBalancerPolicy" => listener_policies::create,
        "DeleteLoadBalancerPolicy" => listener_policies::delete,
        "SetLoadBalancerPoliciesOfListener" => listener_policies::set_for_listener,
        "SetLoadBalancerPoliciesForBackendServer" => listener_policies::set_for_instance_port,
        "ApplySecurityGroupsToLoadBalancer" => |form, _, balancer| {
            balancer.security_groups = form.strings("SecurityGroups");
            Ok(json!({"SecurityGroups": balancer.security_groups}))
        },
        "AttachLoadBalancerToSubnets" => instances::attach_subnets,
        "DetachLoadBalancerFromSubnets" => instances::detach_subnets,
        "EnableAvailabilityZonesForLoadBalancer" => instances::enable_zones,
        "DisableAvailabilityZonesForLoadBalancer" => instances::disable_zones,
        _ => return None,
    })
}

fn find_balancer<'a>(
    balancers: &'a mut [LoadBalancer],
    name: &str,
) -> Result<&'a mut LoadBalancer, ElbError> {
    let balancer = balancers.iter_mut().find(|balancer| balancer.name == name);
    balancer.ok_or_else(|| ElbError::balancer_not_found(name))
}

pub(super) fn add_unique(list: &mut Vec<String>, items: Vec<String>) {
    for item in items {
        if !list.contains(&item) {
            list.push(item);
        }
    }
}

pub(super) fn remove_all(list: &mut Vec<String>, items: &[String]) {
    list.retain(|item| !items.contains(item));
}

/// Returns the emulated AWS account limit `name`, such as `classic-listeners`, or 0 if the name is unknown.
pub(super) fn account_limit(name: &str) -> usize {
    let mut limits = LIMITS.iter();
    limits
        .find(|(limit, _)| *limit == name)
        .map_or(0, |(_, max)| *max)
}

fn create_balancer(
    form: &Form,
    fleet: &FleetSnapshot,
    balancers: &mut Vec<LoadBalancer>,
) -> Result<Value, ElbError> {
    let name = form.required_text("LoadBalancerName")?;
    let listeners = parse_listeners(form, fleet)?;
    if listeners.is_empty() {
        return Err(ElbError::invalid(
            "Listeners is missing: at least one is needed",
        ));
    }
    let mut balancer = LoadBalancer {
        name: name.to_owned(),
        scheme: form.text("Scheme").map(str::to_owned),
        availability_zones: form.strings("AvailabilityZones"),
        subnets: form.strings("Subnets"),
        security_groups: form.strings("SecurityGroups"),
        created_at: Some(Timestamp::now().strftime("%Y-%m-%dT%H:%M:%SZ").to_string()),
        ..LoadBalancer::default()
    };
    let scheme = balancer.scheme.as_deref().unwrap_or("internet-facing");
    if !["internet-facing", "internal"].contains(&scheme) {
        let message = format!("Scheme {scheme:?} is not allowed: use internal, or omit it");
        return Err(ElbError::new(400, "InvalidScheme", message));
    }
    add_tags(&mut balancer, form)?;
    for listener in listeners {
        add_listener(&mut balancer, listener)?;
    }
    let response = json!({"DNSName": fleet.dns_name(&balancer)});
    if let Some(existing) = balancers.iter().find(|existing| existing.name == name) {
        // Creation is idempotent. It succeeds if the existing load balancer has the same scheme and all requested
        // listeners. That load balancer may also have other listeners.
        let has_listener = |requested: &Listener| {
            existing
                .listeners
                .iter()
                .any(|listener| is_same_listener(listener, requested))
        };
        if balancer.listeners.iter().all(has_listener) && existing.scheme == balancer.scheme {
            return Ok(response);
        }
        let message = "The specified load balancer name already exists for this account, with other listeners or another scheme";
        return Err(ElbError::new(400, "DuplicateLoadBalancerName", message));
    }
    if let Some(similar) = balancers
        .iter()
        .find(|existing| existing.name.eq_ignore_ascii_case(name))
    {
        let message = format!(
            "Load balancer {} already exists, and DNS names are case-insensitive: choose another name",
            similar.name
        );
        return Err(ElbError::new(400, "DuplicateLoadBalancerName", message));
    }
    if balancers.len() >= account_limit("classic-load-balancers") {
        let message = "the fleet has reached its limit of load balancers: delete one first";
        return Err(ElbError::new(400, "TooManyLoadBalancers", message));
    }
    balancers.push(balancer);
    Ok(response)
}

fn parse_listeners(form: &Form, fleet: &FleetSnapshot) -> Result<Vec<Listener>, ElbError> {
    let members = form.members("Listeners");
    members
        .iter()
        .map(|member| parse_listener(member, fleet))
        .collect()
}

fn parse_listener(form: &Form, fleet: &FleetSnapshot) -> Result<Listener, ElbError> {
    let parse_protocol = |text: &str| {
        Protocol::parse(text).ok_or_else(|| {
            let truncated: String = text.chars().take(MAX_QUOTED_PROTOCOL_CHARS).collect();
            let message =
                format!("{truncated:?} is not a valid protocol: use HTTP, HTTPS, TCP or SSL");
            ElbError::new(400, "UnsupportedProtocol", message)
        })
    };
    let client_protocol = parse_protocol(form.required_text("Protocol")?)?;
    let mut certificate = None;
    if client_protocol.is_tls() {
        let Some(id) = form.text("SSLCertificateId") else {
            return Err(ElbError::invalid(
                "Secure Listeners need to specify a SSLCertificateId",
            ));
        };
        check_certificate_exists(id, fleet)?;
        certificate = Some(id.to_owned());
    }
    let instance_protocol = form
        .text("InstanceProtocol")
        .map(parse_protocol)
        .transpose()?;
    let mut listener = Listener {
        port: form.required_value("LoadBalancerPort")?,
        protocol: client_protocol,
        instance_port: form.required_value("InstancePort")?,
        instance_protocol: None,
        certificate,
        policies: Vec::new(),
    };
    // Omit the instance protocol if it is the default, as a handwritten spec would.
    if instance_protocol != Some(listener.instance_protocol()) {
        listener.instance_protocol = instance_protocol;
    }
    Ok(listener)
}

fn check_certificate_exists(certificate: &str, fleet: &FleetSnapshot) -> Result<(), ElbError> {
    if fleet.certificates.contains(certificate_name(certificate)) {
        return Ok(());
    }
    let truncated: String = certificate
        .chars()
        .take(MAX_QUOTED_CERTIFICATE_CHARS)
        .collect();
    let message = format!(
        "Server Certificate not found for the key: {truncated}; the text after its last / must be a certificate name \
         from `hafleet certificate list`"
    );
    Err(ElbError::new(400, "CertificateNotFound", message))
}

/// Compares two listeners, ignoring the policies that were attached to `existing` after its creation.
fn is_same_listener(existing: &Listener, requested: &Listener) -> bool {
    let without_policies = Listener {
        policies: Vec::new(),
        ..existing.clone()
    };
    without_policies == *requested
}

fn add_listener(balancer: &mut LoadBalancer, listener: Listener) -> Result<(), ElbError> {
    let existing = balancer
        .listeners
        .iter()
        .find(|existing| existing.port == listener.port);
    match existing {
        Some(existing) => {
            if is_same_listener(existing, &listener) {
                return Ok(());
            }
            let message = format!(
                "A listener already exists for {} with LoadBalancerPort {}, but with a different InstancePort, Protocol, or SSLCertificateId",
                balancer.name, existing.port
            );
            Err(ElbError::new(400, "DuplicateListener", message))
        }
        None if balancer.listeners.len() >= account_limit("classic-listeners") => {
            Err(ElbError::invalid_configuration(
                "the load balancer has reached its limit of listeners: delete one first",
            ))
        }
        None => {
            balancer.listeners.push(listener);
            Ok(())
        }
    }
}

fn create_listeners(
    form: &Form,
    fleet: &FleetSnapshot,
    balancer: &mut LoadBalancer,
) -> Result<Value, ElbError> {
    for listener in parse_listeners(form, fleet)? {
        add_listener(balancer, listener)?;
    }
    Ok(json!({}))
}

fn delete_listeners(
    form: &Form,
    _: &FleetSnapshot,
    balancer: &mut LoadBalancer,
) -> Result<Value, ElbError> {
    let ports = form.strings("LoadBalancerPorts");
    let listeners = &mut balancer.listeners;
    listeners.retain(|listener| !ports.contains(&listener.port.to_string()));
    Ok(json!({}))
}

pub(super) fn requested_listener<'b>(
    form: &Form,
    balancer: &'b mut LoadBalancer,
) -> Result<&'b mut Listener, ElbError> {
    let port: u16 = form.required_value("LoadBalancerPort")?;
    let mut listeners = balancer.listeners.iter_mut();
    listeners
        .find(|listener| listener.port == port)
        .ok_or_else(|| {
            let message = format!("There is no listener for load balancer with port {port}");
            ElbError::new(400, "ListenerNotFound", message)
        })
}

fn set_certificate(
    form: &Form,
    fleet: &FleetSnapshot,
    balancer: &mut LoadBalancer,
) -> Result<Value, ElbError> {
    let certificate = form.required_text("SSLCertificateId")?;
    let listener = requested_listener(form, balancer)?;
    if !listener.protocol.is_tls() {
        let message = format!(
            "{} listeners cannot have a certificate: use HTTPS or SSL",
            listener.protocol.as_str()
        );
        return Err(ElbError::invalid_configuration(message));
    }
    check_certificate_exists(certificate, fleet)?;
    listener.certificate = Some(certificate.to_owned());
    Ok(json!({}))
}

fn remove_tags(balancer: &mut LoadBalancer, form: &Form) -> Result<(), ElbError> {
    for member in form.members("Tags") {
        let key = member.required_text("Key")?;
        balancer.tags.remove(key);
        let no_value = "";
        apply_reserved_tag(balancer, key, no_value);
    }
    Ok(())
}

/// If `key` is [`GROUP_TAG`] or [`HOSTS_TAG`], copies `value` to the matching field of `balancer`. An empty `value`
/// clears the field.
fn apply_reserved_tag(balancer: &mut LoadBalancer, key: &str, value: &str) {
    match key {
        GROUP_TAG => {
            let group = Some(value.to_owned());
            balancer.auto_scaling_group = group.filter(|group| !group.is_empty());
        }
        HOSTS_TAG => balancer.hosts = value.split_whitespace().map(str::to_owned).collect(),
        _ => {}
    }
}

fn add_tags(balancer: &mut LoadBalancer, form: &Form) -> Result<(), ElbError> {
    let mut seen_keys = Vec::new();
    for member in form.members("Tags") {
        let key = member.required_text("Key")?.to_owned();
        let value = member.text("Value").unwrap_or_default().to_owned();
        if key.chars().count() > MAX_TAG_KEY_CHARS || value.chars().count() > MAX_TAG_VALUE_CHARS {
            return Err(ElbError::invalid(
                "a tag's Key is limited to 128 characters, and its Value to 256",
            ));
        }
        if seen_keys.contains(&key) {
            let message = format!("the tag {key} is specified more than once");
            return Err(ElbError::new(400, "DuplicateTagKeys", message));
        }
        apply_reserved_tag(balancer, &key, &value);
        balancer.tags.insert(key.clone(), value);
        seen_keys.push(key);
    }
    if balancer.tags.len() > MAX_TAGS {
        let message = format!("a load balancer can have at most {MAX_TAGS} tags");
        return Err(ElbError::new(400, "TooManyTags", message));
    }
    Ok(())
}

/// Returns the edits that turn `before` into `after`. A `Set` edit has only the changed fields.
pub(super) fn edits(before: &[LoadBalancer], after: &[LoadBalancer]) -> Vec<v1::SpecEdit> {
    let (old_by_name, new_by_name) = (by_name(before), by_name(after));
    let mut edits = Vec::new();
    for old in before {
        match new_by_name.get(old.name.as_str()).copied() {
            None => edits.push(spec_edit(Action::Remove, &old.name, Map::new())),
            Some(new) if new == old => {}
            Some(new) => edits.push(spec_edit(Action::Set, &old.name, changed_fields(old, new))),
        }
    }
    for new in after {
        if !old_by_name.contains_key(new.name.as_str()) {
            let mut fields = json_fields(new);
            // `SpecEdit::load_balancer` already carries the name.
            fields.shift_remove("name");
            edits.push(spec_edit(Action::Add, &new.name, fields));
        }
    }
    edits
}

fn by_name(balancers: &[LoadBalancer]) -> BTreeMap<&str, &LoadBalancer> {
    balancers
        .iter()
        .map(|balancer| (balancer.name.as_str(), balancer))
        .collect()
}

fn spec_edit(action: Action, name: &str, fields: Map<String, Value>) -> v1::SpecEdit {
    v1::SpecEdit {
        action: action.into(),
        load_balancer: name.to_owned(),
        fields: match fields.is_empty() {
            true => String::new(),
            false => Value::Object(fields).to_string(),
        },
        ..v1::SpecEdit::default()
    }
}

fn json_fields(balancer: &LoadBalancer) -> Map<String, Value> {
    match serde_json::to_value(balancer) {
        Ok(Value::Object(fields)) => fields,
        _ => Map::new(),
    }
}

/// Returns the new values of the fields that differ between `old` and `new`. A removed field has the value null.
fn changed_fields(old: &LoadBalancer, new: &LoadBalancer) -> Map<String, Value> {
    let (old_fields, new_fields) = (json_fields(old), json_fields(new));
    let added_keys = new_fields
        .keys()
        .filter(|key| !old_fields.contains_key(*key));
    let all_keys = old_fields.keys().chain(added_keys);
    let changed_keys = all_keys.filter(|key| old_fields.get(*key) != new_fields.get(*key));
    changed_keys
        .map(|key| {
            let value = new_fields.get(key).cloned().unwrap_or_default();
            (key.clone(), value)
        })
        .collect()
}

#[cfg(test)]
#[path = "change_tests.rs"]
mod tests;
