//! Conversion of binary certificate files to PEM: DER, and the PKCS #12 archives (`.pfx`, `.p12`) that Windows and Java
//! export.

use p12_keystore::Pkcs12Archive;

use crate::certificate::to_pem;

const INTEGER_TAG: u8 = 0x02;
const SEQUENCE_TAG: u8 = 0x30;

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum BinaryFormatError {
    #[error(
        "the file is password-protected; write the password to a file and pass it with --password-file"
    )]
    NoPassword,
    #[error("cannot decrypt the file: the password is wrong or the file is corrupt")]
    DecryptionFailed,
    #[error("the file is not PEM, PKCS #12 or a DER certificate; export it as PEM")]
    UnknownFormat,
}

/// The format of an ASN.1 file. Each format is one outer sequence, whose first element identifies the format.
#[derive(Debug, PartialEq, Eq)]
enum Format {
    /// The first element is the version, 3 (RFC 7292, section 4).
    Pkcs12,
    /// The first element is a nested sequence (RFC 5280, section 4.1).
    Certificate,
    /// The first element is the version, 0 or 1 (RFC 5208, section 5; RFC 8017, appendix A.1.2; RFC 5915, section 3).
    Key,
}

/// Converts a file of certificates and keys to PEM. Text is returned unchanged.
///
/// # Errors
/// Fails if a binary file cannot be decoded or decrypted. The error never contains key material.
pub fn convert_to_pem(bytes: Vec<u8>, password: Option<&str>) -> Result<String, BinaryFormatError> {
    match detect_format(&bytes) {
        Some(Format::Pkcs12) => pkcs12_to_pem(&bytes, password),
        Some(Format::Certificate) => Ok(to_pem("CERTIFICATE", &bytes)),
        Some(Format::Key) => Ok(to_pem(key_label(&bytes), &bytes)),
        None => String::from_utf8(bytes).map_err(|_| BinaryFormatError::UnknownFormat),
    }
}

fn pkcs12_to_pem(bytes: &[u8], password: Option<&str>) -> Result<String, BinaryFormatError> {
    let archive = Pkcs12Archive::from_pkcs12(bytes, password.unwrap_or_default());
    let archive = archive.map_err(|_| match password {
        None => BinaryFormatError::NoPassword,
        Some(_) => BinaryFormatError::DecryptionFailed,
    })?;
    let certificates = archive.certs.iter();
    let certificates = certificates.map(|bag| to_pem("CERTIFICATE", bag.cert.as_der()));
    let keys = archive
        .keys
        .iter()
        .map(|bag| to_pem("PRIVATE KEY", bag.key.as_der()));
    Ok(certificates.chain(keys).collect())
}

fn detect_format(bytes: &[u8]) -> Option<Format> {
    // An ASN.1 element is a tag, a length and a value, so `INTEGER_TAG, 1, N` is the one-byte integer N.
    match sequence_content(bytes)? {
        [INTEGER_TAG, 1, 3, ..] => Some(Format::Pkcs12),
        [INTEGER_TAG, 1, 0 | 1, ..] => Some(Format::Key),
        [SEQUENCE_TAG, ..] => Some(Format::Certificate),
        _ => None,
    }
}

/// Skips the tag and length of the outer sequence, and returns the remaining bytes (X.690, sections 8.1.2 and 8.1.3).
fn sequence_content(bytes: &[u8]) -> Option<&[u8]> {
    let [SEQUENCE_TAG, length, rest @ ..] = bytes else {
        return None;
    };
    match length {
        // The short form, or the indefinite form (0x80) that PKCS #12 files may use.
        0..=0x80 => Some(rest),
        // In the long form, the low seven bits give the number of length bytes that follow.
        _ => rest.get(usize::from(length & 0x7f)..),
    }
}

/// Returns the PEM label of a DER key. The element after the three-byte version identifies the format: a sequence in
/// PKCS #8, an integer in PKCS #1, and an octet string in SEC1.
fn key_label(bytes: &[u8]) -> &'static str {
    match sequence_content(bytes).and_then(|content| content.get(3).copied()) {
        Some(SEQUENCE_TAG) => "PRIVATE KEY",
        Some(INTEGER_TAG) => "RSA PRIVATE KEY",
        _ => "EC PRIVATE KEY",
    }
}
