//! The questions that are built in. Each asks every load balancer for a small part, judges each for itself, and puts the
//! verdicts together: a *no* of one is a no of all, and what one does not know, nobody knows.

mod certificates;
mod connections;
mod converged;
mod health;
mod impact;
mod restart;
mod security;
mod up;

use std::cmp::Reverse;
use std::fmt;
use std::str::FromStr;

use jiff::Timestamp;

use crate::answer::{Answer, Datum, MOST_VERDICTS, Standing, Verdict};
use crate::part::{Asked, Part, Wanted};
use crate::suggestion::suggestion;
use crate::tally::Tally;
pub use crate::v1::check_request::Check;
use crate::v1::least_servers::Least;
use crate::v1::{LeastServers, RollingRestartCheck, UpCheck};

impl Check {
    /// Its name, as on the command line.
    pub fn name(&self) -> &'static str {
        match self {
            Self::RollingRestart(_) => "rolling-restart",
            Self::RestartImpact(_) => "restart-impact",
            Self::Up(_) => "up",
            Self::Converged(_) => "converged",
            Self::Connections(_) => "connections",
            Self::Certificates(_) => "certificates",
            Self::Security(_) => "security",
            Self::Health(_) => "health",
        }
    }

    /// What it needs of each load balancer at `now`.
    pub fn wanted(&self, now: Timestamp) -> Wanted {
        let mut wanted = Wanted::default();
        match self {
            Self::RollingRestart(RollingRestartCheck { backend, .. })
            | Self::Up(UpCheck { backend, .. }) => wanted.backend = Some(backend.clone()),
            Self::RestartImpact(check) => wanted.servers.clone_from(&check.servers),
            Self::Converged(_) | Self::Health(_) => {}
            Self::Connections(_) => wanted.figures = true,
            Self::Certificates(check) => {
                let [warn, crit] = check.limits();
                wanted.certificates_until = Some(now + warn.max(crit));
            }
            Self::Security(_) => wanted.problems = true,
        }
        wanted
    }

    /// The reduce: the answer out of what the load balancers said. More than `allow_missing` of them missing is no answer,
    /// unless it is no already.
    pub fn answer(&self, asked: &Asked, allow_missing: u32) -> Answer {
        let mut answer = match self {
            Self::RollingRestart(check) => restart::answer(asked, check),
            Self::RestartImpact(check) => impact::answer(asked, &check.servers),
            Self::Up(check) => up::answer(asked, check),
            Self::Converged(_) => converged::answer(asked),
            Self::Connections(check) => connections::answer(asked, check),
            Self::Certificates(check) => certificates::answer(asked, check),
            Self::Security(_) => security::answer(asked),
            Self::Health(_) => health::answer(asked),
        };
        answer.check = self.name().to_owned();
        answer.missing.clone_from(&asked.missing);
        if let Some(words) = asked.is_too_few(allow_missing) {
            let standing = answer.standing().and(Standing::Unknown);
            if standing == Standing::Unknown {
                answer.summary = words;
            } else {
                answer.summary = format!("{}; {words}", answer.summary);
            }
            answer.standing = standing.into();
        }
        answer
    }
}

/// An answer of verdicts: the worst of them, with the worst first in detail.
fn of_verdicts(mut verdicts: Vec<Verdict>, summary: String, performance: Vec<Datum>) -> Answer {
    let standing = verdicts
        .iter()
        .map(Verdict::standing)
        .fold(Standing::Ok, Standing::and);
    verdicts.sort_by_key(|verdict| Reverse(verdict.standing().weight()));
    let omitted = verdicts.len().saturating_sub(MOST_VERDICTS);
    verdicts.truncate(MOST_VERDICTS);
    Answer {
        standing: standing.into(),
        summary,
        performance,
        verdicts,
        omitted: u32::try_from(omitted).unwrap_or(u32::MAX),
        ..Answer::default()
    }
}

/// The verdicts on one backend, or why there are none: nobody has it.
fn on_backend(
    asked: &Asked,
    backend: &str,
    judge: impl Fn(&Tally) -> (Standing, String),
) -> Result<Vec<Verdict>, Box<Answer>> {
    if asked.lacks_backends() {
        let mut known: Vec<_> = asked
            .parts
            .iter()
            .flat_map(|part| &part.message.backends)
            .collect();
        known.sort_unstable();
        known.dedup();
        let known: Vec<_> = known.into_iter().map(String::as_str).collect();
        let has = match known.is_empty() {
            true => "there are no backends".to_owned(),
            false => suggestion(backend, &known, "run `hafleet servers` to list the backends"),
        };
        return Err(Box::new(Answer::unknown(
            "",
            format!("unknown backend {backend:?}; {has}"),
        )));
    }
    let verdict = |part: &Part| {
        part.verdict(match part.message.tallies.first() {
            Some(tally) => judge(tally),
            None => (Standing::Critical, format!("backend {backend} does not exist")),
        })
    };
    Ok(asked.parts.iter().map(verdict).collect())
}

/// How many of the load balancers say what.
fn of_standing(verdicts: &[Verdict], standing: Standing) -> usize {
    verdicts
        .iter()
        .filter(|verdict| verdict.standing() == standing)
        .count()
}

/// "1 server", "2 servers".
fn counted(count: impl Into<u64>, noun: &str) -> String {
    let count = count.into();
    if count == 1 {
        format!("1 {noun}")
    } else {
        format!("{count} {noun}s")
    }
}

/// A share of something, from nothing to all: `80%` or `0.8`. Kept in millionths, so that it can be compared.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Share(u32);

const WHOLE: u32 = 1_000_000;

/// Not a share.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{found:?} is not a percentage; expected 0% to 100%, or 0 to 1")]
pub struct ShareError {
    found: String,
}

impl Share {
    /// A share of 0 to 1.
    ///
    /// # Errors
    /// When it is less or more, or not a number.
    pub fn new(share: f64) -> Result<Self, ShareError> {
        if (0.0..=1.0).contains(&share) {
            #[expect(
                clippy::cast_possible_truncation,
                clippy::cast_sign_loss,
                reason = "the value is between 0 and 1,000,000"
            )]
            return Ok(Self((share * f64::from(WHOLE)).round() as u32));
        }
        Err(ShareError {
            found: share.to_string(),
        })
    }

    /// How many of `total` that is, rounded up.
    pub fn of(self, total: u32) -> u32 {
        let product = u64::from(self.0) * u64::from(total);
        u32::try_from(product.div_ceil(u64::from(WHOLE))).unwrap_or(u32::MAX)
    }

    /// In millionths.
    pub fn millionths(self) -> u32 {
        self.0
    }

    /// From millionths.
    ///
    /// # Errors
    /// When it is more than all.
    pub fn from_millionths(millionths: u32) -> Result<Self, ShareError> {
        if millionths <= WHOLE {
            return Ok(Self(millionths));
        }
        Err(ShareError {
            found: format!("{millionths} millionths"),
        })
    }
}

impl FromStr for Share {
    type Err = ShareError;

    fn from_str(text: &str) -> Result<Self, ShareError> {
        let wrong = || ShareError {
            found: text.to_owned(),
        };
        let (number, whole) = match text.strip_suffix('%') {
            Some(percent) => (percent, 100.0),
            None => (text, 1.0),
        };
        let number: f64 = number.trim().parse().map_err(|_| wrong())?;
        Self::new(number / whole).map_err(|_| wrong())
    }
}

impl fmt::Display for Share {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}%", f64::from(self.0) / 10_000.0)
    }
}

impl LeastServers {
    /// How many of `total` that is. Shares are rounded up.
    pub fn of(&self, total: u32) -> u32 {
        match self.least {
            Some(Least::Count(count)) => count,
            Some(Least::Millionths(share)) => Share(share).of(total),
            None => 0,
        }
    }
}

impl FromStr for LeastServers {
    type Err = ShareError;

    fn from_str(text: &str) -> Result<Self, ShareError> {
        let least = match text.parse() {
            Ok(count) => Least::Count(count),
            Err(_) => Least::Millionths(text.parse::<Share>()?.millionths()),
        };
        Ok(Self { least: Some(least) })
    }
}

#[cfg(test)]
#[path = "tests.rs"]
mod tests;
