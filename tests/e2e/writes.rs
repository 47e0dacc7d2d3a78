//! Spec writes: forwarding through any agent, history, plans, edit commands, and rejected writes that leave no trace.
//!
//! `fleet.spec("first")` is a spec whose responses carry the *marker* `first` in the `x-marker` header. The marker
//! shows which spec a node serves.

use std::time::{Duration, Instant};

use hafleet_api::v1;
use hafleet_tests::agent::AgentSettings;
use hafleet_tests::fleet::{FLEET_TIMEOUT, expect_committed};
use hafleet_tests::server_list::ServerListFile;
use hafleet_tests::{Fleet, repeat_for, wait_until};

use crate::{EXIT_FAILED, EXIT_INVALID, EXIT_OUTCOME_UNKNOWN, EXIT_REFUSED};

/// Returns the spec's history, newest first.
fn revisions(fleet: &Fleet) -> Vec<v1::RevisionInfo> {
    let output = fleet
        .client()
        .run(&["spec", "history", "--output", "json"])
        .expect_code(0);
    output.json::<v1::ListSpecHistoryResponse>().revisions
}

#[test]
#[ignore = "needs root"]
fn write_through_a_follower_reaches_every_node() {
    let fleet = Fleet::builder().start();
    let (leader, follower) = (fleet.wait_leader(), fleet.wait_follower());
    let spec = fleet.spec("first");
    fleet.apply_and_wait(follower, &spec);
    for number in fleet.node_numbers() {
        fleet.assert_serves(number, "first");
        let stored = fleet
            .client_for(number)
            .run(&["spec", "get", "--output", "json"])
            .expect_code(0);
        assert_eq!(stored.json::<v1::GetSpecResponse>().spec, spec);
    }
    assert_eq!(
        fleet.wait_leader(),
        leader,
        "a write does not change the leader"
    );
    let author = &revisions(&fleet)[0].author;
    assert_eq!(
        author, "ada (admin)",
        "a forwarded write is attributed to its original caller"
    );
}

/// Makes n1 the leader while it lacks the change that `write` makes. Calls `write` while n1 is down, then restarts n1
/// and kills the current leader.
///
/// A restarted node waits a quarter of its gossip interval before it fetches missed changes. `fleet` must have a long
/// gossip interval, so that n1 is elected before that fetch.
fn elect_n1_after_missed_write(fleet: &Fleet, write: impl FnOnce()) {
    fleet.kill_agent(1);
    let leader = fleet.wait_leader_among(&[2, 3]);
    write();
    fleet.node(1).start_agent();
    fleet.wait_formed();
    fleet.kill_agent(leader);
}

/// Delays failure detection, so that an isolated leader still counts on its quorum when it receives a write.
pub(crate) fn slow_down_gossip(settings: &mut AgentSettings) {
    settings
        .top_level_lines
        .push("gossip_interval = \"3s\"".into());
}

fn start_fleet_with_slow_gossip() -> Fleet {
    let fleet = Fleet::builder().settings(slow_down_gossip).start();
    fleet.apply_and_wait(1, &fleet.spec("first"));
    fleet
}

#[test]
#[ignore = "needs root"]
fn new_leader_that_missed_an_override_accepts_a_spec() {
    let fleet = start_fleet_with_slow_gossip();
    let change_node = |action| {
        fleet
            .client_for(2)
            .run(&["node", action, "n3"])
            .expect_code(0);
    };
    change_node("drain");
    elect_n1_after_missed_write(&fleet, || change_node("undrain"));
    fleet.apply(1, &fleet.spec("second"));
    fleet.wait_served_by(&[1], "second");
}

#[test]
#[ignore = "needs root"]
fn new_leader_that_missed_a_drain_can_undo_it() {
    let fleet = start_fleet_with_slow_gossip();
    elect_n1_after_missed_write(&fleet, || {
        fleet
            .client_for(2)
            .run(&["node", "drain", "n3"])
            .expect_code(0);
    });
    let undrain = ["node", "undrain", "n3", "--output", "json"];
    let output = fleet.client_for(1).run(&undrain).expect_code(0);
    let response: v1::WriteOverrideResponse = output.json();
    assert!(response.committed && !response.unchanged, "{output}");
}

#[test]
#[ignore = "needs root"]
fn identical_spec_creates_no_revision() {
    let (fleet, revision) = Fleet::start_serving();
    let repeated = fleet
        .client()
        .apply(&fleet.spec("first"), &[])
        .expect_code(0);
    let response: v1::WriteSpecResponse = repeated.json();
    assert!(response.unchanged, "{repeated}");
    assert_eq!(response.revision.map(|info| info.revision), Some(revision));
    assert_eq!(revisions(&fleet).len(), 1);
}

#[test]
#[ignore = "needs root"]
fn isolated_leader_does_not_confirm_its_outdated_spec() {
    let (fleet, _) = Fleet::start_serving();
    let isolated = fleet.wait_leader();
    let majority = fleet.all_except(&[isolated]);
    fleet.partition(isolated);
    let successor = fleet.client_for(fleet.wait_leader_among(&majority));
    successor.apply(&fleet.spec("second"), &[]).expect_code(0);
    fleet.wait_served_by(&majority, "second");

    let client = fleet.client_for(isolated);
    client
        .apply(&fleet.spec("first"), &[])
        .expect_code(EXIT_OUTCOME_UNKNOWN);
}

#[test]
#[ignore = "needs root"]
fn rollout_that_only_the_leader_stores_is_not_a_success() {
    let fleet = start_fleet_with_slow_gossip();
    let leader = fleet.wait_leader();
    fleet.partition(leader);
    let spec = format!("{}\nrollout: {{}}\n", fleet.spec("second"));
    // The second attempt finds the rollout in progress.
    for _ in 0..2 {
        let client = fleet.client_for(leader);
        client.apply(&spec, &[]).expect_code(EXIT_OUTCOME_UNKNOWN);
    }
}

#[test]
#[ignore = "needs root"]
fn canary_that_only_the_leader_stores_is_not_a_success() {
    let fleet = start_fleet_with_slow_gossip();
    let leader = fleet.wait_leader();
    fleet.partition(leader);
    let canary = format!("--nodes=n{leader}");
    let output = fleet
        .client_for(leader)
        .apply(&fleet.spec("second"), &[&canary]);
    assert!(output.stderr.contains("no quorum"), "{output}");
    output.expect_code(EXIT_OUTCOME_UNKNOWN);
}

#[test]
#[ignore = "needs root"]
fn history_records_author_and_comment_and_allows_rollback() {
    let (fleet, first) = Fleet::start_serving();
    let client = fleet.client();
    let second = expect_committed(&client.apply(
        &fleet.spec("second"),
        &["-m", "a better marker", "--wait", "60s"],
    ));
    fleet.wait_served("second");

    let history = revisions(&fleet);
    let listed: Vec<_> = history.iter().map(|info| info.revision.as_str()).collect();
    assert_eq!(listed, [second.as_str(), first.as_str()]);
    let newest = &history[0];
    assert_eq!(
        (newest.comment.as_str(), newest.author.as_str()),
        ("a better marker", "ada (admin)")
    );
    assert_eq!(newest.parent, first);

    let diff = client
        .run(&["spec", "diff", &first, &second])
        .expect_code(0);
    assert!(
        diff.stdout
            .contains("-      - http-response set-header x-marker first"),
        "{diff}"
    );
    assert!(
        diff.stdout
            .contains("+      - http-response set-header x-marker second"),
        "{diff}"
    );

    let third = expect_committed(&client.run(&["spec", "rollback", &first, "--output", "json"]));
    fleet.wait_converged(&third);
    fleet.wait_served("first");
    let text = client.run(&["spec", "get"]).expect_code(0);
    assert_eq!(text.stdout.trim_end(), fleet.spec("first").trim_end());
    assert_eq!(revisions(&fleet).len(), 3);
}

#[test]
#[ignore = "needs root"]
fn plan_reports_each_nodes_action_without_applying() {
    let (fleet, revision) = Fleet::start_serving();
    let plan = |spec: &str| {
        let file = fleet.scratch().file("plan.yaml", spec);
        let path = file.display().to_string();
        fleet
            .client()
            .run(&["plan", &path, "--output", "json"])
            .expect_code(0)
            .json::<v1::PlanSpecResponse>()
    };
    let changes = |plan: &v1::PlanSpecResponse| {
        plan.nodes
            .iter()
            .map(|node| (node.node_id.clone(), node.change.clone()))
            .collect::<Vec<_>>()
    };
    let on_all_nodes =
        |change: &str| ["n1", "n2", "n3"].map(|id| (id.to_owned(), change.to_owned()));

    let unchanged_plan = plan(&fleet.spec("first"));
    assert_eq!(
        (
            unchanged_plan.base_revision.as_str(),
            unchanged_plan.diff.as_str()
        ),
        (revision.as_str(), "")
    );
    assert_eq!(changes(&unchanged_plan), on_all_nodes("nothing"));

    let changed_plan = plan(&fleet.spec("second"));
    assert!(
        changed_plan.diff.contains("x-marker second"),
        "{changed_plan:?}"
    );
    assert_eq!(
        changes(&changed_plan),
        on_all_nodes("reload"),
        "{changed_plan:?}"
    );
    assert_eq!(revisions(&fleet).len(), 1);
    fleet.assert_serves(1, "first");
}

#[test]
#[ignore = "needs root"]
fn exactly_one_concurrent_conditional_write_wins() {
    let (fleet, first) = Fleet::start_serving();
    let write = &|number: usize| {
        let spec = fleet.spec(&format!("writer-{number}"));
        let client = fleet.client_for(1 + number % 3);
        client.apply(&spec, &["--expect", &first])
    };
    let results: Vec<_> = std::thread::scope(|scope| {
        let writers: Vec<_> = (0..9)
            .map(|number| scope.spawn(move || write(number)))
            .collect();
        writers
            .into_iter()
            .filter_map(|writer| writer.join().ok())
            .collect()
    });
    let count_with_code = |code| {
        results
            .iter()
            .filter(move |output| output.code == Some(code))
            .count()
    };
    for output in &results {
        assert!(matches!(output.code, Some(0 | EXIT_REFUSED)), "{output}");
    }
    assert_eq!((count_with_code(0), count_with_code(EXIT_REFUSED)), (1, 8));
    assert_eq!(revisions(&fleet).len(), 2);
    fleet.wait_converged(&fleet.spec_revision(1));
}

#[test]
#[ignore = "needs root"]
fn rejected_writes_change_nothing() {
    let (fleet, first) = Fleet::start_serving();
    let client = fleet.client();
    let second = expect_committed(&client.apply(&fleet.spec("second"), &["--expect", &first]));
    fleet.wait_converged(&second);
    let processes: Vec<_> = fleet
        .node_numbers()
        .iter()
        .map(|number| fleet.node(*number).wait_single_haproxy())
        .collect();

    // `--expect` names a revision that has been replaced.
    let stale = client
        .apply(&fleet.spec("third"), &["--expect", &first])
        .expect_code(EXIT_REFUSED);
    stale.expect_stderr(&[&first, &second, "--expect"]);
    let stale = client
        .run(&["spec", "rollback", &first, "--expect", &first])
        .expect_code(EXIT_REFUSED);
    stale.expect_stderr(&[&second]);

    // The revision does not exist or is malformed.
    for arguments in [
        &["spec", "get", "9.9"][..],
        &["spec", "diff", "9.9"],
        &["spec", "rollback", "9.9"],
    ] {
        client
            .run(arguments)
            .expect_failure(EXIT_FAILED, &["no revision 9.9", "spec history"]);
    }
    client
        .run(&["spec", "get", "newest"])
        .expect_failure(EXIT_INVALID, &["newest", "TERM.SEQUENCE"]);

    // The spec is invalid.
    let unknown_backend_spec = fleet
        .spec("third")
        .replace("default_backend: app", "default_backend: application");
    let rejected = client
        .apply(&unknown_backend_spec, &[])
        .expect_code(EXIT_INVALID);
    rejected.expect_stderr(&["spec.yaml:", "frontends[0].default_backend", "application"]);
    let unknown_field_spec = fleet
        .spec("third")
        .replace("default_backend", "defaultbackend");
    let rejected = client
        .apply(&unknown_field_spec, &[])
        .expect_code(EXIT_INVALID);
    rejected.expect_stderr(&[
        "spec.yaml:6:",
        "defaultbackend",
        "Did you mean",
        "default_backend",
    ]);
    let invalid_raw_line_spec = fleet
        .spec("third")
        .replace("set-header x-marker", "set-heather x-marker");
    let rejected = client
        .apply(&invalid_raw_line_spec, &[])
        .expect_code(EXIT_INVALID);
    rejected.expect_stderr(&["spec.yaml:8:", "frontends[0].raw[0]", "set-heather"]);

    // The caller lacks the admin role.
    fleet.ca().issue_user("eve", "viewer");
    let viewer = fleet.client_as("eve", &[1, 2, 3]);
    viewer.run(&["status"]).expect_code(0);
    viewer
        .apply(&fleet.spec("third"), &[])
        .expect_failure(EXIT_REFUSED, &["eve", "admin"]);

    let history = revisions(&fleet);
    assert_eq!(
        history
            .iter()
            .map(|info| &info.revision)
            .collect::<Vec<_>>(),
        [&second, &first]
    );
    for (number, process) in fleet.node_numbers().into_iter().zip(processes) {
        fleet.assert_serves(number, "second");
        assert_eq!(
            fleet.node(number).wait_single_haproxy(),
            process,
            "no HAProxy was reloaded"
        );
    }
}

#[test]
#[ignore = "needs root"]
fn concurrent_server_edits_are_all_applied() {
    let fleet = Fleet::builder().start();
    let client = fleet.client();
    let backend = |name: &str| {
        format!(
            "- name: {name}\n  servers:\n  - {{name: s, address: 10.9.9.9, port: 80}}   # inline comment\n"
        )
    };
    let spec = format!(
        "# Header comment.\nversion: 1\nbackends:\n{}{}",
        backend("a"),
        backend("b")
    );
    client
        .run(&["server", "add", "a/n", "10.9.9.1:80"])
        .expect_failure(EXIT_INVALID, &["no spec yet", "hafleet apply FILE"]);
    client.apply(&spec, &["--wait", "30s"]).expect_code(0);
    std::thread::scope(|scope| {
        for number in 1..=20 {
            let fleet = &fleet;
            scope.spawn(move || {
                let backend = if number % 2 == 0 { "a" } else { "b" };
                let server = format!("{backend}/n{number}");
                let address = format!("10.9.9.{number}:80");
                let client = fleet.client_for(number % 3 + 1);
                client
                    .run(&["server", "add", &server, &address])
                    .expect_code(0);
            });
        }
    });
    // Repeating an edit writes nothing.
    let repeated = client.run(&["server", "add", "a/n2", "10.9.9.2:80", "--wait", "30s"]);
    assert!(
        repeated
            .expect_code(0)
            .stdout
            .contains("nothing was written")
    );
    let text = client.run(&["spec", "get"]).expect_code(0).stdout;
    // The spec has all 20 servers, and has kept its comments.
    assert_eq!(text.matches("name: n").count(), 20, "{text}");
    assert!(text.starts_with("# Header comment.") && text.matches("# inline comment").count() == 2);
    let servers = client.run(&["servers", "a"]).expect_code(0);
    assert!(servers.stdout.contains("a/n20"), "{servers}");

    // Adding an existing server or backend again writes nothing if the values are the same, and fails if they differ.
    let conflicting = client.run(&["server", "add", "a/n2", "10.9.9.3:80"]);
    assert!(
        conflicting
            .stderr
            .contains("already exists with different values"),
        "{conflicting}"
    );
    let repeated = client.run(&["backend", "add", "a", "balance=roundrobin"]);
    assert!(
        repeated
            .expect_code(0)
            .stdout
            .contains("nothing was written")
    );
    client
        .run(&["backend", "add", "a", "balance=leastconn"])
        .expect_failure(
            EXIT_INVALID,
            &["`balance` is roundrobin", "hafleet backend set"],
        );

    let invalid = client.run(&["server", "set", "a/n2", "port=0"]);
    assert!(
        invalid.code == Some(EXIT_INVALID) && invalid.stderr.contains("port"),
        "{invalid}"
    );
    client.run(&["server", "remove", "a/n2"]).expect_code(0);
    let text = client.run(&["spec", "get"]).expect_code(0).stdout;
    assert!(!text.contains("name: n2,"), "{text}");
}

#[test]
#[ignore = "needs root"]
fn spec_that_fails_a_routing_test_is_rejected() {
    let fleet = Fleet::builder().start();
    let client = fleet.client();
    let with_test = |marker: &str, backend: &str| {
        let spec = fleet.spec(marker);
        format!("{spec}tests: [{{url: 'http://a.test:8080/', backend: {backend}}}]\n")
    };
    // Returns a spec that routes `host` to the backend `other`. Its routing test expects `a.test` to reach `app`.
    let with_route = |host: &str| {
        let route = format!("    routes: [{{host: {host}, backend: other}}]\n    default_backend:");
        let spec = with_test("first", "app").replace("    default_backend:", &route);
        spec.replace("\nbackends:\n", "\nbackends:\n  - {name: other}\n")
    };
    fleet.apply_and_wait(1, &with_route("b.test"));
    // A change to a route's host needs neither a reload nor validation by HAProxy, but the routing tests still run.
    let rejected = client.apply(&with_route("a.test"), &[]);
    rejected.expect_failure(EXIT_INVALID, &["expected backend app, got backend other"]);
    fleet.apply_and_wait(1, &with_test("first", "app"));

    let mismatch =
        "expected backend other, got backend app, decided by frontends[0].default_backend";
    // Routing tests also run if only the `tests` section changes.
    let rejected = client.apply(&with_test("first", "other"), &[]);
    rejected.expect_failure(EXIT_INVALID, &[mismatch]);
    let failing_spec = with_test("second", "other");
    let rejected = client.apply(&failing_spec, &[]);
    rejected.expect_failure(EXIT_INVALID, &["tests[0]", mismatch, "--without-tests"]);
    fleet.assert_serves(1, "first");
    let forced = client.apply(&failing_spec, &["--without-tests", "--wait", "30s"]);
    forced.expect_code(0);

    // The committed spec now contains a failing test. Server edits still succeed: they skip routing tests, because
    // servers do not affect the choice of backend.
    let add = ["server", "add", "app/more", "192.0.2.1:80", "--yes"];
    client.run(&add).expect_code(0);
    // Other edits run the routing tests. The known failure causes only a warning.
    let change = ["backend", "set", "app", "balance=leastconn", "--yes"];
    let accepted = client.run(&change).expect_code(0);
    accepted.expect_stderr(&[mismatch, "already fails this test"]);
    // An edit that makes a test fail is rejected unless `--without-tests` is given.
    fleet.apply_and_wait(1, &with_test("third", "app"));
    let change = ["backend", "set", "app", "raw=[http-request deny]", "--yes"];
    client
        .run(&change)
        .expect_failure(EXIT_INVALID, &["got status 403", "--without-tests"]);
    let change = [&change[..], &["--without-tests"]].concat();
    client.run(&change).expect_code(0);
    fleet.apply_and_wait(1, &with_test("third", "app"));

    fleet.ca().issue_user("eve", "viewer");
    let route_args = ["route", "http://a.test:8080/x", "--output", "json"];
    let result = fleet.client_as("eve", &[1]).run(&route_args).expect_code(0);
    let route: v1::GetRouteResponse = result.json();
    assert_eq!((route.backend.as_str(), route.served), ("app", true));
}

/// Starts one node that does not reload again after its first spec.
fn start_node_without_reloads() -> Fleet {
    let defer_reloads = |settings: &mut AgentSettings| {
        settings.haproxy_lines = vec!["reload_min_interval = \"1h\"".to_owned()];
    };
    Fleet::builder().nodes(1).settings(defer_reloads).start()
}

#[test]
#[ignore = "needs root"]
fn wait_fails_if_the_change_is_rolled_back_before_its_reload() {
    let fleet = start_node_without_reloads();
    let spec = |marker| fleet.spec(marker) + "files: {feed.txt: \"192.0.2.1\\n\"}\n";
    fleet.apply_and_wait(1, &spec("first"));
    let client = fleet.client();
    let file = fleet.scratch().file("spec.yaml", &spec("second"));
    let feed = fleet.scratch().file("feed.txt", "192.0.2.2\n");
    let put = ["file", "put", "feed.txt", feed.to_str().unwrap(), "--feed"];
    let apply = ["apply", file.to_str().unwrap(), "--wait", "60s"];
    let waiting = "waiting for every live node";
    // The repeated command changes nothing, but waits for the same revision.
    let output = client.run_with_fault(&apply, waiting, || {
        let repeated = client.run_with_fault(&apply, waiting, || {
            // The rollback keeps this update, so its result differs from every earlier revision.
            client.run(&put).expect_code(0);
            client.run(&["rollback", "--yes"]).expect_code(0);
        });
        repeated.expect_failure(EXIT_FAILED, &["superseded"]);
    });
    output.expect_failure(EXIT_FAILED, &["superseded"]);
    fleet.assert_serves(1, "first");
}

/// New servers may rely on the new spec, for example on its health check.
#[test]
#[ignore = "needs root"]
fn servers_discovered_after_a_write_wait_for_its_reload() {
    let fleet = start_node_without_reloads();
    let servers = fleet.start_servers([8101, 8102]);
    let list = ServerListFile::new(fleet.scratch());
    list.write([servers[0].address()]);
    let spec = list.spec(&["shrink_confirm: 1"]);
    fleet.apply_and_wait(1, &spec);
    fleet.wait_routes_to_names(&[1], &["s8101"]);

    let waiting = fleet.apply(1, &format!("{spec}    timeouts: {{ server: 12s }}\n"));
    fleet.wait_apply_status(1, |apply| apply.revision == waiting);
    let stored_endpoints = || fleet.client().status().unwrap().endpoints;
    let before = stored_endpoints();
    list.write([servers[1].address()]);
    wait_until("the new server is discovered", FLEET_TIMEOUT, || {
        stored_endpoints() != before
    });
    repeat_for(Instant::now(), Duration::from_secs(3), || {
        let responding = fleet.responding_servers(1, 2).unwrap();
        assert_eq!(responding, ["s8101".to_owned()].into());
    });
}
