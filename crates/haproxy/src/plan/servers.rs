//! Plans runtime changes to servers.
//!
//! A server's *form* is the set of its options that cannot be changed at runtime (`fixed_options`).
//!
//! A server leaves a running HAProxy in two stages. It is first *removed*, which puts it in maintenance. It is
//! *deleted* later, once its last connection has closed. Between the two stages, the server is *leaving*.

use std::net::IpAddr;
use std::sync::Arc;

use super::backends::Presence;
use super::checks::HealthChecks;
use super::{AppliedConfig, DYNAMIC_SERVERS, PlanBuilder, RuntimeState, ServerRef, Step, backends};
use crate::render::{RawServer, RenderedBackend, RenderedConfig, RenderedServer};
use crate::runtime::{AdminState, ServerState};

/// Adds the steps that reconcile the running servers with `desired`, or returns the reason why a reload is required.
/// `applied` is what the agent last applied. Any difference between `applied` and `running` is reported as *drift*.
pub(super) fn compare(
    builder: &mut PlanBuilder,
    running: &RuntimeState,
    applied: &AppliedConfig,
    desired: &RenderedConfig,
) -> Result<(), String> {
    let is_unchanged = desired.digest() == applied.digest;
    for backend in desired.backends() {
        check_slow_start(running, applied, backend)?;
        let presence = backends::presence(builder, running, applied, backend)?;
        if presence == Presence::Missing {
            backends::add(builder, backend)?;
            continue;
        }
        check_backup_order(applied, backend)?;
        compare_existing_backend(builder, running, applied, backend, is_unchanged)?;
        if presence == Presence::Unpublished {
            builder
                .steps
                .push(Step::PublishBackend(backend.name.clone()));
        }
    }
    for server in desired.raw_servers() {
        compare_raw_override(builder, running, applied, server);
    }
    Ok(())
}

/// Like [`compare`], but never requires a reload. A backend is left alone if one of its new servers cannot be added.
///
/// The process must run the spec of `desired`, because a server's form is assumed to be unchanged.
pub(super) fn refresh(
    builder: &mut PlanBuilder,
    running: &RuntimeState,
    applied: &AppliedConfig,
    desired: &RenderedConfig,
) {
    let plan_backend = |backend: &RenderedBackend| {
        let mut builder = PlanBuilder::default();
        for server in &backend.servers {
            let history = ServerHistory {
                is_unchanged: false,
                is_in_slow_start: running.slow_starts.contains(server),
                requested_admin: server.admin,
            };
            match running.servers.get(&server.backend, &server.name) {
                Some(state) => compare_server(&mut builder, server, state, history),
                None => add_missing_server(&mut builder, running, server, false).ok()?,
            }
        }
        remove_surplus_servers(&mut builder, running, backend, |_| true).ok()?;
        builder.check_lua(running.version, desired).ok()?;
        Some(builder.sorted_and_validated().ok()?.steps)
    };
    for backend in desired.backends() {
        if applied.servers.has_backend(&backend.name) {
            builder
                .steps
                .extend(plan_backend(backend).unwrap_or_default());
        }
    }
    for server in desired.raw_servers() {
        compare_raw_override(builder, running, applied, server);
    }
}

fn compare_existing_backend(
    builder: &mut PlanBuilder,
    running: &RuntimeState,
    applied: &AppliedConfig,
    backend: &RenderedBackend,
    is_unchanged: bool,
) -> Result<(), String> {
    let forms = applied.servers.forms(&backend.name);
    let checks = HealthChecks::for_backend(applied, backend)?;
    for server in &backend.servers {
        let applied_form = forms.get(&*server.name).copied();
        let was_applied = applied_form.is_some();
        // An unchanged configuration implies an unchanged form. Do not rely on the recorded form in that case, because
        // an older agent may have recorded the same options in a different format.
        let keeps_form =
            applied_form == Some(&*server.fixed_options) || (is_unchanged && was_applied);
        match running.servers.get(&server.backend, &server.name) {
            None => add_missing_server(builder, running, server, was_applied)?,
            Some(state) if keeps_form => {
                let history = ServerHistory {
                    is_unchanged,
                    is_in_slow_start: running.slow_starts.contains(server),
                    requested_admin: applied.requested_admin_state(server),
                };
                compare_server(builder, server, state, history);
                checks.compare(builder, server, state)?;
            }
            // The server's form has changed.
            Some(_) if was_applied => {
                let hint = match server.is_dynamic && running.version >= DYNAMIC_SERVERS {
                    true => "; renaming the server would avoid the reload",
                    false => "",
                };
                let target = ServerRef::for_server(server);
                return Err(format!(
                    "settings of {target} other than address, weight and maxconn changed{hint}"
                ));
            }
            // The server is new in the configuration, but HAProxy still has a server with its name.
            Some(state) => {
                check_reusable(applied, backend, server)?;
                builder.steps.extend(steps_to_reuse(server, state, checks)?);
            }
        }
    }
    let was_applied = |name: &str| forms.contains_key(name);
    remove_surplus_servers(builder, running, backend, was_applied)
}

/// Requires a reload if slow start would throttle a new server while no other server is up.
///
/// HAProxy's slow start temporarily reduces the `maxconn` of a server that comes up at runtime. A reload avoids that,
/// because a new process skips slow start. A server counts as new if:
///
/// - HAProxy does not have it yet;
/// - it is leaving, but is back in the configuration; or
/// - it is down and gets a new address.
fn check_slow_start(
    running: &RuntimeState,
    applied: &AppliedConfig,
    backend: &RenderedBackend,
) -> Result<(), String> {
    let state_of = |server: &RenderedServer| running.servers.get(&server.backend, &server.name);
    let is_new = |server: &RenderedServer| {
        state_of(server).is_none_or(|state| {
            let is_leaving = applied
                .leaving_form(&ServerRef::for_server(server))
                .is_some();
            is_leaving || (state.is_down() && new_address(server, state).is_some())
        })
    };
    let servers = backend.servers.iter().map(Arc::as_ref);
    let serving = servers.filter(|server| server.admin == AdminState::Ready && server.weight > 0);
    let limited = serving
        .clone()
        .find(|server| server.is_limited_by_slow_start() && is_new(server));
    let Some(limited) = limited else {
        return Ok(());
    };
    let has_server_up = serving.filter_map(state_of).any(ServerState::is_up);
    if has_server_up {
        return Ok(());
    }
    Err(slow_start_reason(&ServerRef::for_server(limited)))
}

pub(super) fn slow_start_reason(target: &ServerRef) -> String {
    format!("slow start would reduce the maxconn of new server {target}, and no other server is up")
}

/// Checks whether HAProxy's existing server of the same name can be reused as `server`. The existing server must be
/// leaving, and must have the same form. The error is the reason for a reload.
fn check_reusable(
    applied: &AppliedConfig,
    backend: &RenderedBackend,
    server: &RenderedServer,
) -> Result<(), String> {
    let target = ServerRef::for_server(server);
    // If there are several backup servers, their order matters. A reused backup server would keep its old position in
    // that order, which may be wrong.
    let has_backup_order = backend.backups.len() > 1 && backend.backups.contains(&server.name);
    match applied.leaving_form(&target) {
        Some(form) if *form == server.fixed_options && !has_backup_order => Ok(()),
        Some(_) => Err(format!(
            "a removed server {target} with other settings still exists until its last connection closes"
        )),
        None => Err(format!(
            "server {target} already exists with unknown settings"
        )),
    }
}

/// Returns the steps that put a leaving server back in service with the settings of `server`.
fn steps_to_reuse(
    server: &RenderedServer,
    state: &ServerState,
    checks: HealthChecks,
) -> Result<Vec<Step>, String> {
    let history = ServerHistory {
        is_unchanged: false,
        is_in_slow_start: false,
        // Removing the server put it in maintenance.
        requested_admin: AdminState::Maint,
    };
    // A leaving server is expected to differ from `server`, so the differences are not drift. Use a separate builder,
    // and keep only its steps.
    let mut builder = PlanBuilder::default();
    compare_server(&mut builder, server, state, history);
    checks.compare(&mut builder, server, state)?;
    Ok(builder.steps)
}

/// Requires a reload unless runtime changes would produce the desired order of the backup servers. At runtime, existing
/// servers keep their order, and new servers are appended in name order.
fn check_backup_order(applied: &AppliedConfig, desired: &RenderedBackend) -> Result<(), String> {
    let Some(applied_by_backend) = &applied.backups else {
        // An older agent did not record the order.
        return Ok(());
    };
    let applied_order = applied_by_backend
        .get(&desired.name)
        .map_or(&[][..], Vec::as_slice);
    let retained = applied_order
        .iter()
        .filter(|name| desired.backups.contains(name));
    let mut added: Vec<_> = desired.backups.iter().collect();
    added.retain(|name| !applied_order.contains(name));
    added.sort_unstable();
    match retained.chain(added).eq(&desired.backups) {
        true => Ok(()),
        false => Err(format!(
            "the order of the backup servers of {} changed",
            desired.name
        )),
    }
}

/// Applies an override of the admin state to a *raw* server, which is a server written in HAProxy syntax. When the
/// override is removed, the server returns to its configured admin state. This function changes no other state.
fn compare_raw_override(
    builder: &mut PlanBuilder,
    running: &RuntimeState,
    applied: &AppliedConfig,
    server: &RawServer,
) {
    let previous_override = applied.raw_server_override(server);
    // The server or its backend may be inside an `.if` block whose condition is false on this node.
    let Some(state) = running.servers.get(&server.backend, &server.name) else {
        return;
    };
    let desired = match server.admin_override {
        Some(requested) => requested,
        None if previous_override.is_some() => server.configured_state,
        None => return,
    };
    let actual = state.admin();
    if actual == desired {
        return;
    }
    let target = ServerRef::new(&server.backend, &server.name);
    // If the override has not changed, the difference is drift.
    if previous_override == server.admin_override {
        let actual = actual.as_str();
        builder.drift.push(format!("{target} is in state {actual}"));
    }
    builder.steps.push(Step::SetState {
        target,
        state: desired,
    });
}

/// Adds a server that HAProxy lacks. `was_applied` means that the agent added it before, so its absence is drift.
fn add_missing_server(
    builder: &mut PlanBuilder,
    running: &RuntimeState,
    server: &RenderedServer,
    was_applied: bool,
) -> Result<(), String> {
    let target = ServerRef::for_server(server);
    let args = if running.version >= DYNAMIC_SERVERS {
        server.args()
    } else {
        None
    };
    let Some(args) = args else {
        return Err(format!(
            "server {target} is missing and cannot be added at runtime in HAProxy {}",
            running.version
        ));
    };
    if was_applied {
        builder.drift.push(format!("server {target} was removed"));
    }
    builder.add_server(target, args, server.is_checked, server.admin);
    Ok(())
}

/// Facts about a server that HAProxy does not report.
#[derive(Debug, Clone, Copy)]
struct ServerHistory {
    /// Whether the desired configuration equals the applied one. If so, a different address or weight is drift.
    is_unchanged: bool,
    /// Whether the agent is ramping up the server's weight.
    is_in_slow_start: bool,
    /// The admin state (ready, drain or maintenance) that the agent last requested.
    requested_admin: AdminState,
}

/// Returns the desired IP address if the running server's address or port has to change.
fn new_address(server: &RenderedServer, state: &ServerState) -> Option<IpAddr> {
    let differs = |desired: &IpAddr| state.address != Some(*desired) || state.port != server.port;
    server.address.filter(differs)
}

fn compare_server(
    builder: &mut PlanBuilder,
    server: &RenderedServer,
    state: &ServerState,
    history: ServerHistory,
) {
    let target = || ServerRef::for_server(server);
    if let Some(address) = new_address(server, state) {
        if history.is_unchanged {
            let actual = state
                .address
                .map_or("-".to_owned(), |actual| actual.to_string());
            builder.drift.push(format!(
                "the address of {} was changed to {actual} port {}",
                target(),
                state.port
            ));
        }
        builder.steps.push(Step::SetAddress {
            target: target(),
            address,
            port: server.port,
            is_checked: server.is_checked,
        });
        // Failed checks of the old address say nothing about the new one.
        if server.is_checked && state.is_down() {
            builder.steps.push(Step::MarkUp { target: target() });
        }
    }
    if server.can_set_weight && !history.is_in_slow_start && state.weight != server.weight {
        if history.is_unchanged {
            let (expected, actual) = (server.weight, state.weight);
            builder.drift.push(format!(
                "the weight of {} was changed from {expected} to {actual}",
                target()
            ));
        }
        builder.steps.push(Step::SetWeight {
            target: target(),
            weight: server.weight,
        });
    }
    if state.admin() != server.admin {
        // If the requested state has not changed, the difference is drift.
        if history.requested_admin == server.admin {
            let actual = state.admin().as_str();
            builder
                .drift
                .push(format!("{} is in state {actual}", target()));
        }
        builder.steps.push(Step::SetState {
            target: target(),
            state: server.admin,
        });
    }
}

/// Removes running servers that are not in the spec. Does nothing unless the backend's servers can change at runtime.
fn remove_surplus_servers(
    builder: &mut PlanBuilder,
    running: &RuntimeState,
    backend: &RenderedBackend,
    was_applied: impl Fn(&str) -> bool,
) -> Result<(), String> {
    if !backend.is_dynamic {
        return Ok(());
    }
    for state in running.servers.in_backend(&backend.name) {
        let is_desired = backend
            .servers
            .binary_search_by(|server| (*server.name).cmp(&*state.name))
            .is_ok();
        if is_desired {
            continue;
        }
        let target = ServerRef::new(&backend.name, &state.name);
        if running.version < DYNAMIC_SERVERS {
            return Err(format!(
                "server {target} cannot be removed at runtime in HAProxy {}",
                running.version
            ));
        }
        // If the agent did not apply this server, someone else added it, which is drift. The exception is a server in
        // maintenance, which is assumed to be leaving after an earlier plan removed it.
        if !was_applied(&state.name) && state.admin() != AdminState::Maint {
            builder.drift.push(format!("server {target} was added"));
        }
        builder.steps.push(Step::RemoveServer(target));
    }
    Ok(())
}
