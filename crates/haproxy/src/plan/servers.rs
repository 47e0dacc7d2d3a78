//! Plans runtime changes to servers. A server's *form* is its set of options that cannot be changed at runtime.

use super::checks::HealthChecks;
use super::{AppliedConfig, DYNAMIC_SERVERS, PlanBuilder, RuntimeState, ServerRef, Step, backends};
use crate::render::{RawServer, RenderedBackend, RenderedConfig, RenderedServer};
use crate::runtime::{AdminState, ServerState};

/// Adds the steps that reconcile the running servers with `desired`, or returns the reason why a reload is required.
/// `applied` is what the agent last applied, and any difference between it and `running` is reported as *drift*.
pub(super) fn compare(
    builder: &mut PlanBuilder,
    running: &RuntimeState,
    applied: &AppliedConfig,
    desired: &RenderedConfig,
) -> Result<(), String> {
    let is_unchanged = desired.digest() == applied.digest;
    for backend in desired.backends() {
        if backends::detect_missing(builder, running, applied, backend)? {
            backends::add(builder, backend)?;
            continue;
        }
        check_backup_order(applied, backend)?;
        let forms = applied.servers.forms(&backend.name);
        let checks = HealthChecks::for_backend(applied, backend)?;
        for server in &backend.servers {
            let applied_form = forms.get(&*server.name).copied();
            match running.servers.get(&server.backend, &server.name) {
                None => add(builder, running, server, applied_form.is_some())?,
                // An unchanged configuration needs no form comparison: an older agent may have spelled it differently.
                Some(state)
                    if applied_form == Some(&*server.fixed_options)
                        || (is_unchanged && applied_form.is_some()) =>
                {
                    let history = ServerHistory {
                        is_unchanged,
                        is_in_slow_start: running.slow_starts.contains(server),
                        admin: applied.requested_admin_state(server),
                    };
                    compare_server(builder, server, state, history);
                    checks.compare(builder, server, state)?;
                }
                Some(_) if applied_form.is_some() => {
                    let hint = match server.is_dynamic && running.version >= DYNAMIC_SERVERS {
                        true => "; renaming the server would avoid the reload",
                        false => "",
                    };
                    let target = ServerRef::for_server(server);
                    return Err(format!(
                        "settings of {target} other than address, weight and maxconn changed{hint}"
                    ));
                }
                Some(_) => {
                    let target = ServerRef::for_server(server);
                    return Err(format!(
                        "server {target} already exists with unknown settings"
                    ));
                }
            }
        }
        let was_applied = |name: &str| forms.contains_key(name);
        remove(builder, running, backend, was_applied)?;
    }
    for server in desired.raw_servers() {
        compare_raw_override(builder, running, applied, server);
    }
    Ok(())
}

/// Returns a reload reason unless runtime changes leave the backup servers in the desired order. HAProxy appends each
/// added server, and the plan adds them in name order.
fn check_backup_order(applied: &AppliedConfig, desired: &RenderedBackend) -> Result<(), String> {
    let Some(applied_by_backend) = &applied.backups else {
        // An older agent did not record the order.
        return Ok(());
    };
    let applied = applied_by_backend
        .get(&desired.name)
        .map_or(&[][..], Vec::as_slice);
    let retained = applied.iter().filter(|name| desired.backups.contains(name));
    let mut added: Vec<_> = desired.backups.iter().collect();
    added.retain(|name| !applied.contains(name));
    added.sort_unstable();
    match retained.chain(added).eq(&desired.backups) {
        true => Ok(()),
        false => Err(format!(
            "the order of the backup servers of {} changed",
            desired.name
        )),
    }
}

/// Applies an override to a server from a verbatim `server` line, or reverts the override once it is lifted. The
/// server's other runtime state is left alone.
fn compare_raw_override(
    builder: &mut PlanBuilder,
    running: &RuntimeState,
    applied: &AppliedConfig,
    server: &RawServer,
) {
    let previous_override = applied.raw_server_override(server);
    // The server or its backend may be inside an `.if` block whose condition is false on this node.
    let state = running.servers.get(&server.backend, &server.name);
    let state_after_lifting = previous_override.map(|_| server.configured_state);
    let desired = server.admin_override.or(state_after_lifting);
    let (Some(state), Some(desired)) = (state, desired) else {
        return;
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

fn add(
    builder: &mut PlanBuilder,
    running: &RuntimeState,
    server: &RenderedServer,
    was_applied: bool,
) -> Result<(), String> {
    let target = ServerRef::for_server(server);
    let args = server.args().filter(|_| running.version >= DYNAMIC_SERVERS);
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
    /// Whether the desired configuration equals the applied one.
    is_unchanged: bool,
    /// Whether the agent is ramping up the server's weight.
    is_in_slow_start: bool,
    /// The admin state (ready, drain or maintenance) that the agent last requested.
    admin: AdminState,
}

fn compare_server(
    builder: &mut PlanBuilder,
    server: &RenderedServer,
    state: &ServerState,
    history: ServerHistory,
) {
    let target = || ServerRef::for_server(server);
    let new_address = server
        .address
        .filter(|desired| state.address != Some(*desired) || state.port != server.port);
    if let Some(address) = new_address {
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
        if history.admin == server.admin {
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
fn remove(
    builder: &mut PlanBuilder,
    running: &RuntimeState,
    backend: &RenderedBackend,
    was_applied: impl Fn(&str) -> bool,
) -> Result<(), String> {
    if !backend.is_dynamic {
        return Ok(());
    }
    for state in running.servers.in_backend(&backend.name) {
        let position = backend
            .servers
            .binary_search_by(|server| (*server.name).cmp(&*state.name));
        if position.is_ok() {
            continue;
        }
        let target = ServerRef::new(&backend.name, &state.name);
        if running.version < DYNAMIC_SERVERS {
            return Err(format!(
                "server {target} cannot be removed at runtime in HAProxy {}",
                running.version
            ));
        }
        // A server in maintenance is a pending removal from an earlier plan, not drift.
        if !was_applied(&state.name) && state.admin() != AdminState::Maint {
            builder.drift.push(format!("server {target} was added"));
        }
        builder.steps.push(Step::RemoveServer(target));
    }
    Ok(())
}
