//! Routes that ask for more than a host and a path, asked of a real HAProxy.

use std::net::SocketAddr;

use hafleet_model::report::Change;

use crate::sandbox::{Home, apply, sandboxed};
use crate::web::{ask, curl};

const WEB: &str = "http://127.0.0.1:8080";

fn backends(names: &[&str]) -> String {
    let one = |name: &&str| {
        format!(
            "- name: {name}\n  raw: [\"http-request return status 200 content-type text/plain lf-string '{name} %[path]'\"]\n"
        )
    };
    names.iter().map(one).collect()
}

fn spec(routes: &str) -> String {
    format!(
        "version: 1\nfrontends:\n- name: web\n  binds: [{{port: 8080}}]\n  forwarded: {{trusted: [127.0.0.1]}}\n  \
         default_backend: rest\n  routes:\n{routes}\nbackends:\n{}",
        backends(&["beta", "api", "write", "office", "green", "rest"])
    )
}

#[test]
fn the_first_route_that_matches_decides_whatever_it_asks_for() {
    sandboxed(async || {
        let (_home, mut proxy) = Home::opened().await;
        let routes = "  \
  - {path_prefix: /status, backend: api}
  - {headers: {X-Beta: 'it''s #1'}, backend: beta}
  - {headers: {X-Any: }, path_prefix: /any, backend: beta, strip_prefix: true}
  - {query: {v: '2 b'}, backend: beta}
  - {host: api.example, path_prefix: /v1, backend: api}
  - {methods: [POST, PUT], host: api.example, backend: write}
  - {networks: [10.0.0.0/8], backend: office}
  - {host: api.example, backend: api}";
        apply(&mut proxy, &spec(routes), 1).await;
        for (arguments, path, expected) in [
            (&["-H", "X-Beta: it's #1"][..], "/a", "beta /a"),
            (&["-H", "X-Beta: it's #1"], "/status", "api /status"),
            (&["-H", "X-Beta: other"], "/a", "rest /a"),
            (&["-H", "X-Any: 1"], "/any/x", "beta /x"),
            (&[], "/any/x", "rest /any/x"),
            (&[], "/a?v=2%20b", "beta /a"),
            (&[], "/a?v=2", "rest /a"),
            (&["-H", "Host: api.example", "-X", "PUT"], "/v1", "api /v1"),
            (&["-H", "Host: api.example", "-X", "PUT"], "/a", "write /a"),
            (&["-H", "Host: api.example"], "/a", "api /a"),
            (
                &["-H", "Host: api.example", "-H", "X-Forwarded-For: 10.2.3.4"],
                "/a",
                "office /a",
            ),
            (&["-H", "X-Forwarded-For: 11.2.3.4"], "/a", "rest /a"),
        ] {
            let url = format!("{WEB}{path}");
            let found = curl(&[arguments, &[&url]].concat()).body;
            assert_eq!(found, expected, "{arguments:?} {path}");
        }
    });
}

#[test]
fn a_share_changes_in_the_running_process() {
    sandboxed(async || {
        let (_home, mut proxy) = Home::opened().await;
        let routes = |share: u8, by: &str| {
            spec(&format!(
                "  - {{share: {share}, share_by: {by}, backend: green}}"
            ))
        };
        let web: SocketAddr = "127.0.0.1:8080".parse().unwrap();
        let asked = async |client: u8| {
            let told = format!("X-Forwarded-For: 192.0.2.{client}\r\n");
            ask(web, "x", "/", &told).await.unwrap().body
        };
        let green = async || {
            let mut count = 0;
            for client in 0..100 {
                count += usize::from(asked(client).await == "green /");
            }
            count
        };
        let first = apply(&mut proxy, &routes(0, "request"), 1).await;
        assert_eq!(green().await, 0);
        for (sequence, share, expected) in [(2, 50, 20..80), (3, 100, 100..101)] {
            let applied = apply(&mut proxy, &routes(share, "request"), sequence).await;
            let told = (applied.change, applied.pid);
            assert_eq!(told, (Change::Runtime, first.pid), "{applied:?}");
            let found = green().await;
            assert!(expected.contains(&found), "{found} of 100 at {share} %");
        }
        apply(&mut proxy, &routes(50, "address"), 4).await;
        let side = asked(1).await;
        for _ in 0..10 {
            assert_eq!(asked(1).await, side, "a client always gets the same backend");
        }
        assert!((20..80).contains(&green().await));
    });
}

#[test]
fn tls_is_passed_on_by_the_name_that_is_asked_for() {
    sandboxed(async || {
        let (home, mut proxy) = Home::opened().await;
        home.certify("site.pem", "site.example");
        let spec = "version: 1
frontends:
- name: tls
  mode: tcp
  binds: [{port: 8443}]
  access: [{deny: [127.0.0.9]}]
  log: {target: '127.0.0.1:514', format: json}
  routes:
  - {sni: one.example, backend: one}
  - {sni: '*.two.example', backend: two}
  default_backend: rest
- {name: site1, binds: [{port: 9001, tls: {certificates: [site.pem]}}], raw: [http-request return status 201]}
- {name: site2, binds: [{port: 9002, tls: {certificates: [site.pem]}}], raw: [http-request return status 202]}
- {name: site3, binds: [{port: 9003, tls: {certificates: [site.pem]}}], raw: [http-request return status 203]}
backends:
- {name: one, mode: tcp, servers: [{name: a, address: 127.0.0.1, port: 9001}]}
- {name: two, mode: tcp, servers: [{name: a, address: 127.0.0.1, port: 9002}]}
- {name: rest, mode: tcp, servers: [{name: a, address: 127.0.0.1, port: 9003}]}
";
        apply(&mut proxy, spec, 1).await;
        for (name, status) in [
            ("one.example", 201),
            ("ONE.example", 201),
            ("a.two.example", 202),
            ("two.example", 203),
        ] {
            let place = format!("{name}:8443:127.0.0.1");
            let url = format!("https://{name}:8443/");
            assert_eq!(curl(&["--resolve", &place, &url]).status, status, "{name}");
        }
        let mut denied = std::process::Command::new("curl");
        denied.args([
            "-sk",
            "-m",
            "3",
            "--interface",
            "127.0.0.9",
            "https://127.0.0.1:8443",
        ]);
        assert!(!denied.status().unwrap().success());
    });
}
