//! `hafleet tail --since`, which prints the failed requests that the nodes have kept.

use hafleet_api::v1;
use hafleet_tests::fleet::FLEET_TIMEOUT;
use hafleet_tests::teams::Service;
use hafleet_tests::{CliClient, CommandOutput, Fleet, wait_for};

use crate::{EXIT_INVALID, EXIT_REFUSED};

fn run(client: &CliClient<'_>, options: &str) -> CommandOutput {
    let arguments = format!("tail --since 1h {options}");
    client.run(&arguments.split_whitespace().collect::<Vec<_>>())
}

/// Waits until `tail --since` with `options` prints exactly the `expected` paths, and returns the requests.
#[track_caller]
fn wait_paths(
    client: &CliClient<'_>,
    options: &str,
    expected: &[&str],
) -> Vec<v1::CapturedRequest> {
    wait_for(options, FLEET_TIMEOUT, || {
        let output = run(client, &format!("--output json {options}")).expect_code(0);
        let lines = output.stdout.lines();
        let requests: Vec<v1::CapturedRequest> = lines
            .map(|line| serde_json::from_str(line).unwrap())
            .collect();
        let is_expected = requests.iter().map(|request| &request.path).eq(expected);
        is_expected.then_some(requests).ok_or(output.to_string())
    })
}

#[test]
#[ignore = "needs root"]
fn past_failures_of_all_nodes_are_merged_and_filtered() {
    let fleet = Fleet::builder().nodes(3).start();
    let fields =
        "    request_id: true\n    routes: [{path_prefix: /fails, backend: empty}]\n    raw:\n";
    let spec = fleet
        .spec_with_client_header("first")
        .replace("    raw:\n", fields)
        + "  - {name: empty}\n";
    fleet.apply_and_wait(1, &spec);
    let client = fleet.client_for(1);
    assert_eq!(run(&client, "").expect_code(0).stdout, "");
    for (node, address, path) in [
        (2, "192.0.2.1", "/fails/1"),
        (1, "192.0.2.1", "/works"),
        (1, "192.0.2.2", "/fails/2"),
        (3, "192.0.2.1", "/denied"),
        (3, "192.0.2.1", "/fails/3"),
    ] {
        fleet.send_request(node, address, "shop.test", path);
    }

    let requests = wait_paths(&client, "", &["/fails/1", "/fails/2", "/fails/3"]);
    wait_paths(&client, "--client 192.0.2.1", &["/fails/1", "/fails/3"]);
    wait_paths(
        &client,
        "--node n1 --host shop.test --status 503",
        &["/fails/2"],
    );
    wait_paths(&client, "--count 2", &["/fails/2", "/fails/3"]);
    let id = &requests[0].request_id;
    let by_id = run(&client, &format!("--request-id {id}"));
    let line = format!("GET shop.test/fails/1 id={id}\n");
    assert!(
        by_id.stdout.ends_with(&line) && by_id.stdout.lines().count() == 2,
        "{by_id}"
    );
    assert!(by_id.stderr.contains("3 of 3 nodes; 1 shown"), "{by_id}");
    assert_eq!(
        client
            .run(&["tail", "--since", "1ms"])
            .expect_code(0)
            .stdout,
        ""
    );
    for options in ["--status 404", "--all", "--for 1s", "--path a"] {
        run(&client, options).expect_code(EXIT_INVALID);
    }

    fleet.kill_agent(3);
    let partial = run(&client, "").expect_code(0);
    let stderr = &partial.stderr;
    assert!(
        stderr.contains("2 of 3 nodes; 2 shown") && stderr.contains("n3: the agent is unreachable"),
        "{partial}"
    );
    fleet.restart_agent(3);
    wait_paths(&client, "", &["/fails/1", "/fails/2", "/fails/3"]);

    fleet.apply_and_wait(1, &format!("{spec}traffic_capture: false\n"));
    let disabled = run(&client, "").expect_code(1);
    assert!(disabled.stderr.contains("traffic_capture"), "{disabled}");
    fleet.apply_and_wait(1, &spec);
    assert_eq!(run(&client, "").expect_code(0).stdout, "");
}

#[test]
#[ignore = "needs root"]
fn access_and_auditing_are_those_of_live_traffic() {
    let fleet = Fleet::builder().nodes(2).start();
    let spec = fleet.spec_with_teams("first", &["shop", "blog"]);
    fleet.apply_and_wait(
        1,
        &spec.replace(
            "members: [shop-ci]",
            "members: [shop-ci], view_traffic: true",
        ),
    );
    // No server listens on the parts' port.
    for service in [Service::new("shop", "cart"), Service::new("blog", "posts")] {
        let part = service.part(&fleet, 8101);
        fleet
            .member_of(&service.team)
            .apply(&part, &[])
            .expect_code(0);
    }
    fleet.wait_converged(&fleet.spec_revision(fleet.wait_leader()));
    fleet.send_request(2, "192.0.2.1", "blog.test", "/posts/");
    fleet.send_request(2, "192.0.2.1", "shop.test", "/cart/");

    wait_paths(&fleet.client(), "", &["/posts/", "/cart/"]);
    let shop = fleet.member_of("shop");
    wait_paths(&shop, "--status 503", &["/cart/"]);
    wait_paths(&shop, "--backend blog.posts", &[]);
    let limited = run(&shop, "--count 1");
    assert!(
        limited
            .stderr
            .contains("1 shown; only the backends of shop"),
        "{limited}"
    );
    let denied = run(&fleet.member_of("blog"), "");
    assert!(
        denied
            .expect_code(EXIT_REFUSED)
            .stderr
            .contains("view_traffic")
    );

    let audit = fleet.client().run(&["audit", "--output", "json"]);
    let audit = &audit.expect_code(0).stdout;
    assert!(
        audit.contains("since=3600s status=503") && !audit.contains("/cart/"),
        "{audit}"
    );
}
