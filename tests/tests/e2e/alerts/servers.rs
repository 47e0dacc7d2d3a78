//! Scenarios for health checks, service discovery, spec changes and deny lists.

use std::fs;
use std::net::{SocketAddr, TcpStream};

use hafleet_tests::Fleet;
use hafleet_tests::fleet::PATIENCE;
use hafleet_tests::listed::List;
use hafleet_tests::wait_for;

use super::scene::{Entry, Scene, Undo, entry};
use super::shown::certificate;

/// The backends of [`spec`] and their server ports. The frontend of the backend at index `i` listens on port `8080 +
/// i`.
const BACKENDS: [(&str, &[u16]); 5] = [
    ("app", &[8101]),
    ("gone", &[8102]),
    ("apart", &[8103]),
    ("pair", &[8104, 8105]),
    ("odd", &[8106, 8107]),
];
/// The port of a TCP frontend that keeps connections open.
const HELD: u16 = 9000;
/// The leader reports discovery problems only after 10 s.
const OF_SOURCES: std::time::Duration = std::time::Duration::from_secs(25);

pub(crate) fn ports() -> Vec<u16> {
    let ports = BACKENDS.iter().flat_map(|(_, ports)| ports.iter());
    ports.copied().collect()
}

pub(crate) fn spec(fleet: &Fleet) -> String {
    let server = fleet.outside_address();
    let (mut frontends, mut backends) = (String::new(), String::new());
    for (port, (name, ports)) in (8080..).zip(BACKENDS) {
        frontends += &format!(
            "- {{name: to-{name}, binds: [{{address: node, port: {port}}}], default_backend: {name}}}\n"
        );
        let servers = ports
            .iter()
            .map(|port| format!("{{name: s{port}, address: {server}, port: {port}}}"));
        let servers = servers.collect::<Vec<_>>().join(", ");
        backends += &format!(
            "- {{name: {name}, health_check: {{type: tcp, interval: 300ms}}, servers: [{servers}]}}\n"
        );
    }
    format!(
        "version: 1\ndiscovery: {{poll_interval: 1s, shrink_confirm: 100}}\nfrontends:\n{frontends}\
         - {{name: long, mode: tcp, binds: [{{address: node, port: {HELD}}}], default_backend: held}}\n\
         backends:\n{backends}\
         - {{name: held, mode: tcp, servers: [{{name: s1, address: {server}, port: 8101}}]}}\n"
    )
}

pub(crate) const CHECKED: &[Entry] = &[
    entry("backend-down", |fixture| fixture.stop_server(8102)).clients(|fixture| fixture.any_fails(8081)),
    entry("backend-down-on-some", |fixture| block(fixture, 8103))
        .clients(|fixture| fixture.any_fails(8082)),
    entry("server-down", |fixture| fixture.stop_server(8104)).clients(|fixture| fixture.any_fails(8083)),
    entry("lb-differs", |fixture| block(fixture, 8106)).clients(|fixture| fixture.any_fails(8084)),
];

pub(crate) const FOUND: &[Entry] = &[
    entry("source-fails", |fixture| {
        find(fixture, "missing", &[8101], List::remove)
    })
    .within(OF_SOURCES),
    entry("source-held-back", |fixture| {
        let remaining = outside(fixture, 8101);
        find(fixture, "fewer", &[8101, 8104, 8105, 8106, 8107], |list| {
            list.write([remaining]);
        })
    })
    .within(OF_SOURCES),
    entry("server-refused", |fixture| {
        let agent_address = (fixture.fleet.node(1).address(), hafleet_tests::agent::PORT).into();
        let both = [outside(fixture, 8101), agent_address];
        find(fixture, "refused", &[8101], |list| list.write(both))
    })
    .within(OF_SOURCES),
    entry("server-on-loopback", |fixture| {
        let list = List::new(fixture.fleet.scratch());
        list.write(["127.0.0.1:8108".parse().expect("an address")]);
        let opt_in = source("own", &list).replace("}]}", ", loopback: true}]}");
        drop(fixture.add("own", &opt_in));
        wait_has(fixture, "own", 8108);
        // The user removes `loopback: true` again.
        fixture.add("own", &source("own", &list))
    })
    .within(OF_SOURCES),
];

pub(crate) const CHANGED: &[Entry] = &[
    entry("old-processes", |fixture| {
        let connect_and_reload = |round: u8| {
            let target = (fixture.fleet.node(1).address(), HELD);
            let connection = fixture.fleet.outside().run(|| TcpStream::connect(target));
            let marked =
                format!("raw: [http-response set-header x-round {round}], default_backend: app}}");
            let revision = fixture.apply(&fixture.spec.replace("default_backend: app}", &marked));
            fixture.fleet.wait_applied(&[1], &revision);
            connection
        };
        let connections: Vec<_> = (0..6).map(connect_and_reload).collect();
        Box::new(|| {
            drop(connections);
            fixture.apply(&fixture.spec);
        })
    }),
    entry("spec-refused", |fixture| {
        // One node lacks a certificate that the others have.
        let certificate = certificate(fixture.fleet).pem();
        let lacking = fixture.fleet.follower();
        let others = fixture.fleet.numbers().into_iter();
        for number in others.filter(|number| *number != lacking) {
            let home = &fixture.fleet.node(number).settings().home;
            fs::write(home.join("certificates/own.pem"), &certificate).expect("a file");
        }
        let binds = "port: 8080}, {address: node, port: 8099, tls: {certificates: [own.pem]}}";
        fixture.apply(&fixture.spec.replace("port: 8080}", binds));
        Box::new(|| drop(fixture.apply(&fixture.spec)))
    }),
];

/// Problems with deny lists and routing tests. The spec of the first scenario triggers all three.
pub(crate) const LISTED: &[Entry] = &[
    entry("blocklist-held-back", |fixture| {
        let scratch = fixture.fleet.scratch();
        let networks = (0..12).map(|last| format!("192.0.2.{last}\n"));
        let list = scratch.file("denied.txt", &networks.collect::<String>());
        let faulty = scratch.file("faulty.txt", "192.0.2.0/24\nnowhere\n");
        let deny_rules = format!(
            "port: 8080}}], access: [{{deny_file: {}}}, {{deny_file: {}}}]",
            list.display(),
            faulty.display()
        );
        let spec = fixture.spec.replace("port: 8080}]", &deny_rules);
        let spec = format!("{spec}tests: [{{url: 'http://x.example:8080/', backend: gone}}]\n");
        let client = fixture.client();
        client.apply(&spec, &[]).expect_code(2);
        let written = client.apply(&spec, &["--without-tests"]);
        let revision = hafleet_tests::fleet::written(&written);
        let all = fixture.fleet.numbers();
        fixture.fleet.wait_applied(&all, &revision);
        fs::write(list, "").expect("a file");
        Box::new(|| drop(fixture.apply(&fixture.spec)))
    }),
    entry("blocklist-lines", |_| Box::new(|| {})),
    entry("route-tests-fail", |_| Box::new(|| {})),
];

/// Blocks connections from node 3 to the server on `port`.
fn block<'s>(fixture: &'s Scene<'_>, port: u16) -> Undo<'s> {
    let rule = format!("OUTPUT -p tcp --dport {port} -j REJECT");
    fixture.on(3, &format!("iptables -A {rule}"));
    Box::new(move || fixture.on(3, &format!("iptables -D {rule}")))
}

fn outside(fixture: &Scene<'_>, port: u16) -> SocketAddr {
    (fixture.fleet.outside_address(), port).into()
}

/// Returns the YAML of a backend `name` that discovers its servers from `list`.
fn source(name: &str, list: &List) -> String {
    format!(
        "- {{name: {name}, sources: [file: {{path: {}}}]}}\n",
        list.path().display()
    )
}

fn wait_has(fixture: &Scene<'_>, backend: &str, port: u16) {
    wait_for("the server is discovered", PATIENCE, || {
        let servers = fixture.client().run(&["servers", backend]);
        let is_listed = servers.stdout.contains(&format!("s{port}"));
        is_listed.then_some(()).ok_or(servers.to_string())
    });
}

/// Adds a backend `name` that discovers the servers on `ports` from a file, then applies `change` to that file.
fn find<'s>(
    fixture: &'s Scene<'_>,
    name: &'static str,
    ports: &[u16],
    change: impl Fn(&List),
) -> Undo<'s> {
    let list = List::new(fixture.fleet.scratch());
    list.write(ports.iter().map(|port| outside(fixture, *port)));
    let undo = fixture.add(name, &source(name, &list));
    wait_has(fixture, name, ports[0]);
    change(&list);
    undo
}
