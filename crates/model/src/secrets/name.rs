//! Certificate names, which binds refer to and which also serve as file names.

use std::fmt;
use std::str::FromStr;

const MAX_CHARS_IN_ERROR: usize = 80;

/// The extensions of extra files that HAProxy loads next to a certificate. For example, HAProxy would mistake a
/// certificate named `a.key` for the key of `a` (Configuration Manual: 5.1, `crt`, and 3.1, `ssl-load-extra-files`).
const RESERVED_EXTENSIONS: [&str; 4] = [".issuer", ".key", ".ocsp", ".sctl"];

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error(
    "{found:?} is not a valid certificate name: use 1 to {} characters from A-Z, a-z, 0-9, \
     '-', '_', '.', '@' and '+', without a leading '.' or an extension that HAProxy reserves ({})", CertificateName::MAX_LEN, RESERVED_EXTENSIONS.join(", ")
)]
pub struct CertificateNameError {
    found: String,
}

/// The name of a certificate in the fleet's secrets. It follows the rules for certificate file names, because a bind
/// refers to fleet certificates and certificate files in the same way.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct CertificateName(String);

impl CertificateName {
    pub const MAX_LEN: usize = 128;

    /// # Errors
    /// Fails if `text` is empty, is too long, or has an invalid character or a reserved extension.
    pub fn new(text: impl Into<String>) -> Result<Self, CertificateNameError> {
        let text = text.into();
        let is_reserved = RESERVED_EXTENSIONS
            .iter()
            .any(|extension| text.ends_with(extension));
        let is_valid = (1..=Self::MAX_LEN).contains(&text.len())
            && !text.starts_with('.')
            && !is_reserved
            && text
                .chars()
                .all(|c| c.is_ascii_alphanumeric() || "-_.@+".contains(c));
        if is_valid {
            return Ok(Self(text));
        }
        Err(CertificateNameError {
            found: text.chars().take(MAX_CHARS_IN_ERROR).collect(),
        })
    }

    pub fn as_str(&self) -> &str {
        &self.0
    }
}

impl fmt::Display for CertificateName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(&self.0)
    }
}

impl FromStr for CertificateName {
    type Err = CertificateNameError;

    fn from_str(text: &str) -> Result<Self, CertificateNameError> {
        Self::new(text)
    }
}
