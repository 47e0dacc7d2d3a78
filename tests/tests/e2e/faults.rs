//! Operation without a quorum: writes in a minority partition, and a cold start from the stores alone.

use hafleet_api::v1;
use hafleet_tests::fleet::{PATIENCE, written};
use hafleet_tests::{Fleet, wait_for};

/// Applies `spec` through the nodes `numbers`, retrying until they accept it.
fn apply_when_possible(fleet: &Fleet, numbers: &[usize], spec: &str) -> String {
    wait_for("the write is accepted", PATIENCE, || {
        let finished = fleet.client_as("ada", numbers).apply(spec, &[]);
        if finished.code == Some(0) {
            Ok(written(&finished))
        } else {
            Err(finished)
        }
    })
}

fn history(fleet: &Fleet, number: usize) -> v1::ListSpecHistoryResponse {
    fleet
        .client_of(number)
        .run(&["spec", "history", "--output", "json"])
        .expect_code(0)
        .json()
}

#[test]
#[ignore = "needs root"]
fn minority_rejects_writes_unless_forced() {
    let (fleet, first) = Fleet::serving();
    let isolated = fleet.follower();
    let others = fleet.but(&[isolated]);
    fleet.cut(isolated);
    let client = fleet.client_of(isolated);
    let rejected = wait_for("the isolated node detects the loss of quorum", PATIENCE, || {
        let finished = client.apply(&fleet.spec("refused"), &[]);
        if finished.code == Some(3) {
            Ok(finished)
        } else {
            Err(finished)
        }
    });
    rejected.expect_complaint(&["majority", "--force-without-majority"]);
    assert_eq!(
        history(&fleet, isolated).revisions.len(),
        1,
        "the rejected write must not be stored"
    );
    fleet.assert_serves(isolated, "first");

    let majority = apply_when_possible(&fleet, &others, &fleet.spec("majority"));
    let forced = client
        .apply(&fleet.spec("forced"), &["--force-without-majority"])
        .expect_code(0);
    let response: v1::WriteSpecResponse = forced.json();
    assert!(!response.committed, "{forced}");
    let forced = response
        .revision
        .map(|info| info.revision)
        .unwrap_or_default();
    fleet.wait_served_by(&[isolated], "forced");
    fleet.wait_served_by(&others, "majority");
    // Reapplying the same spec still fails, because no quorum has stored it.
    client
        .apply(&fleet.spec("forced"), &[])
        .expect_refusal(3, &["stored by 1 of 3"]);

    fleet.heal(isolated);
    fleet.wait_formed();
    wait_for("all nodes serve one spec", PATIENCE, || {
        let markers = fleet.numbers().into_iter().map(|number| {
            fleet
                .ask(number)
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
    // Every node keeps the losing write, regardless of which node accepted it.
    for number in fleet.numbers() {
        wait_for("no write is lost", PATIENCE, || {
            let history = history(&fleet, number);
            let known = history
                .revisions
                .iter()
                .chain(&history.conflicts)
                .map(|info| &info.revision);
            let known: Vec<_> = known.collect();
            let complete = [&first, &majority, &forced]
                .iter()
                .all(|revision| known.contains(revision));
            if complete {
                Ok(())
            } else {
                Err(format!(
                    "node {number}: {history:?}, not {majority} and {forced}"
                ))
            }
        });
    }
    // Any node can restore the losing write.
    let conflict = &history(&fleet, isolated).conflicts[0].revision;
    let client = fleet.client_of(isolated);
    client.run(&["spec", "rollback", conflict]).expect_code(0);
}

#[test]
#[ignore = "needs root"]
fn cold_start_serves_the_last_acknowledged_spec_without_peers() {
    let (fleet, _) = Fleet::serving();
    let second = fleet.apply_everywhere(1, &fleet.spec("second"));
    for number in fleet.numbers() {
        fleet.kill_agent(number);
        fleet.node(number).haproxy().kill();
        assert!(fleet.ask(number).is_err());
    }

    fleet.cut_all();
    fleet
        .numbers()
        .into_iter()
        .for_each(|number| fleet.node(number).start_agent());
    fleet.wait_served("second");
    for number in fleet.numbers() {
        let apply = fleet.wait_apply(number, |apply| !apply.running_revision.is_empty());
        assert_eq!(apply.running_revision, second);
    }

    fleet.heal_all();
    fleet.wait_formed();
    let third = apply_when_possible(&fleet, &[1], &fleet.spec("third"));
    fleet.wait_converged(&third);
    fleet.wait_served("third");
}
