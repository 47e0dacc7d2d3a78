//! Rollouts on a simulated node: the leader's API and control loop, and each node's choice between the spec and the
//! candidate.

use std::collections::BTreeSet;
use std::sync::Arc;

use hafleet_cluster::machines::write;
use hafleet_cluster::{Expect, Written};
use hafleet_model::overrides::Provenance;
use hafleet_model::rollout::{Change, Plan, Rollout, Wanted, wanted};
use hafleet_model::spec::{RolloutRules, TimeSpan, Wave};
use hafleet_model::{Digest, Document, DocumentKind, NodeId, Overrides, Stamp};

use hafleet_rollout::{Eligible, Next as Following, next};

use super::writing::OWN_WRITE;
use super::{KINDS, Run, node_id};
use crate::plan::Millis;
use crate::trials::Wish;

/// How long a finished rollout stays in the overrides.
const LINGER: Millis = 3_000;

/// How long each wave is observed.
pub(crate) const SETTLE: Millis = 2_000;

/// The cached overrides and the leader's rollout progress.
#[derive(Debug, Default)]
pub(super) struct Read {
    stamp: Option<Stamp>,
    overrides: Arc<Overrides>,
    /// The last overrides that this node wrote, and the nodes that stored them.
    stored: Option<(Stamp, BTreeSet<NodeId>)>,
    /// The spec to write once the overrides have been written.
    next: Option<Next>,
    /// The candidate of the last rollout that this node started.
    begun: Option<String>,
    /// When this node first saw that the rollout had ended.
    over_since: Option<Millis>,
    /// The rollout ID and wave that this node is observing as the leader, and since when.
    watches: Option<((u64, usize), Millis)>,
}

/// A client's spec write that waits for a write of the overrides.
#[derive(Debug)]
struct Next {
    id: u64,
    body: Arc<str>,
    expect: Expect,
    /// Whether a quorum has to store the overrides first, because the spec could revive a canary.
    needs_commit: bool,
}

/// The candidate that a canary runs instead of the spec.
#[derive(Debug)]
pub(crate) struct Tried {
    pub(crate) trial: u64,
    /// The candidate's text, or `None` if it is not based on `spec`.
    pub(crate) text: Option<String>,
    /// The fleet's spec.
    pub(crate) spec: Arc<Document>,
}

/// Returns the ID of the write that started `rollout`, which is stored in its comment.
pub(crate) fn number(rollout: &Rollout) -> u64 {
    rollout.provenance.comment.parse().unwrap_or_default()
}

fn millis(now: Millis) -> i64 {
    i64::try_from(now).unwrap_or(i64::MAX)
}

impl Run {
    /// Returns the newest stored overrides, parsing them only if they have changed.
    pub(crate) fn overrides(&mut self) -> Arc<Overrides> {
        let newest = self.documents.newest(DocumentKind::Overrides);
        let revision_id = newest.as_ref().map(|newest| newest.stamp());
        if self.read.stamp != revision_id {
            let overrides = newest.and_then(|newest| Overrides::parse(newest.body()).ok());
            self.read.overrides = Arc::new(overrides.unwrap_or_default());
            self.read.stamp = revision_id;
        }
        Arc::clone(&self.read.overrides)
    }

    /// Returns the candidate that this node runs, using the same function as real agents. Clock skew is not modelled
    /// here: all nodes use the simulation's time.
    pub(crate) fn tried(&mut self, now: Millis) -> Option<Tried> {
        let overrides = self.overrides();
        let rollout = overrides.rollout.as_ref()?;
        let spec = self.documents.newest(DocumentKind::Spec)?;
        let injector = self.setting.keeping;
        let (digest, now) = (spec.stamp().digest, millis(now));
        let (digest, now, id) = injector.looks_at(rollout, (digest, now, &self.id));
        let Wanted::Candidate(change) = wanted(false, digest, &overrides, now, &id) else {
            return None;
        };
        Some(Tried {
            trial: number(rollout),
            text: change.apply(spec.body()),
            spec,
        })
    }

    /// Executes a client's command as the leader's API would.
    pub(crate) fn ask_for(&mut self, id: u64, command: &Wish, now: Millis) {
        let stored = self.overrides();
        let Some(spec) = self.documents.newest(DocumentKind::Spec) else {
            return;
        };
        if !self.is_leader() || self.read.next.is_some() {
            self.note(|| format!("rejects write {id}"));
            return;
        }
        let mut overrides = Overrides::clone(&stored);
        let (body, digest, injector) = (spec.body(), spec.stamp().digest, self.setting.keeping);
        let rollout = overrides.rollout_beside(digest).cloned();
        let rollout = rollout.filter(|rollout| rollout.provenance.holds(millis(now)));
        let mut candidate = rollout.as_ref().and_then(|rollout| {
            let change = rollout.change_of(digest)?;
            change.apply(body)
        });
        let mut expect = Expect::Revision(spec.revision());
        if *command == Wish::Promote && !injector.promotes_beside() {
            candidate = candidate.or_else(|| self.read.begun.clone());
            expect = Expect::Any;
        }
        let new_spec = match (command, rollout, candidate) {
            (Wish::Begin { nodes, lasts: ttl }, ..) => {
                let candidate = format!("{body}\ntry {id}");
                self.read.begun = Some(candidate.clone());
                let started = begun(id, (body, &candidate), *nodes, (now, *ttl));
                overrides.rollout = Some(Arc::new(started));
                None
            }
            (Wish::Edit, rollout, candidate) => {
                let edited = |text: &str| format!("{text}\nedit {id}");
                let new_spec = edited(body);
                if let (Some(rollout), Some(candidate)) = (rollout, candidate) {
                    let candidate = match injector.edits_both() {
                        true => edited(&candidate),
                        false => candidate,
                    };
                    overrides.rollout = Some(Arc::new(rollout.edited((body, &new_spec), &candidate)));
                }
                Some(new_spec)
            }
            (Wish::Promote, _, Some(candidate)) => Some(candidate),
            (Wish::Abort, Some(_), _) => {
                overrides.take_back("it was aborted".to_owned(), millis(now));
                None
            }
            (Wish::Replace { text: variant }, ..) => {
                let new_spec = format!("text {variant}");
                let rollout = overrides.rollout_beside(Digest::of(new_spec.as_bytes()));
                if rollout.is_some() && injector.makes_way() {
                    overrides.take_back("another spec was written".to_owned(), millis(now));
                }
                Some(new_spec)
            }
            (Wish::Force, ..) => {
                overrides.drop_rollout();
                let body = overrides.body();
                let kind = DocumentKind::Overrides;
                return self.begin_write_over(id, (kind, Expect::Any), body, true);
            }
            (Wish::Promote | Wish::Abort, ..) => return,
        };
        self.read.next = new_spec.map(|body| Next {
            id,
            body: body.into(),
            expect,
            needs_commit: matches!(command, Wish::Replace { .. }),
        });
        // A node that missed the end of a rollout would resume it when an earlier spec is restored.
        let is_replicated = !matches!(command, Wish::Replace { .. })
            || !injector.makes_way()
            || self.read.stamp.is_none_or(|revision_id| self.is_certain(revision_id));
        match overrides == *stored && is_replicated {
            true => self.write_next(id, true),
            false => self.write_overrides(id, &overrides),
        }
    }

    /// Returns whether a quorum has stored `revision_id`, this node's newest overrides.
    fn is_certain(&self, revision_id: Stamp) -> bool {
        let kind = DocumentKind::Overrides;
        let mut holders: BTreeSet<NodeId> = self.view.holders(kind, revision_id).cloned().collect();
        holders.insert(self.id.clone());
        let stored = self.read.stored.as_ref();
        let stored = stored.filter(|(last, _)| *last == revision_id);
        let stored = stored.map(|(_, nodes)| nodes.clone()).unwrap_or_default();
        write::holding(&self.view, &stored, &holders).is_committed
    }

    /// Records which nodes have stored a write of the overrides.
    pub(super) fn have_stored(&mut self, receipt: &Written) {
        if receipt.header.kind == DocumentKind::Overrides {
            let nodes = receipt.stored_by.iter().cloned().collect();
            self.read.stored = Some((receipt.header.stamp, nodes));
        }
    }

    fn write_overrides(&mut self, id: u64, overrides: &Overrides) {
        let newest = self.read.stamp;
        let expect = newest.map_or(Expect::Absent, |newest| Expect::Revision(newest.revision));
        let kind = DocumentKind::Overrides;
        self.begin_write_over(id, (kind, expect), overrides.body(), false);
    }

    /// Continues the request `id` after its overrides were stored, by a quorum or by fewer nodes.
    pub(crate) fn on_written(&mut self, id: u64, is_committed: bool) {
        let needs_commit = self
            .read
            .next
            .as_ref()
            .is_some_and(|pending| pending.needs_commit);
        self.write_next(id, is_committed || !needs_commit);
    }

    /// Writes the pending spec of request `id`, or discards it if `may_write` is false.
    pub(crate) fn write_next(&mut self, id: u64, may_write: bool) {
        let Some(pending) = self.read.next.take_if(|pending| pending.id == id) else {
            return;
        };
        if may_write {
            let target = (DocumentKind::Spec, pending.expect);
            self.begin_write_over(id, target, pending.body.to_string(), false);
        }
    }

    /// Starts the next wave, or promotes the candidate, once the current wave has been observed for long enough.
    /// Traffic analysis is not simulated; the tests of `hafleet-rollout` cover it.
    pub(super) fn lead_on(&mut self, now: Millis) {
        let stored = self.overrides();
        let spec = self.documents.newest(DocumentKind::Spec);
        let active = spec.as_ref().and_then(|spec| {
            let rollout = stored.rollout_beside(spec.stamp().digest)?;
            let change = rollout.change_of(spec.stamp().digest)?;
            Some((rollout, rollout.plan.as_ref()?, change.apply(spec.body())?))
        });
        let (Some((rollout, plan, candidate)), Some(spec)) = (active, &spec) else {
            self.read.watches = None;
            return;
        };
        let injector = self.setting.keeping;
        let wave = (number(rollout), plan.wave);
        let observed = self.read.watches.filter(|(observed, _)| *observed == wave);
        if !self.is_leader() || (observed.is_none() && !injector.takes_up(plan.wave)) {
            self.read.watches = None;
            return;
        }
        let (_, since) = *self.read.watches.insert(observed.unwrap_or((wave, now)));
        let is_writing = KINDS.into_iter().any(|kind| self.is_writing(kind));
        if (now < since + SETTLE && injector.watches_waves()) || is_writing {
            return;
        }
        let leader = self.view.leadership.leader.clone();
        let eligible = self.view.live().map(|member| Eligible {
            node: member.report.id.clone(),
            version: String::new(),
            coverage: 0,
            is_spared: leader.as_ref() == Some(&member.report.id),
        });
        let eligible: Vec<_> = eligible.collect();
        match next(&plan.rules.waves, plan.wave + 1, &rollout.nodes, &eligible) {
            Following::Wave(wave, nodes) => {
                let mut rollout = Rollout::clone(rollout);
                rollout.nodes = nodes;
                if let Some(plan) = &mut rollout.plan {
                    plan.wave = wave;
                }
                rollout.renew(millis(now));
                let mut overrides = Overrides::clone(&stored);
                overrides.rollout = Some(Arc::new(rollout));
                self.write_overrides(OWN_WRITE, &overrides);
            }
            Following::All => {
                let target = (DocumentKind::Spec, Expect::Revision(spec.revision()));
                self.begin_write_over(OWN_WRITE, target, candidate, false);
            }
        }
    }

    /// Removes a finished rollout from the overrides, as the leader's loop would.
    pub(super) fn end_trials(&mut self, now: Millis) {
        if !self.is_leader() || !self.setting.keeping.ends_trials() {
            return;
        }
        let stored = self.overrides();
        let spec = self.documents.newest(DocumentKind::Spec);
        let spec = spec.map(|spec| spec.stamp().digest);
        let is_finished = |rollout: &Arc<Rollout>| {
            let matches_spec = spec.is_some_and(|spec| rollout.change_of(spec).is_some());
            !matches_spec || !rollout.provenance.holds(millis(now))
        };
        if !stored.rollout.as_ref().is_some_and(is_finished) {
            self.read.over_since = None;
            return;
        }
        let since = *self.read.over_since.get_or_insert(now);
        if now >= since + LINGER && !self.is_writing(DocumentKind::Overrides) {
            let mut overrides = Overrides::clone(&stored);
            overrides.take_back("it is over".to_owned(), millis(now));
            self.write_overrides(OWN_WRITE, &overrides);
        }
    }
}

fn begun(
    id: u64,
    (spec, candidate): (&str, &str),
    nodes: u16,
    (now, ttl): (Millis, Option<Millis>),
) -> Rollout {
    let change = Change::between(spec, candidate);
    let mut rollout = Rollout {
        given: change.makes,
        changes: vec![change],
        nodes: named(nodes),
        plan: ttl.is_none().then(plan),
        provenance: Provenance {
            author: "a client".to_owned(),
            comment: id.to_string(),
            since_ms: millis(now),
            until_ms: ttl.map(|ttl| millis(now + ttl)),
        },
    };
    rollout.renew(millis(now));
    rollout
}

/// Returns a plan of three waves: the canaries, half of the nodes, and all nodes.
fn plan() -> Plan {
    let period = TimeSpan::from_millis(u32::try_from(SETTLE).unwrap_or(u32::MAX));
    Plan::new(RolloutRules {
        waves: vec![Wave::Count(1), Wave::Share(50), Wave::ALL],
        settle: period,
        patience: period,
        ..RolloutRules::default()
    })
}

/// Converts a bit set into node IDs.
pub(crate) fn named(nodes: u16) -> BTreeSet<NodeId> {
    let nodes = (0..crate::plan::MAX_NODES).filter(|node| nodes & (1 << node) != 0);
    nodes.filter_map(node_id).collect()
}
