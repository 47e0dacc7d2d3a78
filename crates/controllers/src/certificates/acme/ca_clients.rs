//! Caches the leader's ACME clients and the backoffs that CAs have requested.

use std::collections::HashMap;
use std::sync::Arc;

use hafleet_acme::{AcmeError, AcmeErrorKind, CaClient};
use hafleet_identity::ExternalTrust;
use hafleet_model::secrets::AcmeAccount;
use hafleet_model::spec::{AcmeDirectory, LoadedSpec};
use jiff::Timestamp;
use parking_lot::Mutex;

/// State that outlives a round of the controller. It is reset when the term or the account key changes.
#[derive(Default)]
pub(super) struct CaCache {
    /// Open clients by directory URL.
    clients: tokio::sync::Mutex<HashMap<String, CaClient>>,
    /// The last error by directory URL and certificate name. CAs apply rate limits per name.
    last_errors: Mutex<HashMap<(String, String), AcmeError>>,
}

impl CaCache {
    /// Clears the errors by which CAs paused issuance of `name`, which carry a link for unpausing. A user who requests
    /// a renewal may have lifted the pause.
    pub(super) fn clear_pause(&self, name: &str) {
        let mut last_errors = self.last_errors.lock();
        last_errors.retain(|(_, certificate), error| certificate != name || error.link.is_none());
    }
}

/// Opens ACME clients for one version of the spec and of the fleet's account.
#[derive(Clone)]
pub(super) struct CaClients {
    pub(super) account: Arc<AcmeAccount>,
    /// The spec's trusted root certificates in PEM, by file name.
    trust_roots: Arc<HashMap<String, Arc<str>>>,
    cache: Arc<CaCache>,
}

impl CaClients {
    pub(super) fn new(account: &AcmeAccount, loaded: &LoadedSpec, cache: &Arc<CaCache>) -> Self {
        let files = loaded.spec.acme_ca_files().into_iter();
        let roots = files.filter_map(|(name, file)| Some((name, Arc::clone(file.text()?))));
        Self {
            account: Arc::new(account.clone()),
            trust_roots: Arc::new(roots.collect()),
            cache: Arc::clone(cache),
        }
    }

    /// Returns the client for `directory`, connecting on first use. `config` is the CA's entry in the spec, if it still
    /// has one.
    pub(super) async fn open(
        &self,
        config: Option<&AcmeDirectory>,
        directory: &str,
    ) -> Result<CaClient, AcmeError> {
        let mut clients = self.cache.clients.lock().await;
        if let Some(client) = clients.get(directory) {
            return Ok(client.clone());
        }
        let trust = match config.and_then(AcmeDirectory::ca) {
            None => ExternalTrust::load(None),
            Some(file) => {
                let text = self.trust_roots.get(file);
                ExternalTrust::from_pem(text.map_or("", |text| text), file)
            }
        };
        let trust =
            trust.map_err(|error| AcmeError::new(AcmeErrorKind::Local, error.to_string()))?;
        let contact = config.and_then(AcmeDirectory::contact);
        let client = CaClient::connect(directory, &trust, &self.account, contact).await?;
        clients.insert(directory.to_owned(), client.clone());
        Ok(client)
    }

    /// Returns the CA's last error for the certificate `name`, if its retry time is still in the future.
    pub(super) fn active_backoff(&self, directory: &str, name: &str) -> Option<AcmeError> {
        let last_errors = self.cache.last_errors.lock();
        let error = last_errors.get(&(directory.to_owned(), name.to_owned()))?;
        (error.retry_after > Some(Timestamp::now())).then(|| error.clone())
    }

    pub(super) fn record_error(&self, directory: &str, name: &str, error: &AcmeError) {
        let key = (directory.to_owned(), name.to_owned());
        self.cache.last_errors.lock().insert(key, error.clone());
    }

    /// Drops the cached client, so that the next use registers the account again in case the CA has deleted it.
    pub(super) async fn evict(&self, directory: &str) {
        self.cache.clients.lock().await.remove(directory);
    }
}
