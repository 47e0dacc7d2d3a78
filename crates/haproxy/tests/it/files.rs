//! Files included in a spec: HAProxy finds them by name and picks up changes to them.

use std::fmt::Write as _;
use std::net::SocketAddr;
use std::time::{Duration, Instant};

use hafleet_haproxy::{CheckError, Proxy};
use hafleet_model::report::ApplyMethod;
use proptest::prelude::*;
use proptest::strategy::ValueTree as _;
use proptest::test_runner::TestRunner;
use serde_json::{Value, json};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;

use crate::harness::{Home, apply, render_spec, sandboxed, settings_in, wait_until};
use crate::web::{Traffic, curl, http_get, served_by, spawn_app};

fn web() -> SocketAddr {
    "127.0.0.1:8080".parse().unwrap()
}

/// A rule that responds to `/map` with the value of the request's host in `hosts.map`.
const HOSTS_MAP_LINE: &str = "http-request return status 200 content-type text/plain lf-string %[req.hdr(host),map(hosts.map,none)] if { path /map }";

/// Frontend lines that refer to each kind of file, with and without quotes.
const FRONTEND_LINES: [&str; 10] = [
    "errorfile 503 503.http",
    "http-request deny deny_status 403 if { path -m beg -f 'paths.lst' }",
    "http-request set-map(seen.map) /kept yes if { path /set }",
    "http-request return status 200 content-type text/plain file \"page.txt\" if { path /page }",
    "http-request return status 200 content-type text/plain lf-string %[lua.say] if { path /lua }",
    HOSTS_MAP_LINE,
    "http-request return status 200 content-type text/plain lf-string \"%[req.hdr(host),map_end('ends.map',none)]\" if { path /end }",
    "http-request return status 200 content-type text/plain string seen if { path,map_str(seen.map) -m found }",
    "acl is_known req.hdr(host) -i -M -f hosts.map",
    "http-request return status 200 content-type text/plain string known if { path /known } is_known",
];

/// Returns the `files` section of the specs: the content of each file, by name.
fn files() -> Value {
    json!({
        "hosts.map": "# a comment\na.example  one; or \\two\n\nb.example three\n",
        "ends.map": ".b.net first\n.net second\n",
        "seen.map": "/seen yes\n",
        "paths.lst": "/secret path\n/hidden\n",
        "503.http": "HTTP/1.1 503 Sorry\r\nContent-Length: 5\r\nConnection: close\r\n\r\nsorry",
        "page.txt": "a page\n",
        "say.lua": "local words = require('words')\ncore.register_fetches('say', function(txn) return words.hello end)\n",
        "words.lua": "return {hello = 'hello'}\n",
    })
}

/// Builds a structured spec with `files` and with [`FRONTEND_LINES`] in its frontend.
fn structured_spec(files: &Value) -> String {
    let spec = json!({
        "version": 1,
        "files": files,
        "global": {"raw": ["lua-load say.lua"], "hard_stop_after": "1h"},
        "frontends": [{"name": "web", "binds": [{"port": 8080}], "default_backend": "app", "raw": FRONTEND_LINES}],
        "backends": [{"name": "app"}],
    });
    spec.to_string()
}

/// Builds the equivalent spec with a verbatim configuration in `field`, which is `haproxy_cfg` or `template`.
fn verbatim_spec(field: &str, files: &Value) -> String {
    let text = format!(
        "global\n  lua-load say.lua\n  hard-stop-after 1h\ndefaults\n  mode http\n  timeout client 9s\n  timeout server 9s\n  \
         timeout connect 9s\nfrontend web\n  bind :8080\n  default_backend app\n  {}\nbackend app\n",
        FRONTEND_LINES.join("\n  ")
    );
    json!({"version": 1, "files": files, field: text}).to_string()
}

/// Sends requests that exercise each of the [`files`]. Returns the responses in the order of [`EXPECTED_RESPONSES`].
async fn collect_responses() -> Vec<String> {
    let requests = [
        ("a.example", "/map"),
        ("x.example", "/map"),
        ("x.b.net", "/end"),
        ("x.net", "/end"),
        ("b.example", "/known"),
        ("x", "/known"),
        ("x", "/page"),
        ("x", "/lua"),
        ("x", "/hidden/a"),
        ("x", "/seen"),
    ];
    let mut responses = Vec::new();
    for (host, path) in requests {
        responses.push(served_by(web(), host, path).await.trim_end().to_owned());
    }
    // The backend has no servers, so this returns the body of `503.http`.
    responses.push(http_get(web(), "x", "/", "").await.unwrap().body);
    responses
}

const EXPECTED_RESPONSES: [&str; 11] = [
    "one; or \\two",
    "none",
    "first",
    "second",
    "known",
    "503",
    "a page",
    "hello",
    "403",
    "seen",
    "sorry",
];

#[test]
fn spec_files_resolve_in_fields_haproxy_cfg_and_templates() {
    sandboxed(async || {
        for spec in [
            structured_spec(&files()),
            verbatim_spec("haproxy_cfg", &files()),
            verbatim_spec("template", &files()),
        ] {
            let home = Home::new();
            let dir_with_special_chars = home.path().join("a b (c)");
            let mut proxy = Proxy::open(settings_in(&dir_with_special_chars))
                .await
                .unwrap();
            proxy.check(&render_spec(&proxy, &spec)).await.unwrap();
            apply(&mut proxy, &spec, 1).await;
            assert_eq!(collect_responses().await, EXPECTED_RESPONSES, "{spec}");
            // A restarted agent finds the files unchanged.
            drop(proxy);
            let mut proxy = Proxy::open(settings_in(&dir_with_special_chars))
                .await
                .unwrap();
            assert_eq!(
                apply(&mut proxy, &spec, 1).await.change,
                ApplyMethod::Nothing
            );
            proxy.stop(Duration::ZERO).await;
        }
    });
}

#[test]
fn file_fields_accept_spec_files() {
    sandboxed(async || {
        let (home, mut proxy) = Home::with_proxy().await;
        let ca = home.write_certificate("a.pem", "a");
        let app = spawn_app("x").await;
        let spec = json!({
            "version": 1,
            "files": {"ca.pem": ca, "local.lst": "127.0.0.1\n", "remote.lst": "192.0.2.0/24\n", "certificates.txt": format!("{}/certs/a.pem\n", home.path().display())},
            "frontends": [
                {"name": "web", "binds": [{"port": 8080}], "default_backend": "app",
                 "access": [{"deny_file": "local.lst", "path_prefix": "/a"}, {"allow_file": "remote.lst", "path_prefix": "/b"}]},
                {"name": "tls", "binds": [{"port": 8443, "tls": {"certificates": ["a.pem"], "client_ca": "ca.pem", "client_verify": "required"}}], "default_backend": "app"},
                {"name": "list", "binds": [{"port": 9}], "raw": ["bind :8444 ssl crt-list certificates.txt"], "default_backend": "app"},
            ],
            "backends": [{"name": "app", "servers": [{"name": "a", "address": "127.0.0.1", "port": app.port()}, {"name": "b", "address": "127.0.0.1", "port": 9, "weight": 0, "tls": {"ca": "ca.pem"}}]}],
        });
        apply(&mut proxy, &spec.to_string(), 1).await;
        assert_eq!(served_by(web(), "x", "/").await, "x");
        assert_eq!(served_by(web(), "x", "/a").await, "403");
        assert_eq!(served_by(web(), "x", "/b").await, "403");
        assert_eq!(curl(&["https://127.0.0.1:8444/"]).body, "x");
        let client_cert = home.path().join("certs/a.pem").display().to_string();
        assert_eq!(
            curl(&["--cert", &client_cert, "https://127.0.0.1:8443/"]).body,
            "x"
        );
    });
}

/// Sends a request on a keep-alive connection, and returns the response body.
async fn request_on(stream: &mut TcpStream, host: &str, path: &str) -> String {
    let request = format!("GET {path} HTTP/1.1\r\nHost: {host}\r\n\r\n");
    stream.write_all(request.as_bytes()).await.unwrap();
    let mut response = String::new();
    loop {
        let mut chunk = vec![0; 4096];
        let length = stream.read(&mut chunk).await.unwrap();
        assert!(length > 0, "the connection was closed: {response:?}");
        response.push_str(std::str::from_utf8(&chunk[..length]).unwrap());
        let Some((head, body)) = response.split_once("\r\n\r\n") else {
            continue;
        };
        let length_header = format!("content-length: {}", body.len());
        let is_complete = head
            .to_ascii_lowercase()
            .lines()
            .any(|line| line == length_header);
        if is_complete {
            return body.to_owned();
        }
    }
}

#[test]
fn file_changes_lose_no_requests_and_maps_need_no_reload() {
    sandboxed(async || {
        let (_home, mut proxy) = Home::with_proxy().await;
        let app = spawn_app("x").await;
        // Builds a spec with the original `files`, except that the file `name` has `content`.
        let spec_with = |name: &str, content: &str| {
            let mut files = files();
            files[name] = content.into();
            let mut spec: Value = serde_json::from_str(&structured_spec(&files)).unwrap();
            spec["backends"][0]["servers"] =
                json!([{"name": "a", "address": "127.0.0.1", "port": app.port()}]);
            spec.to_string()
        };
        let first = apply(&mut proxy, &spec_with("page.txt", "a page\n"), 1).await;
        let (traffic, keep_alive) = (
            Traffic::start(web(), 4),
            Traffic::start_keep_alive(web(), 4),
        );
        let mut connection = TcpStream::connect(web()).await.unwrap();
        assert_eq!(
            request_on(&mut connection, "c.example", "/map").await,
            "none"
        );
        // This makes HAProxy add `/kept` to `seen.map`. That entry must survive updates of the file.
        request_on(&mut connection, "x", "/set").await;
        // Each case is a file, its new content, a request path and the expected response. The cases add, change and
        // remove entries, and insert entries before others.
        let runtime_cases = [
            (
                "hosts.map",
                "a.example 1\nc.example new \\; one\nb.example three\n",
                "/map",
                "new \\; one",
            ),
            ("hosts.map", "c.example newer\n", "/map", "newer"),
            (
                "ends.map",
                "c.example ahead\n.example behind\n.net second\n",
                "/end",
                "ahead",
            ),
            ("paths.lst", "/no;\\ne\n/map\n", "/end", "none"),
            ("seen.map", "/more yes\n/seen yes\n", "/kept", "seen"),
        ];
        for (index, (name, content, path, expected)) in runtime_cases.into_iter().enumerate() {
            let applied = apply(&mut proxy, &spec_with(name, content), index as u64 + 2).await;
            assert_eq!(
                (applied.change, applied.pid),
                (ApplyMethod::Runtime, first.pid),
                "{applied:?}"
            );
            let steps = applied.plan.steps.iter().map(ToString::to_string);
            assert!(steps.collect::<String>().contains(name), "{applied:?}");
            assert_eq!(
                request_on(&mut connection, "c.example", path).await,
                expected,
                "{name}"
            );
            // Only the changed `paths.lst` denies `/map`, and the next case reverts that file.
            let is_denied = served_by(web(), "x", "/map").await == "403";
            assert_eq!(is_denied, name == "paths.lst");
            keep_alive.wait_for_responses(5).await;
        }
        drop(connection);

        // HAProxy reads other kinds of file only at startup.
        let reload_cases = [
            ("page.txt", "another", "/page", "another"),
            ("words.lua", "return {hello = 'bye'}", "/lua", "bye"),
        ];
        for (index, (name, content, path, expected)) in reload_cases.into_iter().enumerate() {
            let desired = spec_with(name, content);
            let plan = proxy.plan(&render_spec(&proxy, &desired)).await.unwrap();
            assert!(plan.reason.contains(name), "{plan:?}");
            let applied = apply(&mut proxy, &desired, index as u64 + 9).await;
            assert_eq!(applied.change, ApplyMethod::Reload);
            wait_until("the new process responds", async || {
                served_by(web(), "x", path).await == expected
            })
            .await;
            traffic.wait_for_responses(20).await;
        }
        // `stop` returns the failed requests.
        assert_eq!(traffic.stop().await, Vec::<String>::new());
        assert_eq!(keep_alive.stop().await, Vec::<String>::new());
    });
}

#[test]
fn errors_in_spec_files_report_file_and_line() {
    sandboxed(async || {
        let (home, mut proxy) = Home::with_proxy().await;
        // Validates a spec in which the file `name` has `content`, and the frontend starts with `line`.
        let first_error = async |proxy: &Proxy, name: &str, content: &str, line: &str| {
            let mut files = files();
            files[name] = content.into();
            let mut spec: Value = serde_json::from_str(&structured_spec(&files)).unwrap();
            spec["frontends"][0]["raw"][0] = line.into();
            match proxy.check(&render_spec(proxy, &spec.to_string())).await {
                Err(CheckError::Invalid(diagnostics)) => diagnostics.0.into_iter().next().unwrap(),
                other => panic!("{other:?}"),
            }
        };
        let deny_by_list = "http-request deny if { src -f a.lst }";
        // Each case is a file, its invalid content, the frontend's first line, and the start of the expected message.
        let cases = [
            (
                "a.lst",
                "192.0.2.1\n\nnowhere\n",
                deny_by_list,
                "line 3: 'nowhere'",
            ),
            (
                "words.lua",
                "x = 1\nx x\n",
                "errorfile 503 503.http",
                "line 2: ",
            ),
            (
                "say.lua",
                "x = 1\n\nx()\n",
                "errorfile 503 503.http",
                "line 3: ",
            ),
        ];
        for (name, content, line, expected) in cases {
            let diagnostic = first_error(&proxy, name, content, line).await;
            assert_eq!(diagnostic.path, format!("files.{name}"), "{diagnostic:?}");
            assert!(diagnostic.message.starts_with(expected), "{diagnostic:?}");
            assert!(
                !diagnostic.message.contains(&*home.path().to_string_lossy()),
                "{diagnostic:?}"
            );
        }

        // An error in the line that refers to a file is reported at that line, not in the file.
        let diagnostic = first_error(
            &proxy,
            "a.lst",
            "a",
            "http-request deny if { path,map(paths.lst) a }",
        )
        .await;
        assert!(
            diagnostic.path.starts_with("frontends[0].raw["),
            "{diagnostic:?}"
        );

        // Invalid content is neither sent to HAProxy nor written to disk.
        let spec = |list: &str| {
            json!({"version": 1, "files": {"a.lst": list},
                "frontends": [{"name": "web", "binds": [{"port": 8080}], "default_backend": "app",
                    "raw": [deny_by_list]}],
                "backends": [{"name": "app"}]})
            .to_string()
        };
        apply(&mut proxy, &spec("192.0.2.1\n"), 1).await;
        let config_before = home.config();
        let desired = render_spec(&proxy, &spec("192.0.2.1\nnowhere\n"));
        let result = proxy.apply(&desired, crate::harness::revision(2)).await;
        assert!(result.unwrap_err().to_string().contains("files.a.lst"));
        assert_eq!(home.config(), config_before);
    });
}

#[test]
fn one_entry_in_large_map_changes_at_runtime() {
    sandboxed(async || {
        let (_home, mut proxy) = Home::with_proxy().await;
        let mut text = String::new();
        for number in 0..100_000 {
            writeln!(text, "host-{number}.example.com backend-{number}").unwrap();
        }
        let spec = |hosts: &str| {
            json!({"version": 1, "files": {"hosts.map": hosts},
            "frontends": [{"name": "web", "binds": [{"port": 8080}], "default_backend": "app", "raw": [HOSTS_MAP_LINE]}], "backends": [{"name": "app"}]}).to_string()
        };
        let first = apply(&mut proxy, &spec(&text), 1).await;
        // The new entry is first, last, and in place of an entry in the middle.
        let variants = [
            format!("new.example.com one\n{text}"),
            format!("{text}new.example.com two\n"),
            text.replacen(
                "host-50000.example.com backend-50000",
                "new.example.com three",
                1,
            ),
        ];
        for (index, (text, expected)) in variants.iter().zip(["one", "two", "three"]).enumerate() {
            let desired = spec(text);
            let desired = render_spec(&proxy, &desired);
            let start = Instant::now();
            let plan = proxy.plan_fast(&desired).await.unwrap();
            let applied = proxy.execute(plan, &desired, crate::harness::revision(index as u64 + 2));
            let applied = applied.await.unwrap();
            eprintln!("{expected}: {:?} {:?}", start.elapsed(), proxy.take_steps());
            assert_eq!(
                (applied.change, applied.pid),
                (ApplyMethod::Runtime, first.pid),
                "{}",
                applied.plan.reason
            );
            assert_eq!(served_by(web(), "new.example.com", "/map").await, expected);
        }
    });
}

/// Generates map entries, including duplicate keys, equivalent spellings and comments.
fn any_entries() -> impl Strategy<Value = String> {
    let key = prop::sample::select(vec![
        "a",
        "b",
        "a.b",
        "b.a",
        "10.0.0.1",
        "10.0.0.0/8",
        "10.1.0.0/8",
        "10.0.0.1/32",
        "#c",
    ]);
    let line = (key, 0..3_u8).prop_map(|(key, value)| format!("{key} {value}\n"));
    prop::collection::vec(line, 0..7).prop_map(|lines| lines.concat())
}

const CONVERTERS: [&str; 5] = ["map", "map_end", "map_beg", "map_sub", "map_ip"];

/// Builds a spec with one map per converter, and an ACL list from the last of `file_contents`.
fn lookup_spec(file_contents: &[String]) -> String {
    let return_rule = "http-request return status 200 content-type text/plain lf-string";
    let mut files = json!({});
    let mut lines = Vec::new();
    for (index, name) in CONVERTERS.iter().enumerate() {
        // `map_ip` accepts only addresses as keys.
        let keys = file_contents[index]
            .lines()
            .filter(|line| *name != "map_ip" || line.starts_with("10"));
        let text: String = keys.map(|line| format!("{line}\n")).collect();
        files[format!("{name}.map")] = text.into();
        lines.push(format!(
            "{return_rule} %[req.hdr(host),{name}({name}.map,-)] if {{ path /{name} }}"
        ));
    }
    let keys = file_contents[CONVERTERS.len()]
        .lines()
        // Strip the one-digit value and its space, leaving the key.
        .map(|line| &line[..line.len() - 2]);
    let list: String = keys.map(|key| format!("{key}\n")).collect();
    files["list.lst"] = list.into();
    lines.push(format!(
        "{return_rule} found if {{ path /list }} {{ req.hdr(host) -m sub -f list.lst }}"
    ));
    json!({"version": 1, "files": files,
        "frontends": [{"name": "web", "binds": [{"port": 8080}], "default_backend": "app", "raw": lines}], "backends": [{"name": "app"}]}).to_string()
}

/// Returns the result of looking up each sample host in each file.
async fn snapshot() -> Vec<String> {
    let mut responses = Vec::new();
    for path in CONVERTERS.iter().chain(&["list"]) {
        for host in ["a", "b", "a.b", "x.b.a", "10.0.0.1", "10.9.9.9", "z"] {
            responses.push(format!(
                "{path} {host} {}",
                served_by(web(), host, &format!("/{path}")).await
            ));
        }
    }
    responses
}

#[test]
fn map_updated_at_runtime_equals_fresh_start() {
    sandboxed(async || {
        let mut runner = TestRunner::deterministic();
        let mut generate = || {
            let strategy = prop::collection::vec(any_entries(), CONVERTERS.len() + 1);
            strategy.new_tree(&mut runner).unwrap().current()
        };
        let (home, mut proxy) = Home::with_proxy().await;
        let mut previous_apply = apply(&mut proxy, &lookup_spec(&generate()), 1).await;
        for case in 0..16 {
            let desired = lookup_spec(&generate());
            let applied = apply(&mut proxy, &desired, case + 2).await;
            // The update needed no reload.
            assert_eq!(applied.pid, previous_apply.pid, "{applied:?}");
            let after_runtime_update = snapshot().await;
            // Compare with a new HAProxy. Both bind the same port, so the updated one is stopped in the meantime.
            let fresh_home = Home::new();
            proxy.stop(Duration::ZERO).await;
            drop(proxy);
            let mut fresh = fresh_home.open().await;
            apply(&mut fresh, &desired, 1).await;
            assert_eq!(after_runtime_update, snapshot().await, "{desired}");
            fresh.stop(Duration::ZERO).await;
            proxy = home.open().await;
            previous_apply = apply(&mut proxy, &desired, case + 2).await;
        }
    });
}
