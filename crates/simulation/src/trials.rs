//! Generates the client commands that start, edit and end rollouts.

use std::fmt;

use crate::plan::{Action, Millis};
use crate::rng::Rng;

/// A seed has rollouts if `seed % ROLLOUTS_EVERY == ROLLOUTS_REMAINDER`.
const EVERY: u64 = 5;
const REST: u64 = 4;
/// The number of distinct replacement specs. It is small so that the spec on which a rollout was based often returns.
const TEXTS: u64 = 3;

/// A client's request to the leader that affects a rollout.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Wish {
    /// Starts a rollout of a new candidate.
    Begin {
        /// The canaries, as a bit set.
        nodes: u16,
        /// The lifetime of a manual canary, or `None` for an automatic rollout whose first wave is `nodes`.
        lasts: Option<Millis>,
    },
    /// Appends a line to the spec.
    Edit,
    /// Makes the candidate the spec.
    Promote,
    /// Rolls the candidate back.
    Abort,
    /// Replaces the whole spec.
    Replace {
        /// The number of the replacement spec, from 1 to `SPEC_VARIANTS`.
        text: u64,
    },
    /// Removes the rollout from the overrides with a forced write.
    Force,
}

impl fmt::Display for Wish {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Begin { nodes, lasts: ttl } => match ttl {
                Some(ttl) => write!(f, "a canary on {nodes:#b} for {ttl} ms"),
                None => write!(f, "a rollout in waves, starting with {nodes:#b}"),
            },
            Self::Edit => f.write_str("an edit of the spec"),
            Self::Promote => f.write_str("promotion of the candidate"),
            Self::Abort => f.write_str("an abort of the rollout"),
            Self::Replace { text: variant } => write!(f, "replacement of the spec with text {variant}"),
            Self::Force => f.write_str("a forced write of the overrides"),
        }
    }
}

/// Returns the rollout commands of `seed` for a fleet of `nodes`, scheduled between `from` and `until`.
pub(crate) fn of(seed: u64, nodes: usize, from: Millis, until: Millis) -> Vec<(Millis, Action)> {
    if seed % EVERY != REST {
        return Vec::new();
    }
    let mut rng = Rng::new(seed ^ 0x7121a1);
    let may_force = rng.happens(30);
    let actions = (0..rng.between(10, 40)).map(|_| {
        let command = match rng.between(0, 15) {
            0..=4 => Wish::Begin {
                nodes: 1 << rng.index(nodes) | 1 << rng.index(nodes),
                lasts: match rng.between(0, 2) {
                    0 => Some(rng.between(1_000, 15_000)),
                    1 => Some(3_600_000),
                    _ => None,
                },
            },
            5..=9 => Wish::Edit,
            10 => Wish::Promote,
            11 => Wish::Abort,
            12 | 13 if may_force => Wish::Force,
            _ => Wish::Replace {
                text: rng.between(1, TEXTS),
            },
        };
        let node = rng.index(nodes);
        (rng.between(from, until), Action::Ask { node, wish: command })
    });
    actions.collect()
}
