//! Reverts a failed change that the leader does not watch, because it was written without a quorum.

use hafleet_api::v1::change_outcome::Kind;
use hafleet_api::{WriteResponse as _, v1};

use super::WriteScope;
use crate::client::{Client, into_message};

/// Rolls back the failed write in `response`, and records the result in `outcome`. The rollback fails if a later write
/// has changed the spec.
pub(super) async fn revert(
    client: &mut Client,
    response: &v1::WriteSpecResponse,
    scope: &WriteScope,
    outcome: &mut v1::ChangeOutcome,
) {
    let failed = response.revision.clone().unwrap_or_default();
    if response.unchanged || failed.parent.is_empty() {
        outcome.reason += "\nthere is no earlier revision to roll back to";
        return;
    }
    // A part cannot be forced. Never roll back the whole spec in its place.
    if let WriteScope::Parts(_) = scope {
        "the leader has not watched the change".clone_into(&mut outcome.revert_error);
        return;
    }
    let request = client.request(v1::RollbackSpecRequest {
        comment: format!("roll back failed revision {}", failed.revision),
        revision: failed.parent,
        expected_revision: failed.revision,
        include_feeds: !failed.feed_file.is_empty(),
        with_parts: *scope == WriteScope::SpecWithParts,
        ..v1::RollbackSpecRequest::default()
    });
    let result = into_message(client.admin.rollback_spec(request).await);
    let result = result.and_then(|restored| {
        restored.require_commit()?;
        Ok(restored)
    });
    match result {
        Ok(restored) if restored.unchanged => {
            outcome.revert_error = "the rollback would change nothing".to_owned();
        }
        Ok(restored) => {
            outcome.set_kind(Kind::Reverted);
            outcome.reverted_by = restored.revision.unwrap_or_default().revision;
        }
        Err(error) => outcome.revert_error = error.to_string(),
    }
}
