//! An issuer: a certificate and key by which an agent may certify others, without having the authority's key.
//!
//! The authority signs it, and it can certify no further issuer (its path length is 0). There are two kinds, told by their
//! subjects. The fleet's own issuer vouches for nodes and people as the authority does ([`crate::trust`]). That of a single
//! node vouches for nodes alone: every handshake refuses a person whose certificate is by it.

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

/// How long the issuer of a single node is valid unless it is said.
pub const ISSUER_VALIDITY: Duration = Duration::from_secs(90 * 24 * 3600);
/// The file that holds an issuer's certificate.
pub const ISSUER_FILE: &str = "issuer.pem";
/// The file that holds an issuer's key.
pub const ISSUER_KEY_FILE: &str = "issuer-key.pem";
/// How long the fleet's issuer is valid: longer than anybody looks after a fleet, also if the authority ends before.
const FLEET_ISSUER_VALIDITY: Duration = AUTHORITY_VALIDITY;
/// Between the fleet and the issuer's own name, in its subject.
const ISSUER_WORD: &str = " issuer ";
/// The name of the fleet's own issuer. No node can be called so.
const OF_THE_FLEET: &str = "of the fleet";

impl Authority {
    /// Makes an issuer of the whole fleet, which vouches for nodes and people as this authority does.
    ///
    /// # Errors
    /// When the cryptography fails.
    pub fn make_fleet_issuer(&self, now: SystemTime) -> Result<Issued, AuthorityError> {
        let (key, mut params) = self.issuer_params(OF_THE_FLEET, FLEET_ISSUER_VALIDITY, now)?;
        params.key_usages.push(KeyUsagePurpose::CrlSign);
        self.signed_issuer(&key, &params)
    }

    /// Makes an issuer under this authority for a node. `revoked_before` is as for [`IssueRequest`], of earlier issuers of that
    /// node.
    ///
    /// # Errors
    /// When the authority allows none, or the cryptography fails.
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

/// The subject of the issuers of all of `fleet`, as text.
pub(crate) fn subject_of_fleets(fleet: &FleetName) -> String {
    format!("CN={NAME_PREFIX}{fleet}{ISSUER_WORD}{OF_THE_FLEET}")
}

/// Whether an issuer of all of `fleet` has signed a certificate, as that says itself.
pub(crate) fn is_of_fleet(signed: &CertificateDer<'_>, fleet: &FleetName) -> bool {
    certificate::facts(signed).is_ok_and(|facts| facts.issuer == subject_of_fleets(fleet))
}

/// The node for which an issuer was made, by its subject; none when that is no issuer's.
pub(crate) fn node_of(subject: &str) -> Option<NodeId> {
    let name = subject.strip_prefix("CN=")?.strip_prefix(NAME_PREFIX)?;
    let (_, node) = name.split_once(ISSUER_WORD)?;
    NodeId::new(node).ok()
}

impl Issued {
    /// Writes an issuer to `issuer.pem` and `issuer-key.pem` (mode 0600) of a directory that exists.
    ///
    /// # Errors
    /// When either exists, or cannot be written.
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

/// The facts of the certificate of the issuer in `secret`.
///
/// # Errors
/// When it cannot be read.
pub fn describe(secret: &IssuerKey) -> Result<CertificateFacts, CertificateError> {
    let der = STANDARD.decode(&secret.certificate).unwrap_or_default();
    certificate::facts(&CertificateDer::from(der))
}

/// An issuer with its key.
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
    /// Reads an issuer of `fleet`.
    ///
    /// # Errors
    /// When a file is missing, is not what it should be, or the two do not belong together.
    pub fn load(fleet: &FleetName, certificate: &Path, key: &Path) -> Result<Self, AuthorityError> {
        let pem = [read(certificate)?, read(key)?];
        Self::from_pem(fleet, [&pem[0], &pem[1]], [certificate, key])
    }

    /// Takes the PEM texts of an issuer's certificate and key; `files` is what errors call them.
    ///
    /// # Errors
    /// When they are not what they should be, or do not belong together.
    pub fn from_pem(
        fleet: &FleetName,
        [certificate_pem, key_pem]: [&str; 2],
        files: [&Path; 2],
    ) -> Result<Self, AuthorityError> {
        let [path, key_path] = files.map(Path::to_owned);
        let key = KeyPair::from_pem(key_pem)?;
        let facts = match certificate::describe(certificate_pem) {
            Ok(facts) => facts,
            Err(source) => return Err(AuthorityError::Certificate { path, source }),
        };
        let prefix = format!("CN={NAME_PREFIX}{fleet}{ISSUER_WORD}");
        if !facts.is_authority || !facts.subject.starts_with(&prefix) {
            let fleet = fleet.to_string();
            return Err(AuthorityError::NotAnIssuer { path, fleet });
        }
        if !is_signed_by_key(certificate_pem, &key) {
            return Err(AuthorityError::WrongKey { path: key_path });
        }
        Ok(Self {
            fleet: fleet.clone(),
            certificate_pem: certificate_pem.to_owned(),
            facts,
            key,
        })
    }

    /// Reads what [`Issuer::to_secret`] wrote.
    ///
    /// # Errors
    /// As [`Issuer::from_pem`].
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

    /// As it stands among the fleet's secrets.
    pub fn to_secret(&self) -> IssuerKey {
        let key = Zeroizing::new(self.key.serialize_der());
        IssuerKey {
            certificate: STANDARD.encode(self.certificate()),
            key: Confidential::new(STANDARD.encode(&*key)),
        }
    }

    /// Certificate and key as they are sent to an agent.
    pub fn to_pem(&self) -> Issued {
        Issued {
            certificate_pem: self.certificate_pem.clone(),
            key_pem: self.key.serialize_pem(),
        }
    }

    /// Its certificate.
    pub fn certificate(&self) -> CertificateDer<'static> {
        // It was read when this was made.
        let der = CertificateDer::from_pem_slice(self.certificate_pem.as_bytes());
        der.unwrap_or_else(|_| CertificateDer::from(Vec::new()))
    }

    /// The facts of its certificate.
    pub fn facts(&self) -> &CertificateFacts {
        &self.facts
    }

    /// Whether it is one of the whole fleet, and may certify people, too.
    pub fn is_fleets(&self) -> bool {
        self.facts.subject == subject_of_fleets(&self.fleet)
    }

    /// Certifies the key of `request` (DER, PKCS #10) for whom `wanted` names, for no longer than the issuer itself is
    /// valid. Of the request nothing but the key counts. The certificate comes with the issuer's behind it, as
    /// PEM.
    ///
    /// # Errors
    /// When the clock is before the issuer's beginning, the request is not signed by its own key, that key is no ECDSA
    /// P-256, or `wanted` is a person and this the issuer of a single node.
    pub fn certify(
        &self,
        request: &[u8],
        wanted: &IssueRequest,
        now: SystemTime,
    ) -> Result<String, AuthorityError> {
        let refused = |reason: &str| AuthorityError::BadRequest {
            reason: reason.to_owned(),
        };
        if !self.is_fleets() && !matches!(wanted.principal, Principal::Node(_)) {
            return Err(refused("a per-node intermediate CA can certify only nodes"));
        }
        let der = CertificateSigningRequestDer::from(request);
        let asked = CertificateSigningRequestParams::from_der(&der);
        let mut asked = asked.map_err(|error| refused(&error.to_string()))?;
        if asked.public_key.algorithm() != &PKCS_ECDSA_P256_SHA256 {
            return Err(refused("the key is not ECDSA P-256"));
        }
        if now < SystemTime::from(self.facts.not_before) {
            let begins = self.facts.not_before;
            let words =
                format!("the intermediate CA is not valid before {begins}; this machine's clock is behind");
            return Err(refused(&words));
        }
        let left = SystemTime::from(self.facts.not_after)
            .duration_since(now)
            .map_err(|_| refused("the intermediate CA's certificate has expired"))?;
        let wanted = IssueRequest {
            valid_for: wanted.valid_for.min(left),
            ..wanted.clone()
        };
        asked.params = params_of(&self.fleet, &wanted, now)?;
        let certificate = asked.signed_by(&self.signer()?)?;
        let certificate = with_held_since(&certificate, &wanted, &self.key)?;
        Ok(format!("{certificate}{}", self.certificate_pem))
    }

    fn signer(&self) -> Result<rcgen::Issuer<'_, &KeyPair>, AuthorityError> {
        Ok(rcgen::Issuer::from_ca_cert_pem(
            &self.certificate_pem,
            &self.key,
        )?)
    }

    /// Signs a list as [`Authority::revoke`] does. Of one by an issuer of the fleet only the people count.
    ///
    /// # Errors
    /// When the cryptography fails.
    pub fn revoke<'a>(
        &self,
        earlier: impl IntoIterator<Item = &'a RevocationList>,
        request: &RevokeRequest,
        now: SystemTime,
    ) -> Result<String, AuthorityError> {
        making::list(&self.signer()?, earlier, request, now)
    }
}

/// A key that was just made, and the request to have it certified.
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
    /// Makes a key.
    ///
    /// # Errors
    /// When the cryptography fails.
    pub fn make() -> Result<Self, AuthorityError> {
        let key = KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256)?;
        let request = CertificateParams::default().serialize_request(&key)?;
        Ok(Self {
            request: request.der().to_vec(),
            key,
        })
    }

    /// The request (DER, PKCS #10), which does not hold the key's private half.
    pub fn request(&self) -> &[u8] {
        &self.request
    }

    /// The key with the certificate that was made for it.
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
