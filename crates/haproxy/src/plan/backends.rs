//! Plans the addition and removal of backends at runtime, and explains why other changes require a reload.
//!
//! A backend can be added at runtime if the HAProxy process has loaded its template ([`RenderedBackend::template`]).
//!
//! - A backend receives traffic only while it is *published*.
//! - A *leaving* backend was removed from the configuration, but HAProxy keeps it until its requests complete.
//! - A *reload signature* is the part of a configuration that only a reload can change.
//!
//! `running` is the state that HAProxy reports, `applied` is the agent's record of the last configuration, and `desired`
//! is the configuration to apply now.

use std::collections::BTreeSet;

use super::{AppliedConfig, PlanBuilder, RuntimeState, ServerRef, Step};
use crate::binary::Version;
use crate::render::{DYNAMIC_BACKENDS_SINCE, RenderedBackend, RenderedConfig};

/// Returns why `desired` requires a reload, or `None` if it does not. The text may suggest how to avoid the reload.
pub(super) fn reload_reason(
    applied: &AppliedConfig,
    desired: &RenderedConfig,
    version: Version,
) -> Option<String> {
    let reason = static_difference(applied, desired)?;
    Some(match reload_hint(applied, desired, version) {
        Some(hint) => format!("{reason}; {hint}"),
        None => reason,
    })
}

/// Describes the differences between `applied` and `desired` that require a reload. Backends that can be added or
/// removed at runtime are left out of the comparison.
pub(crate) fn static_difference(
    applied: &AppliedConfig,
    desired: &RenderedConfig,
) -> Option<String> {
    let (new_signature, old_signature) = (desired.reload_signature(), &applied.reload_signature);
    if new_signature == old_signature {
        return None;
    }
    let (old_names, new_names) = (old_signature.backends(), new_signature.backends());
    let backends = desired.backends().iter();
    let added_at_runtime: BTreeSet<&str> = backends
        .filter(|backend| {
            !old_names.contains(&*backend.name) && can_add_at_runtime(applied, backend)
        })
        .map(|backend| &*backend.name)
        .collect();
    // Only backends with a template can be removed at runtime. `applied.backends` lists only such backends.
    let removable = applied.backends.keys().map(String::as_str);
    let removed_at_runtime: BTreeSet<&str> = removable
        .filter(|name| applied.has_dynamic_backends() && !new_names.contains(name))
        .collect();
    new_signature
        .without_backends(&added_at_runtime)
        .difference_from(&old_signature.without_backends(&removed_at_runtime))
}

fn can_add_at_runtime(applied: &AppliedConfig, backend: &RenderedBackend) -> bool {
    let template = backend.template.as_ref();
    template.is_some_and(|template| applied.backend_templates.contains(template))
        && backend.servers.iter().all(|server| server.is_dynamic)
}

/// Suggests how a similar change could avoid the reload. Returns `None` if anything other than backends has changed.
fn reload_hint(
    applied: &AppliedConfig,
    desired: &RenderedConfig,
    version: Version,
) -> Option<String> {
    let (new_signature, old_signature) = (desired.reload_signature(), &applied.reload_signature);
    let (old_names, new_names) = (old_signature.backends(), new_signature.backends());
    let all_names = &old_names | &new_names;
    if new_signature.without_backends(&all_names) != old_signature.without_backends(&all_names) {
        return None;
    }
    if version < DYNAMIC_BACKENDS_SINCE {
        let names_differ = old_names != new_names;
        return names_differ.then(|| {
            format!("HAProxy {DYNAMIC_BACKENDS_SINCE} and newer can add and remove most backends without a reload")
        });
    }
    let backends = desired.backends().iter();
    let mut added = backends.filter(|backend| !old_names.contains(&*backend.name));
    let backend_needing_reload = added.find(|backend| !can_add_at_runtime(applied, backend))?;
    let name = &backend_needing_reload.name;
    Some(match &backend_needing_reload.template {
        None => format!(
            "{name} could be added without a reload if it had no raw lines, rate limits or max_queue and used balance \
             roundrobin, leastconn or random"
        ),
        Some(template) if !applied.backend_templates.contains(template) => {
            format!(
                "{name} is the first backend with these settings, and further ones can be added without a reload"
            )
        }
        // The template is loaded, so the backend must have a server that cannot be added at runtime.
        Some(_) => {
            format!("{name} could be added without a reload if it had no UNIX socket servers")
        }
    })
}

/// Returns whether the backend additions and removals can skip validation with `haproxy -c`. This requires that HAProxy
/// has already accepted every template in `desired`, and that nothing in `desired` refers to a removed backend.
pub(crate) fn backend_changes_are_valid(applied: &AppliedConfig, desired: &RenderedConfig) -> bool {
    let mut templates = desired
        .backends()
        .iter()
        .filter_map(|backend| backend.template.as_ref());
    // HAProxy has accepted a template if the process has loaded it, or if a backend in `applied` uses it.
    let was_accepted = |template| {
        applied.backend_templates.contains(template)
            || applied
                .backends
                .values()
                .any(|accepted| accepted == template)
    };
    let desired_names = desired.reload_signature().backends();
    let mut removed = applied
        .backends
        .keys()
        .filter(|name| !desired_names.contains(name.as_str()));
    templates.all(was_accepted)
        && removed.all(|name| !contains_name(desired.body_without_servers(), name))
}

/// Returns whether `name` occurs in `text` as a whole identifier.
fn contains_name(text: &str, name: &str) -> bool {
    let is_name_char = |c: char| c.is_ascii_alphanumeric() || "-_.:".contains(c);
    text.match_indices(name).any(|(index, _)| {
        let (before, after) = (text.get(..index), text.get(index + name.len()..));
        !before.is_some_and(|before| before.ends_with(is_name_char))
            && !after.is_some_and(|after| after.starts_with(is_name_char))
    })
}

/// The state of a desired backend in the running process.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Presence {
    Missing,
    /// The backend was removed earlier and is still leaving, but is now desired again with the same template. It only
    /// has to be published again.
    Unpublished,
    Published,
}

/// Returns the state of `backend` in the process, or the reason why a reload is required.
///
/// If the backend is in `applied` but not in the process, something other than hafleet has removed it. This function
/// then records the removal in `builder.drift`.
pub(super) fn presence(
    builder: &mut PlanBuilder,
    running: &RuntimeState,
    applied: &AppliedConfig,
    backend: &RenderedBackend,
) -> Result<Presence, String> {
    let Some(running_names) = &running.backends else {
        // This process cannot add or remove backends at runtime, so it still has the backends that it started with.
        return Ok(Presence::Published);
    };
    let name = &backend.name;
    let has_same_template = |template| Some(template) == backend.template.as_ref();
    let is_leaving_with_same_template = applied
        .leaving_templates
        .get(name)
        .is_some_and(has_same_template);
    let is_in_process = running_names.contains(name);
    let was_applied = applied.servers.has_backend(name);
    match (is_in_process, was_applied) {
        (true, true) => Ok(Presence::Published),
        (true, false) if is_leaving_with_same_template => Ok(Presence::Unpublished),
        (true, false) => Err(format!(
            "a removed backend {name} with other settings still exists until its last request completes"
        )),
        (false, _) => {
            if was_applied {
                builder.drift.push(format!("backend {name} was removed"));
            }
            Ok(Presence::Missing)
        }
    }
}

/// Adds the steps that create `backend` and its servers, or returns the reason why a reload is required.
pub(super) fn add(builder: &mut PlanBuilder, backend: &RenderedBackend) -> Result<(), String> {
    let name = &backend.name;
    let reload_reason = || format!("backend {name} is missing and cannot be added at runtime");
    builder.steps.push(Step::AddBackend {
        name: name.clone(),
        template: backend
            .template
            .as_deref()
            .ok_or_else(reload_reason)?
            .to_owned(),
    });
    // HAProxy uses the first healthy backup server, so the backup servers must be added in their configured order.
    let is_backup = |name| backend.backups.contains(name);
    let primaries = backend
        .servers
        .iter()
        .filter(|server| !is_backup(&server.name));
    let backups = backend.backups.iter().flat_map(|name| {
        let mut servers = backend.servers.iter();
        servers.find(|server| server.name == *name)
    });
    for server in primaries.chain(backups) {
        let args = server.args().ok_or_else(reload_reason)?;
        builder.add_server(
            ServerRef::for_server(server),
            args,
            server.is_checked,
            server.admin,
        );
    }
    builder.steps.push(Step::PublishBackend(name.clone()));
    Ok(())
}

/// Adds the steps that remove previously applied backends that `desired` no longer contains.
pub(super) fn remove(
    builder: &mut PlanBuilder,
    running: &RuntimeState,
    applied: &AppliedConfig,
    desired: &RenderedConfig,
) {
    let Some(running_names) = &running.backends else {
        // This process cannot remove backends at runtime.
        return;
    };
    let desired_names = desired.reload_signature().backends();
    let known_names = applied.backends.keys().chain(&applied.leaving_backends);
    let removed = known_names
        .filter(|name| running_names.contains(*name) && !desired_names.contains(name.as_str()));
    for name in removed.collect::<BTreeSet<_>>() {
        let servers = running.servers.in_backend(name);
        builder.remove_backend(name, servers.map(|server| &*server.name));
    }
}

#[cfg(test)]
#[path = "backends_tests.rs"]
mod tests;
