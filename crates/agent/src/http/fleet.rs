//! What the agent knows of itself and its fleet, as figures.

use std::collections::BTreeMap;

use hafleet_api::v1;
use hafleet_api::v1::haproxy_status::Health;
use hafleet_api::v1::node_status::Liveness;
use hafleet_controllers::certificates::rpc::bundles;
use hafleet_query::{Level, Problem};
use hafleet_state::reconcile;

use super::Sources;
use super::exposition::{Exposition, Kind};

/// Writes all of it.
pub(super) fn tell(handles: &Sources, page: &mut Exposition) {
    let view = handles.fleet.view();
    let status = handles.status.status(&view);
    let own = status.nodes.iter().find(|node| node.id == status.node_id);
    let leader = status.leadership.clone().unwrap_or_default();
    fleet(page, &status, &leader);
    if let Some(own) = own {
        node(page, own, &status);
    }
    applies(handles, page);
    rollouts(handles, page, &status);
    agent(handles, page);
    certificates(handles, page, own);
    // Of all agents that know a leader only that one tells `hafleet_problem`, so that it is there once.
    let is_teller = leader.leader.is_empty() || leader.leader == status.node_id;
    let found = status.problems.iter().cloned().map(Problem::from);
    let found: Vec<_> = found.collect();
    let help = "1 for each thing that is wrong with the fleet, from the leader. `hafleet status` says what to do.";
    problems(
        page,
        "hafleet_problem",
        help,
        if is_teller { &found } else { &[] },
    );
    let help = "The same from every agent, as it sees the fleet.";
    problems(page, "hafleet_problem_seen", help, &found);
    sources(handles, page);
}

/// Writes what clients have of HAProxy, over reloads; nothing where it does not answer, or the node has none.
pub(super) async fn clients(handles: &Sources, page: &mut Exposition) {
    if let Some(blocker) = &handles.blocklist.blocker {
        let (refused, _) = blocker.refused().await;
        page.family(
            "hafleet_blocked_requests_total",
            Kind::Counter,
            "Requests that were refused since their clients are blocked; in mode tcp, connections.",
        )
        .figure(&[], refused.values().sum::<u64>());
    }
    let figures = match handles.local.figures().await {
        Ok(figures) if !handles.local.renderer.is_witness => figures.all,
        _ => return,
    };
    page.family(
        "hafleet_client_connections",
        Kind::Gauge,
        "Connections of clients, those to old processes among them.",
    )
    .figure(&[], figures.connections);
    page.family(
        "hafleet_client_requests_total",
        Kind::Counter,
        "Requests of clients since the agent started; in mode tcp, connections.",
    )
    .figure(&[], figures.requests);
    page.family(
        "hafleet_client_errors_total",
        Kind::Counter,
        "Those of them that failed: with status 5xx, whoever answered; in mode tcp, without a server.",
    )
    .figure(&[], figures.errors);
}

fn fleet(page: &mut Exposition, status: &v1::FleetStatus, leader: &v1::Leadership) {
    let counted = || status.nodes.iter().filter(|node| !node.removed);
    let live = counted()
        .filter(|node| node.liveness() == Liveness::Live)
        .count();
    let dead = counted().count() - live;
    let has_majority = live >= usize::try_from(status.majority).unwrap_or(usize::MAX);
    page.family(
        "hafleet_is_leader",
        Kind::Gauge,
        "1 on the node that leads, as it sees itself.",
    )
    .figure(&[], u8::from(leader.leader == status.node_id));
    page.family(
        "hafleet_term",
        Kind::Gauge,
        "The leader's term, which only grows.",
    )
    .figure(&[], leader.term);
    page.family(
        "hafleet_has_majority",
        Kind::Gauge,
        "1 where enough nodes are live for a write.",
    )
    .figure(&[], u8::from(has_majority));
    page.family(
        "hafleet_nodes",
        Kind::Gauge,
        "Nodes that count for majorities, by state.",
    )
    .figure(&[("state", "live")], live)
    .figure(&[("state", "dead")], dead);
    page.family(
        "hafleet_conflicts",
        Kind::Gauge,
        "Specs that lost when two parts of the fleet met.",
    )
    .figure(&[], status.conflicts.len());
}

fn node(page: &mut Exposition, own: &v1::NodeStatus, status: &v1::FleetStatus) {
    let apply = own.apply.clone().unwrap_or_default();
    let haproxy = own.haproxy.clone().unwrap_or_default();
    let newest = status.spec.clone().unwrap_or_default();
    let info = [
        ("version", own.version.as_str()),
        ("haproxy_version", &haproxy.version),
        ("zone", &own.zone),
    ];
    page.family(
        "hafleet_info",
        Kind::Gauge,
        "Versions of the agent and of its HAProxy.",
    )
    .figure(&info, 1);
    let revisions = [
        ("newest", newest.revision.as_str()),
        ("running", &apply.running_revision),
    ];
    page.family(
        "hafleet_spec_info",
        Kind::Gauge,
        "The newest spec and the one that HAProxy runs.",
    )
    .figure(&revisions, 1);
    page.family(
        "hafleet_spec_is_current",
        Kind::Gauge,
        "1 where HAProxy runs the newest spec.",
    )
    .figure(&[], u8::from(newest.revision == apply.running_revision));
    if let Some(written) = &newest.written_at {
        page.family(
            "hafleet_spec_written_timestamp_seconds",
            Kind::Gauge,
            "When the newest spec was written.",
        )
        .figure(&[], written.seconds);
    }
    if !own.witness {
        page.family("hafleet_haproxy_up", Kind::Gauge, "1 while HAProxy serves.")
            .figure(&[], u8::from(haproxy.health() == Health::Up));
        page.family(
            "hafleet_haproxy_old_processes",
            Kind::Gauge,
            "Processes that finish connections from before a reload.",
        )
        .figure(&[], haproxy.old_processes);
    }
    page.family(
        "hafleet_address_held",
        Kind::Gauge,
        "1 where the node has an address that moves between load balancers.",
    );
    for address in &status.addresses {
        let mut holders = address.holders.iter();
        let has_it = holders.any(|holder| holder.node_id == own.id);
        page.figure(&[("address", &address.address)], u8::from(has_it));
    }
    page.family(
        "hafleet_drained",
        Kind::Gauge,
        "1 while an operator has drained the node.",
    )
    .figure(&[], u8::from(own.drained.is_some()));
    let ahead = own.clock_ahead.as_ref().map_or(0, |ahead| ahead.seconds);
    page.family(
        "hafleet_clock_ahead_seconds",
        Kind::Gauge,
        "How far the clock is ahead of most others; 0 within 5 s.",
    )
    .figure(&[], ahead);
}

fn rollouts(handles: &Sources, page: &mut Exposition, status: &v1::FleetStatus) {
    let tries = status.nodes.iter().filter(|node| !node.tries.is_empty());
    page.family(
        "hafleet_rollout_nodes",
        Kind::Gauge,
        "Nodes that run another spec than the fleet's, to see how it does.",
    )
    .figure(&[], tries.count());
    page.family(
        "hafleet_rollouts_total",
        Kind::Counter,
        "Specs that some nodes ran before the others while this agent led, by what became of them.",
    );
    for (outcome, count) in handles.outcomes.counted() {
        page.figure(&[("outcome", outcome)], count);
    }
}

fn applies(handles: &Sources, page: &mut Exposition) {
    let tally = handles.local.metrics.counted();
    page.family(
        "hafleet_applies_total",
        Kind::Counter,
        "Changes of HAProxy since the agent started, by what they took.",
    );
    for (change, counted) in &tally {
        page.figure(&[("change", change), ("outcome", "done")], counted.done)
            .figure(&[("change", change), ("outcome", "failed")], counted.failed);
    }
    page.family(
        "hafleet_apply_seconds_total",
        Kind::Counter,
        "Time that they took.",
    );
    for (change, counted) in &tally {
        page.figure(&[("change", change)], counted.took.as_secs_f64());
    }
    page.family(
        "hafleet_apply_step_seconds_total",
        Kind::Counter,
        "Time that each step of them took.",
    );
    for (step, took) in handles.local.metrics.steps() {
        page.figure(&[("step", step)], took.as_secs_f64());
    }
    page.family(
        "hafleet_drift_corrected_total",
        Kind::Counter,
        "Changes over HAProxy's socket that the agent has put back.",
    )
    .figure(&[], handles.local.metrics.drift());
}

/// How the agent itself fares.
fn agent(handles: &Sources, page: &mut Exposition) {
    page.family(
        "hafleet_rounds_total",
        Kind::Counter,
        "Rounds of the agent's tasks, by outcome. A task that fails all the time is in trouble.",
    );
    for (task, rounds) in reconcile::rounds() {
        page.figure(&[("task", task), ("outcome", "done")], rounds.done)
            .figure(&[("task", task), ("outcome", "failed")], rounds.failed);
    }
    let handshakes = &handles.handshakes;
    page.family(
        "hafleet_connections_total",
        Kind::Counter,
        "Connections to the agent's port, by what became of them.",
    )
    .figure(&[("outcome", "accepted")], handshakes.accepted())
    .figure(&[("outcome", "refused")], handshakes.refused())
    .figure(&[("outcome", "turned away")], handshakes.turned_away());
    page.family(
        "hafleet_calls_denied_total",
        Kind::Counter,
        "Calls whose caller may not make them.",
    )
    .figure(&[], handles.audit.denied());
    page.family(
        "hafleet_gossip_received_bytes_total",
        Kind::Counter,
        "Bytes of gossip from other nodes.",
    )
    .figure(&[], handles.fleet.cluster.gossip_received_bytes());
    page.family(
        "hafleet_gossip_frames_refused_total",
        Kind::Counter,
        "Gossip that was refused: broken, too old, or of another fleet.",
    )
    .figure(&[], handles.fleet.cluster.refused_frames());
}

fn certificates(handles: &Sources, page: &mut Exposition, own: Option<&v1::NodeStatus>) {
    page.family(
        "hafleet_certificate_expiry_timestamp_seconds",
        Kind::Gauge,
        "When certificates end: the agent's, the fleet's, and all that HAProxy shows to clients.",
    );
    let agents = own.and_then(|own| own.certificate.as_ref()?.not_after);
    if let Some(end) = agents {
        page.figure(&[("use", "agent"), ("name", "")], end.seconds);
    }
    let bundles = bundles(&handles.fleet).unwrap_or_default().into_iter();
    let leaves = bundles.filter_map(|(name, bundle)| Some((name.to_string(), bundle.ok()?)));
    let leaves: Vec<_> = leaves
        .map(|(name, bundle)| (name, bundle.leaf().clone()))
        .collect();
    let served = handles.served.borrow().clone();
    let shown = served.iter();
    let mut ends: BTreeMap<_, _> = shown
        .filter_map(|one| Some((&one.name, one.not_after?)))
        .collect();
    for (name, leaf) in &leaves {
        ends.entry(name).or_insert(leaf.not_after);
    }
    for (name, end) in ends {
        page.figure(&[("use", "traffic"), ("name", name)], end.as_second());
    }
    page.family(
        "hafleet_certificate_ending_timestamp_seconds",
        Kind::Gauge,
        "From when on the end of those that clients see is near.",
    );
    let near = served.iter();
    let near: BTreeMap<_, _> = near
        .filter_map(|one| Some((&one.name, one.near()?)))
        .collect();
    for (name, near) in near {
        page.figure(&[("name", name)], near.as_second());
    }
}

fn problems(page: &mut Exposition, family: &str, help: &str, problems: &[Problem]) {
    page.family(family, Kind::Gauge, help);
    let mut told = std::collections::BTreeSet::new();
    for problem in problems
        .iter()
        .filter(|problem| problem.level > Level::Information)
    {
        let nodes = problem.nodes.join(",");
        if told.insert((&problem.id, &problem.subject, nodes.clone())) {
            let labels = [
                ("id", problem.id.as_str()),
                ("severity", problem.level.as_str()),
                ("subject", &problem.subject),
                ("nodes", &nodes),
            ];
            page.figure(&labels, 1);
        }
    }
}

/// Only the leader asks sources and writes names.
fn sources(handles: &Sources, page: &mut Exposition) {
    if let Some(status) = handles.discovery.status() {
        let mut all = |name, help, figure: &dyn Fn(&v1::SourceStatus) -> i64| {
            page.family(name, Kind::Gauge, help);
            for source in &status.sources {
                let labels = [
                    ("source", source.query.as_str()),
                    ("kind", &source.kind),
                    ("from", &source.node_id),
                ];
                page.figure(&labels, figure(source));
            }
        };
        all(
            "hafleet_source_up",
            "1 while a source of servers answers.",
            &|source| i64::from(source.error.is_empty()),
        );
        all(
            "hafleet_source_servers",
            "Servers and services in its last answer.",
            &|source| i64::from(source.found),
        );
        all(
            "hafleet_source_answered_timestamp_seconds",
            "When it answered last.",
            &|source| source.answered_at.as_ref().map_or(0, |at| at.seconds),
        );
        page.family(
            "hafleet_servers_held_back",
            Kind::Gauge,
            "Servers whose removal waits for approval or further answers.",
        );
        for backend in &status.backends {
            let held = backend.held.as_ref().map_or(0, |held| held.going.len());
            page.figure(&[("backend", &backend.backend)], held);
        }
    }
    if let Some(status) = handles.dns.status() {
        page.family(
            "hafleet_dns_name_published",
            Kind::Gauge,
            "1 where a name in DNS is as the spec wants it.",
        );
        for name in &status.names {
            let labels = [("name", name.name.as_str()), ("zone", &name.zone)];
            page.figure(&labels, u8::from(name.held_back.is_empty()));
        }
    }
}
