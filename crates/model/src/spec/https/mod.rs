//! The `https` preset of a frontend, which implies its binds, certificates, redirect and forwarded headers.
//!
//! [`expand`] writes the implied fields into the untyped spec, so validation and all later code see an ordinary
//! frontend. The certificates for teams' hosts are added when their parts are merged (`team::https`).

mod expansion;

use std::fmt;
use std::net::IpAddr;

use schemars::{JsonSchema, Schema, SchemaGenerator, json_schema};
use serde::de::value::MapAccessDeserializer;
use serde::de::{Deserializer, Error, MapAccess, Unexpected, Visitor};
use serde::{Deserialize, Serialize};

pub(super) use expansion::{Expansion, append, expand};

use super::validate::is_host_pattern;
use super::{
    AcmeCertificate, AcmeDirectory, Bind, BindAddress, BindTls, ClientVerify, Frontend, Mode,
    TlsVersion, canonical_name,
};
use crate::secrets::CertificateName;

const AUTO: &str = "auto";
const HTTP_PORT: u16 = 80;
const HTTPS_PORT: u16 = 443;

/// Top-level domains that are reserved, or widely used in private networks. Adding one would invalidate stored specs.
const PRIVATE_SUFFIXES: [&str; 15] = [
    "alt",
    "arpa",
    "corp",
    "example",
    "home",
    "internal",
    "intranet",
    "invalid",
    "lan",
    "local",
    "localdomain",
    "localhost",
    "onion",
    "private",
    "test",
];

/// The settings of the `https` preset.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct Https {
    /// The ACME CAs to order from, also for the frontend's teams that have no `issuers`. Defaults to Let's Encrypt.
    #[serde(default = "AcmeCertificate::default_issuers")]
    pub issuers: Vec<AcmeDirectory>,
}

impl Frontend {
    /// Returns the TLS bind that the preset implies, if the frontend lacks it. HAProxy cannot listen for TLS without a
    /// certificate, so a frontend that has only teams' hosts gets this bind with the first team certificate.
    pub(super) fn deferred_tls_bind(&self) -> Option<Bind> {
        let is_expanded = self.https.is_some() && self.mode == Mode::Http;
        if !is_expanded || self.binds.iter().any(|bind| bind.tls.is_some()) {
            return None;
        }
        Some(Bind {
            address: BindAddress::Any,
            port: HTTPS_PORT,
            tls: Some(BindTls {
                certificates: Vec::new(),
                alpn: None,
                min_version: TlsVersion::default(),
                ciphers: None,
                client_ca: None,
                client_verify: ClientVerify::default(),
                client_header: None,
            }),
            accept_proxy: false,
            http3: false,
            raw: Vec::new(),
        })
    }
}

/// Converts the `host` of a rule to the form in which a certificate lists it.
pub(super) fn subject_name(host: &str) -> String {
    canonical_name(host.trim_matches(['[', ']']))
}

/// Returns why the preset cannot order the certificate `name` for `host` from `issuers`, and the remedy. `other_ca`
/// tells the author of the rule how to select another CA.
pub(super) fn order_error(
    (name, host): (&str, &str),
    issuers: &[AcmeDirectory],
    other_ca: &str,
) -> Option<String> {
    let is_private = (host.rsplit_once('.')).is_none_or(|(_, top)| PRIVATE_SUFFIXES.contains(&top));
    let problem = if host.parse::<IpAddr>().is_ok() {
        "is an IP address: list it in an entry of `certificates`".to_owned()
    } else if !is_host_pattern(host) || host.contains('_') {
        "is not valid in a certificate: use a name such as www.example.com".to_owned()
    } else if host.starts_with('*') {
        "is a wildcard, which needs the DNS-01 challenge: list it in an entry of `certificates`, or list each host"
            .to_owned()
    } else if is_private && issuers.first().is_some_and(AcmeDirectory::is_lets_encrypt) {
        format!("is a private name, which Let's Encrypt cannot validate: {other_ca}")
    } else if CertificateName::new(name).is_err() {
        "is not usable as a certificate's name: list it in an entry of `certificates` that has another name".to_owned()
    } else {
        return None;
    };
    Some(format!(
        "the `https` preset cannot order a certificate, because {host:?} {problem}"
    ))
}

/// Returns the schema that accepts `auto`, the settings or null.
pub(super) fn schema(generator: &mut SchemaGenerator) -> Schema {
    let settings = generator.subschema_for::<Https>();
    json_schema!({"anyOf": [{"type": "string", "const": AUTO}, settings, {"type": "null"}]})
}

/// Deserializes a mapping as the settings, `auto` as the default settings, and null as `None`.
pub(super) fn deserialize<'de, D: Deserializer<'de>>(
    deserializer: D,
) -> Result<Option<Https>, D::Error> {
    deserializer.deserialize_any(HttpsVisitor)
}

struct HttpsVisitor;

impl<'de> Visitor<'de> for HttpsVisitor {
    type Value = Option<Https>;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("`auto`, or a mapping with `issuers`")
    }

    fn visit_str<E: Error>(self, text: &str) -> Result<Self::Value, E> {
        if text != AUTO {
            return Err(E::invalid_value(Unexpected::Str(text), &self));
        }
        let issuers = AcmeCertificate::default_issuers();
        Ok(Some(Https { issuers }))
    }

    fn visit_unit<E: Error>(self) -> Result<Self::Value, E> {
        Ok(None)
    }

    fn visit_map<A: MapAccess<'de>>(self, map: A) -> Result<Self::Value, A::Error> {
        Https::deserialize(MapAccessDeserializer::new(map)).map(Some)
    }
}

#[cfg(test)]
mod tests;
