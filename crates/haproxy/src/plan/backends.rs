//! Plans the addition and removal of backends at runtime, and explains why other changes require a reload.
//!
//! A backend can be added at runtime if its template ([`RenderedBackend::template`]) is among those that the process has
//! loaded (`applied.kinds`). A *reload signature* is the part of a configuration that only a reload can change.

use std::collections::BTreeSet;

use super::{AppliedConfig, PlanBuilder, RuntimeState, ServerRef, Step};
use crate::binary::Version;
use crate::render::{DYNAMIC_BACKENDS_SINCE, RenderedBackend, RenderedConfig};

/// Explains why `desired` requires a reload and, where possible, how to avoid it. Returns `None` if no reload is
/// required.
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

/// Describes the first difference between `applied` and `desired` that requires a reload. Backends that can be added or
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
    let added = backends.filter(|backend| {
        !old_names.contains(&*backend.name) && can_add_at_runtime(applied, backend)
    });
    let removed = applied.backends.keys().map(String::as_str);
    let removed =
        removed.filter(|name| applied.has_dynamic_backends() && !new_names.contains(name));
    let (added, removed) = (
        added.map(|backend| &*backend.name).collect(),
        removed.collect(),
    );
    new_signature
        .without_backends(&added)
        .difference_from(&old_signature.without_backends(&removed))
}

fn can_add_at_runtime(applied: &AppliedConfig, backend: &RenderedBackend) -> bool {
    let template = backend.template.as_ref();
    template.is_some_and(|template| applied.kinds.contains(template))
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
            "{name} could be added without a reload if it had no raw lines and used balance \
             roundrobin, leastconn or random"
        ),
        Some(template) if !applied.kinds.contains(template) => {
            format!(
                "{name} is the first backend with these settings, and further ones can be added without a reload"
            )
        }
        Some(_) => {
            format!("{name} could be added without a reload if it had no UNIX socket servers")
        }
    })
}

/// Returns whether the added and removed backends are known to be valid without running `haproxy -c`: every template
/// was accepted before, and nothing refers to a removed backend.
pub(crate) fn backend_changes_are_valid(applied: &AppliedConfig, desired: &RenderedConfig) -> bool {
    let mut templates = desired
        .backends()
        .iter()
        .filter_map(|backend| backend.template.as_ref());
    let was_accepted = |template| {
        applied.kinds.contains(template)
            || applied
                .backends
                .values()
                .any(|accepted| accepted == template)
    };
    let retained = desired.reload_signature().backends();
    let mut removed = applied
        .backends
        .keys()
        .filter(|name| !retained.contains(name.as_str()));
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

/// Returns whether `backend` has to be added to the process, or the reason why a reload is required. A backend that was
/// applied earlier but is now missing was removed outside hafleet. This is recorded in `builder.drift`.
pub(super) fn detect_missing(
    builder: &mut PlanBuilder,
    running: &RuntimeState,
    applied: &AppliedConfig,
    backend: &RenderedBackend,
) -> Result<bool, String> {
    let Some(existing) = &running.backends else {
        // Without dynamic backends, the process has exactly the backends that it was started with.
        return Ok(false);
    };
    let name = &backend.name;
    match (existing.contains(name), applied.servers.has_backend(name)) {
        (true, true) => Ok(false),
        (true, false) => Err(format!(
            "backend {name} was removed but still exists until its last request completes"
        )),
        (false, was_applied) => {
            if was_applied {
                builder.drift.push(format!("backend {name} was removed"));
            }
            Ok(true)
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
    // HAProxy uses the first healthy backup, so backups must be added in order.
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
    let Some(existing) = &running.backends else {
        return;
    };
    let retained = desired.reload_signature().backends();
    let candidates = applied.backends.keys().chain(&applied.leaving_backends);
    let removed =
        candidates.filter(|name| existing.contains(*name) && !retained.contains(name.as_str()));
    for name in removed.collect::<BTreeSet<_>>() {
        let servers = running.servers.in_backend(name);
        builder.remove_backend(name, servers.map(|server| &*server.name));
    }
}

#[cfg(test)]
#[path = "backends_tests.rs"]
mod tests;
