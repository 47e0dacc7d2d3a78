//! Authenticates callers of the lb-agent API by bearer token, client certificate or loopback connection.
//!
//! A *loopback caller* connects from this machine without a token or certificate. Such a caller may make changes only
//! if it runs as root or as a Unix user in `lb_agent.users`.
//!
//! Each token is tied to the certificate of a fleet user. The token grants that certificate's role while the
//! certificate is valid, so the fleet's CA remains the only source of roles. A request with a token is forwarded to the
//! leader in the name of that fleet user.

use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use hafleet_api::http::is_for_loopback;
use hafleet_identity::{Caller, Credentials, HttpPeer, Principal};
use hafleet_model::Digest;
use http::{HeaderMap, header};
use rustls_pki_types::CertificateDer;
use serde::Deserialize;

use super::response::RequestError;
use super::users::LocalUsers;

/// The minimum length of a bearer token, in bytes. Shorter tokens could be guessed.
const MIN_TOKEN_LEN: usize = 20;

/// The accepted ways to authenticate, other than client certificates.
#[derive(Debug, Clone)]
pub struct AuthConfig {
    pub tokens: Vec<TokenFiles>,
    pub loopback_identity: LoopbackIdentity,
    /// The Unix users who may make changes as loopback callers.
    pub users: LocalUsers,
}

/// The files of a bearer token (`file`) and of the fleet user that it represents. Both are reread on each use.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct TokenFiles {
    pub file: PathBuf,
    pub certificate: PathBuf,
}

/// The identity of callers that present neither a token nor a certificate.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum LoopbackIdentity {
    /// Every caller must present a token or a certificate.
    Rejected,
    /// Loopback callers act as this node.
    Node,
    /// Loopback callers act as the fleet user whose certificate is in this file. The file is reread on each use.
    User(PathBuf),
}

/// Reads a token file and returns the token's digest.
///
/// # Errors
/// Fails if the file is unreadable or world-accessible, or if the token is malformed. The message includes the path.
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

pub(super) struct Authenticator {
    config: AuthConfig,
    credentials: Arc<Credentials>,
}

impl Authenticator {
    pub(super) fn new(config: AuthConfig, credentials: Arc<Credentials>) -> Self {
        Self {
            config,
            credentials,
        }
    }

    /// Checks that the Unix user behind a loopback caller may make changes. Returns that user's label for the audit
    /// log, such as `deploy, uid 1001`.
    ///
    /// Returns `None` if the caller has a token or certificate. Such a caller is limited only by its role. This method
    /// does not verify tokens or certificates, so call [`Self::authenticate`] first.
    pub(super) fn authorize_local_user(
        &self,
        peer: &HttpPeer,
        headers: &HeaderMap,
    ) -> Result<Option<&str>, RequestError> {
        if peer.caller.is_some() || headers.contains_key(header::AUTHORIZATION) {
            return Ok(None);
        }
        let label = peer
            .uid
            .and_then(|uid| self.config.users.label_if_allowed(uid));
        label
            .map(Some)
            .ok_or_else(|| RequestError::local_user_denied(peer.uid))
    }

    /// Identifies the caller by token, client certificate or loopback address, in that order.
    pub(super) fn authenticate(
        &self,
        peer: &HttpPeer,
        headers: &HeaderMap,
    ) -> Result<Caller, RequestError> {
        if let Some(authorization) = headers.get(header::AUTHORIZATION) {
            let token = authorization.to_str().ok().and_then(parse_bearer_token);
            let token = token.ok_or_else(|| {
                RequestError::unauthenticated(
                    "the Authorization header must have the form: Bearer TOKEN",
                )
            })?;
            return self.authenticate_token(peer, token);
        }
        match &peer.caller {
            Some(caller) if matches!(caller.identity.principal, Principal::Node(_)) => Err(
                RequestError::forbidden("expected a user certificate, found a node certificate"),
            ),
            Some(caller) => Ok(caller.clone()),
            None => self.authenticate_loopback(peer, headers),
        }
    }

    fn authenticate_token(&self, peer: &HttpPeer, token: &str) -> Result<Caller, RequestError> {
        // Compare digests, so that timing reveals nothing about the token.
        let presented = Digest::of(token.as_bytes());
        for files in &self.config.tokens {
            match read_token(&files.file) {
                Ok(digest) if digest == presented => {
                    return self.caller_from_certificate_file(peer, &files.certificate);
                }
                Ok(_) => {}
                Err(error) => tracing::warn!(error, "cannot read a file in lb_agent.tokens"),
            }
        }
        Err(RequestError::unauthenticated("unknown token"))
    }

    fn authenticate_loopback(
        &self,
        peer: &HttpPeer,
        headers: &HeaderMap,
    ) -> Result<Caller, RequestError> {
        if self.config.loopback_identity == LoopbackIdentity::Rejected
            || !peer.remote.ip().is_loopback()
        {
            return Err(RequestError::unauthenticated(
                "authentication required: send the header Authorization: Bearer TOKEN, or a user certificate of the fleet",
            ));
        }
        // Reject requests that a web page makes through a local browser. A cross-site request has an `Origin` header. A
        // request that uses DNS rebinding has a non-loopback `Host` header.
        if headers.contains_key(header::ORIGIN) || !is_for_loopback(headers) {
            return Err(RequestError::forbidden(
                "requests from web pages are not allowed: call 127.0.0.1 or localhost from a program, without an Origin header",
            ));
        }
        match &self.config.loopback_identity {
            LoopbackIdentity::User(certificate) => {
                self.caller_from_certificate_file(peer, certificate)
            }
            // `Rejected` was handled above, so the caller acts as this node.
            LoopbackIdentity::Node | LoopbackIdentity::Rejected => Ok(Caller {
                identity: self.credentials.identity().clone(),
                remote: peer.remote,
                addresses: Vec::new(),
                // An empty placeholder suffices, because only user certificates are forwarded to the leader.
                certificate: Arc::new(CertificateDer::from(Vec::new())),
                via: None,
            }),
        }
    }

    /// Returns a caller that acts as the fleet user whose certificate is in the file `certificate`. Fails unless that
    /// certificate is valid.
    fn caller_from_certificate_file(
        &self,
        peer: &HttpPeer,
        certificate: &Path,
    ) -> Result<Caller, RequestError> {
        let verified = self.credentials.verify_token_owner_file(certificate);
        let (identity, certificate) = verified.map_err(|problem| {
            RequestError::forbidden(format!(
                "the user certificate that is configured for this caller is not valid: {problem}"
            ))
        })?;
        Ok(Caller::delegated(identity, certificate, peer.remote))
    }
}

fn parse_bearer_token(value: &str) -> Option<&str> {
    let (scheme, token) = value.split_once(' ')?;
    scheme
        .eq_ignore_ascii_case("bearer")
        .then_some(token.trim())
}
