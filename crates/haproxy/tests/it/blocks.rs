//! Clients that are blocked while HAProxy runs.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::time::{Duration, SystemTime};

use hafleet_haproxy::{BlockError, Blocker};
use hafleet_model::report::Change;
use hafleet_model::spec::Network;
use rustix::process::Signal;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpSocket, TcpStream};

use crate::sandbox::{Home, apply, is_running, kill, sandboxed, until};
use crate::web::application;

/// Who is blocked.
const BLOCKED: &str = "127.0.0.5";

/// A site and a port that is passed on. Any warning would refuse it.
fn spec(server: SocketAddr, timeout: &str) -> String {
    let port = server.port();
    format!(
        "version: 1
global: {{raw: [zero-warning]}}
frontends:
- name: web
  binds: [{{port: 8080}}]
  raw: ['tcp-request connection track-sc2 src table other', 'http-request deny if {{ path /x }}']
  timeouts: {{client: {timeout}}}
  default_backend: app
- name: raw
  mode: tcp
  binds: [{{port: 8081}}]
  raw: ['tcp-request connection accept if {{ src 127.0.0.9 }}', 'tcp-request content accept']
  default_backend: passed
backends:
- {{name: app, servers: [{{name: a, address: 127.0.0.1, port: {port}}}]}}
- {{name: passed, mode: tcp, servers: [{{name: a, address: 127.0.0.1, port: {port}}}]}}
- {{name: other, raw: ['stick-table type ip size 1k expire 1m store conn_cnt']}}
"
    )
}

fn networks(texts: &[&str]) -> BTreeSet<Network> {
    texts.iter().map(|text| text.parse().unwrap()).collect()
}

/// A connection from `client` to `port`.
async fn connection(client: &str, port: u16) -> TcpStream {
    let socket = TcpSocket::new_v4().unwrap();
    let from = SocketAddr::new(client.parse().unwrap(), 0);
    socket.bind(from).unwrap();
    let to = SocketAddr::from(([127, 0, 0, 1], port));
    socket.connect(to).await.unwrap()
}

/// The status of the answer to one more request; 0 where there is none.
async fn status(stream: &mut TcpStream) -> u16 {
    let asked = stream.write_all(b"GET / HTTP/1.1\r\nHost: x\r\n\r\n").await;
    let mut answer = vec![0; 4096];
    let read = stream.read(&mut answer).await;
    let read = asked.and(read).unwrap_or_default();
    let head = String::from_utf8_lossy(&answer[..read]).into_owned();
    let status = head.split(' ').nth(1);
    status.map_or(0, |status| status.parse().unwrap())
}

async fn asked(client: &str, port: u16) -> u16 {
    status(&mut connection(client, port).await).await
}

#[test]
fn blocked_clients_are_refused_at_once_over_reloads_and_restarts() {
    sandboxed(async || {
        let (home, mut proxy) = Home::opened().await;
        let server = application("a").await;
        let first = apply(&mut proxy, &spec(server, "5s"), 1).await;
        let blocker = Blocker::new(proxy.inspector());
        let mut kept = connection(BLOCKED, 8080).await;
        assert_eq!(status(&mut kept).await, 200);
        let blocked = networks(&[BLOCKED, "198.51.100.0/24"]);
        blocker.block(&blocked).await.unwrap();
        assert_eq!(status(&mut kept).await, 403, "on an open connection");
        assert_eq!(asked(BLOCKED, 8080).await, 403);
        assert_eq!(asked(BLOCKED, 8081).await, 0, "the TCP connection is closed");
        assert_eq!(asked("127.0.0.6", 8080).await, 200);
        assert_eq!(asked("127.0.0.6", 8081).await, 200);
        let count = async || {
            let (refused, _) = blocker.refused().await;
            refused.get(&BLOCKED.parse().unwrap()).copied()
        };
        assert_eq!(count().await, Some(3));
        assert_eq!(asked(BLOCKED, 8080).await, 403);

        let reloaded = apply(&mut proxy, &spec(server, "6s"), 2).await;
        assert_eq!(reloaded.change, Change::Reload, "{reloaded:?}");
        assert_eq!(asked(BLOCKED, 8080).await, 403);
        assert_eq!(count().await, Some(5));
        // Whoever starts HAProxy from the file gets the same.
        kill(reloaded.pid, Signal::KILL);
        until("HAProxy exits", async || !is_running(reloaded.pid)).await;
        let started = std::process::Command::new("haproxy")
            .args(["-D", "-f"])
            .arg(home.path().join("haproxy.cfg"))
            .status();
        assert!(started.unwrap().success());
        assert_eq!(asked(BLOCKED, 8080).await, 403);
        assert_ne!(first.pid, reloaded.pid);
    });
}

#[test]
fn unblocked_clients_are_served_and_own_text_without_the_line_is_told() {
    sandboxed(async || {
        let (_home, mut proxy) = Home::opened().await;
        let server = application("a").await;
        apply(&mut proxy, &spec(server, "5s"), 1).await;
        let blocker = Blocker::new(proxy.inspector());
        blocker.block(&networks(&["127.0.0.0/29"])).await.unwrap();
        assert_eq!(asked(BLOCKED, 8080).await, 403);
        blocker.block(&BTreeSet::new()).await.unwrap();
        assert_eq!(asked(BLOCKED, 8080).await, 200);
        let own = |rule: &str| {
            format!(
                "version: 1\nhaproxy_cfg: |\n  defaults\n    mode http\n    timeout client 5s\n    timeout server 5s\n    timeout connect 5s\n  \
                 frontend web\n    bind :8080\n    {rule}\n    http-request return status 200\n"
            )
        };
        apply(&mut proxy, &own(""), 2).await;
        let vain = blocker.block(&networks(&[BLOCKED])).await;
        let rule = hafleet_haproxy::render::REFUSAL_OF_BLOCKED[0];
        let BlockError::NotAsked = vain.unwrap_err() else {
            panic!("expected an error, because no rule uses the blocklist map");
        };
        apply(&mut proxy, &own(rule), 3).await;
        blocker.block(&networks(&[BLOCKED])).await.unwrap();
        assert_eq!(asked(BLOCKED, 8080).await, 403);
    });
}

#[test]
fn a_longer_list_on_the_node_takes_no_reload() {
    sandboxed(async || {
        let (home, mut proxy) = Home::opened().await;
        let server = application("a").await;
        let list = home.path().join("denied.txt");
        let write = |text: &str| {
            std::fs::write(&list, text).unwrap();
            let file = std::fs::File::options().write(true).open(&list).unwrap();
            let then = SystemTime::now() - Duration::from_secs(60);
            file.set_modified(then).unwrap();
        };
        write("198.51.100.0/24\n");
        let denying = format!(
            "access: [{{deny_file: {}}}]\n  default_backend: app",
            list.display()
        );
        let spec = spec(server, "5s").replacen("default_backend: app", &denying, 1);
        let first = apply(&mut proxy, &spec, 1).await;
        assert_eq!(asked(BLOCKED, 8080).await, 200);
        let longer: String = (0..100_000_u32)
            .map(|number| format!("{}\n", std::net::Ipv4Addr::from(0xc000_0000 + number)))
            .collect();
        write(&format!("# from a feed\n{longer}{BLOCKED}\n"));
        let applied = apply(&mut proxy, &spec, 1).await;
        assert_eq!(
            (applied.change, applied.pid),
            (Change::Runtime, first.pid),
            "{applied:?}"
        );
        assert_eq!(asked(BLOCKED, 8080).await, 403);
        assert_eq!(asked("127.0.0.6", 8080).await, 200);
        let again = apply(&mut proxy, &spec, 1).await;
        assert_eq!(again.change, Change::Nothing, "{again:?}");
        write("nowhere\n");
        let refused = apply(&mut proxy, &spec, 1).await;
        assert_eq!(refused.change, Change::Nothing, "{refused:?}");
        assert_eq!(asked(BLOCKED, 8080).await, 403);
    });
}
