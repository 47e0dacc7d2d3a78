//! The ELB API actions that create and delete policies, and attach them to listeners or instance ports.
//!
//! A *policy* is a named set of attributes of a load balancer, such as cookie stickiness or TLS settings.

use hafleet_model::spec::LoadBalancer;
use hafleet_model::spec::load_balancer::{
    InstancePolicies, Policy, PolicyAttribute, SECURITY_POLICIES,
};
use serde_json::{Value, json};

use super::FleetSnapshot;
use super::change::requested_listener;
use super::form::Form;
use super::response::ElbError;
use super::{policies, security};

/// Creates a policy for sticky sessions that are based on the application's own cookie.
pub(super) fn create_app_cookie(
    form: &Form,
    _: &FleetSnapshot,
    balancer: &mut LoadBalancer,
) -> Result<Value, ElbError> {
    let cookie = form.required_text("CookieName")?;
    add_policy(
        form,
        balancer,
        Policy::APP_COOKIE,
        vec![("CookieName", cookie)],
    )
}

/// Creates a policy for sticky sessions that are based on a cookie set by the load balancer.
pub(super) fn create_lb_cookie(
    form: &Form,
    _: &FleetSnapshot,
    balancer: &mut LoadBalancer,
) -> Result<Value, ElbError> {
    let period = form
        .value::<u64>("CookieExpirationPeriod")?
        .unwrap_or_default();
    let period = period.to_string();
    add_policy(
        form,
        balancer,
        Policy::LB_COOKIE,
        vec![("CookieExpirationPeriod", &period)],
    )
}

pub(super) fn create(
    form: &Form,
    _: &FleetSnapshot,
    balancer: &mut LoadBalancer,
) -> Result<Value, ElbError> {
    let policy_type = form.required_text("PolicyTypeName")?;
    if !policies::is_type(policy_type) {
        return Err(policies::type_not_found(policy_type));
    }
    let members = form.members("PolicyAttributes");
    let attributes = members.iter().map(|member| {
        let name = member.required_text("AttributeName")?;
        Ok((name, member.text("AttributeValue").unwrap_or_default()))
    });
    let attributes = attributes.collect::<Result<Vec<_>, ElbError>>()?;
    if policy_type == Policy::SSL_NEGOTIATION {
        security::validate_attributes(&attributes)?;
    }
    add_policy(form, balancer, policy_type, attributes)
}

fn add_policy(
    form: &Form,
    balancer: &mut LoadBalancer,
    policy_type: &str,
    attributes: Vec<(&str, &str)>,
) -> Result<Value, ElbError> {
    let attributes = attributes.into_iter().map(|(name, value)| PolicyAttribute {
        name: name.to_owned(),
        value: value.to_owned(),
    });
    let policy = Policy {
        name: form.required_text("PolicyName")?.to_owned(),
        policy_type: policy_type.to_owned(),
        attributes: attributes.collect(),
    };
    match balancer.policy(&policy.name) {
        // Creating an identical policy again is not an error.
        Some(existing) if *existing == policy => {}
        Some(_) => {
            let message = format!(
                "Policy {} already exists with different attributes",
                policy.name
            );
            return Err(ElbError::new(400, "DuplicatePolicyName", message));
        }
        None => balancer.policies.push(policy),
    }
    Ok(json!({}))
}

pub(super) fn delete(
    form: &Form,
    _: &FleetSnapshot,
    balancer: &mut LoadBalancer,
) -> Result<Value, ElbError> {
    let name = form.required_text("PolicyName")?.to_owned();
    let listeners = balancer.listeners.iter().map(|listener| &listener.policies);
    let instance_ports = balancer
        .instance_policies
        .iter()
        .map(|entry| &entry.policies);
    if listeners
        .chain(instance_ports)
        .any(|names| names.contains(&name))
    {
        let message =
            format!("Policy {name} is in use: remove it from its listener or instance port first");
        return Err(ElbError::invalid_configuration(message));
    }
    balancer.policies.retain(|policy| policy.name != name);
    Ok(json!({}))
}

/// Returns the request's `PolicyNames`. Fails unless each name is a policy of `balancer` or a predefined TLS policy.
///
/// Adds the named predefined policies to `balancer`, if it does not have them yet.
fn resolve_and_add_policies(
    form: &Form,
    balancer: &mut LoadBalancer,
) -> Result<Vec<String>, ElbError> {
    let names = form.strings("PolicyNames");
    for name in &names {
        if SECURITY_POLICIES.contains(&name.as_str()) && balancer.policy(name).is_none() {
            balancer.policies.push(Policy::predefined(name));
        }
    }
    match names.iter().find(|name| balancer.policy(name).is_none()) {
        Some(unknown) => Err(policies::not_found(unknown)),
        None => Ok(names),
    }
}

pub(super) fn set_for_listener(
    form: &Form,
    _: &FleetSnapshot,
    balancer: &mut LoadBalancer,
) -> Result<Value, ElbError> {
    // Check the listener first. If both the listener and a policy are missing, the error must name the listener.
    requested_listener(form, balancer)?;
    let names = resolve_and_add_policies(form, balancer)?;
    let selected = names.iter().filter_map(|name| balancer.policy(name));
    let cookie_policy_types = [Policy::APP_COOKIE, Policy::LB_COOKIE];
    let sticky_policies =
        selected.filter(|policy| cookie_policy_types.contains(&policy.policy_type.as_str()));
    if sticky_policies.count() > 1 {
        return Err(ElbError::invalid_configuration(
            "a listener can have only one stickiness policy",
        ));
    }
    // A stickiness policy has no effect on a TCP listener. Accept it anyway, because Ansible sends such requests.
    requested_listener(form, balancer)?.policies = names;
    Ok(json!({}))
}

pub(super) fn set_for_instance_port(
    form: &Form,
    _: &FleetSnapshot,
    balancer: &mut LoadBalancer,
) -> Result<Value, ElbError> {
    let port = form.required_value("InstancePort")?;
    let policies = resolve_and_add_policies(form, balancer)?;
    let mut selected = policies.iter().filter_map(|name| balancer.policy(name));
    if selected.any(|policy| policy.policy_type == policies::AUTHENTICATION) {
        let message = "HAProxy cannot authenticate instances by public key; verify their certificates with a backend in \
            the spec (`tls: {ca: …}`)";
        return Err(ElbError::invalid_configuration(message));
    }
    balancer
        .instance_policies
        .retain(|entry| entry.instance_port != port);
    if !policies.is_empty() {
        balancer.instance_policies.push(InstancePolicies {
            instance_port: port,
            policies,
        });
    }
    Ok(json!({}))
}
