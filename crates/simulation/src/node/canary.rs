//! Rollouts on a simulated node: the leader's API and control loop, and each node's choice between the spec and the
//! candidate. A simulated spec is plain text. A candidate appends the line `try ID`, and an edit appends `edit ID`.
//!
//! The `injector` can enable a deliberate bug, to test that the simulation detects that bug. When no bug is enabled,
//! the injector's predicates all return `true`, and its `canary_inputs` changes nothing.

use std::collections::BTreeSet;
use std::sync::Arc;

use hafleet_cluster::machines::write;
use hafleet_cluster::{Expect, WriteError, WriteReceipt, WriteRequest};
use hafleet_model::overrides::Provenance;
use hafleet_model::rollout::{DesiredConfig, Rollout, RolloutPlan, SpecPatch, desired_config};
use hafleet_model::spec::{RolloutRules, TimeSpan, Wave};
use hafleet_model::{Digest, Document, DocumentKind, NodeId, Overrides, RevisionId};

use hafleet_rollout::{EligibleNode, NextWave, next_wave};

use super::writes::{INTERNAL_WRITE_ID, WriteMode};
use super::{KINDS, NodeProcess, node_id};
use crate::plan::Millis;
use crate::rollouts::RolloutCommand;

/// How long a finished rollout stays in the overrides.
const CLEANUP_DELAY: Millis = 3_000;
/// The poll interval of a real leader, which delays the retry of a failed promotion.
const PROMOTION_RETRY_DELAY: Millis = 1_000;

/// How long the leader observes each wave before it advances.
pub(crate) const OBSERVATION_PERIOD: Millis = 2_000;

#[derive(Debug, Default)]
pub(super) struct RolloutState {
    /// The revision from which the cached `overrides` were parsed.
    overrides_id: Option<RevisionId>,
    overrides: Arc<Overrides>,
    /// This node's last write of the overrides.
    last_write: Option<WriteReceipt>,
    pending_spec: Option<PendingSpec>,
    /// The command that waits for a read barrier on the overrides, with its write ID.
    deferred_command: Option<(u64, RolloutCommand)>,
    /// The candidate of the last rollout that this node started.
    last_candidate: Option<String>,
    /// When this node first saw that the rollout had finished.
    ended_at: Option<Millis>,
    observed_wave: Option<ObservedWave>,
    promotion_retry_at: Millis,
}

/// The wave that this node is observing as the leader.
#[derive(Debug, Clone, Copy)]
struct ObservedWave {
    rollout_id: u64,
    wave: usize,
    since: Millis,
}

/// A spec that is waiting to be written. A client's command first writes the overrides, and then this spec.
#[derive(Debug)]
struct PendingSpec {
    write_id: u64,
    body: Arc<str>,
    expect: Expect,
    /// Whether the spec may be written only after a quorum has stored the overrides. `execute_command` explains why.
    needs_commit: bool,
}

/// The candidate that a canary runs instead of the spec.
#[derive(Debug)]
pub(crate) struct RunningCandidate {
    pub(crate) rollout_id: u64,
    /// The candidate's text. `None` if the candidate's patch does not apply to `spec`, the node's newest spec.
    pub(crate) text: Option<String>,
    pub(crate) spec: Arc<Document>,
}

/// Returns the ID of the write that started `rollout`. The simulation stores that ID as the rollout's comment.
pub(crate) fn id_of_rollout(rollout: &Rollout) -> u64 {
    rollout.provenance.comment.parse().unwrap_or_default()
}

fn signed_millis(now: Millis) -> i64 {
    i64::try_from(now).unwrap_or(i64::MAX)
}

impl NodeProcess {
    /// Returns the overrides that an agent would act on, even if its disk has rejected them.
    pub(crate) fn overrides(&mut self) -> Arc<Overrides> {
        let newest = self
            .documents
            .watch(DocumentKind::Overrides)
            .borrow()
            .clone();
        let revision_id = newest.as_ref().map(|newest| newest.revision_id());
        if self.rollout_state.overrides_id != revision_id {
            let overrides = newest.and_then(|newest| Overrides::parse(newest.body()).ok());
            self.rollout_state.overrides = Arc::new(overrides.unwrap_or_default());
            self.rollout_state.overrides_id = revision_id;
        }
        Arc::clone(&self.rollout_state.overrides)
    }

    /// Returns the candidate that this node runs, using the same function as real agents. Clock skew is not modelled
    /// here: all nodes use the simulation's time.
    pub(crate) fn running_candidate(&mut self, now: Millis) -> Option<RunningCandidate> {
        let overrides = self.overrides();
        let rollout = overrides.rollout.as_ref()?;
        let spec = self.documents.newest(DocumentKind::Spec)?;
        let injector = self.config.injector;
        let (digest, now_ms, node) = injector.canary_inputs(
            rollout,
            spec.revision_id().digest,
            signed_millis(now),
            &self.id,
        );
        let has_local_config = false;
        let DesiredConfig::Candidate(patch) =
            desired_config(has_local_config, digest, &overrides, now_ms, &node)
        else {
            return None;
        };
        Some(RunningCandidate {
            rollout_id: id_of_rollout(rollout),
            text: patch.apply(spec.body()),
            spec,
        })
    }

    /// Executes a client's command as the leader's API would: updates the overrides first, and then writes the spec.
    pub(crate) fn execute_command(&mut self, write_id: u64, command: &RolloutCommand, now: Millis) {
        let stored = self.overrides();
        let Some(spec) = self.documents.newest(DocumentKind::Spec) else {
            return;
        };
        if !self.is_leader() || self.rollout_state.pending_spec.is_some() {
            self.log(|| format!("rejects write {write_id}"));
            return;
        }

        let is_replace = matches!(command, RolloutCommand::Replace { .. });
        if is_replace && !self.has_prepared(DocumentKind::Overrides) {
            self.rollout_state.deferred_command = Some((write_id, command.clone()));
            let barrier = WriteRequest::read_barrier(DocumentKind::Overrides);
            return self.begin_request(write_id, barrier);
        }

        // Find the active rollout and its candidate. An active rollout is unexpired and based on the current spec.
        let mut overrides = Overrides::clone(&stored);
        let body = spec.body();
        let digest = spec.revision_id().digest;
        let injector = self.config.injector;
        let rollout = overrides.rollout_for(digest).cloned();
        let rollout = rollout.filter(|rollout| rollout.provenance.is_active(signed_millis(now)));
        let mut candidate = rollout.as_ref().and_then(|rollout| {
            let patch = rollout.patch_for(digest)?;
            patch.apply(body)
        });
        let mut expect = Expect::Exactly(spec.revision_id());
        // The injected bug promotes a candidate even if the spec that it is based on has been replaced.
        if *command == RolloutCommand::Promote && !injector.checks_base_on_promotion() {
            candidate = candidate.or_else(|| self.rollout_state.last_candidate.clone());
            expect = Expect::Any;
        }

        // Apply the command to `overrides`, and compute the spec to write afterwards, if any.
        let new_spec = match (command, rollout, candidate) {
            (RolloutCommand::Start { nodes, ttl }, ..) => {
                let candidate = format!("{body}\ntry {write_id}");
                self.rollout_state.last_candidate = Some(candidate.clone());
                let started_rollout = new_rollout(write_id, body, &candidate, *nodes, now, *ttl);
                overrides.rollout = Some(Arc::new(started_rollout));
                None
            }
            (RolloutCommand::Edit, rollout, candidate) => {
                let edited = |text: &str| format!("{text}\nedit {write_id}");
                let new_spec = edited(body);
                if let (Some(rollout), Some(candidate)) = (rollout, candidate) {
                    let candidate = match injector.edits_candidate() {
                        true => edited(&candidate),
                        false => candidate,
                    };
                    overrides.rollout =
                        Some(Arc::new(rollout.with_edit((body, &new_spec), &candidate)));
                }
                Some(new_spec)
            }
            (RolloutCommand::Promote, _, Some(candidate)) => Some(candidate),
            (RolloutCommand::Abort, Some(_), _) => {
                overrides.roll_back("it was aborted".to_owned(), signed_millis(now));
                None
            }
            (RolloutCommand::Replace { variant }, ..) => {
                let new_spec = format!("text {variant}");
                let rollout_on_new_spec = overrides.rollout_for(Digest::of(new_spec.as_bytes()));
                if rollout_on_new_spec.is_some() && injector.rolls_back_before_restore() {
                    overrides.roll_back("another spec was written".to_owned(), signed_millis(now));
                }
                Some(new_spec)
            }
            (RolloutCommand::Force, ..) => {
                overrides.drop_rollout();
                let body = overrides.body();
                let kind = DocumentKind::Overrides;
                return self.begin_write(write_id, kind, body, WriteMode::Forced);
            }
            // There is no active rollout to promote or abort.
            (RolloutCommand::Promote | RolloutCommand::Abort, ..) => return,
        };

        self.rollout_state.pending_spec = new_spec.map(|body| PendingSpec {
            write_id,
            body: body.into(),
            expect,
            needs_commit: is_replace,
        });

        // `Replace` may write a spec text that an earlier, rolled-back rollout was based on. A node that missed the
        // rollback would see that text and run the old candidate again. To prevent this, a quorum must store the
        // overrides, which record the rollback, before the spec is written. If no quorum has stored the overrides yet,
        // write them again, even if they are unchanged.
        let must_commit_overrides = is_replace
            && injector.rolls_back_before_restore()
            && self
                .rollout_state
                .overrides_id
                .is_some_and(|revision_id| !self.is_committed(revision_id));
        match overrides != *stored || must_commit_overrides {
            true => self.write_overrides(write_id, &overrides),
            false => self.write_pending_spec(write_id),
        }
    }

    /// Returns whether a quorum has stored `revision_id`, which must be this node's newest revision of the overrides.
    pub(super) fn is_committed(&self, revision_id: RevisionId) -> bool {
        let kind = DocumentKind::Overrides;
        // `holders` are the nodes whose gossip shows the revision.
        let mut holders: BTreeSet<NodeId> = self.view.holders(kind, revision_id).cloned().collect();
        holders.insert(self.id.clone());
        let last_write = self.rollout_state.last_write.as_ref();
        write::replication_status(&self.view, revision_id, last_write, &holders).is_committed
    }

    pub(super) fn record_overrides_write(&mut self, receipt: &WriteReceipt) {
        if receipt.header.kind == DocumentKind::Overrides {
            self.rollout_state.last_write = Some(receipt.clone());
        }
    }

    fn write_overrides(&mut self, write_id: u64, overrides: &Overrides) {
        let newest = self.rollout_state.overrides_id;
        let expect = newest.map_or(Expect::Absent, Expect::Exactly);
        let kind = DocumentKind::Overrides;
        self.begin_conditional_write(write_id, kind, expect, overrides.body(), WriteMode::Normal);
    }

    /// Continues a command after it has written the overrides. `is_committed` means that a quorum stored them.
    pub(crate) fn on_written(&mut self, write_id: u64, is_committed: bool) {
        let needs_commit = self
            .rollout_state
            .pending_spec
            .as_ref()
            .is_some_and(|pending| pending.needs_commit);
        match is_committed || !needs_commit {
            true => self.write_pending_spec(write_id),
            false => self.discard_pending_spec(write_id),
        }
    }

    fn write_pending_spec(&mut self, write_id: u64) {
        let Some(pending) = self
            .rollout_state
            .pending_spec
            .take_if(|pending| pending.write_id == write_id)
        else {
            return;
        };
        let kind = DocumentKind::Spec;
        let body = pending.body.to_string();
        self.begin_conditional_write(write_id, kind, pending.expect, body, WriteMode::Normal);
    }

    /// Abandons the command whose write was rejected, unless that write was a read barrier that has served its purpose.
    pub(crate) fn on_rejected(&mut self, write_id: u64, error: &WriteError, now: Millis) {
        self.discard_pending_spec(write_id);
        let deferred = &mut self.rollout_state.deferred_command;
        if let Some((_, command)) = deferred.take_if(|(id, _)| *id == write_id)
            && matches!(error, WriteError::PreconditionFailed { .. })
        {
            self.execute_command(write_id, &command, now);
        }
    }

    pub(super) fn discard_pending_spec(&mut self, write_id: u64) {
        self.rollout_state
            .pending_spec
            .take_if(|pending| pending.write_id == write_id);
    }

    /// Starts the next wave, or promotes the candidate, once the current wave has been observed for long enough.
    /// Traffic analysis is not simulated; the tests of `hafleet-rollout` cover it.
    pub(super) fn advance_rollout(&mut self, now: Millis) {
        let stored = self.overrides();
        let spec = self.documents.newest(DocumentKind::Spec);
        let active_rollout = spec.as_ref().and_then(|spec| {
            let rollout = stored.rollout_for(spec.revision_id().digest)?;
            let patch = rollout.patch_for(spec.revision_id().digest)?;
            Some((rollout, rollout.plan.as_ref()?, patch.apply(spec.body())?))
        });
        let (Some((rollout, plan, candidate)), Some(spec)) = (active_rollout, &spec) else {
            self.rollout_state.observed_wave = None;
            return;
        };
        let Some(since) =
            self.start_or_continue_observation(id_of_rollout(rollout), plan.wave, now)
        else {
            return;
        };
        let injector = self.config.injector;
        let is_writing = KINDS.into_iter().any(|kind| self.is_writing(kind));
        let is_still_observing = now < since + OBSERVATION_PERIOD && injector.observes_waves();
        if is_still_observing || is_writing {
            return;
        }

        let eligible = self.eligible_nodes();
        match next_wave(&plan.rules.waves, plan.wave + 1, &rollout.nodes, &eligible) {
            NextWave::Wave(wave, nodes) => {
                let mut rollout = Rollout::clone(rollout);
                rollout.nodes = nodes;
                if let Some(plan) = &mut rollout.plan {
                    plan.wave = wave;
                }
                rollout.renew(signed_millis(now));
                let mut overrides = Overrides::clone(&stored);
                overrides.rollout = Some(Arc::new(rollout));
                self.write_overrides(INTERNAL_WRITE_ID, &overrides);
            }
            NextWave::All
                if !self.view.has_quorum()
                    || self.rollout_state.pending_spec.is_some()
                    || now < self.rollout_state.promotion_retry_at => {}
            // Rewriting the overrides first fails if another leader has changed the rollout.
            NextWave::All => {
                self.rollout_state.promotion_retry_at = now + PROMOTION_RETRY_DELAY;
                self.rollout_state.pending_spec = Some(PendingSpec {
                    write_id: INTERNAL_WRITE_ID,
                    body: candidate.into(),
                    expect: Expect::Exactly(spec.revision_id()),
                    needs_commit: true,
                });
                self.write_overrides(INTERNAL_WRITE_ID, &stored);
            }
        }
    }

    /// Returns the time at which this node started to observe `wave`. Only the leader observes waves, so other nodes
    /// get `None`. A new leader restarts the observation at `now`.
    fn start_or_continue_observation(
        &mut self,
        rollout_id: u64,
        wave: usize,
        now: Millis,
    ) -> Option<Millis> {
        let previous = self.rollout_state.observed_wave.take();
        if !self.is_leader() {
            return None;
        }
        let since = match previous {
            Some(observed) if observed.rollout_id == rollout_id && observed.wave == wave => {
                observed.since
            }
            _ if self.config.injector.resumes_rollout(wave) => now,
            _ => return None,
        };
        self.rollout_state.observed_wave = Some(ObservedWave {
            rollout_id,
            wave,
            since,
        });
        Some(since)
    }

    fn eligible_nodes(&self) -> Vec<EligibleNode> {
        let leader = self.view.leadership.leader.clone();
        // HAProxy versions and traffic are not simulated, so all nodes have the same `version` and `coverage`.
        let eligible = self.view.live().map(|member| EligibleNode {
            node: member.report.id.clone(),
            version: String::new(),
            is_unaffected: false,
            coverage: 0,
            is_deprioritized: leader.as_ref() == Some(&member.report.id),
        });
        eligible.collect()
    }

    /// Removes a finished rollout from the overrides, as the leader's loop would.
    pub(super) fn remove_finished_rollout(&mut self, now: Millis) {
        if !self.is_leader() || !self.config.injector.removes_finished_rollouts() {
            return;
        }
        let stored = self.overrides();
        let spec = self.documents.newest(DocumentKind::Spec);
        let spec_digest = spec.map(|spec| spec.revision_id().digest);
        let is_finished = |rollout: &Arc<Rollout>| {
            let matches_spec =
                spec_digest.is_some_and(|digest| rollout.patch_for(digest).is_some());
            !matches_spec || !rollout.provenance.is_active(signed_millis(now))
        };
        if !stored.rollout.as_ref().is_some_and(is_finished) {
            self.rollout_state.ended_at = None;
            return;
        }
        let since = *self.rollout_state.ended_at.get_or_insert(now);
        if now >= since + CLEANUP_DELAY && !self.is_writing(DocumentKind::Overrides) {
            let mut overrides = Overrides::clone(&stored);
            overrides.roll_back("it is over".to_owned(), signed_millis(now));
            self.write_overrides(INTERNAL_WRITE_ID, &overrides);
        }
    }
}

/// Builds a rollout that starts on the nodes in `canary_mask`. Without a `ttl`, the rollout advances in waves. With a
/// `ttl`, the rollout is manual: it stays on those nodes until a client ends it or the `ttl` expires.
fn new_rollout(
    write_id: u64,
    spec: &str,
    candidate: &str,
    canary_mask: u16,
    now: Millis,
    ttl: Option<Millis>,
) -> Rollout {
    let patch = SpecPatch::between(spec, candidate);
    let mut rollout = Rollout {
        submitted_digest: patch.result,
        patches: vec![patch],
        nodes: node_ids(canary_mask),
        plan: ttl.is_none().then(wave_plan),
        provenance: Provenance {
            author: "a client".to_owned(),
            comment: write_id.to_string(),
            since_ms: signed_millis(now),
            until_ms: ttl.map(|ttl| signed_millis(now + ttl)),
        },
    };
    rollout.renew(signed_millis(now));
    rollout
}

/// Returns a plan of three waves: one node, half of the nodes, and all nodes. `settle` and `patience` are the minimum
/// and maximum time for which a wave is analysed.
fn wave_plan() -> RolloutPlan {
    let period = TimeSpan::from_millis(u32::try_from(OBSERVATION_PERIOD).unwrap_or(u32::MAX));
    RolloutPlan::new(RolloutRules {
        waves: vec![Wave::Count(1), Wave::Share(50), Wave::ALL],
        settle: period,
        patience: period,
        ..RolloutRules::default()
    })
}

/// Returns the nodes whose bits are set in `node_mask`. Bit 0 is the first node.
pub(crate) fn node_ids(node_mask: u16) -> BTreeSet<NodeId> {
    let nodes = (0..crate::plan::MAX_NODES).filter(|node| node_mask & (1 << node) != 0);
    nodes.filter_map(node_id).collect()
}
