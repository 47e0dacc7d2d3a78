//! Deletes servers from the running HAProxy after they were removed from the configuration.
//!
//! HAProxy rejects `del server` while a server has connections. The server therefore waits in maintenance mode, in which
//! it receives no new traffic, and each apply retries the deletion.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use tokio::time::Instant;

use crate::plan::ServerRef;
use crate::runtime::{Command, CommandError, RuntimeError, Session};

/// How long one apply waits for connections to close. Idle pooled connections close within milliseconds. Servers that
/// are still busy afterwards are deleted by a later apply.
const REMOVAL_WAIT: Duration = Duration::from_millis(500);

/// The servers and backends that await deletion.
#[derive(Debug, Default)]
pub(super) struct PendingRemovals {
    /// The time at which the removal of each server started.
    since: BTreeMap<ServerRef, Instant>,
    /// The removed backends that cannot be deleted yet, because they still have servers or requests.
    pub(super) backends: BTreeSet<String>,
}

impl PendingRemovals {
    /// Deletes each server in `targets` as soon as it has no connections. The servers must already be in maintenance.
    /// Connections that outlast `drain_timeout` are closed. A server that is still busy after [`REMOVAL_WAIT`] stays
    /// pending.
    pub(super) async fn remove(
        &mut self,
        session: &mut Session,
        targets: Vec<ServerRef>,
        drain_timeout: impl Fn(&ServerRef) -> Duration,
    ) -> Result<(), RuntimeError> {
        let started_at = Instant::now();
        self.since.retain(|target, _| targets.contains(target));
        let mut remaining = targets;
        loop {
            let mut busy = Vec::new();
            for target in remaining {
                let since = *self.since.entry(target.clone()).or_insert(started_at);
                if since.elapsed() > drain_timeout(&target) {
                    tracing::warn!(%target, "closing the remaining connections of a removed server");
                    let shutdown = ["shutdown", "sessions", "server", &target.to_string()];
                    session.execute(&command(&shutdown)?).await?;
                }
                if try_delete_server(session, &target).await? {
                    self.since.remove(&target);
                } else {
                    busy.push(target);
                }
            }
            if busy.is_empty() || started_at.elapsed() > REMOVAL_WAIT {
                return Ok(());
            }
            remaining = busy;
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.since.is_empty() && self.backends.is_empty()
    }

    pub(super) fn servers(&self) -> impl Iterator<Item = &ServerRef> {
        self.since.keys()
    }

    pub(super) fn contains(&self, target: &ServerRef) -> bool {
        self.since.contains_key(target)
    }
}

/// Deletes a server. Returns `false` if it still has active or idle connections.
async fn try_delete_server(
    session: &mut Session,
    target: &ServerRef,
) -> Result<bool, RuntimeError> {
    let del_server = command(&["del", "server", &target.to_string()])?;
    match session.execute(&del_server).await {
        Ok(()) => Ok(true),
        Err(RuntimeError::Rejected { message, .. }) if message.contains("connections") => Ok(false),
        Err(error) => Err(error),
    }
}

fn command(args: &[&str]) -> Result<Command, RuntimeError> {
    Command::new(args).map_err(|error: CommandError| RuntimeError::Rejected {
        command: args[0].to_owned(),
        message: error.to_string(),
    })
}
