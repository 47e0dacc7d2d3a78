//! Completes the challenges of an order (RFC 8555, sections 7.5 and 8).
//!
//! An order has one *authorization* per name, which becomes valid when the CA has verified one of its challenges.

use aws_lc_rs::digest::{SHA256, digest};
use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use hafleet_model::spec::{Challenge, canonical_name};
use jiff::Timestamp;
use serde::Deserialize;
use serde_json::json;

use crate::ca_client::CaClient;
use crate::error::{AcmeError, AcmeErrorKind, NameFailure};
use crate::order::{OrderHooks, OrderState, Poller};
use crate::problem::Problem;

/// The TXT record that satisfies a DNS-01 challenge.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ChallengeRecord {
    /// The domain being validated, without `*.`.
    pub domain: String,
    /// The value to publish at `_acme-challenge.<domain>`.
    pub value: String,
}

/// A DNS name or IP address.
#[derive(Debug, Clone, Deserialize)]
pub(crate) struct Identifier {
    pub(crate) value: String,
}

#[derive(Deserialize)]
struct Authorization {
    identifier: Identifier,
    wildcard: Option<bool>,
    status: String,
    challenges: Option<Vec<OfferedChallenge>>,
    /// The URL from which the authorization was read.
    #[serde(skip)]
    url: String,
    /// The `Retry-After` time of the response that carried the authorization.
    #[serde(skip)]
    retry_after: Option<Timestamp>,
}

/// A challenge that the CA offers for a name. All fields have defaults, because a challenge of an unknown type may lack
/// some fields.
#[derive(Default, Deserialize)]
#[serde(default)]
struct OfferedChallenge {
    r#type: String,
    url: String,
    status: String,
    token: Option<String>,
    error: Option<Problem>,
}

impl Authorization {
    fn is_pending(&self) -> bool {
        self.status == "pending"
    }

    /// Returns the name as written in the spec, including the `*.` of a wildcard.
    fn name(&self) -> String {
        let prefix = if self.wildcard == Some(true) {
            "*."
        } else {
            ""
        };
        format!("{prefix}{}", self.identifier.value)
    }

    fn offered_challenge(&self, challenge: Challenge) -> Result<&OfferedChallenge, AcmeError> {
        let wanted = challenge_type(challenge);
        let mut offered = self.challenges.iter().flatten();
        offered
            .find(|offered| offered.r#type == wanted)
            .ok_or_else(|| {
                let message = format!("the CA does not offer {wanted} for {}", self.name());
                AcmeError::new(AcmeErrorKind::Rejected, message)
            })
    }

    /// Returns the first challenge error, unless the authorization is valid.
    fn problem(&self) -> Option<&Problem> {
        if self.status == "valid" {
            return None;
        }
        let mut challenges = self.challenges.iter().flatten();
        challenges.find_map(|challenge| challenge.error.as_ref())
    }
}

impl CaClient {
    /// Asks the CA to validate the authorizations at `urls`, and polls them until none is pending. Returns
    /// [`OrderState::Ready`] on success, or [`OrderState::Waiting`] if polling times out.
    ///
    /// Polling continues after a challenge has failed, so that the returned error can list all failing names.
    pub(crate) async fn validate(
        &self,
        urls: &[String],
        challenge: Challenge,
        hooks: &impl OrderHooks,
    ) -> Result<OrderState, AcmeError> {
        let mut authorizations = self.fetch_authorizations(urls).await?;
        self.start_challenges(&authorizations, challenge, hooks)
            .await?;
        let state = self.poll_while_pending(&mut authorizations).await?;
        // Check pending authorizations for errors too: some CAs leave a failed authorization pending until it expires.
        combine_problems(&authorizations).map_or(Ok(state), Err)
    }

    async fn start_challenges(
        &self,
        authorizations: &[Authorization],
        challenge: Challenge,
        hooks: &impl OrderHooks,
    ) -> Result<(), AcmeError> {
        let pending: Vec<_> = authorizations
            .iter()
            .filter(|authorization| authorization.is_pending())
            .collect();
        if challenge == Challenge::Dns && !pending.is_empty() {
            let records = pending
                .iter()
                .map(|authorization| self.challenge_record(authorization));
            hooks
                .publish_challenges(&records.collect::<Result<Vec<_>, _>>()?)
                .await?;
        }
        for authorization in pending {
            self.start_challenge(authorization, challenge).await?;
        }
        Ok(())
    }

    /// Refreshes the pending `authorizations` in place, until none is pending or the [`Poller`] times out.
    async fn poll_while_pending(
        &self,
        authorizations: &mut [Authorization],
    ) -> Result<OrderState, AcmeError> {
        let mut poller = Poller::new();
        loop {
            let mut pending: Vec<_> = authorizations
                .iter_mut()
                .filter(|authorization| authorization.is_pending())
                .collect();
            if pending.is_empty() {
                return Ok(OrderState::Ready);
            }
            let retry_after = pending
                .iter()
                .filter_map(|authorization| authorization.retry_after)
                .max();
            if !poller.wait(retry_after).await {
                return Ok(OrderState::Waiting { retry_after });
            }
            for authorization in &mut pending {
                **authorization = self.fetch_authorization(&authorization.url).await?;
            }
        }
    }

    /// Fetches the authorizations at `urls` and combines their errors. Returns `None` if there are no errors, or if the
    /// fetch fails.
    pub(crate) async fn validation_error(&self, urls: &[String]) -> Option<AcmeError> {
        combine_problems(&self.fetch_authorizations(urls).await.ok()?)
    }

    async fn fetch_authorizations(&self, urls: &[String]) -> Result<Vec<Authorization>, AcmeError> {
        let mut authorizations = Vec::new();
        for url in urls {
            authorizations.push(self.fetch_authorization(url).await?);
        }
        Ok(authorizations)
    }

    async fn fetch_authorization(&self, url: &str) -> Result<Authorization, AcmeError> {
        let response = self.session.fetch(url).await?;
        Ok(Authorization {
            url: url.to_owned(),
            retry_after: response.retry_after(),
            ..response.json()?
        })
    }

    fn challenge_record(
        &self,
        authorization: &Authorization,
    ) -> Result<ChallengeRecord, AcmeError> {
        let token = authorization
            .offered_challenge(Challenge::Dns)?
            .token
            .as_deref();
        let token =
            token.ok_or_else(|| AcmeError::invalid_response("the challenge has no token"))?;
        let key_authorization = format!("{token}.{}", self.thumbprint);
        Ok(ChallengeRecord {
            domain: canonical_name(authorization.identifier.value.trim_start_matches("*.")),
            value: URL_SAFE_NO_PAD.encode(digest(&SHA256, key_authorization.as_bytes())),
        })
    }

    /// Tells the CA that the challenge can be validated, unless a previous call has done so.
    async fn start_challenge(
        &self,
        authorization: &Authorization,
        challenge: Challenge,
    ) -> Result<(), AcmeError> {
        let offered = authorization.offered_challenge(challenge)?;
        if offered.status != "pending" {
            return Ok(());
        }
        let Err(error) = self.session.post(&offered.url, &json!({})).await else {
            return Ok(());
        };
        // The CA may have rejected the request because the authorization is no longer pending. That is not an error.
        if error.kind == AcmeErrorKind::Rejected {
            let current = self.fetch_authorization(&authorization.url).await?;
            if !current.is_pending() {
                return Ok(());
            }
        }
        Err(error)
    }
}

/// Returns the name of `challenge` in ACME messages and CAA records.
pub(crate) fn challenge_type(challenge: Challenge) -> &'static str {
    match challenge {
        Challenge::Http => "http-01",
        Challenge::Dns => "dns-01",
    }
}

/// Combines the errors of all failed challenges into one error. Returns `None` if no challenge has failed.
fn combine_problems(authorizations: &[Authorization]) -> Option<AcmeError> {
    let (mut failures, mut problem_types) = (Vec::new(), Vec::new());
    for authorization in authorizations {
        let Some(problem) = authorization.problem() else {
            continue;
        };
        let mut reason = problem.message();
        if reason.to_ascii_lowercase().contains("secondary validation") {
            reason.push_str(
                " (only some of the CA's validation locations can connect; check whether a firewall filters by country)",
            );
        }
        let name = authorization.name();
        failures.push(NameFailure { name, reason });
        problem_types.push(problem.short_type());
    }
    if failures.is_empty() {
        return None;
    }
    let all_are = |expected: &str| problem_types.iter().all(|actual| *actual == expected);
    let kind = if all_are("caa") {
        AcmeErrorKind::ForbiddenByCaa
    } else if all_are("serverInternal") {
        // Internal errors of the CA are not the fault of the names, so they do not count as `ChallengeFailed`.
        AcmeErrorKind::Rejected
    } else {
        AcmeErrorKind::ChallengeFailed
    };
    Some(AcmeError::for_names(kind, &failures))
}
