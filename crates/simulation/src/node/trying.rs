//! Trials of a spec: what a run does about them while it leads, and what it runs itself.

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

/// How long what is over stays in the overrides.
const LINGER: Millis = 3_000;

/// How long a wave is watched.
pub(crate) const SETTLE: Millis = 2_000;

/// What a run has read of the overrides.
#[derive(Debug, Default)]
pub(super) struct Read {
    stamp: Option<Stamp>,
    overrides: Arc<Overrides>,
    /// The last that were written here, and who has stored them.
    stored: Option<(Stamp, BTreeSet<NodeId>)>,
    /// What is still to be written for a client, once the overrides are.
    next: Option<Next>,
    /// The last candidate that was begun here.
    begun: Option<String>,
    /// Since when the trial in them is known to be over.
    over_since: Option<Millis>,
    /// The wave that it watches as the leader, of which trial, and since when.
    watches: Option<((u64, usize), Millis)>,
}

/// A spec that a client has made.
#[derive(Debug)]
struct Next {
    id: u64,
    body: Arc<str>,
    expect: Expect,
    /// Whether a quorum has to store the overrides first, because the spec could revive a canary.
    needs_commit: bool,
}

/// What a node runs in place of the fleet's spec.
#[derive(Debug)]
pub(crate) struct Tried {
    /// The write by which it began.
    pub(crate) trial: u64,
    /// None where it does not follow from that spec.
    pub(crate) text: Option<String>,
    /// The fleet's spec.
    pub(crate) spec: Arc<Document>,
}

/// The write by which a trial began: its comment has the number.
pub(crate) fn number(rollout: &Rollout) -> u64 {
    rollout.provenance.comment.parse().unwrap_or_default()
}

fn millis(now: Millis) -> i64 {
    i64::try_from(now).unwrap_or(i64::MAX)
}

impl Run {
    /// The newest overrides that it has.
    pub(crate) fn overrides(&mut self) -> Arc<Overrides> {
        let newest = self.documents.newest(DocumentKind::Overrides);
        let stamp = newest.as_ref().map(|newest| newest.stamp());
        if self.read.stamp != stamp {
            let overrides = newest.and_then(|newest| Overrides::parse(newest.body()).ok());
            self.read.overrides = Arc::new(overrides.unwrap_or_default());
            self.read.stamp = stamp;
        }
        Arc::clone(&self.read.overrides)
    }

    /// What it runs in place of the fleet's spec, by the rule of agents. All count the time alike here: their clocks are no part of
    /// this.
    pub(crate) fn tried(&mut self, now: Millis) -> Option<Tried> {
        let overrides = self.overrides();
        let rollout = overrides.rollout.as_ref()?;
        let spec = self.documents.newest(DocumentKind::Spec)?;
        let keeping = self.setting.keeping;
        let (digest, now) = (spec.stamp().digest, millis(now));
        let (digest, now, id) = keeping.looks_at(rollout, (digest, now, &self.id));
        let Wanted::Candidate(change) = wanted(false, digest, &overrides, now, &id) else {
            return None;
        };
        Some(Tried {
            trial: number(rollout),
            text: change.apply(spec.body()),
            spec,
        })
    }

    /// Does what a client asks, as the leader's API does.
    pub(crate) fn ask_for(&mut self, id: u64, wish: &Wish, now: Millis) {
        let stored = self.overrides();
        let Some(spec) = self.documents.newest(DocumentKind::Spec) else {
            return;
        };
        if !self.is_leader() || self.read.next.is_some() {
            self.note(|| format!("rejects write {id}"));
            return;
        }
        let mut overrides = Overrides::clone(&stored);
        let (body, digest, keeping) = (spec.body(), spec.stamp().digest, self.setting.keeping);
        let rollout = overrides.rollout_beside(digest).cloned();
        let rollout = rollout.filter(|rollout| rollout.provenance.holds(millis(now)));
        let mut tried = rollout.as_ref().and_then(|rollout| {
            let change = rollout.change_of(digest)?;
            change.apply(body)
        });
        let mut expect = Expect::Revision(spec.revision());
        if *wish == Wish::Promote && !keeping.promotes_beside() {
            tried = tried.or_else(|| self.read.begun.clone());
            expect = Expect::Any;
        }
        let next = match (wish, rollout, tried) {
            (Wish::Begin { nodes, lasts }, ..) => {
                let candidate = format!("{body}\ntry {id}");
                self.read.begun = Some(candidate.clone());
                let begun = begun(id, (body, &candidate), *nodes, (now, *lasts));
                overrides.rollout = Some(Arc::new(begun));
                None
            }
            (Wish::Edit, rollout, tried) => {
                let edited = |text: &str| format!("{text}\nedit {id}");
                let next = edited(body);
                if let (Some(rollout), Some(tried)) = (rollout, tried) {
                    let tried = match keeping.edits_both() {
                        true => edited(&tried),
                        false => tried,
                    };
                    overrides.rollout = Some(Arc::new(rollout.edited((body, &next), &tried)));
                }
                Some(next)
            }
            (Wish::Promote, _, Some(tried)) => Some(tried),
            (Wish::Abort, Some(_), _) => {
                overrides.take_back("it was aborted".to_owned(), millis(now));
                None
            }
            (Wish::Replace { text }, ..) => {
                let next = format!("text {text}");
                let rollout = overrides.rollout_beside(Digest::of(next.as_bytes()));
                if rollout.is_some() && keeping.makes_way() {
                    overrides.take_back("another spec was written".to_owned(), millis(now));
                }
                Some(next)
            }
            (Wish::Force, ..) => {
                overrides.drop_rollout();
                let body = overrides.body();
                let kind = DocumentKind::Overrides;
                return self.begin_write_over(id, (kind, Expect::Any), body, true);
            }
            (Wish::Promote | Wish::Abort, ..) => return,
        };
        self.read.next = next.map(|body| Next {
            id,
            body: body.into(),
            expect,
            needs_commit: matches!(wish, Wish::Replace { .. }),
        });
        // Nodes that lack the end of a trial would begin it anew beside an earlier spec.
        let is_told = !matches!(wish, Wish::Replace { .. })
            || !keeping.makes_way()
            || self.read.stamp.is_none_or(|stamp| self.is_certain(stamp));
        match overrides == *stored && is_told {
            true => self.write_next(id, true),
            false => self.write_overrides(id, &overrides),
        }
    }

    /// Whether the overrides with `stamp`, its newest ones, are certain to stay.
    fn is_certain(&self, stamp: Stamp) -> bool {
        let kind = DocumentKind::Overrides;
        let mut newest: BTreeSet<NodeId> = self.view.holders(kind, stamp).cloned().collect();
        newest.insert(self.id.clone());
        let stored = self.read.stored.as_ref();
        let stored = stored.filter(|(last, _)| *last == stamp);
        let stored = stored.map(|(_, by)| by.clone()).unwrap_or_default();
        write::holding(&self.view, &stored, &newest).is_committed
    }

    /// What became of a write of the overrides.
    pub(super) fn have_stored(&mut self, written: &Written) {
        if written.header.kind == DocumentKind::Overrides {
            let by = written.stored_by.iter().cloned().collect();
            self.read.stored = Some((written.header.stamp, by));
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
            .is_some_and(|next| next.needs_commit);
        self.write_next(id, is_committed || !needs_commit);
    }

    /// The overrides are written for `id`, or are not.
    pub(crate) fn write_next(&mut self, id: u64, is_written: bool) {
        let Some(next) = self.read.next.take_if(|next| next.id == id) else {
            return;
        };
        if is_written {
            let over = (DocumentKind::Spec, next.expect);
            self.begin_write_over(id, over, next.body.to_string(), false);
        }
    }

    /// Gives what goes out in waves to the next one, or to all, once this one was watched for long enough. What nodes show meanwhile is
    /// left to the tests of `hafleet-rollout`.
    pub(super) fn lead_on(&mut self, now: Millis) {
        let stored = self.overrides();
        let spec = self.documents.newest(DocumentKind::Spec);
        let beside = spec.as_ref().and_then(|spec| {
            let rollout = stored.rollout_beside(spec.stamp().digest)?;
            let change = rollout.change_of(spec.stamp().digest)?;
            Some((rollout, rollout.plan.as_ref()?, change.apply(spec.body())?))
        });
        let (Some((rollout, plan, candidate)), Some(spec)) = (beside, &spec) else {
            self.read.watches = None;
            return;
        };
        let keeping = self.setting.keeping;
        let wave = (number(rollout), plan.wave);
        let watched = self.read.watches.filter(|(watched, _)| *watched == wave);
        if !self.is_leader() || (watched.is_none() && !keeping.takes_up(plan.wave)) {
            self.read.watches = None;
            return;
        }
        let (_, since) = *self.read.watches.insert(watched.unwrap_or((wave, now)));
        let is_writing = KINDS.into_iter().any(|kind| self.is_writing(kind));
        if (now < since + SETTLE && keeping.watches_waves()) || is_writing {
            return;
        }
        let leader = self.view.leadership.leader.clone();
        let able = self.view.live().map(|member| Eligible {
            node: member.report.id.clone(),
            version: String::new(),
            coverage: 0,
            is_spared: leader.as_ref() == Some(&member.report.id),
        });
        let able: Vec<_> = able.collect();
        match next(&plan.rules.waves, plan.wave + 1, &rollout.nodes, &able) {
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
                let over = (DocumentKind::Spec, Expect::Revision(spec.revision()));
                self.begin_write_over(OWN_WRITE, over, candidate, false);
            }
        }
    }

    /// Takes out of the overrides what is over, as the leader's loop does.
    pub(super) fn end_trials(&mut self, now: Millis) {
        if !self.is_leader() || !self.setting.keeping.ends_trials() {
            return;
        }
        let stored = self.overrides();
        let spec = self.documents.newest(DocumentKind::Spec);
        let spec = spec.map(|spec| spec.stamp().digest);
        let is_over = |rollout: &Arc<Rollout>| {
            let is_beside = spec.is_some_and(|spec| rollout.change_of(spec).is_some());
            !is_beside || !rollout.provenance.holds(millis(now))
        };
        if !stored.rollout.as_ref().is_some_and(is_over) {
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
    (now, lasts): (Millis, Option<Millis>),
) -> Rollout {
    let change = Change::between(spec, candidate);
    let mut rollout = Rollout {
        given: change.makes,
        changes: vec![change],
        nodes: named(nodes),
        plan: lasts.is_none().then(plan),
        provenance: Provenance {
            author: "a client".to_owned(),
            comment: id.to_string(),
            since_ms: millis(now),
            until_ms: lasts.map(|lasts| millis(now + lasts)),
        },
    };
    rollout.renew(millis(now));
    rollout
}

/// Some nodes, half of them, and all.
fn plan() -> Plan {
    let watched = TimeSpan::from_millis(u32::try_from(SETTLE).unwrap_or(u32::MAX));
    Plan::new(RolloutRules {
        waves: vec![Wave::Count(1), Wave::Share(50), Wave::ALL],
        settle: watched,
        patience: watched,
        ..RolloutRules::default()
    })
}

/// The nodes of a set of bits.
pub(crate) fn named(nodes: u16) -> BTreeSet<NodeId> {
    let nodes = (0..crate::plan::MAX_NODES).filter(|node| nodes & (1 << node) != 0);
    nodes.filter_map(node_id).collect()
}
