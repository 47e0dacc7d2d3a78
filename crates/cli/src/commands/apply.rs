//! `hafleet apply` and `hafleet rollback`: write a spec revision, and optionally wait for every node to apply it.

use hafleet_api::failure::diagnostics;
use hafleet_api::v1;
use hafleet_model::Revision;
use hafleet_model::spec::Diagnostic;
use tonic::Status;

use super::rollout::waves;
use super::write_watcher::WriteWatcher;
use super::{client_impact, rollout, trace};
use crate::args::ApplyArgs;
use crate::client::{self, Client, into_message};
use crate::failure::{Exit, Failure};
use crate::options::{Target, WriteArgs};
use crate::print::{self, Printer};
use crate::prompt;
use crate::spec_file::SpecFile;

/// Applies a spec file. The file may also be a haproxy.cfg, which takes the settings that it cannot express, such as
/// DNS, from the current spec. In that case, the write fails if the current spec changes in the meantime.
pub(crate) async fn apply(
    args: &ApplyArgs,
    target: &Target,
    printer: Printer,
) -> Result<(), Failure> {
    let mut file = SpecFile::read(&args.files)?;
    let mut loaded = file.load()?;
    let referenced_files = file.read_referenced_files(&loaded)?;
    let mut client = Client::connect(target).await?;
    let inherited_revision = file.inherit_fleet_settings(&mut client).await?;
    if inherited_revision.is_some() {
        loaded = file.load()?;
    }
    let has_rollout = loaded.spec.rollout.is_some();
    if !args.write.consent.yes {
        let warning = client_impact::for_spec_change(&mut client, |_| loaded.spec).await;
        args.write.consent.confirm(warning, printer)?;
    }
    let expected_revision = args.write.expect.map(|revision| revision.to_string());
    // `trial` holds the `--canary` options.
    if args.trial.is_requested() {
        let expected_revision = expected_revision.or(inherited_revision).unwrap_or_default();
        return rollout::start(
            client,
            (&file, referenced_files),
            expected_revision,
            args,
            printer,
        )
        .await;
    }
    let watcher = WriteWatcher::prepare(&mut client, &args.write).await?;
    let mut request = v1::ApplySpecRequest {
        spec: file.text.clone(),
        expected_revision: expected_revision.or(inherited_revision).unwrap_or_default(),
        comment: args.write.comment.clone(),
        force_without_majority: args.write.force_without_majority,
        spent: client::elapsed_since_start(),
        files: referenced_files,
        without_tests: args.without_tests,
        ..v1::ApplySpecRequest::default()
    };
    args.waves.add_to(&mut request, &args.write);
    // The write may queue behind a rollout. Without `--overwrite`, it must not undo changes after `seen_revision`.
    let seen_revision = watcher.as_ref().filter(|_| !args.waves.overwrite);
    let seen_revision = seen_revision.map(|watcher| watcher.base_revision.as_str());
    let response = waves::apply_queued(&mut client, request, seen_revision, args.write.wait).await;
    let response = response.map_err(|status| apply_failure(&file, &status))?;
    print_warnings(&response.warnings, &file);
    if response.rollout.is_some() {
        return waves::finish(&mut client, &response, &args.write, printer).await;
    }
    waves::suggest_rollouts(has_rollout, &response);
    finish(client, &response, &args.write, watcher, printer).await
}

pub(super) fn apply_failure(file: &SpecFile, status: &Status) -> Failure {
    with_skip_tests_hint(file.rpc_failure(status), status)
}

pub(super) fn with_skip_tests_hint(failure: Failure, status: &Status) -> Failure {
    let is_test = |diagnostic: &Diagnostic| diagnostic.path.starts_with("tests[");
    match diagnostics(status).iter().any(is_test) {
        true => Failure::new(
            failure.exit,
            format_args!("{failure}\npass --without-tests to apply it anyway"),
        ),
        false => failure,
    }
}

/// Restores `revision`, or by default the previous revision, as a new revision. If `revision` is `None` and a rollout
/// has not reached its last wave, aborts that rollout instead.
pub(crate) async fn rollback(
    revision: Option<Revision>,
    write: &WriteArgs,
    target: &Target,
    printer: Printer,
) -> Result<(), Failure> {
    let mut client = Client::connect(target).await?;
    if revision.is_none()
        && let Some(active_rollout) = rollout::fetch_unpromoted_rollout(&mut client).await?
    {
        return abort_rollout_instead(&mut client, &active_rollout, write, printer).await;
    }
    let (revision, description) = match revision {
        Some(revision) => (revision.to_string(), None),
        None => {
            let (revision, description) = previous_revision(&mut client).await?;
            (revision, Some(description))
        }
    };
    confirm_rollback(&mut client, &revision, description, write, printer).await?;
    let watcher = WriteWatcher::prepare(&mut client, write).await?;
    let request = client.request(v1::RollbackSpecRequest {
        revision,
        expected_revision: write
            .expect
            .map(|revision| revision.to_string())
            .unwrap_or_default(),
        comment: write.comment.clone(),
        force_without_majority: write.force_without_majority,
        spent: client::elapsed_since_start(),
    });
    let response = into_message(client.admin.rollback_spec(request).await)?;
    for warning in &response.warnings {
        print::note(&format!("{} (warning)", Diagnostic::from(warning.clone())));
    }
    finish(client, &response, write, watcher, printer).await
}

/// Aborts the rollout instead of restoring a revision, because its candidate has not become the fleet's spec yet.
async fn abort_rollout_instead(
    client: &mut Client,
    active_rollout: &v1::Rollout,
    write: &WriteArgs,
    printer: Printer,
) -> Result<(), Failure> {
    let author = active_rollout.provenance.clone().unwrap_or_default().author;
    if !write.consent.yes {
        if !printer.can_prompt() {
            return Err(Failure::invalid(format_args!(
                "a rollout by {author} is in progress. Abort it with --yes or `hafleet rollout \
                 abort`, or specify the revision to restore"
            )));
        }
        prompt::confirm(&format!("Abort the rollout by {author}?"))?;
    }
    let request = client.request(v1::GetSpecRequest::default());
    let current = into_message(client.admin.get_spec(request).await)?.revision;
    let revision = current.clone().unwrap_or_default().revision;
    if let Some(expected) = write
        .expect
        .filter(|expected| expected.to_string() != revision)
    {
        let message = format!("the current revision is {revision}, not {expected}");
        return Err(Failure::new(Exit::Refused, message));
    }
    let request = client.request(v1::AbortRolloutRequest {
        expected_digest: active_rollout.digest.clone(),
        comment: write.comment.clone(),
        force_without_majority: write.force_without_majority,
    });
    let aborted = into_message(client.admin.abort_rollout(request).await)?;
    // Report the abort as a write that left the spec unchanged.
    let response = v1::WriteSpecResponse {
        revision: current,
        stored_by: aborted.stored_by,
        known_nodes: aborted.known_nodes,
        committed: aborted.committed,
        unchanged: true,
        ..v1::WriteSpecResponse::default()
    };
    printer.print(&response, |_| {
        format!("aborted the rollout by {author}; the fleet stays at revision {revision}")
    })?;
    if let Some(wait) = write.wait {
        rollout::wait_for_rollback(client, active_rollout, wait).await?;
    }
    ensure_committed(&response, write)
}

/// Prompts if the rollback would affect clients. Also prompts if the user named no revision, because after an earlier
/// rollback the previous revision may be the faulty one. In that case, `default_description` describes the revision
/// that will be restored; otherwise it is `None`.
async fn confirm_rollback(
    client: &mut Client,
    revision: &str,
    default_description: Option<String>,
    write: &WriteArgs,
    printer: Printer,
) -> Result<(), Failure> {
    if write.consent.yes {
        return Ok(());
    }
    let restored = client_impact::fetch_parsed_spec(client, revision).await;
    let warning = match restored {
        Some(restored) => client_impact::for_spec_change(client, |_| restored).await,
        None => None,
    };
    let Some(default_description) = default_description else {
        return write.consent.confirm(warning, printer);
    };
    if !printer.can_prompt() {
        return Err(Failure::invalid(format_args!(
            "specify a revision: {default_description}. To restore it: hafleet rollback {revision}"
        )));
    }
    print::note(&default_description);
    warning.iter().for_each(|warning| print::note(warning));
    prompt::confirm(&format!("Roll back to {revision}?"))
}

/// Returns the parent of the current revision, and a description with its author and comment.
async fn previous_revision(client: &mut Client) -> Result<(String, String), Failure> {
    let request = client.request(v1::GetSpecRequest::default());
    let current = into_message(client.admin.get_spec(request).await)?;
    let current = current.revision.unwrap_or_default();
    if current.parent.is_empty() {
        return Err(Failure::invalid(format_args!(
            "cannot roll back: {} is the first revision",
            current.revision
        )));
    }
    let request = client.request(v1::GetSpecRequest {
        revision: current.parent.clone(),
    });
    let previous = into_message(client.admin.get_spec(request).await)?;
    let previous = previous.revision.unwrap_or_default();
    let comment = match previous.comment.as_str() {
        "" => String::new(),
        comment => format!(": {}", print::sanitize_line(comment)),
    };
    let description = format!(
        "the revision before {} is {}, by {}{comment}",
        current.revision, previous.revision, previous.author
    );
    Ok((previous.revision, description))
}

pub(super) fn print_warnings(warnings: &[v1::Finding], file: &SpecFile) {
    for warning in warnings {
        let warning = Diagnostic::from(warning.clone());
        print::note(&format!("{} (warning)", file.format_diagnostic(&warning)));
    }
}

/// Prints the result of a write. With a `watcher`, waits for the nodes to apply it and handles `--rollback-on-failure`.
pub(crate) async fn finish(
    mut client: Client,
    response: &v1::WriteSpecResponse,
    write: &WriteArgs,
    watcher: Option<WriteWatcher>,
    printer: Printer,
) -> Result<(), Failure> {
    printer.print(response, format_write)?;
    if let Some(watcher) = watcher {
        let result = watcher.watch(&mut client, response, write).await;
        if write.explain {
            let revision = response.revision.clone().unwrap_or_default().revision;
            trace::show(&mut client, &revision, printer).await?;
        }
        let is_change_failure = |failure: &Failure| failure.exit == Exit::Failed;
        if result.as_ref().is_err_and(is_change_failure) {
            // The leader may *guard* a change: analyse its traffic and roll it back on failure. This call fails if the
            // leader has already rolled the change back. The deadline is now, so the call does not wait.
            let revision = response.revision.clone().unwrap_or_default();
            waves::wait_for_guard(&mut client, &revision, tokio::time::Instant::now()).await?;
        }
        match result {
            Err(failure) if write.rollback_on_failure && is_change_failure(&failure) => {
                return Err(roll_back_failed_write(&mut client, response, failure).await);
            }
            Err(failure) if is_change_failure(&failure) => {
                return Err(with_rollback_hint(&failure, response));
            }
            result => result?,
        }
    }
    ensure_committed(response, write)
}

fn ensure_committed(response: &v1::WriteSpecResponse, write: &WriteArgs) -> Result<(), Failure> {
    if response.committed {
        return Ok(());
    }
    Failure::report_not_committed(
        response.stored_by.len(),
        response.known_nodes,
        write.force_without_majority,
    )
}

fn with_rollback_hint(failure: &Failure, response: &v1::WriteSpecResponse) -> Failure {
    let parent = response
        .revision
        .as_ref()
        .map_or("", |info| info.parent.as_str());
    let hint = match (response.unchanged, parent) {
        (true, _) | (_, "") => String::new(),
        (false, parent) => format!("\nto roll back: hafleet rollback {parent} --wait 30s"),
    };
    Failure::new(failure.exit, format!("{failure}{hint}"))
}

/// Rolls back the write in `response`, unless a newer revision exists, and adds the outcome to `failure`.
async fn roll_back_failed_write(
    client: &mut Client,
    response: &v1::WriteSpecResponse,
    failure: Failure,
) -> Failure {
    let failed = response.revision.clone().unwrap_or_default();
    if response.unchanged || failed.parent.is_empty() {
        return Failure::new(
            failure.exit,
            format!("{failure}\nthere is no earlier revision to roll back to"),
        );
    }
    let request = client.request(v1::RollbackSpecRequest {
        revision: failed.parent.clone(),
        expected_revision: failed.revision.clone(),
        comment: format!("roll back failed revision {}", failed.revision),
        force_without_majority: false,
        spent: None,
    });
    let outcome = match into_message(client.admin.rollback_spec(request).await) {
        Ok(restored) => {
            let restored = restored.revision.unwrap_or_default().revision;
            format!("rolled back to {}, as revision {restored}", failed.parent)
        }
        Err(error) => format!("could not roll back to {}: {error}", failed.parent),
    };
    Failure::new(failure.exit, format!("{failure}\n{outcome}"))
}

fn format_write(response: &v1::WriteSpecResponse) -> String {
    let revision = response.revision.clone().unwrap_or_default().revision;
    if response.unchanged {
        return format!("revision {revision} already matches this spec; nothing was written");
    }
    format!(
        "revision {revision} stored by {} of {} nodes: {}",
        response.stored_by.len(),
        response.known_nodes,
        response.stored_by.join(", ")
    )
}
