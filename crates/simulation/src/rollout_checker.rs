//! Checks the rollout invariants, I15 to I19 in ARCHITECTURE.md.
//!
//! A simulated spec is plain text. A rollout's candidate adds the line `try ID` to the spec, and an edit adds the line
//! `edit ID`. A rollout with a `plan` of waves is *automatic*. A rollout without a plan is a *manual canary*, which
//! waits for an operator.

use std::collections::{BTreeMap, BTreeSet};

use hafleet_cluster::WriteReceipt;
use hafleet_model::rollout::Rollout;
use hafleet_model::{DocumentKind, NodeId, Revision, RevisionId};

use crate::checker::CheckResult;
use crate::node::NodeProcess;
use crate::node::canary::{OBSERVATION_PERIOD, id_of_rollout};
use crate::plan::Millis;
use crate::rollouts::RolloutCommand;

/// How long the leader may take to remove an expired rollout from the overrides.
const CLEANUP_LIMIT: Millis = 10_000;

/// How long a node may keep running the candidate of an ended rollout, once no fault is in effect (invariant I16).
const PROPAGATION_LIMIT: Millis = 10_000;

/// The accumulated state of one rollout, as seen in the overrides of all nodes.
#[derive(Debug, Default)]
struct ObservedRollout {
    /// The nodes that may run the candidate.
    nodes: BTreeSet<NodeId>,
    /// The wave in each revision of the overrides, and when that revision was first seen.
    waves: BTreeMap<RevisionId, (usize, Millis)>,
    /// Whether the rollout is automatic. Becomes `false` when a client requests the promotion.
    is_automatic: bool,
}

impl ObservedRollout {
    /// Returns the highest wave and its start. Ignores revisions that have lost to the overrides of `leader`.
    fn last_wave(&self, leader: &NodeProcess) -> Option<(usize, Millis)> {
        let (documents, kind) = (&leader.documents, DocumentKind::Overrides);
        let head = documents.newest(kind).map(|head| head.revision_id());
        self.waves
            .iter()
            .filter(|(id, _)| Some(**id) > head || documents.is_in_history(kind, **id))
            .map(|(_, wave)| *wave)
            .max_by_key(|(wave, seen_at)| (*wave, std::cmp::Reverse(*seen_at)))
    }
}

/// The history of all rollouts, each identified by the ID of the write that started it.
#[derive(Debug, Default)]
pub(crate) struct RolloutChecker {
    rollouts: BTreeMap<u64, ObservedRollout>,
    /// For each write ID, the client's command and the rollout that was active when the leader received it.
    commands: BTreeMap<u64, (RolloutCommand, Option<u64>)>,
    /// When each rollout was rolled back, replaced or promoted.
    ended_at: BTreeMap<u64, Millis>,
    faults_end_at: Millis,
    /// The highest revisions that any leader has had when it acknowledged a *committed* write. A write is committed
    /// once a quorum has stored it.
    committed_heads: Option<Heads>,
}

/// The newest revisions of the spec and of the overrides.
#[derive(Debug, Clone, Copy)]
struct Heads {
    spec: Revision,
    overrides: Option<Revision>,
}

fn current_heads(process: &NodeProcess) -> Option<Heads> {
    let head = |kind| process.documents.newest(kind).map(|head| head.revision());
    let spec = head(DocumentKind::Spec)?;
    Some(Heads {
        spec,
        overrides: head(DocumentKind::Overrides),
    })
}

impl RolloutChecker {
    pub(crate) fn new(faults_end_at: Millis) -> Self {
        Self {
            faults_end_at,
            ..Self::default()
        }
    }

    /// Records a client's command, and the rollout that is active on `process`, just before `process` runs the command.
    pub(crate) fn record_command(
        &mut self,
        write_id: u64,
        command: &RolloutCommand,
        process: &mut NodeProcess,
    ) {
        let spec = process.documents.newest(DocumentKind::Spec);
        let overrides = process.overrides();
        let rollout =
            spec.and_then(|spec| overrides.rollout_for(spec.revision_id().digest).cloned());
        let rollout_id = rollout.map(|rollout| id_of_rollout(&rollout));
        if let (RolloutCommand::Promote, Some(rollout_id)) = (command, rollout_id) {
            self.rollouts.entry(rollout_id).or_default().is_automatic = false;
        }
        self.commands
            .insert(write_id, (command.clone(), rollout_id));
    }

    /// Records an acknowledged write, and whether it ends a rollout. If the write promotes a candidate, checks I17.
    pub(crate) fn check_write(
        &mut self,
        write_id: u64,
        process: &NodeProcess,
        receipt: &WriteReceipt,
        now: Millis,
    ) -> CheckResult {
        let header = &receipt.header;
        let is_spec = header.kind == DocumentKind::Spec;
        let parent = if is_spec { header.parent } else { None };
        let spec_at = |revision| {
            let document = process.documents.revision(DocumentKind::Spec, revision);
            document.ok().flatten()
        };
        // The spec before and after this write. If the write is to another document, `before` is `None` and `after` is
        // ignored.
        let before = parent.and_then(|parent| spec_at(parent.revision));
        let after = spec_at(header.id.revision);
        let old_digest = before.as_ref().map(|spec| spec.revision_id().digest);
        let new_digest = after.as_ref().map(|spec| spec.revision_id().digest);
        let has_spec_text_changed = is_spec && old_digest != new_digest;
        if let (Some(before), Some(after)) = (before, after) {
            self.check_promotion(process, before.body(), after.body(), now)?;
        }

        if !receipt.committed {
            return Ok(());
        }
        self.record_committed_heads(process);

        let Some((command, rollout_id)) = self.commands.get(&write_id) else {
            return Ok(());
        };
        let ends_rollout = match command {
            RolloutCommand::Abort => true,
            // Writing the same text again does not end a rollout.
            RolloutCommand::Promote | RolloutCommand::Replace { .. } => has_spec_text_changed,
            RolloutCommand::Start { .. } | RolloutCommand::Edit | RolloutCommand::Force => false,
        };
        if let Some(rollout_id) = *rollout_id
            && ends_rollout
        {
            self.ended_at.insert(rollout_id, now);
        }
        Ok(())
    }

    fn record_committed_heads(&mut self, process: &NodeProcess) {
        let Some(heads) = current_heads(process) else {
            return;
        };
        // Keep the maximum. A stalled leader may acknowledge its write late, when its revisions are already outdated.
        let committed = self.committed_heads.get_or_insert(heads);
        committed.spec = committed.spec.max(heads.spec);
        committed.overrides = committed.overrides.max(heads.overrides);
    }

    fn has_committed_heads(&self, process: &NodeProcess) -> bool {
        let (Some(local), Some(committed)) = (current_heads(process), self.committed_heads) else {
            return false;
        };
        local.spec >= committed.spec && local.overrides >= committed.overrides
    }

    /// Checks I17 if the change from `before` to `after` is a promotion. The new spec must keep every line of the old
    /// spec. If the rollout is automatic, its last canary wave must have run for `OBSERVATION_PERIOD`.
    fn check_promotion(
        &self,
        leader: &NodeProcess,
        before: &str,
        after: &str,
        now: Millis,
    ) -> CheckResult {
        let has_line = |text: &str, line: &str| text.lines().any(|other| other == line);
        let added_lines = after.lines().filter(|line| !has_line(before, line));
        // A write promotes a rollout if it adds the line `try ID` to the spec.
        let mut promoted_rollouts =
            added_lines.filter_map(|line| line.strip_prefix("try ")?.parse().ok());
        let Some(rollout_id) = promoted_rollouts.next_back() else {
            return Ok(());
        };
        if let Some(line) = before.lines().find(|line| !has_line(after, line)) {
            let message = format!(
                "rollout {rollout_id} was promoted over a spec with the line {line:?}, which it lacks"
            );
            return Err(("I17", message));
        }
        if let Some(observed) = self.rollouts.get(&rollout_id)
            && observed.is_automatic
            && let Some((wave, started_at)) = observed.last_wave(leader)
            && now < started_at + OBSERVATION_PERIOD
        {
            let message =
                format!("rollout {rollout_id} was promoted before wave {wave} was observed");
            return Err(("I17", message));
        }
        Ok(())
    }

    fn record_rollout(&mut self, process: &NodeProcess, rollout: &Rollout, now: Millis) {
        let wave = rollout.plan.as_ref().map(|plan| plan.wave);
        let observed = self.rollouts.entry(id_of_rollout(rollout));
        let observed = observed.or_insert_with(|| ObservedRollout {
            is_automatic: wave.is_some(),
            ..ObservedRollout::default()
        });
        observed.nodes.extend(rollout.nodes.iter().cloned());
        let overrides = process.documents.watch(DocumentKind::Overrides);
        let revision_id = overrides.borrow().as_ref().map(|head| head.revision_id());
        if let Some((revision_id, wave)) = revision_id.zip(wave) {
            observed.waves.entry(revision_id).or_insert((wave, now));
        }
    }

    /// If the node runs a candidate, checks that it is allowed to (I15, I16), and that no edit is missing (I19).
    pub(crate) fn check_step(&mut self, process: &mut NodeProcess, now: Millis) -> CheckResult {
        let overrides = process.overrides();
        let Some(rollout) = &overrides.rollout else {
            return Ok(());
        };
        self.record_rollout(process, rollout, now);
        let Some(candidate) = process.running_candidate(now) else {
            return Ok(());
        };
        let node = &process.id;
        let rollout_id = candidate.rollout_id;

        // Only canaries may run the candidate.
        let nodes = self
            .rollouts
            .get(&rollout_id)
            .map(|observed| &observed.nodes);
        if !nodes.is_some_and(|nodes| nodes.contains(node)) {
            return Err((
                "I15",
                format!("{node} runs rollout {rollout_id}, whose canaries are {nodes:?}"),
            ));
        }

        // After a rollout ends, a node must stop running the candidate as soon as it has the committed spec and
        // overrides. Even without them, it must stop within `PROPAGATION_LIMIT`. That period starts when both the
        // rollout and the injected faults have ended.
        let is_up_to_date = self.has_committed_heads(process);
        let is_overdue =
            |ended_at: &Millis| now > self.faults_end_at.max(*ended_at) + PROPAGATION_LIMIT;
        let ended_at = self.ended_at.get(&rollout_id);
        if ended_at.is_some_and(|ended_at| is_up_to_date || is_overdue(ended_at)) {
            return Err((
                "I16",
                format!("{node} runs rollout {rollout_id}, which has ended"),
            ));
        }

        let deadline = rollout.provenance.until_ms;
        if deadline.is_some_and(|deadline| i64::try_from(now).unwrap_or(i64::MAX) >= deadline) {
            return Err((
                "I16",
                format!("{node} runs rollout {rollout_id} after its deadline"),
            ));
        }
        // `text` is `None` if the candidate's patch does not apply to the node's spec.
        let Some(text) = candidate.text else {
            let message =
                format!("{node} runs rollout {rollout_id}, which is based on a different spec");
            return Err(("I16", message));
        };

        let edits = candidate.spec.body().lines();
        let mut edits = edits.filter(|line| line.starts_with("edit "));
        match edits.find(|edit| !text.lines().any(|line| line == *edit)) {
            Some(edit) => Err((
                "I19",
                format!("{node} runs rollout {rollout_id} without {edit}"),
            )),
            None => Ok(()),
        }
    }

    /// Checks at the end of the simulation that every rollout has ended or is waiting for an operator (I18).
    pub(crate) fn check_completion<'r>(
        processes: impl Iterator<Item = &'r mut NodeProcess>,
        now: Millis,
    ) -> CheckResult {
        for process in processes {
            let spec = process.documents.newest(DocumentKind::Spec);
            let spec_digest = spec.map(|spec| spec.revision_id().digest);
            let overrides = process.overrides();
            let Some(rollout) = &overrides.rollout else {
                continue;
            };
            // The leader needs time to remove an expired manual canary, so allow `CLEANUP_LIMIT` after its deadline.
            let cleanup_cutoff =
                i64::try_from(now.saturating_sub(CLEANUP_LIMIT)).unwrap_or(i64::MAX);
            let matches_spec = spec_digest.is_some_and(|base| rollout.patch_for(base).is_some());
            let is_waiting = rollout.plan.is_none()
                && matches_spec
                && rollout.provenance.is_active(cleanup_cutoff);
            if !is_waiting {
                let message = format!(
                    "rollout {} has not ended and is not waiting for an operator",
                    id_of_rollout(rollout)
                );
                return Err(("I18", format!("{}: {message}", process.id)));
            }
        }
        Ok(())
    }
}
