//! Certificates, revocation, joining and the fleet's secrets, kept up to date while the agent runs.
//!
//! - [`node_certificate`] and [`renewal`]: its own certificate, key and authorities, from their files.
//! - [`issuer`]: the fleet's, with which each node renews its certificate.
//! - [`revocations`]: lists of revoked certificates, from and to all others.
//! - [`tokens`], [`joins`] and [`join_listener`]: new nodes that obtain their certificates here.
//! - [`admissions`]: the record of certified users and nodes.
//! - [`rpc`] and [`users`]: the RPC handlers.
//! - [`security`]: what this node lacks of what keeps a fleet safe.

pub(crate) mod admissions;
pub(crate) mod issuer;
pub(crate) mod join_listener;
pub(crate) mod joins;
pub(crate) mod node_certificate;
pub(crate) mod renewal;
pub(crate) mod revocations;
pub(crate) mod rpc;
pub(crate) mod security;
pub(crate) mod tokens;
pub(crate) mod users;
