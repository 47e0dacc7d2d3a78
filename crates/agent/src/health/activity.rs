//! What this node's HAProxy did in the last ten minutes, for whoever looks at the fleet only when something is wrong.
//!
//! Response times are read off what [`crate::health`] asks HAProxy anyway.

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

/// What one point is for.
const STEP: Duration = Duration::from_secs(10);
/// Ten minutes.
const MOST: usize = 60;

/// Between two points.
pub(crate) const PACE: Pace = Pace {
    interval: STEP,
    first_pause: STEP,
    longest_pause: STEP,
};

/// The last ten minutes. Clones share them.
#[derive(Debug, Clone, Default)]
pub(crate) struct Activity(Arc<Mutex<Seen>>);

#[derive(Debug, Default)]
struct Seen {
    kept: VecDeque<v1::Activity>,
    last: Option<(Instant, Figures)>,
    /// As backends told their times last, and as they had at the last point.
    times: Times,
    times_before: Times,
}

/// Of each backend: how many requests it had, and the mean time of its last responses in milliseconds.
type Times = BTreeMap<String, (u64, u64)>;

impl Activity {
    /// Oldest first.
    pub(crate) fn newest(&self) -> Vec<v1::Activity> {
        self.0.lock().kept.iter().copied().collect()
    }

    /// Takes in how long backends take, by their rows.
    pub(crate) fn see(&self, page: &Statistics) {
        let times = page.of(RowKind::Backend).map(|row| {
            let number = |name| row.number(name).unwrap_or_default();
            let mean = ["qtime", "ctime", "rtime"].map(number).iter().sum();
            (row.proxy().to_owned(), (number("stot"), mean))
        });
        self.0.lock().times = times.collect();
    }

    /// Takes in what clients had of HAProxy up to `now`, in all its processes: a new point.
    fn count(&self, figures: Figures, now: Instant) {
        let mut seen = self.0.lock();
        let last = seen.last.replace((now, figures));
        let times = seen.times.clone();
        let times_before = std::mem::replace(&mut seen.times_before, times);
        let Some((at, before)) = last else { return };
        let seconds = (now - at).as_secs_f64().max(1.0);
        let rate = |now: u64, before: u64| float(now.saturating_sub(before)) / seconds;
        let point = v1::Activity {
            at: Some(pbjson_types::Timestamp {
                seconds: jiff::Timestamp::now().as_second(),
                nanos: 0,
            }),
            requests: rate(figures.requests, before.requests),
            errors: rate(figures.errors, before.errors),
            response_ms: response_ms(&seen.times, &times_before),
        };
        seen.kept.push_back(point);
        if seen.kept.len() > MOST {
            seen.kept.pop_front();
        }
    }
}

/// The mean over the requests that came since `before`; none where none came.
fn response_ms(times: &Times, before: &Times) -> Option<f64> {
    let (mut requests, mut time) = (0, 0.0);
    for (name, (total, mean)) in times {
        let earlier = before.get(name).map_or(0, |(total, _)| *total);
        // A new process counts from 0, and that is what it had since it began.
        let new = total.checked_sub(earlier).unwrap_or(*total);
        requests += new;
        time += float(new) * float(*mean);
    }
    (requests > 0).then(|| time / float(requests))
}

/// Counts what clients have.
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
            // Who looks after HAProxy says so. The next point is for the whole time.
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
    fn what_was_done_since_is_a_rate_and_a_mean() {
        let (activity, start) = (Activity::default(), Instant::now());
        let looks = [
            (page(50, 50), figures(100, 3)),
            (page(200, 100), figures(300, 23)),
            (page(200, 100), figures(300, 23)),
            // Over a reload backends count from 0, and figures go on.
            (page(10, 0), figures(310, 23)),
        ];
        for ((page, figures), at) in looks.into_iter().zip(0..) {
            activity.see(&page);
            activity.count(figures, start + STEP * at);
        }
        let found = activity.newest();
        let rates: Vec<_> = found.iter().map(|at| (at.requests, at.errors)).collect();
        assert_eq!(rates, [(20.0, 2.0), (0.0, 0.0), (1.0, 0.0)]);
        let times: Vec<_> = found.iter().map(|at| at.response_ms).collect();
        let first = (150.0 * 10.0 + 50.0 * 100.0) / 200.0;
        assert_eq!(times, [Some(first), None, Some(10.0)]);
    }

    #[test]
    fn ten_minutes_are_kept() {
        let (activity, start) = (Activity::default(), Instant::now());
        for number in 0..70 {
            let at = start + STEP * u32::try_from(number).unwrap();
            activity.count(figures(number * number, 0), at);
        }
        let newest = activity.newest();
        assert_eq!((newest.len(), newest[0].requests), (MOST, 1.9));
    }
}
