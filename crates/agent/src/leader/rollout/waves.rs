//! From one wave to the next.

use std::sync::Arc;
use std::time::Duration;

use hafleet_api::Failure;
use hafleet_api::call::Intent;
use hafleet_model::rollout::Rollout;
use hafleet_model::spec::Then;
use hafleet_rollout::{Rules, Shown};
use tokio::time::Instant;

use super::everywhere::Everywhere;
use super::{Trial, TrialLoop, is_same};
use crate::node::overrides::now_ms;

/// By what `rollout` is judged.
pub(super) fn rules(rollout: &Rollout) -> Rules {
    let Some(plan) = &rollout.plan else {
        return Rules::default();
    };
    let (settle, patience) = (plan.rules.settle, plan.rules.patience);
    // Where something is critically wrong already, this may be the cure.
    let patience = match plan.known.is_empty() {
        true => patience.max(settle),
        false => settle,
    };
    Rules {
        settle: settle.duration(),
        patience: patience.duration(),
        errors: f64::from(plan.rules.stop_at.errors.0),
        refused: f64::from(plan.rules.stop_at.refused.0),
        accepted: plan.accept.clone(),
    }
}

impl TrialLoop {
    /// Before `rollout` is watched from its beginning: has its nodes try it for long enough, though another leader has used up a part of
    /// that time.
    pub(super) async fn give_time(&self, rollout: &Arc<Rollout>) -> Result<(), Failure> {
        if rollout.paused().is_some() || !rollout.is_short(now_ms()) {
            return Ok(());
        }
        let authored = (self.author(), "another leader watches the rollout");
        self.change(rollout, authored, |_| ()).await
    }

    /// Gives what is tried to more nodes, if those that have it have shown enough.
    pub(super) async fn lead_on(&mut self, rollout: &Arc<Rollout>) -> Result<(), Failure> {
        let (Some(plan), Some(trial)) = (&rollout.plan, &mut self.trial) else {
            return Ok(());
        };
        let compared = trial.judge.compared();
        trial.waits.clear();
        if plan.paused.is_some() || trial.judge.suspicion().is_some() {
            return Ok(());
        }
        let rules = rules(rollout);
        if compared.shown == Shown::Nothing {
            if compared.lasted >= rules.settle {
                trial.waits = "it has had fewer than 1,000 requests".to_owned();
            }
            return Ok(());
        }
        let critical = self.questions.api.critical();
        let critical: Vec<_> = critical.difference(&plan.known).cloned().collect();
        let reason = match () {
            () if !critical.is_empty() => {
                let words = format!("since it began, this is wrong: {}", critical.join(", "));
                if compared.lasted < rules.patience {
                    trial.waits = words;
                    return Ok(());
                }
                words
            }
            () if compared.shown == Shown::Little && plan.rules.then == Then::Pause => {
                "it has had fewer than 1,000 requests".to_owned()
            }
            () => return self.go_on(rollout).await,
        };
        let authored = (self.author(), reason.as_str());
        self.change(rollout, authored, |rollout| {
            if let Some(plan) = &mut rollout.plan {
                plan.paused = Some(reason.clone());
            }
        })
        .await
    }

    /// Gives what is tried to the next wave, or to all.
    pub(super) async fn go_on(&mut self, rollout: &Arc<Rollout>) -> Result<(), Failure> {
        self.everywhere = Some(Everywhere::new(&self.view.borrow()));
        let provenance = &rollout.provenance;
        let intent = Intent::new(provenance.author.clone(), provenance.comment.clone(), false);
        let gone_on = self.questions.api.go_on(rollout, false, intent).await;
        if let Err(Failure::InvalidSpec(findings)) = &gone_on {
            let reason = format!("it is no longer valid: {findings}");
            return self.take_back(rollout, &reason, true).await;
        }
        gone_on?;
        self.due = Some(Instant::now());
        Ok(())
    }

    pub(super) fn author(&self) -> String {
        format!("{} (trial)", self.questions.api.node)
    }

    async fn change(
        &self,
        rollout: &Arc<Rollout>,
        (author, comment): (String, &str),
        change: impl Fn(&mut Rollout),
    ) -> Result<(), Failure> {
        let is_meant = |stored: &Rollout| match is_same(stored, rollout) {
            true => Ok(()),
            false => Err(Failure::NoRollout),
        };
        let api = &self.questions.api;
        let written = api.change_rollout((&author, comment), is_meant, change);
        written.await.map(drop)
    }
}

impl Trial {
    /// In how much time the next wave follows at the earliest, where that is known.
    fn left(&self) -> Option<Duration> {
        let plan = self.rollout.plan.as_ref();
        let plan = plan.filter(|_| self.judge.suspicion().is_none());
        let settle = plan.filter(|plan| plan.paused.is_none())?.rules.settle;
        let lasted = self.judge.compared().lasted_on_all;
        (!lasted.is_zero()).then(|| settle.duration().saturating_sub(lasted))
    }

    /// When that is, in milliseconds since 1970.
    pub(super) fn next_ms(&self) -> Option<i64> {
        let left = i64::try_from(self.left()?.as_millis()).ok()?;
        Some(now_ms().saturating_add(left))
    }

    /// How long to wait for the next reading. One is taken when the wave has lasted for long enough.
    pub(super) fn pause(&self) -> Duration {
        let usual = self.groups.pause;
        let left = self.left().filter(|left| !left.is_zero());
        left.map_or(usual, |left| left.min(usual))
    }
}
