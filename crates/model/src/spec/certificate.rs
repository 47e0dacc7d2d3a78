//! The `certificates` section of a spec: certificates that the fleet obtains and renews through ACME.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::{DnsProvider, Spec};

/// A certificate that the fleet obtains and renews automatically through ACME.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct CertificateOrder {
    /// The name by which binds refer to the certificate. Defaults to the first entry in `names`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub name: Option<String>,
    /// The DNS names or IP addresses that the certificate covers, such as `www.example.com` or `*.example.com`.
    pub names: Vec<String>,
    /// The ACME challenge type. Defaults to `dns` if `names` contains a wildcard, and to `http` otherwise.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub challenge: Option<Challenge>,
    /// The ACME CAs to order from. If a CA is unavailable or rejects the order, the next is used.
    #[serde(
        default = "CertificateOrder::default_issuers",
        skip_serializing_if = "CertificateOrder::is_default"
    )]
    pub issuers: Vec<AcmeDirectory>,
    /// The key algorithm.
    #[serde(default, skip_serializing_if = "CertificateKey::is_default")]
    pub key: CertificateKey,
    /// The ACME profile, such as `shortlived`. Defaults to the CA's default profile.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub profile: Option<String>,
    /// The zone for `challenge: dns`, as a zone name or a Route 53 zone ID. Defaults to the matching zone in `dns.records`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub zone: Option<String>,
    /// The DNS provider that hosts `zone`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub provider: Option<DnsProvider>,
}

impl CertificateOrder {
    /// Returns the name by which binds refer to the certificate, applying the default.
    pub fn name(&self) -> &str {
        let first = self.names.first().map(String::as_str);
        self.name.as_deref().or(first).unwrap_or_default()
    }

    /// Returns the challenge type, applying the default.
    pub fn challenge(&self) -> Challenge {
        let has_wildcard = self.names.iter().any(|name| name.starts_with('*'));
        let default = match has_wildcard {
            true => Challenge::Dns,
            false => Challenge::Http,
        };
        self.challenge.unwrap_or(default)
    }

    fn default_issuers() -> Vec<AcmeDirectory> {
        vec![AcmeDirectory::Known(KnownIssuer::LetsEncrypt)]
    }

    fn is_default(issuers: &[AcmeDirectory]) -> bool {
        issuers == Self::default_issuers()
    }
}

/// The default DNS provider.
static ROUTE53: DnsProvider = DnsProvider::Route53;

impl Spec {
    /// Returns the provider and zone for the DNS-01 challenges of `order`: its own `zone`, or else the most specific
    /// zone in `dns.records` that contains its first name. Returns `None` if there is no such zone, or the order uses
    /// HTTP-01.
    pub fn challenge_zone<'a>(
        &'a self,
        order: &'a CertificateOrder,
    ) -> Option<(&'a DnsProvider, &'a str)> {
        if order.challenge() != Challenge::Dns {
            return None;
        }
        if let Some(zone) = &order.zone {
            return Some((order.provider.as_ref().unwrap_or(&ROUTE53), zone));
        }
        let first = order.names.first()?;
        let records = self.dns.records.iter();
        let matching = records.filter(|record| {
            let zone = record.zone.trim_end_matches('.').to_ascii_lowercase();
            let rest = first.strip_suffix(&zone);
            rest.is_some_and(|rest| rest.is_empty() || rest.ends_with('.'))
        });
        let closest = matching.max_by_key(|record| record.zone.len())?;
        Some((&closest.provider, &closest.zone))
    }
}

/// The ACME challenge that validates control of a name (RFC 8555, section 8).
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
pub enum Challenge {
    /// HTTP-01: HAProxy responds to the CA's validation request on port 80.
    Http,
    /// DNS-01: the leader creates a TXT record.
    Dns,
}

/// The key algorithm of a certificate.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
pub enum CertificateKey {
    /// ECDSA with P-256, which all browsers support.
    #[default]
    Ecdsa,
    /// 2048-bit RSA, for legacy clients.
    Rsa,
}

impl CertificateKey {
    fn is_default(&self) -> bool {
        *self == Self::default()
    }
}

/// An ACME certificate authority (CA).
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(
    untagged,
    expecting = "expected `letsencrypt`, or a mapping with `name`, `directory` and optionally `staging`, `ca` and `contact`"
)]
pub enum AcmeDirectory {
    /// A built-in CA, specified by name.
    Known(KnownIssuer),
    /// A custom CA, specified by its directory URL.
    Other(OtherIssuer),
}

/// ACME CAs whose directory URLs are built into hafleet.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
pub enum KnownIssuer {
    /// Let's Encrypt.
    LetsEncrypt,
}

/// A custom ACME CA.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct OtherIssuer {
    /// The name that identifies the CA in output.
    pub name: String,
    /// The ACME directory URL. Must start with `https://`.
    pub directory: String,
    /// The staging directory URL. Retries after a failure use staging first, because CAs rate-limit failed attempts.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub staging: Option<String>,
    /// The entry in `files` with the CA certificate that verifies the ACME server. Defaults to the system trust store.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ca: Option<String>,
    /// The contact URL for the ACME account, such as `mailto:ops@example.com`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub contact: Option<String>,
}

impl AcmeDirectory {
    /// Returns the name that identifies the CA in output.
    pub fn name(&self) -> &str {
        match self {
            Self::Known(KnownIssuer::LetsEncrypt) => "letsencrypt",
            Self::Other(other) => &other.name,
        }
    }

    pub fn directory(&self) -> &str {
        match self {
            Self::Known(KnownIssuer::LetsEncrypt) => {
                "https://acme-v02.api.letsencrypt.org/directory"
            }
            Self::Other(other) => &other.directory,
        }
    }

    pub fn staging(&self) -> Option<&str> {
        match self {
            Self::Known(KnownIssuer::LetsEncrypt) => {
                Some("https://acme-staging-v02.api.letsencrypt.org/directory")
            }
            Self::Other(other) => other.staging.as_deref(),
        }
    }

    /// Returns the spec file that verifies the ACME server's certificate, or `None` for the system trust store.
    pub fn ca(&self) -> Option<&str> {
        match self {
            Self::Known(_) => None,
            Self::Other(other) => other.ca.as_deref(),
        }
    }

    pub fn contact(&self) -> Option<&str> {
        match self {
            Self::Known(_) => None,
            Self::Other(other) => other.contact.as_deref(),
        }
    }
}
