//! Formats the responses, warnings and errors of spec writes.

use hafleet_api::failure::diagnostics;
use hafleet_api::{WriteResponse, v1};
use hafleet_model::spec::Diagnostic;
use tonic::Status;

use crate::failure::Failure;
use crate::print;
use crate::spec_file::SpecFile;

pub(super) const EXPOSURES: &str = "Exposes";
pub(super) const SIGN_IN_CHANGES: &str = "Sign-in changes";

pub(super) fn apply_failure(file: &SpecFile, status: &Status) -> Failure {
    with_skip_tests_hint(file.rpc_failure(status), status)
}

pub(super) fn with_skip_tests_hint(failure: Failure, status: &Status) -> Failure {
    // The diagnostic for a failed routing test has the path `tests[N]`. A longer path, such as `tests[N].url`, means
    // that the test itself is invalid. `--without-tests` does not help in that case.
    let is_failed_test =
        |Diagnostic { path, .. }: &Diagnostic| path.starts_with("tests[") && path.ends_with(']');
    match diagnostics(status).iter().any(is_failed_test) {
        true => Failure::new(
            failure.exit,
            format_args!("{failure}\npass --without-tests to apply it anyway"),
        ),
        false => failure,
    }
}

pub(super) fn print_warnings(warnings: &[v1::Finding], file: &SpecFile) {
    for warning in warnings {
        let warning = Diagnostic::from(warning.clone());
        print::note(&format!("{} (warning)", file.format_diagnostic(&warning)));
    }
}

/// Prints the warnings of a write whose spec is not from a local file.
pub(super) fn print_fleet_warnings(response: &v1::WriteSpecResponse) {
    for warning in &response.warnings {
        print::note(&format!("{} (warning)", Diagnostic::from(warning.clone())));
    }
}

pub(super) fn format_write(response: &v1::WriteSpecResponse) -> String {
    let revision = response.revision.clone().unwrap_or_default().revision;
    if response.unchanged && response.committed {
        return format!("revision {revision} already matches this spec; nothing was written");
    }
    let stored = format!(
        "revision {revision} stored by {} of {} nodes: {}",
        response.stored_by.len(),
        response.known_nodes,
        response.stored_by.join(", ")
    );
    with_access_changes(&stored, &response.exposures, &response.sign_in_changes)
}

/// Returns `items` below `title`, or an empty string if there are none.
pub(super) fn format_list(title: &str, items: &[String]) -> String {
    let lines = items.iter().map(|item| print::sanitize_line(item));
    match lines.collect::<Vec<_>>().as_slice() {
        [] => String::new(),
        lines => format!("{title}:\n  {}", lines.join("\n  ")),
    }
}

/// Appends the changes in who can reach the services, and in who can sign in to the fleet.
pub(super) fn with_access_changes(
    text: &str,
    exposures: &[String],
    sign_in_changes: &[String],
) -> String {
    let mut sections = vec![
        text.to_owned(),
        format_list(EXPOSURES, exposures),
        format_list(SIGN_IN_CHANGES, sign_in_changes),
    ];
    sections.retain(|section| !section.is_empty());
    sections.join("\n")
}

/// Fails unless a quorum has confirmed a write. A forced write only prints a warning.
pub(super) fn check_commit(response: &impl WriteResponse, is_forced: bool) -> Result<(), Failure> {
    match response.require_commit() {
        Err(failure) if is_forced => print::note(&failure.to_string()),
        result => result?,
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::failure::Exit;

    #[test]
    fn uncommitted_write_is_reported_as_possibly_effective() {
        let is_forced = false;
        let failure = check_commit(&v1::WriteSpecResponse::default(), is_forced).unwrap_err();
        assert_eq!(failure.exit, Exit::Unreachable);
        let message = failure.to_string();
        assert!(message.contains("can still take effect"), "{message}");
    }
}
