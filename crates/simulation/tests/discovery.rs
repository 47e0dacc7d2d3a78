//! Tests I22: a backend loses a server only after a read of its source, or after a spec change.

use hafleet_model::DocumentKind;
use hafleet_simulation::discovery::DiscoveryAction::{AddServer, SetBackend, SetOutage};
use hafleet_simulation::plan::{Action, LastNode, Plan, RECOVERY_PERIOD};
use hafleet_simulation::{run_traced, search};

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

#[test]
fn outdated_leader_removes_no_servers() {
    let report = run_traced(&power_failure_plan(12_000));
    assert_eq!(report.violation, None);
    let trace = report.trace.join("\n");
    for expected in [
        "n2 computes {b0: s0-0 s0-1}",
        "computes {b0: s0-0 s0-1, b1: s1-0}",
    ] {
        assert!(trace.contains(expected), "{expected:?} is not in\n{trace}");
    }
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
fn servers_are_kept_under_random_faults() {
    // In the last five seeds, a leader has the current spec but outdated endpoints.
    let seeds = [0, 1, 2, 3, 4, 16, 52, 78, 81, 83];
    let plan = |index| Plan::from_seed(seeds[usize::try_from(index).unwrap()]).with_discovery();
    let summary = search(10, 1, plan, |_| {});
    assert_eq!(summary.explanation(), None);
}

#[test]
fn servers_are_kept_while_a_source_has_not_responded_yet() {
    for seed in [106_001_382, 106_001_983, 106_002_818] {
        let report = run_traced(&Plan::from_seed(seed).with_discovery());
        assert_eq!(report.violation, None, "seed {seed}");
    }
}

#[test]
fn write_is_rejected_if_another_leader_reused_its_base_revision() {
    let report = run_traced(&Plan::from_seed(117_006_364).with_discovery());
    assert_eq!(report.violation, None);
}

#[test]
fn discovery_is_deterministic() {
    for seed in [1, 4] {
        let plan = Plan::from_seed(seed).with_discovery();
        assert_eq!(run_traced(&plan), run_traced(&plan), "seed {seed}");
    }
}
