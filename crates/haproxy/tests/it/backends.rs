//! Backends are added and removed at runtime since HAProxy 3.4.4, and by a reload before that. Clients get the same
//! responses either way.

use std::net::SocketAddr;

use hafleet_haproxy::render::DYNAMIC_BACKENDS_SINCE;
use hafleet_haproxy::runtime::Command;
use hafleet_haproxy::{ApplyOutcome, Proxy, RuntimeSocket};
use hafleet_model::report::ApplyMethod;

use crate::harness::{Home, apply, sandboxed, wait_until};
use crate::web::{Traffic, served_by, spawn_app};

const CHECK: &str = "health_check: {type: http, interval: 50ms}";

fn web() -> SocketAddr {
    "127.0.0.1:8080".parse().unwrap()
}

/// Builds a spec with a backend for each (name, extra YAML fields, server) in `services`, and routes `NAME.com` to it.
fn spec(services: &[(&str, &str, SocketAddr)]) -> String {
    let routes = services.iter();
    let routes = routes.map(|(name, ..)| format!("{{host: {name}.com, backend: {name}}}"));
    let backends = services.iter().map(|(name, settings, server)| {
        format!(
            "- {{name: {name}, {settings}, servers: [{{name: one, address: {}, port: {}, maxconn: 50}}]}}\n",
            server.ip(),
            server.port()
        )
    });
    format!(
        "version: 1\nfrontends:\n- {{name: web, binds: [{{port: 8080}}], default_backend: app, routes: [{}]}}\nbackends:\n{}",
        routes.collect::<Vec<_>>().join(", "),
        backends.collect::<String>()
    )
}

/// Returns the runtime socket of the `generation`th HAProxy process started in `home`.
fn socket(home: &Home, generation: u64) -> RuntimeSocket {
    RuntimeSocket::new(home.path().join(format!("run/haproxy-{generation}.sock")))
}

fn supports_runtime_backends(proxy: &Proxy) -> bool {
    proxy.binary().version >= DYNAMIC_BACKENDS_SINCE
}

#[test]
fn backend_is_added_and_removed_under_traffic() {
    sandboxed(async || {
        let (home, mut proxy) = Home::with_proxy().await;
        let (a, b) = (spawn_app("a").await, spawn_app("b").await);
        let app = ("app", CHECK, a);
        let first = apply(&mut proxy, &spec(&[app]), 1).await;
        let traffic = Traffic::start(web(), 4);
        traffic.wait_for_responses(20).await;
        let assert_runtime_if_supported = |applied: &ApplyOutcome, proxy: &Proxy| {
            let is_runtime_change =
                applied.change == ApplyMethod::Runtime && applied.pid == first.pid;
            assert_eq!(
                is_runtime_change,
                supports_runtime_backends(proxy),
                "{applied:?}"
            );
        };

        let both = spec(&[("new", CHECK, b), app]);
        assert_runtime_if_supported(&apply(&mut proxy, &both, 2).await, &proxy);
        assert_eq!(served_by(web(), "new.com", "/").await, "b");
        assert!(home.config().contains("\nbackend new\n"));
        wait_until("the plan is empty", async || {
            apply(&mut proxy, &both, 2).await.change == ApplyMethod::Nothing
        })
        .await;

        assert_runtime_if_supported(&apply(&mut proxy, &spec(&[app]), 3).await, &proxy);
        assert_eq!(served_by(web(), "new.com", "/").await, "a");
        if supports_runtime_backends(&proxy) {
            wait_until("the backend is deleted", async || {
                apply(&mut proxy, &spec(&[app]), 3).await;
                !socket(&home, 1).backends().await.unwrap().contains("new")
            })
            .await;
            // The name can be reused.
            assert_runtime_if_supported(&apply(&mut proxy, &both, 4).await, &proxy);
            assert_eq!(served_by(web(), "new.com", "/").await, "b");
        }
        traffic.wait_for_responses(20).await;
        assert_eq!(traffic.stop().await, Vec::<String>::new());
    });
}

#[test]
fn only_first_backend_of_a_template_needs_reload() {
    sandboxed(async || {
        let (_home, mut proxy) = Home::with_proxy().await;
        let a = spawn_app("a").await;
        let sticky = "cookie: {name: S}, timeouts: {server: 9s}, error_pages: {'503': <h1>no</h1>}";
        let all = [("app", CHECK, a), ("one", sticky, a), ("two", sticky, a)];
        apply(&mut proxy, &spec(&all[..1]), 1).await;
        let first = apply(&mut proxy, &spec(&all[..2]), 2).await;
        assert_eq!(first.change, ApplyMethod::Reload);
        let reason = match supports_runtime_backends(&proxy) {
            true => "one is the first backend with these settings",
            false => "HAProxy 3.4.4 and newer",
        };
        assert!(first.plan.reason.contains(reason), "{first:?}");
        let second = apply(&mut proxy, &spec(&all), 3).await;
        let is_runtime_change = second.change == ApplyMethod::Runtime;
        assert_eq!(
            is_runtime_change,
            supports_runtime_backends(&proxy),
            "{second:?}"
        );
        assert_eq!(served_by(web(), "two.com", "/").await, "a");
    });
}

#[test]
fn deleted_backend_is_restored_after_agent_restart() {
    sandboxed(async || {
        let (home, mut proxy) = Home::with_proxy().await;
        if !supports_runtime_backends(&proxy) {
            return;
        }
        let (a, b) = (spawn_app("a").await, spawn_app("b").await);
        let app = ("app", CHECK, a);
        let both = spec(&[app, ("new", CHECK, b)]);
        apply(&mut proxy, &spec(&[app]), 1).await;
        apply(&mut proxy, &both, 2).await;
        drop(proxy);
        let mut proxy = home.open().await;
        let unchanged = apply(&mut proxy, &both, 2).await;
        assert_eq!(unchanged.change, ApplyMethod::Nothing, "{unchanged:?}");

        let delete_backend = "unpublish backend new;set server new/one state maint;del server new/one;del backend new";
        for command in delete_backend.split(';') {
            let arguments: Vec<_> = command.split(' ').collect();
            let command = Command::new(&arguments).unwrap();
            socket(&home, 1).query(&command).await.unwrap();
        }
        let repaired = apply(&mut proxy, &both, 2).await;
        assert_eq!(repaired.change, ApplyMethod::Runtime, "{repaired:?}");
        assert_eq!(repaired.plan.drift, ["backend new was removed"]);
        assert_eq!(served_by(web(), "new.com", "/").await, "b");
    });
}

#[test]
fn hostname_server_is_added_at_runtime_and_survives_reload() {
    sandboxed(async || {
        let (_home, mut proxy) = Home::with_proxy().await;
        let port = spawn_app("a").await.port();
        let spec_with = |servers: &str, client_timeout_secs: u8| {
            format!(
                "version: 1\nfrontends: [{{name: web, binds: [{{port: 8080}}], timeouts: {{client: {client_timeout_secs}s}}, default_backend: app}}]\n\
                 backends: [{{name: app, servers: [{servers}]}}]\n"
            )
        };
        let hostname_server = format!("{{name: a, address: localhost, port: {port}, weight: 7}}");
        apply(&mut proxy, &spec_with("", 9), 1).await;
        for (client_timeout_secs, expected_method) in [
            (9, ApplyMethod::Runtime),
            (9, ApplyMethod::Nothing),
            (8, ApplyMethod::Reload),
        ] {
            let applied = apply(
                &mut proxy,
                &spec_with(&hostname_server, client_timeout_secs),
                2,
            )
            .await;
            assert_eq!(applied.change, expected_method, "{applied:?}");
            assert_eq!(served_by(web(), "x", "/").await, "a");
        }
        let unresolvable_server = "{name: b, address: none.invalid, port: 80}";
        let applied = apply(
            &mut proxy,
            &spec_with(&format!("{hostname_server}, {unresolvable_server}"), 8),
            3,
        )
        .await;
        assert_eq!(
            applied.change,
            ApplyMethod::Reload,
            "an unresolvable hostname is left to HAProxy"
        );
    });
}
