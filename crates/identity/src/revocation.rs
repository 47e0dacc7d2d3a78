//! Lists of certificates that an authority has taken back (RFC 5280 section 5).
//!
//! A list is believed because an authority of ours has signed it, wherever it comes from. It names certificates by their
//! serial numbers and, in an [extension](crate::extension) of our own, holders with a moment: all certificates that go back to
//! before it are revoked, also those that nobody has noted. Its `nextUpdate` is not looked at: a list that nobody has renewed
//! is still right about those whom it names, and the fleet must not stop because a person forgot it.
//!
//! - [`holder`]: holders of certificates, by whom these are revoked.
//! - [`known`]: all lists that somebody holds, as one.
//! - [`making`]: the next list of an authority or an issuer.

pub mod holder;
pub mod known;
pub(crate) mod making;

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

/// The label of a list in PEM.
pub(crate) const PEM_LABEL: &str = "X509 CRL";
/// The longest list, in bytes: room for some hundred thousand certificates.
pub const MAX_LIST_LEN: usize = 8 * 1024 * 1024;

/// Which authority: the beginning of its public key's SHA-256, in hexadecimal. Authorities of one fleet share their name.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct AuthorityId(String);

impl AuthorityId {
    /// As text.
    pub fn as_str(&self) -> &str {
        &self.0
    }

    /// Of each of these certificates that can be read.
    pub(crate) fn all(authorities: &[CertificateDer<'_>]) -> Vec<Self> {
        let parsed = authorities
            .iter()
            .filter_map(|der| X509Certificate::from_der(der.as_ref()).ok());
        parsed.map(|(_, authority)| Self::of(&authority)).collect()
    }

    pub(crate) fn of(certificate: &X509Certificate<'_>) -> Self {
        let digest =
            aws_lc_rs::digest::digest(&aws_lc_rs::digest::SHA256, certificate.public_key().raw);
        let digits = HEXLOWER.encode(digest.as_ref());
        Self(digits.chars().take(16).collect())
    }
}

impl fmt::Display for AuthorityId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(&self.0)
    }
}

/// Why a list does not count.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum RevocationError {
    /// Not a list.
    #[error(
        "not a certificate revocation list (PEM section X509 CRL); create one with `hafleet pki revoke`"
    )]
    NotAList,
    /// Nobody whom we trust has signed it.
    #[error("the certificate revocation list is not signed by a CA of this fleet")]
    NotSigned,
    /// It has no number to order it by.
    #[error(
        "the certificate revocation list has no valid CRL number; create it with `hafleet pki revoke`"
    )]
    NoNumber,
    /// Its holders cannot be read.
    #[error(
        "the certificate revocation list has malformed node and user entries; create it with `hafleet pki revoke`"
    )]
    BadHolders,
    /// Too long.
    #[error("the certificate revocation list is {found} bytes long; the limit is {MAX_LIST_LEN}")]
    TooLong {
        /// Its length in bytes.
        found: usize,
    },
}

/// A certificate that was taken back.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Revoked {
    /// Its serial number.
    pub serial: Serial,
    /// Since when.
    pub at: Timestamp,
}

/// A list whose signature was verified.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RevocationList {
    authority: AuthorityId,
    number: u64,
    revoked: Vec<Revoked>,
    holders: BTreeMap<Holder, Timestamp>,
    digest: Digest,
    der: Vec<u8>,
}

impl RevocationList {
    /// Reads a list, PEM or DER, that one of `authorities` has signed.
    ///
    /// # Errors
    /// When it cannot be read or none of them has.
    pub fn verified(
        list: &[u8],
        authorities: &[CertificateDer<'_>],
    ) -> Result<Self, RevocationError> {
        if list.len() > MAX_LIST_LEN {
            return Err(RevocationError::TooLong { found: list.len() });
        }
        let der = match CertificateRevocationListDer::from_pem_slice(list) {
            Ok(der) => der.as_ref().to_vec(),
            Err(_) => list.to_vec(),
        };
        let (rest, parsed) =
            CertificateRevocationList::from_der(&der).map_err(|_| RevocationError::NotAList)?;
        if !rest.is_empty() {
            return Err(RevocationError::NotAList);
        }
        let signed_by = |authority: &CertificateDer<'_>| {
            let (_, authority) = X509Certificate::from_der(authority.as_ref()).ok()?;
            let signed = parsed.verify_signature(authority.public_key());
            signed.ok().map(|()| AuthorityId::of(&authority))
        };
        let authority = authorities.iter().find_map(signed_by);
        let authority = authority.ok_or(RevocationError::NotSigned)?;
        let number = parsed
            .crl_number()
            .and_then(|number| u64::try_from(number).ok());
        let revoked = parsed.iter_revoked_certificates().map(|entry| Revoked {
            serial: Serial::new(entry.raw_serial()),
            at: Timestamp::from_second(entry.revocation_date.timestamp()).unwrap_or_default(),
        });
        let holders = Extension::RevokedHolders.value(parsed.extensions());
        let holders = holders.map_or(Ok(BTreeMap::new()), read_holders);
        Ok(Self {
            authority,
            number: number.ok_or(RevocationError::NoNumber)?,
            revoked: revoked.collect(),
            holders: holders.map_err(|_| RevocationError::BadHolders)?,
            digest: Digest::of(&der),
            der: der.clone(),
        })
    }

    /// The part that counts if an issuer of the fleet has signed it: people, and neither nodes nor issuers.
    pub(crate) fn of_people(mut self) -> Self {
        self.revoked.clear();
        self.holders
            .retain(|holder, _| matches!(holder, Holder::Person(_)));
        self
    }

    /// The authority that has signed it.
    pub fn authority(&self) -> &AuthorityId {
        &self.authority
    }

    /// Of two lists of one authority, the one with the higher number counts.
    pub fn number(&self) -> u64 {
        self.number
    }

    /// The certificates that it takes back.
    pub fn revoked(&self) -> &[Revoked] {
        &self.revoked
    }

    /// The holders of whom all certificates are taken back that go back to before a moment, and that moment.
    pub fn holders(&self) -> &BTreeMap<Holder, Timestamp> {
        &self.holders
    }

    /// Whether it takes back all that `other` does.
    pub fn covers(&self, other: &Self) -> bool {
        let own: BTreeSet<_> = self.revoked.iter().map(|revoked| &revoked.serial).collect();
        let mut serials = other.revoked.iter().map(|revoked| &revoked.serial);
        let mut holders = other.holders.iter();
        serials.all(|serial| own.contains(serial))
            && holders.all(|(holder, before)| self.holders.get(holder) >= Some(before))
    }

    /// Of [`RevocationList::der`].
    pub fn digest(&self) -> Digest {
        self.digest
    }

    /// As it was signed.
    pub fn der(&self) -> &[u8] {
        &self.der
    }

    /// The same as PEM (RFC 7468).
    pub fn to_pem(&self) -> String {
        to_pem(PEM_LABEL, &self.der)
    }
}

/// The lists in a file that may have several, PEM one after the other; or one, DER.
pub fn split(file: &[u8]) -> Vec<Vec<u8>> {
    let lists = CertificateRevocationListDer::pem_slice_iter(file);
    let lists: Vec<_> = lists
        .filter_map(|list| Some(list.ok()?.as_ref().to_vec()))
        .collect();
    if lists.is_empty() {
        return vec![file.to_vec()];
    }
    lists
}

/// Writes the extension by which a list names holders: a sequence of pairs, each the holder (`UTF8String`) and the moment
/// (`GeneralizedTime`).
pub(crate) fn write_holders(holders: &BTreeMap<Holder, Timestamp>, writer: DERWriter<'_>) {
    writer.write_sequence(|writer| {
        for (holder, before) in holders {
            writer.next().write_sequence(|writer| {
                writer.next().write_utf8_string(&holder.to_path());
                write_time(*before, writer.next());
            });
        }
    });
}

/// Reads what [`write_holders`] writes. Kinds of holders that are not known here are left out: a later version may have more.
fn read_holders(der: &[u8]) -> ASN1Result<BTreeMap<Holder, Timestamp>> {
    let mut holders = BTreeMap::new();
    yasna::parse_der(der, |reader| {
        reader.read_sequence_of(|pair| {
            pair.read_sequence(|parts| {
                let holder = Holder::from_path(&parts.next().read_utf8string()?);
                let before = read_time(parts.next())?;
                holders.extend(holder.map(|holder| (holder, before)));
                Ok(())
            })
        })
    })?;
    Ok(holders)
}

#[cfg(test)]
#[path = "revocation/revocation_tests.rs"]
mod tests;
