//! Specs with a verbatim `haproxy_cfg`: which changes need no reload, and when referenced files are reloaded.

use std::fs;
use std::net::SocketAddr;
use std::path::Path;
use std::time::{Duration, SystemTime};

use hafleet_model::report::ApplyMethod;

use crate::harness::{Home, apply, sandboxed};
use crate::web::{served_by, spawn_app};

fn web() -> SocketAddr {
    SocketAddr::from(([127, 0, 0, 1], 8080))
}

/// Builds a spec with `servers` as the lines of its backend, and `global` as the only line of its `global` section.
fn spec(servers: &str, global: &str) -> String {
    let lines = servers.lines().map(|line| format!("    {line}\n"));
    let servers: String = lines.collect();
    format!(
        "version: 1\nhaproxy_cfg: |\n  global\n    {global}\n  defaults\n    mode http\n    timeout connect 1s\n    timeout client 5s\n    \
         timeout server 5s\n    default-server inter 200ms\n  frontend web\n    bind 127.0.0.1:8080\n    default_backend app\n  \
         backend app\n{servers}"
    )
}

fn server(name: &str, address: SocketAddr, options: &str) -> String {
    format!("server {name} {address} {options}\n")
}

#[test]
fn verbatim_servers_change_at_runtime() {
    sandboxed(async || {
        let (_home, mut proxy) = Home::with_proxy().await;
        let (a, b) = (spawn_app("a").await, spawn_app("b").await);
        let text = spec(&server("one", a, "check"), "maxconn 100");
        let first = apply(&mut proxy, &text, 1).await;
        assert_eq!(served_by(web(), "x", "/").await, "a");

        // In order: change a server's address; disable it and add a second server; replace both; change a weight.
        let servers_and_expected_responder = [
            (server("one", b, "check"), "b"),
            (
                server("one", b, "check disabled") + &server("two", a, "check"),
                "a",
            ),
            (server("three", b, "check weight 5"), "b"),
            (server("three", b, "check weight 9"), "b"),
        ];
        for (sequence, (servers, expected)) in (2..).zip(servers_and_expected_responder) {
            let text = spec(&servers, "maxconn 100");
            let applied = apply(&mut proxy, &text, sequence).await;
            let outcome = (applied.change, applied.pid);
            assert_eq!(outcome, (ApplyMethod::Runtime, first.pid), "{applied:?}");
            assert_eq!(served_by(web(), "x", "/").await, expected, "{servers}");
            let again = apply(&mut proxy, &text, sequence).await;
            assert_eq!(again.change, ApplyMethod::Nothing, "{again:?}");
        }
        // In a verbatim configuration, other server options such as `maxconn` need a reload.
        let text = spec(
            &server("three", b, "check weight 9 maxconn 7"),
            "maxconn 100",
        );
        let applied = apply(&mut proxy, &text, 9).await;
        assert_eq!(applied.change, ApplyMethod::Reload, "{applied:?}");
    });
}

/// Writes a file with an old modification time, so that it does not look as if it were still being written.
fn write_backdated(path: &Path, text: &str) {
    fs::write(path, text).unwrap();
    let file = fs::File::options().write(true).open(path).unwrap();
    let mtime = SystemTime::now() - Duration::from_secs(5);
    file.set_modified(mtime).unwrap();
}

#[test]
fn only_valid_change_to_referenced_file_causes_reload() {
    sandboxed(async || {
        let (home, mut proxy) = Home::with_proxy().await;
        let script = home.path().join("site.lua");
        write_backdated(&script, "site = 1\n");
        let global = format!("lua-load {}", script.display());
        let text = spec(&server("one", spawn_app("a").await, ""), &global);
        apply(&mut proxy, &text, 1).await;
        assert_eq!(
            apply(&mut proxy, &text, 1).await.change,
            ApplyMethod::Nothing
        );

        // An invalid script causes no reload. The second apply reports the cached rejection.
        let invalid_lua = "site = = 2\n";
        write_backdated(&script, invalid_lua);
        for _ in 0..2 {
            let applied = apply(&mut proxy, &text, 1).await;
            assert_eq!(applied.change, ApplyMethod::Nothing, "{applied:?}");
            let reason = &applied.plan.reason;
            assert!(reason.contains("rejected the changes to"), "{reason}");
        }

        write_backdated(&script, "site = 3\n");
        let applied = apply(&mut proxy, &text, 1).await;
        assert_eq!(applied.change, ApplyMethod::Reload, "{applied:?}");
        assert!(applied.plan.reason.contains("site.lua"), "{applied:?}");
        assert_eq!(
            apply(&mut proxy, &text, 1).await.change,
            ApplyMethod::Nothing
        );
    });
}
