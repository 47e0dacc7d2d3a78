//! Compares the parts in a spec directory with the fleet's, before `plan` or `apply` sends the directory.
//!
//! A *spec directory* contains `spec.yaml` and a `parts` directory with the teams' part files. These files replace the
//! fleet's parts only with `--with-parts`.

use super::part;
use crate::client::Client;
use crate::failure::{Exit, Failure};
use crate::print::{self, Printer, truncated_list};
use crate::prompt::ConfirmArgs;
use crate::spec_file::SpecFile;

/// Returns a warning about the differences between the directory's parts and the fleet's.
///
/// - With `--with-parts`, the warning names the parts that would be removed.
/// - Without it, the warning names all parts that differ, and only the unchanged parts stay in `file.parts`.
pub(super) async fn compare(
    client: &mut Client,
    file: &mut SpecFile,
) -> Result<Option<String>, Failure> {
    if file.with_parts {
        removed_parts_warning(client, file).await
    } else {
        load_unchanged_parts(client, file).await
    }
}

async fn removed_parts_warning(
    client: &mut Client,
    file: &SpecFile,
) -> Result<Option<String>, Failure> {
    let mut fleet_digests = part::fetch_digests(client, part::LATEST_REVISION).await?;
    for id in file.parts.keys() {
        fleet_digests.remove(id.as_str());
    }
    if fleet_digests.is_empty() {
        return Ok(None);
    }
    let without_file: Vec<_> = fleet_digests.into_keys().collect();
    let list = truncated_list(&without_file);
    Ok(Some(format!(
        "--with-parts removes the parts that have no file: {list}"
    )))
}

/// Reads the part files that match the fleet's parts into `file.parts`, and returns a warning about all other parts.
async fn load_unchanged_parts(
    client: &mut Client,
    file: &mut SpecFile,
) -> Result<Option<String>, Failure> {
    if !file.has_parts_directory() {
        return Ok(None);
    }
    // A team's broken file must not block a change of the fleet's spec.
    if let Err(failure) = file.read_parts() {
        return Ok(Some(format!(
            "the part files are ignored without --with-parts, but have errors:\n{failure}"
        )));
    }

    let mut fleet_digests = part::fetch_digests(client, part::LATEST_REVISION).await?;
    let mut differing = Vec::new();
    // The fleet's diagnostics about a part are shown with the name of its local file. That is only correct if the
    // fleet uses the text of that file, so drop all other files.
    file.parts.retain(|id, part| {
        let fleet_digest = fleet_digests.remove(id.as_str());
        let matches_fleet = fleet_digest == Some(part.loaded.digest().to_string());
        if !matches_fleet {
            differing.push(id.to_string());
        }
        matches_fleet
    });
    let without_file = fleet_digests.into_keys();
    differing.extend(without_file);
    if differing.is_empty() {
        return Ok(None);
    }
    let list = truncated_list(&differing);
    Ok(Some(format!(
        "the directory differs from the fleet in {list}; the fleet keeps its parts unless you pass --with-parts"
    )))
}

/// Prints the `warning` from [`compare`], and prompts if it is about removed parts.
///
/// A directory without any part is more likely an incomplete checkout than a request to remove every service. Removing
/// all parts therefore requires an empty `parts` directory, and either `--yes` or a prompt.
pub(super) fn confirm(
    warning: String,
    file: &SpecFile,
    consent: ConfirmArgs,
    printer: Printer,
) -> Result<(), Failure> {
    let is_deliberate = file.has_parts_directory() && (consent.yes || printer.can_prompt());
    if file.with_parts && file.parts.is_empty() && !is_deliberate {
        return Err(Failure::new(
            Exit::Refused,
            format_args!(
                "{warning}. These are all the fleet's parts; to remove them, keep an empty `parts` directory next to {} \
                 and pass --yes",
                file.name
            ),
        ));
    }
    if file.with_parts && !consent.yes {
        return consent.confirm(warning, printer);
    }
    print::note(&format!("{warning} (warning)"));
    Ok(())
}
