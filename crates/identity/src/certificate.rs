//! Facts of a certificate. DER is taken apart here alone.

use std::net::IpAddr;
use std::time::Duration;

use data_encoding::{HEXLOWER, HEXLOWER_PERMISSIVE};
use jiff::{SignedDuration, Timestamp};
use pem::{EncodeConfig, LineEnding, Pem};
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject as _;
use x509_parser::certificate::X509Certificate;
use x509_parser::extensions::GeneralName;
use x509_parser::prelude::FromDer as _;

use crate::authority::CLOCK_SKEW;
use crate::extension::{self, Extension};
use crate::issuer;
use crate::principal::{Identity, IdentityError};
use crate::revocation::Holder;

/// A certificate's serial number, without leading zeros; zero is one byte. Displayed in hexadecimal.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Serial(Vec<u8>);

impl Serial {
    /// From its bytes, most significant first.
    pub fn new(bytes: &[u8]) -> Self {
        let first = bytes.iter().position(|byte| *byte != 0);
        let significant = first.and_then(|first| bytes.get(first..));
        Self(significant.unwrap_or(&[0]).to_vec())
    }

    /// Its bytes, most significant first.
    pub fn as_bytes(&self) -> &[u8] {
        &self.0
    }
}

impl std::fmt::Display for Serial {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(&HEXLOWER.encode(&self.0))
    }
}

impl std::str::FromStr for Serial {
    type Err = CertificateError;

    /// Reads hexadecimal digits, with or without colons between them.
    fn from_str(text: &str) -> Result<Self, CertificateError> {
        let bad = || CertificateError::BadSerial {
            found: text.chars().take(80).collect(),
        };
        let digits: Vec<u8> = text.bytes().filter(|byte| *byte != b':').collect();
        if digits.is_empty() || digits.len() > 40 {
            return Err(bad());
        }
        let bytes = HEXLOWER_PERMISSIVE.decode(&digits);
        bytes.map(|bytes| Self::new(&bytes)).map_err(|_| bad())
    }
}

/// The facts of a certificate, for people.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CertificateFacts {
    /// Its holder; none for an authority, which names a fleet only by its common name.
    pub identity: Option<Identity>,
    /// The subject, as text: `CN=hafleet shop`.
    pub subject: String,
    /// Valid from.
    pub not_before: Timestamp,
    /// Valid until.
    pub not_after: Timestamp,
    /// Its alternative names, written `DNS:lb1`, `IP:10.0.0.1`, `URI:spiffe://…`.
    pub sans: Vec<String>,
    /// The addresses among them.
    pub addresses: Vec<IpAddr>,
    /// Whether it may sign others.
    pub is_authority: bool,
    /// Its serial number.
    pub serial: Serial,
    /// Its issuer, as text.
    pub issuer: String,
    /// Since when its holder has had certificates without anybody who vouched anew: that of one that an issuer renewed goes
    /// back to the first, and any other to its own beginning.
    pub held_since: Timestamp,
    /// Whether its holder's access ends at `not_after`. Nothing renews such a certificate.
    pub is_temporary: bool,
}

/// All by which a certificate can be taken back.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Revocable {
    /// Its serial number.
    pub serial: Serial,
    /// Its holder; none when it names nobody.
    pub holder: Option<Holder>,
    /// See [`CertificateFacts::held_since`].
    pub held_since: Timestamp,
}

impl CertificateFacts {
    /// From when on an issuer renews it: the last third of its life. Clocks may be apart by as much as certificates allow.
    pub fn renewable_from(&self) -> Timestamp {
        let life = self.not_after.duration_since(self.not_before);
        let skew = SignedDuration::from_secs(CLOCK_SKEW.as_secs().cast_signed());
        let from = self.not_after.checked_sub(life / 3 + skew);
        from.unwrap_or(self.not_before)
    }

    /// For how long it was asked for.
    pub fn lifetime(&self) -> Duration {
        let life = self.not_after.duration_since(self.not_before);
        let life = Duration::try_from(life).unwrap_or_default();
        life.saturating_sub(CLOCK_SKEW)
    }

    /// All by which it can be taken back.
    pub fn revocable(&self) -> Revocable {
        let principal = self.identity.as_ref().map(|identity| &identity.principal);
        let issuer = || issuer::node_of(&self.subject).map(Holder::Issuer);
        Revocable {
            serial: self.serial.clone(),
            holder: principal.map(Holder::from).or_else(issuer),
            held_since: self.held_since,
        }
    }
}

/// A certificate that cannot be used.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[expect(missing_docs, reason = "messages say what their fields are")]
pub enum CertificateError {
    /// No PEM section `CERTIFICATE`.
    #[error(
        "no PEM certificate found; expected a section between BEGIN CERTIFICATE and END CERTIFICATE"
    )]
    NotPem,
    /// Not X.509.
    #[error("not an X.509 certificate: {reason}")]
    NotX509 { reason: String },
    /// The names contradict themselves or are of no known kind.
    #[error("invalid subject alternative names: {reason}")]
    BadNames { reason: String },
    /// Not a serial number.
    #[error("{found:?} is not a serial number; expected up to 40 hexadecimal digits")]
    BadSerial { found: String },
    /// No SPIFFE id.
    #[error("the certificate has no identity (no spiffe:// URI)")]
    NoIdentity,
    /// Renewal of a temporary certificate was requested.
    #[error(
        "the certificate was issued with --expires-in and cannot be renewed; an admin can issue a \
         new one with `hafleet pki issue`"
    )]
    Temporary,
    /// More than one SPIFFE id (the X509-SVID standard, section 2, allows exactly one).
    #[error("the certificate's identity is ambiguous: it has more than one URI name")]
    ManyIdentities,
    /// A SPIFFE id that is not one of ours.
    #[error("the certificate's identity is invalid: {0}")]
    BadIdentity(#[from] IdentityError),
}

/// Takes the first certificate of a PEM text apart.
///
/// # Errors
/// When there is none or it cannot be parsed. A certificate without an identity is described, not refused.
pub fn describe(pem: &str) -> Result<CertificateFacts, CertificateError> {
    let der =
        CertificateDer::from_pem_slice(pem.as_bytes()).map_err(|_| CertificateError::NotPem)?;
    facts(&der)
}

/// Takes a certificate apart.
///
/// # Errors
/// When it cannot be parsed.
pub fn facts(der: &CertificateDer<'_>) -> Result<CertificateFacts, CertificateError> {
    let certificate = parse(der)?;
    let names = Names::of(&certificate)?;
    let identity = match names.identity() {
        Ok(identity) => Some(identity),
        Err(CertificateError::NoIdentity) => None,
        Err(error) => return Err(error),
    };
    let time = |seconds: i64| {
        Timestamp::from_second(seconds).map_err(|error| CertificateError::NotX509 {
            reason: error.to_string(),
        })
    };
    let not_before = time(certificate.validity().not_before.timestamp())?;
    let held_since = Extension::HeldSince.value(certificate.extensions());
    let held_since = held_since.map(|der| yasna::parse_der(der, extension::read_time));
    let held_since = held_since.transpose();
    let held_since = held_since.map_err(|error| CertificateError::NotX509 {
        reason: format!("invalid held-since extension: {error}"),
    })?;
    Ok(CertificateFacts {
        identity,
        is_temporary: names.uris.iter().any(|uri| Identity::is_temporary_uri(uri)),
        subject: certificate.subject().to_string(),
        held_since: held_since.map_or(not_before, |since| since.min(not_before)),
        not_before,
        not_after: time(certificate.validity().not_after.timestamp())?,
        addresses: names.addresses.clone(),
        sans: names.written(),
        is_authority: certificate.is_ca(),
        serial: Serial::new(certificate.raw_serial()),
        issuer: certificate.issuer().to_string(),
    })
}

/// The holder of a certificate, with the addresses that it grants.
pub(crate) fn holder(
    der: &CertificateDer<'_>,
) -> Result<(Identity, Vec<IpAddr>), CertificateError> {
    let certificate = parse(der)?;
    let names = Names::of(&certificate)?;
    Ok((names.identity()?, names.addresses))
}

/// By what each certificate of a chain can be taken back.
///
/// # Errors
/// When one of them cannot be read.
pub(crate) fn revocables<'a>(
    chain: impl IntoIterator<Item = &'a CertificateDer<'a>>,
) -> Result<Vec<Revocable>, CertificateError> {
    let facts = chain.into_iter().map(facts);
    facts.map(|facts| Ok(facts?.revocable())).collect()
}

/// Whether one of `authorities` has signed a certificate.
pub(crate) fn is_signed_by_any(
    der: &CertificateDer<'_>,
    authorities: &[CertificateDer<'_>],
) -> bool {
    let Ok(certificate) = parse(der) else {
        return false;
    };
    let mut authorities = authorities.iter().filter_map(|der| parse(der).ok());
    // The name is compared first, which costs nothing.
    authorities.any(|authority| {
        let key = Some(authority.public_key());
        certificate.issuer().as_raw() == authority.subject().as_raw()
            && certificate.verify_signature(key).is_ok()
    })
}

/// DER as PEM (RFC 7468), where `label` says what it is.
pub(crate) fn to_pem(label: &str, der: &[u8]) -> String {
    let config = EncodeConfig::new().set_line_ending(LineEnding::LF);
    pem::encode_config(&Pem::new(label, der), config)
}

/// Whether a certificate says that one of `authorities` issued it.
pub(crate) fn is_issued_by(leaf: &CertificateDer<'_>, authorities: &[CertificateDer<'_>]) -> bool {
    let Ok(leaf) = parse(leaf) else {
        return false;
    };
    let mut authorities = authorities.iter().filter_map(|der| parse(der).ok());
    authorities.any(|authority| authority.subject().as_raw() == leaf.issuer().as_raw())
}

fn parse<'a>(der: &'a CertificateDer<'_>) -> Result<X509Certificate<'a>, CertificateError> {
    let (rest, certificate) =
        X509Certificate::from_der(der.as_ref()).map_err(|error| CertificateError::NotX509 {
            reason: error.to_string(),
        })?;
    if !rest.is_empty() {
        return Err(CertificateError::NotX509 {
            reason: format!("{} trailing bytes", rest.len()),
        });
    }
    Ok(certificate)
}

#[derive(Default)]
struct Names {
    uris: Vec<String>,
    hosts: Vec<String>,
    addresses: Vec<IpAddr>,
}

impl Names {
    fn of(certificate: &X509Certificate<'_>) -> Result<Self, CertificateError> {
        let extension =
            certificate
                .subject_alternative_name()
                .map_err(|error| CertificateError::BadNames {
                    reason: error.to_string(),
                })?;
        let mut names = Self::default();
        for name in extension
            .iter()
            .flat_map(|extension| &extension.value.general_names)
        {
            match name {
                GeneralName::URI(uri) => names.uris.push((*uri).to_owned()),
                GeneralName::DNSName(host) => names.hosts.push((*host).to_owned()),
                GeneralName::IPAddress(bytes) => names.addresses.push(address(bytes)?),
                GeneralName::Invalid(..) => {
                    return Err(CertificateError::BadNames {
                        reason: "a name is malformed".to_owned(),
                    });
                }
                _ => {}
            }
        }
        Ok(names)
    }

    fn identity(&self) -> Result<Identity, CertificateError> {
        match self.uris.as_slice() {
            [] => Err(CertificateError::NoIdentity),
            [uri] => Ok(Identity::from_uri(uri)?),
            _ => Err(CertificateError::ManyIdentities),
        }
    }

    fn written(&self) -> Vec<String> {
        let uris = self.uris.iter().map(|uri| format!("URI:{uri}"));
        let hosts = self.hosts.iter().map(|host| format!("DNS:{host}"));
        let addresses = self.addresses.iter().map(|address| format!("IP:{address}"));
        uris.chain(hosts).chain(addresses).collect()
    }
}

fn address(bytes: &[u8]) -> Result<IpAddr, CertificateError> {
    let v4 = <[u8; 4]>::try_from(bytes).map(IpAddr::from);
    let v6 = <[u8; 16]>::try_from(bytes).map(IpAddr::from);
    v4.or(v6).map_err(|_| CertificateError::BadNames {
        reason: format!("an IP address is {} bytes long", bytes.len()),
    })
}
