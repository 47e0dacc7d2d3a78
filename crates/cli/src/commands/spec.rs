//! `hafleet spec get|history|diff|explain|expand|schema|examples`: the `spec` subcommands that leave the fleet unchanged.

use hafleet_api::v1;
use hafleet_model::Spec;
use hafleet_model::spec::{EXAMPLES, Example, Part};
use serde_json::Value;

use super::spec_args::SpecCommand;
use super::{spec_expand, spec_export, trace};
use crate::client::{Client, into_message};
use crate::failure::Failure;
use crate::options::Target;
use crate::print::{self, Printer, plain};
use crate::times::format_timestamp;

pub(crate) async fn run(
    command: SpecCommand,
    target: &Target,
    printer: Printer,
) -> Result<(), Failure> {
    match command {
        SpecCommand::Get { revision, into } => {
            let mut client = Client::connect(target).await?;
            let revision = revision
                .map(|revision| revision.to_string())
                .unwrap_or_default();
            let request = client.request(v1::GetSpecRequest { revision });
            let response = into_message(client.admin.get_spec(request).await)?;
            match into {
                Some(directory) => {
                    spec_export::run(&mut client, &response, &directory, printer).await
                }
                None => printer.print_file(&response, &response.spec),
            }
        }
        SpecCommand::History { limit } => {
            let mut client = Client::connect(target).await?;
            let request = client.request(v1::ListSpecHistoryRequest { limit });
            let history = into_message(client.admin.list_spec_history(request).await)?;
            printer.print(&history, history_table)
        }
        SpecCommand::Diff { from, to } => {
            let mut client = Client::connect(target).await?;
            let request = client.request(v1::DiffSpecRequest {
                from_revision: from.to_string(),
                to_revision: to.map(|to| to.to_string()).unwrap_or_default(),
                keep_feeds: false,
                keep_parts: false,
            });
            let diff = into_message(client.admin.diff_spec(request).await)?;
            match diff.diff.as_str() {
                "" => printer.print(&diff, |diff| {
                    format!(
                        "revisions {} and {} are identical",
                        diff.from_revision, diff.to_revision
                    )
                }),
                text => printer.print_file(&diff, text),
            }
        }
        SpecCommand::Explain { revision } => {
            let mut client = Client::connect(target).await?;
            let revision = revision.map(|revision| revision.to_string());
            trace::show(&mut client, &revision.unwrap_or_default(), printer).await
        }
        SpecCommand::Expand(args) => spec_expand::run(&args, target, printer).await,
        SpecCommand::Schema { part } => {
            let schema: Value = match part {
                true => Part::json_schema(),
                false => Spec::json_schema(),
            };
            printer.print(&schema, |schema| format!("{schema:#}"))
        }
        SpecCommand::Examples { name } => {
            let selected = EXAMPLES.into_iter();
            let selected =
                selected.filter(|example| name.as_ref().is_none_or(|name| name == example.name));
            printer.print(&selected.collect::<Vec<_>>(), |selected| {
                format_examples(selected)
            })
        }
        // Unreachable: the caller dispatches these subcommands itself.
        SpecCommand::Conflicts(_)
        | SpecCommand::Rollback(_)
        | SpecCommand::Check { .. }
        | SpecCommand::Render(_)
        | SpecCommand::Import(_) => Ok(()),
    }
}

/// Formats the examples. Several examples become a multi-document YAML stream that starts with an index.
fn format_examples(selected: &[Example]) -> String {
    if let [example] = selected {
        return example.spec.trim_end().to_owned();
    }
    let width = selected.iter().map(|example| example.name.len()).max();
    let width = width.unwrap_or_default();
    let index = selected.iter().map(|example| {
        let (name, title) = (example.name, example.title());
        format!("#   {name:width$}  {title}\n")
    });
    let specs = selected.iter().map(|example| {
        let (name, spec) = (example.name, example.spec.trim_end());
        format!("\n---\n# hafleet spec examples {name} > {name}.yaml\n{spec}\n")
    });
    let header = "# Example specs. Print a single one with `hafleet spec examples NAME`:\n";
    let text: String = [header.to_owned()]
        .into_iter()
        .chain(index)
        .chain(specs)
        .collect();
    text.trim_end().to_owned()
}

fn history_table(history: &v1::ListSpecHistoryResponse) -> String {
    if history.revisions.is_empty() {
        return "the fleet has no spec yet; create one with `hafleet apply FILE`".to_owned();
    }
    let mut revisions = history.revisions.clone();
    // `tried` lists the rollouts that were rolled back. Insert an extra row for each, keeping the newest rows first.
    for canary in history.tried.iter().map(rolled_back_canary_entry) {
        let seconds = |info: &v1::RevisionInfo| info.written_at.as_ref().map(|at| at.seconds);
        let is_later = |info: &&v1::RevisionInfo| seconds(info) >= seconds(&canary);
        let index = revisions.iter().take_while(is_later).count();
        revisions.insert(index, canary);
    }
    let table = revision_table(&revisions);
    if history.conflicts.is_empty() {
        return table;
    }
    let (from_other_fleets, from_this_fleet): (Vec<_>, Vec<_>) = history
        .conflicts
        .iter()
        .cloned()
        .partition(|conflict| is_from_another_fleet(conflict, history.revisions.first()));
    let mut sections = vec![table];
    if !from_this_fleet.is_empty() {
        sections.push(format!(
            "lost in a conflict:\n{}",
            revision_table(&from_this_fleet)
        ));
    }
    if !from_other_fleets.is_empty() {
        sections.push(format!(
            "lost revisions from another fleet:\n{}",
            revision_table(&from_other_fleets)
        ));
    }
    sections.join("\n\n")
}

fn rolled_back_canary_entry(canary: &v1::TakenBack) -> v1::RevisionInfo {
    let provenance = canary.provenance.clone().unwrap_or_default();
    let nodes = canary.node_ids.join(", ");
    let outcome = format!("rolled back on {nodes}: {}", canary.reason);
    let parts = [provenance.comment, outcome];
    let parts = parts.iter().filter(|part| !part.is_empty());
    v1::RevisionInfo {
        revision: "canary".to_owned(),
        digest: canary.digest.clone(),
        author: provenance.author,
        comment: parts.cloned().collect::<Vec<_>>().join("; "),
        written_at: canary.at,
        ..v1::RevisionInfo::default()
    }
}

/// Returns whether `conflict` was written in a different fleet than `latest`. A revision's `origin` is the ID of the
/// fleet that wrote it, or empty if that is unknown.
pub(crate) fn is_from_another_fleet(
    conflict: &v1::RevisionInfo,
    latest: Option<&v1::RevisionInfo>,
) -> bool {
    let fleet_id = latest.map_or("", |latest| latest.origin.as_str());
    !fleet_id.is_empty() && !conflict.origin.is_empty() && conflict.origin != fleet_id
}

pub(crate) fn revision_table(infos: &[v1::RevisionInfo]) -> String {
    let header = ["revision", "written", "author", "digest", "comment"];
    let row = |info: &v1::RevisionInfo| {
        let digest: String = info.digest.chars().take(8).collect();
        vec![
            plain(&info.revision),
            plain(format_written_at(info)),
            plain(&info.author),
            plain(digest),
            plain(&info.comment),
        ]
    };
    print::table(&header, infos.iter().map(row).collect())
}

fn format_written_at(info: &v1::RevisionInfo) -> String {
    format_timestamp(info.written_at.as_ref())
}
