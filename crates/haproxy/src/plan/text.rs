//! Plans runtime changes to raw servers, which are defined in HAProxy configuration text instead of the spec's fields.
//!
//! Only lines that were changed, added or removed since the last apply produce steps. External runtime changes to these
//! servers are not treated as drift.

use super::{DYNAMIC_SERVERS, Draft, Known, Running, Step, Target};
use crate::render::{ChangeableBackend, ChangeableServer, Rendered};
use crate::runtime::AdminState;

/// Adds the steps from the raw servers of `applied` to those of `desired`.
///
/// # Errors
/// Returns the reason why a reload is required.
pub(super) fn compare(
    builder: &mut Draft,
    running: &Running,
    applied: &Known,
    desired: &Rendered,
) -> Result<(), String> {
    let is_unchanged = desired.digest() == applied.digest;
    for (name, backend) in desired.changeable_backends() {
        let previous = match applied.text.get(name) {
            Some(previous) => &previous.servers,
            // An older agent did not record raw servers.
            None if is_unchanged => continue,
            None => return Err(format!("the running servers of {name} are unknown")),
        };
        for (server_name, server) in &backend.servers {
            let target = Target::new(name, server_name);
            let raw_server = || {
                let mut raw_server = desired.written().iter();
                raw_server.find(|raw_server| (&raw_server.backend, &raw_server.name) == (name, server_name))
            };
            match previous.get(server_name) {
                Some(previous) if previous == server => {}
                Some(previous) => {
                    change(builder, backend, target.clone(), previous, server)?;
                    // An override takes precedence over `disabled`.
                    let has_override = raw_server().is_some_and(|raw_server| {
                        let previous = applied.asked_of_written(raw_server);
                        raw_server.asked.or(previous).is_some()
                    });
                    if previous.is_disabled != server.is_disabled && !has_override {
                        let state = own_state(server);
                        builder.steps.push(Step::SetState { target, state });
                    }
                }
                None if running.servers.get(name, server_name).is_some() => {
                    return Err(format!("server {target} already exists"));
                }
                None => {
                    let requested = raw_server().and_then(|raw_server| raw_server.asked);
                    add(builder, running, backend, target, (server, requested))?;
                }
            }
        }
        let is_removed = |server: &str| {
            let target = Target::new(name, server).to_string();
            previous.contains_key(server) || applied.leaving.contains(&target)
        };
        remove(builder, running, (name, backend), is_removed)?;
    }
    Ok(())
}

fn change(
    builder: &mut Draft,
    backend: &ChangeableBackend,
    target: Target,
    previous: &ChangeableServer,
    server: &ChangeableServer,
) -> Result<(), String> {
    let is_reweighted = previous.weight != server.weight;
    if previous.options != server.options || (is_reweighted && !backend.is_weighted) {
        return Err(format!("settings of {target} other than its address changed"));
    }
    if previous.address != server.address {
        builder.steps.push(Step::SetAddress {
            target: target.clone(),
            address: server.address.ip(),
            port: server.address.port(),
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

fn own_state(server: &ChangeableServer) -> AdminState {
    match server.is_disabled {
        true => AdminState::Maint,
        false => AdminState::Ready,
    }
}

fn add(
    builder: &mut Draft,
    running: &Running,
    backend: &ChangeableBackend,
    target: Target,
    (server, requested): (&ChangeableServer, Option<AdminState>),
) -> Result<(), String> {
    if !backend.is_dynamic || running.version < DYNAMIC_SERVERS {
        return Err(format!(
            "server {target} cannot be added at runtime"
        ));
    }
    let admin = requested.unwrap_or_else(|| own_state(server));
    builder.add_server(target, server.words(), server.is_checked(), admin);
    Ok(())
}

fn remove(
    builder: &mut Draft,
    running: &Running,
    (name, backend): (&str, &ChangeableBackend),
    is_removed: impl Fn(&str) -> bool,
) -> Result<(), String> {
    for state in running.servers.of_backend(name) {
        if backend.servers.contains_key(&state.name) || !is_removed(&state.name) {
            continue;
        }
        let target = Target::new(name, &state.name);
        if !backend.is_dynamic || running.version < DYNAMIC_SERVERS {
            return Err(format!(
                "server {target} cannot be removed at runtime"
            ));
        }
        builder.steps.push(Step::RemoveServer(target));
    }
    Ok(())
}
