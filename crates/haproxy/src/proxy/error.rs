//! The errors of [`super::Proxy`], by operation.

use std::time::Duration;

use hafleet_model::spec::Diagnostics;

use super::verify::VerifyError;
use crate::binary::{BinaryError, Version};
use crate::check::{CheckError, ToolError};
use crate::files::FileError;
use crate::handover::HandoverError;
use crate::process::{ServiceError, StartError};
use crate::runtime::RuntimeError;

/// A failure to open a [`super::Proxy`]. File errors may be transient. All other errors need an operator to fix them.
#[derive(Debug, thiserror::Error)]
pub enum OpenError {
    #[error(transparent)]
    Binary(#[from] BinaryError),
    #[error(transparent)]
    Files(#[from] FileError),
    /// The `process` setting, which selects how HAProxy is run, is invalid or incomplete.
    #[error("process = \"{mode}\": {reason}")]
    Process { mode: &'static str, reason: String },
    /// [`super::Settings::settle`], the time that a reload waits for TCP handshakes to complete, is too long. The
    /// setting has a maximum because new connections may be blocked during that wait.
    #[error("settle is {} ms, but the maximum is {} ms", configured.as_millis(), limit.as_millis())]
    SettleTooLong {
        configured: Duration,
        limit: Duration,
    },
}

/// A transient failure to query the state of a running HAProxy.
#[derive(Debug, thiserror::Error)]
#[error("failed to query HAProxy's runtime state")]
pub struct PlanError(#[from] pub RuntimeError);

/// A failure to apply a configuration. Both HAProxy and the file on disk keep the previous configuration.
#[derive(Debug, thiserror::Error)]
pub enum ApplyError {
    #[error("HAProxy rejected the configuration: {0}")]
    Invalid(Diagnostics),
    #[error(transparent)]
    Tool(#[from] ToolError),
    #[error(transparent)]
    Plan(#[from] PlanError),
    #[error(transparent)]
    Files(#[from] FileError),
    #[error(transparent)]
    Start(#[from] StartError),
    #[error("the new HAProxy process was not serving and was stopped")]
    Verify(#[from] VerifyError),
    /// The HAProxy binary has changed since the agent started and is no longer usable.
    #[error(transparent)]
    Binary(#[from] BinaryError),
    /// The binary was replaced after the configuration had been rendered. A retry must render it again.
    #[error("the HAProxy binary has just changed")]
    BinaryChanged,
    #[error("cannot render the configuration for the installed HAProxy {version}: {reason}")]
    Render { version: Version, reason: String },
    /// HAProxy runs under a service manager, which failed to start or reload it.
    #[error(transparent)]
    Service(#[from] ServiceError),
    /// The requested strategy for handing the listeners over to the new process is unavailable or failed.
    #[error(transparent)]
    Handover(#[from] HandoverError),
}

impl ApplyError {
    /// Returns whether a file operation failed, as it does on a full or read-only disk.
    pub(super) fn is_disk_failure(&self) -> bool {
        matches!(
            self,
            Self::Files(FileError::Io { .. }) | Self::Tool(ToolError::Write { .. })
        )
    }

    /// Returns whether retrying the same configuration is futile until an operator changes something.
    pub fn is_permanent(&self) -> bool {
        match self {
            Self::Invalid(_) => true,
            Self::Files(error) => matches!(error, FileError::SocketPathTooLong { .. }),
            Self::Handover(error) => matches!(error, HandoverError::Unavailable { .. }),
            Self::Tool(_)
            | Self::Plan(_)
            | Self::Start(_)
            | Self::Verify(_)
            | Self::Binary(_)
            | Self::BinaryChanged
            | Self::Render { .. }
            | Self::Service(_) => false,
        }
    }
}

impl From<CheckError> for ApplyError {
    fn from(error: CheckError) -> Self {
        match error {
            CheckError::Invalid(diagnostics) => Self::Invalid(diagnostics),
            CheckError::Tool(error) => Self::Tool(error),
        }
    }
}
