//! Checks the invariants of ARCHITECTURE.md after each step and at the end of a simulation.
//!
//! - The *plan* is the simulation's schedule of faults and requests.
//! - A write is *acknowledged* when the client receives a success response. It is *committed* if a quorum had stored it
//!   by then.
//! - A node's *lineage* is its newest revision and the ancestors of that revision.
//! - An *implausible* term is so high that nodes must treat it as forged.
//! - The *foreign node* belonged to another fleet before it joined this one. The *foreign revisions* are the revisions
//!   that it wrote in that fleet.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use hafleet_cluster::WriteReceipt;
use hafleet_cluster::machines::{Documents, is_far_above};
use hafleet_model::{DocumentKind, RevisionId, Term};

use crate::node::{KINDS, MEMBERS_WRITE_ID, NodeProcess};
use crate::plan::{Millis, Plan};
use crate::rollout_checker::RolloutChecker;
use crate::world::{WriteCounts, revoked_node};

/// An invariant violation, which ends the simulation.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Violation {
    /// The invariant's ID in ARCHITECTURE.md, such as `I4`.
    pub invariant: &'static str,
    pub at: Millis,
    pub message: String,
}

/// The maximum duration of an election. It allows for two rounds of requests, and for a pause of the process that is
/// too short for its peers to notice.
const MAX_ELECTION_DURATION: Millis = 4_000;

#[derive(Debug, Clone)]
struct AcknowledgedWrite {
    kind: DocumentKind,
    revision_id: RevisionId,
    is_committed: bool,
    changes_members: bool,
}

/// Remembers earlier states of a simulation, and checks each new state against them. In the maps and sets, a `usize`
/// key is a node's index.
#[derive(Debug, Default)]
pub(crate) struct InvariantChecker {
    /// Whether the plan has forced writes. A forced write may turn committed revisions into conflicts.
    has_forced_write: bool,
    /// Whether the plan wipes disks, which may have the only copy of an uncommitted revision or an old body.
    has_lost_disks: bool,
    /// Each node's durable term at its last check.
    terms: BTreeMap<usize, Term>,
    /// The highest plausible term that any node has stored.
    highest_term: Term,
    /// The nodes on which the simulation has deliberately stored an implausible term.
    implausible_term_nodes: BTreeSet<usize>,
    /// The last term in which each node claimed leadership.
    claims: BTreeMap<usize, Term>,
    generations: BTreeMap<usize, u64>,
    stored_revisions: BTreeMap<(usize, DocumentKind), BTreeSet<RevisionId>>,
    acknowledged: Vec<AcknowledgedWrite>,
    /// The foreign node's index, and the foreign revisions.
    foreign_revisions: Option<(usize, BTreeSet<RevisionId>)>,
    /// Each node's spec lineage at its last check.
    lineages: BTreeMap<usize, BTreeSet<RevisionId>>,
    has_rollouts: bool,
    pub(crate) rollouts: RolloutChecker,
    /// For each node, the most recent time at which it could not reach any leader.
    leaderless_at: BTreeMap<usize, Millis>,
    /// For each pending write ID, the number of writes that had been acknowledged when it started.
    acknowledged_at_start: BTreeMap<u64, usize>,
}

/// The result of a check. The error holds the ID of the violated invariant and a message.
pub(crate) type CheckResult = Result<(), (&'static str, String)>;

impl InvariantChecker {
    pub(crate) fn new(plan: &Plan) -> Self {
        Self {
            has_forced_write: plan.has_forced_write(),
            has_lost_disks: plan.has_lost_disks(),
            has_rollouts: plan.has_rollouts(),
            rollouts: RolloutChecker::new(plan.faults_end_at),
            ..Self::default()
        }
    }

    pub(crate) fn write_counts(&self) -> WriteCounts {
        let writes = self
            .acknowledged
            .iter()
            .filter(|write| !write.changes_members);
        WriteCounts {
            acknowledged: writes.clone().count(),
            committed: writes.filter(|write| write.is_committed).count(),
        }
    }

    /// Returns whether each committed revision is in the history of one of these nodes.
    pub(crate) fn are_commits_stored(&self, nodes: &[Arc<Documents>]) -> bool {
        let mut committed = self.acknowledged.iter().filter(|write| write.is_committed);
        committed.all(|write| {
            nodes
                .iter()
                .any(|node| node.is_in_history(write.kind, write.revision_id))
        })
    }

    pub(crate) fn forget_disk(&mut self, node: usize) {
        self.terms.remove(&node);
        self.claims.remove(&node);
        self.generations.remove(&node);
        self.stored_revisions.retain(|(other, _), _| *other != node);
    }

    /// Exempts `node` from I12 (a forged term is never stored), because the plan deliberately stores such a term on it.
    pub(crate) fn allow_implausible_term(&mut self, node: usize) {
        self.implausible_term_nodes.insert(node);
    }

    pub(crate) fn record_foreign_revisions(
        &mut self,
        node: usize,
        revisions: BTreeSet<RevisionId>,
    ) {
        self.foreign_revisions = Some((node, revisions));
    }

    /// Checks that a restarted node has a higher generation (I5) and still has its documents.
    pub(crate) fn check_start(&mut self, node: usize, process: &NodeProcess) -> CheckResult {
        let previous = self.generations.insert(node, process.generation);
        if let Some(previous) = previous.filter(|previous| *previous >= process.generation) {
            let generation = process.generation;
            let message = format!("n{node} starts with generation {generation} after {previous}");
            return Err(("I5", message));
        }
        self.check_documents(node, process)
    }

    /// Checks a node's term, its leadership claim and the rollout invariants after it has handled an event.
    pub(crate) fn check_step(
        &mut self,
        node: usize,
        process: &mut NodeProcess,
        now: Millis,
    ) -> CheckResult {
        if self.has_rollouts {
            self.rollouts.check_step(process, now)?;
        }
        if !process.has_reachable_leader() {
            self.leaderless_at.insert(node, now);
        }

        let Ok(term) = process.documents.highest_term() else {
            // The read fails only if the simulated disk has lost power. The process is then about to stop.
            return Ok(());
        };
        let previous = self.terms.insert(node, term).unwrap_or_default();
        if term < previous {
            return Err((
                "I1",
                format!("the term of n{node} decreased from {previous} to {term}"),
            ));
        }

        if !self.implausible_term_nodes.contains(&node) {
            if is_far_above(term, self.highest_term) {
                let message = format!(
                    "n{node} accepted term {term}, but the fleet's highest term is {}",
                    self.highest_term
                );
                return Err(("I12", message));
            }
            self.highest_term = self.highest_term.max(term);
        }

        match process.claim() {
            Some(claim) => self.check_claim(node, claim, term),
            None => Ok(()),
        }
    }

    /// Checks the term in which a node claims leadership (I1). The claim must not exceed `term`, which is the node's
    /// term on disk. The claim must also not be lower than the node's previous claim.
    fn check_claim(&mut self, node: usize, claim: Term, term: Term) -> CheckResult {
        if claim > term {
            let message = format!("n{node} claims term {claim}, but only term {term} is durable");
            return Err(("I1", message));
        }
        let previous = self.claims.insert(node, claim).unwrap_or_default();
        if claim < previous {
            let message = format!("n{node} claims term {claim} after {previous}");
            return Err(("I1", message));
        }
        Ok(())
    }

    /// Checks that `node` did not replace the leader while a majority of the fleet could still reach a leader (I20).
    pub(crate) fn check_election(
        &self,
        node: usize,
        fleet_size: usize,
        now: Millis,
    ) -> CheckResult {
        // Count every node that was leaderless at any time during the election, because it may have voted for `node`.
        let leaderless = self
            .leaderless_at
            .values()
            .filter(|at| **at + MAX_ELECTION_DURATION >= now);
        let with_leader = fleet_size.saturating_sub(leaderless.count());
        match with_leader * 2 > fleet_size {
            true => Err((
                "I20",
                format!(
                    "n{node} took over although {with_leader} of {fleet_size} nodes can reach a leader"
                ),
            )),
            false => Ok(()),
        }
    }

    /// Checks that a node has not lost a revision (I4). Also checks that the node has not accepted a revision from a
    /// revoked node (I11) or from another fleet (I14).
    pub(crate) fn check_documents(&mut self, node: usize, process: &NodeProcess) -> CheckResult {
        // Only the spec is checked. Endpoints are not written by clients and may be dropped.
        let kind = DocumentKind::Spec;
        // Skip the check while the disk is unreadable, because the revisions may still be there.
        if process.documents.history(kind).is_err() {
            return Ok(());
        }
        let stored = stored_revisions(&process.documents, kind);
        if stored.contains(&revoked_node::pushed_revision_id()) {
            let message = format!("n{node} accepted {kind} from a revoked node");
            return Err(("I11", message));
        }

        let previous = self.stored_revisions.entry((node, kind)).or_default();
        if let Some(lost) = previous.difference(&stored).next() {
            let message = format!(
                "n{node} lost {kind} {lost}: it is in neither the history nor the conflicts"
            );
            return Err(("I4", message));
        }
        *previous = stored;
        self.check_foreign_revisions(node, &lineage(&process.documents, kind))
    }

    /// Checks that no committed revision was replaced by a revision of another fleet (I14).
    fn check_foreign_revisions(
        &mut self,
        node: usize,
        lineage: &BTreeSet<RevisionId>,
    ) -> CheckResult {
        let Some((foreign_node, foreign_revisions)) = &self.foreign_revisions else {
            return Ok(());
        };
        let previous = self
            .lineages
            .insert(node, lineage.clone())
            .unwrap_or_default();

        // It is a violation if a committed revision has left the lineage and a foreign revision has entered it.
        let committed = self.acknowledged.iter().filter(|write| write.is_committed);
        let mut committed_ids = committed.map(|write| write.revision_id);
        let lost = committed_ids
            .find(|revision_id| previous.contains(revision_id) && !lineage.contains(revision_id));
        // Ignore foreign revisions that were already in the lineage at the last check. The fleet may have adopted them
        // legitimately, before it had a `FleetId`.
        let mut foreign_in_lineage = lineage.intersection(foreign_revisions);
        let newly_adopted = foreign_in_lineage.find(|foreign| !previous.contains(foreign));
        // The foreign node itself is exempt, because these revisions are its own.
        match (lost, newly_adopted) {
            (Some(lost), Some(foreign)) if node != *foreign_node => Err((
                "I14",
                format!(
                    "n{node} replaced committed revision {lost} with {foreign} from another fleet"
                ),
            )),
            _ => Ok(()),
        }
    }

    pub(crate) fn record_write_start(&mut self, write_id: u64) {
        self.acknowledged_at_start
            .insert(write_id, self.acknowledged.len());
    }

    /// Records an acknowledged write. If it is committed, checks that it descends from all writes that were committed
    /// before it started (I4). The check is skipped for endpoints (`is_observed`), and if the plan has forced writes.
    pub(crate) fn check_write(
        &mut self,
        write_id: u64,
        node: usize,
        process: &NodeProcess,
        receipt: &WriteReceipt,
        now: Millis,
    ) -> CheckResult {
        let (kind, revision_id) = (receipt.header.kind, receipt.header.id);
        let earlier_count = self
            .acknowledged_at_start
            .remove(&write_id)
            .unwrap_or_default();
        if receipt.committed && !self.has_forced_write && !kind.is_observed() {
            let ancestry: BTreeSet<_> = process
                .documents
                .ancestry(kind, revision_id)
                .into_iter()
                .collect();
            let earlier = self.acknowledged.iter().take(earlier_count);
            let mut earlier = earlier.filter(|write| write.is_committed && write.kind == kind);
            let missing = earlier.find(|write| !ancestry.contains(&write.revision_id));
            if let Some(missing) = missing {
                let message = format!(
                    "n{node} committed {kind} {revision_id}, which does not descend from {}, committed \
                     before the write started",
                    missing.revision_id
                );
                return Err(("I4", message));
            }
        }

        if self.has_rollouts {
            self.rollouts.check_write(write_id, process, receipt, now)?;
        }
        self.acknowledged.push(AcknowledgedWrite {
            kind,
            revision_id,
            is_committed: receipt.committed,
            changes_members: write_id == MEMBERS_WRITE_ID,
        });
        Ok(())
    }

    /// Checks that the fleet has converged at the end of the simulation, when all nodes are running. They must
    /// agree on the leader (I2), on all generations (I5) and on the newest revisions (I3).
    pub(crate) fn check_convergence(&self, processes: &[&NodeProcess]) -> CheckResult {
        let Some(first) = processes.first() else {
            return Ok(());
        };
        check_leader_and_generations(first, processes)?;
        self.check_quorum(processes)?;
        check_newest_revisions(first, processes)?;
        self.check_durability(processes)
    }

    /// Checks that the fleet still works after its configured seed nodes may have been replaced (I13). The leader must
    /// have a quorum, and must have admitted every node as a member.
    fn check_quorum(&self, processes: &[&NodeProcess]) -> CheckResult {
        let mut leaders = processes.iter().filter(|process| process.is_leader());
        if let Some(leader) = leaders.find(|process| !process.view.has_quorum()) {
            let member_count = leader.view.known_count();
            let message = format!(
                "leader {} has no quorum: too few of its {member_count} members are live",
                leader.id
            );
            return Err(("I13", message));
        }
        if let Some(process) = processes.iter().find(|process| process.is_unadmitted()) {
            let message = format!("{} was never admitted to the quorum", process.id);
            return Err(("I13", message));
        }
        Ok(())
    }

    /// Checks that every node stores each acknowledged spec, at least as a conflict (I4). Unless the plan has forced
    /// writes, each committed spec must also be in every node's lineage.
    fn check_durability(&self, processes: &[&NodeProcess]) -> CheckResult {
        let kind = DocumentKind::Spec;
        for process in processes {
            let stored = stored_revisions(&process.documents, kind);
            let lineage = lineage(&process.documents, kind);
            for write in self.acknowledged.iter().filter(|write| write.kind == kind) {
                let revision_id = write.revision_id;
                if !stored.contains(&revision_id) && !self.has_lost_disks {
                    let message = format!(
                        "{kind} {revision_id} was acknowledged, but {} has lost it",
                        process.id
                    );
                    return Err(("I4", message));
                }
                if write.is_committed && !self.has_forced_write && !lineage.contains(&revision_id) {
                    let message = format!(
                        "{kind} {revision_id} was committed, but {} has it as a conflict",
                        process.id
                    );
                    return Err(("I4", message));
                }
            }
        }
        Ok(())
    }
}

fn check_leader_and_generations(first: &NodeProcess, processes: &[&NodeProcess]) -> CheckResult {
    let leaders: Vec<_> = processes
        .iter()
        .filter(|process| process.is_leader())
        .collect();
    if leaders.len() != 1 {
        return Err(("I2", format!("{} leaders at the end", leaders.len())));
    }

    for process in processes {
        if process.leader() != first.leader() {
            let message = format!("{} disagrees about the leader", process.id);
            return Err(("I2", message));
        }
        for other in processes {
            let member = process.view.member(&other.id);
            let generation = member.map(|member| member.report.generation);
            if generation != Some(other.generation) {
                let message = format!(
                    "{} sees generation {generation:?} of {}",
                    process.id, other.id
                );
                return Err(("I5", message));
            }
        }
    }
    Ok(())
}

fn check_newest_revisions(first: &NodeProcess, processes: &[&NodeProcess]) -> CheckResult {
    for kind in KINDS {
        let newest_revision = |process: &NodeProcess| {
            process
                .documents
                .newest(kind)
                .map(|newest| newest.revision_id())
        };
        let expected = newest_revision(first);
        if let Some(process) = processes
            .iter()
            .find(|process| newest_revision(process) != expected)
        {
            let actual = newest_revision(process);
            let message = format!(
                "{} has {kind} {actual:?}, but {} has {expected:?}",
                process.id, first.id
            );
            return Err(("I3", message));
        }
    }
    Ok(())
}

fn lineage(documents: &Documents, kind: DocumentKind) -> BTreeSet<RevisionId> {
    let newest = documents.newest(kind).map(|newest| newest.revision_id());
    let ancestry = newest.map_or_else(Vec::new, |newest| documents.ancestry(kind, newest));
    ancestry.into_iter().chain(newest).collect()
}

/// Returns the IDs of all stored revisions, in the history or in the conflicts.
fn stored_revisions(documents: &Documents, kind: DocumentKind) -> BTreeSet<RevisionId> {
    let history = documents.history(kind).unwrap_or_default();
    let conflicts = documents.conflicts(kind);
    let conflicts = conflicts.iter().map(|conflict| conflict.header.id);
    let history = history.into_iter().map(|header| header.id);
    history.chain(conflicts).collect()
}
