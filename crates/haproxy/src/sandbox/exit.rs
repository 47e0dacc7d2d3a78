//! Resource limits of a sandboxed child, and the interpretation of its exit status.

use std::fmt;
use std::os::unix::process::ExitStatusExt as _;
use std::process::ExitStatus;

use rustix::process::Signal;
use serde::{Deserialize, Serialize};

use super::EXIT_SETUP_FAILED;

/// The signals that stop or reload HAProxy. A command such as `pkill haproxy` also sends them to a running check.
const EXTERNAL_SIGNALS: [Signal; 7] = [
    Signal::HUP,
    Signal::INT,
    Signal::QUIT,
    Signal::KILL,
    Signal::USR1,
    Signal::USR2,
    Signal::TERM,
];

#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub(crate) struct ResourceLimits {
    /// Address space, in bytes.
    pub(crate) memory: u64,
    /// CPU time, in seconds.
    pub(crate) time: u64,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum ExitReason {
    /// The child exited, successfully or not, without being killed by a signal.
    Normal,
    /// The child could not restrict itself or perform the request. Contains its error message.
    SetupFailed(String),
    /// The child was killed at a resource limit. Contains a message that names the limit.
    LimitExceeded(String),
    /// Another process or the kernel's OOM killer sent this signal. That says nothing about the child's input.
    Killed(i32),
}

impl ExitReason {
    pub(crate) fn classify(status: ExitStatus, stderr: &str, limits: ResourceLimits) -> Self {
        if status.code() == Some(EXIT_SETUP_FAILED.into()) {
            return Self::SetupFailed(stderr.trim().to_owned());
        }
        let Some(signal) = status.signal() else {
            return Self::Normal;
        };
        if EXTERNAL_SIGNALS.map(Signal::as_raw).contains(&signal) {
            return Self::Killed(signal);
        }
        if signal == Signal::XCPU.as_raw() {
            let time = limits.time;
            return Self::LimitExceeded(format!(
                "exceeded the limit of {time} s of CPU time and was terminated"
            ));
        }
        let memory_mib = limits.memory >> 20;
        Self::LimitExceeded(match stderr {
            stderr if stderr.contains("memory allocation of") => {
                format!("exceeded the limit of {memory_mib} MiB of memory and was terminated")
            }
            stderr if stderr.contains("overflowed its stack") => format!(
                "nested too deeply: exceeded the limit of {} MiB of stack and was terminated",
                super::TEMPLATE_STACK_BYTES >> 20
            ),
            _ => format!(
                "nested too deeply or exceeded the limit of {memory_mib} MiB of memory, and was \
                 terminated (signal {signal})"
            ),
        })
    }
}

impl fmt::Display for ExitReason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Normal => f.write_str("the sandbox process exited without a response"),
            Self::SetupFailed(message) | Self::LimitExceeded(message) => f.write_str(message),
            Self::Killed(signal) => write!(f, "the sandbox process was killed by signal {signal}"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn message_names_the_exceeded_limit() {
        let limits = ResourceLimits {
            memory: 1 << 30,
            time: 30,
        };
        let classify =
            |status, stderr| ExitReason::classify(ExitStatus::from_raw(status), stderr, limits);
        let (xcpu, abort) = (Signal::XCPU.as_raw(), Signal::ABORT.as_raw());
        // The fatal signal, the child's stderr, and a fragment of the expected message.
        let cases = [
            (xcpu, "", "30 s of CPU time"),
            (
                abort,
                "memory allocation of 9 bytes failed",
                "1024 MiB of memory and was",
            ),
            (abort, "thread has overflowed its stack", "256 MiB of stack"),
            (Signal::SEGV.as_raw(), "", "nested too deeply or exceeded"),
        ];
        for (status, stderr, expected) in cases {
            let ExitReason::LimitExceeded(message) = classify(status, stderr) else {
                panic!("{expected}");
            };
            assert!(
                message.contains(expected) && message.contains("the limit"),
                "{message}"
            );
        }
        // A raw wait status has the exit code in its second byte.
        assert_eq!(classify(1 << 8, ""), ExitReason::Normal);
        let failed = i32::from(EXIT_SETUP_FAILED) << 8;
        assert_eq!(
            classify(failed, "setup failed\n"),
            ExitReason::SetupFailed("setup failed".to_owned())
        );
    }
}
