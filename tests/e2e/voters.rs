//! Joins, removals and replacements never lose a committed write, and never give both sides of a partition a quorum.

use std::time::{Duration, Instant};

use hafleet_api::v1;
use hafleet_tests::fault::SlowUplink;
use hafleet_tests::fleet::FLEET_TIMEOUT;
use hafleet_tests::request::{RESPONSE_TIMEOUT, RequestError, http_get_from};
use hafleet_tests::{Fleet, repeat_for, wait_for, wait_until};

use crate::EXIT_REFUSED;

const FOUNDERS: [usize; 3] = [1, 2, 3];

/// Twice the time after which a new node may get a vote, or switch to another fleet.
const ADMISSION_WINDOW: Duration = Duration::from_secs(20);

/// Starts a fleet of `members` that serves `marker`. Its first node is the only seed, as after `hafleet init`.
fn found(fleet: &Fleet, members: &[usize], marker: &str) {
    for number in members {
        fleet.start_with_seeds(*number, &members[..1]);
    }
    fleet.wait_leader_among(members);
    apply(fleet, members[0], marker);
    fleet.wait_served_by(members, marker);
    fleet.wait_voters(members);
}

/// Starts the [`FOUNDERS`] of a fleet with `machines` machines. They serve the marker `first`.
fn start_three_of(machines: u8) -> Fleet {
    let fleet = Fleet::builder().nodes(machines).prepare();
    found(&fleet, &FOUNDERS, "first");
    fleet
}

/// Applies a spec through node `number`, and retries until a quorum has stored it.
fn apply(fleet: &Fleet, number: usize, marker: &str) {
    let file = fleet.scratch().file("spec.yaml", &fleet.spec(marker));
    let arguments = ["apply", file.to_str().expect("a UTF-8 path")];
    fleet.client_for(number).run_until_success(&arguments);
}

fn block(fleet: &Fleet, number: usize, address: &str) {
    let client = fleet.client_for(number);
    client.run_until_success(&["block", "add", address]);
}

fn blocked_on(fleet: &Fleet, number: usize) -> Vec<String> {
    let client = fleet.client_for(number);
    let listed = client.run_until_success(&["block", "list", "--output", "json"]);
    let blocks = listed.json::<v1::ListBlocksResponse>().networks.into_iter();
    blocks.map(|block| block.network).collect()
}

/// Asserts that node `number` commits no spec, even after new nodes had the time to be admitted.
fn assert_cannot_commit(fleet: &Fleet, number: usize) {
    let client = fleet.client_for(number);
    repeat_for(Instant::now(), ADMISSION_WINDOW, || {
        let output = client.apply(&fleet.spec("minority"), &[]);
        assert_ne!(output.code, Some(0), "{output}");
    });
}

fn wait_problem(fleet: &Fleet, number: usize, id: &str) -> v1::Problem {
    wait_for("status reports the problem", FLEET_TIMEOUT, || {
        let problems = fleet.status_of(number)?.problems;
        let found = problems.iter().find(|problem| problem.id == id);
        found.cloned().ok_or(format!("no {id} in {problems:#?}"))
    })
}

#[test]
#[ignore = "needs root"]
fn joiner_without_a_spec_gives_up_its_blocks() {
    let fleet = start_three_of(4);
    let attacker = fleet.add_external_host(1);
    let attacker_address = Fleet::external_address(1).to_string();
    block(&fleet, 1, &attacker_address);

    // Each start raises the term, and thus the revision of the standalone machine's blocks.
    for host in 1..=3 {
        fleet.start_with_seeds(4, &[]);
        block(&fleet, 4, &format!("198.51.100.{host}"));
        fleet.node(4).terminate_agent();
    }
    fleet.start_with_seeds(4, &[1]);
    fleet.wait_voters(&fleet.node_numbers());
    fleet.wait_served("first");

    for number in fleet.node_numbers() {
        assert_eq!(blocked_on(&fleet, number), [attacker_address.as_str()]);
        let target = fleet.node(number).traffic_address();
        wait_until("the client is blocked", FLEET_TIMEOUT, || {
            let response = http_get_from(&attacker, target, RESPONSE_TIMEOUT);
            response.err() == Some(RequestError::Status(403))
        });
    }
    let conflict = wait_problem(&fleet, 1, "conflict");
    assert!(conflict.subject.starts_with("blocks "), "{conflict:?}");
}

#[test]
#[ignore = "needs root"]
fn joiners_on_the_minority_side_do_not_admit_themselves() {
    let fleet = start_three_of(5);
    let (minority, majority) = ([1, 4, 5], [2, 3]);
    fleet.split(&minority, &majority);
    // After the restart, gossip no longer tells the joiners about the other side.
    fleet.node(1).terminate_agent();
    fleet.start_with_seeds(1, &[1]);
    for (joiner, seed) in [(4, 1), (5, 4)] {
        fleet.start_with_seeds(joiner, &[seed]);
        fleet.wait_served_by(&[joiner], "first");
    }
    assert_cannot_commit(&fleet, 1);
    apply(&fleet, 2, "majority");

    fleet.join_sides(&minority, &majority);
    fleet.wait_voters(&fleet.node_numbers());
    fleet.wait_served("majority");
}

#[test]
#[ignore = "needs root"]
fn two_fleets_that_meet_keep_their_documents() {
    let fleet = Fleet::builder().nodes(5).prepare();
    let fleets = [(&[1, 2][..], "production"), (&[3, 4, 5][..], "staging")];
    for (members, marker) in fleets {
        found(&fleet, members, marker);
    }
    block(&fleet, 1, "198.51.100.1");

    fleet.node(5).terminate_agent();
    fleet.start_with_seeds(5, &[3, 1]);
    repeat_for(
        Instant::now(),
        ADMISSION_WINDOW + ADMISSION_WINDOW / 2,
        || {
            for (members, marker) in fleets {
                for number in members {
                    fleet.assert_serves(*number, marker);
                }
            }
        },
    );
    for number in [1, 5] {
        let conflict = wait_problem(&fleet, number, "conflict");
        assert!(conflict.sentence.contains("fleet"), "{conflict:?}");
    }

    // Each fleet still has its own quorum.
    block(&fleet, 3, "198.51.100.3");
    apply(&fleet, 1, "changed");
    fleet.wait_served_by(&[1, 2], "changed");
    fleet.wait_served_by(&[3, 4, 5], "staging");
    assert_eq!(blocked_on(&fleet, 1), ["198.51.100.1"]);
    assert_eq!(blocked_on(&fleet, 3), ["198.51.100.3"]);
}

#[test]
#[ignore = "needs root"]
fn uncommitted_spec_of_a_removed_node_does_not_return() {
    let fleet = start_three_of(3);
    let leader = fleet.wait_leader();
    let others = fleet.all_except(&[leader]);
    // After this write, the leader stores the next spec without contacting its peers first.
    apply(&fleet, leader, "second");
    fleet.partition(leader);
    let client = fleet.client_for(leader);
    let output = client.apply(&fleet.spec("uncommitted"), &[]);
    assert_ne!(output.code, Some(0), "{output}");
    fleet.power_off(leader);
    fleet.heal(leader);

    let remove = ["node", "remove", fleet.node(leader).id()];
    fleet.client_for(others[0]).run_until_success(&remove);
    fleet.wait_voters(&others);
    apply(&fleet, others[0], "second");

    fleet.start_with_seeds(leader, &[1]);
    fleet.wait_voters(&FOUNDERS);
    wait_until("the nodes agree on the spec", FLEET_TIMEOUT, || {
        let [first, second, third] = FOUNDERS.map(|number| fleet.spec_revision(number));
        first == second && second == third
    });
    fleet.wait_converged(&fleet.spec_revision(leader));
    fleet.wait_served("second");
}

#[test]
#[ignore = "needs root"]
fn empty_replacement_does_not_vote() {
    let fleet = start_three_of(3);
    fleet.power_off(1);
    apply(&fleet, 2, "second");
    block(&fleet, 2, "198.51.100.1");

    // Only node 2 has these writes now, and it is rebooting.
    fleet.power_off(2);
    fleet.replace_machine(3);
    fleet.start_with_seeds(1, &[1]);
    fleet.start_with_seeds(3, &[1]);
    fleet.wait_leader_among(&[1, 3]);
    assert_cannot_commit(&fleet, 1);

    fleet.start_with_seeds(2, &[1]);
    fleet.wait_voters(&FOUNDERS);
    fleet.wait_served("second");
    assert_eq!(blocked_on(&fleet, 3), ["198.51.100.1"]);
}

#[test]
#[ignore = "needs root"]
fn uncommitted_removal_does_not_shrink_the_quorum() {
    let fleet = start_three_of(4);
    let leader = fleet.wait_leader_among(&FOUNDERS);
    let majority = fleet.all_except(&[leader, 4]);
    let (survivor, removed) = (majority[0], majority[1]);
    fleet.power_off(removed);
    wait_problem(&fleet, leader, "node-silent");
    // These writes prepare the leader's term, so that it stores the removal before it notices the partition.
    let client = fleet.client_for(leader);
    client.run_until_success(&["server", "maint", "app/s0", "--yes"]);
    client.run_until_success(&["server", "ready", "app/s0"]);

    fleet.split(&[leader, 4], &majority);
    let removal = client.run(&["node", "remove", fleet.node(removed).id()]);
    assert_ne!(removal.code, Some(0), "{removal}");
    fleet.start_with_seeds(removed, &[1]);
    fleet.start_with_seeds(4, &[leader]);
    fleet.wait_served_by(&[4], "first");
    assert_cannot_commit(&fleet, leader);
    apply(&fleet, survivor, "majority");

    fleet.join_sides(&[leader, 4], &majority);
    fleet.wait_voters(&fleet.node_numbers());
    fleet.wait_served("majority");
}

#[test]
#[ignore = "needs root"]
fn leave_that_would_end_the_quorum_is_rejected() {
    let fleet = start_three_of(3);
    fleet.power_off(3);
    fleet.wait_leader_among(&[1, 2]);
    for number in [1, 2] {
        wait_problem(&fleet, number, "node-silent");
    }
    let client = fleet.client_for(1);
    let leave = ["node", "leave", "n2", "--now", "--yes"];
    let rejected = client.run(&leave);
    rejected.expect_failure(EXIT_REFUSED, &["n3", "node remove"]);

    client.run_until_success(&["node", "remove", "n3"]);
    client.run_until_success(&leave);
    fleet.wait_voters(&[1]);
    apply(&fleet, 1, "alone");
}

#[test]
#[ignore = "needs root"]
fn only_voter_cannot_leave_before_another_node_has_its_data() {
    let fleet = Fleet::builder().nodes(2).prepare();
    found(&fleet, &[1], "first");
    // Random comments cannot be compressed, so this spec takes over a minute to reach the joiner.
    let comment = |_| format!("# {:032x}\n", rand::random::<u128>());
    let padding: String = (0..100_000).map(comment).collect();
    // The CLI runs on the voter, so that its connection avoids the congested link.
    let mut client = fleet.client_for(1);
    client.namespace = Some(fleet.node(1).namespace());
    client
        .apply(&(padding + &fleet.spec("large")), &[])
        .expect_code(0);
    let uplink = SlowUplink::with_rate(1, 200);
    uplink.apply_to(&fleet);
    fleet.start_with_seeds(2, &[1]);
    wait_until("the voter sees the joiner", FLEET_TIMEOUT, || {
        let is_live = |node: &v1::NodeStatus| node.liveness() == v1::node_status::Liveness::Live;
        (client.status()).is_ok_and(|status| status.nodes.into_iter().filter(is_live).count() == 2)
    });

    let leave = [
        "node",
        "leave",
        "n1",
        "--now",
        "--yes",
        "--force-without-majority",
    ];
    // The joiner either has no vote yet, or appears dead because of the congestion.
    client.run(&leave).expect_code(EXIT_REFUSED);

    uplink.remove_from(&fleet);
    fleet.wait_voters(&[1, 2]);
    client.run_until_success(&leave[..5]);
    fleet.wait_served_by(&[2], "large");
    apply(&fleet, 2, "alone");
}

#[test]
#[ignore = "needs root"]
fn failed_join_does_not_end_the_quorum() {
    let fleet = start_three_of(4);
    fleet.power_off(3);
    fleet.wait_leader_among(&[1, 2]);
    let state_on = |number| {
        let mut nodes = fleet.status_of(number).ok()?.nodes.into_iter();
        Some(nodes.find(|node| node.id == "n4")?.liveness())
    };
    let wait_joiner = |liveness| {
        wait_until("the members see the joiner's state", FLEET_TIMEOUT, || {
            [1, 2].map(state_on) == [Some(liveness); 2]
        });
    };
    fleet.start_with_seeds(4, &[1]);
    wait_joiner(v1::node_status::Liveness::Live);
    fleet.power_off(4);
    wait_joiner(v1::node_status::Liveness::Dead);

    apply(&fleet, 1, "second");
    fleet.wait_served_by(&[1, 2], "second");
}

#[test]
#[ignore = "needs root"]
fn replacement_takes_the_lost_seat_of_two_without_force() {
    let fleet = Fleet::builder().nodes(2).prepare();
    found(&fleet, &[1, 2], "first");
    let mut marker = "first".to_owned();
    for (lost, survivor) in [(1, 2), (2, 1)] {
        fleet.replace_machine(lost);
        fleet.start_with_seeds(lost, &[survivor]);
        fleet.wait_voters(&[1, 2]);
        fleet.wait_served(&marker);
        marker = format!("replaced-{lost}");
        apply(&fleet, lost, &marker);
        fleet.wait_served(&marker);
    }
}
