//! Routes with `strip_prefix`, which remove the matched path prefix before the request reaches the backend.

use std::net::SocketAddr;

use hafleet_model::report::ApplyMethod;

use crate::harness::{Home, apply, sandboxed};
use crate::web::http_get;

/// Builds a spec with two backends. Each responds with its name, followed by the request's path and query.
fn spec(routes: &str) -> String {
    let backend = |name: &str| {
        let return_rule = format!(
            "http-request return status 200 content-type text/plain lf-string '{name} %[pathq]'"
        );
        format!("- name: {name}\n  raw: [\"{return_rule}\"]\n")
    };
    format!(
        "version: 1\nfrontends:\n- {{name: web, binds: [{{port: 8080}}], default_backend: fallback, routes: [{routes}]}}\n\
         backends:\n{}{}",
        backend("api"),
        backend("fallback")
    )
}

async fn echoed(host: &str, path: &str) -> String {
    let web: SocketAddr = "127.0.0.1:8080".parse().unwrap();
    http_get(web, host, path, "").await.unwrap().body
}

const ROUTES: &str = "{host: a.com, path_prefix: /api/, backend: api, strip_prefix: true}, \
    {host: b.com, path_prefix: /api, backend: api}, \
    {path_prefix: /api/v2, backend: api, strip_prefix: true}, \
    {host: '*.c.com', path_prefix: '/{x}.*', backend: api, strip_prefix: true}, \
    {path_prefix: /, host: d.com, backend: api, strip_prefix: true}";

#[test]
fn only_the_matching_route_strips_its_prefix() {
    sandboxed(async || {
        let (_home, mut proxy) = Home::with_proxy().await;
        apply(&mut proxy, &spec(ROUTES), 1).await;
        for (host, path, expected) in [
            ("a.com", "/api", "api /"),
            ("a.com", "/api/", "api /"),
            ("a.com", "/api?q=/api", "api /?q=/api"),
            ("a.com", "/api/x", "api /x"),
            ("a.com", "/api/api/x/?q", "api /api/x/?q"),
            ("a.com", "/api//x", "api //x"),
            ("a.com", "/api/v2/x", "api /v2/x"),
            ("a.com", "/apix", "fallback /apix"),
            ("b.com", "/api/x", "api /api/x"),
            ("x.com", "/api/v2", "api /"),
            ("x.com", "/api/v2/%2f%C3%A4", "api /%2f%C3%A4"),
            ("x.com", "/api/v3", "fallback /api/v3"),
            ("x.c.com", "/{x}.*/y", "api /y"),
            ("x.c.com", "/axb/y", "fallback /axb/y"),
            ("d.com", "/x", "api /x"),
            ("x.com", "/", "fallback /"),
        ] {
            let actual = echoed(host, path).await;
            assert_eq!(actual, expected, "{host} {path}");
        }
    });
}

/// A backend has HAProxy rewrite rules for each length of stripped prefix, and adding a rule needs a reload. `/one` and
/// `/two` have the same length as `/api`, so they reuse its rules.
#[test]
fn stripping_a_prefix_of_an_existing_length_needs_no_reload() {
    sandboxed(async || {
        let (_home, mut proxy) = Home::with_proxy().await;
        let first = apply(&mut proxy, &spec(ROUTES), 1).await;

        let extended_routes = format!(
            "{ROUTES}, {{path_prefix: /one, backend: api, strip_prefix: true}}, {{path_prefix: /two, backend: api}}"
        );
        let applied = apply(&mut proxy, &spec(&extended_routes), 2).await;
        assert_eq!(
            (applied.change, applied.pid),
            (ApplyMethod::Runtime, first.pid),
            "{applied:?}"
        );
        assert_eq!(echoed("x.com", "/one/x").await, "api /x");
        assert_eq!(echoed("x.com", "/two/x").await, "api /two/x");

        let with_two_stripped = extended_routes.replace(
            "path_prefix: /two, backend: api",
            "path_prefix: /two, backend: api, strip_prefix: true",
        );
        let applied = apply(&mut proxy, &spec(&with_two_stripped), 3).await;
        assert_eq!(
            (applied.change, applied.pid),
            (ApplyMethod::Runtime, first.pid),
            "{applied:?}"
        );
        assert_eq!(echoed("x.com", "/two/x").await, "api /x");
        let again = apply(&mut proxy, &spec(&with_two_stripped), 3).await;
        assert_eq!(again.change, ApplyMethod::Nothing, "{again:?}");

        let applied = apply(&mut proxy, &spec(ROUTES), 4).await;
        assert_eq!(applied.change, ApplyMethod::Runtime, "{applied:?}");
        assert_eq!(echoed("x.com", "/one/x").await, "fallback /one/x");
    });
}
