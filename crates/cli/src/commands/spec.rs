//! `hafleet spec get|history|diff|schema|examples`: reading what the fleet has and had, and what it could have.

use std::path::Path;

use anyhow::Context as _;
use hafleet_api::v1;
use hafleet_kit::file;
use hafleet_model::Spec;
use hafleet_model::spec::{self, EXAMPLES, Example};
use serde_json::Value;

use super::explain;
use crate::args::SpecCommand;
use crate::client::{Client, answer};
use crate::failure::Failure;
use crate::options::Target;
use crate::print::{self, Printer, plain};

/// Does one of the reading `spec` commands.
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
            let got = answer(client.admin.get_spec(request).await)?;
            match into {
                Some(directory) => save(&mut client, &got, &directory, printer).await,
                None => printer.answer_file(&got, &got.spec),
            }
        }
        SpecCommand::History { limit } => {
            let mut client = Client::connect(target).await?;
            let request = client.request(v1::ListSpecHistoryRequest { limit });
            let history = answer(client.admin.list_spec_history(request).await)?;
            printer.answer(&history, history_table)
        }
        SpecCommand::Diff { from, to } => {
            let mut client = Client::connect(target).await?;
            let request = client.request(v1::DiffSpecRequest {
                from_revision: from.to_string(),
                to_revision: to.map(|to| to.to_string()).unwrap_or_default(),
            });
            let diff = answer(client.admin.diff_spec(request).await)?;
            match diff.diff.as_str() {
                "" => printer.answer(&diff, |diff| {
                    format!("revisions {} and {} are identical", diff.from_revision, diff.to_revision)
                }),
                text => printer.answer_file(&diff, text),
            }
        }
        SpecCommand::Explain { revision } => {
            let mut client = Client::connect(target).await?;
            let revision = revision.map(|revision| revision.to_string());
            explain::show(&mut client, &revision.unwrap_or_default(), printer).await
        }
        SpecCommand::Schema => {
            let schema: Value = Spec::json_schema();
            printer.answer(&schema, |schema| format!("{schema:#}"))
        }
        SpecCommand::Examples { name } => {
            let chosen = EXAMPLES.into_iter();
            let chosen =
                chosen.filter(|example| name.as_ref().is_none_or(|name| name == example.name));
            printer.answer(&chosen.collect::<Vec<_>>(), |chosen| examples(chosen))
        }
        SpecCommand::Conflicts(_)
        | SpecCommand::Rollback { .. }
        | SpecCommand::Check { .. }
        | SpecCommand::Render(_)
        | SpecCommand::Import(_) => Ok(()),
    }
}

/// Writes a spec and the files that are beside its text into `directory`.
async fn save(
    client: &mut Client,
    got: &v1::GetSpecResponse,
    directory: &Path,
    printer: Printer,
) -> Result<(), Failure> {
    let loaded = spec::load(&got.spec).map_err(Failure::invalid)?;
    let write = |name: &str, content: &str| {
        let path = directory.join(name);
        let written = file::write(&path, content.as_bytes(), file::PUBLIC);
        written.with_context(|| path.display().to_string())
    };
    file::make_directory(directory).with_context(|| directory.display().to_string())?;
    let files = loaded.spec.files.iter();
    let kept = files.filter(|(_, file)| file.kept().is_some());
    let names: Vec<_> = kept.map(|(name, _)| name.clone()).collect();
    for name in &names {
        let request = client.request(v1::GetSpecFilesRequest {
            revision: got.revision.clone().unwrap_or_default().revision,
            name: name.clone(),
        });
        let file = answer(client.admin.get_spec_files(request).await)?.files;
        let file = file.into_iter().next().unwrap_or_default();
        write(name, &file.content)?;
    }
    write("spec.yaml", &got.spec)?;
    printer.answer(got, |_| {
        let count = names.len();
        format!(
            "wrote to {}: spec.yaml and {count} other files",
            directory.display()
        )
    })
}

/// One example as it is; several as documents of one text, behind a list of them.
fn examples(chosen: &[Example]) -> String {
    if let [one] = chosen {
        return one.spec.trim_end().to_owned();
    }
    let width = chosen.iter().map(|example| example.name.len()).max();
    let width = width.unwrap_or_default();
    let list = chosen.iter().map(|example| {
        let (name, title) = (example.name, example.title());
        format!("#   {name:width$}  {title}\n")
    });
    let specs = chosen.iter().map(|example| {
        let (name, spec) = (example.name, example.spec.trim_end());
        format!("\n---\n# hafleet spec examples {name} > {name}.yaml\n{spec}\n")
    });
    let head = "# Example specs. Print a single one with `hafleet spec examples NAME`:\n";
    let text: String = [head.to_owned()]
        .into_iter()
        .chain(list)
        .chain(specs)
        .collect();
    text.trim_end().to_owned()
}

fn history_table(history: &v1::ListSpecHistoryResponse) -> String {
    if history.revisions.is_empty() {
        return "the fleet has no spec yet; create one with `hafleet apply FILE`".to_owned();
    }
    let mut line = history.revisions.clone();
    for tried in history.tried.iter().map(tried) {
        let seconds = |info: &v1::RevisionInfo| info.written_at.as_ref().map(|at| at.seconds);
        let is_later = |info: &&v1::RevisionInfo| seconds(info) >= seconds(&tried);
        let place = line.iter().take_while(is_later).count();
        line.insert(place, tried);
    }
    let line = info_table(&line);
    if history.conflicts.is_empty() {
        return line;
    }
    let (others, own): (Vec<_>, Vec<_>) = history
        .conflicts
        .iter()
        .cloned()
        .partition(|lost| is_of_another_fleet(lost, history.revisions.first()));
    let mut parts = vec![line];
    if !own.is_empty() {
        parts.push(format!("lost in a conflict:\n{}", info_table(&own)));
    }
    if !others.is_empty() {
        parts.push(format!(
            "lost revisions from another fleet:\n{}",
            info_table(&others)
        ));
    }
    parts.join("\n\n")
}

/// What nodes ran before the others and was taken back, as a line among the revisions.
fn tried(tried: &v1::TakenBack) -> v1::RevisionInfo {
    let by = tried.provenance.clone().unwrap_or_default();
    let nodes = tried.node_ids.join(", ");
    let ended = format!("rolled back on {nodes}: {}", tried.reason);
    let words = [by.comment, ended];
    let words = words.iter().filter(|words| !words.is_empty());
    v1::RevisionInfo {
        revision: "canary".to_owned(),
        digest: tried.digest.clone(),
        author: by.author,
        comment: words.cloned().collect::<Vec<_>>().join("; "),
        written_at: tried.at,
        ..v1::RevisionInfo::default()
    }
}

/// Whether a conflict was written in another fleet than the newest revision was.
pub(crate) fn is_of_another_fleet(
    lost: &v1::RevisionInfo,
    newest: Option<&v1::RevisionInfo>,
) -> bool {
    let own = newest.map_or("", |newest| newest.origin.as_str());
    !own.is_empty() && !lost.origin.is_empty() && lost.origin != own
}

/// Revisions, a line each.
pub(crate) fn info_table(infos: &[v1::RevisionInfo]) -> String {
    let header = ["revision", "written", "author", "digest", "comment"];
    let row = |info: &v1::RevisionInfo| {
        let digest: String = info.digest.chars().take(8).collect();
        vec![
            plain(&info.revision),
            plain(written(info)),
            plain(&info.author),
            plain(digest),
            plain(&info.comment),
        ]
    };
    print::table(&header, infos.iter().map(row).collect())
}

fn written(info: &v1::RevisionInfo) -> String {
    time_words(info.written_at.as_ref())
}

/// A time as people read it, in UTC.
pub(crate) fn time_words(at: Option<&pbjson_types::Timestamp>) -> String {
    let at = at.and_then(|at| jiff::Timestamp::from_second(at.seconds).ok());
    at.map_or_else(|| "-".to_owned(), |at| at.to_string())
}
