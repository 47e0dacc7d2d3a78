//! Tests fleet membership: how nodes leave, are removed and rejoin. Also tests agent panics.
//!
//! - A *witness* is a node that counts towards the quorum, but runs no HAProxy.
//! - A *seed* is a peer address in `agent.toml`. A new node assumes that every seed is a member, even a seed that it
//!   has never reached. Its status lists such seeds in `unmet_seeds`. The assumption ends once the node has founded a
//!   fleet or a leader has admitted it.
//! - `majority` in a status is the quorum size.
//! - `node leave` removes a live node from the fleet, and `node forget` removes a dead node.

use std::collections::BTreeMap;
use std::process::Command;
use std::time::Duration;

use hafleet_api::v1::{self, node_status::Liveness};
use hafleet_tests::aws::{InstanceMetadata, MockAws};
use hafleet_tests::fleet::{FLEET_TIMEOUT, expect_committed};
use hafleet_tests::host::hafleet_binary;
use hafleet_tests::{Fleet, wait_for, wait_until};

use crate::{EXIT_INVALID, EXIT_OUTCOME_UNKNOWN, EXIT_REFUSED};

fn node_id(fleet: &Fleet, number: usize) -> String {
    fleet.node(number).id().to_owned()
}

#[track_caller]
fn wait_status(
    fleet: &Fleet,
    number: usize,
    description: &str,
    condition: impl Fn(&v1::FleetStatus) -> bool,
) -> v1::FleetStatus {
    wait_for(description, FLEET_TIMEOUT, || {
        let status = fleet.status_of(number)?;
        match condition(&status) {
            true => Ok(status),
            false => Err(format!("{status:#?}")),
        }
    })
}

#[track_caller]
fn wait_any_status(fleet: &Fleet, number: usize) -> v1::FleetStatus {
    wait_status(fleet, number, "the node responds", |_| true)
}

fn node_ids(status: &v1::FleetStatus) -> Vec<&str> {
    status.nodes.iter().map(|node| node.id.as_str()).collect()
}

fn removal_reason<'a>(status: &'a v1::FleetStatus, id: &str) -> Option<&'a str> {
    let mut removed = status.removed.iter();
    removed
        .find(|removed| removed.node_id == id)
        .map(|removed| removed.reason.as_str())
}

/// Waits until the agent of node `number` exits. Returns its exit code, or `None` if a signal killed it.
fn wait_exit_code(fleet: &Fleet, number: usize) -> Option<i32> {
    wait_for("the agent exits", FLEET_TIMEOUT, || {
        let exit_status = fleet
            .node(number)
            .with_agent(hafleet_tests::agent::Agent::exit_status);
        exit_status
            .map(|status| status.code())
            .ok_or_else(|| fleet.node(number).log_tail(20))
    })
}

#[test]
#[ignore = "needs root"]
fn leader_leaves_the_fleet_and_rejoins_on_restart() {
    let (fleet, _) = Fleet::start_serving();
    let leaving_node = fleet.wait_leader();
    let leaving_id = node_id(&fleet, leaving_node);
    let others = fleet.all_except(&[leaving_node]);
    let old_generation = wait_any_status(&fleet, leaving_node)
        .nodes
        .iter()
        .find(|node| node.id == leaving_id)
        .map(|node| node.generation);

    // Send `node leave` to a follower, which forwards it to the leaving leader.
    let client = fleet.client_for(others[0]);
    let args = [
        "node",
        "leave",
        &leaving_id,
        "-m",
        "new hardware",
        "--output",
        "json",
    ];
    let left = client.run(&args).expect_code(0);
    let response: v1::WriteOverrideResponse = left.json();
    assert!(response.committed, "{left}");
    assert_eq!(wait_exit_code(&fleet, leaving_node), Some(0));
    fleet.assert_serves(leaving_node, "first");
    let next_leader = fleet.wait_leader_among(&others);
    assert_ne!(next_leader, leaving_node);
    let status = wait_status(&fleet, others[1], "the node has left", |status| {
        node_ids(status).len() == 2 && status.majority == 2
    });
    assert_eq!(
        removal_reason(&status, &leaving_id),
        Some("left"),
        "{status:#?}"
    );
    let text_status = fleet.client_for(others[0]).run(&["status"]).expect_code(0);
    assert!(
        text_status
            .stdout
            .contains(&format!("removed {leaving_id} (left ")),
        "{text_status}"
    );

    // After a second node has left, the last node continues alone. It is not allowed to leave.
    let last_node = others[0];
    let second_id = node_id(&fleet, others[1]);
    fleet
        .client()
        .run(&["node", "leave", &second_id, "--now"])
        .expect_code(0);
    assert_eq!(wait_exit_code(&fleet, others[1]), Some(0));
    let status = wait_status(&fleet, last_node, "the quorum is one node", |status| {
        status.majority == 1
    });
    assert_eq!(node_ids(&status).len(), 1);
    fleet.wait_leader_among(&[last_node]);
    fleet.apply(last_node, &fleet.spec("alone"));
    let rejected = fleet.client_for(last_node).run(&["node", "leave"]);
    rejected.expect_failure(EXIT_REFUSED, &["no other live node"]);

    // After a restart the nodes rejoin with a new generation, and count towards the quorum.
    for number in &others[1..] {
        fleet.restart_agent(*number);
    }
    fleet.restart_agent(leaving_node);
    for number in fleet.node_numbers() {
        wait_status(&fleet, number, "all nodes have rejoined", |status| {
            let are_all_live = status
                .nodes
                .iter()
                .all(|node| !node.removed && node.liveness() == Liveness::Live);
            are_all_live
                && node_ids(status).len() == 3
                && status.majority == 2
                && status.removed.is_empty()
        });
    }
    let status = wait_any_status(&fleet, last_node);
    let rejoined = status.nodes.iter().find(|node| node.id == leaving_id);
    assert!(
        rejoined.map(|node| node.generation) > old_generation,
        "{status:#?}"
    );
    fleet.wait_served("alone");
}

#[test]
#[ignore = "needs root"]
fn forgotten_node_rejoins_when_it_returns() {
    let (fleet, _) = Fleet::start_serving();
    let follower = fleet.wait_follower();
    let follower_id = node_id(&fleet, follower);
    let others = fleet.all_except(&[follower]);
    let client = fleet.client_for(others[0]);

    let forget_live = client
        .run(&["node", "forget", &follower_id])
        .expect_code(EXIT_REFUSED);
    forget_live.expect_stderr(&["is live", "hafleet node leave"]);
    let forget_unknown = client
        .run(&["node", "forget", "n9"])
        .expect_code(EXIT_INVALID);
    forget_unknown.expect_stderr(&["there is no node n9"]);

    fleet.kill_agent(follower);
    for number in &others {
        wait_status(&fleet, *number, "the node is reported dead", |status| {
            let node = status.nodes.iter().find(|node| node.id == follower_id);
            node.is_some_and(|node| node.liveness() == Liveness::Dead)
        });
    }
    let forgotten = client
        .run(&["node", "forget", &follower_id, "-m", "disk failure"])
        .expect_code(0);
    assert!(
        forgotten.stdout.contains("is removed from the fleet"),
        "{forgotten}"
    );
    let repeated = client.run(&["node", "forget", &follower_id]).expect_code(0);
    assert!(
        repeated.stdout.contains("no change was needed"),
        "{repeated}"
    );
    for number in &others {
        let status = wait_status(&fleet, *number, "the node is removed", |status| {
            node_ids(status).len() == 2
        });
        let removed = &status.removed[0];
        assert_eq!(
            (removed.reason.as_str(), removed.node_id.as_str()),
            ("forgotten", &*follower_id)
        );
        let provenance = removed.provenance.clone().unwrap_or_default();
        assert_eq!(provenance.comment, "disk failure");
    }

    // The restarted node rejoins, and catches up with the changes that it missed.
    let revision = fleet.apply(others[0], &fleet.spec("second"));
    fleet.node(follower).start_agent();
    fleet.wait_converged(&revision);
    let status = wait_status(&fleet, others[1], "the node has rejoined", |status| {
        node_ids(status).len() == 3 && status.removed.is_empty()
    });
    assert!(status.nodes.iter().all(|node| !node.removed), "{status:#?}");
}

#[test]
#[ignore = "needs root"]
fn partitioned_nodes_reunite_after_forgetting_each_other() {
    let fleet = Fleet::builder().nodes(2).start();
    fleet.partition_all();
    for (number, other) in [(1, 2), (2, 1)] {
        let other_id = node_id(&fleet, other);
        wait_status(
            &fleet,
            number,
            "the other node is reported dead",
            |status| {
                let node = status.nodes.iter().find(|node| node.id == other_id);
                node.is_some_and(|node| node.liveness() == Liveness::Dead)
            },
        );
        fleet.wait_leader_among(&[number]);
        let client = fleet.client_for(number);
        let rejected = client
            .run(&["node", "forget", &other_id])
            .expect_code(EXIT_REFUSED);
        rejected.expect_stderr(&["1 of 2 voters", "--force-without-majority"]);
        let args = ["node", "forget", &other_id, "--force-without-majority"];
        client.run(&args).expect_code(0);
        wait_status(&fleet, number, "the quorum is one node", |status| {
            status.majority == 1
        });
        let marker = format!("half-{number}");
        fleet.apply(number, &fleet.spec(&marker));
    }
    fleet.heal_all();
    for number in [1, 2] {
        wait_status(&fleet, number, "both nodes are members again", |status| {
            status.majority == 2 && status.removed.is_empty() && node_ids(status).len() == 2
        });
    }
    let leader = fleet.wait_leader();
    // Both nodes wrote a spec during the partition, so one revision becomes a conflict. An admin dismisses it.
    let status = wait_status(
        &fleet,
        leader,
        "the losing revision is listed as a conflict",
        |status| !status.conflicts.is_empty(),
    );
    let conflict = &status.conflicts[0].revision;
    let args = ["spec", "conflicts", "dismiss", conflict, "-m", "not needed"];
    let dismissed = fleet.client().run(&args);
    // The follower rejects this write if it has just promised to follow a different leader. The command then reports an
    // unknown outcome, but the leader still stores the dismissal and replicates it later.
    assert!(
        matches!(dismissed.code, Some(0 | EXIT_OUTCOME_UNKNOWN)),
        "{dismissed}"
    );
    for number in [1, 2] {
        wait_status(&fleet, number, "the conflict is dismissed", |status| {
            status.conflicts.is_empty()
        });
        let client = fleet.client_for(number);
        let listed = client.run(&["spec", "conflicts", "--output", "json"]);
        let history: v1::ListSpecHistoryResponse = listed.expect_code(0).json();
        let dismissal = &history.dismissed[0];
        let (revision, provenance) = (
            dismissal.revision.clone().unwrap_or_default(),
            dismissal.provenance.clone().unwrap_or_default(),
        );
        assert_eq!(&revision.revision, conflict);
        assert_eq!(provenance.author, "ada (admin)");
        assert_eq!(provenance.comment, "not needed");
        client.run(&["spec", "get", conflict]).expect_code(0);
    }
    let unknown = fleet.client().run(&["spec", "conflicts", "dismiss", "9.9"]);
    unknown.expect_failure(EXIT_INVALID, &["not a conflicting revision of spec"]);
}

#[test]
#[ignore = "needs root"]
fn witness_counts_towards_quorum_and_serves_no_traffic() {
    let fleet = Fleet::builder()
        .settings(|settings| {
            if settings.id == "n3" {
                let mut set_env = |name: &str, value: &str| {
                    settings
                        .environment
                        .insert(name.to_owned(), value.to_owned());
                };
                set_env("HAFLEET_AGENT_WITNESS", "true");
                // A witness needs no HAProxy.
                set_env("HAFLEET_AGENT_HAPROXY__BINARY", "/nowhere/haproxy");
            }
        })
        .start();
    let revision = fleet.apply(1, &fleet.spec("first"));
    let client = fleet.client();
    let file = fleet.scratch().file("next.yaml", &fleet.spec("next"));
    let file = file.to_str().expect("a UTF-8 path");
    client.run(&["apply", file, "--wait", "60s"]).expect_code(0);
    fleet.wait_served_by(&[1, 2], "next");
    assert_ne!(fleet.spec_revision(1), revision);
    assert!(fleet.node(3).haproxy_processes().is_empty());
    let status = wait_any_status(&fleet, 1);
    let witnesses: Vec<_> = status.nodes.iter().map(|node| node.witness).collect();
    assert_eq!(witnesses, [false, false, true]);
    assert_eq!(status.majority, 2);
    let text_status = client.run(&["status"]).expect_code(0);
    assert!(text_status.stdout.contains("witness"), "{text_status}");
    // `hafleet route` also works through the witness.
    let route = fleet
        .client_for(3)
        .run(&["route", "http://a.test:8080/"])
        .expect_code(0);
    assert!(route.stdout.contains("backend app"), "{route}");

    // When node 1 is partitioned, node 2 and the witness have a quorum, and node 1 does not.
    fleet.partition(1);
    fleet.wait_leader_among(&[2, 3]);
    wait_status(&fleet, 2, "the partition is detected", |status| {
        status.nodes[0].liveness() == Liveness::Dead
    });
    let revision = fleet.apply(2, &fleet.spec("majority"));
    fleet.wait_applied(&[2], &revision);
    wait_status(&fleet, 1, "node 1 is isolated", |status| {
        status.nodes[1..]
            .iter()
            .all(|node| node.liveness() == Liveness::Dead)
    });
    let minority_write = fleet.client_for(1).apply(&fleet.spec("alone"), &[]);
    minority_write.expect_failure(EXIT_REFUSED, &["1 of 3 voters"]);
    fleet.heal(1);
    fleet.wait_applied(&[1], &revision);

    // Make the witness the leader by restarting nodes 1 and 2. The witness has no HAProxy, so it asks those nodes to
    // validate each new spec.
    fleet.kill_agent(1);
    fleet.kill_agent(2);
    fleet.wait_leader_among(&[3]);
    fleet.node(1).start_agent();
    fleet.node(2).start_agent();
    fleet.wait_formed();
    assert_eq!(fleet.wait_leader(), 3);
    let invalid = fleet
        .spec("bad")
        .replace("version: 1", "version: 1\nglobal: {raw: [nonsense]}");
    let rejected = fleet.client_for(3).apply(&invalid, &[]);
    rejected.expect_failure(EXIT_INVALID, &["unknown keyword", "nonsense"]);
    let revision = fleet.apply(3, &fleet.spec("by-the-witness"));
    fleet.wait_applied(&[1, 2], &revision);

    // If no node with HAProxy is live, the spec cannot be validated. The witness then rejects even a forced write.
    fleet.kill_agent(1);
    fleet.kill_agent(2);
    wait_status(
        &fleet,
        3,
        "both load balancers are reported dead",
        |status| {
            status.nodes[..2]
                .iter()
                .all(|node| node.liveness() == Liveness::Dead)
        },
    );
    let unchecked = fleet
        .client_for(3)
        .apply(&fleet.spec("unchecked"), &["--force-without-majority"]);
    unchecked.expect_failure(EXIT_REFUSED, &["witness without HAProxy"]);
}

#[test]
#[ignore = "needs root"]
fn removal_of_long_dead_node_requires_a_quorum() {
    let fleet = Fleet::builder()
        .settings(|settings| {
            // The retention is how long a dead node remains a member before it is removed automatically.
            let name = "HAFLEET_AGENT_MEMBER_RETENTION".to_owned();
            settings.environment.insert(name, "3s".to_owned());
        })
        .start();
    fleet.kill_agent(3);
    let status = wait_status(&fleet, 1, "the dead node is removed", |status| {
        node_ids(status).len() == 2
    });
    assert_eq!(
        removal_reason(&status, "n3"),
        Some("expired"),
        "{status:#?}"
    );
    // Kill one of the two remaining members. The survivor has no quorum, so it cannot remove the dead node.
    fleet.kill_agent(2);
    wait_status(&fleet, 1, "the other node is reported dead", |status| {
        status
            .nodes
            .iter()
            .any(|node| node.liveness() == Liveness::Dead)
    });
    fleet.wait_leader_among(&[1]);
    fleet
        .node(1)
        .wait_logged("removing a node requires a quorum");
    let started = std::time::Instant::now();
    wait_until("twice the retention has elapsed", FLEET_TIMEOUT, || {
        started.elapsed() > Duration::from_secs(8)
    });
    let status = wait_any_status(&fleet, 1);
    assert_eq!(
        (node_ids(&status).len(), status.majority),
        (2, 2),
        "{status:#?}"
    );
}

#[test]
#[ignore = "needs root"]
fn node_is_removed_only_when_ec2_confirms_termination() {
    let mut fleet = Fleet::builder().prepare();
    let outside = fleet.outside_address();
    let (cloud, instances, listener) = fleet.outside().run(|| {
        let cloud = MockAws::start_at(outside.into());
        let group = cloud.add_security_group("lb");
        let instances: Vec<_> = (0..3).map(|_| cloud.launch_instance(&group, &[])).collect();
        (cloud, instances, InstanceMetadata::bind(outside.into()))
    });
    let metadata = InstanceMetadata::serve(listener);
    for number in fleet.node_numbers() {
        let address = fleet.node(number).address();
        metadata.set_value(address, "placement/region", "eu-west-1");
        // The mock metadata service provides node 3's instance ID only later, so that node 3 has to retry its request.
        if number < 3 {
            metadata.set_value(address, "instance-id", &instances[number - 1]);
        }
        let environment = [
            ("AWS_ENDPOINT_URL", cloud.endpoint()),
            ("AWS_ACCESS_KEY_ID", "AKIAIOSFODNN7EXAMPLE".to_owned()),
            ("AWS_SECRET_ACCESS_KEY", "unchecked-secret".to_owned()),
            ("AWS_EC2_METADATA_SERVICE_ENDPOINT", metadata.endpoint()),
            ("HAFLEET_AGENT_INSTANCE", "imds".to_owned()),
        ];
        let environment: BTreeMap<_, _> = environment
            .map(|(name, value)| (name.to_owned(), value))
            .into();
        fleet.node_mut(number).settings_mut().environment = environment;
        fleet.node(number).start_agent();
    }
    fleet.wait_formed();
    metadata.set_value(fleet.node(3).address(), "instance-id", &instances[2]);
    wait_status(&fleet, 1, "all nodes report their instance", |status| {
        let reported = status.nodes.iter().map(|node| node.instance.clone());
        let expected = instances.iter().map(|id| format!("eu-west-1/{id}"));
        reported.eq(expected)
    });
    let leader = fleet.wait_leader();
    let dead = fleet.wait_follower();
    let dead_id = node_id(&fleet, dead);

    // Terminate the follower's instance during an EC2 outage. The node stays a member until EC2 responds again.
    cloud.start_outage();
    fleet
        .outside()
        .run(|| cloud.terminate_instances(&[&instances[dead - 1]]));
    fleet.kill_agent(dead);
    fleet
        .node(leader)
        .wait_logged("failed to query EC2 for terminated instances");
    let status = wait_any_status(&fleet, leader);
    assert_eq!(node_ids(&status).len(), 3, "{status:#?}");
    cloud.clear_fault();
    let status = wait_status(&fleet, leader, "the terminated node is removed", |status| {
        node_ids(status).len() == 2
    });
    assert_eq!(
        removal_reason(&status, &dead_id),
        Some("terminated"),
        "{status:#?}"
    );
}

#[test]
#[ignore = "needs root"]
fn fleet_recovers_from_a_full_restart_with_or_without_seeds() {
    let (mut fleet, _) = Fleet::start_serving();
    let revision = fleet.apply_and_wait(1, &fleet.spec("second"));
    for has_seeds in [true, false] {
        for number in fleet.node_numbers() {
            fleet.kill_agent(number);
            if !has_seeds {
                fleet.node_mut(number).settings_mut().seeds.clear();
            }
        }
        fleet
            .node_numbers()
            .iter()
            .for_each(|number| fleet.node(*number).start_agent());
        fleet.wait_formed();
        fleet.wait_converged(&revision);
        fleet.assert_serves(1, "second");
        let status = wait_any_status(&fleet, 1);
        assert_eq!(
            (status.majority, status.unmet_seeds.len()),
            (2, 0),
            "{status:#?}"
        );
    }
    expect_committed(&fleet.client_for(2).apply(&fleet.spec("third"), &[]));
}

#[test]
#[ignore = "needs root"]
fn unreached_seeds_are_shown_and_count_towards_quorum() {
    let fleet = Fleet::builder().prepare();
    fleet.node(1).start_agent();
    let status = wait_status(&fleet, 1, "the unreached seeds are reported", |status| {
        status.unmet_seeds.len() == 2
    });
    assert_eq!(status.majority, 2);
    let seeds: Vec<_> = [2, 3].map(|number| fleet.node(number).endpoint()).into();
    assert_eq!(status.unmet_seeds, seeds);
    let text_status = fleet.client_for(1).run(&["status"]).expect_code(0);
    assert!(
        text_status.stdout.contains("seeds   never reached"),
        "{text_status}"
    );
    // Once nodes 1 and 2 form a quorum, the seed for node 3 is no longer reported, although that node never started.
    fleet.node(2).start_agent();
    wait_status(&fleet, 1, "two of three nodes form a quorum", |status| {
        status.unmet_seeds.is_empty() && node_ids(status).len() == 2
    });
}

#[test]
#[ignore = "needs root"]
fn task_panic_exits_the_agent_and_leaves_haproxy_running() {
    let mut fleet = Fleet::builder().nodes(1).start();
    fleet.apply_and_wait(1, &fleet.spec("first"));
    fleet.wait_served("first");
    // `HAFLEET_TEST_PANIC` makes the agent task with that name panic.
    for task in ["members", "publication", "gRPC server", "HAProxy"] {
        fleet.kill_agent(1);
        let settings = fleet.node_mut(1).settings_mut();
        let name = "HAFLEET_TEST_PANIC".to_owned();
        settings.environment.insert(name, task.to_owned());
        fleet.node(1).start_agent();
        assert_eq!(wait_exit_code(&fleet, 1), Some(1), "{task}");
        let log = fleet.node(1).log_tail(20);
        assert!(
            log.contains(&format!("the task {task} panicked")),
            "{task}: {log}"
        );
        assert!(
            log.contains("panic requested by HAFLEET_TEST_PANIC"),
            "{task}: {log}"
        );
        fleet.assert_serves(1, "first");
    }
    // The panic log contains backtrace addresses, which `addr2line` can resolve with the binary's symbols. Other
    // tasks keep logging after the panic.
    let log = fleet.node(1).log_tail(1000);
    let addresses = log
        .split_once("for addr2line: ")
        .expect("the log has backtrace addresses")
        .1;
    let mut addr2line = Command::new("addr2line");
    addr2line.arg("-fCe").arg(hafleet_binary());
    addr2line.args(addresses.lines().next().unwrap_or_default().split(' '));
    let symbols = fleet.client().run_command(addr2line).expect_code(0).stdout;
    assert!(symbols.contains("panic_if_requested"), "{symbols}");
}
