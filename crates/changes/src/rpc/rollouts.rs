//! The RPC handlers that start, show, promote, pause and abort rollouts.
//!
//! Some protobuf fields use older terms:
//!
//! | Field | Meaning |
//! |---|---|
//! | `accept` | The frontends and backends that the traffic analysis ignores |
//! | `lasting` | The duration of a manual canary (see [`start`]) |
//! | `next` | The earliest start of the next wave |
//! | `taken_back` | The last rollback |
//! | `waits` | The reason why the next wave is delayed |

use std::time::Duration;

use hafleet_api::call::{RpcResult, WriteIntent, optional, required, split_write_request};
use hafleet_api::convert::timestamp;
use hafleet_api::overrides::parse_duration;
use hafleet_api::v1::get_change_outcome_request::Checks;
use hafleet_api::{Failure, WriteResponse as _, v1};
use hafleet_dataplane::SpecOrigin;
use hafleet_kit::block_in_place;
use hafleet_model::DocumentKind;
use hafleet_model::overrides::Provenance;
use hafleet_model::rollout::Rollout;
use hafleet_model::spec::PartSelection;
use hafleet_model::watch::{ChangeOutcome, OutcomeKind};
use hafleet_state::{Author, now_ms};
use tonic::{Request, Response};

use crate::commit::revert::{Change, overwritten_outcome};
use crate::parts;
use crate::rollout::Rollouts;
use crate::rollout::assessment::{Depth, combine_analyses};
use crate::rollout::excuses::Expected;
use crate::rollout::start::NewRollout;
use crate::rollout::status::{
    analysis_message, comparison_message, rollback_message, rollout_message,
};
use crate::rollout::waves::{Advance, expect_digest};
use crate::rollout_store::node_names;

const DEFAULT_CANARY_DURATION: Duration = Duration::from_secs(3_600);

/// Starts a *manual canary*: a rollout without waves, which runs the candidate on some nodes for a limited time.
pub async fn start(
    rollouts: &Rollouts,
    request: Request<v1::StartRolloutRequest>,
) -> RpcResult<v1::StartRolloutResponse> {
    let (audit, author, request) = split_write_request(request)?;
    rollouts.fleet.require_leader()?;
    rollouts.ensure_no_automatic_rollout()?;
    let duration = parse_duration(request.lasting)?.unwrap_or(DEFAULT_CANARY_DURATION);

    let replacement = parts::replacement(request.parts, request.with_parts)?;
    // The candidate includes the teams' parts, so the parts must not change until the candidate is stored.
    let _parts_guard = rollouts.writer.lock_parts().await;
    let expected = optional("expected_revision", &request.expected_revision)?;
    let expected = parts::precondition(&rollouts.fleet, expected, &replacement)?;
    let files = parts::add_to_files(&rollouts.fleet.specs, request.files, replacement, &author)?;
    let resolved = rollouts
        .validator
        .files
        .resolve_proposal(&request.spec, files, None)
        .await?;
    let nodes = rollouts
        .select_canaries(&request.node_ids, &resolved.text)
        .await?;
    audit.set_subject(node_names(&nodes));

    let since_ms = now_ms();
    let duration_ms = i64::try_from(duration.as_millis()).unwrap_or(i64::MAX);
    let new_rollout = NewRollout {
        nodes,
        plan: None,
        provenance: Provenance {
            author,
            comment: request.comment,
            since_ms,
            until_ms: Some(since_ms.saturating_add(duration_ms)),
        },
    };
    let origin = SpecOrigin::to_apply(request.without_tests);
    let (rollout, written, warnings) = rollouts
        .start(&resolved.text, origin, expected, new_rollout)
        .await
        .map_err(|failure| resolved.line_shift.remap_failure(failure))?;
    let warnings = resolved.line_shift.remap_diagnostics(warnings);
    audit.set_revision(DocumentKind::Overrides, Some(written.header.id.revision));
    v1::WriteOverrideResponse::from(written).require_commit()?;
    Ok(Response::new(v1::StartRolloutResponse {
        rollout: Some(rollout_message(&rollouts.fleet.view(), &rollout)),
        warnings: warnings.into_iter().map(Into::into).collect(),
    }))
}

/// Returns the rollout in progress, if any, and the last promotion and rollback. The response also has a traffic
/// `analysis` of the requested `revision`, or of the current wave if no revision is requested.
pub async fn get(
    rollouts: &Rollouts,
    request: Request<v1::GetRolloutRequest>,
) -> RpcResult<v1::GetRolloutResponse> {
    let request = request.into_inner();
    // The overrides record the outcome of a rollout, so read them last. In the opposite order, a rollout could end
    // between the two reads, and the response would show neither the rollout nor its outcome.
    let canary_rollout = rollouts.fleet.rollout();
    let promoted_rollout = rollouts.fleet.promoted_rollout();
    let overrides = rollouts.fleet.overrides.newest();

    let part: Option<PartSelection> = optional("part", &request.part)?;
    let newest = part.as_ref().and_then(|_| rollouts.fleet.specs.newest());
    // An alarm's first name is that of the affected proxy.
    let is_exempt = |names: &[String]| {
        let owner = names.first().zip(newest.as_ref());
        let owner = owner.and_then(|(proxy, newest)| newest.spec.backend_owner(proxy));
        (part.as_ref()).is_some_and(|parts| !owner.is_some_and(|id| parts.contains(id)))
            || names.iter().any(|name| request.accept.contains(name))
    };
    let assess = |revision| combine_analyses(&rollouts.fleet.view(), revision, is_exempt);
    let rollback = overrides.value.rollback.as_ref();
    // The end of a last wave writes both records with the same time.
    let mut records = overrides.value.watches.records.iter();
    let last_wave =
        records.rfind(|record| rollback.is_some_and(|rollback| rollback.at_ms == record.at_ms));
    let promotion = overrides.value.promotion.as_ref();
    let promoted =
        promotion.and_then(|promotion| overrides.value.watches.outcome_of(promotion.revision));
    let stalled_nodes = promoted
        .into_iter()
        .flat_map(|outcome| &outcome.stalled_nodes);
    let mut response = v1::GetRolloutResponse {
        stalled_nodes: stalled_nodes.map(ToString::to_string).collect(),
        taken_back: rollback.cloned().map(rollback_message),
        last_wave_outcome: last_wave.map(|record| record.outcome.clone().into()),
        promotion: overrides.value.promotion.clone().map(Into::into),
        analysis: optional("revision", &request.revision)?
            .map(assess)
            .map(analysis_message),
        ..v1::GetRolloutResponse::default()
    };

    // If no canary is running, a rollout may still be in its last wave. In that wave, the candidate has already been
    // promoted, and the nodes monitor it for a limited time.
    let Some((rollout, candidate_text)) = canary_rollout else {
        let view = rollouts.fleet.view();
        response.rollout = promoted_rollout.map(|rollout| rollout_message(&view, &rollout));
        return Ok(Response::new(response));
    };

    // The rollout controller's status has the progress of the current wave. Ignore a status about an earlier rollout.
    let status = rollouts.status.borrow().clone();
    let status = status.filter(|status| status.candidate_digest == rollout.submitted_digest);
    let mut rollout = Rollout::clone(&rollout);
    if let Some(status) = &status {
        // Report the controller's list of canaries, because the list in the overrides may be empty. The controller
        // empties that list before it retries a suspect candidate, so that the canaries briefly run the current spec.
        rollout.nodes.clone_from(&status.nodes);
    }

    let diff = match request.brief {
        true => String::new(),
        false => {
            let base = rollouts.fleet.revision(None)?;
            let base_label = base.revision().to_string();
            block_in_place(|| {
                rollouts
                    .validator
                    .files
                    .diff((&base_label, base.body()), ("this spec", &candidate_text))
            })
        }
    };
    let mut message = rollout_message(&rollouts.fleet.view(), &rollout);
    if let Some(status) = &status {
        message.next = status.next_wave_at_ms.map(timestamp);
        if !message.paused {
            message.waits.clone_from(&status.wait_reason);
        }
        let wave_analysis = || analysis_message(status.progress.assessment.clone());
        response.analysis.get_or_insert_with(wave_analysis);
    }
    Ok(Response::new(v1::GetRolloutResponse {
        rollout: Some(message),
        diff,
        comparison: status.map(comparison_message),
        ..response
    }))
}

/// Returns the recorded outcome of a watched revision or a last wave. Assesses any other revision on demand.
pub async fn change_outcome(
    rollouts: &Rollouts,
    request: Request<v1::GetChangeOutcomeRequest>,
) -> RpcResult<v1::ChangeOutcome> {
    let (fleet, request) = (&rollouts.fleet, request.into_inner());
    let revision = required("revision", &request.revision)?;
    let document = fleet.revision(Some(revision))?;
    // As in `get`, read the overrides last.
    let last_wave = fleet
        .promoted_rollout()
        .and_then(|rollout| rollout.promoted());
    let overrides = fleet.overrides.newest().value;
    let watches = &overrides.watches;
    let is_watched = watches
        .active
        .iter()
        .any(|watch| watch.is_for(document.header()));
    let depth = match request.checks() {
        Checks::Unspecified => None,
        Checks::Health => Some(Depth::Health),
        Checks::Traffic => Some(Depth::Traffic),
    };
    let outcome = if let Some(outcome) = watches.outcome_of(revision) {
        outcome.clone()
    } else if is_watched || last_wave == Some(revision) || fleet.is_behind(DocumentKind::Overrides)
    {
        ChangeOutcome::new(OutcomeKind::Pending, "the leader is watching the change")
    } else if let Some(depth) = depth {
        let expected = Expected {
            accepted: request.accept.into_iter().collect(),
            down_before: request.down_before.into_iter().collect(),
            repeated_rejections: false,
        };
        rollouts.assess_change(revision, depth, expected)?
    } else {
        ChangeOutcome::new(OutcomeKind::Applied, "")
    };
    // A node that runs a later revision counts as having applied this one, although it may have skipped it.
    let newest = fleet.revision(None)?;
    if outcome.kind == OutcomeKind::Applied
        && newest.revision() > revision
        && Change::load(fleet, revision)
            .is_ok_and(|change| change.was_undone_by(&fleet.specs, &newest))
    {
        return Ok(Response::new(overwritten_outcome(fleet, revision)?.into()));
    }
    Ok(Response::new(outcome.into()))
}

/// Starts the next wave. If no canary wave is left, or if the request sets `all`, promotes the candidate instead.
pub async fn promote(
    rollouts: &Rollouts,
    request: Request<v1::PromoteRolloutRequest>,
) -> RpcResult<v1::WriteSpecResponse> {
    let (audit, author, request) = split_write_request(request)?;
    rollouts.fleet.require_leader()?;
    let base = rollouts.fleet.specs.document().ok_or(Failure::NoSpec)?;
    let (rollout, _) = rollouts.fleet.rollout().ok_or(Failure::NoRollout)?;
    expect_digest(&rollout, &request.expected_digest)?;
    let canary_names = node_names(&rollout.nodes);
    audit.set_subject(canary_names.as_str());
    let comments = [request.comment, rollout.provenance.comment.clone()];
    let first_comment = comments.into_iter().find(|text| !text.is_empty());
    let comment = first_comment.unwrap_or_else(|| format!("promote the canary on {canary_names}"));
    let force = false;
    let intent = WriteIntent::new(author, comment, force);
    let target = match request.all {
        true => Advance::AllNodes,
        false => Advance::NextWave,
    };

    let written = rollouts.advance(&rollout, target, intent).await?;
    // A promotion writes the spec, whereas a new wave writes only the overrides.
    if written.header.kind == DocumentKind::Spec {
        return Ok(written.into_response(&audit));
    }
    audit.set_revision(written.header.kind, Some(written.header.id.revision));
    // Read the rollout again, so that the response shows the new wave.
    let (rollout, _) = rollouts.fleet.rollout().ok_or(Failure::NoRollout)?;
    Ok(Response::new(
        rollouts.apply_response(&base, &rollout, written),
    ))
}

pub async fn pause(
    rollouts: &Rollouts,
    request: Request<v1::PauseRolloutRequest>,
) -> RpcResult<v1::WriteOverrideResponse> {
    let (audit, author, request) = split_write_request(request)?;
    let reason = match request.comment.as_str() {
        "" => format!("{author} paused it"),
        comment => format!("{author} paused it: {comment}"),
    };
    let expected = &request.expected_digest;
    // The reason is also the comment of the revision.
    let write_future = rollouts.set_paused(&author, &reason, expected, Some(&reason), &audit);
    Ok(write_future.await?.into_response(&audit))
}

pub async fn resume(
    rollouts: &Rollouts,
    request: Request<v1::ResumeRolloutRequest>,
) -> RpcResult<v1::WriteOverrideResponse> {
    let (audit, author, request) = split_write_request(request)?;
    let comment = match request.comment.as_str() {
        "" => "resume the rollout",
        text => text,
    };
    let expected = &request.expected_digest;
    let pause_reason = None;
    let write_future = rollouts.set_paused(&author, comment, expected, pause_reason, &audit);
    Ok(write_future.await?.into_response(&audit))
}

pub async fn abort(
    rollouts: &Rollouts,
    request: Request<v1::AbortRolloutRequest>,
) -> RpcResult<v1::WriteOverrideResponse> {
    let (audit, author, request) = split_write_request(request)?;
    rollouts.fleet.require_leader()?;
    let reason = match request.comment.as_str() {
        "" => format!("{author} aborted it"),
        comment => format!("{author} aborted it: {comment}"),
    };
    let force = request.force_without_majority;
    let author = Author {
        name: &author,
        force,
    };
    let write_future = rollouts.abort(author, reason, &request.expected_digest, &audit);
    Ok(write_future.await?.into_response(&audit))
}
