//! Analyses one change on one node, and combines several nodes' analyses into a verdict.
//!
//! - A *proxy* is an HAProxy frontend or backend. A *peer* is a node that still runs the old spec.
//! - The *baseline* summarises this node's traffic before the change.
//! - A *reference* is a set of counts with which a proxy is compared. It comes from the baseline or from a peer.
//! - A *gainer* is a proxy that is new or has a new route. A *donor* is a proxy that was removed or lost a route.
//! - Each polling interval yields *evidence* for each metric. The evidence is positive if the metric looks worse.
//! - A *score* sums the evidence (see [`crate::metric`]). A score that is high enough to fail the change is an *alarm*.
//! - A *test* is the statistical test that keeps the score of one metric at one proxy.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use hafleet_model::rollout::Conclusion;
use hafleet_model::spec::StopAt;

use crate::baseline::Baseline;
use crate::counters::{Counts, Interval, ProxyId, Ratio};
use crate::metric::{DEFAULT_FACTOR, Metric, Score, poisson_evidence};
use crate::scope::Scope;

/// The number of successful requests that each changed proxy must serve before the change can pass.
const REQUIRED_SUCCESSES: u64 = 100;
/// A reference with fewer requests than this is too small to be representative.
pub(crate) const MIN_REFERENCE_REQUESTS: u64 = 10;
/// A score of at least this value is *suspicious*, and prevents a pass.
const SUSPICIOUS_SCORE: f64 = 3.0;
/// A suspicious score postpones the verdict as long as it has risen within this many seconds.
/// [`AnalysisRules::deadline_seconds`] limits the total delay.
const SUSPICION_SECONDS: f64 = 20.0;
/// If at least this fraction of a reference's events already fail, the metric cannot get much worse, and is ignored.
const ALWAYS_FAILING_FRACTION: f64 = 0.9;
/// The minimum [`Metric::Traffic`] score at which a backend with no traffic is reported as the likely cause of another
/// proxy's regression.
const LIKELY_CAUSE_SCORE: f64 = 1.0;
/// A frontend is not checked for lost traffic during the first seconds of the analysis. The change has just reloaded
/// HAProxy, and open connections stay with the old process.
const RELOAD_SECONDS: f64 = 3.0;
/// The factor by which unmodified proxies get a larger [`Metric::slack`] (a fixed extra tolerance for failures). There
/// are many unmodified proxies, and a single client could easily cause a false alarm at one of them.
const UNCHANGED_SLACK_FACTOR: f64 = 4.0;
/// The tolerated response time is this multiple of the usual time, plus [`TOLERATED_EXTRA_SECONDS`].
const TOLERATED_LATENCY_FACTOR: f64 = 3.0;
const TOLERATED_EXTRA_SECONDS: f64 = 0.25;
/// This many requests in progress are always tolerated, so that a few slow requests at a quiet proxy raise no alarm.
const TOLERATED_EXTRA_REQUESTS: f64 = 3.0;
/// Latency scores rise more slowly than other scores, because successive intervals count the same slow requests again.
const MAX_LATENCY_EVIDENCE_PER_SECOND: f64 = 1.5;
/// A frontend may be at `maxconn` for this many times as long as in its whole history.
const TOLERATED_SATURATION_FACTOR: u64 = 2;
/// A backend may eject servers this many times as often per request as its references did.
const TOLERATED_EJECTION_FACTOR: f64 = 4.0;
/// The retries that a request adds if every server fails it. HAProxy counts each of three retries twice.
const RETRIES_PER_FAILURE: u64 = 6;

const FRONTEND_METRICS: [Metric; 6] = [
    Metric::Errors,
    Metric::Handshakes,
    Metric::Rejections,
    Metric::Saturation,
    Metric::Traffic,
    Metric::Latency,
];
const BACKEND_METRICS: [Metric; 8] = [
    Metric::Errors,
    Metric::Connects,
    Metric::Ejections,
    Metric::Empty,
    Metric::Rejections,
    Metric::Traffic,
    Metric::Aborts,
    Metric::Latency,
];

#[derive(Debug, Clone, PartialEq)]
pub struct AnalysisRules {
    /// The minimum time before a change can pass or be inconclusive. A change can fail sooner.
    pub min_duration: Duration,
    /// The maximum time to wait for enough requests.
    pub timeout: Duration,
    /// The tolerated multiples of the baseline's error and rejection rates.
    pub stop_at: StopAt,
    /// The proxy names that the user passed to `--accept`. These proxies are not analysed. If a modified frontend is
    /// listed, its backends are also exempt from the check for lost traffic.
    pub accepted: BTreeSet<String>,
}

impl AnalysisRules {
    /// Returns how long the verdict can be postponed while a score is suspicious. The result can exceed `timeout`.
    pub(crate) fn deadline_seconds(&self) -> f64 {
        let minimum = self.min_duration.as_secs_f64() + SUSPICION_SECONDS;
        self.timeout.as_secs_f64().max(minimum)
    }
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Assessment {
    /// There is no verdict yet. The text describes the missing data, and is empty if the analysis only needs more time.
    Pending(String),
    Done(Conclusion),
}

/// The running score of one metric of one proxy. The test is dropped when its score returns to zero.
#[derive(Debug, Clone, Copy, Default)]
struct MetricTest {
    score: Score,
    /// The traffic since `onset`.
    counts: Counts,
    /// When the score left zero, in seconds since the analysis began.
    onset: f64,
    /// When the score last rose, in seconds since the analysis began.
    rose_at: f64,
}

/// A metric of a proxy that looks worse than its baseline.
#[derive(Debug, Clone)]
pub(crate) struct Suspect {
    pub(crate) proxy: ProxyId,
    pub(crate) metric: Metric,
    pub(crate) is_alarm: bool,
    /// When the score left zero, in seconds since the analysis began.
    pub(crate) onset: f64,
    /// The failed and total events since `onset`. Both are zero if the metric is not a ratio.
    pub(crate) ratio: Ratio,
    pub(crate) description: String,
}

/// Compares one node's traffic after a change with its baseline.
#[derive(Debug)]
pub(crate) struct Analysis {
    pub(crate) scope: Arc<Scope>,
    pub(crate) rules: AnalysisRules,
    pub(crate) baseline: Baseline,
    /// The usual failure ratio of the frontends on other nodes. It applies to a frontend without a reference.
    pub(crate) usual_elsewhere: Option<Ratio>,
    /// The requests per second that matched no route just before the change. The baseline may still omit them.
    pub(crate) prior_unrouted_rate: f64,
    /// The traffic since the change.
    pub(crate) totals: Interval,
    tests: BTreeMap<(Metric, ProxyId), MetricTest>,
}

impl Analysis {
    pub(crate) fn new(scope: Arc<Scope>, rules: AnalysisRules, baseline: Baseline) -> Self {
        Self {
            scope,
            rules,
            baseline,
            usual_elsewhere: None,
            prior_unrouted_rate: 0.0,
            totals: Interval::default(),
            tests: BTreeMap::new(),
        }
    }

    /// Scores an interval on the new spec. `peers` holds the traffic of nodes on the old spec at about the same time.
    pub(crate) fn observe(&mut self, interval: &Interval, peers: &[&Interval]) {
        let scope = Arc::clone(&self.scope);
        let covered = interval.proxies.keys().filter(|proxy| scope.covers(proxy));
        let frontend_requests = interval.frontend_total().requests;
        let taken_by_frontends = self.taken_over_requests(interval, |proxy| proxy.is_frontend);
        let taken_by_backends = self.taken_over_requests(interval, |proxy| !proxy.is_frontend);
        let start = self.totals.seconds;
        let seconds = interval.seconds;

        // Also score the proxies in `scope.replaced`, which no longer exist and may have been renamed. Their scores
        // show whether their traffic has reappeared at another proxy.
        for proxy in covered.chain(&scope.replaced) {
            if self.is_accepted(proxy) {
                continue;
            }
            let mut counts = interval.get(proxy);
            if proxy.is_frontend && self.accepts_unrouted() {
                let unrouted = std::mem::take(&mut counts.unanswered);
                counts.errors = counts.errors.saturating_sub(unrouted);
            }
            let references = self.references(proxy, peers);
            let metrics: &[Metric] = match proxy.is_frontend {
                true => &FRONTEND_METRICS,
                false => &BACKEND_METRICS,
            };
            for &metric in metrics {
                // Evidence of negative infinity resets the score. Positive infinity raises the score at the maximum
                // rate.
                let evidence = match metric {
                    // After a reload, the counts cover only part of the interval, so rates would be wrong.
                    Metric::Traffic | Metric::Latency if interval.is_partial => 0.0,
                    Metric::Traffic => {
                        let taken_over = match proxy.is_frontend {
                            true => taken_by_frontends,
                            false => taken_by_backends,
                        };
                        self.traffic_evidence(
                            proxy,
                            &counts,
                            taken_over,
                            frontend_requests,
                            seconds,
                        )
                    }
                    Metric::Latency => self.latency_evidence(proxy, &counts, &references, seconds),
                    Metric::Saturation => self.saturation_evidence(proxy, &counts, peers),
                    Metric::Ejections => self.ejection_evidence(proxy, &counts, &references),
                    // `Empty` detects a proxy that closes connections without responding. Any sent byte rules that out.
                    Metric::Empty if counts.bytes_out > 0 => f64::NEG_INFINITY,
                    _ => self.ratio_evidence(proxy, metric, &counts, &references),
                };
                self.add_evidence((metric, proxy.clone()), evidence, counts, start, seconds);
            }
        }
        if !interval.is_partial {
            self.observe_donors(interval);
        }
        self.totals.add(interval);
    }

    /// Scores whether the requests of each backend that has lost a route now match none.
    ///
    /// Two things must coincide: more requests match no route, and the backend lacks as many. The first alone may be a
    /// scanner, or another team's change. The second alone may be a deny rule, or another route that takes over.
    fn observe_donors(&mut self, interval: &Interval) {
        let (scope, seconds) = (Arc::clone(&self.scope), interval.seconds);
        let usual = self.baseline.unrouted_rate().max(self.prior_unrouted_rate) * seconds;
        let unrouted = interval.unrouted_rate() * seconds;
        // The square root adds a margin for Poisson noise.
        let excess = unrouted - usual - 2.0 * usual.sqrt();
        let is_routed = |proxy: &&ProxyId| !proxy.is_frontend && !proxy.is_default_response();
        // A backend that had no traffic may be the successor of any donor.
        let gainers = scope.gainers.iter().filter(is_routed);
        let successors = gainers.filter(|gainer| self.baseline.get(gainer).rate == 0.0);
        let taken_over: f64 = successors
            .map(|successor| interval.get(successor).requests as f64)
            .sum();

        for donor in scope.donors.iter().filter(is_routed) {
            let expected = self.baseline.get(donor).rate * seconds;
            if expected <= 0.0 || self.is_traffic_loss_accepted(donor) {
                continue;
            }
            let counts = interval.get(donor);
            let lacks = |lost: f64| {
                let suspected = (expected - lost).max(expected / 16.0);
                poisson_evidence(counts.requests as f64 + taken_over, expected, suspected)
            };
            // A quiet backend has intervals without requests, so one such interval must not reset its score.
            let excess_lost = if excess > 0.0 {
                lacks(excess)
            } else {
                -expected / 4.0
            };
            // A scanner widens the margin. The loss of all requests has a known size, so its test needs no margin.
            let gained = poisson_evidence(unrouted, usual + expected / 4.0, usual + expected);
            let evidence = excess_lost.max(gained.min(lacks(expected)));
            let key = (Metric::Unrouted, donor.clone());
            self.add_evidence(key, evidence, counts, self.totals.seconds, seconds);
        }
    }

    /// Adds one interval to the [`MetricTest`] at `key`. The interval begins `start` seconds into the analysis.
    fn add_evidence(
        &mut self,
        key: (Metric, ProxyId),
        evidence: f64,
        counts: Counts,
        start: f64,
        seconds: f64,
    ) {
        let mut test = self.tests.remove(&key).unwrap_or(MetricTest {
            onset: start,
            ..MetricTest::default()
        });
        match key.0 {
            // Ejections are seconds apart, so they are not a burst whose evidence must be limited.
            Metric::Ejections => test.score.0 += evidence,
            _ => test.score.add(evidence, seconds),
        }
        test.counts += counts;
        if evidence > 0.0 {
            test.rose_at = start + seconds;
        }
        if test.score.0 > 0.0 {
            self.tests.insert(key, test);
        }
    }

    /// Returns the references of `proxy`. Callers use the worst reference, which makes the comparison the most lenient.
    fn references(&self, proxy: &ProxyId, peers: &[&Interval]) -> Vec<Counts> {
        // A proxy has one reference for its long-term history, one for the recent period, and one per peer.
        let references_for = |proxy: &ProxyId| {
            let baseline = self.baseline.get(proxy);
            let peers = peers.iter().map(|peer| peer.get(proxy));
            Vec::from_iter([baseline.history, baseline.recent].into_iter().chain(peers))
        };
        let own_references = references_for(proxy);
        // A gainer may have taken over the donors' traffic, so it is also compared with the donors' combined counts.
        let mut donor_sums = vec![Counts::default(); own_references.len()];
        for donor in self.donors_of(proxy) {
            for (sum, counts) in donor_sums.iter_mut().zip(references_for(donor)) {
                *sum += counts;
            }
        }
        let mut references = [donor_sums, own_references].concat();
        if self.scope.newly_masking.contains(proxy) {
            for counts in &mut references {
                let failures = counts.failures();
                *counts += Counts {
                    ejections: failures.saturating_add(counts.retries),
                    retries: failures.saturating_mul(RETRIES_PER_FAILURE),
                    ..Counts::default()
                };
            }
        }
        references
    }

    /// Returns the proxies whose traffic `proxy` may have taken over.
    fn donors_of(&self, proxy: &ProxyId) -> impl Iterator<Item = &ProxyId> {
        let is_gainer = self.scope.gainers.contains(proxy);
        let donors = self.scope.donors.iter();
        donors.filter(move |donor| is_gainer && donor.is_frontend == proxy.is_frontend)
    }

    fn references_without_peers(&self, proxy: &ProxyId) -> Vec<Counts> {
        self.references(proxy, &[])
    }

    /// Returns the evidence that `metric` is worse than tolerated. The comparison uses *odds* (failures per success).
    /// The tolerated odds are a multiple of the worst reference's odds, plus a fixed slack.
    fn ratio_evidence(
        &self,
        proxy: &ProxyId,
        metric: Metric,
        counts: &Counts,
        references: &[Counts],
    ) -> f64 {
        let ratio = metric.ratio(counts);
        if ratio.all == 0 {
            return 0.0;
        }

        let mut highest_odds = 0.0_f64;
        let mut has_reference = false;
        for reference in references.iter().map(|counts| metric.ratio(counts)) {
            if reference.all >= MIN_REFERENCE_REQUESTS
                && reference.fraction() >= ALWAYS_FAILING_FRACTION
            {
                // The metric cannot get worse, for example at a backend that only returns 404.
                return f64::NEG_INFINITY;
            }
            highest_odds = highest_odds.max(reference.odds());
            has_reference |= reference.all >= MIN_REFERENCE_REQUESTS;
        }
        if !has_reference {
            let applies = proxy.is_frontend && metric == Metric::Errors;
            let elsewhere = self.usual_elsewhere.filter(|_| applies);
            highest_odds = highest_odds.max(elsewhere.map_or(metric.prior(), Ratio::odds));
        }

        let factor = match metric {
            Metric::Errors | Metric::Connects => f64::from(self.rules.stop_at.errors.0),
            Metric::Rejections => f64::from(self.rules.stop_at.refused.0),
            _ => DEFAULT_FACTOR,
        };
        let slack = match metric {
            Metric::Connects if self.scope.retrying.contains(proxy) => Metric::Errors.slack(),
            _ => metric.slack(),
        };
        let slack = match self.scope.changed.contains(proxy) {
            true => slack,
            false => slack * UNCHANGED_SLACK_FACTOR,
        };
        ratio.evidence(factor * highest_odds + slack)
    }

    /// Returns the evidence that a backend ejects more servers than its references. One unexplained ejection prevents a
    /// pass, because the server may stay ejected for the rest of the analysis. Ejections in a few intervals are an alarm.
    fn ejection_evidence(&self, proxy: &ProxyId, counts: &Counts, references: &[Counts]) -> f64 {
        let mut totals = self.totals.get(proxy);
        totals += *counts;
        let tolerated = references.iter().filter_map(|reference| {
            // A single ejection gives no rate. It may also be a late report from before a suspension.
            let rate =
                reference.ejections.checked_sub(1)? as f64 / reference.requests.max(1) as f64;
            Some(1.0 + TOLERATED_EJECTION_FACTOR * rate * totals.requests as f64)
        });
        match counts.ejections > 0 && totals.ejections as f64 > tolerated.fold(0.0, f64::max) {
            true => SUSPICIOUS_SCORE,
            false => 0.0,
        }
    }

    /// Returns how many requests the proxies selected by `is_included` may have taken over from other proxies.
    fn taken_over_requests(&self, interval: &Interval, is_included: fn(&ProxyId) -> bool) -> f64 {
        let proxies = interval.proxies.iter();
        let proxies = proxies.filter(|(proxy, _)| is_included(proxy));
        let gains = proxies.map(|(proxy, counts)| {
            let served = counts.served() as f64;
            if self.scope.gainers.contains(proxy) {
                served
            } else if self.scope.is_global {
                // The change may send traffic to any proxy, for example through a map or template. Count only the
                // requests above twice the usual rate. The square root adds a margin for Poisson noise.
                let usual = self.baseline.get(proxy).rate;
                (served - 2.0 * (usual + usual.sqrt()) * interval.seconds).max(0.0)
            } else {
                0.0
            }
        });
        gains.sum()
    }

    /// Returns the evidence that `proxy` has lost its traffic. The evidence compares two hypotheses: the proxy serves
    /// half of its usual requests, which is tolerated, or it serves only 1/16 of them.
    ///
    /// The `taken_over` requests count as served, because they may have moved from `proxy` to another proxy. If `proxy`
    /// is a gainer, `taken_over` already includes its own requests.
    fn traffic_evidence(
        &self,
        proxy: &ProxyId,
        counts: &Counts,
        taken_over: f64,
        frontend_requests: u64,
        seconds: f64,
    ) -> f64 {
        let expected = self.expected_requests(proxy, frontend_requests, seconds);
        if expected <= 0.0 || self.is_traffic_loss_accepted(proxy) {
            return 0.0;
        }
        let served = match self.scope.gainers.contains(proxy) {
            true => taken_over,
            false => taken_over + counts.served() as f64,
        };
        poisson_evidence(served, expected / 2.0, expected / 16.0)
    }

    fn expected_requests(&self, proxy: &ProxyId, frontend_requests: u64, seconds: f64) -> f64 {
        let baseline = self.baseline.get(proxy);
        if !proxy.is_frontend {
            // Use the lower of two estimates, because either can be too high. The first applies the backend's usual
            // share to the node's requests, and is too high if other backends get a burst. The second is the backend's
            // usual rate, and is too high if all traffic drops.
            return (baseline.min_share * frontend_requests as f64).min(baseline.rate * seconds);
        }
        // Expect requests only at frontends whose `bind` lines changed (`rebound`). No other change can stop clients
        // from connecting.
        if self.totals.seconds < RELOAD_SECONDS || !self.scope.rebound.contains(proxy) {
            return 0.0;
        }
        baseline.min_rate * seconds
    }

    /// Returns the evidence that responses take longer than three times their usual time plus 250 ms.
    ///
    /// HAProxy's response time averages lag by hundreds of requests, and miss requests that never complete. This test
    /// therefore uses the number of requests in progress, which reacts immediately. By Little's law, that number is the
    /// arrival rate times the response time.
    fn latency_evidence(
        &self,
        proxy: &ProxyId,
        counts: &Counts,
        references: &[Counts],
        seconds: f64,
    ) -> f64 {
        let usable = references
            .iter()
            .filter(|reference| reference.requests >= MIN_REFERENCE_REQUESTS);
        let usual = match usable.map(response_seconds).reduce(f64::max) {
            Some(usual) if seconds > 0.0 => usual,
            _ => return 0.0,
        };
        // Use at least the baseline's rate, so that a drop in traffic does not shrink the tolerance.
        let rate = (counts.requests as f64 / seconds).max(self.baseline.get(proxy).rate);
        let tolerated_seconds = TOLERATED_LATENCY_FACTOR * usual + TOLERATED_EXTRA_SECONDS;
        let tolerated_in_progress = TOLERATED_EXTRA_REQUESTS + rate * tolerated_seconds;
        let in_progress = counts.busy_ms as f64 / 1000.0 / seconds;
        poisson_evidence(
            in_progress,
            tolerated_in_progress,
            2.0 * tolerated_in_progress,
        )
        .min(MAX_LATENCY_EVIDENCE_PER_SECOND * seconds)
    }

    /// Returns infinite evidence if a frontend has reached `maxconn` unusually. Otherwise returns negative infinity,
    /// which resets the score.
    ///
    /// Saturation is usual if it also occurs on a peer, or occurred just before the change. Older saturation excuses
    /// only a burst of similar length, because no other metric sees clients that wait in the kernel's backlog.
    fn saturation_evidence(&self, proxy: &ProxyId, counts: &Counts, peers: &[&Interval]) -> f64 {
        let (mut is_ongoing, mut past_samples) = (false, 0);
        for reference in self.donors_of(proxy).chain([proxy]) {
            let baseline = self.baseline.get(reference);
            is_ongoing |= baseline.recent.saturated > 0
                || peers.iter().any(|peer| peer.get(reference).saturated > 0);
            past_samples = baseline.history.saturated.saturating_add(past_samples);
        }
        let samples_so_far = self.totals.get(proxy).saturated;
        let is_burst = samples_so_far < past_samples.saturating_mul(TOLERATED_SATURATION_FACTOR);
        match counts.saturated > 0 && !is_ongoing && !is_burst {
            true => f64::INFINITY,
            false => f64::NEG_INFINITY,
        }
    }

    fn is_accepted(&self, proxy: &ProxyId) -> bool {
        self.rules.accepted.contains(&*proxy.name)
            || (proxy.is_default_response() && self.accepts_unrouted())
    }

    /// Returns whether an accepted backend has lost a route. Requests that match no route are then expected, and count
    /// only if another backend lacks them.
    fn accepts_unrouted(&self) -> bool {
        let mut donors = self.scope.donors.iter();
        !self.rules.accepted.is_empty()
            && donors.any(|donor| !donor.is_frontend && self.is_traffic_loss_accepted(donor))
    }

    fn is_traffic_loss_accepted(&self, proxy: &ProxyId) -> bool {
        let mut names = self.scope.accepting_names(proxy);
        names.any(|name| self.rules.accepted.contains(name))
    }

    /// Returns the suspicious metrics, sorted by metric and proxy. `node_count` is the number of nodes under analysis.
    pub(crate) fn suspects(&self, node_count: usize) -> Vec<Suspect> {
        let covered = self
            .totals
            .proxies
            .keys()
            .filter(|proxy| self.scope.covers(proxy));
        let covered_count = covered.count();
        let suspicious = self
            .tests
            .iter()
            .filter(|(_, test)| test.score.0 >= SUSPICIOUS_SCORE);
        let suspects = suspicious.map(|((metric, proxy), test)| {
            let proxy_count = match self.scope.changed.contains(proxy) {
                true => self.scope.changed.len(),
                false => covered_count.max(1),
            };
            // A healthy proxy's score reaches `ln(n)` by chance with a probability of about `1/n`. The goal is at most
            // one false alarm in 1,000 across all tests, so `n` is 1,000 times the number of tests. Each proxy on each
            // node has about 4 tests with data, which gives the factor 4,000.
            let threshold = (4_000.0 * (proxy_count * node_count) as f64).ln();
            Suspect {
                proxy: proxy.clone(),
                metric: *metric,
                is_alarm: test.score.0 >= threshold,
                onset: test.onset,
                ratio: metric.ratio(&test.counts),
                description: self.describe_with_cause(proxy, *metric, test),
            }
        });
        suspects.collect()
    }

    /// Returns whether the node's traffic looks too abnormal to become part of a baseline. This check is deliberately
    /// cautious: half of [`SUSPICIOUS_SCORE`] is enough. It ignores a 4xx default response, which any scanner triggers.
    pub(crate) fn is_suspicious(&self) -> bool {
        self.tests.iter().any(|((metric, proxy), test)| {
            test.score.0 >= SUSPICIOUS_SCORE / 2.0
                && !(*metric == Metric::Rejections && proxy.is_default_response())
        })
    }

    fn has_rising_suspicion(&self) -> bool {
        self.tests.values().any(|test| {
            test.score.0 >= SUSPICIOUS_SCORE
                && self.totals.seconds - test.rose_at < SUSPICION_SECONDS
        })
    }

    /// Describes `test`. If another backend lost all its traffic, names that backend too: a broken route to it is the
    /// likely cause.
    fn describe_with_cause(&self, proxy: &ProxyId, metric: Metric, test: &MetricTest) -> String {
        let description = self.describe(proxy, metric, test);
        if matches!(metric, Metric::Traffic | Metric::Unrouted) {
            return description;
        }
        let Some((backend, traffic_test)) = self.other_backend_without_traffic(proxy) else {
            return description;
        };
        let cause = self.describe(backend, Metric::Traffic, traffic_test);
        format!("{description}, and {cause}")
    }

    fn other_backend_without_traffic(&self, proxy: &ProxyId) -> Option<(&ProxyId, &MetricTest)> {
        let traffic_tests = self
            .tests
            .iter()
            .filter(|((metric, _), _)| *metric == Metric::Traffic)
            .map(|((_, other), test)| (other, test));
        traffic_tests
            .filter(|(other, _)| !other.is_frontend && *other != proxy)
            .filter(|(_, test)| test.counts.served() == 0 && test.score.0 >= LIKELY_CAUSE_SCORE)
            .max_by(|(_, left), (_, right)| left.score.0.total_cmp(&right.score.0))
    }

    fn describe(&self, proxy: &ProxyId, metric: Metric, test: &MetricTest) -> String {
        let Ratio { failed, all } = metric.ratio(&test.counts);
        let mut baseline_counts = Counts::default();
        for counts in self.references_without_peers(proxy) {
            baseline_counts += counts;
        }
        let seconds = (self.totals.seconds - test.onset).max(1.0);
        let failure = match metric {
            Metric::Errors if test.counts.responses == 0 => "connections failed",
            Metric::Errors if proxy.is_frontend && test.counts.unanswered > 0 => {
                "requests matched no route"
            }
            Metric::Errors => "requests got 5xx",
            Metric::Connects => "attempts to reach a server failed",
            Metric::Handshakes => "TLS handshakes failed",
            Metric::Empty => "connections closed without a response",
            Metric::Rejections => "requests were rejected",
            Metric::Aborts => "transfers were aborted",
            // `Servers` cannot occur here, because the `canary` module raises and describes that alarm.
            Metric::Saturation | Metric::Servers => return format!("{proxy} has reached maxconn"),
            Metric::Ejections => return format!("{proxy} ejected servers that failed requests"),
            Metric::Traffic => {
                let served = test.counts.served();
                let usual = self.baseline.get(proxy).rate;
                let expected = usual * seconds;
                return format!(
                    "{proxy} served {served} requests in {seconds:.0} s instead of about {expected:.0}"
                );
            }
            Metric::Unrouted => {
                let loss = self.describe(proxy, Metric::Traffic, test);
                let name = &proxy.name;
                return format!(
                    "{loss}, and its requests now match no route (if intended, pass --accept {name})"
                );
            }
            Metric::Latency => {
                let waiting = test.counts.busy_ms as f64 / 1000.0 / seconds;
                let usual = response_seconds(&baseline_counts) * 1000.0;
                return format!(
                    "{proxy} is slow: about {waiting:.0} requests are waiting (response time before: {usual:.0} ms)"
                );
            }
        };
        let before = match metric.ratio(&baseline_counts) {
            Ratio { all: 0, .. } => String::new(),
            ratio => format!(" (before: {:.1}%)", ratio.fraction() * 100.0),
        };
        format!("{failed} of {all} {failure} at {proxy}{before}")
    }

    /// Returns each changed proxy with fewer than [`REQUIRED_SUCCESSES`] in `totals`, and its number of successes.
    fn undersampled_proxies(&self, totals: &Interval) -> Vec<(&ProxyId, u64)> {
        self.scope
            .changed
            .iter()
            .filter(|proxy| !self.is_traffic_loss_accepted(proxy))
            .map(|proxy| (proxy, totals.get(proxy).succeeded))
            .filter(|(_, successes)| *successes < REQUIRED_SUCCESSES)
            .collect()
    }

    /// Returns a proxy that has an error rate above 1%, but too little baseline traffic to show whether that is normal.
    fn proxy_with_unexplained_errors(&self) -> Option<&ProxyId> {
        let mut proxies = self.totals.proxies.iter();
        let unexplained = proxies.find(|(proxy, counts)| {
            let is_large_enough = |counts: &Counts| counts.completed >= MIN_REFERENCE_REQUESTS;
            self.scope.covers(proxy)
                && !self.is_accepted(proxy)
                && Metric::Errors.ratio(counts).fraction() > 0.01
                && !self
                    .references_without_peers(proxy)
                    .iter()
                    .any(is_large_enough)
        });
        unexplained.map(|(proxy, _)| proxy)
    }
}

fn response_seconds(counts: &Counts) -> f64 {
    counts.busy_ms as f64 / 1000.0 / counts.requests.max(1) as f64
}

/// Returns the result for nodes that have run a change for `seconds` with no alarm: passed, inconclusive or pending.
pub(crate) fn assess(analyses: &[&Analysis], rules: &AnalysisRules, seconds: f64) -> Assessment {
    let Some(first) = analyses.first() else {
        return Assessment::Pending(String::new());
    };
    if seconds < rules.min_duration.as_secs_f64() {
        return Assessment::Pending(String::new());
    }
    let pending_or_inconclusive = |reason: String, can_wait: bool| match can_wait {
        true => Assessment::Pending(reason),
        false => Assessment::Done(Conclusion::inconclusive(reason)),
    };

    // Sum the traffic of all nodes. A suspicious metric on any node prevents a pass.
    let mut totals = Interval::default();
    for analysis in analyses {
        totals.add(&analysis.totals);
        if let Some(suspect) = analysis.suspects(analyses.len()).into_iter().next() {
            let can_wait = seconds < rules.deadline_seconds() && analysis.has_rising_suspicion();
            return pending_or_inconclusive(suspect.description, can_wait);
        }
    }

    // A pass needs enough successes, both in total and at each changed proxy. Keep waiting only if the current rate
    // will produce enough of them before the timeout.
    let timeout = rules.timeout.as_secs_f64();
    let may_suffice_by_timeout = |successes: u64| {
        seconds < timeout && successes as f64 / seconds * timeout >= REQUIRED_SUCCESSES as f64
    };
    let successes = totals.frontend_total().succeeded;
    if successes < REQUIRED_SUCCESSES {
        let reason = match successes {
            0 => "there were no successful requests, so nothing was verified".to_owned(),
            _ => {
                format!("only {successes} of the required {REQUIRED_SUCCESSES} requests succeeded")
            }
        };
        return pending_or_inconclusive(reason, may_suffice_by_timeout(successes));
    }

    // Any analysis can list the changed proxies, because all nodes run the same change.
    let undersampled = first.undersampled_proxies(&totals);
    if let Some((proxy, successes)) = undersampled.first() {
        let others = match undersampled.len() - 1 {
            0 => String::new(),
            count => format!(", and {count} more proxies lack requests"),
        };
        let reason = format!(
            "{proxy} had {successes} of the required {REQUIRED_SUCCESSES} successful requests{others}"
        );
        let can_wait = undersampled
            .iter()
            .any(|(_, successes)| may_suffice_by_timeout(*successes));
        return pending_or_inconclusive(reason, can_wait);
    }

    if analyses
        .iter()
        .all(|analysis| analysis.baseline.seconds == 0.0)
    {
        let reason = "there is no traffic history; the agent may have just started";
        return Assessment::Done(Conclusion::inconclusive(reason.to_owned()));
    }
    if let Some(proxy) = analyses
        .iter()
        .find_map(|analysis| analysis.proxy_with_unexplained_errors())
    {
        let reason = format!("{proxy} has errors, and no history to compare them with");
        return Assessment::Done(Conclusion::inconclusive(reason));
    }
    Assessment::Done(Conclusion::passed(format!(
        "{successes} requests succeeded in {seconds:.0} s, and no metric became worse"
    )))
}
