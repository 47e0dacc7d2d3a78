//! Rolling deployments over a fleet: nobody is sent to a server while its command runs, a failure stops it, and it goes on
//! where it stopped.

use std::fs;
use std::io::{Read as _, Write as _};
use std::net::TcpStream;
use std::path::PathBuf;
use std::process::Command;

use hafleet_api::v1;
use hafleet_tests::backend::Backend;
use hafleet_tests::fleet::PATIENCE;
use hafleet_tests::listed::List;
use hafleet_tests::load::{Load, Plan};
use hafleet_tests::machine::hafleet;
use hafleet_tests::{Finished, Fleet, wait_for, wait_until};
use serde_json::Value;

/// A fleet of three whose backend `app` has four servers that are checked, each called as it answers.
struct Rolled {
    fleet: Fleet,
    servers: Vec<Backend>,
    state: PathBuf,
}

/// Short times, for checks every 100 ms.
const TIMES: [&str; 6] = [
    "--settle",
    "400ms",
    "--drain-timeout",
    "20s",
    "--up-timeout",
    "30s",
];

impl Rolled {
    fn serving() -> Self {
        Self::with(|_, servers| {
            let server = |server: &Backend| {
                let (address, port) = (server.address().ip(), server.address().port());
                format!("      - {{ name: s{port}, address: {address}, port: {port} }}\n")
            };
            let servers: String = servers.iter().map(server).collect();
            format!("    cookie: {{ name: SRV }}\n    servers:\n{servers}")
        })
    }

    /// A fleet whose backend has `lines` of its own.
    fn with(lines: impl FnOnce(&Fleet, &[Backend]) -> String) -> Self {
        let fleet = Fleet::builder().start();
        let servers = fleet.start_servers(8101..8105);
        let spec = format!(
            "version: 1\ndiscovery: {{ poll_interval: 1s }}\n\
             frontends:\n  - name: web\n    binds:\n      - {{ address: node, port: 8080 }}\n    default_backend: app\n\
             backends:\n  - name: app\n    health_check: {{ type: http, path: /, interval: 100ms }}\n{}",
            lines(&fleet, &servers)
        );
        fleet.apply_everywhere(1, &spec);
        let state = fleet.scratch().directory("state");
        let rolled = Self {
            fleet,
            servers,
            state,
        };
        wait_for("all servers are up", PATIENCE, || {
            let finished = rolled.fleet.client().run(&["check", "up", "app"]);
            match finished.code {
                Some(0) => Ok(()),
                _ => Err(finished),
            }
        });
        rolled
    }

    /// Runs `roll app` with these words.
    fn roll(&self, words: &[&str]) -> Finished {
        self.run(&[&["app"], &TIMES[..], words].concat())
    }

    /// Runs `roll`. Who is asked stands before its words, since all that follows `--` is the command's.
    fn run(&self, words: &[&str]) -> Finished {
        let client = self.fleet.client();
        let mut command = Command::new(hafleet());
        command.arg("roll").env("XDG_STATE_HOME", &self.state);
        for endpoint in &client.endpoints {
            command.args(["--endpoint", endpoint]);
        }
        if let Some(identity) = &client.identity {
            command.arg("--identity").arg(identity);
        }
        command.args(words);
        client.finish(command)
    }

    /// The servers for which a command ran, in order, as it noted them in a file called `name`.
    fn noted(&self, name: &str) -> Vec<String> {
        let text = fs::read_to_string(self.state.join(name)).unwrap_or_default();
        text.lines().map(str::to_owned).collect()
    }

    /// A script that notes its server in the file `name`, before `more`.
    fn script(&self, name: &str, more: &str) -> String {
        let file = self.state.join(name);
        format!("echo $HAFLEET_SERVER >> {}; {more}", file.display())
    }

    fn by_hand(&self) -> Vec<v1::ServerOverride> {
        let words = ["overrides", "--output", "json"];
        let list = self.fleet.client().run(&words).expect_code(0);
        list.json::<v1::ListOverridesResponse>().servers
    }

    /// A connection of a client's to the first node.
    fn connect(&self) -> TcpStream {
        let address = self.fleet.node(1).traffic();
        let outside = self.fleet.outside();
        let stream = outside.run(|| TcpStream::connect(address));
        let stream = stream.expect("the node listens");
        let limited = stream.set_read_timeout(Some(PATIENCE));
        limited.expect("a time is a time");
        stream
    }

    /// Which server a client gets on a new connection who has the cookie of `server`.
    fn sticky(&self, server: &str) -> String {
        ask(&mut self.connect(), server)
    }

    /// Starts a server anew that was dropped.
    fn revive(&self, port: u16) -> Backend {
        let address = (self.fleet.outside_address(), port).into();
        Backend::start(self.fleet.outside(), address, &format!("s{port}"))
    }

    /// Waits until all nodes serve from these servers alone.
    fn wait_served_by(&self, servers: &[Backend]) {
        let fleet = &self.fleet;
        fleet.wait_served_from(&fleet.numbers(), servers);
    }

    fn load(&self) -> Load {
        let numbers = self.fleet.numbers().into_iter();
        let targets = numbers.map(|number| self.fleet.node(number).traffic());
        let plan = Plan {
            targets: targets.collect(),
            rate: 100,
        };
        Load::start(self.fleet.outside(), plan)
    }
}

/// Sends a request with the cookie of `server`; which server answers.
fn ask(stream: &mut TcpStream, server: &str) -> String {
    let request = format!("GET / HTTP/1.1\r\nHost: shop\r\nCookie: SRV={server}\r\n\r\n");
    let sent = stream.write_all(request.as_bytes());
    sent.expect("the node takes a request");
    let (mut answer, mut part) = (String::new(), [0; 4096]);
    loop {
        let length = stream.read(&mut part).expect("the node answers");
        assert!(length > 0, "the connection closed early: {answer}");
        answer += &String::from_utf8_lossy(&part[..length]);
        if let Some((_, body)) = answer.split_once("\r\n\r\n")
            && body.len() == server.len()
        {
            assert!(answer.starts_with("HTTP/1.1 200"), "{answer}");
            return body.to_owned();
        }
    }
}

fn events(finished: &Finished) -> Vec<Value> {
    let lines = finished.stdout.lines();
    let events: Result<Vec<_>, _> = lines.map(serde_json::from_str).collect();
    assert!(events.is_ok(), "expected one JSON event per line: {finished}");
    events.unwrap_or_default()
}

#[test]
#[ignore = "needs root"]
fn a_deployment_rolls_over_all_servers_and_no_request_fails() {
    let rolled = Rolled::serving();
    let load = rolled.load();
    let script = rolled.script("ran", "echo deploying {address}:{port} of {backend}");
    let words = ["--at-a-time", "2", "--min-up", "50%", "--output", "json"];
    let command = ["--", "sh", "-c", &script];
    let finished = rolled.roll(&[&words[..], &command].concat()).expect_code(0);
    load.stop_whole();

    let mut ran = rolled.noted("ran");
    ran.sort_unstable();
    assert_eq!(ran, ["s8101", "s8102", "s8103", "s8104"]);
    let events = events(&finished);
    let of = |kind: &str| -> Vec<&Value> {
        events
            .iter()
            .filter(|event| event["event"] == kind)
            .collect()
    };
    assert_eq!((of("safe").len(), of("up").len()), (2, 4), "{finished}");
    for drained in of("drained") {
        assert_eq!(drained["sessions"], 0, "{finished}");
    }
    let address = rolled.servers[0].address();
    let printed = of("output")
        .into_iter()
        .find(|output| output["server"] == "s8101");
    let line = printed.map(|output| &output["line"]);
    assert_eq!(
        line,
        Some(&Value::from(format!("deploying {address} of app"))),
        "{finished}"
    );
    assert_eq!(
        of("done")[0]["done"].as_array().map(Vec::len),
        Some(4),
        "{finished}"
    );
    // A batch begins when the one before it is up.
    let position = |kind: &str, server: &str| {
        let found = events
            .iter()
            .position(|event| event["event"] == kind && event["server"] == server);
        found.expect("an event of each server")
    };
    assert!(
        position("draining", "s8102") < position("up", "s8101"),
        "{finished}"
    );
    assert!(
        position("up", "s8102") < position("draining", "s8103"),
        "{finished}"
    );
    assert!(rolled.by_hand().is_empty());
    rolled
        .roll(&["--resume"])
        .expect_refusal(2, &["no roll of app to resume"]);
}

#[test]
#[ignore = "needs root"]
fn it_stops_at_the_first_failure_and_goes_on_from_there() {
    let rolled = Rolled::serving();
    let mended = rolled.state.join("mended");
    let script = format!(
        "test $HAFLEET_SERVER != s8102 || test -e {} || exit 7",
        mended.display()
    );
    let script = rolled.script("ran", &script);
    let words = [
        "--at-a-time",
        "1",
        "--min-up",
        "50%",
        "--",
        "sh",
        "-c",
        &script,
    ];
    let finished = rolled.roll(&words).expect_refusal(
        1,
        &[
            "s8102: the command ended with exit status: 7",
            "1 of 4 servers are done, 2 untouched",
            "still out of service: s8102",
            "hafleet server ready app/s8102",
            "--resume",
        ],
    );
    assert!(
        finished.stdout.contains("s8101: up on all load balancers"),
        "{finished}"
    );
    assert_eq!(rolled.noted("ran"), ["s8101", "s8102"]);
    let by_hand = rolled.by_hand();
    let names: Vec<_> = by_hand
        .iter()
        .map(|server| server.server.as_str())
        .collect();
    assert_eq!(names, ["s8102"], "{by_hand:#?}");
    let provenance = by_hand[0].provenance.clone().unwrap_or_default();
    assert!(
        provenance.comment.starts_with("roll: sh -c"),
        "{provenance:?}"
    );

    // Begun again by mistake it does nothing.
    let again = rolled.roll(&words).expect_code(3);
    again.expect_complaint(&["1 done; it left s8102 out of service", "--resume"]);

    fs::write(&mended, "").expect("a file");
    let finished = rolled.roll(&["--resume"]).expect_code(0);
    assert!(
        finished.stdout.contains("app: 4 servers done"),
        "{finished}"
    );
    assert_eq!(
        rolled.noted("ran"),
        ["s8101", "s8102", "s8102", "s8103", "s8104"]
    );
    assert!(rolled.by_hand().is_empty());
    rolled.wait_served_by(&rolled.servers);
}

#[test]
#[ignore = "needs root"]
fn what_is_not_safe_is_refused_before_anything_is_touched() {
    let mut rolled = Rolled::serving();
    let script = rolled.script("ran", "true");
    let command = ["--", "sh", "-c", &script];
    let many = ["--at-a-time", "50%", "--min-up", "80%"];
    let refused = rolled.roll(&[&many[..], &command].concat()).expect_code(3);
    refused.expect_complaint(&[
        "not safe to take 2 out of service",
        "4 of 4 up, 2 during a restart, 4 needed",
    ]);
    assert!(rolled.by_hand().is_empty() && rolled.noted("ran").is_empty());
    rolled
        .roll(&["--resume"])
        .expect_refusal(2, &["no roll of app"]);

    // What others took out is left alone, and counts as out.
    let client = rolled.fleet.client();
    let maint = ["server", "maint", "app/s8104", "-m", "disks", "--wait"];
    client.run(&maint).expect_code(0);
    let refused = rolled.roll(&[&["--min-up", "75%", "--at-a-time", "1"], &command[..]].concat());
    refused.expect_refusal(3, &["3 of 4 up, 2 during a restart, 3 needed"]);
    let words = [&["--min-up", "50%", "--at-a-time", "1"], &command[..]].concat();
    let finished = rolled.roll(&words).expect_code(0);
    assert!(
        finished
            .stdout
            .contains("s8104: left alone: taken out by ada (admin): disks"),
        "{finished}"
    );
    assert_eq!(rolled.noted("ran"), ["s8101", "s8102", "s8103"]);
    assert_eq!(rolled.by_hand().len(), 1);

    // Without one load balancer nobody knows.
    rolled.fleet.kill_agent(3);
    let refused = rolled.roll(&words).expect_code(3);
    refused.expect_complaint(&["did not answer: n3"]);
    assert_eq!(rolled.noted("ran").len(), 3);

    for (words, complaint) in [
        (
            &["ap", "--", "true"][..],
            "there is no backend \"ap\"; did you mean app?",
        ),
        (&["app"], "no command"),
        (
            &["app", "--server", "s1", "--", "true"],
            "backend app has no server s1; there are s8101",
        ),
    ] {
        let refused = rolled.run(&[&["--allow-missing", "1"], words].concat());
        assert!(refused.stderr.contains(complaint), "{refused}");
        assert!(matches!(refused.code, Some(2 | 3)), "{refused}");
    }
    rolled.servers.clear();
}

#[test]
#[ignore = "needs root"]
fn a_server_that_does_not_come_up_stays_out_of_service() {
    let mut rolled = Rolled::serving();
    // The command "breaks" its server: nobody listens there any more.
    let server = rolled.servers.remove(0);
    let stop = rolled.state.join("stop");
    let script = format!(
        "echo stopping; touch {}; while test -e {}; do sleep 0.05; done",
        stop.display(),
        stop.display()
    );
    let words = [
        "--at-a-time",
        "1",
        "--min-up",
        "50%",
        "--up-timeout",
        "2s",
        "--",
        "sh",
        "-c",
        &script,
    ];
    let words = [&["app", "--settle", "1s"], &words[..]].concat();
    let finished = std::thread::scope(|scope| {
        let ended = scope.spawn(|| rolled.run(&words));
        wait_for("the command runs", PATIENCE, || {
            stop.exists().then_some(()).ok_or("not started yet")
        });
        drop(server);
        fs::remove_file(&stop).expect("the command made it");
        ended.join().expect("the command ends")
    });
    let finished = finished.expect_code(1);
    finished.expect_complaint(&[
        "s8101: its checks do not pass on n1, n2, n3",
        "0 of 4 servers are done, 3 untouched",
        "still out of service: s8101",
    ]);
    assert_eq!(rolled.by_hand().len(), 1);
    rolled.wait_served_by(&rolled.servers);
}

#[test]
#[ignore = "needs root"]
fn told_to_stop_it_leaves_nothing_half_done() {
    let rolled = Rolled::serving();
    let once = rolled.script("ran", "kill -INT $PPID; sleep 0.3");
    let options = ["--at-a-time", "1", "--min-up", "50%"];
    let finished = rolled.roll(&[&options[..], &["--", "sh", "-c", &once]].concat());
    finished.expect_refusal(
        1,
        &[
            "stopped, as was asked",
            "1 of 4 servers are done, 3 untouched",
        ],
    );
    assert_eq!(rolled.noted("ran"), ["s8101"]);
    assert!(rolled.by_hand().is_empty());

    // Told twice, it ends the command.
    let twice = rolled.script(
        "ran",
        "kill -INT $PPID; sleep 0.3; kill -INT $PPID; sleep 1000",
    );
    let finished = rolled.roll(&["--resume", "--", "sh", "-c", &twice]);
    finished.expect_refusal(
        1,
        &[
            "s8102: the command was ended, as was asked",
            "still out of service: s8102",
        ],
    );
    assert_eq!(rolled.by_hand().len(), 1);
    rolled.roll(&["--resume", "--", "true"]).expect_code(0);
    assert!(rolled.by_hand().is_empty());
    rolled.wait_served_by(&rolled.servers);
}

#[test]
#[ignore = "needs root"]
fn nobody_is_sent_to_a_server_while_its_command_runs_not_even_by_a_cookie() {
    let rolled = Rolled::serving();
    assert_eq!(rolled.sticky("s8102"), "s8102");
    let running = rolled.state.join("running");
    let script = format!("touch {0}; sleep 1.5; rm {0}", running.display());
    let words = ["--server", "s8102", "--", "sh", "-c", &script];
    let elsewhere = std::thread::scope(|scope| {
        let ended = scope.spawn(|| rolled.roll(&words));
        let (mut elsewhere, mut kept) = (0, rolled.connect());
        // Requests go on all the time, so that the drain cannot but end in the middle of them.
        while !ended.is_finished() {
            let was_running = running.exists();
            let servers = [rolled.sticky("s8102"), ask(&mut kept, "s8102")];
            if was_running && running.exists() {
                let is_there = servers.iter().any(|server| server == "s8102");
                assert!(!is_there, "a request reached the server while its command ran: {servers:?}");
                elsewhere += 1;
            }
        }
        ended.join().expect("the roll ends").expect_code(0);
        elsewhere
    });
    assert!(elsewhere > 10, "{elsewhere} requests while the command ran");
    assert_eq!(rolled.sticky("s8102"), "s8102", "sticky sessions return to the server");

    // The command failed: nobody knows what the server does, and nobody is sent there.
    let failed = rolled.roll(&["--server", "s8103", "--", "false"]);
    failed.expect_code(1);
    for _ in 0..10 {
        assert_ne!(rolled.sticky("s8103"), "s8103");
    }
}

#[test]
#[ignore = "needs root"]
fn a_backend_that_is_down_is_repaired_and_what_is_down_comes_first() {
    let mut rolled = Rolled::serving();
    let stop = rolled.state.join("stop");
    let path = stop.display();
    let script = rolled.script(
        "ran",
        &format!("touch {path}; while test -e {path}; do sleep 0.05; done"),
    );
    // One that is on its way down still gets requests, and would need the backend's leave.
    let down = |rolled: &Rolled, count: usize| {
        let all = format!(
            "size(lbs) == 3 && lbs.all(lb, size(lb.servers.filter(s, s.state == 'down')) == {count})"
        );
        wait_for("all nodes report the servers as down", PATIENCE, || {
            let found = rolled.fleet.client().run(&["query", "--exit-code", &all]);
            match found.code {
                Some(0) => Ok(()),
                _ => Err(found),
            }
        });
    };
    // Runs the roll, and starts servers anew as their command would.
    let repair = |rolled: &Rolled, words: &[&str], ports: &[u16]| {
        let words = [words, &["--", "sh", "-c", &script]].concat();
        std::thread::scope(|scope| {
            let ended = scope.spawn(|| rolled.roll(&words));
            wait_until("the command starts or the roll exits", PATIENCE, || {
                stop.exists() || ended.is_finished()
            });
            if !stop.exists() {
                panic!("no command ran: {}", ended.join().expect("the roll ends"));
            }
            let servers: Vec<_> = ports.iter().map(|port| rolled.revive(*port)).collect();
            // Those that serve need no repair: their commands end at once.
            while !ended.is_finished() {
                let _ = fs::remove_file(&stop);
                std::thread::yield_now();
            }
            ended.join().expect("the roll ends").expect_code(0);
            servers
        })
    };
    drop(rolled.servers.remove(2));
    down(&rolled, 1);
    let one = [
        "--server",
        "s8101,s8103",
        "--at-a-time",
        "1",
        "--min-up",
        "75%",
    ];
    let servers = repair(&rolled, &one, &[8103]);
    assert_eq!(rolled.noted("ran"), ["s8103", "s8101"]);
    rolled.servers.extend(servers);

    rolled.servers.clear();
    down(&rolled, 4);
    let servers = repair(&rolled, &["--at-a-time", "100%"], &[8101, 8102, 8103, 8104]);
    assert_eq!(rolled.noted("ran").len(), 6);
    rolled.wait_served_by(&servers);
}

#[test]
#[ignore = "needs root"]
fn a_server_that_its_command_replaces_is_done() {
    let mut list = None;
    let rolled = Rolled::with(|fleet, servers| {
        let own = list.insert(List::new(fleet.scratch()));
        own.write(servers[..3].iter().map(Backend::address));
        format!(
            "    sources:\n      - file: {{ path: {} }}\n",
            own.path().display()
        )
    });
    let list = list.expect("the spec names one");
    let later = fs::read_to_string(list.path()).expect("a list");
    let later = later.replace("8101", "8104");
    let later = rolled.fleet.scratch().file("later.json", &later);
    // As a script would that has the cloud replace an instance.
    let script = format!(
        "cp {0} {1}.next; mv {1}.next {1}",
        later.display(),
        list.path().display()
    );
    let finished = rolled.roll(&["--server", "s8101", "--", "sh", "-c", &script]);
    let finished = finished.expect_code(0);
    assert!(
        finished
            .stdout
            .contains("s8101: done, and no server of this backend any more"),
        "{finished}"
    );
    assert!(rolled.by_hand().is_empty());
    rolled.wait_served_by(&rolled.servers[1..]);
}
