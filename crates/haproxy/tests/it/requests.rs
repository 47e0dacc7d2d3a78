//! Frontend request processing: forwarding headers, access control, rate limits, header rules, redirects and logging.

use std::time::Duration;

use hafleet_model::report::ApplyMethod;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpStream, UdpSocket};

use crate::harness::{Home, apply, sandboxed, wait_until};
use crate::web::{Response, curl, http_get};

const WEB: &str = "http://127.0.0.1:8080";
/// A frontend field that lets tests choose the client address with `X-Forwarded-For`.
const TRUST_LOCALHOST: &str = "forwarded: {trusted: [127.0.0.1]}\n  ";
/// The SHA-512 crypt hash of `s3cret word`.
const PASSWORD_HASH: &str = "$6$saltsalt$A8r6jSkJP7BHLY23HRRfR.EhZ3aw17xdAOlPURxPmbT7v6cX9TZmFz664wGl7n5afmCpoMx5bAHeJNR7bkjf51";
/// The short form of curl's `--next`, which starts another request on the same connection.
const CURL_NEXT_REQUEST: &str = "-:";

/// Builds a spec with `fields` added to the frontend. The backend echoes request headers in the format
/// `<X-Forwarded-For> <X-Forwarded-Proto> <X-Forwarded-Host> <X-Forwarded-Port>|<Forwarded>|<X-Set>`.
fn spec(fields: &str) -> String {
    format!(
        r#"version: 1
frontends:
- name: web
  binds: [{{port: 8080}}, {{port: 8443, tls: {{certificates: [site.pem]}}}}]
  default_backend: echo
  {fields}
backends:
- name: echo
  raw:
  - >-
    http-request return status 200 content-type text/plain lf-string
    "%[req.fhdr(x-forwarded-for)] %[req.fhdr(x-forwarded-proto)] %[req.fhdr(x-forwarded-host)] %[req.fhdr(x-forwarded-port)]|%[req.fhdr(forwarded)]|%[req.fhdr(x-set)]"
"#
    )
}

/// Returns the value of the header `name` (in lower case), or an empty string if it is absent.
fn header<'a>(response: &'a Response, name: &str) -> &'a str {
    response.headers.get(name).map_or("", String::as_str)
}

/// Returns the status for a request with `X-Forwarded-For: <address>`. The spec must include [`TRUST_LOCALHOST`].
fn status_for_client(address: &str, curl_options: &[&str], path: &str) -> u16 {
    let forwarded_for = format!("X-Forwarded-For: {address}");
    let url = format!("{WEB}{path}");
    let arguments = [&["-H", &forwarded_for], curl_options, &[&url]].concat();
    curl(&arguments).status
}

#[test]
fn forwarded_headers_are_accepted_only_from_trusted_proxies() {
    sandboxed(async || {
        let (home, mut proxy) = Home::with_proxy().await;
        home.write_certificate("site.pem", "site.example");
        let forged = [
            "-H",
            "X-Forwarded-For: 6.6.6.6, 192.0.2.9, 10.1.1.1",
            "-H",
            "X-Forwarded-Proto: https",
            "-H",
            "Forwarded: for=6.6.6.6",
            "-H",
            "Host: shop.example",
        ];
        let echoed = |url: &str| curl(&[&forged[..], &[url]].concat()).body;
        apply(&mut proxy, &spec(""), 1).await;
        assert_eq!(
            echoed(WEB),
            "6.6.6.6, 192.0.2.9, 10.1.1.1 https  |for=6.6.6.6|",
            "headers are unchanged without `forwarded`"
        );

        apply(&mut proxy, &spec("forwarded: {}"), 2).await;
        assert_eq!(echoed(WEB), "127.0.0.1 http shop.example 8080||");
        let over_tls = echoed("https://127.0.0.1:8443");
        assert_eq!(over_tls, "127.0.0.1 https shop.example 8443||");

        apply(&mut proxy, &spec("forwarded: {trusted: [10.0.0.0/8]}"), 3).await;
        assert_eq!(
            echoed(WEB),
            "127.0.0.1 http shop.example 8080||",
            "localhost is not a trusted proxy"
        );

        let with_localhost_trusted = "forwarded: {trusted: [10.0.0.0/8, 127.0.0.1]}";
        let applied = apply(&mut proxy, &spec(with_localhost_trusted), 4).await;
        assert_eq!(applied.change, ApplyMethod::Runtime, "{applied:?}");
        assert_eq!(
            echoed(WEB),
            "192.0.2.9 https shop.example 443||",
            "the client is the last untrusted address in X-Forwarded-For"
        );

        for (forwarded_for, client) in [
            ("6.6.6.6, [2001:db8::7]:4711", "2001:db8::7"),
            ("6.6.6.6, [2001:db8::7], 10.1.1.1:80", "2001:db8::7"),
            ("6.6.6.6, 192.0.2.9:4711", "192.0.2.9"),
            (r#"", 192.0.2.9"#, "192.0.2.9"),
            (r#"6.6.6.6, "a\", 192.0.2.9, 10.1.1.1"#, "192.0.2.9"),
            ("6.6.6.6, unknown", "127.0.0.1"),
            ("6.6.6.6, 10.2.2.2, unknown, 10.1.1.1", "10.1.1.1"),
        ] {
            let body = curl(&["-H", &format!("X-Forwarded-For: {forwarded_for}"), WEB]).body;
            assert_eq!(body.split(' ').next(), Some(client), "{forwarded_for}");
        }

        // A proxy can reuse one connection for several clients, so the client address must be determined per request.
        let second_url = format!("{WEB}/2");
        let two_requests = [
            &forged[..],
            &[
                WEB,
                CURL_NEXT_REQUEST,
                "-s",
                "-H",
                "X-Forwarded-For: 192.0.2.10",
                &second_url,
            ],
        ];
        let both = curl(&two_requests.concat()).body;
        assert!(both.contains("192.0.2.10 http 127.0.0.1:8080"), "{both}");
    });
}

#[test]
fn lookalikes_of_generated_headers_are_deleted() {
    sandboxed(async || {
        let (home, mut proxy) = Home::with_proxy().await;
        home.write_certificate("site.pem", "site.example");
        let text = spec("forwarded: true")
            .replace(
                "[site.pem]",
                "[site.pem], client_ca: site.pem, client_header: X-Client_DN",
            )
            .replace("%[req.fhdr(x-set)]", "%[req.hdr_names],");
        apply(&mut proxy, &text, 1).await;
        let is_forwarded = |name: &str| {
            let body = curl(&["-H", &format!("{name}: forged"), WEB]).body;
            body.contains(&format!(",{},", name.to_lowercase()))
        };
        let lookalikes = "X_Forwarded_For X-Forwarded_Host X_Forwarded-Proto X.Forwarded.Port X_Real_IP x-real_ip \
            X-Client_DN X-Client-DN X_Client_DN";
        for name in lookalikes.split(' ') {
            assert!(!is_forwarded(name), "{name}");
        }
        for name in ["Api_Key", "X_Forwarded_User", "X_Client_DN_2"] {
            assert!(is_forwarded(name), "{name}");
        }
    });
}

#[test]
fn trickled_request_headers_time_out() {
    sandboxed(async || {
        let (home, mut proxy) = Home::with_proxy().await;
        home.write_certificate("site.pem", "site.example");
        apply(&mut proxy, &spec("timeouts: {client: 1s}"), 1).await;
        let mut stream = TcpStream::connect("127.0.0.1:8080").await.unwrap();
        stream.write_all(b"GET / HTTP/1.1\r\nX: ").await.unwrap();
        // Each byte restarts the `client` timeout.
        wait_until("HAProxy gives up on the request", async || {
            let is_closed = stream.write_all(b"x").await.is_err();
            let response = tokio::time::timeout(Duration::from_millis(100), stream.read_u8());
            is_closed || response.await.is_ok()
        })
        .await;
    });
}

#[test]
fn access_is_controlled_by_cidr_and_password() {
    sandboxed(async || {
        let (home, mut proxy) = Home::with_proxy().await;
        home.write_certificate("site.pem", "site.example");
        let blocked = home.path().join("blocked.lst");
        std::fs::write(&blocked, "198.51.100.0/24\r\n").unwrap();
        let access = |denied: &str| {
            let blocked = blocked.display();
            spec(&format!(
                "{TRUST_LOCALHOST}access:\n  - {{deny: [{denied}], deny_file: {blocked}}}\n  \
                 - {{path_prefix: /admin, allow: [10.0.0.0/8, '2001:db8::/32']}}\n  \
                 - {{path_prefix: /staff, realm: \"Staff's \\\"own\\\"\", without_password: [10.0.0.0/8], users: \
                 {{ada: {PASSWORD_HASH}}}}}"
            ))
        };
        apply(&mut proxy, &access("192.0.2.0/25"), 1).await;
        for (client, path, expected) in [
            ("192.0.2.9", "/", 403),
            ("192.0.2.200", "/", 200),
            ("198.51.100.7", "/", 403),
            ("203.0.113.1", "/admin/x", 403),
            ("203.0.113.1", "/administration", 200),
            ("10.9.9.9", "/admin", 200),
            ("2001:db8::7", "/admin", 200),
            ("203.0.113.1", "/staff", 401),
            ("10.9.9.9", "/staff", 200),
        ] {
            assert_eq!(
                status_for_client(client, &[], path),
                expected,
                "{client} {path}"
            );
        }

        let status_with =
            |credentials| status_for_client("203.0.113.1", &["-u", credentials], "/staff/x");
        assert_eq!(
            (status_with("ada:s3cret word"), status_with("ada:other")),
            (200, 401)
        );
        let response = curl(&[
            "-H",
            "X-Forwarded-For: 203.0.113.1",
            &format!("{WEB}/staff"),
        ]);
        assert!(header(&response, "www-authenticate").contains("Staff's"));

        let applied = apply(&mut proxy, &access("192.0.2.0/24"), 2).await;
        assert_eq!(applied.change, ApplyMethod::Runtime, "{applied:?}");
        assert_eq!(status_for_client("192.0.2.200", &[], "/"), 403);
    });
}

#[test]
fn comma_in_host_header_does_not_bypass_host_rules() {
    sandboxed(async || {
        let (home, mut proxy) = Home::with_proxy().await;
        home.write_certificate("site.pem", "site.example");
        let rules = [
            "access: [{host: admin.example, allow: [10.0.0.0/8]}]",
            "rate_limits: [{host: admin.example, requests: 100, per: 1m}]",
        ];
        for (rule, revision) in rules.into_iter().zip(1..) {
            apply(&mut proxy, &spec(rule), revision).await;
            let status_for = |header| status_for_client("203.0.113.1", &["-H", header], "/");
            assert_eq!(status_for("Host: other.example"), 200, "{rule}");
            assert_eq!(status_for("Host: admin.example,x"), 400, "{rule}");
        }
    });
}

#[test]
fn rate_limits_return_429() {
    let count_rejected = true;
    sandboxed(async || assert_rate_limits(count_rejected).await);
}

#[test]
fn rate_limits_return_429_if_rejections_are_not_counted() {
    let count_rejected = false;
    sandboxed(async || assert_rate_limits(count_rejected).await);
}

/// Checks rate limits per client address, per header value and per path. If `count_rejected` is true, rejected requests
/// count towards the limits too.
async fn assert_rate_limits(count_rejected: bool) {
    let (home, mut proxy) = Home::with_proxy().await;
    home.write_certificate("site.pem", "site.example");
    let limits = |max_requests: u32| {
        spec(&format!(
                "{TRUST_LOCALHOST}rate_limits:\n  - {{requests: {max_requests}, per: 1m, except_networks: [10.0.0.0/8], except_paths: [/assets]}}\n  \
                 - {{requests: 1, per: 1m, by: header, header: X-Key, path_prefix: /api}}\n  \
                 - {{requests: 2, per: 1m, by: path, path_prefix: /search}}"
            ).replace("per: 1m", &format!("per: 1m, count_rejected: {count_rejected}")))
    };
    apply(&mut proxy, &limits(3), 1).await;
    let statuses = |client: &str, curl_options: &[&str], path: &str, count: usize| -> Vec<u16> {
        (0..count)
            .map(|_| status_for_client(client, curl_options, path))
            .collect()
    };
    assert_eq!(
        statuses("192.0.2.1", &[], "/", 5),
        [200, 200, 200, 429, 429]
    );
    assert_eq!(
        statuses("192.0.2.2", &[], "/", 1),
        [200],
        "each client has its own limit"
    );
    assert_eq!(
        statuses("10.0.0.1", &[], "/", 5),
        [200; 5],
        "exempt network"
    );
    assert_eq!(
        statuses("192.0.2.3", &[], "/assets/x", 5),
        [200; 5],
        "exempt path"
    );
    let key = ["-H", "X-Key: a, b"];
    assert_eq!(
        statuses("10.0.0.1", &key, "/api", 2),
        [200, 429],
        "limit by header"
    );
    assert_eq!(
        statuses("10.0.0.1", &["-H", "X-Key: b"], "/api", 1),
        [200],
        "each header value has its own limit"
    );
    assert_eq!(
        statuses("10.0.0.1", &[], "/search?q=1", 3),
        [200, 200, 429],
        "limit by path"
    );

    // Raising the limit needs no reload, and admits the client that was rejected.
    let applied = apply(&mut proxy, &limits(100), 2).await;
    assert_eq!(applied.change, ApplyMethod::Runtime, "{applied:?}");
    assert_eq!(statuses("192.0.2.1", &[], "/", 1), [200]);
}

async fn get(path: &str) -> Response {
    let address = "127.0.0.1:8080".parse().unwrap();
    http_get(address, "a", path, "").await.unwrap()
}

#[test]
fn client_over_limit_is_locked_out_only_if_rejections_count() {
    sandboxed(async || {
        let (home, mut proxy) = Home::with_proxy().await;
        home.write_certificate("site.pem", "site.example");
        let limits = "rate_limits:\n  - {requests: 5, per: 1s, path_prefix: /login}\n  \
            - {requests: 5, per: 1s, path_prefix: /api, count_rejected: false}\n  \
            - {requests: 1, per: 1s, path_prefix: /one, count_rejected: false}";
        apply(&mut proxy, &spec(limits), 1).await;
        // The client sends 20 requests per second to each path, for 5 s.
        let mut served = [0; 3];
        let mut ticks = tokio::time::interval(Duration::from_millis(50));
        for _ in 0..100 {
            ticks.tick().await;
            for (path, count) in ["/login", "/api", "/one"].into_iter().zip(&mut served) {
                *count += u32::from(get(path).await.status == 200);
            }
        }
        // The `/login` limit counts rejected requests, so the client stays over it and is served only at the start. The
        // other limits admit 5 and 1 requests per second, or about 25 and 5 in total.
        assert!(matches!(served, [5..=10, 20..=30, 4..=6]), "{served:?}");
    });
}

#[test]
fn client_that_honours_retry_after_is_served() {
    sandboxed(async || {
        let (home, mut proxy) = Home::with_proxy().await;
        home.write_certificate("site.pem", "site.example");
        let limits = "error_pages: {429: <p>Slow down</p>}\n  rate_limits:\n  \
            - {requests: 3, per: 1500ms, path_prefix: /api, count_rejected: false}\n  \
            - {requests: 2, per: 1s, path_prefix: /api/login}\n  \
            - {requests: 2, per: 1s, path_prefix: /form}";
        apply(&mut proxy, &spec(limits), 1).await;
        // These requests match both `/api` and `/api/login`. The `/api/login` limit admits 2 and rejects the rest. Only
        // those 2 count towards the `/api` limit of 3, so one more request is served.
        for _ in 0..10 {
            get("/api/login").await;
        }
        assert_eq!(get("/api").await.status, 200);

        // The `/form` limit counts rejections, and the `/api` limit does not. In both cases, a client that is far over
        // the limit is served again after waiting for `Retry-After`.
        for path in ["/api", "/form"] {
            for _ in 0..50 {
                get(path).await;
            }
            let rejected = get(path).await;
            assert_eq!(
                (rejected.status, &*rejected.body),
                (429, "<p>Slow down</p>")
            );
            assert_eq!(header(&rejected, "retry-after"), "2", "{path}");
            tokio::time::sleep(Duration::from_secs(2)).await;
            let served = get(path).await;
            assert_eq!((served.status, header(&served, "retry-after")), (200, ""));
        }
    });
}

#[test]
fn retry_after_covers_every_exceeded_limit() {
    sandboxed(async || {
        let (home, mut proxy) = Home::with_proxy().await;
        home.write_certificate("site.pem", "site.example");
        let limits = "rate_limits:\n  \
            - {requests: 2, per: 1m, count_rejected: false}\n  \
            - {requests: 2, per: 1h, count_rejected: false, scope: fleet}";
        apply(&mut proxy, &spec(limits), 1).await;
        for _ in 0..2 {
            assert_eq!(get("/").await.status, 200);
        }
        // Both limits are exceeded, so `Retry-After` is the longer wait, that of the fleet-wide limit. This node's
        // counter expires after 7200 s (twice `per`). Its copy of the other nodes' count expires up to 5 s later
        // (`PEER_COUNT_EXPIRY`).
        assert_eq!(header(&get("/").await, "retry-after"), "7205");
    });
}

#[test]
fn header_rules_compression_hsts_and_cors_apply() {
    sandboxed(async || {
        let (home, mut proxy) = Home::with_proxy().await;
        home.write_certificate("site.pem", "site.example");
        let fields = r#"request_headers: {set: {X-Set: "it's # \"5%\" $HOME \\n { }"}}
  response_headers: {set: {X-Frame-Options: DENY}, add: {X-More: a, x-more2: "-f /x"}, remove: [Content-Type]}
  hsts: {subdomains: true}
  compression: {}
  routes: [{path_prefix: /page, backend: page}]
  cors: {origins: ["https://app.example", "http://localhost:3000"], credentials: true, expose: [X-Total]}"#;
        let origin_frontend = "- {name: origin, binds: [{port: 9000}], raw: [http-request return status 200 content-type text/html string text]}\n";
        let page_backend = "- {name: page, servers: [{name: a, address: 127.0.0.1, port: 9000}]}\n";
        let text = spec(fields).replace(
            "backends:\n",
            &format!("{origin_frontend}backends:\n{page_backend}"),
        );
        apply(&mut proxy, &text, 1).await;

        // Header values are literal: HAProxy does not interpret their quotes, variables or flags.
        let response = curl(&["-H", "Accept-Encoding: gzip", WEB]);
        assert!(
            response.body.ends_with(r#"|it's # "5%" $HOME \n { }"#),
            "{response:?}"
        );
        assert_eq!(header(&response, "x-frame-options"), "DENY");
        assert_eq!(header(&response, "x-more2"), "-f /x");
        assert_eq!(header(&response, "content-type"), "");
        assert_eq!(
            header(&response, "strict-transport-security"),
            "",
            "HSTS requires TLS"
        );
        assert_eq!(
            header(&response, "access-control-allow-origin"),
            "",
            "the request had no Origin header"
        );

        // HAProxy does not compress responses that it generates, so request `/page`, which is routed to a server.
        let served = curl(&["-H", "Accept-Encoding: gzip", &format!("{WEB}/page")]);
        assert_eq!(header(&served, "content-encoding"), "gzip");

        let over_tls = curl(&["https://127.0.0.1:8443"]);
        let expected = "max-age=31536000; includeSubDomains";
        assert_eq!(header(&over_tls, "strict-transport-security"), expected);

        let origin = "Origin: https://app.example";
        let cors_response = curl(&["-H", origin, WEB]);
        let allowed_origin =
            |response: &Response| header(response, "access-control-allow-origin").to_owned();
        assert_eq!(allowed_origin(&cors_response), "https://app.example");
        assert_eq!(
            header(&cors_response, "access-control-allow-credentials"),
            "true"
        );
        assert_eq!(header(&cors_response, "vary"), "Origin");

        let preflight_arguments = ["-X", "OPTIONS", "-H", "Access-Control-Request-Method: PUT"];
        let headers = ["-H", "Access-Control-Request-Headers: x-a, x-b"];
        let preflight =
            |origin| curl(&[&preflight_arguments[..], &headers, &["-H", origin, WEB]].concat());
        let response = preflight(origin);
        assert_eq!(
            (response.status, allowed_origin(&response).as_str()),
            (204, "https://app.example")
        );
        assert_eq!(
            header(&response, "access-control-allow-headers"),
            "x-a, x-b"
        );
        assert!(header(&response, "access-control-allow-methods").contains("PUT"));
        // A preflight request from an origin that is not listed reaches the backend, and gets no CORS headers.
        let disallowed = preflight("Origin: https://evil.example");
        assert_eq!(
            (disallowed.status, allowed_origin(&disallowed).as_str()),
            (200, "")
        );
    });
}

#[test]
fn redirect_rules_set_the_expected_location() {
    sandboxed(async || {
        let (home, mut proxy) = Home::with_proxy().await;
        home.write_certificate("site.pem", "site.example");
        let fields = format!(
            "{TRUST_LOCALHOST}redirects:\n  \
             - {{host: example.com, www: add, code: 301}}\n  \
             - {{www: remove, host: www.other.example}}\n  \
             - {{path: /, location: /start}}\n  \
             - {{path_prefix: /old/, replace_prefix: /new}}\n  \
             - {{path_prefix: /shop, replace_prefix: /}}\n  \
             - {{path: /app, location: /app/, keep_query: true}}\n  \
             - {{path: /find, location: '/s?in=a%20b#top', keep_query: true}}\n  \
             - {{host: moved.example, prefix: 'https://new.example/'}}\n  \
             - {{scheme: https, except_paths: [/.well-known/acme-challenge, /start], except_hosts: [plain.example]}}"
        );
        apply(&mut proxy, &spec(&fields), 1).await;
        let location_or_status = |host: &str, path: &str, scheme: &str| {
            let host = format!("Host: {host}");
            let scheme = format!("X-Forwarded-Proto: {scheme}");
            let url = format!("{WEB}{path}");
            let response = curl(&["--path-as-is", "-H", &host, "-H", &scheme, &url]);
            match header(&response, "location") {
                "" => response.status.to_string(),
                location => location.to_owned(),
            }
        };
        for (host, path, scheme, expected) in [
            (
                "example.com",
                "/a?b",
                "https",
                "https://www.example.com/a?b",
            ),
            (
                "example.com:8080",
                "/a",
                "http",
                "http://www.example.com:8080/a",
            ),
            (
                "WWW.other.example",
                "/a",
                "https",
                "https://other.example/a",
            ),
            ("x.example", "/", "http", "/start"),
            ("x.example", "/old/a/b?c=d", "http", "/new/a/b?c=d"),
            ("x.example", "/old?c", "http", "/new?c"),
            ("x.example", "/older", "https", "200"),
            ("x.example", "/shop/a", "http", "/a"),
            // The location must not be `//evil.example/a`, which would redirect to another host.
            (
                "x.example",
                "/shop//evil.example/a",
                "http",
                "/evil.example/a",
            ),
            ("x.example", "/shop", "http", "/"),
            ("x.example", "/?a", "http", "/start"),
            ("x.example", "/app", "http", "/app/"),
            ("x.example", "/app?a=%26&b", "http", "/app/?a=%26&b"),
            ("x.example", "/find", "http", "/s?in=a%20b#top"),
            ("x.example", "/find?q=1", "http", "/s?in=a%20b&q=1#top"),
            ("moved.example", "/a?b", "http", "https://new.example/a?b"),
            ("x.example", "/a", "http", "https://x.example/a"),
            ("x.example", "/a", "https", "200"),
            ("x.example", "/.well-known/acme-challenge/t", "http", "200"),
            ("plain.example", "/a", "http", "200"),
        ] {
            assert_eq!(
                location_or_status(host, path, scheme),
                expected,
                "{host}{path} over {scheme}"
            );
        }
    });
}

#[test]
fn requests_are_logged_as_json_or_clf() {
    sandboxed(async || {
        let (home, mut proxy) = Home::with_proxy().await;
        home.write_certificate("site.pem", "site.example");
        let logs = UdpSocket::bind("127.0.0.1:0").await.unwrap();
        let target = logs.local_addr().unwrap();
        let fields = format!("{TRUST_LOCALHOST}log: {{target: '{target}', format: json}}");
        apply(&mut proxy, &spec(&fields), 1).await;
        // The URL and the user agent need JSON escaping. The URL also exceeds HAProxy's default log line length.
        let url = format!("{WEB}/a%22?q=\"x\\{}", "y".repeat(1500));
        let user_agent = "Mozilla/5.0 (KHTML, like \"Gecko\") \\";
        let response = curl(&[
            "-g",
            "-A",
            user_agent,
            "-H",
            "X-Forwarded-For: 192.0.2.9",
            &url,
        ]);
        assert_eq!(response.status, 200);
        let mut bytes = vec![0; 65536];
        let mut line = String::new();
        wait_until("the request is logged", async || {
            let length = logs.recv(&mut bytes).await.unwrap();
            line = String::from_utf8_lossy(&bytes[..length]).into_owned();
            line.contains("Mozilla")
        })
        .await;
        let json = &line[line.find('{').unwrap()..];
        let entry: serde_json::Value = serde_json::from_str(json.trim()).expect(json);
        assert_eq!(entry["client"], "192.0.2.9");
        assert_eq!(entry["user_agent"], user_agent);
        assert_eq!(
            (&entry["status"], &entry["method"]),
            (&200.into(), &"GET".into())
        );
        let path = entry["path"].as_str().unwrap();
        assert!(path.starts_with("/a%22?q=\"x\\yy") && path.len() > 1500);
        assert_eq!(entry["node"], "lb1");
        // The request ID is a UUID.
        assert_eq!(entry["request_id"].as_str().map(str::len), Some(36));
        for timer in ["request", "queue", "connect", "response", "transfer"] {
            assert!(entry[format!("{timer}_ms")].is_i64(), "{timer} in {entry}");
        }

        // JSON escapes each control character as six bytes. The resulting long log entry must not be truncated.
        let controls = "\u{1}".repeat(500);
        let long_url = format!("{WEB}/long{}", "/".repeat(2000));
        curl(&["-A", &controls, "-e", &controls, &long_url]);
        wait_until("the long request is logged", async || {
            let length = logs.recv(&mut bytes).await.unwrap();
            line = String::from_utf8_lossy(&bytes[..length]).into_owned();
            line.contains("long")
        })
        .await;
        let json = &line[line.find('{').unwrap()..];
        let entry: serde_json::Value = serde_json::from_str(json.trim()).expect(json);
        assert_eq!(entry["user_agent"], controls);

        let clf = format!("log: {{target: '{target}', format: clf}}");
        apply(&mut proxy, &spec(&clf), 2).await;
        curl(&[WEB]);
        wait_until("the request is logged in CLF", async || {
            let length = logs.recv(&mut bytes).await.unwrap();
            String::from_utf8_lossy(&bytes[..length]).contains("\"GET / HTTP/1.1\" 200")
        })
        .await;
    });
}
