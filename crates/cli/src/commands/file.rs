//! `hafleet file put|get|list|remove`: manages the files of the fleet's spec without a local copy of the spec.

use std::path::PathBuf;

use clap::Subcommand;
use hafleet_api::v1::{self, spec_edit::Action};
use hafleet_model::Revision;

use super::edit::submit_edit;
use crate::client::{Client, into_message};
use crate::failure::Failure;
use crate::options::{EditArgs, Target};
use crate::print::{self, Printer, plain};
use crate::spec_file::read_content;

#[derive(Debug, Subcommand)]
pub(crate) enum FileCommand {
    /// Add a file to the spec, or replace its content
    Put {
        /// File name in the spec, such as countries.map
        name: String,
        /// Local file to upload, or - for standard input
        file: PathBuf,
        /// Accept an empty allow or deny list, or a deny list of less than half its previous length
        #[arg(long)]
        allow_shorter: bool,
        /// Keep new deny list entries that lock out all clients, a node or a trusted proxy (skipped by default)
        #[arg(long)]
        force: bool,
        /// Mark the change as a scheduled feed update, which `hafleet rollback` does not undo by default
        #[arg(long)]
        feed: bool,
        #[command(flatten)]
        write: EditArgs,
    },
    /// Print a file from the spec
    Get {
        /// File name in the spec, such as countries.map
        name: String,
        /// Revision, such as 3.17 [default: the latest]
        revision: Option<Revision>,
    },
    /// List the spec's files
    List {
        /// Revision, such as 3.17 [default: the latest]
        revision: Option<Revision>,
    },
    /// Remove a file that the spec no longer uses
    Remove {
        /// File name in the spec, such as countries.map
        name: String,
        #[command(flatten)]
        write: EditArgs,
    },
}

pub(crate) async fn run(
    command: FileCommand,
    target: &Target,
    printer: Printer,
) -> Result<(), Failure> {
    match command {
        FileCommand::Put {
            name,
            file,
            allow_shorter,
            force,
            feed,
            write: args,
        } => {
            let edit = v1::SpecEdit {
                action: Action::Put.into(),
                file: name,
                content: read_content(&file)?,
                allow_shorter,
                force,
                feed,
                ..v1::SpecEdit::default()
            };
            submit_edit(edit, &args, target, printer).await
        }
        FileCommand::Remove { name, write: args } => {
            let edit = v1::SpecEdit {
                action: Action::Remove.into(),
                file: name,
                ..v1::SpecEdit::default()
            };
            submit_edit(edit, &args, target, printer).await
        }
        FileCommand::Get { name, revision } => {
            let response = fetch_files(name, revision, target).await?;
            let file = response.files.into_iter().next().unwrap_or_default();
            printer.print_file(&file, &file.content)
        }
        FileCommand::List { revision } => {
            let response = fetch_files(String::new(), revision, target).await?;
            printer.print(&response, format_files)
        }
    }
}

/// Fetches the file `name` with its content. An empty `name` lists all files instead.
async fn fetch_files(
    name: String,
    revision: Option<Revision>,
    target: &Target,
) -> Result<v1::GetSpecFilesResponse, Failure> {
    let mut client = Client::connect(target).await?;
    let revision = revision.map(|revision| revision.to_string());
    let request = client.request(v1::GetSpecFilesRequest {
        revision: revision.unwrap_or_default(),
        name,
    });
    into_message(client.admin.get_spec_files(request).await)
}

fn format_files(response: &v1::GetSpecFilesResponse) -> String {
    if response.files.is_empty() {
        return "the spec has no files; add one with `hafleet file put NAME FILE`".to_owned();
    }
    let row = |file: &v1::SpecFileInfo| {
        vec![
            plain(&file.name),
            plain(file.bytes.to_string()),
            plain(file.sha256.chars().take(8).collect::<String>()),
            plain(&file.from),
        ]
    };
    let rows = response.files.iter().map(row).collect();
    print::table(&["name", "bytes", "sha256", "source"], rows)
}
