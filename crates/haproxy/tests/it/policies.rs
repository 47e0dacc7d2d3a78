//! Headers, CORS, HSTS and rate limits of a route, backend or host.

use hafleet_model::spec::load;

use crate::harness::{Home, apply, sandboxed};
use crate::web::{curl, echo_backends, get};

#[test]
fn policy_applies_only_to_its_route_backend_or_host() {
    sandboxed(async || {
        let (home, mut proxy) = Home::with_proxy().await;
        home.write_certificate("site.pem", "site.example");
        let policy = |name: &str| {
            format!(
                "request_headers: {{set: {{X-From: {name}}}}}, response_headers: {{set: {{X-To: {name}}}}}, hsts: {{days: 1}}, \
                 cors: {{origins: ['https://{name}.example']}}, rate_limits: [{{requests: 5, per: 1h}}]"
            )
        };
        let text = format!(
            "version: 1
frontends:
- name: web
  binds: [{{port: 8080}}, {{port: 8443, tls: {{certificates: [site.pem]}}}}]
  response_headers: {{set: {{X-All: web}}}}
  host_policies: [{{hosts: [host], {}}}]
  routes: [{{host: route, backend: app, {}}}, {{host: backend, backend: own}}]
  default_backend: app
{}",
            policy("host"),
            policy("route"),
            echo_backends(&[("app", ""), ("own", &policy("backend"))]).await
        );
        apply(&mut proxy, &text, 1).await;
        for name in ["host", "route", "backend", "plain"] {
            let (url, origin) = (format!("{name}/"), format!("https://{name}.example"));
            let has_policy = name != "plain";
            let response = get(&url, &[&format!("Origin: {origin}")]).await;
            assert_eq!(
                response.body.contains(&format!("x-from: {name}\r")),
                has_policy,
                "{response:?}"
            );
            assert_eq!(response.header("x-to"), has_policy.then_some(name));
            assert_eq!(response.header("x-all"), Some("web"));
            assert_eq!(
                response.header("access-control-allow-origin"),
                has_policy.then_some(&*origin)
            );
            let foreign = get(&url, &["Origin: https://evil.example"]).await;
            assert_eq!(foreign.header("access-control-allow-origin"), None);

            let host = format!("Host: {name}");
            let secure = tokio::task::spawn_blocking(move || {
                curl(&["-H", &host, "https://127.0.0.1:8443/"])
            });
            assert_eq!(
                secure.await.unwrap().header("strict-transport-security"),
                has_policy.then_some("max-age=86400"),
                "{name}"
            );

            let mut statuses = Vec::new();
            for _ in 0..3 {
                statuses.push(get(&url, &[]).await.status);
            }
            assert_eq!(
                statuses,
                [200, 200, if has_policy { 429 } else { 200 }],
                "{name}"
            );
        }
    });
}

#[test]
fn limit_that_needs_a_fourth_counter_is_rejected() {
    sandboxed(async || {
        let (_home, proxy) = Home::with_proxy().await;
        let render = |backend_limits: &str| {
            let text = format!(
                "version: 1
frontends:
- name: web
  binds: [{{port: 8080}}]
  rate_limits: [{{requests: 9, per: 1s}}, {{requests: 99, per: 1m}}]
  routes: [{{host: a, backend: app, rate_limits: [{{requests: 5, per: 1s}}]}}]
backends: [{{name: app, rate_limits: [{backend_limits}]}}]"
            );
            proxy
                .render(&load(&text).unwrap().spec)
                .map(drop)
                .map_err(|error| format!("{error:?}"))
        };
        assert_eq!(render(""), Ok(()));
        let error = render("{requests: 7, per: 1s}").unwrap_err();
        assert!(
            error.contains("rate_limits[0]") && error.contains("counter"),
            "{error}"
        );
    });
}

#[test]
fn errors_get_only_the_caching_headers_that_restrict_caching() {
    sandboxed(async || {
        let (_home, mut proxy) = Home::with_proxy().await;
        let cases = [
            ("Cache-Control", "public, max-age=31536000", None),
            ("cache-control", "private, max-age=600", Some("private")),
            (
                "Cache-Control",
                "max-age=0, No-Store",
                Some("max-age=0, No-Store"),
            ),
            ("Cache-Control", "no-cache", Some("no-cache")),
            ("CDN-Cache-Control", "max-age=600", None),
            ("Expires", "Thu, 31 Dec 2037 23:55:55 GMT", None),
            ("X-Frame-Options", "DENY", Some("DENY")),
        ];
        let (mut routes, mut hosts) = (String::new(), String::new());
        for (index, (name, value, _)) in cases.iter().enumerate() {
            let headers = format!("response_headers: {{set: {{{name}: '{value}'}}}}");
            hosts += &format!("{{hosts: [host{index}], {headers}}}, ");
            for (path, destination) in [
                ("up", "backend: app"),
                ("down", "backend: down"),
                (
                    "gone",
                    "respond: {status: 410}, rate_limits: [{requests: 1, per: 1h}]",
                ),
            ] {
                routes +=
                    &format!("{{host: route{index}, path: /{path}, {destination}, {headers}}}, ");
            }
        }
        let text = format!(
            "version: 1
frontends:
- name: web
  binds: [{{port: 8080}}]
  host_policies: [{hosts}]
  routes: [{routes}{{path: /up, backend: app}}]
  default_backend: down
{}- {{name: down}}",
            echo_backends(&[("app", "")]).await
        );
        apply(&mut proxy, &text, 1).await;
        for (index, (name, value, on_errors)) in cases.into_iter().enumerate() {
            let name = name.to_ascii_lowercase();
            // HAProxy's own error pages have this header.
            let on_errors = on_errors.or((name == "cache-control").then_some("no-cache"));
            for (url, expected) in [
                (format!("host{index}/up"), (200, Some(value))),
                (format!("host{index}/down"), (503, on_errors)),
                (format!("route{index}/up"), (200, Some(value))),
                (format!("route{index}/down"), (503, on_errors)),
                (format!("route{index}/gone"), (410, Some(value))),
                (format!("route{index}/gone"), (429, on_errors)),
            ] {
                let response = get(&url, &[]).await;
                assert_eq!((response.status, response.header(&name)), expected, "{url}");
            }
        }
    });
}
