//! Preserves the state of servers that an operator took out of service before the agent took over HAProxy.
//!
//! A running agent reverts changes that were made directly in HAProxy. A starting agent, however, cannot know why a
//! server is drained or disabled, so it imports that state as a *manual state*. The server keeps its manual state until
//! an operator changes the state again.
//!
//! The *takeover* is the startup phase in which the agent imports states. It ends at the latest with the first apply.
//! An HAProxy is *unmanaged* if hafleet has not configured it yet.

use std::cell::LazyCell;
use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use parking_lot::Mutex;

use super::Proxy;
use super::adopt::ActiveProcess;
use crate::files;
use crate::plan::ServerRef;
use crate::render::{Prelude, RenderedConfig, servers_in_text};
use crate::runtime::{
    AdminState, RuntimeSocket, ServerState, ServersState, SocketLocator, first_responsive,
};
use crate::text;

/// The manually set admin states, by `BACKEND/SERVER`. Clones are cheap and share their state.
#[derive(Debug, Clone, Default)]
pub struct ManualStates(Arc<Mutex<BTreeMap<String, AdminState>>>);

impl ManualStates {
    pub(super) fn new(servers: BTreeMap<String, AdminState>) -> Self {
        Self(Arc::new(Mutex::new(servers)))
    }

    pub fn servers(&self) -> BTreeMap<String, AdminState> {
        self.0.lock().clone()
    }

    /// Adds manual states that the caller has read from a source other than the runtime socket.
    pub fn add(&self, servers: BTreeMap<String, AdminState>) {
        self.0.lock().extend(servers);
    }

    /// Forgets the server `name` of `backend`, because an operator has requested a new state for it.
    pub fn release(&self, backend: &str, name: &str) {
        self.0
            .lock()
            .remove(&ServerRef::new(backend, name).to_string());
    }

    /// Sets the manual states in `rendered`, so that an apply does not revert them.
    pub(super) fn apply_to(&self, rendered: &mut RenderedConfig) {
        for (target, admin) in self.servers() {
            if let Some((backend, server)) = target.split_once('/') {
                rendered.set_admin(backend, server, admin);
            }
        }
    }
}

impl Proxy {
    /// Updates the manual states. Call this before rendering.
    ///
    /// During the takeover, imports the servers that are out of service. After the takeover, forgets the servers that
    /// an operator has put back into service directly in HAProxy.
    pub async fn sync_manual_states(&mut self) {
        if self.has_taken_over {
            self.forget_servers_back_in_service().await;
        } else {
            self.import_manual_states().await;
        }
    }

    async fn forget_servers_back_in_service(&self) {
        let manual_states = self.inspector.manual_states();
        if manual_states.0.lock().is_empty() {
            return;
        }
        let Some(states) = self.query_server_states().await else {
            return;
        };
        manual_states.0.lock().retain(|target, _| {
            let is_ready = states.get_target(target).is_some_and(is_in_service);
            if is_ready {
                tracing::info!(server = target, "server was put back into service manually");
            }
            !is_ready
        });
    }

    async fn import_manual_states(&mut self) {
        let imported = match self.inspector.live_process() {
            Some(current) => self.manual_states_of_managed(&current).await,
            // hafleet has configured this node before, so there is no unmanaged HAProxy to import from.
            None if self.was_applied => BTreeMap::new(),
            None => self.manual_states_of_unmanaged().await,
        };
        // If hafleet has configured this node before, one import completes the takeover. Otherwise keep importing
        // until the first apply, because operators may still change states before then.
        self.has_taken_over = self.was_applied;
        let mut states_by_server = self.inspector.manual_states().0.lock();
        for (target, admin) in imported {
            let previous = states_by_server.insert(target.clone(), admin);
            if previous != Some(admin) {
                let state = admin.as_str();
                tracing::warn!(
                    server = target,
                    state,
                    "server was taken out of service manually and keeps that state; run `hafleet \
                     server ready` to restore it"
                );
            }
        }
    }

    /// Ends the takeover, and drops the manual states that are not needed. A state is not needed if its server is not
    /// in `rendered`, or if a user-written `server` line already disables that server.
    pub(super) fn prune_manual_states(&mut self, rendered: &RenderedConfig) {
        self.has_taken_over = true;
        let manual_states = self.inspector.manual_states();
        manual_states.0.lock().retain(|target, _| {
            let is_target =
                |backend: &str, name: &str| ServerRef::new(backend, name).to_string() == *target;
            let is_spec_server = rendered
                .servers()
                .any(|server| is_target(&server.backend, &server.name));
            let is_enabled_raw_server = || {
                rendered.raw_servers().iter().any(|server| {
                    is_target(&server.backend, &server.name)
                        && server.configured_state == AdminState::Ready
                })
            };
            is_spec_server || is_enabled_raw_server()
        });
    }

    /// Returns the servers of a managed HAProxy that an operator, rather than the agent, took out of service.
    async fn manual_states_of_managed(
        &self,
        current: &ActiveProcess,
    ) -> BTreeMap<String, AdminState> {
        let Some(states) = self.query_server_states().await else {
            return BTreeMap::new();
        };
        // If the previous agent died during an apply, import nothing. That agent may have set the states itself.
        if self.interrupted_config.is_some() {
            return BTreeMap::new();
        }
        // If the applied configuration is unknown, every server that is out of service counts as manual.
        let Some(applied) = &current.applied else {
            return out_of_service(states.iter());
        };
        // `applied` lists only the spec servers, so look up raw servers in the configuration file. A server that is in
        // neither has been removed, and the agent keeps it in maintenance until its connections close.
        let servers_in_file = LazyCell::new(|| {
            let config = self.inspector.files().read_config().ok().flatten();
            let servers = servers_in_text(&config.unwrap_or_default()).into_iter();
            let targets = servers.map(|server| ServerRef::new(&server.backend, &server.name));
            targets.collect::<BTreeSet<_>>()
        });
        let changed_externally = states.iter().filter(|state| {
            let target = ServerRef::new(&state.backend, &state.name);
            !is_in_service(state)
                && !state.is_disabled_in_config()
                && applied.admin.get(&target.to_string()) != Some(&state.admin())
                && (applied.servers.form_of(&target).is_some() || servers_in_file.contains(&target))
        });
        out_of_service(changed_externally)
    }

    /// Returns the out-of-service servers of an HAProxy that hafleet does not manage yet. If that HAProxy cannot be
    /// queried, the states are read from its configuration and its server state files.
    async fn manual_states_of_unmanaged(&self) -> BTreeMap<String, AdminState> {
        if let Some((_, socket)) = self.unmanaged_haproxy().await
            && let Ok(states) = socket.servers_state().await
        {
            return out_of_service(states.iter());
        }
        let Some(config) = self.unmanaged_config() else {
            return BTreeMap::new();
        };
        let mut manual_states: BTreeMap<_, _> = servers_in_text(&config)
            .into_iter()
            .filter(|server| server.configured_state != AdminState::Ready)
            .map(|server| {
                let target = ServerRef::new(&server.backend, &server.name);
                (target.to_string(), server.configured_state)
            })
            .collect();
        for path in state_files(&config) {
            let text = files::read(&path).ok().flatten().unwrap_or_default();
            if let Ok(states) = ServersState::parse(&text) {
                manual_states.extend(out_of_service(states.iter()));
            }
        }
        manual_states
    }

    /// Returns HAProxy's existing configuration file, if something other than the agent starts HAProxy.
    fn unmanaged_config(&self) -> Option<String> {
        if !self.inspector.settings().process.is_service() {
            return None;
        }
        self.inspector.files().read_config().ok().flatten()
    }

    /// Returns the configuration text and a responsive runtime socket of an HAProxy that hafleet does not manage yet.
    pub(super) async fn unmanaged_haproxy(&self) -> Option<(String, RuntimeSocket)> {
        let config = self.unmanaged_config()?;
        let service_processes = self.supervised_processes();
        if service_processes.is_empty() {
            return None;
        }
        let locator = SocketLocator {
            master: self.inspector.settings().master_socket.as_deref(),
            shares_network: !self.inspector.is_in_another_network(),
            resolve_path: |path: &Path| self.inspector.host_path(path),
        };
        // Use only the sockets that the operator configured. The *prelude* holds hafleet's own lines, so skip it.
        let body = Prelude::split_file(&config).map_or(config.as_str(), |(_, body)| body);
        let socket = first_responsive(locator.sockets(body)).await?;
        Some((config, socket))
    }

    async fn query_server_states(&self) -> Option<ServersState> {
        let current = self.inspector.live_process()?;
        let states = RuntimeSocket::new(&current.socket).servers_state().await;
        states.ok()
    }
}

fn is_in_service(state: &ServerState) -> bool {
    state.admin() == AdminState::Ready
}

/// Returns the admin states of the servers that are drained or in maintenance, by `BACKEND/SERVER`.
fn out_of_service<'a>(
    states: impl Iterator<Item = &'a ServerState>,
) -> BTreeMap<String, AdminState> {
    let disabled = states.filter(|state| !is_in_service(state));
    disabled
        .map(|state| {
            let target = ServerRef::new(&state.backend, &state.name);
            (target.to_string(), state.admin())
        })
        .collect()
}

/// Returns the absolute `server-state-file` paths in `config`, except for hafleet's own.
fn state_files(config: &str) -> Vec<PathBuf> {
    let body = Prelude::split_file(config).map_or(config, |(_, body)| body);
    let paths = body
        .lines()
        .filter_map(|line| match text::split(line).as_slice() {
            [keyword, path, ..] if keyword == "server-state-file" => Some(PathBuf::from(path)),
            _ => None,
        });
    paths.filter(|path| path.is_absolute()).collect()
}
