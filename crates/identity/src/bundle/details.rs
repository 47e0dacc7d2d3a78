//! Parsing of the certificates in a *bundle*: a certificate with its chain and private key.

use std::collections::BTreeSet;

use aws_lc_rs::digest::{Algorithm, SHA1_FOR_LEGACY_USE_ONLY, SHA256, digest};
use data_encoding::HEXLOWER;
use hafleet_model::spec::{CertificateKey, canonical_name};
use jiff::Timestamp;
use rustls::pki_types::CertificateDer;
use x509_parser::certificate::X509Certificate;
use x509_parser::extensions::{GeneralName, ParsedExtension};
use x509_parser::prelude::FromDer as _;
use x509_parser::public_key::PublicKey;

use super::BundleError;

const ED25519_OID: &str = "1.3.101.112";
const ED448_OID: &str = "1.3.101.113";

/// The parsed contents of one certificate in a [`super::Bundle`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct BundleCertificate {
    /// The subject's distinguished name, such as `CN=www.example.com`.
    pub subject: String,
    pub issuer: String,
    /// The subject alternative names, such as `www.example.com` or `192.0.2.1`.
    pub names: Vec<String>,
    pub not_before: Timestamp,
    pub not_after: Timestamp,
    /// The serial number in hexadecimal.
    pub serial: String,
    /// The SHA-256 fingerprint in hexadecimal, which users compare with the certificate that a client received.
    pub sha256: String,
    /// The SHA-1 fingerprint in hexadecimal, for comparison with HAProxy's `show ssl cert`. Not used for security.
    pub sha1: String,
    /// The key type and size, such as `RSA 2048` or `ECDSA 256`.
    pub key: String,
    pub is_ca: bool,
    pub is_self_issued: bool,
}

impl BundleCertificate {
    /// Returns [`Self::names`] in the form in which they are compared with the names in a spec.
    pub fn canonical_names(&self) -> BTreeSet<String> {
        self.names.iter().map(|name| canonical_name(name)).collect()
    }

    /// Returns the type of the key. Every key other than RSA counts as ECDSA.
    pub fn key_type(&self) -> CertificateKey {
        match self.key.starts_with("RSA") {
            true => CertificateKey::Rsa,
            false => CertificateKey::Ecdsa,
        }
    }
}

/// The fields that link a certificate to its issuer. `subject`, `issuer` and `public_key` are DER-encoded.
#[derive(Clone)]
pub(super) struct ChainLinks {
    pub(super) subject: Vec<u8>,
    pub(super) issuer: Vec<u8>,
    pub(super) key_id: Option<Vec<u8>>,
    pub(super) issuer_key_id: Option<Vec<u8>>,
    pub(super) public_key: Vec<u8>,
    pub(super) not_after_unix_secs: i64,
}

impl ChainLinks {
    pub(super) fn is_same_ca(&self, other: &Self) -> bool {
        (&self.subject, &self.public_key) == (&other.subject, &other.public_key)
    }
}

pub(super) fn parse_details(der: &CertificateDer<'_>) -> Result<BundleCertificate, BundleError> {
    let certificate = parse(der)?;
    let validity = certificate.validity();
    let time = |seconds: i64| {
        Timestamp::from_second(seconds).map_err(|error| BundleError::NotX509 {
            reason: error.to_string(),
        })
    };
    Ok(BundleCertificate {
        subject: certificate.subject().to_string(),
        issuer: certificate.issuer().to_string(),
        names: alternative_names(&certificate),
        not_before: time(validity.not_before.timestamp())?,
        not_after: time(validity.not_after.timestamp())?,
        serial: HEXLOWER.encode(certificate.raw_serial()),
        sha256: fingerprint(&SHA256, der),
        sha1: fingerprint(&SHA1_FOR_LEGACY_USE_ONLY, der),
        key: key_type(&certificate),
        is_ca: certificate.is_ca(),
        is_self_issued: certificate.subject().as_raw() == certificate.issuer().as_raw(),
    })
}

pub(super) fn parse_links(der: &CertificateDer<'_>) -> Result<ChainLinks, BundleError> {
    let certificate = parse(der)?;
    let mut links = ChainLinks {
        subject: certificate.subject().as_raw().to_vec(),
        issuer: certificate.issuer().as_raw().to_vec(),
        key_id: None,
        issuer_key_id: None,
        public_key: certificate.public_key().raw.to_vec(),
        not_after_unix_secs: certificate.validity().not_after.timestamp(),
    };
    for extension in certificate.extensions() {
        match extension.parsed_extension() {
            ParsedExtension::SubjectKeyIdentifier(id) => links.key_id = Some(id.0.to_vec()),
            ParsedExtension::AuthorityKeyIdentifier(id) => {
                links.issuer_key_id = id.key_identifier.as_ref().map(|id| id.0.to_vec());
            }
            _ => {}
        }
    }
    Ok(links)
}

fn parse<'a>(der: &'a CertificateDer<'_>) -> Result<X509Certificate<'a>, BundleError> {
    let not_x509 = |reason: String| BundleError::NotX509 { reason };
    let (rest, certificate) =
        X509Certificate::from_der(der.as_ref()).map_err(|error| not_x509(error.to_string()))?;
    if rest.is_empty() {
        Ok(certificate)
    } else {
        Err(not_x509(format!("{} trailing bytes", rest.len())))
    }
}

fn alternative_names(certificate: &X509Certificate<'_>) -> Vec<String> {
    let Ok(Some(extension)) = certificate.subject_alternative_name() else {
        return Vec::new();
    };
    let format_name = |name: &GeneralName<'_>| match name {
        GeneralName::DNSName(host) => (*host).to_owned(),
        GeneralName::URI(uri) => (*uri).to_owned(),
        GeneralName::IPAddress(bytes) => {
            let v4 = <[u8; 4]>::try_from(*bytes).map(std::net::IpAddr::from);
            let v6 = <[u8; 16]>::try_from(*bytes).map(std::net::IpAddr::from);
            v4.or(v6)
                .map_or_else(|_| HEXLOWER.encode(bytes), |address| address.to_string())
        }
        other => other.to_string(),
    };
    extension
        .value
        .general_names
        .iter()
        .map(format_name)
        .collect()
}

fn key_type(certificate: &X509Certificate<'_>) -> String {
    let key = certificate.public_key();
    match key.parsed() {
        Ok(PublicKey::RSA(rsa)) => format!("RSA {}", rsa.key_size()),
        Ok(PublicKey::EC(point)) => format!("ECDSA {}", point.key_size()),
        _ => match key.algorithm.algorithm.to_id_string().as_str() {
            ED25519_OID => "Ed25519".to_owned(),
            ED448_OID => "Ed448".to_owned(),
            other => other.to_owned(),
        },
    }
}

fn fingerprint(algorithm: &'static Algorithm, der: &CertificateDer<'_>) -> String {
    HEXLOWER.encode(digest(algorithm, der.as_ref()).as_ref())
}
