//! A client for one ACME CA. The modules `order`, `validation` and `renewal_info` add further methods.

use std::collections::BTreeSet;
use std::sync::Arc;

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use hafleet_identity::ExternalTrust;
use hafleet_model::secrets::AcmeAccount;
use hafleet_model::spec::{AcmeDirectory, Challenge, Spec};
use http::Uri;
use rustls_pki_types::CertificateDer;
use rustls_pki_types::pem::PemObject as _;
use serde::Deserialize;
use serde_json::{Map, Value, json};

use crate::caa::{self, CaaContext};
use crate::error::{AcmeError, AcmeErrorKind, sanitize};
use crate::order::OrderGate;
use crate::registration::{register, roll_over_key};
use crate::session::Session;
use crate::transport::Transport;
use crate::validation::challenge_type;

/// The revocation reason `keyCompromise` (RFC 5280, section 5.3.1).
const KEY_COMPROMISE: u8 = 1;

/// The settings from the spec that are needed to connect to a CA.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct CaSettings {
    /// The URL of the CA's ACME directory.
    pub directory: String,
    /// The PEM root certificates for the TLS connection to the CA, or `None` for the system trust store.
    pub trust_roots: Option<Arc<str>>,
    /// The contact URLs of the account.
    pub contacts: Vec<String>,
}

impl CaSettings {
    /// Returns the settings for the CA `issuer`, in its production (not staging) environment.
    ///
    /// All certificates in `spec` that use this CA share one account. The account therefore combines the contacts that
    /// those certificates specify for this CA.
    pub fn new(spec: &Spec, issuer: &AcmeDirectory) -> Self {
        let entries = spec.certificates.iter().flat_map(|entry| &entry.issuers);
        let same_ca = entries.filter(|entry| entry.directory() == issuer.directory());
        let contacts: BTreeSet<_> = same_ca.filter_map(AcmeDirectory::contact).collect();
        let read_file = |name| spec.files.get(name).and_then(|file| file.text().cloned());
        Self {
            directory: issuer.directory().to_owned(),
            trust_roots: issuer.ca().map(|name| read_file(name).unwrap_or_default()),
            contacts: contacts.into_iter().map(str::to_owned).collect(),
        }
    }
}

/// The URLs of a CA's resources (RFC 8555, section 7.1.1).
#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Directory {
    pub(crate) new_nonce: String,
    pub(crate) new_account: String,
    pub(crate) new_order: String,
    revoke_cert: Option<String>,
    pub(crate) key_change: Option<String>,
    pub(crate) renewal_info: Option<String>,
    meta: Option<DirectoryMeta>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct DirectoryMeta {
    terms_of_service: Option<String>,
    /// The domain names that identify the CA in CAA records.
    caa_identities: Option<Vec<String>>,
    /// The certificate profiles that an order can select, by name.
    profiles: Option<Map<String, Value>>,
}

/// The fleet's account at a CA, for display.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Registration {
    /// The account URL, as used in a CAA record's `accounturi` parameter.
    pub account_url: String,
    /// The URL of the terms of service that the fleet has accepted.
    pub terms_of_service: Option<String>,
}

/// A client for an ACME CA at which the fleet has an account. Cheap to clone.
#[derive(Clone)]
pub struct CaClient {
    pub(crate) session: Session,
    pub(crate) directory: Arc<Directory>,
    /// The thumbprint of the account key, which is part of every challenge response.
    pub(crate) thumbprint: String,
    /// Serializes new orders, and stores account-wide errors such as a rate limit.
    pub(crate) order_gate: OrderGate,
}

impl CaClient {
    /// Completes any pending rollover of the account key, then finds or registers `account` at the CA.
    /// Registration accepts the CA's terms of service.
    ///
    /// # Errors
    /// Fails if the CA is unreachable or rejects the account.
    pub async fn connect(settings: &CaSettings, account: &AcmeAccount) -> Result<Self, AcmeError> {
        let url = &settings.directory;
        url.parse::<Uri>()
            .map_err(|error| AcmeError::local(format!("{url:?} is not a valid URL: {error}")))?;
        let trust = match &settings.trust_roots {
            Some(pem) => ExternalTrust::from_pem(pem, "the file in `ca`"),
            None => ExternalTrust::load(None),
        };
        let transport = Transport::new(&trust.map_err(AcmeError::local)?);
        let directory: Directory = transport.get(url).await?.json().map_err(|_| {
            let message = format!("{url} is not an ACME directory");
            AcmeError::new(AcmeErrorKind::Unreachable, message)
        })?;

        let mut session = Session::new(transport, &directory.new_nonce, &account.key)?;
        let stored_registration = account.registrations.get(url).cloned().unwrap_or_default();
        if let (Some(account_url), Some(former_key)) = (
            &stored_registration.account,
            &stored_registration.former_key,
        ) {
            roll_over_key(&session, &directory, account_url, former_key).await?;
        }
        register(
            &mut session,
            &directory,
            &settings.contacts,
            stored_registration.binding.as_ref(),
        )
        .await?;
        Ok(Self {
            session,
            directory: Arc::new(directory),
            thumbprint: account.thumbprint.clone(),
            order_gate: OrderGate::default(),
        })
    }

    pub fn registration(&self) -> Registration {
        let meta = self.directory.meta.as_ref();
        let terms = meta.and_then(|meta| meta.terms_of_service.as_deref());
        Registration {
            account_url: sanitize(self.session.account_url.as_deref().unwrap_or_default()),
            terms_of_service: terms.map(sanitize),
        }
    }

    /// Returns whether the CA's directory lists the certificate profile `name`.
    pub fn offers_profile(&self, name: &str) -> bool {
        let meta = self.directory.meta.as_ref();
        let profiles = meta.and_then(|meta| meta.profiles.as_ref());
        profiles.is_some_and(|profiles| profiles.contains_key(name))
    }

    /// Checks that CAA records, as resolved from this node, permit this CA to issue for `names` using `challenge`.
    ///
    /// # Errors
    /// Fails if CAA records forbid issuance. The error describes those records.
    pub async fn check_caa(
        &self,
        names: &BTreeSet<String>,
        challenge: Challenge,
    ) -> Result<(), AcmeError> {
        let meta = self.directory.meta.as_ref();
        let identities = meta.and_then(|meta| meta.caa_identities.as_deref());
        let context = CaaContext {
            identities: identities.unwrap_or_default(),
            account: self.session.account_url.as_deref().unwrap_or_default(),
            method: challenge_type(challenge),
        };
        match caa::forbidden_names(names, &context).await.as_slice() {
            [] => Ok(()),
            failures => Err(AcmeError::for_names(
                AcmeErrorKind::ForbiddenByCaa,
                failures,
            )),
        }
    }

    /// Revokes the certificate in `pem` for key compromise. Succeeds if it is already revoked.
    ///
    /// # Errors
    /// Fails if the CA is unreachable or rejects the request.
    pub async fn revoke(&self, pem: &str) -> Result<(), AcmeError> {
        let url = self.directory.revoke_cert.as_deref().ok_or_else(|| {
            AcmeError::new(
                AcmeErrorKind::Rejected,
                "the CA does not support revocation",
            )
        })?;
        let certificate = URL_SAFE_NO_PAD.encode(leaf_der(pem)?);
        let payload = json!({"certificate": certificate, "reason": KEY_COMPROMISE});
        match self.session.post(url, &payload).await {
            Err(error) if error.problem_type != "alreadyRevoked" => Err(error),
            _ => Ok(()),
        }
    }
}

/// Decodes the first certificate in `pem`.
pub(crate) fn leaf_der(pem: &str) -> Result<CertificateDer<'static>, AcmeError> {
    CertificateDer::from_pem_slice(pem.as_bytes()).map_err(AcmeError::local)
}
