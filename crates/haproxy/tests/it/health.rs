//! Enabling and disabling health checks, and carrying server state over a reload.

use std::net::SocketAddr;
use std::time::{Duration, Instant};

use hafleet_haproxy::RuntimeSocket;
use hafleet_model::report::ApplyMethod;

use crate::harness::{Home, apply, sandboxed, wait_until};
use crate::web::{bind_without_listening, served_by, spawn_app};

fn web() -> SocketAddr {
    "127.0.0.1:8080".parse().unwrap()
}

/// Returns the runtime socket of an HAProxy process. `process_number` starts at 1 and increases with each reload.
pub(crate) fn socket(home: &Home, process_number: u64) -> RuntimeSocket {
    RuntimeSocket::new(
        home.path()
            .join(format!("run/haproxy-{process_number}.sock")),
    )
}

/// Returns the `show stat` column `field` for `server` of the backend `app`.
async fn stat(socket: &RuntimeSocket, server: &str, field: &str) -> String {
    let stats = socket.stat().await.unwrap();
    let row = stats.server("app", server).unwrap();
    row.field(field).unwrap_or_default().to_owned()
}

async fn wait_for_status(socket: &RuntimeSocket, server: &str, status: &str) {
    wait_until(&format!("{server} is {status}"), async || {
        stat(socket, server, "status").await == status
    })
    .await;
}

/// Builds a spec with a reachable server `up` and an unreachable server `down`. `backend_fields` is extra YAML with a
/// leading comma, or empty.
fn spec(up: SocketAddr, client_timeout_secs: u16, backend_fields: &str) -> String {
    let port = up.port();
    format!(
        "version: 1\nfrontends: [{{name: web, timeouts: {{client: {client_timeout_secs}s}}, binds: [{{port: 8080}}], default_backend: app}}]\nbackends:\n\
         - {{name: app{backend_fields}, timeouts: {{check: 10s}}, servers: [{{name: up, address: 127.0.0.1, port: {port}}}, {{name: down, address: 127.0.0.1, port: 1}}]}}\n"
    )
}

const CHECK: &str = ", health_check: {type: http, interval: 20ms}";

#[test]
fn health_check_loaded_at_startup_can_be_toggled_without_a_reload() {
    sandboxed(async || {
        let (home, mut proxy) = Home::with_proxy().await;
        let up = spawn_app("up").await;
        let first = apply(&mut proxy, &spec(up, 10, CHECK), 1).await;
        let running = socket(&home, 1);
        // Turn the check off and on again, twice.
        for sequence in [2, 4] {
            wait_for_status(&running, "down", "DOWN").await;
            let off = apply(&mut proxy, &spec(up, 10, ""), sequence).await;
            let outcome = (off.change, off.pid);
            assert_eq!(outcome, (ApplyMethod::Runtime, first.pid), "{off:?}");
            assert_eq!(proxy.drift(), Vec::<String>::new());
            let config = home.config().replace("timeout check 10s", "");
            assert!(!config.contains(" check ") && !config.contains("httpchk"));
            for server in ["up", "down"] {
                assert_eq!(stat(&running, server, "status").await, "no check");
            }
            // Simulate an agent restart. The new agent must still know which check HAProxy loaded at startup.
            drop(proxy);
            proxy = home.open().await;
            let on = apply(&mut proxy, &spec(up, 10, CHECK), sequence + 1).await;
            let outcome = (on.change, on.pid);
            assert_eq!(outcome, (ApplyMethod::Runtime, first.pid), "{on:?}");
            assert!(home.config().contains(" check "));
        }
        wait_for_status(&running, "down", "DOWN").await;
        assert_eq!(served_by(web(), "x", "/").await, "up");

        // Only the check that the process loaded at startup can be turned on at runtime.
        let tcp_check = ", health_check: {type: tcp, interval: 20ms}";
        let applied = apply(&mut proxy, &spec(up, 10, tcp_check), 6).await;
        assert_eq!(
            applied.change,
            ApplyMethod::Reload,
            "the check has a different type"
        );
        // The new client timeout forces a reload, which starts a process without any check. Adding a check to that
        // process needs another reload.
        let applied = apply(&mut proxy, &spec(up, 11, ""), 7).await;
        assert_eq!(applied.change, ApplyMethod::Reload);
        let applied = apply(&mut proxy, &spec(up, 11, CHECK), 8).await;
        assert_eq!(
            applied.change,
            ApplyMethod::Reload,
            "the process has no check loaded"
        );
        wait_for_status(&socket(&home, 4), "down", "DOWN").await;
    });
}

/// Returns the server's effective weight. The configured weight is 100, so this is a percentage.
async fn effective_weight(socket: &RuntimeSocket, server: &str) -> u64 {
    stat(socket, server, "weight").await.parse().unwrap()
}

#[test]
fn slow_start_survives_reload_unless_server_port_changes() {
    sandboxed(async || {
        let (home, mut proxy) = Home::with_proxy().await;
        let new_port = spawn_app("other").await.port();
        // Slow start begins only when a server goes from down to up, so both servers start out unreachable.
        let [(one_socket, one_port), (two_socket, two_port)] =
            [bind_without_listening(), bind_without_listening()];
        let spec = |client_timeout_secs: u16, two_port: u16| {
            format!(
                "version: 1\nfrontends: [{{name: web, timeouts: {{client: {client_timeout_secs}s}}, binds: [{{port: 8080}}], default_backend: app}}]\nbackends:\n\
                 - {{name: app, health_check: {{type: tcp, interval: 50ms, slow_start: 12s}}, servers: [{{name: one, address: 127.0.0.1, port: {one_port}}}, \
                 {{name: two, address: 127.0.0.1, port: {two_port}}}]}}\n"
            )
        };
        apply(&mut proxy, &spec(10, two_port), 1).await;
        let first_process = socket(&home, 1);
        for server in ["one", "two"] {
            wait_for_status(&first_process, server, "DOWN").await;
        }
        let _listeners = [
            one_socket.listen(64).unwrap(),
            two_socket.listen(64).unwrap(),
        ];
        for server in ["one", "two"] {
            wait_for_status(&first_process, server, "UP").await;
        }
        let up_at = Instant::now();
        // HAProxy saves the progress in whole seconds, so a reload can lose one second, which is 8% here.
        wait_until("server one reaches 40% of its weight", async || {
            effective_weight(&first_process, "one").await >= 40
        })
        .await;

        // The new client timeout forces a reload. The same spec also changes the port of server `two`.
        let applied = apply(&mut proxy, &spec(11, new_port), 2).await;
        assert_eq!(applied.change, ApplyMethod::Reload);
        let second_process = socket(&home, 2);
        let weight_after_reload = effective_weight(&second_process, "one").await;
        assert!(
            (30..100).contains(&weight_after_reload),
            "{weight_after_reload} %"
        );
        // The moved server counts as new, so its slow start begins again after its health checks pass.
        wait_for_status(&second_process, "two", "UP").await;
        let moved_weight = effective_weight(&second_process, "two").await;
        assert!(moved_weight < weight_after_reload, "{moved_weight} %");
        let unchanged = apply(&mut proxy, &spec(11, new_port), 2).await;
        assert_eq!(
            unchanged.change,
            ApplyMethod::Nothing,
            "slow start is not drift"
        );
        // Slow start also continues across a second reload.
        let applied = apply(&mut proxy, &spec(12, new_port), 3).await;
        assert_eq!(applied.change, ApplyMethod::Reload);
        let third_process = socket(&home, 3);
        let weight_after_second_reload = effective_weight(&third_process, "one").await;
        assert!(
            (weight_after_reload..100).contains(&weight_after_second_reload),
            "{weight_after_second_reload} %"
        );
        wait_until("server one reaches its full weight", async || {
            // After a reload, the agent raises the weight in place of HAProxy. It does so on each call of `observe`.
            proxy.observe().await;
            effective_weight(&third_process, "one").await == 100
        })
        .await;
        // In total, slow start took about the configured 12 s.
        let elapsed = up_at.elapsed();
        let expected = Duration::from_secs(9)..Duration::from_secs(18);
        assert!(expected.contains(&elapsed), "{elapsed:?}");
    });
}

#[test]
fn reload_does_not_forgive_a_failed_check() {
    sandboxed(async || {
        let (home, mut proxy) = Home::with_proxy().await;
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let port = listener.local_addr().unwrap().port();
        // Counting 100 failed checks would take longer than the test waits.
        let spec = |client_timeout_secs: u16| {
            format!(
                "version: 1\nfrontends: [{{name: web, timeouts: {{client: {client_timeout_secs}s}}, binds: [{{port: 8080}}], default_backend: app}}]\nbackends:\n\
                 - {{name: app, health_check: {{type: tcp, interval: 1s, fall: 100, slow_start: 60s}}, servers: [{{name: address, address: 127.0.0.1, port: {port}}}, \
                 {{name: name, address: localhost, port: {port}}}]}}\n"
            )
        };
        let wait_for_checks = async |result: &str| {
            for server in ["address", "name"] {
                wait_until(&format!("{server} has the result {result}"), async || {
                    check_result(&socket(&home, 1), server).await.as_deref() == Some(result)
                })
                .await;
            }
        };
        apply(&mut proxy, &spec(10), 1).await;
        wait_for_checks("L4OK").await;
        drop(listener);
        wait_for_checks("L4CON").await;

        let applied = apply(&mut proxy, &spec(11), 2).await;
        assert_eq!(applied.change, ApplyMethod::Reload);
        for server in ["address", "name"] {
            assert_eq!(effective_weight(&socket(&home, 2), server).await, 100);
            wait_for_status(&socket(&home, 2), server, "DOWN").await;
        }
    });
}

/// Returns the result of the server's last check, such as `L7OK` or `L4CON`, or `None` if no result is available yet.
async fn check_result(socket: &RuntimeSocket, server: &str) -> Option<String> {
    let check_status = stat(socket, server, "check_status").await;
    // `INI` means not checked yet, and a leading `*` means that a check is in progress.
    let has_result =
        !(check_status.is_empty() || check_status == "INI" || check_status.starts_with('*'));
    has_result.then_some(check_status)
}

#[test]
fn tls_server_added_at_runtime_is_checked_over_tls() {
    sandboxed(async || {
        let (home, mut proxy) = Home::with_proxy().await;
        home.write_certificate("app.pem", "app.example.com");
        let spec = |servers: &str| {
            format!(
                "version: 1\nfrontends:\n- {{name: web, binds: [{{port: 8080}}], default_backend: app}}\n\
                 - {{name: origin, binds: [{{port: 8443, tls: {{certificates: [app.pem]}}}}], raw: ['http-request return status 200']}}\n\
                 backends:\n- {{name: app, health_check: {{type: http, interval: 250ms}}, timeouts: {{check: 10s}}, servers: [{servers}]}}\n"
            )
        };
        let server = |name| {
            format!("{{name: {name}, address: 127.0.0.1, port: 8443, tls: {{verify: false}}}}")
        };
        let first = apply(&mut proxy, &spec(&server("one")), 1).await;
        let both = format!("{}, {}", server("one"), server("two"));
        let added = apply(&mut proxy, &spec(&both), 2).await;
        assert_eq!((added.change, added.pid), (ApplyMethod::Runtime, first.pid));
        let socket = socket(&home, 1);
        for name in ["one", "two"] {
            let mut check_status = None;
            wait_until("the server is checked", async || {
                check_status = check_result(&socket, name).await;
                // On a busy machine, the handshake can outlast the check interval.
                check_status.as_ref().is_some_and(|it| it != "L6TOUT")
            })
            .await;
            assert_eq!(check_status.as_deref(), Some("L7OK"), "{name}");
        }
    });
}
