//! `hafleet spec conflicts`: lists and dismisses revisions that were lost in write conflicts.

use hafleet_api::v1;

use super::members_args::ConflictsCommand;
use super::overrides::report_override_write;
use super::spec::revision_table;
use crate::client::{Client, into_message};
use crate::failure::Failure;
use crate::options::Target;
use crate::print::{self, Printer, plain};
use crate::times::format_timestamp;

pub(crate) async fn run(
    command: Option<ConflictsCommand>,
    target: &Target,
    printer: Printer,
) -> Result<(), Failure> {
    let mut client = Client::connect(target).await?;
    let Some(ConflictsCommand::Dismiss {
        revision,
        all,
        document,
        write,
    }) = command
    else {
        // Without `dismiss`, list the conflicts, which are part of the history response. `limit: 0` means no limit.
        let request = client.request(v1::ListSpecHistoryRequest { limit: 0 });
        let mut history = into_message(client.admin.list_spec_history(request).await)?;
        history.revisions.clear();
        return printer.print(&history, format_conflicts);
    };
    let request = client.request(v1::DismissConflictRequest {
        document: document.to_string(),
        revision: revision
            .as_ref()
            .map(ToString::to_string)
            .unwrap_or_default(),
        all,
        comment: write.comment.clone(),
        force_without_majority: write.force_without_majority,
    });
    let response = into_message(client.admin.dismiss_conflict(request).await)?;
    let summary = match revision {
        Some(revision) => format!("dismissed the conflict of revision {revision}"),
        None => format!("dismissed all conflicts of the {document}"),
    };
    report_override_write(&response, &summary, &write, printer)
}

fn format_conflicts(history: &v1::ListSpecHistoryResponse) -> String {
    let mut sections = Vec::new();
    sections.push(match history.conflicts.is_empty() {
        true => "no conflicts".to_owned(),
        false => format!(
            "{}\n\nRestore a revision with `hafleet rollback REVISION`, or dismiss it with `hafleet \
             spec conflicts dismiss REVISION`",
            revision_table(&history.conflicts)
        ),
    });
    if !history.dismissed.is_empty() {
        sections.push(format!(
            "dismissed:\n{}",
            dismissed_table(&history.dismissed)
        ));
    }
    sections.join("\n\n")
}

fn dismissed_table(dismissed: &[v1::DismissedConflict]) -> String {
    let row = |dismissed: &v1::DismissedConflict| {
        let (revision, provenance) = (
            dismissed.revision.clone().unwrap_or_default(),
            dismissed.provenance.clone().unwrap_or_default(),
        );
        vec![
            plain(&revision.revision),
            plain(&revision.author),
            plain(&provenance.author),
            plain(format_timestamp(provenance.since.as_ref())),
            plain(&provenance.comment),
        ]
    };
    let header = ["revision", "author", "dismissed by", "time", "comment"];
    print::table(&header, dismissed.iter().map(row).collect())
}
