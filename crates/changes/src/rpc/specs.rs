//! The RPC handlers that check, render, apply, edit, roll back and read specs.
//!
//! By default, a rollback keeps the newest content of the teams' parts and of *feeds*. A feed is a job that regularly
//! replaces one of the spec's files.

use std::sync::Arc;

use hafleet_api::call::{
    RpcResult, WriteIntent, audit_context, caller, optional, required, split_write_request,
    validate_node_id,
};
use hafleet_api::{Failure, RollbackScope, access, v1};
use hafleet_dataplane::SpecOrigin;
use hafleet_kit::block_in_place;
use hafleet_model::feed::rollback_comment;
use hafleet_model::spec::{AttachedFile, SpecFile};
use hafleet_model::{Digest, DocumentKind, Spec};
use hafleet_state::{Fleet, split_parts, store_failure};
use tonic::{Request, Response};

use crate::apply::{Applied, Changes, Proposal};
use crate::commit::rollback::{RollbackOptions, restored_text};
use crate::edit::describe_edits;
use crate::edit::files::{FileEntries, parse_entries};
use crate::parts;
use crate::rollout::status::rollback_message;
use crate::rollout::waves::ApplyOptions;

/// Validates a spec without storing it.
pub async fn check(
    changes: &Changes,
    request: Request<v1::CheckSpecRequest>,
) -> RpcResult<v1::CheckSpecResponse> {
    let caller = &caller(&request)?.clone();
    // A caller who may preview specs but not apply them needs a permit. Permits limit concurrent validations.
    let permit = changes.permits.acquire_for_validation(caller).await?;
    let origin = SpecOrigin::Proposed(access::spec_permission(caller));
    let author = caller.identity.principal.to_string();
    let v1::CheckSpecRequest {
        spec,
        files,
        without_tests,
        this_node_only,
        parts,
        with_parts,
    } = request.into_inner();

    let replacement = parts::replacement(parts, with_parts)?;
    let files = parts::add_to_files(&changes.fleet.specs, files, replacement, &author)?;
    let resolved = changes
        .validator
        .files
        .resolve_proposal(&spec, files, permit.as_ref())
        .await?;
    // Resolving rewrites the spec to refer to its files by digest, which can move lines. `line_shift` maps the line
    // numbers in diagnostics back to the text that the caller submitted.
    let line_shift = resolved.line_shift;
    let rendered_spec = changes.local.renderer.read_preview(&resolved.text, caller);
    let mut rendered_spec = rendered_spec.map_err(|failure| line_shift.remap_failure(failure))?;
    rendered_spec.enforces_tests = !without_tests;

    // `this_node_only` is set when another agent needs the spec validated by this node's HAProxy version. The calling
    // agent runs all other checks itself.
    let report = match this_node_only {
        true => {
            changes
                .validator
                .check_with_haproxy(&rendered_spec, &resolved.text)
                .await
        }
        false => {
            rendered_spec.check_features(changes.validator.features)?;
            changes.fleet.require_for_spec(&resolved.text)?;
            changes
                .validator
                .check_all_versions(&rendered_spec, &resolved.text, origin, permit)
                .await
        }
    };
    let report = report.map_err(|failure| line_shift.remap_failure(failure))?;
    let warnings = line_shift
        .remap_diagnostics([report.warnings, report.untested].concat())
        .into_iter();
    Ok(Response::new(v1::CheckSpecResponse {
        warnings: warnings.map(Into::into).collect(),
    }))
}

/// Records the call in the audit log if the caller submitted a spec. An empty `spec` refers to the stored spec, and
/// such a call is not recorded.
pub(crate) fn audit_proposal<T>(request: &Request<T>, spec: &str) {
    if !spec.is_empty() {
        audit_context(request).set_subject("a proposed spec");
    }
}

/// Returns this node's `haproxy.cfg` for the submitted spec, or for the stored spec if the request has none.
pub async fn render(
    changes: &Changes,
    request: Request<v1::RenderSpecRequest>,
) -> RpcResult<v1::RenderSpecResponse> {
    let caller = &caller(&request)?.clone();
    audit_proposal(&request, &request.get_ref().spec);
    validate_node_id(&request.get_ref().node_id)?;
    let permit = changes.permits.acquire_for_validation(caller).await?;
    let request = request.into_inner();
    let rendered_spec = match request.spec.as_str() {
        "" => changes
            .local
            .renderer
            .read(changes.fleet.revision(None)?.body(), SpecOrigin::Stored)?,
        spec => {
            let resolved = changes
                .validator
                .files
                .resolve_proposal(spec, request.files, permit.as_ref())
                .await?;
            changes
                .local
                .renderer
                .read_preview(&resolved.text, caller)
                .map_err(|failure| resolved.line_shift.remap_failure(failure))?
        }
    };
    Ok(Response::new(v1::RenderSpecResponse {
        node_id: changes.fleet.node.to_string(),
        haproxy_cfg: changes
            .local
            .renderer
            .inspector
            .preview(rendered_spec.rendered()),
    }))
}

/// Commits a spec, or starts a rollout if the change needs one.
pub async fn apply(
    changes: &Changes,
    request: Request<v1::ApplySpecRequest>,
) -> RpcResult<v1::WriteSpecResponse> {
    let (audit, author, request) = split_write_request(request)?;
    let intent = WriteIntent::new(author, request.comment, request.force_without_majority)
        .with_watch(request.watch)?;
    let proposal = Proposal {
        text: request.spec,
        files: request.files,
        parts: parts::replacement(request.parts, request.with_parts)?,
        origin: SpecOrigin::to_apply(request.without_tests),
        expected: optional("expected_revision", &request.expected_revision)?,
        base_revision: optional("seen_revision", &request.seen_revision)?,
        options: ApplyOptions {
            client_supports_rollouts: request.can_follow,
            skip_rollout: request.now || request.force_without_majority,
            allow_rolled_back: request.again,
            replace_active_rollout: request.replace,
            require_pass: request.require_pass,
            accepted_proxies: request.accept.into_iter().collect(),
        },
    };
    let intent = intent.with_preparation_time(request.spent);
    Ok(match changes.apply(proposal, intent).await? {
        Applied::Committed(written) => written.into_response(&audit),
        // Starting a rollout writes the overrides, not the spec, so the audit log records the overrides' revision.
        Applied::Staged {
            response,
            overrides_revision,
        } => {
            if let Some(base) = &response.revision {
                audit.set_subject(format!("rollout from spec {}", base.revision));
            }
            audit.set_revision(DocumentKind::Overrides, overrides_revision);
            Response::new(*response)
        }
    })
}

pub async fn edit(
    changes: &Changes,
    request: Request<v1::EditSpecRequest>,
) -> RpcResult<v1::WriteSpecResponse> {
    let (audit, author, mut request) = split_write_request(request)?;
    changes.fleet.require_leader()?;
    let skipped_line_warnings = changes.writer.check_address_lists(&mut request.edits)?;
    let edits: Arc<[v1::SpecEdit]> = request.edits.into();
    audit.set_subject(describe_edits(&edits));
    let expected = optional("expected_revision", &request.expected_revision)?;
    let origin = SpecOrigin::to_apply(request.without_tests);
    let intent = WriteIntent::new(author, request.comment, request.force_without_majority)
        .with_watch(request.watch)?;
    let mut written = changes
        .writer
        .edit(
            &edits,
            origin,
            expected,
            intent.with_preparation_time(request.spent),
        )
        .await?;
    written.warnings.extend(skipped_line_warnings);
    Ok(written.into_response(&audit))
}

pub async fn rollback(
    changes: &Changes,
    request: Request<v1::RollbackSpecRequest>,
) -> RpcResult<v1::WriteSpecResponse> {
    let (audit, author, request) = split_write_request(request)?;
    audit.set_subject(request.revision.as_str());
    let revision = required("revision", &request.revision)?;
    let options = RollbackOptions {
        revision,
        expected: optional("expected_revision", &request.expected_revision)?,
        scope: RollbackScope {
            feeds: request.include_feeds,
            parts: request.with_parts,
        },
    };
    let comment = rollback_comment(Some(revision), &request.comment);
    let intent = WriteIntent::new(author, comment, request.force_without_majority)
        .with_watch(request.watch)?;
    let intent = intent.with_preparation_time(request.spent);
    let author = intent.author.clone();
    let (mut written, plan) = changes.writer.roll_back(options, intent).await?;
    // A rollback must end any active rollout. Writing a new spec revision does that implicitly. If the spec was already
    // in the requested state, nothing was written, so abort the rollout explicitly.
    if written.is_unchanged
        && let Some((rollout, _)) = changes.fleet.rollout()
    {
        written.warnings.push(
            changes
                .rollouts
                .store
                .abort_for_current_spec(&rollout, &author)
                .await?,
        );
    }
    let mut response: Response<v1::WriteSpecResponse> = written.into_response(&audit);
    response.get_mut().rollback = Some(plan);
    Ok(response)
}

/// Returns the text of a spec revision. The stored text also refers to the attachment that holds the teams' parts, and
/// that reference is removed.
pub async fn get(
    fleet: &Fleet,
    request: Request<v1::GetSpecRequest>,
) -> RpcResult<v1::GetSpecResponse> {
    let revision = optional("revision", &request.get_ref().revision)?;
    let document = fleet.revision(revision)?;
    let (text_without_parts, _) = split_parts(document.body());
    Ok(Response::new(v1::GetSpecResponse {
        revision: Some(document.header().clone().into()),
        spec: text_without_parts.to_owned(),
    }))
}

/// Lists the spec's revisions and conflicts. The field `tried` lists the candidates that were rolled back.
pub async fn history(
    changes: &Changes,
    request: Request<v1::ListSpecHistoryRequest>,
) -> RpcResult<v1::ListSpecHistoryResponse> {
    let limit = match request.get_ref().limit {
        0 => usize::MAX,
        limit => usize::try_from(limit).unwrap_or(usize::MAX),
    };
    let kind = DocumentKind::Spec;
    let revisions = changes
        .fleet
        .cluster
        .history(kind)
        .map_err(|error| store_failure(&error))?;
    let revisions = revisions.into_iter().take(limit);
    let conflicts = changes.fleet.open_conflicts(kind).into_iter().take(limit);
    let dismissed = changes
        .fleet
        .dismissed_conflicts(kind)
        .into_iter()
        .take(limit);
    let rolled_back = block_in_place(|| changes.rollouts.recent_rollbacks(limit))
        .map_err(|error| store_failure(&error))?;
    Ok(Response::new(v1::ListSpecHistoryResponse {
        revisions: revisions.map(Into::into).collect(),
        conflicts: conflicts.map(Into::into).collect(),
        dismissed: dismissed.map(Into::into).collect(),
        tried: rolled_back.into_iter().map(rollback_message).collect(),
    }))
}

pub async fn diff(
    changes: &Changes,
    request: Request<v1::DiffSpecRequest>,
) -> RpcResult<v1::DiffSpecResponse> {
    let request = request.into_inner();
    let from = required("from_revision", &request.from_revision)?;
    let to = optional("to_revision", &request.to_revision)?;
    let (from, to) = (
        changes.fleet.revision(Some(from))?,
        changes.fleet.revision(to)?,
    );
    let [from_revision, to_revision] = [&from, &to].map(|document| document.revision().to_string());
    let old = (from_revision.as_str(), from.body());
    let scope = RollbackScope {
        feeds: !request.keep_feeds,
        parts: !request.keep_parts,
    };
    // A request with `keep_feeds` or `keep_parts` previews a rollback to the revision `to`. The new side of the diff is
    // then the text that the rollback would commit.
    let new = match request.keep_feeds || request.keep_parts {
        true => restored_text(&changes.fleet, &to, scope)?,
        false => to.body().to_owned(),
    };
    let diff = block_in_place(|| changes.validator.files.diff(old, (&to_revision, &new)));
    Ok(Response::new(v1::DiffSpecResponse {
        from_revision,
        to_revision,
        diff,
        sign_in_changes: changes.validator.files.sign_in_changes(Some(&from), &new),
        exposures: changes.validator.files.exposures(Some(&from), &new),
    }))
}

pub async fn schema(_: Request<v1::GetSpecSchemaRequest>) -> RpcResult<v1::GetSpecSchemaResponse> {
    let json_schema = Spec::json_schema().to_string();
    Ok(Response::new(v1::GetSpecSchemaResponse { json_schema }))
}

/// Lists the files of a spec revision. If the request has a `name`, returns only that file and includes its content.
pub async fn files(
    fleet: &Fleet,
    request: Request<v1::GetSpecFilesRequest>,
) -> RpcResult<v1::GetSpecFilesResponse> {
    let v1::GetSpecFilesRequest { revision, name } = request.into_inner();
    let document = fleet.revision(optional("revision", &revision)?)?;
    let loaded = fleet.specs.read(&document);
    let loaded = loaded.map_err(Failure::InvalidSpec)?;
    // `loaded` has the content of each file, but only the spec text shows which files are attachments.
    let entries = match loaded.spec.files.is_empty() {
        true => FileEntries::new(),
        false => parse_entries(document.body())?,
    };
    let contents = loaded.spec.files.iter();
    let contents = contents.filter_map(|(name, file)| Some((name, file.text()?)));
    let selected = contents.filter(|(file_name, _)| name.is_empty() || **file_name == name);
    let files = selected.map(|(file_name, content)| {
        // An `Attached` entry refers to content outside the spec text. An inline file gets an empty reference instead.
        let reference = match entries.get(file_name) {
            Some(SpecFile::Attached(stored)) => stored.clone(),
            _ => AttachedFile::default(),
        };
        let digest = reference.sha256;
        let digest = digest.unwrap_or_else(|| Digest::of(content.as_bytes()));
        v1::SpecFileInfo {
            name: file_name.clone(),
            bytes: u64::try_from(content.len()).unwrap_or(u64::MAX),
            sha256: digest.to_string(),
            from: reference.from.unwrap_or_default(),
            content: match name.is_empty() {
                true => String::new(),
                false => content.as_ref().to_owned(),
            },
        }
    });
    let files: Vec<_> = files.collect();
    if files.is_empty() && !name.is_empty() {
        return Err(unknown_file(&name, &entries).into());
    }
    Ok(Response::new(v1::GetSpecFilesResponse {
        revision: document.revision().to_string(),
        files,
    }))
}

fn unknown_file(name: &str, entries: &FileEntries) -> Failure {
    let names: Vec<_> = entries.keys().map(String::as_str).collect();
    let hint = match names.is_empty() {
        true => "it has no files".to_owned(),
        false => format!("its files are {}", names.join(", ")),
    };
    Failure::invalid("name", format!("the spec has no file {name:?}; {hint}"))
}
