//! The built-in checks. Each node sends its data for a check as a [`PartialResult`]. The check turns each partial
//! result into a *verdict* with a Nagios-style status ([`CheckStatus`]). The [`CheckResult`] has the worst status of
//! all verdicts. From worst to best, the statuses are CRITICAL, UNKNOWN, WARNING and OK.
//!
//! In the protobuf messages, the status field is named `standing`.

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

use crate::answer::{CheckResult, CheckStatus, Datum, MAX_VERDICTS, Verdict};
use crate::partial_result::{GatheredResults, PartialResult, PartialResultRequest};
use crate::suggestion::suggestion;
use crate::tally::Tally;
pub use crate::v1::check_request::Check;
use crate::v1::least_servers::Least;
use crate::v1::{LeastServers, RollingRestartCheck, UpCheck};

impl Check {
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

    /// Returns the request for the data that the check needs from each node at time `now`.
    pub fn partial_result_request(&self, now: Timestamp) -> PartialResultRequest {
        let mut request = PartialResultRequest::default();
        match self {
            Self::RollingRestart(RollingRestartCheck { backend, .. })
            | Self::Up(UpCheck { backend, .. }) => request.backend = Some(backend.clone()),
            Self::RestartImpact(check) => request.servers.clone_from(&check.servers),
            Self::Converged(_) | Self::Health(_) => {}
            Self::Connections(_) => request.counters = true,
            Self::Certificates(check) => {
                let [warn_period, crit_period] = check.thresholds();
                request.certificates_until = Some(now + warn_period.max(crit_period));
            }
            Self::Security(_) => request.problems = true,
        }
        request
    }

    /// Combines the nodes' partial results into a result (the reduce step). If more than `allow_missing` nodes are
    /// missing, the result is UNKNOWN unless it is already CRITICAL.
    pub fn answer(&self, gathered: &GatheredResults, allow_missing: u32) -> CheckResult {
        let mut answer = match self {
            Self::RollingRestart(check) => restart::run(gathered, check),
            Self::RestartImpact(check) => impact::run(gathered, &check.servers),
            Self::Up(check) => up::run(gathered, check),
            Self::Converged(_) => converged::run(gathered),
            Self::Connections(check) => connections::run(gathered, check),
            Self::Certificates(check) => certificates::run(gathered, check),
            Self::Security(_) => security::run(gathered),
            Self::Health(_) => health::run(gathered),
        };
        answer.check = self.name().to_owned();
        answer.missing.clone_from(&gathered.missing);
        if let Some(reason) = gathered.missing_nodes_error(allow_missing) {
            let status = answer.standing().worst(CheckStatus::Unknown);
            // The reason replaces the summary, unless the result is CRITICAL. That summary stays true whatever the
            // missing nodes would report, so the reason is only appended.
            if status == CheckStatus::Unknown {
                answer.summary = reason;
            } else {
                answer.summary = format!("{}; {reason}", answer.summary);
            }
            answer.standing = status.into();
        }
        answer
    }
}

/// Creates an UNKNOWN result. [`Check::answer`] fills in the check's name later.
fn unknown_result(summary: impl Into<String>) -> CheckResult {
    CheckResult::unknown("", summary)
}

/// Builds a result that lists `verdicts` worst first and has their worst status. `performance` is Nagios perfdata.
fn from_verdicts(
    mut verdicts: Vec<Verdict>,
    summary: String,
    performance: Vec<Datum>,
) -> CheckResult {
    let status = verdicts
        .iter()
        .map(Verdict::standing)
        .fold(CheckStatus::Ok, CheckStatus::worst);
    verdicts.sort_by_key(|verdict| Reverse(verdict.standing().severity()));
    let omitted = verdicts.len().saturating_sub(MAX_VERDICTS);
    verdicts.truncate(MAX_VERDICTS);
    CheckResult {
        standing: status.into(),
        summary,
        performance,
        verdicts,
        omitted: u32::try_from(omitted).unwrap_or(u32::MAX),
        ..CheckResult::default()
    }
}

/// Returns one verdict per node, by applying `evaluate` to the node's server counts for `backend`. If no node has the
/// backend, returns `Err` with an UNKNOWN result for the whole check.
fn backend_verdicts(
    gathered: &GatheredResults,
    backend: &str,
    evaluate: impl Fn(&Tally) -> (CheckStatus, String),
) -> Result<Vec<Verdict>, Box<CheckResult>> {
    if gathered.lacks_backends() {
        let hint = unknown_backend_hint(gathered, backend);
        return Err(Box::new(unknown_result(format!(
            "unknown backend {backend:?}; {hint}"
        ))));
    }
    let verdict = |partial: &PartialResult| {
        // A tally holds one backend's server counts. Only `backend` was requested, so a partial result has at most one
        // tally.
        partial.verdict(match partial.message.tallies.first() {
            Some(tally) => evaluate(tally),
            None => (
                CheckStatus::Critical,
                format!("backend {backend} does not exist"),
            ),
        })
    };
    Ok(gathered.partial_results.iter().map(verdict).collect())
}

/// Suggests a name similar to `backend`. The names come from the nodes, which list some of their backends if they lack
/// the requested backend.
fn unknown_backend_hint(gathered: &GatheredResults, backend: &str) -> String {
    let mut names: Vec<_> = gathered
        .partial_results
        .iter()
        .flat_map(|partial| &partial.message.backends)
        .collect();
    names.sort_unstable();
    names.dedup();
    let names: Vec<_> = names.into_iter().map(String::as_str).collect();
    match names.is_empty() {
        true => "there are no backends".to_owned(),
        false => suggestion(
            backend,
            &names,
            "run `hafleet server list` to list the backends",
        ),
    }
}

fn count_with_status(verdicts: &[Verdict], status: CheckStatus) -> usize {
    verdicts
        .iter()
        .filter(|verdict| verdict.standing() == status)
        .count()
}

pub fn pluralize(count: impl Into<u64>, noun: &str) -> String {
    let count = count.into();
    if count == 1 {
        format!("1 {noun}")
    } else {
        format!("{count} {noun}s")
    }
}

/// A proportion from 0% to 100%, written as `80%` or `0.8`. It is stored in millionths, so that comparisons are exact.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Percentage(u32);

const MILLION: u32 = 1_000_000;

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{input:?} is not a percentage; expected 0% to 100%, or 0 to 1")]
pub struct PercentageError {
    input: String,
}

impl Percentage {
    /// # Errors
    /// Fails if `fraction` is NaN or outside 0 to 1.
    pub fn new(fraction: f64) -> Result<Self, PercentageError> {
        if (0.0..=1.0).contains(&fraction) {
            #[expect(
                clippy::cast_possible_truncation,
                clippy::cast_sign_loss,
                reason = "the value is between 0 and 1,000,000"
            )]
            return Ok(Self((fraction * f64::from(MILLION)).round() as u32));
        }
        Err(PercentageError {
            input: fraction.to_string(),
        })
    }

    /// Returns this percentage of `total`, rounded up.
    pub fn of(self, total: u32) -> u32 {
        let product = u64::from(self.0) * u64::from(total);
        u32::try_from(product.div_ceil(u64::from(MILLION))).unwrap_or(u32::MAX)
    }

    pub fn millionths(self) -> u32 {
        self.0
    }

    /// # Errors
    /// Fails if the value exceeds 1,000,000.
    pub fn from_millionths(millionths: u32) -> Result<Self, PercentageError> {
        if millionths <= MILLION {
            return Ok(Self(millionths));
        }
        Err(PercentageError {
            input: format!("{millionths} millionths"),
        })
    }
}

impl FromStr for Percentage {
    type Err = PercentageError;

    fn from_str(text: &str) -> Result<Self, PercentageError> {
        let invalid = || PercentageError {
            input: text.to_owned(),
        };
        let (number, scale) = match text.strip_suffix('%') {
            Some(percent) => (percent, 100.0),
            None => (text, 1.0),
        };
        let number: f64 = number.trim().parse().map_err(|_| invalid())?;
        Self::new(number / scale).map_err(|_| invalid())
    }
}

impl fmt::Display for Percentage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        // One percent is 10,000 millionths.
        write!(f, "{}%", f64::from(self.0) / 10_000.0)
    }
}

impl LeastServers {
    /// Returns the minimum number of servers out of `total`. Percentages are rounded up.
    pub fn resolve(&self, total: u32) -> u32 {
        match self.least {
            Some(Least::Count(count)) => count,
            Some(Least::Millionths(millionths)) => Percentage(millionths).of(total),
            None => 0,
        }
    }
}

impl FromStr for LeastServers {
    type Err = PercentageError;

    fn from_str(text: &str) -> Result<Self, PercentageError> {
        // An integer is a number of servers, so `1` means one server rather than 100%.
        let least = match text.parse() {
            Ok(count) => Least::Count(count),
            Err(_) => Least::Millionths(text.parse::<Percentage>()?.millionths()),
        };
        Ok(Self { least: Some(least) })
    }
}

#[cfg(test)]
#[path = "tests.rs"]
mod tests;
