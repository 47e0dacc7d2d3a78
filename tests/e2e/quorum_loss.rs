//! Operation without a quorum: writes in a minority partition, and a cold start from the stores alone.

use hafleet_api::v1;
use hafleet_tests::fleet::{FLEET_TIMEOUT, expect_committed};
use hafleet_tests::{Fleet, wait_for};

use crate::{EXIT_OUTCOME_UNKNOWN, EXIT_REFUSED};

const DISMISS_BLOCKS: &str = "spec conflicts dismiss --all --document blocks";

/// Applies `spec` through the nodes `numbers`, retrying until they accept it, and returns the revision.
fn apply_with_retry(fleet: &Fleet, numbers: &[usize], spec: &str) -> String {
    wait_for("the write is accepted", FLEET_TIMEOUT, || {
        let output = fleet.client_as("ada", numbers).apply(spec, &[]);
        if output.code == Some(0) {
            Ok(expect_committed(&output))
        } else {
            Err(output)
        }
    })
}

fn history(fleet: &Fleet, number: usize) -> v1::ListSpecHistoryResponse {
    fleet
        .client_for(number)
        .run(&["spec", "history", "--output", "json"])
        .expect_code(0)
        .json()
}

#[test]
#[ignore = "needs root"]
fn minority_rejects_writes_unless_forced() {
    let (fleet, first_revision) = Fleet::start_serving();
    let isolated = fleet.wait_follower();
    let others = fleet.all_except(&[isolated]);
    fleet.partition(isolated);
    let client = fleet.client_for(isolated);
    let rejected = wait_for(
        "the isolated node detects the loss of quorum",
        FLEET_TIMEOUT,
        || {
            let output = client.apply(&fleet.spec("refused"), &[]);
            if output.code == Some(EXIT_REFUSED) {
                Ok(output)
            } else {
                Err(output)
            }
        },
    );
    rejected.expect_stderr(&["majority", "--force-without-majority"]);
    assert_eq!(
        history(&fleet, isolated).revisions.len(),
        1,
        "the rejected write must not be stored"
    );
    fleet.assert_serves(isolated, "first");

    // Both sides of the partition write: the majority normally, and the isolated node by force.
    let majority_revision = apply_with_retry(&fleet, &others, &fleet.spec("majority"));
    let forced = client
        .apply(&fleet.spec("forced"), &["--force-without-majority"])
        .expect_code(0);
    let response: v1::WriteSpecResponse = forced.json();
    assert!(!response.committed, "{forced}");
    let forced_revision = response
        .revision
        .map(|info| info.revision)
        .unwrap_or_default();
    fleet.wait_served_by(&[isolated], "forced");
    fleet.wait_served_by(&others, "majority");
    // Reapplying the forced spec without the flag fails, because no quorum has stored that spec.
    client
        .apply(&fleet.spec("forced"), &[])
        .expect_failure(EXIT_OUTCOME_UNKNOWN, &["stored by 1 of 3"]);

    fleet.heal(isolated);
    fleet.wait_formed();
    wait_for("all nodes serve one spec", FLEET_TIMEOUT, || {
        let markers = fleet.node_numbers().into_iter().map(|number| {
            fleet
                .http_get(number)
                .ok()
                .and_then(|response| response.header("x-marker").map(str::to_owned))
        });
        let markers: Vec<_> = markers.collect();
        let agreed = markers[0].is_some() && markers.windows(2).all(|pair| pair[0] == pair[1]);
        if agreed {
            Ok(())
        } else {
            Err(format!("{markers:?}"))
        }
    });
    // Only one of the two writes has won. Every node keeps the losing write as a conflict.
    for number in fleet.node_numbers() {
        wait_for("no write is lost", FLEET_TIMEOUT, || {
            let history = history(&fleet, number);
            let stored_revisions = history
                .revisions
                .iter()
                .chain(&history.conflicts)
                .map(|info| &info.revision);
            let stored_revisions: Vec<_> = stored_revisions.collect();
            let has_all_writes = [&first_revision, &majority_revision, &forced_revision]
                .iter()
                .all(|revision| stored_revisions.contains(revision));
            if has_all_writes {
                Ok(())
            } else {
                Err(format!(
                    "node {number}: {history:?}, not {majority_revision} and {forced_revision}"
                ))
            }
        });
    }
    // Any node can restore the losing write.
    let conflict = &history(&fleet, isolated).conflicts[0].revision;
    let client = fleet.client_for(isolated);
    client.run(&["spec", "rollback", conflict]).expect_code(0);
}

#[test]
#[ignore = "needs root"]
fn cold_start_serves_the_last_acknowledged_spec_without_peers() {
    let (fleet, _) = Fleet::start_serving();
    let second = fleet.apply_and_wait(1, &fleet.spec("second"));
    for number in fleet.node_numbers() {
        fleet.kill_agent(number);
        fleet.node(number).wait_single_haproxy().kill();
        assert!(fleet.http_get(number).is_err());
    }

    // Each node starts in isolation, so it can get the spec only from its own store.
    fleet.partition_all();
    fleet
        .node_numbers()
        .into_iter()
        .for_each(|number| fleet.node(number).start_agent());
    fleet.wait_served("second");
    for number in fleet.node_numbers() {
        let apply = fleet.wait_apply_status(number, |apply| !apply.running_revision.is_empty());
        assert_eq!(apply.running_revision, second);
    }

    fleet.heal_all();
    fleet.wait_formed();
    let third = apply_with_retry(&fleet, &[1], &fleet.spec("third"));
    fleet.wait_converged(&third);
    fleet.wait_served("third");
}

#[test]
#[ignore = "needs root"]
fn lost_blocks_are_reported_until_dismissed() {
    let (fleet, _) = Fleet::start_serving();
    let isolated = fleet.wait_follower();
    let connected = fleet.all_except(&[isolated])[0];
    fleet.partition(isolated);
    fleet.wait_leader_among(&[isolated]);
    // Either side's two revisions may lose.
    for (number, host) in [(isolated, 1), (isolated, 2), (connected, 3), (connected, 4)] {
        let address = format!("198.51.100.{host}");
        let block = ["block", "add", &address, "--force-without-majority"];
        fleet.client_for(number).run_until_success(&block);
    }
    fleet.heal(isolated);

    let conflict_on = |number| {
        let problems = fleet.status_of(number).expect("a status").problems;
        let mut problems = problems.into_iter();
        problems.find(|problem| problem.id == "conflict")
    };
    for number in fleet.node_numbers() {
        let problem = wait_for("the lost blocks are reported", FLEET_TIMEOUT, || {
            conflict_on(number).ok_or("no conflict")
        });
        assert!(problem.subject.starts_with("blocks "), "{problem:?}");
        assert!(problem.next_step.contains(DISMISS_BLOCKS), "{problem:?}");
    }
    let listed = fleet.client().run(&["block", "list"]).expect_code(0);
    assert!(listed.stdout.contains("must be repeated"), "{listed}");

    let dismiss: Vec<_> = DISMISS_BLOCKS.split(' ').collect();
    wait_for("the conflicts are dismissed", FLEET_TIMEOUT, || {
        let output = fleet.client().run(&dismiss);
        let mut remaining = fleet.node_numbers().into_iter().filter_map(conflict_on);
        let is_dismissed = output.code == Some(0) && remaining.next().is_none();
        is_dismissed.then_some(()).ok_or(output)
    });
}
