//! The fleet's replicated state as one agent sees it, and the mechanisms that all of its features share.
//!
//! - [`Fleet`] is the entry point. It gives access to the documents and members, and checks capabilities in
//!   mixed-version fleets.
//! - [`freshness`] decides whether a node is behind.
//! - [`Replicated`] provides cached reads and compare-and-swap updates of one document.
//! - [`WriteResult`] describes a finished write for API responses.
//! - [`Reconcile`] is a control loop, and [`LeaderTask`] is a control loop that is active only on the leader.
//! - [`Peer`] is a client for other agents, and [`Permits`] limits the concurrency of expensive requests.
//! - [`Vault`] and [`sealing`] encrypt the fleet's secrets.
//! - [`clocks`] measures clock skew, and [`Traces`] records the timing of each spec change.
#![cfg_attr(
    test,
    allow(
        clippy::disallowed_methods,
        reason = "tests use private temporary directories"
    )
)]

pub mod clocks;
mod documents;
mod features;
mod fleet;
mod leader_task;
mod peers;
mod permits;
mod proposals;
pub mod reconcile;
mod replicated;
pub mod sealing;
mod time;
mod traces;
mod vault;
mod write_result;

pub use clocks::ClockLoop;
pub use documents::blocks::BlocksCache;
pub use documents::endpoints::{EndpointsCache, EndpointsRevision, PreviousEndpoints};
pub use documents::endpoints_diff::revert_services_missing_certs;
pub use documents::overrides::{OverridesCache, OverridesUpdate};
pub use documents::parts::{StoredPart, StoredParts, join_parts, split_parts};
pub use documents::secrets::{SealedSecrets, SecretStore};
pub use documents::spec::SpecCache;
pub use documents::timed::Timed;
pub use features::Features;
pub use fleet::freshness;
pub use fleet::{Fleet, Substitutes, SupersededSpec, store_failure, superseded_specs};
pub use leader_task::{LeaderLoop, LeaderTask, leader_term};
pub use peers::{PartialResultError, Peer, PeerCallError};
pub use permits::{Permit, Permits, parse_with_timeout};
pub use proposals::{ProposalGuard, Proposals};
pub use reconcile::{Activation, Outcome, Reconcile, Schedule, watch_for};
pub use replicated::{Author, Content, Draft, Replicated, UpdateError};
pub use sealing::SealingLoop;
pub use time::{now_ms, wait_until};
pub use traces::{TraceId, TraceRecord, Traces, step_start_time};
pub use vault::{KeyChoice, SealedBody, Vault, VaultError};
pub use write_result::{WriteResult, confirm_read, describe_role, quorum_size, write_failure};

#[cfg(test)]
mod fixture;
