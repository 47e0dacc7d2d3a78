//! Counts what the clients and the servers observed in one run, and rejects a run that a busy machine has distorted.

use std::collections::BTreeMap;
use std::time::Duration;

use hafleet_tests::request::RequestError;
use serde::{Deserialize, Serialize};
use tokio::time::Instant;

use super::clients::{MAX_CLIENT_LAG, Outcome};
use super::plan::{Request, WARM_UP};
use super::scenario::{Fault, Metric, Scenario};
use super::servers::{Deliveries, Page};
use crate::measurement::percentile_ms;

/// Requests that are due this long before the fault also count, because they may still be in flight.
const IN_FLIGHT: Duration = Duration::from_millis(100);
/// A request is *slow* if it fails or takes longer than this. It is below the slow server's shortest response time.
const SLOW: Duration = Duration::from_millis(200);
/// The greatest median time that requests take to reach a server. A longer time means that the proxy waits for the CPU.
const MAX_MEDIAN_FORWARDING_MS: f64 = 25.0;

/// The observations of one run.
pub(super) struct Recording<'a> {
    /// The start of the warm-up.
    pub(super) start: Instant,
    pub(super) requests: &'a [Request],
    pub(super) outcomes: &'a [Outcome],
    pub(super) deliveries: &'a Deliveries,
}

/// The counts of one run, from the fault onwards.
#[derive(Debug, Default, Clone, Serialize, Deserialize)]
pub(super) struct Observation {
    pub(super) requests: u32,
    /// The failed requests by cause, except those for the broken page.
    pub(super) errors: BTreeMap<String, u32>,
    pub(super) slow: u32,
    pub(super) lost_sessions: u32,
    pub(super) deliveries: u32,
    pub(super) wrong_deliveries: u32,
    /// The number of POSTs that reached servers more than once.
    pub(super) repeated_posts: u32,
}

impl Observation {
    pub(super) fn failed(&self) -> u32 {
        self.errors.values().sum()
    }

    pub(super) fn figure(&self, metric: Metric) -> f64 {
        match metric {
            Metric::Failures => (self.failed() + self.lost_sessions + self.wrong_deliveries).into(),
            Metric::WrongDeliveries => self.wrong_deliveries.into(),
            Metric::SlowRequests => self.slow.into(),
            Metric::DeliveriesPerRequest => f64::from(self.deliveries) / f64::from(self.requests),
        }
    }
}

impl Recording<'_> {
    fn each_request(&self) -> impl Iterator<Item = ((&Request, &Outcome), &Vec<Instant>)> {
        let results = self.requests.iter().zip(self.outcomes);
        results.zip(&self.deliveries.times)
    }

    pub(super) fn count(&self) -> Observation {
        let mut counts = Observation {
            wrong_deliveries: self.deliveries.wrong,
            ..Observation::default()
        };
        for ((request, outcome), deliveries) in self.each_request() {
            counts.repeated_posts += u32::from(request.is_post && deliveries.len() > 1);
            if request.due + IN_FLIGHT < WARM_UP {
                continue;
            }
            counts.requests += 1;
            counts.deliveries += u32::try_from(deliveries.len()).unwrap_or(u32::MAX);
            counts.lost_sessions += u32::from(outcome.lost_session && request.due >= WARM_UP);
            if request.page != Page::Broken {
                counts.slow += u32::from(outcome.error.is_some() || outcome.latency > SLOW);
                if let Some(error) = outcome.error {
                    *counts.errors.entry(error.to_string()).or_default() += 1;
                }
            }
        }
        counts
    }

    /// Fails if the counts would not reflect `scenario`.
    pub(super) fn validate(&self, scenario: &Scenario) -> Result<(), String> {
        let mut forwarding_times = Vec::new();
        for ((request, outcome), deliveries) in self.each_request() {
            if outcome.lag > MAX_CLIENT_LAG {
                return Err(format!("the client fell {:.0?} behind", outcome.lag));
            }
            let is_before_fault =
                scenario.initial.is_none() && request.due + outcome.latency < WARM_UP;
            match outcome.error {
                Some(error @ RequestError::Other(_)) => {
                    return Err(format!("a client failed: {error}; check `ulimit -Hn`"));
                }
                Some(error) if is_before_fault => {
                    return Err(format!("a request failed before the fault: {error}"));
                }
                _ => {}
            }
            let due = self.start + request.due;
            forwarding_times.extend(deliveries.first().map(|time| *time - due));
        }
        if forwarding_times.is_empty() {
            return Err("no request reached a server".to_owned());
        }
        // Slow headers delay every request.
        let median = percentile_ms(&forwarding_times, 50);
        if median > MAX_MEDIAN_FORWARDING_MS && !scenario.has_slow_headers() {
            return Err(format!(
                "the median request took {median:.0} ms to reach a server"
            ));
        }
        let mut faults = scenario.faults.iter().map(|(_, fault)| fault);
        let provokes =
            faults.any(|fault| matches!(fault, Fault::ProvokedErrors | Fault::CrashingRequest));
        if provokes && self.deliveries.provoked == 0 {
            return Err("no request of the misbehaving client reached a server".to_owned());
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use super::*;
    use crate::faults::scenario::SCENARIOS;

    const GET: Request = Request {
        due: WARM_UP,
        is_post: false,
        page: Page::Ordinary,
        cost: 100,
        user: 0,
        source: Ipv4Addr::LOCALHOST,
        keeps_alive: false,
    };
    const SUCCESS: Outcome = Outcome {
        error: None,
        lag: Duration::ZERO,
        latency: Duration::ZERO,
        lost_session: false,
    };
    const FAILURE: Outcome = Outcome {
        error: Some(RequestError::Status(500)),
        ..SUCCESS
    };

    /// Evaluates a run in which each request has an outcome and a number of deliveries.
    fn evaluate(run: &[(Request, Outcome, usize)]) -> Result<Observation, String> {
        let start = Instant::now();
        let times = run
            .iter()
            .map(|(request, _, count)| vec![start + request.due; *count]);
        let recording = Recording {
            start,
            requests: &Vec::from_iter(run.iter().map(|entry| entry.0)),
            outcomes: &Vec::from_iter(run.iter().map(|entry| entry.1)),
            deliveries: &Deliveries {
                times: times.collect(),
                ..Deliveries::default()
            },
        };
        recording
            .validate(&SCENARIOS[0])
            .map(|()| recording.count())
    }

    #[test]
    fn only_repeated_posts_count_as_repeated() {
        let post = Request {
            is_post: true,
            ..GET
        };
        let counts =
            evaluate(&[(post, SUCCESS, 2), (post, SUCCESS, 1), (GET, SUCCESS, 3)]).unwrap();
        assert_eq!((counts.repeated_posts, counts.deliveries), (1, 6));
    }

    #[test]
    fn broken_page_counts_only_if_it_ends_a_session() {
        let broken = Request {
            page: Page::Broken,
            ..GET
        };
        let moved = Outcome {
            lost_session: true,
            ..FAILURE
        };
        let counts =
            evaluate(&[(broken, FAILURE, 1), (broken, moved, 1), (GET, FAILURE, 1)]).unwrap();
        assert_eq!((counts.failed(), counts.figure(Metric::Failures)), (1, 2.0));
    }

    #[test]
    fn distorted_run_is_rejected() {
        let late = Outcome {
            lag: 2 * MAX_CLIENT_LAG,
            ..SUCCESS
        };
        assert!(evaluate(&[(GET, late, 1)]).is_err());
        let early = Request {
            due: Duration::ZERO,
            ..GET
        };
        assert!(evaluate(&[(early, FAILURE, 1)]).is_err());
        assert!(evaluate(&[(early, SUCCESS, 1)]).is_ok());
    }
}
