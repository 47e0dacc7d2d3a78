//! Files that are no text: PKCS #12 (`.pfx`, `.p12`), as Windows and Java export a certificate with its key, and DER.

use p12_keystore::Pkcs12Archive;

use crate::certificate::to_pem;

/// Why a file that is no text gives no certificate.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum BinaryError {
    /// A PKCS #12 file for which no password was given.
    #[error("the file is password-protected; write the password to a file and pass it with --password-file")]
    NoPassword,
    /// A PKCS #12 file that does not open.
    #[error("cannot decrypt the file: the password is wrong or the file is corrupt")]
    Locked,
    /// Anything else.
    #[error("the file is not PEM, PKCS #12 or a DER certificate; export it as PEM")]
    Unknown,
}

/// The kind of a file of ASN.1, by its first element.
#[derive(Debug, PartialEq, Eq)]
enum Kind {
    /// PFX (RFC 7292, section 4), whose version is 3.
    Pkcs12,
    /// A certificate begins with a sequence (RFC 5280, section 4.1).
    Certificate,
    /// A key begins with its version, 0 or 1 (RFC 5208, section 5; RFC 8017, appendix A.1.2; RFC 5915, section 3).
    Key,
}

/// The text of a file with certificates and keys, which may be PEM already.
///
/// # Errors
/// When it is no text and cannot be read; never with a part of a key in it.
pub fn pem_of(bytes: Vec<u8>, password: Option<&str>) -> Result<String, BinaryError> {
    match kind(&bytes) {
        Some(Kind::Pkcs12) => pkcs12(&bytes, password),
        Some(Kind::Certificate) => Ok(to_pem("CERTIFICATE", &bytes)),
        Some(Kind::Key) => Ok(to_pem(key_label(&bytes), &bytes)),
        None => String::from_utf8(bytes).map_err(|_| BinaryError::Unknown),
    }
}

fn pkcs12(bytes: &[u8], password: Option<&str>) -> Result<String, BinaryError> {
    let archive = Pkcs12Archive::from_pkcs12(bytes, password.unwrap_or_default());
    let archive = archive.map_err(|_| match password {
        None => BinaryError::NoPassword,
        Some(_) => BinaryError::Locked,
    })?;
    let certificates = archive.certs.iter();
    let certificates = certificates.map(|bag| to_pem("CERTIFICATE", bag.cert.as_der()));
    let keys = archive
        .keys
        .iter()
        .map(|bag| to_pem("PRIVATE KEY", bag.key.as_der()));
    Ok(certificates.chain(keys).collect())
}

fn kind(bytes: &[u8]) -> Option<Kind> {
    match content(bytes)? {
        [0x02, 0x01, 0x03, ..] => Some(Kind::Pkcs12),
        [0x02, 0x01, 0x00 | 0x01, ..] => Some(Kind::Key),
        [0x30, ..] => Some(Kind::Certificate),
        _ => None,
    }
}

/// The content of the sequence in `bytes` (X.690, sections 8.1.2 and 8.1.3); PKCS #12 may leave its length open.
fn content(bytes: &[u8]) -> Option<&[u8]> {
    let [0x30, length, rest @ ..] = bytes else {
        return None;
    };
    match length {
        0..=0x80 => Some(rest),
        _ => rest.get(usize::from(length & 0x7f)..),
    }
}

/// PKCS #8 has the algorithm behind the version, PKCS #1 a number, SEC1 the key itself.
fn key_label(bytes: &[u8]) -> &'static str {
    match content(bytes).and_then(|content| content.get(3)) {
        Some(0x30) => "PRIVATE KEY",
        Some(0x02) => "RSA PRIVATE KEY",
        _ => "EC PRIVATE KEY",
    }
}
