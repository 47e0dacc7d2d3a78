//! The answer to issuers of certificates that look for a proof at a name (RFC 8555, section 8.3, `http-01`). It follows from the
//! path and from the fleet's account key, so that each HAProxy gives it by itself.

use std::collections::BTreeMap;

use hafleet_model::Spec;
use hafleet_model::spec::{Challenge, Finding};

use super::condition::{HostPattern, normal_host};
use super::routes::RenderedMap;
use crate::certificates::Held;

/// The map of the names that are proved so: each has the thumbprint of the key.
pub(super) const MAP: &str = "acme";

/// The rules of a frontend that answer. What is asked at other names goes on to applications, which may have certificates of their own.
pub const ANSWER_TO_ISSUERS: [&str; 2] = [
    r#"http-request set-var(txn.hafleet_acme) "req.hdr(host),lower,regsub(:[0-9]*\$,),rtrim(.),map_str('${HAFLEET_MAPS}/acme.map')" if { path -m reg ^/[.]well-known/acme-challenge/[A-Za-z0-9_-]+$ }"#,
    "http-request return status 200 content-type text/plain lf-string %[path,field(4,/)].%[var(txn.hafleet_acme)] if { var(txn.hafleet_acme) -m found }",
];

/// Whether issuers look for proofs at nodes that run `spec`.
pub(super) fn is_asked(spec: &Spec) -> bool {
    let mut orders = spec.certificates.iter();
    orders.any(|order| order.challenge() == Challenge::Http)
}

/// The names that `spec` has proved so, with the key's thumbprint. None of them as long as the fleet has no key.
pub(super) fn map(spec: &Spec, held: &Held) -> RenderedMap {
    let orders = spec.certificates.iter();
    let orders = orders.filter(|order| order.challenge() == Challenge::Http);
    let names = orders.flat_map(|order| &order.names);
    let entries: BTreeMap<_, _> = held.thumbprint().map_or_else(BTreeMap::new, |thumbprint| {
        let exact = names.filter_map(|name| match normal_host(name) {
            HostPattern::Exact(name) => Some((name, thumbprint.to_owned())),
            HostPattern::Below(_) => None,
        });
        exact.collect()
    });
    RenderedMap {
        name: MAP.to_owned(),
        entries: entries.into_iter().collect(),
        is_ordered: false,
    }
}

/// That a configuration in which nothing looks names up in the map can prove none; none if `frame` does.
pub(super) fn fault(frame: &str) -> Option<Finding> {
    let is_answered = frame.contains(&format!("/{MAP}.map"));
    let message = format!(
        "no frontend in mode http responds to ACME HTTP-01 challenges: add one, use `challenge: \
         dns`, or put these lines before the other rules of your frontend\n{}",
        ANSWER_TO_ISSUERS.join("\n")
    );
    (!is_answered).then(|| Finding::new("certificates", message))
}

#[cfg(test)]
mod tests {
    use super::super::prelude::MAPS;
    use super::*;

    #[test]
    fn the_lines_name_the_map() {
        assert!(ANSWER_TO_ISSUERS[0].contains(&format!("${{{MAPS}}}/{MAP}.map")));
        assert_eq!(fault(ANSWER_TO_ISSUERS[0]), None);
    }
}
