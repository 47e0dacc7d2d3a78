//! A hung HAProxy is killed if it has listeners. An overloaded or draining one is not.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

use hafleet_haproxy::{Proxy, Settings};
use rustix::process::Signal;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpStream, UnixStream};
use tokio::time::{sleep, timeout};

use crate::harness::{Home, apply, is_running, kill, render_spec, revision, sandboxed, wait_until};
use crate::web::{served_by, spawn_app};

pub(crate) const HANG_TIMEOUT: Duration = Duration::from_secs(2);

/// Long enough for the watchdog to kill a process that it considers hung.
const SURVIVAL_TIME: Duration = Duration::from_secs(4);

fn web() -> SocketAddr {
    "127.0.0.1:8080".parse().unwrap()
}

/// A single-threaded HAProxy, which one Runtime API command can block completely.
struct Fixture {
    home: Home,
    proxy: Proxy,
    app: SocketAddr,
    first_pid: u32,
}

impl Fixture {
    async fn start(hang_timeout: Option<Duration>) -> Self {
        let home = Home::new();
        let settings = Settings {
            hang_timeout,
            ..home.settings()
        };
        let mut proxy = Proxy::open(settings).await.unwrap();
        let app = spawn_app("a").await;
        let first_pid = apply(&mut proxy, &spec(app, 100), 1).await.pid;
        Self {
            home,
            proxy,
            app,
            first_pid,
        }
    }

    fn first_socket(&self) -> PathBuf {
        self.home.path().join("run/haproxy-1.sock")
    }

    /// Sends expert-mode `commands` to the first process, without waiting for the response.
    async fn send(&self, commands: &str) -> UnixStream {
        let mut stream = UnixStream::connect(self.first_socket()).await.unwrap();
        let line = format!("expert-mode on; {commands}\n");
        stream.write_all(line.as_bytes()).await.unwrap();
        stream
    }

    /// Makes the first process unresponsive to the agent. Queries then fail immediately instead of after a timeout.
    fn remove_first_socket(&self) {
        std::fs::remove_file(self.first_socket()).unwrap();
    }
}

/// Builds a spec with one server. A different `client_timeout_secs` forces a reload.
fn spec(app: SocketAddr, client_timeout_secs: u64) -> String {
    format!(
        "version: 1\nglobal: {{threads: 1}}\nfrontends:\n\
         - {{name: web, binds: [{{port: 8080}}], timeouts: {{client: {client_timeout_secs}s}}, default_backend: app}}\n\
         backends:\n- {{name: app, servers: [{{name: one, address: 127.0.0.1, port: {}}}]}}\n",
        app.port()
    )
}

/// Waits until process `pid` has been killed, and checks that the remaining process serves every new connection.
async fn assert_replaced(proxy: &mut Proxy, pid: u32) {
    wait_until("the hung process exits", async || !is_running(pid)).await;
    proxy.restore_last().await.unwrap();
    for _ in 0..20 {
        assert_eq!(served_by(web(), "x", "/").await, "a");
    }
}

#[test]
fn active_process_is_replaced_if_blocked_in_a_system_call() {
    sandboxed(async || {
        let mut fixture = Fixture::start(Some(HANG_TIMEOUT)).await;
        let _session = fixture.send("debug dev delay 600000").await;
        assert_replaced(&mut fixture.proxy, fixture.first_pid).await;
    });
}

/// The agent relies on HAProxy's own watchdog for this case.
#[test]
fn active_process_is_replaced_if_stuck_in_a_loop() {
    sandboxed(async || {
        let mut fixture = Fixture::start(Some(HANG_TIMEOUT)).await;
        let _session = fixture.send("debug dev loop 600000").await;
        assert_replaced(&mut fixture.proxy, fixture.first_pid).await;
    });
}

#[test]
fn hang_is_only_reported_without_a_timeout() {
    sandboxed(async || {
        let fixture = Fixture::start(None).await;
        let mut hang = fixture.proxy.watch_hang();
        kill(fixture.first_pid, Signal::STOP);
        hang.wait_for(Option::is_some).await.unwrap();
        sleep(Duration::from_secs(1)).await;
        kill(fixture.first_pid, Signal::CONT);
        hang.wait_for(Option::is_none).await.unwrap();
        assert_eq!(served_by(web(), "x", "/").await, "a");
    });
}

#[test]
fn old_process_is_killed_if_it_hangs_with_listeners() {
    sandboxed(async || {
        let mut fixture = Fixture::start(None).await;
        kill(fixture.first_pid, Signal::STOP);
        fixture.remove_first_socket();
        apply(&mut fixture.proxy, &spec(fixture.app, 101), 2).await;
        assert_replaced(&mut fixture.proxy, fixture.first_pid).await;
    });
}

#[test]
fn restarted_agent_kills_old_process_that_hangs_with_listeners() {
    sandboxed(async || {
        let mut fixture = Fixture::start(None).await;
        kill(fixture.first_pid, Signal::STOP);
        fixture.remove_first_socket();
        // Stop the agent as soon as it has recorded the new process.
        let rendered = render_spec(&fixture.proxy, &spec(fixture.app, 101));
        let record = || std::fs::read_to_string(fixture.home.path().join("applied.json")).unwrap();
        tokio::select! {
            _ = fixture.proxy.apply(&rendered, revision(2)) => {}
            () = wait_until("the reload is recorded", async || record().contains("haproxy-2.sock")) => {}
        }
        drop(fixture.proxy);
        assert_replaced(&mut fixture.home.open().await, fixture.first_pid).await;
    });
}

#[test]
fn draining_process_survives_a_hang() {
    sandboxed(async || {
        let mut fixture = Fixture::start(Some(HANG_TIMEOUT)).await;
        let mut client = TcpStream::connect(web()).await.unwrap();
        client.write_all(b"GET / HTTP/1.1\r\n").await.unwrap();
        // HAProxy accepts connections in order, so it has accepted `client` once this request is served.
        assert_eq!(served_by(web(), "x", "/").await, "a");
        apply(&mut fixture.proxy, &spec(fixture.app, 101), 2).await;

        kill(fixture.first_pid, Signal::STOP);
        sleep(SURVIVAL_TIME).await;
        kill(fixture.first_pid, Signal::CONT);
        client.write_all(b"Host: x\r\n\r\n").await.unwrap();
        let mut status_line = [0; 12];
        client.read_exact(&mut status_line).await.unwrap();
        assert_eq!(&status_line, b"HTTP/1.1 200");
    });
}

#[test]
fn overloaded_process_survives_although_unresponsive() {
    sandboxed(async || {
        let fixture = Fixture::start(Some(HANG_TIMEOUT)).await;
        let mut session = fixture.send("prompt").await;
        fixture.remove_first_socket();
        // Each command occupies the only thread, and the next one is sent as soon as HAProxy responds.
        let overload = async {
            while session.read(&mut [0; 1024]).await.unwrap() > 0 {
                session.write_all(b"debug dev loop 200\n").await.unwrap();
            }
        };
        timeout(SURVIVAL_TIME, overload).await.unwrap_err();
        assert_eq!(served_by(web(), "x", "/").await, "a");
    });
}

#[test]
fn throttled_and_idle_process_survives_although_unresponsive() {
    sandboxed(async || {
        let fixture = Fixture::start(Some(HANG_TIMEOUT)).await;
        fixture.remove_first_socket();
        sleep(SURVIVAL_TIME).await;
        // The process is suspended at almost every sample, but runs in between, as under `cpulimit`.
        let pause = Duration::from_millis(400);
        for _ in 0..SURVIVAL_TIME.as_millis() / pause.as_millis() {
            kill(fixture.first_pid, Signal::STOP);
            sleep(pause).await;
            kill(fixture.first_pid, Signal::CONT);
            assert_eq!(served_by(web(), "x", "/").await, "a");
        }
    });
}
