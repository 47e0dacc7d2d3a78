//! A disk that does not answer: nothing can be written down then, so this node leaves leading to others until it does.

use std::sync::Arc;
use std::time::Duration;

use hafleet_model::report::MachineTrouble;
use hafleet_model::{NodeId, Term};

use crate::facts::Facts;
use crate::leadership::Role;
use crate::roster::GossipState;
use crate::view::Standing;

/// How long a look may wait for the disk before others are told.
pub const PATIENCE: Duration = Duration::from_secs(2);
/// What they are told.
pub(crate) const REASON: &str = "the disk that holds the agent's store is not responding";

/// What a node says while its disk hangs, where `said` is what it said last. It claims nothing, or others would wait for a
/// leader that can write nothing.
pub fn say(said: &Facts) -> Facts {
    let mut facts = said.clone();
    let report = Arc::make_mut(&mut facts.report);
    report.claim = None;
    report.unfit = Some(REASON.to_owned());
    report
        .troubles
        .insert(MachineTrouble::Disk, REASON.to_owned());
    facts
}

/// Whom the node `me` follows meanwhile: whoever is heard to lead. `term` is the last one that it knew.
pub fn follow(heard: &GossipState, me: &NodeId, term: Term) -> Standing {
    let reason = REASON.to_owned();
    let role = heard.leader().map_or(Role::Unfit { reason }, |(id, term)| {
        Role::Follower(id.clone(), term)
    });
    Standing::of(&role, me, term)
}
