//! A string wrapper that prevents accidental disclosure of secrets.

use std::fmt;
use std::sync::Arc;

use zeroize::Zeroizing;

/// A secret string, such as a private key.
///
/// It implements neither `Display` nor `Serialize`, and `Debug` shows only its length. Clones share one allocation,
/// which is zeroized when the last of them is dropped.
#[derive(Clone, PartialEq, Eq)]
pub struct Confidential(Arc<Zeroizing<String>>);

impl Confidential {
    pub fn new(text: impl Into<String>) -> Self {
        Self(Arc::new(Zeroizing::new(text.into())))
    }

    /// Returns the secret. The caller must keep it out of logs and errors.
    pub fn expose(&self) -> &str {
        &self.0
    }
}

impl fmt::Debug for Confidential {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Confidential({} bytes)", self.0.len())
    }
}
