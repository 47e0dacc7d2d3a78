//! A client for one ACME CA: account setup, revocation and renewal information.

use std::sync::Arc;

use hafleet_identity::ExternalTrust;
use hafleet_model::secrets::AcmeAccount;
use hafleet_model::spec::Challenge;
use http::Uri;
use instant_acme::{
    Account, CertificateIdentifier, Error, Key, RevocationReason, RevocationRequest,
};
use jiff::{SignedDuration, Timestamp};
use rustls_pki_types::CertificateDer;
use rustls_pki_types::pem::PemObject as _;
use serde::Deserialize;

use crate::account::decode_key;
use crate::account_requests::{change_key, register_with_binding};
use crate::caa::{self, CaaContext};
use crate::error::{AcmeError, AcmeErrorKind};
use crate::jws::{NonceRetryClient, Signer};
use crate::transport::{Transport, parse_retry_after};

/// How often the renewal window is polled if the CA sends no `Retry-After` (RFC 9773, section 4.3).
const DEFAULT_POLL_INTERVAL: SignedDuration = SignedDuration::from_hours(6);
/// The bounds on the poll interval that a CA can request (RFC 9773, section 4.3).
const MIN_POLL_INTERVAL: SignedDuration = SignedDuration::from_mins(1);
const MAX_POLL_INTERVAL: SignedDuration = SignedDuration::from_hours(24);

/// A client for an ACME CA at which the fleet has an account. Cheap to clone.
#[derive(Clone)]
pub struct CaClient {
    pub(crate) transport: Transport,
    pub(crate) account: Account,
    renewal_info_url: Option<String>,
    /// The domain names that identify the CA in CAA records.
    caa_identities: Vec<String>,
}

/// The fields of the ACME directory that this crate needs in addition to those that `instant_acme` reads.
#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Directory {
    pub(crate) new_nonce: String,
    pub(crate) new_account: String,
    pub(crate) key_change: Option<String>,
    renewal_info: Option<String>,
    #[serde(default)]
    meta: DirectoryMeta,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase")]
struct DirectoryMeta {
    #[serde(default)]
    caa_identities: Vec<String>,
}

/// An ACME Renewal Information (ARI) response.
#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct RenewalInfo {
    suggested_window: RenewalWindow,
}

/// The period in which the CA suggests renewing a certificate.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Deserialize)]
pub struct RenewalWindow {
    pub start: Timestamp,
    pub end: Timestamp,
}

impl CaClient {
    /// Looks up or registers `account` at the CA, and sets its `contact`. Registering accepts the CA's terms of
    /// service.
    ///
    /// # Errors
    /// Fails if the CA is unreachable or rejects the account.
    pub async fn connect(
        directory_url: &str,
        trust: &ExternalTrust,
        account: &AcmeAccount,
        contact: Option<&str>,
    ) -> Result<Self, AcmeError> {
        let uri: Uri = directory_url.parse().map_err(|error| {
            AcmeError::new(
                AcmeErrorKind::Local,
                format!("{directory_url:?} is not a valid URL: {error}"),
            )
        })?;
        let transport = Transport::new(&uri, trust);
        let (_, listing) = transport.get(directory_url).await?;
        let listing: Directory = serde_json::from_slice(&listing).map_err(|_| {
            AcmeError::new(
                AcmeErrorKind::Unreachable,
                format!("{directory_url} is not an ACME directory"),
            )
        })?;
        // A registration that still has a former key needs a key rollover first.
        let registration = account.registrations.get(directory_url);
        let rollover = registration.and_then(|registration| {
            registration
                .account
                .as_deref()
                .zip(registration.former_key.as_ref())
        });
        if let Some(rollover) = rollover {
            match change_key(&transport, &listing, account, rollover).await {
                Ok(()) => {}
                // Retry later: registering the new key now would abandon the existing account.
                Err(error)
                    if error.kind == AcmeErrorKind::Unreachable || error.retry_after.is_some() =>
                {
                    return Err(error);
                }
                // Either a previous leader completed the rollover before it crashed, or the CA no longer has the
                // account, in which case a new one is registered below.
                Err(error) => {
                    tracing::info!(directory = directory_url, %error, "skipping the account key rollover");
                }
            }
        }
        let der = decode_key(&account.key)?;
        let builder = Account::builder_with_http(Box::new(NonceRetryClient {
            transport: transport.clone(),
            signer: Arc::new(Signer::new(&account.key)?),
        }));
        let result = match registration.and_then(|registration| registration.binding.as_ref()) {
            Some(binding) => {
                let account_url =
                    register_with_binding(&transport, &listing, account, binding).await?;
                builder
                    .from_parts(account_url, der, directory_url.to_owned())
                    .await
            }
            None => {
                let key = Key::from_pkcs8_der(der.clone_key())?;
                let created = builder.create_from_key((key, der.into()), directory_url.to_owned());
                created.await.map(|(account, _)| account)
            }
        };
        let account = result.map_err(|error| transport.convert_error(error))?;
        if let Some(contact) = contact {
            let updated = account.update_contacts(&[contact]).await;
            updated.map_err(|error| transport.convert_error(error))?;
        }
        Ok(Self {
            transport,
            account,
            renewal_info_url: listing.renewal_info,
            caa_identities: listing.meta.caa_identities,
        })
    }

    /// Checks that CAA records, as resolved from this node, permit this CA to issue for `names` using `challenge`.
    ///
    /// # Errors
    /// Fails with a description of the records that forbid it.
    pub async fn check_caa(&self, names: &[String], challenge: Challenge) -> Result<(), AcmeError> {
        let context = CaaContext {
            identities: &self.caa_identities,
            account: self.account_url(),
            method: match challenge {
                Challenge::Http => "http-01",
                Challenge::Dns => "dns-01",
            },
        };
        let allowed = caa::check(names, &context).await;
        allowed.map_err(|message| AcmeError::new(AcmeErrorKind::ForbiddenByCaa, message))
    }

    /// Revokes the certificate in `pem` for key compromise. Succeeds if it is already revoked.
    ///
    /// # Errors
    /// Fails if the CA is unreachable or rejects the request.
    pub async fn revoke(&self, pem: &str) -> Result<(), AcmeError> {
        let request = RevocationRequest {
            certificate: &leaf_der(pem)?,
            reason: Some(RevocationReason::KeyCompromise),
        };
        match self.account.revoke(&request).await {
            Err(Error::Api(problem)) if is_already_revoked(problem.r#type.as_deref()) => Ok(()),
            result => result.map_err(|error| self.transport.convert_error(error)),
        }
    }

    /// Returns the URL of the fleet's account, as used in a CAA record's `accounturi` parameter.
    pub fn account_url(&self) -> &str {
        self.account.id()
    }

    /// Returns the CA's renewal window for the certificate in `pem`, and the time of the next poll. Returns `None` if
    /// the CA does not support ARI (RFC 9773).
    ///
    /// # Errors
    /// Fails if the CA is unreachable or did not issue the certificate.
    pub async fn renewal_window(
        &self,
        pem: &str,
    ) -> Result<Option<(RenewalWindow, Timestamp)>, AcmeError> {
        let Some(base_url) = &self.renewal_info_url else {
            return Ok(None);
        };
        let (headers, body) = self
            .transport
            .get(&format!("{base_url}/{}", certificate_id(pem)?))
            .await?;
        let info: RenewalInfo = serde_json::from_slice(&body).map_err(|error| {
            let message = format!("invalid renewal information from the CA: {error}");
            AcmeError::new(AcmeErrorKind::Unreachable, message)
        })?;
        let now = Timestamp::now();
        let interval = parse_retry_after(&headers, now)
            .map_or(DEFAULT_POLL_INTERVAL, |at| at.duration_since(now));
        let next_poll = now + interval.clamp(MIN_POLL_INTERVAL, MAX_POLL_INTERVAL);
        Ok(Some((info.suggested_window, next_poll)))
    }
}

fn is_already_revoked(problem_type: Option<&str>) -> bool {
    problem_type.is_some_and(|problem_type| problem_type.ends_with(":alreadyRevoked"))
}

pub(crate) fn certificate_id(pem: &str) -> Result<CertificateIdentifier<'static>, AcmeError> {
    let id = CertificateIdentifier::try_from(&leaf_der(pem)?);
    let id = id.map_err(|message| AcmeError::new(AcmeErrorKind::Local, message))?;
    Ok(id.into_owned())
}

/// Decodes the first certificate in `pem`.
fn leaf_der(pem: &str) -> Result<CertificateDer<'static>, AcmeError> {
    let der = CertificateDer::from_pem_slice(pem.as_bytes());
    der.map_err(|error| AcmeError::new(AcmeErrorKind::Local, error.to_string()))
}

impl Transport {
    /// Converts `error`, and attaches the `Retry-After` time of the last error response.
    pub(crate) fn convert_error(&self, error: instant_acme::Error) -> AcmeError {
        let error = AcmeError::from(error);
        AcmeError {
            retry_after: self.take_retry_after().max(error.retry_after),
            ..error
        }
    }
}
