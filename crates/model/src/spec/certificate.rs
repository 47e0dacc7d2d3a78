//! The `certificates` section of a spec: certificates that the fleet obtains and renews through ACME.

use std::collections::BTreeSet;
use std::net::IpAddr;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::{DnsProvider, Spec};

/// A certificate that the fleet obtains and renews automatically through ACME.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
// The released JSON Schema has this type under its former name.
#[serde(deny_unknown_fields, rename = "CertificateOrder")]
pub struct AcmeCertificate {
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
        default = "AcmeCertificate::default_issuers",
        skip_serializing_if = "AcmeCertificate::is_default"
    )]
    pub issuers: Vec<AcmeDirectory>,
    /// The key algorithm.
    #[serde(default, skip_serializing_if = "CertificateKey::is_default")]
    pub key: CertificateKey,
    /// The ACME profile, such as `shortlived`. Defaults to the CA's default profile.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub profile: Option<String>,
    /// An extra zone in which to write records for `challenge: dns`, as a zone name or a Route 53 zone ID. The zones in
    /// `dns.records` are used too. A name outside all of these zones needs an `_acme-challenge` CNAME into one of them.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub zone: Option<String>,
    /// The DNS provider that hosts `zone`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub provider: Option<DnsProvider>,
}

impl AcmeCertificate {
    pub fn name(&self) -> &str {
        let first = self.names.first().map(String::as_str);
        self.name.as_deref().or(first).unwrap_or_default()
    }

    pub fn challenge(&self) -> Challenge {
        let has_wildcard = self.names.iter().any(|name| name.starts_with('*'));
        let default = match has_wildcard {
            true => Challenge::Dns,
            false => Challenge::Http,
        };
        self.challenge.unwrap_or(default)
    }

    pub fn request(&self) -> CertificateRequest {
        CertificateRequest {
            names: self.names.iter().map(|name| canonical_name(name)).collect(),
            key: self.key,
            profile: self.profile.clone(),
        }
    }

    /// Returns whether the ACME certificate stored as `name` may serve this entry's names until the entry has its own.
    /// A team's certificate never serves for another team, or for the admins.
    pub fn accepts_stand_in(&self, name: &str) -> bool {
        certificate_team(name).is_none_or(|team| certificate_team(self.name()) == Some(team))
    }

    /// Returns whether the entry lists the CA with the URL `directory`.
    pub fn has_issuer(&self, directory: &str) -> bool {
        let mut issuers = self.issuers.iter();
        issuers.any(|issuer| issuer.directory() == directory)
    }

    /// Returns whether one of the CAs is Let's Encrypt, by name or by directory URL.
    pub(super) fn uses_lets_encrypt(&self) -> bool {
        self.issuers.iter().any(AcmeDirectory::is_lets_encrypt)
    }

    pub(super) fn default_issuers() -> Vec<AcmeDirectory> {
        vec![AcmeDirectory::Known(KnownIssuer::LetsEncrypt)]
    }

    pub(super) fn is_default(issuers: &[AcmeDirectory]) -> bool {
        issuers == Self::default_issuers()
    }
}

/// The properties of a certificate that can change only through a new order.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct CertificateRequest {
    /// The DNS names and IP addresses, in [canonical form](canonical_name).
    pub names: BTreeSet<String>,
    pub key: CertificateKey,
    pub profile: Option<String>,
}

/// Returns the form in which DNS names and IP addresses are compared: lowercase, without a trailing dot, and with IPv6
/// addresses written as in RFC 5952.
pub fn canonical_name(name: &str) -> String {
    match name.parse::<IpAddr>() {
        Ok(address) => address.to_string(),
        Err(_) => name.trim_end_matches('.').to_ascii_lowercase(),
    }
}

/// Returns the names under which a certificate can cover `name`: the name itself, and the wildcard for its parent
/// domain. `name` must be in canonical form.
pub fn covering_names(name: &str) -> impl Iterator<Item = String> {
    let wildcard = name
        .split_once('.')
        .map(|(_, parent)| format!("*.{parent}"));
    std::iter::once(name.to_owned()).chain(wildcard)
}

/// Returns whether a certificate for `names` is valid for `name`. All names must be in canonical form.
pub fn covers_name(names: &BTreeSet<String>, name: &str) -> bool {
    names.contains(name) || covering_names(name).any(|covering| names.contains(&covering))
}

/// Returns the team that owns the certificate `name`, or `None` for an admin's certificate. The certificates of a team
/// are named `TEAM@HOST`.
pub fn certificate_team(name: &str) -> Option<&str> {
    name.split_once('@').map(|(team, _)| team)
}

/// Returns whether `name` equals `apex` or is a subdomain of it. Both must be in canonical form.
pub fn is_in_zone(name: &str, apex: &str) -> bool {
    let prefix = name.strip_suffix(apex);
    prefix.is_some_and(|prefix| prefix.is_empty() || prefix.ends_with('.'))
}

/// A DNS zone in which the fleet can write DNS-01 challenge records.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct WritableZone {
    pub provider: DnsProvider,
    /// The zone's name or Route 53 ID, as written in the spec.
    pub zone: String,
}

impl WritableZone {
    /// Returns the zone's canonical name, or `None` if the spec identifies the zone by ID.
    pub fn name(&self) -> Option<String> {
        let is_id = self.provider.zone_id(&self.zone).is_some();
        (!is_id).then(|| canonical_name(&self.zone))
    }
}

impl Spec {
    /// Returns the zones for the DNS-01 challenges of `entry`, in order of preference. `entry.zone` comes first. The
    /// zones in `dns.records` follow, longest name first. The list is empty if `entry` uses HTTP-01.
    pub fn challenge_zones(&self, entry: &AcmeCertificate) -> Vec<WritableZone> {
        if entry.challenge() != Challenge::Dns {
            return Vec::new();
        }
        let own_zone = entry.zone.iter().map(|zone| WritableZone {
            provider: entry.provider.clone().unwrap_or_default(),
            zone: zone.clone(),
        });
        let record_zones = self.dns.records.iter().map(|record| WritableZone {
            provider: record.provider.clone(),
            zone: record.zone.clone(),
        });
        let mut record_zones: Vec<_> = record_zones.collect();
        // Zones that are identified by ID have no name, and sort last.
        record_zones
            .sort_by_cached_key(|zone| std::cmp::Reverse(zone.name().map(|name| name.len())));
        let mut zones = Vec::new();
        for zone in own_zone.chain(record_zones) {
            if !zones.contains(&zone) {
                zones.push(zone);
            }
        }
        zones
    }

    /// Lists the places in the spec that refer to the certificate `name`. Each entry is one of:
    ///
    /// - the name of a frontend whose binds or `raw` lines mention the certificate
    /// - `"template"`
    /// - `"raw text"`, which stands for the top-level `raw` and for `haproxy_cfg`
    pub fn certificate_users(&self, name: &str) -> Vec<String> {
        let mentions =
            |text: &Option<String>| text.as_ref().is_some_and(|text| text.contains(name));
        let frontends = self.frontends.iter().filter(|frontend| {
            let tls = frontend.binds.iter().filter_map(|bind| bind.tls.as_ref());
            let mut references = tls.flat_map(|tls| &tls.certificates);
            let bind_options = frontend.binds.iter().flat_map(|bind| &bind.raw);
            let mut raw = frontend.raw.iter().chain(bind_options);
            references.any(|reference| reference == name) || raw.any(|text| text.contains(name))
        });
        let mut users: Vec<_> = frontends.map(|frontend| frontend.name.clone()).collect();
        if mentions(&self.template) {
            users.push("template".to_owned());
        }
        if mentions(&self.raw) || mentions(&self.haproxy_cfg) {
            users.push("raw text".to_owned());
        }
        users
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
#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize, Deserialize, JsonSchema)]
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
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
pub enum KnownIssuer {
    /// Let's Encrypt.
    LetsEncrypt,
}

/// A custom ACME CA.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct OtherIssuer {
    /// The name that identifies the CA in output.
    pub name: String,
    /// The ACME directory URL. Must start with `https://`.
    pub directory: String,
    /// The staging directory URL. Orders that are likely to fail are tried there first, because CAs rate-limit failed validations.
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
    pub(super) fn is_lets_encrypt(&self) -> bool {
        self.directory().contains(".api.letsencrypt.org/")
    }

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

    /// Returns the entry in `files` with the ACME server's CA certificate, or `None` for the system trust store.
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
