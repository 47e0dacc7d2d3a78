//! The agent receives the log of a chrooted, unprivileged HAProxy, across reloads and after the agent restarts.

use std::net::SocketAddr;
use std::time::Duration;

use hafleet_haproxy::LogEvent;
use hafleet_model::report::ApplyMethod;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::sync::mpsc;

use crate::harness::{Home, apply, sandboxed_as_root, wait_for_old_processes};
use crate::web::{served_by, spawn_app};

/// Waits until `line` is logged, and returns its timestamp.
async fn wait_for_line(log: &mut mpsc::Receiver<LogEvent>, line: &str) -> String {
    let received = async {
        loop {
            let entry = log.recv().await.expect("the log follower is running");
            if entry.line == line {
                return entry.timestamp;
            }
        }
    };
    let received = tokio::time::timeout(Duration::from_secs(20), received).await;
    received.unwrap_or_else(|_| panic!("{line} was not logged"))
}

#[test]
#[ignore = "needs root"]
fn agent_receives_logs_from_chroot() {
    sandboxed_as_root(async || {
        let home = Home::new();
        let app = spawn_app("a").await;
        let chroot = home.path().join("empty");
        std::fs::create_dir(&chroot).unwrap();
        let spec = |maxconn: u16| {
            format!(
                "version: 1\nglobal: {{maxconn: {maxconn}, raw: ['chroot {}']}}\nfrontends:\n- name: web\n  binds: [{{port: 8080}}]\n  \
                 default_backend: app\n  raw: ['log \"${{HAFLEET_LOGS}}\" format raw local0', 'log-format \"%[capture.req.uri]\"']\n\
                 backends:\n- {{name: app, servers: [{{name: one, address: 127.0.0.1, port: {}}}]}}\n",
                chroot.display(),
                app.port()
            )
        };
        let web: SocketAddr = ([127, 0, 0, 1], 8080).into();
        let mut proxy = home.open().await;
        apply(&mut proxy, &spec(100), 1).await;
        assert_ne!(proxy.inspector().process_user().unwrap().uid, 0);
        let inspector = proxy.inspector();
        let follow = |since: String| {
            let inspector = inspector.clone();
            let (sender, log) = mpsc::channel(10);
            let follower = async move { inspector.follow_logs(since, sender).await };
            (tokio::spawn(follower), log)
        };
        let (follower, mut log) = follow(String::new());
        served_by(web, "x", "/before").await;
        wait_for_line(&mut log, "/before").await;

        // The old process logs a request that spans a reload, and then exits.
        let mut slow = TcpStream::connect(web).await.unwrap();
        slow.write_all(b"GET /slow HTTP/1.1\r\nHost: x\r\n")
            .await
            .unwrap();
        let applied = apply(&mut proxy, &spec(101), 2).await;
        assert_eq!(applied.change, ApplyMethod::Reload);
        served_by(web, "x", "/after").await;
        wait_for_line(&mut log, "/after").await;
        slow.write_all(b"Connection: close\r\n\r\n").await.unwrap();
        slow.read_to_end(&mut Vec::new()).await.unwrap();
        let last_timestamp = wait_for_line(&mut log, "/slow").await;
        wait_for_old_processes(&mut proxy).await;

        // Resume from the last timestamp, as a restarted agent does. The missed line arrives, but no earlier lines.
        follower.abort();
        served_by(web, "x", "/missed").await;
        let (_follower, mut log) = follow(last_timestamp);
        assert_eq!(log.recv().await.unwrap().line, "/missed");
    });
}
