//! The `[lb_agent]` section of `agent.toml`, which enables the emulated lb-agent HTTP API. Clients of that API post a
//! complete haproxy.cfg, and read server states from `/getBackends`.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::PathBuf;

use hafleet_identity::Credentials;
use hafleet_kit::Account;
use serde::Deserialize;

use super::{AuthConfig, LocalUsers, LoopbackIdentity, Scope, StateFormat, TokenFiles, read_token};

#[derive(Debug, Clone, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Settings {
    #[serde(default = "default_listen")]
    pub listen: SocketAddr,
    /// Whether the listener uses TLS. If so, it presents the node's certificate.
    #[serde(default)]
    pub tls: bool,
    /// Whether a posted configuration applies to the fleet or only to this node.
    #[serde(default)]
    pub scope: Scope,
    /// The backend whose servers `/getBackends` lists.
    pub default_backend: String,
    /// Restricts `/getBackends` to servers whose names have this prefix.
    #[serde(default)]
    pub only_prefix: String,
    /// Whether `/getBackends` reports states by HAProxy's names or by ELB's.
    #[serde(default)]
    pub states: StateFormat,
    /// The path of a user certificate. Loopback callers without a token act as that user.
    certificate: Option<PathBuf>,
    /// The local users, besides root, who may make changes without a token.
    #[serde(default)]
    users: Vec<String>,
    /// The accepted bearer tokens. If there are any, loopback callers must authenticate too.
    #[serde(default)]
    pub tokens: Vec<TokenFiles>,
}

/// Returns the address on which the original lb-agent listened by default.
fn default_listen() -> SocketAddr {
    SocketAddr::new(IpAddr::V4(Ipv4Addr::LOCALHOST), 6666)
}

impl Settings {
    /// Validates the settings and appends a message to `errors` for each problem. A witness is a node without HAProxy.
    pub fn check(&self, is_witness: bool, errors: &mut Vec<String>) {
        let listen = self.listen;
        if is_witness {
            errors.push("lb_agent: a witness runs no HAProxy; remove this section".into());
        }
        if listen.port() == 0 {
            errors
                .push("lb_agent.listen: port 0 is not allowed; use a port from 1 to 65535".into());
        }
        if self.default_backend.is_empty() {
            errors.push("lb_agent.default_backend: must not be empty; specify a backend".into());
        }
        if !listen.ip().is_loopback() && !self.tls {
            errors.push(format!(
                "lb_agent.listen: {listen} is not loopback, so anyone who can reach it could change \
                 the configuration; set lb_agent.tls = true, which requires a fleet certificate or \
                 one of lb_agent.tokens, or listen on 127.0.0.1"
            ));
        }
        let loopback_identity = self.loopback_identity();
        if loopback_identity == LoopbackIdentity::Rejected && self.certificate.is_some() {
            errors.push(
                "lb_agent.certificate: applies only to loopback callers without a token; remove it \
                 if lb_agent.tokens is set or lb_agent.listen is not loopback"
                    .into(),
            );
        }
        if loopback_identity == LoopbackIdentity::Rejected && !self.users.is_empty() {
            errors.push(
                "lb_agent.users: applies only to callers without a token, but all callers need one \
                 if lb_agent.tokens is set or lb_agent.listen is not loopback; remove it"
                    .into(),
            );
        }
        if loopback_identity == LoopbackIdentity::Node && self.scope == Scope::Fleet {
            errors.push(
                "lb_agent.certificate: required with scope = \"fleet\"; set it to the admin \
                 certificate as which callers without a token change the spec (create one with \
                 `hafleet pki issue --person lb-agent --role admin`; its private key is not needed), \
                 or set lb_agent.scope = \"node\""
                    .into(),
            );
        }
    }

    /// Returns the identity of callers that present neither a token nor a certificate. Such callers are accepted only
    /// if the listener is on loopback and no tokens are configured.
    fn loopback_identity(&self) -> LoopbackIdentity {
        if !self.listen.ip().is_loopback() || !self.tokens.is_empty() {
            return LoopbackIdentity::Rejected;
        }
        match &self.certificate {
            Some(certificate) => LoopbackIdentity::User(certificate.clone()),
            None => LoopbackIdentity::Node,
        }
    }

    /// Returns the local users who may make changes without a token, and the entries of `users` that did not resolve.
    pub fn local_users(&self) -> (LocalUsers, Vec<String>) {
        LocalUsers::resolve(&self.users, &Account::all())
    }

    pub fn auth_config(&self) -> AuthConfig {
        AuthConfig {
            tokens: self.tokens.clone(),
            loopback_identity: self.loopback_identity(),
            users: self.local_users().0,
        }
    }

    /// Reads the PEM certificates of the users on whose behalf callers act. Omits tokens whose files are unusable.
    pub fn read_owner_certificates(&self) -> Vec<String> {
        let tokens = self.tokens.iter();
        let tokens = tokens.filter(|token| read_token(&token.file).is_ok());
        let files = tokens
            .map(|token| &token.certificate)
            .chain(&self.certificate);
        files
            .filter_map(|file| std::fs::read_to_string(file).ok())
            .collect()
    }

    /// Checks the configured files and returns `(token errors, certificate errors)`. Certificate errors are separate
    /// because they must not prevent the agent from starting: a certificate can expire during normal operation.
    pub fn check_files(&self, credentials: &Credentials) -> (Vec<String>, Vec<String>) {
        let tokens = self.tokens.iter().map(|token| &token.file);
        let unreadable = tokens.filter_map(|file| read_token(file).err());
        let certificates = self.tokens.iter().map(|token| &token.certificate);
        let invalid = certificates
            .chain(&self.certificate)
            .filter_map(|file| credentials.verify_token_owner_file(file).err());
        (unreadable.collect(), invalid.collect())
    }
}
