//! Changes to the spec. No other crate writes it.
//!
//! Start at [`Changes::apply`], which shows the whole path. Each module depends only on those below it:
//!
//! - [`rpc`]: the handlers.
//! - [`rollout`]: canaries and waves. It learns about traffic and health through [`NodeStatistics`] and [`CriticalProblems`].
//! - [`commit`]: the ordered writes, and the lock for edits. [`rollout_store`]: the rollout's record in the overrides.
//! - [`validate`]: from text to a `ValidatedSpec`.
//! - [`files`]: the files that accompany a spec. [`edit`]: edits of the YAML text that preserve comments.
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
pub mod rollout;
mod rollout_store;
pub mod rpc;
mod validate;

pub use apply::Changes;
pub use commit::edits::EMPTY;
pub use rollout::analysis::scope;
pub use rollout::controller::RolloutController;
pub use rollout::outcomes::Outcomes;
pub use rollout::status::rollout_message;
pub use rollout::{CriticalProblems, NodeStatistics, Rollouts};

#[cfg(test)]
#[path = "../../dataplane/src/fixture.rs"]
mod fixture;
#[cfg(test)]
mod tests;
