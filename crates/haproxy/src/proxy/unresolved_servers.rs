//! Retries the host names of servers that did not resolve when HAProxy started, for example during a DNS outage.
//!
//! Without `resolvers`, HAProxy resolves a server's name only at startup, and keeps a server without an address in
//! maintenance. The Runtime API cannot give such a server an address. The agent therefore queries the names in the
//! background, and reloads HAProxy as soon as one of them resolves. If HAProxy started with the last known address of a
//! name, it is reloaded only if that address has changed.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use hafleet_kit::Backoff;
use tokio::task::JoinSet;

use super::Proxy;
use super::adopt::ActiveProcess;
use crate::host_names::{Environment, address_lines};
use crate::known_hosts::{self, KnownHosts};
use crate::lookup::{Lookup, resolve_all};
use crate::plan::Plan;
use crate::process::ProcessId;
use crate::render::RenderedConfig;
use crate::runtime::{RuntimeSocket, ServerState};

const LOOKUP_INTERVAL: Duration = Duration::from_secs(2);
/// Long enough for the system's resolver to give up on one name server and query the next.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(30);
/// The delay between reloads that do not help, for example because HAProxy's container uses other name servers.
const RELOAD_BACKOFF: Backoff = Backoff::new(Duration::from_secs(5), Duration::from_secs(600));

/// The state of the retries for the active process.
#[derive(Debug, Default)]
pub(super) struct UnresolvedServers {
    /// The process for which `lookup` was started.
    process: Option<ProcessId>,
    /// At most one task, which runs [`wait_until_resolved`].
    lookup: JoinSet<Option<Resolution>>,
    /// The result of `lookup`, until a reload acts on it.
    resolution: Option<Resolution>,
    last_reload: Option<ReloadAttempt>,
}

#[derive(Debug)]
struct Resolution {
    /// A name that HAProxy has no current address for, and that now resolves or has a last known address.
    name: String,
    /// Whether all other such names resolve too.
    is_complete: bool,
    /// The successful lookups.
    lookups: BTreeMap<String, Lookup>,
}

#[derive(Debug, Clone)]
struct ReloadAttempt {
    /// The name that caused the reload.
    name: String,
    /// The number of earlier, consecutive reloads for that name.
    repetitions: u32,
}

impl UnresolvedServers {
    /// Returns the successful retry of `name`. DNS may be too slow for a reload to repeat it.
    pub(super) fn retried_lookup(&self, name: &str) -> Option<&Lookup> {
        self.resolution.as_ref()?.lookups.get(name)
    }

    /// Records that a reload of the unchanged configuration starts. Returns whether the new process must tolerate names
    /// that still do not resolve, so that they do not keep the other servers down.
    pub(super) fn start_reload(&mut self) -> bool {
        let Some(Resolution {
            name, is_complete, ..
        }) = self.resolution.take()
        else {
            return false;
        };
        // Start a new lookup even if the reload fails.
        self.process = None;
        let previous = self.last_reload.take().filter(|last| last.name == name);
        let repetitions = previous.map_or(0, |last| last.repetitions.saturating_add(1));
        self.last_reload = Some(ReloadAttempt { name, repetitions });
        !is_complete
    }
}

impl Proxy {
    /// Starts the lookups if `current` is a new process, and otherwise collects their result. Never waits for DNS.
    pub(super) fn poll_unresolved_servers(&mut self, current: &ActiveProcess) {
        let state = &mut self.unresolved_servers;
        if state.process == Some(current.process) {
            match state.lookup.try_join_next() {
                Some(Ok(Some(resolution))) => state.resolution = Some(resolution),
                Some(Ok(None)) => state.last_reload = None,
                Some(Err(_)) | None => {}
            }
            return;
        }
        let Ok(Some(config)) = self.inspector.files().read_config() else {
            return;
        };
        state.process = Some(current.process);
        state.resolution = None;
        // Dropping the previous set aborts its task.
        state.lookup = JoinSet::new();
        let known = known_hosts::load(self.inspector.files().dir());
        let socket = RuntimeSocket::new(&current.socket);
        let lookup = wait_until_resolved(socket, config, known, state.last_reload.clone());
        state.lookup.spawn(lookup);
    }

    /// Returns a host name that now resolves, but that the active process has not resolved. [`Self::plan`] and
    /// [`Self::restore_omitted`] then reload HAProxy.
    pub fn newly_resolved_host(&self) -> Option<&str> {
        let state = &self.unresolved_servers;
        let resolution = state.resolution.as_ref()?;
        (state.process == self.process()).then_some(resolution.name.as_str())
    }

    /// Returns the [`Self::newly_resolved_host`] if HAProxy already runs `rendered`. A reload for that name waits until
    /// then, because HAProxy may reject a changed configuration while another name does not resolve.
    pub(super) fn host_to_reload_for(&self, rendered: &RenderedConfig) -> Option<&str> {
        let name = self.newly_resolved_host()?;
        let applied = self.inspector.live_process()?.applied?;
        (applied.digest == rendered.digest()).then_some(name)
    }

    pub(super) fn reload_for_resolved_host(&self, plan: Plan, rendered: &RenderedConfig) -> Plan {
        match self.host_to_reload_for(rendered) {
            Some(name) => plan.into_reload(&format!(
                "host name {name} has an address that HAProxy lacks"
            )),
            None => plan,
        }
    }
}

/// Waits until a name resolves that the process behind `socket` has no current address for. Returns `None` if there is
/// no such name. `config` is the configuration of that process.
async fn wait_until_resolved(
    socket: RuntimeSocket,
    config: String,
    known: KnownHosts,
    last_reload: Option<ReloadAttempt>,
) -> Option<Resolution> {
    let servers = loop {
        match socket.servers_state().await {
            Ok(servers) => break servers,
            Err(_) => tokio::time::sleep(LOOKUP_INTERVAL).await,
        }
    };
    let unresolved: Vec<_> = servers
        .iter()
        .filter(|state| state.is_unresolved())
        .collect();
    let mut names = names_to_retry(unresolved, &config);
    let known_address = |name: &str| known_hosts::last_address(&known, name);
    // A service starts HAProxy without the last known addresses, which a reload supplies.
    let restorable = names
        .iter()
        .find(|name| known_address(name).is_some())
        .cloned();
    let assumed = known.iter().filter(|(_, host)| host.is_assumed);
    names.extend(assumed.map(|(name, _)| name.clone()));
    drop((servers, config));
    if let Some(futile) = last_reload.filter(|last| names.contains(&last.name)) {
        tokio::time::sleep(RELOAD_BACKOFF.delay(futile.repetitions)).await;
    }
    let mut lookups = BTreeMap::new();
    if let Some(name) = restorable {
        return Some(Resolution {
            name,
            is_complete: false,
            lookups,
        });
    }
    loop {
        let finished = resolve_all(names.clone(), LOOKUP_TIMEOUT).await.into_iter();
        lookups.extend(finished.filter(|(name, lookup)| {
            lookup.address().is_some() && !lookup.may_have_missed(known_address(name))
        }));
        names.retain(|name| !lookups.contains_key(name));
        let changed = lookups.iter().find(|(name, lookup)| {
            known_address(name).is_none_or(|address| !lookup.addresses.contains(&address))
        });
        if let Some((name, _)) = changed {
            return Some(Resolution {
                name: name.clone(),
                is_complete: names.is_empty(),
                lookups,
            });
        }
        if names.is_empty() {
            return None;
        }
        tokio::time::sleep(LOOKUP_INTERVAL).await;
    }
}

/// Returns the host names of the `unresolved` servers that only a reload can resolve.
fn names_to_retry(mut unresolved: Vec<&ServerState>, config: &str) -> BTreeSet<String> {
    if unresolved.is_empty() {
        return BTreeSet::new();
    }
    let servers = address_lines(config, Environment::Unknown)
        .into_iter()
        .filter_map(|line| line.server);
    for server in servers.filter(|server| !server.needs_reload_to_resolve()) {
        unresolved.retain(|state| !server.defines(&state.backend, &state.name));
    }
    let names = unresolved.into_iter().map(|state| state.host_name.clone());
    names.flatten().collect()
}
