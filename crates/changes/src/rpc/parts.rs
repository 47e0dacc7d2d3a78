//! The RPC handlers that plan, change and list the teams' parts.

use std::collections::HashMap;
use std::sync::Arc;

use hafleet_api::call::{RpcResult, WriteIntent, audit_context, caller, optional, required};
use hafleet_api::convert::timestamp;
use hafleet_api::gate::AuditContext;
use hafleet_api::{Failure, access, v1};
use hafleet_identity::Caller;
use hafleet_kit::block_in_place;
use hafleet_model::feed::rollback_comment;
use hafleet_model::spec::{self, Diagnostic, Diagnostics, LoadedPart, PartId, PartSelection};
use hafleet_model::{DocumentKind, Header};
use hafleet_state::{Fleet, Permit, StoredPart, parse_with_timeout, split_parts, store_failure};
use tonic::{Request, Response, Status};

use crate::apply::Changes;
use crate::commit::parts::{ExpectPart, PartAction, PartChange};
use crate::parts::{self, PARTS_KEY, PartEdits};

pub async fn plan(
    changes: &Changes,
    mut request: Request<v1::PlanPartRequest>,
) -> RpcResult<v1::PlanSpecResponse> {
    let permit = changes
        .permits
        .acquire_for_validation(caller(&request)?)
        .await?;
    let part = parse(std::mem::take(&mut request.get_mut().text), permit).await?;
    let edits = PartEdits::from([(part.id().clone(), Some(Arc::clone(part.text())))]);
    let selection = PartSelection::Part(part.id().clone());
    plan_edits(changes, request.map(|_| edits), &selection).await
}

pub async fn plan_several(
    changes: &Changes,
    mut request: Request<v1::PlanPartsRequest>,
) -> RpcResult<v1::PlanSpecResponse> {
    let v1::PlanPartsRequest { parts, remove } = std::mem::take(request.get_mut());
    let (edits, selection) = parse_edits(parts, &remove)?;
    plan_edits(changes, request.map(|_| edits), &selection).await
}

/// Runs `PlanSpec` on the newest spec with the edits in `request`, and narrows the response to the `selected` parts.
async fn plan_edits(
    changes: &Changes,
    request: Request<PartEdits>,
    selected: &PartSelection,
) -> RpcResult<v1::PlanSpecResponse> {
    let author = caller(&request)?.identity.principal.to_string();
    audit_context(&request).set_subject(format!("part {selected}"));
    let (metadata, extensions, edits) = request.into_parts();
    let current = changes.fleet.revision(None)?;
    let stored = parts::read(&changes.fleet.specs, current.body())?;
    let proposed = parts::edited(&stored, &edits, &author, current.revision());

    let (text_without_parts, _) = split_parts(current.body());
    let spec_request = v1::PlanSpecRequest {
        spec: text_without_parts.to_owned(),
        files: HashMap::from([(PARTS_KEY.to_owned(), parts::encode(&proposed)?)]),
        ..v1::PlanSpecRequest::default()
    };
    let spec_request = Request::from_parts(metadata, extensions, spec_request);
    let mut plan = super::plan::plan(changes, spec_request)
        .await
        .map_err(|status| inline_spec_locations(Failure::Remote(status.into())))?
        .into_inner();

    // Recompute the diff against `current`, so that it shows only these parts. `PlanSpec` used the newest revision, in
    // which another team may have changed its part since `current` was read.
    plan.base_revision = current.revision().to_string();
    plan.diff =
        block_in_place(|| parts::diff((&plan.base_revision, &stored), ("this file", &proposed)));
    plan.removed_parts
        .retain(|name| edits.keys().any(|id| id.as_str() == name));
    // A part reaches all nodes at once, without a rollout.
    plan.waves.clear();
    plan.warnings
        .retain(|warning| concerns(&warning.clone().into(), selected));
    // `undoes` has a copy of each warning about undoing another user's change. Drop the copies of the removed warnings.
    let is_reported = |undo: &String| plan.warnings.iter().any(|warning| warning.message == *undo);
    plan.undoes.retain(is_reported);
    Ok(Response::new(plan))
}

pub async fn apply(
    changes: &Changes,
    request: Request<v1::ApplyPartRequest>,
) -> RpcResult<v1::WriteSpecResponse> {
    let (audit, caller, request) = split_team_request(&changes.fleet, "ApplyPart", request)?;
    let part = parse(request.text, None).await?;
    let intent = intent(&caller, request.comment, "apply")
        .with_preparation_time(request.spent)
        .with_watch(request.watch)?;
    let text = Some(Arc::clone(part.text()));
    let change = PartChange {
        caller,
        method: "ApplyPart",
        parts: PartSelection::Part(part.id().clone()),
        action: PartAction::Edit(PartEdits::from([(part.id().clone(), text)])),
        expect: parse_expected_digest(request.expected_digest.as_deref())?,
        skip_team_tests: request.without_tests,
    };
    commit(changes, &change, &intent, &audit).await
}

pub async fn apply_several(
    changes: &Changes,
    request: Request<v1::ApplyPartsRequest>,
) -> RpcResult<v1::WriteSpecResponse> {
    let (audit, caller, request) = split_team_request(&changes.fleet, "ApplyParts", request)?;
    let (edits, parts) = parse_edits(request.parts, &request.remove)?;
    let intent = intent(&caller, request.comment, "apply")
        .with_preparation_time(request.spent)
        .with_watch(request.watch)?;
    let expected_revision = optional("expected_revision", &request.expected_revision)?;
    let change = PartChange {
        caller,
        method: "ApplyParts",
        parts,
        action: PartAction::Edit(edits),
        expect: expected_revision.map_or(ExpectPart::Any, ExpectPart::AsIn),
        skip_team_tests: request.without_tests,
    };
    commit(changes, &change, &intent, &audit).await
}

pub async fn remove(
    changes: &Changes,
    request: Request<v1::RemovePartRequest>,
) -> RpcResult<v1::WriteSpecResponse> {
    let (audit, caller, request) = split_team_request(&changes.fleet, "RemovePart", request)?;
    let intent = intent(&caller, request.comment, "remove").with_watch(request.watch)?;
    let id: PartId = required("name", &request.name)?;
    let change = PartChange {
        caller,
        method: "RemovePart",
        parts: PartSelection::Part(id.clone()),
        action: PartAction::Edit(PartEdits::from([(id, None)])),
        expect: parse_expected_digest(request.expected_digest.as_deref())?,
        skip_team_tests: request.without_tests,
    };
    commit(changes, &change, &intent, &audit).await
}

pub async fn rollback(
    changes: &Changes,
    request: Request<v1::RollbackPartRequest>,
) -> RpcResult<v1::WriteSpecResponse> {
    let (audit, caller, request) = split_team_request(&changes.fleet, "RollbackPart", request)?;
    let comment = rollback_comment(None, &request.comment);
    let intent = intent(&caller, comment, "").with_watch(request.watch)?;
    let id: PartId = required("name", &request.name)?;
    let change = PartChange {
        caller,
        method: "RollbackPart",
        parts: PartSelection::Part(id.clone()),
        action: PartAction::Restore(id, optional("revision", &request.revision)?),
        expect: parse_expected_digest(request.expected_digest.as_deref())?,
        skip_team_tests: true,
    };
    commit(changes, &change, &intent, &audit).await
}

pub async fn list(
    changes: &Changes,
    request: Request<v1::ListPartsRequest>,
) -> RpcResult<v1::ListPartsResponse> {
    let fleet = &changes.fleet;
    let request = request.into_inner();
    let name: Option<PartId> = optional("name", &request.name)?;
    let document = fleet.revision(optional("revision", &request.revision)?)?;
    let loaded = fleet.specs.read(&document).map_err(Failure::InvalidSpec)?;
    let mut stored = parts::read(&fleet.specs, document.body())?;
    stored.retain(|id, _| {
        let matches_name = name.as_ref().is_none_or(|name| name == id);
        let matches_team = request.team.is_empty() || request.team == id.team();
        matches_name && matches_team
    });

    let before_removal = match &name {
        Some(id) if stored.is_empty() && request.revision.is_empty() && request.team.is_empty() => {
            parts::before_removal(fleet, id)?
        }
        _ => None,
    };

    // Read the history only if `part_info` needs it, which is when a part has no timestamp.
    let history = match stored.values().all(|part| part.changed_at.is_some()) {
        true => Vec::new(),
        false => block_in_place(|| fleet.cluster.history(DocumentKind::Spec))
            .map_err(|error| store_failure(&error))?,
    };
    let parts = stored.iter().filter_map(|(id, stored)| {
        let text = request.with_text.then(|| stored.text.to_string());
        Some(v1::PartInfo {
            text: text.unwrap_or_default(),
            ..part_info(loaded.part(id)?, stored, &history)
        })
    });
    Ok(Response::new(v1::ListPartsResponse {
        revision: document.revision().to_string(),
        parts: parts.collect(),
        revision_before_removal: before_removal
            .map(|revision| revision.to_string())
            .unwrap_or_default(),
    }))
}

/// Describes `part`. If an admin applied the part together with the spec, `stored` has no timestamp. The time of the
/// admin's write is then looked up in `history`, which is sorted newest first.
fn part_info(part: &LoadedPart, stored: &StoredPart, history: &[Header]) -> v1::PartInfo {
    // Find the admin's write. It was based on `stored.previous`, but teams may have changed parts in between. It is
    // therefore the first later revision that is not a part change.
    let admin_write_time = || {
        let mut headers = history
            .iter()
            .rev()
            .skip_while(|header| header.parent.map(|parent| parent.revision) != stored.previous);
        let header = headers.find(|header| header.part().is_none())?;
        Some(header.written_at_ms)
    };
    let backends = part.part.backends.iter();
    v1::PartInfo {
        name: part.id().to_string(),
        team: part.id().team().to_owned(),
        digest: part.digest().to_string(),
        author: stored.author.clone(),
        changed_at: stored
            .changed_at_ms()
            .or_else(admin_write_time)
            .map(timestamp),
        previous_revision: stored
            .previous
            .map(|revision| revision.to_string())
            .unwrap_or_default(),
        hosts: part.hosts().into_iter().collect(),
        backends: backends.map(|backend| backend.name.clone()).collect(),
        text: String::new(),
    }
}

/// Unpacks a write request. Rejects a caller who is neither an admin nor a member of any team. This is only a coarse
/// check: `SpecWriter` later authorizes the caller for the specific part.
fn split_team_request<T>(
    fleet: &Fleet,
    method: &'static str,
    request: Request<T>,
) -> Result<(AuditContext, Caller, T), Status> {
    let caller = caller(&request)?.clone();
    fleet.require_leader()?;
    let newest = fleet.specs.newest();
    let spec = newest.as_ref().map(|newest| &newest.spec);
    let authorize = |team| access::authorize_for_team(&caller, method, spec, team);
    let mut teams = spec.into_iter().flat_map(|spec| &spec.teams);
    if !teams.any(|team| authorize(Some(&team.name)).is_ok()) {
        // The caller is in no team, so only the admin role can authorize the call.
        authorize(None).map_err(|_| Failure::NoTeam(caller.identity.principal.to_string()))?;
    }
    Ok((audit_context(&request), caller, request.into_inner()))
}

async fn parse(text: String, permit: Option<Permit>) -> Result<LoadedPart, Failure> {
    let parsed = parse_with_timeout(permit, move || spec::load_part(&text)).await?;
    parsed.map_err(Failure::InvalidSpec)
}

/// Returns the edits that write the parts in `texts` and remove those in `remove`, and the selection of their team.
/// The texts are parsed later, with the spec, and only if they have changed.
fn parse_edits(
    texts: HashMap<String, String>,
    remove: &[String],
) -> Result<(PartEdits, PartSelection), Failure> {
    let mut edits = PartEdits::new();
    for (name, text) in texts {
        edits.insert(required("parts", &name)?, Some(text.into()));
    }
    for name in remove {
        if let Some(Some(_)) = edits.insert(required("remove", name)?, None) {
            return Err(Failure::invalid(
                "remove",
                format!("{name} is also in `parts`; list it only once"),
            ));
        }
    }
    // The map is sorted, so the parts of a team are adjacent.
    let [first, last] =
        [edits.keys().next(), edits.keys().next_back()].map(|id| id.map(PartId::team));
    let problem = match first.zip(last) {
        Some((team, other)) if team == other => {
            let selection = PartSelection::Team(team.to_owned());
            return Ok((edits, selection));
        }
        Some((a, b)) => {
            format!("the parts belong to teams {a} and {b}; change one team at a time")
        }
        None => "at least one part to write or remove is required".to_owned(),
    };
    Err(Failure::invalid("parts", problem))
}

/// Returns the author and comment for a part change. A part change cannot be forced, so it always needs a quorum.
fn intent(caller: &Caller, comment: String, default_comment: &str) -> WriteIntent {
    let comment = match comment.is_empty() {
        true => default_comment.to_owned(),
        false => comment,
    };
    let force = false;
    WriteIntent::new(caller.identity.principal.to_string(), comment, force)
}

/// Parses a request's `expected_digest`, the precondition for the write. `None` means no precondition. An empty string
/// means that the part must not exist yet.
fn parse_expected_digest(expected_digest: Option<&str>) -> Result<ExpectPart, Failure> {
    let Some(digest) = expected_digest else {
        return Ok(ExpectPart::Any);
    };
    Ok(optional("expected_digest", digest)?.map_or(ExpectPart::Absent, ExpectPart::Digest))
}

/// Commits `change`. The response omits warnings that are unrelated to its parts.
async fn commit(
    changes: &Changes,
    change: &PartChange,
    intent: &WriteIntent,
    audit: &AuditContext,
) -> RpcResult<v1::WriteSpecResponse> {
    audit.set_subject(format!("part {}", change.parts));
    let written = changes.writer.change_part(change, intent).await;
    let (mut written, restored) = written.map_err(inline_spec_locations)?;
    written
        .warnings
        .retain(|warning| concerns(warning, &change.parts));
    let mut response: Response<v1::WriteSpecResponse> = written.into_response(audit);
    response.get_mut().rollback = restored.map(|revision| v1::RollbackPlan {
        revision: revision.to_string(),
        ..v1::RollbackPlan::default()
    });
    Ok(response)
}

/// Returns whether `warning` is about the `selected` parts or about the write as a whole.
fn concerns(warning: &Diagnostic, selected: &PartSelection) -> bool {
    match &warning.part {
        Some(id) => selected.contains(id),
        None => warning.path.is_empty() && warning.line.is_none(),
    }
}

/// Rewrites each error that is located in the fleet's spec rather than in a part: moves its line number into its
/// message. The client would otherwise show that number as a line of the user's part file.
fn inline_spec_locations(failure: Failure) -> Failure {
    let errors = match &failure {
        Failure::InvalidSpec(errors) => errors.0.clone(),
        Failure::Remote(status) => hafleet_api::failure::diagnostics(status),
        _ => Vec::new(),
    };
    let is_in_spec = |error: &Diagnostic| error.part.is_none() && error.line.is_some();
    if !errors.iter().any(is_in_spec) {
        return failure;
    }
    let errors = errors.into_iter().map(|error| match is_in_spec(&error) {
        true => Diagnostic::new("", format!("the fleet's spec, line {error}")),
        false => error,
    });
    Failure::InvalidSpec(Diagnostics(errors.collect()))
}
