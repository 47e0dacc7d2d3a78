//! Service discovery: queries the sources in a spec and decides which servers each backend gets.
//!
//! 1. Each source in the spec is converted to a [`Query`]. Backends with equal queries share one running query.
//! 2. Each query runs as a [`Source`] task (EC2, Kubernetes, DNS, etcd or a file) that sends a [`SourceResponse`] or
//!    an error. Each node runs the Docker source for its own host and publishes the result to the leader.
//! 3. [`mapping`] converts the responses to the servers of a backend.
//! 4. [`guard`] defers removals that are more likely to come from a faulty source than from a real change.
//! 5. `backend` states all rules for one backend. `evaluator` applies them to produce an [`Evaluation`], which
//!    contains the new endpoints.
//!
//! Steps 3 to 5 do no I/O. [`Engine`] is the entry point: it runs the sources and evaluates their responses.
//!
//! This crate knows nothing about leadership or replication. The agent runs an [`Engine`] while it is the leader, and
//! writes the resulting endpoints document.

#![cfg_attr(
    test,
    allow(
        clippy::disallowed_methods,
        reason = "tests use their own temporary directories"
    )
)]

mod address_policy;
mod backend;
mod bindings;
pub mod checks;
pub mod dns;
pub mod docker;
pub mod ec2;
pub mod engine;
pub mod etcd;
mod evaluation;
mod evaluator;
pub mod file;
pub mod guard;
mod keep_healthy;
pub mod kubernetes;
mod listing;
pub mod mapping;
mod pods;
pub mod query;
pub mod response;
mod schedule;
pub mod services;
pub mod source;
mod states;
pub mod status;

pub use bindings::SERVICES;
pub use engine::{Engine, SourceFactory};
pub use evaluation::{BackendState, BackendStatus, Evaluation};
pub use file::watch::DirectoryWatch;
pub use query::Query;
pub use response::{
    Address, AddressKind, DiscoveredServer, Readiness, SkippedItem, SourceError, SourceResponse,
};
pub use source::{ResponseSender, Source, SourceSettings};
pub use status::{SourceStatus, Status};
