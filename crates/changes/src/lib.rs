//! Validates, edits, rolls out and commits the spec. No other crate writes the spec.
//!
//! [`Changes`] holds the services that RPC handlers use. Start at [`Changes::apply`], which shows the whole path of a
//! change. [`Rollouts`] implements the state transitions of a rollout, and the leader's [`RolloutController`] triggers
//! them. The leader's [`WatchController`] reverts a watched change that fails.
//!
//! Each module depends only on those below it:
//!
//! - [`rpc`]: the RPC handlers. [`restore`]: validates and commits the spec from a backup.
//! - [`apply`]: the [`Changes`] services, and the steps of `hafleet apply`.
//! - [`rollout`]: canaries and waves. It reads traffic and health through [`NodeStatistics`] and [`CriticalProblems`].
//! - [`commit`]: the ordered writes, and the edit lock. [`rollout_store`]: the rollout's record in the overrides.
//! - [`validate`]: turns text into a `ValidatedSpec`.
//! - [`files`]: the files that accompany a spec. [`edit`]: edits of the YAML text that preserve comments.
//! - [`parts`]: the teams' parts that accompany a spec.
//! - [`line_shift`]: maps line numbers back to the text that the caller submitted.

// The compiler must prove that the leader's deeply nested futures are `Send`.
#![recursion_limit = "256"]
#![cfg_attr(
    test,
    allow(
        clippy::disallowed_methods,
        reason = "tests use their own temporary directories"
    )
)]

mod apply;
mod commit;
mod edit;
mod files;
mod line_shift;
mod parts;
mod restore;
pub mod rollout;
mod rollout_store;
pub mod rpc;
mod validate;

pub use apply::Changes;
pub use commit::edits::EMPTY_SPEC;
pub use edit::template::replace_template;
pub use restore::ValidatedBackup;
pub use rollout::analysis::{fetch_peer_baseline, scope};
pub use rollout::controller::{RolloutController, WatchController};
pub use rollout::outcomes::RolloutOutcomes;
pub use rollout::status::rollout_message;
pub use rollout::{CriticalProblems, NodeStatistics, Rollouts};

#[cfg(test)]
#[path = "../../dataplane/src/fixture.rs"]
mod fixture;
#[cfg(test)]
mod part_tests;
#[cfg(test)]
mod tests;
