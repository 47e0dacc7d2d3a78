//! The client and server of the peer protocol (`proto/hafleet/v1/peer.proto`).

pub(crate) mod client;
pub mod handlers;
pub(crate) mod patch;
pub(crate) mod server;
pub(crate) mod wire;

#[cfg(test)]
mod tests;
