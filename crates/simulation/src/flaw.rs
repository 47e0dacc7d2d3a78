//! Deliberate bugs for mutation testing of the simulation.
//!
//! A *flaw* never modifies the production state machines. It changes only their inputs or their *drivers*, which are
//! the simulation code that executes their decisions. For example, a disk loses an acknowledged write, or a driver
//! skips a step. Each flaw must cause a violation of one of the invariants in [`Flaw::expected_violations`].

use std::sync::Arc;

use clap::ValueEnum;
use hafleet_cluster::machines::write::Mandate;
use hafleet_cluster::machines::{Facts, VoterStep};
use hafleet_cluster::{View, VoterChange};
use hafleet_dns::RecordSet;
use hafleet_dns::provider::Change;
use hafleet_model::rollout::Rollout;
use hafleet_model::{Digest, NodeId, RevisionId};

use crate::publication::NAME;

/// A bug that can be injected into a simulation.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum Flaw {
    /// A term is claimed and promised before it is durable.
    TermNotDurable,
    /// A revision is acknowledged before it is durable.
    RevisionNotDurable,
    /// The generation is lost on power failure.
    GenerationForgotten,
    /// The quorum is computed from the live nodes only.
    MajorityOfLive,
    /// A leader writes without first reading the newest revisions from a quorum.
    NewestRevisionsNotRead,
    /// The losing branch of a fork is dropped instead of being kept as a conflict.
    ConflictDropped,
    /// A fetched revision is stored without its ancestry.
    AncestryNotFetched,
    /// Revisions that are known only by their ID are never fetched.
    HistoryGapsNotFetched,
    /// A joining node accepts documents before it has fetched the revocation lists.
    RevocationsNotFetched,
    /// A node that missed a push never fetches the revision.
    NothingRepaired,
    /// A node that cannot reach the leader takes over, even if its peers can.
    PeersNotPolled,
    /// Leadership claims in gossip are ignored.
    ClaimsIgnored,
    /// Gossip uses the oldest generation of a node instead of the newest.
    OldestGenerationUsed,
    /// Implausibly high terms are accepted.
    ForgedTermsAccepted,
    /// The fleet's identity is never persisted or announced.
    FleetIdNotPersisted,
    /// A joining node never learns that the leader has admitted it.
    AdmissionNotAnnounced,
    /// A leader without a quorum takes over a DNS name before the lease expires.
    LeaseNotAwaited,
    /// A leader trusts its failure detector instead of asking a quorum to confirm its term.
    TermNotConfirmed,
    /// A leader without a quorum moves the Elastic IP immediately.
    ElasticIpMovedWithoutQuorum,
    /// A DNS batch is applied even if the records have changed since they were read.
    DnsBatchUnconditional,
    /// Old DNS records are deleted in one batch, and their replacements are created in the next.
    BatchSplit,
    /// Every node runs the candidate spec, not only the canaries.
    CanaryListIgnored,
    /// Canaries run the candidate even if it is based on a different spec.
    CandidateBaseIgnored,
    /// Canaries keep running the candidate after its deadline.
    RolloutDeadlineIgnored,
    /// An earlier spec is restored without first rolling back the rollout that was based on it.
    RestoreBeforeRollback,
    /// The candidate is promoted even if the spec has been replaced.
    PromotionUnconditional,
    /// The next wave starts without observing the current one.
    WaveNotAnalysed,
    /// No leader resumes a rollout after its first wave.
    RolloutNotResumed,
    /// The leader never removes a finished rollout from the overrides.
    RolloutNotRemoved,
    /// An edit of the spec is not applied to the candidate.
    CandidateNotEdited,
    /// The leader never lists the voters, so each node infers them, as in 0.5.0.
    VotersInferred,
    /// An empty disk keeps the ID, and so the vote, of the lost one.
    StoreIdReused,
    /// The voters change in one write, without a quorum of both lists or a transfer of the documents.
    VotersChangedAtOnce,
    /// A leader without a quorum drops the voters that it cannot reach.
    SilentVotersDropped,
}

/// The data that a faulty disk loses after reporting it as durable.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum DurabilityBug {
    /// The last term updates before a power failure.
    Terms,
    /// The last revisions before a power failure.
    Revisions,
    /// The generation, on every power failure.
    Generations,
    /// All conflicts, as soon as they are written.
    Conflicts,
}

impl Flaw {
    /// Returns whether only a plan with membership changes can reveal this flaw.
    pub fn needs_membership_changes(self) -> bool {
        matches!(
            self,
            Self::VotersInferred
                | Self::StoreIdReused
                | Self::VotersChangedAtOnce
                | Self::SilentVotersDropped
        )
    }

    /// Returns the IDs of the invariants that this flaw can violate. A violation of any one of them detects the flaw.
    pub fn expected_violations(self) -> &'static [&'static str] {
        match self {
            Self::TermNotDurable => &["I1"],
            Self::GenerationForgotten | Self::OldestGenerationUsed => &["I5"],
            Self::ClaimsIgnored => &["I2"],
            Self::PeersNotPolled => &["I20"],
            Self::NothingRepaired => &["I3"],
            // A node rejects a newer revision without ancestry, and so stays behind.
            Self::AncestryNotFetched => &["I3", "I4"],
            Self::DnsBatchUnconditional => &["I9"],
            Self::LeaseNotAwaited | Self::TermNotConfirmed | Self::ElasticIpMovedWithoutQuorum => {
                &["I21"]
            }
            Self::ForgedTermsAccepted => &["I12"],
            Self::AdmissionNotAnnounced => &["I13"],
            Self::FleetIdNotPersisted => &["I14"],
            Self::BatchSplit => &["I8"],
            Self::CanaryListIgnored => &["I15"],
            Self::CandidateBaseIgnored
            | Self::RolloutDeadlineIgnored
            | Self::RestoreBeforeRollback => &["I16"],
            Self::PromotionUnconditional | Self::WaveNotAnalysed => &["I17"],
            Self::RolloutNotRemoved | Self::RolloutNotResumed => &["I18"],
            Self::CandidateNotEdited => &["I19"],
            Self::RevocationsNotFetched => &["I11"],
            Self::RevisionNotDurable
            | Self::MajorityOfLive
            | Self::VotersInferred
            | Self::StoreIdReused
            | Self::VotersChangedAtOnce
            | Self::SilentVotersDropped
            | Self::NewestRevisionsNotRead
            | Self::ConflictDropped
            | Self::HistoryGapsNotFetched => &["I4"],
        }
    }
}

/// The hooks through which the drivers inject a flaw. Without a flaw, every hook gives the correct behaviour.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct FlawInjector(pub(crate) Option<Flaw>);

impl FlawInjector {
    fn injects(self, flaw: Flaw) -> bool {
        self.0 == Some(flaw)
    }

    pub(crate) fn durability_bug(self) -> Option<DurabilityBug> {
        match self.0? {
            Flaw::TermNotDurable => Some(DurabilityBug::Terms),
            Flaw::RevisionNotDurable => Some(DurabilityBug::Revisions),
            Flaw::GenerationForgotten => Some(DurabilityBug::Generations),
            Flaw::ConflictDropped => Some(DurabilityBug::Conflicts),
            _ => None,
        }
    }

    pub(crate) fn checks_revocations(self) -> bool {
        !self.injects(Flaw::RevocationsNotFetched)
    }

    /// Returns the membership view from which a write computes its quorum.
    /// [`Flaw::MajorityOfLive`] keeps only the live members.
    pub(crate) fn view_for_write(self, view: &Arc<View>) -> Arc<View> {
        if !self.injects(Flaw::MajorityOfLive) {
            return Arc::clone(view);
        }
        let mut view = View::clone(view);
        view.members.retain(|member| member.liveness.is_live());
        view.unreached_seeds.clear();
        view.seed_shortfall = None;
        view.founding_seeds.clear();
        Arc::new(view)
    }

    /// Returns `prepared`, the mandate under which the leader last read the newest revisions from a quorum. With
    /// [`Flaw::NewestRevisionsNotRead`], returns the current one instead, which makes the leader skip that read.
    pub(crate) fn prepared(self, prepared: Option<Mandate>, view: &View) -> Option<Mandate> {
        match self.injects(Flaw::NewestRevisionsNotRead) {
            true => Some(Mandate::of(view)),
            false => prepared,
        }
    }

    /// Returns the step that the leader takes to change the voters. Flaws of the inferred quorum need a fleet without a list.
    pub(crate) fn voter_step(self, step: VoterStep, view: &View) -> VoterStep {
        match (self.0, step) {
            (
                Some(Flaw::VotersInferred | Flaw::MajorityOfLive | Flaw::AdmissionNotAnnounced),
                _,
            ) => VoterStep::Wait,
            (Some(Flaw::VotersChangedAtOnce), VoterStep::Write(mut change)) => {
                change.to.current = change.to.next.take().unwrap_or(change.to.current);
                VoterStep::Write(change)
            }
            (Some(Flaw::SilentVotersDropped), VoterStep::Wait) if !view.has_quorum() => {
                let from = Arc::clone(&view.voting.roll.voters);
                let is_live = |id: &NodeId| view.live().any(|member| member.report.id == *id);
                let to = from.forced(|seats| seats.retain(|id, _| is_live(id)));
                match to.current == from.current {
                    true => VoterStep::Wait,
                    false => VoterStep::Write(VoterChange {
                        from,
                        to,
                        force: true,
                    }),
                }
            }
            (_, step) => step,
        }
    }

    pub(crate) fn reuses_store_ids(self) -> bool {
        self.injects(Flaw::StoreIdReused)
    }

    /// Returns the ancestry to store with a fetched revision. The *ancestry* lists the IDs of the revision's ancestors.
    pub(crate) fn ancestry(self, ancestry: &[RevisionId]) -> &[RevisionId] {
        match self.injects(Flaw::AncestryNotFetched) {
            true => &[],
            false => ancestry,
        }
    }

    /// Returns whether to skip fetching a missing revision. `is_gap` means that the node's history lists the revision's
    /// ID, but lacks its content.
    pub(crate) fn skips_repair(self, is_gap: bool) -> bool {
        self.injects(Flaw::NothingRepaired) || (is_gap && self.injects(Flaw::HistoryGapsNotFetched))
    }

    /// Returns whether a node accepts gossip from one generation of a peer. `is_oldest` means that the node knows no
    /// older generation of that peer. [`Flaw::OldestGenerationUsed`] rejects every other generation.
    pub(crate) fn accepts_generation(self, is_oldest: bool) -> bool {
        is_oldest || !self.injects(Flaw::OldestGenerationUsed)
    }

    /// Returns the `facts` that a node gossips, as the other nodes receive them.
    pub(crate) fn facts(self, facts: &Arc<Facts>) -> Arc<Facts> {
        let mut facts = Arc::clone(facts);
        if self.injects(Flaw::ClaimsIgnored) {
            Arc::make_mut(&mut Arc::make_mut(&mut facts).report).claim = None;
        }
        if self.injects(Flaw::FleetIdNotPersisted) {
            Arc::make_mut(&mut Arc::make_mut(&mut facts).report).fleet_id = None;
        }
        if self.injects(Flaw::AdmissionNotAnnounced) {
            Arc::make_mut(&mut facts).admitted.clear();
        }
        facts
    }

    /// Returns the leader that a peer reports as reachable during an election. [`Flaw::PeersNotPolled`] hides it.
    pub(crate) fn reported_leader(self, leader: Option<NodeId>) -> Option<NodeId> {
        match self.injects(Flaw::PeersNotPolled) {
            true => None,
            false => leader,
        }
    }

    /// Returns whether the fleet ID is persisted and announced once a quorum has stored a spec that carries the ID.
    pub(crate) fn commits_fleet_id(self) -> bool {
        !self.injects(Flaw::FleetIdNotPersisted)
    }

    pub(crate) fn accepts_implausible_terms(self) -> bool {
        self.injects(Flaw::ForgedTermsAccepted)
    }

    /// Returns the spec digest, time and node ID that a node uses to decide whether it runs the candidate of `rollout`.
    ///
    /// The node checks that the digest matches the candidate's base spec, that the time is before the deadline, and
    /// that the ID is a canary's. Each flaw below fakes one value, so that the check of that value always passes.
    pub(crate) fn canary_inputs(
        self,
        rollout: &Rollout,
        spec: Digest,
        now_ms: i64,
        node: &NodeId,
    ) -> (Digest, i64, NodeId) {
        let first_patch = rollout.patches.first();
        let first_canary = rollout.nodes.first();
        match self.0 {
            Some(Flaw::CandidateBaseIgnored) => {
                let spec = first_patch.map_or(spec, |patch| patch.base);
                (spec, now_ms, node.clone())
            }
            Some(Flaw::RolloutDeadlineIgnored) => (spec, 0, node.clone()),
            Some(Flaw::CanaryListIgnored) => (spec, now_ms, first_canary.unwrap_or(node).clone()),
            _ => (spec, now_ms, node.clone()),
        }
    }

    pub(crate) fn edits_candidate(self) -> bool {
        !self.injects(Flaw::CandidateNotEdited)
    }

    /// Returns whether a promotion first checks that the candidate is based on the current spec.
    pub(crate) fn checks_base_on_promotion(self) -> bool {
        !self.injects(Flaw::PromotionUnconditional)
    }

    pub(crate) fn rolls_back_before_restore(self) -> bool {
        !self.injects(Flaw::RestoreBeforeRollback)
    }

    pub(crate) fn observes_waves(self) -> bool {
        !self.injects(Flaw::WaveNotAnalysed)
    }

    /// Returns whether a leader starts observing `wave`. [`Flaw::RolloutNotResumed`] allows only the first wave (0).
    pub(crate) fn resumes_rollout(self, wave: usize) -> bool {
        wave == 0 || !self.injects(Flaw::RolloutNotResumed)
    }

    pub(crate) fn removes_finished_rollouts(self) -> bool {
        !self.injects(Flaw::RolloutNotRemoved)
    }

    /// Returns whether the leader's DNS logic assumes a quorum. Without a quorum, a leader must wait until another
    /// leader's lease on a DNS name expires. [`Flaw::LeaseNotAwaited`] skips that wait by always assuming a quorum.
    pub(crate) fn assumes_quorum(self, has_quorum: bool) -> bool {
        has_quorum || self.injects(Flaw::LeaseNotAwaited)
    }

    pub(crate) fn confirms_terms(self) -> bool {
        !self.injects(Flaw::TermNotConfirmed)
    }

    /// Returns whether a leader without a quorum waits before it moves the Elastic IP.
    pub(crate) fn fences_addresses(self) -> bool {
        !self.injects(Flaw::ElasticIpMovedWithoutQuorum)
    }

    /// Returns the batch of DNS changes that is sent to Route 53. `current` holds the records that the leader has read.
    pub(crate) fn batch(self, batch: Vec<Change>, current: &[RecordSet]) -> Vec<Change> {
        match self.0 {
            // A correct batch is a compare-and-swap, because its deletions and creations fail if another leader has
            // changed those records. This flaw sends only upserts, which always succeed.
            Some(Flaw::DnsBatchUnconditional) => {
                let unconditional = |change| match change {
                    Change::Delete(_) => None,
                    Change::Create(set) | Change::Upsert(set) => Some(Change::Upsert(set)),
                };
                batch.into_iter().filter_map(unconditional).collect()
            }
            // Delete the published records instead of replacing them. A later batch creates them again.
            Some(Flaw::BatchSplit) => {
                let replaced_record = |set: &RecordSet| {
                    let old = current.iter().find(|old| old.key == set.key);
                    old.filter(|old| old.key.name == NAME).cloned()
                };
                let upsert_to_delete = |change| match change {
                    Change::Upsert(set) => match replaced_record(&set) {
                        Some(old) => Change::Delete(old),
                        None => Change::Upsert(set),
                    },
                    other => other,
                };
                batch.into_iter().map(upsert_to_delete).collect()
            }
            _ => batch,
        }
    }
}
