//! Records the traffic of each proxy (frontend or backend) on a node. The *baseline* summarises that traffic, so that
//! the traffic after a change can be compared with it.
//!
//! The baseline omits a proxy's outages once they have ended. An outage that reaches into the recent period stays, so
//! that a change is not blamed for it.

use std::collections::{BTreeMap, VecDeque};

use serde::{Deserialize, Serialize};

use crate::counters::{Counts, Interval, ProxyId};
use crate::health::INCIDENT_5XX_FRACTION;
use crate::trend::Tally;

/// The history sums the recorded traffic into *buckets* of this length.
const BUCKET_SECONDS: f64 = 20.0;
/// Ten minutes of history.
const BUCKETS: usize = 30;
/// Only this many of the newest buckets count towards the lowest request rate. Older rates may be obsolete, for example
/// after a virtual IP has moved.
const RATE_BUCKETS: usize = 4;
/// The length of the *recent period*, which is the traffic just before a change.
const RECENT_SECONDS: f64 = 10.0;
/// A bucket with fewer requests is too small to show how requests are distributed among backends.
const MIN_BUCKET_REQUESTS: u64 = 20;

/// A sliding window of the latest intervals.
#[derive(Debug, Default)]
pub(crate) struct Window(VecDeque<Interval>);

impl Window {
    pub(crate) fn push(&mut self, interval: Interval, window_seconds: f64) {
        self.0.push_back(interval);
        while self.seconds_without_oldest() >= window_seconds {
            self.0.pop_front();
        }
    }

    fn seconds_without_oldest(&self) -> f64 {
        self.0.iter().skip(1).map(|newer| newer.seconds).sum()
    }

    pub(crate) fn sum(&self) -> Interval {
        let mut sum = Interval::default();
        self.0.iter().for_each(|interval| sum.add(interval));
        sum
    }
}

/// Up to ten minutes of a node's traffic. Periods in which the node ran a candidate are omitted.
#[derive(Debug, Default)]
pub(crate) struct History {
    buckets: VecDeque<Interval>,
    recent: Window,
    /// The baseline of the agent's previous run. It applies until traffic is recorded.
    pub(crate) restored: Baseline,
}

impl History {
    pub(crate) fn record(&mut self, interval: &Interval) {
        let last = self.buckets.back();
        if last.is_none_or(|bucket| bucket.seconds >= BUCKET_SECONDS) {
            self.buckets.push_back(Interval::default());
        }
        if self.buckets.len() > BUCKETS {
            self.buckets.pop_front();
        }
        if let Some(bucket) = self.buckets.back_mut() {
            bucket.add(interval);
        }
        self.recent.push(interval.clone(), RECENT_SECONDS);
    }

    pub(crate) fn baseline(&self) -> Baseline {
        if self.buckets.is_empty() {
            return self.restored.clone();
        }
        let mut baseline = Baseline::default();
        for proxy in self.buckets.iter().flat_map(|bucket| bucket.proxies.keys()) {
            let entry = baseline.proxies.entry(proxy.clone());
            entry.or_insert_with(ProxyBaseline::unbounded);
        }

        let recent = self.recent.sum();
        for (age_in_buckets, bucket) in self.buckets.iter().rev().enumerate() {
            let node_requests = bucket.frontend_total().requests;
            let seconds = (age_in_buckets < RATE_BUCKETS).then_some(bucket.seconds);
            for (proxy, usual) in &mut baseline.proxies {
                let counts = bucket.get(proxy);
                if is_ended_outage(&counts, &recent.get(proxy)) {
                    continue;
                }
                usual.history += counts;
                if bucket.seconds >= BUCKET_SECONDS {
                    usual.update_minimums(&counts, node_requests, seconds);
                }
            }
        }
        baseline.set_recent(&recent);
        baseline
    }
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct ProxyBaseline {
    /// The total counts of all buckets, apart from ended outages.
    pub(crate) history: Counts,
    /// The counts of the recent period.
    pub(crate) recent: Counts,
    /// Requests served per second in the recent period.
    pub(crate) rate: f64,
    /// The lowest request rate in the recent period or in any full bucket among the newest [`RATE_BUCKETS`].
    pub(crate) min_rate: f64,
    /// The lowest share of the node's requests that the proxy served in any bucket.
    pub(crate) min_share: f64,
}

impl ProxyBaseline {
    /// Returns a baseline whose `min_*` fields have their highest values, so that the first real value replaces them.
    fn unbounded() -> Self {
        Self {
            min_rate: f64::MAX,
            min_share: 1.0,
            ..Self::default()
        }
    }

    /// Lowers the `min_*` fields to the `counts` of a period in which the node got `node_requests`. Without the
    /// period's length in `seconds`, `min_rate` stays.
    fn update_minimums(&mut self, counts: &Counts, node_requests: u64, seconds: Option<f64>) {
        let served = counts.served() as f64;
        if let Some(seconds) = seconds {
            self.min_rate = self.min_rate.min(served / seconds.max(1.0));
        }
        if node_requests >= MIN_BUCKET_REQUESTS {
            self.min_share = self.min_share.min(served / node_requests as f64);
        }
    }
}

/// Returns whether a proxy failed a large part of its requests in `bucket`, and clearly fewer in the `recent` period.
fn is_ended_outage(bucket: &Counts, recent: &Counts) -> bool {
    let [bucket, recent] = [bucket, recent].map(|counts| Tally {
        events: counts.completed,
        successes: counts.completed.saturating_sub(counts.failures()),
        ..Tally::default()
    });
    bucket.ratio().fraction() >= INCIDENT_5XX_FRACTION && bucket.is_worse_than(recent)
}

/// A summary of one node's traffic before a change. Idle proxies are omitted.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Baseline {
    /// The length of the recent period. Zero means that nothing was recorded.
    pub(crate) seconds: f64,
    pub(crate) proxies: BTreeMap<ProxyId, ProxyBaseline>,
}

impl Baseline {
    pub fn is_empty(&self) -> bool {
        self.proxies.is_empty()
    }

    pub fn to_json(&self) -> String {
        serde_json::to_string(&(self.seconds, Vec::from_iter(&self.proxies))).unwrap_or_default()
    }

    /// Decodes the output of [`Baseline::to_json`]. Any other input, such as the empty response of an older agent,
    /// yields an empty baseline.
    pub fn from_json(text: &str) -> Self {
        let (seconds, proxies): (f64, Vec<_>) = serde_json::from_str(text).unwrap_or_default();
        let proxies = proxies.into_iter().collect();
        Self { seconds, proxies }
    }

    pub(crate) fn get(&self, proxy: &ProxyId) -> ProxyBaseline {
        self.proxies.get(proxy).copied().unwrap_or_default()
    }

    /// Returns the requests that the frontends served per second in the recent period.
    pub(crate) fn request_rate(&self) -> f64 {
        let frontends = self.proxies.iter().filter(|(proxy, _)| proxy.is_frontend);
        frontends.map(|(_, proxy)| proxy.rate).sum()
    }

    /// Returns the requests per second that matched no route in the recent period.
    pub(crate) fn unrouted_rate(&self) -> f64 {
        let unrouted = self
            .proxies
            .iter()
            .map(|(proxy, usual)| proxy.unrouted(&usual.recent) as f64);
        unrouted.sum::<f64>() / self.seconds.max(1.0)
    }

    /// Replaces this baseline with `inherited`, that of a node whose clients have moved here, if most requests are theirs.
    pub(crate) fn inherit(&mut self, inherited: &Self) {
        if inherited.request_rate() > 2.0 * self.request_rate() {
            self.clone_from(inherited);
        }
    }

    /// Sets the recent period to `period`. Rates use a length of at least one second, to avoid dividing by zero.
    pub(crate) fn set_recent(&mut self, period: &Interval) {
        for proxy in period.proxies.keys() {
            self.proxies.entry(proxy.clone()).or_default();
        }
        self.seconds = period.seconds;
        let node_requests = period.frontend_total().requests;
        for (proxy, baseline) in &mut self.proxies {
            let counts = period.get(proxy);
            baseline.recent = counts;
            baseline.rate = counts.served() as f64 / period.seconds.max(1.0);
            baseline.update_minimums(&counts, node_requests, Some(period.seconds));
        }
    }
}
