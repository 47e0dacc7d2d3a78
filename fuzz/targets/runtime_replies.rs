//! Fuzzes the parsing of Runtime API replies.
//!
//! The first line of an input is a command, and the rest is the reply. The reply is sent over a real Unix socket, so
//! that framing is fuzzed too: a reply without HAProxy's terminator must never be accepted.

#![no_main]

use std::cell::OnceCell;
use std::path::Path;

use hafleet_haproxy::RuntimeSocket;
use hafleet_haproxy::runtime::Command;
use libfuzzer_sys::{Corpus, fuzz_target};
use tempfile::TempDir;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::UnixListener;
use tokio::runtime::{Builder, Runtime};

/// The client's reply size limit, which is small enough for inputs to exceed it.
const MAX_REPLY_LEN: usize = 3000;

struct Harness {
    runtime: Runtime,
    listener: UnixListener,
    socket: RuntimeSocket,
    _directory: TempDir,
}

thread_local! {
    static HARNESS: OnceCell<Harness> = const { OnceCell::new() };
}

fuzz_target!(|input: &[u8]| -> Corpus {
    let Some(end) = input.iter().position(|byte| *byte == b'\n') else {
        return Corpus::Reject;
    };
    let (command, reply) = (&input[..end], &input[end + 1..]);
    HARNESS.with(|harness| {
        let harness = harness.get_or_init(Harness::new);
        harness.runtime.block_on(harness.exchange(command, reply))
    })
});

impl Harness {
    fn new() -> Self {
        let directory = tempfile::tempdir().expect("failed to create a temporary directory");
        let path = directory.path().join("s");
        let runtime = Builder::new_current_thread()
            .enable_all()
            .build()
            .expect("failed to build the runtime");
        let listener = runtime
            .block_on(async { UnixListener::bind(&path) })
            .expect("failed to bind");
        Self {
            runtime,
            listener,
            socket: client(&path),
            _directory: directory,
        }
    }

    async fn exchange(&self, command: &[u8], reply: &[u8]) -> Corpus {
        // A reply ends with an empty line. An interactive (`prompt`) session is exempt: its replies end with a prompt.
        let is_terminated = reply == b"\n" || reply.ends_with(b"\n\n") || command == b"prompt";
        let is_complete = is_terminated && reply.len() <= MAX_REPLY_LEN;
        let socket = &self.socket;
        let request = async {
            Some(match command {
                b"show info" => socket.info().await.is_ok(),
                b"show stat" => socket.stat().await.is_ok(),
                b"show servers state" => socket.servers_state().await.is_ok(),
                b"show map" => socket.maps().await.is_ok(),
                b"show map #1" => socket.map(1).await.is_ok(),
                b"show ssl cert" => socket.served_certificates().await.is_ok(),
                b"set server" => socket.execute(&set_weight()).await.is_ok(),
                b"prompt" => match socket.session().await {
                    Ok(mut session) => session.execute(&set_weight()).await.is_ok(),
                    Err(_) => false,
                },
                _ => return None,
            })
        };
        tokio::select! {
            biased;
            outcome = request => match outcome {
                Some(is_accepted) => {
                    assert!(is_complete || !is_accepted, "an incomplete reply was accepted");
                    Corpus::Keep
                }
                None => Corpus::Reject,
            },
            () = self.serve(reply) => Corpus::Keep,
        }
    }

    /// Writes `reply` to each new connection, regardless of the command, and then closes the connection.
    async fn serve(&self, reply: &[u8]) {
        let mut command = [0; 256];
        while let Ok((mut stream, _)) = self.listener.accept().await {
            let _ = stream.read(&mut command).await;
            let _ = stream.write_all(reply).await;
        }
    }
}

fn client(path: &Path) -> RuntimeSocket {
    RuntimeSocket::new(path).with_max_reply(MAX_REPLY_LEN)
}

fn set_weight() -> Command {
    Command::new(&["set", "server", "app/one", "weight", "1"]).expect("invalid command")
}
