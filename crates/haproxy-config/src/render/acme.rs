//! Stateless responses to ACME HTTP-01 challenges (RFC 8555, section 8.3).
//!
//! The response depends only on the request path and the fleet's account key, so every HAProxy can produce it without
//! the agent.

use std::collections::BTreeMap;

use hafleet_model::Spec;
use hafleet_model::spec::{Challenge, Diagnostic};

use super::condition::{HostPattern, normalize_host};
use super::routes::RenderedMap;
use crate::certificates::InstalledCertificates;

/// The name of the thumbprint map. Its keys are the domains that use HTTP-01, and each value is the thumbprint of the
/// account key.
pub(super) const MAP_NAME: &str = "acme";

/// The frontend rules that respond to challenges for the domains in the map. Challenges for other domains are forwarded
/// to the backends, because applications may order their own certificates.
pub const ACME_CHALLENGE_RULES: [&str; 2] = [
    r#"http-request set-var(txn.hafleet_acme) "req.hdr(host),lower,regsub(:[0-9]*\$,),rtrim(.),map_str('${HAFLEET_MAPS}/acme.map')" if { path -m reg ^/[.]well-known/acme-challenge/[A-Za-z0-9_-]+$ }"#,
    "http-request return status 200 content-type text/plain lf-string %[path,field(4,/)].%[var(txn.hafleet_acme)] if { var(txn.hafleet_acme) -m found }",
];

pub(super) fn uses_http_challenge(spec: &Spec) -> bool {
    let mut entries = spec.certificates.iter();
    entries.any(|entry| entry.challenge() == Challenge::Http)
}

/// Builds the thumbprint map. It is empty until the fleet has an account key.
pub(super) fn thumbprint_map(spec: &Spec, certificates: &InstalledCertificates) -> RenderedMap {
    let entries = spec.certificates.iter();
    let entries = entries.filter(|entry| entry.challenge() == Challenge::Http);
    let names = entries.flat_map(|entry| &entry.names);
    let responder = certificates.responder();
    let entries: BTreeMap<_, _> = responder.map_or_else(BTreeMap::new, |responder| {
        let names = names.chain(&responder.candidate_names);
        let exact = names.filter_map(|name| match normalize_host(name) {
            HostPattern::Exact(name) => Some((name, responder.thumbprint.clone())),
            HostPattern::Suffix(_) => None,
        });
        exact.collect()
    });
    RenderedMap {
        name: MAP_NAME.to_owned(),
        entries: entries.into_iter().collect(),
        is_ordered: false,
    }
}

/// Returns an error if no rule in `config` uses the thumbprint map. Without such a rule, every challenge would fail.
pub(super) fn missing_rules_error(config: &str) -> Option<Diagnostic> {
    let has_rules = config.contains(&format!("/{MAP_NAME}.map"));
    let message = format!(
        "no frontend in mode http responds to ACME HTTP-01 challenges: add one, use `challenge: \
         dns`, or put these lines before the other rules of your frontend\n{}",
        ACME_CHALLENGE_RULES.join("\n")
    );
    (!has_rules).then(|| Diagnostic::new("certificates", message))
}

#[cfg(test)]
mod tests {
    use super::super::prelude::MAPS_DIR_VAR;
    use super::*;

    #[test]
    fn rules_reference_the_map() {
        assert!(ACME_CHALLENGE_RULES[0].contains(&format!("${{{MAPS_DIR_VAR}}}/{MAP_NAME}.map")));
        assert_eq!(missing_rules_error(ACME_CHALLENGE_RULES[0]), None);
    }
}
