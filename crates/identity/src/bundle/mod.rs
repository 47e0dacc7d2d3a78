//! A *bundle* is a certificate that HAProxy serves to its clients (the *leaf*), with its chain and private key.
//!
//! Users supply any number of files in any order. [`Bundle::read`] sorts their contents into the order that HAProxy
//! requires: the leaf, the chain starting with the leaf's issuer, the key, and any DH parameters. It rejects a key or
//! chain that does not match the leaf. For the certificates that identify nodes and users, see [`crate::certificate`].

mod binary;
mod chain;
mod details;
mod placeholder;
mod sections;

use std::sync::Arc;

use hafleet_model::secrets::Confidential;
use jiff::Timestamp;
use rustls::crypto::aws_lc_rs;
use rustls::sign::SigningKey;

use chain::OrderedChain;
use sections::Key;

pub use binary::{BinaryFormatError, convert_to_pem};
pub use details::BundleCertificate;

/// The reason why files do not form a valid bundle. Messages never contain key material.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum BundleError {
    /// A BEGIN line without a matching END line, or the reverse.
    #[error("a PEM section is truncated; copy the complete files again")]
    Truncated,
    #[error("cannot decode the PEM section {label}; copy the complete file again")]
    Malformed { label: String },
    #[error("unexpected PEM section {label}; provide only the certificate, its chain and its key")]
    UnknownSection { label: String },
    #[error(
        "the private key is encrypted, and HAProxy cannot prompt for a password; decrypt it with \
         `openssl pkey -in KEY -out PLAIN`"
    )]
    EncryptedKey,
    #[error("no certificate found; expected a CERTIFICATE section in PEM format")]
    NoCertificate,
    #[error(
        "no private key found; expected a PRIVATE KEY section in PEM format, from the certificate's key file"
    )]
    NoKey,
    #[error("found {count} private keys; provide only the one that matches the certificate")]
    MultipleKeys { count: usize },
    #[error(
        "unsupported private key; use RSA with at least 2048 bits, ECDSA on P-256, P-384 or P-521, or Ed25519"
    )]
    UnsupportedKey,
    #[error(
        "the private key matches none of the certificates ({subjects}); provide the certificate's own key"
    )]
    WrongKey { subjects: String },
    #[error("the private key matches {count} certificates; provide only one, such as the newest")]
    MultipleLeaves { count: usize },
    #[error(
        "these certificates are not part of the chain: {subjects}. Remove them, or add the missing \
         intermediate certificates"
    )]
    Unrelated { subjects: String },
    #[error("not an X.509 certificate: {reason}")]
    NotX509 { reason: String },
    #[error("{subject} expired at {not_after}; obtain a new certificate")]
    Expired {
        subject: String,
        not_after: Timestamp,
    },
    #[error("{subject} is not valid before {not_before}; check the clock, or wait until then")]
    NotYetValid {
        subject: String,
        not_before: Timestamp,
    },
}

/// A certificate with its ordered chain and matching private key.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Bundle {
    leaf: BundleCertificate,
    chain: Vec<BundleCertificate>,
    /// Supplied certificates that the chain does not need, such as cross-signed duplicates of its CAs.
    redundant: Vec<BundleCertificate>,
    pem: Confidential,
}

impl Bundle {
    /// Assembles a bundle from PEM texts in any order. This does not check the dates; see [`Self::check_validity`].
    ///
    /// # Errors
    /// Fails if the leaf or key is missing or ambiguous, a PEM section is malformed, or the sections do not match.
    pub fn read<'t>(texts: impl IntoIterator<Item = &'t str>) -> Result<Self, BundleError> {
        let sections = sections::read(texts.into_iter())?;
        if sections.certificates.is_empty() {
            return Err(BundleError::NoCertificate);
        }
        let key = match sections.keys.as_slice() {
            [] => return Err(BundleError::NoKey),
            [key] => key,
            keys => return Err(BundleError::MultipleKeys { count: keys.len() }),
        };
        let public_key = public_key(key)?;
        let ordered = chain::order(&sections.certificates, &public_key)?;
        let OrderedChain {
            leaf,
            chain,
            redundant,
        } = ordered;
        let mut pem = leaf.pem.clone();
        for ca in &chain {
            pem.push_str(&ca.pem);
        }
        pem.push_str(&key.pem);
        pem.push_str(&sections.dh_parameters.concat());
        let parse_all = |certificates: Vec<&sections::Certificate>| {
            let certificates = certificates.into_iter();
            let parsed = certificates.map(|certificate| details::parse_details(&certificate.der));
            parsed.collect::<Result<Vec<_>, _>>()
        };
        Ok(Self {
            leaf: details::parse_details(&leaf.der)?,
            chain: parse_all(chain)?,
            redundant: parse_all(redundant)?,
            pem: Confidential::new(pem),
        })
    }

    /// Checks that the leaf is valid at `now`. An expired CA certificate in the chain is not an error, because clients
    /// may have a newer certificate for that CA. [`Self::warnings`] reports such an expiry.
    ///
    /// # Errors
    /// Fails if the leaf has expired or is not valid yet.
    pub fn check_validity(&self, now: Timestamp) -> Result<(), BundleError> {
        let certificate = &self.leaf;
        let subject = certificate.subject.clone();
        if certificate.not_after <= now {
            let not_after = certificate.not_after;
            return Err(BundleError::Expired { subject, not_after });
        }
        if now < certificate.not_before {
            let not_before = certificate.not_before;
            return Err(BundleError::NotYetValid {
                subject,
                not_before,
            });
        }
        Ok(())
    }

    /// Returns a message for each supplied certificate that was omitted from the chain.
    pub fn omission_notes(&self) -> Vec<String> {
        let redundant = self.redundant.iter();
        let messages = redundant.map(|certificate| {
            let (subject, issuer) = (&certificate.subject, &certificate.issuer);
            format!("omitted the certificate for {subject} issued by {issuer}: the chain is complete without it")
        });
        messages.collect()
    }

    /// Returns the problems at time `now` that do not prevent HAProxy from using the bundle.
    pub fn warnings(&self, now: Timestamp) -> Vec<String> {
        let mut warnings = Vec::new();
        for ca in self.chain.iter().filter(|ca| ca.not_after <= now) {
            let (subject, not_after) = (&ca.subject, ca.not_after);
            warnings.push(format!(
                "chain certificate {subject} expired at {not_after}; remove it, or obtain a new \
                 chain if clients need it"
            ));
        }
        if self.chain.is_empty() && !self.leaf.is_self_issued {
            warnings.push(format!(
                "the certificate has no chain; clients that do not already trust {} will reject it",
                self.leaf.issuer
            ));
        }
        if self.leaf.names.is_empty() {
            warnings.push(
                "the certificate has no subject alternative names; browsers will reject it"
                    .to_owned(),
            );
        }
        warnings
    }

    pub fn leaf(&self) -> &BundleCertificate {
        &self.leaf
    }

    /// Returns the CA certificates, starting with the leaf's issuer.
    pub fn chain(&self) -> &[BundleCertificate] {
        &self.chain
    }

    /// Returns the complete PEM file for HAProxy, including the private key.
    pub fn pem(&self) -> &Confidential {
        &self.pem
    }
}

/// Returns the public key of `key` as a DER `SubjectPublicKeyInfo`.
fn public_key(key: &Key) -> Result<Vec<u8>, BundleError> {
    let provider = aws_lc_rs::default_provider();
    let signing_key: Arc<dyn SigningKey> = provider
        .key_provider
        .load_private_key(key.der.clone_key())
        .map_err(|_| BundleError::UnsupportedKey)?;
    let public_key = signing_key
        .public_key()
        .ok_or(BundleError::UnsupportedKey)?;
    Ok(public_key.as_ref().to_vec())
}

#[cfg(test)]
mod bundle_tests;
