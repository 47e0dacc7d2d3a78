//! `hafleet apply`: writes a spec revision, and optionally waits for every node to apply it.

use hafleet_api::v1;

use super::rollout::waves;
use super::write_output::{apply_failure, print_warnings};
use super::write_watcher::{WriteScope, WriteWatcher, finish};
use super::{client_impact, directory_parts, part_change, rollout};
use crate::client::{self, Client};
use crate::commands::args::ApplyArgs;
use crate::failure::Failure;
use crate::options::Target;
use crate::print::Printer;
use crate::spec_file::{SpecFile, with_file_contents};

/// Applies a spec, a team's parts or a haproxy.cfg.
///
/// A haproxy.cfg cannot express some settings, such as DNS, so it inherits them from the current spec. If another write
/// replaces that spec in the meantime, the command fails instead of writing outdated settings.
pub(crate) async fn apply(
    args: &ApplyArgs,
    target: &Target,
    printer: Printer,
) -> Result<(), Failure> {
    let mut file = SpecFile::read_input(&args.input)?;
    if let Some(selection) = &file.selection {
        return part_change::apply(selection, &file, args, target, printer).await;
    }

    let mut loaded = file.load()?;
    let referenced_files = file.read_referenced_files(&loaded)?;
    let mut client = Client::connect(target).await?;
    let inherited_revision = file.inherit_fleet_settings(&mut client).await?;
    if inherited_revision.is_some() {
        // The file's text now includes the inherited settings.
        loaded = file.load()?;
    }

    // Prompt if the write would remove teams' parts. Then prompt if it would remove anything that clients use.
    if let Some(warning) = directory_parts::compare(&mut client, &mut file).await? {
        directory_parts::confirm(warning, &file, args.write.consent, printer)?;
    }
    let has_rollout = loaded.spec.rollout.is_some();
    if !args.write.consent.yes {
        let proposed = with_file_contents(loaded.unmerged(), &referenced_files);
        let warning = client_impact::for_spec_change(&mut client, |_| proposed).await;
        args.write.consent.confirm(warning, printer)?;
    }

    let explicit_revision = args.write.expect.map(|revision| revision.to_string());
    // An empty string means that the write may replace any revision.
    let expected_revision = explicit_revision.or(inherited_revision).unwrap_or_default();
    if args.canary.is_requested() {
        return rollout::start(
            client,
            (&file, referenced_files),
            expected_revision,
            args,
            printer,
        )
        .await;
    }

    // `watcher` is `None` unless the command waits for the nodes to apply the write.
    let scope = WriteScope::of_spec(file.with_parts);
    let watcher = WriteWatcher::prepare(&mut client, &args.write, scope).await?;
    let mut request = v1::ApplySpecRequest {
        spec: file.text.clone(),
        expected_revision,
        comment: args.write.comment.clone(),
        force_without_majority: args.write.force_without_majority,
        spent: client::elapsed_since_start(),
        files: referenced_files,
        without_tests: args.without_tests,
        parts: file.part_texts(),
        with_parts: file.with_parts,
        watch: args.write.watch(),
        ..v1::ApplySpecRequest::default()
    };
    args.waves.add_to(&mut request, &args.write);
    // With `--wait`, the write waits for a rollout in progress to finish, and the spec may change during that wait.
    // `base_revision` is the spec's revision before the wait. Without `--overwrite`, it lets the leader reject this
    // write if the write would undo such a change.
    let base_revision = match &watcher {
        Some(watcher) if !args.waves.overwrite => Some(watcher.base_revision.as_str()),
        _ => None,
    };
    let response = waves::apply_queued(&mut client, request, base_revision, args.write.wait).await;
    let response = response.map_err(|status| apply_failure(&file, &status))?;
    print_warnings(&response.warnings, &file);

    // The leader started a rollout instead of writing the spec.
    if response.rollout.is_some() {
        return waves::finish(&mut client, &response, &args.write, printer).await;
    }
    waves::suggest_rollouts(has_rollout, &response);
    finish(client, &response, &args.write, watcher, printer).await
}
