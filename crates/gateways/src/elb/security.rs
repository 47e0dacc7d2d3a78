//! ELB security policies, which select TLS versions and ciphers.

use hafleet_haproxy::elb::ciphers::policy_tls_settings;
use hafleet_model::spec::load_balancer::{Listener, Policy, SECURITY_POLICIES};
use hafleet_model::spec::{LoadBalancer, TlsVersion};

use super::response::ElbError;

/// Length at which error messages truncate a name from the request.
const MAX_QUOTED_CHARS: usize = 80;

/// The attributes of an `SSLNegotiationPolicyType` policy, as AWS lists them. Ciphers use OpenSSL names.
pub(super) const ATTRIBUTES: [&str; 94] = [
    "Protocol-SSLv2",
    "Protocol-TLSv1",
    "Protocol-SSLv3",
    "Protocol-TLSv1.1",
    "Protocol-TLSv1.2",
    "Server-Defined-Cipher-Order",
    "ECDHE-ECDSA-AES128-GCM-SHA256",
    "ECDHE-RSA-AES128-GCM-SHA256",
    "ECDHE-ECDSA-AES128-SHA256",
    "ECDHE-RSA-AES128-SHA256",
    "ECDHE-ECDSA-AES128-SHA",
    "ECDHE-RSA-AES128-SHA",
    "DHE-RSA-AES128-SHA",
    "ECDHE-ECDSA-AES256-GCM-SHA384",
    "ECDHE-RSA-AES256-GCM-SHA384",
    "ECDHE-ECDSA-AES256-SHA384",
    "ECDHE-RSA-AES256-SHA384",
    "ECDHE-RSA-AES256-SHA",
    "ECDHE-ECDSA-AES256-SHA",
    "AES128-GCM-SHA256",
    "AES128-SHA256",
    "AES128-SHA",
    "AES256-GCM-SHA384",
    "AES256-SHA256",
    "AES256-SHA",
    "DHE-DSS-AES128-SHA",
    "CAMELLIA128-SHA",
    "EDH-RSA-DES-CBC3-SHA",
    "DES-CBC3-SHA",
    "ECDHE-RSA-RC4-SHA",
    "RC4-SHA",
    "ECDHE-ECDSA-RC4-SHA",
    "DHE-DSS-AES256-GCM-SHA384",
    "DHE-RSA-AES256-GCM-SHA384",
    "DHE-RSA-AES256-SHA256",
    "DHE-DSS-AES256-SHA256",
    "DHE-RSA-AES256-SHA",
    "DHE-DSS-AES256-SHA",
    "DHE-RSA-CAMELLIA256-SHA",
    "DHE-DSS-CAMELLIA256-SHA",
    "CAMELLIA256-SHA",
    "EDH-DSS-DES-CBC3-SHA",
    "DHE-DSS-AES128-GCM-SHA256",
    "DHE-RSA-AES128-GCM-SHA256",
    "DHE-RSA-AES128-SHA256",
    "DHE-DSS-AES128-SHA256",
    "DHE-RSA-CAMELLIA128-SHA",
    "DHE-DSS-CAMELLIA128-SHA",
    "ADH-AES128-GCM-SHA256",
    "ADH-AES128-SHA",
    "ADH-AES128-SHA256",
    "ADH-AES256-GCM-SHA384",
    "ADH-AES256-SHA",
    "ADH-AES256-SHA256",
    "ADH-CAMELLIA128-SHA",
    "ADH-CAMELLIA256-SHA",
    "ADH-DES-CBC3-SHA",
    "ADH-DES-CBC-SHA",
    "ADH-RC4-MD5",
    "ADH-SEED-SHA",
    "DES-CBC-SHA",
    "DHE-DSS-SEED-SHA",
    "DHE-RSA-SEED-SHA",
    "EDH-DSS-DES-CBC-SHA",
    "EDH-RSA-DES-CBC-SHA",
    "IDEA-CBC-SHA",
    "RC4-MD5",
    "SEED-SHA",
    "DES-CBC3-MD5",
    "DES-CBC-MD5",
    "RC2-CBC-MD5",
    "PSK-AES256-CBC-SHA",
    "PSK-3DES-EDE-CBC-SHA",
    "KRB5-DES-CBC3-SHA",
    "KRB5-DES-CBC3-MD5",
    "PSK-AES128-CBC-SHA",
    "PSK-RC4-SHA",
    "KRB5-RC4-SHA",
    "KRB5-RC4-MD5",
    "KRB5-DES-CBC-SHA",
    "KRB5-DES-CBC-MD5",
    "EXP-EDH-RSA-DES-CBC-SHA",
    "EXP-EDH-DSS-DES-CBC-SHA",
    "EXP-ADH-DES-CBC-SHA",
    "EXP-DES-CBC-SHA",
    "EXP-RC2-CBC-MD5",
    "EXP-KRB5-RC2-CBC-SHA",
    "EXP-KRB5-DES-CBC-SHA",
    "EXP-KRB5-RC2-CBC-MD5",
    "EXP-KRB5-DES-CBC-MD5",
    "EXP-ADH-RC4-MD5",
    "EXP-RC4-MD5",
    "EXP-KRB5-RC4-SHA",
    "EXP-KRB5-RC4-MD5",
];

/// Returns the default (strictest) security policy if `listener` uses TLS and has no security policy of its own.
pub(super) fn default_policy(balancer: &LoadBalancer, listener: &Listener) -> Option<&'static str> {
    let uses_default = listener.protocol.is_tls() && balancer.security_policy(listener).is_none();
    uses_default.then_some(SECURITY_POLICIES[0])
}

/// Returns the policies of `balancer`, including the default security policy if a listener uses it.
pub(super) fn effective_policies(balancer: &LoadBalancer) -> Vec<Policy> {
    let mut listeners = balancer.listeners.iter();
    let implicit = listeners.find_map(|listener| default_policy(balancer, listener));
    let implicit = implicit.filter(|name| balancer.policy(name).is_none());
    let implicit = implicit.map(Policy::predefined);
    balancer.policies.iter().cloned().chain(implicit).collect()
}

/// Returns the name and value of every attribute of `policy`. The values reflect what HAProxy really offers to clients.
pub(super) fn effective_attributes(policy: &Policy) -> Vec<(&str, &str)> {
    let (min_version, ciphers) = policy_tls_settings(policy);
    let is_enabled = |name: &str| match name {
        "Protocol-SSLv2" | "Protocol-SSLv3" => false,
        "Protocol-TLSv1" => min_version == TlsVersion::V1_0,
        "Protocol-TLSv1.1" => min_version <= TlsVersion::V1_1,
        "Protocol-TLSv1.2" | "Server-Defined-Cipher-Order" => true,
        cipher => ciphers.contains(&cipher),
    };
    let reference = policy.attribute(Policy::REFERENCE);
    let reference = reference.map(|name| (Policy::REFERENCE, name));
    let flags = ATTRIBUTES.iter();
    let flags = flags.map(|name| (*name, if is_enabled(name) { "true" } else { "false" }));
    reference.into_iter().chain(flags).collect()
}

/// Validates `(name, value)` pairs. Rejects unknown attributes and references to unknown predefined policies, because
/// ignoring them would make the policy weaker than its author expects.
pub(super) fn validate_attributes(attributes: &[(&str, &str)]) -> Result<(), ElbError> {
    for (name, value) in attributes {
        let (requested, allowed) = match *name {
            Policy::REFERENCE => (value, SECURITY_POLICIES.as_slice()),
            _ => (name, ATTRIBUTES.as_slice()),
        };
        if !allowed.contains(requested) {
            let truncated: String = requested.chars().take(MAX_QUOTED_CHARS).collect();
            let message = format!(
                "Classic Load Balancers do not support {truncated:?}: use a policy or an attribute that describe-load-balancer-policies lists"
            );
            return Err(ElbError::invalid_configuration(message));
        }
    }
    Ok(())
}
