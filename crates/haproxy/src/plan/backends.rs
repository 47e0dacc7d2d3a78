//! Backends that come and go while HAProxy runs, and why others take a new process.
//!
//! A backend can come if it is of a kind that the process has loaded ([`RenderedBackend::kind`]).

use std::collections::BTreeSet;

use super::{Draft, Known, Running, Step, Target};
use crate::binary::Version;
use crate::render::{Rendered, RenderedBackend, WITH_BACKENDS};

/// Why only a new process can have `wanted`, in words for people, with what would avoid it; none where the process that is `known`
/// can be told.
pub(super) fn obstacle(known: &Known, wanted: &Rendered, version: Version) -> Option<String> {
    let words = difference(known, wanted)?;
    Some(match way_around(known, wanted, version) {
        Some(way) => format!("{words}; {way}"),
        None => words,
    })
}

/// What of `wanted` the process that is `known` cannot be told.
pub(crate) fn difference(known: &Known, wanted: &Rendered) -> Option<String> {
    let (now, before) = (wanted.reload_signature(), &known.reload_signature);
    if now == before {
        return None;
    }
    let (there, stays) = (before.backends(), now.backends());
    let all = wanted.backends().iter();
    let comes = all.filter(|backend| !there.contains(&*backend.name) && can_come(known, backend));
    let goes = known.backends.keys().map(String::as_str);
    let goes = goes.filter(|name| known.can_change() && !stays.contains(name));
    let (comes, goes) = (
        comes.map(|backend| &*backend.name).collect(),
        goes.collect(),
    );
    now.without(&comes).difference_from(&before.without(&goes))
}

fn can_come(known: &Known, backend: &RenderedBackend) -> bool {
    let kind = backend.kind.as_ref();
    kind.is_some_and(|kind| known.kinds.contains(kind))
        && backend.servers.iter().all(|server| server.is_dynamic)
}

/// How a change like that from `known` to `wanted` takes no new process; none where more than backends differs.
fn way_around(known: &Known, wanted: &Rendered, version: Version) -> Option<String> {
    let (now, before) = (wanted.reload_signature(), &known.reload_signature);
    let (there, stays) = (before.backends(), now.backends());
    let all = &there | &stays;
    if now.without(&all) != before.without(&all) {
        return None;
    }
    if version < WITH_BACKENDS {
        let is_other = there != stays;
        return is_other.then(|| {
            format!("HAProxy {WITH_BACKENDS} and newer can add and remove most backends without a reload")
        });
    }
    let all = wanted.backends().iter();
    let mut new = all.filter(|backend| !there.contains(&*backend.name));
    let fixed = new.find(|backend| !can_come(known, backend))?;
    let name = &fixed.name;
    Some(match &fixed.kind {
        None => format!(
            "{name} could be added without a reload if it had no raw lines and used balance \
             roundrobin, leastconn or random"
        ),
        Some(kind) if !known.kinds.contains(kind) => {
            format!(
                "{name} is the first backend with these settings, and further ones can be added without a reload"
            )
        }
        Some(_) => format!("{name} could be added without a reload if it had no UNIX socket servers"),
    })
}

/// Whether HAProxy would accept the backends of `wanted` that come, and that others go, without being asked.
pub(crate) fn are_accepted(known: &Known, wanted: &Rendered) -> bool {
    let mut kinds = wanted
        .backends()
        .iter()
        .filter_map(|backend| backend.kind.as_ref());
    let has_read =
        |kind| known.kinds.contains(kind) || known.backends.values().any(|read| read == kind);
    let stays = wanted.reload_signature().backends();
    let mut gone = known
        .backends
        .keys()
        .filter(|name| !stays.contains(name.as_str()));
    kinds.all(has_read) && gone.all(|name| !names(wanted.frame(), name))
}

/// Whether `text` has `name` as a whole one.
fn names(text: &str, name: &str) -> bool {
    let is_of_name = |c: char| c.is_ascii_alphanumeric() || "-_.:".contains(c);
    text.match_indices(name).any(|(at, _)| {
        let (before, behind) = (text.get(..at), text.get(at + name.len()..));
        !before.is_some_and(|before| before.ends_with(is_of_name))
            && !behind.is_some_and(|behind| behind.starts_with(is_of_name))
    })
}

/// Whether `backend` is missing in the process.
///
/// # Errors
/// Why only a new process will do.
pub(super) fn is_missing(
    draft: &mut Draft,
    running: &Running,
    known: &Known,
    backend: &RenderedBackend,
) -> Result<bool, String> {
    let Some(there) = &running.backends else {
        return Ok(false);
    };
    let name = &backend.name;
    match (there.contains(name), known.servers.has_backend(name)) {
        (true, true) => Ok(false),
        (true, false) => Err(format!(
            "backend {name} was removed but still exists until its last request completes"
        )),
        (false, is_known) => {
            if is_known {
                draft.drift.push(format!("backend {name} was removed"));
            }
            Ok(true)
        }
    }
}

/// Adds the steps that make `backend` with its servers.
///
/// # Errors
/// Why only a new process will do.
pub(super) fn add(draft: &mut Draft, backend: &RenderedBackend) -> Result<(), String> {
    let name = &backend.name;
    let fault = || format!("backend {name} is missing and cannot be added at runtime");
    draft.steps.push(Step::AddBackend {
        name: name.clone(),
        kind: backend.kind.as_deref().ok_or_else(fault)?.to_owned(),
    });
    // HAProxy takes the first backup that works.
    let is_listed = |name| backend.backups.contains(name);
    let others = backend
        .servers
        .iter()
        .filter(|server| !is_listed(&server.name));
    let listed = backend.backups.iter().flat_map(|name| {
        let mut all = backend.servers.iter();
        all.find(|server| server.name == *name)
    });
    for server in others.chain(listed) {
        let words = server.words().ok_or_else(fault)?;
        draft.add_server(Target::of(server), words, server.is_checked, server.admin);
    }
    draft.steps.push(Step::PublishBackend(name.clone()));
    Ok(())
}

/// Adds the steps that take away what is known of the process and not wanted any more.
pub(super) fn remove(draft: &mut Draft, running: &Running, known: &Known, wanted: &Rendered) {
    let Some(there) = &running.backends else {
        return;
    };
    let stays = wanted.reload_signature().backends();
    let known = known.backends.keys().chain(&known.leaving_backends);
    let gone = known.filter(|name| there.contains(*name) && !stays.contains(name.as_str()));
    for name in gone.collect::<BTreeSet<_>>() {
        let servers = running.servers.of_backend(name);
        draft.remove_backend(name, servers.map(|server| &*server.name));
    }
}

#[cfg(test)]
#[path = "backends_tests.rs"]
mod tests;
