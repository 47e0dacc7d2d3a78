//! Reads the request log of a *dry run*, the sandboxed HAProxy that runs routing tests. Each request has a unique source
//! port, which identifies its log entry. [`hafleet_haproxy_config::dry_run`] defines the log format.

use std::collections::HashMap;
use std::io;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::io::{AsyncBufReadExt as _, BufReader};
use tokio::process::ChildStdout;
use tokio::sync::{oneshot, watch};

use crate::sandbox::READY_LINE;

/// How long to wait for the log entry after the response. No entry arrives if HAProxy responds before it runs any rule.
const LOG_TIMEOUT: Duration = Duration::from_secs(1);

/// HAProxy's log entry for one request.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct LogEntry {
    pub(super) frontend: String,
    pub(super) backend: Option<String>,
    /// Whether HAProxy handled or blocked the request, instead of trying to forward it.
    pub(super) is_local: bool,
    pub(super) has_server: bool,
    /// The line of the `use_backend` rule that matched.
    pub(super) backend_rule_line: Option<usize>,
    /// The line of the last rule of any other kind, such as `http-request`, that HAProxy evaluated.
    pub(super) other_rule_line: Option<usize>,
    /// The IDs of the *probes* that the request triggered. A probe is a marker that records that a request reached a
    /// rule. The dry run adds a probe to each rule that may behave differently in production.
    pub(super) probes: Vec<usize>,
}

impl LogEntry {
    /// Parses a log line into the client's port and the entry.
    fn parse(line: &str) -> Option<(u16, Self)> {
        let fields: Vec<_> = line.split_whitespace().collect();
        let &[
            port,
            state,
            frontend,
            backend,
            server,
            backend_rule,
            other_rule,
            probes,
        ] = fields.as_slice()
        else {
            return None;
        };
        let line_number = |field: &str| field.parse().ok().filter(|line| *line > 0);
        let has_server = server != "<NOSRV>";
        // If HAProxy chose no backend, it logs the frontend's name as the backend. Equal names therefore mean "no
        // backend", except in a `listen` section with servers, which is its own backend.
        let backend = (backend != frontend || has_server).then(|| backend.to_owned());
        let entry = Self {
            frontend: frontend.to_owned(),
            // Termination state `L` means "handled locally", and `P` "blocked" (Configuration Manual, section 8.5).
            is_local: state.starts_with(['L', 'P']) || backend.is_none(),
            backend,
            has_server,
            backend_rule_line: line_number(backend_rule),
            other_rule_line: line_number(other_rule),
            probes: probes.split('_').filter_map(|id| id.parse().ok()).collect(),
        };
        Some((port.parse().ok()?, entry))
    }
}

/// Passes each log entry to the client that waits for it.
#[derive(Default)]
pub(super) struct RequestLog {
    pending_by_port: Mutex<HashMap<u16, oneshot::Sender<LogEntry>>>,
    is_ready: watch::Sender<bool>,
}

impl RequestLog {
    /// Reads HAProxy's standard output until HAProxy exits.
    pub(super) async fn read(&self, stdout: ChildStdout) -> io::Result<()> {
        let mut lines = BufReader::new(stdout).lines();
        while let Some(line) = lines.next_line().await? {
            if line == READY_LINE {
                self.is_ready.send_replace(true);
            } else if let Some((port, entry)) = LogEntry::parse(&line)
                && let Some(sender) = self.pending_by_port.lock().remove(&port)
            {
                // The receiver is gone if the client has timed out.
                let _ = sender.send(entry);
            }
        }
        Ok(())
    }

    /// Waits until clients can connect.
    pub(super) async fn ready(&self) {
        let mut receiver = self.is_ready.subscribe();
        // This cannot fail, because `self` owns the sender.
        let _ = receiver.wait_for(|is_ready| *is_ready).await;
    }

    /// Subscribes to the entry for `source_port`. Subscribe before sending the request, and await after the response.
    pub(super) fn subscribe(&self, source_port: u16) -> impl Future<Output = Option<LogEntry>> {
        let (sender, receiver) = oneshot::channel();
        self.pending_by_port.lock().insert(source_port, sender);
        async { tokio::time::timeout(LOG_TIMEOUT, receiver).await.ok()?.ok() }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn log_entries_are_distinguished_from_other_output() {
        let (port, entry) = LogEntry::parse("7 SC web app a 12 - 3_0_").unwrap();
        assert_eq!(
            (port, entry.backend_rule_line, entry.other_rule_line),
            (7, Some(12), None)
        );
        assert!(entry.has_server && !entry.is_local);
        assert_eq!(entry.probes, [3, 0]);
        assert_eq!(
            LogEntry::parse("[NOTICE] a message from my own Lua script"),
            None
        );
    }
}
