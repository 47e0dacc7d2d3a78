//! The transitions of a rollout: whether a spec needs one, and how it advances, pauses and rolls back.

use std::collections::BTreeSet;
use std::sync::Arc;

use hafleet_api::call::{Intent, optional};
use hafleet_api::gate::Note;
use hafleet_api::{Failure, v1};
use hafleet_cluster::{Expect, Written as Stored};
use hafleet_model::overrides::Provenance;
use hafleet_model::rollout::{Plan, Rollout};
use hafleet_model::spec::{Discovery, Publication, Then};
use hafleet_model::{Digest, Document, Overrides, Spec};
use hafleet_rollout::{Next, next};
use hafleet_state::{Author, OverridesUpdate, Written, now_ms};

use super::Rollouts;
use super::start::NewRollout;
use super::status::rollout_message;
use crate::commit::Cause;
use crate::rollout_store::{Ending, node_names};

/// The options of `ApplySpec` that concern rollouts. The request's fields of the same names document them.
#[derive(Default)]
pub(crate) struct ApplyOptions {
    pub(crate) can_follow: bool,
    pub(crate) now: bool,
    pub(crate) again: bool,
    pub(crate) replace: bool,
    pub(crate) require_pass: bool,
    pub(crate) accept: BTreeSet<String>,
}

/// How far a promotion goes.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Advance {
    NextWave,
    AllNodes,
}

/// How an applied spec reaches the load balancers.
pub(crate) enum Delivery {
    /// The caller commits the spec for all load balancers at once.
    Direct,
    /// The fleet has only one load balancer. The caller commits the spec, and the leader then analyses it under this plan.
    Guarded(Box<Plan>),
    /// The spec is already the fleet's, so the caller aborts this rollout, which would replace it.
    Aborts(Arc<Rollout>),
    /// The caller starts this rollout beside the current spec.
    Waves(Arc<Document>, Box<NewRollout>),
    /// This rollout of the same spec is already in progress beside the current spec.
    InProgress(Arc<Document>, Arc<Rollout>),
}

impl Rollouts {
    /// Decides how `spec` reaches the load balancers. Writes nothing.
    pub(crate) async fn delivery(
        &self,
        spec: &str,
        intent: &Intent,
        options: ApplyOptions,
    ) -> Result<Delivery, Failure> {
        self.fleet.expect_leader()?;
        let Some(current) = self.fleet.specs.document().filter(|_| !options.now) else {
            return Ok(Delivery::Direct);
        };
        let digest = Digest::of(spec.as_bytes());
        let under_way = self.in_waves(&current);
        if current.body() == spec {
            let canary = under_way.filter(|rollout| rollout.promoted().is_none());
            return Ok(canary.map_or(Delivery::Direct, Delivery::Aborts));
        }
        match under_way {
            Some(rollout) if rollout.given == digest && options.can_follow => {
                return Ok(Delivery::InProgress(current, rollout));
            }
            Some(rollout) if !options.replace => return Err(under_way_already(&rollout)),
            _ => {}
        }
        let Some(mut plan) = self.plan_of(&current, spec, options.accept) else {
            return Ok(Delivery::Direct);
        };
        if options.require_pass {
            plan.rules.then = Then::Pause;
        }
        let eligible = self.eligible(spec).await;
        if !options.replace {
            // Another rollout may have begun while the baselines were fetched.
            self.expect_no_waves()?;
        }
        let Next::Wave(wave, nodes) = next(&plan.rules.waves, 0, &BTreeSet::new(), &eligible)
        else {
            return Ok(Delivery::Guarded(plan.into()));
        };
        if !options.can_follow {
            return Err(Failure::CannotFollow);
        }
        let tried = self.fleet.overrides.newest().value.tried.clone();
        let unwanted = tried.filter(|tried| tried.does_harm || tried.is_aborted);
        if let Some(tried) = unwanted.filter(|tried| tried.spec == digest && !options.again) {
            return Err(Failure::TakenBack(tried.reason));
        }

        let trial = NewRollout {
            nodes,
            plan: Some(Plan { wave, ..plan }),
            provenance: Provenance {
                author: intent.author.clone(),
                comment: intent.comment.clone(),
                since_ms: now_ms(),
                until_ms: None,
            },
        };
        Ok(Delivery::Waves(current, trial.into()))
    }

    /// What goes out in waves beside `current`, or has become that and is watched.
    fn in_waves(&self, current: &Document) -> Option<Arc<Rollout>> {
        let stamp = current.stamp();
        let rollout = self.fleet.overrides.holding().rollout?;
        let is_beside = rollout.change_of(stamp.digest).is_some();
        let is_led = rollout.plan.is_some() && (is_beside || rollout.has_become(stamp));
        // A single load balancer accepts the next spec at once.
        (is_led && !rollout.skipped_canary()).then_some(rollout)
    }

    /// Refuses to begin anything else while a spec goes out in waves.
    pub(crate) fn expect_no_waves(&self) -> Result<(), Failure> {
        let current = self.fleet.specs.document();
        match current.and_then(|current| self.in_waves(&current)) {
            Some(rollout) => Err(under_way_already(&rollout)),
            None => Ok(()),
        }
    }

    /// Who would have `spec` after each wave, if it went out in waves.
    pub(crate) fn waves_of(&self, spec: &str) -> Vec<String> {
        let current = self.fleet.specs.document();
        let plan = current.and_then(|current| self.plan_of(&current, spec, BTreeSet::new()));
        let waves = plan.map(|plan| plan.rules.waves).unwrap_or_default();
        waves.iter().map(ToString::to_string).collect()
    }

    /// How `spec` goes out in place of `current`, if in waves: as that says, or else as it says itself. What changes nothing for clients
    /// needs none.
    fn plan_of(&self, current: &Document, spec: &str, accept: BTreeSet<String>) -> Option<Plan> {
        let specs = &self.fleet.specs;
        let (before, after) = (specs.read(current).ok()?, specs.read_text(spec).ok()?);
        let rules = (before.spec.rollout.as_ref()).or(after.spec.rollout.as_ref())?;
        let is_other = served(&before.spec) != served(&after.spec);
        is_other.then(|| Plan {
            accept,
            known: self.problems.critical(),
            ..Plan::new(rules.clone())
        })
    }

    /// Gives what `rollout` tries to its next wave, or to all. Returns the new spec if it has become that.
    pub(crate) async fn advance(
        &self,
        rollout: &Rollout,
        to: Advance,
        intent: Intent,
    ) -> Result<Option<Written>, Failure> {
        let plan = rollout.plan.as_ref().filter(|_| to == Advance::NextWave);
        let eligible = match plan.and(self.fleet.rollout()) {
            Some((_, spec)) => self.eligible(&spec).await,
            None => Vec::new(),
        };
        let following = plan.map(|plan| {
            // Without nodes the current wave has not begun, or is to begin anew.
            let from = plan.wave + usize::from(!rollout.nodes.is_empty());
            next(&plan.rules.waves, from, &rollout.nodes, &eligible)
        });
        if following == Some(Next::All) && rollout.nodes.is_empty() {
            // Nobody has tried it.
            return Err(Failure::NoRollout);
        }
        let Some(Next::Wave(wave, nodes)) = following else {
            return self.writer.promote(rollout, intent).await.map(Some);
        };
        let comment = format!("wave {} of a rollout", wave + 1);
        let change = |rollout: &mut Rollout| {
            rollout.nodes.clone_from(&nodes);
            if let Some(plan) = &mut rollout.plan {
                (plan.wave, plan.paused, plan.conclusion) = (wave, None, None);
            }
        };
        let is_meant = |stored: &Rollout| same_wave(stored, rollout);
        self.store
            .change_rollout(&intent.author, &comment, is_meant, change)
            .await?;
        Ok(None)
    }

    /// Restores the revision before the promoted `rollout`, unless a later one exists.
    pub(crate) async fn revert(
        &self,
        rollout: &Rollout,
        author: &str,
        reason: &str,
    ) -> Result<(), Failure> {
        let revision = rollout.promoted().ok_or(Failure::NoRollout)?;
        tracing::warn!(reason, %revision, "rolling back the last wave");
        let parent = self.fleet.revision(Some(revision))?.header().parent;
        let parent = parent.ok_or(Failure::UnknownRevision(revision))?;
        let earlier = self.fleet.revision(Some(parent.revision))?;
        self.fleet.specs.offer(earlier.texts());
        let comment = format!("roll back {revision}: {reason}");
        let intent = Intent::new(author.to_owned(), comment, false);
        let expect = Expect::Revision(revision);
        let written = self
            .writer
            .commit_stored(earlier.body(), Cause::Revert, expect, intent);
        written.await.map(drop)
    }

    /// Has the rollout stay where it is, as `paused` says why, or go on.
    pub(crate) async fn set_paused(
        &self,
        author: &str,
        comment: &str,
        expected_digest: &str,
        paused: Option<&str>,
        note: &Note,
    ) -> Result<Written, Failure> {
        self.fleet.expect_leader()?;
        let spec = self.fleet.specs.document().ok_or(Failure::NoSpec)?;
        let is_meant = |rollout: &Rollout| {
            let change = rollout.change_of(spec.stamp().digest);
            change.ok_or(Failure::NoRollout)?;
            expect_digest(rollout, expected_digest)?;
            note.about(node_names(&rollout.nodes));
            rollout.plan.as_ref().map(drop).ok_or(Failure::NoWaves)
        };
        let change = |rollout: &mut Rollout| {
            if let Some(plan) = &mut rollout.plan {
                plan.paused = paused.map(ToOwned::to_owned);
            }
        };
        let written = self.store.change_rollout(author, comment, is_meant, change);
        Ok(written.await?.into())
    }

    /// Rolls back the canary or the last wave, whichever is in progress.
    pub(crate) async fn abort(
        &self,
        author: Author<'_>,
        reason: String,
        expected_digest: &str,
        note: &Note,
    ) -> Result<Written, Failure> {
        if let Some(rollout) = self.fleet.promoted() {
            expect_digest(&rollout, expected_digest)?;
            note.about("the last wave");
            self.revert(&rollout, author.name, &reason).await?;
            let ending = Ending::Aborted(reason);
            let written = self
                .store
                .record_ending(&rollout, author.name, &ending)
                .await?;
            return Ok(written.ok_or(Failure::NoRollout)?.into());
        }
        let rewrite = |stored: &Overrides| -> Result<Option<OverridesUpdate>, Failure> {
            let mut overrides = stored.clone();
            let newest = self.fleet.specs.document().ok_or(Failure::NoSpec)?;
            let rollout = stored.rollout_beside(newest.stamp().digest);
            let rollout = rollout.ok_or(Failure::NoRollout)?;
            expect_digest(rollout, expected_digest)?;
            note.about(node_names(&rollout.nodes));
            overrides.take_back(reason.clone(), now_ms());
            if let Some(tried) = &mut overrides.tried {
                tried.is_aborted = true;
            }
            Ok(Some(OverridesUpdate::new(overrides, reason.clone())))
        };
        let overrides = &self.fleet.overrides;
        let written = overrides.rewrite(author, rewrite);
        let written = written.await?.ok_or(Failure::NoRollout)?;
        Ok(written.into())
    }

    /// The answer to who applies what `rollout` tries beside `current`.
    pub(crate) fn apply_response(
        &self,
        current: &Document,
        rollout: &Rollout,
        written: Option<Stored>,
    ) -> v1::WriteSpecResponse {
        let written = written.map(|written| v1::WriteSpecResponse::from(Written::from(written)));
        let view = self.fleet.view();
        v1::WriteSpecResponse {
            revision: Some(current.header().clone().into()),
            committed: true,
            rollout: Some(rollout_message(&view, rollout)),
            ..written.unwrap_or_default()
        }
    }
}

/// Refuses another spec while `rollout` goes on.
fn under_way_already(rollout: &Rollout) -> Failure {
    let plan = rollout.plan.as_ref();
    let waves = plan.map_or(0, |plan| plan.rules.waves.len());
    let wave = plan.filter(|plan| plan.promoted.is_none());
    Failure::RolloutUnderWay {
        author: rollout.provenance.author.clone(),
        wave: wave.map_or(waves, |plan| plan.wave + 1),
        waves,
    }
}

/// What of a spec reaches clients through HAProxy. Its other parts concern the whole fleet.
fn served(spec: &Spec) -> Spec {
    Spec {
        rollout: None,
        dns: Publication::default(),
        discovery: Discovery::default(),
        ..spec.clone()
    }
}

/// Refuses to lead on a rollout that another call has led on meanwhile.
fn same_wave(stored: &Rollout, seen: &Rollout) -> Result<(), Failure> {
    let wave = |rollout: &Rollout| rollout.plan.as_ref().map(|plan| plan.wave);
    match stored.is_of(seen) && wave(stored) == wave(seen) {
        true => Ok(()),
        false => Err(Failure::NoRollout),
    }
}

pub(crate) fn expect_digest(rollout: &Rollout, expected: &str) -> Result<(), Failure> {
    let expected: Option<Digest> = optional("expected_digest", expected)?;
    match expected.is_none_or(|expected| rollout.given == expected) {
        true => Ok(()),
        false => Err(Failure::invalid(
            "expected_digest",
            "the rollout in progress is for a different spec; see `hafleet rollout`",
        )),
    }
}
