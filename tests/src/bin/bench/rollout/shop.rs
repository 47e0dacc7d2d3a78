//! The application behind the load balancers, the spec that serves it, and changes of that: bad ones and good ones.

use std::fmt::Write as _;
use std::process::{Child, Command, Stdio};

use hafleet_tests::certificate::Certificate;
use hafleet_tests::fleet::PATIENCE;
use hafleet_tests::{Fleet, wait_until};

/// What the shop consists of, with a host and a backend each.
pub(super) const SERVICES: u16 = 4;
/// Servers of each service.
const SERVERS: u16 = 8;
/// Connections that a load balancer opens to a server at most. One server alone bears 20 requests a second from each.
const CONNECTIONS: u16 = 2;
/// For how many milliseconds a server thinks.
const THINKS: u32 = 100;

/// Where load balancers answer in clear text, over TLS, and with the marker of what they run.
pub(super) const PORTS: [u16; 3] = [8080, 8443, 8081];
/// The header in which they do.
pub(super) const MARKER: &str = "x-marker";

/// The servers: an HAProxy of their own, which answers in their place. It ends when it is dropped.
pub(super) struct Application(Child);

impl Drop for Application {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

impl Application {
    /// Starts all servers outside of the nodes. Those of the first service speak TLS.
    pub(super) fn start(fleet: &Fleet, certificate: &Certificate) -> Self {
        let address = fleet.outside_address();
        let pem = fleet.scratch().file("application.pem", &certificate.pem());
        let think = format!(
            "core.register_action('think', {{'http-req'}}, function() core.msleep({THINKS}) end)\n"
        );
        let think = fleet.scratch().file("think.lua", &think);
        let mut text = format!(
            "global\n  nbthread 1\n  maxconn 5000\n  lua-load {}\ndefaults\n  mode http\n  timeout connect 5s\n  \
             timeout client 10s\n  timeout server 10s\n",
            think.display()
        );
        for service in 0..SERVICES {
            let tls = match service {
                0 => format!(" ssl crt {}", pem.display()),
                _ => String::new(),
            };
            let (first, last) = (port(service, 0), port(service, 9));
            write!(
                text,
                "frontend s{service}\n  bind {address}:{first}-{last}{tls}\n  \
                 http-request return status 200 if {{ path /health }}\n  http-request lua.think\n  \
                 http-request return status 500 if {{ path /broken }} || {{ req.hdr(content-encoding) -m found }}\n  \
                 http-request return status 404 if {{ path /missing }} || !{{ req.hdr(host) -i s{service}.test }}\n  \
                 http-request return status 200\n"
            )
            .expect("text takes text");
        }
        let file = fleet.scratch().file("application.cfg", &text);
        let mut command = Command::new("haproxy");
        command.args(["-db", "-f"]).arg(file).stdout(Stdio::null());
        let application = Self(fleet.outside().spawn(&mut command));
        let listens = || {
            let server = (address, port(SERVICES - 1, 0));
            let connected = fleet.outside().run(|| std::net::TcpStream::connect(server));
            connected.is_ok()
        };
        wait_until("the application listens", PATIENCE, listens);
        application
    }
}

fn port(service: u16, server: u16) -> u16 {
    8100 + service * 10 + server
}

/// The spec that serves all of it, whose load balancers say `marker`. Each has one thread: where cores are few, threads spin for each
/// other's locks.
pub(super) fn spec(fleet: &Fleet, marker: &str) -> String {
    let address = fleet.outside_address();
    let [plain, tls, marked] = PORTS;
    let mut text = format!(
        "version: 1
global: {{threads: 1}}
frontends:
  - name: web
    binds:
      - {{address: node, port: {plain}}}
      - {{address: node, port: {tls}, tls: {{certificates: [shop.pem]}}}}
    routes:
"
    );
    let mut line = |line: String| writeln!(text, "{line}").expect("text takes text");
    for service in 0..SERVICES {
        line(format!(
            "      - {{host: s{service}.test, backend: s{service}}}"
        ));
    }
    line(format!(
        "    default_backend: rest
  - name: marker
    binds: [{{address: node, port: {marked}}}]
    raw: [http-request return status 200 hdr {MARKER} {marker}]
backends:
  - name: rest
    raw: [http-request return status 404]"
    ));
    for service in 0..SERVICES {
        line(format!(
            "  - name: s{service}
    health_check: {{type: http, path: /health, interval: 2s}}
    timeouts: {{server: 5s, queue: 1s}}
    raw: [http-reuse always]
    servers:"
        ));
        let tls = if service == 0 {
            ", tls: {verify: false}"
        } else {
            ""
        };
        for server in 0..SERVERS {
            let port = port(service, server);
            line(format!(
                "      - {{name: a{server}, address: {address}, port: {port}, maxconn: {CONNECTIONS}{tls}}}"
            ));
        }
    }
    text
}

/// A change of the spec, in words and as an edit that concerns one service.
pub(super) struct Change {
    pub(super) name: &'static str,
    edit: fn(&str, u16) -> String,
}

impl Change {
    /// `spec` with the change.
    pub(super) fn make(&self, spec: &str, service: u16) -> String {
        let changed = (self.edit)(spec, service);
        assert_ne!(changed, spec, "{} changes nothing", self.name);
        changed
    }

    /// Which service run number `run` concerns.
    pub(super) fn service(&self, run: u16) -> u16 {
        match self.name {
            OF_SERVERS_WITH_TLS => 0,
            _ => run % SERVICES,
        }
    }

    /// Whether a server stays, which answers as many as it can.
    pub(super) fn leaves_a_server(&self) -> bool {
        self.name == WITH_ONE_SERVER
    }

    /// Whether clients see it over TLS alone.
    pub(super) fn is_of_tls(&self) -> bool {
        self.name == OF_CLIENTS_WITH_TLS
    }
}

const WITH_ONE_SERVER: &str = "a server list with one left";
const OF_SERVERS_WITH_TLS: &str = "TLS to servers off";
const OF_CLIENTS_WITH_TLS: &str = "a certificate for another name";

/// What a person gets wrong. HAProxy takes each of these.
pub(super) const BAD: [Change; 12] = [
    Change {
        name: "a route to nowhere",
        edit: |spec, service| {
            let spec = spec.replace(&format!("backend: s{service}}}"), "backend: nowhere}");
            spec + "  - name: nowhere\n"
        },
    },
    Change {
        name: "a host misspelt",
        edit: |spec, service| {
            spec.replace(
                &format!("host: s{service}.test"),
                &format!("host: s{service}.tset"),
            )
        },
    },
    Change {
        name: "timeouts too short",
        edit: |spec, service| in_backend(spec, service, "server: 5s", "server: 50ms"),
    },
    Change {
        name: "a limit too low",
        edit: |spec, service| {
            let limit = format!("{{requests: 100, per: 10s, host: s{service}.test}}");
            in_frontend(spec, &format!("rate_limits: [{limit}]"))
        },
    },
    Change {
        name: "a wrong health check",
        edit: |spec, service| in_backend(spec, service, "path: /health", "path: /healthz"),
    },
    Change {
        name: OF_SERVERS_WITH_TLS,
        edit: |spec, _| spec.replace(", tls: {verify: false}", ""),
    },
    Change {
        name: OF_CLIENTS_WITH_TLS,
        edit: |spec, _| spec.replace("[shop.pem]", "[other.pem]"),
    },
    Change {
        name: "a port on which no server listens",
        edit: |spec, service| {
            let port = |first: u16| format!("port: {}", (first + service * 10) / 10);
            in_backend(spec, service, &port(8100), &port(9100))
        },
    },
    Change {
        name: "an access rule that locks out",
        edit: |spec, service| {
            let rule = format!("{{host: s{service}.test, allow: [192.0.2.0/24]}}");
            in_frontend(spec, &format!("access: [{rule}]"))
        },
    },
    Change {
        name: "a header that breaks the application",
        edit: |spec, service| {
            let raw = "[http-reuse always, http-request set-header content-encoding gzip]";
            in_backend(spec, service, "[http-reuse always]", raw)
        },
    },
    Change {
        name: "maxconn 1",
        edit: |spec, _| in_frontend(spec, "maxconn: 1"),
    },
    Change {
        name: WITH_ONE_SERVER,
        edit: |spec, service| without_servers(spec, service, 1),
    },
];

/// What is right, though figures may change with it.
pub(super) const GOOD: [Change; 8] = [
    Change {
        name: "two servers removed on purpose",
        edit: |spec, service| without_servers(spec, service, SERVERS - 2),
    },
    Change {
        name: "a longer timeout",
        edit: |spec, service| in_backend(spec, service, "server: 5s", "server: 8s"),
    },
    Change {
        name: "a new backend with a route",
        edit: |spec, _| {
            let route = "routes:\n      - {host: new.test, backend: new}";
            spec.replace("routes:", route) + "  - name: new\n"
        },
    },
    Change {
        name: "one server removed on purpose",
        edit: |spec, service| without_servers(spec, service, SERVERS - 1),
    },
    Change {
        name: "a header for applications",
        edit: |spec, _| in_frontend(spec, "request_headers: {set: {X-Env: production}}"),
    },
    Change {
        name: "another way to balance",
        edit: |spec, service| {
            in_backend(
                spec,
                service,
                "servers:",
                "balance: leastconn\n    servers:",
            )
        },
    },
    Change {
        name: "one client locked out on purpose",
        edit: |spec, _| in_frontend(spec, "access: [{deny: [203.0.113.66]}]"),
    },
    Change {
        name: "slower checks",
        edit: |spec, service| in_backend(spec, service, "interval: 2s", "interval: 3s"),
    },
];

fn in_frontend(spec: &str, field: &str) -> String {
    spec.replace("    routes:", &format!("    {field}\n    routes:"))
}

/// Replaces words in the backend of `service` alone.
fn in_backend(spec: &str, service: u16, from: &str, to: &str) -> String {
    let head = format!("  - name: s{service}\n");
    let (before, rest) = spec.split_once(&head).expect("a service has a backend");
    let end = rest.find("  - name: s").unwrap_or(rest.len());
    let (backend, after) = rest.split_at(end);
    [before, &head, &backend.replace(from, to), after].concat()
}

/// Without the servers of `service` from the number `kept` on.
fn without_servers(spec: &str, service: u16, kept: u16) -> String {
    let gone: Vec<_> = (kept..SERVERS)
        .map(|server| format!("port: {},", port(service, server)))
        .collect();
    let lines = spec.split_inclusive('\n');
    lines
        .filter(|line| !gone.iter().any(|port| line.contains(port)))
        .collect()
}
