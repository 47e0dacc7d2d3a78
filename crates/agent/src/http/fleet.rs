//! Exports the `hafleet_*` metrics of the agent and the fleet.

use std::collections::BTreeMap;

use hafleet_api::v1;
use hafleet_api::v1::haproxy_status::Health;
use hafleet_api::v1::node_status::Liveness;
use hafleet_controllers::certificates::rpc::bundles;
use hafleet_query::{Level, Problem};
use hafleet_state::reconcile;

use super::HttpHandles;
use super::exposition::{Exposition, MetricType};

/// Writes all agent metrics that do not require a query to HAProxy.
pub(super) fn write_metrics(handles: &HttpHandles, exposition: &mut Exposition) {
    let view = handles.fleet.view();
    let status = handles.status.status(&view);
    let own = status.nodes.iter().find(|node| node.id == status.node_id);
    let leader = status.leadership.clone().unwrap_or_default();
    write_membership(exposition, &status, &leader);
    if let Some(own) = own {
        write_node(exposition, own, &status);
    }
    write_applies(handles, exposition);
    write_rollouts(handles, exposition, &status);
    write_agent(handles, exposition);
    write_certificates(handles, exposition, own);
    // Only the leader exports `hafleet_problem`, to avoid duplicates. An agent that knows no leader exports it too.
    let is_reporter = leader.leader.is_empty() || leader.leader == status.node_id;
    let current = status.problems.iter().cloned().map(Problem::from);
    let current: Vec<_> = current.collect();
    let help = "1 for each warning or critical problem in `hafleet status`. Exported by the leader, or by \
         every agent that knows no leader.";
    problems(
        exposition,
        "hafleet_problem",
        help,
        if is_reporter { &current } else { &[] },
    );
    let help = "1 for each warning or critical problem that this agent sees. Exported by every agent.";
    problems(exposition, "hafleet_problem_seen", help, &current);
    write_discovery_and_dns(handles, exposition);
}

/// Writes client traffic metrics, which are cumulative across reloads. They are omitted on a witness or if HAProxy is
/// unresponsive.
pub(super) async fn write_client_metrics(handles: &HttpHandles, exposition: &mut Exposition) {
    if let Some(blocker) = &handles.blocklist.blocker {
        let (rejected, _) = blocker.counts().await;
        exposition.family(
            "hafleet_blocked_requests_total",
            MetricType::Counter,
            "Requests rejected because the client is blocked. Counts connections in TCP mode.",
        )
        .sample(&[], rejected.values().sum::<u64>());
    }
    let counters = match handles.local.traffic().await {
        Ok(counters) if !handles.local.renderer.is_witness => counters.total,
        _ => return,
    };
    exposition.family(
        "hafleet_client_connections",
        MetricType::Gauge,
        "Open client connections, including those of old HAProxy processes.",
    )
    .sample(&[], counters.connections);
    exposition.family(
        "hafleet_client_requests_total",
        MetricType::Counter,
        "Client requests since the agent started. Counts connections in TCP mode.",
    )
    .sample(&[], counters.requests);
    exposition.family(
        "hafleet_client_errors_total",
        MetricType::Counter,
        "Client requests that got a 5xx response from a server or HAProxy. In TCP mode, connections \
         that reached no server.",
    )
    .sample(&[], counters.errors);
}

fn write_membership(exposition: &mut Exposition, status: &v1::FleetStatus, leader: &v1::Leadership) {
    let counted = || status.nodes.iter().filter(|node| !node.removed);
    let live = counted()
        .filter(|node| node.liveness() == Liveness::Live)
        .count();
    let dead = counted().count() - live;
    let has_quorum = live >= usize::try_from(status.majority).unwrap_or(usize::MAX);
    exposition.family(
        "hafleet_is_leader",
        MetricType::Gauge,
        "1 if this node considers itself the leader.",
    )
    .sample(&[], u8::from(leader.leader == status.node_id));
    exposition.family(
        "hafleet_term",
        MetricType::Gauge,
        "Current election term. Never decreases.",
    )
    .sample(&[], leader.term);
    exposition.family(
        "hafleet_has_majority",
        MetricType::Gauge,
        "1 if a quorum of nodes is live, so that changes are possible.",
    )
    .sample(&[], u8::from(has_quorum));
    exposition.family(
        "hafleet_nodes",
        MetricType::Gauge,
        "Number of nodes that count toward the quorum, by state (live or dead).",
    )
    .sample(&[("state", "live")], live)
    .sample(&[("state", "dead")], dead);
    exposition.family(
        "hafleet_conflicts",
        MetricType::Gauge,
        "Number of specs that were superseded in a conflict after a network partition.",
    )
    .sample(&[], status.conflicts.len());
}

fn write_node(exposition: &mut Exposition, own: &v1::NodeStatus, status: &v1::FleetStatus) {
    let apply = own.apply.clone().unwrap_or_default();
    let haproxy = own.haproxy.clone().unwrap_or_default();
    let newest = status.spec.clone().unwrap_or_default();
    let info = [
        ("version", own.version.as_str()),
        ("haproxy_version", &haproxy.version),
        ("zone", &own.zone),
    ];
    exposition.family(
        "hafleet_info",
        MetricType::Gauge,
        "Always 1. The labels give the agent version, the HAProxy version and the zone.",
    )
    .sample(&info, 1);
    let revisions = [
        ("newest", newest.revision.as_str()),
        ("running", &apply.running_revision),
    ];
    exposition.family(
        "hafleet_spec_info",
        MetricType::Gauge,
        "Always 1. The labels give the revisions of the latest spec and of the spec that HAProxy runs.",
    )
    .sample(&revisions, 1);
    exposition.family(
        "hafleet_spec_is_current",
        MetricType::Gauge,
        "1 if HAProxy runs the latest spec.",
    )
    .sample(&[], u8::from(newest.revision == apply.running_revision));
    if let Some(written) = &newest.written_at {
        exposition.family(
            "hafleet_spec_written_timestamp_seconds",
            MetricType::Gauge,
            "Unix time at which the latest spec was written.",
        )
        .sample(&[], written.seconds);
    }
    if !own.witness {
        exposition.family("hafleet_haproxy_up", MetricType::Gauge, "1 if HAProxy is serving.")
            .sample(&[], u8::from(haproxy.health() == Health::Up));
        exposition.family(
            "hafleet_haproxy_old_processes",
            MetricType::Gauge,
            "Number of old HAProxy processes that still serve connections from before a reload.",
        )
        .sample(&[], haproxy.old_processes);
    }
    exposition.family(
        "hafleet_address_held",
        MetricType::Gauge,
        "1 if this node holds the floating IP (VIP or Elastic IP).",
    );
    for address in &status.addresses {
        let mut holders = address.holders.iter();
        let is_holder = holders.any(|holder| holder.node_id == own.id);
        exposition.sample(&[("address", &address.address)], u8::from(is_holder));
    }
    exposition.family(
        "hafleet_drained",
        MetricType::Gauge,
        "1 if this node is drained.",
    )
    .sample(&[], u8::from(own.drained.is_some()));
    let ahead = own.clock_ahead.as_ref().map_or(0, |ahead| ahead.seconds);
    exposition.family(
        "hafleet_clock_ahead_seconds",
        MetricType::Gauge,
        "Offset of this node's clock from most other nodes; negative if behind. 0 if within 5 s.",
    )
    .sample(&[], ahead);
}

fn write_rollouts(handles: &HttpHandles, exposition: &mut Exposition, status: &v1::FleetStatus) {
    let canaries = status.nodes.iter().filter(|node| !node.tries.is_empty());
    exposition.family(
        "hafleet_rollout_nodes",
        MetricType::Gauge,
        "Number of nodes that run a canary spec.",
    )
    .sample(&[], canaries.count());
    exposition.family(
        "hafleet_rollouts_total",
        MetricType::Counter,
        "Rollouts that ended while this agent was the leader, by outcome.",
    );
    for (outcome, count) in handles.outcomes.counts() {
        exposition.sample(&[("outcome", outcome)], count);
    }
}

fn write_applies(handles: &HttpHandles, exposition: &mut Exposition) {
    let counts = handles.local.metrics.totals();
    exposition.family(
        "hafleet_applies_total",
        MetricType::Counter,
        "Changes applied to HAProxy since the agent started, by type of change and outcome.",
    );
    for (change, count) in &counts {
        exposition.sample(&[("change", change), ("outcome", "done")], count.succeeded)
            .sample(&[("change", change), ("outcome", "failed")], count.failed);
    }
    exposition.family(
        "hafleet_apply_seconds_total",
        MetricType::Counter,
        "Time spent applying changes to HAProxy, by type of change.",
    );
    for (change, count) in &counts {
        exposition.sample(&[("change", change)], count.duration.as_secs_f64());
    }
    exposition.family(
        "hafleet_apply_step_seconds_total",
        MetricType::Counter,
        "Time spent applying changes to HAProxy, by step.",
    );
    for (step, duration) in handles.local.metrics.steps() {
        exposition.sample(&[("step", step)], duration.as_secs_f64());
    }
    exposition.family(
        "hafleet_drift_corrected_total",
        MetricType::Counter,
        "Changes made directly through HAProxy's Runtime API that the agent reverted.",
    )
    .sample(&[], handles.local.metrics.drift());
}

/// Writes the metrics of control loops, connections and gossip.
fn write_agent(handles: &HttpHandles, exposition: &mut Exposition) {
    exposition.family(
        "hafleet_rounds_total",
        MetricType::Counter,
        "Iterations of the agent's control loops, by task and outcome. Continuous failures indicate a problem.",
    );
    for (task, rounds) in reconcile::round_counts() {
        exposition.sample(&[("task", task), ("outcome", "done")], rounds.done)
            .sample(&[("task", task), ("outcome", "failed")], rounds.failed);
    }
    let handshakes = &handles.handshakes;
    exposition.family(
        "hafleet_connections_total",
        MetricType::Counter,
        "Connections to the agent port, by outcome: accepted, refused (failed handshake) or turned \
         away (over a connection limit).",
    )
    .sample(&[("outcome", "accepted")], handshakes.accepted())
    .sample(&[("outcome", "refused")], handshakes.rejected())
    .sample(&[("outcome", "turned away")], handshakes.over_limit());
    exposition.family(
        "hafleet_calls_denied_total",
        MetricType::Counter,
        "API calls denied because the caller lacks permission.",
    )
    .sample(&[], handles.audit.denied());
    exposition.family(
        "hafleet_gossip_received_bytes_total",
        MetricType::Counter,
        "Gossip bytes received from other nodes.",
    )
    .sample(&[], handles.fleet.cluster.gossip_received_bytes());
    exposition.family(
        "hafleet_gossip_frames_refused_total",
        MetricType::Counter,
        "Gossip frames rejected as malformed, too old or from another fleet.",
    )
    .sample(&[], handles.fleet.cluster.rejected_frames());
}

fn write_certificates(handles: &HttpHandles, exposition: &mut Exposition, own: Option<&v1::NodeStatus>) {
    exposition.family(
        "hafleet_certificate_expiry_timestamp_seconds",
        MetricType::Gauge,
        "Unix time at which a certificate expires. Covers the node certificate (use=agent), and TLS \
         certificates that the fleet stores or HAProxy serves (use=traffic).",
    );
    let node_expiry = own.and_then(|own| own.certificate.as_ref()?.not_after);
    if let Some(expiry) = node_expiry {
        exposition.sample(&[("use", "agent"), ("name", "")], expiry.seconds);
    }
    let bundles = bundles(&handles.fleet).unwrap_or_default().into_iter();
    let leaves = bundles.filter_map(|(name, bundle)| Some((name.to_string(), bundle.ok()?)));
    let leaves: Vec<_> = leaves
        .map(|(name, bundle)| (name, bundle.leaf().clone()))
        .collect();
    let served = handles.served.borrow().clone();
    let served_certificates = served.iter();
    let mut expiries: BTreeMap<_, _> = served_certificates
        .filter_map(|certificate| Some((&certificate.name, certificate.not_after?)))
        .collect();
    for (name, leaf) in &leaves {
        expiries.entry(name).or_insert(leaf.not_after);
    }
    for (name, expiry) in expiries {
        exposition.sample(&[("use", "traffic"), ("name", name)], expiry.as_second());
    }
    exposition.family(
        "hafleet_certificate_ending_timestamp_seconds",
        MetricType::Gauge,
        "Unix time from which a served TLS certificate is reported as expiring soon.",
    );
    let warning_starts = served.iter();
    let warning_starts: BTreeMap<_, _> = warning_starts
        .filter_map(|certificate| Some((&certificate.name, certificate.expiry_warning_at()?)))
        .collect();
    for (name, warning_starts) in warning_starts {
        exposition.sample(&[("name", name)], warning_starts.as_second());
    }
}

fn problems(exposition: &mut Exposition, family: &str, help: &str, problems: &[Problem]) {
    exposition.family(family, MetricType::Gauge, help);
    let mut written = std::collections::BTreeSet::new();
    for problem in problems
        .iter()
        .filter(|problem| problem.level > Level::Information)
    {
        let nodes = problem.nodes.join(",");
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
        let mut write_family = |name, help, value: &dyn Fn(&v1::SourceStatus) -> i64| {
            exposition.family(name, MetricType::Gauge, help);
            for source in &status.sources {
                let labels = [
                    ("source", source.query.as_str()),
                    ("kind", &source.kind),
                    ("from", &source.node_id),
                ];
                exposition.sample(&labels, value(source));
            }
        };
        write_family(
            "hafleet_source_up",
            "1 if the last query of the discovery source succeeded.",
            &|source| i64::from(source.error.is_empty()),
        );
        write_family(
            "hafleet_source_servers",
            "Number of servers and services in the discovery source's last response.",
            &|source| i64::from(source.found),
        );
        write_family(
            "hafleet_source_answered_timestamp_seconds",
            "Unix time of the discovery source's last response, or 0 if it has not responded.",
            &|source| source.answered_at.as_ref().map_or(0, |at| at.seconds),
        );
        exposition.family(
            "hafleet_servers_held_back",
            MetricType::Gauge,
            "Number of servers whose removal awaits approval or confirmation by further polls.",
        );
        for backend in &status.backends {
            let held = backend.held.as_ref().map_or(0, |held| held.going.len());
            exposition.sample(&[("backend", &backend.backend)], held);
        }
    }
    if let Some(status) = handles.dns.status() {
        exposition.family(
            "hafleet_dns_name_published",
            MetricType::Gauge,
            "1 if the DNS records of the name match the spec.",
        );
        for name in &status.names {
            let labels = [("name", name.name.as_str()), ("zone", &name.zone)];
            exposition.sample(&labels, u8::from(name.held_back.is_empty()));
        }
    }
}
