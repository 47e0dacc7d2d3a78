//! The variants of `plan` and `apply` for a team's parts.
//!
//! A single file uses `PlanPart` and `ApplyPart`. Several parts are never applied one at a time, because the states in
//! between can fail requests or lift an access rule.

use hafleet_api::failure::is_rollout_in_progress;
use hafleet_api::v1;
use hafleet_model::spec::PartSelection;
use tokio::time::Instant;
use tonic::{Code, Status};

use super::part_client::{self, LATEST_REVISION, expected_digest, require_quorum};
use super::rollout::waves;
use super::write_output::{print_warnings, with_skip_tests_hint};
use super::write_watcher::{WriteScope, WriteWatcher, finish};
use crate::client::{self, Client};
use crate::commands::args::ApplyArgs;
use crate::failure::Failure;
use crate::options::Target;
use crate::print::{self, Printer, truncated_list};
use crate::spec_file::SpecFile;

/// Plans the parts in `file`. With `prune`, the plan removes the team's other parts.
pub(super) async fn plan(
    client: &mut Client,
    file: &SpecFile,
    prune: bool,
) -> Result<v1::PlanSpecResponse, Failure> {
    let mut kept_parts = Vec::new();
    let plan = if let Some(PartSelection::Team(team)) = &file.selection {
        kept_parts = parts_without_file(client, file, team).await?;
        let request = client.request(v1::PlanPartsRequest {
            parts: file.part_texts(),
            remove: if prune {
                std::mem::take(&mut kept_parts)
            } else {
                Vec::new()
            },
        });
        client.admin.plan_parts(request).await
    } else {
        let request = client.request(v1::PlanPartRequest {
            text: only_text(file),
        });
        client.admin.plan_part(request).await
    };
    let plan =
        plan.map_err(|status| with_prune_hint(file_failure(file, &status), &status, &kept_parts))?;
    Ok(v1::PlanSpecResponse {
        kept_parts,
        ..plan.into_inner()
    })
}

/// Applies the `selected` parts from `file`. If a rollout blocks the change and `--wait` is set, waits for the rollout
/// to finish and then retries.
pub(super) async fn apply(
    selected: &PartSelection,
    file: &SpecFile,
    args: &ApplyArgs,
    target: &Target,
    printer: Printer,
) -> Result<(), Failure> {
    if args.canary.is_requested() || args.waves.replace {
        return Err(Failure::invalid(
            "a part reaches all nodes at once and cannot start or replace a rollout; omit --canary and --replace",
        ));
    }
    let write = &args.write;
    require_quorum(write)?;
    let mut client = Client::connect(target).await?;
    let (mut expected, mut remove, mut kept) = (None, Vec::new(), Vec::new());
    match selected {
        PartSelection::Part(id) => expected = expected_digest(&mut client, id, write).await?,
        PartSelection::Team(team) if args.input.prune.is_some() => {
            remove = parts_without_file(&mut client, file, team).await?;
            let warning = format!(
                "--prune removes the parts that have no file: {}",
                truncated_list(&remove)
            );
            write
                .consent
                .confirm((!remove.is_empty()).then_some(warning), printer)?;
        }
        PartSelection::Team(team) => kept = parts_without_file(&mut client, file, team).await?,
    }

    let watcher =
        WriteWatcher::prepare(&mut client, write, WriteScope::Parts(selected.clone())).await?;
    let deadline = Instant::now() + write.wait.unwrap_or_default();
    let response = loop {
        let result = if let PartSelection::Team(_) = selected {
            let request = client.request(v1::ApplyPartsRequest {
                parts: file.part_texts(),
                remove: remove.clone(),
                expected_revision: write
                    .expect
                    .map(|revision| revision.to_string())
                    .unwrap_or_default(),
                comment: write.comment.clone(),
                without_tests: args.without_tests,
                spent: client::elapsed_since_start(),
                watch: write.watch(),
            });
            client.admin.apply_parts(request).await
        } else {
            let request = client.request(v1::ApplyPartRequest {
                text: only_text(file),
                expected_digest: expected.clone(),
                comment: write.comment.clone(),
                without_tests: args.without_tests,
                spent: client::elapsed_since_start(),
                watch: write.watch(),
            });
            client.admin.apply_part(request).await
        };
        let status = match result {
            Ok(response) => break response.into_inner(),
            Err(status) => status,
        };
        let may_queue = write.wait.is_some() && is_rollout_in_progress(&status);
        let any_rollout = |_: &v1::Rollout| true;
        let should_retry =
            may_queue && waves::wait_in_queue(&mut client, &status, deadline, any_rollout).await;
        if !should_retry {
            let failure = with_prune_hint(file_failure(file, &status), &status, &kept);
            return Err(with_skip_tests_hint(failure, &status));
        }
    };
    print_warnings(&response.warnings, file);
    if !remove.is_empty() {
        print::note(&format!("removed {}", truncated_list(&remove)));
    }
    if !kept.is_empty() {
        print::note(&kept_parts_note(&kept));
    }
    finish(client, &response, write, watcher, printer).await
}

async fn parts_without_file(
    client: &mut Client,
    file: &SpecFile,
    team: &str,
) -> Result<Vec<String>, Failure> {
    let stored = part_client::list(client, LATEST_REVISION, team).await?;
    let names = stored.into_iter().map(|part| part.name);
    Ok(names
        .filter(|name| !name.parse().is_ok_and(|id| file.parts.contains_key(&id)))
        .collect())
}

fn only_text(file: &SpecFile) -> String {
    file.part_texts().into_values().next().unwrap_or_default()
}

fn kept_parts_note(kept: &[String]) -> String {
    format!(
        "these parts have no file, and stay unless you pass --prune: {}",
        truncated_list(kept)
    )
}

/// Mentions `--prune` if an error is in one of the `kept` parts, as when a renamed part conflicts with its old name.
fn with_prune_hint(failure: Failure, status: &Status, kept: &[String]) -> Failure {
    let errors = hafleet_api::failure::diagnostics(status);
    let mut parts = errors.iter().filter_map(|error| error.part.as_ref());
    match parts.any(|id| kept.iter().any(|name| name == id.as_str())) {
        true => Failure::new(
            failure.exit,
            format_args!("{failure}\n{}", kept_parts_note(kept)),
        ),
        false => failure,
    }
}

/// Converts an error about `file`, adding file names and line numbers to validation errors.
fn file_failure(file: &SpecFile, status: &Status) -> Failure {
    match status.code() {
        Code::InvalidArgument => file.rpc_failure(status),
        _ => status.into(),
    }
}
