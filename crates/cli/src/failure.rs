//! The error type of all commands, and the exit statuses that scripts rely on.

use std::fmt;
use std::process::ExitCode;

use hafleet_api::failure::{diagnostics, may_take_effect};
use tonic::{Code, Status, TimeoutExpired};

/// The exit status of a failed command, as documented in `hafleet --help`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Exit {
    /// The operation was attempted and failed.
    Failed = 1,
    /// A usage error or an invalid file.
    Invalid = 2,
    /// The request was rejected and will not take effect: revision conflict, no quorum, or permission denied.
    Refused = 3,
    /// No agent was reachable, the operation timed out, or the outcome of a write is unknown.
    Unreachable = 4,
}

impl From<Exit> for ExitCode {
    fn from(exit: Exit) -> Self {
        Self::from(exit as u8)
    }
}

#[derive(Debug)]
pub(crate) struct Failure {
    pub exit: Exit,
    message: String,
}

impl Failure {
    pub(crate) fn new(exit: Exit, message: impl fmt::Display) -> Self {
        Self {
            exit,
            message: message.to_string(),
        }
    }

    pub(crate) fn invalid(message: impl fmt::Display) -> Self {
        Self::new(Exit::Invalid, message)
    }

    /// Turns a rejection into an unknown outcome, because an earlier step or attempt may have taken effect.
    pub(crate) fn after_possible_write(self) -> Self {
        match self.exit {
            Exit::Refused => Self::new(
                Exit::Unreachable,
                format_args!(
                    "{self}
an earlier write of this command may still take effect"
                ),
            ),
            _ => self,
        }
    }
}

/// The errors that hyper and tonic report if a connection breaks after the request was sent. Details may follow them.
const CONNECTION_ERRORS: [&str; 3] = ["http2 error", "h2 protocol error", "transport error"];

/// Maps a gRPC request field to the prefix of error messages about that field.
///
/// Users know command-line flags rather than request fields, so the prefix names the corresponding flag. The prefix is
/// empty if there is no single flag to name: the field is a positional argument, or its flag differs between commands.
const FIELD_PREFIXES: [(&str, &str); 10] = [
    ("account_key_pem", "--account-key: "),
    ("certificate_pem", ""),
    ("expected", ""),
    ("expected_digest", ""),
    ("lasting", "--for: "),
    ("networks", ""),
    ("node_id", ""),
    ("node_ids", ""),
    ("owner", "--owner: "),
    ("rolling_restart.at_a_time", "--at-a-time: "),
];

impl Failure {
    /// Rewrites an error about a field in [`FIELD_PREFIXES`] with that field's prefix. Returns `None` for other errors.
    pub(crate) fn for_renamed_field(status: &Status) -> Option<Self> {
        let [diagnostic] = <[_; 1]>::try_from(diagnostics(status)).ok()?;
        let (_, prefix) = FIELD_PREFIXES
            .iter()
            .find(|(field, _)| *field == diagnostic.path)?;
        // The error could instead be about a spec field of the same name. Only errors in a spec have a line number.
        let is_request_field = diagnostic.line.is_none();
        is_request_field.then(|| Self::invalid(format_args!("{prefix}{}", diagnostic.message)))
    }
}

/// Returns why a call got no response, or `None` if `message` is the agent's own.
fn missing_response(message: &str) -> Option<String> {
    if message == TimeoutExpired(()).to_string() {
        return Some("the agent did not respond in time; `--timeout` sets the limit".to_owned());
    }
    let is_broken = CONNECTION_ERRORS
        .iter()
        .any(|prefix| message.starts_with(prefix));
    is_broken.then(|| format!("the connection to the agent broke during the call ({message})"))
}

impl From<&Status> for Failure {
    fn from(status: &Status) -> Self {
        if let Some(failure) = Self::for_renamed_field(status) {
            return failure;
        }
        let mut exit = match status.code() {
            _ if may_take_effect(status) => Exit::Unreachable,
            Code::InvalidArgument => Exit::Invalid,
            Code::Aborted
            | Code::FailedPrecondition
            | Code::PermissionDenied
            | Code::Unauthenticated
            | Code::Unimplemented => Exit::Refused,
            Code::Unavailable | Code::DeadlineExceeded | Code::Cancelled => Exit::Unreachable,
            _ => Exit::Failed,
        };
        let mut message = status.message().to_owned();
        if status.code() == Code::Unimplemented {
            message = format!("an agent is too old for this command; upgrade it first ({message})");
        }
        if let Some(cause) = missing_response(&message) {
            // tonic reports some broken connections as `Unknown` or `Internal`.
            exit = Exit::Unreachable;
            message = format!(
                "{cause}. If the command changes something, its outcome is unknown: check `hafleet status` before you repeat it"
            );
        }
        for diagnostic in diagnostics(status).iter().map(ToString::to_string) {
            // The status message may be identical to the only diagnostic. Do not print it twice.
            if diagnostic != message {
                message = format!("{message}\n{diagnostic}");
            }
        }
        Self { exit, message }
    }
}

impl From<Status> for Failure {
    fn from(status: Status) -> Self {
        Self::from(&status)
    }
}

impl From<hafleet_api::Failure> for Failure {
    fn from(failure: hafleet_api::Failure) -> Self {
        Status::from(failure).into()
    }
}

impl From<anyhow::Error> for Failure {
    fn from(error: anyhow::Error) -> Self {
        Self::new(Exit::Failed, format!("{error:#}"))
    }
}

impl fmt::Display for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.message)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn errors_show_flag_names_instead_of_request_fields() {
        for (field, expected) in [
            ("lasting", "--for: too long"),
            ("rolling_restart.at_a_time", "--at-a-time: too long"),
            ("node_ids", "too long"),
            ("backend", "backend: too long"),
        ] {
            let failure = Failure::from(Status::from(hafleet_api::Failure::invalid(
                field, "too long",
            )));
            assert_eq!(failure.to_string(), expected);
            assert_eq!(failure.exit, Exit::Invalid);
        }
    }

    #[test]
    fn only_a_write_that_cannot_take_effect_is_a_rejection() {
        let (stored, known) = (1, 3);
        let uncommitted = Status::from(hafleet_api::Failure::NotCommitted { stored, known });
        assert_eq!(uncommitted.code(), Code::FailedPrecondition);
        assert_eq!(Failure::from(uncommitted).exit, Exit::Unreachable);

        let rejected = Failure::from(hafleet_api::Failure::OnHold);
        assert_eq!(rejected.exit, Exit::Refused);
        assert_eq!(rejected.after_possible_write().exit, Exit::Unreachable);
        let invalid = Failure::invalid("no such server");
        assert_eq!(invalid.after_possible_write().exit, Exit::Invalid);
    }

    #[test]
    fn call_without_a_response_is_reported_as_an_unknown_outcome() {
        for status in [
            Status::unavailable("http2 error"),
            Status::unknown("transport error"),
            Status::from_error(Box::new(TimeoutExpired(()))),
            Status::internal("h2 protocol error: error reading a body from connection"),
        ] {
            let failure = Failure::from(status);
            let message = failure.to_string();
            // Commands that wait, such as `node drain --wait`, retry only after this exit status.
            assert_eq!(failure.exit, Exit::Unreachable, "{message}");
            assert!(message.contains("outcome is unknown"), "{message}");
        }
    }
}
