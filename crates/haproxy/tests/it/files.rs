//! Files included in a spec: HAProxy finds them by name and picks up changes to them.

use std::fmt::Write as _;
use std::net::SocketAddr;
use std::time::{Duration, Instant};

use hafleet_haproxy::{CheckError, Proxy};
use hafleet_model::report::ApplyMethod;
use serde_json::{Value, json};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;

use crate::harness::{Home, apply, render_spec, revision, sandboxed, settings_in, wait_until};
use crate::web::{Traffic, curl, http_get, served_by, spawn_app};

fn frontend_addr() -> SocketAddr {
    "127.0.0.1:8080".parse().unwrap()
}

/// A rule that handles requests for `/map`. It looks up the request's host in `hosts.map` and responds with the value.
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
fn sample_files() -> Value {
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

/// Like [`structured_spec`], but puts the HAProxy configuration in `field`, which is `haproxy_cfg` or `template`.
fn verbatim_spec(field: &str, files: &Value) -> String {
    let text = format!(
        "global\n  lua-load say.lua\n  hard-stop-after 1h\ndefaults\n  mode http\n  timeout client 9s\n  timeout server 9s\n  \
         timeout connect 9s\nfrontend web\n  bind :8080\n  default_backend app\n  {}\nbackend app\n",
        FRONTEND_LINES.join("\n  ")
    );
    json!({"version": 1, "files": files, field: text}).to_string()
}

/// Builds a structured spec with the [`sample_files`], in which the file `name` is added or replaced.
fn spec_with_file(name: &str, content: &str) -> Value {
    let mut files = sample_files();
    files[name] = content.into();
    serde_json::from_str(&structured_spec(&files)).unwrap()
}

fn minimal_spec(files: &Value, frontend_lines: &[&str]) -> String {
    let spec = json!({
        "version": 1,
        "files": files,
        "frontends": [{"name": "web", "binds": [{"port": 8080}], "default_backend": "app", "raw": frontend_lines}],
        "backends": [{"name": "app"}],
    });
    spec.to_string()
}

/// Asserts that HAProxy uses each of the [`sample_files`]. `spec` appears in failure messages.
async fn assert_sample_files_are_used(spec: &str) {
    for (file, host, path, expected_body_or_status) in [
        ("hosts.map", "a.example", "/map", "one; or \\two"),
        ("hosts.map", "x.example", "/map", "none"),
        ("ends.map", "x.b.net", "/end", "first"),
        ("ends.map", "x.net", "/end", "second"),
        ("hosts.map", "b.example", "/known", "known"),
        ("hosts.map", "x", "/known", "503"),
        ("page.txt", "x", "/page", "a page"),
        ("say.lua", "x", "/lua", "hello"),
        ("paths.lst", "x", "/hidden/a", "403"),
        ("seen.map", "x", "/seen", "seen"),
    ] {
        let response = served_by(frontend_addr(), host, path).await;
        assert_eq!(
            response.trim_end(),
            expected_body_or_status,
            "{file}, {host}{path}: {spec}"
        );
    }
    // The backend has no servers, so this returns the body of `503.http`.
    let error_page = http_get(frontend_addr(), "x", "/", "").await.unwrap();
    assert_eq!(error_page.body, "sorry", "{spec}");
}

#[test]
fn files_are_found_in_structured_verbatim_and_template_specs() {
    sandboxed(async || {
        for spec in [
            structured_spec(&sample_files()),
            verbatim_spec("haproxy_cfg", &sample_files()),
            verbatim_spec("template", &sample_files()),
        ] {
            let home = Home::new();
            let dir_with_special_chars = home.path().join("a b (c)");
            let mut proxy = Proxy::open(settings_in(&dir_with_special_chars))
                .await
                .unwrap();
            proxy.check(&render_spec(&proxy, &spec)).await.unwrap();
            apply(&mut proxy, &spec, 1).await;
            assert_sample_files_are_used(&spec).await;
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
fn structured_fields_can_refer_to_included_files() {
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
        assert_eq!(served_by(frontend_addr(), "x", "/").await, "x");
        assert_eq!(served_by(frontend_addr(), "x", "/a").await, "403");
        assert_eq!(served_by(frontend_addr(), "x", "/b").await, "403");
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

/// A change to one of the [`sample_files`], and a request that verifies the result.
struct FileChange {
    file: &'static str,
    new_content: &'static str,
    request_path: &'static str,
    expected_body: &'static str,
}

/// Changes that need no reload. They add, change, remove and prepend entries of maps and ACL lists.
const RUNTIME_CHANGES: [FileChange; 5] = [
    FileChange {
        file: "hosts.map",
        new_content: "a.example 1\nc.example new \\; one\nb.example three\n",
        request_path: "/map",
        expected_body: "new \\; one",
    },
    FileChange {
        file: "hosts.map",
        new_content: "c.example newer\n",
        request_path: "/map",
        expected_body: "newer",
    },
    FileChange {
        file: "ends.map",
        new_content: "c.example ahead\n.example behind\n.net second\n",
        request_path: "/end",
        expected_body: "ahead",
    },
    FileChange {
        // This list denies `/map`. The request for `/end` only verifies that other paths still work.
        file: "paths.lst",
        new_content: "/no;\\ne\n/map\n",
        request_path: "/end",
        expected_body: "none",
    },
    FileChange {
        // `/kept` is not in the file. The test adds that entry to the running map beforehand, by requesting `/set`.
        file: "seen.map",
        new_content: "/more yes\n/seen yes\n",
        request_path: "/kept",
        expected_body: "seen",
    },
];

/// Changes to files that HAProxy reads only at startup.
const RELOAD_CHANGES: [FileChange; 2] = [
    FileChange {
        file: "page.txt",
        new_content: "another",
        request_path: "/page",
        expected_body: "another",
    },
    FileChange {
        file: "words.lua",
        new_content: "return {hello = 'bye'}",
        request_path: "/lua",
        expected_body: "bye",
    },
];

#[test]
fn file_changes_lose_no_requests_and_maps_need_no_reload() {
    sandboxed(async || {
        let (_home, mut proxy) = Home::with_proxy().await;
        let app = spawn_app("x").await;
        let spec_with = |name: &str, content: &str| {
            let mut spec = spec_with_file(name, content);
            spec["backends"][0]["servers"] =
                json!([{"name": "a", "address": "127.0.0.1", "port": app.port()}]);
            spec.to_string()
        };
        let first = apply(&mut proxy, &spec_with("page.txt", "a page\n"), 1).await;
        let (traffic, keep_alive) = (
            Traffic::start(frontend_addr(), 4),
            Traffic::start_keep_alive(frontend_addr(), 4),
        );
        let mut connection = TcpStream::connect(frontend_addr()).await.unwrap();
        assert_eq!(
            request_on(&mut connection, "c.example", "/map").await,
            "none"
        );
        // This request makes HAProxy add `/kept` to its copy of `seen.map`. The entry must survive updates of the file.
        request_on(&mut connection, "x", "/set").await;
        for (sequence, change) in (2..).zip(RUNTIME_CHANGES) {
            let applied = apply(
                &mut proxy,
                &spec_with(change.file, change.new_content),
                sequence,
            )
            .await;
            assert_eq!(
                (applied.change, applied.pid),
                (ApplyMethod::Runtime, first.pid),
                "{applied:?}"
            );
            let steps = applied.plan.steps.iter().map(ToString::to_string);
            assert!(
                steps.collect::<String>().contains(change.file),
                "{applied:?}"
            );
            assert_eq!(
                request_on(&mut connection, "c.example", change.request_path).await,
                change.expected_body,
                "{}",
                change.file
            );
            // Each change is made to the original sample files, which reverts the previous change. `/map` is therefore
            // denied only directly after the change to `paths.lst`.
            let is_denied = served_by(frontend_addr(), "x", "/map").await == "403";
            assert_eq!(is_denied, change.file == "paths.lst");
            keep_alive.wait_for_responses(5).await;
        }
        drop(connection);

        for (sequence, change) in (9..).zip(RELOAD_CHANGES) {
            let desired = spec_with(change.file, change.new_content);
            let plan = proxy.plan(&render_spec(&proxy, &desired)).await.unwrap();
            assert!(plan.reason.contains(change.file), "{plan:?}");
            let applied = apply(&mut proxy, &desired, sequence).await;
            assert_eq!(applied.change, ApplyMethod::Reload);
            wait_until("the new process responds", async || {
                served_by(frontend_addr(), "x", change.request_path).await == change.expected_body
            })
            .await;
            traffic.wait_for_responses(20).await;
        }
        // `stop` returns the failed requests.
        assert_eq!(traffic.stop().await, Vec::<String>::new());
        assert_eq!(keep_alive.stop().await, Vec::<String>::new());
    });
}

struct InvalidFile {
    name: &'static str,
    content: &'static str,
    frontend_line: &'static str,
    expected_prefix: &'static str,
}

#[test]
fn errors_in_spec_files_report_file_and_line() {
    sandboxed(async || {
        let (home, mut proxy) = Home::with_proxy().await;
        let first_error = async |proxy: &Proxy, file: &str, content: &str, frontend_line: &str| {
            let mut spec = spec_with_file(file, content);
            spec["frontends"][0]["raw"][0] = frontend_line.into();
            match proxy.check(&render_spec(proxy, &spec.to_string())).await {
                Err(CheckError::Invalid(diagnostics)) => diagnostics.0.into_iter().next().unwrap(),
                other => panic!("{other:?}"),
            }
        };
        let deny_by_list = "http-request deny if { src -f a.lst }";
        let cases = [
            InvalidFile {
                name: "a.lst",
                content: "192.0.2.1\n\nnowhere\n",
                frontend_line: deny_by_list,
                expected_prefix: "line 3: 'nowhere'",
            },
            InvalidFile {
                name: "words.lua",
                content: "x = 1\nx x\n",
                frontend_line: "errorfile 503 503.http",
                expected_prefix: "line 2: ",
            },
            InvalidFile {
                name: "say.lua",
                content: "x = 1\n\nx()\n",
                frontend_line: "errorfile 503 503.http",
                expected_prefix: "line 3: ",
            },
        ];
        for InvalidFile {
            name,
            content,
            frontend_line,
            expected_prefix,
        } in cases
        {
            let diagnostic = first_error(&proxy, name, content, frontend_line).await;
            assert_eq!(diagnostic.path, format!("files.{name}"), "{diagnostic:?}");
            assert!(
                diagnostic.message.starts_with(expected_prefix),
                "{diagnostic:?}"
            );
            assert!(
                !diagnostic.message.contains(&*home.path().to_string_lossy()),
                "{diagnostic:?}"
            );
        }

        // If the error is in the configuration line that uses a file, the diagnostic points to that line.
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
        let spec = |list: &str| minimal_spec(&json!({"a.lst": list}), &[deny_by_list]);
        apply(&mut proxy, &spec("192.0.2.1\n"), 1).await;
        let config_before = home.config();
        let desired = render_spec(&proxy, &spec("192.0.2.1\nnowhere\n"));
        let result = proxy.apply(&desired, revision(2)).await;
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
        let spec = |hosts: &str| minimal_spec(&json!({"hosts.map": hosts}), &[HOSTS_MAP_LINE]);
        let first = apply(&mut proxy, &spec(&text), 1).await;
        // The three variants prepend the new entry, append it, and substitute it for an entry in the middle.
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
            let applied = proxy.execute(plan, &desired, revision(index as u64 + 2));
            let applied = applied.await.unwrap();
            eprintln!("{expected}: {:?} {:?}", start.elapsed(), proxy.take_steps());
            assert_eq!(
                (applied.change, applied.pid),
                (ApplyMethod::Runtime, first.pid),
                "{}",
                applied.plan.reason
            );
            assert_eq!(
                served_by(frontend_addr(), "new.example.com", "/map").await,
                expected
            );
        }
    });
}
