//! The certificates that a frontend's `https` preset implies for the hosts in teams' parts.

use std::collections::BTreeSet;
use std::sync::Arc;

use super::part::PartCertificate;
use super::{LoadedPart, Team};
use crate::spec::https::{order_error, subject_name};
use crate::spec::{CertificateKey, Diagnostic, Spec, covers_name};

const OTHER_CA: &str = "ask an admin to select another CA in the team's `issuers`";

/// A certificate for one host of a part.
#[derive(Debug)]
pub(in crate::spec) struct ImpliedCertificate {
    /// The first part that has the host.
    pub part: Arc<LoadedPart>,
    pub host: String,
}

impl ImpliedCertificate {
    pub(super) fn to_certificate(&self) -> PartCertificate {
        PartCertificate {
            names: vec![self.host.clone()],
            challenge: None,
            key: CertificateKey::default(),
        }
    }
}

/// Returns a certificate for each host in the routes and redirects of the team's `parts`, unless a certificate of the
/// frontend or of these parts covers the host. Adds the hosts that cannot get a certificate to `errors`.
pub(super) fn implied_certificates(
    spec: &Spec,
    team: &Team,
    parts: &[Arc<LoadedPart>],
    errors: &mut Vec<Diagnostic>,
) -> Vec<ImpliedCertificate> {
    let mut frontends = spec.frontends.iter();
    let frontend = frontends.find(|frontend| frontend.name == team.frontend);
    let Some(frontend) = frontend.filter(|frontend| frontend.https.is_some()) else {
        return Vec::new();
    };
    let binds = frontend.binds.iter().filter_map(|bind| bind.tls.as_ref());
    let served: BTreeSet<_> = binds
        .flat_map(|tls| &tls.certificates)
        .map(String::as_str)
        .collect();
    let entries = spec
        .certificates
        .iter()
        .filter(|entry| served.contains(entry.name()));
    let own = parts.iter().flat_map(|loaded| &loaded.part.certificates);
    let names = (entries.flat_map(|entry| &entry.names)).chain(own.flat_map(|own| &own.names));
    let mut covered: BTreeSet<_> = names.map(|name| subject_name(name)).collect();

    let mut implied = Vec::new();
    for loaded in parts {
        for (path, host) in loaded.part.rule_hosts() {
            let is_served = path.starts_with("routes") || path.starts_with("redirects");
            let host = subject_name(host);
            // `grant_errors` reports the hosts outside the grant.
            if !is_served || !team.has_host(&host) || covers_name(&covered, &host) {
                continue;
            }
            let name = format!("{}@{host}", team.name);
            match order_error((&name, &host), &team.issuers, OTHER_CA) {
                Some(message) => errors.push(loaded.diagnostic(path, message)),
                None => {
                    covered.insert(host.clone());
                    let part = Arc::clone(loaded);
                    implied.push(ImpliedCertificate { part, host });
                }
            }
        }
    }
    implied
}
