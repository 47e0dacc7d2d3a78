//! An order, from the names to the certificate.

use std::net::IpAddr;
use std::time::Duration;

use hafleet_kit::occupy;
use hafleet_model::secrets::Confidential;
use hafleet_model::spec::{CertificateKey, Challenge};
use instant_acme::{
    AuthorizationStatus, ChallengeType, Identifier, NewOrder, Order, OrderStatus, RetryPolicy,
};
use rcgen::{
    CertificateParams, DistinguishedName, KeyPair, PKCS_ECDSA_P256_SHA256, PKCS_RSA_SHA256,
};

use crate::error::{AcmeError, Kind, words_of};
use crate::issuer::{Issuer, mark_of};

/// How long an issuer may take to ask its questions, and then to issue.
const PATIENCE: RetryPolicy = RetryPolicy::new()
    .initial_delay(Duration::from_millis(300))
    .backoff(1.5)
    .timeout(Duration::from_secs(180));

/// What is ordered.
#[derive(Debug, Clone)]
pub struct Wanted {
    /// Names in DNS and IP addresses.
    pub names: Vec<String>,
    /// How they are proven.
    pub challenge: Challenge,
    /// The kind of the new key.
    pub key: CertificateKey,
    /// The issuer's profile.
    pub profile: Option<String>,
    /// The certificate that it is to replace, if that came from this issuer: such orders count less among the issuer's limits.
    pub replaces: Option<Confidential>,
}

/// What an issuer wants to find in DNS.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Proof {
    /// The name that is proven, without `*.`.
    pub name: String,
    /// The text of the TXT record at `_acme-challenge` below it.
    pub value: String,
}

/// What the caller does in the course of an order.
pub trait Steps: Sync {
    /// Has DNS answer with these, and ends when it does. Without `challenge: dns` there are none, and HAProxy answers already.
    ///
    /// # Errors
    /// Why it cannot.
    fn prove(&self, proofs: &[Proof]) -> impl Future<Output = Result<(), AcmeError>> + Send;

    /// Whether the certificate could be stored, if it were made now.
    ///
    /// # Errors
    /// Why not.
    fn may_finish(&self) -> impl Future<Output = Result<(), AcmeError>> + Send;
}

impl Issuer {
    /// Orders a certificate, and has a new key certified; the certificate, its chain and the key as PEM.
    ///
    /// # Errors
    /// Why there is none.
    pub async fn obtain(
        &self,
        wanted: &Wanted,
        steps: &impl Steps,
    ) -> Result<Confidential, AcmeError> {
        let mut order = self.order(wanted).await?;
        if order.state().status == OrderStatus::Pending {
            let proofs = self.proofs(&mut order, wanted.challenge).await?;
            steps.prove(&proofs).await?;
            self.begin(&mut order, wanted.challenge).await?;
            let state = order.poll_ready(&PATIENCE).await;
            if !matches!(state, Ok(OrderStatus::Ready)) {
                let refused = self.refusal(&mut order).await;
                return Err(refused.unwrap_or_else(|| match state {
                    Err(error) => self.web.explained(error),
                    Ok(_) => AcmeError::new(Kind::Refused, "the CA marked the order as invalid"),
                }));
            }
        }
        steps.may_finish().await?;
        let (key, request) = occupy(|| request(wanted))?;
        let explained = |error| self.web.explained(error);
        order.finalize_csr(&request).await.map_err(explained)?;
        let chain = match order.state().status {
            OrderStatus::Valid => order.certificate().await.map_err(explained)?,
            _ => Some(order.poll_certificate(&PATIENCE).await.map_err(explained)?),
        };
        let chain = chain.ok_or_else(|| {
            AcmeError::new(Kind::Unreachable, "the CA returned no certificate")
        })?;
        Ok(Confidential::new(format!(
            "{}\n{}",
            chain.trim_end(),
            key.expose()
        )))
    }

    /// Makes the order; as one that replaces nothing, where the issuer does not want that.
    async fn order(&self, wanted: &Wanted) -> Result<Order, AcmeError> {
        let identifiers = wanted
            .names
            .iter()
            .map(|name| match name.parse::<IpAddr>() {
                Ok(address) => Identifier::Ip(address),
                Err(_) => Identifier::Dns(name.clone()),
            });
        let identifiers: Vec<_> = identifiers.collect();
        let new = || {
            let new = NewOrder::new(&identifiers);
            match &wanted.profile {
                Some(profile) => new.profile(profile),
                None => new,
            }
        };
        let replaced = wanted.replaces.as_ref();
        if let Some(mark) = replaced.and_then(|pem| mark_of(pem.expose()).ok()) {
            match self.account.new_order(&new().replaces(mark)).await {
                Ok(order) => return Ok(order),
                Err(error) => {
                    let error = self.web.explained(error);
                    if error.kind == Kind::Unreachable {
                        return Err(error);
                    }
                    tracing::debug!(%error, "the CA rejected the order as a renewal");
                }
            }
        }
        let order = self.account.new_order(&new()).await;
        order.map_err(|error| self.web.explained(error))
    }

    /// What DNS has to answer, of the names that are not proven yet.
    async fn proofs(
        &self,
        order: &mut Order,
        challenge: Challenge,
    ) -> Result<Vec<Proof>, AcmeError> {
        let mut proofs = Vec::new();
        let mut authorizations = order.authorizations();
        while let Some(authorization) = authorizations.next().await {
            let mut authorization = authorization.map_err(|error| self.web.explained(error))?;
            if challenge == Challenge::Http || authorization.status == AuthorizationStatus::Valid {
                continue;
            }
            if let Some(asked) = authorization.challenge(ChallengeType::Dns01) {
                let name = asked.identifier().identifier;
                let Identifier::Dns(name) = name else {
                    continue;
                };
                proofs.push(Proof {
                    name: name.clone(),
                    value: asked.key_authorization().dns_value(),
                });
            }
        }
        Ok(proofs)
    }

    /// Has the issuer look.
    async fn begin(&self, order: &mut Order, challenge: Challenge) -> Result<(), AcmeError> {
        let kind = match challenge {
            Challenge::Http => ChallengeType::Http01,
            Challenge::Dns => ChallengeType::Dns01,
        };
        let explained = |error| self.web.explained(error);
        let mut authorizations = order.authorizations();
        while let Some(authorization) = authorizations.next().await {
            let mut authorization = authorization.map_err(explained)?;
            if authorization.status != AuthorizationStatus::Pending {
                continue;
            }
            let name = authorization.identifier().to_string();
            let asked = authorization.challenge(kind.clone());
            let mut asked = asked.ok_or_else(|| {
                let words = format!("the CA does not offer {kind:?} for {name}");
                AcmeError::new(Kind::Refused, words)
            })?;
            asked.set_ready().await.map_err(explained)?;
        }
        Ok(())
    }

    /// What the issuer found at the names that it could not see to be the fleet's.
    async fn refusal(&self, order: &mut Order) -> Option<AcmeError> {
        let (mut found, mut kinds) = (Vec::new(), Vec::new());
        let mut authorizations = order.authorizations();
        while let Some(Ok(mut authorization)) = authorizations.next().await {
            if authorization.refresh().await.is_err() {
                continue;
            }
            let name = authorization.identifier().to_string();
            let problems = authorization.challenges.iter();
            for problem in problems.filter_map(|challenge| challenge.error.as_ref()) {
                found.push(format!("{name}: {}", words_of(problem)));
                kinds.push(AcmeError::said(problem).kind);
            }
        }
        // What is in the way of this issuer alone leaves the way to the next.
        let is_refused = kinds.iter().all(|kind| *kind == Kind::Refused);
        let kind = if is_refused {
            Kind::Refused
        } else {
            Kind::Unproven
        };
        (!found.is_empty()).then(|| AcmeError::new(kind, found.join("; ")))
    }
}

/// A new key, and the request to certify it (DER).
fn request(wanted: &Wanted) -> Result<(Confidential, Vec<u8>), AcmeError> {
    let wrong = |error: rcgen::Error| AcmeError::new(Kind::Own, error.to_string());
    let key = match wanted.key {
        CertificateKey::Ecdsa => KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256),
        CertificateKey::Rsa => KeyPair::generate_for(&PKCS_RSA_SHA256),
    };
    let key = key.map_err(wrong)?;
    let mut parameters = CertificateParams::new(wanted.names.clone()).map_err(wrong)?;
    parameters.distinguished_name = DistinguishedName::new();
    let request = parameters.serialize_request(&key).map_err(wrong)?;
    Ok((
        Confidential::new(key.serialize_pem()),
        request.der().to_vec(),
    ))
}
