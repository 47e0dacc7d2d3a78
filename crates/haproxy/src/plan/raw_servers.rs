//! Plans runtime changes to raw servers, which are defined in HAProxy configuration text instead of the spec's fields.
//! A [`TextServer`] is such a server's parsed line. Overrides, such as drains, are in `desired.raw_servers()`.
//!
//! Only lines that were changed, added or removed since the last apply produce steps. External runtime changes to these
//! servers are not reverted.
//!
//! `running` is the state that HAProxy reports, `applied` is the agent's record of the last configuration, and `desired`
//! is the configuration to apply now. Every `Err` is the reason why a reload is required.

use super::servers::slow_start_reason;
use super::{AppliedConfig, DYNAMIC_SERVERS, PlanBuilder, RuntimeState, ServerRef, Step};
use crate::render::{RenderedConfig, TextBackend, TextServer};
use crate::runtime::{AdminState, ServerState};

pub(super) fn compare(
    builder: &mut PlanBuilder,
    running: &RuntimeState,
    applied: &AppliedConfig,
    desired: &RenderedConfig,
) -> Result<(), String> {
    let is_unchanged = desired.digest() == applied.digest;
    for (backend_name, backend) in desired.text_backends() {
        let previous_servers = match applied.raw_backends.get(backend_name) {
            Some(previous) => &previous.servers,
            // `applied` comes from an older agent that did not record raw servers. Reload only if the text changed.
            None if is_unchanged => continue,
            None => return Err(format!("the running servers of {backend_name} are unknown")),
        };
        for (server_name, server) in &backend.servers {
            let target = ServerRef::new(backend_name, server_name);
            let find_raw_server = || {
                let mut raw_servers = desired.raw_servers().iter();
                raw_servers.find(|raw_server| {
                    (&raw_server.backend, &raw_server.name) == (backend_name, server_name)
                })
            };
            match previous_servers.get(server_name) {
                Some(previous) if previous == server => {}
                Some(previous) => {
                    let state = running.servers.get(backend_name, server_name);
                    compare_server(builder, backend, target.clone(), previous, server, state)?;
                    // Failed checks of the old address say nothing about the new one.
                    if previous.address != server.address && state.is_some_and(ServerState::is_down)
                    {
                        let target = target.clone();
                        builder.steps.push(Step::MarkUp { target });
                    }
                    // An override takes precedence over the `disabled` keyword on the server's line.
                    let has_override = find_raw_server().is_some_and(|raw_server| {
                        let previous_override = applied.raw_server_override(raw_server);
                        raw_server.admin_override.or(previous_override).is_some()
                    });
                    if previous.is_disabled != server.is_disabled && !has_override {
                        let state = configured_state(server);
                        builder.steps.push(Step::SetState { target, state });
                    }
                }
                // The line is new, but HAProxy still has a server with this name, whose settings are unknown.
                None if running.servers.get(backend_name, server_name).is_some() => {
                    return Err(format!("server {target} already exists"));
                }
                None => {
                    let admin_override =
                        find_raw_server().and_then(|raw_server| raw_server.admin_override);
                    add_server(builder, running, backend, target, server, admin_override)?;
                }
            }
        }
        // `leaving_raw_servers` were removed from the configuration earlier, but may still exist in HAProxy.
        let was_applied = |server: &str| {
            let target = ServerRef::new(backend_name, server).to_string();
            previous_servers.contains_key(server) || applied.leaving_raw_servers.contains(&target)
        };
        remove_obsolete_servers(builder, running, backend_name, backend, was_applied)?;
    }
    Ok(())
}

/// Adds the steps for a server whose line has changed. Only its address and weight can change at runtime.
fn compare_server(
    builder: &mut PlanBuilder,
    backend: &TextBackend,
    target: ServerRef,
    previous: &TextServer,
    server: &TextServer,
    state: Option<&ServerState>,
) -> Result<(), String> {
    let is_reweighted = previous.weight != server.weight;
    if previous.options != server.options || (is_reweighted && !backend.is_weighted) {
        return Err(format!(
            "settings of {target} other than its address changed"
        ));
    }
    if previous.address != server.address {
        builder.steps.push(Step::SetAddress {
            target: target.clone(),
            address: server.address.ip(),
            port: server.address.port(),
            is_checked: state.is_some_and(ServerState::is_check_enabled),
        });
    }
    if is_reweighted {
        builder.steps.push(Step::SetWeight {
            target,
            weight: server.weight,
        });
    }
    Ok(())
}

fn configured_state(server: &TextServer) -> AdminState {
    match server.is_disabled {
        true => AdminState::Maint,
        false => AdminState::Ready,
    }
}

fn add_server(
    builder: &mut PlanBuilder,
    running: &RuntimeState,
    backend: &TextBackend,
    target: ServerRef,
    server: &TextServer,
    admin_override: Option<AdminState>,
) -> Result<(), String> {
    if !backend.is_dynamic || running.version < DYNAMIC_SERVERS {
        return Err(format!("server {target} cannot be added at runtime"));
    }
    let admin = admin_override.unwrap_or_else(|| configured_state(server));
    // A server that is added at runtime goes through slow start, which reduces its `maxconn`. If no other server can
    // take the traffic, reload instead, because a new HAProxy process skips slow start.
    if server.is_limited_by_slow_start() && !has_server_up(running, target.backend(), backend) {
        return Err(slow_start_reason(&target));
    }
    builder.add_server(target, server.add_server_args(), server.is_checked(), admin);
    Ok(())
}

/// Returns whether any server of `backend` is up now and will still receive traffic after the change.
fn has_server_up(running: &RuntimeState, backend_name: &str, backend: &TextBackend) -> bool {
    let servers = backend.servers.iter();
    let servers = servers.filter(|(_, server)| server.weight > 0 && !server.is_disabled);
    let mut states = servers.filter_map(|(name, _)| running.servers.get(backend_name, name));
    states.any(ServerState::is_up)
}

/// Removes the running servers that `backend` no longer lists, except those that were added outside hafleet.
fn remove_obsolete_servers(
    builder: &mut PlanBuilder,
    running: &RuntimeState,
    backend_name: &str,
    backend: &TextBackend,
    was_applied: impl Fn(&str) -> bool,
) -> Result<(), String> {
    for state in running.servers.in_backend(backend_name) {
        if backend.servers.contains_key(&state.name) || !was_applied(&state.name) {
            continue;
        }
        let target = ServerRef::new(backend_name, &state.name);
        if !backend.is_dynamic || running.version < DYNAMIC_SERVERS {
            return Err(format!("server {target} cannot be removed at runtime"));
        }
        builder.steps.push(Step::RemoveServer(target));
    }
    Ok(())
}
