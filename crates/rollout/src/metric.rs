//! The metrics, and the sequential test that turns them into alarms.
//!
//! The test compares two hypotheses about a proxy (frontend or backend). In the *tolerated* hypothesis, the proxy fails
//! at the highest acceptable rate, which derives from its *baseline* (its normal traffic). In the *suspected*
//! hypothesis, it fails several times as often. The *evidence* of a measurement interval is the log-likelihood ratio of
//! the two hypotheses. Positive evidence favours the suspected hypothesis.
//!
//! A [`Score`] sums the evidence of successive intervals, and never falls below zero (CUSUM: Page, "Continuous
//! inspection schemes", 1954). If requests are independent, a healthy proxy's score reaches `x` about once in `e^x`
//! intervals. Checking the score more often does not cause more such false alarms.

use crate::counters::{Counts, Ratio};

/// The suspected failure odds as a multiple of the tolerated odds. *Odds* are failures per success.
const ODDS_RATIO: f64 = 4.0;
/// Limits how fast a score rises, because failures come in bursts and are not independent. An interval that is longer
/// than two seconds gets only two seconds' allowance.
const MAX_EVIDENCE_PER_SECOND: f64 = 3.0;
/// [`Ratio::odds`] adds this many successes, so that a few failures in a tiny baseline do not inflate its odds.
const SMOOTHING: u64 = 10;
/// The tolerated multiple of the baseline's failure odds, unless the spec's `stop_at` overrides it.
pub(crate) const DEFAULT_FACTOR: f64 = 2.0;
/// The fraction of errors that is assumed for a proxy without a baseline.
const PRIOR_ERROR_FRACTION: f64 = 0.15;

/// A measure that can regress at a proxy. Alarms are reported in this order.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Metric {
    /// Most servers of a backend are down.
    Servers,
    /// Requests that got a 5xx response or no response.
    Errors,
    /// Failed attempts to reach a server, including those that a retry hid from the client.
    Connects,
    /// Servers are ejected, which keeps their failures from reaching the other metrics.
    Ejections,
    /// Failed TLS handshakes with clients.
    Handshakes,
    /// TCP connections that close before any data is sent to the client. HAProxy does not count them as errors.
    Empty,
    /// Responses with status 4xx, and connections that a rule rejected.
    Rejections,
    /// A frontend has reached `maxconn`.
    Saturation,
    /// A proxy has lost most of its usual requests.
    Traffic,
    /// Requests that a backend used to get match no route.
    Unrouted,
    /// Transfers that a client, a server or a timeout aborted.
    Aborts,
    Latency,
}

impl Metric {
    /// Returns the failed and total events in `counts`. Both are zero if the metric is not a ratio.
    pub(crate) fn ratio(self, counts: &Counts) -> Ratio {
        let closed_tcp = counts.completed.saturating_sub(counts.responses);
        match self {
            Self::Errors => Ratio::new(counts.failures(), counts.completed),
            Self::Connects => counts.attempts(),
            Self::Handshakes => Ratio::new(counts.failed_handshakes, counts.connections),
            Self::Empty => {
                let succeeded_or_rejected = counts.succeeded.saturating_add(counts.rejections);
                Ratio::new(closed_tcp.saturating_sub(succeeded_or_rejected), closed_tcp)
            }
            Self::Rejections => Ratio::new(counts.rejections, counts.completed),
            Self::Aborts => Ratio::new(counts.aborts.min(counts.completed), counts.completed),
            Self::Servers
            | Self::Ejections
            | Self::Saturation
            | Self::Traffic
            | Self::Unrouted
            | Self::Latency => Ratio::default(),
        }
    }

    /// Returns the failure odds that are tolerated on top of the baseline.
    pub(crate) fn slack(self) -> f64 {
        match self {
            Self::Errors => 0.005,
            Self::Handshakes => 0.01,
            _ => 0.05,
        }
    }

    /// Returns the failure odds that are assumed for a proxy without a baseline.
    pub(crate) fn prior(self) -> f64 {
        match self {
            Self::Errors | Self::Connects => PRIOR_ERROR_FRACTION / (1.0 - PRIOR_ERROR_FRACTION),
            _ => 1.0,
        }
    }
}

impl Ratio {
    pub(crate) fn odds(self) -> f64 {
        let succeeded = self.all.saturating_sub(self.failed);
        self.failed as f64 / succeeded.saturating_add(SMOOTHING) as f64
    }

    /// Returns the evidence that the failure odds are far above `tolerated`.
    pub(crate) fn evidence(self, tolerated: f64) -> f64 {
        // This is the binomial log-likelihood ratio of the two hypotheses. Given the odds, each event (a trial) fails
        // with probability `odds / (1 + odds)`.
        let per_trial = ((1.0 + ODDS_RATIO * tolerated) / (1.0 + tolerated)).ln();
        self.failed as f64 * ODDS_RATIO.ln() - self.all as f64 * per_trial
    }

    /// Returns whether failures are significantly more frequent than in `reference`, without accumulating a `Score`.
    pub fn is_worse_than(self, reference: Self) -> bool {
        const MIN_EVIDENCE: f64 = 12.0;
        let tolerated = DEFAULT_FACTOR * reference.odds() + Metric::Errors.slack();
        reference.all > 0 && self.evidence(tolerated) >= MIN_EVIDENCE
    }
}

/// Returns the evidence that a Poisson `count` has the mean `suspected` rather than `tolerated`.
pub(crate) fn poisson_evidence(count: f64, tolerated: f64, suspected: f64) -> f64 {
    count * (suspected / tolerated).ln() + tolerated - suspected
}

#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Score(pub(crate) f64);

impl Score {
    pub(crate) fn add(&mut self, evidence: f64, seconds: f64) {
        let limit = MAX_EVIDENCE_PER_SECOND * seconds.min(2.0);
        self.0 = (self.0 + evidence.min(limit)).max(0.0);
    }
}
