//! When an agent takes over an existing HAProxy, manually drained or disabled servers stay out of service.

use std::process::Command;
use std::time::Duration;

use hafleet_haproxy::runtime::{AdminState, Command as RuntimeCommand};
use hafleet_haproxy::{ProcessMode, Proxy, RuntimeSocket, Settings};
use hafleet_model::report::ApplyMethod;
use rustix::process::Signal;
use tokio::net::{TcpListener, TcpStream};

use crate::equivalence::settled_socket;
use crate::harness::{
    Home, apply, is_running, kill, render_spec, revision, sandboxed, sandboxed_as_root, wait_until,
};

async fn run_command(socket: &RuntimeSocket, command: &str) {
    let arguments: Vec<_> = command.split(' ').collect();
    socket
        .execute(&RuntimeCommand::new(&arguments).unwrap())
        .await
        .unwrap();
}

async fn admin_state(socket: &RuntimeSocket, server: &str) -> AdminState {
    let states = socket.servers_state().await.unwrap();
    states.get("app", server).unwrap().admin()
}

fn spec(client_timeout_secs: u16) -> String {
    format!(
        "version: 1\nfrontends: [{{name: web, timeouts: {{client: {client_timeout_secs}s}}, binds: [{{port: 8080}}], default_backend: app}}]\nbackends:\n\
         - name: app\n  servers:\n  - {{name: one, address: 127.0.0.1, port: 81}}\n  - {{name: two, address: 127.0.0.1, port: 82}}\n  \
         - {{name: three, address: 127.0.0.1, port: 83}}\n"
    )
}

/// Does what the data plane does in each round: records manually set server states, then applies the spec as revision
/// `sequence`. Changing `client_timeout_secs` forces a reload.
async fn reconcile(proxy: &mut Proxy, client_timeout_secs: u16, sequence: u64) -> ApplyMethod {
    proxy.sync_manual_states().await;
    let desired = render_spec(proxy, &spec(client_timeout_secs));
    let applied = proxy.apply(&desired, revision(sequence)).await.unwrap();
    applied.change
}

#[test]
fn server_state_set_while_agent_is_down_persists_until_cleared() {
    sandboxed(async || {
        let home = Home::new();
        // Each HAProxy process has its own runtime socket. `process_number` increases with each reload.
        let socket = |process_number: u64| {
            RuntimeSocket::new(
                home.path()
                    .join(format!("run/haproxy-{process_number}.sock")),
            )
        };
        let mut proxy = home.open().await;
        reconcile(&mut proxy, 100, 1).await;
        // While an agent runs, a manual change is reverted.
        run_command(&socket(1), "set server app/three state maint").await;
        assert_eq!(reconcile(&mut proxy, 100, 1).await, ApplyMethod::Runtime);
        assert_eq!(admin_state(&socket(1), "three").await, AdminState::Ready);

        // A change that is made while no agent runs survives reloads and agent restarts.
        drop(proxy);
        run_command(&socket(1), "set server app/one state maint").await;
        run_command(&socket(1), "set server app/two state drain").await;
        let mut proxy = home.open().await;
        reconcile(&mut proxy, 100, 1).await;
        assert_eq!(admin_state(&socket(1), "one").await, AdminState::Maint);
        assert_eq!(admin_state(&socket(1), "two").await, AdminState::Drain);
        assert_eq!(reconcile(&mut proxy, 101, 2).await, ApplyMethod::Reload);
        drop(proxy);
        let mut proxy = home.open().await;
        assert_eq!(reconcile(&mut proxy, 102, 3).await, ApplyMethod::Reload);
        assert_eq!(admin_state(&socket(3), "one").await, AdminState::Maint);
        assert_eq!(admin_state(&socket(3), "two").await, AdminState::Drain);

        // A manual state can be cleared through HAProxy (server `one`) or through hafleet (server `two`).
        run_command(&socket(3), "set server app/one state ready").await;
        reconcile(&mut proxy, 102, 3).await;
        assert_eq!(admin_state(&socket(3), "one").await, AdminState::Ready);
        proxy.inspector().manual_states().release("app", "two");
        reconcile(&mut proxy, 102, 3).await;
        assert_eq!(admin_state(&socket(3), "two").await, AdminState::Ready);
        proxy.stop(Duration::from_secs(1)).await;
    });
}

/// Returns [`spec`] with two raw servers in its backend, `raw` and `slot1`.
fn spec_with_raw_servers(client_timeout_secs: u16) -> String {
    let raw = "  raw: ['server raw 127.0.0.1:84', 'server-template slot 1 127.0.0.1:85']\n";
    spec(client_timeout_secs) + raw
}

#[test]
fn raw_server_in_structured_backend_keeps_its_manual_state() {
    sandboxed(async || {
        let (home, mut proxy) = Home::with_proxy().await;
        apply(&mut proxy, &spec_with_raw_servers(100), 1).await;
        let assert_states = async |raw, slot| {
            let socket = settled_socket(&home).await;
            assert_eq!(admin_state(&socket, "raw").await, raw);
            assert_eq!(admin_state(&socket, "slot1").await, slot);
        };

        // A state that is set while no agent runs survives even a change to the server's backend.
        drop(proxy);
        let socket = settled_socket(&home).await;
        run_command(&socket, "set server app/raw state maint").await;
        let mut proxy = home.open().await;
        proxy.sync_manual_states().await;
        let with_timeout = |secs| spec_with_raw_servers(secs) + "  timeouts: {server: 7s}\n";
        let applied = apply(&mut proxy, &with_timeout(100), 2).await;
        assert_eq!(applied.change, ApplyMethod::Reload);
        assert_states(AdminState::Maint, AdminState::Ready).await;

        // A running agent does not revert changes to raw servers, and neither does an unrelated reload.
        let socket = settled_socket(&home).await;
        run_command(&socket, "set server app/slot1 state maint").await;
        let applied = apply(&mut proxy, &with_timeout(101), 3).await;
        assert_eq!(applied.change, ApplyMethod::Reload);
        assert_states(AdminState::Maint, AdminState::Maint).await;

        proxy.inspector().manual_states().release("app", "raw");
        apply(&mut proxy, &with_timeout(101), 3).await;
        assert_states(AdminState::Ready, AdminState::Maint).await;
    });
}

#[test]
fn removed_raw_server_is_not_mistaken_for_manual_maintenance() {
    sandboxed(async || {
        let (home, mut proxy) = Home::with_proxy().await;
        let listener = TcpListener::bind("127.0.0.1:9001").await.unwrap();
        let spec = |server_line: &str| {
            let config = format!(
                "defaults\n  mode tcp\n  timeout client 1m\n  timeout server 1m\n  timeout connect 1m\n\
                 frontend web\n  bind :8080\n  default_backend app\n\
                 backend app\n  balance roundrobin\n  server idle 127.0.0.1:9 weight 0\n{server_line}"
            );
            serde_json::json!({"version": 1, "haproxy_cfg": config}).to_string()
        };
        let with_server = spec("  server raw 127.0.0.1:9001\n");
        apply(&mut proxy, &with_server, 1).await;
        // The open connection prevents the server's deletion, so the server stays in maintenance.
        let _client = TcpStream::connect("127.0.0.1:8080").await.unwrap();
        let _server = listener.accept().await.unwrap();
        apply(&mut proxy, &spec(""), 2).await;
        let socket = settled_socket(&home).await;
        assert_eq!(admin_state(&socket, "raw").await, AdminState::Maint);

        drop(proxy);
        let mut proxy = home.open().await;
        proxy.sync_manual_states().await;
        apply(&mut proxy, &with_server, 3).await;
        let socket = settled_socket(&home).await;
        assert_eq!(admin_state(&socket, "raw").await, AdminState::Ready);
    });
}

/// Creates an HAProxy service that hafleet does not manage yet. Returns settings that make an agent adopt the service.
fn create_existing_service(home: &Home) -> Settings {
    let dir = home.path().canonicalize().unwrap();
    let config = dir.join("service.cfg");
    let text = format!(
        "global\n    stats socket {0}/service.sock mode 600 level admin\n    server-state-file {0}/service.state\n\
         defaults\n    mode http\n    timeout client 1s\n    timeout server 1s\n    timeout connect 1s\n\
         frontend web\n    bind :8080\n    default_backend app\nbackend app\n    server one 127.0.0.1:81\n    \
         server two 127.0.0.1:82\n    server three 127.0.0.1:83 disabled\n",
        dir.display()
    );
    std::fs::write(&config, text).unwrap();
    let script = dir.join("init");
    let text = format!(
        "#!/bin/sh\ncd '{}'\ncase $1 in\nstart) exec haproxy -D -f service.cfg -p service.pid ;;\n\
         reload) exec haproxy -D -f service.cfg -p service.pid -sf $(cat service.pid) ;;\nesac\n",
        dir.display()
    );
    let text = text.replace("-f service.cfg", &format!("-f {}", config.display()));
    std::fs::write(&script, text).unwrap();
    let executable = std::os::unix::fs::PermissionsExt::from_mode(0o755);
    std::fs::set_permissions(&script, executable).unwrap();
    let mut settings = home.settings();
    settings.config_file = Some(config);
    settings.process = ProcessMode::Sysvinit { script };
    settings
}

#[test]
#[ignore = "needs root"]
fn adoption_keeps_servers_in_maintenance() {
    sandboxed_as_root(async || {
        // `keeps_running` selects whether the service's HAProxy is still running when the agent adopts it.
        for keeps_running in [true, false] {
            let home = Home::new();
            let settings = create_existing_service(&home);
            let service_socket = RuntimeSocket::new(home.path().join("service.sock"));
            let init = || Command::new(home.path().join("init"));
            assert!(init().arg("start").status().unwrap().success());
            run_command(&service_socket, "set server app/one state maint").await;
            if !keeps_running {
                // Save the server state before stopping, as some systemd units do.
                let save_and_kill = "echo 'show servers state' | python3 -c \"import socket,sys; s=socket.socket(socket.AF_UNIX); \
                             s.connect('service.sock'); s.sendall(sys.stdin.buffer.read()); \
                             open('service.state','wb').write(s.makefile('rb').read())\" && kill -9 $(cat service.pid)";
                let mut save = Command::new("sh");
                save.current_dir(home.path()).args(["-c", save_and_kill]);
                assert!(save.status().unwrap().success());
                wait_until("the service's HAProxy exits", async || {
                    service_socket.info().await.is_err()
                })
                .await;
            }
            let mut proxy = Proxy::open(settings).await.unwrap();
            reconcile(&mut proxy, 100, 1).await;
            let agent_socket = RuntimeSocket::new(home.path().join("run/haproxy-1.sock"));
            // `one` was put into maintenance above. `three` is `disabled` in the service's configuration.
            for (server, expected) in [
                ("one", AdminState::Maint),
                ("two", AdminState::Ready),
                ("three", AdminState::Maint),
            ] {
                assert_eq!(
                    admin_state(&agent_socket, server).await,
                    expected,
                    "server {server}, keeps_running = {keeps_running}"
                );
            }
            assert_eq!(reconcile(&mut proxy, 100, 1).await, ApplyMethod::Nothing);
            let pid = proxy.observe().await.pid.unwrap();
            kill(pid, Signal::KILL);
            wait_until("HAProxy exits", async || !is_running(pid)).await;
        }
    });
}
