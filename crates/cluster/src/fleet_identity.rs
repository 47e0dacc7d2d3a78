//! The fleet whose documents a node is to hold, where nodes of several fleets have met.
//!
//! A fleet has an identity from the first write on that a majority stored. A node takes it over from others once it holds the
//! same documents. One whose documents are of another fleet than those that a majority holds gives them up: they become
//! conflicts, and it takes the majority's. Where nobody has a majority, and all are there and say so, the highest identity
//! stays, which says nothing about which is better. Pure: values in, values out.

use hafleet_model::{Origin, Stamp};

/// What a node says of its documents, as far as it says where they are from.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct Stance {
    /// The identity of its fleet, once a majority had stored that.
    pub(crate) origin: Option<Origin>,
    /// Its newest spec.
    pub(crate) spec: Option<Stamp>,
}

/// All that there is to judge by.
#[derive(Debug)]
pub(crate) struct Scene<'s, F> {
    pub(crate) own: Stance,
    /// The identity that the own newest spec names, be it known to be the fleet's or not.
    pub(crate) named: Option<Origin>,
    /// The other nodes that count and are live at this moment.
    pub(crate) others: &'s [Stance],
    /// How many nodes count, this one and the dead included.
    pub(crate) known: usize,
    /// Whether a revision of the spec is in the own history.
    pub(crate) is_in_history: F,
}

/// What a node does about the identity of its fleet.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Verdict {
    /// Nothing.
    Stay,
    /// It is this one, and the documents here are its.
    Learn(Origin),
    /// The documents here are of another fleet than those of a majority, or of whoever else there is. They are to be given up
    /// for those of this one, or of a fleet that has drawn none, if that lasts.
    Leave(Option<Origin>),
}

impl<F: Fn(Stamp) -> bool> Scene<'_, F> {
    pub(crate) fn judge(&self) -> Verdict {
        match self.own.origin {
            Some(own) => self.hold(own),
            None => self.seek(),
        }
    }

    fn is_majority(&self, count: usize) -> bool {
        count * 2 > self.known
    }

    /// The identity that a majority has, this node not counted.
    fn of_majority(&self) -> Option<Origin> {
        let mut origins = self.others.iter().filter_map(|other| other.origin);
        origins.find(|origin| {
            let same = |other: &&Stance| other.origin == Some(*origin);
            self.is_majority(self.others.iter().filter(same).count())
        })
    }

    fn hold(&self, own: Origin) -> Verdict {
        if let Some(other) = self.of_majority() {
            return match other == own {
                true => Verdict::Stay,
                false => Verdict::Leave(Some(other)),
            };
        }
        let same = self.others.iter().filter(|other| other.origin == Some(own));
        if self.is_majority(same.count() + 1) {
            return Verdict::Stay;
        }
        // A fleet that has yet to draw one, and whose documents have nothing to do with those here.
        let is_stranger = |other: &&Stance| {
            let spec = other.spec.filter(|spec| !(self.is_in_history)(*spec));
            other.origin.is_none() && spec.is_some()
        };
        if self.is_majority(self.others.iter().filter(is_stranger).count()) {
            return Verdict::Leave(None);
        }
        let is_complete = self.others.len() + 1 == self.known;
        let origins: Option<Vec<_>> = self.others.iter().map(|other| other.origin).collect();
        let highest = origins
            .filter(|_| is_complete)
            .and_then(|all| all.into_iter().max());
        match highest.filter(|highest| *highest > own) {
            Some(highest) => Verdict::Leave(Some(highest)),
            None => Verdict::Stay,
        }
    }

    fn seek(&self) -> Verdict {
        let agrees = |other: &&Stance| {
            other.origin.is_some()
                && (other.origin == self.named
                    || (self.own.spec.is_some() && other.spec == self.own.spec))
        };
        if let Some(origin) = self
            .others
            .iter()
            .find(agrees)
            .and_then(|other| other.origin)
        {
            return Verdict::Learn(origin);
        }
        let Some(origin) = self.of_majority().or_else(|| self.highest_of_others()) else {
            return Verdict::Stay;
        };
        let Some(own) = self.own.spec else {
            return match self.of_majority() {
                Some(origin) => Verdict::Learn(origin),
                None => Verdict::Stay,
            };
        };
        // Where others hold a later one, it is fetched; whether it comes after the own one is seen then. That is not so where the
        // own one names another identity, which has not come to be the fleet's.
        let theirs = self
            .others
            .iter()
            .filter(|other| other.origin == Some(origin));
        let is_behind = theirs.filter_map(|other| other.spec).any(|spec| spec > own);
        match is_behind && self.named.is_none() {
            true => Verdict::Stay,
            false => Verdict::Leave(Some(origin)),
        }
    }

    /// The highest identity that others have, where all are there and no majority holds what this node holds: documents of a
    /// fleet without an identity give way to those of one that has drawn it.
    fn highest_of_others(&self) -> Option<Origin> {
        let is_complete = self.others.len() + 1 == self.known;
        let same = self.others.iter().filter(|other| {
            let spec = other.spec;
            other.origin.is_none() && spec.is_some_and(|spec| (self.is_in_history)(spec))
        });
        let is_majority = self.is_majority(same.count() + 1);
        let origins = self.others.iter().filter_map(|other| other.origin);
        origins.max().filter(|_| is_complete && !is_majority)
    }
}

#[cfg(test)]
mod tests {
    use hafleet_model::{Digest, Revision, Term};

    use super::*;

    /// The identities of two fleets, the lower first.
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

    /// What a node makes of `others` that are live, of `known` nodes, if its own history is `history`.
    fn judge(own: Stance, history: &[Option<Stamp>], others: &[Stance], known: usize) -> Verdict {
        let scene = Scene {
            own,
            named: None,
            others,
            known,
            is_in_history: |spec| history.contains(&Some(spec)),
        };
        scene.judge()
    }

    #[test]
    fn whoever_was_tried_alone_gives_way_to_a_majority_and_nobody_to_it() {
        let (a, b) = two();
        let fleet = of(Some(a), spec(1, 5));
        let alone = of(Some(b), spec(3, 3));
        let met = judge(alone, &[], &[fleet, fleet, fleet], 4);
        assert_eq!(met, Verdict::Leave(Some(a)));
        assert_eq!(judge(fleet, &[], &[fleet, fleet, alone], 4), Verdict::Stay);
        // Two of the fleet are away, and may come back.
        assert_eq!(judge(fleet, &[], &[alone], 4), Verdict::Stay);
        assert_eq!(judge(alone, &[], &[fleet], 4), Verdict::Stay);
    }

    #[test]
    fn of_two_halves_that_are_all_there_the_higher_identity_stays() {
        let (a, b) = two();
        let (one, other) = (of(Some(a), spec(9, 9)), of(Some(b), spec(1, 1)));
        assert_eq!(
            judge(one, &[], &[one, other, other], 4),
            Verdict::Leave(Some(b))
        );
        assert_eq!(judge(other, &[], &[other, one, one], 4), Verdict::Stay);
        assert_eq!(
            judge(one, &[], &[other, other], 5),
            Verdict::Stay,
            "two nodes are down"
        );
    }

    #[test]
    fn an_identity_is_taken_over_with_the_documents_that_are_its() {
        let (a, _) = two();
        let named = of(Some(a), spec(1, 5));
        let mine = of(None, spec(1, 5));
        assert_eq!(judge(mine, &[], &[named], 3), Verdict::Learn(a));
        let behind = of(None, spec(1, 4));
        assert_eq!(judge(behind, &[], &[named, named], 3), Verdict::Stay);
        let empty = of(None, None);
        assert_eq!(
            judge(empty, &[], &[named], 3),
            Verdict::Stay,
            "a single peer is not enough evidence"
        );
        assert_eq!(judge(empty, &[], &[named, named], 3), Verdict::Learn(a));
        let apart = of(None, spec(3, 3));
        assert_eq!(
            judge(apart, &[], &[named, named], 3),
            Verdict::Leave(Some(a))
        );
    }

    #[test]
    fn a_fleet_without_an_identity_is_told_from_nodes_that_have_not_heard_of_it() {
        let (a, _) = two();
        let own = of(Some(a), spec(1, 5));
        let history = [spec(1, 4), spec(1, 5)];
        let slow = of(None, spec(1, 4));
        assert_eq!(judge(own, &history, &[slow, slow], 3), Verdict::Stay);
        let old = of(None, spec(7, 1));
        assert_eq!(judge(own, &history, &[old, old], 3), Verdict::Leave(None));
        assert_eq!(judge(own, &history, &[of(None, None); 2], 3), Verdict::Stay);
    }

    #[test]
    fn an_identity_that_never_came_to_be_the_fleets_gives_way_to_the_one_that_did() {
        let (a, b) = two();
        let scene = |named, own, others: &[Stance], known| {
            let scene = Scene {
                own: of(None, own),
                named,
                others,
                known,
                is_in_history: |spec| Some(spec) == own,
            };
            scene.judge()
        };
        // The first leader's only write was stored by nobody else, and the next one drew anew.
        let later = of(Some(b), spec(2, 1));
        let judged = scene(Some(a), spec(1, 1), &[later, later], 3);
        assert_eq!(judged, Verdict::Leave(Some(b)));
        // Two that are alone with each other come to have the same, whoever of them has the higher revision.
        for own in [spec(1, 1), spec(9, 9)] {
            let judged = scene(Some(a), own, &[later], 2);
            assert_eq!(judged, Verdict::Leave(Some(b)));
        }
        assert_eq!(
            scene(None, spec(9, 9), &[later], 3),
            Verdict::Stay,
            "one node is down"
        );
        // A majority has the same, and nobody has yet written down that it is the fleet's.
        let same = of(None, spec(1, 1));
        assert_eq!(scene(Some(a), spec(1, 1), &[same, later], 3), Verdict::Stay);
    }
}
