//! HAProxy outlives its agent, and a restarted agent adopts it. The tests simulate that restart by dropping a `Proxy`
//! and opening another.
//!
//! `Home` is the agent's directory. The file `applied.json` in it records the running process and its configuration.
//! The last argument of `apply` is the revision of the spec.

use std::net::SocketAddr;
use std::process::{Command, Stdio};
use std::time::Duration;

use hafleet_haproxy::{OpenError, Proxy};
use hafleet_model::report::{ApplyMethod, DataPlaneHealth};

use crate::harness::{
    Home, apply, is_running, revision, sandboxed, wait_for_old_processes, wait_until,
};
use crate::web::{served_by, spawn_app};

fn web() -> SocketAddr {
    "127.0.0.1:8080".parse().unwrap()
}

/// Builds a spec whose only server is `app`. Changing the timeout forces a reload.
fn spec(app: SocketAddr, client_timeout_secs: u32) -> String {
    format!(
        "version: 1\nfrontends:\n- {{name: web, binds: [{{port: 8080}}], timeouts: {{client: {client_timeout_secs}s}}, default_backend: app}}\nbackends:\n- name: app\n  \
         servers: [{{name: one, address: 127.0.0.1, port: {}}}]\n",
        app.port()
    )
}

#[test]
fn restarted_agent_adopts_running_haproxy() {
    sandboxed(async || {
        let home = Home::new();
        let app = spawn_app("a").await;
        let mut proxy = home.open().await;
        let first = apply(&mut proxy, &spec(app, 10), 7).await;
        assert!(
            matches!(Proxy::open(home.settings()).await, Err(OpenError::Files(_))),
            "a second agent cannot open the same directory"
        );
        drop(proxy);
        assert_eq!(
            served_by(web(), "x", "/").await,
            "a",
            "HAProxy serves without an agent"
        );

        let mut proxy = home.open().await;
        assert_eq!(proxy.applied_revision(), Some(revision(7)));
        let status = proxy.observe().await;
        assert_eq!(
            (status.health, status.pid),
            (DataPlaneHealth::Up, Some(first.pid))
        );
        assert_eq!(
            apply(&mut proxy, &spec(app, 10), 7).await.change,
            ApplyMethod::Nothing
        );
        assert_eq!(
            apply(&mut proxy, &spec(app, 11), 8).await.change,
            ApplyMethod::Reload
        );
        wait_until("the old process exits", async || !is_running(first.pid)).await;
        // A deliberate stop leaves nothing to adopt.
        proxy.stop(Duration::from_secs(2)).await;
        assert!(!home.path().join("applied.json").exists());
    });
}

#[test]
fn server_added_by_interrupted_apply_is_reused_if_unchanged() {
    sandboxed(async || {
        let (a, b) = (spawn_app("a").await, spawn_app("b").await);
        let with_second_server = |fields: &str| {
            let server = format!(
                "{{name: two, address: 127.0.0.1, port: {}{fields}}}",
                b.port()
            );
            spec(a, 10).replace("servers: [", &format!("servers: [{server}, "))
        };
        // HAProxy will already have the server `two`. It is reused if the next spec defines it identically.
        for (fields, expected) in [
            ("", ApplyMethod::Nothing),
            (", backup: true", ApplyMethod::Reload),
        ] {
            let (home, mut proxy) = Home::with_proxy().await;
            apply(&mut proxy, &spec(a, 10), 1).await;
            // Simulate an agent that dies after it has added the server to HAProxy, but before it has recorded that
            // change. To do so, apply the change and then restore the old `applied.json`.
            let state_path = home.path().join("applied.json");
            let old_state = std::fs::read(&state_path).unwrap();
            apply(&mut proxy, &with_second_server(""), 2).await;
            drop(proxy);
            std::fs::write(&state_path, old_state).unwrap();

            let mut proxy = home.open().await;
            let outcome = apply(&mut proxy, &with_second_server(fields), 3).await;
            assert_eq!(outcome.change, expected, "{}", outcome.plan.reason);
            if expected == ApplyMethod::Nothing {
                wait_until("the new server gets requests", async || {
                    served_by(web(), "x", "/").await == "b"
                })
                .await;
            }
            proxy.stop(Duration::from_secs(2)).await;
        }
    });
}

#[test]
fn haproxy_is_found_without_valid_applied_state() {
    sandboxed(async || {
        let home = Home::new();
        let app = spawn_app("a").await;
        let mut proxy = home.open().await;
        let mut pid = apply(&mut proxy, &spec(app, 10), 1).await.pid;
        // `applied.json` is missing, corrupt, or from a newer release.
        for (sequence, content) in [(2, None), (3, Some("{")), (4, Some("{\"version\": 99}"))] {
            drop(proxy);
            let path = home.path().join("applied.json");
            match content {
                Some(text) => std::fs::write(&path, text).unwrap(),
                None => std::fs::remove_file(&path).unwrap(),
            }
            proxy = home.open().await;
            assert_eq!(proxy.applied_revision(), None);
            assert_eq!(proxy.observe().await.pid, Some(pid));
            let applied = apply(&mut proxy, &spec(app, 10), sequence).await;
            assert_eq!(
                (applied.change, applied.plan.reason.as_str()),
                (ApplyMethod::Reload, "the running configuration is unknown")
            );
            wait_until("the old process exits", async || !is_running(pid)).await;
            pid = applied.pid;
        }
    });
}

#[test]
fn unrecorded_process_is_soft_stopped() {
    sandboxed(async || {
        let home = Home::new();
        let app = spawn_app("a").await;
        let mut proxy = home.open().await;
        let first = apply(&mut proxy, &spec(app, 10), 1).await;
        drop(proxy);
        // Simulate an agent that died during a reload. It backed up `haproxy.cfg`, wrote a new configuration and
        // started a second HAProxy process. It did not record that process in `applied.json`.
        let config = home.path().canonicalize().unwrap().join("haproxy.cfg");
        let original = home.config();
        std::fs::write(
            &config,
            original.replace("haproxy-1.sock", "haproxy-2.sock"),
        )
        .unwrap();
        std::fs::write(home.path().join("haproxy.cfg.previous"), &original).unwrap();
        let status = Command::new("haproxy")
            .args(["-D", "-f"])
            .arg(&config)
            .arg("-p")
            .arg(config.with_file_name("haproxy-2.pid"))
            .stderr(Stdio::null())
            .status();
        assert!(status.unwrap().success());

        let mut proxy = home.open().await;
        assert_eq!(proxy.applied_revision(), Some(revision(1)));
        assert_eq!(
            home.config(),
            original,
            "the file matches the running process"
        );
        wait_for_old_processes(&mut proxy).await;
        assert_eq!(proxy.observe().await.pid, Some(first.pid));
        assert_eq!(served_by(web(), "x", "/").await, "a");
    });
}

#[test]
fn haproxy_in_container_is_not_adopted() {
    sandboxed(async || {
        let home = Home::new();
        let dir = home.path().canonicalize().unwrap();
        // Start an HAProxy with the same paths as an agent's, but in its own PID namespace.
        let config = dir.join("haproxy.cfg");
        std::fs::write(
            &config,
            "frontend f\n mode http\n timeout client 1s\n bind :8099\n",
        )
        .unwrap();
        let pid_file = dir.join("haproxy-9.pid");
        let script = format!(
            "haproxy -D -f {} -p {} && exec sleep 60",
            config.display(),
            pid_file.display()
        );
        let mut container = Command::new("unshare")
            .args(["--pid", "--fork", "--kill-child", "sh", "-c", &script])
            .stderr(Stdio::null())
            .spawn()
            .unwrap();
        let is_listening = async || {
            tokio::net::TcpStream::connect("127.0.0.1:8099")
                .await
                .is_ok()
        };
        wait_until("the container's HAProxy listens", is_listening).await;
        let mut proxy = home.open().await;
        let status = proxy.observe().await;
        assert_eq!(
            (status.health, status.old_processes),
            (DataPlaneHealth::Idle, 0)
        );
        let app = spawn_app("a").await;
        apply(&mut proxy, &spec(app, 10), 1).await;
        assert!(
            is_listening().await,
            "the container's HAProxy was not stopped"
        );
        container.kill().unwrap();
        container.wait().unwrap();
    });
}

#[test]
fn foreign_process_is_never_signalled() {
    sandboxed(async || {
        let home = Home::new();
        let app = spawn_app("a").await;
        let mut proxy = home.open().await;
        let first = apply(&mut proxy, &spec(app, 10), 1).await;
        proxy.stop(Duration::from_secs(2)).await;
        drop(proxy);
        assert!(!is_running(first.pid));

        // Case 1: a stale PID file names an unrelated process. Starting and stopping HAProxy must not signal it.
        let mut foreign = Command::new("sleep").arg("60").spawn().unwrap();
        let foreign_started = hafleet_haproxy::ProcessId::of(foreign.id())
            .unwrap()
            .started;
        std::fs::write(
            home.path().join("haproxy-1.pid"),
            format!("{}\n", foreign.id()),
        )
        .unwrap();
        let mut proxy = home.open().await;
        apply(&mut proxy, &spec(app, 10), 1).await;
        let applied_json = std::fs::read_to_string(home.path().join("applied.json")).unwrap();
        let pid = proxy.observe().await.pid.unwrap();
        let haproxy_started = hafleet_haproxy::ProcessId::of(pid).unwrap().started;
        proxy.stop(Duration::from_secs(2)).await;
        drop(proxy);

        // Case 2: `applied.json` has the PID and start time of the unrelated process instead of HAProxy's.
        let forged = applied_json
            .replace(
                &format!("\"pid\":{pid}"),
                &format!("\"pid\":{}", foreign.id()),
            )
            .replace(
                &format!("\"started\":{haproxy_started}"),
                &format!("\"started\":{foreign_started}"),
            );
        assert!(forged.contains(&foreign_started.to_string()));
        std::fs::write(home.path().join("applied.json"), forged).unwrap();
        let mut proxy = home.open().await;
        assert_eq!(proxy.applied_revision(), None);
        let status = proxy.observe().await;
        assert_eq!(
            (status.health, status.pid, status.old_processes),
            (DataPlaneHealth::Down, None, 0)
        );
        assert_eq!(
            apply(&mut proxy, &spec(app, 10), 2).await.change,
            ApplyMethod::Start
        );
        proxy.stop(Duration::from_secs(2)).await;
        assert!(
            foreign.try_wait().unwrap().is_none(),
            "the foreign process still runs"
        );
        foreign.kill().unwrap();
        foreign.wait().unwrap();
    });
}
