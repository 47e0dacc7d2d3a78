//! Features that are common in real configurations but absent from the other tests.

use std::net::SocketAddr;
use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use hafleet_model::report::{ApplyMethod, DataPlaneHealth};
use serde_json::json;
use tokio::net::TcpListener;

use crate::harness::{Home, apply, render_spec, sandboxed};
use crate::web::{served_by, spawn_app};

const DEFAULTS: &str = "defaults\n    mode http\n    timeout connect 5s\n    timeout client 5s\n    timeout server 5s\n";

fn haproxy_cfg_spec(sections: &str) -> String {
    json!({"version": 1, "haproxy_cfg": format!("{DEFAULTS}{sections}")}).to_string()
}

fn localhost(port: u16) -> SocketAddr {
    ([127, 0, 0, 1], port).into()
}

#[test]
fn disabled_nonlocal_and_conditional_binds_are_accepted() {
    sandboxed(async || {
        let (_home, mut proxy) = Home::with_proxy().await;
        let respond_with = |name: &str| {
            format!("    http-request return status 200 content-type text/plain string {name}\n")
        };
        let sections = [
            format!("listen plain\n    bind :8081\n{}", respond_with("plain")),
            format!(
                "listen off\n    bind :8082\n    disabled\n{}",
                respond_with("off")
            ),
            format!(
                "listen nonlocal\n    bind 192.0.2.99:8083 transparent\n{}",
                respond_with("nonlocal")
            ),
            format!(
                "listen device\n    bind *:8084 interface lo\n{}",
                respond_with("device")
            ),
            format!(
                "listen conditional\n    bind :8085\n.if feature(NONE)\n    bind :8086\n.endif\n{}",
                respond_with("conditional")
            ),
        ];
        let applied = apply(&mut proxy, &haproxy_cfg_spec(&sections.concat()), 1).await;
        assert_eq!(applied.change, ApplyMethod::Start);
        assert_eq!(proxy.observe().await.health, DataPlaneHealth::Up);
        for (port, name) in [(8081, "plain"), (8084, "device"), (8085, "conditional")] {
            assert_eq!(served_by(localhost(port), "x", "/").await, name);
        }
    });
}

#[test]
fn agent_never_connects_to_frontends_and_client_address_is_preserved() {
    sandboxed(async || {
        let (_home, mut proxy) = Home::with_proxy().await;
        let database = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let port = database.local_addr().unwrap().port();
        let connections = Arc::new(AtomicU64::new(0));
        let counter = Arc::clone(&connections);
        tokio::spawn(async move {
            while database.accept().await.is_ok() {
                counter.fetch_add(1, Ordering::Relaxed);
            }
        });
        let spec = format!(
            "version: 1\nfrontends:\n- {{name: mysql, mode: tcp, binds: [{{port: 3306}}], default_backend: db}}\n\
             - name: web\n  binds: [{{port: 8080}}]\n  raw: ['http-request return status 200 content-type text/plain lf-string %[src]']\n\
             backends:\n- {{name: db, mode: tcp, servers: [{{name: one, address: 127.0.0.1, port: {port}}}]}}\n"
        );
        for sequence in 1..4 {
            apply(&mut proxy, &spec, sequence).await;
            for _ in 0..10 {
                assert_eq!(proxy.observe().await.health, DataPlaneHealth::Up);
            }
        }
        assert_eq!(served_by(localhost(8080), "x", "/").await, "127.0.0.1");
        assert_eq!(
            connections.load(Ordering::Relaxed),
            0,
            "the agent must not connect through the mysql frontend"
        );

        let client = tokio::net::TcpStream::connect(localhost(3306))
            .await
            .unwrap();
        crate::harness::wait_until(
            "a real client's connection reaches the database",
            async || connections.load(Ordering::Relaxed) == 1,
        )
        .await;
        drop(client);
    });
}

#[test]
fn hostname_is_resolved_at_each_reload() {
    sandboxed(async || {
        let home = Home::new();
        let hosts = home.path().join("hosts");
        let write_hosts = |address: &str| {
            std::fs::write(
                &hosts,
                format!("127.0.0.1 localhost\n{address} db.test.internal\n"),
            )
            .unwrap();
        };
        write_hosts("127.0.0.21");
        // The mount is visible only in this test's namespace.
        let mounted = Command::new("mount")
            .arg("--bind")
            .arg(&hosts)
            .arg("/etc/hosts")
            .status()
            .unwrap();
        assert!(mounted.success());
        let port = spawn_app("one").await.port();
        let mut proxy = home.open().await;
        let spec = |maxconn: u16| {
            format!(
                "version: 1\nglobal: {{maxconn: {maxconn}}}\nfrontends: [{{name: web, binds: [{{port: 8080}}], default_backend: app}}]\n\
                 backends: [{{name: app, servers: [{{name: one, address: db.test.internal, port: {port}}}]}}]\n"
            )
        };
        apply(&mut proxy, &spec(100), 1).await;
        // Nothing listens on 127.0.0.21.
        assert_ne!(served_by(localhost(8080), "x", "/").await, "one");

        write_hosts("127.0.0.1");
        // Changing `maxconn` forces a reload.
        let applied = apply(&mut proxy, &spec(101), 2).await;
        assert_eq!(applied.change, ApplyMethod::Reload);
        assert_eq!(served_by(localhost(8080), "x", "/").await, "one");
    });
}

#[test]
fn master_worker_keyword_is_omitted_with_warning() {
    sandboxed(async || {
        let (_home, mut proxy) = Home::with_proxy().await;
        let text = "listen plain\n    bind :8081\n    http-request return status 200 content-type text/plain string plain\nglobal\n    master-worker\n    daemon\n";
        let desired = render_spec(&proxy, &haproxy_cfg_spec(text));
        let warnings = proxy.inspector().check(&desired).await.unwrap();
        let messages: Vec<_> = warnings
            .iter()
            .map(|diagnostic| diagnostic.message.as_str())
            .collect();
        assert!(
            messages
                .iter()
                .any(|message| message.contains("master-worker is ignored")),
            "{messages:?}"
        );
        apply(&mut proxy, &haproxy_cfg_spec(text), 1).await;
        assert_eq!(served_by(localhost(8081), "x", "/").await, "plain");
    });
}
