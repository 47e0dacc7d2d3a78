//! Access to the fleet's intermediate CA, with which each node issues its own certificate.
//!
//! The CA is stored in the fleet's secrets. A new CA is *pending* until the leader has added it to the secrets.
//! Meanwhile, it is kept in files beside the node's certificate.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use hafleet_identity::intermediate_ca::{INTERMEDIATE_CA_FILE, INTERMEDIATE_CA_KEY_FILE};
use hafleet_identity::{
    CertificateDetails, Credentials, IntermediateCa, IssueRequest, SigningRequest,
};
use hafleet_kit::file;
use hafleet_model::{Secrets, with_causes};
use hafleet_state::SecretStore;
use tokio::time::{sleep, timeout};

use super::node_certificate::renewed_files;
use crate::config::Config;

const REPLICATION_TIMEOUT: Duration = Duration::from_secs(5);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Finds the current intermediate CA. Cheap to clone.
#[derive(Clone)]
pub(crate) struct IntermediateCaProvider {
    pub(crate) config: Arc<Config>,
    pub(crate) credentials: Arc<Credentials>,
    pub(crate) secrets: SecretStore,
}

impl IntermediateCaProvider {
    /// Returns the fleet's intermediate CA. Ignores a CA that is revoked or not signed by a trusted root CA.
    pub(crate) fn current(&self) -> Option<IntermediateCa> {
        let secrets = self.secrets.decrypt_newest().ok()?;
        let mut candidates = candidates(&self.config, &secrets);
        candidates.find(|ca| self.credentials.trusts_intermediate_ca(ca))
    }

    /// Waits up to [`REPLICATION_TIMEOUT`] for the CA, because a new node must first fetch the fleet's secrets.
    pub(crate) async fn wait_for_current(&self) -> Option<IntermediateCa> {
        let poll = async {
            loop {
                match self.current() {
                    Some(ca) => return ca,
                    None => sleep(POLL_INTERVAL).await,
                }
            }
        };
        timeout(REPLICATION_TIMEOUT, poll).await.ok()
    }

    pub(crate) fn is_stored(&self, ca: &IntermediateCa) -> bool {
        let secrets = self.secrets.decrypt_newest();
        secrets.is_ok_and(|secrets| secrets.intermediate_ca() == Some(&ca.to_secret()))
    }
}

/// Returns the paths of the pending CA's certificate and key.
pub(crate) fn pending_files(config: &Config) -> [PathBuf; 2] {
    [INTERMEDIATE_CA_FILE, INTERMEDIATE_CA_KEY_FILE]
        .map(|name| config.identity_directory().join(name))
}

/// Returns the CA in `secrets`, followed by the pending CA. Neither is verified against a root CA.
pub(crate) fn candidates(
    config: &Config,
    secrets: &Secrets,
) -> impl Iterator<Item = IntermediateCa> {
    let stored = secrets.intermediate_ca();
    let stored = stored.and_then(|secret| IntermediateCa::from_secret(&config.fleet, secret).ok());
    stored.into_iter().chain(load_pending(config))
}

/// Loads the pending CA, if any. The same files may instead hold a CA that belongs to this node alone. Such a CA is
/// never shared with the fleet, so it is ignored.
pub(crate) fn load_pending(config: &Config) -> Option<IntermediateCa> {
    let [certificate, key] = pending_files(config);
    let ca = IntermediateCa::load(&config.fleet, &certificate, &key);
    ca.ok().filter(IntermediateCa::is_fleet_wide)
}

/// Generates a new key for this node and issues a certificate for it with the same names as `previous`.
///
/// The new certificate inherits `held_since`, the time at which the node got its first certificate. Revocation checks
/// use `held_since` instead of the issue time, so a revoked node cannot regain access by renewing.
pub(crate) fn renew_node_certificate(
    config: &Config,
    ca: &IntermediateCa,
    previous: &CertificateDetails,
) -> Result<(), String> {
    let request = IssueRequest::renewal_of(previous, config.issuer.valid_for());
    let request = IssueRequest {
        held_since: Some(previous.held_since),
        ..request.map_err(|error| error.to_string())?
    };
    let issue = || {
        let key = SigningRequest::generate()?;
        let certificate = ca.sign_csr(key.csr(), &request, SystemTime::now())?;
        Ok(key.with_certificate(certificate))
    };
    let issued = issue().map_err(|error: hafleet_identity::CaError| with_causes(&error))?;
    let directory = config.identity_directory();
    file::create_dir_all_with_mode(&directory, 0o700)
        .map_err(|error| format!("{}: {error}", directory.display()))?;
    let replaced = issued.replace(&renewed_files(config));
    replaced.map_err(|error| with_causes(&error))
}
