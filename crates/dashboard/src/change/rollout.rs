//! The form that promotes, pauses, resumes or aborts a rollout.

use hafleet_api::v1;

use super::spec_notice;
use crate::Session;
use crate::client::RequestError;
use crate::fields::Fields;
use crate::notice::Notice;

type Admin = v1::admin_client::AdminClient<crate::Connection>;

impl Session {
    /// Performs the action in the form field `do`. `next` starts the next wave, and `all` promotes the candidate to all
    /// nodes. The field `digest` identifies the rollout that the user saw, so the form cannot affect a newer rollout.
    pub(super) async fn control_rollout(&self, fields: &Fields) -> Result<Notice, RequestError> {
        let expected_digest = fields.text("digest").to_owned();
        let comment = fields.text("comment").to_owned();
        let action = fields.text("do");
        let message = match action {
            "next" | "all" => {
                let request = v1::PromoteRolloutRequest {
                    expected_digest,
                    comment,
                    all: action == "all",
                };
                let promote =
                    |mut admin: Admin| async move { admin.promote_rollout(request).await };
                return Ok(spec_notice(self.fleet.write(promote).await?, "Applied."));
            }
            "pause" => {
                let request = v1::PauseRolloutRequest {
                    expected_digest,
                    comment,
                };
                let pause = |mut admin: Admin| async move { admin.pause_rollout(request).await };
                self.fleet.write(pause).await?;
                "Rollout paused until it is resumed or aborted."
            }
            "resume" => {
                let request = v1::ResumeRolloutRequest {
                    expected_digest,
                    comment,
                };
                let resume = |mut admin: Admin| async move { admin.resume_rollout(request).await };
                self.fleet.write(resume).await?;
                "Rollout resumed."
            }
            "abort" => {
                let request = v1::AbortRolloutRequest {
                    expected_digest,
                    comment,
                    ..Default::default()
                };
                let abort = |mut admin: Admin| async move { admin.abort_rollout(request).await };
                self.fleet.write(abort).await?;
                "Rollout aborted: all load balancers run the fleet's spec."
            }
            _ => return Err(RequestError::from("select an action".to_owned())),
        };
        Ok(Notice::success(message))
    }
}
