//! `hafleet rollback --part` and `--team`.

use std::collections::BTreeSet;

use hafleet_api::v1;
use hafleet_model::feed::rollback_comment;
use hafleet_model::spec::{self, PartId, PartSelection};
use hafleet_model::{Revision, diff};
use tonic::Code;

use super::{
    MAX_DIFF_LINES, RollbackArgs, describe_with_diff, fetch_current_revision, fetch_history,
    show_plan,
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
    let history = fetch_history(&mut client).await?;
    let mut changes = ChangeSearch::new(&selected, &current, &history);
    let mut undone = Vec::new();
    let revision = match (args.revision, &selected) {
        (Some(revision), _) => revision,
        (None, PartSelection::Part(id)) => {
            before_last_change(&mut client, id, current.first()).await?
        }
        (None, PartSelection::Team(team)) => {
            undone.extend(changes.next(&mut client, None).await?);
            let parent = undone.first().and_then(|change| change.parent.parse().ok());
            parent.ok_or_else(|| Failure::invalid(format_args!(
                "cannot roll back: the history has no earlier state of the parts of team {team}; see `hafleet part list`"
            )))?
        }
    };
    while let Some(change) = changes.next(&mut client, Some(revision)).await? {
        undone.push(change);
    }
    let mut restored = fetch_with_text(&mut client, &revision.to_string(), selected.team()).await?;
    let (team, parent) = (selected.team(), revision.to_string());
    if args.team.is_none() && undone.iter().any(|info| info.part.ends_with('*')) {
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
            comment: rollback_comment(Some(revision), &write.comment),
            spent: client::elapsed_since_start(),
            watch: write.watch(),
            ..part_client::restoration(&current, &restored)
        });
        into_message(client.admin.apply_parts(request).await)?
    };
    print_fleet_warnings(&response);
    finish(client, &response, write, watcher, printer).await
}

/// Finds the revisions that changed the `selected` parts, newest first. A revision's label does not suffice, because an
/// admin's write can change parts too, and `TEAM/*` does not name them.
struct ChangeSearch<'a> {
    selected: &'a PartSelection,
    /// The digests of the parts before the revisions that have been searched.
    digests: Option<BTreeSet<String>>,
    /// The revisions that may have changed the parts and have not been searched, oldest first.
    candidates: Vec<&'a v1::RevisionInfo>,
}

impl<'a> ChangeSearch<'a> {
    fn new(
        selected: &'a PartSelection,
        current: &[v1::PartInfo],
        history: &'a [v1::RevisionInfo],
    ) -> Self {
        let is_candidate = |info: &&v1::RevisionInfo| match info.part.parse() {
            Ok(PartSelection::Part(id)) => selected.contains(&id),
            Ok(PartSelection::Team(team)) => team == selected.team(),
            Err(_) => info.feed_file.is_empty(),
        };
        Self {
            selected,
            digests: Some(current.iter().map(|part| part.digest.clone()).collect()),
            candidates: history.iter().rev().filter(is_candidate).collect(),
        }
    }

    /// Returns the next change after the revision `floor`.
    async fn next(
        &mut self,
        client: &mut Client,
        floor: Option<Revision>,
    ) -> Result<Option<v1::RevisionInfo>, Failure> {
        self.candidates
            .retain(|info| info.revision.parse().ok() > floor);
        // An admin's revisions can be many, and rarely change parts. Try to skip all consecutive ones with one lookup.
        let run = self
            .candidates
            .iter()
            .rev()
            .take_while(|info| info.part.is_empty());
        if let Some((index, oldest)) = run.enumerate().last()
            && self.digests_before(client, oldest).await? == self.digests
        {
            self.candidates.truncate(self.candidates.len() - index - 1);
        }
        while let Some(info) = self.candidates.pop() {
            let before = self.digests_before(client, info).await?;
            if before != self.digests || (before.is_none() && !info.part.is_empty()) {
                self.digests = before;
                return Ok(Some(info.clone()));
            }
        }
        Ok(None)
    }

    /// Returns `None` if the parent of `info` has left the history, or is unreadable.
    async fn digests_before(
        &self,
        client: &mut Client,
        info: &v1::RevisionInfo,
    ) -> Result<Option<BTreeSet<String>>, Failure> {
        if info.parent.is_empty() {
            return Ok(Some(BTreeSet::new()));
        }
        let request = client.request(v1::ListPartsRequest {
            revision: info.parent.clone(),
            team: self.selected.team().to_owned(),
            ..v1::ListPartsRequest::default()
        });
        let mut parts = match client.admin.list_parts(request).await {
            Err(status) if matches!(status.code(), Code::NotFound | Code::InvalidArgument) => {
                return Ok(None);
            }
            response => into_message(response)?.parts,
        };
        parts.retain(|part| {
            part.name
                .parse()
                .is_ok_and(|id| self.selected.contains(&id))
        });
        Ok(Some(parts.into_iter().map(|part| part.digest).collect()))
    }
}

/// Returns the revision before the last change of the part `id`. `current` is `None` if that change removed the part.
async fn before_last_change(
    client: &mut Client,
    id: &PartId,
    current: Option<&v1::PartInfo>,
) -> Result<Revision, Failure> {
    if let Some(part) = current {
        return part.previous_revision.parse().map_err(|_| Failure::invalid(format_args!(
            "cannot roll back: part {id} has no earlier version, because a restore or the fleet's first spec added \
             it; specify a revision, or run `hafleet part remove {id}`"
        )));
    }
    let request = client.request(v1::ListPartsRequest {
        name: id.to_string(),
        ..v1::ListPartsRequest::default()
    });
    let reported = into_message(client.admin.list_parts(request).await)?.revision_before_removal;
    reported.parse().map_err(|_| Failure::invalid(format_args!(
        "cannot roll back: the history has no earlier state of part {id}; see `hafleet part list`, or specify a revision"
    )))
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
