//! The trust anchors: the root CAs in `ca.pem`, and the fleet-wide intermediate CAs that they signed.
//!
//! A fleet-wide intermediate CA is recognised by its subject, which the root CA assigns to nothing else. It is a trust
//! anchor of its own, so its certificates verify without a chain. Forwarded calls need this, because they carry only
//! the caller's leaf certificate. It stops being a trust anchor when a root CA revokes it.

use std::sync::Arc;

use hafleet_model::FleetName;
use rustls::RootCertStore;
use rustls::pki_types::CertificateDer;
use rustls::server::WebPkiClientVerifier;
use rustls::server::danger::ClientCertVerifier;

use crate::certificate::{self, Revocable};
use crate::credentials::provider;
use crate::issuer;
use crate::live::Material;
use crate::revocation::known::Revocations;

/// A fleet-wide intermediate CA that a trusted root CA signed.
#[derive(Debug)]
struct KnownIssuer {
    certificate: CertificateDer<'static>,
    revocable: Revocable,
}

/// The root CAs and the known fleet-wide intermediate CAs.
#[derive(Debug)]
pub(crate) struct Trust {
    /// The intermediate CAs that are not revoked.
    issuers: Vec<CertificateDer<'static>>,
    /// All intermediate CAs, including revoked ones.
    known: Vec<KnownIssuer>,
    roots: Arc<RootCertStore>,
    /// Verifies a client certificate's chain, validity period and key usage against `roots`.
    verifier: Arc<dyn ClientCertVerifier>,
}

impl Trust {
    /// Trusts the root CAs of `material`, and each unrevoked fleet-wide intermediate CA in `candidates` or in the local
    /// certificate chain.
    pub(crate) fn new(
        fleet: &FleetName,
        material: &Material,
        candidates: &[CertificateDer<'static>],
        revocations: &Revocations,
    ) -> Self {
        let local_chain = material.certified.cert.iter().skip(1);
        let mut known: Vec<KnownIssuer> = Vec::new();
        for candidate in candidates.iter().chain(local_chain) {
            let is_new = known.iter().all(|ca| ca.certificate != *candidate);
            known.extend(KnownIssuer::read(fleet, candidate, &material.authorities).filter(|_| is_new));
        }
        let mut trust = Self {
            issuers: Vec::new(),
            known,
            roots: Arc::clone(&material.roots),
            verifier: Arc::clone(&material.verifier),
        };
        let unrevoked = trust.known.iter();
        let unrevoked = unrevoked.filter(|ca| !revocations.is_revoked(&ca.revocable));
        let unrevoked: Vec<_> = unrevoked.map(|ca| ca.certificate.clone()).collect();
        let mut roots = RootCertStore::clone(&material.roots);
        // These certificates have already been parsed successfully.
        let (added, _) = roots.add_parsable_certificates(unrevoked.iter().cloned());
        let roots = Arc::new(roots);
        let verifier = WebPkiClientVerifier::builder_with_provider(Arc::clone(&roots), provider());
        if let (true, Ok(verifier)) = (added > 0, verifier.build()) {
            (trust.issuers, trust.roots, trust.verifier) = (unrevoked, roots, verifier);
        }
        trust
    }

    pub(crate) fn issuers(&self) -> &[CertificateDer<'static>] {
        &self.issuers
    }

    pub(crate) fn roots(&self) -> &RootCertStore {
        &self.roots
    }

    pub(crate) fn verifier(&self) -> &dyn ClientCertVerifier {
        &*self.verifier
    }

    /// Returns the revocation keys of the certificates in `chain`, and of each known intermediate CA that signed one of
    /// them but is not in the chain.
    pub(crate) fn behind(&self, chain: &[CertificateDer<'_>]) -> Vec<Revocable> {
        let omitted = self.known.iter().filter(|ca| {
            let issuer = std::slice::from_ref(&ca.certificate);
            let mut chain = chain.iter();
            !chain.clone().any(|presented| *presented == ca.certificate)
                && chain.any(|presented| certificate::is_signed_by_any(presented, issuer))
        });
        let omitted = omitted.map(|ca| ca.revocable.clone());
        // The handshake has already parsed the whole chain.
        let presented = certificate::revocables(chain).unwrap_or_default();
        presented.into_iter().chain(omitted).collect()
    }
}

impl KnownIssuer {
    /// Returns `None` unless `der` is a fleet-wide intermediate CA of `fleet` that one of `root_cas` signed.
    fn read(
        fleet: &FleetName,
        der: &CertificateDer<'static>,
        root_cas: &[CertificateDer<'_>],
    ) -> Option<Self> {
        let details = certificate::facts(der).ok()?;
        let is_fleet_ca = details.is_authority && details.subject == issuer::subject_of_fleets(fleet);
        (is_fleet_ca && certificate::is_signed_by_any(der, root_cas)).then(|| Self {
            revocable: details.revocable(),
            certificate: der.clone(),
        })
    }
}
