//! OpenID Connect (OIDC) for single sign-on: provider discovery, signing keys and ID token verification.

mod discovery;
mod id_token;
mod key_cache;
mod key_set;

use hafleet_model::Digest;

pub use discovery::{FetchError, ProviderMetadata, discover, trust};
pub use id_token::{IdToken, IdTokenError, MAX_TOKEN_BYTES};
pub use key_cache::{KeyCache, KeySource};
pub use key_set::{KeySet, KeySetError};

const MAX_EXCERPT_CHARS: usize = 200;

/// Returns the `nonce` that binds an ID token to the key in the certificate signing request `csr`.
pub fn nonce(csr: &[u8]) -> String {
    Digest::of(csr).to_string()
}

/// Truncates, quotes and escapes untrusted text for use in an error message.
pub fn excerpt(text: &str) -> String {
    let start: String = text.chars().take(MAX_EXCERPT_CHARS).collect();
    format!("{start:?}")
}

#[cfg(test)]
mod tests;
