//! The settings of a *roll*, which drains a backend's servers in batches and runs a command for each server. The
//! *active* servers are those that are not backup servers.

use std::fmt;
use std::str::FromStr;
use std::time::Duration;

use hafleet_query::Percentage;
use serde::{Deserialize, Serialize};

use super::args::RollArgs;
use crate::failure::Failure;

const MILLIONTHS_PER_PERCENT: u32 = 10_000;

/// The batch size: the number of servers that are out of service concurrently.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(untagged)]
pub(crate) enum BatchSize {
    Count(u32),
    /// A fraction of the active servers. The resulting count is rounded down, but is at least one.
    Fraction {
        millionths: u32,
    },
}

impl BatchSize {
    fn resolve(self, active: u32) -> u32 {
        let count = match self {
            Self::Count(count) => count,
            Self::Fraction { millionths } => {
                let product = u64::from(millionths) * u64::from(active);
                u32::try_from(product / 1_000_000).unwrap_or(u32::MAX)
            }
        };
        count.max(1)
    }
}

impl FromStr for BatchSize {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let invalid = || {
            format!(
                "invalid number of servers {text:?}: expected a number such as 2, or a percentage such as 25%"
            )
        };
        if text.ends_with('%') {
            let percentage: Percentage = text.parse().map_err(|_| invalid())?;
            return match percentage.millionths() {
                0 => Err(invalid()),
                millionths => Ok(Self::Fraction { millionths }),
            };
        }
        let count = text.parse().ok().filter(|count| *count > 0);
        count.map(Self::Count).ok_or_else(invalid)
    }
}

impl fmt::Display for BatchSize {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Count(count) => count.fmt(f),
            Self::Fraction { millionths } => {
                let percent = f64::from(*millionths) / f64::from(MILLIONTHS_PER_PERCENT);
                write!(f, "{percent}%")
            }
        }
    }
}

/// The settings of a roll. They are saved, so that an interrupted roll can be resumed. A field that is `None` gets a
/// default that depends on the number of active servers.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Plan {
    at_a_time: Option<BatchSize>,
    /// The fraction of active servers that must stay up, in millionths.
    min_up_millionths: Option<u32>,
    /// The maximum time to wait for a server's sessions to close.
    pub(super) drain_timeout: Duration,
    pub(super) command_timeout: Duration,
    /// The time that a server stays in maintenance after its command, so that the application can start.
    pub(super) settle: Duration,
    /// The maximum time to wait until all load balancers report a server as up.
    pub(super) up_timeout: Duration,
    pub(super) command: Vec<String>,
}

impl Default for Plan {
    fn default() -> Self {
        Self {
            at_a_time: None,
            min_up_millionths: None,
            drain_timeout: Duration::from_secs(60),
            command_timeout: Duration::from_secs(600),
            settle: Duration::from_secs(5),
            up_timeout: Duration::from_secs(120),
            command: Vec::new(),
        }
    }
}

impl Plan {
    /// Builds a plan from `args`. Omitted options come from the `previous` plan, or otherwise from the defaults.
    pub(super) fn from_args(args: &RollArgs, previous: Option<&Self>) -> Result<Self, Failure> {
        let base = previous.cloned().unwrap_or_default();
        let min_up = args.min_up.map(Percentage::millionths);
        let plan = Self {
            at_a_time: args.at_a_time.or(base.at_a_time),
            min_up_millionths: min_up.or(base.min_up_millionths),
            drain_timeout: args.drain_timeout.unwrap_or(base.drain_timeout),
            command_timeout: args.command_timeout.unwrap_or(base.command_timeout),
            settle: args.settle.unwrap_or(base.settle),
            up_timeout: args.up_timeout.unwrap_or(base.up_timeout),
            command: match args.command.as_slice() {
                [] => base.command,
                command => command.to_vec(),
            },
        };
        if plan.command.is_empty() {
            return Err(Failure::invalid(
                "no command specified; put it after --, as in `hafleet backend roll app -- ssh {server} deploy.sh`",
            ));
        }
        // Reject an out-of-range `min_up_millionths` now. The server count of 1 is arbitrary, and the result is unused.
        plan.min_up(1)?;
        Ok(plan)
    }

    /// Returns the batch size for `active` servers. The default is 20% of them, but at least 1 and at most 2.
    pub(super) fn batch_size(&self, active: u32) -> u32 {
        // `resolve` raises a count of 0 to 1.
        let default = BatchSize::Count((active / 5).min(2));
        self.at_a_time.unwrap_or(default).resolve(active)
    }

    /// Returns the fraction of `active` servers that must stay up. The default is 80%. For two to four servers, 80%
    /// would forbid taking any server out of service, so the default is all servers but one.
    pub(super) fn min_up(&self, active: u32) -> Result<Percentage, Failure> {
        let default_percent = match active {
            2..5 => (active - 1) * 100 / active,
            _ => 80,
        };
        let default = default_percent * MILLIONTHS_PER_PERCENT;
        let millionths = self.min_up_millionths.unwrap_or(default);
        Percentage::from_millionths(millionths).map_err(Failure::invalid)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn defaults_allow_rolling_small_backends() {
        let plan = Plan::default();
        for (active, expected_batch_size, expected_min_up) in [
            (1, 1, 1),
            (2, 1, 1),
            (3, 1, 2),
            (4, 1, 3),
            (5, 1, 4),
            (10, 2, 8),
            (99, 2, 80),
        ] {
            let needed = plan.min_up(active).unwrap().of(active);
            assert_eq!(
                (plan.batch_size(active), needed),
                (expected_batch_size, expected_min_up),
                "with {active} active servers"
            );
        }
    }

    #[test]
    fn batch_sizes_parse_resolve_and_serialize() {
        for (text, active, expected) in [
            ("2", 3, 2),
            ("25%", 10, 2),
            ("25%", 3, 1),
            ("100%", 7, 7),
            ("12.5%", 16, 2),
        ] {
            let at_a_time: BatchSize = text.parse().unwrap();
            assert_eq!(at_a_time.resolve(active), expected, "{text} of {active}");
            assert_eq!(at_a_time.to_string(), text);
            let json = serde_json::to_string(&at_a_time).unwrap();
            assert_eq!(serde_json::from_str::<BatchSize>(&json).unwrap(), at_a_time);
        }
    }

    #[test]
    fn invalid_batch_sizes_are_rejected() {
        for text in ["0", "0%", "-1", "101%", "two", ""] {
            assert!(text.parse::<BatchSize>().is_err(), "{text}");
        }
    }

    #[test]
    fn plans_of_earlier_versions_deserialize() {
        let time = r#"{"secs": 5, "nanos": 0}"#;
        let text = format!(
            r#"{{"at_a_time": 3, "min_up_millionths": 500000, "drain_timeout": {time}, "command_timeout": {time},
                "settle": {time}, "up_timeout": {time}, "command": ["true"]}}"#
        );
        let plan: Plan = serde_json::from_str(&text).unwrap();
        assert_eq!(plan.batch_size(100), 3);
        assert_eq!(plan.min_up(4).unwrap().of(4), 2);
    }
}
