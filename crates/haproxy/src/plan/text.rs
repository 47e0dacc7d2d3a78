//! Servers that stand in text: those whose line was changed, came or went since the process was brought to the text before. What
//! others change of them while HAProxy runs is theirs.

use super::{DYNAMIC_SERVERS, Draft, Known, Running, Step, Target};
use crate::render::{ChangeableBackend, ChangeableServer, Rendered};
use crate::runtime::AdminState;

/// Adds the steps that lead from the text that is `known` to `wanted`.
///
/// # Errors
/// Why only a new process will do.
pub(super) fn compare(
    draft: &mut Draft,
    running: &Running,
    known: &Known,
    wanted: &Rendered,
) -> Result<(), String> {
    let is_same = wanted.digest() == known.digest;
    for (name, backend) in wanted.changeable_backends() {
        let before = match known.text.get(name) {
            Some(before) => &before.servers,
            // Notes of an agent that did not look at them.
            None if is_same => continue,
            None => return Err(format!("the running servers of {name} are unknown")),
        };
        for (server_name, server) in &backend.servers {
            let target = Target::new(name, server_name);
            let written = || {
                let mut written = wanted.written().iter();
                written.find(|written| (&written.backend, &written.name) == (name, server_name))
            };
            match before.get(server_name) {
                Some(before) if before == server => {}
                Some(before) => {
                    change(draft, backend, target.clone(), before, server)?;
                    // Who asked something of it has the last word.
                    let is_asked = written().is_some_and(|written| {
                        let before = known.asked_of_written(written);
                        written.asked.or(before).is_some()
                    });
                    if before.is_disabled != server.is_disabled && !is_asked {
                        let state = own_state(server);
                        draft.steps.push(Step::SetState { target, state });
                    }
                }
                None if running.servers.get(name, server_name).is_some() => {
                    return Err(format!("server {target} already exists"));
                }
                None => {
                    let asked = written().and_then(|written| written.asked);
                    add(draft, running, backend, target, (server, asked))?;
                }
            }
        }
        let is_to_go = |server: &str| {
            let target = Target::new(name, server).to_string();
            before.contains_key(server) || known.leaving.contains(&target)
        };
        remove(draft, running, (name, backend), is_to_go)?;
    }
    Ok(())
}

fn change(
    draft: &mut Draft,
    backend: &ChangeableBackend,
    target: Target,
    before: &ChangeableServer,
    server: &ChangeableServer,
) -> Result<(), String> {
    let is_reweighted = before.weight != server.weight;
    if before.options != server.options || (is_reweighted && !backend.is_weighted) {
        return Err(format!("settings of {target} other than its address changed"));
    }
    if before.address != server.address {
        draft.steps.push(Step::SetAddress {
            target: target.clone(),
            address: server.address.ip(),
            port: server.address.port(),
        });
    }
    if is_reweighted {
        draft.steps.push(Step::SetWeight {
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
    draft: &mut Draft,
    running: &Running,
    backend: &ChangeableBackend,
    target: Target,
    (server, asked): (&ChangeableServer, Option<AdminState>),
) -> Result<(), String> {
    if !backend.is_dynamic || running.version < DYNAMIC_SERVERS {
        return Err(format!(
            "server {target} cannot be added at runtime"
        ));
    }
    let admin = asked.unwrap_or_else(|| own_state(server));
    draft.add_server(target, server.words(), server.is_checked(), admin);
    Ok(())
}

fn remove(
    draft: &mut Draft,
    running: &Running,
    (name, backend): (&str, &ChangeableBackend),
    is_to_go: impl Fn(&str) -> bool,
) -> Result<(), String> {
    for state in running.servers.of_backend(name) {
        if backend.servers.contains_key(&state.name) || !is_to_go(&state.name) {
            continue;
        }
        let target = Target::new(name, &state.name);
        if !backend.is_dynamic || running.version < DYNAMIC_SERVERS {
            return Err(format!(
                "server {target} cannot be removed at runtime"
            ));
        }
        draft.steps.push(Step::RemoveServer(target));
    }
    Ok(())
}
