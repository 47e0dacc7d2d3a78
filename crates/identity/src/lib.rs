//! The fleet's public key infrastructure (PKI): certificate authorities, mutual TLS (mTLS), revocation and secret
//! encryption.
//!
//! Every connection to an agent port uses TLS 1.3, and both sides present a certificate. The certificate's URI SAN is a
//! SPIFFE ID that names the fleet and a node or user. That ID is verified during the handshake, so a peer from outside
//! the fleet can never send a request.
//!
//! # Identities and certificates
//!
//! - [`Identity`] is a node, or a user with a [`Role`], in one fleet.
//! - [`RootCa`] issues and revokes certificates ([`RevocationList`]) for the `hafleet pki` commands.
//! - [`IntermediateCa`] lets agents issue certificates without the root CA's key.
//! - [`certificate`] parses certificates. A [`UserCertificate`] also names the CA that signed it.
//! - [`JoinToken`] lets a new node find the fleet and request its first certificate.
//! - [`oidc`] verifies the ID tokens with which users and CI jobs sign in. [`SignInGrant`] records their teams.
//!
//! # Connections
//!
//! - [`Credentials`] holds the local certificate, its key and the trusted CAs, and builds TLS configurations.
//! - [`Incoming`] accepts mTLS connections for a tonic server, within [`ConnectionLimits`]. Each request carries its
//!   [`Caller`].
//! - [`mod@connect`] creates tonic client channels. Its [`ConnectError`] distinguishes a stopped process from an
//!   unreachable host. [`Watchdog`] closes a connection whose peer has stopped responding.
//! - [`verify`] implements the handshake checks.
//! - [`HttpIncoming`] accepts HTTP/1.1 connections, on which a client certificate is optional.
//! - [`ExternalTrust`] makes TLS connections to servers outside the fleet, and [`https`] sends requests to them.
//!
//! # Secrets
//!
//! - [`Bundle`] is a certificate that HAProxy serves to its clients, with its chain and key.
//! - [`sealing`] encrypts data so that only the fleet's nodes can read it.
//! - [`backup`] encrypts the secrets in a backup to an operator's age key.
//!
//! This crate only authenticates. `hafleet-api` authorises users by role, and `hafleet-cluster` authorises nodes.

#![cfg_attr(
    test,
    allow(
        clippy::disallowed_methods,
        reason = "tests use private temporary directories"
    )
)]

pub mod accept;
pub mod admission;
pub mod backup;
pub mod bundle;
pub mod certificate;
pub mod connect;
pub mod credentials;
pub mod event_counter;
mod extension;
pub mod external_tls;
pub mod http_listener;
pub mod https;
mod identity_files;
pub mod intermediate_ca;
pub mod join;
mod keep_alive;
mod live;
pub mod oidc;
pub mod principal;
pub mod revocation;
pub mod root_ca;
pub mod sealing;
mod sign_in_grant;
pub mod stream;
pub mod token;
mod trust;
mod user_certificate;
pub mod verify;

pub use accept::{Caller, HandshakeCounts, Incoming};
pub use admission::{ConnectionLimits, SourceKey};
pub use bundle::{Bundle, BundleCertificate, BundleError};
pub use certificate::CertificateDetails;
pub use connect::{ConnectError, Connection, connect, connect_lazy, connect_with_keep_alive};
pub use credentials::{
    Credentials, CredentialsError, IdentityFiles, REVOCATIONS_FILE, install_default_provider,
};
pub use external_tls::{ExternalTlsError, ExternalTrust};
pub use http_listener::{HttpIncoming, HttpPeer, HttpStream, UidLookup};
pub use intermediate_ca::{IntermediateCa, SigningRequest};
pub use join::{JoinIncoming, JoinPeer, SignInTrust, join_channel, sign_in_channel};
pub use keep_alive::{KeepAlive, Watchdog};
pub use principal::{Identity, IdentityError, Principal, Role, UserName};
pub use revocation::merged::Revocations;
pub use revocation::signing::{RevokeRequest, wait_for_next_cutoff};
pub use revocation::{Holder, RevocationError, RevocationList};
pub use root_ca::{CaError, IssueRequest, IssuedCertificate, RootCa};
pub use sign_in_grant::SignInGrant;
pub use token::{JoinToken, TokenError};
pub use user_certificate::{Signer, UserCertificate};
pub use verify::{ExpectedPeer, TlsRejection};

#[cfg(test)]
mod handshake_tests;
#[cfg(test)]
mod live_tests;
#[cfg(test)]
mod trust_tests;
