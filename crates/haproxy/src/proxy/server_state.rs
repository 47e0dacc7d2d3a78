//! Transfers server state, such as health and weight, from the old process to the new one during a reload. The agent
//! queries the old process and writes a *server state file*, which the new process loads at startup.
//!
//! HAProxy cannot resume an unfinished slow start after a reload; it would begin again from zero. The agent therefore
//! continues these slow starts itself, by raising the servers' weights step by step.

use std::sync::Arc;
use std::time::Instant;

use hafleet_model::with_causes;

use super::Proxy;
use super::adopt::ActiveProcess;
use super::host_addresses::HostAddresses;
use super::runtime_apply::commands;
use crate::files;
use crate::lookup::{self, STALL_TIMEOUT};
use crate::plan::{AppliedConfig, ServerRef, Step};
use crate::render::{RenderedConfig, RenderedServer};
use crate::runtime::{RuntimeError, RuntimeSocket};
use crate::slow_start::SlowStarts;
use crate::state_file;

/// The servers that the agent must keep updating after a reload.
#[derive(Debug, Default)]
pub(super) struct CarriedState {
    /// The servers whose slow start continues ([`Proxy::advance_slow_starts`]).
    pub(super) slow_starts: SlowStarts,
    /// The servers that await their first health check ([`Proxy::admit_pending_servers`]).
    pub(super) pending_servers: Vec<ServerRef>,
}

impl Proxy {
    /// Writes the server state file from which the next process starts. On failure the reload proceeds, and servers
    /// start with a fresh state.
    pub(super) async fn save_server_state(
        &self,
        rendered: &RenderedConfig,
        hosts: &HostAddresses,
    ) -> CarriedState {
        let nothing_carried = CarriedState::default();
        let current = self.inspector.live_process();
        // Read the state from the active process. There is none yet while the agent takes over from an HAProxy that it
        // did not start. In that case, read the state from that unmanaged HAProxy.
        let (applied, socket, previous_slow_starts) = match current {
            Some(current) => (
                current.applied,
                RuntimeSocket::new(&current.socket),
                current.slow_starts,
            ),
            None => match self.unmanaged_haproxy().await {
                Some((text, socket)) => {
                    let applied = AppliedConfig::new(&RenderedConfig::from_text(&text, ""));
                    (Some(Arc::new(applied)), socket, SlowStarts::default())
                }
                None => return nothing_carried,
            },
        };
        let Some(applied) = applied else {
            return nothing_carried;
        };

        // Keep the rows of unchanged servers. Add rows that make new servers start as down until they pass a check.
        let (text, carried) = match socket.servers_state_file().await {
            Ok(reply) => {
                let now = Instant::now();
                let overrides = &self.inspector.shared.health_overrides;
                let is_held = |server: &RenderedServer| overrides.lock().holds(server);
                let (text, slow_starts) = state_file::carry_over(
                    &reply,
                    &applied,
                    rendered,
                    &previous_slow_starts,
                    is_held,
                    now,
                );
                let was_pending = |target: &ServerRef| self.pending_servers.contains(target);
                let (text, pending_servers) = state_file::with_pending_servers(
                    &reply,
                    &text,
                    &applied,
                    rendered,
                    was_pending,
                    is_held,
                );
                (
                    text,
                    CarriedState {
                        slow_starts,
                        pending_servers,
                    },
                )
            }
            Err(error) => {
                let error = with_causes(&error);
                tracing::warn!(
                    error,
                    "failed to query server states; servers start with a fresh state"
                );
                return nothing_carried;
            }
        };

        // The file also stores the address to which each host name resolved. Resolve again, in case DNS has changed.
        let mut names = state_file::host_names(&text);
        names.retain(|name| !hosts.resolved.contains_key(name));
        let lookups = lookup::resolve_all(names, STALL_TIMEOUT).await.into_iter();
        let mut resolved = hosts.resolved.clone();
        resolved.extend(lookups.map(|(name, lookup)| (name, lookup.addresses)));
        let text = state_file::with_addresses(&text, &resolved);
        let text = state_file::without_settings(&text, &applied, rendered);
        if let Err(error) = files::write(&self.inspector.files().server_state_path(), &text) {
            tracing::warn!(error = %with_causes(&error), "failed to write the server state file; servers start with a fresh state");
            return nothing_carried;
        }
        carried
    }

    pub(super) async fn advance_slow_starts(&mut self) {
        let Some(mut current) = self.inspector.live_process() else {
            return;
        };
        if current.slow_starts.is_empty() {
            return;
        }
        let weights = current.slow_starts.advance(Instant::now());
        if let Err(error) = set_weights(&current, weights).await {
            // Abandon the slow starts. The next reconciliation gives these servers their full weight.
            tracing::warn!(error = %with_causes(&error), "failed to continue slow starts");
            current.slow_starts = SlowStarts::default();
        }
        self.current.send_replace(Some(current));
    }

    /// Empties the server state file, so that a later start does not load stale state.
    pub(super) fn clear_server_state(&self) {
        if let Err(error) = self.inspector.files().clear_server_state() {
            tracing::warn!(error = %with_causes(&error), "failed to clear the server state file");
        }
    }

    /// Applies to a new process the state that its configuration cannot express, such as drained servers.
    pub(super) async fn reconcile_after_start(&mut self, rendered: &RenderedConfig) {
        let current = self.current.borrow().clone();
        let (Some(current), Ok(plan)) = (current, self.inspector.plan(rendered).await) else {
            return;
        };
        if let Err(error) = self.run_steps(&current, rendered, &plan.steps).await {
            // The next reconciliation retries.
            tracing::warn!(error = %with_causes(&error), "the new process has not reached the desired state yet");
        }
    }
}

async fn set_weights(
    current: &ActiveProcess,
    weights: Vec<(ServerRef, u16)>,
) -> Result<(), RuntimeError> {
    let mut session = RuntimeSocket::new(&current.socket).session().await?;
    for (target, weight) in weights {
        let step = Step::SetWeight { target, weight };
        for command in commands(&step)? {
            session.execute(&command).await?;
        }
    }
    Ok(())
}
