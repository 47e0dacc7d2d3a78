//! A spec that a person writes, and what becomes of it.

use hafleet_api::v1;
use hafleet_model::spec::Finding;

use crate::Session;
use crate::change::{of_spec, running, told};
use crate::fields::Fields;
use crate::fleet::Refused;
use crate::notice::Notice;

/// A text that somebody writes, and what is known of it.
#[derive(Debug, Default)]
pub(super) struct Draft {
    pub(super) text: String,
    /// The revision that it was made from.
    pub(super) expect: String,
    pub(super) comment: String,
    pub(super) plan: Option<v1::PlanSpecResponse>,
    pub(super) findings: Vec<Finding>,
    pub(super) refusal: String,
}

impl Draft {
    pub(super) async fn of(fields: &Fields, session: &Session) -> Self {
        let text = fields.text("spec").replace("\r\n", "\n");
        let request = v1::PlanSpecRequest {
            spec: text.clone(),
            ..Default::default()
        };
        let plan = |mut admin: v1::admin_client::AdminClient<_>| async move {
            admin.plan_spec(request).await
        };
        let draft = Self {
            text,
            expect: fields.text("expect").to_owned(),
            comment: fields.text("comment").to_owned(),
            ..Self::default()
        };
        match session.fleet.ask(plan).await {
            Ok(plan) => Self {
                plan: Some(plan),
                ..draft
            },
            Err(refused) => draft.refused(refused),
        }
    }

    pub(super) fn refused(self, refused: Refused) -> Self {
        Self {
            refusal: match refused.findings.is_empty() {
                true => refused.words,
                false => String::new(),
            },
            findings: refused.findings,
            ..self
        }
    }

    pub(super) fn is_wrong(&self) -> bool {
        !self.findings.is_empty() || !self.refusal.is_empty()
    }

    /// Has all nodes run it; one after the other, where the fleet changes in waves.
    pub(super) async fn apply(&self, session: &Session) -> Result<Notice, Refused> {
        let request = v1::ApplySpecRequest {
            spec: self.text.clone(),
            expected_revision: self.expect.clone(),
            comment: self.comment.clone(),
            can_follow: true,
            ..Default::default()
        };
        let apply = |mut admin: v1::admin_client::AdminClient<_>| async move {
            admin.apply_spec(request).await
        };
        Ok(of_spec(session.fleet.ask(apply).await?, "Applied."))
    }

    /// Has one node run it, which the fleet chooses.
    pub(super) async fn try_out(&self, session: &Session) -> Result<Notice, Refused> {
        let request = v1::StartRolloutRequest {
            spec: self.text.clone(),
            expected_revision: self.expect.clone(),
            comment: self.comment.clone(),
            ..Default::default()
        };
        let start = |mut admin: v1::admin_client::AdminClient<_>| async move {
            admin.start_rollout(request).await
        };
        let started = session.fleet.ask(start).await?;
        let names = running(&started.rollout.unwrap_or_default());
        let warnings = told(&started.warnings);
        let words = format!("{names} the canary spec; the other nodes keep the current spec.{warnings}");
        Ok(Notice::done(words))
    }
}
