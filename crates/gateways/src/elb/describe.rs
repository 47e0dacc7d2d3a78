//! The read-only `Describe*` actions of the ELB API, except `DescribeInstanceHealth`. Each result is a JSON object with
//! AWS's element names, which is later serialized as XML.

use hafleet_model::spec::LoadBalancer;
use hafleet_model::spec::load_balancer::{Listener, Policy, SECURITY_POLICIES};
use serde_json::{Value, json};

use super::FleetSnapshot;
use super::form::Form;
use super::response::ElbError;
use super::{attributes, policies, security};

/// The default and maximum number of load balancers per page.
const MAX_PAGE_SIZE: usize = 400;
const MAX_DESCRIBE_TAGS_NAMES: usize = 20;
/// The number of characters of a client's input that an error message quotes.
const MAX_QUOTED_CHARS: usize = 80;
/// This implementation's account limits, keyed by AWS's limit names.
pub(super) const LIMITS: [(&str, usize); 3] = [
    ("classic-load-balancers", 5_000),
    ("classic-listeners", 100),
    ("classic-registered-instances", 1_000),
];

pub(super) fn describe(
    action: &str,
    form: &Form,
    fleet: &FleetSnapshot,
) -> Result<Value, ElbError> {
    match action {
        "DescribeLoadBalancers" => describe_balancers(form, fleet),
        "DescribeLoadBalancerAttributes" => {
            let balancer = requested_balancer(form, fleet)?;
            Ok(
                json!({"LoadBalancerAttributes": attributes::describe_attributes(&balancer.attributes)}),
            )
        }
        "DescribeLoadBalancerPolicies" => describe_policies(form, fleet),
        "DescribeLoadBalancerPolicyTypes" => {
            policies::describe_types(&form.strings("PolicyTypeNames"))
        }
        "DescribeTags" => describe_tags(form, fleet),
        "DescribeAccountLimits" => {
            let limits = LIMITS.map(|(name, max)| json!({"Name": name, "Max": max.to_string()}));
            Ok(json!({"Limits": limits}))
        }
        _ => Err(unknown_action(action)),
    }
}

pub(super) fn unknown_action(action: &str) -> ElbError {
    let truncated: String = action.chars().take(MAX_QUOTED_CHARS).collect();
    let message = format!("{truncated:?} is not a Classic Load Balancer action");
    ElbError::new(400, "InvalidAction", message)
}

pub(super) fn requested_balancer<'a>(
    form: &Form,
    fleet: &'a FleetSnapshot,
) -> Result<&'a LoadBalancer, ElbError> {
    find_balancer(fleet, form.required_text("LoadBalancerName")?)
}

fn find_balancer<'a>(fleet: &'a FleetSnapshot, name: &str) -> Result<&'a LoadBalancer, ElbError> {
    let mut balancers = fleet.spec().load_balancers.iter();
    balancers
        .find(|balancer| balancer.name == name)
        .ok_or_else(|| ElbError::balancer_not_found(name))
}

fn describe_balancers(form: &Form, fleet: &FleetSnapshot) -> Result<Value, ElbError> {
    let names = form.strings("LoadBalancerNames");
    if !names.is_empty() {
        let descriptions = names
            .iter()
            .map(|name| Ok(describe_balancer(fleet, find_balancer(fleet, name)?)));
        let descriptions = descriptions.collect::<Result<Vec<_>, ElbError>>()?;
        return Ok(json!({"LoadBalancerDescriptions": descriptions}));
    }
    let page_size = form.value("PageSize")?.unwrap_or(MAX_PAGE_SIZE);
    if !(1..=MAX_PAGE_SIZE).contains(&page_size) {
        return Err(ElbError::invalid(format!(
            "PageSize must be between 1 and {MAX_PAGE_SIZE}"
        )));
    }
    let balancers = &fleet.spec().load_balancers;
    // `Marker` is the pagination token. It is the last load balancer name on the previous page rather than an offset,
    // so it stays valid if load balancers are added or removed.
    let marker = form.text("Marker").unwrap_or_default();
    let mut page: Vec<_> = balancers.iter().collect();
    page.retain(|balancer| balancer.name.as_str() > marker);
    page.sort_by(|a, b| a.name.cmp(&b.name));
    let mut next_marker = None;
    if page.len() > page_size {
        page.truncate(page_size);
        next_marker = page.last().map(|last| last.name.clone());
    }
    let descriptions: Vec<_> = page
        .iter()
        .map(|balancer| describe_balancer(fleet, balancer))
        .collect();
    Ok(json!({"LoadBalancerDescriptions": descriptions, "NextMarker": next_marker}))
}

/// Builds a `LoadBalancerDescription`. Even empty elements are included, because clients fail if an element is missing.
fn describe_balancer(fleet: &FleetSnapshot, balancer: &LoadBalancer) -> Value {
    let dns_name = fleet.dns_name(balancer);
    let listeners = balancer.listeners.iter();
    let listeners = listeners.map(|listener| {
        let default_policy = security::default_policy(balancer, listener);
        let names: Vec<_> = listener
            .policies
            .iter()
            .map(String::as_str)
            .chain(default_policy)
            .collect();
        json!({"Listener": describe_listener(listener), "PolicyNames": names})
    });
    let instances = fleet.instances(balancer).into_iter();

    // AWS lists policies in three groups: application cookie stickiness, load balancer cookie stickiness, and others.
    // For the other policies, AWS lists only their names.
    let policies_of_type = |policy_type: &'static str| {
        let policies = balancer.policies.iter();
        policies.filter(move |policy| policy.policy_type == policy_type)
    };
    let app_cookies = policies_of_type(Policy::APP_COOKIE).map(
        |policy| json!({"PolicyName": policy.name, "CookieName": policy.attribute("CookieName")}),
    );
    let lb_cookies = policies_of_type(Policy::LB_COOKIE).map(|policy| {
        let period = policy.attribute("CookieExpirationPeriod");
        let period = period.and_then(|period| period.parse::<u64>().ok());
        json!({"PolicyName": policy.name, "CookieExpirationPeriod": period.filter(|period| *period > 0)})
    });
    let all_policies = security::effective_policies(balancer);
    let other_policies = all_policies.iter().filter(|policy| {
        ![Policy::APP_COOKIE, Policy::LB_COOKIE].contains(&policy.policy_type.as_str())
    });

    // AWS's "backend server descriptions" are the policies that are attached to instance ports.
    let backend_servers = balancer.instance_policies.iter();
    let backend_servers = backend_servers
        .map(|entry| json!({"InstancePort": entry.instance_port, "PolicyNames": entry.policies}));
    json!({
        "LoadBalancerName": balancer.name,
        "DNSName": dns_name,
        "CanonicalHostedZoneName": dns_name,
        // Many scripts read the next two elements without checking that they exist.
        "CanonicalHostedZoneNameID": balancer.zone_id(fleet.spec()).unwrap_or_default(),
        "SourceSecurityGroup": {"OwnerAlias": "amazon-elb", "GroupName": "amazon-elb-sg"},
        "ListenerDescriptions": listeners.collect::<Vec<_>>(),
        "Policies": {
            "AppCookieStickinessPolicies": app_cookies.collect::<Vec<_>>(),
            "LBCookieStickinessPolicies": lb_cookies.collect::<Vec<_>>(),
            "OtherPolicies": other_policies.map(|policy| policy.name.as_str()).collect::<Vec<_>>(),
        },
        "BackendServerDescriptions": backend_servers.collect::<Vec<_>>(),
        "AvailabilityZones": balancer.availability_zones,
        "Subnets": balancer.subnets,
        "Instances": instances.map(|id| json!({"InstanceId": id})).collect::<Vec<_>>(),
        "HealthCheck": attributes::describe_health_check(&balancer.effective_health_check()),
        "SecurityGroups": balancer.security_groups,
        "CreatedTime": balancer.created_at,
        "Scheme": balancer.scheme.as_deref().unwrap_or("internet-facing"),
    })
}

/// Returns an IAM ARN, with a placeholder account ID, for the fleet certificate named `certificate`.
pub(super) fn certificate_arn(certificate: &str) -> String {
    format!("arn:aws:iam::000000000000:server-certificate/{certificate}")
}

fn describe_listener(listener: &Listener) -> Value {
    // Without a certificate, `SSLCertificateId` is null, which the XML omits. Clients treat an empty ID differently
    // from an absent ID.
    let certificate = listener
        .certificate
        .as_ref()
        .map(|name| match name.starts_with("arn:") {
            true => name.clone(),
            false => certificate_arn(name),
        });
    json!({
        "Protocol": listener.protocol.as_str(),
        "LoadBalancerPort": listener.port,
        "InstanceProtocol": listener.instance_protocol().as_str(),
        "InstancePort": listener.instance_port,
        "SSLCertificateId": certificate,
    })
}

fn describe_policies(form: &Form, fleet: &FleetSnapshot) -> Result<Value, ElbError> {
    let available = match form.text("LoadBalancerName") {
        Some(name) => security::effective_policies(find_balancer(fleet, name)?),
        // Without a load balancer, the action lists the predefined TLS policies.
        None => SECURITY_POLICIES.map(Policy::predefined).into(),
    };
    let names = form.strings("PolicyNames");
    let exists = |name: &&String| available.iter().any(|policy| policy.name == **name);
    if let Some(unknown) = names.iter().find(|name| !exists(name)) {
        return Err(policies::not_found(unknown));
    }
    let selected = available.iter();
    let selected = selected.filter(|policy| names.is_empty() || names.contains(&policy.name));
    let descriptions = selected.map(policies::describe_policy).collect::<Vec<_>>();
    Ok(json!({"PolicyDescriptions": descriptions}))
}

fn describe_tags(form: &Form, fleet: &FleetSnapshot) -> Result<Value, ElbError> {
    let names = form.strings("LoadBalancerNames");
    if names.is_empty() || names.len() > MAX_DESCRIBE_TAGS_NAMES {
        let message =
            format!("LoadBalancerNames must contain 1 to {MAX_DESCRIBE_TAGS_NAMES} names");
        return Err(ElbError::invalid(message));
    }
    let descriptions = names.iter().map(|name| {
        let tags = find_balancer(fleet, name)?.tags.iter();
        let tags = tags.map(|(key, value)| json!({"Key": key, "Value": value}));
        Ok(json!({"LoadBalancerName": name, "Tags": tags.collect::<Vec<_>>()}))
    });
    let descriptions = descriptions.collect::<Result<Vec<_>, ElbError>>()?;
    Ok(json!({"TagDescriptions": descriptions}))
}

pub(super) fn invalid_instance(id: &str) -> ElbError {
    let truncated: String = id.chars().take(MAX_QUOTED_CHARS).collect();
    ElbError::new(
        400,
        "InvalidInstance",
        format!("Could not find EC2 instance {truncated}."),
    )
}
