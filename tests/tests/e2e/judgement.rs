//! What clients notice is in status, in the same words for everybody, and goes when its cause does.

use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

use hafleet_api::v1::{self, haproxy_status::Health, problem::Level};
use hafleet_tests::certificate::Certificate;
use hafleet_tests::deadline::while_it_lasts;
use hafleet_tests::fleet::PATIENCE;
use hafleet_tests::machine::hafleet;
use hafleet_tests::process::Process;
use hafleet_tests::{Fleet, wait_for};
use rustix::process::Signal;

/// The problems that `person` is told of, but for information.
fn problems_of(fleet: &Fleet, person: &str) -> Result<Vec<v1::Problem>, String> {
    let status = fleet.client_as(person, &fleet.numbers()).status()?;
    let problems = status.problems.into_iter();
    Ok(problems
        .filter(|problem| problem.level() > Level::Information)
        .collect())
}

/// Waits until there is a problem `id` of which `is_it` holds.
#[track_caller]
fn wait_problem(fleet: &Fleet, id: &str, is_it: impl Fn(&v1::Problem) -> bool) -> v1::Problem {
    wait_for(id, PATIENCE, || {
        let problems = problems_of(fleet, "ada")?;
        let mut all = problems.iter();
        let found = all.find(|problem| problem.id == id && is_it(problem));
        found.cloned().ok_or(format!("{problems:#?}"))
    })
}

#[track_caller]
fn wait_well(fleet: &Fleet) {
    wait_for("status has no problems", PATIENCE, || {
        match problems_of(fleet, "ada")? {
            none if none.is_empty() => Ok(()),
            problems => Err(format!("{problems:#?}")),
        }
    });
}

/// A spec with servers `s1` and so on at `ports` outside, that are checked often.
fn checked(fleet: &Fleet, ports: &[u16]) -> String {
    let outside = fleet.outside_address();
    let servers = ports.iter().enumerate().map(|(index, port)| {
        let number = index + 1;
        format!("  - {{name: s{number}, address: {outside}, port: {port}}}\n")
    });
    format!(
        "version: 1\nfrontends:\n- name: web\n  binds: [{{address: node, port: 8080}}]\n  default_backend: app\n\
         backends:\n- name: app\n  health_check: {{type: tcp, interval: 300ms, fall: 1, rise: 1}}\n  servers:\n{}",
        servers.collect::<String>()
    )
}

/// Somebody whose certificate is good for half a minute.
fn visitor(fleet: &Fleet) {
    let authority = fleet.authority().directory();
    let mut command = Command::new(hafleet());
    command.args(["pki", "issue", "--person", "tom", "--role", "viewer"]);
    command
        .args(["--valid-for", "30s", "--authority"])
        .arg(&authority);
    command.arg("--out").arg(authority.with_file_name("tom"));
    let output = command.output().expect("the command runs");
    assert!(output.status.success(), "{output:?}");
}

#[test]
#[ignore = "needs root"]
fn certificates_that_clients_refuse_are_told_wherever_they_come_from() {
    let fleet = Fleet::builder().start();
    let directory = |name: &str| fleet.scratch().directory(name);
    let kept = Certificate::make(directory("kept"), "www.example.com", "ec:prime256v1");
    let own = Certificate::make(directory("own"), "old.example.com", "ec:prime256v1");
    let ended = own.expired();
    let read = |file: &str| fs::read_to_string(file).expect("a file of ours");
    let on_nodes = |pem: &str| {
        for number in fleet.numbers() {
            let home = &fleet.node(number).settings().home;
            fs::write(home.join("certificates/own.pem"), pem).expect("a file of the node's");
        }
    };
    on_nodes(&(read(&ended) + &read(&own.file("chain.pem")) + &read(&own.file("key.pem"))));
    let client = fleet.client();
    let put = |file: &str, more: &[&str]| {
        let (key, chain) = (kept.file("key.pem"), kept.file("chain.pem"));
        let words = ["certificate", "put", "www.pem", file, &key, &chain];
        client.run(&[&words, more].concat()).expect_code(0);
    };
    put(&kept.expired(), &["--allow-expired"]);
    let _servers = fleet.start_servers([8101]);
    let binds = "binds: [{address: node, port: 8443, tls: {certificates: [www.pem, own.pem]}}]\n  routes:\n  \
                 - {host: api.example.com, backend: app}\n  - {host: www.example.com, backend: app}";
    let plain = "binds: [{address: node, port: 8080}]";
    let spec = checked(&fleet, &[8101]).replace(plain, binds);
    fleet.apply_everywhere(1, &spec);

    for name in ["www.pem", "own.pem"] {
        let everywhere =
            |problem: &v1::Problem| problem.subject == name && problem.node_ids.len() == 3;
        let problem = wait_problem(&fleet, "certificate-ends", everywhere);
        assert_eq!(problem.level(), Level::Critical, "{problem:?}");
    }
    let problem = wait_problem(&fleet, "certificate-without-name", |_| true);
    assert!(
        problem.sentence.contains("for api.example.com"),
        "{problem:?}"
    );
    client.run(&["check", "health"]).expect_code(2);
    client.run(&["check", "certificates"]).expect_code(2);

    put(&kept.file("cert.pem"), &[]);
    on_nodes(&own.pem());
    let named = spec.replace("  - {host: api.example.com, backend: app}\n", "");
    fleet.apply(1, &named);
    wait_well(&fleet);
    client.run(&["check", "certificates"]).expect_code(0);

    // Whoever has a certificate that ends soon is told, and nobody else.
    visitor(&fleet);
    wait_for("tom's certificate is reported as expiring", PATIENCE, || {
        let problems = problems_of(&fleet, "tom")?;
        let is_his = problems.iter().any(|one| one.id == "your-certificate-ends");
        is_his.then_some(()).ok_or(format!("{problems:?}"))
    });
    wait_well(&fleet);
}

#[test]
#[ignore = "needs root"]
fn a_server_that_is_down_is_told_while_another_returns_and_over_reloads() {
    let fleet = Fleet::builder().start();
    let mut servers = fleet.start_servers([8101, 8102, 8103]);
    fleet.apply_everywhere(1, &checked(&fleet, &[8101, 8102, 8103]));
    let client = fleet.client();
    client.run(&["server", "drain", "app/s1"]).expect_code(0);
    wait_for("the server is drained on all nodes", PATIENCE, || {
        let servers = client.run(&["servers", "app"]);
        let drained = servers.stdout.contains("DRAIN") && !servers.stdout.contains("DOWN");
        drained.then_some(()).ok_or(servers.to_string())
    });
    // Meanwhile the agents have looked at two of three, which is as it should be.
    while_it_lasts(Instant::now(), Duration::from_secs(6), || {
        let problems = problems_of(&fleet, "ada");
        assert!(problems.as_ref().is_ok_and(Vec::is_empty), "{problems:#?}");
    });
    drop(servers.pop());
    client.run(&["server", "ready", "app/s1"]).expect_code(0);
    let is_s3 = |problem: &v1::Problem| {
        problem.sentence == "s3 of app is DOWN on all load balancers (2 of 3 up)"
    };
    let before = wait_problem(&fleet, "server-down", is_s3);
    // A spec of the same second may have brought it about: HAProxy counts whole seconds, and clocks differ.
    while_it_lasts(Instant::now(), Duration::from_secs(3), || {
        let problems = problems_of(&fleet, "ada");
        assert!(problems.is_ok_and(|all| all.iter().any(is_s3)));
    });

    client
        .run(&["node", "reload", "n1", "n2", "n3"])
        .expect_code(0);
    let spec = checked(&fleet, &[8101, 8102, 8103]).replace("fall: 1", "fall: 2");
    let revision = fleet.apply_everywhere(1, &spec);
    let after = wait_problem(&fleet, "server-down", is_s3);
    let seconds = |problem: &v1::Problem| problem.since.as_ref().map(|at| at.seconds);
    assert!(seconds(&after) <= seconds(&before), "{before:?} {after:?}");
    assert!(!after.cause.contains(&revision), "{after:?}");
}

/// A copy of HAProxy's program in `home`, which the test may replace.
fn copy_of_haproxy(home: &Path) -> PathBuf {
    let program = home.join("bin/haproxy");
    if !program.exists() {
        fs::create_dir_all(home.join("bin")).expect("a directory");
        fs::copy("/usr/sbin/haproxy", &program).expect("HAProxy is installed");
    }
    program
}

/// Puts a program in the place of `program` that says it is of the next version, as a package does.
fn upgrade(program: &Path) {
    let answer = Command::new(program).arg("-v").output().expect("it runs");
    let answer = String::from_utf8_lossy(&answer.stdout).into_owned();
    let version = answer.split_whitespace().nth(2).expect("a version");
    let mut next = version.as_bytes().to_vec();
    let last = next.last_mut().expect("a word");
    *last = if *last == b'9' { b'8' } else { b'9' };
    let mut bytes = fs::read(program).expect("a program");
    let places: Vec<_> = bytes
        .windows(version.len())
        .enumerate()
        .filter(|(_, found)| *found == version.as_bytes())
        .map(|(at, _)| at)
        .collect();
    for at in places {
        bytes[at..at + next.len()].copy_from_slice(&next);
    }
    let new = program.with_extension("new");
    fs::write(&new, bytes).expect("a file");
    fs::set_permissions(&new, fs::Permissions::from_mode(0o755)).expect("a program");
    fs::rename(&new, program).expect("a program in its place");
}

#[test]
#[ignore = "needs root"]
fn haproxies_that_end_hang_or_are_old_are_told_with_what_helps() {
    let fleet = Fleet::builder().nodes(1).settings(|settings| {
        let program = copy_of_haproxy(&settings.home);
        settings.haproxy.push(format!("binary = {program:?}"));
    });
    let fleet = fleet.start();
    let _servers = fleet.start_servers([8101]);
    fleet.apply_everywhere(1, &checked(&fleet, &[8101]));
    wait_well(&fleet);
    let client = fleet.client();

    upgrade(&copy_of_haproxy(&fleet.node(1).settings().home));
    let problem = wait_problem(&fleet, "haproxy-outdated", |_| true);
    assert_eq!(problem.next_step, "hafleet node reload n1");
    let check = client.run(&["check", "security"]);
    assert!(check.stdout.contains("haproxy-outdated"), "{check}");
    client.run(&["node", "reload", "n1"]).expect_code(0);
    wait_well(&fleet);

    let stopped = fleet.node(1).haproxy();
    stopped.signal(Signal::STOP);
    let problem = wait_problem(&fleet, "haproxy-down", |_| true);
    assert_eq!(
        problem.next_step,
        format!("`kill -CONT {}` there", stopped.pid)
    );
    stopped.signal(Signal::CONT);
    wait_well(&fleet);

    let mut last = 0;
    for _ in 0..3 {
        // One that is being started is none yet.
        last = wait_for("a new HAProxy process is up", PATIENCE, || {
            let status = fleet.status_of(1)?;
            let haproxy = status.nodes.first().and_then(|node| node.haproxy.as_ref());
            let serving = haproxy.filter(|one| one.health() == Health::Up && one.pid != last);
            serving.map(|one| one.pid).ok_or(format!("{haproxy:?}"))
        });
        let process = Process::find(last);
        process.expect("it serves").signal(Signal::SEGV);
    }
    let problem = wait_problem(&fleet, "haproxy-ends", |_| true);
    assert_eq!(problem.level(), Level::Critical);
    assert!(problem.cause.contains("SIGSEGV"), "{problem:?}");
}

#[test]
#[ignore = "needs root"]
fn an_outage_is_not_put_down_to_a_spec_that_left_the_backend_alone() {
    let fleet = Fleet::builder().start();
    let servers = fleet.start_servers([8101]);
    let spec = checked(&fleet, &[8101]);
    fleet.apply(1, &spec);
    let commented = format!("{}# a comment\n", spec.replace("port: 8080", "port: 8081"));
    let revision = fleet.apply_everywhere(1, &commented);
    wait_well(&fleet);
    drop(servers);
    let problem = wait_problem(&fleet, "backend-down", |problem| {
        problem.node_ids.len() == 3
    });
    assert!(!problem.cause.contains(&revision), "{problem:?}");
}
