//! Membership changes: random plans, and the cases in which inferred voters lose a committed write.

use std::thread;

use hafleet_model::DocumentKind;
use hafleet_simulation::flaw::Flaw;
use hafleet_simulation::membership::MembershipAction::{InterruptChange, Remove, Wipe};
use hafleet_simulation::plan::{Action, LastNode, Millis, Plan, RECOVERY_PERIOD};
use hafleet_simulation::{run, search};

const SEED_COUNT: u64 = 60;

fn write(node: usize) -> Action {
    Action::Write {
        node,
        kind: DocumentKind::Spec,
        is_forced: false,
    }
}

fn stop(node: usize) -> Action {
    Action::PowerLoss {
        node,
        interrupted_write: 0,
        keeps_interrupted_write: false,
    }
}

/// Returns a plan in which the `founders` commit a spec before the `actions`.
fn plan(nodes: usize, founders: usize, actions: &[(Millis, Action)]) -> Plan {
    Plan {
        nodes,
        founders,
        late_join_at: None,
        last_node: LastNode::Founder,
        actions: [&[(5_000, write(0))], actions].concat(),
        faults_end_at: 60_000,
        ends_at: 60_000 + RECOVERY_PERIOD,
        ..Plan::from_seed(0)
    }
}

fn assert_only_inferred_voters_lose_a_write(plan: Plan) {
    assert_eq!(run(&plan).violation, None);
    let inferred = run(&Plan {
        flaw: Some(Flaw::VotersInferred),
        ..plan
    });
    assert_eq!(
        inferred.violation.map(|violation| violation.invariant),
        Some("I4")
    );
}

#[test]
fn invariants_hold_under_random_membership_changes() {
    let threads = thread::available_parallelism().unwrap().get();
    let plan = |seed| Plan::from_seed(seed).with_membership_changes();
    let summary = search(SEED_COUNT, threads, plan, |_| {});
    if let Some(explanation) = summary.explanation() {
        panic!("{explanation}");
    }
    assert_eq!(summary.passed, SEED_COUNT);
}

#[test]
fn node_with_outdated_voters_wins_no_vote() {
    // In the first seed it confirmed its term and wrote DNS records (I21). In the second it won an election (I20).
    for seed in [9_000_696, 20_004_026] {
        let plan = Plan::from_seed(seed).with_membership_changes();
        assert_eq!(run(&plan).violation, None, "seed {seed}");
    }
}

#[test]
fn empty_replacement_gives_a_stale_node_no_quorum() {
    let actions = [
        (15_000, stop(0)),
        (25_000, write(1)),
        (30_000, Action::Membership(Wipe { node: 2 })),
        (30_000, stop(1)),
        (31_000, Action::Start { node: 0 }),
        (31_000, Action::Start { node: 2 }),
        (55_000, write(0)),
    ];
    assert_only_inferred_voters_lose_a_write(plan(3, 3, &actions));
}

#[test]
fn uncommitted_removal_and_a_join_give_a_minority_no_quorum() {
    let side = (1 << 0) | (1 << 3);
    let actions = [
        (15_000, stop(2)),
        (
            20_000,
            Action::Membership(InterruptChange { skipped: 0, side }),
        ),
        (20_050, Action::Membership(Remove { node: 0, target: 2 })),
        (22_000, Action::Start { node: 2 }),
        (22_000, Action::Start { node: 3 }),
        (52_000, write(1)),
        (55_000, write(0)),
    ];
    assert_only_inferred_voters_lose_a_write(plan(4, 3, &actions));
}

#[test]
fn replacement_under_the_same_name_restores_the_quorum_of_two() {
    for (lost, survivor) in [(0, 1), (1, 0)] {
        let actions = [
            (15_000, Action::Membership(Wipe { node: lost })),
            (16_000, Action::Start { node: lost }),
            (22_000, write(survivor)),
            (40_000, write(survivor)),
        ];
        let report = run(&plan(2, 2, &actions));
        // The second of the three writes comes before the replacement votes.
        assert_eq!((report.violation, report.write_counts.committed), (None, 2));
    }
}
