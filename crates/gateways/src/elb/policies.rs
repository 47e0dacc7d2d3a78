//! The policy types of the ELB API, and the descriptions of types and policies that `Describe*` actions return.
//!
//! A *policy* is a named set of attributes of a load balancer, such as cookie stickiness or TLS settings. Its *type*
//! defines which attributes it can have.

use hafleet_model::spec::load_balancer::Policy;
use serde_json::{Value, json};

use super::response::ElbError;
use super::security;

/// Length at which error messages truncate a name from the request.
const MAX_QUOTED_CHARS: usize = 80;

struct PolicyType {
    name: &'static str,
    description: &'static str,
    /// Each attribute's name, value type and cardinality.
    attributes: &'static [(&'static str, &'static str, &'static str)],
}

const TYPES: [PolicyType; 6] = [
    PolicyType {
        name: Policy::SSL_NEGOTIATION,
        description: "Listener policy that defines the ciphers and protocols that will be accepted by the load balancer.",
        attributes: &[(Policy::REFERENCE, "String", "ZERO_OR_ONE")],
    },
    PolicyType {
        name: Policy::LB_COOKIE,
        description: "Stickiness policy with session lifetimes controlled by the browser or a specified expiration period.",
        attributes: &[("CookieExpirationPeriod", "Long", "ZERO_OR_ONE")],
    },
    PolicyType {
        name: Policy::APP_COOKIE,
        description: "Stickiness policy with session lifetimes controlled by the lifetime of the application-generated cookie.",
        attributes: &[("CookieName", "String", "ONE")],
    },
    PolicyType {
        name: Policy::PROXY_PROTOCOL,
        description: "Policy that controls whether to include the IP address and port of the originating request for TCP messages.",
        attributes: &[("ProxyProtocol", "Boolean", "ONE")],
    },
    PolicyType {
        name: PUBLIC_KEY,
        description: "Policy containing a list of public keys to accept when authenticating the back-end server(s).",
        attributes: &[("PublicKey", "String", "ONE")],
    },
    PolicyType {
        name: AUTHENTICATION,
        description: "Policy that controls authentication to back-end server(s) and contains one or more policies.",
        attributes: &[("PublicKeyPolicyName", "PolicyName", "ONE_OR_MORE")],
    },
];

const PUBLIC_KEY: &str = "PublicKeyPolicyType";
/// The policy type that pins the public keys of instances. HAProxy does not support such pinning.
pub(super) const AUTHENTICATION: &str = "BackendServerAuthenticationPolicyType";

/// Handles `DescribeLoadBalancerPolicyTypes` for the types in `names`, or for all types if `names` is empty.
pub(super) fn describe_types(names: &[String]) -> Result<Value, ElbError> {
    if let Some(unknown) = names.iter().find(|name| !is_type(name)) {
        return Err(type_not_found(unknown));
    }
    let selected = TYPES.iter();
    let selected = selected.filter(|policy_type| {
        names.is_empty() || names.iter().any(|requested| requested == policy_type.name)
    });
    let descriptions = selected.map(|policy_type| {
        let PolicyType {
            name,
            description,
            attributes,
        } = policy_type;
        // The TLS policy type has additional attributes: one boolean per protocol and per cipher.
        let tls_attributes = security::ATTRIBUTES.iter();
        let tls_attributes = tls_attributes.filter(|_| *name == Policy::SSL_NEGOTIATION);
        let tls_attributes = tls_attributes.map(|name| (*name, "Boolean", "ZERO_OR_ONE"));
        let attributes = attributes.iter().copied().chain(tls_attributes);
        let attributes = attributes.map(|(name, value_type, cardinality)| {
            json!({"AttributeName": name, "AttributeType": value_type, "Cardinality": cardinality})
        });
        json!({
            "PolicyTypeName": name,
            "Description": description,
            "PolicyAttributeTypeDescriptions": attributes.collect::<Vec<_>>(),
        })
    });
    Ok(json!({"PolicyTypeDescriptions": descriptions.collect::<Vec<_>>()}))
}

pub(super) fn is_type(name: &str) -> bool {
    TYPES.iter().any(|policy_type| policy_type.name == name)
}

pub(super) fn type_not_found(name: &str) -> ElbError {
    let truncated: String = name.chars().take(MAX_QUOTED_CHARS).collect();
    ElbError::new(
        400,
        "PolicyTypeNotFound",
        format!("Policy type {truncated} does not exist"),
    )
}

pub(super) fn not_found(name: &str) -> ElbError {
    let truncated: String = name.chars().take(MAX_QUOTED_CHARS).collect();
    ElbError::new(
        400,
        "PolicyNotFound",
        format!("There is no policy with name {truncated} for load balancer"),
    )
}

/// Builds a `PolicyDescription`. For a TLS policy, clients expect all attributes, including those that were never set.
/// Any other policy lists only its stored attributes, and clients expect exactly one for a cookie policy.
pub(super) fn describe_policy(policy: &Policy) -> Value {
    let stored = policy.attributes.iter();
    let stored = stored.map(|attribute| (attribute.name.as_str(), attribute.value.as_str()));
    let attributes = match policy.policy_type == Policy::SSL_NEGOTIATION {
        true => security::effective_attributes(policy),
        false => stored.collect(),
    };
    let attributes = attributes.into_iter();
    let attributes =
        attributes.map(|(name, value)| json!({"AttributeName": name, "AttributeValue": value}));
    json!({
        "PolicyName": policy.name,
        "PolicyTypeName": policy.policy_type,
        "PolicyAttributeDescriptions": attributes.collect::<Vec<_>>(),
    })
}
