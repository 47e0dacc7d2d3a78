//! Node and user certificates: issuance, renewal, revocation and joining.
//!
//! - [`node_certificate`] and [`renewal`]: load, reload and renew this node's certificate, key and root CAs.
//! - [`intermediate_ca`]: finds the fleet's intermediate CA, with which each node renews its own certificate.
//! - [`revocations`]: stores certificate revocation lists (CRLs) and exchanges them with peers.
//! - [`tokens`], [`joins`] and [`join_listener`]: issue certificates to new nodes that present a join token.
//! - [`sign_in`]: issues temporary certificates to users and CI jobs that present an OpenID Connect token.
//! - [`admissions`]: records which users and nodes were issued certificates.
//! - [`user_certificates`]: records individual user certificates, including sessions.
//! - [`record_file`]: stores each of these two records.
//! - [`access`]: derives from both records who has access.
//! - [`rpc`] and [`users`]: the RPC handlers.
//! - [`security`]: the checks that `hafleet check security` runs on this node.

mod access;
pub(crate) mod admissions;
#[cfg(test)]
mod fixture;
pub(crate) mod intermediate_ca;
pub(crate) mod join_listener;
pub(crate) mod joins;
pub(crate) mod node_certificate;
mod record_file;
pub(crate) mod renewal;
pub(crate) mod revocations;
pub(crate) mod rpc;
pub(crate) mod security;
pub(crate) mod sign_in;
pub(crate) mod tokens;
pub(crate) mod user_certificates;
pub(crate) mod users;
