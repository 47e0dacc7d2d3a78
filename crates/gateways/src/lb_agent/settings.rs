//! The section `lb_agent` of the agent's file.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::PathBuf;

use hafleet_identity::Credentials;
use hafleet_kit::Account;
use serde::Deserialize;

use super::{Keys, Local, LocalUsers, Scope, StateWords, TokenFiles, read_token};

/// The listener for callers of lb-agent.
#[derive(Debug, Clone, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Settings {
    /// Where it listens.
    #[serde(default = "usual_listen")]
    pub listen: SocketAddr,
    /// Whether it speaks TLS, with the node's certificate.
    #[serde(default)]
    pub tls: bool,
    /// Whose configuration is changed.
    #[serde(default)]
    pub scope: Scope,
    /// The backend whose servers are told.
    pub default_backend: String,
    /// Only servers whose names begin so; all if it is empty.
    #[serde(default)]
    pub only_prefix: String,
    /// In whose words their states are told.
    #[serde(default)]
    pub states: StateWords,
    /// That of the person for whom callers without a token are taken.
    certificate: Option<PathBuf>,
    /// Those of this machine who may change something without a token, besides root.
    #[serde(default)]
    users: Vec<String>,
    /// Tokens that are taken.
    #[serde(default)]
    pub tokens: Vec<TokenFiles>,
}

/// Where lb-agent listened.
fn usual_listen() -> SocketAddr {
    SocketAddr::new(IpAddr::V4(Ipv4Addr::LOCALHOST), 6666)
}

impl Settings {
    /// Adds what is wrong with them to `faults`. A witness runs no HAProxy.
    pub fn check(&self, is_witness: bool, faults: &mut Vec<String>) {
        let listen = self.listen;
        if is_witness {
            faults.push("lb_agent: a witness runs no HAProxy; remove this section".into());
        }
        if listen.port() == 0 {
            faults.push("lb_agent.listen: port 0 is not allowed; use a port from 1 to 65535".into());
        }
        if self.default_backend.is_empty() {
            faults.push("lb_agent.default_backend: must not be empty; specify a backend".into());
        }
        if !listen.ip().is_loopback() && !self.tls {
            faults.push(format!(
                "lb_agent.listen: {listen} is not loopback, so anyone who can reach it could change \
                 the configuration; set lb_agent.tls = true, which requires a fleet certificate or \
                 one of lb_agent.tokens, or listen on 127.0.0.1"
            ));
        }
        let local = self.local();
        if local == Local::Refused && self.certificate.is_some() {
            faults.push(
                "lb_agent.certificate: applies only to loopback callers without a token; remove it \
                 if lb_agent.tokens is set or lb_agent.listen is not loopback"
                    .into(),
            );
        }
        if local == Local::Refused && !self.users.is_empty() {
            faults.push(
                "lb_agent.users: applies only to callers without a token, but all callers need one \
                 if lb_agent.tokens is set or lb_agent.listen is not loopback; remove it"
                    .into(),
            );
        }
        if local == Local::Node && self.scope == Scope::Fleet {
            faults.push(
                "lb_agent.certificate: required with scope = \"fleet\"; set it to the admin \
                 certificate as which callers without a token change the spec (create one with \
                 `hafleet pki issue --person lb-agent --role admin`; its private key is not needed), \
                 or set lb_agent.scope = \"node\""
                    .into(),
            );
        }
    }

    /// What callers are that show neither token nor certificate.
    fn local(&self) -> Local {
        match &self.certificate {
            _ if !self.listen.ip().is_loopback() || !self.tokens.is_empty() => Local::Refused,
            Some(certificate) => Local::Person(certificate.clone()),
            None => Local::Node,
        }
    }

    /// The users of this machine who may change something without a token, and the names that it does not know.
    pub fn local_users(&self) -> (LocalUsers, Vec<String>) {
        LocalUsers::named(&self.users, &Account::all())
    }

    /// By what callers are known.
    pub fn keys(&self) -> Keys {
        Keys {
            tokens: self.tokens.clone(),
            local: self.local(),
            users: self.local_users().0,
        }
    }

    /// What is wrong with the files that they name, in words: tokens that cannot be read, and certificates that do not count. The
    /// latter are no reason not to start: one may end while the agent runs, too.
    pub fn problems(&self, credentials: &Credentials) -> (Vec<String>, Vec<String>) {
        let tokens = self.tokens.iter().map(|token| &token.file);
        let unreadable = tokens.filter_map(|file| read_token(file).err());
        let certificates = self.tokens.iter().map(|token| &token.certificate);
        let uncounted = certificates
            .chain(&self.certificate)
            .filter_map(|file| credentials.vouch_for_holder_in(file).err());
        (unreadable.collect(), uncounted.collect())
    }
}
