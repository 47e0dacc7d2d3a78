//! What a measurement asks of the helper that drives HAProxy, and the connection to it.
//!
//! One question and one answer a line, in JSON, over the helper's input and output.

use std::io::{BufRead as _, BufReader, Write as _};
use std::net::SocketAddr;
use std::path::PathBuf;
use std::process::{Child, ChildStdin, ChildStdout, Command, Stdio};
use std::time::Duration;

use hafleet_model::report::Change;
use hafleet_tests::Namespace;
use serde::{Deserialize, Serialize};

use super::HELPER;

/// What is asked.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum Ask {
    /// Take hold of the directory.
    Open { home: PathBuf },
    /// Bring HAProxy to a spec.
    Apply { spec: String },
    /// The same, until a request to `address` is answered with a body of `body`.
    Served {
        spec: String,
        address: SocketAddr,
        body: String,
    },
    /// Bring HAProxy to a spec with one server in drain.
    Drain {
        spec: String,
        backend: String,
        server: String,
    },
    /// Render and plan a spec again and again.
    Plan { spec: String, rounds: u32 },
    /// Serve so many certificates on one bind, and replace one of them again and again.
    Certificates { certificates: u32, rounds: u32 },
    /// End HAProxy.
    Stop,
}

/// What is answered.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum Answer {
    /// It is taken hold of.
    Opened,
    /// What an apply did, and how long it took; up to the first answer, if one was waited for.
    Done {
        change: Change,
        reason: String,
        took: Duration,
        served: Option<Duration>,
    },
    /// How long it took to render and to plan, each round.
    Planned {
        change: Change,
        times: Vec<(Duration, Duration)>,
    },
    /// How long it took to replace a certificate, each round.
    Replaced { times: Vec<Duration> },
    /// HAProxy was ended.
    Stopped,
    /// It could not be done.
    Refused { words: String },
}

/// An apply that was done.
#[derive(Debug)]
pub(crate) struct Applied {
    pub(crate) change: Change,
    pub(crate) reason: String,
    pub(crate) took: Duration,
    pub(crate) served: Duration,
}

/// A helper at work in a namespace. It ends when it is dropped; its HAProxy ends with the namespace.
#[derive(Debug)]
pub(crate) struct Helper {
    child: Child,
    input: ChildStdin,
    output: BufReader<ChildStdout>,
}

impl Helper {
    /// Starts one.
    pub(crate) fn start(namespace: &Namespace) -> Self {
        let own = std::env::current_exe().expect("the current executable has a path");
        let mut command = Command::new(own);
        command
            .arg(HELPER)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped());
        let mut child = namespace.spawn(&mut command);
        let input = child.stdin.take().expect("stdin is piped");
        let output = child.stdout.take().expect("stdout is piped");
        Self {
            child,
            input,
            output: BufReader::new(output),
        }
    }

    /// Asks, and waits for the answer.
    pub(crate) fn ask(&mut self, ask: &Ask) -> Answer {
        let mut line = serde_json::to_string(ask).expect("the request is serializable");
        line.push('\n');
        self.input
            .write_all(line.as_bytes())
            .expect("the helper reads the request");
        line.clear();
        self.output
            .read_line(&mut line)
            .expect("the helper responds");
        serde_json::from_str(&line).expect("the helper's response is valid")
    }

    /// Asks for an apply, which can be refused.
    pub(crate) fn apply(&mut self, ask: &Ask) -> Result<Applied, String> {
        match self.ask(ask) {
            Answer::Done {
                change,
                reason,
                took,
                served,
            } => Ok(Applied {
                change,
                reason,
                took,
                served: served.unwrap_or_default(),
            }),
            Answer::Refused { words } => Err(words),
            other => Err(format!("unexpected response to an apply: {other:?}")),
        }
    }
}

impl Drop for Helper {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}
