//! Who watches: after each step it looks whether an invariant is broken.

use std::collections::{BTreeMap, BTreeSet};

use hafleet_cluster::Written;
use hafleet_cluster::machines::{Documents, is_far_above};
use hafleet_model::{DocumentKind, Stamp, Term};

use crate::node::{KINDS, Run};
use crate::plan::{Millis, Plan};
use crate::trial_witness::Trials;
use crate::world::outcast;

/// A broken invariant.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Violation {
    /// Which, as ARCHITECTURE.md numbers it.
    pub invariant: &'static str,
    /// When.
    pub at: Millis,
    /// What was seen.
    pub what: String,
}

/// How long an election takes at most: two questions, and a pause that is too short to be noticed.
const ELECTION: Millis = 4_000;

/// A write that a client was told of.
#[derive(Debug, Clone)]
struct Acknowledged {
    kind: DocumentKind,
    stamp: Stamp,
    is_committed: bool,
}

/// What was seen so far.
#[derive(Debug, Default)]
pub(crate) struct Witness {
    /// Whether clients insist in this simulation: then what was committed may lose.
    has_force: bool,
    terms: BTreeMap<usize, Term>,
    /// The highest to which the fleet has come.
    highest: Term,
    /// Nodes that have a term to which it has not.
    far: BTreeSet<usize>,
    claims: BTreeMap<usize, Term>,
    generations: BTreeMap<usize, u64>,
    held: BTreeMap<(usize, DocumentKind), BTreeSet<Stamp>>,
    acknowledged: Vec<Acknowledged>,
    /// The node that was tried alone, and what it wrote then.
    strangers: Option<(usize, BTreeSet<Stamp>)>,
    /// What was in each node's line of specs last.
    lines: BTreeMap<usize, BTreeSet<Stamp>>,
    has_trials: bool,
    pub(crate) trials: Trials,
    /// When each node last heard nobody lead.
    deaf: BTreeMap<usize, Millis>,
    /// Of a write under way: how many were acknowledged when it began.
    begun: BTreeMap<u64, usize>,
}

pub(crate) type Seen = Result<(), (&'static str, String)>;

impl Witness {
    pub(crate) fn new(plan: &Plan) -> Self {
        Self {
            has_force: plan.has_force(),
            has_trials: plan.has_trials(),
            trials: Trials::new(plan.calm_from),
            ..Self::default()
        }
    }

    pub(crate) fn acknowledged(&self) -> (usize, usize) {
        let committed = self.acknowledged.iter().filter(|one| one.is_committed);
        (self.acknowledged.len(), committed.count())
    }

    /// A node is given a term that cannot be true, and keeps it.
    pub(crate) fn has_far_term(&mut self, node: usize) {
        self.far.insert(node);
    }

    /// A node was tried alone, and has written this.
    pub(crate) fn has_strangers(&mut self, node: usize, written: BTreeSet<Stamp>) {
        self.strangers = Some((node, written));
    }

    /// A node has started.
    pub(crate) fn started(&mut self, node: usize, run: &Run) -> Seen {
        let before = self.generations.insert(node, run.generation);
        if let Some(before) = before.filter(|before| *before >= run.generation) {
            let generation = run.generation;
            let what = format!("n{node} starts with generation {generation} after {before}");
            return Err(("I5", what));
        }
        self.documents(node, run)
    }

    /// A node has done something.
    pub(crate) fn stepped(&mut self, node: usize, run: &mut Run, now: Millis) -> Seen {
        if self.has_trials {
            self.trials.stepped(run, now)?;
        }
        if !run.hears_leader() {
            self.deaf.insert(node, now);
        }
        let Ok(term) = run.documents.highest_term() else {
            // It has no power, and is about to be gone.
            return Ok(());
        };
        let before = self.terms.insert(node, term).unwrap_or_default();
        if term < before {
            return Err(("I1", format!("the term of n{node} decreased from {before} to {term}")));
        }
        if !self.far.contains(&node) {
            if is_far_above(term, self.highest) {
                let what = format!(
                    "n{node} accepted term {term}, but the fleet's highest term is {}",
                    self.highest
                );
                return Err(("I12", what));
            }
            self.highest = self.highest.max(term);
        }
        let Some(claim) = run.claim() else {
            return Ok(());
        };
        if claim > term {
            let what = format!("n{node} claims term {claim}, but only term {term} is durable");
            return Err(("I1", what));
        }
        let before = self.claims.insert(node, claim).unwrap_or_default();
        if claim < before {
            let what = format!("n{node} claims term {claim} after {before}");
            return Err(("I1", what));
        }
        Ok(())
    }

    /// A node takes over at `now`, in a fleet of `nodes`, since a majority has said that it hears nobody lead.
    pub(crate) fn elected(&self, node: usize, nodes: usize, now: Millis) -> Seen {
        let deaf = self.deaf.values().filter(|at| **at + ELECTION >= now);
        let hearing = nodes.saturating_sub(deaf.count());
        match hearing * 2 > nodes {
            true => Err((
                "I20",
                format!("n{node} took over although {hearing} of {nodes} nodes can reach a leader"),
            )),
            false => Ok(()),
        }
    }

    /// The documents of a node have changed.
    pub(crate) fn documents(&mut self, node: usize, run: &Run) -> Seen {
        // What is observed is nobody's write, and may be dropped.
        let kind = DocumentKind::Spec;
        // What cannot be read is not gone.
        let Ok(_) = run.documents.history(kind) else {
            return Ok(());
        };
        let holds = holds(&run.documents, kind);
        if holds.contains(&outcast::stamp()) {
            let what = format!("n{node} accepted {kind} from a revoked node");
            return Err(("I11", what));
        }
        let before = self.held.entry((node, kind)).or_default();
        if let Some(gone) = before.difference(&holds).next() {
            let what = format!("n{node} lost {kind} {gone}: it is in neither the history nor the conflicts");
            return Err(("I4", what));
        }
        *before = holds;
        self.strangers_stay_out(node, &line(&run.documents, kind))
    }

    /// What a majority has stored does not give way to what was written in another fleet.
    fn strangers_stay_out(&mut self, node: usize, line: &BTreeSet<Stamp>) -> Seen {
        let Some((joined, strangers)) = &self.strangers else {
            return Ok(());
        };
        let before = self.lines.insert(node, line.clone()).unwrap_or_default();
        let committed = self.acknowledged.iter().filter(|one| one.is_committed);
        let mut committed = committed.map(|one| one.stamp);
        let gone = committed.find(|stamp| before.contains(stamp) && !line.contains(stamp));
        // Those that it took over when there was no identity yet are its own by now, whatever is written by force after them.
        let mut came = line.intersection(strangers);
        match (gone, came.find(|stranger| !before.contains(stranger))) {
            (Some(gone), Some(stranger)) if node != *joined => Err((
                "I14",
                format!(
                    "n{node} replaced committed revision {gone} with {stranger} from another fleet"
                ),
            )),
            _ => Ok(()),
        }
    }

    /// A client's write begins.
    pub(crate) fn begin(&mut self, id: u64) {
        self.begun.insert(id, self.acknowledged.len());
    }

    /// A client is told that its write is done.
    pub(crate) fn written(
        &mut self,
        (id, now): (u64, Millis),
        node: usize,
        run: &Run,
        written: &Written,
    ) -> Seen {
        let (kind, stamp) = (written.header.kind, written.header.stamp);
        let begun = self.begun.remove(&id).unwrap_or_default();
        if written.committed && !self.has_force && !kind.is_observed() {
            let ancestry: BTreeSet<_> = run.documents.ancestry(kind, stamp).into_iter().collect();
            let before = self.acknowledged.iter().take(begun);
            let mut before = before.filter(|one| one.is_committed && one.kind == kind);
            let missing = before.find(|one| !ancestry.contains(&one.stamp));
            if let Some(missing) = missing {
                let what = format!(
                    "n{node} committed {kind} {stamp}, which does not descend from {}, committed \
                     before the write started",
                    missing.stamp
                );
                return Err(("I4", what));
            }
        }
        if self.has_trials {
            self.trials.written(id, run, written, now)?;
        }
        self.acknowledged.push(Acknowledged {
            kind,
            stamp,
            is_committed: written.committed,
        });
        Ok(())
    }

    /// The end, long after all faults: the nodes are all up.
    pub(crate) fn ended(&self, runs: &[&Run]) -> Seen {
        let Some(first) = runs.first() else {
            return Ok(());
        };
        let leaders: Vec<_> = runs.iter().filter(|run| run.is_leader()).collect();
        if leaders.len() != 1 {
            return Err(("I2", format!("{} leaders at the end", leaders.len())));
        }
        for run in runs {
            if run.leader() != first.leader() {
                let what = format!("{} disagrees about the leader", run.id);
                return Err(("I2", what));
            }
            for other in runs {
                let seen = run.view.member(&other.id);
                let generation = seen.map(|member| member.report.generation);
                if generation != Some(other.generation) {
                    let what = format!("{} sees generation {generation:?} of {}", run.id, other.id);
                    return Err(("I5", what));
                }
            }
        }
        self.can_write(runs)?;
        for kind in KINDS {
            let head = |run: &Run| run.documents.newest(kind).map(|newest| newest.stamp());
            let wanted = head(first);
            if let Some(run) = runs.iter().find(|run| head(run) != wanted) {
                let found = head(run);
                let what = format!(
                    "{} has {kind} {found:?}, but {} has {wanted:?}",
                    run.id, first.id
                );
                return Err(("I3", what));
            }
        }
        self.all_is_kept(runs)
    }

    /// With everybody there, the leader has a majority, and nobody's seeds are asked for any more.
    fn can_write(&self, runs: &[&Run]) -> Seen {
        let mut leaders = runs.iter().filter(|run| run.is_leader());
        if let Some(leader) = leaders.find(|run| !run.view.has_majority()) {
            let known = leader.view.known_count();
            let what = format!(
                "leader {} has no quorum: too few of its {known} members are live",
                leader.id
            );
            return Err(("I13", what));
        }
        let new = runs.iter().find(|run| run.is_new());
        new.map_or(Ok(()), |run| {
            Err(("I13", format!("{} was never admitted to the quorum", run.id)))
        })
    }

    fn all_is_kept(&self, runs: &[&Run]) -> Seen {
        let kind = DocumentKind::Spec;
        for run in runs {
            let holds = holds(&run.documents, kind);
            let line = line(&run.documents, kind);
            for one in self.acknowledged.iter().filter(|one| one.kind == kind) {
                let stamp = one.stamp;
                if !holds.contains(&stamp) {
                    let what = format!(
                        "{kind} {stamp} was acknowledged, but {} has lost it",
                        run.id
                    );
                    return Err(("I4", what));
                }
                if one.is_committed && !self.has_force && !line.contains(&stamp) {
                    let what = format!(
                        "{kind} {stamp} was committed, but {} has it as a conflict",
                        run.id
                    );
                    return Err(("I4", what));
                }
            }
        }
        Ok(())
    }
}

/// All stamps in the line.
fn line(documents: &Documents, kind: DocumentKind) -> BTreeSet<Stamp> {
    let newest = documents.newest(kind).map(|newest| newest.stamp());
    let ancestry = newest.map_or_else(Vec::new, |newest| documents.ancestry(kind, newest));
    ancestry.into_iter().chain(newest).collect()
}

/// All that is held: in the line with its body, or as a conflict.
fn holds(documents: &Documents, kind: DocumentKind) -> BTreeSet<Stamp> {
    let history = documents.history(kind).unwrap_or_default();
    let conflicts = documents.conflicts(kind);
    let conflicts = conflicts.iter().map(|conflict| conflict.header.stamp);
    let history = history.into_iter().map(|header| header.stamp);
    history.chain(conflicts).collect()
}
