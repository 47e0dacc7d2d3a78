//! The map and ACL entries in a running HAProxy match the spec's files. The exception is entries that HAProxy's own
//! rules or Lua scripts write while they handle traffic.
//!
//! *Drift* is a manual change through the Runtime API. Every call of `apply` checks for drift and reverts it.
//!
//! The test specs put their lookup results in the response body. `served_by` returns that body, or the status code if
//! the response is an error.

use std::net::SocketAddr;

use hafleet_haproxy::RuntimeSocket;
use hafleet_model::report::ApplyMethod;
use serde_json::{Value, json};

use crate::drift::run_command;
use crate::harness::{Home, apply, render_spec, revision, sandboxed, wait_until};
use crate::health::socket;
use crate::web::{Traffic, served_by};

const RETURN: &str = "http-request return status 200 content-type text/plain lf-string";

fn web() -> SocketAddr {
    "127.0.0.1:8080".parse().unwrap()
}

/// Builds a spec with `files` and the frontend `lines`. It loads `script.lua` if that is among the files.
fn spec(files: &Value, lines: &[&str]) -> String {
    let mut load_lines = Vec::new();
    if files.get("script.lua").is_some() {
        load_lines.push("lua-load script.lua");
    }
    let spec = json!({
        "version": 1,
        "files": files,
        "global": {"threads": 1, "raw": load_lines},
        "frontends": [{"name": "web", "binds": [{"port": 8080}], "default_backend": "app", "raw": lines}],
        "backends": [{"name": "app", "raw": ["stick-table type string size 10 store http_req_cnt"]}],
    });
    spec.to_string()
}

/// Returns the path from which HAProxy loaded the spec's file `name`. At least one of the spec's files must be a map.
async fn loaded_path(socket: &RuntimeSocket, name: &str) -> String {
    let maps = socket.maps().await.unwrap();
    let map = maps
        .iter()
        .find(|map| map.path.parent().unwrap().ends_with("files"));
    map.unwrap().path.with_file_name(name).display().to_string()
}

#[test]
fn manual_map_and_acl_changes_are_reverted() {
    sandboxed(async || {
        let (home, mut proxy) = Home::with_proxy().await;
        let large: String = (0..30_000)
            .map(|number| format!("host{number}.example\n"))
            .collect();
        let mut files = json!({"hosts.map": "a one\n", "large.lst": large});
        let lookup = format!("{RETURN} [%[req.hdr(host),map(hosts.map,none)]]");
        let lines = [
            "http-request deny if { req.hdr(host) -f large.lst }",
            &lookup,
        ];
        let first = apply(&mut proxy, &spec(&files, &lines), 1).await;
        let socket = socket(&home, 1);

        // Each case has a manual command (verb, file and arguments), the host that the command affects, and the correct
        // response for that host.
        let cases = [
            ("add map", "hosts.map", "b two", "b", "[none]"),
            ("set map", "hosts.map", "a two", "a", "[one]"),
            ("del map", "hosts.map", "a", "a", "[one]"),
            ("add acl", "large.lst", "a", "a", "[one]"),
            (
                "del acl",
                "large.lst",
                "host7.example",
                "host7.example",
                "403",
            ),
        ];
        for (verb, name, arguments, host, expected) in cases {
            let unchanged = apply(&mut proxy, &spec(&files, &lines), 1).await;
            assert_eq!(
                unchanged.change,
                ApplyMethod::Nothing,
                "{:?}",
                unchanged.plan.drift
            );
            let path = loaded_path(&socket, name).await;
            run_command(&socket, &format!("{verb} {path} {arguments}")).await;
            assert_ne!(served_by(web(), host, "/").await, expected, "{verb}");
            let repaired = apply(&mut proxy, &spec(&files, &lines), 1).await;
            assert_eq!(served_by(web(), host, "/").await, expected, "{verb}");
            assert_eq!(
                proxy.drift(),
                [format!("the entries of file {name} were changed")]
            );
            assert_eq!(repaired.pid, first.pid);
        }

        // Unlike `apply`, `plan_fast` does not check for drift. A file update must still overwrite a manual entry for
        // the same key. The first update sets `b` to `three`, and the second sets `b` to an empty value.
        let path = loaded_path(&socket, "hosts.map").await;
        run_command(&socket, &format!("add map {path} b manual")).await;
        for (content, expected) in [("a one\nb three\n", "[three]"), ("a one\nb\n", "[]")] {
            files["hosts.map"] = content.into();
            let desired = render_spec(&proxy, &spec(&files, &lines));
            let plan = proxy.plan_fast(&desired).await.unwrap();
            let applied = proxy.execute(plan, &desired, revision(2)).await.unwrap();
            assert_eq!(served_by(web(), "b", "/").await, expected);
            assert_eq!(applied.pid, first.pid, "{}", applied.plan.reason);
        }
    });
}

#[test]
fn state_created_by_traffic_is_kept_and_causes_no_reload() {
    sandboxed(async || {
        let (_home, mut proxy) = Home::with_proxy().await;
        let script = "core.register_action('mark', {'http-req'}, function(txn)
            core.set_map(os.getenv('HAFLEET_MAPS') .. '/files/lua.map', txn.f:req_hdr('host'), 'lua') end)";
        let mut files =
            json!({"script.lua": script, "lua.map": "", "rule.map": "b 1\nc 1\n", "rule.lst": ""});
        // A response has three values for the request's host: from `rule.map`, `lua.map` and the stick table.
        let lookup = format!(
            "{RETURN} %[req.hdr(host),map(rule.map,-)],%[req.hdr(host),map(lua.map,-)],%[req.hdr(host),table_http_req_cnt(app)]"
        );
        let lines = [
            "http-request track-sc2 req.hdr(host) table app if { path /add }",
            "http-request lua.mark if { path /add }",
            "http-request set-map(rule.map) %[req.hdr(host)] rule if { path /add }",
            "http-request add-acl(rule.lst) %[req.hdr(host)] if { path /add }",
            "http-request del-map(rule.map) %[req.hdr(host)] if { path /del }",
            "http-request deny if { path /deny } { req.hdr(host) -f rule.lst }",
            &lookup,
        ];
        let first = apply(&mut proxy, &spec(&files, &lines), 1).await;

        // These requests add entries for the hosts `a` and `d`, and delete the entries for `b` and `c`. Changes that
        // traffic makes are not drift.
        for (host, path) in [("a", "/add"), ("d", "/add"), ("b", "/del"), ("c", "/del")] {
            served_by(web(), host, path).await;
        }
        let drift_check = apply(&mut proxy, &spec(&files, &lines), 1).await;
        assert_eq!(drift_check.change, ApplyMethod::Nothing, "{drift_check:?}");

        // Update the files for keys that traffic has modified: change `b`, remove `c` and add `d`. The files win for
        // these keys, and `a` keeps the values that traffic wrote.
        files["rule.map"] = "b 2\nd 2\n".into();
        files["lua.map"] = "d 2\n".into();
        let applied = apply(&mut proxy, &spec(&files, &lines), 2).await;
        assert_eq!(applied.pid, first.pid, "{applied:?}");
        for (host, expected) in [
            ("a", "rule,lua,1"),
            ("b", "2,-,"),
            ("c", "-,-,"),
            ("d", "2,2,1"),
        ] {
            let actual = served_by(web(), host, "/").await;
            assert!(actual.starts_with(expected), "{host}: {actual}");
        }
        assert_eq!(served_by(web(), "a", "/deny").await, "403");
    });
}

#[test]
fn filling_an_empty_list_invalidates_cached_misses() {
    sandboxed(async || {
        let (_home, mut proxy) = Home::with_proxy().await;
        let listed = format!("{RETURN} y if {{ req.hdr(host) -m sub -f bots.lst }}");
        let unlisted = format!("{RETURN} n");
        let spec_with = |list: &str| spec(&json!({"bots.lst": list}), &[&listed, &unlisted]);
        let others: String = (0..1_200).map(|number| format!("bot{number}\n")).collect();
        let first = apply(&mut proxy, &spec_with(""), 1).await;
        // The clients send requests for the host `x` continuously. If HAProxy looks up `x` just before it commits the
        // new list, it caches a miss. That miss must not survive the update.
        let traffic = Traffic::start_keep_alive(web(), 16);
        for round in 0..20 {
            traffic.wait_for_responses(16).await;
            apply(&mut proxy, &spec_with(&format!("x\n{others}")), 2).await;
            assert_eq!(served_by(web(), "x", "/").await, "y", "round {round}");
            assert_eq!(apply(&mut proxy, &spec_with(""), 3).await.pid, first.pid);
        }
        assert_eq!(traffic.stop().await, Vec::<String>::new());
    });
}

#[test]
fn only_files_that_lua_may_have_read_need_a_reload() {
    sandboxed(async || {
        let (_home, mut proxy) = Home::with_proxy().await;
        // The script reads `read.map` only at startup. Without a reload, the script would keep the old value.
        let script =
            "local text = io.open(os.getenv('HAFLEET_MAPS') .. '/files/read.map'):read('a')
            core.register_fetches('value', function() return text:match('a (%w+)') end)";
        let mut files =
            json!({"script.lua": script, "read.map": "a old\n", "other.map": "a old\n"});
        let lookup =
            format!("{RETURN} %[str(a),map(other.map)],%[str(a),map(read.map)],%[lua.value]");
        apply(&mut proxy, &spec(&files, &[&lookup]), 1).await;
        for (name, method, expected) in [
            ("other.map", ApplyMethod::Runtime, "new,old,old"),
            ("read.map", ApplyMethod::Reload, "new,new,new"),
        ] {
            files[name] = "a new\n".into();
            let applied = apply(&mut proxy, &spec(&files, &[&lookup]), 2).await;
            assert_eq!(applied.change, method, "{applied:?}");
            wait_until("clients get the new content", async || {
                served_by(web(), "x", "/").await == expected
            })
            .await;
        }
    });
}
