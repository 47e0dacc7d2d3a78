//! Adds the certificates of a rollout's candidate to the orders of the current spec.

use std::collections::{BTreeMap, BTreeSet};

use hafleet_model::spec::{AcmeCertificate, certificate_team};
use hafleet_model::{Digest, Spec};
use serde_json::json;

use crate::remembered::suffixed_name;

/// Returns `spec`, with an additional entry in `certificates` for each certificate that only `candidate` needs. No bind
/// of the result uses these entries, so their failing orders are not reported as missing certificates.
///
/// A certificate of the candidate must not replace one that the other nodes serve. If `spec` uses its name, it is
/// therefore ordered under another name. Canaries serve it as a stand-in, and the promoted spec's entry adopts it.
pub fn with_candidate(spec: &Spec, candidate: &Spec) -> Spec {
    let mut by_names: BTreeMap<_, Vec<_>> = BTreeMap::new();
    for entry in &spec.certificates {
        by_names
            .entry(entry.request().names)
            .or_default()
            .push(entry);
    }
    let listed: BTreeSet<_> = spec
        .certificates
        .iter()
        .map(AcmeCertificate::name)
        .collect();
    let mut combined = spec.clone();
    for entry in &candidate.certificates {
        let (name, request) = (entry.name(), entry.request());
        let mut same_names = by_names.get(&request.names).into_iter().flatten();
        let is_ordered = same_names.any(|current| {
            let mut issuers = current.issuers.iter();
            current.request() == request
                && certificate_team(current.name()) == certificate_team(name)
                && issuers.any(|issuer| entry.has_issuer(issuer.directory()))
        });
        if is_ordered {
            continue;
        }
        let mut entry = entry.clone();
        if listed.contains(name) || !spec.certificate_users(name).is_empty() {
            let digest = Digest::of(json!([name, request]).to_string().as_bytes());
            entry.name = Some(suffixed_name(name, &digest.short()));
        }
        combined.certificates.push(entry);
    }
    // The additional orders may need the candidate's CA files and DNS zones.
    for (name, file) in &candidate.files {
        combined
            .files
            .entry(name.clone())
            .or_insert_with(|| file.clone());
    }
    combined
        .dns
        .records
        .extend_from_slice(&candidate.dns.records);
    combined
}
