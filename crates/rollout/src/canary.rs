//! The analysis of one wave of a rollout. *Canaries* are the nodes of the wave, which run the new spec (the candidate).
//! *Peers* are the nodes that still run the old spec. A canary's *baseline* is its traffic before the change. A canary
//! raises an *alarm* if a metric is clearly worse than in its baseline.
//!
//! A before-and-after comparison cannot tell a bad spec from a coincidence, such as a scanner or an application outage.
//! An alarm therefore only *suspends* the wave. The canaries return to the old spec and record a fresh baseline. Then
//! they retry the new spec. If the alarm recurs, it is *confirmed*, and the wave fails.
//!
//! Each run of the new spec is an *attempt*. An alarm's *detection time* is the time from the start of the attempt to
//! the alarm.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use hafleet_model::NodeId;
use hafleet_model::report::{DegradedBackend, DegradedBackends};
use hafleet_model::rollout::Verdict;

use crate::analysis::{Analysis, AnalysisRules, Assessment, Suspect, assess};
use crate::baseline::{Baseline, Window};
use crate::counters::{Counts, Interval, ProxyId, Ratio, Sampler};
use crate::metric::Metric;
use crate::process::{Observation, ProcessCheck};
use crate::scope::Scope;

/// The fresh baseline must cover as much time as the alarm's detection time, clamped to these two limits.
const MIN_SUSPENSION_SECONDS: f64 = 10.0;
const MAX_SUSPENSION_SECONDS: f64 = 60.0;
/// The time that nodes get to return to the old spec. Traffic during this time is left out of the fresh baseline.
const ROLLBACK_TIME: Duration = Duration::from_secs(2);
/// The wave fails if a suspension has not produced a baseline after this time.
const SUSPENSION_TIMEOUT: Duration = Duration::from_secs(120);
/// The minimum length of the *confirmation window*. That window starts at a retry. An alarm that recurs within the
/// window is confirmed.
const MIN_CONFIRMATION_SECONDS: f64 = 30.0;
/// An alarm's confirmation window lasts this many times as long as its detection time. For example, an alarm after 20 s
/// gives a window of 60 s. The product is capped at the maximum duration of the analysis, before the minimum applies.
const CONFIRMATION_TO_DETECTION_RATIO: f64 = 3.0;
/// The wave fails after this many alarms, even if no alarm was confirmed.
const MAX_ALARMS: usize = 4;
/// How long servers must be down on a canary before it raises an alarm. The delay gives the peers time to notice the
/// same failure, which would show that the new spec is not the cause.
const SERVERS_DOWN_TIME: Duration = Duration::from_secs(5);
/// How much recent peer traffic is kept. If the peers show the same failures, the change did not cause them.
const RECENT_PEER_TRAFFIC_SECONDS: f64 = 5.0;

/// The action that the leader must take for a wave.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum CanaryAction {
    /// Roll back permanently. The text is the reason.
    Fail(String),
    /// Return the nodes to the old spec until [`Self::Retry`]. The text is the reason.
    Suspend(String),
    /// Apply the new spec to the nodes again.
    Retry,
}

/// The state of a wave, for display and for the decision to advance.
#[derive(Debug, Clone, PartialEq)]
pub struct CanaryProgress {
    /// The time since the first canary started to run the new spec.
    pub elapsed: Duration,
    /// The time until a verdict is possible. `None` during a suspension, and until all canaries run the new spec.
    pub remaining: Option<Duration>,
    pub assessment: Assessment,
    /// The reason for the suspension, if the wave is suspended.
    pub suspension: Option<String>,
    /// The canaries' combined traffic in this attempt.
    pub canaries: Counts,
    /// The peers' combined traffic in this attempt.
    pub peers: Counts,
}

#[derive(Debug, Default)]
struct CanaryNode {
    process: ProcessCheck,
    sampler: Sampler,
    baseline: Baseline,
    /// Set once the node has run the new spec in this attempt.
    analysis: Option<Analysis>,
    /// Whether the node ran the new spec at the previous poll.
    was_candidate: bool,
    /// When the node was first seen to run the new spec in this attempt.
    started_at: Option<Duration>,
    /// The traffic on the old spec during a suspension. It becomes the fresh baseline for the next attempt.
    suspended_traffic: Interval,
    /// The backends whose servers are mostly down on this node but not on the peers, and when each went down.
    servers_down: Vec<(Duration, DegradedBackend)>,
}

#[derive(Debug, Default)]
struct Peers {
    samplers: BTreeMap<NodeId, Sampler>,
    /// The peers' combined traffic in the last [`RECENT_PEER_TRAFFIC_SECONDS`].
    recent: Window,
    /// The peers' combined traffic in this attempt.
    totals: Interval,
    /// Each peer's list of degraded backends.
    degraded: Vec<DegradedBackends>,
    /// Whether fewer than half of the polled peers reported an HAProxy that runs the old spec.
    is_mostly_unreachable: bool,
}

#[derive(Debug)]
struct Suspension {
    /// The node that raised the alarm.
    node: NodeId,
    reason: String,
    since: Duration,
    /// How many seconds of traffic on the old spec `node` must collect before the retry.
    required_seconds: f64,
}

/// An alarm that suspended the wave. A later alarm confirms it if that alarm involves the same proxy (frontend or
/// backend) and occurs within the confirmation window.
#[derive(Debug)]
struct PastAlarm {
    proxies: BTreeSet<ProxyId>,
    /// The length of the confirmation window.
    window_seconds: f64,
}

/// An alarm that a node raises in the current attempt.
struct RaisedAlarm {
    node: NodeId,
    reason: String,
    /// All proxies on the node that look worse than their baseline, even if not clearly enough for an alarm.
    proxies: BTreeSet<ProxyId>,
    detection_seconds: f64,
}

/// Analyses the nodes of one wave.
#[derive(Debug)]
pub struct Canary {
    scope: Arc<Scope>,
    rules: AnalysisRules,
    nodes: BTreeMap<NodeId, CanaryNode>,
    peers: Peers,
    past_alarms: Vec<PastAlarm>,
    suspension: Option<Suspension>,
    assessment: Assessment,
    /// Whether the traffic analysis has concluded. Later differences in traffic are unlikely to be caused by the
    /// change, so only processes and servers are still checked.
    is_traffic_analysis_done: bool,
}

impl Canary {
    /// Starts the analysis of a wave. The nodes in `baselines` are its canaries, and all other nodes count as peers.
    pub fn new(
        scope: Arc<Scope>,
        rules: AnalysisRules,
        baselines: BTreeMap<NodeId, Baseline>,
    ) -> Self {
        let node = |baseline| CanaryNode {
            baseline,
            ..CanaryNode::default()
        };
        let nodes = baselines
            .into_iter()
            .map(|(id, baseline)| (id, node(baseline)));
        Self {
            scope,
            rules,
            nodes: nodes.collect(),
            peers: Peers::default(),
            past_alarms: Vec::new(),
            suspension: None,
            assessment: Assessment::Pending(String::new()),
            is_traffic_analysis_done: false,
        }
    }

    /// Processes one poll of all nodes. `now` is on a monotonic clock.
    pub fn observe(
        &mut self,
        now: Duration,
        observations: BTreeMap<NodeId, Observation>,
    ) -> Option<CanaryAction> {
        let (canaries, peers): (Vec<_>, Vec<_>) =
            (observations.into_iter()).partition(|(id, _)| self.nodes.contains_key(id));
        self.peers.observe(now, peers);

        // A few nodes can become unreachable by chance. Unreachable canaries therefore fail the wave only if they make
        // up at least 10% of the canaries. If most peers are unreachable too, the leader's network is to blame instead.
        let unreachable = canaries
            .iter()
            .filter(|(_, observation)| *observation == Observation::Unreachable);
        let are_canaries_at_fault =
            !self.peers.is_mostly_unreachable && unreachable.count() * 10 >= canaries.len();

        let recent_peer_traffic = self.peers.recent.sum();
        for (id, observation) in canaries {
            let node = self.nodes.get_mut(&id)?;
            let failure = node.process.observe(now, &id, &observation);
            let is_excused = observation == Observation::Unreachable && !are_canaries_at_fault;
            // During a suspension the nodes run the old spec, so the new spec is not to blame for a failure.
            if let Some(reason) = failure
                && !is_excused
                && self.suspension.is_none()
            {
                return Some(CanaryAction::Fail(reason));
            }
            self.observe_node(now, &id, observation, &recent_peer_traffic);
        }
        match self.suspension.is_some() {
            true => self.check_suspension(now),
            false => self.check_alarms(now),
        }
    }

    /// Adds a canary's new traffic to its analysis, or to its fresh baseline during a suspension.
    fn observe_node(
        &mut self,
        now: Duration,
        id: &NodeId,
        observation: Observation,
        recent_peer_traffic: &Interval,
    ) {
        let Observation::Running {
            is_candidate,
            sample,
            degraded,
        } = observation
        else {
            return;
        };
        let Some(node) = self.nodes.get_mut(id) else {
            return;
        };
        let interval = node
            .sampler
            .advance(now, sample.with_ejections(&degraded.worst));
        let was_candidate = std::mem::replace(&mut node.was_candidate, is_candidate);
        // `interval` is the traffic since the previous poll. If the node switched specs in that time, the counters mix
        // both specs, so drop the interval. A switch by reload (`is_partial`) is an exception, because the counters
        // then cover only the new HAProxy process.
        let interval =
            interval.filter(|interval| interval.is_partial || was_candidate == is_candidate);
        if let Some(suspension) = &self.suspension {
            let is_rolled_back = !is_candidate && now >= suspension.since + ROLLBACK_TIME;
            if let Some(interval) = interval
                && is_rolled_back
                && !interval.is_partial
            {
                node.suspended_traffic.add(&interval);
            }
            return;
        }
        if !is_candidate {
            return;
        }

        node.started_at.get_or_insert(now);
        let analysis = node.analysis.get_or_insert_with(|| {
            Analysis::new(
                Arc::clone(&self.scope),
                self.rules.clone(),
                node.baseline.clone(),
            )
        });
        match interval {
            Some(interval) if self.is_traffic_analysis_done => analysis.totals.add(&interval),
            Some(interval) => {
                analysis.observe(&interval, &[recent_peer_traffic, &self.peers.totals]);
            }
            None => {}
        }

        // Track how long a backend has been mostly down on this node, while the same backend works on the peers.
        let down = degraded.worst.into_iter().filter(|backend| {
            // `accepted` names the proxies that are exempt from the analysis.
            let is_accepted = self.rules.accepted.contains(&backend.backend);
            is_mostly_down(backend) && self.peers.has_working_servers(backend) && !is_accepted
        });
        let down = down.map(|backend| {
            let mut previous = node.servers_down.iter();
            let previous = previous.find(|(_, previous)| previous.backend == backend.backend);
            (previous.map_or(now, |(since, _)| *since), backend)
        });
        node.servers_down = down.collect();
    }

    /// Suspends the wave if a canary raises an alarm. Fails the wave instead if the alarm confirms an earlier alarm, or
    /// if the number of alarms reaches [`MAX_ALARMS`].
    fn check_alarms(&mut self, now: Duration) -> Option<CanaryAction> {
        let Some(RaisedAlarm {
            node,
            reason,
            proxies,
            detection_seconds,
        }) = self.find_alarm(now)
        else {
            self.update_assessment(now);
            return None;
        };

        let is_confirmed = self.past_alarms.iter().any(|earlier| {
            detection_seconds <= earlier.window_seconds && !earlier.proxies.is_disjoint(&proxies)
        });
        if is_confirmed || self.past_alarms.len() + 1 >= MAX_ALARMS {
            return Some(CanaryAction::Fail(reason));
        }
        let window_seconds = (CONFIRMATION_TO_DETECTION_RATIO * detection_seconds)
            .min(self.rules.deadline_seconds());
        self.past_alarms.push(PastAlarm {
            proxies,
            window_seconds: window_seconds.max(MIN_CONFIRMATION_SECONDS),
        });
        self.assessment = Assessment::Pending(String::new());
        self.suspension = Some(Suspension {
            node,
            reason: reason.clone(),
            since: now,
            required_seconds: detection_seconds
                .clamp(MIN_SUSPENSION_SECONDS, MAX_SUSPENSION_SECONDS),
        });
        Some(CanaryAction::Suspend(reason))
    }

    /// Returns the alarm of the first canary that has one. Down servers take precedence over an alarm about traffic.
    fn find_alarm(&self, now: Duration) -> Option<RaisedAlarm> {
        self.nodes.iter().find_map(|(id, node)| {
            let mut suspects = Vec::from_iter(node.servers_alarm(now));
            if let Some(analysis) = &node.analysis
                && !self.is_traffic_analysis_done
            {
                suspects.extend(analysis.suspects(self.nodes.len()));
            }
            let alarm = suspects.iter().find(|suspect| suspect.is_alarm)?;
            let reason = format!("on {id}, {}", alarm.description);
            Some(RaisedAlarm {
                node: id.clone(),
                reason,
                proxies: suspects.into_iter().map(|suspect| suspect.proxy).collect(),
                detection_seconds: node.elapsed(now).as_secs_f64(),
            })
        })
    }

    fn update_assessment(&mut self, now: Duration) {
        if self.is_traffic_analysis_done {
            return;
        }
        let healthy_nodes = self.nodes.values().filter(|node| node.process.is_healthy());
        let analyses: Vec<_> = healthy_nodes
            .filter_map(|node| node.analysis.as_ref())
            .collect();
        if analyses.len() < self.nodes.len() {
            self.assessment = Assessment::Pending(String::new());
            return;
        }
        let seconds = self
            .elapsed_on_all_nodes(now)
            .unwrap_or_default()
            .as_secs_f64();
        self.assessment = assess(&analyses, &self.rules, seconds);
        // An inconclusive verdict can still change until the deadline.
        self.is_traffic_analysis_done = match &self.assessment {
            Assessment::Pending(_) => false,
            Assessment::Done(conclusion) => {
                conclusion.verdict == Verdict::Passed || seconds >= self.rules.deadline_seconds()
            }
        };
    }

    /// Retries once the suspension has produced a fresh baseline, or fails the wave if that takes too long.
    fn check_suspension(&mut self, now: Duration) -> Option<CanaryAction> {
        let suspension = self.suspension.as_ref()?;
        let collected_seconds = self.nodes.get(&suspension.node)?.suspended_traffic.seconds;
        if collected_seconds < suspension.required_seconds {
            let is_late = now >= suspension.since + SUSPENSION_TIMEOUT;
            return is_late.then(|| CanaryAction::Fail(suspension.reason.clone()));
        }
        self.start_new_attempt();
        Some(CanaryAction::Retry)
    }

    /// Ends the suspension. The traffic during the suspension replaces the most recent traffic in each baseline.
    fn start_new_attempt(&mut self) {
        for node in self.nodes.values_mut() {
            let suspended_traffic = std::mem::take(&mut node.suspended_traffic);
            if suspended_traffic.seconds > 0.0 {
                node.baseline.set_recent(&suspended_traffic);
            }
            node.analysis = None;
            node.started_at = None;
            node.servers_down.clear();
        }
        // The new attempt must last for at least the confirmation window of the last alarm.
        let window_seconds = self
            .past_alarms
            .last()
            .map_or(0.0, |alarm| alarm.window_seconds);
        self.rules.min_duration = self
            .rules
            .min_duration
            .max(Duration::from_secs_f64(window_seconds));
        self.peers.totals = Interval::default();
        self.suspension = None;
        self.is_traffic_analysis_done = false;
    }

    /// Returns the time since the last canary started to run the new spec, or `None` if a canary has not started yet.
    fn elapsed_on_all_nodes(&self, now: Duration) -> Option<Duration> {
        let started = self.nodes.values().map(|node| node.started_at);
        let started: Option<Vec<_>> = started.collect();
        Some(now.saturating_sub(started?.into_iter().max()?))
    }

    pub fn progress(&self, now: Duration) -> CanaryProgress {
        let mut totals = Interval::default();
        let analyses = self
            .nodes
            .values()
            .filter_map(|node| node.analysis.as_ref());
        analyses.for_each(|analysis| totals.add(&analysis.totals));
        let elapsed = self.nodes.values().map(|node| node.elapsed(now)).max();
        let remaining = match self.elapsed_on_all_nodes(now) {
            Some(elapsed) if self.suspension.is_none() => {
                Some(self.rules.min_duration.saturating_sub(elapsed))
            }
            _ => None,
        };
        CanaryProgress {
            elapsed: elapsed.unwrap_or_default(),
            remaining,
            assessment: self.assessment.clone(),
            suspension: self
                .suspension
                .as_ref()
                .map(|suspension| suspension.reason.clone()),
            canaries: client_totals(&totals),
            peers: client_totals(&self.peers.totals),
        }
    }
}

/// Returns the counts of all frontends, including the failures of their backends.
///
/// In the result, `unanswered` is the number of failed TCP connections. A connection has failed if the frontend could
/// not route it, or if the backend closed it without sending any data to the client.
fn client_totals(interval: &Interval) -> Counts {
    let mut totals = interval.frontend_total();
    let backends = interval.backend_total();
    totals.errors = totals.errors.saturating_add(backends.errors);
    totals.rejections = totals.rejections.saturating_add(backends.rejections);
    let tcp_proxies = interval
        .proxies
        .iter()
        .filter(|(_, counts)| counts.responses == 0);
    let failed_tcp_connections = tcp_proxies.map(|(proxy, counts)| match proxy.is_frontend {
        true => counts.unanswered,
        false => Metric::Empty.ratio(counts).failed,
    });
    totals.unanswered = failed_tcp_connections.fold(0, u64::saturating_add);
    totals
}

fn is_mostly_down(backend: &DegradedBackend) -> bool {
    let (up, expected) = (backend.up, backend.expected);
    up.saturating_mul(2) < expected
}

impl CanaryNode {
    fn elapsed(&self, now: Duration) -> Duration {
        now.saturating_sub(self.started_at.unwrap_or(now))
    }

    /// Returns an alarm if most servers of a backend have been down for [`SERVERS_DOWN_TIME`].
    fn servers_alarm(&self, now: Duration) -> Option<Suspect> {
        let (since, backend) = self.servers_down.iter().min_by_key(|(since, _)| *since)?;
        let proxy = ProxyId::backend(&backend.backend);
        let (up, expected, cause) = (backend.up, backend.expected, &backend.cause);
        (now >= *since + SERVERS_DOWN_TIME).then(|| Suspect {
            description: format!("only {up} of {expected} servers of {proxy} are up ({cause})"),
            proxy,
            metric: Metric::Servers,
            is_alarm: true,
            onset: 0.0,
            ratio: Ratio::default(),
        })
    }
}

impl Peers {
    fn observe(&mut self, now: Duration, observations: Vec<(NodeId, Observation)>) {
        let polled = observations.len();
        let mut responded = 0;
        let mut sum = Interval::default();
        let mut seconds = 0.0_f64;
        self.degraded.clear();
        for (id, observation) in observations {
            if let Observation::Running {
                is_candidate: false,
                sample,
                degraded,
            } = observation
            {
                responded += 1;
                let sample = sample.with_ejections(&degraded.worst);
                self.degraded.push(degraded);
                if let Some(interval) = self.samplers.entry(id).or_default().advance(now, sample) {
                    sum.add(&interval);
                    seconds = seconds.max(interval.seconds);
                }
            }
        }
        self.is_mostly_unreachable = responded * 2 < polled;
        // The peers' intervals cover the same period, so use the longest duration instead of the sum.
        sum.seconds = seconds;
        self.totals.add(&sum);
        if seconds > 0.0 {
            self.recent.push(sum, RECENT_PEER_TRAFFIC_SECONDS);
        }
    }

    /// Returns whether the backend of a canary's `failure` has available servers on some peer, and is not mostly down
    /// on any peer. If a peer's list may omit the backend, only a higher number of servers shows that peers do better.
    fn has_working_servers(&self, failure: &DegradedBackend) -> bool {
        let backend = &failure.backend;
        let mut listed = self.degraded.iter().flat_map(|list| &list.worst);
        let is_down = listed.any(|entry| entry.backend == *backend && is_mostly_down(entry));
        let may_omit =
            |list: &DegradedBackends| list.may_omit(backend, DegradedBackend::lacks_servers);
        let threshold = match self.degraded.iter().any(may_omit) {
            true => u64::from(failure.up),
            false => 0,
        };
        let proxy = ProxyId::backend(backend);
        let mut rows = self
            .samplers
            .values()
            .filter_map(|sampler| sampler.row(&proxy));
        !is_down && rows.any(|row| row.servers > threshold)
    }
}
