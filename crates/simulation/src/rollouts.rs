//! Generates the client commands that start, edit and end rollouts.

use std::fmt;

use crate::plan::{Action, Millis};
use crate::rng::Rng;

/// A simulation run includes rollouts only if `seed % ROLLOUTS_EVERY == ROLLOUTS_REMAINDER`.
const ROLLOUTS_EVERY: u64 = 5;
const ROLLOUTS_REMAINDER: u64 = 4;
/// The number of distinct specs for `Replace`. It is small, so that a `Replace` often restores the exact text on which
/// an earlier rollout was based.
const SPEC_VARIANTS: u64 = 3;

/// A client's request to the leader that affects a rollout.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum RolloutCommand {
    Start {
        /// The canaries, as a bit set.
        nodes: u16,
        /// The lifetime of a manual canary, or `None` for an automatic rollout whose first wave is `nodes`.
        ttl: Option<Millis>,
    },
    /// Appends a line to the spec.
    Edit,
    Promote,
    /// Rolls the candidate back.
    Abort,
    /// Replaces the whole spec.
    Replace {
        /// Selects the new spec's text. Ranges from 1 to `SPEC_VARIANTS`.
        variant: u64,
    },
    /// Removes the rollout from the overrides with a forced write.
    Force,
}

impl fmt::Display for RolloutCommand {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Start { nodes, ttl } => match ttl {
                Some(ttl) => write!(f, "a canary on {nodes:#b} for {ttl} ms"),
                None => write!(f, "a rollout in waves, starting with {nodes:#b}"),
            },
            Self::Edit => f.write_str("an edit of the spec"),
            Self::Promote => f.write_str("promotion of the candidate"),
            Self::Abort => f.write_str("an abort of the rollout"),
            Self::Replace { variant } => write!(f, "replacement of the spec with text {variant}"),
            Self::Force => f.write_str("a forced write of the overrides"),
        }
    }
}

/// Generates random rollout commands for a fleet of `node_count` nodes, scheduled between `from` and `until`.
pub(crate) fn generate_commands(
    seed: u64,
    node_count: usize,
    from: Millis,
    until: Millis,
) -> Vec<(Millis, Action)> {
    if seed % ROLLOUTS_EVERY != ROLLOUTS_REMAINDER {
        return Vec::new();
    }
    // The arbitrary constant separates this random sequence from the others that derive from `seed`.
    let mut rng = Rng::new(seed ^ 0x7121a1);
    let may_force = rng.chance(30);
    let actions = (0..rng.between(10, 40)).map(|_| {
        let command = match rng.between(0, 15) {
            0..=4 => RolloutCommand::Start {
                // Two random nodes, which may be the same.
                nodes: 1 << rng.index(node_count) | 1 << rng.index(node_count),
                // A canary that expires soon, one that outlasts the simulation, or an automatic rollout.
                ttl: match rng.between(0, 2) {
                    0 => Some(rng.between(1_000, 15_000)),
                    1 => Some(3_600_000),
                    _ => None,
                },
            },
            5..=9 => RolloutCommand::Edit,
            10 => RolloutCommand::Promote,
            11 => RolloutCommand::Abort,
            12 | 13 if may_force => RolloutCommand::Force,
            _ => RolloutCommand::Replace {
                variant: rng.between(1, SPEC_VARIANTS),
            },
        };
        let node = rng.index(node_count);
        (rng.between(from, until), Action::Rollout { node, command })
    });
    actions.collect()
}
