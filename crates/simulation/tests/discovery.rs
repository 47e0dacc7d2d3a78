//! Tests the check of I22: a backend loses a server only after a read of its source, or after a spec change.

use hafleet_model::DocumentKind;
use hafleet_simulation::discovery::DiscoveryAction::{AddServer, SetBackend, SetOutage};
use hafleet_simulation::plan::{Action, LastNode, Plan, RECOVERY_PERIOD};
use hafleet_simulation::{run, run_traced, search};

/// Returns a plan in which backend b1 is added at 15 s, and n2 loses power at `n2_stops_at`. The source of b1 and the
/// other nodes then fail too. n2 starts first and leads, and writes the endpoints because b0 has a new server.
fn power_failure_plan(n2_stops_at: u64) -> Plan {
    let set_backend = |backend, sources| Action::Discovery(SetBackend { backend, sources });
    let add_server = |source| Action::Discovery(AddServer { source });
    let source_down = |source| {
        Action::Discovery(SetOutage {
            source,
            is_down: true,
        })
    };
    let power_loss = |node| Action::PowerLoss {
        node,
        interrupted_write: 0,
        keeps_interrupted_write: false,
    };
    let write_spec = || Action::Write {
        node: 0,
        kind: DocumentKind::Spec,
        is_forced: false,
    };
    let mut actions = vec![
        (0, add_server(0)),
        (0, add_server(1)),
        (0, set_backend(0, 0b01)),
        (8_000, write_spec()),
        (n2_stops_at, power_loss(2)),
        (15_000, set_backend(1, 0b10)),
        (15_000, write_spec()),
        (25_000, source_down(1)),
        (25_000, power_loss(0)),
        (25_000, power_loss(1)),
        (26_000, add_server(0)),
        (27_000, Action::Start { node: 2 }),
    ];
    actions.sort_by_key(|(at, _)| *at);
    Plan {
        nodes: 3,
        late_join_at: None,
        last_node: LastNode::Founder,
        actions,
        faults_end_at: 60_000,
        ends_at: 60_000 + RECOVERY_PERIOD,
        ..Plan::from_seed(0)
    }
}

/// The product does not satisfy I22 yet. Once it does, this plan must pass.
#[test]
fn stale_leader_is_detected() {
    let violation = run(&power_failure_plan(12_000)).violation.unwrap();
    assert_eq!(violation.invariant, "I22");
    let message = violation.message;
    assert!(message.contains("server s1-0 of backend b1"), "{message}");
}

#[test]
fn up_to_date_leader_keeps_servers_of_failed_source() {
    let report = run_traced(&power_failure_plan(25_000));
    assert_eq!(report.violation, None);
    let trace = report.trace.join("\n");
    let expected = "n2 computes {b0: s0-0 s0-1, b1: s1-0}";
    assert!(trace.contains(expected), "{trace}");
}

#[test]
fn servers_are_kept_without_node_faults() {
    let plan = |seed| {
        let mut plan = Plan::from_seed(seed).with_discovery();
        plan.actions.retain(|(_, action)| {
            matches!(
                action,
                Action::Write { .. } | Action::Rollout { .. } | Action::Discovery(_)
            )
        });
        plan
    };
    let summary = search(10, 1, plan, |_| {});
    assert_eq!(summary.explanation(), None);
}

#[test]
fn discovery_is_deterministic() {
    for seed in [1, 4] {
        let plan = Plan::from_seed(seed).with_discovery();
        assert_eq!(run_traced(&plan), run_traced(&plan), "seed {seed}");
    }
}
