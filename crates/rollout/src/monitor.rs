//! Monitors a node's own traffic. The *baseline* summarises the history of its normal traffic. After each new revision,
//! an *analysis* compares the traffic with the baseline, and raises an *alarm* for each metric that is clearly worse.
//! An *incident* is a period in which a proxy (frontend or backend) fails more requests than usual.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use hafleet_model::report::{
    BackendPerformance, ChangeReport, ProxyFailures, TrafficAlarm, TrafficFailures,
};
use hafleet_model::rollout::{Conclusion, Verdict};
use hafleet_model::spec::StopAt;
use hafleet_model::{NodeId, Revision};

use crate::analysis::{Analysis, AnalysisRules, Assessment, Suspect, assess};
use crate::baseline::{Baseline, History};
use crate::counters::{Interval, ProxyId, Ratio, Sample, Sampler};
use crate::health::{Detector, DetectorPolicy, Incident, ProxyInterval, Reachability};
use crate::metric::Metric;
use crate::scope::Scope;

/// The minimum and maximum duration of a revision's analysis, and the minimum on an idle node.
const MIN_ANALYSIS_DURATION: Duration = Duration::from_secs(10);
const ANALYSIS_TIMEOUT: Duration = Duration::from_secs(30);
const MIN_IDLE_ANALYSIS_DURATION: Duration = Duration::from_secs(3);
/// Alarms that begin later than this are not blamed on the revision, because it cannot be rerun to confirm them.
const ONSET_SECONDS: f64 = 5.0;
/// An incident that begins within this time after a change of its proxy is attributed to the change.
const ATTRIBUTION_WINDOW: Duration = Duration::from_secs(60);
/// How long traffic is omitted from the history after a canary ends, and after an alarm (a rollback may follow).
const HISTORY_GAP_AFTER_CANARY: Duration = Duration::from_secs(2);
const HISTORY_GAP_AFTER_ALARM: Duration = Duration::from_secs(60);
/// The most entries of each kind that fit into gossip.
const MAX_REPORTED: usize = 8;
const OUTAGE_FRACTION: f64 = 0.9;

/// An entry of `traffic.json`: a proxy, its usual failure ratio, and its incident.
pub type SavedIncident = (ProxyId, Ratio, Incident);

/// A proxy's incident detectors. `errors` counts 5xx responses, and its incidents have `counts_responses` set.
/// `unanswered` counts requests that matched no route or got no response from a server.
#[derive(Debug, Default)]
struct ProxyHealth {
    unanswered: Detector,
    errors: Detector,
    reachability: Reachability,
}

#[derive(Debug)]
struct ChangeAnalysis {
    started_at: Duration,
    rules: AnalysisRules,
    analysis: Analysis,
    report: ChangeReport,
    /// Whether the interval in which the change took effect is over. That interval can mix both revisions.
    is_past_first_interval: bool,
}

#[derive(Debug, Default)]
pub struct Monitor {
    sampler: Sampler,
    history: History,
    proxies: BTreeMap<ProxyId, ProxyHealth>,
    change: Option<ChangeAnalysis>,
    /// Intervals that start before this time are not recorded in the history.
    record_from: Duration,
}

impl Monitor {
    /// Restores the incidents of the agent's previous run, so that their failure ratios are not learned as normal.
    pub fn restore(&mut self, saved: &[SavedIncident]) {
        for (proxy, usual, incident) in saved {
            let health = self.proxies.entry(proxy.clone()).or_default();
            let detector = match incident.counts_responses {
                true => &mut health.errors,
                false => &mut health.unanswered,
            };
            (detector.usual, detector.incident) = (*usual, Some(*incident));
        }
    }

    pub fn incidents(&self) -> Vec<SavedIncident> {
        let incidents = self.proxies.iter().filter_map(|(proxy, health)| {
            // Unanswered requests also count as 5xx responses (`errors`), so report only one incident per proxy.
            let detectors = [&health.errors, &health.unanswered].into_iter();
            let open = detectors
                .filter_map(|detector| Some((proxy.clone(), detector.usual, detector.incident?)));
            open.max_by_key(|(.., incident)| {
                // Prefer unanswered requests unless 5xx responses are twice as frequent. The 1e6 makes an integer key.
                let weight = if incident.counts_responses { 1.0 } else { 2.0 };
                (incident.requests.fraction() * weight * 1e6) as u64
            })
        });
        incidents.collect()
    }

    /// Returns a summary of the node's history, which omits the traffic of canaries and of suspicious revisions.
    pub fn baseline(&self) -> Baseline {
        self.history.baseline()
    }

    /// Starts the analysis of `revision`, which HAProxy has just loaded. Without a `scope`, the revision is not analysed: the node
    /// has already run it as a canary, or before the agent started.
    pub fn begin(
        &mut self,
        now: Duration,
        revision: Revision,
        scope: Option<Scope>,
        stop_at: StopAt,
    ) {
        let baseline = self.baseline();
        let frontends = baseline
            .proxies
            .iter()
            .filter(|(proxy, _)| proxy.is_frontend);
        let request_rate = frontends.map(|(_, proxy)| proxy.rate).sum::<f64>();
        let rules = AnalysisRules {
            min_duration: if request_rate > 0.0 {
                MIN_ANALYSIS_DURATION
            } else {
                MIN_IDLE_ANALYSIS_DURATION
            },
            timeout: ANALYSIS_TIMEOUT,
            stop_at,
            accepted: BTreeSet::new(),
        };
        let skipped =
            Conclusion::inconclusive("no load balancer analysed this revision".to_owned());
        let report = ChangeReport {
            revision,
            load: scope.as_ref().map_or(0, |_| request_rate.ceil() as u64),
            conclusion: scope.is_none().then_some(skipped),
            alarms: Vec::new(),
        };
        let scope = Arc::new(scope.unwrap_or_default());
        // A new revision ends any gap in the history.
        self.record_from = self.record_from.min(now);
        self.change = Some(ChangeAnalysis {
            started_at: now,
            analysis: Analysis::new(scope, rules.clone(), baseline),
            rules,
            report,
            is_past_first_interval: false,
        });
    }

    /// Processes a sample taken at `now` on a monotonic clock, which is `now_ms` on the wall clock. `is_canary` means
    /// that the node does not run the fleet's spec.
    pub fn observe(&mut self, now: Duration, now_ms: i64, sample: Sample, is_canary: bool) {
        self.proxies
            .retain(|proxy, _| sample.rows.contains_key(proxy));
        let Some(interval) = self.sampler.advance(now, sample) else {
            return;
        };
        let length = Duration::from_secs_f64(interval.seconds);
        if let Some(change) = self.change.as_mut().filter(|change| change.is_running()) {
            match is_canary {
                true => change.interrupt(),
                false => change.observe(now, &interval),
            }
            // Frequent edits must not starve the history, so traffic is recorded during an analysis unless it is suspicious.
            if !change.report.alarms.is_empty() {
                self.record_from = now + HISTORY_GAP_AFTER_ALARM;
            } else if change.analysis.is_suspicious() {
                self.record_from = now;
            }
        }
        if is_canary {
            self.record_from = now + HISTORY_GAP_AFTER_CANARY;
        }
        if now.saturating_sub(length) >= self.record_from {
            self.history.record(&interval);
        }
        let start_ms = now_ms.saturating_sub(i64::try_from(length.as_millis()).unwrap_or(0));
        for (proxy, counts) in &interval.proxies {
            let proxy_interval = ProxyInterval {
                start_ms,
                end: now,
                seconds: interval.seconds,
                counts: *counts,
            };
            self.check_health(proxy, proxy_interval);
        }
    }

    fn check_health(&mut self, proxy: &ProxyId, mut interval: ProxyInterval) {
        let change = self.change.as_ref().filter(|change| {
            interval.end.saturating_sub(change.started_at) <= ATTRIBUTION_WINDOW
                && change.analysis.scope.covers(proxy)
        });
        let mut policy = DetectorPolicy {
            counts_responses: false,
            is_frontend: proxy.is_frontend,
            change: change.map(|change| change.report.revision),
        };
        let health = self.proxies.entry(proxy.clone()).or_default();
        health.unanswered.observe(&interval, policy);
        let Some(row) = self.sampler.row(proxy).filter(|_| !proxy.is_frontend) else {
            return;
        };
        health.reachability.observe(&interval, row.mean_ms);
        if row.servers == 0 {
            // Without servers, a 5xx is either configured (a maintenance page) or already counted as unanswered.
            interval.counts.errors = 0;
        }
        policy.counts_responses = true;
        health.errors.observe(&interval, policy);
    }

    pub fn change_report(&self) -> Option<&ChangeReport> {
        self.change.as_ref().map(|change| &change.report)
    }

    /// Returns the open incidents for gossip, worst first. In the released names, `watched` is the revision whose
    /// analysis has finished, `failing` lists 5xx incidents, and an entry's `unanswered` counts its failed requests.
    pub fn report(&self) -> TrafficFailures {
        let mut incidents = self.incidents();
        incidents.sort_by_key(|(.., incident)| Reverse(incident.requests.failed));
        let finished = self.change.as_ref().filter(|change| !change.is_running());
        let mut failures = TrafficFailures {
            watched: finished.map(|change| change.report.revision),
            ..TrafficFailures::default()
        };
        for (proxy, _, incident) in incidents.into_iter().take(MAX_REPORTED) {
            let list = match incident.counts_responses {
                true => &mut failures.failing,
                false => &mut failures.unanswered,
            };
            list.push(ProxyFailures {
                name: proxy.name.to_string(),
                is_frontend: proxy.is_frontend,
                requests: incident.requests.all,
                unanswered: incident.requests.failed,
                since_ms: incident.since_ms,
                change: incident.change,
            });
        }
        failures
    }

    /// Returns the performance of the backends that have problems on this node, and of those in `requested`.
    pub fn backend_reports(&self, requested: &BTreeSet<&str>) -> Vec<BackendPerformance> {
        let backends = self.proxies.iter().filter(|(proxy, _)| !proxy.is_frontend);
        let mut reports: Vec<_> = backends
            .map(|(proxy, health)| health.reachability.report(&proxy.name))
            .filter(|report| report.is_degraded() || requested.contains(report.backend.as_str()))
            .collect();
        reports.sort_by_key(|report| {
            let failed = report.failing_since_ms.map(|_| report.failed);
            Reverse((failed, report.times_ms.map(|(min_ms, _)| min_ms)))
        });
        reports.truncate(MAX_REPORTED);
        reports
    }
}

impl ChangeAnalysis {
    fn is_running(&self) -> bool {
        self.report.conclusion.is_none()
    }

    fn interrupt(&mut self) {
        let reason = "a canary interrupted the analysis".to_owned();
        self.report.conclusion = Some(Conclusion::inconclusive(reason));
    }

    fn observe(&mut self, now: Duration, interval: &Interval) {
        // Skip the first interval, which mixes both revisions, unless a reload has reset the counters (`is_partial`).
        if std::mem::replace(&mut self.is_past_first_interval, true) || interval.is_partial {
            self.analysis.observe(interval, &[]);
        }
        // Only this node is under analysis, hence the count of 1.
        let suspects = self.analysis.suspects(1);
        let alarms = suspects.iter().filter(|suspect| suspect.is_alarm);
        self.report.alarms = alarms.map(|alarm| self.to_traffic_alarm(alarm)).collect();
        self.report
            .alarms
            .sort_by_key(|alarm| !alarm.is_attributable);
        self.report.alarms.truncate(MAX_REPORTED);
        let seconds = now.saturating_sub(self.started_at).as_secs_f64();
        if let Assessment::Done(conclusion) = assess(&[&self.analysis], &self.rules, seconds) {
            self.report.conclusion = Some(conclusion);
        }
    }

    fn to_traffic_alarm(&self, alarm: &Suspect) -> TrafficAlarm {
        let names = self.analysis.scope.accepting_names(&alarm.proxy);
        // `--accept` takes the proxy's name or, for lost traffic, a frontend's name. Gossip needs a short list.
        let max_names = if alarm.metric == Metric::Traffic {
            4
        } else {
            1
        };
        // Scripts add deny rules and shorten timeouts on purpose. A backend that is cut off still raises a traffic alarm.
        let may_be_intended = matches!(alarm.metric, Metric::Rejections | Metric::Aborts);
        TrafficAlarm {
            names: names.take(max_names).map(str::to_owned).collect(),
            description: alarm.description.clone(),
            is_attributable: alarm.onset <= ONSET_SECONDS && !may_be_intended,
            is_outage: alarm.ratio.fraction() >= OUTAGE_FRACTION,
        }
    }
}

/// Merges the nodes' analyses of `revision`. `reports` has an entry for every node that runs the fleet's spec and can
/// analyse it. `accepted` has the names passed to `--accept`, whose alarms cannot fail the revision.
pub fn combine(
    revision: Revision,
    reports: &[(&NodeId, Option<&ChangeReport>)],
    accepted: &BTreeSet<String>,
) -> Assessment {
    let received = reports
        .iter()
        .filter_map(|(id, report)| Some((*id, (*report)?)));
    let revision_reports: Vec<_> = received
        .filter(|(_, report)| report.revision == revision)
        .collect();
    let total_load: u64 = revision_reports.iter().map(|(_, report)| report.load).sum();
    let mut unconfirmed_alarm = None;
    for (id, report) in &revision_reports {
        for alarm in &report.alarms {
            let is_same = |other: &TrafficAlarm| {
                other.is_attributable && other.names.first() == alarm.names.first()
            };
            let agreeing_nodes = revision_reports
                .iter()
                .filter(|(_, report)| report.alarms.iter().any(is_same));
            // One node may just have a bad client. Require an outage, a node with over 3/4 of the load, or two nodes.
            let is_certain =
                alarm.is_outage || report.load * 4 > total_load * 3 || agreeing_nodes.count() >= 2;
            let is_accepted = alarm.names.iter().any(|name| accepted.contains(name));
            let reason = format!("on {id}, {}", alarm.description);
            if alarm.is_attributable && is_certain && !is_accepted {
                return Assessment::Done(Conclusion::failed(reason));
            }
            unconfirmed_alarm.get_or_insert(reason);
        }
    }
    let is_pending = |report: Option<&ChangeReport>| {
        report.is_none_or(|report| {
            report.revision < revision
                || (report.revision == revision && report.conclusion.is_none())
        })
    };
    if let Some((id, _)) = reports.iter().find(|(_, report)| is_pending(*report)) {
        return Assessment::Pending(format!("{id} is still analysing its traffic"));
    }
    // Prefer a node that passed, and then the busiest node.
    let concluded = revision_reports.iter().filter_map(|(id, report)| {
        let conclusion = report.conclusion.as_ref()?;
        Some((
            conclusion.verdict == Verdict::Passed,
            report.load,
            *id,
            conclusion,
        ))
    });
    let best = concluded.max_by_key(|(has_passed, load, ..)| (*has_passed, *load));
    Assessment::Done(match (unconfirmed_alarm, best) {
        (Some(reason), _) => Conclusion::inconclusive(reason),
        (None, Some((.., id, conclusion))) => Conclusion {
            verdict: conclusion.verdict,
            reason: format!("on {id}, {}", conclusion.reason),
        },
        (None, None) if reports.is_empty() => {
            Conclusion::inconclusive("the agents are too old to analyse traffic".to_owned())
        }
        (None, None) => Conclusion::inconclusive("a later revision replaced this one".to_owned()),
    })
}
