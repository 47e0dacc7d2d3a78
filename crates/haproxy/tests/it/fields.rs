//! A server that comes at run time is what its line in the file would make of it, whatever field is used.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use hafleet_haproxy::RuntimeSocket;
use hafleet_model::report::Change;

use crate::sandbox::{Home, apply, sandboxed, until};
use crate::web::ask;

/// Fields of a server, and of its backend's health check. The interval is a check's timeout too.
const CASES: [(&str, &str); 15] = [
    ("port: 9000, weight: 50", ""),
    ("port: 9000, maxconn: {fleet: 6}", ""),
    ("port: 9000, backup: true", ""),
    ("port: 9000, maxconn: 5", "type: http, interval: 20ms"),
    ("port: 9000", "type: tcp, interval: 20ms, rise: 4, fall: 5"),
    (
        "port: 9000",
        "type: http, interval: 20ms, path: /up, host: a.example, expect_status: '204'",
    ),
    (
        "port: 9000",
        "type: http, interval: 20ms, port: 9000, slow_start: 1s",
    ),
    (
        "port: 9443, tls: {verify: false}",
        "type: http, interval: 250ms",
    ),
    (
        "port: 9443, tls: {verify: false}",
        "type: http, interval: 250ms, port: 9000",
    ),
    (
        "port: 9443, tls: {verify: false}",
        "type: tcp, interval: 250ms, tls: false",
    ),
    (
        "port: 9000",
        "type: http, interval: 250ms, port: 9443, tls: true",
    ),
    (
        "port: 9443, tls: {verify: false, server_name: app.example.com}",
        "type: http, interval: 250ms",
    ),
    // Clients ask for another name than its certificate has.
    (
        "port: 9443, tls: {ca: app.pem}",
        "type: http, interval: 250ms",
    ),
    (
        "port: 9443, tls: {ca: app.pem, server_name: app.example.com}",
        "type: http, interval: 250ms",
    ),
    (
        "port: 9443, tls: {ca: app.pem, server_name: other.example.com}",
        "type: http, interval: 250ms",
    ),
];

/// The spec with one server; another `maxconn` takes a reload.
fn spec(maxconn: u64, name: &str, (fields, check): (&str, &str)) -> String {
    let check = match check {
        "" => String::new(),
        check => format!("health_check: {{{check}}}, "),
    };
    format!(
        "version: 1\nglobal: {{maxconn: {maxconn}}}\nfrontends:\n\
         - {{name: web, binds: [{{port: 8080}}], default_backend: app}}\n\
         - name: origin\n  binds: [{{port: 9000}}, {{port: 9443, tls: {{certificates: [app.pem]}}}}]\n  raw:\n\
         \x20 - http-request return status 204 if {{ path /up }} {{ hdr(host) a.example }}\n\
         \x20 - http-request return status 200 content-type text/plain lf-string '%[ssl_fc] %[ssl_fc_sni]'\n\
         backends:\n- {{name: app, {check}servers: [{{name: {name}, address: 127.0.0.1, {fields}}}]}}\n"
    )
}

/// What HAProxy has of the server, what its checks found, and what a client is answered through it.
async fn seen(socket: &RuntimeSocket, name: &str, is_checked: bool) -> BTreeMap<String, String> {
    let mut seen = BTreeMap::new();
    until("the health checks settle", async || {
        let stats = socket.stat().await.unwrap();
        let stat = stats.server("app", name).unwrap();
        let word = stat.field("check_status").unwrap_or_default().to_owned();
        let is_told = !is_checked || !(word.is_empty() || word == "INI" || word.starts_with('*'));
        // Up or down is decided by several checks.
        let is_decided = ["UP", "DOWN", "no check"].contains(&stat.status());
        let fields = [
            "status",
            "uweight",
            "act",
            "bck",
            "slim",
            "check_status",
            "check_rise",
            "check_fall",
            "addr",
            "type",
        ];
        let fields = fields.map(|field| {
            (
                field.to_owned(),
                stat.field(field).unwrap_or_default().to_owned(),
            )
        });
        seen = BTreeMap::from(fields);
        is_told && is_decided
    })
    .await;
    let states = socket.servers_state().await.unwrap();
    let state = states.iter().find(|state| state.name == name).unwrap();
    seen.insert("is checked".into(), state.is_check_on().to_string());
    let web: SocketAddr = "127.0.0.1:8080".parse().unwrap();
    let answer = ask(web, "x", "/", "").await.unwrap();
    seen.insert(
        "answer".into(),
        format!("{} {}", answer.status, answer.body),
    );
    seen
}

#[test]
fn every_field_means_the_same_by_the_file_and_by_the_socket() {
    sandboxed(async || {
        let (home, mut proxy) = Home::opened().await;
        home.certify("app.pem", "app.example.com");
        let mut sequence = 0;
        for case in CASES {
            let is_checked = !case.1.is_empty();
            // The server of the case before has another name, so that nothing of it is carried over.
            let (written, added) = (format!("w{sequence}"), format!("a{sequence}"));
            sequence += 1;
            let by_file = apply(&mut proxy, &spec(1000 + sequence, &written, case), sequence).await;
            assert_ne!(by_file.change, Change::Runtime, "{case:?}");
            let socket =
                RuntimeSocket::new(home.path().join(format!("run/haproxy-{sequence}.sock")));
            let expected = seen(&socket, &written, is_checked).await;
            let is_served = expected["answer"].starts_with("200");
            assert_eq!(
                is_served,
                !case.0.contains("other."),
                "{case:?}: {expected:?}"
            );
            let by_socket = apply(
                &mut proxy,
                &spec(1000 + sequence, &added, case),
                sequence + 100,
            )
            .await;
            assert_eq!(by_socket.change, Change::Runtime, "{case:?}: {by_socket:?}");
            assert_eq!(
                seen(&socket, &added, is_checked).await,
                expected,
                "{case:?}"
            );
        }
    });
}
