//! A generated haproxy.cfg and the spec imported from it behave identically.
//!
//! The configurations mix what the import converts with what it cannot evaluate: variables, conditions,
//! `server-template` and several `defaults` sections. Each case starts one HAProxy from the file and one from the spec,
//! and compares their statistics, health checks, TLS versions and responses.

use std::collections::BTreeSet;
use std::process::Command;

use hafleet_haproxy::{RuntimeSocket, Sandbox, import::import};
use proptest::prelude::*;
use proptest::sample::select;
use proptest::strategy::ValueTree as _;
use proptest::test_runner::TestRunner;
use rustix::process::Signal;
use serde_json::{Value, json};

use crate::harness::{Home, apply, kill, sandboxed, wait_until};
use crate::web::{http_get, spawn_echo_app};

const CASES: u16 = 25;
const LONG_CASES: u16 = 100;

/// The start of every configuration. Words in angle brackets are replaced for each HAProxy.
const PREAMBLE: &str = "global
presetenv HOST 127.0.0.1
presetenv ALGO leastconn
presetenv NUMBER 7
presetenv CHECK check
max-spread-checks 1ms
nbthread 1";

const GLOBAL_LINES: &[&str] = &[
    "maxconn 300",
    "maxconn \"${NUMBER}0\"",
    ".if defined(UNSET)\nmaxconn 20\n.endif",
    ".if defined(HOST)\nmaxconn 200\n.else\nmaxconn 30\n.endif",
    "ssl-default-bind-options no-sslv3 no-tlsv10",
    "ssl-default-bind-options no-tlsv12",
    "ssl-default-bind-options ssl-min-ver TLSv1.2",
];

/// The lines that both `defaults` sections and pools can have.
const INHERITABLE_LINES: &[&str] = &[
    "balance leastconn",
    "balance \"$ALGO\"",
    "default-server check fall 1",
    "default-server check rise 5 # not \"$CHECK\"",
    "default-server maxconn 9 maxqueue 3",
    "default-server weight \"$NUMBER\"",
    "option httpchk GET /up",
    "option forwardfor",
    "timeout server 7s",
    "timeout server \"${NUMBER}1s\"",
    ".if defined(UNSET)\ndefault-server backup\n.endif",
];

const POOL_LINES: &[&str] = &[
    "http-request add-header x-rule once",
    "http-request deny if { path /a }",
    "option httpchk\nhttp-check expect status 200",
    "option httpchk\nhttp-check expect status 204\nhttp-check expect status 200",
    "option tcp-check\noption httpchk",
];

/// Each `<ID>` becomes unique within the pool.
const SERVER_LINES: &[&str] = &[
    "server s<ID> 127.0.0.1:<APP>",
    "server s<ID> 127.0.0.1:<APP> # costs $5",
    "server s<ID> 127.0.0.1:<APP> check",
    "server s<ID> 127.0.0.1:<APP> check weight 3",
    "server s<ID> 127.0.0.1:<APP> backup no-check",
    "server s<ID> 127.0.0.1:<APP> maxconn 4",
    "server s<ID> \"${HOST}:<APP>\"",
    "server s<ID> 127.0.0.1:<APP> \"$CHECK\"",
    "server-template t<ID>- 2 127.0.0.1:<APP>",
];

const TLS_OPTIONS: &[&str] = &[
    "tfo",
    "no-sslv3",
    "no-tlsv12",
    "force-tlsv12",
    "ssl-min-ver TLSv1.3",
];

const CONDITIONS: &[&str] = &[
    "{ path /a /api/ }",
    "{ path_beg /api }",
    "{ path_end .css } { method GET }",
    "{ path_reg ^/api/?$ }",
    "{ path -i /a }",
    "{ hdr(host) -i a.example }",
    "{ hdr(x-beta) yes } || { cook(beta) -m found }",
    "!{ hdr(x-beta) -m found } { src 127.0.0.0/8 }",
    "page !{ src 192.0.2.1 }",
    "{ path \"/$ALGO\" }",
];

/// The host, path and further headers of each request.
const REQUESTS: [(&str, &str, &str); 9] = [
    ("a.example", "/", ""),
    ("a.example:80", "/a", ""),
    ("b.example", "/A", ""),
    ("b.example", "/a/", "X-Beta: no, yes\r\n"),
    ("b.example", "/api", "Cookie: beta=1\r\n"),
    ("b.example", "/api/", "X-Beta: no\r\n"),
    ("b.example", "/apix", "X-Beta: no\r\n"),
    ("b.example", "/x.css?y", "X-Beta: no\r\n"),
    ("b.example", "/leastconn", "X-Beta: no\r\n"),
];

fn any_lines(lines: &'static [&'static str], max: usize) -> impl Strategy<Value = String> {
    prop::collection::vec(select(lines), 0..=max).prop_map(|lines| lines.join("\n"))
}

fn any_defaults(name: &'static str) -> impl Strategy<Value = String> {
    any_lines(INHERITABLE_LINES, 2).prop_map(move |lines| {
        format!("defaults {name}\nmode http\nbalance roundrobin\ntimeout connect 30s\ntimeout client 30s\n{lines}")
    })
}

fn any_pool() -> impl Strategy<Value = String> {
    let servers = prop::collection::vec(select(SERVER_LINES), 1..4);
    let settings = (any_lines(INHERITABLE_LINES, 1), any_lines(POOL_LINES, 1));
    (settings, servers).prop_map(|((inheritable, own), servers)| {
        // Descending names, because structured servers are sorted by name.
        let servers = servers.iter().enumerate().rev();
        let servers = servers.map(|(id, line)| line.replace("<ID>", &id.to_string()));
        format!(
            "{inheritable}\n{own}\n{}",
            Vec::from_iter(servers).join("\n")
        )
    })
}

fn any_frontend() -> impl Strategy<Value = String> {
    let rule = (select(&["b", "c"][..]), select(CONDITIONS));
    let rules = prop::collection::vec(rule, 0..4);
    (select(TLS_OPTIONS), rules).prop_map(|(tls_option, rules)| {
        let rules = rules
            .iter()
            .map(|(backend, condition)| format!("use_backend {backend} if {condition}"));
        format!(
            "frontend web\nbind :<WEB>\nbind 127.0.0.1:<TLS> ssl crt <CERTS>/a.pem {tls_option}\nacl page path /a\n\
             http-after-response set-header x-backend %b/%[cur_server_timeout]\n{}\ndefault_backend a",
            Vec::from_iter(rules).join("\n")
        )
    })
}

fn any_config() -> impl Strategy<Value = String> {
    let defaults = (any_defaults("first"), any_defaults("second"));
    let pools = prop::array::uniform4(any_pool());
    let from_clause = select(&["", "from first"][..]);
    (any_lines(GLOBAL_LINES, 2), defaults, any_frontend(), pools, from_clause).prop_map(
        |(global, (first, second), frontend, [a, b, c, both], from_clause)| {
            format!(
                "{PREAMBLE}\n{global}\n{first}\n{frontend}\nbackend a\n{a}\nbackend b\n{b}\n\
                 listen both\nbind 127.0.0.1:<LISTEN>\nmaxconn 11\n{both}\n{second}\nbackend c {from_clause}\n{c}\n"
            )
        },
    )
}

/// Starts an HAProxy on three ports from `port`, with the spec that `to_spec` makes of `config`. Returns that spec and
/// everything that the test observes.
async fn observe(
    config: &str,
    port: u16,
    to_spec: fn(&str, &Home) -> Value,
) -> (Value, BTreeSet<String>) {
    let (home, mut proxy) = Home::with_proxy().await;
    home.write_certificate("a.pem", "a.example");
    let [web_port, listen_port, tls_port] = [port, port + 1, port + 2];
    let config = config
        .replace("<WEB>", &web_port.to_string())
        .replace("<LISTEN>", &listen_port.to_string())
        .replace("<TLS>", &tls_port.to_string())
        .replace("<CERTS>", &home.settings().node.certificate_dir);
    let spec = to_spec(&config, &home);
    let pid = apply(&mut proxy, &spec.to_string(), 1).await.pid;

    let mut facts = statistics(&RuntimeSocket::new(home.path().join("run/haproxy-1.sock"))).await;
    for (host, path, headers) in REQUESTS {
        for (name, port) in [("web", web_port), ("listen", listen_port)] {
            let response = http_get(([127, 0, 0, 1], port).into(), host, path, headers).await;
            facts.insert(format!("{name} {host}{path}: {:?}", response.unwrap()));
        }
    }
    for version in ["1.2", "1.3"] {
        let mut curl = Command::new("curl");
        curl.args([
            "-sk",
            "-m",
            "60",
            &format!("--tlsv{version}"),
            "--tls-max",
            version,
        ]);
        let output = curl.arg(format!("https://127.0.0.1:{tls_port}/")).output();
        facts.insert(format!("TLS {version}: {}", output.unwrap().status));
    }
    kill(pid, Signal::KILL);
    (spec, facts)
}

/// Describes the process and each proxy and server, once every health check has a result.
async fn statistics(socket: &RuntimeSocket) -> BTreeSet<String> {
    wait_until("all servers were checked", async || {
        let stats = socket.stat().await.unwrap();
        let mut statuses = stats.rows().filter_map(|row| row.field("check_status"));
        statuses.all(|status| !status.ends_with("INI") && status != "* ")
    })
    .await;
    // The default limit is higher than any generated one, and depends on the number of open files.
    let maxconn = socket.info().await.unwrap().max_connections.min(301);
    let mut facts = BTreeSet::from([format!("maxconn {maxconn}")]);
    let stats = socket.stat().await.unwrap();
    let weight = |text: Option<&str>| text.and_then(|text| text.parse::<u32>().ok()).unwrap_or(0);
    // Only the rendered configuration has rows for its binds.
    let rows = || {
        stats
            .rows()
            .filter(|row| row.kind() != hafleet_statistics::RowKind::Listener)
    };
    for row in rows() {
        // A backend's `slim` is its `fullconn`, which only `minconn` uses. The import then converts no routes.
        let is_relevant = |name: &&str| *name != "slim" || row.service() != "BACKEND";
        let fields =
            "mode algo addr slim qlimit act bck check_status check_rise check_fall".split(' ');
        let fields = fields.filter(is_relevant);
        // HAProxy marks a check in progress with an asterisk.
        let fields = fields.map(|name| row.field(name).map(|value| value.trim_start_matches("* ")));
        // Only the ratio of weights matters.
        let is_server = |name| !["FRONTEND", "BACKEND"].contains(&name);
        let pool =
            rows().filter(|other| other.proxy() == row.proxy() && is_server(other.service()));
        let total: u32 = pool.map(|server| weight(server.field("weight"))).sum();
        let percentage =
            is_server(row.service()).then(|| 100 * weight(row.field("weight")) / total);
        let proxy = row.proxy().trim_end_matches("-frontend");
        facts.insert(format!(
            "{proxy}/{} {:?} {percentage:?}",
            row.service(),
            Vec::from_iter(fields)
        ));
    }
    facts
}

#[test]
fn generated_configurations_behave_like_their_import() {
    sandboxed(async || {
        let app_port = spawn_echo_app("app").await.port().to_string();
        let cases = match std::env::var_os("HAFLEET_LONG") {
            Some(_) => LONG_CASES,
            None => CASES,
        };
        let mut runner = TestRunner::deterministic();
        let mut specs = String::new();
        for case in 0..cases {
            let config = any_config().new_tree(&mut runner).unwrap().current();
            let config = config.replace("<APP>", &app_port);
            let port = 2_000 + 6 * case;
            let ((_, expected), (spec, actual)) = tokio::join!(
                observe(
                    &config,
                    port,
                    |config, _| json!({"version": 1, "haproxy_cfg": config})
                ),
                observe(&config, port + 3, |config, home| {
                    import(config, &home.settings().node, &Sandbox::none()).spec
                }),
            );
            let differences = Vec::from_iter(expected.symmetric_difference(&actual));
            assert!(
                differences.is_empty(),
                "case {case}: {differences:#?}\n{config}\n{spec:#}"
            );
            specs += &spec.to_string();
        }
        // An import that keeps everything raw would pass trivially.
        for converted in [
            "\"servers\"",
            "\"routes\"",
            "\"min_version\"",
            "both-frontend",
        ] {
            assert!(
                specs.matches(converted).count() >= 3,
                "too few cases have {converted}"
            );
        }
    });
}
