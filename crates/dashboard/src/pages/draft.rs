//! Validates and applies the text in the spec editor.

use hafleet_api::v1;
use hafleet_model::spec::Finding;

use crate::Session;
use crate::change::{of_spec, running, told};
use crate::fields::Fields;
use crate::fleet::Refused;
use crate::notice::Notice;

/// The text in the spec editor, with its plan or its errors.
#[derive(Debug, Default)]
pub(super) struct Draft {
    pub(super) text: String,
    /// The revision on which the text is based. Applying fails if the spec has changed since.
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
            Err(error) => draft.refused(error),
        }
    }

    pub(super) fn refused(self, error: Refused) -> Self {
        Self {
            refusal: match error.findings.is_empty() {
                true => error.words,
                false => String::new(),
            },
            findings: error.findings,
            ..self
        }
    }

    pub(super) fn is_wrong(&self) -> bool {
        !self.findings.is_empty() || !self.refusal.is_empty()
    }

    /// Applies the draft to all nodes, in waves if the spec configures a rollout.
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

    /// Starts a canary on one node, which the leader selects.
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
        let canaries = running(&started.rollout.unwrap_or_default());
        let warnings = told(&started.warnings);
        let message = format!("{canaries} the canary spec; the other nodes keep the current spec.{warnings}");
        Ok(Notice::done(message))
    }
}
