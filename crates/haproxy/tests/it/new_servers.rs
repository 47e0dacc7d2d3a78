//! A new address receives traffic only after it passes a health check, unless no other server can keep the traffic.
//!
//! The agent marks a new server as down, and marks it as up after its first successful check. HAProxy's `check_status`
//! is `L4OK` after a successful TCP check, and `L4CON` after a refused connection.

use std::collections::BTreeSet;
use std::net::SocketAddr;

use hafleet_haproxy::runtime::{AdminState, Command};
use hafleet_haproxy::{Proxy, RuntimeSocket};
use hafleet_model::report::ApplyMethod;
use tokio::io::AsyncWriteExt as _;
use tokio::net::{TcpListener, TcpSocket};

use crate::harness::{Home, apply, render_spec, revision, sandboxed, wait_until};
use crate::health::socket;
use crate::web::{
    Traffic, bind_without_listening, read_request, served_by, spawn_app, spawn_freezing_app,
};

/// With `rise: 30`, HAProxy alone would need 120 s to mark a server as up, but `wait_until` times out after 60 s. The
/// tests therefore pass only if the agent marks a new server as up after one successful check.
const CHECK: &str = "{type: tcp, interval: 4s, rise: 30}";

fn web() -> SocketAddr {
    "127.0.0.1:8080".parse().unwrap()
}

fn spec(client_timeout_secs: u16, servers: &[(&str, u16)]) -> String {
    let servers = servers.iter();
    let servers = servers
        .map(|(name, port)| format!("{{name: {name}, address: 127.0.0.1, port: {port}}}"))
        .collect::<Vec<_>>();
    format!(
        "version: 1\nfrontends: [{{name: web, timeouts: {{client: {client_timeout_secs}s}}, binds: [{{port: 8080}}], default_backend: app}}]\n\
         backends: [{{name: app, health_check: {CHECK}, servers: [{}]}}]\n",
        servers.join(", ")
    )
}

struct ServerStats {
    status: String,
    check_status: String,
}

async fn server_stats(socket: &RuntimeSocket, server: &str) -> ServerStats {
    let stats = socket.stat().await.unwrap();
    let row = stats.server("app", server).unwrap();
    let check_status = row.field("check_status").unwrap_or_default();
    ServerStats {
        status: row.status().to_owned(),
        check_status: check_status.to_owned(),
    }
}

async fn wait_until_up(proxy: &mut Proxy, socket: &RuntimeSocket, server: &str) {
    wait_until(&format!("{server} is up"), async || {
        // In `observe`, the agent marks a new server as up if the server has passed a check.
        proxy.observe().await;
        let ServerStats {
            status,
            check_status,
        } = server_stats(socket, server).await;
        // Match only the prefix, because HAProxy 3.4 can append check counters, as in `UP -8/3`.
        status.starts_with("UP") && check_status == "L4OK"
    })
    .await;
}

fn listen(socket: TcpSocket) -> TcpListener {
    socket.listen(64).unwrap()
}

#[test]
fn new_server_waits_even_if_its_backend_cannot_be_queried_by_name() {
    sandboxed(async || {
        let (home, mut proxy) = Home::with_proxy().await;
        let (_reserved, closed_port) = bind_without_listening();
        let servers = [("old", spawn_app("old").await.port()), ("new", closed_port)];
        // `domain` is a keyword of `show stat`.
        let spec_with = |count: usize| spec(10, &servers[..count]).replace(": app", ": domain");
        apply(&mut proxy, &spec_with(1), 1).await;
        let added = apply(&mut proxy, &spec_with(2), 2).await;
        assert_eq!(added.change, ApplyMethod::Runtime);
        let stats = socket(&home, 1).stat().await.unwrap();
        assert_eq!(stats.server("domain", "new").unwrap().status(), "DOWN");
    });
}

#[test]
fn new_server_waits_for_first_check_while_others_serve() {
    sandboxed(async || {
        let (home, mut proxy) = Home::with_proxy().await;
        let old_port = spawn_app("old").await.port();
        apply(&mut proxy, &spec(10, &[("old", old_port)]), 1).await;
        // No other server exists, so the first one serves immediately.
        assert_eq!(served_by(web(), "x", "/").await, "old");
        wait_until_up(&mut proxy, &socket(&home, 1), "old").await;

        let ready_port = spawn_app("ready").await.port();
        let two = [("old", old_port), ("ready", ready_port)];
        let added = apply(&mut proxy, &spec(10, &two), 2).await;
        // Process numbers start at 1. Older HAProxy versions need a reload to add the server.
        let process_number = 1 + u64::from(added.change == ApplyMethod::Reload);
        assert_eq!(
            server_stats(&socket(&home, process_number), "ready")
                .await
                .status,
            "DOWN"
        );
        wait_until_up(&mut proxy, &socket(&home, process_number), "ready").await;

        // The port of `late` refuses connections until `listen` is called. Changing the timeout forces a reload.
        let (reserved, late_port) = bind_without_listening();
        let three = [
            ("late", late_port),
            ("old", old_port),
            ("ready", ready_port),
        ];
        let reloaded = apply(&mut proxy, &spec(11, &three), 3).await;
        assert_eq!(reloaded.change, ApplyMethod::Reload);
        let running = socket(&home, process_number + 1);
        assert_eq!(server_stats(&running, "late").await.status, "DOWN");
        assert_eq!(server_stats(&running, "old").await.status, "UP");
        assert_eq!(server_stats(&running, "ready").await.status, "UP");
        for _ in 0..10 {
            assert_ne!(served_by(web(), "x", "/").await, "late");
        }
        wait_until("the first check of the late server fails", async || {
            server_stats(&running, "late").await.check_status == "L4CON"
        })
        .await;
        let _listener = listen(reserved);
        wait_until_up(&mut proxy, &running, "late").await;
    });
}

#[test]
fn new_servers_serve_immediately_if_no_other_is_up() {
    sandboxed(async || {
        let (_home, mut proxy) = Home::with_proxy().await;
        let [old, one, two] = [
            spawn_app("old").await.port(),
            spawn_app("one").await.port(),
            spawn_app("two").await.port(),
        ];
        apply(&mut proxy, &spec(10, &[("old", old)]), 1).await;

        let replaced = [("one", one), ("two", two)];
        apply(&mut proxy, &spec(10, &replaced), 2).await;
        assert_ne!(served_by(web(), "x", "/").await, "old");

        // Replace all servers again. This time, the new timeout forces a reload.
        apply(&mut proxy, &spec(11, &[("old", old)]), 3).await;
        assert_eq!(served_by(web(), "x", "/").await, "old");
    });
}

/// A check that stays in progress throughout a test if the server comes from [`spawn_unchecked_app`].
const ENDLESS_CHECK: &str = "{type: http, path: /health, interval: 100s}";

/// Starts a server that responds with `name`, but never responds to a health check. Returns its port.
async fn spawn_unchecked_app(name: String) -> u16 {
    spawn_app_with_check_response(name, "").await
}

/// Starts a server that responds with `name`, but fails [`ENDLESS_CHECK`] immediately. Returns its port.
async fn spawn_failing_app(name: &str) -> u16 {
    let response = "HTTP/1.1 503 Service Unavailable\r\nContent-Length: 0\r\n\r\n";
    spawn_app_with_check_response(name.to_owned(), response).await
}

async fn spawn_app_with_check_response(name: String, check_response: &'static str) -> u16 {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let port = listener.local_addr().unwrap().port();
    tokio::spawn(async move {
        while let Ok((mut stream, _)) = listener.accept().await {
            let length = name.len();
            let response = format!("HTTP/1.1 200 OK\r\nContent-Length: {length}\r\n\r\n{name}");
            tokio::spawn(async move {
                while let Ok(request @ [_, ..]) = read_request(&mut stream).await.as_deref() {
                    let is_check = String::from_utf8_lossy(request).contains("/health");
                    let response = if is_check { check_response } else { &response };
                    let _ = stream.write_all(response.as_bytes()).await;
                }
            });
        }
    });
    port
}

/// Has the same effect on `server` of the active process as failed health checks.
async fn mark_down(home: &Home, server: &str) {
    let config = home.config();
    let mut words = config.split(['"', '\'', ' ']);
    let path = words.find(|word| word.contains("/run/haproxy-")).unwrap();
    let command = Command::new(&["set", "server", server, "health", "down"]).unwrap();
    RuntimeSocket::new(path).execute(&command).await.unwrap();
}

#[derive(Debug, Clone, Copy)]
enum Departure {
    Removal,
    WeightZero,
    State(AdminState),
}

/// Returns a spec with [`ENDLESS_CHECK`]. A server named `spare` is a backup.
fn endless_spec(client_timeout_secs: u16, servers: &[(&str, u16)]) -> String {
    spec(client_timeout_secs, servers)
        .replace(CHECK, ENDLESS_CHECK)
        .replace("name: spare", "backup: true, name: spare")
}

/// Returns the names in the responses to enough requests to reach every usable server.
async fn serving() -> Vec<String> {
    let mut names = BTreeSet::new();
    for _ in 0..6 {
        names.insert(served_by(web(), "x", "/").await);
    }
    names.into_iter().collect()
}

#[test]
fn pending_server_is_admitted_when_the_last_usable_server_leaves() {
    sandboxed(async || {
        let (home, mut proxy) = Home::with_proxy().await;
        let spec = endless_spec;
        let mut timeout = 10;
        let mut old = ("s10".to_owned(), spawn_unchecked_app("s10".into()).await);
        apply(&mut proxy, &spec(timeout, &[(&old.0, old.1)]), 1).await;
        let traffic = Traffic::start(web(), 4);

        let departures = [
            Departure::Removal,
            Departure::WeightZero,
            Departure::State(AdminState::Drain),
            Departure::State(AdminState::Maint),
        ];
        // The new server is added either by an earlier change, or by the change in which the old server leaves.
        let variants = [(false, true), (true, true), (false, false)];
        let cases = departures
            .into_iter()
            .flat_map(|departure| variants.map(|variant| (departure, variant)));
        for (number, (departure, (reloads, is_added_first))) in (11..).zip(cases) {
            let name = format!("s{number}");
            let port = spawn_unchecked_app(name.clone()).await;
            let both = [(&*old.0, old.1), (&*name, port)];
            if is_added_first {
                apply(&mut proxy, &spec(timeout, &both), 2).await;
                for _ in 0..4 {
                    assert_eq!(served_by(web(), "x", "/").await, old.0);
                }
            }
            // A new timeout forces a reload.
            timeout += u16::from(reloads);
            let old_name = format!("name: {}", old.0);
            let text = match departure {
                Departure::Removal => spec(timeout, &both[1..]),
                Departure::WeightZero => {
                    spec(timeout, &both).replace(&old_name, &format!("weight: 0, {old_name}"))
                }
                Departure::State(_) => spec(timeout, &both),
            };
            let mut desired = render_spec(&proxy, &text);
            if let Departure::State(state) = departure {
                desired.set_admin("app", &old.0, state);
            }
            proxy.apply(&desired, revision(3)).await.unwrap();
            let case = format!("{departure:?}, reload: {reloads}");
            assert_eq!(served_by(web(), "x", "/").await, name, "{case}");
            traffic.wait_for_responses(8).await;
            old = (name, port);
        }
        assert_eq!(traffic.stop().await, Vec::<String>::new());

        let port = spawn_unchecked_app("last".into()).await;
        apply(
            &mut proxy,
            &spec(timeout, &[(&old.0, old.1), ("last", port)]),
            4,
        )
        .await;
        mark_down(&home, &format!("app/{}", old.0)).await;
        proxy.observe().await;
        assert_eq!(served_by(web(), "x", "/").await, "last");
    });
}

#[test]
fn new_address_waits_for_a_check_while_others_serve() {
    sandboxed(async || {
        let (_home, mut proxy) = Home::with_proxy().await;
        let mut ports = Vec::new();
        for name in ["0", "1", "2", "3", "4", "5", "6"] {
            ports.push(spawn_unchecked_app(name.to_owned()).await);
        }
        // Each case has the client timeout, whose change forces a reload, and the apps behind the three servers.
        let cases: [(u16, [usize; 3], &[&str]); 6] = [
            (10, [0, 1, 2], &["0", "1", "2"]),
            // Addresses that are already up need no check under another name.
            (10, [1, 0, 2], &["0", "1", "2"]),
            (11, [0, 1, 2], &["0", "1", "2"]),
            (12, [0, 1, 3], &["0", "1"]),
            (12, [0, 4, 5], &["0"]),
            // No working server is left, so the new addresses serve immediately.
            (12, [6, 2, 3], &["2", "3", "6"]),
        ];
        for (timeout, apps, expected) in cases {
            let [a, b, c] = apps.map(|app| ports[app]);
            let servers = [("a", a), ("b", b), ("c", c)];
            apply(&mut proxy, &endless_spec(timeout, &servers), 1).await;
            proxy.observe().await;
            assert_eq!(serving().await, expected, "{apps:?}");
        }
    });
}

#[test]
fn new_address_is_admitted_after_one_check_or_when_needed() {
    sandboxed(async || {
        let (home, mut proxy) = Home::with_proxy().await;
        let spec = |a, b| spec(10, &[("a", a), ("b", b)]).replace("interval: 4s", "interval: 2s");
        let [one, two, three, four] = [
            spawn_app("one").await.port(),
            spawn_app("two").await.port(),
            spawn_app("three").await.port(),
            spawn_app("four").await.port(),
        ];
        apply(&mut proxy, &spec(one, two), 1).await;
        let running = socket(&home, 1);
        wait_until_up(&mut proxy, &running, "b").await;

        // HAProxy still reports the successful check of the previous address.
        apply(&mut proxy, &spec(one, three), 2).await;
        proxy.observe().await;
        assert_eq!(serving().await, ["one"]);
        wait_until_up(&mut proxy, &running, "b").await;
        assert_eq!(serving().await, ["one", "three"]);

        apply(&mut proxy, &spec(one, four), 3).await;
        mark_down(&home, "app/a").await;
        proxy.observe().await;
        assert!(serving().await.contains(&"four".to_owned()));
    });
}

#[test]
fn removed_servers_serve_until_their_replacements_are_checked() {
    sandboxed(async || {
        let (_home, mut proxy) = Home::with_proxy().await;
        let old = ("old", spawn_app("old").await.port());
        let good = ("good", spawn_app("good").await.port());
        let spare = ("spare", spawn_app("spare").await.port());
        let bad = ("bad", spawn_failing_app("bad").await);
        let worse = ("worse", spawn_failing_app("worse").await);
        apply(&mut proxy, &endless_spec(10, &[old, spare]), 1).await;
        let traffic = Traffic::start(web(), 2);
        for (servers, expected) in [
            (&[bad, good, spare][..], "good"),
            (&[worse, spare], "spare"),
        ] {
            let outcome = apply(&mut proxy, &endless_spec(10, servers), 2).await;
            // An HAProxy that cannot add servers at runtime cannot check them before the old servers leave.
            if outcome.change == ApplyMethod::Runtime {
                assert_eq!(serving().await, [expected]);
            }
        }
        assert_eq!(traffic.stop().await, Vec::<String>::new());
    });
}

#[test]
fn rolling_update_of_the_only_primary_avoids_the_backup() {
    sandboxed(async || {
        let (_home, mut proxy) = Home::with_proxy().await;
        let spare = ("spare", spawn_unchecked_app("spare".into()).await);
        let mut old = ("a", spawn_unchecked_app("a".into()).await);
        apply(&mut proxy, &endless_spec(10, &[old, spare]), 1).await;
        let drained = |timeout, old: (&str, u16), new: (&str, u16)| {
            let name = format!("name: {},", old.0);
            endless_spec(timeout, &[old, new, spare]).replace(&name, &format!("{name} weight: 0,"))
        };
        // The second update also changes the timeout, which forces a reload.
        for (name, timeout) in [("b", 10), ("c", 11)] {
            let new = (name, spawn_unchecked_app(name.into()).await);
            apply(&mut proxy, &endless_spec(10, &[old, new, spare]), 2).await;
            assert_eq!(serving().await, [old.0]);
            apply(&mut proxy, &drained(timeout, old, new), 3).await;
            assert_eq!(serving().await, [name]);
            old = new;
        }

        // One failed check moves the traffic to the backup. The second check would take 100 s.
        let bad = ("bad", spawn_failing_app("bad").await);
        apply(&mut proxy, &endless_spec(11, &[old, bad, spare]), 4).await;
        apply(&mut proxy, &drained(11, old, bad), 5).await;
        wait_until("the backup serves", async || serving().await == ["spare"]).await;

        // A backup that already has the traffic keeps it until a new primary has passed a check.
        for (name, timeout) in [("d", 11), ("e", 12)] {
            let new = (name, spawn_unchecked_app(name.into()).await);
            apply(&mut proxy, &endless_spec(timeout, &[new, spare]), 6).await;
            proxy.observe().await;
            assert_eq!(serving().await, ["spare"]);
        }
    });
}

#[test]
fn renamed_backend_avoids_down_servers_unless_all_are_down() {
    sandboxed(async || {
        let (home, mut proxy) = Home::with_proxy().await;
        let good = spawn_unchecked_app("good".into()).await;
        let bad = spawn_unchecked_app("bad".into()).await;
        // With a route instead of `default_backend`, HAProxy 3.4 renames the backend without a reload.
        let spec = |timeout, backend: &str| {
            spec(timeout, &[("bad", bad), ("good", good)])
                .replace(CHECK, ENDLESS_CHECK)
                .replace("default_backend: app", "routes: [{host: x, backend: app}]")
                .replace("app", backend)
        };
        apply(&mut proxy, &spec(10, "one"), 1).await;
        mark_down(&home, "one/bad").await;
        for (timeout, backend) in [(10, "two"), (11, "three")] {
            apply(&mut proxy, &spec(timeout, backend), 2).await;
            for _ in 0..4 {
                assert_eq!(served_by(web(), "x", "/").await, "good", "{backend}");
            }
        }

        mark_down(&home, "three/good").await;
        apply(&mut proxy, &spec(11, "four"), 3).await;
        let server = served_by(web(), "x", "/").await;
        assert!(["good", "bad"].contains(&&*server), "{server}");
    });
}

/// Lets each of the `freezing` servers fail one check, beside the `healthy` ones. Then applies `changes` that restart
/// the checks, and returns the servers that get requests. `host` is the address or host name of all servers.
async fn serving_after_a_failed_check(
    host: &str,
    fall: u16,
    freezing: &[&'static str],
    healthy: &[&'static str],
    changes: &[[&str; 2]],
) -> Vec<String> {
    let (home, mut proxy) = Home::with_proxy().await;
    let mut servers = Vec::new();
    for name in freezing {
        servers.push((*name, spawn_freezing_app(name).await));
    }
    for name in healthy {
        servers.push((*name, spawn_app(name).await.port()));
    }
    let check = format!(
        "{{type: http, path: /health, interval: 300ms, fall: {fall}}}, timeouts: {{check: 100s}}"
    );
    let spec = endless_spec(10, &servers)
        .replace(ENDLESS_CHECK, &check)
        .replace(IP, host)
        .replace("default_backend: app", "routes: [{host: x, backend: app}]");
    apply(&mut proxy, &spec, 1).await;
    for name in freezing {
        wait_until(&format!("{name} has failed a check"), async || {
            let stats = server_stats(&socket(&home, 1), name).await;
            stats.check_status.ends_with("L7STS")
        })
        .await;
    }
    for [old, new] in changes {
        apply(&mut proxy, &spec.replace(old, new), 2).await;
    }
    serving().await
}

const IP: &str = "127.0.0.1";
/// A server with this host name keeps its row in the state file, as does a server in slow start.
const NAME: &str = "localhost";
const RELOAD: [&str; 2] = ["client: 10s", "client: 11s"];

#[test]
fn reload_withholds_traffic_from_a_server_that_is_about_to_fall() {
    sandboxed(async || {
        let serving = serving_after_a_failed_check(IP, 2, &["frozen"], &["good"], &[RELOAD]).await;
        assert_eq!(serving, ["good"]);
    });
}

#[test]
fn reload_withholds_traffic_from_a_falling_server_with_a_host_name() {
    sandboxed(async || {
        let serving =
            serving_after_a_failed_check(NAME, 2, &["frozen"], &["good"], &[RELOAD]).await;
        assert_eq!(serving, ["good"]);
    });
}

#[test]
fn renamed_backend_avoids_a_server_that_is_about_to_fall() {
    sandboxed(async || {
        let rename = [": app", ": renamed"];
        let serving = serving_after_a_failed_check(IP, 2, &["frozen"], &["good"], &[rename]).await;
        assert_eq!(serving, ["good"]);
    });
}

#[test]
fn reload_keeps_a_server_that_may_fail_further_checks() {
    sandboxed(async || {
        let serving = serving_after_a_failed_check(IP, 3, &["flaky"], &["good"], &[RELOAD]).await;
        assert_eq!(serving, ["flaky", "good"]);
    });
}

#[test]
fn second_reload_does_not_count_as_a_failed_check() {
    sandboxed(async || {
        let reloads = [RELOAD, ["client: 10s", "client: 12s"]];
        let serving = serving_after_a_failed_check(NAME, 3, &["flaky"], &["good"], &reloads).await;
        assert_eq!(serving, ["flaky", "good"]);
    });
}

#[test]
fn reload_keeps_falling_servers_if_they_are_the_majority() {
    sandboxed(async || {
        let healthy = ["c", "spare"];
        let serving = serving_after_a_failed_check(IP, 2, &["a", "b"], &healthy, &[RELOAD]).await;
        assert_eq!(serving, ["a", "b", "c"]);
    });
}

#[test]
fn reload_keeps_the_only_server_with_a_host_name_although_it_is_falling() {
    sandboxed(async || {
        let serving = serving_after_a_failed_check(NAME, 2, &["only"], &[], &[RELOAD]).await;
        assert_eq!(serving, ["only"]);
    });
}

#[test]
fn down_raw_server_serves_immediately_at_its_new_address() {
    sandboxed(async || {
        let (home, mut proxy) = Home::with_proxy().await;
        let spec = |port: u16| {
            let config = format!(
                "listen app\n bind :8080\n mode http\n timeout client 9s\n timeout server 9s\n timeout connect 9s\n \
                 server one 127.0.0.1:{port} check inter 100s\n"
            );
            serde_json::json!({"version": 1, "haproxy_cfg": config}).to_string()
        };
        apply(&mut proxy, &spec(spawn_app("old").await.port()), 1).await;
        mark_down(&home, "app/one").await;
        apply(&mut proxy, &spec(spawn_app("new").await.port()), 2).await;
        assert_eq!(served_by(web(), "x", "/").await, "new");
    });
}

/// Returns a spec's `raw` field with a server that accepts only TLS, on ports 8443 and 8444.
async fn tls_server(home: &Home) -> String {
    home.write_certificate("app.pem", "app.example");
    let pem = home.path().join("certs/app.pem");
    let (pem, app) = (pem.display(), spawn_app("app").await);
    format!("raw: |\n  listen tls\n    bind :8443-8444 ssl crt {pem}\n    server app {app}\n")
}

#[test]
fn servers_use_the_tls_of_a_raw_line_after_a_reload() {
    sandboxed(async || {
        let (home, mut proxy) = Home::with_proxy().await;
        let tls_server = tls_server(&home).await;
        apply(&mut proxy, &(spec(10, &[("old", 8443)]) + &tls_server), 1).await;
        wait_until_up(&mut proxy, &socket(&home, 1), "old").await;

        let with_tls = spec(10, &[("old", 8443), ("new", 8444)]).replace(
            "name: app,",
            "name: app, raw: [default-server ssl verify none],",
        );
        apply(&mut proxy, &(with_tls + &tls_server), 2).await;
        wait_until("the new server is up", async || {
            proxy.observe().await;
            server_stats(&socket(&home, 2), "new")
                .await
                .status
                .starts_with("UP")
        })
        .await;
        for _ in 0..10 {
            assert_eq!(served_by(web(), "x", "/").await, "app");
        }
    });
}

#[test]
fn raw_server_uses_the_tls_of_changed_defaults() {
    sandboxed(async || {
        let (home, mut proxy) = Home::with_proxy().await;
        let spec = format!(
            "version: 1\n{}  defaults\n    mode http\n    load-server-state-from-file global\n    \
             default-server verify none\n  listen web\n    bind :8080\n    server-template s 1 127.0.0.1:8443\n",
            tls_server(&home).await
        );
        apply(&mut proxy, &spec, 1).await;
        apply(&mut proxy, &spec.replace("verify", "ssl verify"), 2).await;
        assert_eq!(served_by(web(), "x", "/").await, "app");
    });
}
