//! Intermediate CAs, which let an agent issue certificates without the root CA's key.
//!
//! The root CA signs an intermediate CA with a path length of 0, so it cannot sign further CAs. The subject
//! distinguishes two kinds. A *fleet-wide* intermediate CA certifies nodes and users, like the root CA (see
//! [`crate::trust`]). A *per-node* intermediate CA certifies only nodes: every handshake rejects a user certificate
//! that it signed.

use std::path::Path;
use std::time::{Duration, SystemTime};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use hafleet_kit::file;
use hafleet_model::secrets::{Confidential, IssuerKey};
use hafleet_model::{FleetName, NodeId};
use jiff::Timestamp;
use rcgen::{
    BasicConstraints, CertificateParams, CertificateSigningRequestParams, DnType, IsCa, KeyPair,
    KeyUsagePurpose, PKCS_ECDSA_P256_SHA256,
};
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, CertificateSigningRequestDer};
use zeroize::Zeroizing;

use crate::authority::{
    AUTHORITY_VALIDITY, Authority, AuthorityError, IssueRequest, Issued, NAME_PREFIX, begin_after,
    is_signed_by_key, params_of, put, random_serial, read, set_validity, with_held_since,
};
use crate::certificate::{self, CertificateError, CertificateFacts, to_pem};
use crate::principal::Principal;
use crate::revocation::making::{self, RevokeRequest};
use crate::revocation::{Holder, RevocationList};

/// The default lifetime of a per-node intermediate CA.
pub const ISSUER_VALIDITY: Duration = Duration::from_secs(90 * 24 * 3600);
pub const ISSUER_FILE: &str = "issuer.pem";
pub const ISSUER_KEY_FILE: &str = "issuer-key.pem";
/// The lifetime of a fleet-wide intermediate CA. It is long enough never to need renewal, even if the root CA expires
/// first.
const FLEET_ISSUER_VALIDITY: Duration = AUTHORITY_VALIDITY;
/// The separator between the fleet name and the CA's own name in its subject.
const ISSUER_WORD: &str = " issuer ";
/// The name of the fleet-wide intermediate CA in its subject. It is not a valid node ID, so it cannot collide with a
/// per-node CA.
const OF_THE_FLEET: &str = "of the fleet";

impl Authority {
    /// Issues a fleet-wide intermediate CA, which can certify both nodes and users.
    ///
    /// # Errors
    /// Fails if key generation or signing fails.
    pub fn make_fleet_issuer(&self, now: SystemTime) -> Result<Issued, AuthorityError> {
        let (key, mut params) = self.issuer_params(OF_THE_FLEET, FLEET_ISSUER_VALIDITY, now)?;
        params.key_usages.push(KeyUsagePurpose::CrlSign);
        self.signed_issuer(&key, &params)
    }

    /// Issues a per-node intermediate CA. `revoked_before` is the revocation cutoff of that node's earlier intermediate
    /// CAs, as in [`IssueRequest`].
    ///
    /// # Errors
    /// Fails if the cutoff is in the future, or key generation or signing fails.
    pub fn make_issuer(
        &self,
        node: &NodeId,
        valid_for: Duration,
        revoked_before: Option<Timestamp>,
        now: SystemTime,
    ) -> Result<Issued, AuthorityError> {
        let (key, mut params) = self.issuer_params(node.as_str(), valid_for, now)?;
        let holder = Holder::Issuer(node.clone());
        begin_after(&mut params, revoked_before, &holder, now)?;
        self.signed_issuer(&key, &params)
    }

    fn issuer_params(
        &self,
        name: &str,
        valid_for: Duration,
        now: SystemTime,
    ) -> Result<(KeyPair, CertificateParams), AuthorityError> {
        let key = KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256)?;
        let mut params = CertificateParams::default();
        params.distinguished_name = rcgen::DistinguishedName::new();
        let subject = format!("{NAME_PREFIX}{}{ISSUER_WORD}{name}", self.fleet());
        params.distinguished_name.push(DnType::CommonName, subject);
        params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
        params.key_usages = vec![KeyUsagePurpose::KeyCertSign];
        params.use_authority_key_identifier_extension = true;
        params.serial_number = Some(random_serial()?);
        set_validity(&mut params, now, valid_for);
        Ok((key, params))
    }

    fn signed_issuer(
        &self,
        key: &KeyPair,
        params: &CertificateParams,
    ) -> Result<Issued, AuthorityError> {
        Ok(Issued {
            certificate_pem: params.signed_by(key, &self.signer()?)?.pem(),
            key_pem: key.serialize_pem(),
        })
    }
}

/// Returns the subject that all fleet-wide intermediate CAs of `fleet` share.
pub(crate) fn subject_of_fleets(fleet: &FleetName) -> String {
    format!("CN={NAME_PREFIX}{fleet}{ISSUER_WORD}{OF_THE_FLEET}")
}

/// Returns whether the certificate names a fleet-wide intermediate CA as its issuer. Does not verify the signature.
pub(crate) fn is_of_fleet(der: &CertificateDer<'_>, fleet: &FleetName) -> bool {
    certificate::facts(der).is_ok_and(|details| details.issuer == subject_of_fleets(fleet))
}

/// Returns the node in the subject of a per-node intermediate CA, or `None` for any other subject.
pub(crate) fn node_of(subject: &str) -> Option<NodeId> {
    let name = subject.strip_prefix("CN=")?.strip_prefix(NAME_PREFIX)?;
    let (_, node) = name.split_once(ISSUER_WORD)?;
    NodeId::new(node).ok()
}

impl Issued {
    /// Writes an intermediate CA to `issuer.pem` and `issuer-key.pem` (mode 0600) in an existing directory.
    ///
    /// # Errors
    /// Fails if either file exists or cannot be written.
    pub fn save_issuer(&self, directory: &Path) -> Result<(), AuthorityError> {
        let (certificate, key) = (directory.join(ISSUER_FILE), directory.join(ISSUER_KEY_FILE));
        for path in [&certificate, &key] {
            if path.symlink_metadata().is_ok() {
                return Err(AuthorityError::IdentityExists { path: path.clone() });
            }
        }
        put(&key, &self.key_pem, file::PRIVATE)?;
        put(&certificate, &self.certificate_pem, file::PUBLIC)
    }
}

/// Parses the certificate of an intermediate CA that is stored in the fleet's secrets.
///
/// # Errors
/// Fails if the certificate is malformed.
pub fn describe(secret: &IssuerKey) -> Result<CertificateFacts, CertificateError> {
    let der = STANDARD.decode(&secret.certificate).unwrap_or_default();
    certificate::facts(&CertificateDer::from(der))
}

/// An intermediate CA with its private key.
pub struct Issuer {
    fleet: FleetName,
    certificate_pem: String,
    facts: CertificateFacts,
    key: KeyPair,
}

impl std::fmt::Debug for Issuer {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("IntermediateCa")
            .field("subject", &self.facts.subject)
            .finish_non_exhaustive()
    }
}

impl Issuer {
    /// Loads an intermediate CA of `fleet` from its certificate and key files.
    ///
    /// # Errors
    /// Fails if a file is missing or invalid, or the key does not match the certificate.
    pub fn load(fleet: &FleetName, certificate: &Path, key: &Path) -> Result<Self, AuthorityError> {
        let pem = [read(certificate)?, read(key)?];
        Self::from_pem(fleet, [&pem[0], &pem[1]], [certificate, key])
    }

    /// Parses the PEM-encoded certificate and key. `files` is used only in error messages.
    ///
    /// # Errors
    /// Fails if they are not an intermediate CA of `fleet`, or the key does not match the certificate.
    pub fn from_pem(
        fleet: &FleetName,
        [certificate_pem, key_pem]: [&str; 2],
        files: [&Path; 2],
    ) -> Result<Self, AuthorityError> {
        let [path, key_path] = files.map(Path::to_owned);
        let key = KeyPair::from_pem(key_pem)?;
        let details = match certificate::describe(certificate_pem) {
            Ok(details) => details,
            Err(source) => return Err(AuthorityError::Certificate { path, source }),
        };
        let prefix = format!("CN={NAME_PREFIX}{fleet}{ISSUER_WORD}");
        if !details.is_authority || !details.subject.starts_with(&prefix) {
            let fleet = fleet.to_string();
            return Err(AuthorityError::NotAnIssuer { path, fleet });
        }
        if !is_signed_by_key(certificate_pem, &key) {
            return Err(AuthorityError::WrongKey { path: key_path });
        }
        Ok(Self {
            fleet: fleet.clone(),
            certificate_pem: certificate_pem.to_owned(),
            facts: details,
            key,
        })
    }

    /// Parses the output of [`IntermediateCa::to_secret`].
    ///
    /// # Errors
    /// See [`IntermediateCa::from_pem`].
    pub fn from_secret(fleet: &FleetName, secret: &IssuerKey) -> Result<Self, AuthorityError> {
        let file = Path::new("the intermediate CA in the fleet's secrets");
        let pem = |label, text: &str| {
            let der = STANDARD.decode(text).unwrap_or_default();
            Zeroizing::new(to_pem(label, &der))
        };
        let certificate = pem("CERTIFICATE", &secret.certificate);
        let key = pem("PRIVATE KEY", secret.key.expose());
        Self::from_pem(fleet, [&certificate, &key], [file, file])
    }

    /// Encodes the CA for storage in the fleet's secrets.
    pub fn to_secret(&self) -> IssuerKey {
        let key = Zeroizing::new(self.key.serialize_der());
        IssuerKey {
            certificate: STANDARD.encode(self.certificate()),
            key: Confidential::new(STANDARD.encode(&*key)),
        }
    }

    /// Encodes the certificate and key as PEM, for sending to an agent.
    pub fn to_pem(&self) -> Issued {
        Issued {
            certificate_pem: self.certificate_pem.clone(),
            key_pem: self.key.serialize_pem(),
        }
    }

    pub fn certificate(&self) -> CertificateDer<'static> {
        // The constructor has already parsed this PEM, so the fallback is unreachable.
        let der = CertificateDer::from_pem_slice(self.certificate_pem.as_bytes());
        der.unwrap_or_else(|_| CertificateDer::from(Vec::new()))
    }

    pub fn facts(&self) -> &CertificateFacts {
        &self.facts
    }

    /// Returns whether this CA is fleet-wide, and can therefore also certify users.
    pub fn is_fleets(&self) -> bool {
        self.facts.subject == subject_of_fleets(&self.fleet)
    }

    /// Issues the certificate that `request` describes for the public key in `csr` (PKCS #10, DER). All other contents
    /// of the CSR are ignored, and the certificate expires no later than this CA. Returns the PEM chain: the new
    /// certificate, then this CA's.
    ///
    /// # Errors
    /// Fails if `now` is outside this CA's validity period, the CSR's signature is invalid, its key is not ECDSA P-256,
    /// or a per-node CA is asked for a user certificate.
    pub fn certify(
        &self,
        csr: &[u8],
        request: &IssueRequest,
        now: SystemTime,
    ) -> Result<String, AuthorityError> {
        let reject = |reason: &str| AuthorityError::BadRequest {
            reason: reason.to_owned(),
        };
        if !self.is_fleets() && !matches!(request.principal, Principal::Node(_)) {
            return Err(reject("a per-node intermediate CA can certify only nodes"));
        }
        let der = CertificateSigningRequestDer::from(csr);
        let csr_params = CertificateSigningRequestParams::from_der(&der);
        let mut csr_params = csr_params.map_err(|error| reject(&error.to_string()))?;
        if csr_params.public_key.algorithm() != &PKCS_ECDSA_P256_SHA256 {
            return Err(reject("the key is not ECDSA P-256"));
        }
        if now < SystemTime::from(self.facts.not_before) {
            let not_before = self.facts.not_before;
            let reason =
                format!("the intermediate CA is not valid before {not_before}; this machine's clock is behind");
            return Err(reject(&reason));
        }
        let remaining = SystemTime::from(self.facts.not_after)
            .duration_since(now)
            .map_err(|_| reject("the intermediate CA's certificate has expired"))?;
        let request = IssueRequest {
            valid_for: request.valid_for.min(remaining),
            ..request.clone()
        };
        csr_params.params = params_of(&self.fleet, &request, now)?;
        let certificate = csr_params.signed_by(&self.signer()?)?;
        let certificate = with_held_since(&certificate, &request, &self.key)?;
        Ok(format!("{certificate}{}", self.certificate_pem))
    }

    fn signer(&self) -> Result<rcgen::Issuer<'_, &KeyPair>, AuthorityError> {
        Ok(rcgen::Issuer::from_ca_cert_pem(
            &self.certificate_pem,
            &self.key,
        )?)
    }

    /// Signs a CRL like [`RootCa::revoke`]. Nodes honour only the user entries of a CRL from a fleet-wide intermediate
    /// CA.
    ///
    /// # Errors
    /// Fails if signing fails.
    pub fn revoke<'a>(
        &self,
        previous: impl IntoIterator<Item = &'a RevocationList>,
        request: &RevokeRequest,
        now: SystemTime,
    ) -> Result<String, AuthorityError> {
        making::list(&self.signer()?, previous, request, now)
    }
}

/// A new private key and its certificate signing request (CSR).
pub struct KeyRequest {
    key: KeyPair,
    request: Vec<u8>,
}

impl std::fmt::Debug for KeyRequest {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("SigningRequest").finish_non_exhaustive()
    }
}

impl KeyRequest {
    /// Generates a key and a CSR for it.
    ///
    /// # Errors
    /// Fails if key generation or signing fails.
    pub fn make() -> Result<Self, AuthorityError> {
        let key = KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256)?;
        let request = CertificateParams::default().serialize_request(&key)?;
        Ok(Self {
            request: request.der().to_vec(),
            key,
        })
    }

    /// Returns the CSR (PKCS #10, DER), which does not contain the private key.
    pub fn request(&self) -> &[u8] {
        &self.request
    }

    /// Pairs the private key with the certificate that was issued for it.
    pub fn certified(&self, certificate_pem: String) -> Issued {
        Issued {
            certificate_pem,
            key_pem: self.key.serialize_pem(),
        }
    }
}

#[cfg(test)]
#[path = "issuer_tests.rs"]
mod tests;
