//! TLS certificates and the other secrets of the fleet.
//!
//! [`writer`] changes secrets, [`acme`] orders and renews certificates, and [`served`] checks what HAProxy presents.

pub mod access_keys;
pub mod acme;
mod lost_names;
mod restore;
pub mod rpc;
pub mod served;
mod usage;
pub mod writer;
