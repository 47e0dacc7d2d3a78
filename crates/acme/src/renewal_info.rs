//! ACME Renewal Information (ARI, RFC 9773), with which a CA suggests when to renew a certificate.

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use jiff::{SignedDuration, Timestamp};
use serde::Deserialize;
use x509_parser::certificate::X509Certificate;
use x509_parser::extensions::ParsedExtension;
use x509_parser::prelude::FromDer as _;

use crate::ca_client::{CaClient, leaf_der};
use crate::error::{AcmeError, AcmeErrorKind, sanitize};

/// The poll interval if the CA sends no `Retry-After`. A `Retry-After` is clamped to the limits below (section 4.3).
pub(crate) const DEFAULT_POLL_INTERVAL: SignedDuration = SignedDuration::from_hours(6);
const MIN_POLL_INTERVAL: SignedDuration = SignedDuration::from_mins(1);
const MAX_POLL_INTERVAL: SignedDuration = SignedDuration::from_hours(24);

/// The period in which the CA suggests renewing a certificate.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Deserialize)]
pub struct RenewalWindow {
    pub start: Timestamp,
    pub end: Timestamp,
}

/// A CA's advice about one certificate.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RenewalInfo {
    pub window: RenewalWindow,
    /// A page that explains the window, for example by announcing a revocation.
    pub explanation_url: Option<String>,
    pub next_poll: Timestamp,
}

#[derive(Deserialize)]
struct ResponseBody {
    #[serde(rename = "suggestedWindow")]
    window: RenewalWindow,
    #[serde(rename = "explanationURL")]
    explanation_url: Option<String>,
}

impl CaClient {
    /// Returns the CA's advice for the certificate in `pem`.
    ///
    /// # Errors
    /// Fails with [`AcmeErrorKind::Rejected`] if asking again soon is pointless: the CA does not support ARI, does not
    /// know the certificate, or sends an invalid window.
    pub async fn renewal_info(&self, pem: &str) -> Result<RenewalInfo, AcmeError> {
        let unavailable = |reason: &str| AcmeError::new(AcmeErrorKind::Rejected, reason);
        let (Some(base_url), Some(id)) = (&self.directory.renewal_info, certificate_id(pem)) else {
            return Err(unavailable("the CA offers no renewal information"));
        };
        let url = format!("{}/{id}", base_url.trim_end_matches('/'));
        let response = self.session.transport.get(&url).await?;
        let body = response.json::<ResponseBody>().ok();
        let body = body.filter(|body| body.window.start < body.window.end);
        let body = body.ok_or_else(|| unavailable("the CA sent an invalid renewal window"))?;
        let now = Timestamp::now();
        let interval = response.retry_after().map(|at| at.duration_since(now));
        let interval = interval.unwrap_or(DEFAULT_POLL_INTERVAL);
        Ok(RenewalInfo {
            window: body.window,
            explanation_url: body.explanation_url.as_deref().map(sanitize),
            next_poll: now + interval.clamp(MIN_POLL_INTERVAL, MAX_POLL_INTERVAL),
        })
    }
}

/// Returns the ARI ID (section 4.1) of the first certificate in `pem`. Returns `None` if that certificate has no
/// authority key identifier.
pub(crate) fn certificate_id(pem: &str) -> Option<String> {
    let der = leaf_der(pem).ok()?;
    let (_, certificate) = X509Certificate::from_der(&der).ok()?;
    let mut extensions = certificate.iter_extensions();
    let authority_key = extensions.find_map(|extension| match extension.parsed_extension() {
        ParsedExtension::AuthorityKeyIdentifier(id) => id.key_identifier.as_ref(),
        _ => None,
    })?;
    let parts = [authority_key.0, certificate.raw_serial()];
    Some(parts.map(|part| URL_SAFE_NO_PAD.encode(part)).join("."))
}
