//! Validates and applies the text in the spec editor.

use hafleet_api::v1;
use hafleet_model::spec::Diagnostic;

use crate::Session;
use crate::change::{canaries_run, format_warnings, spec_notice};
use crate::client::RequestError;
use crate::fields::Fields;
use crate::notice::Notice;

/// The text in the spec editor, with its plan or its errors.
#[derive(Debug, Default)]
pub(super) struct Draft {
    pub(super) text: String,
    /// The revision on which the text is based. Applying fails if the spec has changed since.
    pub(super) base_revision: String,
    pub(super) comment: String,
    pub(super) plan: Option<v1::PlanSpecResponse>,
    pub(super) diagnostics: Vec<Diagnostic>,
    pub(super) error: String,
}

impl Draft {
    pub(super) async fn plan_from_form(fields: &Fields, session: &Session) -> Self {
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
            base_revision: fields.text("expect").to_owned(),
            comment: fields.text("comment").to_owned(),
            ..Self::default()
        };
        match session.fleet.call(plan).await {
            Ok(plan) => Self {
                plan: Some(plan),
                ..draft
            },
            Err(error) => draft.with_error(error),
        }
    }

    pub(super) fn with_error(self, error: RequestError) -> Self {
        Self {
            error: match error.diagnostics.is_empty() {
                true => error.message,
                false => String::new(),
            },
            diagnostics: error.diagnostics,
            ..self
        }
    }

    pub(super) fn has_errors(&self) -> bool {
        !self.diagnostics.is_empty() || !self.error.is_empty()
    }

    /// Applies the draft to all nodes, in waves if the spec configures a rollout.
    pub(super) async fn apply(&self, session: &Session) -> Result<Notice, RequestError> {
        let request = v1::ApplySpecRequest {
            spec: self.text.clone(),
            expected_revision: self.base_revision.clone(),
            comment: self.comment.clone(),
            // Without this flag, the leader rejects a call that would start a rollout.
            can_follow: true,
            ..Default::default()
        };
        let apply = |mut admin: v1::admin_client::AdminClient<_>| async move {
            admin.apply_spec(request).await
        };
        Ok(spec_notice(session.fleet.write(apply).await?, "Applied."))
    }

    /// Starts a canary on one node, which the leader selects.
    pub(super) async fn start_canary(&self, session: &Session) -> Result<Notice, RequestError> {
        let request = v1::StartRolloutRequest {
            spec: self.text.clone(),
            expected_revision: self.base_revision.clone(),
            comment: self.comment.clone(),
            ..Default::default()
        };
        let start = |mut admin: v1::admin_client::AdminClient<_>| async move {
            admin.start_rollout(request).await
        };
        let started = session.fleet.call(start).await?;
        let canaries = canaries_run(&started.rollout.unwrap_or_default());
        let warnings = format_warnings(&started.warnings);
        let message =
            format!("{canaries} the canary spec; the other nodes keep the current spec.{warnings}");
        Ok(Notice::success(message))
    }
}
