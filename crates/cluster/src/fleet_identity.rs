//! Decides which fleet's documents a node keeps when nodes from several fleets meet.
//!
//! A fleet gets its identity from the first spec that a quorum stores, and a node adopts that identity once it holds
//! the same documents. A node whose documents belong to a different fleet than the majority's turns them into conflicts
//! and fetches the majority's. If all nodes are live and no identity has a majority, the highest identity wins as an
//! arbitrary tie-break. This module performs no I/O.

use hafleet_model::{Origin, Stamp};

/// The parts of a node's report that identify its fleet.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct Stance {
    /// The fleet identity, once a quorum has stored it.
    pub(crate) origin: Option<Origin>,
    /// The node's newest spec.
    pub(crate) spec: Option<Stamp>,
}

/// The inputs of the decision.
#[derive(Debug)]
pub(crate) struct Scene<'s, F> {
    pub(crate) own: Stance,
    /// The identity in the newest local spec, whether or not it is committed.
    pub(crate) named: Option<Origin>,
    /// The live peers that count towards the quorum.
    pub(crate) others: &'s [Stance],
    /// The number of nodes that count towards the quorum, including this node and dead nodes.
    pub(crate) known: usize,
    /// Returns whether a spec revision is in the local history.
    pub(crate) is_in_history: F,
}

/// The action that a node takes on its fleet identity.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Verdict {
    Stay,
    /// Record this identity, because the local documents belong to it.
    Learn(Origin),
    /// Give up the local documents for those of this fleet, if the decision persists. `None` is a fleet that has no
    /// identity yet.
    Leave(Option<Origin>),
}

impl<F: Fn(Stamp) -> bool> Scene<'_, F> {
    pub(crate) fn judge(&self) -> Verdict {
        match self.own.origin {
            Some(local_origin) => self.hold(local_origin),
            None => self.seek(),
        }
    }

    fn is_majority(&self, count: usize) -> bool {
        count * 2 > self.known
    }

    /// Returns the identity that a majority holds without counting this node.
    fn of_majority(&self) -> Option<Origin> {
        let mut origins = self.others.iter().filter_map(|peer| peer.origin);
        origins.find(|origin| {
            let has_origin = |peer: &&Stance| peer.origin == Some(*origin);
            self.is_majority(self.others.iter().filter(has_origin).count())
        })
    }

    fn hold(&self, local_origin: Origin) -> Verdict {
        if let Some(majority_origin) = self.of_majority() {
            return match majority_origin == local_origin {
                true => Verdict::Stay,
                false => Verdict::Leave(Some(majority_origin)),
            };
        }
        let allies = self.others.iter().filter(|other| other.origin == Some(local_origin));
        if self.is_majority(allies.count() + 1) {
            return Verdict::Stay;
        }
        // The majority may be a fleet that has no identity yet and whose documents are unrelated to the local ones.
        let is_unrelated = |other: &&Stance| {
            let spec = other.spec.filter(|spec| !(self.is_in_history)(*spec));
            other.origin.is_none() && spec.is_some()
        };
        if self.is_majority(self.others.iter().filter(is_unrelated).count()) {
            return Verdict::Leave(None);
        }
        let are_all_live = self.others.len() + 1 == self.known;
        let origins: Option<Vec<_>> = self.others.iter().map(|other| other.origin).collect();
        let highest = origins
            .filter(|_| are_all_live)
            .and_then(|origins| origins.into_iter().max());
        match highest.filter(|highest| *highest > local_origin) {
            Some(highest) => Verdict::Leave(Some(highest)),
            None => Verdict::Stay,
        }
    }

    fn seek(&self) -> Verdict {
        let agrees = |peer: &&Stance| {
            peer.origin.is_some()
                && (peer.origin == self.named
                    || (self.own.spec.is_some() && peer.spec == self.own.spec))
        };
        if let Some(origin) = self
            .others
            .iter()
            .find(agrees)
            .and_then(|peer| peer.origin)
        {
            return Verdict::Learn(origin);
        }
        let Some(origin) = self.of_majority().or_else(|| self.highest_of_others()) else {
            return Verdict::Stay;
        };
        let Some(local_spec) = self.own.spec else {
            return match self.of_majority() {
                Some(origin) => Verdict::Learn(origin),
                None => Verdict::Stay,
            };
        };
        // If peers hold a newer spec, repair fetches it, and its ancestry shows whether it descends from the local
        // spec. That does not apply if the local spec carries a different identity that was never committed.
        let holders = self
            .others
            .iter()
            .filter(|peer| peer.origin == Some(origin));
        let is_behind = holders.filter_map(|peer| peer.spec).any(|spec| spec > local_spec);
        match is_behind && self.named.is_none() {
            true => Verdict::Stay,
            false => Verdict::Leave(Some(origin)),
        }
    }

    /// Returns the highest identity among the peers, if all nodes are live and no majority shares the local documents.
    /// A fleet without an identity then yields to one that has an identity.
    fn highest_of_others(&self) -> Option<Origin> {
        let are_all_live = self.others.len() + 1 == self.known;
        let allies = self.others.iter().filter(|peer| {
            let spec = peer.spec;
            peer.origin.is_none() && spec.is_some_and(|spec| (self.is_in_history)(spec))
        });
        let is_majority = self.is_majority(allies.count() + 1);
        let origins = self.others.iter().filter_map(|peer| peer.origin);
        origins.max().filter(|_| are_all_live && !is_majority)
    }
}

#[cfg(test)]
mod tests {
    use hafleet_model::{Digest, Revision, Term};

    use super::*;

    /// Returns two fleet identities, the lower first.
    fn two() -> (Origin, Origin) {
        (Origin::drawn(1, 0), Origin::drawn(2, 0))
    }

    fn spec(term: u64, sequence: u64) -> Option<Stamp> {
        Some(Stamp {
            revision: Revision::new(Term(term), sequence),
            digest: Digest::of(format!("{term}.{sequence}").as_bytes()),
        })
    }

    fn of(origin: Option<Origin>, spec: Option<Stamp>) -> Stance {
        Stance { origin, spec }
    }

    /// Returns the decision of a node with the given spec `history` and live `peers`, in a fleet of `member_count`
    /// nodes.
    fn judge(local: Stance, history: &[Option<Stamp>], peers: &[Stance], member_count: usize) -> Verdict {
        let inputs = Scene {
            own: local,
            named: None,
            others: peers,
            known: member_count,
            is_in_history: |spec| history.contains(&Some(spec)),
        };
        inputs.judge()
    }

    #[test]
    fn standalone_node_yields_only_to_a_majority() {
        let (a, b) = two();
        let fleet = of(Some(a), spec(1, 5));
        let standalone = of(Some(b), spec(3, 3));
        let decision = judge(standalone, &[], &[fleet, fleet, fleet], 4);
        assert_eq!(decision, Verdict::Leave(Some(a)));
        assert_eq!(judge(fleet, &[], &[fleet, fleet, standalone], 4), Verdict::Stay);
        // Two of the fleet's nodes are down and may return.
        assert_eq!(judge(fleet, &[], &[standalone], 4), Verdict::Stay);
        assert_eq!(judge(standalone, &[], &[fleet], 4), Verdict::Stay);
    }

    #[test]
    fn higher_identity_wins_a_tie_when_all_nodes_are_live() {
        let (a, b) = two();
        let (lower, higher) = (of(Some(a), spec(9, 9)), of(Some(b), spec(1, 1)));
        assert_eq!(
            judge(lower, &[], &[lower, higher, higher], 4),
            Verdict::Leave(Some(b))
        );
        assert_eq!(judge(higher, &[], &[higher, lower, lower], 4), Verdict::Stay);
        assert_eq!(
            judge(lower, &[], &[higher, higher], 5),
            Verdict::Stay,
            "two nodes are down"
        );
    }

    #[test]
    fn identity_is_adopted_with_its_documents() {
        let (a, _) = two();
        let with_origin = of(Some(a), spec(1, 5));
        let up_to_date = of(None, spec(1, 5));
        assert_eq!(judge(up_to_date, &[], &[with_origin], 3), Verdict::Learn(a));
        let behind = of(None, spec(1, 4));
        assert_eq!(judge(behind, &[], &[with_origin, with_origin], 3), Verdict::Stay);
        let empty = of(None, None);
        assert_eq!(
            judge(empty, &[], &[with_origin], 3),
            Verdict::Stay,
            "a single peer is not enough evidence"
        );
        assert_eq!(judge(empty, &[], &[with_origin, with_origin], 3), Verdict::Learn(a));
        let diverged = of(None, spec(3, 3));
        assert_eq!(
            judge(diverged, &[], &[with_origin, with_origin], 3),
            Verdict::Leave(Some(a))
        );
    }

    #[test]
    fn lagging_peers_are_not_mistaken_for_another_fleet() {
        let (a, _) = two();
        let local = of(Some(a), spec(1, 5));
        let history = [spec(1, 4), spec(1, 5)];
        let lagging = of(None, spec(1, 4));
        assert_eq!(judge(local, &history, &[lagging, lagging], 3), Verdict::Stay);
        let unrelated = of(None, spec(7, 1));
        assert_eq!(judge(local, &history, &[unrelated, unrelated], 3), Verdict::Leave(None));
        assert_eq!(judge(local, &history, &[of(None, None); 2], 3), Verdict::Stay);
    }

    #[test]
    fn uncommitted_identity_yields_to_the_committed_one() {
        let (a, b) = two();
        let decide_for = |spec_origin, local_spec, peers: &[Stance], member_count| {
            let inputs = Scene {
                own: of(None, local_spec),
                named: spec_origin,
                others: peers,
                known: member_count,
                is_in_history: |spec| Some(spec) == local_spec,
            };
            inputs.judge()
        };
        // No other node stored the first leader's only write, and the next leader generated a new identity.
        let later = of(Some(b), spec(2, 1));
        let decision = decide_for(Some(a), spec(1, 1), &[later, later], 3);
        assert_eq!(decision, Verdict::Leave(Some(b)));
        // A two-node fleet converges regardless of which node has the higher revision.
        for local_spec in [spec(1, 1), spec(9, 9)] {
            let decision = decide_for(Some(a), local_spec, &[later], 2);
            assert_eq!(decision, Verdict::Leave(Some(b)));
        }
        assert_eq!(
            decide_for(None, spec(9, 9), &[later], 3),
            Verdict::Stay,
            "one node is down"
        );
        // A majority holds the same spec, but no node has recorded its identity as committed yet.
        let same = of(None, spec(1, 1));
        assert_eq!(decide_for(Some(a), spec(1, 1), &[same, later], 3), Verdict::Stay);
    }
}
