//! Maps AWS security policies to TLS versions and ciphers (User Guide for Classic Load Balancers, "Predefined SSL
//! security policies").

use hafleet_model::spec::load_balancer::{Listener, Policy, SECURITY_POLICIES};
use hafleet_model::spec::{LoadBalancer, TlsVersion};

use crate::render::LEGACY_SECURITY_LEVEL;

/// The ciphers of `ELBSecurityPolicy-TLS-1-2-2017-01`, in order of preference.
const TLS_1_2_2017_CIPHERS: [&str; 12] = [
    "ECDHE-ECDSA-AES128-GCM-SHA256",
    "ECDHE-RSA-AES128-GCM-SHA256",
    "ECDHE-ECDSA-AES128-SHA256",
    "ECDHE-RSA-AES128-SHA256",
    "ECDHE-ECDSA-AES256-GCM-SHA384",
    "ECDHE-RSA-AES256-GCM-SHA384",
    "ECDHE-ECDSA-AES256-SHA384",
    "ECDHE-RSA-AES256-SHA384",
    "AES128-GCM-SHA256",
    "AES128-SHA256",
    "AES256-GCM-SHA384",
    "AES256-SHA256",
];

/// The ciphers that the other predefined policies allow in addition to `TLS_1_2_2017_CIPHERS`. Policies older than
/// `ELBSecurityPolicy-2016-08` also list insecure ciphers. Those are omitted here, because OpenSSL has removed them.
const LEGACY_CIPHERS: [&str; 6] = [
    "ECDHE-ECDSA-AES128-SHA",
    "ECDHE-RSA-AES128-SHA",
    "ECDHE-RSA-AES256-SHA",
    "ECDHE-ECDSA-AES256-SHA",
    "AES128-SHA",
    "AES256-SHA",
];

type BalancerListener<'s> = (&'s LoadBalancer, &'s Listener);

/// Returns the oldest TLS version that all `listeners` on a shared port allow.
pub(super) fn min_version<'s>(listeners: impl Iterator<Item = BalancerListener<'s>>) -> TlsVersion {
    let versions = listeners
        .map(listener_tls_settings)
        .map(|(version, _)| version);
    versions.max().unwrap_or_default()
}

/// Returns the ciphers that all `listeners` allow, as an OpenSSL cipher string. Returns `None` if no listener restricts
/// the ciphers.
pub(super) fn ciphers<'s>(
    listeners: impl Iterator<Item = BalancerListener<'s>> + Clone,
) -> Option<String> {
    let mut common = common_ciphers(listeners.clone())?;
    let allows_legacy_tls = min_version(listeners) < TlsVersion::V1_2;
    common.extend(allows_legacy_tls.then_some(LEGACY_SECURITY_LEVEL));
    Some(common.join(":"))
}

/// Returns the ciphers that all `listeners` allow. The list is empty if they have no cipher in common. Returns `None`
/// if no listener restricts the ciphers.
pub(super) fn common_ciphers<'s>(
    listeners: impl Iterator<Item = BalancerListener<'s>>,
) -> Option<Vec<&'s str>> {
    let mut cipher_lists = listeners
        .map(listener_tls_settings)
        .map(|(_, ciphers)| ciphers)
        .filter(|ciphers| !ciphers.is_empty());
    let mut common = cipher_lists.next()?;
    for others in cipher_lists {
        common.retain(|cipher| others.contains(cipher));
    }
    Some(common)
}

fn listener_tls_settings((balancer, listener): BalancerListener<'_>) -> (TlsVersion, Vec<&str>) {
    let policy = balancer.security_policy(listener);
    policy.map_or_else(
        || (TlsVersion::V1_2, TLS_1_2_2017_CIPHERS.to_vec()),
        policy_tls_settings,
    )
}

/// Returns the minimum TLS version and the ciphers of `policy`. An empty list means OpenSSL's default ciphers.
///
/// `policy` either refers to a predefined policy, or is a custom policy with one attribute per protocol and per cipher.
/// The name of a cipher's attribute is the cipher's OpenSSL name.
pub fn policy_tls_settings(policy: &Policy) -> (TlsVersion, Vec<&str>) {
    let predefined = Some(policy.name.as_str()).filter(|name| SECURITY_POLICIES.contains(name));
    let predefined_name = policy.attribute(Policy::REFERENCE).or(predefined);
    let all_ciphers = || [TLS_1_2_2017_CIPHERS.as_slice(), LEGACY_CIPHERS.as_slice()].concat();
    match predefined_name {
        Some("ELBSecurityPolicy-TLS-1-1-2017-01") => (TlsVersion::V1_1, all_ciphers()),
        // `SECURITY_POLICIES[0]` is the TLS 1.2 policy, the strictest. Unknown policy names get the same settings.
        Some(name) if name == SECURITY_POLICIES[0] || !SECURITY_POLICIES.contains(&name) => {
            (TlsVersion::V1_2, TLS_1_2_2017_CIPHERS.to_vec())
        }
        Some(_) => (TlsVersion::V1_0, all_ciphers()),
        None => {
            let is_enabled = |name| policy.attribute(name) == Some("true");
            let min_version_enabled =
                match (is_enabled("Protocol-TLSv1"), is_enabled("Protocol-TLSv1.1")) {
                    (true, _) => TlsVersion::V1_0,
                    (false, true) => TlsVersion::V1_1,
                    (false, false) => TlsVersion::V1_2,
                };
            let enabled = policy.attributes.iter();
            let enabled = enabled.filter(|attribute| attribute.value == "true");
            let enabled = enabled.map(|attribute| attribute.name.as_str());
            (
                min_version_enabled,
                enabled.filter(|name| is_cipher(name)).collect(),
            )
        }
    }
}

fn is_cipher(name: &str) -> bool {
    let is_non_cipher_attribute = ["Protocol-", "Server-"]
        .iter()
        .any(|prefix| name.starts_with(prefix));
    let is_cipher_char = |c: char| c.is_ascii_alphanumeric() || c == '-';
    !is_non_cipher_attribute
        && !name.is_empty()
        && !name.starts_with('-')
        && name.chars().all(is_cipher_char)
}

#[cfg(test)]
mod tests {
    use super::*;
    use hafleet_model::spec::load_balancer::PolicyAttribute;

    fn balancer_with_policy(name: &str, attributes: &[(&str, &str)]) -> LoadBalancer {
        let attributes = attributes.iter().map(|(name, value)| PolicyAttribute {
            name: (*name).to_owned(),
            value: (*value).to_owned(),
        });
        LoadBalancer {
            listeners: vec![Listener {
                policies: vec![name.to_owned()],
                ..Listener::default()
            }],
            policies: vec![Policy {
                name: name.to_owned(),
                policy_type: Policy::SSL_NEGOTIATION.to_owned(),
                attributes: attributes.collect(),
            }],
            ..LoadBalancer::default()
        }
    }

    fn tls_settings(balancers: &[&LoadBalancer]) -> (TlsVersion, Option<String>) {
        let listeners = balancers
            .iter()
            .map(|balancer| (*balancer, &balancer.listeners[0]));
        (min_version(listeners.clone()), ciphers(listeners))
    }

    #[test]
    fn policies_determine_tls_versions_and_ciphers() {
        let reference_attribute = "Reference-Security-Policy";
        let strict = balancer_with_policy(
            "mine",
            &[(reference_attribute, "ELBSecurityPolicy-TLS-1-2-2017-01")],
        );
        let (version, cipher_string) = tls_settings(&[&strict]);
        assert_eq!(version, TlsVersion::V1_2);
        assert_eq!(cipher_string.unwrap(), TLS_1_2_2017_CIPHERS.join(":"));

        let legacy = balancer_with_policy("ELBSecurityPolicy-2016-08", &[]);
        let (version, cipher_string) = tls_settings(&[&legacy]);
        assert_eq!(version, TlsVersion::V1_0);
        assert!(cipher_string.unwrap().ends_with("AES256-SHA:@SECLEVEL=0"));

        // Listeners that share a port get the intersection of their policies.
        assert_eq!(tls_settings(&[&legacy, &strict]).0, TlsVersion::V1_2);

        // A custom policy allows its enabled ciphers. Other attributes and malformed names are ignored.
        let custom = [
            ("Protocol-TLSv1.2", "true"),
            ("AES128-SHA256", "true"),
            ("AES256-SHA", "false"),
            ("Server-Defined-Cipher-Order", "true"),
            ("a b", "true"),
        ];
        let custom = balancer_with_policy("custom", &custom);
        assert_eq!(
            tls_settings(&[&custom]),
            (TlsVersion::V1_2, Some("AES128-SHA256".into()))
        );
        assert_eq!(
            tls_settings(&[&legacy, &custom]).1.as_deref(),
            Some("AES128-SHA256")
        );
        // A custom policy that enables no cipher does not restrict the ciphers.
        assert_eq!(tls_settings(&[&balancer_with_policy("none", &[])]).1, None);

        // A listener gets the strictest settings if it has no policy, or refers to an unknown predefined policy. An
        // unknown policy can occur in a stored spec.
        let mut without_policy = balancer_with_policy("none", &[]);
        without_policy.policies.clear();
        for balancer in [
            without_policy,
            balancer_with_policy(
                "mine",
                &[(reference_attribute, "ELBSecurityPolicy-TLS13-1-2-2021-06")],
            ),
        ] {
            assert_eq!(
                tls_settings(&[&balancer]),
                (TlsVersion::V1_2, Some(TLS_1_2_2017_CIPHERS.join(":")))
            );
        }
    }
}
