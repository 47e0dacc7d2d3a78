//! A CORS policy has the same effect on every level, and never lets a request reach a server that it otherwise could not.

use hafleet_haproxy::Proxy;

use crate::harness::{Home, apply, sandboxed};
use crate::web::{Response, curl, echo_backends, get};

const ORIGIN: &str = "https://app.test";
const CORS: &str =
    "cors: {origins: ['https://App.test'], credentials: true, expose: [Retry-After, X-Id]}";
const PASSWORD: &str = "access: [{path_prefix: /private, users: {ada: \
    '$5$rounds=1000$spelling$7fJT3M/DA9FLdxwoaRDOO474g4dsob73noA7M9dp5p1'}}]";

/// Applies a frontend with the `fields`. The backend `shared` has a CORS policy, and `app` has none.
async fn serve(proxy: &mut Proxy, sequence: u64, fields: &[&str]) {
    let backends = echo_backends(&[("app", ""), ("shared", CORS)]).await;
    let spec = format!(
        "version: 1\nfrontends: [{{name: web, binds: [{{port: 8080}}], {}}}]\n{backends}",
        fields.join(", ")
    );
    apply(proxy, &spec, sequence).await;
}

async fn preflight(path: &str, method: &str, origin: &str) -> Response {
    let url = format!("127.0.0.1:8080{path}");
    let origin = format!("Origin: {origin}");
    let method = format!("Access-Control-Request-Method: {method}");
    let send = move || {
        curl(&[
            "-X",
            "OPTIONS",
            "-H",
            "Host: www.api.test",
            "-H",
            &origin,
            "-H",
            &method,
            &url,
        ])
    };
    tokio::task::spawn_blocking(send).await.unwrap()
}

fn allowed_origin(response: &Response) -> (u16, Option<&str>) {
    (
        response.status,
        response.header("access-control-allow-origin"),
    )
}

#[test]
fn policy_covers_preflights_and_rejections_on_every_level() {
    sandboxed(async || {
        let (_home, mut proxy) = Home::with_proxy().await;
        let route = |conditions: &str| {
            format!("routes: [{{{conditions}, backend: app, {CORS}}}], default_backend: app")
        };
        let levels = [
            format!("{CORS}, default_backend: app"),
            format!("host_policies: [{{hosts: [www.api.test], {CORS}}}], default_backend: app"),
            route("host: www.api.test"),
            route("host: '*.test'"),
            route("path_prefix: /"),
            route("methods: [GET, PUT]"),
            route("headers: {X-Key: secret}, cookies: {session: }"),
            format!("routes: [{{split: {{app: 1}}, {CORS}}}]"),
            "routes: [{methods: [GET, PUT], backend: shared}], default_backend: app".to_owned(),
            "default_backend: shared".to_owned(),
        ];
        for (sequence, level) in (1..).zip(&levels) {
            let limit =
                format!("rate_limits: [{{path: /limited/{sequence}, requests: 1, per: 1h}}]");
            serve(&mut proxy, sequence, &[PASSWORD, &limit, level]).await;
            for path in ["/public", "/private"] {
                let response = preflight(path, "PUT", ORIGIN).await;
                assert_eq!(
                    allowed_origin(&response),
                    (204, Some(ORIGIN)),
                    "{level} {path}"
                );
            }
            let foreign = preflight("/private", "PUT", "https://evil.test").await;
            assert_eq!(allowed_origin(&foreign), (401, None), "{level}");

            let origin = format!("Origin: {ORIGIN}");
            let headers = [&origin, "X-Key: secret", "Cookie: session=1"];
            let limited = format!("/limited/{sequence}");
            for (path, status) in [("/private", 401), (&limited, 200), (&limited, 429)] {
                let response = get(&format!("www.api.test{path}"), &headers).await;
                assert_eq!(allowed_origin(&response), (status, Some(ORIGIN)), "{level}");
                assert_eq!(
                    response.header("access-control-allow-credentials"),
                    Some("true")
                );
                assert_eq!(response.header("vary"), Some("Origin"), "{level}");
                let exposed = response.header("access-control-expose-headers");
                assert_eq!(
                    exposed.map(|names| names.replace(' ', "")).as_deref(),
                    Some("Retry-After,X-Id")
                );
            }
        }
    });
}

#[test]
fn policy_of_one_route_does_not_apply_to_another() {
    sandboxed(async || {
        let (_home, mut proxy) = Home::with_proxy().await;
        let routes = format!(
            "routes: [{{path_prefix: /private/admin, backend: app}}, \
             {{path_prefix: /private/files, methods: [DELETE], backend: app}}, \
             {{path_prefix: /own, methods: [OPTIONS], respond: {{status: 202}}}}, \
             {{methods: [PUT, DELETE], backend: app, {CORS}, response_headers: {{set: {{X-Route: api}}}}}}], \
             default_backend: app"
        );
        serve(&mut proxy, 1, &[PASSWORD, &routes]).await;
        for (path, method, expected) in [
            ("/private/api", "PUT", (204, Some(ORIGIN))),
            ("/private/api", "PATCH", (401, None)),
            ("/private/admin", "PUT", (401, None)),
            ("/private/files", "DELETE", (401, None)),
            ("/private/files", "PUT", (204, Some(ORIGIN))),
            ("/own", "PUT", (202, None)),
            // The server responds itself.
            ("/public", "PATCH", (200, None)),
        ] {
            let response = preflight(path, method, ORIGIN).await;
            assert_eq!(allowed_origin(&response), expected, "{method} {path}");
            assert_eq!(response.header("x-route").is_some(), response.status == 204);
        }

        // Only a preflight is exempt from the password.
        let headers = [
            &format!("Origin: {ORIGIN}"),
            "Access-Control-Request-Method: PUT",
        ];
        assert_eq!(get("www.api.test/private/api", &headers).await.status, 401);
        assert_eq!(
            allowed_origin(&get("www.api.test/public", &headers).await),
            (200, None)
        );
    });
}

#[test]
fn route_with_an_existing_policy_is_added_and_removed_without_a_reload() {
    sandboxed(async || {
        let (_home, mut proxy) = Home::with_proxy().await;
        let backends = echo_backends(&[("app", ""), ("shared", CORS)]).await;
        for (sequence, (route, status)) in (1..).zip([
            ("", 401),
            ("{path_prefix: /private, backend: shared}", 204),
            ("", 401),
        ]) {
            let spec = format!(
                "version: 1
frontends: [{{name: web, binds: [{{port: 8080}}], {PASSWORD}, routes: [{{host: other, backend: app, {CORS}}}, {route}], default_backend: app}}]
{backends}"
            );
            let outcome = apply(&mut proxy, &spec, sequence).await;
            assert_eq!(outcome.handover, None);
            assert_eq!(preflight("/private", "PUT", ORIGIN).await.status, status);
        }
    });
}

#[test]
fn preflight_obeys_address_rules_and_raw_routes() {
    sandboxed(async || {
        let (_home, mut proxy) = Home::with_proxy().await;
        let denied = "access: [{path_prefix: /private, deny: all}]";
        let raw = format!("{PASSWORD}, raw: ['use_backend app if {{ path_beg /private }}']");
        for (sequence, (fields, status)) in (1..).zip([(denied, 403), (&raw, 401)]) {
            serve(&mut proxy, sequence, &[fields, "default_backend: shared"]).await;
            let response = preflight("/private", "PUT", ORIGIN).await;
            assert_eq!(allowed_origin(&response), (status, None), "{fields}");
            assert_eq!(preflight("/public", "PUT", ORIGIN).await.status, 204);
        }
    });
}

#[test]
fn any_origin_is_also_allowed_in_responses_that_caches_reuse() {
    sandboxed(async || {
        let (_home, mut proxy) = Home::with_proxy().await;
        let routes = "routes: [{path_prefix: /, host: open, backend: app, cors: {origins: ['*'], expose: [ETag]}}]";
        serve(&mut proxy, 1, &[PASSWORD, routes, "default_backend: app"]).await;
        let response = get("open/a.png", &[]).await;
        assert_eq!(allowed_origin(&response), (200, Some("*")));
        assert_eq!(
            response.header("access-control-expose-headers"),
            Some("ETag")
        );
        assert_eq!(allowed_origin(&get("other/a.png", &[]).await), (200, None));

        let rejected = get("open/private", &["Origin: https://any.test"]).await;
        assert_eq!(allowed_origin(&rejected), (401, Some("*")));
        assert_eq!(rejected.header("access-control-allow-credentials"), None);
    });
}
