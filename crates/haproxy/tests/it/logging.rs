//! What HAProxy logs for its agent arrives: whoever HAProxy has become, over reloads, and when an agent comes back.

use std::net::SocketAddr;
use std::time::Duration;

use hafleet_haproxy::Logged;
use hafleet_model::report::Change;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::sync::mpsc;

use crate::sandbox::{Home, apply, sandboxed_as_root, until_alone};
use crate::web::{application, who};

/// Waits for the line; when it was logged.
async fn hear(logged: &mut mpsc::Receiver<Logged>, line: &str) -> String {
    let heard = async {
        loop {
            let logged = logged.recv().await.expect("the log follower is running");
            if logged.line == line {
                return logged.at;
            }
        }
    };
    let heard = tokio::time::timeout(Duration::from_secs(20), heard).await;
    heard.unwrap_or_else(|_| panic!("{line} was not logged"))
}

#[test]
#[ignore = "needs root"]
fn an_agent_hears_what_is_logged_out_of_a_chroot() {
    sandboxed_as_root(async || {
        let home = Home::new();
        let app = application("a").await;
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
            let (lines, logged) = mpsc::channel(10);
            let following = async move { inspector.follow_logs(since, lines).await };
            (tokio::spawn(following), logged)
        };
        let (following, mut logged) = follow(String::new());
        who(web, "x", "/before").await;
        hear(&mut logged, "/before").await;

        // A request that is under way over a reload is logged by the old process, which ends then.
        let mut slow = TcpStream::connect(web).await.unwrap();
        slow.write_all(b"GET /slow HTTP/1.1\r\nHost: x\r\n")
            .await
            .unwrap();
        let applied = apply(&mut proxy, &spec(101), 2).await;
        assert_eq!(applied.change, Change::Reload);
        who(web, "x", "/after").await;
        hear(&mut logged, "/after").await;
        slow.write_all(b"Connection: close\r\n\r\n").await.unwrap();
        slow.read_to_end(&mut Vec::new()).await.unwrap();
        let last = hear(&mut logged, "/slow").await;
        until_alone(&mut proxy).await;

        // Whoever comes back hears what was logged meanwhile, and nothing twice.
        following.abort();
        who(web, "x", "/alone").await;
        let (_following, mut logged) = follow(last);
        assert_eq!(logged.recv().await.unwrap().line, "/alone");
    });
}
