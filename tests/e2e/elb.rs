//! The ELB-compatible API, driven by unmodified boto3 and AWS CLI clients.

use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Instant;

use hafleet_api::v1;
use hafleet_tests::certificate::TestCertificate;
use hafleet_tests::client::CommandOutput;
use hafleet_tests::elb::{self, AccessKeyPair};
use hafleet_tests::fleet::FLEET_TIMEOUT;
use hafleet_tests::host::{python, repository_root};
use hafleet_tests::request::{RESPONSE_TIMEOUT, http_get_from};
use hafleet_tests::server_list::ServerListFile;
use hafleet_tests::terminal::Terminal;
use hafleet_tests::{Fleet, disk, wait_for, wait_until};
use serde_json::Value;

use crate::writes::slow_down_gossip;
use crate::{ANSWER_NO, EXIT_OUTCOME_UNKNOWN, EXIT_REFUSED};

fn start_fleet() -> Fleet {
    Fleet::builder().settings(elb::enable_listener).start()
}

/// Runs `aws elb` against node `number`. Returns `None` if Python, and therefore the AWS CLI, is unavailable.
fn run_aws_elb(
    fleet: &Fleet,
    number: usize,
    key: &AccessKeyPair,
    arguments: &[&str],
) -> Option<CommandOutput> {
    let mut command = Command::new(python()?.with_file_name("aws"));
    command.arg("elb").args(arguments);
    Some(elb::run_client(fleet, number, key, command))
}

/// Waits until every node serves `port`. Call this before `aws elb wait`, which sleeps for 15 s if its first poll fails.
fn wait_port_served(fleet: &Fleet, port: u16) {
    for number in fleet.node_numbers() {
        let address = (fleet.node(number).address(), port).into();
        wait_for("the node serves the port", FLEET_TIMEOUT, || {
            http_get_from(fleet.outside(), address, RESPONSE_TIMEOUT)
        });
    }
}

/// Splits curl's output into `(body, N)` pairs. Each response body is followed by ` connects=N` and a newline. N is the
/// number of connections that curl opened for the request, so 0 means that curl reused a connection.
fn responses_with_connect_counts(mut output: &str) -> Vec<(&str, &str)> {
    let mut responses = Vec::new();
    while let Some((body, rest)) = output.split_once(" connects=") {
        let (connects, rest) = rest.split_once('\n').unwrap_or((rest, ""));
        responses.push((body, connects));
        output = rest;
    }
    responses
}

#[test]
#[ignore = "needs root"]
fn unauthenticated_requests_cannot_flood_the_audit_log() {
    let fleet = Fleet::builder()
        .nodes(1)
        .settings(elb::enable_listener)
        .start();
    fleet.apply(1, &fleet.spec("first"));
    let started_at = Instant::now();
    // curl expands `[1-N]` in a URL to N requests.
    let url = format!("https://{}:7442/?n=", fleet.node(1).address());
    let unknown_key = "aws:amz:eu-west-1:elasticloadbalancing --user AKIANOBODY:secret";
    let unknown_key_args =
        format!("--aws-sigv4 {unknown_key} --data Action=DescribeLoadBalancers {url}[1-1100]");
    let unsigned_args = format!("-H authorization:AWS4-HMAC-SHA256 {url}[1-3]");
    for (arguments, code) in [
        (unsigned_args, "IncompleteSignature"),
        (unknown_key_args, "InvalidClientTokenId"),
    ] {
        let mut command = Command::new("curl");
        command.args(["-sk", "-w", " connects=%{num_connects}\n"]);
        command.args(arguments.split(' '));
        let output = fleet.client().run_command(command);
        // The agent must close the connection after each failed attempt, so that its connection rate limit applies.
        let mut responses = responses_with_connect_counts(&output.stdout);
        responses.retain(|(body, _)| body.contains(code));
        let on_reused_connection = responses
            .iter()
            .filter(|(_, connects)| !connects.starts_with('1'));
        assert_eq!(
            (responses.len() > 1, on_reused_connection.count()),
            (true, 0),
            "{output}"
        );
    }

    // The failed attempts left only a few audit records. The record of the initial `apply` is still in the log.
    let audit_args = ["audit", "--limit", "2000", "--output", "json"];
    let audit = fleet.client().run(&audit_args).expect_code(0);
    assert!(audit.stdout.contains("ApplySpec"), "{audit}");
    let audit_records = audit.stdout.matches("AKIANOBODY").count();
    // After the initial burst, the agent records one attempt every 6 s.
    let limit = 20 + usize::try_from(started_at.elapsed().as_secs() / 6).unwrap();
    assert!((1..limit).contains(&audit_records), "{audit_records}");
}

const SHOP_SPEC: &str =
    "version: 1\nload_balancers: [{name: shop, listeners: [{port: 8081, instance_port: 8101}]}]\n";

/// An AWS service and a form.
type Call = (&'static str, &'static str);

const DELETE_BALANCER: Call = (
    "elasticloadbalancing",
    "Action=DeleteLoadBalancer&Version=2012-06-01&LoadBalancerName=shop",
);
const DELETE_LISTENER: Call = (
    "elasticloadbalancing",
    "Action=DeleteLoadBalancerListeners&Version=2012-06-01&LoadBalancerName=shop&LoadBalancerPorts.member.1=8081",
);
const DESCRIBE_BALANCER: Call = (
    "elasticloadbalancing",
    "Action=DescribeLoadBalancers&Version=2012-06-01&LoadBalancerNames.member.1=shop",
);
const DELETE_CERTIFICATE: Call = (
    "iam",
    "Action=DeleteServerCertificate&Version=2010-05-08&ServerCertificateName=www",
);

#[track_caller]
fn assert_response(fleet: &Fleet, node: usize, key: &[String], call: Call, expected: &str) {
    let (service, form) = call;
    let mut curl = Command::new("curl");
    curl.args(["-sk", "--user", &key.join(":"), "--data", form]);
    curl.args(["--aws-sigv4", &format!("aws:amz:eu-west-1:{service}")]);
    curl.arg(format!("https://{}:7442/", fleet.node(node).address()));
    let output = fleet.client_for(node).run_command(curl);
    assert!(output.stdout.contains(expected), "{output}");
}

#[test]
#[ignore = "needs root"]
fn change_without_a_quorum_fails_even_if_it_is_repeated() {
    let fleet = Fleet::builder().settings(|settings| {
        elb::enable_listener(settings);
        slow_down_gossip(settings);
    });
    let fleet = fleet.start();
    fleet.apply_and_wait(1, SHOP_SPEC);
    let key = elb::create_key(&fleet, "deploy", "admin");
    let leader = fleet.wait_leader();
    fleet.partition(leader);
    // AWS clients retry, and then find nothing to delete.
    for call in [
        DELETE_BALANCER,
        DELETE_BALANCER,
        DELETE_LISTENER,
        DELETE_CERTIFICATE,
    ] {
        assert_response(&fleet, leader, &key, call, "ServiceUnavailable");
    }
}

#[test]
#[ignore = "needs root"]
fn node_without_a_spec_confirms_a_deletion_only_with_a_quorum() {
    let fleet = Fleet::builder().settings(elb::enable_listener).start();
    let key = elb::create_key(&fleet, "deploy", "admin");
    let leader = fleet.wait_leader();
    assert_response(
        &fleet,
        leader,
        &key,
        DELETE_BALANCER,
        "DeleteLoadBalancerResult",
    );
    assert_response(&fleet, leader, &key, DELETE_CERTIFICATE, "NoSuchEntity");
    let viewer = elb::create_key(&fleet, "monitor", "viewer");
    assert_response(
        &fleet,
        leader,
        &viewer,
        DESCRIBE_BALANCER,
        "LoadBalancerNotFound",
    );
    assert_eq!(fleet.client_for(leader).status().unwrap().spec, None);
    fleet.partition(leader);
    assert_response(&fleet, leader, &key, DELETE_BALANCER, "ServiceUnavailable");
}

#[test]
#[ignore = "needs root"]
fn node_that_cannot_store_the_spec_reports_nothing_as_missing() {
    if !disk::supports_loop_devices() {
        return;
    }
    let fleet = Fleet::builder().settings(elb::enable_listener);
    let fleet = fleet.breakable_disks().start();
    let key = elb::create_key(&fleet, "deploy", "admin");
    fleet.apply_and_wait(1, &fleet.spec("first"));
    let (leader, follower) = (fleet.wait_leader(), fleet.wait_follower());
    disk::abort_file_system(&fleet.node(follower).settings().data_dir());
    fleet.apply(leader, SHOP_SPEC);
    for call in [DESCRIBE_BALANCER, DELETE_BALANCER] {
        assert_response(&fleet, follower, &key, call, "has not stored revision");
    }
}

#[test]
#[ignore = "needs root"]
fn key_removal_without_a_quorum_fails() {
    let fleet = Fleet::builder().settings(slow_down_gossip).start();
    let [id, _] = elb::create_key(&fleet, "deploy", "admin");
    let leader = fleet.wait_leader();
    fleet.partition(leader);
    // The second attempt finds no such key.
    for _ in 0..2 {
        let output = fleet.client_for(leader).run(&["elb", "key", "remove", &id]);
        assert!(output.stderr.contains("no quorum"), "{output}");
        output.expect_code(EXIT_OUTCOME_UNKNOWN);
    }
}

#[test]
#[ignore = "needs root"]
fn load_balancers_created_with_boto3_serve_traffic() {
    let Some(python) = python() else { return };
    let fleet = start_fleet();
    let _server = fleet.start_servers([8101]);
    let key = elb::create_key(&fleet, "deploy", "admin");
    let viewer = elb::create_key(&fleet, "watch", "viewer");
    let operator = elb::create_key(&fleet, "operate", "operator");
    let directory = fleet.scratch().directory("www");
    let certificate = TestCertificate::generate(directory, "www.example.com", "ec:prime256v1");
    let mut command = Command::new(python);
    command
        .arg("-B")
        .arg(repository_root().join("tests/python/test_elb.py"))
        .env("INSTANCE", fleet.outside_address().to_string())
        .env(
            "NODES",
            fleet
                .node_numbers()
                .iter()
                .map(|number| fleet.node(*number).address().to_string())
                .collect::<Vec<_>>()
                .join(","),
        )
        .env("VIEWER", viewer.join(":"))
        .env("OPERATOR", operator.join(":"))
        .env("LOGS", elb::access_log_dir(fleet.node(1).settings()))
        .env("CERTIFICATE", certificate.path("cert.pem"))
        .env("KEY", certificate.path("key.pem"));
    let output = elb::run_client(&fleet, 2, &key, command);
    output.expect_code(0);
    let history = fleet.client().run(&["spec", "history"]).expect_code(0);
    assert!(
        history.stdout.contains("DeleteLoadBalancer shop"),
        "{history}"
    );
    let all_records = ["audit", "--limit", "1000"];
    let audit = fleet.client().run(&all_records).expect_code(0);
    assert!(audit.stdout.contains("DeleteLoadBalancer shop"), "{audit}");
    let is_failed_create =
        |line: &str| line.contains("CreateLoadBalancer") && line.contains("failed");
    assert!(audit.stdout.lines().any(is_failed_create), "{audit}");
}

#[test]
#[ignore = "needs root"]
fn aws_cli_and_hafleet_cli_share_one_spec() {
    let fleet = start_fleet();
    let _server = fleet.start_servers([8101]);
    let key = elb::create_key(&fleet, "deploy", "admin");
    let server = fleet.outside_address().to_string();
    let spec = "version: 1\nraw: |\n  frontend old\n    bind :8085 name http\n    timeout client 5s\n\
                # a preserved comment\nload_balancers:\n  - name: manual # written by a user\n    listeners: [{port: 8081, instance_port: 8101}]\n";
    fleet.apply(1, spec);
    let instance = format!("--instances={server}");
    let listener = "Protocol=HTTP,LoadBalancerPort=8080,InstanceProtocol=HTTP,InstancePort=8101";
    let calls: [&[&str]; 5] = [
        &[
            "create-load-balancer",
            "--load-balancer-name",
            "shop",
            "--listeners",
            listener,
            "--availability-zones",
            "eu-west-1a",
        ],
        &[
            "configure-health-check",
            "--load-balancer-name",
            "shop",
            "--health-check",
            "Target=TCP:8101,Interval=5,Timeout=2,UnhealthyThreshold=2,HealthyThreshold=2",
        ],
        &[
            "register-instances-with-load-balancer",
            "--load-balancer-name",
            "shop",
            &instance,
        ],
        &[
            "wait",
            "any-instance-in-service",
            "--load-balancer-name",
            "shop",
        ],
        &["describe-load-balancers"],
    ];
    for (index, arguments) in calls.into_iter().enumerate() {
        if arguments[0] == "wait" {
            wait_port_served(&fleet, 8080);
        }
        let Some(output) = run_aws_elb(&fleet, index % 3 + 1, &key, arguments) else {
            return;
        };
        let output = output.expect_code(0);
        if arguments == ["describe-load-balancers"] {
            let response: Value = output.json();
            let descriptions = response["LoadBalancerDescriptions"]
                .as_array()
                .expect("a list");
            let names: Vec<_> = descriptions
                .iter()
                .map(|item| item["LoadBalancerName"].clone())
                .collect();
            assert_eq!(names, ["manual", "shop"]);
        }
    }

    // The new load balancer is appended to the spec. The existing text, including comments, is preserved.
    let text = fleet.client().run(&["spec", "get"]).expect_code(0).stdout;
    assert!(text.starts_with(spec), "{text}");
    // A port that the spec's `raw` section binds cannot become a listener.
    let conflicting_listener = [
        "create-load-balancer-listeners",
        "--load-balancer-name=shop",
        "--listeners=Protocol=TCP,LoadBalancerPort=8085,InstancePort=8101",
    ];
    let rejected =
        run_aws_elb(&fleet, 1, &key, &conflicting_listener).expect("the AWS CLI is installed");
    assert!(
        rejected.code != Some(0)
            && rejected
                .stderr
                .contains("port 8085 is already in use: old binds it"),
        "{rejected}"
    );
    assert_invalid_keys_are_rejected(&fleet, &key);
}

/// Asserts that a wrong secret, an expired key and a removed key are rejected. Removes `key`.
fn assert_invalid_keys_are_rejected(fleet: &Fleet, key: &AccessKeyPair) {
    let wrong_secret = [key[0].clone(), "wrong-secret-wrong-secret-123".to_owned()];
    let rejected = run_aws_elb(fleet, 1, &wrong_secret, &["describe-load-balancers"])
        .expect("the AWS CLI is installed");
    assert!(
        rejected.stderr.contains("SignatureDoesNotMatch"),
        "{rejected}"
    );
    let short_lived_key = elb::create_key_valid_for(fleet, "brief", "viewer", "2s");
    wait_for(
        "the key expires with its user's access",
        FLEET_TIMEOUT,
        || {
            let rejected = run_aws_elb(fleet, 1, &short_lived_key, &["describe-load-balancers"])
                .expect("the AWS CLI is installed");
            let expected = ["(ExpiredToken)", "hafleet compat elb key create"];
            let is_explained = expected.iter().all(|word| rejected.stderr.contains(word));
            is_explained.then_some(()).ok_or(rejected)
        },
    );
    let client = fleet.client();
    let remove = ["elb", "key", "remove", &key[0]];
    let prompt = "will be rejected, and the key cannot be restored";
    assert_eq!(
        Terminal::run_with_confirmation(&client, &remove, prompt, ANSWER_NO),
        Some(EXIT_REFUSED)
    );
    client.run(&remove).expect_code(0);
    let rejected =
        run_aws_elb(fleet, 1, key, &["describe-load-balancers"]).expect("the AWS CLI is installed");
    assert!(
        rejected.stderr.contains("InvalidClientTokenId"),
        "{rejected}"
    );
}

#[test]
#[ignore = "needs root"]
fn agent_ports_and_loopback_are_rejected_as_servers() {
    let fleet = Fleet::builder().settings(|settings| {
        elb::enable_listener(settings);
        let http_config = "[http]\nlisten = \"127.0.0.1:6666\"\n";
        settings.extra_sections.push(http_config.to_owned());
    });
    let fleet = fleet.start();

    // A discovered server may not point at an agent port.
    let servers = fleet.start_servers([8101]);
    let list = ServerListFile::new(fleet.scratch());
    let agent_port = "127.0.0.11:6666".parse().expect("an address");
    list.write([servers[0].address(), agent_port]);
    fleet.apply(1, &list.spec(&[]));
    fleet.wait_routes_to(&fleet.node_numbers(), &servers);
    let is_rejected = |sources: &v1::ListSourcesResponse| {
        let mut skipped = sources.sources.iter().flat_map(|source| &source.left_out);
        let remedy = ": use the application's address and port";
        skipped.any(|item| item.what == "s6666" && item.why.ends_with(remedy))
    };
    fleet.wait_sources(2, "the rejected server is reported", is_rejected);
    wait_for("the status reports it too", FLEET_TIMEOUT, || {
        let status = fleet.client().run(&["status"]).stdout;
        let is_reported = status.contains("s6666") && status.contains("127.0.0.11:6666");
        is_reported.then_some(()).ok_or(status)
    });

    let key = elb::create_key(&fleet, "deploy", "admin");
    // An instance registered through the ELB API may not point at an agent port either. Create two load balancers:
    // `shop` forwards to the server's port 8101, and `bad` forwards to the agent's HTTP port 6666.
    let create = |name: &str, port: u16, instance_port: u16| {
        let listener =
            format!("Protocol=HTTP,LoadBalancerPort={port},InstancePort={instance_port}");
        let arguments = [
            "create-load-balancer",
            "--load-balancer-name",
            name,
            "--listeners",
            &listener,
        ];
        run_aws_elb(
            &fleet,
            1,
            &key,
            &[&arguments[..], &["--availability-zones", "a"]].concat(),
        )
    };
    let Some(created) = create("shop", 8081, 8101) else {
        return;
    };
    created.expect_code(0);
    create("bad", 8082, 6666)
        .expect("the AWS CLI is installed")
        .expect_code(0);
    let register = |name: &str, instance: &str| {
        let arguments = [
            "register-instances-with-load-balancer",
            "--load-balancer-name",
            name,
            "--instances",
            instance,
        ];
        run_aws_elb(&fleet, 2, &key, &arguments).expect("the AWS CLI is installed")
    };
    // Each row has a load balancer, the instance to register and the expected error.
    for (name, instance, expected) in [
        ("bad", "127.0.0.11", "127.0.0.11:6666 is an agent port of"),
        // The system resolver expands `127.1` to 127.0.0.1.
        ("bad", "127.1", "127.0.0.1:6666 is an agent port of"),
        ("shop", "127.1", "127.0.0.1:8101 is a loopback address"),
    ] {
        let rejected = register(name, instance);
        assert!(
            rejected.code != Some(0) && rejected.stderr.contains(expected),
            "{rejected}"
        );
        assert!(rejected.stderr.contains("InvalidInstance"), "{rejected}");
    }
    // An abbreviated address is accepted if it expands to an allowed address. The server's address has the form
    // `a.b.0.d`, so register it as `a.b.d`. Nodes treat `a.b.d` as a host name, and the resolver expands it.
    let [first, second, _, last] = fleet.outside_address().octets();
    register("shop", &format!("{first}.{second}.{last}")).expect_code(0);
    wait_port_served(&fleet, 8081);
    let wait = [
        "wait",
        "any-instance-in-service",
        "--load-balancer-name",
        "shop",
    ];
    run_aws_elb(&fleet, 3, &key, &wait)
        .expect("the AWS CLI is installed")
        .expect_code(0);
    for number in fleet.node_numbers() {
        fleet.assert_routes_to(number, &servers);
    }
}

#[test]
#[ignore = "needs root"]
fn access_logs_are_private_and_complete_across_an_agent_restart() {
    let fleet = Fleet::builder()
        .nodes(1)
        .settings(elb::enable_listener)
        .start();
    let _server = fleet.start_servers([8101]);
    let server = fleet.outside_address();
    let spec = format!(
        "version: 1\nload_balancers:\n  - name: shop\n    listeners: [{{port: 8080, instance_port: 8101}}]\n    \
         instances: [{server}]\n    attributes: {{access_log: {{enabled: true, bucket: logs}}}}\n"
    );
    fleet.apply_and_wait(1, &spec);
    let node = fleet.node(1);
    let request = |path: &str| {
        let url = format!("http://{}:8080/{path}", node.address());
        let mut curl = Command::new("curl");
        fleet.outside().output(curl.args(["-s", "-m", "20", &url]))
    };
    let logs = elb::access_log_dir(node.settings());
    // Waits until the request for `path` is logged exactly once, and returns the log files.
    let wait_logged = |path: &str| {
        let line = format!(":8080/{path} HTTP/1.1");
        wait_for("the request is in the log", FLEET_TIMEOUT, || {
            let files = files_under(&logs);
            let text: String = files
                .iter()
                .filter_map(|file| fs::read_to_string(file).ok())
                .collect();
            match text.matches(&line).count() {
                1 => Ok(files),
                count => Err(format!("{count} times: {text}{}", node.log_tail(10))),
            }
        })
    };
    request("before");
    wait_logged("before");
    // Wait until the agent has saved its log position. Otherwise the restarted agent would log `before` a second time.
    let checkpoint = node.settings().home.join("data/access-logs");
    wait_until("the log position is persisted", FLEET_TIMEOUT, || {
        fs::metadata(&checkpoint).is_ok_and(|checkpoint| checkpoint.len() > 0)
    });
    fleet.kill_agent(1);
    request("agent-down");
    node.start_agent();
    fleet.wait_formed();
    request("after");
    for path in ["after", "agent-down", "before"] {
        for file in wait_logged(path) {
            let mode = fs::metadata(&file).expect("a log").permissions().mode();
            assert_eq!(mode & 0o777, 0o640, "{}", file.display());
        }
    }
}

fn files_under(directory: &Path) -> Vec<PathBuf> {
    let entries = fs::read_dir(directory).into_iter().flatten().flatten();
    let files = entries.flat_map(|entry| match entry.path() {
        path if path.is_dir() => files_under(&path),
        path => vec![path],
    });
    files.collect()
}
