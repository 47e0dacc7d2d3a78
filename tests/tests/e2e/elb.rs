//! Programs written for AWS's Elastic Load Balancing manage a fleet: boto3 and the aws command, unchanged.

use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;

use hafleet_api::v1;
use hafleet_tests::certificate::Certificate;
use hafleet_tests::client::Finished;
use hafleet_tests::elb::{self, Key};
use hafleet_tests::fleet::PATIENCE;
use hafleet_tests::listed::List;
use hafleet_tests::machine::{python, repository};
use hafleet_tests::terminal::Terminal;
use hafleet_tests::{Fleet, wait_for, wait_until};
use serde_json::Value;

fn started() -> Fleet {
    Fleet::builder().settings(elb::listen).start()
}

fn aws(fleet: &Fleet, number: usize, key: &Key, arguments: &[&str]) -> Option<Finished> {
    let mut command = Command::new(python()?.with_file_name("aws"));
    command.arg("elb").args(arguments);
    Some(elb::call(fleet, number, key, command))
}

#[test]
#[ignore = "needs root"]
fn strangers_do_not_wash_out_the_audit_log() {
    let fleet = Fleet::builder().nodes(1).settings(elb::listen).start();
    fleet.apply(1, &fleet.spec("first"));
    let url = format!("https://{}:7442/?n=", fleet.node(1).address());
    let unknown = "aws:amz:eu-west-1:elasticloadbalancing --user AKIANOBODY:secret";
    let unknown =
        format!("--aws-sigv4 {unknown} --data Action=DescribeLoadBalancers {url}[1-1100]");
    let unsigned = format!("-H authorization:AWS4-HMAC-SHA256 {url}[1-3]");
    for (arguments, code) in [
        (unsigned, "IncompleteSignature"),
        (unknown, "InvalidClientTokenId"),
    ] {
        let mut command = Command::new("curl");
        command.args(["-sk", "-w", " connects=%{num_connects}\n"]);
        command.args(arguments.split(' '));
        let asked = fleet.client().finish(command);
        // Each attempt needs a connection of its own, and those are limited at all ports.
        let parts: Vec<_> = asked.stdout.split(" connects=").collect();
        let answers = parts.windows(2).filter(|pair| pair[0].contains(code));
        let reused = answers.clone().filter(|pair| !pair[1].starts_with('1'));
        assert_eq!((answers.count() > 1, reused.count()), (true, 0), "{asked}");
    }
    let audit = ["audit", "--limit", "2000", "--output", "json"];
    let audit = fleet.client().run(&audit).expect_code(0);
    assert!(audit.stdout.contains("ApplySpec"), "{audit}");
    let noted = audit.stdout.matches("AKIANOBODY").count();
    assert!((1..30).contains(&noted), "{noted}");
}

#[test]
#[ignore = "needs root"]
fn boto3_manages_load_balancers_that_serve_clients() {
    let Some(python) = python() else { return };
    let fleet = started();
    let _server = fleet.start_servers([8101]);
    let key = elb::key(&fleet, "deploy", "admin");
    let viewer = elb::key(&fleet, "watch", "viewer");
    let operator = elb::key(&fleet, "operate", "operator");
    let directory = fleet.scratch().directory("www");
    let certificate = Certificate::make(directory, "www.example.com", "ec:prime256v1");
    let mut drive = Command::new(python);
    drive
        .arg("-B")
        .arg(repository().join("tests/python/test_elb.py"))
        .env("INSTANCE", fleet.outside_address().to_string())
        .env(
            "NODES",
            fleet
                .numbers()
                .iter()
                .map(|number| fleet.node(*number).address().to_string())
                .collect::<Vec<_>>()
                .join(","),
        )
        .env("VIEWER", viewer.join(":"))
        .env("OPERATOR", operator.join(":"))
        .env("LOGS", elb::logs(fleet.node(1).settings()))
        .env("CERTIFICATE", certificate.file("cert.pem"))
        .env("KEY", certificate.file("key.pem"));
    let finished = elb::call(&fleet, 2, &key, drive);
    finished.expect_code(0);
    let history = fleet.client().run(&["spec", "history"]).expect_code(0);
    assert!(
        history.stdout.contains("DeleteLoadBalancer shop"),
        "{history}"
    );
    let audit = fleet.client().run(&["audit"]).expect_code(0);
    assert!(audit.stdout.contains("DeleteLoadBalancer shop"), "{audit}");
}

#[test]
#[ignore = "needs root"]
fn the_aws_command_and_people_see_the_same() {
    let fleet = started();
    let _server = fleet.start_servers([8101]);
    let key = elb::key(&fleet, "deploy", "admin");
    let server = fleet.outside_address().to_string();
    let spec = "version: 1\nraw: |\n  frontend old\n    bind :8085 name http\n    timeout client 5s\n\
                # kept\nload_balancers:\n  - name: people # theirs\n    listeners: [{port: 8081, instance_port: 8101}]\n";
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
    for (number, arguments) in calls.into_iter().enumerate() {
        let Some(finished) = aws(&fleet, number % 3 + 1, &key, arguments) else {
            return;
        };
        let finished = finished.expect_code(0);
        if arguments == ["describe-load-balancers"] {
            let told: Value = finished.json();
            let names = told["LoadBalancerDescriptions"].as_array().expect("a list");
            let names: Vec<_> = names
                .iter()
                .map(|item| item["LoadBalancerName"].clone())
                .collect();
            assert_eq!(names, ["people", "shop"]);
        }
    }
    let text = fleet.client().run(&["spec", "get"]).expect_code(0).stdout;
    assert!(text.starts_with(spec), "{text}");
    let taken = [
        "create-load-balancer-listeners",
        "--load-balancer-name=shop",
        "--listeners=Protocol=TCP,LoadBalancerPort=8085,InstancePort=8101",
    ];
    let refused = aws(&fleet, 1, &key, &taken).expect("the AWS CLI is installed");
    assert!(
        refused.code != Some(0) && refused.stderr.contains("port 8085 is in use: old binds it"),
        "{refused}"
    );
    let wrong = [key[0].clone(), "not-its-secret-not-its-secret".to_owned()];
    let refused = aws(&fleet, 1, &wrong, &["describe-load-balancers"]).expect("the AWS CLI is installed");
    assert!(
        refused.stderr.contains("SignatureDoesNotMatch"),
        "{refused}"
    );
    let brief = elb::key_for(&fleet, "brief", "viewer", "2s");
    wait_for("the key expires with its user's access", PATIENCE, || {
        let refused = aws(&fleet, 1, &brief, &["describe-load-balancers"]).expect("the AWS CLI is installed");
        let words = ["(ExpiredToken)", "hafleet elb key create"];
        let is_told = words.iter().all(|word| refused.stderr.contains(word));
        is_told.then_some(()).ok_or(refused)
    });
    let client = fleet.client();
    let remove = ["elb", "key", "remove", &key[0]];
    let lost = "are refused from then on";
    assert_eq!(Terminal::answered(&client, &remove, lost, "n\n"), Some(3));
    client.run(&remove).expect_code(0);
    let refused = aws(&fleet, 1, &key, &["describe-load-balancers"]).expect("the AWS CLI is installed");
    assert!(refused.stderr.contains("InvalidClientTokenId"), "{refused}");
}

#[test]
#[ignore = "needs root"]
fn no_program_leads_clients_to_an_agent_or_to_loopback() {
    let fleet = Fleet::builder().settings(|settings| {
        elb::listen(settings);
        let part = "[http]\nlisten = \"127.0.0.1:6666\"\n";
        settings.parts.push(part.to_owned());
    });
    let fleet = fleet.start();
    let servers = fleet.start_servers([8101]);
    let list = List::new(fleet.scratch());
    let own = "127.0.0.11:6666".parse().expect("an address");
    list.write([servers[0].address(), own]);
    fleet.apply(1, &list.spec(&[]));
    fleet.wait_served_from(&fleet.numbers(), &servers);
    let refused = |sources: &v1::ListSourcesResponse| {
        let mut left_out = sources.sources.iter().flat_map(|source| &source.left_out);
        let why = ": give that of an application";
        left_out.any(|item| item.what == "s6666" && item.why.ends_with(why))
    };
    fleet.wait_sources(2, "the rejected server is reported", refused);
    wait_for("the status reports it too", PATIENCE, || {
        let status = fleet.client().run(&["status"]).stdout;
        let is_told = status.contains("s6666") && status.contains("127.0.0.11:6666");
        is_told.then_some(()).ok_or(status)
    });

    let key = elb::key(&fleet, "deploy", "admin");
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
        aws(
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
        aws(&fleet, 2, &key, &arguments).expect("the AWS CLI is installed")
    };
    for (name, instance, words) in [
        (
            "bad",
            "127.0.0.11",
            "127.0.0.11:6666 leads to a port of the agent",
        ),
        // The system takes it for 127.0.0.1.
        (
            "bad",
            "127.1",
            "127.0.0.1:6666 leads to a port of the agent",
        ),
        (
            "shop",
            "127.1",
            "127.0.0.1:8101 is on each load balancer's own machine",
        ),
    ] {
        let refused = register(name, instance);
        assert!(
            refused.code != Some(0) && refused.stderr.contains(words),
            "{refused}"
        );
        assert!(refused.stderr.contains("InvalidInstance"), "{refused}");
    }
    // And this for the server's address: nodes look up what looks like a host name.
    let [first, second, _, last] = fleet.outside_address().octets();
    register("shop", &format!("{first}.{second}.{last}")).expect_code(0);
    let wait = [
        "wait",
        "any-instance-in-service",
        "--load-balancer-name",
        "shop",
    ];
    aws(&fleet, 3, &key, &wait)
        .expect("the AWS CLI is installed")
        .expect_code(0);
    for number in fleet.numbers() {
        fleet.assert_served_from(number, &servers);
    }
}

#[test]
#[ignore = "needs root"]
fn access_logs_are_for_few_and_miss_nothing_while_an_agent_is_away() {
    let fleet = Fleet::builder().nodes(1).settings(elb::listen).start();
    let _server = fleet.start_servers([8101]);
    let server = fleet.outside_address();
    let spec = format!(
        "version: 1\nload_balancers:\n  - name: shop\n    listeners: [{{port: 8080, instance_port: 8101}}]\n    \
         instances: [{server}]\n    attributes: {{access_log: {{enabled: true, bucket: logs}}}}\n"
    );
    fleet.apply_everywhere(1, &spec);
    let node = fleet.node(1);
    let ask = |path: &str| {
        let url = format!("http://{}:8080/{path}", node.address());
        let mut curl = Command::new("curl");
        fleet.outside().output(curl.args(["-s", "-m", "5", &url]))
    };
    let logs = elb::logs(node.settings());
    let wait_logged = |path: &str| {
        let line = format!(":8080/{path} HTTP/1.1");
        wait_for("the request is in the log", PATIENCE, || {
            let files = files_below(&logs);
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
    ask("before");
    wait_logged("before");
    // What is written and not yet noted so is written again.
    let mark = node.settings().home.join("data/access-logs");
    wait_until("the log position is persisted", PATIENCE, || {
        fs::metadata(&mark).is_ok_and(|mark| mark.len() > 0)
    });
    fleet.kill_agent(1);
    ask("alone");
    node.start_agent();
    fleet.wait_formed();
    ask("after");
    for path in ["after", "alone", "before"] {
        for file in wait_logged(path) {
            let mode = fs::metadata(&file).expect("a log").permissions().mode();
            assert_eq!(mode & 0o777, 0o640, "{}", file.display());
        }
    }
}

fn files_below(directory: &Path) -> Vec<PathBuf> {
    let entries = fs::read_dir(directory).into_iter().flatten().flatten();
    let files = entries.flat_map(|entry| match entry.path() {
        path if path.is_dir() => files_below(&path),
        path => vec![path],
    });
    files.collect()
}
