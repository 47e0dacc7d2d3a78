//! An issuer, and the fleet's account at it.

use std::sync::Arc;

use hafleet_identity::WebTrust;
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

use crate::account::key_of;
use crate::binding::{change_key, register};
use crate::caa::{self, Asker};
use crate::error::{AcmeError, Kind};
use crate::signed::{Persistent, Signer};
use crate::web::{Web, retry_after};

/// How often a renewal window is asked for, where the issuer does not say (RFC 9773, section 4.3).
const USUAL: SignedDuration = SignedDuration::from_hours(6);
/// No issuer is asked more often, whatever it says, nor more seldom (as there).
const OFTEN: SignedDuration = SignedDuration::from_mins(1);
const SELDOM: SignedDuration = SignedDuration::from_hours(24);

/// An issuer that knows the fleet. Cheap to clone.
#[derive(Clone)]
pub struct Issuer {
    pub(crate) web: Web,
    pub(crate) account: Account,
    renewal_info: Option<String>,
    /// What CAA records call it.
    identities: Vec<String>,
}

/// What of a directory is needed besides what the client takes from it.
#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Directory {
    pub(crate) new_nonce: String,
    pub(crate) new_account: String,
    pub(crate) key_change: Option<String>,
    renewal_info: Option<String>,
    #[serde(default)]
    meta: Meta,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase")]
struct Meta {
    #[serde(default)]
    caa_identities: Vec<String>,
}

/// The answer to the question when to renew.
#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct RenewalInfo {
    suggested_window: Window,
}

/// When an issuer wants a certificate to be renewed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Deserialize)]
pub struct Window {
    /// From then on.
    pub start: Timestamp,
    /// Until then.
    pub end: Timestamp,
}

impl Issuer {
    /// Takes the account that `account` has at the issuer with this `directory`, or makes it, with whom the issuer may write to.
    /// Whoever calls this agrees to the issuer's terms.
    ///
    /// # Errors
    /// When the issuer does not answer, or does not want the fleet.
    pub async fn open(
        directory: &str,
        trust: &WebTrust,
        account: &AcmeAccount,
        contact: Option<&str>,
    ) -> Result<Self, AcmeError> {
        let uri: Uri = directory.parse().map_err(|error| {
            AcmeError::new(Kind::Own, format!("{directory:?} is not a valid URL: {error}"))
        })?;
        let web = Web::new(&uri, trust);
        let (_, listed) = web.get(directory).await?;
        let listed: Directory = serde_json::from_slice(&listed).map_err(|_| {
            AcmeError::new(
                Kind::Unreachable,
                format!("{directory} is not an ACME directory"),
            )
        })?;
        let known = account.issuers.get(directory);
        let former =
            known.and_then(|known| known.account.as_deref().zip(known.former_key.as_ref()));
        if let Some(former) = former {
            match change_key(&web, &listed, account, former).await {
                Ok(()) => {}
                Err(error) if error.kind == Kind::Unreachable || error.retry_after.is_some() => {
                    return Err(error);
                }
                // A leader that died has told it already, or the issuer has forgotten the account: then it gets a new one.
                Err(error) => tracing::info!(directory, %error, "skipping the account key rollover"),
            }
        }
        let der = key_of(&account.key)?;
        let builder = Account::builder_with_http(Box::new(Persistent {
            web: web.clone(),
            signer: Arc::new(Signer::of(&account.key)?),
        }));
        let opened = match known.and_then(|known| known.binding.as_ref()) {
            Some(binding) => {
                let id = register(&web, &listed, account, binding).await?;
                builder.from_parts(id, der, directory.to_owned()).await
            }
            None => {
                let key = Key::from_pkcs8_der(der.clone_key())?;
                let created = builder.create_from_key((key, der.into()), directory.to_owned());
                created.await.map(|(account, _)| account)
            }
        };
        let account = opened.map_err(|error| web.explained(error))?;
        if let Some(contact) = contact {
            let told = account.update_contacts(&[contact]).await;
            told.map_err(|error| web.explained(error))?;
        }
        Ok(Self {
            web,
            account,
            renewal_info: listed.renewal_info,
            identities: listed.meta.caa_identities,
        })
    }

    /// Whether DNS lets this issuer certify `names`, which are proven by `challenge`, as far as that can be seen from here.
    ///
    /// # Errors
    /// Which record does not.
    pub async fn may_certify(
        &self,
        names: &[String],
        challenge: Challenge,
    ) -> Result<(), AcmeError> {
        let asker = Asker {
            identities: &self.identities,
            account: self.account(),
            method: match challenge {
                Challenge::Http => "http-01",
                Challenge::Dns => "dns-01",
            },
        };
        let allowed = caa::look(names, &asker).await;
        allowed.map_err(|words| AcmeError::new(Kind::Forbidden, words))
    }

    /// Revokes the certificate in `pem`, since others may have its key. One that is revoked already is no error.
    ///
    /// # Errors
    /// When the issuer does not answer, or refuses.
    pub async fn revoke(&self, pem: &str) -> Result<(), AcmeError> {
        let request = RevocationRequest {
            certificate: &der_of(pem)?,
            reason: Some(RevocationReason::KeyCompromise),
        };
        match self.account.revoke(&request).await {
            Err(Error::Api(problem)) if is_revoked(problem.r#type.as_deref()) => Ok(()),
            revoked => revoked.map_err(|error| self.web.explained(error)),
        }
    }

    /// The address of the fleet's account, as a CAA record with `accounturi` names it.
    pub fn account(&self) -> &str {
        self.account.id()
    }

    /// When the issuer wants the certificate in `pem` to be renewed, and when it wants to be asked again; none of an issuer that does
    /// not say (RFC 9773).
    ///
    /// # Errors
    /// When it does not answer, or the certificate is none of its own.
    pub async fn window(&self, pem: &str) -> Result<Option<(Window, Timestamp)>, AcmeError> {
        let Some(address) = &self.renewal_info else {
            return Ok(None);
        };
        let (headers, answer) = self
            .web
            .get(&format!("{address}/{}", mark_of(pem)?))
            .await?;
        let answer: RenewalInfo = serde_json::from_slice(&answer).map_err(|error| {
            let words = format!("invalid renewal information from the CA: {error}");
            AcmeError::new(Kind::Unreachable, words)
        })?;
        let now = Timestamp::now();
        let pause = retry_after(&headers, now).map_or(USUAL, |at| at.duration_since(now));
        let next = now + pause.clamp(OFTEN, SELDOM);
        Ok(Some((answer.suggested_window, next)))
    }
}

/// Whether an issuer says by this kind of problem that the certificate is revoked already.
fn is_revoked(kind: Option<&str>) -> bool {
    kind.is_some_and(|kind| kind.ends_with(":alreadyRevoked"))
}

/// What issuers call the certificate in `pem`.
pub(crate) fn mark_of(pem: &str) -> Result<CertificateIdentifier<'static>, AcmeError> {
    let mark = CertificateIdentifier::try_from(&der_of(pem)?);
    let mark = mark.map_err(|words| AcmeError::new(Kind::Own, words))?;
    Ok(mark.into_owned())
}

/// The first certificate in `pem`.
fn der_of(pem: &str) -> Result<CertificateDer<'static>, AcmeError> {
    let der = CertificateDer::from_pem_slice(pem.as_bytes());
    der.map_err(|error| AcmeError::new(Kind::Own, error.to_string()))
}

impl Web {
    /// `error`, with when the issuer wants to be asked again.
    pub(crate) fn explained(&self, error: instant_acme::Error) -> AcmeError {
        let error = AcmeError::from(error);
        AcmeError {
            retry_after: self.take_retry_after().max(error.retry_after),
            ..error
        }
    }
}
