//! A certificate of the traffic: what clients of the load balancers are shown, with its chain and its key.
//!
//! People give it as files in any number and order. [`Bundle::read`] finds out which certificate is whose, and puts them
//! in the order that HAProxy wants: the certificate, each signer after what it signed, the key. It refuses what HAProxy
//! would refuse later, or what clients would: parts that do not belong together. It has nothing to do with who is in the
//! fleet; for that see [`crate::certificate`].

mod binary;
mod chain;
mod facts;
mod sections;
mod stand_in;

use std::sync::Arc;

use hafleet_model::secrets::Confidential;
use jiff::Timestamp;
use rustls::crypto::aws_lc_rs;
use rustls::sign::SigningKey;

use chain::Ordered;
use sections::Key;

pub use binary::{BinaryError, pem_of};
pub use facts::TrafficCertificate;

/// Why files are not a certificate with its key. No error has a part of a key in it.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[expect(missing_docs, reason = "messages say what their fields are")]
pub enum BundleError {
    /// A section that has no end, or an end that has no beginning.
    #[error("a PEM section is truncated; copy the complete files again")]
    CutShort,
    /// A section that is not what its label says.
    #[error("cannot decode the PEM section {label}; copy the complete file again")]
    Malformed { label: String },
    /// A section that is of no use here.
    #[error(
        "unexpected PEM section {label}; provide only the certificate, its chain and its key"
    )]
    UnknownSection { label: String },
    /// A key that only somebody with its password can read.
    #[error(
        "the private key is encrypted, and HAProxy cannot prompt for a password; decrypt it with \
         `openssl pkey -in KEY -out PLAIN`"
    )]
    EncryptedKey,
    /// No certificate.
    #[error("no certificate found; expected a CERTIFICATE section in PEM format")]
    NoCertificate,
    /// No key.
    #[error(
        "no private key found; expected a PRIVATE KEY section in PEM format, from the certificate's key file"
    )]
    NoKey,
    /// More keys than one.
    #[error("found {count} private keys; provide only the one that matches the certificate")]
    ManyKeys { count: usize },
    /// A key of a kind that nothing here can use.
    #[error(
        "unsupported private key; use RSA with at least 2048 bits, ECDSA on P-256, P-384 or P-521, or Ed25519"
    )]
    UnusableKey,
    /// No certificate has this key.
    #[error(
        "the private key matches none of the certificates ({subjects}); provide the certificate's own key"
    )]
    WrongKey { subjects: String },
    /// Several certificates have this key.
    #[error("the private key matches {count} certificates; provide only one, such as the newest")]
    ManyLeaves { count: usize },
    /// Certificates that have nothing to do with the others.
    #[error(
        "these certificates are not part of the chain: {subjects}. Remove them, or add the missing \
         intermediate certificates"
    )]
    Strangers { subjects: String },
    /// Not X.509.
    #[error("not an X.509 certificate: {reason}")]
    NotX509 { reason: String },
    /// Too old.
    #[error("{subject} expired at {not_after}; obtain a new certificate")]
    Expired {
        subject: String,
        not_after: Timestamp,
    },
    /// Too young.
    #[error("{subject} is not valid before {not_before}; check the clock, or wait until then")]
    NotYetValid {
        subject: String,
        not_before: Timestamp,
    },
}

/// A certificate, its chain and its key, which belong together.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Bundle {
    leaf: TrafficCertificate,
    chain: Vec<TrafficCertificate>,
    /// Certificates that were given and are of no use: further certificates of authorities in the chain.
    twins: Vec<TrafficCertificate>,
    pem: Confidential,
}

impl Bundle {
    /// Finds a certificate, its chain and its key in PEM texts, in whatever order they are.
    ///
    /// # Errors
    /// What is missing, too much, or does not belong to the rest. Whether they are valid now is left to
    /// [`Self::check_time`].
    pub fn read<'t>(texts: impl IntoIterator<Item = &'t str>) -> Result<Self, BundleError> {
        let sections = sections::read(texts.into_iter())?;
        if sections.certificates.is_empty() {
            return Err(BundleError::NoCertificate);
        }
        let key = match sections.keys.as_slice() {
            [] => return Err(BundleError::NoKey),
            [key] => key,
            keys => return Err(BundleError::ManyKeys { count: keys.len() }),
        };
        let public_key = public_key(key)?;
        let ordered = chain::order(&sections.certificates, &public_key)?;
        let Ordered { leaf, chain, twins } = ordered;
        let mut pem = leaf.pem.clone();
        chain.iter().for_each(|signer| pem.push_str(&signer.pem));
        pem.push_str(&key.pem);
        sections
            .parameters
            .iter()
            .for_each(|text| pem.push_str(text));
        let facts = |certificates: Vec<&sections::Certificate>| {
            let certificates = certificates.into_iter();
            let facts = certificates.map(|certificate| facts::facts(&certificate.der));
            facts.collect::<Result<Vec<_>, _>>()
        };
        Ok(Self {
            leaf: facts::facts(&leaf.der)?,
            chain: facts(chain)?,
            twins: facts(twins)?,
            pem: Confidential::new(pem),
        })
    }

    /// Whether the certificate is valid at `now`. Of its chain, [`Self::warnings`] tell: clients may know a newer one of the
    /// same authority.
    ///
    /// # Errors
    /// When it has expired or is not valid yet.
    pub fn check_time(&self, now: Timestamp) -> Result<(), BundleError> {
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

    /// Parts that were left out, a line each for people.
    pub fn left_out(&self) -> Vec<String> {
        let twins = self.twins.iter();
        let words = twins.map(|twin| {
            let (subject, issuer) = (&twin.subject, &twin.issuer);
            format!("omitted the certificate for {subject} issued by {issuer}: the chain is complete without it")
        });
        words.collect()
    }

    /// Warnings as of `now`, though it can be used.
    pub fn warnings(&self, now: Timestamp) -> Vec<String> {
        let mut warnings = Vec::new();
        for signer in self.chain.iter().filter(|signer| signer.not_after <= now) {
            let (subject, not_after) = (&signer.subject, signer.not_after);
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
            warnings.push("the certificate has no subject alternative names; browsers will reject it".to_owned());
        }
        warnings
    }

    /// The certificate that clients are shown.
    pub fn leaf(&self) -> &TrafficCertificate {
        &self.leaf
    }

    /// Its signers, each after what it signed.
    pub fn chain(&self) -> &[TrafficCertificate] {
        &self.chain
    }

    /// All of it, as HAProxy loads it.
    pub fn pem(&self) -> &Confidential {
        &self.pem
    }
}

/// The public half of a private key, as certificates have it (SubjectPublicKeyInfo).
fn public_key(key: &Key) -> Result<Vec<u8>, BundleError> {
    let provider = aws_lc_rs::default_provider();
    let signer: Arc<dyn SigningKey> = provider
        .key_provider
        .load_private_key(key.der.clone_key())
        .map_err(|_| BundleError::UnusableKey)?;
    let public_key = signer.public_key().ok_or(BundleError::UnusableKey)?;
    Ok(public_key.as_ref().to_vec())
}

#[cfg(test)]
mod bundle_tests;
