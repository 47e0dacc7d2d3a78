//! Exports the `hafleet_*` metrics of the agent and the fleet.

use std::collections::{BTreeMap, BTreeSet};

use hafleet_api::v1;
use hafleet_api::v1::haproxy_status::Health;
use hafleet_api::v1::node_status::Liveness;
use hafleet_controllers::certificates::rpc::bundles;
use hafleet_model::spec::AcmeCertificate;
use hafleet_query::{Level, Problem};
use hafleet_state::reconcile;

use super::HttpHandles;
use super::catalog::{self, Metric};
use super::exposition::Exposition;
use crate::health::activity::response_times::BOUNDS;

/// Writes all agent metrics that do not require a query to HAProxy.
pub(super) fn write_metrics(handles: &HttpHandles, exposition: &mut Exposition) {
    let view = handles.fleet.view();
    let status = handles.status.status(&view);
    let local_node = status.nodes.iter().find(|node| node.id == status.node_id);
    let leadership = status.leadership.clone().unwrap_or_default();
    write_membership(exposition, &status, &leadership);
    if let Some(local_node) = local_node {
        write_node(exposition, local_node, &status);
    }
    write_applies(handles, exposition);
    write_rollouts(handles, exposition, &status);
    write_agent(handles, exposition);
    write_certificates(handles, exposition, local_node);
    // Two metrics list the same problems. Every agent exports `PROBLEM_SEEN`. The leader also exports `PROBLEM`, in
    // which each problem therefore appears once per fleet. If an agent knows of no leader, it exports `PROBLEM` itself.
    let reports_for_fleet = leadership.leader.is_empty() || leadership.leader == status.node_id;
    let problems = status.problems.iter().cloned().map(Problem::from);
    let problems: Vec<_> = problems.collect();
    write_problems(
        exposition,
        &catalog::PROBLEM,
        if reports_for_fleet { &problems } else { &[] },
    );
    write_problems(exposition, &catalog::PROBLEM_SEEN, &problems);
    write_discovery_and_dns(handles, exposition);
}

/// Writes the totals of blocked requests and client traffic. Reloads do not reset the totals. The traffic totals are
/// omitted if HAProxy is unresponsive, or if this node is a *witness*, which runs no HAProxy.
pub(super) async fn write_client_metrics(handles: &HttpHandles, exposition: &mut Exposition) {
    if let Some(blocker) = &handles.blocklist.blocker {
        let (rejected, _) = blocker.counts().await;
        exposition
            .metric(&catalog::BLOCKED_REQUESTS_TOTAL)
            .sample(&[], rejected.values().sum::<u64>());
    }
    let counters = match handles.local.traffic().await {
        Ok(counters) if !handles.local.renderer.is_witness => counters.total,
        _ => return,
    };
    exposition
        .metric(&catalog::CLIENT_CONNECTIONS)
        .sample(&[], counters.connections);
    exposition
        .metric(&catalog::CLIENT_REQUESTS_TOTAL)
        .sample(&[], counters.requests);
    exposition
        .metric(&catalog::CLIENT_ERRORS_TOTAL)
        .sample(&[], counters.errors);
}

pub(super) fn write_response_times(handles: &HttpHandles, exposition: &mut Exposition) {
    let times = handles.status.activity.response_times.lock().clone();
    exposition.metric(&catalog::RESPONSE_SECONDS);
    for (backend, histogram) in &times.0 {
        let buckets = BOUNDS.into_iter().zip(histogram.buckets);
        let totals = (histogram.count, histogram.sum_seconds);
        exposition.histogram(&[("backend", backend)], buckets, totals);
    }
}

fn write_membership(
    exposition: &mut Exposition,
    status: &v1::FleetStatus,
    leadership: &v1::Leadership,
) {
    let members = || status.nodes.iter().filter(|node| !node.removed);
    let live = members()
        .filter(|node| node.liveness() == Liveness::Live)
        .count();
    let dead = members().count() - live;
    // A majority of live nodes is no quorum if too many of them are new. The problem list reflects that.
    let mut problems = status.problems.iter();
    let has_quorum = live >= usize::try_from(status.majority).unwrap_or(usize::MAX)
        && !problems.any(|problem| problem.id == "no-majority");
    exposition
        .metric(&catalog::IS_LEADER)
        .sample(&[], u8::from(leadership.leader == status.node_id));
    exposition
        .metric(&catalog::TERM)
        .sample(&[], leadership.term);
    exposition
        .metric(&catalog::HAS_MAJORITY)
        .sample(&[], u8::from(has_quorum));
    exposition
        .metric(&catalog::NODES)
        .sample(&[("state", "live")], live)
        .sample(&[("state", "dead")], dead);
    exposition
        .metric(&catalog::CONFLICTS)
        .sample(&[], status.conflicts.len());
}

fn write_node(exposition: &mut Exposition, local_node: &v1::NodeStatus, status: &v1::FleetStatus) {
    let apply = local_node.apply.clone().unwrap_or_default();
    let haproxy = local_node.haproxy.clone().unwrap_or_default();
    let newest = status.spec.clone().unwrap_or_default();
    let info = [
        ("version", local_node.version.as_str()),
        ("haproxy_version", &haproxy.version),
        ("zone", &local_node.zone),
    ];
    exposition.metric(&catalog::INFO).sample(&info, 1);
    let revisions = [
        ("newest", newest.revision.as_str()),
        ("running", &apply.running_revision),
    ];
    exposition.metric(&catalog::SPEC_INFO).sample(&revisions, 1);
    exposition
        .metric(&catalog::SPEC_IS_CURRENT)
        .sample(&[], u8::from(newest.revision == apply.running_revision));
    if let Some(written) = &newest.written_at {
        exposition
            .metric(&catalog::SPEC_WRITTEN_TIMESTAMP_SECONDS)
            .sample(&[], written.seconds);
    }
    if !local_node.witness {
        exposition
            .metric(&catalog::HAPROXY_UP)
            .sample(&[], u8::from(haproxy.health() == Health::Up));
        exposition
            .metric(&catalog::HAPROXY_OLD_PROCESSES)
            .sample(&[], haproxy.old_processes);
    }
    exposition.metric(&catalog::ADDRESS_HELD);
    for address in &status.addresses {
        let mut holders = address.holders.iter();
        let is_holder = holders.any(|holder| holder.node_id == local_node.id);
        exposition.sample(&[("address", &address.address)], u8::from(is_holder));
    }
    exposition
        .metric(&catalog::DRAINED)
        .sample(&[], u8::from(local_node.drained.is_some()));
    let clock_ahead_seconds = local_node
        .clock_ahead
        .as_ref()
        .map_or(0, |offset| offset.seconds);
    exposition
        .metric(&catalog::CLOCK_AHEAD_SECONDS)
        .sample(&[], clock_ahead_seconds);
}

fn write_rollouts(handles: &HttpHandles, exposition: &mut Exposition, status: &v1::FleetStatus) {
    // `tries` is the digest of the candidate spec that a node runs. It is empty unless the node is a canary.
    let canaries = status.nodes.iter().filter(|node| !node.tries.is_empty());
    exposition
        .metric(&catalog::ROLLOUT_NODES)
        .sample(&[], canaries.count());
    exposition.metric(&catalog::ROLLOUTS_TOTAL);
    for (outcome, count) in handles.outcomes.counts() {
        exposition.sample(&[("outcome", outcome)], count);
    }
}

/// Writes the data plane's metrics. The label `change` shows how a change was applied, for example by a reload.
fn write_applies(handles: &HttpHandles, exposition: &mut Exposition) {
    let counts = handles.local.metrics.totals();
    exposition.metric(&catalog::APPLIES_TOTAL);
    for (change, count) in &counts {
        exposition
            .sample(&[("change", change), ("outcome", "done")], count.succeeded)
            .sample(&[("change", change), ("outcome", "failed")], count.failed);
    }
    exposition.metric(&catalog::APPLY_SECONDS_TOTAL);
    for (change, count) in &counts {
        exposition.sample(&[("change", change)], count.duration.as_secs_f64());
    }
    exposition.metric(&catalog::APPLY_STEP_SECONDS_TOTAL);
    for (step, duration) in handles.local.metrics.steps() {
        exposition.sample(&[("step", step)], duration.as_secs_f64());
    }
    exposition
        .metric(&catalog::DRIFT_CORRECTED_TOTAL)
        .sample(&[], handles.local.metrics.drift());
}

fn write_agent(handles: &HttpHandles, exposition: &mut Exposition) {
    exposition.metric(&catalog::ROUNDS_TOTAL);
    for (task, rounds) in reconcile::round_counts() {
        exposition
            .sample(&[("task", task), ("outcome", "done")], rounds.done)
            .sample(&[("task", task), ("outcome", "failed")], rounds.failed);
    }
    let handshakes = &handles.handshakes;
    exposition
        .metric(&catalog::CONNECTIONS_TOTAL)
        .sample(&[("outcome", "accepted")], handshakes.accepted())
        .sample(&[("outcome", "refused")], handshakes.rejected())
        .sample(&[("outcome", "turned away")], handshakes.over_limit());
    exposition
        .metric(&catalog::CALLS_DENIED_TOTAL)
        .sample(&[], handles.audit.denied_count());
    exposition
        .metric(&catalog::GOSSIP_RECEIVED_BYTES_TOTAL)
        .sample(&[], handles.fleet.cluster.gossip_received_bytes());
    exposition
        .metric(&catalog::GOSSIP_FRAMES_REFUSED_TOTAL)
        .sample(&[], handles.fleet.cluster.rejected_frames());
}

/// Writes the expiry times of the node's certificate (`use="agent"`) and of HAProxy's certificates (`use="traffic"`).
fn write_certificates(
    handles: &HttpHandles,
    exposition: &mut Exposition,
    local_node: Option<&v1::NodeStatus>,
) {
    exposition.metric(&catalog::CERTIFICATE_EXPIRY_TIMESTAMP_SECONDS);
    let node_expiry = local_node.and_then(|local_node| local_node.certificate.as_ref()?.not_after);
    if let Some(expiry) = node_expiry {
        exposition.sample(&[("use", "agent"), ("name", "")], expiry.seconds);
    }
    let stored_bundles = bundles(&handles.fleet).unwrap_or_default().into_iter();
    // An ACME certificate that the spec no longer lists is meant to expire, so it is reported only while it is served.
    let secrets = handles.fleet.secrets.decrypt_newest().unwrap_or_default();
    let newest = handles.fleet.specs.newest();
    let entries = newest.iter().flat_map(|newest| &newest.spec.certificates);
    let listed: BTreeSet<_> = entries.map(AcmeCertificate::name).collect();
    let stored_certificates: Vec<_> = stored_bundles
        .filter(|(name, _)| {
            let is_issued = secrets
                .acme()
                .is_some_and(|account| account.issued.contains_key(name));
            !is_issued || listed.contains(name.as_str())
        })
        .filter_map(|(name, bundle)| Some((name.to_string(), bundle.ok()?)))
        .map(|(name, bundle)| (name, bundle.leaf().clone()))
        .collect();
    // HAProxy may serve a different version of a certificate than the secrets contain. Prefer the served version.
    let served = handles.served.borrow().clone();
    let mut expiries: BTreeMap<_, _> = served
        .iter()
        .filter_map(|certificate| Some((&certificate.name, certificate.not_after?)))
        .collect();
    for (name, leaf) in &stored_certificates {
        expiries.entry(name).or_insert(leaf.not_after);
    }
    for (name, expiry) in expiries {
        exposition.sample(&[("use", "traffic"), ("name", name)], expiry.as_second());
    }
    // The next metric is the time from which each served certificate is reported as expiring soon.
    exposition.metric(&catalog::CERTIFICATE_ENDING_TIMESTAMP_SECONDS);
    let warning_starts: BTreeMap<_, _> = served
        .iter()
        .filter_map(|certificate| Some((&certificate.name, certificate.expiry_warning_at()?)))
        .collect();
    for (name, warning_at) in warning_starts {
        exposition.sample(&[("name", name)], warning_at.as_second());
    }
}

/// Writes one sample of `metric` for each warning or critical problem.
fn write_problems(exposition: &mut Exposition, metric: &Metric, problems: &[Problem]) {
    exposition.metric(metric);
    let mut written = std::collections::BTreeSet::new();
    for problem in problems
        .iter()
        .filter(|problem| problem.level > Level::Information)
    {
        let nodes = problem.nodes.join(",");
        // Prometheus rejects duplicate series, so skip a problem whose labels were already written.
        if written.insert((&problem.id, &problem.subject, nodes.clone())) {
            let labels = [
                ("id", problem.id.as_str()),
                ("severity", problem.level.as_str()),
                ("subject", &problem.subject),
                ("nodes", &nodes),
            ];
            exposition.sample(&labels, 1);
        }
    }
}

/// Writes discovery and DNS metrics, which only the leader has.
fn write_discovery_and_dns(handles: &HttpHandles, exposition: &mut Exposition) {
    if let Some(status) = handles.discovery.status() {
        let mut write_family = |metric, value: &dyn Fn(&v1::SourceStatus) -> i64| {
            exposition.metric(metric);
            for source in &status.sources {
                let labels = [
                    ("source", source.query.as_str()),
                    ("kind", &source.kind),
                    ("from", &source.node_id),
                ];
                exposition.sample(&labels, value(source));
            }
        };
        write_family(&catalog::SOURCE_UP, &|source| {
            i64::from(source.error.is_empty())
        });
        write_family(&catalog::SOURCE_SERVERS, &|source| i64::from(source.found));
        write_family(&catalog::SOURCE_ANSWERED_TIMESTAMP_SECONDS, &|source| {
            source.answered_at.as_ref().map_or(0, |at| at.seconds)
        });
        exposition.metric(&catalog::SERVERS_HELD_BACK);
        for backend in &status.backends {
            // `held` is a discovery update that awaits approval, and `going` lists the servers that it would remove.
            let deferred_removals = backend.held.as_ref().map_or(0, |held| held.going.len());
            exposition.sample(&[("backend", &backend.backend)], deferred_removals);
        }
    }
    if let Some(status) = handles.dns.status() {
        exposition.metric(&catalog::DNS_NAME_PUBLISHED);
        for name in &status.names {
            let labels = [("name", name.name.as_str()), ("zone", &name.zone)];
            // `held_back` lists the reasons why a name is not in its desired state. Without any, it is published.
            exposition.sample(&labels, u8::from(name.held_back.is_empty()));
        }
    }
}
