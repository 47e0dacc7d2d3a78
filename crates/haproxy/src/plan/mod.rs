//! Computes the least disruptive change from the running to the desired configuration. Planning performs no I/O.
//!
//! The planner relies on the state that HAProxy reports ([`RuntimeState`]). The persisted [`AppliedConfig`] supplies
//! only what HAProxy does not report. *Drift* is a change that something other than the agent made to the running
//! process. The plan reports and reverts it.

mod applied_config;
mod backends;
mod certificates;
mod checks;
mod files;
mod incremental;
mod limits;
mod maps;
mod raw_servers;
mod servers;
mod step;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use hafleet_model::report::ApplyMethod;

use crate::binary::Version;
use crate::render::{RenderedConfig, RenderedSpecFile, STATE_MAPS};
use crate::runtime::{AdminState, MapEntry, MapId, ServersState};
use crate::slow_start::SlowStarts;

pub use applied_config::{AppliedConfig, ServerForms};
pub(crate) use backends::{backend_changes_are_valid, static_difference};
pub use certificates::RunningCrtList;
pub(crate) use incremental::plan_incrementally;
pub use step::{MapRef, ServerRef, Step};

/// The oldest HAProxy version for which the planner adds and removes servers at runtime. Versions 2.4 and 2.5 have
/// `add server` too, but only as an experimental command.
pub const DYNAMIC_SERVERS: Version = Version::new(2, 6, 0);

/// The first HAProxy version whose Lua API follows runtime changes to the set of servers. Older versions list the servers
/// once, at startup: a script misses an added server, and can crash HAProxy by using a deleted one.
const LUA_SEES_DYNAMIC_SERVERS: Version = Version::new(2, 8, 0);

/// The maximum number of servers that one plan adds or removes at runtime. The Runtime API handles only a few thousand
/// per second, so a reload is faster for larger changes.
const MAX_RUNTIME_SERVER_CHANGES: usize = 10_000;

/// The state of the active process, as input to the planner.
#[derive(Debug, Clone)]
pub struct RuntimeState {
    pub version: Version,
    /// The configuration last applied, or `None` if it is unknown, for example because `applied.json` was lost.
    pub applied: Option<Arc<AppliedConfig>>,
    pub servers: ServersState,
    /// The backend names, if the process supports dynamic backends.
    pub backends: Option<BTreeSet<String>>,
    /// The maps that hafleet generates, such as the route maps, by name.
    pub maps: BTreeMap<String, RunningMap>,
    pub frontends: Vec<RunningFrontend>,
    /// The `maxconn` of each server that has one. This is empty if the limits were not queried.
    pub server_limits: BTreeMap<ServerRef, u32>,
    /// The current global `maxconn`, if it was lowered at runtime.
    pub lowered_maxconn: Option<u64>,
    /// The servers whose weight the agent is ramping up.
    pub(crate) slow_starts: SlowStarts,
    /// The SHA-1 fingerprint of each queried certificate, by path. `None` if HAProxy has not loaded the certificate.
    pub certificates: BTreeMap<String, Option<String>>,
    /// The certificate lists that can be changed at runtime, by bind name.
    pub certificate_lists: BTreeMap<String, RunningCrtList>,
    /// The files attached to the spec that was last applied. Empty if the agent no longer has them in memory.
    pub(crate) attached_files: Vec<RenderedSpecFile>,
}

impl RuntimeState {
    /// Creates an empty state, without querying HAProxy. The planner needs no more than this if a comparison with
    /// `applied` already shows that a reload is required.
    pub(crate) fn unqueried(version: Version, applied: Option<Arc<AppliedConfig>>) -> Self {
        Self {
            version,
            applied,
            servers: ServersState::default(),
            backends: None,
            maps: BTreeMap::new(),
            frontends: Vec::new(),
            server_limits: BTreeMap::new(),
            lowered_maxconn: None,
            slow_starts: SlowStarts::default(),
            certificates: BTreeMap::new(),
            certificate_lists: BTreeMap::new(),
            attached_files: Vec::new(),
        }
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum FrontendState {
    /// Accepting connections, or at its `maxconn`. Reaching that limit is not drift.
    Open,
    /// Paused with `disable frontend`.
    Paused,
    /// Stopped with `shutdown frontend`.
    ShutDown,
}

impl FrontendState {
    /// Converts the `status` column of `show stat`.
    pub(crate) fn from_status(status: &str) -> Self {
        match status {
            "PAUSED" => Self::Paused,
            "STOP" => Self::ShutDown,
            _ => Self::Open,
        }
    }
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RunningFrontend {
    pub name: String,
    pub state: FrontendState,
    /// The frontend's `maxconn`.
    pub limit: Option<u32>,
}

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct RunningMap {
    pub id: MapId,
    /// The entries, in HAProxy's order.
    pub entries: Vec<MapEntry>,
}

/// The actions needed to apply a configuration.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Plan {
    /// How the configuration is applied.
    pub change: ApplyMethod,
    /// The runtime steps. This is empty unless `change` is [`ApplyMethod::Runtime`].
    pub steps: Vec<Step>,
    /// A user-facing explanation of why this kind of change is needed.
    pub reason: String,
    /// User-facing descriptions of the detected drift.
    pub drift: Vec<String>,
}

impl Plan {
    pub(crate) fn without_steps(change: ApplyMethod, reason: impl Into<String>) -> Self {
        Self {
            change,
            steps: Vec::new(),
            reason: reason.into(),
            drift: Vec::new(),
        }
    }

    /// Appends runtime `steps` and their `reason`, and makes this a runtime plan.
    #[must_use]
    pub(crate) fn with_steps(mut self, steps: Vec<Step>, reason: &str) -> Self {
        self.reason = match self.change {
            ApplyMethod::Runtime => format!("{}; {reason}", self.reason),
            _ => reason.to_owned(),
        };
        self.change = ApplyMethod::Runtime;
        self.steps.extend(steps);
        self
    }

    /// Escalates the plan to a reload for `reason`, unless it already starts a new process.
    #[must_use]
    pub fn into_reload(self, reason: &str) -> Self {
        if self.change >= ApplyMethod::Reload {
            return self;
        }
        Self {
            drift: self.drift,
            ..Self::without_steps(ApplyMethod::Reload, reason)
        }
    }
}

/// The runtime steps and the drift that the comparisons in the submodules have found so far.
#[derive(Debug, Default)]
struct PlanBuilder {
    steps: Vec<Step>,
    drift: Vec<String>,
}

impl PlanBuilder {
    /// Adds the steps that create a server with the administrative state `admin`. HAProxy creates every server in
    /// maintenance mode, so any other state needs a second step.
    fn add_server(
        &mut self,
        target: ServerRef,
        args: Vec<String>,
        is_checked: bool,
        admin: AdminState,
    ) {
        self.steps.push(Step::AddServer {
            target: target.clone(),
            args,
            is_checked,
        });
        if admin != AdminState::Maint {
            self.steps.push(Step::SetState {
                target,
                state: admin,
            });
        }
    }

    fn remove_backend<'s>(&mut self, name: &str, servers: impl Iterator<Item = &'s str>) {
        self.steps.push(Step::RemoveBackend(name.to_owned()));
        let servers = servers.map(|server| Step::RemoveServer(ServerRef::new(name, server)));
        self.steps.extend(servers);
    }

    /// Returns whether the steps add or remove a server that a Lua script of `config` may look up.
    fn changes_servers_for_lua(&self, config: &RenderedConfig) -> bool {
        self.steps.iter().any(Step::adds_or_removes_server) && config.may_lua_list_servers()
    }

    /// Requires a reload if the steps would leave a Lua script of `config` with an outdated list of servers.
    fn check_lua(&self, version: Version, config: &RenderedConfig) -> Result<(), String> {
        if version < LUA_SEES_DYNAMIC_SERVERS && self.changes_servers_for_lua(config) {
            return Err(format!(
                "a Lua script may list servers, and would not see them added or removed at runtime in HAProxy {version}"
            ));
        }
        Ok(())
    }

    /// Orders the steps so that all new servers and backends exist before traffic is routed to them, and drains and
    /// removals come last. Returns a reload reason if a step cannot be expressed as a Runtime API command.
    fn sorted_and_validated(mut self) -> Result<Self, String> {
        let steps = self.steps.iter();
        let leaving = steps.filter_map(Step::server_taken_out_of_service);
        let leaving: BTreeSet<_> = leaving.cloned().collect();
        // The sort is stable, so steps with the same key keep their order.
        self.steps.sort_by_key(|step| match step {
            Step::RemoveServer(_) => 4,
            Step::RemoveBackend(_) | Step::RemoveCertificate { .. } => 3,
            Step::SetWeight { target, .. } | Step::SetState { target, .. }
                if leaving.contains(target) =>
            {
                3
            }
            Step::AddEntry { .. }
            | Step::SetEntry { .. }
            | Step::RemoveEntry { .. }
            | Step::ReplaceMap { .. }
            | Step::EditFile { .. } => 2,
            Step::PublishBackend(_) => 1,
            // These steps create or update servers, backends, limits and certificates.
            _ => 0,
        });
        for step in &self.steps {
            step.command()
                .map_err(|error| format!("cannot {step} through the Runtime API: {error}"))?;
        }
        Ok(self)
    }

    /// Builds the plan. `is_unchanged` means that the desired configuration equals the applied one.
    fn into_plan(self, is_unchanged: bool) -> Plan {
        let steps = self.steps.iter();
        let changed_server_count = steps.filter(|step| step.adds_or_removes_server()).count();
        if changed_server_count > MAX_RUNTIME_SERVER_CHANGES {
            let reason = format!(
                "{changed_server_count} servers are added or removed, which is faster with a reload"
            );
            return Plan {
                drift: self.drift,
                ..Plan::without_steps(ApplyMethod::Reload, reason)
            };
        }
        let (change, reason) = match (self.steps.as_slice(), is_unchanged) {
            ([], true) => (
                ApplyMethod::Nothing,
                "HAProxy already runs this configuration".to_owned(),
            ),
            ([], false) => (
                ApplyMethod::Nothing,
                "HAProxy is already in the desired state".to_owned(),
            ),
            (steps, _) => {
                // Steps for an unchanged configuration do not always mean drift. An override, such as a drain, also
                // causes steps.
                let is_drift = is_unchanged && !self.drift.is_empty();
                (ApplyMethod::Runtime, summarize(steps, is_drift))
            }
        };
        Plan {
            change,
            steps: self.steps,
            reason,
            drift: self.drift,
        }
    }
}

/// Returns the least disruptive plan from `running` to `desired`. `running` is `None` if HAProxy is not running.
pub fn plan(running: Option<&RuntimeState>, desired: &RenderedConfig) -> Plan {
    let Some(running) = running else {
        return Plan::without_steps(ApplyMethod::Start, "HAProxy is not running");
    };
    let Some(applied) = &running.applied else {
        return Plan::without_steps(ApplyMethod::Reload, "the running configuration is unknown");
    };
    let is_unchanged = desired.digest() == applied.digest;
    // `reload_reason` checks whether any setting has changed that needs a reload. It compares a stored signature of
    // those settings with a new one. An older agent may have computed the stored signature differently, so skip the
    // check if the configuration is unchanged. Otherwise an agent upgrade could cause a needless reload.
    if !is_unchanged
        && let Some(reason) = backends::reload_reason(applied, desired, running.version)
    {
        return Plan::without_steps(ApplyMethod::Reload, reason);
    }
    match collect_steps(running, applied, desired) {
        Ok(builder) => builder.into_plan(is_unchanged),
        Err(reason) => Plan::without_steps(ApplyMethod::Reload, reason),
    }
}

/// Collects all runtime steps, or returns the reason why a reload is required.
fn collect_steps(
    running: &RuntimeState,
    applied: &AppliedConfig,
    desired: &RenderedConfig,
) -> Result<PlanBuilder, String> {
    let is_unchanged = desired.digest() == applied.digest;
    let mut builder = PlanBuilder::default();
    limits::compare(&mut builder, running, desired, is_unchanged)?;
    servers::compare(&mut builder, running, applied, desired)?;
    raw_servers::compare(&mut builder, running, applied, desired)?;
    builder.check_lua(running.version, desired)?;
    maps::compare(&mut builder, &running.maps, desired.maps(), is_unchanged)?;
    backends::remove(&mut builder, running, applied, desired);
    files::compare(
        &mut builder,
        &applied.attachment_digests,
        &running.attached_files,
        desired,
    );
    certificates::compare(&mut builder, running, applied, desired)?;
    builder.sorted_and_validated()
}

/// Returns the steps that update the servers and the maintenance of a process that runs the spec of `desired`, whatever
/// else would need a reload.
pub(crate) fn refresh_steps(
    running: &RuntimeState,
    applied: &AppliedConfig,
    desired: &RenderedConfig,
) -> Vec<Step> {
    let mut builder = PlanBuilder::default();
    servers::refresh(&mut builder, running, applied, desired);
    // The other maps must match the running rules, which another agent version may have rendered.
    let state_maps = desired
        .maps()
        .iter()
        .filter(|map| STATE_MAPS.contains(&map.name.as_str()));
    let state_maps: Vec<_> = state_maps.cloned().collect();
    // A process that lacks these maps still gets its servers.
    let _ = maps::compare(&mut builder, &running.maps, &state_maps, false);
    builder.sorted_and_validated().unwrap_or_default().steps
}

/// Builds [`Plan::reason`] for a runtime plan, by listing what `steps` change.
fn summarize(steps: &[Step], is_drift: bool) -> String {
    let mut distinct_subjects: Vec<_> = steps.iter().map(Step::subject).collect();
    distinct_subjects.sort_unstable();
    distinct_subjects.dedup();
    let subjects = distinct_subjects.join(", ");
    if is_drift {
        return format!("reverting drift: {subjects}");
    }
    format!("runtime changes only: {subjects}")
}

#[cfg(test)]
#[path = "plan_tests.rs"]
mod tests;
