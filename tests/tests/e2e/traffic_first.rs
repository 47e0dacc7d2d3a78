//! Clients are served before anything else: a node that boots has its HAProxy serve what it served last, whatever keeps its
//! agent from the fleet, and the agent goes there by itself when that is mended.

use std::fs::{self, File};
use std::io::Read as _;
use std::net::{SocketAddr, TcpListener};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use hafleet_api::v1::apply_status::State;
use hafleet_tests::certificate::{Certificate, shown};
use hafleet_tests::fleet::PATIENCE;
use hafleet_tests::namespace::Namespace;
use hafleet_tests::process::Process;
use hafleet_tests::spec::MARKER;
use hafleet_tests::{Fleet, clock, wait_for, wait_until};

/// How soon clients are to be served after the agent's start.
const SOON: Duration = Duration::from_secs(2);
/// The node that boots.
const NODE: usize = 2;

/// The machine of [`NODE`] goes down, with all that it had in memory.
fn go_down(fleet: &Fleet) {
    let node = fleet.node(NODE);
    fleet.kill_agent(NODE);
    node.haproxies().iter().for_each(Process::kill);
    for memory in ["run", "memory"] {
        let _ = fs::remove_dir_all(node.settings().home.join(memory));
    }
}

/// It boots, and serves the spec with `marker` soon.
fn boot(fleet: &Fleet, marker: &str) {
    let begun = Instant::now();
    fleet.node(NODE).start_agent();
    let served = wait_for("clients are served", PATIENCE, || match fleet.ask(NODE) {
        Ok(answer) if answer.header(MARKER) == Some(marker) => Ok(begun.elapsed()),
        other => Err(format!("{other:?}: {}", fleet.node(NODE).log_tail(20))),
    });
    assert!(served < SOON, "{served:?}");
}

/// The agent of [`NODE`] says what keeps it from the fleet, in its log and in its note for others on the machine.
fn wait_apart(fleet: &Fleet, words: &str) {
    let node = fleet.node(NODE);
    let noted = node.settings().data().join("apart.json");
    wait_for("the agent reports that it cannot join", PATIENCE, || {
        let log = node.log_tail(usize::MAX);
        let noted = fs::read_to_string(&noted).unwrap_or_default();
        match log.contains("cannot take part in its fleet") && noted.contains(words) {
            true => Ok(()),
            false => Err(format!("{noted}: {log}")),
        }
    });
    assert!(node.has_agent(), "{}", node.log_tail(5));
}

#[test]
#[ignore = "needs root"]
fn a_node_that_boots_serves_soon_and_joins_when_what_it_lacks_is_there() {
    let fleet = Fleet::builder().breakable_machines().start();
    fleet.apply_everywhere(1, &fleet.spec("first"));
    fleet.wait_served("first");
    let settings = fleet.node(NODE).settings();
    let (store, certificate) = (
        settings.data().join("state.redb"),
        settings.identity.join("cert.pem"),
    );

    go_down(&fleet);
    let kept = fs::read(&store).expect("a store");
    fs::write(&store, vec![b'?'; kept.len()]).expect("a store");
    boot(&fleet, "first");
    wait_apart(&fleet, "damaged or not hafleet's");
    // It looks after HAProxy meanwhile.
    fleet.node(NODE).haproxy().kill();
    fleet.wait_served_by(&[NODE], "first");
    // As the message says.
    fs::rename(&store, store.with_extension("redb.damaged")).expect("a damaged store");
    fleet.wait_formed();

    go_down(&fleet);
    let aside = certificate.with_extension("aside");
    fs::rename(&certificate, &aside).expect("a certificate");
    boot(&fleet, "first");
    wait_apart(&fleet, "cert.pem");
    fs::rename(&aside, &certificate).expect("a certificate");
    fleet.wait_formed();

    go_down(&fleet);
    clock::set(settings, 3_000 * 86_400);
    boot(&fleet, "first");
    wait_apart(&fleet, "expired");
    clock::set(settings, 0);
    fleet.wait_formed();

    go_down(&fleet);
    let taken = (fleet.node(NODE).address(), hafleet_tests::agent::PORT);
    let other = fleet
        .node(NODE)
        .namespace()
        .run(|| TcpListener::bind(taken));
    let other = other.expect("the agent's port is free");
    boot(&fleet, "first");
    wait_apart(&fleet, "cannot listen on");
    drop(other);
    fleet.wait_formed();
    assert!(!settings.data().join("apart.json").exists());
    fleet.apply_everywhere(1, &fleet.spec("second"));
    fleet.wait_served("second");
}

/// Waits until the status has the problem `port-taken` about `words`, or no such problem.
fn wait_ports(fleet: &Fleet, words: Option<&str>) {
    wait_for("the port problem is in the expected state", PATIENCE, || {
        let status = fleet.status_of(1)?;
        let mut problems = status.problems.iter();
        let told = problems.find(|problem| problem.id == "port-taken");
        match (told, words) {
            (None, None) => Ok(()),
            (Some(told), Some(words)) if told.cause.contains(words) => Ok(()),
            _ => Err(format!("{told:?}: {}", fleet.node(1).log_tail(10))),
        }
    });
}

#[test]
#[ignore = "needs root"]
fn a_port_beside_its_own_costs_an_agent_nothing_else() {
    let fleet = Fleet::builder().nodes(1).settings(|settings| {
        let address = settings.address;
        settings.parts.push(format!(
            "[http]\nlisten = \"{address}:7443\"\ntls = true\ndashboard = true\n[elb]\nlisten = \"{address}:7442\"\n[lb_agent]\ndefault_backend = \"app\"\nscope = \"node\"\n"
        ));
    });
    let fleet = fleet.prepare();
    let node = fleet.node(1);
    let take = |port: u16| {
        let address = SocketAddr::from((node.address(), port));
        let taken = node.namespace().run(|| TcpListener::bind(address));
        taken.expect("a free port")
    };
    let loopback = node.namespace().run(|| TcpListener::bind("127.0.0.1:6666"));
    let others = [take(7442), take(7443), loopback.expect("a free port")];
    node.start_agent();
    fleet.wait_formed();
    for words in [
        "http.listen",
        "elb.listen",
        "lb_agent.listen 127.0.0.1:6666",
    ] {
        wait_ports(&fleet, Some(words));
    }
    fleet.apply_everywhere(1, &fleet.spec("first"));
    // A link would be the other program's.
    let refused = fleet.client().run(&["dashboard", "login"]);
    assert!(
        refused.code == Some(1) && refused.stderr.contains("http.listen"),
        "{refused}"
    );

    drop(others);
    wait_ports(&fleet, None);
    let url = format!("https://{}:7443/live", node.address());
    let mut curl = Command::new("curl");
    let alive = fleet.outside().output(curl.args(["-s", "-k", &url]));
    assert_eq!(alive, "alive\n");
}

#[test]
#[ignore = "needs root"]
fn a_refused_spec_or_a_taken_port_keeps_nobody_from_the_rest() {
    let fleet = Fleet::builder().start();
    let first = fleet.apply_everywhere(1, &fleet.spec_on("first", &[8080, 9090]));
    // All nodes but one have the file that this names.
    for number in fleet.but(&[NODE]) {
        let made = Certificate::make(fleet.scratch().directory("site"), "site", "ec:prime256v1");
        let directory = fleet.node(number).settings().home.join("certificates");
        fs::write(directory.join("site.pem"), made.pem()).expect("a certificate");
    }
    let binds =
        "    binds:\n      - { address: node, port: 8443, tls: { certificates: [site.pem] } }\n";
    let refused = fleet.spec("second").replacen("    binds:\n", binds, 1);
    fleet.apply(1, &refused);
    fleet.wait_apply(NODE, |apply| apply.state() == State::Failed);

    go_down(&fleet);
    let address = fleet.node(NODE).address();
    // A process that was killed takes a moment to let go of its ports.
    let other = wait_for("the port is released", PATIENCE, || {
        let namespace = fleet.node(NODE).namespace();
        namespace.run(|| TcpListener::bind((address, 9090)))
    });
    boot(&fleet, "first");
    fleet.node(NODE).wait_logged("port 9090 is taken by");
    fleet.wait_apply(NODE, |apply| {
        apply.state() == State::Failed && apply.running_revision == first
    });
    fleet.assert_serves(NODE, "first");
    drop(other);
    let place = SocketAddr::from((address, 9090));
    fleet.apply_everywhere(1, &fleet.spec_on("third", &[8080, 9090]));
    let connected = fleet
        .outside()
        .run(|| std::net::TcpStream::connect_timeout(&place, SOON));
    assert!(connected.is_ok(), "{connected:?}");
}

#[test]
#[ignore = "needs root"]
fn certificates_in_memory_are_put_back_before_haproxy_starts() {
    let fleet = Fleet::builder()
        .settings(|settings| {
            let memory = settings.home.join("memory");
            settings.haproxy.push(format!("secrets_dir = {memory:?}"));
        })
        .start();
    let made = Certificate::make(fleet.scratch().directory("www"), "www", "ec:prime256v1");
    let files = ["key.pem", "chain.pem", "cert.pem"].map(|file| made.file(file));
    let words = ["certificate", "put", "www.pem"];
    let words: Vec<_> = words
        .into_iter()
        .chain(files.iter().map(String::as_str))
        .collect();
    fleet.client().run(&words).expect_code(0);
    let binds =
        "    binds:\n      - { address: node, port: 8443, tls: { certificates: [www.pem] } }\n";
    let spec = fleet.spec("first").replacen("    binds:\n", binds, 1);
    fleet.apply_everywhere(1, &spec);
    let place = SocketAddr::from((fleet.node(NODE).address(), 8443));
    let seen = || shown(&fleet.client(), fleet.outside(), place);
    let settings = fleet.node(NODE).settings();
    let certificate = settings.identity.join("cert.pem");

    // Without the fleet, and with nothing but what is on the disk.
    go_down(&fleet);
    let aside = certificate.with_extension("aside");
    fs::rename(&certificate, &aside).expect("a certificate");
    boot(&fleet, "first");
    assert_eq!(seen().as_deref(), Some("www"));

    // Where the store is damaged too, they come with the fleet; until then all else is served.
    go_down(&fleet);
    let store = settings.data().join("state.redb");
    fs::write(&store, "?").expect("a store");
    boot(&fleet, "first");
    assert_eq!(seen(), None);
    fleet.node(NODE).wait_logged("HAProxy serves without it");
    fs::remove_file(&store).expect("a damaged store");
    fs::rename(&aside, &certificate).expect("a certificate");
    fleet.wait_formed();
    wait_for("the certificate is presented again", PATIENCE, || {
        seen()
            .filter(|name| name == "www")
            .ok_or_else(|| fleet.node(NODE).log_tail(20))
    });
}

#[test]
#[ignore = "needs root"]
fn an_address_that_comes_late_is_waited_for() {
    let fleet = Fleet::builder().nodes(1).prepare();
    let node = fleet.node(1);
    let address = format!("{}/24", node.address());
    let ip = |words: &[&str]| {
        let mut command = Command::new("ip");
        node.namespace().output(command.args(words))
    };
    let links = ip(&["-o", "-4", "address", "show"]);
    let line = links.lines().find(|line| line.contains(&address));
    let link = line.and_then(|line| line.split_whitespace().nth(1));
    let link = link.expect("the node has its address").to_owned();
    ip(&["address", "del", &address, "dev", &link]);
    node.start_agent();
    node.wait_logged("cannot listen on");
    ip(&["address", "add", &address, "dev", &link]);
    fleet.wait_formed();
}

/// Starts the agent of the only node in `namespace`, with its log at `place`.
fn start_logging_to(fleet: &Fleet, namespace: &Namespace, place: Stdio) -> std::process::Child {
    let settings = fleet.node(1).settings();
    settings.write();
    let mut command = settings.command();
    command
        .env("HAFLEET_AGENT_LOG__FILTER", "trace")
        .stdin(Stdio::null())
        .stdout(Stdio::null())
        .stderr(place);
    namespace.spawn(&mut command)
}

#[test]
#[ignore = "needs root"]
fn a_log_that_nobody_takes_ends_and_stops_no_agent() {
    let fleet = Fleet::builder().nodes(1).prepare();
    let namespace = fleet.node(1).namespace();
    let full = File::options().write(true).open("/dev/full");
    let (gone, writer) = std::io::pipe().expect("a pipe");
    drop(gone);
    let (mut unread, stuck) = std::io::pipe().expect("a pipe");
    let places = [
        ("full", Stdio::from(full.expect("every Linux has it"))),
        ("gone", Stdio::from(writer)),
        ("stuck", Stdio::from(stuck)),
    ];
    for (marker, place) in places {
        let mut agent = start_logging_to(&fleet, namespace, place);
        fleet.wait_formed();
        fleet.apply_everywhere(1, &fleet.spec(marker));
        fleet.wait_served(marker);
        assert!(agent.try_wait().expect("a child").is_none(), "{marker}");
        let pid = i32::try_from(agent.id()).ok();
        let pid = pid
            .and_then(rustix::process::Pid::from_raw)
            .expect("a process");
        rustix::process::kill_process(pid, rustix::process::Signal::TERM).expect("it runs");
        wait_until("the agent exits on SIGTERM", PATIENCE, || {
            agent.try_wait().expect("a child").is_some()
        });
    }
    // There was more than a pipe holds, or it would prove nothing.
    let mut held = vec![0; 1 << 20];
    let mut length = 0;
    while let Ok(read @ 1..) = unread.read(&mut held[length..]) {
        length += read;
    }
    assert!(length >= 60_000, "{length} bytes");
}
