//! Plans the addition and removal of backends at runtime, and explains why other changes require a reload.
//!
//! A backend can be added at runtime if the process has loaded its template ([`RenderedBackend::kind`]).

use std::collections::BTreeSet;

use super::{Draft, Known, Running, Step, Target};
use crate::binary::Version;
use crate::render::{Rendered, RenderedBackend, WITH_BACKENDS};

/// Explains why `desired` requires a reload and, where possible, how to avoid it. Returns `None` if no reload is
/// required.
pub(super) fn obstacle(applied: &Known, desired: &Rendered, version: Version) -> Option<String> {
    let reason = difference(applied, desired)?;
    Some(match way_around(applied, desired, version) {
        Some(hint) => format!("{reason}; {hint}"),
        None => reason,
    })
}

/// Describes the first difference between `applied` and `desired` that cannot be applied at runtime.
pub(crate) fn difference(applied: &Known, desired: &Rendered) -> Option<String> {
    let (new_signature, old_signature) = (desired.reload_signature(), &applied.reload_signature);
    if new_signature == old_signature {
        return None;
    }
    let (old_names, new_names) = (old_signature.backends(), new_signature.backends());
    let backends = desired.backends().iter();
    let added = backends.filter(|backend| !old_names.contains(&*backend.name) && can_come(applied, backend));
    let removed = applied.backends.keys().map(String::as_str);
    let removed = removed.filter(|name| applied.can_change() && !new_names.contains(name));
    let (added, removed) = (
        added.map(|backend| &*backend.name).collect(),
        removed.collect(),
    );
    new_signature.without(&added).difference_from(&old_signature.without(&removed))
}

fn can_come(applied: &Known, backend: &RenderedBackend) -> bool {
    let template = backend.kind.as_ref();
    template.is_some_and(|template| applied.kinds.contains(template))
        && backend.servers.iter().all(|server| server.is_dynamic)
}

/// Suggests how a similar change could avoid the reload. Returns `None` if more than backends has changed.
fn way_around(applied: &Known, desired: &Rendered, version: Version) -> Option<String> {
    let (new_signature, old_signature) = (desired.reload_signature(), &applied.reload_signature);
    let (old_names, new_names) = (old_signature.backends(), new_signature.backends());
    let all_names = &old_names | &new_names;
    if new_signature.without(&all_names) != old_signature.without(&all_names) {
        return None;
    }
    if version < WITH_BACKENDS {
        let names_differ = old_names != new_names;
        return names_differ.then(|| {
            format!("HAProxy {WITH_BACKENDS} and newer can add and remove most backends without a reload")
        });
    }
    let backends = desired.backends().iter();
    let mut new = backends.filter(|backend| !old_names.contains(&*backend.name));
    let static_backend = new.find(|backend| !can_come(applied, backend))?;
    let name = &static_backend.name;
    Some(match &static_backend.kind {
        None => format!(
            "{name} could be added without a reload if it had no raw lines and used balance \
             roundrobin, leastconn or random"
        ),
        Some(template) if !applied.kinds.contains(template) => {
            format!(
                "{name} is the first backend with these settings, and further ones can be added without a reload"
            )
        }
        Some(_) => format!("{name} could be added without a reload if it had no UNIX socket servers"),
    })
}

/// Returns whether the added and removed backends are known to be valid without running `haproxy -c`: every template
/// was accepted before, and nothing refers to a removed backend.
pub(crate) fn are_accepted(applied: &Known, desired: &Rendered) -> bool {
    let mut templates = desired
        .backends()
        .iter()
        .filter_map(|backend| backend.kind.as_ref());
    let was_accepted =
        |template| applied.kinds.contains(template) || applied.backends.values().any(|accepted| accepted == template);
    let retained = desired.reload_signature().backends();
    let mut removed = applied
        .backends
        .keys()
        .filter(|name| !retained.contains(name.as_str()));
    templates.all(was_accepted) && removed.all(|name| !names(desired.frame(), name))
}

/// Returns whether `name` occurs in `text` as a whole identifier.
fn names(text: &str, name: &str) -> bool {
    let is_name_char = |c: char| c.is_ascii_alphanumeric() || "-_.:".contains(c);
    text.match_indices(name).any(|(index, _)| {
        let (before, after) = (text.get(..index), text.get(index + name.len()..));
        !before.is_some_and(|before| before.ends_with(is_name_char))
            && !after.is_some_and(|after| after.starts_with(is_name_char))
    })
}

/// Returns whether `backend` has to be added to the process.
///
/// # Errors
/// Returns the reason why a reload is required.
pub(super) fn is_missing(
    builder: &mut Draft,
    running: &Running,
    applied: &Known,
    backend: &RenderedBackend,
) -> Result<bool, String> {
    let Some(existing) = &running.backends else {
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

/// Adds the steps that create `backend` and its servers.
///
/// # Errors
/// Returns the reason why a reload is required.
pub(super) fn add(builder: &mut Draft, backend: &RenderedBackend) -> Result<(), String> {
    let name = &backend.name;
    let reload_reason = || format!("backend {name} is missing and cannot be added at runtime");
    builder.steps.push(Step::AddBackend {
        name: name.clone(),
        kind: backend.kind.as_deref().ok_or_else(reload_reason)?.to_owned(),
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
        let args = server.words().ok_or_else(reload_reason)?;
        builder.add_server(Target::of(server), args, server.is_checked, server.admin);
    }
    builder.steps.push(Step::PublishBackend(name.clone()));
    Ok(())
}

/// Adds the steps that remove previously applied backends that `desired` no longer contains.
pub(super) fn remove(builder: &mut Draft, running: &Running, applied: &Known, desired: &Rendered) {
    let Some(existing) = &running.backends else {
        return;
    };
    let retained = desired.reload_signature().backends();
    let candidates = applied.backends.keys().chain(&applied.leaving_backends);
    let removed = candidates.filter(|name| existing.contains(*name) && !retained.contains(name.as_str()));
    for name in removed.collect::<BTreeSet<_>>() {
        let servers = running.servers.of_backend(name);
        builder.remove_backend(name, servers.map(|server| &*server.name));
    }
}

#[cfg(test)]
#[path = "backends_tests.rs"]
mod tests;
