//! The trust anchors: the root CAs in `ca.pem`, and the *fleet-wide* intermediate CAs, which all nodes share.
//!
//! A fleet-wide CA has a reserved subject name and is signed by a root CA. Until it is revoked, a fleet-wide CA is a
//! trust anchor itself, so the certificates that it signed verify without a chain. The leader needs this, because a
//! forwarded RPC carries only the caller's leaf certificate.

use std::sync::Arc;

use hafleet_model::FleetName;
use rustls::RootCertStore;
use rustls::pki_types::CertificateDer;
use rustls::server::WebPkiClientVerifier;
use rustls::server::danger::ClientCertVerifier;

use crate::certificate::{self, RevocationKey};
use crate::credentials::provider;
use crate::intermediate_ca;
use crate::live::KeyMaterial;
use crate::revocation::merged::Revocations;

/// A fleet-wide intermediate CA that a trusted root CA signed.
#[derive(Debug)]
struct KnownIntermediate {
    certificate: CertificateDer<'static>,
    revocation_key: RevocationKey,
}

/// An immutable snapshot of the CAs that this node trusts, with a client certificate verifier for them. It is rebuilt
/// when the CAs or the revocations change.
#[derive(Debug)]
pub(crate) struct TrustStore {
    trusted_intermediates: Vec<CertificateDer<'static>>,
    /// All fleet-wide CAs, including revoked ones. With these, [`Self::revocation_keys`] finds a certificate's revoked
    /// issuer even if the peer's chain omits that issuer.
    known_intermediates: Vec<KnownIntermediate>,
    /// All trust anchors: the root CAs and also `trusted_intermediates`. rustls calls every trust anchor a root.
    roots: Arc<RootCertStore>,
    /// Verifies a client certificate's chain, validity period and key usage against `roots`.
    verifier: Arc<dyn ClientCertVerifier>,
}

impl TrustStore {
    /// Trusts the root CAs of `material`. Also trusts each unrevoked fleet-wide CA that is in `candidates` or in this
    /// node's own certificate chain.
    ///
    /// `candidates` need no prior verification. A candidate is ignored unless it is a fleet-wide intermediate CA that a
    /// trusted root CA signed.
    pub(crate) fn new(
        fleet: &FleetName,
        material: &KeyMaterial,
        candidates: &[CertificateDer<'static>],
        revocations: &Revocations,
    ) -> Self {
        // Skip the first certificate of the local chain, which is this node's leaf certificate.
        let local_chain = material.certified.cert.iter().skip(1);
        let mut known: Vec<KnownIntermediate> = Vec::new();
        for candidate in candidates.iter().chain(local_chain) {
            if known.iter().all(|ca| ca.certificate != *candidate) {
                known.extend(KnownIntermediate::verify(
                    fleet,
                    candidate,
                    &material.root_cas,
                ));
            }
        }
        // Start with only the root CAs, then add the unrevoked intermediate CAs as further trust anchors.
        let mut trust = Self {
            trusted_intermediates: Vec::new(),
            known_intermediates: known,
            roots: Arc::clone(&material.roots),
            verifier: Arc::clone(&material.verifier),
        };
        let unrevoked = trust.known_intermediates.iter();
        let unrevoked = unrevoked.filter(|ca| !revocations.is_revoked(&ca.revocation_key));
        let unrevoked: Vec<_> = unrevoked.map(|ca| ca.certificate.clone()).collect();
        let mut roots = RootCertStore::clone(&material.roots);
        // `KnownIntermediate::verify` has parsed these certificates, so the count of unparsable ones is ignored.
        let (added_count, _) = roots.add_parsable_certificates(unrevoked.iter().cloned());
        let roots = Arc::new(roots);
        let verifier = WebPkiClientVerifier::builder_with_provider(Arc::clone(&roots), provider());
        // Without a usable intermediate CA, keep the verifier that trusts only the root CAs.
        if added_count > 0
            && let Ok(verifier) = verifier.build()
        {
            trust.trusted_intermediates = unrevoked;
            trust.roots = roots;
            trust.verifier = verifier;
        }
        trust
    }

    pub(crate) fn trusted_intermediates(&self) -> &[CertificateDer<'static>] {
        &self.trusted_intermediates
    }

    pub(crate) fn roots(&self) -> &RootCertStore {
        &self.roots
    }

    pub(crate) fn verifier(&self) -> &dyn ClientCertVerifier {
        &*self.verifier
    }

    /// Returns the identifiers to look up in the revocation lists, one for each certificate in `chain`. A peer may omit
    /// the fleet-wide CA that signed one of those certificates, so that CA's identifier is included too.
    pub(crate) fn revocation_keys(&self, chain: &[CertificateDer<'_>]) -> Vec<RevocationKey> {
        let omitted = self.known_intermediates.iter().filter(|ca| {
            let issuer = std::slice::from_ref(&ca.certificate);
            let is_in_chain = chain.contains(&ca.certificate);
            !is_in_chain
                && chain
                    .iter()
                    .any(|presented| certificate::is_signed_by_any(presented, issuer))
        });
        let omitted = omitted.map(|ca| ca.revocation_key.clone());
        // The handshake has already parsed the whole chain, so parsing it again is not expected to fail.
        let presented = certificate::revocation_keys(chain).unwrap_or_default();
        presented.into_iter().chain(omitted).collect()
    }
}

impl KnownIntermediate {
    /// Returns `None` unless `der` is a fleet-wide intermediate CA of `fleet` that one of `root_cas` signed.
    fn verify(
        fleet: &FleetName,
        der: &CertificateDer<'static>,
        root_cas: &[CertificateDer<'_>],
    ) -> Option<Self> {
        let details = certificate::parse_der(der).ok()?;
        let is_fleet_ca =
            details.is_ca && details.subject == intermediate_ca::fleet_ca_subject(fleet);
        (is_fleet_ca && certificate::is_signed_by_any(der, root_cas)).then(|| Self {
            revocation_key: details.revocation_key(),
            certificate: der.clone(),
        })
    }
}
