//! The agent's gRPC API: generated types, authorization, request forwarding and errors.
//!
//! Every request passes two tower layers. [`Gate`] identifies the caller, checks their role and writes the audit log.
//! [`Relay`] forwards the request if the leader or another node has to handle it. The handlers themselves are in the
//! agent crate, which implements the generated `Admin` trait.
//!
//! - [`v1`]: the messages, clients and servers generated from `proto/hafleet/v1/admin.proto` and `query.proto`.
//! - [`service`]: constructors for the `Admin` client and server.
//! - [`call`]: helpers for RPC handlers.
//! - [`query`]: the `Query` service, which runs [`hafleet_query`] checks and expressions across the fleet.
//! - [`overrides`]: validation of override requests.
//! - [`traffic`]: filters for live traffic streams, and reports of the requests that a stream missed.
//! - [`events`]: the merging and description of events.
//! - [`convert`]: conversions between domain types and messages.
//! - [`access`]: the role that each method requires, and the node that handles the method.
//! - [`gate`]: authorization and auditing.
//! - [`relay`]: forwarding to other agents.
//! - [`delegation`]: propagation of the caller's identity in forwarded requests.
//! - [`join`]: the service from which a joining node requests its certificate.
//! - [`http`](mod@crate::http): an HTTP/1.1 server for clients that do not use gRPC.
//! - [`audit`]: audit log records.
//! - [`failure`]: errors, and their mapping to and from gRPC statuses.

pub mod access;
pub mod audit;
pub mod call;
mod certificates;
pub mod convert;
pub mod delegation;
pub mod events;
pub mod failure;
pub mod gate;
pub mod http;
pub mod join;
pub mod overrides;
pub mod query;
mod reflection;
pub mod relay;
mod rollback;
mod route;
pub mod service;
mod status;
pub mod traffic;
pub mod watch;
mod write_response;

pub use failure::Failure;
pub use gate::{Gate, Gated};
pub use reflection::reflection_routes;
pub use relay::{Relay, Relayed};
pub use rollback::RollbackScope;
pub use service::{client, server};
pub use write_response::WriteResponse;

/// The generated messages, client and server of the administration API.
#[allow(unreachable_pub, clippy::all, clippy::pedantic, rust_2018_idioms)]
pub mod v1 {
    pub use hafleet_query::v1::*;

    tonic::include_proto!("hafleet.v1");
    include!(concat!(env!("OUT_DIR"), "/hafleet.v1.serde.rs"));

    /// The encoded file descriptor set, for gRPC reflection.
    pub const DESCRIPTORS: &[u8] = include_bytes!(concat!(env!("OUT_DIR"), "/api.descriptors"));
}
