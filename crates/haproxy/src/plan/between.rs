//! Plans a change by comparing two configurations, without querying HAProxy.
//!
//! With 10,000 servers, a state query blocks HAProxy for tens of milliseconds. For common changes (servers, weights,
//! admin states, certificates and entries of attached files) the old and new configuration suffice. Drift is not
//! detected here; the full comparison that follows within seconds finds it.

use std::collections::BTreeMap;
use std::sync::Arc;

use super::{Draft, Known, Plan, RunningMap, Step, Target, backends, files, maps};
use crate::render::{Rendered, RenderedBackend, RenderedServer};

/// Plans the change from `previous`, which `applied` summarizes, to `desired`. Returns `None` if HAProxy has to be
/// queried.
///
/// `map_ids` is needed only if the maps differ.
pub(crate) fn between(
    previous: &Rendered,
    desired: &Rendered,
    applied: &Known,
    map_ids: &BTreeMap<String, u32>,
) -> Option<Plan> {
    let is_compatible = backends::difference(applied, desired).is_none()
        && previous.changeable_backends() == desired.changeable_backends()
        && previous.written() == desired.written()
        && previous.certificate_lists() == desired.certificate_lists()
        && previous.certificates().len() == desired.certificates().len();
    if !is_compatible {
        return None;
    }
    let mut builder = Draft::default();
    for (name, limit) in desired.frontend_limits() {
        if previous.frontend_limits().get(name)? != limit {
            builder.steps.push(Step::LimitFrontend {
                frontend: name.clone(),
                maxconn: *limit,
            });
        }
    }
    let old = previous.backends().iter();
    let mut old: BTreeMap<_, _> = old.map(|backend| (&*backend.name, backend)).collect();
    for desired in desired.backends() {
        match old.remove(&*desired.name) {
            Some(previous) => compare(&mut builder, previous, desired)?,
            None => backends::add(&mut builder, desired).ok()?,
        }
    }
    if previous.maps() != desired.maps() {
        let running = previous.maps().iter().filter_map(|map| {
            let (id, entries) = (*map_ids.get(&map.name)?, map.entries.clone());
            Some((map.name.clone(), RunningMap { id, entries }))
        });
        maps::compare(&mut builder, &running.collect(), desired, false).ok()?;
    }
    for (name, removed) in old {
        builder.remove_backend(name, removed.servers.iter().map(|server| &*server.name));
    }
    for (previous, desired) in previous.certificates().iter().zip(desired.certificates()) {
        if previous.path() != desired.path() {
            return None;
        }
        if previous.digest() != desired.digest() {
            builder.steps.push(Step::ReplaceCertificate(desired.clone()));
        }
    }
    files::compare(&mut builder, &files::digests(previous), previous.given(), desired);
    Some(builder.in_order().ok()?.into_plan(false))
}

/// Adds the steps for the servers of one backend. Both server lists are sorted by name.
fn compare(builder: &mut Draft, previous: &RenderedBackend, desired: &RenderedBackend) -> Option<()> {
    let settings = |backend: &RenderedBackend| (backend.is_dynamic, backend.check);
    if previous.backups != desired.backups || settings(previous) != settings(desired) {
        return None;
    }
    let mut old = previous.servers.iter().peekable();
    let remove = |builder: &mut Draft, server: &RenderedServer| {
        builder.steps.push(Step::RemoveServer(Target::of(server)));
        previous.is_dynamic.then_some(())
    };
    for server in &desired.servers {
        if old.next_if(|old| Arc::ptr_eq(old, server)).is_some() {
            continue;
        }
        while let Some(removed) = old.next_if(|old| old.name < server.name) {
            remove(builder, removed)?;
        }
        match old.next_if(|old| old.name == server.name) {
            Some(existing) if existing == server => {}
            Some(existing) => change(builder, existing, server)?,
            None => {
                let args = server.words()?;
                builder.add_server(Target::of(server), args, server.is_checked, server.admin);
            }
        }
    }
    old.try_for_each(|removed| remove(builder, removed))
}

/// Adds the steps for a server that exists in both configurations.
fn change(builder: &mut Draft, previous: &RenderedServer, desired: &RenderedServer) -> Option<()> {
    let is_same_endpoint = previous.form == desired.form
        && previous.check == desired.check
        && (previous.address, previous.port) == (desired.address, desired.port)
        && previous.check_port == desired.check_port;
    // After an address change, the server's current health decides whether it must be marked up.
    if !is_same_endpoint || !desired.is_weight_ours {
        return None;
    }
    let target = || Target::of(desired);
    if previous.weight != desired.weight {
        builder.steps.push(Step::SetWeight {
            target: target(),
            weight: desired.weight,
        });
    }
    if previous.maxconn != desired.maxconn {
        builder.steps.push(Step::LimitServer {
            target: target(),
            maxconn: desired.maxconn,
        });
    }
    if previous.admin != desired.admin {
        builder.steps.push(Step::SetState {
            target: target(),
            state: desired.admin,
        });
    }
    Some(())
}

#[cfg(test)]
#[path = "between_tests.rs"]
mod tests;
