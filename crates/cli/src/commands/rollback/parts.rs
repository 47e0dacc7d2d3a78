//! `hafleet rollback --part` and `--team`.

use std::collections::BTreeSet;

use hafleet_api::v1;
use hafleet_model::spec::{self, PartSelection};
use hafleet_model::{Revision, diff};

use super::{
    MAX_DIFF_LINES, RollbackArgs, describe_with_diff, fetch_current_revision, fetch_history,
    parse_revision, show_plan,
};
use crate::client::{self, Client, into_message};
use crate::commands::part_client::{self, fetch_with_text};
use crate::commands::write_output::{print_fleet_warnings, with_access_changes};
use crate::commands::write_watcher::{WriteScope, WriteWatcher, finish};
use crate::failure::Failure;
use crate::print::{self, Printer};
use crate::prompt;

/// Restores the `selected` parts from the revision that the user names. Without a revision, undoes their last change. A
/// part that did not exist at the restored revision is removed.
pub(super) async fn roll_back(
    mut client: Client,
    selected: PartSelection,
    args: &RollbackArgs,
    printer: Printer,
) -> Result<(), Failure> {
    let write = &args.write;
    part_client::require_quorum(write)?;
    let is_selected =
        |part: &v1::PartInfo| part.name.parse().is_ok_and(|id| selected.contains(&id));
    let base = fetch_current_revision(&mut client).await?.revision;
    let team_parts = fetch_with_text(&mut client, &base, selected.team()).await?;
    let (current, others): (Vec<_>, Vec<_>) = team_parts.into_iter().partition(is_selected);
    let mut undone = fetch_history(&mut client).await?;
    undone.retain(|info| may_have_changed(info, &selected));
    let revision = match args.revision {
        Some(revision) => revision,
        None => before_last_change(&mut client, &selected, &current, &undone).await?,
    };
    undone.retain(|info| parse_revision(&info.revision).is_ok_and(|change| change > revision));
    let mut restored = fetch_with_text(&mut client, &revision.to_string(), selected.team()).await?;
    let (team, parent) = (selected.team(), revision.to_string());
    if restored
        .iter()
        .any(|part| !is_selected(part) && !others.iter().any(|other| other.digest == part.digest))
        && undone.iter().any(|info| info.part != selected.to_string())
    {
        print::note(&format!(
            "several parts were changed together since {parent}; pass --team {team} to restore them together (warning)"
        ));
    }
    restored.retain(is_selected);
    if current.is_empty() && restored.is_empty() && args.team.is_some() {
        return Err(Failure::invalid(format_args!(
            "cannot roll back: team {team} has no parts, now or at {parent}; see `hafleet part list`"
        )));
    }

    let plan = v1::RollbackPlan {
        revision: parent,
        undone,
        diff: diff_parts(&current, &restored, revision),
        exposures: exposures(&others, &current, &restored),
        ..v1::RollbackPlan::default()
    };
    if args.dry_run {
        return printer.print(&plan, describe_with_diff);
    }
    show_plan(&plan, args, printer)?;
    if args.revision.is_none() && !write.consent.yes {
        let diff = diff::truncate(&plan.diff, MAX_DIFF_LINES);
        print::note(&with_access_changes(diff.trim_end(), &plan.exposures, &[]));
        prompt::confirm(&format!("Roll back {selected} to {revision}?"))?;
    } else if !plan.exposures.is_empty() {
        let warning = format!(
            "this rollback exposes {}",
            print::truncated_list(&plan.exposures)
        );
        write.consent.confirm(warning, printer)?;
    }

    let watcher =
        WriteWatcher::prepare(&mut client, write, WriteScope::Parts(selected.clone())).await?;
    // If the user names no revision, the rollback must not undo a change that arrives after the preview.
    let is_previewed = args.revision.is_none();
    let response = if let PartSelection::Part(id) = &selected {
        let expected_digest = part_client::expected_digest(&mut client, id, write).await?;
        let digest = current.first().map(|part| part.digest.clone());
        let request = client.request(v1::RollbackPartRequest {
            name: id.to_string(),
            revision: plan.revision,
            expected_digest: expected_digest.or(is_previewed.then_some(digest.unwrap_or_default())),
            comment: write.comment.clone(),
            watch: write.watch(),
        });
        into_message(client.admin.rollback_part(request).await)?
    } else {
        let expected = write.expect.map(|revision| revision.to_string());
        let request = client.request(v1::ApplyPartsRequest {
            expected_revision: expected
                .or(is_previewed.then_some(base))
                .unwrap_or_default(),
            comment: match write.comment.as_str() {
                "" => format!("roll back to {revision}"),
                comment => comment.to_owned(),
            },
            spent: client::elapsed_since_start(),
            watch: write.watch(),
            ..part_client::restoration(&current, &restored)
        });
        let response = client.admin.apply_parts(request).await;
        response
            .map_err(|status| part_client::team_rpc_failure(&status))?
            .into_inner()
    };
    print_fleet_warnings(&response);
    finish(client, &response, write, watcher, printer).await
}

fn may_have_changed(info: &v1::RevisionInfo, selected: &PartSelection) -> bool {
    match info.part.parse() {
        Ok(PartSelection::Part(id)) => selected.contains(&id),
        Ok(PartSelection::Team(team)) => team == selected.team(),
        Err(_) => false,
    }
}

/// Returns the revision before the last change of the `selected` parts, of which the `current` ones exist. `changes`
/// are the part changes that may have affected them, newest first.
async fn before_last_change(
    client: &mut Client,
    selected: &PartSelection,
    current: &[v1::PartInfo],
    changes: &[v1::RevisionInfo],
) -> Result<Revision, Failure> {
    let mut candidates: Vec<_> = current
        .iter()
        .map(|part| part.previous_revision.clone())
        .collect();
    // A removal leaves no part that could name the revision.
    match selected {
        PartSelection::Team(_) => {
            candidates.extend(changes.first().map(|change| change.parent.clone()))
        }
        PartSelection::Part(id) if current.is_empty() => {
            let request = client.request(v1::ListPartsRequest {
                name: id.to_string(),
                ..v1::ListPartsRequest::default()
            });
            candidates.push(
                into_message(client.admin.list_parts(request).await)?.revision_before_removal,
            );
            // A 0.4.0 agent does not report that revision.
            let removal = changes.iter().find(|change| change.part == id.as_str());
            candidates.extend(removal.map(|removal| removal.parent.clone()));
        }
        PartSelection::Part(_) => {}
    }
    let newest = candidates.iter().filter_map(|text| text.parse().ok()).max();
    newest.ok_or_else(|| match current.first() {
        Some(v1::PartInfo { name, .. }) => Failure::invalid(format_args!(
            "cannot roll back: part {name} has no earlier version, because a restore or the fleet's first spec added \
             it; specify a revision, or run `hafleet part remove {name}`"
        )),
        None => Failure::invalid(format_args!(
            "cannot roll back: the history has no earlier state of part {selected}; see `hafleet part list`, or \
             specify a revision"
        )),
    })
}

fn diff_parts(current: &[v1::PartInfo], restored: &[v1::PartInfo], revision: Revision) -> String {
    let names: BTreeSet<_> = current
        .iter()
        .chain(restored)
        .map(|part| &part.name)
        .collect();
    let diffs = names.into_iter().map(|name| {
        let [old, new] =
            [current, restored].map(|parts| parts.iter().find(|part| part.name == *name));
        let new_name = match new {
            Some(_) => format!("{name} at {revision}"),
            None => format!("{name} (removed)"),
        };
        let [old, new] = [old, new].map(|part| part.map_or("", |part| &part.text));
        diff::unified(name, old, &new_name, new)
    });
    diffs.collect()
}

/// Lists what the team exposes if it replaces its `current` parts with the `restored` ones, and keeps the `others`.
fn exposures(
    others: &[v1::PartInfo],
    current: &[v1::PartInfo],
    restored: &[v1::PartInfo],
) -> Vec<String> {
    let rules = |parts: &[v1::PartInfo]| -> Vec<_> {
        let loaded = parts
            .iter()
            .filter_map(|part| spec::load_part(&part.text).ok());
        loaded.flat_map(|loaded| loaded.part.access).collect()
    };
    spec::rule_exposures(&rules(current), &[rules(restored), rules(others)].concat())
}
