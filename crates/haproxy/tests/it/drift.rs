//! *Drift* is a change that bypasses hafleet, such as a limit or health check set through the Runtime API. Drift is
//! detected, reported and repaired. Server states that operators set through hafleet are not drift.

use hafleet_haproxy::runtime::{AdminState, Command};
use hafleet_haproxy::{Proxy, RuntimeSocket};
use hafleet_model::report::ApplyMethod;
use rustix::process::Signal;

use crate::harness::{Home, apply, is_running, kill, render_spec, revision, sandboxed, wait_until};
use crate::web::{served_by, spawn_app};

/// Returns the runtime socket of an HAProxy process in `home`. Processes are numbered from 1 in start order.
fn socket(home: &Home, process_number: u64) -> RuntimeSocket {
    RuntimeSocket::new(
        home.path()
            .join(format!("run/haproxy-{process_number}.sock")),
    )
}

pub(crate) async fn run_command(socket: &RuntimeSocket, command: &str) {
    let arguments: Vec<_> = command.split(' ').collect();
    socket
        .execute(&Command::new(&arguments).unwrap())
        .await
        .unwrap();
}

fn spec(app_port: u16) -> String {
    format!(
        "version: 1\nfrontends: [{{name: web, maxconn: 100, timeouts: {{client: 30s}}, binds: [{{port: 8080}}], default_backend: app}}]\nbackends:\n\
         - {{name: app, health_check: {{type: tcp, port: {app_port}}}, servers: [{{name: a, address: 127.0.0.1, port: {app_port}, maxconn: 7}}]}}\n\
         - {{name: other, health_check: {{type: tcp}}, servers: [{{name: b, address: 127.0.0.1, port: {app_port}}}]}}\n"
    )
}

#[test]
fn changed_limits_and_checks_are_repaired_and_reported() {
    sandboxed(async || {
        let (home, mut proxy) = Home::with_proxy().await;
        let app_port = spawn_app("a").await.port();
        let first = apply(&mut proxy, &spec(app_port), 1).await;
        let unchanged = apply(&mut proxy, &spec(app_port), 1).await;
        assert_eq!(unchanged.change, ApplyMethod::Nothing, "{unchanged:?}");
        let commands_and_drift_reports = [
            (
                "set maxconn frontend web 5",
                "maxconn of frontend web was changed from 100 to 5",
            ),
            (
                "set maxconn server app/a 3",
                "maxconn of app/a was changed from 7 to 3",
            ),
            ("set maxconn global 50", "maxconn was lowered to 50"),
            (
                "set server app/a check-port 9",
                "check port of app/a was changed to 9",
            ),
            (
                "set server other/b check-port 9",
                "check port of other/b was changed to 9",
            ),
            (
                "set server other/b check-addr 127.0.0.9",
                "check address of other/b was changed to 127.0.0.9",
            ),
        ];
        let runtime_socket = socket(&home, 1);
        let mut expected_drift = Vec::new();
        for (manual_command, expected) in commands_and_drift_reports {
            let command: Vec<_> = manual_command.split(' ').collect();
            match runtime_socket
                .execute(&Command::new(&command).unwrap())
                .await
            {
                Ok(()) => expected_drift.push(expected),
                // Some versions, including 3.4.7, reject `check-addr`.
                Err(error) => assert!(manual_command.contains("check-addr"), "{error}"),
            }
        }
        let applied = apply(&mut proxy, &spec(app_port), 1).await;
        let outcome = (applied.change, applied.pid);
        assert_eq!(outcome, (ApplyMethod::Runtime, first.pid), "{applied:?}");
        let drift = proxy.drift();
        for expected in &expected_drift {
            assert!(
                drift.iter().any(|line| line.contains(expected)),
                "{expected}: {drift:?}"
            );
        }
        assert_eq!(drift.len(), expected_drift.len(), "{drift:?}");
        let unchanged = apply(&mut proxy, &spec(app_port), 1).await;
        assert_eq!(unchanged.change, ApplyMethod::Nothing, "{unchanged:?}");
        let info = runtime_socket.info().await.unwrap();
        assert!(info.max_connections > 50);
    });
}

#[test]
fn shut_down_frontend_is_repaired_by_reload() {
    sandboxed(async || {
        let (home, mut proxy) = Home::with_proxy().await;
        let app = spawn_app("a").await;
        apply(&mut proxy, &spec(app.port()), 1).await;
        run_command(&socket(&home, 1), "shutdown frontend web").await;
        let applied = apply(&mut proxy, &spec(app.port()), 1).await;
        assert_eq!(applied.change, ApplyMethod::Reload);
        assert!(applied.plan.reason.contains("frontend web was shut down"));
        assert_eq!(
            served_by("127.0.0.1:8080".parse().unwrap(), "x", "/").await,
            "a"
        );
    });
}

#[test]
fn admin_states_survive_restarts_and_are_not_drift() {
    sandboxed(async || {
        let (home, mut proxy) = Home::with_proxy().await;
        let app_port = spawn_app("a").await.port();
        let admin_state = async |process_number: u64, backend: &str, server: &str| {
            let states = socket(&home, process_number).servers_state().await.unwrap();
            states.get(backend, server).unwrap().admin()
        };
        let first = apply(&mut proxy, &spec(app_port), 1).await;
        let render_with_states =
            |proxy: &Proxy, state_of_b: AdminState, client_timeout_secs: u16| {
                let text = spec(app_port).replace("30s", &format!("{client_timeout_secs}s"));
                let mut desired = render_spec(proxy, &text);
                assert!(desired.set_admin("app", "a", AdminState::Drain));
                assert!(desired.set_admin("other", "b", state_of_b));
                desired
            };
        let desired = render_with_states(&proxy, AdminState::Maint, 30);
        let applied = proxy.apply(&desired, revision(2)).await.unwrap();
        let outcome = (applied.change, applied.pid);
        assert_eq!(outcome, (ApplyMethod::Runtime, first.pid), "{applied:?}");
        assert_eq!(proxy.drift(), Vec::<String>::new());
        assert_eq!(admin_state(1, "app", "a").await, AdminState::Drain);
        assert_eq!(admin_state(1, "other", "b").await, AdminState::Maint);
        let unchanged = proxy.apply(&desired, revision(2)).await.unwrap();
        assert_eq!(unchanged.change, ApplyMethod::Nothing, "{unchanged:?}");

        // A reload preserves both states. The new client timeout forces the reload.
        let desired = render_with_states(&proxy, AdminState::Maint, 31);
        let applied = proxy.apply(&desired, revision(3)).await.unwrap();
        assert_eq!(applied.change, ApplyMethod::Reload);
        assert_eq!(admin_state(2, "app", "a").await, AdminState::Drain);
        assert_eq!(admin_state(2, "other", "b").await, AdminState::Maint);

        // If a user starts HAProxy manually, only `maint` is preserved, because haproxy.cfg has no drain keyword. The
        // manual process uses the same configuration file as process 2, and therefore the same runtime socket.
        kill(applied.pid, Signal::KILL);
        wait_until("HAProxy exits", async || !is_running(applied.pid)).await;
        let mut start = std::process::Command::new("haproxy");
        start
            .args(["-D", "-f"])
            .arg(home.path().join("haproxy.cfg"));
        start.arg("-p").arg(home.path().join("manual.pid"));
        assert!(start.status().unwrap().success());
        assert_eq!(admin_state(2, "other", "b").await, AdminState::Maint);
        let manual_pid = std::fs::read_to_string(home.path().join("manual.pid")).unwrap();
        let manual_pid: u32 = manual_pid.trim().parse().unwrap();
        kill(manual_pid, Signal::KILL);
        wait_until("the manually started HAProxy exits", async || {
            !is_running(manual_pid)
        })
        .await;

        // When the agent starts HAProxy, it restores the drain too.
        let applied = proxy.apply(&desired, revision(3)).await.unwrap();
        assert_eq!(applied.change, ApplyMethod::Start);
        assert_eq!(admin_state(3, "app", "a").await, AdminState::Drain);
        let ready = render_with_states(&proxy, AdminState::Ready, 31);
        let applied = proxy.apply(&ready, revision(4)).await.unwrap();
        assert_eq!(applied.change, ApplyMethod::Runtime);
        assert_eq!(admin_state(3, "other", "b").await, AdminState::Ready);
        assert_eq!(proxy.drift(), Vec::<String>::new());
    });
}

#[test]
fn maxconn_from_default_server_is_not_drift() {
    sandboxed(async || {
        let (home, mut proxy) = Home::with_proxy().await;
        // The cases are applied in order. Each case is `(extra fields of server b, expected apply method, number of the
        // running process, expected maxconn of server b)`.
        let cases = [
            (", maxconn: 3", ApplyMethod::Start, 1, "3"),
            (", maxconn: 4", ApplyMethod::Runtime, 1, "4"),
            ("", ApplyMethod::Reload, 2, "7"),
        ];
        for (fields, change, process_number, limit) in cases {
            let spec = format!(
                "version: 1\nbackends:\n- {{name: app, raw: [default-server maxconn 7], servers: [\
                 {{name: a, address: 127.0.0.1, port: 9}}, {{name: b, address: 127.0.0.1, port: 9{fields}}}]}}\n"
            );
            assert_eq!(apply(&mut proxy, &spec, 1).await.change, change);
            let stats = socket(&home, process_number).stat().await.unwrap();
            let limit_of = |name| stats.server("app", name).unwrap().field("slim");
            assert_eq!([limit_of("a"), limit_of("b")], [Some("7"), Some(limit)]);
        }
    });
}
