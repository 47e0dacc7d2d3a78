//! Access to the fleet's intermediate CA, with which each node issues its own certificate.
//!
//! The CA is stored in the fleet's secrets. A newly created CA is *pending*: it stays in files beside the node's
//! certificate until the leader has stored it.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use hafleet_identity::issuer::{ISSUER_FILE, ISSUER_KEY_FILE};
use hafleet_identity::{CertificateFacts, Credentials, IssueRequest, Issuer, KeyRequest};
use hafleet_kit::file;
use hafleet_model::{Secrets, with_causes};
use hafleet_state::SecretStore;
use tokio::time::{sleep, timeout};

use super::node_certificate::renewed_files;
use crate::config::Config;

/// The time that a node waits for the CA to be replicated to it.
const ARRIVAL: Duration = Duration::from_secs(5);
const LOOK: Duration = Duration::from_millis(100);

/// Finds the current intermediate CA. Cheap to clone.
#[derive(Clone)]
pub(crate) struct Issuers {
    pub(crate) config: Arc<Config>,
    pub(crate) credentials: Arc<Credentials>,
    pub(crate) certificates: SecretStore,
}

impl Issuers {
    /// Returns the fleet's intermediate CA, if there is one that a trusted root CA signed and has not revoked.
    pub(crate) fn newest(&self) -> Option<Issuer> {
        let secrets = self.certificates.open().ok()?;
        let mut candidates = all(&self.config, &secrets);
        candidates.find(|ca| self.credentials.vouch_for_issuer(ca))
    }

    /// Waits up to [`REPLICATION_TIMEOUT`] for the intermediate CA. A node that has just joined must first fetch the
    /// fleet's secrets.
    pub(crate) async fn arriving(&self) -> Option<Issuer> {
        let poll = async {
            loop {
                match self.newest() {
                    Some(ca) => return ca,
                    None => sleep(LOOK).await,
                }
            }
        };
        timeout(ARRIVAL, poll).await.ok()
    }

    /// Returns whether `ca` is stored in the fleet's secrets.
    pub(crate) fn is_stored(&self, ca: &Issuer) -> bool {
        let secrets = self.certificates.open();
        secrets.is_ok_and(|secrets| secrets.issuer() == Some(&ca.to_secret()))
    }
}

/// Returns the paths of the pending CA's certificate and key.
pub(crate) fn files(config: &Config) -> [PathBuf; 2] {
    [ISSUER_FILE, ISSUER_KEY_FILE].map(|name| config.identity_directory().join(name))
}

/// Returns the CA in `secrets`, followed by the pending CA. Neither is verified against a root CA.
pub(crate) fn all(config: &Config, secrets: &Secrets) -> impl Iterator<Item = Issuer> {
    let stored = secrets.issuer();
    let stored = stored.and_then(|secret| Issuer::from_secret(&config.fleet, secret).ok());
    stored.into_iter().chain(waiting(config))
}

/// Loads the pending CA, if there is one.
pub(crate) fn waiting(config: &Config) -> Option<Issuer> {
    let [certificate, key] = files(config);
    let ca = Issuer::load(&config.fleet, &certificate, &key);
    ca.ok().filter(Issuer::is_fleets)
}

/// Generates a new key for this node and issues a certificate for it with the same names as `previous`.
///
/// The certificate inherits `held_since` from `previous`, so a revoked node stays revoked.
///
/// # Errors
/// Returns a message if the certificate cannot be issued or written.
pub(crate) fn certify_own(
    config: &Config,
    ca: &Issuer,
    previous: &CertificateFacts,
) -> Result<(), String> {
    let request = IssueRequest::like(previous, config.issuer.valid_for());
    let request = IssueRequest {
        held_since: Some(previous.held_since),
        ..request.map_err(|error| error.to_string())?
    };
    let issue = || {
        let key = KeyRequest::make()?;
        let certificate = ca.certify(key.request(), &request, SystemTime::now())?;
        Ok(key.certified(certificate))
    };
    let issued =
        issue().map_err(|error: hafleet_identity::AuthorityError| with_causes(&error))?;
    let directory = config.identity_directory();
    file::make_directory_with(&directory, 0o700)
        .map_err(|error| format!("{}: {error}", directory.display()))?;
    let replaced = issued.replace(&renewed_files(config));
    replaced.map_err(|error| with_causes(&error))
}
