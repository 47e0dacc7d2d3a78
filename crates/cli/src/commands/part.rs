//! `hafleet part list|get|remove`.

use clap::Subcommand;
use hafleet_api::v1;
use hafleet_model::Revision;
use hafleet_model::spec::{PartId, PartSelection};

use super::part_client::{LATEST_REVISION, expected_digest, fetch, require_quorum};
use super::write_output::{print_fleet_warnings, with_skip_tests_hint};
use super::write_watcher::{WriteScope, WriteWatcher, finish};
use crate::client::Client;
use crate::failure::{Exit, Failure};
use crate::options::{EditArgs, Target};
use crate::print::{self, Printer, plain};
use crate::times::format_timestamp;

/// The commands of `part`.
#[derive(Debug, Subcommand)]
pub(crate) enum PartCommand {
    /// List parts with their hosts and last change
    List {
        /// List only this team's parts
        team: Option<String>,
    },
    /// Print a part's file
    Get {
        /// Part name, such as shop/cart
        part: PartId,
        /// Revision of the spec, such as 3.17 [default: the latest]
        revision: Option<Revision>,
    },
    /// Remove a part with its routes and backends
    Remove {
        /// Part name, such as shop/cart
        part: PartId,
        /// Write options.
        #[command(flatten)]
        write: EditArgs,
    },
}

pub(crate) async fn run(
    command: PartCommand,
    target: &Target,
    printer: Printer,
) -> Result<(), Failure> {
    let mut client = Client::connect(target).await?;
    match command {
        PartCommand::List { team } => {
            let request = client.request(v1::ListPartsRequest {
                team: team.clone().unwrap_or_default(),
                ..v1::ListPartsRequest::default()
            });
            let response = client.admin.list_parts(request).await?;
            printer.print(response.get_ref(), |response| {
                format_parts(&response.parts, team.as_deref())
            })
        }
        PartCommand::Get { part: id, revision } => {
            let revision = revision.map(|revision| revision.to_string());
            let part = fetch(&mut client, &id, &revision.unwrap_or_default()).await?;
            let part = part.ok_or_else(|| {
                let message = format!("part {id} does not exist; see `hafleet part list`");
                Failure::new(Exit::Failed, message)
            })?;
            printer.print_file(&part, &part.text)
        }
        PartCommand::Remove { part, write } => remove(client, part, &write, printer).await,
    }
}

fn format_parts(parts: &[v1::PartInfo], team: Option<&str>) -> String {
    if parts.is_empty() {
        let owner = team.map_or_else(|| "the fleet".to_owned(), |team| format!("team {team}"));
        return format!("{owner} has no parts; add one with `hafleet apply FILE`");
    }
    let row = |part: &v1::PartInfo| {
        vec![
            plain(&part.name),
            plain(print::truncated_list(&part.hosts)),
            plain(print::truncated_list(&part.backends)),
            plain(format_timestamp(part.changed_at.as_ref())),
            plain(&part.author),
        ]
    };
    let header = ["part", "hosts", "backends", "changed", "author"];
    print::table(&header, parts.iter().map(row).collect())
}

async fn remove(
    mut client: Client,
    id: PartId,
    args: &EditArgs,
    printer: Printer,
) -> Result<(), Failure> {
    let write = &args.write;
    require_quorum(write)?;
    let expected_digest = expected_digest(&mut client, &id, write).await?;
    let part = fetch(&mut client, &id, LATEST_REVISION).await?;
    // Removal is idempotent, so a missing part is not an error.
    if part.is_none() {
        print::note(&format!("part {id} does not exist"));
    }
    let hosts = part.map(|part| print::truncated_list(&part.hosts));
    let hosts = hosts.filter(|hosts| !hosts.is_empty());
    let warning = hosts.map(|hosts| format!("clients will lose the rules of {id} for {hosts}"));
    write.consent.confirm(warning, printer)?;
    let name = id.to_string();
    let watcher = WriteWatcher::prepare(
        &mut client,
        write,
        WriteScope::Parts(PartSelection::Part(id)),
    )
    .await?;
    let request = client.request(v1::RemovePartRequest {
        name,
        expected_digest,
        comment: write.comment.clone(),
        without_tests: args.without_tests,
        watch: write.watch(),
    });
    let response = client.admin.remove_part(request).await;
    let response =
        response.map_err(|status| with_skip_tests_hint(Failure::from(&status), &status))?;
    print_fleet_warnings(response.get_ref());
    finish(client, response.get_ref(), write, watcher, printer).await
}
