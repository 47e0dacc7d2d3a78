//! `hafleet rollback`: shows which revisions a rollback undoes, and restores an earlier revision as a new one.
//!
//! By default, a rollback keeps the teams' newest parts and the newest *feed updates*. A feed update is a revision in
//! which a scheduled job replaced one file of the spec (`hafleet file put --feed`).

mod parts;

use clap::Args;
use hafleet_api::{RollbackScope, v1};
use hafleet_model::spec::{PartId, PartSelection};
use hafleet_model::{Revision, diff};

use super::write_output::{print_fleet_warnings, with_access_changes};
use super::write_watcher::{WriteScope, WriteWatcher, ensure_committed, finish};
use super::{client_impact, part_client, rollout};
use crate::client::{self, Client, into_message};
use crate::failure::{Exit, Failure};
use crate::options::{Target, WriteArgs};
use crate::print::{self, Printer};
use crate::prompt;
use crate::times::format_timestamp;

const MAX_LISTED_REVISIONS: usize = 10;
/// The maximum length of the diff above a prompt, in lines. `--dry-run` prints the whole diff.
const MAX_DIFF_LINES: usize = 40;

/// Options of `rollback`.
#[derive(Debug, Args)]
#[command(
    after_help = "The command lists the revisions that it undoes, with their authors. Files keep the newest content from \
                  `hafleet file put --feed`, and teams keep their newest parts."
)]
pub(crate) struct RollbackArgs {
    /// Revision to restore [default: the one before the last change, after confirmation]
    revision: Option<Revision>,
    /// Show what the rollback would undo, and change nothing
    #[arg(long)]
    dry_run: bool,
    /// Also undo the updates of feeds (`file put --feed`)
    #[arg(long)]
    include_feeds: bool,
    /// Also undo the changes to teams' parts
    #[arg(long)]
    with_parts: bool,
    /// Roll back only this part, such as shop/cart
    #[arg(long, conflicts_with_all = ["include_feeds", "with_parts"])]
    part: Option<PartId>,
    /// Roll back only this team's parts, all in one revision
    #[arg(long, conflicts_with_all = ["include_feeds", "with_parts", "part"])]
    team: Option<String>,
    /// Write options.
    #[command(flatten)]
    write: WriteArgs,
}

impl RollbackArgs {
    fn scope(&self) -> RollbackScope {
        RollbackScope {
            feeds: self.include_feeds,
            parts: self.with_parts,
        }
    }
}

/// Restores the revision that the user names.
///
/// If the user names no revision, undoes the last change. If a rollout is in progress and its candidate has not been
/// promoted, undoing the last change means aborting that rollout.
pub(crate) async fn run(
    args: &RollbackArgs,
    target: &Target,
    printer: Printer,
) -> Result<(), Failure> {
    let mut client = Client::connect(target).await?;
    let team = args.team.clone().map(PartSelection::Team);
    if let Some(selected) = args.part.clone().map(PartSelection::Part).or(team) {
        return parts::roll_back(client, selected, args, printer).await;
    }

    // Look up the rollout if the user names no revision, because the command then aborts the rollout. Also look it up
    // for every dry run: restoring a revision aborts the rollout too, and the preview must show that.
    let active_rollout = match args.revision.is_none() || args.dry_run {
        true => rollout::fetch_unpromoted_rollout(&mut client).await?,
        false => None,
    };
    if !args.dry_run
        && let Some(active_rollout) = &active_rollout
    {
        return abort_rollout_instead(&mut client, active_rollout, &args.write, printer).await;
    }

    let current = fetch_current_revision(&mut client).await?;
    let history = fetch_history(&mut client).await?;
    // If the user names no revision, `previewed_revision` is the last change at the time of the preview. The request
    // sends it as the expected revision, so the rollback fails instead of undoing a change that the user has not seen.
    let (revision, previewed_revision) = match (args.revision, &active_rollout) {
        (Some(revision), _) => (revision, None),
        // Only a dry run gets here. A real run would abort the rollout and leave the spec at its current revision.
        (None, Some(_)) => (parse_revision(&current.revision)?, None),
        (None, None) => {
            let change = last_change(&history, args.scope())?;
            let parent = parse_revision(&change.parent)?;
            (parent, Some(change.revision.clone()))
        }
    };
    let mut plan = v1::RollbackPlan::new(history, revision, args.scope());
    if !args.with_parts {
        warn_of_kept_parts(&mut client, &plan).await;
    }
    if args.dry_run {
        let changes = fetch_diff(&mut client, &current, &plan, args.with_parts).await?;
        plan.diff = changes.diff;
        plan.sign_in_changes = changes.sign_in_changes;
        plan.exposures = changes.exposures;
        let provenance = active_rollout.and_then(|rollout| rollout.provenance);
        plan.aborted_rollout_author = provenance.unwrap_or_default().author;
        return printer.print(&plan, describe_with_diff);
    }

    confirm(&mut client, &current, &plan, args, printer).await?;
    let expected = args.write.expect.map(|revision| revision.to_string());
    let scope = WriteScope::of_spec(args.with_parts);
    let watcher = WriteWatcher::prepare(&mut client, &args.write, scope).await?;
    let request = client.request(v1::RollbackSpecRequest {
        revision: plan.revision,
        expected_revision: expected.or(previewed_revision).unwrap_or_default(),
        comment: args.write.comment.clone(),
        force_without_majority: args.write.force_without_majority,
        spent: client::elapsed_since_start(),
        include_feeds: args.include_feeds,
        with_parts: args.with_parts,
        watch: args.write.watch(),
    });
    let response = into_message(client.admin.rollback_spec(request).await)?;
    print_fleet_warnings(&response);
    finish(client, &response, &args.write, watcher, printer).await
}

/// Warns if the newest revision that `plan` undoes also changed parts. Without `--with-parts`, the rollback leaves
/// the parts as they are.
async fn warn_of_kept_parts(client: &mut Client, plan: &v1::RollbackPlan) {
    let Some(newest) = plan.undone.first() else {
        return;
    };
    // A failed lookup must not block the rollback.
    if let Ok(before) = part_client::fetch_digests(client, &newest.parent).await
        && let Ok(after) = part_client::fetch_digests(client, &newest.revision).await
        && before != after
    {
        print::note(&format!(
            "revision {} changed teams' parts, which stay as they are; pass --with-parts to restore them too (warning)",
            newest.revision
        ));
    }
}

async fn fetch_history(client: &mut Client) -> Result<Vec<v1::RevisionInfo>, Failure> {
    let request = client.request(v1::ListSpecHistoryRequest::default());
    Ok(into_message(client.admin.list_spec_history(request).await)?.revisions)
}

fn parse_revision(text: &str) -> Result<Revision, Failure> {
    Ok(text.parse::<Revision>().map_err(anyhow::Error::from)?)
}

async fn fetch_current_revision(client: &mut Client) -> Result<v1::RevisionInfo, Failure> {
    let request = client.request(v1::GetSpecRequest::default());
    let current = into_message(client.admin.get_spec(request).await)?;
    Ok(current.revision.unwrap_or_default())
}

/// Returns the revision that a rollback undoes if the user names no revision. This is the newest change, not counting
/// feed updates and part changes unless `scope` includes them.
fn last_change(
    history: &[v1::RevisionInfo],
    scope: RollbackScope,
) -> Result<&v1::RevisionInfo, Failure> {
    let is_change = |info: &&v1::RevisionInfo| info.is_undone_by_rollback(scope);
    match history.iter().find(is_change) {
        Some(change) if change.parent.is_empty() => Err(Failure::invalid(format_args!(
            "cannot roll back: {} is the first revision",
            change.revision
        ))),
        Some(change) => Ok(change),
        None => Err(Failure::invalid(
            "cannot roll back: the history has only feed updates and changes to parts; pass --include-feeds, --part or --team to undo one",
        )),
    }
}

async fn fetch_diff(
    client: &mut Client,
    current: &v1::RevisionInfo,
    plan: &v1::RollbackPlan,
    with_parts: bool,
) -> Result<v1::DiffSpecResponse, Failure> {
    let request = client.request(v1::DiffSpecRequest {
        from_revision: current.revision.clone(),
        to_revision: plan.revision.clone(),
        keep_feeds: !plan.kept.is_empty(),
        keep_parts: !with_parts,
    });
    into_message(client.admin.diff_spec(request).await)
}

/// Shows `plan`, and prompts if the rollback would affect clients or change who has access.
///
/// Also prompts if the user named no revision. The last change may not be the one that the user means to undo: it
/// could be another user's change, or an earlier rollback.
async fn confirm(
    client: &mut Client,
    current: &v1::RevisionInfo,
    plan: &v1::RollbackPlan,
    args: &RollbackArgs,
    printer: Printer,
) -> Result<(), Failure> {
    let revision = &plan.revision;
    let consent = args.write.consent;
    show_plan(plan, args, printer)?;
    if consent.yes {
        return Ok(());
    }

    let warning = match client_impact::fetch_parsed_spec(client, revision).await {
        Some(restored) => client_impact::for_spec_change(client, |_| restored).await,
        None => None,
    };
    let changes = fetch_diff(client, current, plan, args.with_parts).await;

    if args.revision.is_some() {
        // A failed lookup must not block the rollback. The user still sees the access changes in the response.
        let changes = changes.unwrap_or_default();
        let access_changes = with_access_changes("", &changes.exposures, &changes.sign_in_changes);
        if access_changes.is_empty() {
            return consent.confirm(warning, printer);
        }
        print::note(&access_changes);
        let warning = warning.unwrap_or_else(|| match changes.exposures.is_empty() {
            true => "this rollback changes who can sign in".to_owned(),
            false => "this rollback removes, widens or bypasses access rules".to_owned(),
        });
        return consent.confirm(warning, printer);
    }

    let changes = changes?;
    let diff = diff::truncate(&changes.diff, MAX_DIFF_LINES);
    print::note(&with_access_changes(
        diff.trim_end(),
        &changes.exposures,
        &changes.sign_in_changes,
    ));
    warning.iter().for_each(|warning| print::note(warning));
    prompt::confirm(&format!("Roll back to {revision}?"))
}

/// Prints the changes that `plan` undoes. Fails if a confirmation is required but the command cannot prompt for it.
fn show_plan(
    plan: &v1::RollbackPlan,
    args: &RollbackArgs,
    printer: Printer,
) -> Result<(), Failure> {
    if args.revision.is_none() && !args.write.consent.yes && !printer.can_prompt() {
        return Err(Failure::invalid(format_args!(
            "specify a revision, or pass --yes. {}",
            describe(plan)
        )));
    }
    let has_revisions_to_list = !plan.undone.is_empty() || !plan.kept.is_empty();
    if printer.is_human_readable() && has_revisions_to_list {
        print::note(&describe(plan));
    }
    Ok(())
}

fn describe_with_diff(plan: &v1::RollbackPlan) -> String {
    let text = format!("{}\n\n{}", describe(plan), plan.diff);
    with_access_changes(text.trim_end(), &plan.exposures, &plan.sign_in_changes)
}

fn describe(plan: &v1::RollbackPlan) -> String {
    let format_revision = |info: &v1::RevisionInfo| {
        let written_at = format_timestamp(info.written_at.as_ref());
        format!("{} by {} at {written_at}", info.revision, info.author)
    };
    let mut lines = Vec::new();
    if !plan.aborted_rollout_author.is_empty() {
        let author = &plan.aborted_rollout_author;
        lines.push(format!("aborts the rollout by {author}"));
    }
    let listed = plan.undone.iter().take(MAX_LISTED_REVISIONS);
    lines.extend(listed.map(|info| match info.comment.as_str() {
        "" => format!("undoes {}", format_revision(info)),
        comment => format!("undoes {}: {comment}", format_revision(info)),
    }));
    if plan.undone.len() > MAX_LISTED_REVISIONS {
        let unlisted = plan.undone.len() - MAX_LISTED_REVISIONS;
        lines.push(format!(
            "undoes {unlisted} more; see `hafleet spec history`"
        ));
    }
    if lines.is_empty() {
        lines.push("undoes no later revision".to_owned());
    }
    let kept = plan.kept.iter();
    lines.extend(
        kept.map(|info| format!("keeps {} from {}", info.feed_file, format_revision(info))),
    );
    let lines: Vec<_> = lines
        .iter()
        .map(|line| print::sanitize_line(line))
        .collect();
    format!(
        "Rolling back to {}\n  {}",
        plan.revision,
        lines.join("\n  ")
    )
}

/// Aborts the rollout. No revision needs to be restored, because the candidate has not become the fleet's spec yet.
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
    let current = fetch_current_revision(client).await?;
    let revision = current.revision.clone();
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
        revision: Some(current),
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
