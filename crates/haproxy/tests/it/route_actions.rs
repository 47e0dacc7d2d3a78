//! Routes that respond, rewrite the request or split traffic.

use std::collections::{BTreeMap, BTreeSet};

use hafleet_model::report::ApplyMethod;
use hafleet_model::spec::RouteTest;

use crate::harness::{Home, apply, sandboxed};
use crate::route_traces::trace_requests;
use crate::web::{echo_backends, get};

#[test]
fn routes_respond_and_rewrite() {
    sandboxed(async || {
        let (_home, mut proxy) = Home::with_proxy().await;
        let frontend = r#"version: 1
frontends:
- name: web
  binds: [{port: 8080}]
  access: [{host: private, deny: all}]
  default_response: {status: 404, body: no such site}
  routes:
  - {path: /robots.txt, respond: {body: "it's %[src] ${HOME} #\n", content_type: text/x-robots}, response_headers: {set: {X-Empty: ''}}}
  - {path: /gone, respond: {status: 410}}
  - {path_prefix: /old, replace_prefix: /v2/%41, backend: app}
  - {path_prefix: /root, replace_prefix: /, backend: app}
  - {path_prefix: /any, replace_path: /one, backend: app, request_headers: {set: {Host: inner.example}}}
  - {host: plain, backend: app}
"#;
        apply(
            &mut proxy,
            &(frontend.to_owned() + &echo_backends(&[("app", "")]).await),
            1,
        )
        .await;
        let robots = get("a/robots.txt", &[]).await;
        assert_eq!(
            (robots.status, robots.body.as_str()),
            (200, "it's %[src] ${HOME} #\n")
        );
        assert_eq!(robots.header("content-type"), Some("text/x-robots"));
        assert_eq!(get("a/", &[]).await.body, "no such site");
        for (url, expected) in [
            ("private/robots.txt", "403"),
            ("a/gone", "410"),
            ("a/older", "404"),
            ("a/old", "app /v2/%41"),
            ("a/old/x?y=1", "app /v2/%41/x?y=1"),
            ("a/old/../x", "400"),
            ("a/old/%252e%252e%252fx", "400"),
            ("a/root", "app /"),
            ("a/root/x", "app /x"),
            ("a/any/x?y", "app /one?y"),
            ("plain/x", "app /x"),
        ] {
            assert_eq!(get(url, &[]).await.summary(), expected, "{url}");
        }
        assert!(
            get("a/any", &[])
                .await
                .body
                .contains("\r\nhost: inner.example\r\n")
        );
        assert!(
            get("plain/", &[])
                .await
                .body
                .contains("\r\nhost: plain\r\n")
        );
    });
}

async fn count_servers(requests: usize, headers: &[&str]) -> BTreeMap<String, usize> {
    let mut counts = BTreeMap::new();
    for _ in 0..requests {
        *counts
            .entry(get("a/", headers).await.summary())
            .or_default() += 1;
    }
    counts
}

#[test]
fn split_follows_the_weights_and_a_cookie_keeps_the_client() {
    sandboxed(async || {
        let (_home, mut proxy) = Home::with_proxy().await;
        let backends = echo_backends(&[("a", ""), ("b", ""), ("c", "")]).await;
        let spec = |route: &str| {
            format!(
                "version: 1\nfrontends:\n- {{name: web, binds: [{{port: 8080}}], default_backend: c, routes: [{{{route}, share_by: cookie}}]}}\n{backends}"
            )
        };
        let cookie_for = async |server: &str| {
            for _ in 0..1_000 {
                let response = get("a/", &[]).await;
                if response.header("x-app") == Some(server) {
                    return format!(
                        "Cookie: {}",
                        response.headers["set-cookie"].split(';').next().unwrap()
                    );
                }
            }
            panic!("no request reached {server}");
        };
        let only = |server: &str| BTreeMap::from([(format!("{server} /"), 60)]);

        apply(&mut proxy, &spec("split: {a: 7, b: 2, c: 1}"), 1).await;
        let counts = count_servers(1_000, &[]).await;
        // Each range spans six standard deviations on both sides.
        for (server, expected) in [("a /", 610..790), ("b /", 120..280), ("c /", 40..160)] {
            assert!(expected.contains(&counts[server]), "{counts:?}");
        }
        let cookie = cookie_for("b").await;
        assert_eq!(count_servers(60, &[&cookie]).await, only("b"));
        assert_eq!(get("a/", &[&cookie]).await.header("set-cookie"), None);

        // The client stays while its backend has a share.
        for (sequence, weights, expected) in
            [(2, "a: 99, b: 1, c: 0", "b"), (3, "a: 1, b: 0, c: 0", "a")]
        {
            let applied = apply(
                &mut proxy,
                &spec(&format!("split: {{{weights}}}")),
                sequence,
            )
            .await;
            assert_eq!(applied.change, ApplyMethod::Runtime, "{applied:?}");
            assert_eq!(count_servers(60, &[&cookie]).await, only(expected));
        }

        // With `share`, the clients that do not take the route stay too.
        apply(&mut proxy, &spec("share: 50, backend: a"), 4).await;
        for server in ["a", "c"] {
            assert_eq!(
                count_servers(60, &[&cookie_for(server).await]).await,
                only(server)
            );
        }
    });
}

/// A client that keeps its cookies, and whose address a trusted proxy reports.
struct Browser {
    address: u8,
    cookies: BTreeMap<String, String>,
}

impl Browser {
    fn new(address: u8) -> Self {
        Self {
            address,
            cookies: BTreeMap::new(),
        }
    }

    /// Requests `path`, and returns the name of the server that has responded.
    async fn visit(&mut self, path: &str) -> String {
        let cookies = self
            .cookies
            .iter()
            .map(|(name, value)| format!("{name}={value}"));
        let cookies = format!("Cookie: {}", Vec::from_iter(cookies).join("; "));
        let address = format!("X-Forwarded-For: 192.0.2.{}", self.address);
        let response = get(&format!("a{path}"), &[&cookies, &address]).await;
        let cookie = response
            .header("set-cookie")
            .and_then(|cookie| cookie.split(';').next()?.split_once('='));
        self.cookies
            .extend(cookie.map(|(name, value)| (name.to_owned(), value.to_owned())));
        response.headers["x-app"].clone()
    }
}

/// Returns a spec with the `routes`, each of which is a path prefix and further fields. The default backend is `b`.
fn split_spec(routes: &[(&str, &str)], backends: &str) -> String {
    let routes = routes
        .iter()
        .map(|(prefix, fields)| format!("{{path_prefix: {prefix}, {fields}}}"));
    let routes = Vec::from_iter(routes).join(", ");
    format!(
        "version: 1
frontends: [{{name: web, binds: [{{port: 8080}}], forwarded: {{trusted: [127.0.0.1]}}, routes: [{routes}], default_backend: b}}]
{backends}"
    )
}

#[test]
fn splits_with_the_same_backends_agree_on_each_client() {
    sandboxed(async || {
        let (_home, mut proxy) = Home::with_proxy().await;
        let backends = echo_backends(&[("a", ""), ("b", ""), ("c", "")]).await;
        let (by_cookie, by_address) = (
            "split: {a: 1, b: 1}, share_by: cookie",
            "split: {a: 1, b: 1}, share_by: address",
        );
        let (share_by_cookie, share_by_address) = (
            "share: 50, backend: a, share_by: cookie",
            "share: 50, backend: a, share_by: address",
        );
        // The fields of two routes, and the pairs of servers that clients get from them.
        for (sequence, (api, site, expected)) in (1..).zip([
            (by_cookie, by_cookie, "aa bb"),
            (by_address, by_address, "aa bb"),
            (share_by_cookie, share_by_cookie, "aa bb"),
            (share_by_address, share_by_address, "aa bb"),
            (
                "split: {a: 3, b: 1}, share_by: address",
                by_address,
                "aa ab bb",
            ),
            ("split: {a: 1, b: 0}, share_by: cookie", by_cookie, "aa ab"),
            (
                "split: {a: 1, c: 1}, share_by: address",
                by_address,
                "aa ab ca cb",
            ),
        ]) {
            let spec = split_spec(&[("/api", api), ("/", site)], &backends);
            apply(&mut proxy, &spec, sequence).await;
            let mut pairs = BTreeSet::new();
            for address in 0..50 {
                let mut browser = Browser::new(address);
                let first = browser.visit(["/", "/api"][usize::from(address % 2)]).await;
                let (api, site) = (browser.visit("/api").await, browser.visit("/").await);
                assert_eq!(&first, [&site, &api][usize::from(address % 2)], "{spec}");
                pairs.insert(api + &site);
            }
            assert_eq!(Vec::from_iter(pairs).join(" "), expected, "{spec}");
        }
    });
}

#[test]
fn client_keeps_its_side_while_splits_are_added_changed_and_removed() {
    sandboxed(async || {
        let (home, mut proxy) = Home::with_proxy().await;
        let backends = echo_backends(&[("a", ""), ("b", "")]).await;
        let (even, uneven) = (
            "split: {a: 1, b: 1}, share_by: cookie",
            "split: {a: 99, b: 1}, share_by: cookie",
        );
        // Release 0.5.0 has set this cookie for the prefix `/`.
        let mut browser = Browser::new(1);
        browser
            .cookies
            .insert("hafleet-91423d8c".into(), "b".into());
        for (sequence, (routes, change)) in (1..).zip([
            (&[("/", uneven)][..], None),
            (&[("/api", uneven), ("/", uneven)], None),
            (&[("/api", even), ("/", even)], Some(ApplyMethod::Runtime)),
            (&[("/api", uneven), ("/", even)], None),
            (&[("/api", uneven)], None),
        ]) {
            let applied = apply(&mut proxy, &split_spec(routes, &backends), sequence).await;
            assert!(
                change.is_none_or(|change| change == applied.change),
                "{applied:?}"
            );
            assert_eq!(browser.visit("/api").await, "b", "{routes:?}");
        }
        assert_eq!(browser.cookies.len(), 2);

        // The cookie does not bring a route's actions to requests that miss the route.
        let rewriting = format!("{even}, replace_path: /new");
        let spec = split_spec(&[("/api", &rewriting), ("/app", even)], &backends);
        apply(&mut proxy, &spec, 6).await;
        let cookies = browser.cookies.keys().map(|name| format!("{name}=b"));
        let cookies = format!("Cookie: {}", Vec::from_iter(cookies).join("; "));
        for (url, expected) in [("a/api", "b /new"), ("a/app", "b /app"), ("a/x", "b /x")] {
            assert_eq!(get(url, &[&cookies]).await.summary(), expected);
        }

        // A routing test can still select a side with the cookie. Without it, the dry run would select `a`.
        let mut test = RouteTest::for_url("http://a:8080/api");
        test.headers
            .insert("Cookie".into(), cookies["Cookie: ".len()..].into());
        let traces = trace_requests(&home, &spec, &[test]).await;
        assert_eq!(traces[0][0].backend.as_deref(), Some("b"));
    });
}

#[test]
fn split_cookie_has_the_configured_same_site() {
    sandboxed(async || {
        let (_home, mut proxy) = Home::with_proxy().await;
        let routes = [
            ("/default", "split: {b: 1}, share_by: cookie"),
            (
                "/strict",
                "split: {b: 1}, share_by: cookie, same_site: strict",
            ),
            ("/none", "split: {b: 1}, share_by: cookie, same_site: none"),
        ];
        let backends = echo_backends(&[("b", "")]).await;
        apply(&mut proxy, &split_spec(&routes, &backends), 1).await;
        for ((path, _), expected) in routes.iter().zip(["Lax", "Strict", "None; Secure"]) {
            let cookie = &get(&format!("a{path}"), &[]).await.headers["set-cookie"];
            let expected = format!("=b; Path=/; HttpOnly; SameSite={expected}");
            assert!(cookie.ends_with(&expected), "{cookie}");
        }
    });
}
