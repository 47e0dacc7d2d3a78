//! How access rules and rate limits match unusual paths and hosts, with and without PCRE.

use std::net::SocketAddr;
use std::os::unix::fs::PermissionsExt as _;

use hafleet_haproxy::Proxy;
use hafleet_model::spec::{load, warnings};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;

use crate::harness::{Home, apply, sandboxed};
use crate::web::{curl, served_by};

const WEB: SocketAddr = SocketAddr::new(std::net::IpAddr::V4(std::net::Ipv4Addr::LOCALHOST), 8080);

/// Builds a spec with `fields` added to the frontend. The backend responds with the path that it received.
fn spec(fields: &str) -> String {
    format!(
        "version: 1\nfrontends: [{{name: web, binds: [{{port: 8080}}], default_backend: echo, {fields}}}]\n\
         backends: [{{name: echo, raw: ['http-request return status 200 content-type text/plain lf-string %[path]']}}]"
    )
}

/// Asserts that each of the whitespace-separated `paths` gets `status` on `host`. Status 200 also requires that the
/// backend received the path unchanged.
async fn assert_status(host: &str, status: &str, paths: &str) {
    for path in paths.split_whitespace() {
        let expected = if status == "200" { path } else { status };
        assert_eq!(served_by(WEB, host, path).await, expected, "{host} {path}");
    }
}

/// Opens a `Proxy` whose HAProxy claims to be built without PCRE.
pub(crate) async fn proxy_without_pcre(home: &Home) -> Proxy {
    let binary = home.path().join("haproxy-without-pcre");
    let script = "#!/bin/sh\n[ \"$1\" = -vv ] && exec echo 'Built without PCRE or PCRE2 support'\nexec haproxy \"$@\"\n";
    std::fs::write(&binary, script).unwrap();
    std::fs::set_permissions(&binary, std::fs::Permissions::from_mode(0o755)).unwrap();
    let mut settings = home.settings();
    settings.binary = Some(binary);
    Proxy::open(settings).await.unwrap()
}

#[test]
fn access_rules_match_every_spelling_of_their_prefix() {
    sandboxed(async || {
        let (_home, mut proxy) = Home::with_proxy().await;
        let rules = "access: [{path_prefix: /admin, deny: [127.0.0.1]}, {path_prefix: /API/v1/Keys/, deny: [127.0.0.1]}, \
            {path_prefix: '/caf%C3%A9/100%25', deny: [127.0.0.1]}, {path_prefix: /rooms/%23ops, deny: [127.0.0.1]}, \
            {path_prefix: /c++, users: {ada: $6$a$b}}]";
        apply(&mut proxy, &spec(rules), 1).await;
        let denied = r"/admin /ADMIN/ //admin /%61dmin /%2561dmin /x/../admin /x/%2e%2e/admin /x/..;/admin /./admin
            /admin;v=1/x /admin%2Fx /admin\x /admin%00 /admin%0a /admin%3Fx //host/admin /%zz/../admin /admin/../x
            /api/v1/keys /api//v1;a/keys/x /api;a%2Fb/v1/keys /api;a\v1\keys /api//host/v1/keys /api/v1//host/keys
            /caf%c3%a9/100% /x/../caf%C3%A9/100%25 /rooms/%23ops /rooms/%23OPS/x /rooms/x/../%23ops";
        assert_status("a", "403", denied).await;
        assert_status("a", "401", "/C%2B+ /a%3F/../c++").await;
        let allowed = "/ /administration /x/admin /x/../y /a%2Fb /fetch/https://x//admin /x;v=1/admin /100% \
            /api/v1/keyring /api//v1/users /caf%C3%A8/100%25 /.well-known/x /rooms/general /rooms/%23random //keys/x /api/./keys \
            /img/https%3A%2F%2Fcdn%2Fadmin%2Fa.png%3Fv=1";
        assert_status("a", "200", allowed).await;
        assert_status("a", "400", "admin admin/x http:/admin */../admin").await;
        assert_status("a", "400", "/%%361dmin /%6%31dmin /admin%%32%66x").await;
        assert_status("a", "200", "/50%%20off").await;

        // These paths nearly fill HAProxy's buffer.
        for filler in ["%", "/", ";", "/;"] {
            let filler = filler.repeat(14_000 / filler.len());
            let paths = format!("/{filler}/../admin /api/;{filler}/v1/keys");
            assert_status("a", "403", &paths).await;
        }
    });
}

#[test]
fn regex_and_suffix_also_match_the_path_as_sent() {
    sandboxed(async || {
        let (_home, mut proxy) = Home::with_proxy().await;
        let rules = "access: [{path_regex: '^/projects/[^/]+/variables$', deny: all}, {path_regex: '^/a%2Cb', deny: all}, \
            {path_regex: ';debug', deny: all}, {path_regex: '^/id/[^a-z]', deny: all}, {path_suffix: [.bak], deny: all}]";
        apply(&mut proxy, &spec(rules), 1).await;
        let denied = "/projects/42/variables /projects/a%2Fb/variables /projects/a%2fb/%76ariables /Projects//a%2Fb/variables/
            /projects/%23a/%76ariables /a%2Cb /a%2cb /x;debug /id/A /x;y.bak /x%23y.BAK /x.bak/y";
        assert_status("a", "403", denied).await;
        let allowed = "/projects/a%2Fb/issues /projects/a/b/variables /x;v=1 /id/a /x.bakery";
        assert_status("a", "200", allowed).await;
    });
}

#[test]
fn encoded_percent_sign_is_ambiguous_only_if_it_starts_an_escape() {
    sandboxed(async || {
        let (_home, mut proxy) = Home::with_proxy().await;
        // A regex matches every ambiguous path.
        apply(
            &mut proxy,
            &spec("access: [{path_regex: never, deny: all}]"),
            1,
        )
        .await;
        let ordinary =
            "/Invoice%20%2312%2019%25%20VAT.pdf /a%3F100%25 /a;b%25c /a;b%25cz /a;%25%25";
        assert_status("a", "200", ordinary).await;
        let ambiguous = "/a;b%252fc /a;b%25%32Fc /a;b%252%66c /a;b%25%35%43c /a%253Bb /a%23b%2Fc";
        assert_status("a", "403", ambiguous).await;
    });
}

#[test]
fn access_rules_match_their_methods_in_any_case() {
    sandboxed(async || {
        let (_home, mut proxy) = Home::with_proxy().await;
        let rule = "access: [{methods: [DELETE, put, PROPFIND], deny: all}]";
        apply(&mut proxy, &spec(rule), 1).await;
        for (status, methods) in [
            (403, "DELETE delete Delete PUT put PROPFIND propFind"),
            (200, "GET get POST DELETES PROPPATCH"),
        ] {
            for method in methods.split(' ') {
                let response = curl(&["-X", method, &format!("http://{WEB}/")]);
                assert_eq!(response.status, status, "{method}");
            }
        }
    });
}

#[test]
fn rate_limits_count_every_spelling_and_exempt_only_unambiguous_paths() {
    sandboxed(async || {
        let (_home, mut proxy) = Home::with_proxy().await;
        let limits = "rate_limits: [{host: prefix, path_prefix: /login, requests: 1, per: 1h}, \
            {host: key, by: path, requests: 1, per: 1h}, {host: except, except_paths: [/Assets], requests: 1, per: 1h}]";
        apply(&mut proxy, &spec(limits), 1).await;
        assert_status("prefix", "200", "/login /other /other").await;
        assert_status("prefix", "429", "/LOGIN //login /x/../login").await;

        assert_status("key", "200", "/a/b /a/c /1/../a/b").await;
        assert_status("key", "429", "/A/b/ /a/%62 /a/b;1 /2/../a/b").await;
        assert_status(
            "key",
            "429",
            r"/a//1/b /a///2/b /a/\\3/b /a/%2F4/b /a/;v/5/b /a//6",
        )
        .await;
        let distinct = "/a%20b/ /c// /d/;v /fetch/https://x/y /fetch/https://z/y";
        assert_status("key", "200", distinct).await;

        assert_status("except", "200", "/first /Assets /Assets/a%2Fb").await;
        let counted = "/Assets/../login /Assets/%2E%2E%2Flogin /Assets/..;/login /assets/x";
        assert_status("except", "429", counted).await;
    });
}

#[test]
fn strict_paths_rejects_dot_segments() {
    sandboxed(async || {
        let (_home, mut proxy) = Home::with_proxy().await;
        apply(&mut proxy, &spec("strict_paths: true"), 1).await;
        let rejected = r"/a/../b /a/./b /a/.. /a/%2E%2e/b /a/..;x/b /a\..\b /a%2F..%2Fb";
        assert_status("a", "400", rejected).await;
        let allowed = "/a/...  /a/..b /a../b /.well-known/x /a%2Fb /fetch/https://x//y";
        assert_status("a", "200", allowed).await;
    });
}

#[test]
fn haproxy_without_pcre_rejects_ambiguous_paths_on_protected_hosts() {
    sandboxed(async || {
        let home = Home::new();
        let mut proxy = proxy_without_pcre(&home).await;
        let rule = "access: [{host: a, path_prefix: /admin, deny: [127.0.0.1]}, {host: a, path_prefix: /%23b, deny: [127.0.0.1]}]";
        apply(&mut proxy, &spec(rule), 1).await;
        assert!(!home.config().contains("(?"), "a lookahead needs PCRE");

        let ambiguous = r"//admin /x/../admin /x/%2e%2e/admin /admin;x /admin\x /a%2Fb /%2561dmin /admin%00 /%zz /%az /%a /%";
        assert_status("a", "400", ambiguous).await;
        assert_status("b", "200", ambiguous).await;
        assert_status("a", "403", "/admin /ADMIN/x /%61dmin").await;
        assert_status("a", "200", "/ /a%20b /caf%C3%A9 /.well-known/x").await;
    });
}

#[test]
fn raw_host_guard_covers_its_route_with_the_sample_that_the_warning_names() {
    sandboxed(async || {
        let (_home, mut proxy) = Home::with_proxy().await;
        let guarded = |sample: &str| {
            spec(&format!(
                "routes: [{{host: a.test, backend: echo}}], raw: ['http-request deny if {{ {sample} -i a.test }}']"
            ))
        };
        let found = warnings(&load(&guarded("hdr(host)")).unwrap().spec);
        let fixed = guarded(found[0].message.split('`').nth(1).unwrap());
        assert_eq!(warnings(&load(&fixed).unwrap().spec), []);
        apply(&mut proxy, &fixed, 1).await;
        for host in ["a.test", "A.test.", "a.test:80", "a.test:", "a.test..:8"] {
            assert_status(host, "403", "/").await;
        }
        assert_status("a.test.example", "200", "/").await;
    });
}

#[test]
fn ambiguous_host_is_rejected_if_a_rule_has_a_host() {
    sandboxed(async || {
        let (_home, mut proxy) = Home::with_proxy().await;
        let rule = "access: [{host: a.test, path_prefix: /, deny: [127.0.0.1]}]";
        apply(&mut proxy, &spec(rule), 1).await;
        for (status, hosts) in [
            ("403", "a.test A.Test.:80 a.test:"),
            ("400", "a.test:x a.test:80:80 a.test/x x@a.test %61.test"),
            ("200", "b.test b_c.test:8080 [::1]:8080 127.0.0.1"),
        ] {
            for host in hosts.split(' ') {
                assert_status(host, status, "/").await;
            }
        }
        for (request, status) in [
            ("GET / HTTP/1.0", "200"),
            ("GET http://a.test/ HTTP/1.0", "400"),
            ("GET http://a.test HTTP/1.0\r\nHost: a.test", "403"),
        ] {
            let mut stream = TcpStream::connect(WEB).await.unwrap();
            let head = format!("{request}\r\n\r\n");
            stream.write_all(head.as_bytes()).await.unwrap();
            let mut response = String::new();
            stream.read_to_string(&mut response).await.unwrap();
            assert_eq!(response.split(' ').nth(1), Some(status), "{request}");
        }
    });
}
