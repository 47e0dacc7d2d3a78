//! Judges the record of an episode by the four guarantees in `docs/src/guarantees.md`.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::time::Duration;

use super::entry::DNS_TTL;
use super::exceptions::{Exception, LIMIT_AFTER_OBSTACLE, RESILIENT_FAILURE_PERCENT, Since};
use super::record::{Outcome, Record, Request, Scope, Span, SpanKind};
use super::timeline::{describe_requests, format_time};

/// A service is in an *outage* if over a tenth of its requests failed in each of this many consecutive slices. The first
/// and last slice may be partly before and after the failures, so the slices in between span the guarantee's 30 s.
const OUTAGE_SLICES: u32 = 17;
const SLICE: Duration = Duration::from_secs(2);
/// How long a problem may stay critical after the last fault or failed request.
const PROBLEM_LINGERS: Duration = Duration::from_secs(60);

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Guarantee {
    NoSelfInflictedOutage,
    Recovery,
    Truth,
    Protection,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Violation {
    pub guarantee: Guarantee,
    pub description: String,
}

impl Violation {
    pub(super) fn recovery(description: String) -> Self {
        Self {
            guarantee: Guarantee::Recovery,
            description,
        }
    }

    fn truth(description: String) -> Self {
        Self {
            guarantee: Guarantee::Truth,
            description,
        }
    }
}

impl fmt::Display for Violation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?}: {}", self.guarantee, self.description)
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Verdict {
    Excused(Exception),
    Violates(Guarantee),
}

pub(super) fn violations(record: &Record) -> Vec<Violation> {
    let mut groups: BTreeMap<_, Vec<_>> = BTreeMap::new();
    for request in record.unexpected() {
        if let Verdict::Violates(guarantee) = judge(record, request) {
            groups.entry(guarantee).or_default().push(request);
        }
    }
    let by_requests = groups.into_iter().map(|(guarantee, requests)| Violation {
        guarantee,
        description: describe_requests(record, &requests),
    });
    let by_reports = [
        healthy_during_outage(record),
        success_despite_outage(record),
        false_alarm(record),
    ];
    by_requests
        .chain(excessive_failures(record).map(Violation::recovery))
        .chain(by_reports.into_iter().flatten().map(Violation::truth))
        .collect()
}

/// Checks that no POST has reached the servers of `service` twice. `deliveries` counts each POST by its URI.
pub(super) fn repeated_posts(
    service: &str,
    deliveries: &BTreeMap<String, u32>,
) -> Option<Violation> {
    let description = match deliveries.values().filter(|count| **count > 1).count() {
        0 if deliveries.is_empty() => format!("no POST reached the servers of {service}"),
        0 => return None,
        count => format!("{count} POSTs reached the servers of {service} more than once"),
    };
    Some(Violation {
        guarantee: Guarantee::Protection,
        description,
    })
}

pub(super) fn count_excused(record: &Record) -> usize {
    let verdicts = record.unexpected().map(|request| judge(record, request));
    verdicts
        .filter(|verdict| matches!(verdict, Verdict::Excused(_)))
        .count()
}

/// Judges a request that did not end as expected.
pub(super) fn judge(record: &Record, request: &Request) -> Verdict {
    let Outcome::Failed(reason) = &request.outcome else {
        return Verdict::Violates(Guarantee::Protection);
    };
    let mut verdict = Verdict::Violates(Guarantee::NoSelfInflictedOutage);
    let mut spans = Vec::from_iter(
        record
            .spans
            .iter()
            .filter(|span| span.start <= request.finished),
    );
    // The failures that a misbehaving server explains are limited in number, so any other explanation comes first.
    spans.sort_by_key(|span| misbehaving_service(span).is_some());
    for span in spans {
        if is_fault_of_its_node(span, request) {
            verdict = Verdict::Violates(Guarantee::Recovery);
        }
        let SpanKind::Excuse(exception, scope) = span.kind else {
            continue;
        };
        if exception == Exception::UnlistedServersFailChecks
            && !meets_wrong_health_check(record, span, request)
        {
            continue;
        }
        let is_in_scope = match scope {
            Scope::Node(node) => request.nodes.contains(&node),
            Scope::Service(service) => request.service == service,
        };
        if is_in_scope
            && (exception.can_cause(reason) || meets_old_servers(span, request, reason))
            && !(record.is_resilient && exception.is_retried(reason))
            && request.sent <= deadline(record, request, span, exception)
        {
            return Verdict::Excused(exception);
        } else if is_in_scope {
            verdict = Verdict::Violates(Guarantee::Recovery);
        }
    }
    verdict
}

/// Returns whether the request reached a node that had just booted, and still had the servers from before its outage.
fn meets_old_servers(span: &Span, request: &Request, reason: &str) -> bool {
    const CATCH_UP_TIME: Duration = Duration::from_secs(5);
    matches!(span.kind, SpanKind::Excuse(Exception::NodeStops, _))
        && reason == "status 503"
        && request.finished >= span.end
        && request.sent <= span.end.saturating_add(CATCH_UP_TIME)
}

/// Returns whether a misconfigured health check overlapped `span` before the request finished.
fn meets_wrong_health_check(record: &Record, span: &Span, request: &Request) -> bool {
    // Servers stay down for a while after the check is repaired.
    let (_, lag, _) = Exception::UnlistedServersFailChecks.row();
    let mut checks = record.spans_of(SpanKind::WrongHealthCheck);
    checks
        .any(|check| check.start <= request.finished && check.end.saturating_add(lag) >= span.start)
}

fn misbehaving_service(span: &Span) -> Option<&'static str> {
    match span.kind {
        SpanKind::Excuse(Exception::ServerMisbehaves, Scope::Service(service)) => Some(service),
        _ => None,
    }
}

/// Checks that a misbehaving server fails few requests of a resilient backend while the agents run.
fn excessive_failures(record: &Record) -> Option<String> {
    /// The time that an agent needs to start and to eject the server.
    const EJECTION_TIME: Duration = Duration::from_secs(10);
    let lacks_agent = |request: &Request| {
        let mut outages = record.spans_of(SpanKind::AgentStopped);
        outages.any(|span| {
            (span.start..span.end.saturating_add(EJECTION_TIME)).contains(&request.sent)
        })
    };
    let mut spans = record.spans.iter().filter(|_| record.is_resilient);
    spans.find_map(|span| {
        let service = misbehaving_service(span)?;
        let requests = record.requests.iter().filter(|request| {
            request.service == service
                && request.client.must_be_served()
                && (span.start..span.end).contains(&request.sent)
        });
        let failures = requests.clone().filter(|request| {
            !lacks_agent(request)
                && judge(record, request) == Verdict::Excused(Exception::ServerMisbehaves)
        });
        let (failed, sent) = (failures.count(), requests.count());
        (failed * 100 > sent * RESILIENT_FAILURE_PERCENT).then(|| {
            format!(
                "one server failed {failed} of {sent} requests to {service}, which is resilient"
            )
        })
    })
}

/// Returns the time after which the event in `span` no longer explains the failure of `request`.
fn deadline(record: &Record, request: &Request, span: &Span, exception: Exception) -> Duration {
    let (_, limit, since) = exception.row();
    let mut deadline = match since {
        Since::Start => span.start + limit,
        Since::End => span.end.saturating_add(limit),
    };
    let is_obstacle = |other: &&Span| match exception {
        // A node with any fault may be unable to apply the rollback.
        Exception::HarmfulChange => {
            other.kind == SpanKind::Obstacle || is_fault_of_its_node(other, request)
        }
        // keepalived moves a VIP without the agents.
        Exception::NodeStops => other.kind == SpanKind::Obstacle && record.uses_dns,
        Exception::NodeStalls | Exception::AddressMoves => other.kind == SpanKind::Obstacle,
        _ => false,
    };
    for obstacle in record.spans.iter().filter(is_obstacle) {
        if obstacle.start <= deadline && obstacle.end >= span.start {
            deadline = deadline.max(obstacle.end.saturating_add(LIMIT_AFTER_OBSTACLE));
        }
    }
    match span.kind {
        SpanKind::Excuse(_, Scope::Node(_)) if record.uses_dns => deadline.saturating_add(DNS_TTL),
        _ => deadline,
    }
}

fn is_fault_of_its_node(span: &Span, request: &Request) -> bool {
    matches!(span.kind, SpanKind::NodeFault(node) if request.nodes.contains(&node))
}

/// Returns whether `service` was in an outage from `start` on.
fn has_outage(record: &Record, service: &str, start: Duration) -> bool {
    let mut slices = [(0, 0); OUTAGE_SLICES as usize];
    let requests = record.requests.iter();
    for request in
        requests.filter(|request| request.service == service && request.client.must_be_served())
    {
        let index = request
            .sent
            .checked_sub(start)
            .map(|age| age.div_duration_f64(SLICE) as usize);
        if let Some((failed, sent)) = index.and_then(|index| slices.get_mut(index)) {
            *sent += 1;
            *failed += usize::from(matches!(request.outcome, Outcome::Failed(_)));
        }
    }
    slices.iter().all(|(failed, sent)| failed * 10 > *sent)
}

fn healthy_during_outage(record: &Record) -> Option<String> {
    let services: BTreeSet<_> = record.unexpected().map(|request| request.service).collect();
    let statuses = record.statuses.iter();
    let mut healthy =
        statuses.filter(|status| status.critical.is_empty() && status.warnings.is_empty());
    healthy.find_map(|status| {
        // The last slice follows the status, so that the outage was not over yet.
        let start = status.at.checked_sub(SLICE * (OUTAGE_SLICES - 1))?;
        // No node has seen the requests that failed in a blackout.
        let overlaps_blackout = record.spans.iter().any(|span| {
            matches!(span.kind, SpanKind::Excuse(Exception::Blackout, _))
                && span.start < status.at
                && span.end > start
        });
        let follows_return = record.spans.iter().any(|span| {
            matches!(span.kind, SpanKind::AgentReturns(time) if (span.start..span.start + time).contains(&status.at))
        });
        if overlaps_blackout || follows_return {
            return None;
        }
        let service = services
            .iter()
            .find(|service| has_outage(record, service, start))?;
        let at = format_time(record, status.at);
        Some(format!(
            "at {at}, node {} reports a healthy fleet after 30 s of failures of {service}",
            status.node
        ))
    })
}

fn success_despite_outage(record: &Record) -> Option<String> {
    record.claimed_successes.iter().find_map(|claim| {
        // A change may take a few seconds to show, for example until health checks fail.
        let starts = claim.start.as_secs()..=claim.end.as_secs() + 5;
        let mut starts = starts.map(Duration::from_secs);
        starts
            .any(|start| has_outage(record, claim.service, start))
            .then(|| {
                let at = format_time(record, claim.end);
                format!(
                    "at {at}, a command that watched its change exited with 0, but broke {}",
                    claim.service
                )
            })
    })
}

fn false_alarm(record: &Record) -> Option<String> {
    let faults = record
        .spans_of(SpanKind::Fault)
        .map(|span| (span.start, span.end));
    let failures = record
        .unexpected()
        .filter(|request| request.client.must_be_served());
    let troubles: Vec<_> = faults
        .chain(failures.map(|request| (request.sent, request.finished)))
        .collect();
    let is_explained = |at: Duration| {
        let mut troubles = troubles.iter();
        troubles.any(|(start, end)| (*start..=end.saturating_add(PROBLEM_LINGERS)).contains(&at))
    };
    let mut statuses = record.statuses.iter();
    let status = statuses.find(|status| !status.critical.is_empty() && !is_explained(status.at))?;
    let at = format_time(record, status.at);
    Some(format!(
        "at {at}, node {} reports {:?} as critical while nothing is wrong",
        status.node, status.critical
    ))
}

#[cfg(test)]
mod tests {
    use std::ops::Range;

    use super::Guarantee::*;
    use super::*;
    use crate::soak::clients::Client;
    use crate::soak::record::{ClaimedSuccess, Status};

    const NODE_STALLS: SpanKind = SpanKind::Excuse(Exception::NodeStalls, Scope::Node(1));

    fn at(seconds: u64) -> Duration {
        Duration::from_secs(seconds)
    }

    /// Returns 200 s of requests to node 1, one per second, which fail during `failing`.
    fn record(failing: Range<u64>, spans: &[(SpanKind, Range<u64>)]) -> Record {
        let request = |second| Request {
            client: Client::NewConnection,
            service: "shop",
            nodes: [1].into(),
            sent: at(second),
            finished: at(second),
            outcome: match failing.contains(&second) {
                true => Outcome::Failed("status 503".to_owned()),
                false => Outcome::Expected,
            },
        };
        let span = |(kind, time): &(SpanKind, Range<u64>)| Span {
            kind: *kind,
            start: at(time.start),
            end: at(time.end),
        };
        Record {
            requests: (0..200).map(request).collect(),
            spans: spans.iter().map(span).collect(),
            ..Record::default()
        }
    }

    fn with_status(mut record: Record, second: u64, critical: &[&str]) -> Record {
        let critical = critical.iter().map(ToString::to_string).collect();
        record.statuses.push(Status {
            at: at(second),
            node: 2,
            critical,
            warnings: [].into(),
        });
        record
    }

    fn violated(record: &Record) -> Vec<Guarantee> {
        violations(record)
            .iter()
            .map(|violation| violation.guarantee)
            .collect()
    }

    #[test]
    fn outage_must_be_reported_30_seconds_after_a_blackout() {
        let spans = [
            (
                SpanKind::Excuse(Exception::Blackout, Scope::Node(1)),
                10..50,
            ),
            (
                SpanKind::Excuse(Exception::HarmfulChange, Scope::Service("shop")),
                10..100,
            ),
        ];
        let healthy_at = |second| violated(&with_status(record(10..100, &spans), second, &[]));
        assert_eq!(healthy_at(60), []);
        assert_eq!(healthy_at(82), [Truth]);
    }

    #[test]
    fn outage_must_be_reported_except_just_after_an_agent_returns() {
        let change = SpanKind::Excuse(Exception::HarmfulChange, Scope::Service("shop"));
        let spans = [
            (SpanKind::AgentReturns(Duration::from_secs(10)), 60..60),
            (change, 10..100),
        ];
        let healthy_at = |second| violated(&with_status(record(10..100, &spans), second, &[]));
        assert_eq!(healthy_at(50), [Truth]);
        assert_eq!(healthy_at(68), []);
        assert_eq!(healthy_at(72), [Truth]);
    }

    #[test]
    fn exception_covers_only_its_scope_and_time() {
        let with_stall = |failing| violated(&record(failing, &[(NODE_STALLS, 10..50)]));
        assert_eq!(with_stall(10..30), []);
        assert_eq!(with_stall(10..32), [Recovery]);
        assert_eq!(with_stall(9..30), [NoSelfInflictedOutage]);
        let other_node = SpanKind::Excuse(Exception::NodeStalls, Scope::Node(2));
        assert_eq!(
            violated(&record(10..11, &[(other_node, 10..50)])),
            [NoSelfInflictedOutage]
        );
    }

    #[test]
    fn empty_source_excuses_failures_only_once_a_health_check_is_wrong() {
        let empty = SpanKind::Excuse(Exception::UnlistedServersFailChecks, Scope::Service("shop"));
        let with_wrong_check = |failing, time| {
            violated(&record(
                failing,
                &[(empty, 30..70), (SpanKind::WrongHealthCheck, time)],
            ))
        };
        assert_eq!(with_wrong_check(40..80, 40..50), []);
        assert_eq!(with_wrong_check(39..80, 40..50), [NoSelfInflictedOutage]);
        assert_eq!(with_wrong_check(40..80, 0..10), [NoSelfInflictedOutage]);
    }

    #[test]
    fn obstacle_postpones_only_a_limit_that_it_overlaps() {
        let with_obstacle = |failing, time| {
            violated(&record(
                failing,
                &[(NODE_STALLS, 10..90), (SpanKind::Obstacle, time)],
            ))
        };
        assert_eq!(with_obstacle(10..70, 15..40), []);
        assert_eq!(with_obstacle(10..72, 15..40), [Recovery]);
        assert_eq!(with_obstacle(10..40, 35..40), [Recovery]);
        assert_eq!(with_obstacle(10..40, 0..5), [Recovery]);
    }

    #[test]
    fn exception_covers_only_the_failures_that_its_event_can_cause() {
        for (exception, scope) in [
            (Exception::ServerMisbehaves, Scope::Service("shop")),
            (Exception::NodeStops, Scope::Node(1)),
        ] {
            let mut record = record(10..11, &[(SpanKind::Excuse(exception, scope), 10..50)]);
            assert_eq!(violated(&record), [Recovery]);
            record.requests[10].outcome = Outcome::Failed("timeout".to_owned());
            assert_eq!(violated(&record), []);
        }
    }

    #[test]
    fn node_that_could_not_be_withdrawn_may_boot_with_old_servers() {
        let outage = (
            SpanKind::Excuse(Exception::NodeStops, Scope::Node(1)),
            10..40,
        );
        let spans = [outage, (SpanKind::Obstacle, 0..42)];
        let with_dns = |failing, spans| {
            violated(&Record {
                uses_dns: true,
                ..record(failing, spans)
            })
        };
        assert_eq!(with_dns(40..46, &spans[..]), []);
        assert_eq!(with_dns(40..47, &spans[..]), [Recovery]);
        assert_eq!(with_dns(40..41, &spans[..1]), [Recovery]);
    }

    #[test]
    fn resilient_backend_excuses_only_what_is_not_retried() {
        let excuse = SpanKind::Excuse(Exception::ServerStops, Scope::Service("shop"));
        let mut record = record(10..11, &[(excuse, 10..50)]);
        record.requests[10].client = Client::Post;
        assert_eq!(violated(&record), []);
        record.is_resilient = true;
        assert_eq!(violated(&record), [Recovery]);
        record.requests[10].outcome = Outcome::Failed("status 502".to_owned());
        assert_eq!(violated(&record), []);
    }

    #[test]
    fn hanging_server_may_fail_a_tenth_of_resilient_requests() {
        let hang = SpanKind::Excuse(Exception::ServerMisbehaves, Scope::Service("shop"));
        let with_timeouts = |count: usize, spans: &[_]| {
            let mut record = record(0..0, spans);
            record.is_resilient = true;
            for request in &mut record.requests[10..10 + count] {
                request.outcome = Outcome::Failed("timeout".to_owned());
            }
            violated(&record)
        };
        assert_eq!(with_timeouts(4, &[(hang, 10..50)]), []);
        assert_eq!(with_timeouts(5, &[(hang, 10..50)]), [Recovery]);
        let without_agent = [(hang, 10..50), (SpanKind::AgentStopped, 0..15)];
        assert_eq!(with_timeouts(19, &without_agent), []);
        assert_eq!(with_timeouts(20, &without_agent), [Recovery]);
        assert_eq!(
            with_timeouts(15, &[(hang, 10..50), (NODE_STALLS, 10..50)]),
            []
        );
    }

    #[test]
    fn each_post_must_be_delivered_at_most_once() {
        let is_violated = |counts: &[u32]| {
            let deliveries = (0..)
                .map(|id| format!("/?{id}"))
                .zip(counts.iter().copied());
            repeated_posts("shop", &deliveries.collect()).is_some()
        };
        assert!(!is_violated(&[1, 1]));
        assert!(is_violated(&[1, 2]) && is_violated(&[]));
    }

    #[test]
    fn nothing_excuses_an_exposure() {
        let mut record = record(0..0, &[(NODE_STALLS, 10..50)]);
        record.requests[11].outcome = Outcome::Exposed("an invalid certificate".to_owned());
        assert_eq!(violated(&record), [Protection]);
    }

    #[test]
    fn excused_outage_must_still_be_reported() {
        let harm = SpanKind::Excuse(Exception::HarmfulChange, Scope::Service("shop"));
        let outage = || record(10..60, &[(harm, 10..60)]);
        assert_eq!(violated(&with_status(outage(), 45, &[])), [Truth]);
        assert_eq!(violated(&with_status(outage(), 39, &[])), []);
        assert_eq!(violated(&with_status(outage(), 60, &[])), []);
        assert_eq!(violated(&with_status(outage(), 45, &["backend-down"])), []);

        let mut claimed = outage();
        claimed.claimed_successes.push(ClaimedSuccess {
            service: "shop",
            start: at(9),
            end: at(12),
        });
        assert_eq!(violated(&claimed), [Truth]);
    }

    #[test]
    fn critical_problem_needs_a_recent_fault() {
        let alarm = |second| {
            violated(&with_status(
                record(0..0, &[(SpanKind::Fault, 10..50)]),
                second,
                &["backend-down"],
            ))
        };
        assert_eq!(alarm(5), [Truth]);
        assert_eq!(alarm(100), []);
        assert_eq!(alarm(120), [Truth]);
    }
}
