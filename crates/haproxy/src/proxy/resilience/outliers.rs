//! Compares the recent requests of servers that share the traffic, and finds those that are clearly worse than their
//! peers. A fault of the requests or of the load affects all servers alike, so it produces no outlier.

use std::collections::VecDeque;
use std::iter::Sum;

use hafleet_statistics::Row;

/// The numbers of readings over which servers are compared. The longer windows are for backends with little traffic.
const WINDOWS: [usize; 9] = [1, 2, 4, 8, 16, RECENT_READINGS, 48, 64, MAX_READINGS];
pub(super) const RECENT_READINGS: usize = 32;
pub(super) const MAX_READINGS: usize = 96;
/// Once a window has this many requests of a server, and twice the least number of failures, older ones do not count.
const ENOUGH_REQUESTS: i64 = 50;
/// The greatest probability that an outlier is a coincidence.
const MAX_CHANCE: f64 = 1e-6;
/// The number of unanswered requests that has that probability, if the peers respond to as many.
const MIN_UNANSWERED: i64 = 14;
/// Healthy servers are assumed to fail at least this fraction of their requests.
const MIN_FAILURE_RATE: f64 = 0.02;

/// The attempts to send requests to a server, and their outcomes.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct Counts {
    pub(super) tried: i64,
    pub(super) answered: i64,
    /// Status 5xx, and connections that closed without a response.
    pub(super) failed: i64,
    /// Connections that could not be established.
    pub(super) refused: i64,
}

impl Counts {
    /// Reads the cumulative counts of a server.
    pub(super) fn from_row(row: Row<'_>) -> Self {
        let count = |column| row.field(column).and_then(|text| text.parse::<i64>().ok());
        let [tried, econ, eresp, wretr, wredis] =
            ["stot", "econ", "eresp", "wretr", "wredis"].map(|column| count(column).unwrap_or(0));
        let Some(errors) = count("hrsp_5xx") else {
            // In `tcp` mode, only connections can fail.
            let refused = econ + wretr + wredis;
            return Self {
                tried,
                answered: tried - refused,
                failed: 0,
                refused,
            };
        };
        let responses = ["hrsp_1xx", "hrsp_2xx", "hrsp_3xx", "hrsp_4xx"];
        // A retried response counts in both `wretr` and `wredis`, a retried connection only in `wredis`, and a reset
        // twice in `eresp`.
        Self {
            tried,
            answered: responses.into_iter().filter_map(count).sum(),
            failed: errors + wretr + eresp / 2,
            refused: econ + wredis - wretr,
        }
    }

    pub(super) fn since(self, earlier: Self) -> Self {
        self.combine(earlier, |now, earlier| now.saturating_sub(earlier).max(0))
    }

    fn combine(self, other: Self, operation: impl Fn(i64, i64) -> i64) -> Self {
        Self {
            tried: operation(self.tried, other.tried),
            answered: operation(self.answered, other.answered),
            failed: operation(self.failed, other.failed),
            refused: operation(self.refused, other.refused),
        }
    }

    fn failure_rate(self) -> f64 {
        float(self.failed) / float((self.failed + self.answered).max(1))
    }
}

impl Sum for Counts {
    fn sum<I: Iterator<Item = Self>>(counts: I) -> Self {
        counts.fold(Self::default(), |sum, next| {
            sum.combine(next, i64::saturating_add)
        })
    }
}

/// The recent traffic of a server.
#[derive(Debug, Default)]
pub(super) struct History {
    /// The counts between consecutive readings, newest first.
    pub(super) counts: VecDeque<Counts>,
    /// The number of requests in progress.
    pub(super) open: i64,
}

impl History {
    pub(super) fn last(&self, readings: usize) -> Counts {
        self.counts.iter().take(readings).copied().sum()
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Fault {
    /// The server refuses connections, while a peer accepts all of its own.
    Refuses,
    /// Requests pile up at the server without a response, while the median peer responds.
    Hangs,
    /// The server fails at least half of its requests, which its peers' failure rate cannot explain.
    Fails,
}

/// Returns the fault of each of `servers`, if it has one that has affected at least `min_failures` requests.
pub(super) fn find(servers: &[&History], min_failures: i64) -> Vec<Option<Fault>> {
    let mut faults = vec![None; servers.len()];
    let last = |readings| Vec::from_iter(servers.iter().map(|server| server.last(readings)));
    let overall = last(RECENT_READINGS);
    let overall_total: Counts = overall.iter().copied().sum();
    if servers.len() < 2 || overall_total.answered == 0 {
        return faults;
    }
    let open = servers.iter().map(|server| float(server.open));
    let mean_open = open.sum::<f64>() / float(i64::try_from(servers.len()).unwrap_or(i64::MAX));
    let mut is_decided = vec![false; servers.len()];
    for readings in WINDOWS {
        if is_decided.iter().all(|is_decided| *is_decided) {
            break;
        }
        let counts = last(readings);
        let total: Counts = counts.iter().copied().sum();
        let has_working_peer = counts
            .iter()
            .any(|peer| peer.answered > 0 && peer.refused == 0);
        // An outlier has the fewest responses, so this is the median of its peers.
        let mut answered = Vec::from_iter(counts.iter().map(|server| server.answered));
        let typical = *answered.select_nth_unstable(servers.len().div_ceil(2)).1;
        for (index, own) in counts.into_iter().enumerate() {
            if is_decided[index] {
                continue;
            }
            let is_unlikely = || {
                let peers = [total.since(own), overall_total.since(overall[index])];
                let rates = peers.into_iter().map(Counts::failure_rate);
                chance(own, rates.fold(MIN_FAILURE_RATE, f64::max)) < MAX_CHANCE
            };
            faults[index] = if own.answered == 0 && own.refused >= min_failures && has_working_peer
            {
                Some(Fault::Refuses)
            } else if own.answered + own.failed + own.refused == 0
                && own.tried.min(typical) >= MIN_UNANSWERED.max(min_failures)
                // A new server has not finished a long poll yet, but it also has fewer in progress than its peers.
                && float(servers[index].open) > mean_open
            {
                Some(Fault::Hangs)
            } else if typical > 0 && own.failed >= own.answered.max(min_failures) && is_unlikely() {
                Some(Fault::Fails)
            } else {
                None
            };
            is_decided[index] = faults[index].is_some()
                || own.answered + own.failed >= ENOUGH_REQUESTS.max(2 * min_failures);
        }
    }
    faults
}

/// Returns Chernoff's bound on the probability of at least the failures in `counts`, if requests fail at `rate`.
fn chance(counts: Counts, rate: f64) -> f64 {
    let observed = counts.failure_rate();
    if observed <= rate {
        return 1.0;
    }
    let term = |count, ratio: f64| {
        if count > 0 {
            float(count) * ratio.ln()
        } else {
            0.0
        }
    };
    (term(counts.failed, rate / observed) + term(counts.answered, (1.0 - rate) / (1.0 - observed)))
        .exp()
}

pub(super) fn float(count: i64) -> f64 {
    f64::from(i32::try_from(count).unwrap_or(i32::MAX))
}
