//! Places an ACME order and advances it to a certificate (RFC 8555, section 7.4).
//!
//! The CA keeps the state of an order. [`CaClient::advance_order`] reads that state and does whatever comes next, so
//! any node that knows the order's URL and key can resume it.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use hafleet_model::secrets::Confidential;
use hafleet_model::spec::{CertificateRequest, Challenge};
use jiff::Timestamp;
use serde::Deserialize;
use serde_json::{Value, json};
use tokio::sync::Mutex;
use tokio::time::{Instant, sleep, timeout};

use crate::ca_client::CaClient;
use crate::certificate_key::{append_key, signing_request};
use crate::error::{AcmeError, AcmeErrorKind};
use crate::problem::Problem;
use crate::renewal_info::certificate_id;
use crate::transport::CaResponse;
use crate::validation::ChallengeRecord;

/// How long a new order waits at the [`OrderGate`] for the CA's response to the preceding order.
const GATE_TIMEOUT: Duration = Duration::from_secs(5);
/// How long [`CaClient::advance_order`] polls the CA before it returns [`OrderState::Waiting`].
const POLL_TIMEOUT: Duration = Duration::from_secs(30);
const FIRST_POLL_DELAY: Duration = Duration::from_millis(200);

/// A lock that serializes new orders. If an order fails with an account-wide error, such as a rate limit, the gate
/// stores that error. Later orders then fail with the stored error instead of contacting the CA.
pub(crate) type OrderGate = Arc<Mutex<Option<AcmeError>>>;

/// An order that the CA has accepted.
#[derive(Debug, Clone, Copy)]
pub struct PlacedOrder<'a> {
    pub url: &'a str,
    pub request: &'a CertificateRequest,
    pub challenge: Challenge,
    /// The certificate's key, from [`generate_key`](crate::generate_key). Without a key, the order is not finalized.
    pub key: Option<&'a Confidential>,
}

/// How far an order has progressed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum OrderState {
    /// The CA is still validating or issuing. `retry_after` is the time at which the CA asked to be polled again.
    Waiting { retry_after: Option<Timestamp> },
    /// All names are validated. To finalize the order, the caller must advance it again with a key.
    Ready,
    /// The certificate, its chain and its key, as PEM.
    Issued(Confidential),
}

/// Callbacks that run while an order advances. An error from a callback stops the order.
pub trait OrderHooks: Sync {
    /// Publishes the DNS-01 `records`, and completes when they are visible in DNS. HTTP-01 needs no such step, because
    /// HAProxy always serves the responses.
    fn publish_challenges(
        &self,
        records: &[ChallengeRecord],
    ) -> impl Future<Output = Result<(), AcmeError>> + Send;

    /// Checks that the fleet is able to store the certificate. Runs just before finalization.
    fn before_finalize(&self) -> impl Future<Output = Result<(), AcmeError>> + Send;
}

/// The CA's record of an order.
#[derive(Deserialize)]
struct Order {
    status: OrderStatus,
    authorizations: Option<Vec<String>>,
    finalize: Option<String>,
    certificate: Option<String>,
    error: Option<Problem>,
}

#[derive(Clone, Copy, Deserialize)]
#[serde(rename_all = "lowercase")]
enum OrderStatus {
    Pending,
    Ready,
    Processing,
    Valid,
    #[serde(other)]
    Invalid,
}

impl CaClient {
    /// Places an order and returns its URL. For a renewal, `replaces` is the PEM of the current certificate. CAs exempt
    /// renewals from rate limits.
    ///
    /// # Errors
    /// Fails if the CA is unreachable or rejects the order. After an account-wide error, this client and its clones
    /// return the same error without contacting the CA. [`Self::resume_orders`] unblocks a client.
    pub async fn place_order(
        &self,
        request: &CertificateRequest,
        replaces: Option<&str>,
    ) -> Result<String, AcmeError> {
        // An earlier order holds the lock until the CA responds. If that takes too long, proceed without the lock.
        let mut gate = timeout(GATE_TIMEOUT, self.order_gate.lock()).await.ok();
        if let Some(Some(account_error)) = gate.as_deref() {
            return Err(account_error.clone());
        }
        let result = self.send_new_order(request, replaces).await;
        if let (Err(error), Some(gate)) = (&result, &mut gate)
            && error.kind.affects_account()
        {
            **gate = Some(error.clone());
        }
        let url = result?.header("location").map(str::to_owned);
        url.ok_or_else(|| AcmeError::invalid_response("the order URL is missing"))
    }

    /// Unblocks this client after an account-wide error. Its existing clones keep the old gate, and stay blocked.
    pub fn resume_orders(&mut self) {
        self.order_gate = OrderGate::default();
    }

    /// Sends the order as a renewal if possible, and as an ordinary order if the CA does not accept `replaces`.
    async fn send_new_order(
        &self,
        request: &CertificateRequest,
        replaces: Option<&str>,
    ) -> Result<CaResponse, AcmeError> {
        let url = &self.directory.new_order;
        let payload = new_order_payload(request);
        // `replaces` is part of the renewal information extension (RFC 9773), which not every CA supports.
        if self.directory.renewal_info.is_some()
            && let Some(id) = replaces.and_then(certificate_id)
        {
            let mut renewal = payload.clone();
            renewal["replaces"] = id.into();
            match self.session.post(url, &renewal).await {
                Err(error) if may_be_caused_by_replaces(&error) => {
                    tracing::debug!(%error, "the CA rejected the order, possibly because of `replaces`");
                }
                result => return result,
            }
        }
        self.session.post(url, &payload).await
    }

    /// Validates the names of the order, finalizes the order and downloads the certificate.
    /// Returns [`OrderState::Waiting`] if the CA is slow; the caller can then resume the order later.
    ///
    /// # Errors
    /// Fails if validation fails, a hook fails, or the CA is unreachable or rejects a request.
    pub async fn advance_order(
        &self,
        placed: PlacedOrder<'_>,
        hooks: &impl OrderHooks,
    ) -> Result<OrderState, AcmeError> {
        // A CA with a replicated database can report a stale status. These flags prevent a step from running twice.
        let (mut has_validated, mut has_finalized) = (false, false);
        let mut poller = Poller::new();
        let mut response = self.session.fetch(placed.url).await?;
        loop {
            let order: Order = response.json()?;
            let authorizations = order.authorizations.as_deref().unwrap_or_default();
            match (order.status, placed.key) {
                (OrderStatus::Pending, _) if !has_validated => {
                    let validation_state = self
                        .validate(authorizations, placed.challenge, hooks)
                        .await?;
                    if validation_state != OrderState::Ready {
                        return Ok(validation_state);
                    }
                    has_validated = true;
                    // Validation may have used up the poll timeout, so restart the timeout for the remaining steps.
                    poller = Poller::new();
                    response = self.session.fetch(placed.url).await?;
                    continue;
                }
                (OrderStatus::Ready, None) => return Ok(OrderState::Ready),
                (OrderStatus::Ready, Some(key)) if !has_finalized => {
                    hooks.before_finalize().await?;
                    match self.finalize(&order, placed.request, key).await {
                        Ok(updated_order) => {
                            has_finalized = true;
                            response = updated_order;
                            continue;
                        }
                        // The CA is not ready after all, so poll again.
                        Err(error) if error.problem_type == "orderNotReady" => {}
                        Err(error) => return Err(error),
                    }
                }
                (OrderStatus::Valid, Some(key)) => {
                    // Some CAs report the status before the certificate's URL. In that case, poll again.
                    if let Some(url) = &order.certificate {
                        let chain = self.session.fetch(url).await?.body;
                        return append_key(&String::from_utf8_lossy(&chain), key)
                            .map(OrderState::Issued);
                    }
                }
                // The caller has no key yet, so it did not finalize this order. The CA must have reused an earlier
                // order for the same names, and that order's certificate is useless without its key.
                (OrderStatus::Valid, None) => {
                    let message =
                        "the CA returned an order that was already finalized with another key";
                    return Err(AcmeError::new(AcmeErrorKind::Rejected, message));
                }
                (OrderStatus::Invalid, _) => return Err(self.explain_invalid(&order).await),
                // Wait for the CA to advance the order.
                (OrderStatus::Pending | OrderStatus::Ready | OrderStatus::Processing, _) => {}
            }
            let retry_after = response.retry_after();
            if !poller.wait(retry_after).await {
                return Ok(OrderState::Waiting { retry_after });
            }
            response = self.session.fetch(placed.url).await?;
        }
    }

    /// Submits a certificate signing request for `key`. The response contains the updated order.
    async fn finalize(
        &self,
        order: &Order,
        request: &CertificateRequest,
        key: &Confidential,
    ) -> Result<CaResponse, AcmeError> {
        let url = order.finalize.as_deref();
        let url = url.ok_or_else(|| AcmeError::invalid_response("the finalize URL is missing"))?;
        let payload = json!({"csr": signing_request(key, &request.names)?});
        self.session.post(url, &payload).await
    }

    /// Returns the reason why `order` is invalid. Failed validations take precedence over the order's `error` field.
    async fn explain_invalid(&self, order: &Order) -> AcmeError {
        let authorizations = order.authorizations.as_deref().unwrap_or_default();
        if let Some(error) = self.validation_error(authorizations).await {
            return error;
        }
        // Always report `Rejected`, even for a temporary problem, because an invalid order can never recover.
        let reason = order.error.as_ref().map(Problem::message);
        let reason = reason.unwrap_or_else(|| "no reason was given".to_owned());
        let message = format!("the CA marked the order as invalid: {reason}");
        AcmeError::new(AcmeErrorKind::Rejected, message)
    }
}

fn new_order_payload(request: &CertificateRequest) -> Value {
    let identifiers = request.names.iter().map(|name| {
        let is_address = name.parse::<IpAddr>().is_ok();
        json!({"type": if is_address { "ip" } else { "dns" }, "value": name})
    });
    let mut payload = json!({"identifiers": identifiers.collect::<Vec<_>>()});
    if let Some(profile) = &request.profile {
        payload["profile"] = profile.as_str().into();
    }
    payload
}

/// Returns whether the CA may have rejected an order because of its `replaces` field. The test is deliberately broad:
/// CAs report a bad `replaces` with many different problem types, including internal errors.
fn may_be_caused_by_replaces(error: &AcmeError) -> bool {
    let is_limit = error.kind == AcmeErrorKind::RateLimited || error.retry_after.is_some();
    let is_from_ca = !error.problem_type.is_empty();
    is_from_ca && !is_limit && !error.kind.affects_account()
}

/// Spaces out polls of the CA, for at most [`POLL_TIMEOUT`].
pub(crate) struct Poller {
    delay: Duration,
    deadline: Instant,
}

impl Poller {
    pub(crate) fn new() -> Self {
        Self {
            delay: FIRST_POLL_DELAY,
            deadline: Instant::now() + POLL_TIMEOUT,
        }
    }

    /// Sleeps until the next poll is due, and at least until `retry_after`.
    /// Returns `false` immediately if the sleep would end after the deadline.
    pub(crate) async fn wait(&mut self, retry_after: Option<Timestamp>) -> bool {
        let requested =
            retry_after.and_then(|at| at.duration_since(Timestamp::now()).try_into().ok());
        let delay = self.delay.max(requested.unwrap_or_default());
        if Instant::now() + delay > self.deadline {
            return false;
        }
        sleep(delay).await;
        self.delay = self.delay.mul_f32(1.5);
        true
    }
}
