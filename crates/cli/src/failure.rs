//! How a command fails: its words, and the exit status that scripts act on.

use std::fmt;
use std::process::ExitCode;

use hafleet_api::failure::findings;
use tonic::{Code, Status};

use crate::print::note;

/// The command's exit status (`hafleet --help`).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Exit {
    /// 1: it was tried and failed.
    Failed = 1,
    /// 2: wrong usage, or an invalid file.
    Invalid = 2,
    /// 3: refused: revision conflict, no majority, not allowed.
    Refused = 3,
    /// 4: nobody was reached, or not in time.
    Unreachable = 4,
}

impl From<Exit> for ExitCode {
    fn from(exit: Exit) -> Self {
        Self::from(exit as u8)
    }
}

/// Why a command ended without doing what it was asked.
#[derive(Debug)]
pub(crate) struct Failure {
    /// The exit status.
    pub exit: Exit,
    message: String,
}

impl Failure {
    /// A failure with its words.
    pub(crate) fn new(exit: Exit, message: impl fmt::Display) -> Self {
        Self {
            exit,
            message: message.to_string(),
        }
    }

    /// Wrong usage or an invalid file.
    pub(crate) fn invalid(message: impl fmt::Display) -> Self {
        Self::new(Exit::Invalid, message)
    }

    /// What is to be said of a write that fewer than a majority have stored: a refusal, unless that was asked for.
    pub(crate) fn not_committed(stored: usize, known: u32, is_forced: bool) -> Result<(), Self> {
        let message = format!(
            "stored by {stored} of {known} known nodes only (no quorum): the change may be lost if \
             the other nodes accept another write first; see `hafleet status`"
        );
        if is_forced {
            note(&message);
            return Ok(());
        }
        Err(Self::new(Exit::Refused, message))
    }
}

/// How the messages of hyper and tonic begin when a connection breaks after the request was sent.
const HTTP2_ERRORS: [&str; 2] = ["http2 error", "h2 protocol error"];

impl From<&Status> for Failure {
    fn from(status: &Status) -> Self {
        let exit = match status.code() {
            Code::InvalidArgument => Exit::Invalid,
            Code::Aborted
            | Code::FailedPrecondition
            | Code::PermissionDenied
            | Code::Unauthenticated => Exit::Refused,
            Code::Unavailable | Code::DeadlineExceeded | Code::Cancelled => Exit::Unreachable,
            _ => Exit::Failed,
        };
        let mut message = status.message().to_owned();
        if HTTP2_ERRORS.iter().any(|start| message.starts_with(start)) {
            message = format!(
                "the connection to the agent broke during the call ({message}). If the command changes something, its outcome is unknown: check `hafleet status` before you repeat it"
            );
        }
        for finding in findings(status).iter().map(ToString::to_string) {
            // The message of a call with one fault may be that fault's own words.
            if finding != message {
                message = format!("{message}\n{finding}");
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
    fn broken_connection_is_reported_as_an_unknown_outcome() {
        let message = Failure::from(Status::unavailable("http2 error")).to_string();
        assert!(message.contains("outcome is unknown"), "{message}");
    }
}
