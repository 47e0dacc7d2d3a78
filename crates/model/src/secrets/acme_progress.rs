//! The state of unfinished ACME orders. It is stored with the secrets, so that the next leader continues where the
//! previous leader stopped. `hafleet_acme::scheduler` interprets it.

use std::collections::BTreeMap;

use jiff::Timestamp;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use super::Confidential;
use crate::spec::CertificateRequest;

/// The unfinished orders and active backoffs of the fleet.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct AcmeProgress {
    /// The certificates that are due but not issued yet, by name.
    pub orders: BTreeMap<String, OrderProgress>,
    /// Backoffs that delay all orders at a CA. The key is a digest of that CA's connection or account settings.
    pub ca_backoffs: BTreeMap<String, OrderBackoff>,
    /// When the fleet last replaced its account key because a CA had deactivated the account.
    pub key_replaced_at: Option<Timestamp>,
}

/// The attempts so far to obtain one certificate.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct OrderProgress {
    /// The names, key algorithm and profile that the attempts requested.
    pub request: CertificateRequest,
    /// A digest of the certificate's settings in the spec, including its CAs. It detects later changes to the settings.
    pub settings: String,
    /// The time at which the CA suggested renewing the certificate. `None` while that time is still in the future.
    pub suggested_at: Option<Timestamp>,
    /// The time of the first failure since the last success.
    pub failing_since: Option<Timestamp>,
    /// The problem that `hafleet status` reports.
    pub problem: Option<OrderProblem>,
    /// The backoff for each CA at which an attempt has failed, by directory URL.
    pub backoffs: BTreeMap<String, OrderBackoff>,
    /// The result of the last attempt's *preflight*, in which the fleet itself checks that the CA will be able to
    /// validate the names. If a later preflight has a different result, a user may have fixed DNS.
    pub preflight: String,
    /// The number of times that the fleet has retried before the end of a backoff, because `preflight` changed.
    pub early_retries: u32,
    pub pending: Option<PendingOrder>,
}

/// A problem with a certificate whose orders keep failing.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum OrderProblem {
    /// The spec uses the certificate, but it has not been issued or is no longer valid.
    Missing,
    /// The current certificate is still valid, but its renewal is overdue.
    Overdue,
}

/// A delay after consecutive failures.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct OrderBackoff {
    pub failures: u32,
    /// The end of the delay that the fleet chose.
    pub until: Timestamp,
    /// The end of the delay that the CA requested, or [`Timestamp::MAX`] if a user has to act first.
    pub retry_after: Option<Timestamp>,
    pub cause: BackoffCause,
    /// The last error.
    pub message: String,
}

impl OrderBackoff {
    /// Returns the earliest time of the next attempt.
    pub fn ends_at(&self) -> Timestamp {
        self.retry_after.map_or(self.until, |at| at.max(self.until))
    }
}

/// The kind of failure that started a backoff.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum BackoffCause {
    /// The ACME challenge failed, so control of the names is not proven.
    Validation,
    RateLimit,
    AccountDeactivated,
    #[serde(other)]
    Other,
}

/// An order that a CA has accepted, but whose certificate is not stored yet.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PendingOrder {
    /// The CA's directory URL.
    pub directory: String,
    pub url: String,
    /// The certificate's private key, as base64-encoded PKCS #8 DER.
    #[serde(serialize_with = "serialize_key", deserialize_with = "deserialize_key")]
    pub key: Confidential,
    pub placed_at: Timestamp,
    /// The earliest time of the next poll, after an error or a long `Retry-After`.
    pub poll_at: Option<Timestamp>,
    /// The number of consecutive polls that failed.
    pub failed_polls: u32,
    /// Whether the key may be compromised. If so, the certificate is replaced and revoked as soon as it is issued.
    pub is_exposed: bool,
}

fn serialize_key<S: Serializer>(key: &Confidential, serializer: S) -> Result<S::Ok, S::Error> {
    serializer.serialize_str(key.expose())
}

fn deserialize_key<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Confidential, D::Error> {
    String::deserialize(deserializer).map(Confidential::new)
}
