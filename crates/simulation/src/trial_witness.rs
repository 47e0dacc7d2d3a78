//! Who watches trials of a spec: whether all run what they should.

use std::collections::{BTreeMap, BTreeSet};

use hafleet_cluster::Written;
use hafleet_model::rollout::Rollout;
use hafleet_model::{DocumentKind, NodeId, Revision};

use crate::node::Run;
use crate::node::trying::{SETTLE, number};
use crate::plan::Millis;
use crate::trials::Wish;
use crate::witness::Seen;

/// How long a leader may take to take out of the overrides what is over.
const LATE: Millis = 10_000;

/// How long a node may keep running a canary that has ended, while no fault is in effect (invariant I16).
const PROPAGATION_LIMIT: Millis = 10_000;

/// A trial, as the overrides of all nodes together have it.
#[derive(Debug, Default)]
struct Trial {
    /// Who may run what is tried.
    nodes: BTreeSet<NodeId>,
    /// Its last wave, and since when.
    wave: (usize, Millis),
    /// Whether it goes out by itself, and nobody has asked for more.
    is_led: bool,
}

/// What was seen of trials so far, by the writes that began them.
#[derive(Debug, Default)]
pub(crate) struct Trials {
    known: BTreeMap<u64, Trial>,
    /// What leaders were asked, by the writes that follow, and during which trial.
    asked: BTreeMap<u64, (Wish, Option<u64>)>,
    /// When each canary was rolled back, replaced or promoted.
    over: BTreeMap<u64, Millis>,
    /// The end of the last fault.
    calm_from: Millis,
    /// The highest revisions of the spec and of the overrides that a leader held when it committed a write.
    settled: Newest,
}

/// The revisions of a spec and of overrides.
type Newest = Option<(Revision, Option<Revision>)>;

fn newest(run: &Run) -> Newest {
    let newest = |kind| run.documents.newest(kind).map(|newest| newest.revision());
    let spec = newest(DocumentKind::Spec)?;
    Some((spec, newest(DocumentKind::Overrides)))
}

impl Trials {
    pub(crate) fn new(calm_from: Millis) -> Self {
        Self {
            calm_from,
            ..Self::default()
        }
    }

    /// A leader is asked something.
    pub(crate) fn asked(&mut self, id: u64, wish: &Wish, run: &mut Run) {
        let spec = run.documents.newest(DocumentKind::Spec);
        let overrides = run.overrides();
        let rollout = spec.and_then(|spec| overrides.rollout_beside(spec.stamp().digest).cloned());
        let trial = rollout.map(|rollout| number(&rollout));
        if let (Wish::Promote, Some(trial)) = (wish, trial) {
            self.known.entry(trial).or_default().is_led = false;
        }
        self.asked.insert(id, (wish.clone(), trial));
    }

    /// A write is done.
    pub(crate) fn written(&mut self, id: u64, run: &Run, written: &Written, now: Millis) -> Seen {
        let header = &written.header;
        let is_spec = header.kind == DocumentKind::Spec;
        let before = header.parent.filter(|_| is_spec);
        let body = |revision| {
            let document = run.documents.revision(DocumentKind::Spec, revision);
            document.ok().flatten()
        };
        let before = before.and_then(|parent| body(parent.revision));
        let after = body(header.stamp.revision).filter(|_| is_spec);
        let is_other = before.as_ref().map(|before| before.stamp().digest)
            != after.as_ref().map(|after| after.stamp().digest);
        if let (Some(before), Some(after)) = (before, after) {
            self.is_promotion_in_order((before.body(), after.body()), now)?;
        }
        // A leader that was stalled acknowledges its write late, when it holds outdated revisions.
        if let Some((spec, overrides)) = newest(run).filter(|_| written.committed) {
            let settled = self.settled.get_or_insert((spec, overrides));
            *settled = (settled.0.max(spec), settled.1.max(overrides));
        }
        let Some((wish, trial)) = self.asked.get(&id) else {
            return Ok(());
        };
        let ends = match wish {
            Wish::Abort => true,
            // The same text again ends nothing.
            Wish::Promote | Wish::Replace { .. } => is_spec && is_other,
            Wish::Begin { .. } | Wish::Edit | Wish::Force => false,
        };
        let trial = trial.filter(|_| ends && written.committed);
        self.over.extend(trial.map(|trial| (trial, now)));
        Ok(())
    }

    /// A spec that was tried has all that the one before it had, since it was tried beside that one; and each wave was watched.
    fn is_promotion_in_order(&self, (before, after): (&str, &str), now: Millis) -> Seen {
        let has = |text: &str, line: &str| text.lines().any(|other| other == line);
        let promoted = after.lines().filter(|line| !has(before, line));
        let mut promoted = promoted.filter_map(|line| line.strip_prefix("try ")?.parse().ok());
        let Some(trial) = promoted.next_back() else {
            return Ok(());
        };
        if let Some(line) = before.lines().find(|line| !has(after, line)) {
            let what = format!("rollout {trial} was promoted over a spec with the line {line:?}, which it lacks");
            return Err(("I17", what));
        }
        let known = self.known.get(&trial);
        let hasty = known.filter(|known| known.is_led && now < known.wave.1 + SETTLE);
        match hasty {
            Some(known) => {
                let what = format!("rollout {trial} was promoted before wave {} was observed", known.wave.0);
                Err(("I17", what))
            }
            None => Ok(()),
        }
    }

    /// Takes note of the trial that a node has heard of.
    fn note(&mut self, rollout: &Rollout, now: Millis) {
        let wave = rollout.plan.as_ref().map(|plan| plan.wave);
        let known = self.known.entry(number(rollout));
        let known = known.or_insert_with(|| Trial {
            is_led: wave.is_some(),
            wave: (0, now),
            ..Trial::default()
        });
        known.nodes.extend(rollout.nodes.iter().cloned());
        if let Some(wave) = wave.filter(|wave| *wave > known.wave.0) {
            known.wave = (wave, now);
        }
    }

    /// A node has done something.
    pub(crate) fn stepped(&mut self, run: &mut Run, now: Millis) -> Seen {
        let overrides = run.overrides();
        let Some(rollout) = &overrides.rollout else {
            return Ok(());
        };
        self.note(rollout, now);
        let Some(tried) = run.tried(now) else {
            return Ok(());
        };
        let (id, trial) = (&run.id, tried.trial);
        let nodes = self.known.get(&trial).map(|known| &known.nodes);
        if !nodes.is_some_and(|nodes| nodes.contains(id)) {
            return Err(("I15", format!("{id} runs rollout {trial}, whose canaries are {nodes:?}")));
        }
        let both = newest(run).zip(self.settled);
        let has_all = both.is_some_and(|(has, settled)| has.0 >= settled.0 && has.1 >= settled.1);
        let is_overdue = |ended: &Millis| now > self.calm_from.max(*ended) + PROPAGATION_LIMIT;
        let ended = self.over.get(&trial);
        if ended.is_some_and(|ended| has_all || is_overdue(ended)) {
            return Err(("I16", format!("{id} runs rollout {trial}, which has ended")));
        }
        let ends = rollout.provenance.until_ms;
        if ends.is_some_and(|ends| i64::try_from(now).unwrap_or(i64::MAX) >= ends) {
            return Err(("I16", format!("{id} runs rollout {trial} after its deadline")));
        }
        let Some(text) = tried.text else {
            let what = format!("{id} runs rollout {trial}, which is based on a different spec");
            return Err(("I16", what));
        };
        let edits = tried.spec.body().lines();
        let mut edits = edits.filter(|line| line.starts_with("edit "));
        match edits.find(|edit| !text.lines().any(|line| line == *edit)) {
            Some(edit) => Err(("I19", format!("{id} runs rollout {trial} without {edit}"))),
            None => Ok(()),
        }
    }

    /// The end, long after all faults.
    pub(crate) fn ended<'r>(runs: impl Iterator<Item = &'r mut Run>, now: Millis) -> Seen {
        for run in runs {
            let spec = run.documents.newest(DocumentKind::Spec);
            let spec = spec.map(|spec| spec.stamp().digest);
            let overrides = run.overrides();
            let Some(rollout) = &overrides.rollout else {
                continue;
            };
            let then = i64::try_from(now.saturating_sub(LATE)).unwrap_or(i64::MAX);
            let is_beside = spec.is_some_and(|spec| rollout.change_of(spec).is_some());
            let waits = rollout.plan.is_none() && is_beside && rollout.provenance.holds(then);
            if !waits {
                let what = format!("rollout {} has not ended and is not waiting for an operator", number(rollout));
                return Err(("I18", format!("{}: {what}", run.id)));
            }
        }
        Ok(())
    }
}
