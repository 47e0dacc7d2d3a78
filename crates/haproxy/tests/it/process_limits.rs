//! The limits that hafleet adds to a process: connections to stats sockets, and file descriptors.

use std::path::{Path, PathBuf};

use hafleet_haproxy::render::Prelude;
use hafleet_haproxy::runtime::RuntimeSocket;
use hafleet_model::report::{ApplyMethod, DataPlaneHealth};
use rustix::process::{Resource, Signal, getrlimit};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::UnixStream;

use crate::harness::{Home, apply, is_running, kill, sandboxed, wait_until};

fn spec(global: &str) -> String {
    format!(
        "version: 1\nglobal: {{{global}}}\n\
         frontends: [{{name: web, binds: [{{port: 8080}}], redirects: [{{location: 'http://a/'}}]}}]\n"
    )
}

fn agent_socket(home: &Home) -> PathBuf {
    Prelude::value(&home.config(), "stats socket").unwrap()
}

/// Opens `count` sessions that HAProxy has accepted, and five more connections that it may leave waiting.
async fn occupy(socket: &Path, count: usize) -> Vec<UnixStream> {
    let mut streams = Vec::new();
    for index in 0..count + 5 {
        let Ok(mut stream) = UnixStream::connect(socket).await else {
            assert!(index >= count);
            break;
        };
        if index < count {
            stream.write_all(b"prompt\n").await.unwrap();
            stream.read_u8().await.unwrap();
        }
        streams.push(stream);
    }
    streams
}

#[test]
fn idle_clients_of_other_stats_sockets_do_not_lock_the_agent_out() {
    sandboxed(async || {
        let (home, mut proxy) = Home::with_proxy().await;
        let sockets = ["a.sock", "b.sock"].map(|name| home.path().join(name));
        let [a, b] = sockets.each_ref().map(|path| path.display());
        for (revision, (line, limit)) in
            (1..).zip([("", 10), ("stats maxconn 2", 2), ("stats maxconn 30", 30)])
        {
            let spec = spec(&format!(
                "raw: ['stats socket {a} # monitoring', 'stats socket {b} maxconn 500', 'stats timeout 10m', '{line}']"
            ));
            apply(&mut proxy, &spec, revision).await;
            // The limits must also hold for a process that was restarted from the file.
            if limit == 30 {
                let pid = proxy.process().unwrap().pid;
                kill(pid, Signal::KILL);
                wait_until("HAProxy exits", async || !is_running(pid)).await;
                proxy.restore_last().await.unwrap().unwrap();
            }
            let _clients = (
                occupy(&sockets[0], limit).await,
                occupy(&sockets[1], limit).await,
            );
            drop(occupy(&agent_socket(&home), 8).await);
            assert_eq!(proxy.observe().await.health, DataPlaneHealth::Up);
            let again = apply(&mut proxy, &spec, revision).await;
            assert_eq!(again.change, ApplyMethod::Nothing);
        }
    });
}

#[test]
fn descriptor_cap_keeps_the_capacity_under_an_ordinary_limit() {
    sandboxed(async || {
        let (home, mut proxy) = Home::with_proxy().await;
        let hard_limit = getrlimit(Resource::Nofile).maximum.unwrap_or(u64::MAX);
        let capacity = async || {
            let info = RuntimeSocket::new(agent_socket(&home)).info().await;
            info.unwrap().max_connections
        };
        apply(&mut proxy, &spec("threads: 1"), 1).await;
        let has_keyword = proxy.binary().version >= hafleet_haproxy::Version::new(2, 6, 0);
        assert_eq!(home.config().contains("fd-hard-limit 1048576"), has_keyword);
        // Each connection needs two descriptors, and HAProxy keeps a few for itself.
        let expected = hard_limit.min(1_048_576) / 2;
        assert!((expected - 50..=expected).contains(&capacity().await));

        apply(&mut proxy, &spec("maxconn: 300"), 2).await;
        assert!(!home.config().contains("fd-hard-limit"));
        assert_eq!(capacity().await, 300);
    });
}
