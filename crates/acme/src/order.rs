//! The ACME order flow: create the order, complete its challenges, finalize it and download the certificate.

use std::net::IpAddr;
use std::time::Duration;

use hafleet_kit::block_in_place;
use hafleet_model::secrets::Confidential;
use hafleet_model::spec::{CertificateKey, Challenge};
use instant_acme::{
    AuthorizationStatus, ChallengeType, Identifier, NewOrder, Order, OrderStatus, RetryPolicy,
};
use rcgen::{
    CertificateParams, DistinguishedName, KeyPair, PKCS_ECDSA_P256_SHA256, PKCS_RSA_SHA256,
};

use crate::ca_client::{CaClient, certificate_id};
use crate::error::{AcmeError, AcmeErrorKind, problem_message};

/// The polling schedule and timeout for validation, and separately for issuance.
const POLL_POLICY: RetryPolicy = RetryPolicy::new()
    .initial_delay(Duration::from_millis(300))
    .backoff(1.5)
    .timeout(Duration::from_secs(180));

/// The parameters of a certificate order.
#[derive(Debug, Clone)]
pub struct OrderRequest {
    /// Domain names and IP addresses.
    pub names: Vec<String>,
    pub challenge: Challenge,
    /// The algorithm of the key to generate.
    pub key: CertificateKey,
    /// The name of a certificate profile that the CA offers.
    pub profile: Option<String>,
    /// The certificate being renewed, if this CA issued it. CAs apply more lenient rate limits to renewals.
    pub replaces: Option<Confidential>,
}

/// The TXT record that satisfies a DNS-01 challenge.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ChallengeRecord {
    /// The domain being validated, without `*.`.
    pub name: String,
    /// The value to publish at `_acme-challenge.<name>`.
    pub value: String,
}

/// Callbacks through which the caller takes part in an order.
pub trait OrderHooks: Sync {
    /// Publishes the DNS-01 `records`, and completes when they are visible in DNS. For HTTP-01 the list is empty,
    /// because HAProxy already serves the responses.
    ///
    /// # Errors
    /// An error aborts the order.
    fn publish_challenges(
        &self,
        records: &[ChallengeRecord],
    ) -> impl Future<Output = Result<(), AcmeError>> + Send;

    /// Checks, just before finalization, that the certificate could be stored.
    ///
    /// # Errors
    /// An error aborts the order.
    fn before_finalize(&self) -> impl Future<Output = Result<(), AcmeError>> + Send;
}

impl CaClient {
    /// Orders a certificate for a newly generated key. Returns the certificate, its chain and the key as PEM.
    ///
    /// # Errors
    /// Fails if validation fails, a hook fails, or the CA is unreachable or rejects the order.
    pub async fn obtain(
        &self,
        params: &OrderRequest,
        hooks: &impl OrderHooks,
    ) -> Result<Confidential, AcmeError> {
        let mut order = self.create_order(params).await?;
        // An order whose names the CA has validated recently is ready without challenges.
        if order.state().status == OrderStatus::Pending {
            let records = self.challenge_records(&mut order, params.challenge).await?;
            hooks.publish_challenges(&records).await?;
            self.start_validation(&mut order, params.challenge).await?;
            let state = order.poll_ready(&POLL_POLICY).await;
            if !matches!(state, Ok(OrderStatus::Ready)) {
                let validation_error = self.validation_error(&mut order).await;
                return Err(validation_error.unwrap_or_else(|| match state {
                    Err(error) => self.transport.convert_error(error),
                    Ok(_) => AcmeError::new(
                        AcmeErrorKind::Rejected,
                        "the CA marked the order as invalid",
                    ),
                }));
            }
        }
        hooks.before_finalize().await?;
        let (key, csr) = block_in_place(|| generate_key_and_csr(params))?;
        let convert_error = |error| self.transport.convert_error(error);
        order.finalize_csr(&csr).await.map_err(convert_error)?;
        let chain = match order.state().status {
            OrderStatus::Valid => order.certificate().await.map_err(convert_error)?,
            _ => Some(
                order
                    .poll_certificate(&POLL_POLICY)
                    .await
                    .map_err(convert_error)?,
            ),
        };
        let chain = chain.ok_or_else(|| {
            AcmeError::new(AcmeErrorKind::Unreachable, "the CA returned no certificate")
        })?;
        Ok(Confidential::new(format!(
            "{}\n{}",
            chain.trim_end(),
            key.expose()
        )))
    }

    /// Creates the order. If the CA rejects it as a renewal, retries without `replaces`.
    async fn create_order(&self, params: &OrderRequest) -> Result<Order, AcmeError> {
        let identifiers = params
            .names
            .iter()
            .map(|name| match name.parse::<IpAddr>() {
                Ok(address) => Identifier::Ip(address),
                Err(_) => Identifier::Dns(name.clone()),
            });
        let identifiers: Vec<_> = identifiers.collect();
        let build_order = || {
            let new_order = NewOrder::new(&identifiers);
            match &params.profile {
                Some(profile) => new_order.profile(profile),
                None => new_order,
            }
        };
        let replaced = params.replaces.as_ref();
        if let Some(certificate_id) = replaced.and_then(|pem| certificate_id(pem.expose()).ok()) {
            match self
                .account
                .new_order(&build_order().replaces(certificate_id))
                .await
            {
                Ok(order) => return Ok(order),
                Err(error) => {
                    let error = self.transport.convert_error(error);
                    if error.kind == AcmeErrorKind::Unreachable {
                        return Err(error);
                    }
                    tracing::debug!(%error, "the CA rejected the order as a renewal");
                }
            }
        }
        let order = self.account.new_order(&build_order()).await;
        order.map_err(|error| self.transport.convert_error(error))
    }

    /// Returns the DNS-01 records for the names that are not yet validated.
    async fn challenge_records(
        &self,
        order: &mut Order,
        challenge: Challenge,
    ) -> Result<Vec<ChallengeRecord>, AcmeError> {
        let mut records = Vec::new();
        let mut authorizations = order.authorizations();
        while let Some(authorization) = authorizations.next().await {
            let mut authorization =
                authorization.map_err(|error| self.transport.convert_error(error))?;
            if challenge == Challenge::Http || authorization.status == AuthorizationStatus::Valid {
                continue;
            }
            if let Some(handle) = authorization.challenge(ChallengeType::Dns01) {
                let name = handle.identifier().identifier;
                let Identifier::Dns(name) = name else {
                    continue;
                };
                records.push(ChallengeRecord {
                    name: name.clone(),
                    value: handle.key_authorization().dns_value(),
                });
            }
        }
        Ok(records)
    }

    /// Asks the CA to validate all pending challenges.
    async fn start_validation(
        &self,
        order: &mut Order,
        challenge: Challenge,
    ) -> Result<(), AcmeError> {
        let kind = match challenge {
            Challenge::Http => ChallengeType::Http01,
            Challenge::Dns => ChallengeType::Dns01,
        };
        let convert_error = |error| self.transport.convert_error(error);
        let mut authorizations = order.authorizations();
        while let Some(authorization) = authorizations.next().await {
            let mut authorization = authorization.map_err(convert_error)?;
            if authorization.status != AuthorizationStatus::Pending {
                continue;
            }
            let name = authorization.identifier().to_string();
            let handle = authorization.challenge(kind.clone());
            let mut handle = handle.ok_or_else(|| {
                let message = format!("the CA does not offer {kind:?} for {name}");
                AcmeError::new(AcmeErrorKind::Rejected, message)
            })?;
            handle.set_ready().await.map_err(convert_error)?;
        }
        Ok(())
    }

    /// Combines the CA's errors for all failed challenges, if there are any.
    async fn validation_error(&self, order: &mut Order) -> Option<AcmeError> {
        let (mut messages, mut kinds) = (Vec::new(), Vec::new());
        let mut authorizations = order.authorizations();
        while let Some(Ok(mut authorization)) = authorizations.next().await {
            if authorization.refresh().await.is_err() {
                continue;
            }
            let name = authorization.identifier().to_string();
            let problems = authorization.challenges.iter();
            for problem in problems.filter_map(|challenge| challenge.error.as_ref()) {
                messages.push(format!("{name}: {}", problem_message(problem)));
                kinds.push(AcmeError::from_problem(problem).kind);
            }
        }
        // If all errors are specific to this CA, the caller can fall back to the next CA.
        let is_rejected = kinds.iter().all(|kind| *kind == AcmeErrorKind::Rejected);
        let kind = if is_rejected {
            AcmeErrorKind::Rejected
        } else {
            AcmeErrorKind::ChallengeFailed
        };
        (!messages.is_empty()).then(|| AcmeError::new(kind, messages.join("; ")))
    }
}

/// Generates a key and its certificate signing request (DER).
fn generate_key_and_csr(params: &OrderRequest) -> Result<(Confidential, Vec<u8>), AcmeError> {
    let local_error = |error: rcgen::Error| AcmeError::new(AcmeErrorKind::Local, error.to_string());
    let key = match params.key {
        CertificateKey::Ecdsa => KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256),
        CertificateKey::Rsa => KeyPair::generate_for(&PKCS_RSA_SHA256),
    };
    let key = key.map_err(local_error)?;
    let mut csr_params = CertificateParams::new(params.names.clone()).map_err(local_error)?;
    // Clear rcgen's placeholder subject. The names are in the subject alternative names.
    csr_params.distinguished_name = DistinguishedName::new();
    let csr = csr_params.serialize_request(&key).map_err(local_error)?;
    Ok((Confidential::new(key.serialize_pem()), csr.der().to_vec()))
}
