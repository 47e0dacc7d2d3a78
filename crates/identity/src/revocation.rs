//! Certificate revocation lists (CRLs, RFC 5280 section 5).
//!
//! A CRL is accepted from any source if a trusted CA signed it. Standard entries revoke certificates by serial number.
//!
//! A private [extension](crate::extension), the *revoked-holders extension*, revokes certificates by name, so the
//! signer needs no record of serial numbers. Each entry in the extension has a [`Holder`], such as a node or user, and
//! a *cutoff* time. The entry revokes the holder's certificates whose validity began before the cutoff. It also revokes
//! an intermediate CA's renewals of those certificates.
//!
//! `nextUpdate` is ignored. The entries of a stale CRL are still correct, and the fleet must keep working if an
//! operator forgets to reissue the CRL.

pub mod holder;
pub mod merged;
pub(crate) mod signing;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use data_encoding::HEXLOWER;
use hafleet_model::Digest;
use jiff::Timestamp;
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, CertificateRevocationListDer};
use x509_parser::certificate::X509Certificate;
use x509_parser::prelude::FromDer as _;
use x509_parser::revocation_list::CertificateRevocationList;
use yasna::{ASN1Result, DERWriter};

use crate::certificate::{Serial, to_pem};
use crate::extension::{Extension, read_time, write_time};
pub use holder::Holder;

pub(crate) const PEM_LABEL: &str = "X509 CRL";
/// The maximum size of a CRL in bytes, which is enough for a few hundred thousand certificates.
pub const MAX_LIST_LEN: usize = 8 * 1024 * 1024;

const CA_ID_HEX_DIGITS: usize = 16;

/// A CA's ID: the first hexadecimal digits of the SHA-256 digest of its public key. The subject cannot serve as an ID,
/// because several CAs of a fleet can have the same subject.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct CaId(String);

impl CaId {
    pub fn as_str(&self) -> &str {
        &self.0
    }

    /// Returns the IDs of `cas`, skipping malformed certificates.
    pub(crate) fn from_certificates(cas: &[CertificateDer<'_>]) -> Vec<Self> {
        let parsed = cas
            .iter()
            .filter_map(|der| X509Certificate::from_der(der.as_ref()).ok());
        parsed.map(|(_, ca)| Self::from_certificate(&ca)).collect()
    }

    pub(crate) fn from_certificate(certificate: &X509Certificate<'_>) -> Self {
        let digest =
            aws_lc_rs::digest::digest(&aws_lc_rs::digest::SHA256, certificate.public_key().raw);
        let digits = HEXLOWER.encode(digest.as_ref());
        Self(digits.chars().take(CA_ID_HEX_DIGITS).collect())
    }
}

impl fmt::Display for CaId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(&self.0)
    }
}

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum RevocationError {
    #[error(
        "not a certificate revocation list (PEM section X509 CRL); create one with `hafleet pki revoke`"
    )]
    NotACrl,
    #[error("the certificate revocation list is not signed by a CA of this fleet")]
    NotSigned,
    #[error(
        "the certificate revocation list has no valid CRL number; create it with `hafleet pki revoke`"
    )]
    NoNumber,
    /// The revoked-holders extension is malformed.
    #[error(
        "the certificate revocation list has malformed node and user entries; create it with `hafleet pki revoke`"
    )]
    BadHolders,
    #[error("the certificate revocation list is {found} bytes long; the limit is {MAX_LIST_LEN}")]
    TooLong { found: usize },
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RevokedCertificate {
    pub serial: Serial,
    pub at: Timestamp,
}

/// A CRL with a verified signature.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RevocationList {
    signer: CaId,
    number: u64,
    revoked: Vec<RevokedCertificate>,
    holders: BTreeMap<Holder, Timestamp>,
    digest: Digest,
    der: Vec<u8>,
}

impl RevocationList {
    /// Parses a PEM or DER CRL and verifies that one of `cas` signed it.
    ///
    /// # Errors
    /// Fails if the CRL is malformed or too long, or none of `cas` signed it.
    pub fn verify(crl: &[u8], cas: &[CertificateDer<'_>]) -> Result<Self, RevocationError> {
        if crl.len() > MAX_LIST_LEN {
            return Err(RevocationError::TooLong { found: crl.len() });
        }
        let der = match CertificateRevocationListDer::from_pem_slice(crl) {
            Ok(der) => der.as_ref().to_vec(),
            Err(_) => crl.to_vec(),
        };
        let (trailing_bytes, parsed) =
            CertificateRevocationList::from_der(&der).map_err(|_| RevocationError::NotACrl)?;
        if !trailing_bytes.is_empty() {
            return Err(RevocationError::NotACrl);
        }
        let id_if_signer = |ca: &CertificateDer<'_>| {
            let (_, ca) = X509Certificate::from_der(ca.as_ref()).ok()?;
            let signed = parsed.verify_signature(ca.public_key());
            signed.ok().map(|()| CaId::from_certificate(&ca))
        };
        let signer = cas.iter().find_map(id_if_signer);
        let signer = signer.ok_or(RevocationError::NotSigned)?;
        let number = parsed
            .crl_number()
            .and_then(|number| u64::try_from(number).ok());
        let revoked = parsed
            .iter_revoked_certificates()
            .map(|entry| RevokedCertificate {
                serial: Serial::new(entry.raw_serial()),
                at: Timestamp::from_second(entry.revocation_date.timestamp()).unwrap_or_default(),
            });
        let holders = Extension::RevokedHolders.value(parsed.extensions());
        let holders = holders.map_or(Ok(BTreeMap::new()), read_holders);
        Ok(Self {
            signer,
            number: number.ok_or(RevocationError::NoNumber)?,
            revoked: revoked.collect(),
            holders: holders.map_err(|_| RevocationError::BadHolders)?,
            digest: Digest::of(&der),
            der: der.clone(),
        })
    }

    /// Restricts an intermediate CA's CRL, which may revoke only users. Keeps only the entries that revoke users by
    /// name. A serial number could belong to a node or a CA, so none is kept. The signed DER is unchanged.
    pub(crate) fn retain_users(mut self) -> Self {
        self.revoked.clear();
        self.holders
            .retain(|holder, _| matches!(holder, Holder::User(_)));
        self
    }

    pub fn signer(&self) -> &CaId {
        &self.signer
    }

    /// Returns the CRL number, which orders the CRLs of one CA.
    pub fn number(&self) -> u64 {
        self.number
    }

    pub fn revoked(&self) -> &[RevokedCertificate] {
        &self.revoked
    }

    /// Returns the revoked holders and their cutoffs.
    pub fn holders(&self) -> &BTreeMap<Holder, Timestamp> {
        &self.holders
    }

    /// Returns whether this CRL revokes everything that `other` revokes.
    pub fn covers(&self, other: &Self) -> bool {
        let own_serials: BTreeSet<_> = self.revoked.iter().map(|revoked| &revoked.serial).collect();
        let mut serials = other.revoked.iter().map(|revoked| &revoked.serial);
        let mut holders = other.holders.iter();
        serials.all(|serial| own_serials.contains(serial))
            && holders.all(|(holder, cutoff)| self.holders.get(holder) >= Some(cutoff))
    }

    /// Returns the digest of the DER encoding.
    pub fn digest(&self) -> Digest {
        self.digest
    }

    pub fn der(&self) -> &[u8] {
        &self.der
    }

    pub fn to_pem(&self) -> String {
        to_pem(PEM_LABEL, &self.der)
    }
}

/// Splits a file into DER CRLs. The file contains either concatenated PEM CRLs or a single DER CRL.
pub fn split(file: &[u8]) -> Vec<Vec<u8>> {
    let crls = CertificateRevocationListDer::pem_slice_iter(file);
    let crls: Vec<_> = crls
        .filter_map(|crl| Some(crl.ok()?.as_ref().to_vec()))
        .collect();
    if crls.is_empty() {
        return vec![file.to_vec()];
    }
    crls
}

/// Writes the revoked-holders extension: a sequence of (holder as `UTF8String`, cutoff as `GeneralizedTime`) pairs.
pub(crate) fn write_holders(holders: &BTreeMap<Holder, Timestamp>, writer: DERWriter<'_>) {
    writer.write_sequence(|writer| {
        for (holder, cutoff) in holders {
            writer.next().write_sequence(|writer| {
                writer.next().write_utf8_string(&holder.to_path());
                write_time(*cutoff, writer.next());
            });
        }
    });
}

/// Parses the output of [`write_holders`]. Skips unknown kinds of holder, which a later version may add.
fn read_holders(der: &[u8]) -> ASN1Result<BTreeMap<Holder, Timestamp>> {
    let mut holders = BTreeMap::new();
    yasna::parse_der(der, |reader| {
        reader.read_sequence_of(|pair| {
            pair.read_sequence(|parts| {
                let holder = Holder::from_path(&parts.next().read_utf8string()?);
                let cutoff = read_time(parts.next())?;
                holders.extend(holder.map(|holder| (holder, cutoff)));
                Ok(())
            })
        })
    })?;
    Ok(holders)
}

#[cfg(test)]
#[path = "revocation/revocation_tests.rs"]
mod tests;
