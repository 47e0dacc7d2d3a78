//! The steps from one configuration to the next, of a process that is known to run the first: nobody is asked.
//!
//! With ten thousand servers, HAProxy needs tens of milliseconds to say what it runs, in which it serves nobody. So where only
//! servers come, go, or get another weight or state, a certificate is replaced, or files of the spec get other entries, the two configurations tell what is to be done.
//! What somebody else has changed meanwhile is found by the comparison with what HAProxy says, which follows within seconds.

use std::collections::BTreeMap;
use std::sync::Arc;

use super::{Draft, Known, Plan, RunningMap, Step, Target, backends, files, maps};
use crate::render::{Rendered, RenderedBackend, RenderedServer};

/// What leads from `before`, to which the process that is `known` was brought, to `wanted`; none where HAProxy has to be asked. Its
/// maps are called by `ids`, which only other maps need.
pub(crate) fn between(
    before: &Rendered,
    wanted: &Rendered,
    known: &Known,
    ids: &BTreeMap<String, u32>,
) -> Option<Plan> {
    let is_like = backends::difference(known, wanted).is_none()
        && before.changeable_backends() == wanted.changeable_backends()
        && before.written() == wanted.written()
        && before.certificate_lists() == wanted.certificate_lists()
        && before.certificates().len() == wanted.certificates().len();
    if !is_like {
        return None;
    }
    let mut draft = Draft::default();
    for (name, limit) in wanted.frontend_limits() {
        if before.frontend_limits().get(name)? != limit {
            draft.steps.push(Step::LimitFrontend {
                frontend: name.clone(),
                maxconn: *limit,
            });
        }
    }
    let old = before.backends().iter();
    let mut old: BTreeMap<_, _> = old.map(|backend| (&*backend.name, backend)).collect();
    for wanted in wanted.backends() {
        match old.remove(&*wanted.name) {
            Some(before) => compare(&mut draft, before, wanted)?,
            None => backends::add(&mut draft, wanted).ok()?,
        }
    }
    if before.maps() != wanted.maps() {
        let running = before.maps().iter().filter_map(|map| {
            let (id, entries) = (*ids.get(&map.name)?, map.entries.clone());
            Some((map.name.clone(), RunningMap { id, entries }))
        });
        maps::compare(&mut draft, &running.collect(), wanted, false).ok()?;
    }
    for (name, gone) in old {
        draft.remove_backend(name, gone.servers.iter().map(|server| &*server.name));
    }
    for (before, wanted) in before.certificates().iter().zip(wanted.certificates()) {
        if before.path() != wanted.path() {
            return None;
        }
        if before.digest() != wanted.digest() {
            draft.steps.push(Step::ReplaceCertificate(wanted.clone()));
        }
    }
    files::compare(&mut draft, &files::digests(before), before.given(), wanted);
    Some(draft.in_order().ok()?.into_plan(false))
}

/// Adds the steps for the servers of one backend, which both lists have by their names.
fn compare(draft: &mut Draft, before: &RenderedBackend, wanted: &RenderedBackend) -> Option<()> {
    let frame = |backend: &RenderedBackend| (backend.is_dynamic, backend.check);
    if before.backups != wanted.backups || frame(before) != frame(wanted) {
        return None;
    }
    let mut old = before.servers.iter().peekable();
    let remove = |draft: &mut Draft, server: &RenderedServer| {
        draft.steps.push(Step::RemoveServer(Target::of(server)));
        before.is_dynamic.then_some(())
    };
    for server in &wanted.servers {
        if old.next_if(|old| Arc::ptr_eq(old, server)).is_some() {
            continue;
        }
        while let Some(gone) = old.next_if(|old| old.name < server.name) {
            remove(draft, gone)?;
        }
        match old.next_if(|old| old.name == server.name) {
            Some(same) if same == server => {}
            Some(other) => change(draft, other, server)?,
            None => {
                let words = server.words()?;
                draft.add_server(Target::of(server), words, server.is_checked, server.admin);
            }
        }
    }
    old.try_for_each(|gone| remove(draft, gone))
}

/// Adds the steps for a server that stays.
fn change(draft: &mut Draft, before: &RenderedServer, wanted: &RenderedServer) -> Option<()> {
    let is_same = before.form == wanted.form
        && before.check == wanted.check
        && (before.address, before.port) == (wanted.address, wanted.port)
        && before.check_port == wanted.check_port;
    // Whether one at another address is to be taken for up depends on what its checks have said.
    if !is_same || !wanted.is_weight_ours {
        return None;
    }
    let target = || Target::of(wanted);
    if before.weight != wanted.weight {
        draft.steps.push(Step::SetWeight {
            target: target(),
            weight: wanted.weight,
        });
    }
    if before.maxconn != wanted.maxconn {
        draft.steps.push(Step::LimitServer {
            target: target(),
            maxconn: wanted.maxconn,
        });
    }
    if before.admin != wanted.admin {
        draft.steps.push(Step::SetState {
            target: target(),
            state: wanted.admin,
        });
    }
    Some(())
}

#[cfg(test)]
#[path = "between_tests.rs"]
mod tests;
