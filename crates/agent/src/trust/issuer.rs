//! The fleet's issuer, as this node has it: with its key each node certifies itself.
//!
//! It is among the fleet's secrets. One that was just made lies beside the node's certificate until the leader has stored it.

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

/// How long a node waits for what the others have.
const ARRIVAL: Duration = Duration::from_secs(5);
/// Between two looks at whether it is there.
const LOOK: Duration = Duration::from_millis(100);

/// What finds the issuer that counts now. Cheap to clone.
#[derive(Clone)]
pub(crate) struct Issuers {
    pub(crate) config: Arc<Config>,
    pub(crate) credentials: Arc<Credentials>,
    pub(crate) certificates: SecretStore,
}

impl Issuers {
    /// The fleet's issuer, if it has one that an authority of ours stands behind.
    pub(crate) fn newest(&self) -> Option<Issuer> {
        let secrets = self.certificates.open().ok()?;
        let mut issuers = all(&self.config, &secrets);
        issuers.find(|issuer| self.credentials.vouch_for_issuer(issuer))
    }

    /// The same, as soon as there is one: a node that has just joined gets the fleet's secrets from the others.
    pub(crate) async fn arriving(&self) -> Option<Issuer> {
        let found = async {
            loop {
                match self.newest() {
                    Some(issuer) => return issuer,
                    None => sleep(LOOK).await,
                }
            }
        };
        timeout(ARRIVAL, found).await.ok()
    }

    /// Whether `issuer` is among the fleet's secrets.
    pub(crate) fn is_stored(&self, issuer: &Issuer) -> bool {
        let secrets = self.certificates.open();
        secrets.is_ok_and(|secrets| secrets.issuer() == Some(&issuer.to_secret()))
    }
}

/// Where an issuer waits to be stored: its certificate and its key.
pub(crate) fn files(config: &Config) -> [PathBuf; 2] {
    [ISSUER_FILE, ISSUER_KEY_FILE].map(|name| config.identity_directory().join(name))
}

/// The issuer among `secrets`, and the one that waits to be stored. Whether an authority stands behind them, they do not say.
pub(crate) fn all(config: &Config, secrets: &Secrets) -> impl Iterator<Item = Issuer> {
    let stored = secrets.issuer();
    let stored = stored.and_then(|issuer| Issuer::from_secret(&config.fleet, issuer).ok());
    stored.into_iter().chain(waiting(config))
}

/// The issuer that waits to be stored.
pub(crate) fn waiting(config: &Config) -> Option<Issuer> {
    let [certificate, key] = files(config);
    let issuer = Issuer::load(&config.fleet, &certificate, &key);
    issuer.ok().filter(Issuer::is_fleets)
}

/// Makes a new key for this node and has `issuer` certify it, with the names that stand in `before`. Whoever is revoked stays so:
/// the certificate goes back as far as that one.
///
/// # Errors
/// In words, when there is none then.
pub(crate) fn certify_own(
    config: &Config,
    issuer: &Issuer,
    before: &CertificateFacts,
) -> Result<(), String> {
    let wanted = IssueRequest::like(before, config.issuer.valid_for());
    let wanted = IssueRequest {
        held_since: Some(before.held_since),
        ..wanted.map_err(|error| error.to_string())?
    };
    let certified = || {
        let key = KeyRequest::make()?;
        let certificate = issuer.certify(key.request(), &wanted, SystemTime::now())?;
        Ok(key.certified(certificate))
    };
    let certified =
        certified().map_err(|error: hafleet_identity::AuthorityError| with_causes(&error))?;
    let directory = config.identity_directory();
    file::make_directory_with(&directory, 0o700)
        .map_err(|error| format!("{}: {error}", directory.display()))?;
    let replaced = certified.replace(&renewed_files(config));
    replaced.map_err(|error| with_causes(&error))
}
