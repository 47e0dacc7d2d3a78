//! Tests that the fleet's blocklist and the spec's `deny_file` lists reject clients without a reload. Each test client
//! has its own loopback address.

use std::net::SocketAddr;
use std::time::{Duration, SystemTime};

use hafleet_haproxy::render::BLOCKLIST_MAP;
use hafleet_haproxy::{BlockError, Blocker};
use hafleet_model::Blocklist;
use hafleet_model::blocks::Block;
use hafleet_model::overrides::Provenance;
use hafleet_model::report::ApplyMethod;
use rustix::process::Signal;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpSocket, TcpStream};

use crate::harness::{Home, apply, is_running, kill, sandboxed, wait_until};
use crate::web::{get, spawn_app};

const BLOCKED_CLIENT: &str = "127.0.0.5";
const OTHER_CLIENT: &str = "127.0.0.6";
const NO_RESPONSE: u16 = 0;

/// Builds a spec with an HTTP frontend on port 8080 and a TCP frontend on port 8081. Changing `timeout` forces a reload.
///
/// The `raw` rules test where the generated blocklist rules are placed. HAProxy warns about rules in the wrong order,
/// and `zero-warning` turns that warning into an error.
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
  default_backend: tcp-app
backends:
- {{name: app, servers: [{{name: a, address: 127.0.0.1, port: {port}}}]}}
- {{name: tcp-app, mode: tcp, servers: [{{name: a, address: 127.0.0.1, port: {port}}}]}}
- {{name: other, raw: ['stick-table type ip size 1k expire 1m store conn_cnt']}}
"
    )
}

fn networks(texts: &[&str]) -> Blocklist {
    let mut blocks = Blocklist::default();
    for text in texts {
        let provenance = Provenance::new("ada", "", 0, None);
        blocks.add(
            text.parse().unwrap(),
            Block {
                provenance,
                owner: String::new(),
            },
        );
    }
    blocks
}

async fn connect_from(client: &str, port: u16) -> TcpStream {
    let socket = TcpSocket::new_v4().unwrap();
    let from = SocketAddr::new(client.parse().unwrap(), 0);
    socket.bind(from).unwrap();
    let to = SocketAddr::from(([127, 0, 0, 1], port));
    socket.connect(to).await.unwrap()
}

/// Sends a request on `stream` and returns the status, or [`NO_RESPONSE`].
async fn request_status(stream: &mut TcpStream) -> u16 {
    let written = stream.write_all(b"GET / HTTP/1.1\r\nHost: x\r\n\r\n").await;
    let mut response = vec![0; 4096];
    let read = stream.read(&mut response).await;
    let read = written.and(read).unwrap_or_default();
    let head = String::from_utf8_lossy(&response[..read]).into_owned();
    let status = head.split(' ').nth(1);
    status.map_or(NO_RESPONSE, |status| status.parse().unwrap())
}

async fn status_from(client: &str, port: u16) -> u16 {
    request_status(&mut connect_from(client, port).await).await
}

#[test]
fn block_applies_immediately_and_survives_reload_and_restart() {
    sandboxed(async || {
        let (home, mut proxy) = Home::with_proxy().await;
        let server = spawn_app("a").await;
        let first = apply(&mut proxy, &spec(server, "5s"), 1).await;
        let blocker = Blocker::new(proxy.inspector());
        let mut keep_alive = connect_from(BLOCKED_CLIENT, 8080).await;
        assert_eq!(request_status(&mut keep_alive).await, 200);

        let blocked = networks(&[BLOCKED_CLIENT, "198.51.100.0/24"]);
        blocker.block(&blocked).await.unwrap();
        assert_eq!(
            request_status(&mut keep_alive).await,
            403,
            "the block also applies to an open connection"
        );
        assert_eq!(status_from(BLOCKED_CLIENT, 8080).await, 403);
        assert_eq!(
            status_from(BLOCKED_CLIENT, 8081).await,
            NO_RESPONSE,
            "the TCP connection is closed"
        );
        assert_eq!(status_from(OTHER_CLIENT, 8080).await, 200);
        assert_eq!(status_from(OTHER_CLIENT, 8081).await, 200);

        // Each of the three rejections above was counted.
        let rejection_count = async || {
            let (rejections, _) = blocker.counts().await;
            rejections.get(&BLOCKED_CLIENT.parse().unwrap()).copied()
        };
        assert_eq!(rejection_count().await, Some(3));
        assert_eq!(status_from(BLOCKED_CLIENT, 8080).await, 403);

        // The block and the rejection count survive a reload. The fourth rejection, just above, is still counted
        // although `counts` was not called again before the reload.
        let reloaded = apply(&mut proxy, &spec(server, "6s"), 2).await;
        assert_eq!(reloaded.change, ApplyMethod::Reload, "{reloaded:?}");
        assert_eq!(status_from(BLOCKED_CLIENT, 8080).await, 403);
        assert_eq!(rejection_count().await, Some(5));

        // An HAProxy that is started manually from `haproxy.cfg` also blocks the client.
        kill(reloaded.pid, Signal::KILL);
        wait_until("HAProxy exits", async || !is_running(reloaded.pid)).await;
        let started = std::process::Command::new("haproxy")
            .args(["-D", "-f"])
            .arg(home.path().join("haproxy.cfg"))
            .status();
        assert!(started.unwrap().success());
        assert_eq!(status_from(BLOCKED_CLIENT, 8080).await, 403);
        assert_ne!(first.pid, reloaded.pid);
    });
}

#[test]
fn new_process_starts_with_the_blocks_that_could_not_be_saved() {
    sandboxed(async || {
        let (home, mut proxy) = Home::with_proxy().await;
        let server = spawn_app("a").await;
        apply(&mut proxy, &spec(server, "5s"), 1).await;
        let block_without_saving = async |blocker: Blocker, client| {
            let file = home.path().join(BLOCKLIST_MAP);
            let _ = std::fs::remove_file(&file);
            std::fs::create_dir(&file).unwrap();
            let result = blocker.block(&networks(&[client])).await;
            assert!(matches!(result, Err(BlockError::File(_))), "{result:?}");
            std::fs::remove_dir(&file).unwrap();
        };
        let statuses = async || {
            [
                status_from(BLOCKED_CLIENT, 8080).await,
                status_from(OTHER_CLIENT, 8080).await,
            ]
        };

        block_without_saving(Blocker::new(proxy.inspector()), BLOCKED_CLIENT).await;
        let reloaded = apply(&mut proxy, &spec(server, "6s"), 2).await;
        let after_reload = statuses().await;

        block_without_saving(Blocker::new(proxy.inspector()), OTHER_CLIENT).await;
        kill(reloaded.pid, Signal::KILL);
        wait_until("HAProxy is restarted", async || {
            proxy.restore_last().await.unwrap().is_some()
        })
        .await;
        let after_crash = statuses().await;

        block_without_saving(Blocker::new(proxy.inspector()), BLOCKED_CLIENT).await;
        drop(proxy);
        apply(&mut home.open().await, &spec(server, "7s"), 3).await;
        let after_agent_restart = statuses().await;

        assert_eq!(
            [after_reload, after_crash, after_agent_restart],
            [[403, 200], [200, 403], [403, 200]]
        );
    });
}

#[test]
fn blocks_beyond_the_store_survive_a_stall_and_a_crash() {
    sandboxed(async || {
        let (home, mut proxy) = Home::with_proxy().await;
        let applied = apply(&mut proxy, &spec(spawn_app("a").await, "5s"), 1).await;
        // A directory in its place makes every write of the map fail.
        let file = home.path().join(BLOCKLIST_MAP);
        let _ = std::fs::remove_file(&file);
        std::fs::create_dir(&file).unwrap();
        let unsaved = networks(&[BLOCKED_CLIENT]);
        let result = Blocker::new(proxy.inspector()).block(&unsaved).await;
        assert!(matches!(result, Err(BlockError::File(_))), "{result:?}");
        drop(proxy);

        let mut proxy = home.open().await;
        let (blocker, stored) = (Blocker::new(proxy.inspector()), networks(&[OTHER_CLIENT]));
        kill(applied.pid, Signal::STOP);
        wait_until("HAProxy has stopped", async || {
            let status = std::fs::read_to_string(format!("/proc/{}/status", applied.pid));
            status.unwrap().contains("(stopped)")
        })
        .await;
        let result = blocker.keep_blocks_beyond(&stored, &stored).await;
        kill(applied.pid, Signal::CONT);
        assert!(matches!(result, Err(BlockError::Runtime(_))), "{result:?}");

        let assert_both_are_blocked = async || {
            let result = blocker.keep_blocks_beyond(&stored, &stored).await;
            assert!(matches!(result, Err(BlockError::File(_))), "{result:?}");
            assert_eq!(status_from(BLOCKED_CLIENT, 8080).await, 403);
            assert_eq!(status_from(OTHER_CLIENT, 8080).await, 403);
        };
        assert_both_are_blocked().await;
        kill(applied.pid, Signal::KILL);
        wait_until("HAProxy is restarted", async || {
            proxy.restore_last().await.unwrap().is_some()
        })
        .await;
        assert_both_are_blocked().await;
    });
}

#[test]
fn block_succeeds_during_a_reload() {
    sandboxed(async || {
        let (_home, mut proxy) = Home::with_proxy().await;
        let server = spawn_app("a").await;
        apply(&mut proxy, &spec(server, "1s"), 1).await;
        let blocker = Blocker::new(proxy.inspector());
        let blocking = tokio::spawn(async move {
            for blocks in [networks(&[BLOCKED_CLIENT]), networks(&[])].iter().cycle() {
                blocker.block(blocks).await.unwrap();
            }
        });
        for sequence in 2..8 {
            apply(&mut proxy, &spec(server, &format!("{sequence}s")), sequence).await;
        }
        blocking.abort();
        assert!(blocking.await.unwrap_err().is_cancelled());
    });
}

#[test]
fn clients_can_be_unblocked_and_verbatim_config_needs_deny_rule() {
    sandboxed(async || {
        let (_home, mut proxy) = Home::with_proxy().await;
        let server = spawn_app("a").await;
        apply(&mut proxy, &spec(server, "5s"), 1).await;
        let blocker = Blocker::new(proxy.inspector());
        blocker.block(&networks(&["127.0.0.0/29"])).await.unwrap();
        assert_eq!(status_from(BLOCKED_CLIENT, 8080).await, 403);
        blocker.block(&Blocklist::default()).await.unwrap();
        assert_eq!(status_from(BLOCKED_CLIENT, 8080).await, 200);

        // A verbatim configuration (`haproxy_cfg`) can block clients only if its author has added the deny rule.
        let haproxy_cfg_spec = |rule: &str| {
            format!(
                "version: 1\nhaproxy_cfg: |\n  defaults\n    mode http\n    timeout client 5s\n    timeout server 5s\n    timeout connect 5s\n  \
                 frontend web\n    bind :8080\n    {rule}\n    http-request return status 200\n"
            )
        };
        apply(&mut proxy, &haproxy_cfg_spec(""), 2).await;
        let result = blocker.block(&networks(&[BLOCKED_CLIENT])).await;
        let rule = hafleet_haproxy::render::BLOCKLIST_DENY_RULES[0];
        let BlockError::NoBlockRule = result.unwrap_err() else {
            panic!("expected an error, because no rule uses the blocklist map");
        };
        apply(&mut proxy, &haproxy_cfg_spec(rule), 3).await;
        blocker.block(&networks(&[BLOCKED_CLIENT])).await.unwrap();
        assert_eq!(status_from(BLOCKED_CLIENT, 8080).await, 403);
    });
}

#[test]
fn blocked_user_agent_is_matched_as_text_and_survives_a_reload() {
    sandboxed(async || {
        let (_home, mut proxy) = Home::with_proxy().await;
        let server = spawn_app("a").await;
        apply(&mut proxy, &spec(server, "5s"), 1).await;
        let blocker = Blocker::new(proxy.inspector());
        let mut blocks = Blocklist::default();
        for text in ["BadBot", "x; shutdown frontend web #"] {
            blocks.add_user_agent(text.parse().unwrap(), Provenance::new("ada", "", 0, None));
        }
        let statuses = async || {
            let mut statuses = Vec::new();
            for text in [
                "a, badBOT/2",
                "x; shutdown frontend web #",
                "bad bot",
                "any",
            ] {
                statuses.push(get("a/", &[&format!("User-Agent: {text}")]).await.status);
            }
            statuses
        };
        blocker.block(&blocks).await.unwrap();
        assert_eq!(statuses().await, [403, 403, 200, 200]);
        apply(&mut proxy, &spec(server, "6s"), 2).await;
        assert_eq!(statuses().await, [403, 403, 200, 200]);
        blocker.block(&Blocklist::default()).await.unwrap();
        assert_eq!(statuses().await, [200; 4]);
    });
}

#[test]
fn updated_deny_file_needs_no_reload() {
    sandboxed(async || {
        let (home, mut proxy) = Home::with_proxy().await;
        let server = spawn_app("a").await;
        let list = home.path().join("denied.txt");
        let write_list = |text: &str| {
            std::fs::write(&list, text).unwrap();
            let file = std::fs::File::options().write(true).open(&list).unwrap();
            // Backdate the file, because a very recently modified file is treated as still being written.
            let mtime = SystemTime::now() - Duration::from_secs(60);
            file.set_modified(mtime).unwrap();
        };
        write_list("198.51.100.0/24\n");
        let deny_rule = format!(
            "access: [{{deny_file: {}}}]\n  default_backend: app",
            list.display()
        );
        let spec = spec(server, "5s").replacen("default_backend: app", &deny_rule, 1);
        let first = apply(&mut proxy, &spec, 1).await;
        assert_eq!(status_from(BLOCKED_CLIENT, 8080).await, 200);

        // Even a very large update is applied to the running process.
        let many_addresses: String = (0..100_000_u32)
            .map(|number| format!("{}\n", std::net::Ipv4Addr::from(0xc000_0000 + number)))
            .collect();
        write_list(&format!(
            "# from a feed\n{many_addresses}{BLOCKED_CLIENT}\n"
        ));
        let applied = apply(&mut proxy, &spec, 1).await;
        assert_eq!(
            (applied.change, applied.pid),
            (ApplyMethod::Runtime, first.pid),
            "{applied:?}"
        );
        assert_eq!(status_from(BLOCKED_CLIENT, 8080).await, 403);
        assert_eq!(status_from(OTHER_CLIENT, 8080).await, 200);
        let again = apply(&mut proxy, &spec, 1).await;
        assert_eq!(again.change, ApplyMethod::Nothing, "{again:?}");

        // An invalid file is ignored, so the previous list stays in effect.
        write_list("not-an-address\n");
        let rejected = apply(&mut proxy, &spec, 1).await;
        assert_eq!(rejected.change, ApplyMethod::Nothing, "{rejected:?}");
        assert_eq!(status_from(BLOCKED_CLIENT, 8080).await, 403);
    });
}
