//! A ten-minute history of this node's request rate, error rate and response time, for troubleshooting without a
//! monitoring system.
//!
//! Response times come from the statistics that [`crate::health`] already polls.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use hafleet_api::v1;
use hafleet_haproxy::Inspector;
use hafleet_query::statistics::Figures;
use hafleet_query::{RowKind, Statistics};
use hafleet_state::{Activation, Outcome, Pace, Reconcile};
use parking_lot::Mutex;
use tokio::time::Instant;

const STEP: Duration = Duration::from_secs(10);
/// Ten minutes of samples.
const MOST: usize = 60;

pub(crate) const PACE: Pace = Pace {
    interval: STEP,
    first_pause: STEP,
    longest_pause: STEP,
};

/// A shared handle to the history.
#[derive(Debug, Clone, Default)]
pub(crate) struct Activity(Arc<Mutex<Seen>>);

#[derive(Debug, Default)]
struct Seen {
    kept: VecDeque<v1::Activity>,
    last: Option<(Instant, Figures)>,
    /// The latest backend timings, followed by those at the previous sample.
    times: Times,
    times_before: Times,
}

/// The total request count and the recent mean response time, in milliseconds, of each backend.
type Times = BTreeMap<String, (u64, u64)>;

impl Activity {
    /// Returns the samples, oldest first.
    pub(crate) fn newest(&self) -> Vec<v1::Activity> {
        self.0.lock().kept.iter().copied().collect()
    }

    /// Records the response times in the backend rows of `statistics`.
    pub(crate) fn see(&self, statistics: &Statistics) {
        let times = statistics.of(RowKind::Backend).map(|row| {
            let number = |name| row.number(name).unwrap_or_default();
            let mean = ["qtime", "ctime", "rtime"].map(number).iter().sum();
            (row.proxy().to_owned(), (number("stot"), mean))
        });
        self.0.lock().times = times.collect();
    }

    /// Appends a sample, computed from the cumulative counters of all HAProxy processes.
    fn count(&self, counters: Figures, now: Instant) {
        let mut state = self.0.lock();
        let last = state.last.replace((now, counters));
        let times = state.times.clone();
        let times_before = std::mem::replace(&mut state.times_before, times);
        let Some((last_at, before)) = last else { return };
        let seconds = (now - last_at).as_secs_f64().max(1.0);
        let rate = |now: u64, before: u64| float(now.saturating_sub(before)) / seconds;
        let sample = v1::Activity {
            at: Some(pbjson_types::Timestamp {
                seconds: jiff::Timestamp::now().as_second(),
                nanos: 0,
            }),
            requests: rate(counters.requests, before.requests),
            errors: rate(counters.errors, before.errors),
            response_ms: response_ms(&state.times, &times_before),
        };
        state.kept.push_back(sample);
        if state.kept.len() > MOST {
            state.kept.pop_front();
        }
    }
}

/// Returns the mean response time weighted by the requests since `before`, or `None` if there were none.
fn response_ms(times: &Times, before: &Times) -> Option<f64> {
    let (mut requests, mut time) = (0, 0.0);
    for (name, (total, mean)) in times {
        let earlier = before.get(name).map_or(0, |(total, _)| *total);
        // A reload resets the counter, so the whole total is new.
        let new = total.checked_sub(earlier).unwrap_or(*total);
        requests += new;
        time += float(new) * float(*mean);
    }
    (requests > 0).then(|| time / float(requests))
}

pub(crate) struct ActivityLoop {
    pub(crate) inspector: Inspector,
    pub(crate) activity: Activity,
}

impl Reconcile for ActivityLoop {
    const NAME: &'static str = "activity";

    async fn reconcile(&mut self, _: Activation) -> Outcome {
        match self.inspector.figures().await {
            Ok(figures) => {
                self.activity.count(figures.all, Instant::now());
                Outcome::Done
            }
            // The data plane reports the failure. The next sample covers the gap.
            Err(_) => Outcome::Inert("HAProxy statistics are unavailable"),
        }
    }
}

fn float(number: u64) -> f64 {
    f64::from(u32::try_from(number).unwrap_or(u32::MAX))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn page(fast: u64, slow: u64) -> Statistics {
        let page = format!(
            "# pxname,svname,type,stot,qtime,ctime,rtime,\n\
             fast,BACKEND,1,{fast},0,1,9,\nslow,BACKEND,1,{slow},10,10,80,\n"
        );
        Statistics::parse(&page).unwrap()
    }

    fn figures(requests: u64, errors: u64) -> Figures {
        Figures {
            requests,
            errors,
            ..Figures::default()
        }
    }

    #[test]
    fn samples_hold_rates_and_weighted_mean() {
        let (activity, start) = (Activity::default(), Instant::now());
        let polls = [
            (page(50, 50), figures(100, 3)),
            (page(200, 100), figures(300, 23)),
            (page(200, 100), figures(300, 23)),
            // A reload resets backend counters, but not the node's totals.
            (page(10, 0), figures(310, 23)),
        ];
        for ((page, figures), at) in polls.into_iter().zip(0..) {
            activity.see(&page);
            activity.count(figures, start + STEP * at);
        }
        let samples = activity.newest();
        let rates: Vec<_> = samples.iter().map(|at| (at.requests, at.errors)).collect();
        assert_eq!(rates, [(20.0, 2.0), (0.0, 0.0), (1.0, 0.0)]);
        let times: Vec<_> = samples.iter().map(|at| at.response_ms).collect();
        let first = (150.0 * 10.0 + 50.0 * 100.0) / 200.0;
        assert_eq!(times, [Some(first), None, Some(10.0)]);
    }

    #[test]
    fn history_is_limited_to_ten_minutes() {
        let (activity, start) = (Activity::default(), Instant::now());
        for number in 0..70 {
            let at = start + STEP * u32::try_from(number).unwrap();
            activity.count(figures(number * number, 0), at);
        }
        let newest = activity.newest();
        assert_eq!((newest.len(), newest[0].requests), (MOST, 1.9));
    }
}
