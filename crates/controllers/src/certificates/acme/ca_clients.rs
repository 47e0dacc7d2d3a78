//! The issuers that this node talks to while it leads.

use std::collections::HashMap;
use std::sync::Arc;

use hafleet_acme::{AcmeError, Issuer, Kind};
use hafleet_identity::WebTrust;
use hafleet_model::secrets::AcmeAccount;
use hafleet_model::spec::{AcmeDirectory, LoadedSpec};
use jiff::Timestamp;
use parking_lot::Mutex;

/// What is known of issuers.
#[derive(Default)]
pub(super) struct Known {
    /// Those that were opened, by their directories.
    open: tokio::sync::Mutex<HashMap<String, Issuer>>,
    /// What those said that want to be left alone, by directory and certificate: limits are for names.
    resting: Mutex<HashMap<(String, String), AcmeError>>,
}

impl Known {
    /// A person wants the certificate `name`, and may have had issuers go on that had paused its names.
    pub(super) fn forget_pause(&self, name: &str) {
        let mut resting = self.resting.lock();
        resting.retain(|(_, about), said| about != name || said.link.is_none());
    }
}

/// The way to issuers, for as long as neither the spec nor the fleet's account changes.
#[derive(Clone)]
pub(super) struct Issuers {
    pub(super) account: Arc<AcmeAccount>,
    /// The authorities that come with the spec, by the names of their files.
    authorities: Arc<HashMap<String, Arc<str>>>,
    known: Arc<Known>,
}

impl Issuers {
    pub(super) fn new(account: &AcmeAccount, loaded: &LoadedSpec, known: &Arc<Known>) -> Self {
        let files = loaded.spec.files_of_issuers().into_iter();
        let texts = files.filter_map(|(name, file)| Some((name, Arc::clone(file.text()?))));
        Self {
            account: Arc::new(account.clone()),
            authorities: Arc::new(texts.collect()),
            known: Arc::clone(known),
        }
    }

    /// The issuer with this `directory`, which is talked to once. `named` is what the spec says of it, if it still does.
    pub(super) async fn open(
        &self,
        named: Option<&AcmeDirectory>,
        directory: &str,
    ) -> Result<Issuer, AcmeError> {
        let mut open = self.known.open.lock().await;
        if let Some(issuer) = open.get(directory) {
            return Ok(issuer.clone());
        }
        let trust = match named.and_then(AcmeDirectory::ca) {
            None => WebTrust::load(None),
            Some(file) => {
                let text = self.authorities.get(file);
                WebTrust::of(text.map_or("", |text| text), file)
            }
        };
        let trust = trust.map_err(|error| AcmeError::new(Kind::Own, error.to_string()))?;
        let contact = named.and_then(AcmeDirectory::contact);
        let issuer = Issuer::open(directory, &trust, &self.account, contact).await?;
        open.insert(directory.to_owned(), issuer.clone());
        Ok(issuer)
    }

    /// What the issuer with this `directory` said last of the certificate `name`, if it wants to be left alone with that.
    pub(super) fn rest(&self, directory: &str, name: &str) -> Option<AcmeError> {
        let resting = self.known.resting.lock();
        let said = resting.get(&(directory.to_owned(), name.to_owned()))?;
        (said.retry_after > Some(Timestamp::now())).then(|| said.clone())
    }

    /// Takes down what it said.
    pub(super) fn said(&self, directory: &str, name: &str, error: &AcmeError) {
        let about = (directory.to_owned(), name.to_owned());
        self.known.resting.lock().insert(about, error.clone());
    }

    /// Has it opened anew the next time: it may have forgotten the account.
    pub(super) async fn forget(&self, directory: &str) {
        self.known.open.lock().await.remove(directory);
    }
}
