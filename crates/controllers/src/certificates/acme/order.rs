//! Runs one step of an ACME certificate order, as chosen by the scheduler.
//!
//! There are two steps. `Place` creates the order and runs its challenges. `Resume` finalizes the order and downloads
//! the certificate. `Place` may first run the challenges against the CA's *staging* (test) environment, where a failure
//! does not count against the production rate limits.

use std::sync::Arc;
use std::time::Duration;

use hafleet_acme::scheduler::{OrderOutcome, OrderStep, OrderTask};
use hafleet_acme::{
    AcmeError, AcmeErrorKind, CaClient, ChallengeRecord, OrderHooks, OrderState, PlacedOrder,
    generate_key,
};
use hafleet_api::Failure;
use hafleet_model::secrets::{Confidential, MAX_PEM_BYTES};
use hafleet_model::spec::{CertificateRequest, WritableZone};
use hafleet_state::leader_term;

use super::zones::ChallengeZones;
use crate::certificates::writer::CertificateWriter;

/// How long to wait for the staging environment before ordering from production anyway. This is long enough for DNS-01
/// records to propagate.
const STAGING_TIMEOUT: Duration = Duration::from_secs(120);

/// An order task with everything that it needs to run in the background.
pub(super) struct OrderJob {
    pub(super) task: OrderTask,
    pub(super) client: CaClient,
    /// The client for the CA's staging environment, if the order must first be tried there.
    pub(super) staging_client: Option<CaClient>,
    pub(super) zones: Arc<ChallengeZones>,
    pub(super) writable_zones: Vec<WritableZone>,
    pub(super) writer: CertificateWriter,
}

impl OrderJob {
    pub(super) async fn run(&self) -> Result<OrderOutcome, AcmeError> {
        let result = match &self.task.step {
            OrderStep::Place {
                replaces,
                check_caa,
                ..
            } => self.place(replaces.as_ref(), *check_caa).await,
            OrderStep::Resume { url, key } => self.resume(url, key).await,
        };
        if let Err(error) = &result {
            let directory = &self.task.ca.settings.directory;
            tracing::warn!(certificate = %self.task.name, directory, %error, "certificate order failed");
        }
        result
    }

    /// Places a new order, runs its challenges and generates the certificate's key. [`Self::resume`] completes the
    /// order in a later step.
    ///
    /// `replaces` is the PEM of the certificate that the order renews. With `check_caa`, the order is placed only if
    /// the CAA records in DNS permit this CA.
    async fn place(
        &self,
        replaces: Option<&Confidential>,
        check_caa: bool,
    ) -> Result<OrderOutcome, AcmeError> {
        let (request, challenge) = (self.request_for(&self.client), self.task.entry.challenge());
        if check_caa && let Err(error) = self.client.check_caa(&request.names, challenge).await {
            return Ok(OrderOutcome::ForbiddenByCaa(error.message));
        }
        if let Some(staging) = &self.staging_client {
            self.validate_on_staging(staging).await?;
        }
        tracing::info!(certificate = %self.task.name, "ordering a certificate");
        let url = self
            .client
            .place_order(&request, replaces.map(Confidential::expose))
            .await?;
        let retry_after = match self.advance(&self.client, &url, None).await? {
            OrderState::Waiting { retry_after } => retry_after,
            OrderState::Ready | OrderState::Issued(_) => None,
        };
        let key = generate_key(request.key)?;
        Ok(OrderOutcome::Placed {
            url,
            key,
            retry_after,
        })
    }

    /// Returns the request to send through `client`. Profile names are specific to a CA, so a fallback CA that lacks the
    /// entry's profile issues with its default. The first CA always gets the profile, so that it reports a misspelling.
    fn request_for(&self, client: &CaClient) -> CertificateRequest {
        let OrderTask { entry, ca, .. } = &self.task;
        let first = entry.issuers.first();
        let is_fallback = first.is_some_and(|first| first.directory() != ca.settings.directory);
        let mut request = entry.request();
        (request.profile).take_if(|profile| is_fallback && !client.offers_profile(profile));
        request
    }

    /// Runs the challenges against the CA's staging environment, and fails only if a challenge fails.
    ///
    /// All other errors are ignored, because they do not predict a failure in production. For example, staging may be
    /// down, or a CAA record may allow only the production account.
    async fn validate_on_staging(&self, staging: &CaClient) -> Result<(), AcmeError> {
        let validation = async {
            let url = staging
                .place_order(&self.request_for(staging), None)
                .await?;
            self.advance(staging, &url, None).await
        };
        let result = tokio::time::timeout(STAGING_TIMEOUT, validation).await;
        self.zones.remove(&self.task.name).await;
        match result {
            Ok(Err(error)) if error.kind == AcmeErrorKind::ChallengeFailed => Err(error),
            _ => Ok(()),
        }
    }

    /// Continues the order at `url`, and validates the certificate once it is issued.
    async fn resume(&self, url: &str, key: &Confidential) -> Result<OrderOutcome, AcmeError> {
        let pem = match self.advance(&self.client, url, Some(key)).await? {
            OrderState::Issued(pem) => pem,
            OrderState::Waiting { retry_after } => {
                return Ok(OrderOutcome::Waiting { retry_after });
            }
            OrderState::Ready => return Ok(OrderOutcome::Waiting { retry_after: None }),
        };
        // `validate_pem` ignores the validity period. The scheduler checks that period, allowing for clock skew.
        match self.writer.validate_pem(&pem).await {
            Ok(bundle) if bundle.pem().expose().len() > MAX_PEM_BYTES => {
                Err(AcmeError::unusable_certificate("its chain is too long"))
            }
            Ok(bundle) => Ok(OrderOutcome::Issued(Box::new(bundle))),
            Err(error @ Failure::InvalidArgument { .. }) => {
                Err(AcmeError::unusable_certificate(error))
            }
            Err(error) => Err(AcmeError::local(error)),
        }
    }

    /// Advances the order at `url`. The order is finalized only if the certificate's `key` is given.
    ///
    /// Afterwards, removes the order's DNS-01 challenge records. The records stay if the order is waiting for the CA,
    /// because the CA may still query them.
    async fn advance(
        &self,
        client: &CaClient,
        url: &str,
        key: Option<&Confidential>,
    ) -> Result<OrderState, AcmeError> {
        let order = PlacedOrder {
            url,
            request: &self.task.entry.request(),
            challenge: self.task.entry.challenge(),
            key,
        };
        let result = client.advance_order(order, self).await;
        if !matches!(result, Ok(OrderState::Waiting { .. })) {
            self.zones.remove(&self.task.name).await;
        }
        result
    }

    /// Asks a quorum to confirm that this node is still the leader. This must precede external changes (invariant I21).
    async fn confirm_term(&self) -> Result<(), AcmeError> {
        let cluster = &self.writer.fleet.cluster;
        let term = leader_term(&cluster.view().borrow());
        match term {
            Some(term) if cluster.confirm_term(term).await => Ok(()),
            _ => Err(AcmeError::local(
                "lost the quorum that is needed to store the certificate",
            )),
        }
    }
}

impl OrderHooks for OrderJob {
    async fn publish_challenges(&self, records: &[ChallengeRecord]) -> Result<(), AcmeError> {
        self.confirm_term().await?;
        self.zones
            .publish(&self.task.name, &self.writable_zones, records)
            .await
    }

    async fn before_finalize(&self) -> Result<(), AcmeError> {
        self.confirm_term().await
    }
}
