//! Retries, ejection, fail-open and the queue limit, judged by what clients and servers receive.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use hafleet_haproxy::proxy::ResilienceController;
use hafleet_haproxy::render::DYNAMIC_BACKENDS_SINCE;
use hafleet_haproxy::runtime::AdminState;
use hafleet_haproxy::{ApplyOutcome, Proxy};
use hafleet_model::Endpoints;
use hafleet_model::address_policy::AgentPorts;
use hafleet_model::endpoints::effective_spec;
use hafleet_model::report::ApplyMethod;
use hafleet_model::spec::load;
use hafleet_statistics::Statistics;
use parking_lot::Mutex;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinHandle;

use crate::equivalence::newest_socket;
use crate::harness::{Home, apply, revision, sandboxed, wait_until};
use crate::web::{http_get, read_request, served_by, spawn_freezing_app};

const WEB: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::LOCALHOST), 8080);
/// A health check that reacts immediately.
const FAST_CHECK: &str = "health_check: {type: http, path: /health, interval: 50ms, rise: 1, fall: 1}, timeouts: {check: 10s}";
/// A health check that leaves the agent time to act, even on a busy machine.
const CHECK: &str =
    "health_check: {type: http, path: /health, interval: 500ms}, timeouts: {check: 10s}";
/// The time in which a server would fall under [`CHECK`], twice over.
const FALL_TIME: Duration = Duration::from_secs(3);

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
enum Fault {
    #[default]
    None,
    /// Fails health checks, but serves requests.
    Unhealthy,
    /// Passes health checks, but responds to requests with status 503.
    Errors,
    /// Passes health checks, but closes the connection instead of responding to requests.
    Closes,
    /// Responds to health checks and requests with status 503.
    Unready,
    /// Responds to health checks with status 404, as another service at the same address would.
    Foreign,
    /// Closes every connection without a response.
    Dead,
}

/// A server that responds with its name. It responds to `/error` with status 500, to `/missing` with 404, to `/slow`
/// after 2.5 s, and never to `/hold`. It crashes on `/crash`.
struct App {
    name: &'static str,
    port: u16,
    fault: Mutex<Fault>,
    /// How long a health check waits for its response.
    check_delay: Mutex<Duration>,
    /// The method and path of each request, other than health checks.
    requests: Mutex<Vec<String>>,
}

impl App {
    async fn start(name: &'static str, fault: Fault) -> Arc<Self> {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let app = Arc::new(Self {
            name,
            port: listener.local_addr().unwrap().port(),
            fault: Mutex::new(fault),
            check_delay: Mutex::default(),
            requests: Mutex::default(),
        });
        let server = Arc::clone(&app);
        tokio::spawn(async move {
            while let Ok((stream, _)) = listener.accept().await {
                tokio::spawn(Arc::clone(&server).respond(stream));
            }
        });
        app
    }

    async fn respond(self: Arc<Self>, mut stream: TcpStream) {
        let request = read_request(&mut stream).await.unwrap_or_default();
        let request = String::from_utf8_lossy(&request);
        let [method, path, ..] = Vec::from_iter(request.split(' '))[..] else {
            return;
        };
        if path == "/health" {
            let delay = *self.check_delay.lock();
            tokio::time::sleep(delay).await;
        } else {
            self.requests.lock().push(format!("{method} {path}"));
        }
        if path == "/slow" {
            tokio::time::sleep(Duration::from_millis(2_500)).await;
        }
        if path == "/crash" {
            self.set(Fault::Dead);
        }
        let fault = *self.fault.lock();
        let status = match (path, fault) {
            (_, Fault::Dead) => return,
            (_, Fault::Unready) | ("/health", Fault::Unhealthy) => 503,
            ("/health", Fault::Foreign) | ("/missing", _) => 404,
            ("/health", _) => 200,
            ("/hold", _) => return drop(read_request(&mut stream).await),
            ("/error", _) => 500,
            (_, Fault::Closes) => return,
            (_, Fault::Errors) => 503,
            _ => 200,
        };
        let (name, length) = (self.name, self.name.len());
        let response = format!(
            "HTTP/1.1 {status} X\r\nContent-Length: {length}\r\nConnection: close\r\n\r\n{name}"
        );
        let _ = stream.write_all(response.as_bytes()).await;
    }

    fn set(&self, fault: Fault) {
        *self.fault.lock() = fault;
    }

    /// Returns the server's entry in `servers`, with additional `fields`.
    fn with(&self, fields: &str) -> String {
        let (name, port) = (self.name, self.port);
        format!("{{name: {name}, address: 127.0.0.1, port: {port}, {fields}}}")
    }
}

async fn start_apps<const N: usize>(faults: [Fault; N]) -> [Arc<App>; N] {
    let mut apps = Vec::new();
    for (name, fault) in ["a", "b", "c", "d"].into_iter().zip(faults) {
        apps.push(App::start(name, fault).await);
    }
    std::array::from_fn(|index| Arc::clone(&apps[index]))
}

fn entries(apps: &[Arc<App>]) -> Vec<String> {
    apps.iter().map(|app| app.with("")).collect()
}

fn received(apps: &[Arc<App>]) -> Vec<String> {
    let requests = apps.iter().flat_map(|app| app.requests.lock().clone());
    requests.collect()
}

fn spec(frontend: &str, backend: &str, servers: &[String]) -> String {
    format!(
        "version: 1\nglobal: {{maxconn: 1000}}\n\
         frontends: [{{name: web, binds: [{{port: 8080}}], default_backend: app, {frontend}}}]\n\
         backends:\n- {{name: app, servers: [{}], {backend}}}\n",
        servers.join(", ")
    )
}

/// Applies `spec` as the agent of a node in zone `near` does, with the admin `states` of servers.
async fn apply_with_states(
    proxy: &mut Proxy,
    spec: &str,
    states: &[(&str, AdminState)],
) -> ApplyOutcome {
    let (spec, endpoints) = (load(spec).unwrap().spec, Endpoints::default());
    let spec = effective_spec(spec, &endpoints, Some("near"), &AgentPorts::default());
    let mut desired = proxy.render(&spec).unwrap();
    for (server, state) in states {
        assert!(desired.set_admin("app", server, *state));
    }
    let plan = proxy.plan_fast(&desired).await.unwrap();
    proxy.execute(plan, &desired, revision(1)).await.unwrap()
}

/// Runs ejection and fail-open, as an agent does.
struct Agent(JoinHandle<()>);

impl Agent {
    fn start(proxy: &Proxy) -> Self {
        let mut controller = ResilienceController::new(proxy.inspector());
        Self(tokio::spawn(async move {
            loop {
                let delay = controller
                    .round()
                    .await
                    .unwrap_or(Duration::from_millis(250));
                let _ = tokio::time::timeout(delay, controller.applied()).await;
            }
        }))
    }

    async fn stop(self) {
        self.0.abort();
        let _ = self.0.await;
    }
}

/// Returns the statuses that the agent reports for the servers, followed by the backend's status and number of servers.
async fn report(proxy: &Proxy) -> String {
    let page = proxy
        .inspector()
        .raw_stats(6, false)
        .await
        .unwrap()
        .unwrap()
        .stat;
    let page = Statistics::parse(&page).unwrap();
    let rows = page.rows().filter(|row| row.proxy() == "app");
    let statuses = rows.map(|row| {
        if row.is_untested() {
            "new"
        } else {
            row.status()
        }
    });
    let count = page.backend("app").unwrap().field("act").unwrap();
    Vec::from_iter(statuses.chain([count])).join(", ")
}

async fn wait_for_report(proxy: &Proxy, expected: &str) {
    wait_until(expected, async || report(proxy).await == expected).await;
}

/// Sends requests for [`FALL_TIME`], and returns the servers and error statuses that they get.
async fn lasting_responders() -> String {
    let (mut responders, start) = (BTreeSet::new(), Instant::now());
    while start.elapsed() < FALL_TIME {
        responders.insert(served_by(WEB, "x", "/").await);
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    Vec::from_iter(responders).join(" ")
}

async fn wait_for_responders(expected: &str) {
    wait_until(expected, async || responders().await == expected).await;
}

fn set_all(apps: &[Arc<App>], fault: Fault) {
    apps.iter().for_each(|app| app.set(fault));
}

async fn send(method: &str, path: &str) -> TcpStream {
    let mut stream = TcpStream::connect(WEB).await.unwrap();
    let request = format!(
        "{method} {path} HTTP/1.1\r\nHost: x\r\nContent-Length: 0\r\nConnection: close\r\n\r\n"
    );
    stream.write_all(request.as_bytes()).await.unwrap();
    stream
}

async fn succeeds(method: &str, path: &str) -> bool {
    let mut response = String::new();
    let _ = send(method, path).await.read_to_string(&mut response).await;
    response.starts_with("HTTP/1.1 200")
}

/// Sends `count` requests, and returns the number that failed.
async fn failures(method: &str, count: usize) -> usize {
    let mut failures = 0;
    for index in 0..count {
        failures += usize::from(!succeeds(method, &format!("/{index}")).await);
    }
    failures
}

/// Returns the servers and error statuses that 60 requests get, such as `a b`.
async fn responders() -> String {
    let mut responders = BTreeSet::new();
    for _ in 0..60 {
        responders.insert(served_by(WEB, "x", "/").await);
    }
    Vec::from_iter(responders).join(" ")
}

const KEEP_ALIVE_REQUEST: &[u8] = b"GET / HTTP/1.1\r\nHost: x\r\n\r\n";

/// Opens connections that have each had one response from server `a`.
async fn kept_alive_connections() -> Vec<TcpStream> {
    let mut connections = Vec::new();
    for _ in 0..20 {
        let mut connection = TcpStream::connect(WEB).await.unwrap();
        connection.write_all(KEEP_ALIVE_REQUEST).await.unwrap();
        let mut response = Vec::new();
        while !response.ends_with(b"\r\n\r\na") {
            response.push(connection.read_u8().await.unwrap());
        }
        connections.push(connection);
    }
    connections
}

/// Sends a request on each connection to a replaced process, and asserts that server `a` responds to all of them.
async fn assert_served_by_a(mut connections: Vec<TcpStream>) {
    for connection in &mut connections {
        connection.write_all(KEEP_ALIVE_REQUEST).await.unwrap();
    }
    for mut connection in connections {
        let mut response = String::new();
        connection.read_to_string(&mut response).await.unwrap();
        assert!(response.ends_with("\na"), "{response}");
    }
}

/// Waits until exactly the servers `names` are not down or in maintenance.
async fn wait_until_up(home: &Home, names: &[&str]) {
    wait_until("the expected servers are up", async || {
        let stats = newest_socket(home).stat().await.unwrap();
        let is_up = |name: &&str| {
            let status = stats
                .server("app", name)
                .map(hafleet_statistics::Row::status);
            status.is_some_and(|status| !status.starts_with("DOWN") && status != "MAINT")
        };
        ["a", "b", "c", "d"]
            .into_iter()
            .filter(is_up)
            .eq(names.iter().copied())
    })
    .await;
}

#[test]
fn only_safe_requests_are_retried() {
    sandboxed(async || {
        let apps = start_apps([Fault::Errors, Fault::Closes, Fault::None]).await;
        let (_home, mut proxy) = Home::with_proxy().await;
        // The raw rule ends the evaluation of `http-request` rules.
        let backend = "retries: {}, raw: ['http-request allow']";
        apply(&mut proxy, &spec("", backend, &entries(&apps)), 1).await;
        for method in ["POST", "PUT", "PATCH", "DELETE"] {
            assert_eq!(failures(method, 6).await, 4, "{method}");
            let mut requests = received(&apps);
            requests.retain(|request| request.starts_with(method));
            assert_eq!(requests.len(), 6, "{requests:?}");
        }
        // Those failures have not used up the retry budget.
        assert_eq!(failures("GET", 200).await, 0);
    });
}

#[test]
fn retry_budget_holds_beside_rate_limits_when_every_server_fails() {
    sandboxed(async || {
        let apps = start_apps([Fault::Errors; 3]).await;
        let (_home, mut proxy) = Home::with_proxy().await;
        let limits = "rate_limits: [{requests: 100, per: 1h}, {requests: 500, per: 1h}]";
        apply(
            &mut proxy,
            &spec(limits, "resilient: true", &entries(&apps)),
            1,
        )
        .await;
        assert_eq!(failures("GET", 100).await, 100);
        let deliveries = received(&apps).len();
        assert!((101..=125).contains(&deliveries), "{deliveries}");
        assert_eq!(served_by(WEB, "x", "/").await, "429");
    });
}

#[test]
fn request_that_crashes_its_server_is_not_retried() {
    sandboxed(async || {
        let apps = start_apps([Fault::None; 2]).await;
        let (_home, mut proxy) = Home::with_proxy().await;
        apply(&mut proxy, &spec("", "resilient: true", &entries(&apps)), 1).await;
        assert!(!succeeds("GET", "/crash").await);
        assert_eq!(received(&apps), ["GET /crash"]);
    });
}

/// Starts a relay to the local port `target` that waits 2 s before it forwards a connection, as a busy server would.
/// Returns its port, and the number of connections that it has accepted.
async fn start_slow_relay(target: u16) -> (u16, Arc<AtomicUsize>) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let port = listener.local_addr().unwrap().port();
    let connections = Arc::new(AtomicUsize::new(0));
    let counter = Arc::clone(&connections);
    tokio::spawn(async move {
        while let Ok((mut client, _)) = listener.accept().await {
            counter.fetch_add(1, Ordering::Relaxed);
            tokio::spawn(async move {
                tokio::time::sleep(Duration::from_secs(2)).await;
                let mut server = TcpStream::connect((Ipv4Addr::LOCALHOST, target)).await?;
                tokio::io::copy_bidirectional(&mut client, &mut server).await
            });
        }
    });
    (port, connections)
}

#[test]
fn slow_tls_handshake_is_not_retried() {
    sandboxed(async || {
        let (home, mut proxy) = Home::with_proxy().await;
        home.write_certificate("site.pem", "site.example");
        for (sequence, resilient) in [(1, false), (2, true)] {
            let (port, connections) = start_slow_relay(9443).await;
            let spec = format!(
                "version: 1
frontends:
- {{name: web, binds: [{{port: 8080}}], default_backend: app{sequence}}}
- name: origin
  binds: [{{port: 9443, tls: {{certificates: [site.pem]}}}}]
  raw: [http-request return status 200]
backends:
- name: app{sequence}
  resilient: {resilient}
  servers: [{{name: a, address: 127.0.0.1, port: {port}, tls: {{verify: false}}}}]
"
            );
            apply(&mut proxy, &spec, sequence).await;
            let outcome = (
                succeeds("GET", "/").await,
                connections.load(Ordering::Relaxed),
            );
            assert_eq!(outcome, (true, 1), "resilient: {resilient}");
        }
    });
}

#[test]
fn server_that_fails_requests_is_ejected_while_the_agent_runs() {
    sandboxed(async || {
        let apps = start_apps([Fault::None, Fault::None, Fault::Closes]).await;
        let (home, mut proxy) = Home::with_proxy().await;
        let agent = Agent::start(&proxy);
        let (backend, servers) = (format!("resilient: true, {CHECK}"), entries(&apps));
        apply(&mut proxy, &spec("", &backend, &servers[..2]), 1).await;
        let outcome = apply(&mut proxy, &spec("", &backend, &servers), 2).await;
        assert_eq!(outcome.change, ApplyMethod::Runtime);
        wait_for_responders("502 a b").await;
        wait_for_responders("a b").await;
        wait_for_report(&proxy, "UP, UP, UP (ejected), UP, 3").await;

        apply(
            &mut proxy,
            &spec("timeouts: {client: 9s}", &backend, &servers),
            3,
        )
        .await;
        assert_eq!(lasting_responders().await, "a b");
        agent.stop().await;
        wait_until_up(&home, &["a", "b", "c"]).await;
    });
}

#[test]
fn broken_page_ejects_no_server_and_ends_no_session() {
    sandboxed(async || {
        let apps = start_apps([Fault::None; 3]).await;
        let (_home, mut proxy) = Home::with_proxy().await;
        let _agent = Agent::start(&proxy);
        let backend = format!("resilient: true, cookie: {{name: S}}, {CHECK}");
        apply(&mut proxy, &spec("", &backend, &entries(&apps)), 1).await;
        let get = async |path, cookie| http_get(WEB, "x", path, cookie).await.unwrap().body;
        let start = Instant::now();
        while start.elapsed() < FALL_TIME {
            for _ in 0..5 {
                get("/error", "").await;
            }
            assert_eq!(responders().await, "a b c");
        }

        // One client's errors can stop new sessions on its own server, but the existing ones stay.
        wait_until("server a gets no new sessions", async || {
            for _ in 0..60 {
                get("/error", "Cookie: S=a\r\n").await;
            }
            responders().await == "b c"
        })
        .await;
        assert_eq!(get("/", "Cookie: S=a\r\n").await, "a");
        apps[0].set(Fault::Dead);
        wait_until("the sessions leave the dead server", async || {
            ["b", "c"].contains(&&*get("/", "Cookie: S=a\r\n").await)
        })
        .await;
    });
}

#[test]
fn explicit_ejection_works_in_tcp_mode() {
    sandboxed(async || {
        let [app] = start_apps([Fault::None]).await;
        let (_home, mut proxy) = Home::with_proxy().await;
        let _agent = Agent::start(&proxy);
        let backend = format!(
            "mode: tcp, eject_after: 3, health_check: {{type: tcp, port: {}}}",
            app.port
        );
        let servers = [
            app.with(""),
            "{name: b, address: 127.0.0.1, port: 1}".to_owned(),
        ];
        apply(&mut proxy, &spec("mode: tcp", &backend, &servers), 1).await;
        wait_until("the closed port is ejected", async || {
            responders().await;
            proxy.inspector().overrides_health("app")
        })
        .await;
    });
}

#[test]
fn request_with_large_headers_is_retried() {
    sandboxed(async || {
        let apps = start_apps([Fault::Errors, Fault::None]).await;
        let (_home, mut proxy) = Home::with_proxy().await;
        apply(
            &mut proxy,
            &spec("", "retries: {budget: 100}", &entries(&apps)),
            1,
        )
        .await;
        for length in (500..3_000).step_by(50) {
            let header = format!("Cookie: {}\r\n", "x".repeat(length));
            assert_eq!(http_get(WEB, "x", "/", &header).await.unwrap().body, "b");
        }
    });
}

#[test]
fn leastconn_uses_other_zones_after_the_own_zone_has_crashed() {
    sandboxed(async || {
        let [near, far] = start_apps([Fault::None; 2]).await;
        let (home, mut proxy) = Home::with_proxy().await;
        let backend = format!(
            "balance: leastconn, prefer_own_zone: true, retries: {{budget: 100}}, {FAST_CHECK}"
        );
        let servers = [near.with("zone: near"), far.with("zone: far")];
        apply_with_states(&mut proxy, &spec("", &backend, &servers), &[]).await;
        wait_until_up(&home, &["a", "b"]).await;
        // HAProxy remembers how busy the least busy server was at its last choice, and ignores idler servers.
        let mut held = Vec::new();
        for count in 1..=3 {
            held.push(send("GET", "/hold").await);
            wait_until("the server is busy", async || {
                near.requests.lock().len() == count
            })
            .await;
        }
        near.set(Fault::Dead);
        wait_until_up(&home, &["b"]).await;
        assert_eq!(responders().await, "b");
    });
}

#[test]
fn fail_open_uses_only_servers_in_service_that_have_passed() {
    sandboxed(async || {
        use AdminState::{Drain, Maint};
        let apps = start_apps([Fault::None, Fault::None, Fault::None, Fault::Unhealthy]).await;
        let (_home, mut proxy) = Home::with_proxy().await;
        let _agent = Agent::start(&proxy);
        let spec = spec("", &format!("resilient: true, {CHECK}"), &entries(&apps));
        apply(&mut proxy, &spec, 1).await;
        wait_for_report(&proxy, "UP, UP, UP, DOWN, UP, 3").await;

        assert_eq!(lasting_responders().await, "a b c");
        let failed_at = Instant::now();
        set_all(&apps, Fault::Unhealthy);
        assert_eq!(lasting_responders().await, "a b c");
        let held = "DOWN (fail-open), ".repeat(3);
        wait_for_report(&proxy, &format!("{held}DOWN, DOWN, 0")).await;
        let page = proxy
            .inspector()
            .raw_stats(6, false)
            .await
            .unwrap()
            .unwrap();
        let page = Statistics::parse(&page.stat).unwrap();
        for row in [page.server("app", "a"), page.backend("app")] {
            assert!(row.unwrap().number("lastchg").unwrap() <= failed_at.elapsed().as_secs());
        }
        apply_with_states(&mut proxy, &spec, &[("a", Drain), ("b", Maint)]).await;
        assert_eq!(lasting_responders().await, "c");

        set_all(&apps, Fault::Foreign);
        wait_for_responders("503").await;
    });
}

#[test]
fn fail_open_does_not_change_while_a_slow_check_is_running() {
    sandboxed(async || {
        let apps = start_apps([Fault::None; 2]).await;
        let (_home, mut proxy) = Home::with_proxy().await;
        let _agent = Agent::start(&proxy);
        let spec = spec("", &format!("resilient: true, {CHECK}"), &entries(&apps));
        apply(&mut proxy, &spec, 1).await;
        wait_for_report(&proxy, "UP, UP, UP, 2").await;
        apps[0].set(Fault::Unhealthy);
        apps[1].set(Fault::Foreign);
        let expected = "DOWN (fail-open), DOWN, DOWN, 0";
        wait_for_report(&proxy, expected).await;

        for app in &apps {
            *app.check_delay.lock() = Duration::from_secs(1);
        }
        let start = Instant::now();
        while start.elapsed() < FALL_TIME {
            assert_eq!(report(&proxy).await, expected);
            assert_eq!(served_by(WEB, "x", "/").await, "a");
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    });
}

#[test]
fn fail_open_skips_a_server_that_only_the_removal_guard_keeps() {
    sandboxed(async || {
        let apps = start_apps([Fault::None; 2]).await;
        let (_home, mut proxy) = Home::with_proxy().await;
        let _agent = Agent::start(&proxy);
        let text = spec("", &format!("resilient: true, {CHECK}"), &entries(&apps));
        apply(&mut proxy, &text, 1).await;
        wait_for_report(&proxy, "UP, UP, UP, 2").await;
        let mut spec = load(&text).unwrap().spec;
        Arc::make_mut(&mut spec.backends[0].servers[0]).is_unlisted = true;
        let desired = proxy.render(&spec).unwrap();
        proxy.apply(&desired, revision(2)).await.unwrap();
        set_all(&apps, Fault::Unhealthy);
        wait_for_report(&proxy, "DOWN, DOWN (fail-open), DOWN, 0").await;
        assert_eq!(responders().await, "b");
    });
}

#[test]
fn fail_open_survives_a_reload_and_a_restart_of_the_agent() {
    sandboxed(async || {
        let apps = start_apps([Fault::None]).await;
        let (home, mut proxy) = Home::with_proxy().await;
        let agent = Agent::start(&proxy);
        let backend =
            "resilient: true, health_check: {type: http, path: /health, interval: 1s, fall: 1}";
        apply(&mut proxy, &spec("", backend, &entries(&apps)), 1).await;
        wait_for_report(&proxy, "UP, UP, 1").await;
        set_all(&apps, Fault::Unhealthy);
        assert_eq!(lasting_responders().await, "a");
        let reloaded = spec("timeouts: {client: 9s}", backend, &entries(&apps));
        assert_eq!(
            apply(&mut proxy, &reloaded, 2).await.change,
            ApplyMethod::Reload
        );
        assert_eq!(lasting_responders().await, "a");

        agent.stop().await;
        drop(proxy);
        wait_for_responders("503").await;
        let mut proxy = home.open().await;
        let _agent = Agent::start(&proxy);
        apply(&mut proxy, &reloaded, 2).await;
        wait_for_responders("a").await;
    });
}

#[test]
fn reload_after_one_failed_check_does_not_take_down_a_server_with_a_host_name() {
    sandboxed(async || {
        let port = spawn_freezing_app("a").await;
        let servers = [format!("{{name: a, address: localhost, port: {port}}}")];
        let backend = "resilient: true, timeouts: {check: 100s}, \
                       health_check: {type: http, path: /health, interval: 300ms}";
        let (home, mut proxy) = Home::with_proxy().await;
        apply(&mut proxy, &spec("", backend, &servers), 1).await;
        wait_until("a check has failed", async || {
            let stats = newest_socket(&home).stat().await.unwrap();
            let result = stats.server("app", "a").unwrap().field("check_status");
            result.is_some_and(|result| result.ends_with("L7STS"))
        })
        .await;
        let reloaded = spec("timeouts: {client: 9s}", backend, &servers);
        apply(&mut proxy, &reloaded, 2).await;
        let _agent = Agent::start(&proxy);
        assert_eq!(lasting_responders().await, "a");
    });
}

#[test]
fn change_that_only_breaks_the_check_fails_no_request() {
    sandboxed(async || {
        let apps = start_apps([Fault::None]).await;
        let (_home, mut proxy) = Home::with_proxy().await;
        let _agent = Agent::start(&proxy);
        let spec = |check| {
            spec(
                "",
                &format!("resilient: true, {}", CHECK.replace("path: /health", check)),
                &entries(&apps),
            )
        };
        for (sequence, check) in [(1, "path: /missing"), (3, "port: 1")] {
            apply(&mut proxy, &spec("path: /health"), sequence).await;
            wait_for_report(&proxy, "UP, UP, 1").await;
            let change = spec(check);
            let (served, _) = tokio::join!(
                lasting_responders(),
                apply(&mut proxy, &change, sequence + 1)
            );
            assert_eq!(served, "a", "{check}");
            wait_for_report(&proxy, "DOWN (fail-open), DOWN, 0").await;
        }
    });
}

#[test]
fn fail_open_continues_after_an_upgrade_from_rules_in_haproxy() {
    sandboxed(async || {
        let apps = start_apps([Fault::Foreign]).await;
        let (home, mut proxy) = Home::with_proxy().await;
        let rule = "raw: ['http-request set-var(txn.hafleet_open_server) str(a)']";
        apply(
            &mut proxy,
            &spec("", &format!("{rule}, {CHECK}"), &entries(&apps)),
            1,
        )
        .await;
        wait_until_up(&home, &[]).await;
        drop(proxy);
        let mut proxy = home.open().await;
        let _agent = Agent::start(&proxy);
        apply(
            &mut proxy,
            &spec("", &format!("resilient: true, {CHECK}"), &entries(&apps)),
            2,
        )
        .await;
        assert_eq!(lasting_responders().await, "a");
    });
}

#[test]
fn fail_open_yields_to_other_zones_and_backups() {
    sandboxed(async || {
        let apps = start_apps([Fault::None; 3]).await;
        let [near, far, backup] = &apps;
        let (home, mut proxy) = Home::with_proxy().await;
        let _agent = Agent::start(&proxy);
        let servers = [
            near.with("zone: near"),
            far.with("zone: far"),
            backup.with("backup: true"),
        ];
        let spec = spec(
            "",
            &format!("resilient: true, prefer_own_zone: true, {CHECK}"),
            &servers,
        );
        apply_with_states(&mut proxy, &spec, &[]).await;
        wait_for_report(&proxy, "UP, UP, UP, UP, 1").await;
        for (failing, up, expected) in [
            (near, &["b", "c"][..], "b"),
            (far, &["c"], "c"),
            (backup, &["a", "b", "c"], "a"),
        ] {
            failing.set(Fault::Unhealthy);
            wait_until_up(&home, up).await;
            assert_eq!(responders().await, expected);
        }
        let drained = [("a", AdminState::Drain), ("b", AdminState::Maint)];
        apply_with_states(&mut proxy, &spec, &drained).await;
        assert_eq!(responders().await, "c");
    });
}

#[test]
fn replaced_process_does_not_use_a_backup() {
    sandboxed(async || {
        let apps = start_apps([Fault::None, Fault::Unready, Fault::None]).await;
        let [working, unready, backup] = &apps;
        let (home, mut proxy) = Home::with_proxy().await;
        let servers = [
            working.with("zone: near"),
            unready.with("zone: near"),
            backup.with("backup: true"),
        ];
        for feature in ["resilient: true", "prefer_own_zone: true"] {
            let backend = format!("{feature}, {FAST_CHECK}");
            apply_with_states(&mut proxy, &spec("", &backend, &servers), &[]).await;
            wait_until_up(&home, &["a", "c"]).await;
            let connections = kept_alive_connections().await;

            let reloaded = spec("timeouts: {client: 99s}", &backend, &servers);
            let outcome = apply_with_states(&mut proxy, &reloaded, &[]).await;
            assert_eq!(outcome.change, ApplyMethod::Reload);
            assert_served_by_a(connections).await;
        }
    });
}

/// The only working server is full, so a request waits in the queue of a replaced process for longer than the preset's
/// connect timeout.
#[test]
fn queued_request_waits_for_a_busy_server_across_a_reload() {
    sandboxed(async || {
        let apps = start_apps([Fault::None, Fault::Unready]).await;
        let (home, mut proxy) = Home::with_proxy().await;
        let servers = [apps[0].with("maxconn: 1"), apps[1].with("weight: 256")];
        let backend = format!("resilient: true, {FAST_CHECK}");
        apply_with_states(&mut proxy, &spec("", &backend, &servers), &[]).await;
        wait_until_up(&home, &["a"]).await;
        let connections = kept_alive_connections().await;
        let _slow = send("GET", "/slow").await;
        wait_until("the server is full", async || {
            received(&apps).contains(&"GET /slow".to_owned())
        })
        .await;

        let reloaded = spec("timeouts: {client: 99s}", &backend, &servers);
        apply_with_states(&mut proxy, &reloaded, &[]).await;
        assert_served_by_a(connections).await;
    });
}

#[test]
fn preset_does_not_fail_open_where_servers_may_be_standbys() {
    sandboxed(async || {
        let apps = start_apps([Fault::None]).await;
        let (_home, mut proxy) = Home::with_proxy().await;
        let _agent = Agent::start(&proxy);
        for (frontend, fields, status) in [
            ("", "expected_up: 1", "DOWN"),
            ("mode: tcp", "mode: tcp", "DOWN"),
            (
                "mode: tcp",
                "mode: tcp, fail_open: true",
                "DOWN (fail-open)",
            ),
        ] {
            set_all(&apps, Fault::None);
            let backend = format!("resilient: true, {fields}, {CHECK}");
            apply(&mut proxy, &spec(frontend, &backend, &entries(&apps)), 1).await;
            wait_for_report(&proxy, "UP, UP, 1").await;
            set_all(&apps, Fault::Unhealthy);
            wait_for_report(&proxy, &format!("{status}, DOWN, 0")).await;
            assert_eq!(succeeds("GET", "/").await, status != "DOWN", "{fields}");
        }
    });
}

#[test]
fn full_queue_rejects_requests_and_down_server_loses_its_connections() {
    sandboxed(async || {
        let [app] = start_apps([Fault::None]).await;
        let (home, mut proxy) = Home::with_proxy().await;
        for mode in ["mode: http", "mode: tcp"] {
            app.set(Fault::None);
            let backend = format!("{mode}, max_queue: 1, close_when_down: true, {FAST_CHECK}");
            apply(
                &mut proxy,
                &spec(mode, &backend, &[app.with("maxconn: 1")]),
                1,
            )
            .await;
            wait_until_up(&home, &["a"]).await;
            app.requests.lock().clear();
            let mut held = send("GET", "/hold").await;
            wait_until("the server is busy", async || {
                app.requests.lock().len() == 1
            })
            .await;
            let _queued = send("GET", "/").await;
            wait_until("a request is queued", async || {
                let stats = newest_socket(&home).stat().await.unwrap();
                stats.backend("app").unwrap().number("qcur") == Some(1)
            })
            .await;
            // Both of these would otherwise wait for a timeout of at least 5 s.
            let limit = Duration::from_secs(4);
            let rejected = tokio::time::timeout(limit, succeeds("GET", "/")).await;
            assert_eq!(rejected, Ok(false), "{mode}");
            app.set(Fault::Unhealthy);
            let closed = tokio::time::timeout(limit, held.read_to_end(&mut Vec::new())).await;
            assert!(closed.is_ok(), "{mode}");
        }
    });
}

#[test]
fn resilient_backend_can_be_added_at_runtime() {
    sandboxed(async || {
        let apps = start_apps([Fault::Errors, Fault::None]).await;
        let (_home, mut proxy) = Home::with_proxy().await;
        let has_dynamic_backends = proxy.binary().version >= DYNAMIC_BACKENDS_SINCE;
        let backend = format!("resilient: true, {CHECK}");
        let spec = |target: &str| {
            let routes = format!("routes: [{{host: x, backend: {target}}}]");
            spec(&routes, &backend, &entries(&apps))
        };
        apply(&mut proxy, &spec("app"), 1).await;
        let servers = entries(&apps).join(", ");
        let added = format!(
            "{}- {{name: new, servers: [{servers}], {backend}}}\n",
            spec("new")
        );
        let outcome = apply(&mut proxy, &added, 2).await;
        assert_eq!(
            outcome.change == ApplyMethod::Runtime,
            has_dynamic_backends,
            "{outcome:?}"
        );
        assert_eq!(responders().await, "b");
    });
}
