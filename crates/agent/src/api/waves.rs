//! Staged rollouts: `ApplySpec` begins them, and the leader's loop or an admin advances them.

use std::collections::BTreeSet;
use std::sync::Arc;

use hafleet_api::call::Intent;
use hafleet_api::{Failure, v1};
use hafleet_cluster::{Expect, Written as Stored};
use hafleet_model::overrides::Provenance;
use hafleet_model::rollout::{Plan, Rollout};
use hafleet_model::spec::{Discovery, Finding, Publication, Then};
use hafleet_model::{Digest, Document, Overrides, Spec, Texts};
use hafleet_query::Level;
use hafleet_rollout::{Next, next};

use super::AdminApi;
use super::rollouts::{Trial, ended, message};
use crate::leader::overrides::write::Rewrite;
use crate::leader::written::{Written, expect_leader};
use crate::node::candidate::Origin;
use crate::node::overrides::now_ms;

/// The options of `ApplySpec` that concern rollouts.
pub(super) struct ApplyOptions {
    can_follow: bool,
    now: bool,
    again: bool,
    replace: bool,
    require_pass: bool,
    accept: BTreeSet<String>,
}

impl ApplyOptions {
    pub(super) fn of(request: &mut v1::ApplySpecRequest) -> Self {
        Self {
            can_follow: request.can_follow,
            now: request.now || request.force_without_majority,
            again: request.again,
            replace: request.replace,
            require_pass: request.require_pass,
            accept: std::mem::take(&mut request.accept).into_iter().collect(),
        }
    }
}

/// How an applied spec reaches the load balancers.
pub(super) enum Delivery {
    /// The caller commits the spec for all load balancers at once.
    Direct,
    /// The fleet has only one load balancer. The caller commits the spec, and the leader then analyses it under this plan.
    Guarded(Box<Plan>),
    /// The spec is already the fleet's, so the caller aborts this rollout, which would replace it.
    Aborts(Arc<Rollout>),
    /// A rollout has started, or was already in progress for this spec.
    Staged(Box<v1::WriteSpecResponse>),
}

impl AdminApi {
    /// Begins a rollout of `spec` if the fleet's spec asks for one.
    pub(super) async fn stage(
        &self,
        (spec, origin): (&str, Origin),
        expect: Expect,
        intent: &Intent,
        options: ApplyOptions,
    ) -> Result<Delivery, Failure> {
        expect_leader(&self.cluster.view().borrow())?;
        let Some(current) = self.documents.specs.document().filter(|_| !options.now) else {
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
                return Ok(Delivery::Staged(
                    self.how_far(&current, &rollout, None).into(),
                ));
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
        let tried = self.documents.overrides.newest().overrides.tried.clone();
        let unwanted = tried.filter(|tried| tried.does_harm || tried.is_aborted);
        if let Some(tried) = unwanted.filter(|tried| tried.spec == digest && !options.again) {
            return Err(Failure::TakenBack(tried.reason));
        }
        let expected = match expect {
            Expect::Revision(expected) => Some(expected),
            Expect::Any | Expect::Absent => None,
        };
        let trial = Trial {
            nodes,
            plan: Some(Plan { wave, ..plan }),
            provenance: Provenance {
                author: intent.author.clone(),
                comment: intent.comment.clone(),
                since_ms: now_ms(),
                until_ms: None,
            },
        };
        let replaced = self.documents.promoted();
        let (rollout, written, warnings) = self.begin((spec, origin), expected, trial).await?;
        if let Some(replaced) = replaced {
            self.interrupt_last_wave(&replaced, &intent.author, false)
                .await;
        }
        let mut answer = self.how_far(&current, &rollout, written);
        answer.warnings = warnings.into_iter().map(Into::into).collect();
        Ok(Delivery::Staged(answer.into()))
    }

    /// What goes out in waves beside `current`, or has become that and is watched.
    fn in_waves(&self, current: &Document) -> Option<Arc<Rollout>> {
        let stamp = current.stamp();
        let rollout = self.documents.overrides.holding().rollout?;
        let is_beside = rollout.change_of(stamp.digest).is_some();
        let is_led = rollout.plan.is_some() && (is_beside || rollout.has_become(stamp));
        // A single load balancer accepts the next spec at once.
        (is_led && !rollout.skipped_canary()).then_some(rollout)
    }

    /// Refuses to begin anything else while a spec goes out in waves.
    pub(super) fn expect_no_waves(&self) -> Result<(), Failure> {
        let current = self.documents.specs.document();
        match current.and_then(|current| self.in_waves(&current)) {
            Some(rollout) => Err(under_way_already(&rollout)),
            None => Ok(()),
        }
    }

    /// Who would have `spec` after each wave, if it went out in waves.
    pub(super) fn waves_of(&self, spec: &str) -> Vec<String> {
        let current = self.documents.specs.document();
        let plan = current.and_then(|current| self.plan_of(&current, spec, BTreeSet::new()));
        let waves = plan.map(|plan| plan.rules.waves).unwrap_or_default();
        waves.iter().map(ToString::to_string).collect()
    }

    /// How `spec` goes out in place of `current`, if in waves: as that says, or else as it says itself. What changes nothing for clients
    /// needs none.
    fn plan_of(&self, current: &Document, spec: &str, accept: BTreeSet<String>) -> Option<Plan> {
        let specs = &self.documents.specs;
        let (before, after) = (specs.read(current).ok()?, specs.read_text(spec).ok()?);
        let rules = (before.spec.rollout.as_ref()).or(after.spec.rollout.as_ref())?;
        let is_other = served(&before.spec) != served(&after.spec);
        is_other.then(|| Plan {
            accept,
            known: self.critical(),
            ..Plan::new(rules.clone())
        })
    }

    /// What is critically wrong with the fleet, by id and subject.
    pub(crate) fn critical(&self) -> BTreeSet<String> {
        let view = Arc::clone(&self.cluster.view().borrow());
        let problems = self.problems(&view, None).into_iter();
        let critical = problems.filter(|problem| problem.level == Level::Critical);
        let named = critical.map(|problem| format!("{} {}", problem.id, problem.subject));
        named.map(|name| name.trim_end().to_owned()).collect()
    }

    /// Gives what `rollout` tries to its next wave, or to all. Returns the new spec if it has become that.
    pub(crate) async fn go_on(
        &self,
        rollout: &Rollout,
        to_all: bool,
        intent: Intent,
    ) -> Result<Option<Written>, Failure> {
        let plan = rollout.plan.as_ref().filter(|_| !to_all);
        let eligible = match plan.and(self.documents.rollout()) {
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
            // What edits have made of it counts, and none is being made.
            let _turn = self.edits.turn().await;
            let base = self.documents.specs.document().ok_or(Failure::NoSpec)?;
            let stored = self.documents.rollout();
            let stored = stored.filter(|(stored, _)| stored.is_of(rollout));
            let (_, text) = stored.ok_or(Failure::NoRollout)?;
            // Nodes run it already, whoever has taken its ports since.
            let spec = (text.as_str(), Origin::Stored);
            let expect = Expect::Revision(base.revision());
            return self.write(spec, expect, intent).await.map(Some);
        };
        let comment = format!("wave {} of a rollout", wave + 1);
        let change = |rollout: &mut Rollout| {
            rollout.nodes.clone_from(&nodes);
            if let Some(plan) = &mut rollout.plan {
                (plan.wave, plan.paused, plan.conclusion) = (wave, None, None);
            }
        };
        let authored = (intent.author.as_str(), comment.as_str());
        self.change_rollout(authored, |stored| same_wave(stored, rollout), change)
            .await?;
        Ok(None)
    }

    /// Does `change` to the rollout that is stored, if `is_meant` takes it for the right one, and has it hold for as long as its plan says.
    pub(crate) async fn change_rollout(
        &self,
        (author, comment): (&str, &str),
        is_meant: impl Fn(&Rollout) -> Result<(), Failure>,
        change: impl Fn(&mut Rollout),
    ) -> Result<Stored, Failure> {
        let rewrite = |stored: &Overrides| -> Result<Option<Rewrite>, Failure> {
            let rollout = stored.rollout.as_deref().ok_or(Failure::NoRollout)?;
            is_meant(rollout)?;
            let mut rollout = rollout.clone();
            change(&mut rollout);
            rollout.renew(now_ms());
            let files = self.documents.overrides.document();
            Ok(Some(Rewrite {
                overrides: Overrides {
                    rollout: Some(Arc::new(rollout)),
                    ..stored.clone()
                },
                comment: comment.to_owned(),
                files: files
                    .map(|stored| stored.texts().clone())
                    .unwrap_or_default(),
            }))
        };
        let written = self.documents.overrides.rewrite(author, false, rewrite);
        written.await?.ok_or(Failure::NoRollout)
    }

    /// Aborts `rollout` because `author` has asked for the fleet's current spec. Returns a warning for the author.
    pub(super) async fn abort_for_current_spec(
        &self,
        rollout: &Rollout,
        author: &str,
    ) -> Result<Finding, Failure> {
        let reason = format!("{author} applied the fleet's spec again");
        let is_it = |stored: &Rollout| stored.is_of(rollout);
        let take_back = |overrides: &mut Overrides| overrides.take_back(reason.clone(), now_ms());
        self.rewrite_tried(is_it, (author, &reason), &Texts::default(), take_back)
            .await?;
        Ok(Finding::new("", ended(rollout)))
    }

    /// The answer to who applies what `rollout` tries beside `current`.
    pub(super) fn how_far(
        &self,
        current: &Document,
        rollout: &Rollout,
        written: Option<Stored>,
    ) -> v1::WriteSpecResponse {
        let written = written.map(|written| v1::WriteSpecResponse::from(Written::from(written)));
        let view = Arc::clone(&self.cluster.view().borrow());
        v1::WriteSpecResponse {
            revision: Some(current.header().clone().into()),
            committed: true,
            rollout: Some(message(&view, rollout)),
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
