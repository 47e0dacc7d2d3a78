//! The identity of callers: the fleet's certificate authority, certificates, and mutual TLS.
//!
//! Every connection between agents, and from people and programs to agents, is TLS 1.3 with a certificate on both
//! sides. The certificate's URI SAN is a SPIFFE id that names the fleet and the node or the person, and it is
//! checked inside the handshake: whoever is not of this fleet never gets as far as a request.
//!
//! - [`principal`]: [`Identity`], a fleet and who in it; nodes, people, their roles.
//! - [`authority`]: [`Authority`], which issues certificates; what `hafleet pki` is made of.
//! - [`bundle`]: [`Bundle`], a certificate of the traffic with its chain and key; nothing that hafleet itself speaks with.
//! - [`certificate`]: what a certificate says, for people ([`certificate::describe`]) and for the handshake.
//! - [`credentials`]: [`Credentials`], an own certificate and key with the authority to hold others to; TLS
//!   configurations for both sides.
//! - [`issuer`]: [`Issuer`], which certifies others without the authority's key.
//! - [`token`] and [`joining`]: [`JoinToken`], with which a new node finds an issuer and is let to ask.
//! - [`revocation`]: [`RevocationList`], certificates that an authority has taken back.
//! - [`sealing`]: what only the nodes of a fleet can read, wherever it lies.
//! - [`verify`]: the rules of the handshake, and the words for each way to be refused.
//! - [`accept`]: [`Incoming`], connections for tonic's server; each request carries its [`Caller`].
//! - [`admission`]: [`ConnectionLimits`], how much of the port anybody may have.
//! - [`stream`]: the one way in which connections are wrapped.
//! - [`mod@connect`]: channels for tonic's clients, and [`ConnectError`], which tells a process that is gone from a
//!   host that does not answer.
//! - [`visitors`]: [`Visitors`], connections for HTTP/1.1 of callers who may show a certificate, and need not.
//! - [`web`]: TLS to servers that are no part of any fleet.
//!
//! The rights of a role are left to `hafleet-api`, and those of a node to `hafleet-cluster`.

#![cfg_attr(
    test,
    allow(
        clippy::disallowed_methods,
        reason = "tests use private temporary directories"
    )
)]

pub mod accept;
pub mod admission;
pub mod authority;
pub mod bundle;
pub mod certificate;
pub mod connect;
pub mod credentials;
mod extension;
mod identity_files;
pub mod issuer;
pub mod joining;
mod live;
pub mod principal;
pub mod revocation;
pub mod sealing;
pub mod stream;
pub mod tally;
pub mod token;
mod trust;
pub mod verify;
pub mod visitors;
pub mod web;

pub use accept::{Caller, HandshakeCounts, Incoming};
pub use admission::{ConnectionLimits, Source};
pub use authority::{Authority, AuthorityError, IssueRequest, Issued};
pub use bundle::{Bundle, BundleError, TrafficCertificate};
pub use certificate::CertificateFacts;
pub use connect::{ConnectError, Connection, connect, connect_lazy};
pub use credentials::{
    Credentials, CredentialsError, IdentityFiles, REVOCATIONS_FILE, install_default_provider,
};
pub use issuer::{Issuer, KeyRequest};
pub use joining::{JoinIncoming, Joiner, join_channel};
pub use principal::{Identity, IdentityError, PersonName, Principal, Role};
pub use revocation::known::Revocations;
pub use revocation::making::RevokeRequest;
pub use revocation::{Holder, RevocationError, RevocationList};
pub use token::{JoinToken, TokenError};
pub use verify::{Expected, Refusal};
pub use visitors::{Visitor, VisitorStream, Visitors, WhichUser};
pub use web::{WebError, WebTrust};

#[cfg(test)]
mod handshake_tests;
#[cfg(test)]
mod live_tests;
#[cfg(test)]
mod trust_tests;
