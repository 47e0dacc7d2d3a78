//! What a security policy of AWS means for TLS (User Guide for Classic Load Balancers, "Predefined SSL security policies").

use hafleet_model::spec::load_balancer::{Listener, Policy, SECURITY_POLICIES};
use hafleet_model::spec::{LoadBalancer, TlsVersion};

/// The ciphers of `ELBSecurityPolicy-TLS-1-2-2017-01`, most wanted first.
const OF_2017: [&str; 12] = [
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

/// What others have besides. Those that policies before 2016-08 have further are broken, and OpenSSL has them no more.
const OLDER: [&str; 6] = [
    "ECDHE-ECDSA-AES128-SHA",
    "ECDHE-RSA-AES128-SHA",
    "ECDHE-RSA-AES256-SHA",
    "ECDHE-ECDSA-AES256-SHA",
    "AES128-SHA",
    "AES256-SHA",
];

/// OpenSSL refuses TLS 1.0 and 1.1 at any higher level.
const OLD_VERSIONS: &str = "@SECLEVEL=0";

type At<'s> = (&'s LoadBalancer, &'s Listener);

/// The oldest version that the policies of `listeners`, which share a port, all allow.
pub(super) fn min_version<'s>(listeners: impl Iterator<Item = At<'s>>) -> TlsVersion {
    let oldest = listeners.map(|at| of_listener(at).0);
    oldest.max().unwrap_or_default()
}

/// The ciphers that they all allow, as OpenSSL reads them; none where no policy chooses.
pub(super) fn ciphers<'s>(listeners: impl Iterator<Item = At<'s>> + Clone) -> Option<String> {
    let mut chosen = listeners
        .clone()
        .map(|at| of_listener(at).1)
        .filter(|ciphers| !ciphers.is_empty());
    let mut common = chosen.next()?;
    for others in chosen {
        common.retain(|cipher| others.contains(cipher));
    }
    let is_old = min_version(listeners) < TlsVersion::V1_2;
    common.extend(is_old.then_some(OLD_VERSIONS));
    Some(common.join(":"))
}

fn of_listener((balancer, listener): At<'_>) -> (TlsVersion, Vec<&str>) {
    let policy = balancer.security(listener);
    policy.map_or_else(|| (TlsVersion::V1_2, OF_2017.to_vec()), offered)
}

/// The oldest version that a policy allows, and its ciphers: AWS has one attribute for each, with OpenSSL's name. None are OpenSSL's
/// own choice.
pub fn offered(policy: &Policy) -> (TlsVersion, Vec<&str>) {
    let of_aws = Some(policy.name.as_str()).filter(|name| SECURITY_POLICIES.contains(name));
    let reference = policy.attribute(Policy::REFERENCE).or(of_aws);
    let all = || [OF_2017.as_slice(), OLDER.as_slice()].concat();
    match reference {
        Some("ELBSecurityPolicy-TLS-1-1-2017-01") => (TlsVersion::V1_1, all()),
        // A name that nobody knows opens nothing.
        Some(name) if name == SECURITY_POLICIES[0] || !SECURITY_POLICIES.contains(&name) => {
            (TlsVersion::V1_2, OF_2017.to_vec())
        }
        Some(_) => (TlsVersion::V1_0, all()),
        None => {
            let is_on = |name| policy.attribute(name) == Some("true");
            let oldest = match (is_on("Protocol-TLSv1"), is_on("Protocol-TLSv1.1")) {
                (true, _) => TlsVersion::V1_0,
                (false, true) => TlsVersion::V1_1,
                (false, false) => TlsVersion::V1_2,
            };
            let wanted = policy.attributes.iter();
            let wanted = wanted.filter(|attribute| attribute.value == "true");
            let wanted = wanted.map(|attribute| attribute.name.as_str());
            (oldest, wanted.filter(|name| is_cipher(name)).collect())
        }
    }
}

fn is_cipher(name: &str) -> bool {
    let is_other = ["Protocol-", "Server-"]
        .iter()
        .any(|word| name.starts_with(word));
    let allowed = |c: char| c.is_ascii_alphanumeric() || c == '-';
    !is_other && !name.is_empty() && !name.starts_with('-') && name.chars().all(allowed)
}

#[cfg(test)]
mod tests {
    use super::*;
    use hafleet_model::spec::load_balancer::PolicyAttribute;

    fn listener(name: &str, attributes: &[(&str, &str)]) -> LoadBalancer {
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

    fn of(balancers: &[&LoadBalancer]) -> (TlsVersion, Option<String>) {
        let at = balancers.iter().map(|item| (*item, &item.listeners[0]));
        (min_version(at.clone()), ciphers(at))
    }

    #[test]
    fn policies_choose_versions_and_ciphers() {
        let reference = "Reference-Security-Policy";
        let strict = listener("mine", &[(reference, "ELBSecurityPolicy-TLS-1-2-2017-01")]);
        let (version, chosen) = of(&[&strict]);
        assert_eq!(version, TlsVersion::V1_2);
        assert_eq!(chosen.unwrap(), OF_2017.join(":"));
        let old = listener("ELBSecurityPolicy-2016-08", &[]);
        let (version, chosen) = of(&[&old]);
        assert_eq!(version, TlsVersion::V1_0);
        assert!(chosen.unwrap().ends_with("AES256-SHA:@SECLEVEL=0"));
        // Where two share a port, what both allow.
        assert_eq!(of(&[&old, &strict]).0, TlsVersion::V1_2);
        let own = [
            ("Protocol-TLSv1.2", "true"),
            ("AES128-SHA256", "true"),
            ("AES256-SHA", "false"),
            ("Server-Defined-Cipher-Order", "true"),
            ("a b", "true"),
        ];
        let own = listener("own", &own);
        assert_eq!(
            of(&[&own]),
            (TlsVersion::V1_2, Some("AES128-SHA256".into()))
        );
        assert_eq!(of(&[&old, &own]).1.as_deref(), Some("AES128-SHA256"));
        assert_eq!(of(&[&listener("none", &[])]).1, None);
        // Where nobody chooses, and where a stored spec names what AWS does not have, nothing old is allowed.
        let mut bare = listener("none", &[]);
        bare.policies.clear();
        for secure in [
            bare,
            listener(
                "mine",
                &[(reference, "ELBSecurityPolicy-TLS13-1-2-2021-06")],
            ),
        ] {
            assert_eq!(of(&[&secure]), (TlsVersion::V1_2, Some(OF_2017.join(":"))));
        }
    }
}
