//! This process's certificate, private key and trusted CAs, and the TLS configurations that use them.

use std::collections::BTreeMap;
use std::fmt;
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use hafleet_model::{Digest, FleetName, NodeId};
use jiff::Timestamp;
use parking_lot::Mutex;
use rustls::crypto::{CryptoProvider, aws_lc_rs};
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, UnixTime};
use rustls::{ClientConfig, NamedGroup, ServerConfig};

use crate::certificate::{self, CertificateDetails};
use crate::identity_files::{self, root_store};
use crate::intermediate_ca::{IntermediateCa, SigningRequest};
use crate::live::{CurrentCertResolver, LiveCredentials};
use crate::principal::{Identity, Principal};
use crate::revocation::merged::Revocations;
use crate::revocation::{CaId, RevocationError, RevocationList};
use crate::root_ca::IssueRequest;
use crate::user_certificate::UserCertificate;
use crate::verify::{ClientVerifier, ExpectedPeer, ServerVerifier, TlsRejection};

pub use crate::identity_files::{CredentialsError, IdentityFiles, REVOCATIONS_FILE};

/// The ALPN protocol ID of HTTP/2 (RFC 9113 section 3.1).
pub(crate) const HTTP_2: &[u8] = b"h2";
/// The ALPN protocol ID of HTTP/1.1 (RFC 7301 section 6).
const HTTP_1: &[u8] = b"http/1.1";

/// The lifetime of a substitute for an expired user certificate (see [`Credentials::verify_token_owner`]).
const SUBSTITUTE_VALIDITY: Duration = Duration::from_secs(24 * 3600);

/// The number of hexadecimal digits in a CA fingerprint. Fingerprints only distinguish two fleets with the same name.
/// They are not meant to resist an attacker.
const FINGERPRINT_LEN: usize = 16;

/// A certificate and private key, verified to match each other and to chain to a trusted root CA.
///
/// Credentials can change while connections are open: [`Credentials::replace`] installs a renewed certificate or new
/// root CAs, and [`Credentials::add_crl`] installs a certificate revocation list (CRL). Both affect every later
/// handshake, including those of listeners and channels that were created earlier.
pub struct Credentials {
    identity: Identity,
    files: IdentityFiles,
    /// The current certificate, key, CAs and CRLs, shared with all listeners and connections.
    live: Arc<LiveCredentials>,
    /// The *fleet-wide* intermediate CA and its key. This CA issues certificates to both nodes and users. In contrast,
    /// a per-node intermediate CA issues certificates only to nodes (see [`crate::intermediate_ca`]).
    intermediate_ca: Mutex<Option<Arc<IntermediateCa>>>,
}

impl fmt::Debug for Credentials {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Credentials")
            .field("identity", &self.identity)
            .finish_non_exhaustive()
    }
}

/// An attempt to replace credentials with those of another node or user.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error(
    "the new certificate belongs to {found}, not to {expected}; issue one for the correct identity"
)]
pub struct IdentityMismatchError {
    pub found: Identity,
    pub expected: Identity,
}

impl Credentials {
    /// Loads and verifies the CA, certificate and key files.
    ///
    /// # Errors
    /// Fails if a file is missing or invalid, the files do not match, or the certificate is outside its validity
    /// period.
    pub fn load(files: &IdentityFiles) -> Result<Self, CredentialsError> {
        let read = |path: &PathBuf| {
            fs::read(path).map_err(|source| CredentialsError::Unreadable {
                path: path.clone(),
                source,
            })
        };
        let ca = read(&files.ca)?;
        let certificate = read(&files.certificate)?;
        let key = read(&files.key)?;
        Self::from_pem([&ca, &certificate, &key], files, SystemTime::now())
    }

    /// Like [`Self::load`], but takes the contents as `[root CAs, certificate, key]`. `files` only appears in errors.
    ///
    /// # Errors
    /// See [`Credentials::load`].
    pub fn from_pem(
        pem: [&[u8]; 3],
        files: &IdentityFiles,
        now: SystemTime,
    ) -> Result<Self, CredentialsError> {
        let (identity, material) = identity_files::verify(pem, files, now)?;
        Ok(Self {
            live: LiveCredentials::new(identity.fleet.clone(), material),
            identity,
            files: files.clone(),
            intermediate_ca: Mutex::default(),
        })
    }

    pub fn identity(&self) -> &Identity {
        &self.identity
    }

    pub fn fleet(&self) -> &FleetName {
        &self.identity.fleet
    }

    pub fn certificate_details(&self) -> CertificateDetails {
        self.live.material().details.clone()
    }

    /// Switches to the certificate, key and root CAs of `renewed` for all later handshakes. Open connections are
    /// unaffected. CRLs whose signer is no longer trusted are dropped.
    ///
    /// # Errors
    /// Fails if `renewed` has a different identity.
    pub fn replace(&self, renewed: &Self) -> Result<(), IdentityMismatchError> {
        if renewed.identity != self.identity {
            return Err(IdentityMismatchError {
                found: renewed.identity.clone(),
                expected: self.identity.clone(),
            });
        }
        self.live.replace(renewed.live.material());
        Ok(())
    }

    /// Returns the IDs of all CAs that may sign CRLs: the trusted root CAs and fleet-wide intermediate CAs.
    pub fn ca_ids(&self) -> Vec<CaId> {
        let (material, trust) = (self.live.material(), self.live.trust());
        CaId::from_certificates(&[&material.root_cas, trust.trusted_intermediates()].concat())
    }

    /// Parses and verifies a CRL without installing it. A fleet-wide intermediate CA may revoke only users. If such a
    /// CA signed the CRL, entries that do not revoke a user are dropped.
    ///
    /// # Errors
    /// Fails if the CRL is malformed or no trusted CA signed it.
    pub fn verify_crl(&self, crl: &[u8]) -> Result<RevocationList, RevocationError> {
        match RevocationList::verify(crl, &self.live.material().root_cas) {
            // No root CA signed the CRL, so try the intermediate CAs.
            Err(RevocationError::NotSigned) => {
                let by_intermediate =
                    RevocationList::verify(crl, self.live.trust().trusted_intermediates());
                by_intermediate.map(RevocationList::retain_users)
            }
            result => result,
        }
    }

    /// Replaces the fleet-wide intermediate CA. The new CA becomes trusted, provided that a root CA has signed it and
    /// has not revoked it.
    ///
    /// An intermediate CA in this process's own certificate chain is trusted even without a call to this method.
    pub fn set_intermediate_ca(&self, intermediate: impl Into<Arc<IntermediateCa>>) {
        let intermediate = intermediate.into();
        self.live
            .set_intermediates(vec![intermediate.certificate()]);
        let mut current = self.intermediate_ca.lock();
        *current = Some(intermediate);
    }

    /// Returns whether an intermediate CA, rather than a root CA, issued the local certificate.
    pub fn is_issued_by_intermediate_ca(&self) -> bool {
        let material = self.live.material();
        let leaf = material.certified.cert.first();
        leaf.is_some_and(|leaf| !certificate::has_issuer_name_of_any(leaf, &material.root_cas))
    }

    pub fn is_signed_by(&self, intermediate: &IntermediateCa) -> bool {
        let material = self.live.material();
        let leaf = material.certified.cert.first();
        leaf.is_some_and(|leaf| certificate::is_signed_by_any(leaf, &[intermediate.certificate()]))
    }

    /// Installs a CRL, closes the connections of revoked peers, and returns `true`.
    ///
    /// Ignores a redundant CRL, and returns `false`. A CRL is redundant if an installed CRL from the same CA is at
    /// least as new and covers all of its entries.
    ///
    /// # Errors
    /// Fails if the CRL is malformed or no trusted CA signed it.
    pub fn add_crl(&self, crl: &[u8]) -> Result<bool, RevocationError> {
        let crl = self.verify_crl(crl)?;
        Ok(self.live.add_crl(crl))
    }

    /// Returns the installed CRLs that the fleet-wide intermediate CA signed.
    pub fn intermediate_ca_crls(&self) -> Vec<Arc<RevocationList>> {
        let root_ids = CaId::from_certificates(&self.live.material().root_cas);
        let revocations = self.revocations();
        let lists = revocations.lists();
        let lists = lists.filter(|list| !root_ids.contains(list.signer()));
        lists.cloned().collect()
    }

    /// Sets the nodes that were removed from the fleet, each with a cutoff time. A node's certificates from before its
    /// cutoff are revoked. If an intermediate CA has renewed such a certificate, the renewal is revoked too.
    pub fn set_removed_nodes(&self, removed: BTreeMap<NodeId, Timestamp>) {
        self.live.set_removed_nodes(removed);
    }

    pub fn revocations(&self) -> Arc<Revocations> {
        self.live.revocations()
    }

    /// Parses a PEM chain. Returns `None` unless the chain starts with a user certificate that a trusted CA signed.
    pub fn user_certificate(&self, chain_pem: &str) -> Option<UserCertificate> {
        let chain = CertificateDer::pem_slice_iter(chain_pem.as_bytes());
        let chain: Vec<_> = chain.collect::<Result<_, _>>().ok()?;
        UserCertificate::from_chain(&chain, &self.live)
    }

    /// Returns the certificates with which users have connected since the last call.
    pub fn take_presented_certificates(&self) -> Vec<UserCertificate> {
        self.live.presented.take()
    }

    /// Verifies that `certificate` belongs to a user of this fleet, is currently valid and is not revoked. This does
    /// not prove that the sender has its private key.
    ///
    /// # Errors
    /// Returns the reason for rejecting the certificate.
    pub fn verify_user_certificate(
        &self,
        certificate: &CertificateDer<'_>,
    ) -> Result<Identity, TlsRejection> {
        self.verify_user_certificate_at(certificate, UnixTime::now())
    }

    fn verify_user_certificate_at(
        &self,
        certificate: &CertificateDer<'_>,
        time: UnixTime,
    ) -> Result<Identity, TlsRejection> {
        // The sender supplies no chain, so the issuer must be a CA that this node already trusts.
        let identity = self.live.verify_client(certificate, &[], time);
        let identity = identity.map_err(|error| TlsRejection::from_tls_error(&error))?;
        match identity.principal {
            Principal::User { .. } => Ok(identity),
            Principal::Node(_) => Err(TlsRejection::Unusable {
                reason: "expected a user certificate, found a node certificate".to_owned(),
            }),
        }
    }

    /// Returns the SHA-256 digest of the root CA certificate (DER) to which the local certificate chains.
    pub fn root_ca_digest(&self) -> Option<Digest> {
        let material = self.live.material();
        let (leaf, intermediates) = material.certified.cert.split_first()?;
        // A fleet's root CAs all have the same subject, so the issuer name does not identify the root. Try each CA.
        let verify_against = |ca: &&CertificateDer<'static>| {
            let root_store = root_store(std::slice::from_ref(ca), &self.files.ca).ok()?;
            let verifier = rustls::server::WebPkiClientVerifier::builder_with_provider(
                Arc::new(root_store),
                provider(),
            );
            let verifier = verifier.build().ok()?;
            verifier
                .verify_client_cert(leaf, intermediates, UnixTime::now())
                .ok()
        };
        let mut cas = material.root_cas.iter();
        let ca = cas.find(|ca| verify_against(ca).is_some())?;
        Some(Digest::of(ca.as_ref()))
    }

    /// Returns the trusted root CAs as PEM, for joining nodes.
    pub fn root_cas_pem(&self) -> String {
        let material = self.live.material();
        let cas = material.root_cas.iter();
        cas.map(|der| certificate::to_pem("CERTIFICATE", der))
            .collect()
    }

    pub fn trusts_intermediate_ca(&self, intermediate: &IntermediateCa) -> bool {
        let root_cas = &self.live.material().root_cas;
        certificate::is_signed_by_any(&intermediate.certificate(), root_cas)
            && !self
                .revocations()
                .is_revoked(&intermediate.details().revocation_key())
    }

    pub(crate) fn live(&self) -> Arc<LiveCredentials> {
        Arc::clone(&self.live)
    }

    /// Returns the public key fingerprints of the trusted root CAs, starting with the CA to which the local certificate
    /// chains. A CA keeps its fingerprint when its certificate is reissued.
    pub fn root_ca_fingerprints(&self) -> Vec<String> {
        let material = self.live.material();
        // `root_ca_digest` verifies signatures, which is slow. Skip the call in the usual case of a single root CA.
        let has_several_cas = material.root_cas.len() > 1;
        let local_ca_digest = has_several_cas.then(|| self.root_ca_digest()).flatten();
        // `roots` has the parsed form of each of `root_cas`, in the same order.
        let cas = material.root_cas.iter().zip(&material.roots.roots);
        let fingerprints = cas.map(|(certificate, root)| {
            let is_other_ca = Some(Digest::of(certificate.as_ref())) != local_ca_digest;
            let key_digest = Digest::of(&root.subject_public_key_info).to_string();
            (
                is_other_ca,
                key_digest.chars().take(FINGERPRINT_LEN).collect(),
            )
        });
        let mut fingerprints: Vec<(bool, String)> = fingerprints.collect();
        // `false` sorts first, which puts the local certificate's CA at the front.
        fingerprints.sort_by_key(|(is_other_ca, _)| *is_other_ca);
        fingerprints
            .into_iter()
            .map(|(_, fingerprint)| fingerprint)
            .collect()
    }

    /// Calls [`Self::verify_token_owner`] on the certificate in `file`.
    ///
    /// # Errors
    /// Returns the reason for rejecting the certificate, prefixed with the file name.
    pub fn verify_token_owner_file(
        &self,
        file: &Path,
    ) -> Result<(Identity, CertificateDer<'static>), String> {
        let with_path = |message: String| format!("{}: {message}", file.display());
        let pem = fs::read_to_string(file).map_err(|error| with_path(error.to_string()))?;
        self.verify_token_owner(&pem).map_err(with_path)
    }

    /// Verifies the certificate of a *token owner*: the user on whose behalf an API token or access key acts. `pem`
    /// starts with that certificate. Returns the owner's identity, and a certificate to forward to other nodes.
    ///
    /// A token must keep working until its owner is revoked, even after the owner's certificate expires. An expired
    /// certificate is therefore replaced by a one-day substitute from the fleet-wide intermediate CA.
    ///
    /// # Errors
    /// Returns the reason for rejecting the certificate, with a remedy.
    pub fn verify_token_owner(
        &self,
        pem: &str,
    ) -> Result<(Identity, CertificateDer<'static>), String> {
        let leaf = CertificateDer::from_pem_slice(pem.as_bytes());
        let leaf = leaf.map_err(|_| "no PEM certificate found".to_owned())?;
        let leaf_result = self.verify_user_certificate(&leaf);
        let substitute = self.substitute_for_expired(&leaf);
        let verified = match (leaf_result, substitute) {
            (Err(TlsRejection::Expired), Some(substitute)) => {
                let substitute_result = self.verify_user_certificate(&substitute);
                substitute_result.map(|identity| (identity, substitute))
            }
            (leaf_result, _) => leaf_result.map(|identity| (identity, leaf)),
        };
        verified.map_err(|rejection| format!("{rejection}; {}", rejection.remedy()))
    }

    /// Issues a short-lived substitute for a user certificate that has expired but passes every other check.
    ///
    /// Returns `None` for a temporary certificate, such as one from single sign-on, or if this node has no fleet-wide
    /// intermediate CA.
    fn substitute_for_expired(&self, leaf: &CertificateDer<'_>) -> Option<CertificateDer<'static>> {
        let details = certificate::parse_der(leaf).ok()?;
        if details.not_after > Timestamp::now() {
            return None;
        }
        // Verify the certificate as of the start of its validity, so that every check except expiry applies.
        let not_before = Duration::from_secs(details.not_before.as_second().try_into().ok()?);
        self.verify_user_certificate_at(leaf, UnixTime::since_unix_epoch(not_before))
            .ok()?;
        let intermediate = self.intermediate_ca.lock();
        let request = IssueRequest {
            // Revoking a user invalidates the certificates whose `held_since` time is before a cutoff. Copy that time,
            // so that any revocation of the original certificate's holder also applies to the substitute.
            held_since: Some(details.held_since),
            ..IssueRequest::renewal_of(&details, SUBSTITUTE_VALIDITY).ok()?
        };
        // The private key is discarded: the substitute only identifies the user in requests that a node forwards.
        let signing_request = SigningRequest::generate().ok()?;
        let intermediate = intermediate.as_ref()?;
        let chain = intermediate.sign_csr(signing_request.csr(), &request, SystemTime::now());
        CertificateDer::from_pem_slice(chain.ok()?.as_bytes()).ok()
    }

    /// Returns the configuration for HTTP listeners: TLS 1.3, HTTP/1.1 and an optional client certificate.
    pub(crate) fn http_server_config(&self) -> Result<Arc<ServerConfig>, CredentialsError> {
        let mut config = self.base_server_config(ClientVerifier::optional(self.live()))?;
        config.alpn_protocols = vec![HTTP_1.to_vec()];
        Ok(Arc::new(config))
    }

    /// Returns the configuration for the agent port: TLS 1.3, HTTP/2 and a mandatory client certificate of this fleet.
    ///
    /// # Errors
    /// Fails if rustls rejects the certificate or key.
    pub fn server_config(&self) -> Result<Arc<ServerConfig>, CredentialsError> {
        let mut config = self.base_server_config(ClientVerifier::mandatory(self.live()))?;
        config.alpn_protocols = vec![HTTP_2.to_vec()];
        Ok(Arc::new(config))
    }

    fn base_server_config(
        &self,
        verifier: ClientVerifier,
    ) -> Result<ServerConfig, CredentialsError> {
        let mut config = ServerConfig::builder_with_provider(provider())
            .with_protocol_versions(&[&rustls::version::TLS13])
            .map_err(|error| self.tls_error(&error))?
            .with_client_cert_verifier(Arc::new(verifier))
            .with_cert_resolver(Arc::new(CurrentCertResolver(self.live())));
        // Disable resumption: a resumed session skips certificate verification, so it would outlive a revocation.
        config.session_storage = Arc::new(rustls::server::NoServerSessionStorage {});
        config.send_tls13_tickets = 0;
        Ok(config)
    }

    /// Returns the configuration for connecting to the `expected` node of this fleet, with TLS 1.3 and HTTP/2.
    ///
    /// # Errors
    /// Fails if rustls rejects the certificate or key.
    pub fn client_config(
        &self,
        expected: ExpectedPeer,
    ) -> Result<Arc<ClientConfig>, CredentialsError> {
        let verifier = ServerVerifier::new(self.live(), expected);
        let mut config = ClientConfig::builder_with_provider(provider())
            .with_protocol_versions(&[&rustls::version::TLS13])
            .map_err(|error| self.tls_error(&error))?
            // A custom verifier is needed because peers are identified by SPIFFE ID instead of host name.
            .dangerous()
            .with_custom_certificate_verifier(Arc::new(verifier))
            .with_client_cert_resolver(Arc::new(CurrentCertResolver(self.live())));
        config.alpn_protocols = vec![HTTP_2.to_vec()];
        // Authenticate every connection in full, so that a replaced certificate takes effect immediately.
        config.resumption = rustls::client::Resumption::disabled();
        Ok(Arc::new(config))
    }

    fn tls_error(&self, error: &dyn std::error::Error) -> CredentialsError {
        CredentialsError::Tls {
            path: self.files.certificate.clone(),
            reason: error.to_string(),
        }
    }
}

/// Installs aws-lc-rs as the process-wide rustls provider, unless one is installed already. Only third-party libraries
/// need this; hafleet's own connections specify the provider explicitly.
pub fn install_default_provider() {
    // An error only means that a provider is already installed.
    let _ = Arc::unwrap_or_clone(provider()).install_default();
}

/// Returns the default provider, except that P-384 is the last choice for key exchange.
///
/// Clients send a key share for the first classical group too. That is free for X25519, which is part of the preferred
/// post-quantum group. P-384 also costs milliseconds on a server without ML-KEM, such as HAProxy with OpenSSL 3.0.
pub(crate) fn provider() -> Arc<CryptoProvider> {
    let mut provider = aws_lc_rs::default_provider();
    (provider.kx_groups).sort_by_key(|group| group.name() == NamedGroup::secp384r1);
    Arc::new(provider)
}
