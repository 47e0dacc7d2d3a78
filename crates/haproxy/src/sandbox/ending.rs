//! What it means that a child ended before it was done.

use std::fmt;
use std::os::unix::process::ExitStatusExt as _;
use std::process::ExitStatus;

use rustix::process::Signal;
use serde::{Deserialize, Serialize};

use super::NOT_DONE;

/// What a child may use.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub(crate) struct Limits {
    /// Address space, in bytes.
    pub(crate) memory: u64,
    /// Processor time, in seconds.
    pub(crate) time: u64,
}

/// Why a child ended.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Ending {
    /// It ended by itself, as programs do.
    ByItself,
    /// It could not give up its rights, or not do what it was told, in its own words.
    NotDone(String),
    /// It reached a limit, which this names.
    Limit(String),
}

impl Ending {
    /// What `status` means of a child that had `limits` and wrote `words`.
    pub(crate) fn of(status: ExitStatus, words: &str, limits: Limits) -> Self {
        if status.code() == Some(NOT_DONE.into()) {
            return Self::NotDone(words.trim().to_owned());
        }
        let Some(signal) = status.signal() else {
            return Self::ByItself;
        };
        let is = |all: &[Signal]| all.iter().any(|other| other.as_raw() == signal);
        if is(&[Signal::XCPU, Signal::KILL]) {
            let time = limits.time;
            return Self::Limit(format!(
                "exceeded the limit of {time} s of CPU time and was terminated"
            ));
        }
        let memory = limits.memory >> 20;
        Self::Limit(match words {
            words if words.contains("memory allocation of") => format!(
                "exceeded the limit of {memory} MiB of memory and was terminated"
            ),
            words if words.contains("overflowed its stack") => format!(
                "nested too deeply: exceeded the limit of {} MiB of stack and was terminated",
                super::STACK >> 20
            ),
            _ => format!(
                "nested too deeply or exceeded the limit of {memory} MiB of memory, and was \
                 terminated (signal {signal})"
            ),
        })
    }
}

impl fmt::Display for Ending {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::ByItself => f.write_str("the sandbox process exited without a response"),
            Self::NotDone(words) | Self::Limit(words) => f.write_str(words),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_limit_is_named() {
        let limits = Limits {
            memory: 1 << 30,
            time: 30,
        };
        let ended = |status, words| Ending::of(ExitStatus::from_raw(status), words, limits);
        let (xcpu, abort) = (Signal::XCPU.as_raw(), Signal::ABORT.as_raw());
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
        for (status, words, expected) in cases {
            let Ending::Limit(limit) = ended(status, words) else {
                panic!("{expected}");
            };
            assert!(
                limit.contains(expected) && limit.contains("the limit"),
                "{limit}"
            );
        }
        assert_eq!(ended(1 << 8, ""), Ending::ByItself);
        let failed = i32::from(NOT_DONE) << 8;
        assert_eq!(ended(failed, "no\n"), Ending::NotDone("no".to_owned()));
    }
}
