//! How a roll is done.

use std::fmt;
use std::str::FromStr;
use std::time::Duration;

use hafleet_query::Share;
use serde::{Deserialize, Serialize};

use super::args::RollArgs;
use crate::failure::Failure;

/// How many servers are out of service at once.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(untagged)]
pub(crate) enum AtATime {
    /// So many.
    Count(u32),
    /// A share of the active ones, rounded down, and one in any case.
    Share {
        /// In millionths.
        millionths: u32,
    },
}

impl AtATime {
    fn of(self, active: u32) -> u32 {
        let count = match self {
            Self::Count(count) => count,
            Self::Share { millionths } => {
                let product = u64::from(millionths) * u64::from(active);
                u32::try_from(product / 1_000_000).unwrap_or(u32::MAX)
            }
        };
        count.max(1)
    }
}

impl FromStr for AtATime {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let wrong = || {
            format!("invalid number of servers {text:?}: expected a number such as 2, or a percentage such as 25%")
        };
        if text.ends_with('%') {
            let share: Share = text.parse().map_err(|_| wrong())?;
            let millionths = Some(share.millionths()).filter(|share| *share > 0);
            return Ok(Self::Share {
                millionths: millionths.ok_or_else(wrong)?,
            });
        }
        let count = text.parse().ok().filter(|count| *count > 0);
        count.map(Self::Count).ok_or_else(wrong)
    }
}

impl fmt::Display for AtATime {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Count(count) => count.fmt(f),
            Self::Share { millionths } => write!(f, "{}%", f64::from(*millionths) / 10_000.0),
        }
    }
}

/// How a roll is done. What is none follows from how many servers there are.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Plan {
    /// How many servers are out of service at once.
    at_a_time: Option<AtATime>,
    /// The share of active servers that has to stay up, in millionths.
    min_up_millionths: Option<u32>,
    /// How long sessions have to end.
    pub(super) drain_timeout: Duration,
    /// How long the command may take.
    pub(super) command_timeout: Duration,
    /// How long a server stays out after the command.
    pub(super) settle: Duration,
    /// How long a server may take to be seen up.
    pub(super) up_timeout: Duration,
    /// What is run for each server.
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
    /// The plan of the command line: of the earlier roll's, or else of the usual one, what is not given again.
    pub(super) fn of(args: &RollArgs, earlier: Option<&Self>) -> Result<Self, Failure> {
        let earlier = earlier.cloned().unwrap_or_default();
        let min_up = args.min_up.map(Share::millionths);
        let plan = Self {
            at_a_time: args.at_a_time.or(earlier.at_a_time),
            min_up_millionths: min_up.or(earlier.min_up_millionths),
            drain_timeout: args.drain_timeout.unwrap_or(earlier.drain_timeout),
            command_timeout: args.command_timeout.unwrap_or(earlier.command_timeout),
            settle: args.settle.unwrap_or(earlier.settle),
            up_timeout: args.up_timeout.unwrap_or(earlier.up_timeout),
            command: match args.command.as_slice() {
                [] => earlier.command,
                command => command.to_vec(),
            },
        };
        if plan.command.is_empty() {
            return Err(Failure::invalid(
                "no command specified; put it after --, as in `hafleet backend roll app -- ssh {server} deploy.sh`",
            ));
        }
        plan.min_up(1)?;
        Ok(plan)
    }

    /// How many of `active` servers are out of service at once: a fifth, one at least and two at most, unless it was said.
    pub(super) fn at_a_time(&self, active: u32) -> u32 {
        let usual = AtATime::Count((active / 5).min(2));
        self.at_a_time.unwrap_or(usual).of(active)
    }

    /// The share of `active` servers that has to stay up: four fifths unless it was said. Of few servers that would be all, so
    /// that one of them may go.
    pub(super) fn min_up(&self, active: u32) -> Result<Share, Failure> {
        let usual = match active {
            2..5 => (active - 1) * 100 / active * 10_000,
            _ => 800_000,
        };
        let share = self.min_up_millionths.unwrap_or(usual);
        Share::from_millionths(share).map_err(Failure::invalid)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_is_not_said_lets_one_of_few_servers_go() {
        let plan = Plan::default();
        for (active, at_a_time, stay) in [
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
                (plan.at_a_time(active), needed),
                (at_a_time, stay),
                "with {active} active servers"
            );
        }
    }

    #[test]
    fn shares_are_rounded_down_to_one() {
        for (text, active, expected) in [
            ("2", 3, 2),
            ("25%", 10, 2),
            ("25%", 3, 1),
            ("100%", 7, 7),
            ("12.5%", 16, 2),
        ] {
            let at_a_time: AtATime = text.parse().unwrap();
            assert_eq!(at_a_time.of(active), expected, "{text} of {active}");
            assert_eq!(at_a_time.to_string(), text);
            let kept = serde_json::to_string(&at_a_time).unwrap();
            assert_eq!(serde_json::from_str::<AtATime>(&kept).unwrap(), at_a_time);
        }
        for text in ["0", "0%", "-1", "101%", "two", ""] {
            assert!(text.parse::<AtATime>().is_err(), "{text}");
        }
    }

    #[test]
    fn plans_of_earlier_versions_are_read() {
        let time = r#"{"secs": 5, "nanos": 0}"#;
        let text = format!(
            r#"{{"at_a_time": 3, "min_up_millionths": 500000, "drain_timeout": {time}, "command_timeout": {time},
                "settle": {time}, "up_timeout": {time}, "command": ["true"]}}"#
        );
        let plan: Plan = serde_json::from_str(&text).unwrap();
        assert_eq!(plan.at_a_time(100), 3);
        assert_eq!(plan.min_up(4).unwrap().of(4), 2);
    }
}
