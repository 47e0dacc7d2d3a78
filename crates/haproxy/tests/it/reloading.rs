//! Tests how a configuration is applied (no change, a runtime change or a reload), and what a reload does to traffic.

use std::net::SocketAddr;

use hafleet_haproxy::runtime::Command;
use hafleet_haproxy::{HandoverChoice, Proxy, RuntimeSocket};
use hafleet_model::report::{ApplyMethod, DataPlaneHealth};
use tokio::net::TcpStream;

use crate::harness::{Home, apply, is_running, render_spec, revision, sandboxed, wait_until};
use crate::web::{Traffic, served_by, spawn_app};

fn web() -> SocketAddr {
    "127.0.0.1:8080".parse().unwrap()
}

/// Builds a spec with one server. `frontend_fields` is extra YAML with a leading comma, or empty.
fn spec(frontend_fields: &str, server: SocketAddr, weight: u16) -> String {
    let (address, port) = (server.ip(), server.port());
    format!(
        "version: 1\nfrontends:\n- {{name: web, binds: [{{port: 8080}}], default_backend: app{frontend_fields}}}\nbackends:\n- name: app\n  \
         servers: [{{name: one, address: '{address}', port: {port}, weight: {weight}}}]\n"
    )
}

#[test]
fn least_disruptive_apply_method_is_chosen() {
    sandboxed(async || {
        let (home, mut proxy) = Home::with_proxy().await;
        assert_eq!(proxy.observe().await.health, DataPlaneHealth::Idle);
        let (a, b) = (spawn_app("a").await, spawn_app("b").await);

        let first = apply(&mut proxy, &spec("", a, 100), 1).await;
        assert_eq!(first.change, ApplyMethod::Start);
        assert_eq!(served_by(web(), "x", "/").await, "a");

        let unchanged = apply(&mut proxy, &spec("", a, 100), 2).await;
        assert_eq!(
            (unchanged.change, unchanged.pid),
            (ApplyMethod::Nothing, first.pid)
        );
        assert_eq!(proxy.applied_revision(), Some(revision(2)));

        let moved = apply(&mut proxy, &spec("", b, 50), 3).await;
        assert_eq!((moved.change, moved.pid), (ApplyMethod::Runtime, first.pid));
        assert_eq!(
            moved.plan.steps.len(),
            2,
            "one step each for the address and the weight"
        );
        assert_eq!(served_by(web(), "x", "/").await, "b");
        let line = format!("server one 127.0.0.1:{} weight 50", b.port());
        assert!(
            home.config().contains(&line),
            "the file matches the running process"
        );

        // Changing a timeout needs a reload. By default, the old process passes its listening sockets to the new
        // process. This *handover* method is called `pass-fds`.
        let timeouts = ", timeouts: {client: 77s}";
        let reloaded = apply(&mut proxy, &spec(timeouts, a, 50), 4).await;
        assert_eq!(reloaded.change, ApplyMethod::Reload);
        assert_ne!(reloaded.pid, first.pid);
        assert!(reloaded.handover.unwrap().starts_with("pass-fds"));
        wait_until("the old process exits", async || !is_running(first.pid)).await;
        let status = proxy.observe().await;
        assert_eq!(
            (status.health, status.pid, status.old_processes),
            (DataPlaneHealth::Up, Some(reloaded.pid), 0)
        );
        assert!(
            status.handover.starts_with("pass-fds"),
            "{}",
            status.handover
        );
    });
}

/// If an HAProxy version accepts the command, the agent should apply overrides to that version's old processes.
#[test]
fn old_process_rejects_maintenance_and_reports_idle_connections() {
    sandboxed(async || {
        let (home, mut proxy) = Home::with_proxy().await;
        let a = spawn_app("a").await;
        let first = apply(&mut proxy, &spec("", a, 100), 1).await;
        let inspector = proxy.inspector();
        let _idle = TcpStream::connect(web()).await.unwrap();
        wait_until("HAProxy accepts the client", async || {
            inspector.traffic().await.unwrap().total.connections == 1
        })
        .await;
        let socket = RuntimeSocket::new(home.path().join("run/haproxy-1.sock"));
        let mut session = socket.session().await.unwrap();
        apply(&mut proxy, &spec(", timeouts: {client: 77s}", a, 100), 2).await;
        wait_until("the old process is stopping", async || {
            let info = session
                .query(&Command::new(&["show", "info"]).unwrap())
                .await;
            info.unwrap().contains("Stopping: 1")
        })
        .await;

        let maintenance = Command::new(&["set", "server", "app/one", "state", "maint"]).unwrap();
        assert_eq!(
            session.query(&maintenance).await.unwrap().trim(),
            "Proxy is disabled."
        );
        let used = inspector.old_servers("app").await[&first.pid]["one"];
        assert_eq!((used.sessions, used.idle_connections), (0, 1));
        assert!(inspector.old_servers("unknown").await[&first.pid].is_empty());
    });
}

#[test]
fn manual_changes_are_reverted() {
    sandboxed(async || {
        let (home, mut proxy) = Home::with_proxy().await;
        let a = spawn_app("a").await;
        let text = spec("", a, 100);
        apply(&mut proxy, &text, 1).await;
        // Change both the running process and its configuration file.
        let socket = RuntimeSocket::new(home.path().join("run/haproxy-1.sock"));
        let manual_command = Command::new(&["set", "server", "app/one", "weight", "7"]);
        socket.execute(&manual_command.unwrap()).await.unwrap();
        std::fs::write(home.path().join("haproxy.cfg"), "edited\n").unwrap();

        let applied = apply(&mut proxy, &text, 2).await;
        assert_eq!(
            applied.plan.steps[0].to_string(),
            "set weight of app/one to 100"
        );
        let states = socket.servers_state().await.unwrap();
        assert_eq!(states.get("app", "one").unwrap().weight, 100);
        assert!(home.config().contains("frontend web"));
        let stat = socket.stat().await.unwrap();
        assert_eq!(
            stat.server("app", "one").unwrap().number("weight"),
            Some(100)
        );
    });
}

struct TrafficOutcome {
    failures: Vec<String>,
    successes: u64,
}

/// Reloads five times under traffic, with the handover method `choice`.
async fn reload_under_traffic(choice: HandoverChoice) -> TrafficOutcome {
    let home = Home::new();
    let mut settings = home.settings();
    settings.handover = choice;
    let mut proxy = Proxy::open(settings).await.unwrap();
    let a = spawn_app("a").await;
    apply(&mut proxy, &spec("", a, 100), 1).await;
    let traffic = Traffic::start(web(), 8);
    for sequence in 2..7 {
        traffic.wait_for_responses(100).await;
        let text = spec(
            &format!(", timeouts: {{client: {}s}}", 1000 + sequence),
            a,
            100,
        );
        let applied = apply(&mut proxy, &text, sequence).await;
        assert_eq!(applied.change, ApplyMethod::Reload);
    }
    traffic.wait_for_responses(100).await;
    let successes = traffic.responses();
    let failures = traffic.stop().await;
    proxy.stop(std::time::Duration::from_secs(2)).await;
    TrafficOutcome {
        failures,
        successes,
    }
}

#[test]
fn reloads_under_traffic_lose_no_requests() {
    sandboxed(async || {
        let TrafficOutcome {
            failures,
            successes,
        } = reload_under_traffic(HandoverChoice::Auto).await;
        assert!(
            failures.is_empty(),
            "{} of {successes}: {:?}",
            failures.len(),
            failures.first()
        );
    });
}

#[test]
fn reload_without_handover_loses_few_requests() {
    sandboxed(async || {
        let TrafficOutcome {
            failures,
            successes,
        } = reload_under_traffic(HandoverChoice::None).await;
        // Without a handover, the connections in the old process's accept queue are reset. No others are lost, because
        // the RTT is negligible. Allow 5%.
        assert!(
            u64::try_from(failures.len()).unwrap() < successes / 20,
            "{failures:?}"
        );
    });
}

#[test]
fn inspector_works_during_reload() {
    sandboxed(async || {
        let (_home, mut proxy) = Home::with_proxy().await;
        let a = spawn_app("a").await;
        apply(&mut proxy, &spec("", a, 100), 1).await;
        let inspector = proxy.inspector();
        let needs_reload = render_spec(&proxy, &spec(", timeouts: {client: 7s}", a, 100));
        let reweighted = render_spec(&proxy, &spec("", a, 3));
        let (applied, plan) = tokio::join!(proxy.apply(&needs_reload, revision(2)), async {
            inspector.check(&reweighted).await.unwrap();
            inspector.plan(&reweighted).await.unwrap()
        });
        assert_eq!(applied.unwrap().change, ApplyMethod::Reload);
        // Before the reload, `reweighted` differs only in a weight, which is a runtime change. After the reload, it
        // also differs in the timeout. The plan can be made at either time.
        assert!(matches!(
            plan.change,
            ApplyMethod::Runtime | ApplyMethod::Reload
        ));
    });
}

#[test]
fn template_is_applied_and_its_changes_are_detected() {
    sandboxed(async || {
        let (_home, mut proxy) = Home::with_proxy().await;
        let a = spawn_app("a").await;
        let text = format!(
            "version: 1\nvars: {{port: {}}}\ntemplate: |\n  defaults\n    mode http\n    timeout connect 1s\n    timeout client 1s\n    \
             timeout server 1s\n  listen web\n    bind {{{{ node.address }}}}:8080\n    server a 127.0.0.1:{{{{ vars.port }}}}\n",
            a.port()
        );
        assert_eq!(apply(&mut proxy, &text, 1).await.change, ApplyMethod::Start);
        assert_eq!(served_by(web(), "x", "/").await, "a");
        assert_eq!(
            apply(&mut proxy, &text, 2).await.change,
            ApplyMethod::Nothing
        );
        let changed = text.replace("timeout client 1s", "timeout client 2s");
        let applied = apply(&mut proxy, &changed, 3).await;
        assert_eq!(applied.plan.reason, "defaults changed");
    });
}

#[test]
fn queries_succeed_during_a_reload() {
    sandboxed(async || {
        let (_home, mut proxy) = Home::with_proxy().await;
        let server = spawn_app("a").await;
        let with_timeout =
            |seconds: u64| spec(&format!(", timeouts: {{client: {seconds}s}}"), server, 100);
        apply(&mut proxy, &with_timeout(1), 1).await;
        // Every other reload applies this spec, so planning it queries every other process.
        let rendered = render_spec(&proxy, &with_timeout(1));
        let inspector = proxy.inspector();
        let planning = tokio::spawn(async move {
            loop {
                let plan = inspector.plan(&rendered).await.unwrap();
                assert_ne!(plan.change, ApplyMethod::Start);
                assert!(!plan.reason.contains("unreachable"), "{}", plan.reason);
                tokio::task::yield_now().await;
            }
        });
        let inspector = proxy.inspector();
        let scraping = tokio::spawn(async move {
            loop {
                let with_info = true;
                assert!(inspector.raw_stats(1, with_info).await.unwrap().is_some());
                inspector.stick_tables().await.unwrap();
            }
        });
        for sequence in 2..12 {
            apply(&mut proxy, &with_timeout(2 - sequence % 2), sequence).await;
        }
        for task in [planning, scraping] {
            task.abort();
            assert!(task.await.unwrap_err().is_cancelled());
        }
    });
}
