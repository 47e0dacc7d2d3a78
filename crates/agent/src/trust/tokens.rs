//! Persistent storage of the join tokens that this node created. New nodes exchange them for certificates.
//!
//! A token is valid only at the node that created it, so single use can be enforced without consensus.
//!
//! Revoking a node or user by name records a *cutoff* time. The certificates that this node or user obtained before the
//! cutoff become invalid.

use std::net::IpAddr;
use std::path::PathBuf;
use std::time::Duration;

use hafleet_identity::certificate::{RevocationKey, Serial};
use hafleet_identity::{Holder, Revocations};
use hafleet_kit::{block_in_place, file};
use hafleet_model::{Digest, NodeId};
use jiff::Timestamp;
use parking_lot::{Mutex, MutexGuard};
use serde::{Deserialize, Serialize};

/// How long an expired token is kept, so that a rejection can report "expired" instead of "unknown".
const RETENTION: Duration = Duration::from_secs(24 * 3600);
const MAX_VALID_TOKENS: usize = 1_000;

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct StoredToken {
    /// The token's public identifier.
    pub(crate) id: String,
    /// The digest of the token's secret. The secret itself is never stored.
    pub(crate) secret: Digest,
    /// The only node that may join with the token, or `None` for any node.
    pub(crate) node: Option<NodeId>,
    /// The addresses granted to the joining node. If empty, the node is granted the address from which it connects.
    pub(crate) addresses: Vec<IpAddr>,
    pub(crate) expires_at_ms: i64,
    /// The user who created the token, in the form `ada (admin)`.
    pub(crate) author: String,
    /// The node that has redeemed the token.
    pub(crate) used_by: Option<NodeId>,
    /// The latest cutoff that existed for any node or user when the token was created. A joining node with a later
    /// cutoff was revoked after the token was created, so that node cannot use the token.
    #[serde(default)]
    pub(crate) revoked_up_to_ms: i64,
    /// The serial number of the author's certificate. Empty in tokens that were created before 0.4.0.
    #[serde(default)]
    pub(crate) author_serial: String,
    /// When the author first obtained that certificate. Renewals do not change this time. If the author gets a cutoff
    /// after this time, the certificate is revoked and the token is cancelled.
    #[serde(default)]
    pub(crate) author_held_since_ms: i64,
}

impl StoredToken {
    pub(crate) fn creator(&self) -> Option<Holder> {
        let (name, _) = self.author.split_once(" (")?;
        name.parse().ok().map(Holder::User)
    }

    /// Returns whether the author's certificate has been revoked, which cancels the token.
    pub(crate) fn is_cancelled(&self, revocations: &Revocations) -> bool {
        // A token from before 0.4.0 has no `author_serial`. Only revoking the author by name cancels such a token.
        revocations.is_revoked(&RevocationKey {
            serial: self.author_serial.parse().unwrap_or(Serial::new(&[])),
            holder: self.creator(),
            held_since: Timestamp::from_millisecond(self.author_held_since_ms).unwrap_or_default(),
        })
    }
}

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(crate) enum JoinTokenError {
    /// The token was not created here or is no longer stored, or the secret is wrong.
    #[error(
        "unknown token: it was created on another node, was removed, or expired long ago; create a \
         new one with `hafleet pki token create`"
    )]
    Unknown,
    #[error(
        "the token was already used by node {0} and is single-use; create a new one with `hafleet \
         pki token create`. If you did not use it, someone else did"
    )]
    Used(NodeId),
    #[error("the token expired at {0}; create a new one with `hafleet pki token create`")]
    Expired(Timestamp),
    #[error("the token is for node {0}")]
    WrongNode(NodeId),
    #[error(
        "all certificates of node {0} were revoked after the token was created, which invalidates \
         the token; create a new one with `hafleet pki token create`"
    )]
    Revoked(NodeId),
    #[error(
        "the token was cancelled when the admin who created it was revoked: create another with `hafleet pki token create`"
    )]
    Cancelled,
}

/// This node's join tokens, in memory and in a JSON file.
pub(crate) struct TokenStore {
    path: PathBuf,
    tokens: Mutex<Vec<StoredToken>>,
}

impl TokenStore {
    /// Loads the tokens from `path`. A missing file yields an empty store.
    ///
    /// # Errors
    /// Fails if the file cannot be read or parsed.
    pub(crate) fn open(path: PathBuf) -> std::io::Result<Self> {
        let tokens = match std::fs::read(&path) {
            Ok(bytes) => serde_json::from_slice(&bytes).map_err(std::io::Error::other)?,
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => Vec::new(),
            Err(error) => return Err(error),
        };
        Ok(Self {
            path,
            tokens: Mutex::new(tokens),
        })
    }

    /// Stores a new token.
    ///
    /// # Errors
    /// Fails if [`MAX_VALID_TOKENS`] tokens are already valid, or if the file cannot be written.
    pub(crate) fn add(&self, token: StoredToken, now: Timestamp) -> std::io::Result<()> {
        let mut tokens = self.lock();
        let mut updated = without_long_expired(&tokens, now);
        let valid_count = updated.iter().filter(|token| is_valid(token, now)).count();
        if valid_count >= MAX_VALID_TOKENS {
            return Err(std::io::Error::other(format!(
                "the limit of {MAX_VALID_TOKENS} valid tokens is reached; remove some with `hafleet pki token remove`"
            )));
        }
        updated.push(token);
        self.persist(&mut tokens, updated)
    }

    /// Returns the token `id` without redeeming it.
    ///
    /// # Errors
    /// Returns the reason if the token is not valid for `node`.
    pub(crate) fn check(
        &self,
        id: &str,
        secret: &str,
        node: Option<&NodeId>,
        now: Timestamp,
    ) -> Result<StoredToken, JoinTokenError> {
        find_valid(&self.lock(), id, secret, node, now).cloned()
    }

    /// Marks the token `id` as used by `node`, and saves the file. Only one of several concurrent callers succeeds.
    ///
    /// # Errors
    /// The outer error means that the write failed. The inner error means that the token is invalid. In both cases, the
    /// token is unchanged.
    pub(crate) fn redeem(
        &self,
        id: &str,
        secret: &str,
        node: &NodeId,
        now: Timestamp,
    ) -> Result<Result<(), JoinTokenError>, std::io::Error> {
        let mut tokens = self.lock();
        if let Err(error) = find_valid(&tokens, id, secret, Some(node), now) {
            return Ok(Err(error));
        }
        let mut updated = without_long_expired(&tokens, now);
        for token in updated.iter_mut().filter(|token| token.id == id) {
            token.used_by = Some(node.clone());
        }
        self.persist(&mut tokens, updated).map(Ok)
    }

    /// Removes the token `id` if it is still valid. Returns whether it was removed.
    ///
    /// # Errors
    /// Fails if the file cannot be written.
    pub(crate) fn remove(&self, id: &str, now: Timestamp) -> std::io::Result<bool> {
        let mut tokens = self.lock();
        let has_valid_token = tokens
            .iter()
            .any(|token| token.id == id && is_valid(token, now));
        if has_valid_token {
            let mut updated = without_long_expired(&tokens, now);
            updated.retain(|token| token.id != id);
            self.persist(&mut tokens, updated)?;
        }
        Ok(has_valid_token)
    }

    /// Returns all tokens, used or not, except those that expired more than [`RETENTION`] ago.
    pub(crate) fn list(&self, now: Timestamp) -> Vec<StoredToken> {
        without_long_expired(&self.lock(), now)
    }

    pub(crate) fn has_valid(&self, now: Timestamp) -> bool {
        self.lock().iter().any(|token| is_valid(token, now))
    }

    pub(crate) fn was_redeemed_by(&self, node: &NodeId) -> bool {
        self.lock()
            .iter()
            .any(|token| token.used_by.as_ref() == Some(node))
    }

    /// Locks the tokens. A write to a hung disk keeps them locked, so the wait must not occupy a worker thread.
    fn lock(&self) -> MutexGuard<'_, Vec<StoredToken>> {
        let unlocked = self.tokens.try_lock();
        unlocked.unwrap_or_else(|| block_in_place(|| self.tokens.lock()))
    }

    /// Writes `updated` to the file, and replaces the in-memory `tokens` only if that succeeds.
    fn persist(
        &self,
        tokens: &mut Vec<StoredToken>,
        updated: Vec<StoredToken>,
    ) -> std::io::Result<()> {
        let bytes = serde_json::to_vec(&updated).map_err(std::io::Error::other)?;
        file::write(&self.path, &bytes, file::PRIVATE)?;
        *tokens = updated;
        Ok(())
    }
}

/// Returns whether `token` is unused and unexpired. This does not check revocations; see [`StoredToken::is_cancelled`].
fn is_valid(token: &StoredToken, now: Timestamp) -> bool {
    token.used_by.is_none() && now.as_millisecond() < token.expires_at_ms
}

fn without_long_expired(tokens: &[StoredToken], now: Timestamp) -> Vec<StoredToken> {
    let retention_start_ms =
        now.as_millisecond() - i64::try_from(RETENTION.as_millis()).unwrap_or(i64::MAX);
    let recent = tokens
        .iter()
        .filter(|token| token.expires_at_ms > retention_start_ms);
    recent.cloned().collect()
}

fn find_valid<'a>(
    stored: &'a [StoredToken],
    id: &str,
    secret: &str,
    node: Option<&NodeId>,
    now: Timestamp,
) -> Result<&'a StoredToken, JoinTokenError> {
    // Compare digests, so that the timing of the comparison reveals nothing about the secret.
    let secret_digest = Digest::of(secret.as_bytes());
    let mut tokens = stored.iter();
    let token = tokens.find(|token| token.id == id && token.secret == secret_digest);
    let token = token.ok_or(JoinTokenError::Unknown)?;
    if let Some(used_by) = &token.used_by {
        return Err(JoinTokenError::Used(used_by.clone()));
    }
    if now.as_millisecond() >= token.expires_at_ms {
        let expires_at = Timestamp::from_millisecond(token.expires_at_ms).unwrap_or_default();
        return Err(JoinTokenError::Expired(expires_at));
    }
    match (&token.node, node) {
        (Some(token_node), Some(node)) if token_node != node => {
            Err(JoinTokenError::WrongNode(token_node.clone()))
        }
        _ => Ok(token),
    }
}

#[cfg(test)]
#[path = "tokens_tests.rs"]
mod tests;
