//! An own certificate and key, and the authority to hold others to.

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
use rustls::{ClientConfig, ServerConfig};

use crate::authority::IssueRequest;
use crate::certificate::{self, CertificateFacts};
use crate::identity_files::{self, roots};
use crate::issuer::{Issuer, KeyRequest};
use crate::live::{LiveCredentials, OwnCertificate};
use crate::principal::{Identity, Principal};
use crate::revocation::known::Revocations;
use crate::revocation::{AuthorityId, RevocationError, RevocationList};
use crate::verify::{ClientRules, Expected, Refusal, ServerRules};

pub use crate::identity_files::{CredentialsError, IdentityFiles, REVOCATIONS_FILE};

/// The name of HTTP/2 in the handshake (RFC 9113 section 3.1).
pub(crate) const HTTP_2: &[u8] = b"h2";
/// The name of HTTP/1.1 there (RFC 7301 section 6).
const HTTP_1: &[u8] = b"http/1.1";

const A_DAY: Duration = Duration::from_secs(24 * 3600);

/// So many digits of a key's digest tell authorities apart: two fleets of one name, not adversaries.
const MARK_LEN: usize = 16;

/// An identity that can be proved: certificate and key, verified to belong together and to the authority.
///
/// They can change while connections go on: [`Credentials::replace`] takes a renewed certificate or another
/// set of authorities, [`Credentials::revoke`] a list of certificates that no longer count. Both are seen by every
/// handshake from then on, on every connection that was set up with these credentials, before or after.
pub struct Credentials {
    identity: Identity,
    files: IdentityFiles,
    shared: Arc<LiveCredentials>,
    /// The fleet's issuer, with its key.
    issuer: Mutex<Option<Arc<Issuer>>>,
}

impl fmt::Debug for Credentials {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Credentials")
            .field("identity", &self.identity)
            .finish_non_exhaustive()
    }
}

/// Why credentials cannot take the place of those in use.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("the new certificate belongs to {found}, not to {own}; issue one for the correct identity")]
pub struct OtherHolder {
    /// The holder of the new certificate.
    pub found: Identity,
    /// The holder of those in use.
    pub own: Identity,
}

impl Credentials {
    /// Reads and verifies the three files of an identity.
    ///
    /// # Errors
    /// When a file is missing or wrong, the three do not belong together, or the certificate is not valid now.
    pub fn load(files: &IdentityFiles) -> Result<Self, CredentialsError> {
        let read = |path: &PathBuf| {
            fs::read(path).map_err(|source| CredentialsError::Unreadable {
                path: path.clone(),
                source,
            })
        };
        let pem = [
            read(&files.ca)?,
            read(&files.certificate)?,
            read(&files.key)?,
        ];
        Self::from_pem([&pem[0], &pem[1], &pem[2]], files, SystemTime::now())
    }

    /// Verifies the PEM texts of authority, certificate and key, as of `now`; `files` is what errors call them.
    ///
    /// # Errors
    /// As [`Credentials::load`].
    pub fn from_pem(
        pem: [&[u8]; 3],
        files: &IdentityFiles,
        now: SystemTime,
    ) -> Result<Self, CredentialsError> {
        let (identity, material) = identity_files::verify(pem, files, now)?;
        Ok(Self {
            shared: LiveCredentials::new(identity.fleet.clone(), material),
            identity,
            files: files.clone(),
            issuer: Mutex::default(),
        })
    }

    /// The own node or person.
    pub fn identity(&self) -> &Identity {
        &self.identity
    }

    /// Our fleet.
    pub fn fleet(&self) -> &FleetName {
        &self.identity.fleet
    }

    /// The facts of our certificate, as it is now.
    pub fn facts(&self) -> CertificateFacts {
        self.shared.material().facts.clone()
    }

    /// Takes certificate, key and authorities of `renewed` in place of those in use. Open connections go on; every
    /// handshake from now on is done with the new ones. Lists of revoked certificates whose authority is not among the
    /// new ones cease to count.
    ///
    /// # Errors
    /// When `renewed` is somebody else's.
    pub fn replace(&self, renewed: &Self) -> Result<(), OtherHolder> {
        if renewed.identity != self.identity {
            return Err(OtherHolder {
                found: renewed.identity.clone(),
                own: self.identity.clone(),
            });
        }
        self.shared.replace(renewed.shared.material());
        Ok(())
    }

    /// Our authorities and the fleet's issuers, as lists of revoked certificates name them.
    pub fn authorities(&self) -> Vec<AuthorityId> {
        let (material, trust) = (self.shared.material(), self.shared.trust());
        AuthorityId::all(&[&material.authorities, trust.issuers()].concat())
    }

    /// Reads a list of revoked certificates that one of our authorities has signed, without taking it. On one that an issuer of
    /// the fleet has signed, only people count.
    ///
    /// # Errors
    /// When none has, or it cannot be read.
    pub fn examine(&self, list: &[u8]) -> Result<RevocationList, RevocationError> {
        match RevocationList::verified(list, &self.shared.material().authorities) {
            Err(RevocationError::NotSigned) => {
                let by_issuer = RevocationList::verified(list, self.shared.trust().issuers());
                by_issuer.map(RevocationList::of_people)
            }
            examined => examined,
        }
    }

    /// Takes `issuer` for the fleet's, in place of the one that was said before. It counts if one of our authorities has signed it and
    /// not taken it back; an issuer in our own chain does without being said.
    pub fn know_issuer(&self, issuer: impl Into<Arc<Issuer>>) {
        let issuer = issuer.into();
        self.shared.hear(vec![issuer.certificate()]);
        let mut known = self.issuer.lock();
        *known = Some(issuer);
    }

    /// Whether an issuer made our certificate, and no authority itself.
    pub fn is_by_issuer(&self) -> bool {
        let material = self.shared.material();
        let leaf = material.certified.cert.first();
        leaf.is_some_and(|leaf| !certificate::is_issued_by(leaf, &material.authorities))
    }

    /// Whether `issuer` made our certificate.
    pub fn is_by(&self, issuer: &Issuer) -> bool {
        let material = self.shared.material();
        let leaf = material.certified.cert.first();
        leaf.is_some_and(|leaf| certificate::is_signed_by_any(leaf, &[issuer.certificate()]))
    }

    /// Takes a list of revoked certificates, if it is newer than those of the same authority that are in use or says what none
    /// of them does, and breaks all connections with those whom it names. Whether it did.
    ///
    /// # Errors
    /// When none of our authorities has signed it, or it cannot be read.
    pub fn revoke(&self, list: &[u8]) -> Result<bool, RevocationError> {
        let list = self.examine(list)?;
        Ok(self.shared.revoke(list))
    }

    /// Those of the lists that count which no authority has signed, but the fleet's issuer.
    pub fn lists_by_issuers(&self) -> Vec<Arc<RevocationList>> {
        let authorities = AuthorityId::all(&self.shared.material().authorities);
        let revocations = self.revocations();
        let lists = revocations.lists();
        let lists = lists.filter(|list| !authorities.contains(list.authority()));
        lists.cloned().collect()
    }

    /// Refuses the nodes of `removed` with certificates that go back to before the moment that stands beside each, as if they were
    /// revoked, in place of those that were named before.
    pub fn shut_out(&self, removed: BTreeMap<NodeId, Timestamp>) {
        self.shared.shut_out(removed);
    }

    /// The revoked certificates that count.
    pub fn revocations(&self) -> Arc<Revocations> {
        self.shared.revocations()
    }

    /// The holder of a certificate, when our authority has issued it to a person of our fleet, and it is valid now and not
    /// revoked. That its holder is there, it does not say.
    ///
    /// # Errors
    /// Why it does not count.
    pub fn vouch_for_person(&self, certificate: &CertificateDer<'_>) -> Result<Identity, Refusal> {
        self.vouch_at(certificate, UnixTime::now())
    }

    fn vouch_at(
        &self,
        certificate: &CertificateDer<'_>,
        at: UnixTime,
    ) -> Result<Identity, Refusal> {
        let identity = self.shared.check_client(certificate, &[], at);
        let identity = identity.map_err(|error| Refusal::of(&error))?;
        match identity.principal {
            Principal::Person { .. } => Ok(identity),
            Principal::Node(_) => Err(Refusal::Unusable {
                reason: "expected a user certificate, found a node certificate".to_owned(),
            }),
        }
    }

    /// The SHA-256 of the authority (DER) among ours that stands behind our own certificate, directly or through an issuer.
    pub fn authority_digest(&self) -> Option<Digest> {
        let material = self.shared.material();
        let (leaf, intermediates) = material.certified.cert.split_first()?;
        let stands_behind = |authority: &&CertificateDer<'static>| {
            let alone = roots(std::slice::from_ref(authority), &self.files.ca).ok()?;
            let verifier = rustls::server::WebPkiClientVerifier::builder_with_provider(
                Arc::new(alone),
                provider(),
            );
            let verifier = verifier.build().ok()?;
            verifier
                .verify_client_cert(leaf, intermediates, UnixTime::now())
                .ok()
        };
        let mut authorities = material.authorities.iter();
        let authority = authorities.find(|authority| stands_behind(authority).is_some())?;
        Some(Digest::of(authority.as_ref()))
    }

    /// Our authorities as PEM, as those need them who join.
    pub fn authorities_pem(&self) -> String {
        let material = self.shared.material();
        let authorities = material.authorities.iter();
        authorities
            .map(|der| certificate::to_pem("CERTIFICATE", der))
            .collect()
    }

    /// Whether one of our authorities has signed the certificate of `issuer`, and none has taken it back.
    pub fn vouch_for_issuer(&self, issuer: &Issuer) -> bool {
        let authorities = &self.shared.material().authorities;
        certificate::is_signed_by_any(&issuer.certificate(), authorities)
            && !self.revocations().is_revoked(&issuer.facts().revocable())
    }

    pub(crate) fn shared(&self) -> Arc<LiveCredentials> {
        Arc::clone(&self.shared)
    }

    /// Marks of the authorities that we trust, by their keys: an authority whose certificate is issued anew keeps its mark.
    /// The one that stands behind our own certificate comes first.
    pub fn authority_marks(&self) -> Vec<String> {
        let material = self.shared.material();
        // That takes a look at signatures, and mostly there is one.
        let has_several = material.authorities.len() > 1;
        let own = has_several.then(|| self.authority_digest()).flatten();
        let authorities = material.authorities.iter().zip(&material.roots.roots);
        let marks = authorities.map(|(certificate, root)| {
            let is_own = Some(Digest::of(certificate.as_ref())) == own;
            let key = Digest::of(&root.subject_public_key_info).to_string();
            (!is_own, key.chars().take(MARK_LEN).collect())
        });
        let mut marks: Vec<(bool, String)> = marks.collect();
        marks.sort_by_key(|(is_other, _)| *is_other);
        marks.into_iter().map(|(_, mark)| mark).collect()
    }

    /// As [`Self::vouch_for_holder`], of the certificate in `file`.
    ///
    /// # Errors
    /// Why they do not count, with the file's name.
    pub fn vouch_for_holder_in(
        &self,
        file: &Path,
    ) -> Result<(Identity, CertificateDer<'static>), String> {
        let named = |words: String| format!("{}: {words}", file.display());
        let pem = fs::read_to_string(file).map_err(|error| named(error.to_string()))?;
        self.vouch_for_holder(&pem).map_err(named)
    }

    /// The person whom the first certificate in `pem` names, for whom a token or a key stands, and a certificate by which other nodes
    /// know them. They count until they are revoked, also when theirs has ended: the fleet's issuer gives them one for a day then.
    ///
    /// # Errors
    /// Why they do not count.
    pub fn vouch_for_holder(
        &self,
        pem: &str,
    ) -> Result<(Identity, CertificateDer<'static>), String> {
        let leaf = CertificateDer::from_pem_slice(pem.as_bytes());
        let leaf = leaf.map_err(|_| "no PEM certificate found".to_owned())?;
        let vouched = match (self.vouch_for_person(&leaf), self.stand_in(&leaf)) {
            (Err(Refusal::Expired), Some(stand_in)) => {
                let identity = self.vouch_for_person(&stand_in);
                identity.map(|identity| (identity, stand_in))
            }
            (identity, _) => identity.map(|identity| (identity, leaf)),
        };
        vouched.map_err(|refusal| format!("{refusal}; {}", refusal.remedy()))
    }

    /// A certificate for a day, for the holder of one that has ended and counted on its first day.
    fn stand_in(&self, ended: &CertificateDer<'_>) -> Option<CertificateDer<'static>> {
        let facts = certificate::facts(ended).ok()?;
        if facts.not_after > Timestamp::now() {
            return None;
        }
        let first = Duration::from_secs(facts.not_before.as_second().try_into().ok()?);
        self.vouch_at(ended, UnixTime::since_unix_epoch(first))
            .ok()?;
        let issuer = self.issuer.lock();
        let wanted = IssueRequest {
            held_since: Some(facts.held_since),
            ..IssueRequest::like(&facts, A_DAY).ok()?
        };
        // Nobody needs its key: whoever shows it vouches for the holder.
        let key = KeyRequest::make().ok()?;
        let issuer = issuer.as_ref()?;
        let made = issuer.certify(key.request(), &wanted, SystemTime::now());
        CertificateDer::from_pem_slice(made.ok()?.as_bytes()).ok()
    }

    /// For accepting visitors: TLS 1.3, HTTP/1.1, and a certificate is asked for and not required.
    pub(crate) fn visitor_config(&self) -> Result<Arc<ServerConfig>, CredentialsError> {
        let mut config = self.listening(ClientRules::for_visitors(self.shared()))?;
        config.alpn_protocols = vec![HTTP_1.to_vec()];
        Ok(Arc::new(config))
    }

    /// For accepting connections: TLS 1.3, HTTP/2, and a certificate of somebody in our fleet is required.
    ///
    /// # Errors
    /// When rustls refuses the certificate or key.
    pub fn server_config(&self) -> Result<Arc<ServerConfig>, CredentialsError> {
        let mut config = self.listening(ClientRules::new(self.shared()))?;
        config.alpn_protocols = vec![HTTP_2.to_vec()];
        Ok(Arc::new(config))
    }

    fn listening(&self, rules: ClientRules) -> Result<ServerConfig, CredentialsError> {
        let mut config = ServerConfig::builder_with_provider(provider())
            .with_protocol_versions(&[&rustls::version::TLS13])
            .map_err(|error| self.tls_error(&error))?
            .with_client_cert_verifier(Arc::new(rules))
            .with_cert_resolver(Arc::new(OwnCertificate(self.shared())));
        // A resumed session would not be asked for its certificate again, and so outlive its revocation.
        config.session_storage = Arc::new(rustls::server::NoServerSessionStorage {});
        config.send_tls13_tickets = 0;
        Ok(config)
    }

    /// For connecting to a node of our fleet: TLS 1.3, HTTP/2, and whoever answers must be whom we expect.
    ///
    /// # Errors
    /// When rustls refuses the certificate or key.
    pub fn client_config(&self, expected: Expected) -> Result<Arc<ClientConfig>, CredentialsError> {
        let rules = ServerRules::new(self.shared(), expected);
        let mut config = ClientConfig::builder_with_provider(provider())
            .with_protocol_versions(&[&rustls::version::TLS13])
            .map_err(|error| self.tls_error(&error))?
            .dangerous()
            .with_custom_certificate_verifier(Arc::new(rules))
            .with_client_cert_resolver(Arc::new(OwnCertificate(self.shared())));
        config.alpn_protocols = vec![HTTP_2.to_vec()];
        // Each connection proves itself anew, so that a certificate that was replaced takes effect at once.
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

/// Makes aws-lc-rs the process's TLS provider, for libraries that take it from there. hafleet's own connections
/// name it explicitly. Does nothing when there is one already.
pub fn install_default_provider() {
    // An error means that another call was faster, with the same provider.
    let _ = aws_lc_rs::default_provider().install_default();
}

pub(crate) fn provider() -> Arc<CryptoProvider> {
    Arc::new(aws_lc_rs::default_provider())
}
