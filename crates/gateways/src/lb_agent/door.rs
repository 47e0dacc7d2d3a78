//! Authentication by client certificate, bearer token or loopback connection. Of the loopback callers, only root and
//! the users in `lb_agent.users` may make changes.
//!
//! Each token is tied to a user certificate and has that certificate's role for as long as it is valid. Roles therefore
//! always come from the fleet's CA, and requests are forwarded to the leader on behalf of a user.

use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use hafleet_api::http::is_for_loopback;
use hafleet_identity::{Caller, Credentials, Principal, Visitor};
use hafleet_model::Digest;
use http::{HeaderMap, header};
use rustls_pki_types::CertificateDer;
use serde::Deserialize;

use super::answer::Refusal;
use super::users::LocalUsers;

/// Shorter tokens could be guessed.
const MIN_TOKEN_LEN: usize = 20;

/// The accepted ways to authenticate, other than client certificates.
#[derive(Debug, Clone)]
pub struct Keys {
    pub tokens: Vec<TokenFiles>,
    pub local: Local,
    /// The loopback callers that may make changes.
    pub users: LocalUsers,
}

/// A bearer token and the user it represents. Both files are reread on each use.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct TokenFiles {
    pub file: PathBuf,
    pub certificate: PathBuf,
}

/// The identity of callers that present neither a token nor a certificate.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Local {
    /// Such callers are rejected.
    Refused,
    /// Loopback callers act as this node.
    Node,
    /// Loopback callers act as the user in this certificate file, which is reread on each use.
    Person(PathBuf),
}

/// Reads a token file and returns the token's digest.
///
/// # Errors
/// Fails if the file is unreadable or accessible to all users, or if the token is malformed. The message includes the
/// path.
pub fn read_token(file: &Path) -> Result<Digest, String> {
    let name = file.display();
    let unreadable = |error: std::io::Error| format!("{name}: {error}");
    let mode = std::fs::metadata(file).map_err(unreadable)?.mode();
    if mode & 0o007 != 0 {
        return Err(format!(
            "{name}: token file is accessible to all users; run `chmod o= {name}` and generate a new token"
        ));
    }
    let text = std::fs::read_to_string(file).map_err(unreadable)?;
    let token = text.trim();
    let is_printable = token.bytes().all(|byte| byte.is_ascii_graphic());
    if token.len() < MIN_TOKEN_LEN || !is_printable {
        return Err(format!(
            "{name}: a token must be one line of at least {MIN_TOKEN_LEN} printable ASCII \
             characters without spaces; generate one with `openssl rand -hex 32`"
        ));
    }
    Ok(Digest::of(token.as_bytes()))
}

pub(super) struct Door {
    keys: Keys,
    credentials: Arc<Credentials>,
}

impl Door {
    pub(super) fn new(config: Keys, credentials: Arc<Credentials>) -> Self {
        Self { keys: config, credentials }
    }

    /// Checks that an authenticated caller may make changes. Returns the local user's label, or `None` if the caller
    /// presented a token or certificate.
    pub(super) fn changing_user(
        &self,
        peer: &Visitor,
        headers: &HeaderMap,
    ) -> Result<Option<&str>, Refusal> {
        if peer.caller.is_some() || headers.contains_key(header::AUTHORIZATION) {
            return Ok(None);
        }
        let label = peer.user.and_then(|uid| self.keys.users.get(uid));
        label.map(Some)
            .ok_or_else(|| Refusal::not_by_place(peer.user))
    }

    /// Identifies the caller by token, client certificate or loopback address, in that order.
    pub(super) fn caller(&self, peer: &Visitor, headers: &HeaderMap) -> Result<Caller, Refusal> {
        if let Some(authorization) = headers.get(header::AUTHORIZATION) {
            let token = authorization.to_str().ok().and_then(bearer);
            let token = token.ok_or_else(|| {
                Refusal::unauthenticated("the header Authorization is to be: Bearer TOKEN")
            })?;
            return self.by_token(peer, token);
        }
        match &peer.caller {
            Some(caller) if matches!(caller.identity.principal, Principal::Node(_)) => Err(
                Refusal::forbidden("the certificate is a node's, and a person's is needed here"),
            ),
            Some(caller) => Ok(caller.clone()),
            None => self.by_place(peer, headers),
        }
    }

    fn by_token(&self, peer: &Visitor, token: &str) -> Result<Caller, Refusal> {
        // Compare digests, so that timing reveals nothing about the token.
        let presented = Digest::of(token.as_bytes());
        for files in &self.keys.tokens {
            match read_token(&files.file) {
                Ok(digest) if digest == presented => return self.person(peer, &files.certificate),
                Ok(_) => {}
                Err(error) => tracing::warn!(error, "cannot read a file in lb_agent.tokens"),
            }
        }
        Err(Refusal::unauthenticated("the token is not known here"))
    }

    fn by_place(&self, peer: &Visitor, headers: &HeaderMap) -> Result<Caller, Refusal> {
        if self.keys.local == Local::Refused || !peer.remote.ip().is_loopback() {
            return Err(Refusal::unauthenticated(
                "show a token, in the header Authorization: Bearer TOKEN, or the certificate of a person of the fleet",
            ));
        }
        if headers.contains_key(header::ORIGIN) || !is_for_loopback(headers) {
            return Err(Refusal::forbidden(
                "a web page is behind this request, and pages have no business here: call 127.0.0.1 or localhost from a program",
            ));
        }
        match &self.keys.local {
            Local::Person(certificate) => self.person(peer, certificate),
            Local::Node | Local::Refused => Ok(Caller {
                identity: self.credentials.identity().clone(),
                remote: peer.remote,
                addresses: Vec::new(),
                // This empty certificate is never presented: only user certificates are forwarded.
                certificate: Arc::new(CertificateDer::from(Vec::new())),
                via: None,
            }),
        }
    }

    fn person(&self, peer: &Visitor, certificate: &Path) -> Result<Caller, Refusal> {
        let verified = self.credentials.vouch_for_holder_in(certificate);
        let (identity, certificate) = verified.map_err(|problem| {
            Refusal::forbidden(format!(
                "in whose name this would be done counts no more: {problem}"
            ))
        })?;
        Ok(Caller::vouched(identity, certificate, peer.remote))
    }
}

fn bearer(value: &str) -> Option<&str> {
    let (scheme, token) = value.split_once(' ')?;
    scheme
        .eq_ignore_ascii_case("bearer")
        .then_some(token.trim())
}
