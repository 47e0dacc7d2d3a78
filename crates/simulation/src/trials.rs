//! What people ask while some nodes try a spec before the others.

use std::fmt;

use crate::plan::{Action, Millis};
use crate::rng::Rng;

/// One seed of so many has trials, those that leave this rest.
const EVERY: u64 = 5;
const REST: u64 = 4;
/// So many specs come again and again, so that trials meet the one beside which they began.
const TEXTS: u64 = 3;

/// What a client asks of the leader.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Wish {
    /// Some nodes are to run another spec.
    Begin {
        /// Which ones, as a set of bits.
        nodes: u16,
        /// For how long, if nobody says more; none where it goes out in waves, of which this is the first.
        lasts: Option<Millis>,
    },
    /// The fleet's spec gets a line more.
    Edit,
    /// All nodes are to run what is tried.
    Promote,
    /// What is tried is taken back.
    Abort,
    /// Another spec is written, whole.
    Replace {
        /// Which of a few.
        text: u64,
    },
    /// The overrides are changed without a majority.
    Force,
}

impl fmt::Display for Wish {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Begin { nodes, lasts } => match lasts {
                Some(lasts) => write!(f, "a canary on {nodes:#b} for {lasts} ms"),
                None => write!(f, "a rollout in waves, starting with {nodes:#b}"),
            },
            Self::Edit => f.write_str("an edit of the spec"),
            Self::Promote => f.write_str("promotion of the candidate"),
            Self::Abort => f.write_str("an abort of the rollout"),
            Self::Replace { text } => write!(f, "replacement of the spec with text {text}"),
            Self::Force => f.write_str("a forced write of the overrides"),
        }
    }
}

/// Those that follow from `seed` for a fleet of `nodes` between two moments.
pub(crate) fn of(seed: u64, nodes: usize, from: Millis, until: Millis) -> Vec<(Millis, Action)> {
    if seed % EVERY != REST {
        return Vec::new();
    }
    let mut rng = Rng::new(seed ^ 0x7121a1);
    let may_force = rng.happens(30);
    let wishes = (0..rng.between(10, 40)).map(|_| {
        let wish = match rng.between(0, 15) {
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
        (rng.between(from, until), Action::Ask { node, wish })
    });
    wishes.collect()
}
