//! Routes that match on more than host and path: headers, queries, methods, networks, percentages and SNI.

use std::net::SocketAddr;

use hafleet_model::report::ApplyMethod;

use crate::harness::{Home, apply, sandboxed};
use crate::web::{curl, echo_backends, get, http_get, served_by};

const WEB: &str = "http://127.0.0.1:8080";

/// Returns the YAML for one backend per name. Each backend responds with its name and the request path.
fn backends(names: &[&str]) -> String {
    let backend = |name: &&str| {
        format!(
            "- name: {name}\n  raw: [\"http-request return status 200 content-type text/plain lf-string '{name} %[path]'\"]\n"
        )
    };
    names.iter().map(backend).collect()
}

fn spec(routes: &str) -> String {
    format!(
        "version: 1\nfrontends:\n- name: web\n  binds: [{{port: 8080}}]\n  forwarded: {{trusted: [127.0.0.1]}}\n  \
         default_backend: fallback\n  routes:\n{routes}\nbackends:\n{}",
        backends(&["beta", "api", "write", "office", "green", "fallback"])
    )
}

#[test]
fn first_matching_route_wins_for_any_condition() {
    sandboxed(async || {
        let (_home, mut proxy) = Home::with_proxy().await;
        let routes = "  \
  - {path_prefix: /status, backend: api}
  - {headers: {X-Beta: 'it''s #1'}, backend: beta}
  - {headers: {X-Any: }, path_prefix: /any, backend: beta, strip_prefix: true}
  - {headers: {User-Agent: 'Bot (KHTML, like Gecko)'}, backend: beta}
  - {query: {v: '2 b'}, backend: beta}
  - {host: api.example, path_prefix: /v1, backend: api}
  - {methods: [POST, PUT], host: api.example, backend: write}
  - {networks: [10.0.0.0/8], backend: office}
  - {host: api.example, backend: api}";
        apply(&mut proxy, &spec(routes), 1).await;
        for (curl_options, path, expected_body) in [
            (&["-H", "X-Beta: it's #1"][..], "/a", "beta /a"),
            (&["-H", "X-Beta: it's #1"], "/status", "api /status"),
            (&["-H", "X-Beta: other"], "/a", "fallback /a"),
            (&["-H", "X-Beta: other, it's #1"], "/a", "beta /a"),
            (&["-A", "Bot (KHTML, like Gecko)"], "/a", "beta /a"),
            (&["-A", "Bot (KHTML"], "/a", "fallback /a"),
            (&["-H", "X-Any: 1"], "/any/x", "beta /x"),
            (&[], "/any/x", "fallback /any/x"),
            (&[], "/a?v=2%20b", "beta /a"),
            (&[], "/a?v=2", "fallback /a"),
            (&["-H", "Host: api.example", "-X", "PUT"], "/v1", "api /v1"),
            (&["-H", "Host: api.example", "-X", "PUT"], "/a", "write /a"),
            (&["-H", "Host: api.example"], "/a", "api /a"),
            (
                &["-H", "Host: api.example", "-H", "X-Forwarded-For: 10.2.3.4"],
                "/a",
                "office /a",
            ),
            (&["-H", "X-Forwarded-For: 11.2.3.4"], "/a", "fallback /a"),
        ] {
            let url = format!("{WEB}{path}");
            let actual = curl(&[curl_options, &[&url]].concat()).body;
            assert_eq!(actual, expected_body, "{curl_options:?} {path}");
        }
    });
}

#[test]
fn query_matches_plus_as_a_space_and_as_a_plus_sign() {
    sandboxed(async || {
        let (_home, mut proxy) = Home::with_proxy().await;
        let routes = "  \
  - {query: {a: red shoes}, backend: beta}
  - {query: {b: red+shoes}, backend: beta}
  - {query: {c: {contains: [d s]}, d: {regex: '^d s$'}}, backend: beta}
  access: [{query: {e: red shoes}, deny: all}]";
        apply(&mut proxy, &spec(routes), 1).await;
        for (expected, queries) in [
            (
                "beta /",
                "a=red+shoes a=red%20shoes b=red+shoes b=red%2Bshoes c=red+shoes&d=d+s",
            ),
            (
                "fallback /",
                "a=red%2Bshoes b=red%20shoes c=red+shoes e=red%2Bshoes",
            ),
            ("403", "e=red+shoes e=red%20shoes"),
        ] {
            for query in queries.split(' ') {
                let actual =
                    served_by(([127, 0, 0, 1], 8080).into(), "x", &format!("/?{query}")).await;
                assert_eq!(actual, expected, "{query}");
            }
        }
    });
}

#[test]
fn empty_value_matches_only_an_empty_value() {
    sandboxed(async || {
        let (_home, mut proxy) = Home::with_proxy().await;
        let routes = "  - {query: {a: ''}, headers: {X-A: ''}, backend: beta}";
        apply(&mut proxy, &spec(routes), 1).await;
        assert_eq!(get("x/?a=", &["X-A:"]).await.body, "beta /");
        assert_eq!(get("x/?a=1", &["X-A:"]).await.body, "fallback /");
        assert_eq!(get("x/?a=", &["X-A: 1"]).await.body, "fallback /");
        assert_eq!(get("x/", &["X-A:"]).await.body, "fallback /");
    });
}

#[test]
fn route_with_only_share_by_stays_valid_and_never_matches() {
    sandboxed(async || {
        let (_home, mut proxy) = Home::with_proxy().await;
        let text = spec("  - {share_by: address, backend: green}");
        apply(&mut proxy, &text, 1).await;
        let web: SocketAddr = "127.0.0.1:8080".parse().unwrap();
        let response = http_get(web, "x", "/", "").await.unwrap();
        assert_eq!(response.body, "fallback /");
    });
}

#[test]
fn route_percentage_changes_at_runtime() {
    sandboxed(async || {
        let (_home, mut proxy) = Home::with_proxy().await;
        let routes = |percent: u8, share_by: &str| {
            spec(&format!(
                "  - {{share: {percent}, share_by: {share_by}, backend: green}}"
            ))
        };
        let web: SocketAddr = "127.0.0.1:8080".parse().unwrap();
        let request_from_client = async |last_octet: u8| {
            let header = format!("X-Forwarded-For: 192.0.2.{last_octet}\r\n");
            http_get(web, "x", "/", &header).await.unwrap().body
        };
        let count_green = async || {
            let mut count = 0;
            for client in 0..100 {
                count += usize::from(request_from_client(client).await == "green /");
            }
            count
        };
        let first = apply(&mut proxy, &routes(0, "request"), 1).await;
        assert_eq!(count_green().await, 0);
        for (sequence, percent, expected_count) in [(2, 50, 20..80), (3, 100, 100..101)] {
            let applied = apply(&mut proxy, &routes(percent, "request"), sequence).await;
            let outcome = (applied.change, applied.pid);
            assert_eq!(outcome, (ApplyMethod::Runtime, first.pid), "{applied:?}");
            let actual = count_green().await;
            assert!(
                expected_count.contains(&actual),
                "{actual} of 100 at {percent}%"
            );
        }

        apply(&mut proxy, &routes(50, "address"), 4).await;
        let first_response = request_from_client(1).await;
        for _ in 0..10 {
            assert_eq!(
                request_from_client(1).await,
                first_response,
                "a client always gets the same backend"
            );
        }
        assert!((20..80).contains(&count_green().await));
    });
}

#[test]
fn tls_passthrough_routes_by_sni() {
    sandboxed(async || {
        let (home, mut proxy) = Home::with_proxy().await;
        home.write_certificate("site.pem", "site.example");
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
  default_backend: fallback
- {name: site1, binds: [{port: 9001, tls: {certificates: [site.pem]}}], raw: [http-request return status 201]}
- {name: site2, binds: [{port: 9002, tls: {certificates: [site.pem]}}], raw: [http-request return status 202]}
- {name: site3, binds: [{port: 9003, tls: {certificates: [site.pem]}}], raw: [http-request return status 203]}
backends:
- {name: one, mode: tcp, servers: [{name: a, address: 127.0.0.1, port: 9001}]}
- {name: two, mode: tcp, servers: [{name: a, address: 127.0.0.1, port: 9002}]}
- {name: fallback, mode: tcp, servers: [{name: a, address: 127.0.0.1, port: 9003}]}
";
        apply(&mut proxy, spec, 1).await;
        // The HTTP status identifies the frontend that terminated TLS: 201 is `site1`, and so on.
        for (name, status) in [
            ("one.example", 201),
            ("ONE.example", 201),
            ("a.two.example", 202),
            ("two.example", 203),
        ] {
            let resolve = format!("{name}:8443:127.0.0.1");
            let url = format!("https://{name}:8443/");
            assert_eq!(
                curl(&["--resolve", &resolve, &url]).status,
                status,
                "{name}"
            );
        }

        let mut denied_client = std::process::Command::new("curl");
        denied_client.args([
            "-sk",
            "-m",
            "3",
            "--interface",
            "127.0.0.9",
            "https://127.0.0.1:8443",
        ]);
        assert!(!denied_client.status().unwrap().success());
    });
}

#[test]
fn all_kinds_of_rules_share_the_conditions() {
    sandboxed(async || {
        let (_home, mut proxy) = Home::with_proxy().await;
        let backends = echo_backends(&[("app", ""), ("other", "")]).await;
        let (trusted, stranger) = ("X-Forwarded-For: 10.0.0.1", "X-Forwarded-For: 11.0.0.1");
        // Each case has a condition, a request that meets it, and one that does not.
        let cases = [
            ("hosts: [b, '*.c']", ("x.C:80/", ""), ("c/", "")),
            ("path: /x", ("a/x?y", ""), ("a/x/y", "")),
            (
                "path_suffix: [.css, .js]",
                ("a/x.js?y", ""),
                ("a/x.jsx", ""),
            ),
            ("path_regex: '^/v[0-9]+ ?$'", ("a/v12", ""), ("a/v1x", "")),
            (
                "cookies: {beta: 'on'}",
                ("a/", "Cookie: a=b; beta=on"),
                ("a/", "Cookie: beta=only"),
            ),
            (
                "cookies: {beta: }",
                ("a/", "Cookie: beta=1"),
                ("a/", "Cookie: alpha=1"),
            ),
            (
                "headers: {User-Agent: {contains: ['it''s #1', bot]}}",
                ("a/", "User-Agent: x, IT'S #1 y"),
                ("a/", "User-Agent: b ot"),
            ),
            (
                "headers: {X-Id: {regex: '^[0-9]+$'}}",
                ("a/", "X-Id: 42"),
                ("a/", "X-Id: 4x"),
            ),
            (
                "query: {q: {contains: [drop]}}",
                ("a/?q=a%20DROP", ""),
                ("a/?r=drop", ""),
            ),
            ("networks: [10.0.0.0/8]", ("a/", trusted), ("a/", stranger)),
            (
                "host: a, except_paths: [/ok]",
                ("a/okay", ""),
                ("a/ok/x", ""),
            ),
            ("except_hosts: [b]", ("a/", ""), ("b/", "")),
            (
                "except_networks: [10.0.0.0/8]",
                ("a/", stranger),
                ("a/", trusted),
            ),
            (
                "except_headers: {X-Key: secret}",
                ("a/", "X-Key: guess"),
                ("a/", "X-Key: secret"),
            ),
        ];
        let rules = [
            ("routes", "backend: other", "other"),
            ("redirects", "location: /moved", "302"),
            ("access", "deny: all", "403"),
            ("rate_limits", "requests: 1, per: 1h", "429"),
        ];
        let send = async |(url, header): (&str, &str)| {
            let headers = Vec::from_iter([header].into_iter().filter(|header| !header.is_empty()));
            // The second request exceeds the rate limit.
            get(url, &headers).await;
            get(url, &headers).await.summary()
        };
        for (sequence, (condition, matching, different)) in (1..).zip(cases) {
            for (index, (field, action, expected)) in (0..).zip(rules) {
                let text = format!(
                    "version: 1\nglobal: {{threads: 1, maxconn: 100}}\nfrontends:\n- {{name: web{sequence}, binds: [{{port: 8080}}], \
                     forwarded: {{trusted: [127.0.0.1]}}, default_backend: app, {field}: [{{{condition}, {action}}}]}}\n{backends}"
                );
                apply(&mut proxy, &text, 4 * sequence + index).await;
                let (matching, different) = (send(matching).await, send(different).await);
                assert!(
                    matching.starts_with(expected),
                    "{field} with {condition}: {matching}"
                );
                assert!(
                    different.starts_with("app"),
                    "{field} with {condition}: {different}"
                );
            }
        }
    });
}

#[test]
fn protecting_conditions_use_the_normalised_path() {
    sandboxed(async || {
        let (_home, mut proxy) = Home::with_proxy().await;
        let text = format!(
            "version: 1\nfrontends:\n- {{name: web, binds: [{{port: 8080}}], default_backend: app, access: [\
             {{path: /metrics, deny: all}}, {{path_suffix: [.env], deny: all}}, {{path_regex: '^/v[0-9]/admin', deny: all}}]}}\n{}",
            echo_backends(&[("app", "")]).await
        );
        apply(&mut proxy, &text, 1).await;
        let denied = "/metrics //metrics /%6detrics /Metrics /metrics/ /x/../metrics /metrics;x /a.env /a.ENV /a%2eenv /a.env/ \
            /a.env;x /a.env/. /v1/admin //v1/%61dmin /v1/x/../admin";
        for path in denied.split(' ') {
            assert_eq!(get(&format!("a{path}"), &[]).await.status, 403, "{path}");
        }
        for path in ["/metrics2", "/a.envy", "/v1/user", "/?x=.env"] {
            assert_eq!(get(&format!("a{path}"), &[]).await.status, 200, "{path}");
        }
    });
}

#[test]
fn routes_by_hosts_and_exact_path_change_at_runtime() {
    sandboxed(async || {
        let (_home, mut proxy) = Home::with_proxy().await;
        let first = "  - {host: a, path_prefix: /x, backend: api}";
        apply(&mut proxy, &spec(first), 1).await;
        let routes = format!("  - {{hosts: [a, b], path: /x, backend: beta}}\n{first}");
        let applied = apply(&mut proxy, &spec(&routes), 2).await;
        assert_eq!(applied.change, ApplyMethod::Runtime, "{applied:?}");
        for (url, expected) in [
            ("a/x", "beta /x"),
            ("b/x?y", "beta /x"),
            ("a/x/", "api /x/"),
            ("b/x/", "fallback /x/"),
        ] {
            assert_eq!(get(url, &[]).await.body, expected, "{url}");
        }
    });
}
