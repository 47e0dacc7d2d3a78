//! Versions and ciphers of TLS, by the names that AWS has for them.

use hafleet_haproxy::elb::ciphers::offered;
use hafleet_model::spec::load_balancer::{Listener, Policy, SECURITY_POLICIES};
use hafleet_model::spec::{LoadBalancer, TlsVersion};

use super::answer::Fault;

/// What a policy of the type `SSLNegotiationPolicyType` turns on or off, as `DescribeLoadBalancerPolicies` lists it. Ciphers have
/// OpenSSL's names.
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

/// The policy that a listener has for which nobody has chosen one.
pub(super) fn usual(balancer: &LoadBalancer, listener: &Listener) -> Option<&'static str> {
    let is_usual = listener.protocol.is_tls() && balancer.security(listener).is_none();
    is_usual.then_some(SECURITY_POLICIES[0])
}

/// All policies of `balancer`, the usual one where a listener has it.
pub(super) fn policies(balancer: &LoadBalancer) -> Vec<Policy> {
    let mut listeners = balancer.listeners.iter();
    let usual = listeners.find_map(|listener| usual(balancer, listener));
    let usual = usual.filter(|name| balancer.policy(name).is_none());
    let usual = usual.map(Policy::of_aws);
    balancer.policies.iter().cloned().chain(usual).collect()
}

/// Each attribute of `policy` with its value: what clients are offered.
pub(super) fn told(policy: &Policy) -> Vec<(&str, &str)> {
    let (oldest, ciphers) = offered(policy);
    let is_on = |name: &str| match name {
        "Protocol-SSLv2" | "Protocol-SSLv3" => false,
        "Protocol-TLSv1" => oldest == TlsVersion::V1_0,
        "Protocol-TLSv1.1" => oldest <= TlsVersion::V1_1,
        "Protocol-TLSv1.2" | "Server-Defined-Cipher-Order" => true,
        cipher => ciphers.contains(&cipher),
    };
    let reference = policy.attribute(Policy::REFERENCE);
    let reference = reference.map(|name| (Policy::REFERENCE, name));
    let all = ATTRIBUTES.iter();
    let all = all.map(|name| (*name, if is_on(name) { "true" } else { "false" }));
    reference.into_iter().chain(all).collect()
}

/// Sees that a new policy names nothing that AWS does not have: whoever wrote it would take it for stricter than it is.
pub(super) fn expect_known(attributes: &[(&str, &str)]) -> Result<(), Fault> {
    for (name, value) in attributes {
        let (shown, known) = match *name {
            Policy::REFERENCE => (value, SECURITY_POLICIES.as_slice()),
            _ => (name, ATTRIBUTES.as_slice()),
        };
        if !known.contains(shown) {
            let shown: String = shown.chars().take(80).collect();
            let message = format!(
                "Classic Load Balancers have no {shown:?}: take a policy or an attribute that describe-load-balancer-policies shows"
            );
            return Err(Fault::configuration(message));
        }
    }
    Ok(())
}
