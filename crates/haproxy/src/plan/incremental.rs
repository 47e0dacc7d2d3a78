//! Plans a change by comparing two configurations, without querying HAProxy.
//!
//! With 10,000 servers, a state query blocks HAProxy for tens of milliseconds. This module avoids the query for common
//! changes: added or removed servers, weights, admin states, certificates, and the spec's map and list files.
//!
//! Other changes need a *full plan*, which queries HAProxy. Only a full plan detects *drift* (manual changes to
//! HAProxy), so a full plan also runs within seconds of each incremental plan.

use std::collections::BTreeMap;
use std::sync::Arc;

use super::{AppliedConfig, Plan, PlanBuilder, RunningMap, ServerRef, Step, backends, files, maps};
use crate::render::{RenderedBackend, RenderedConfig, RenderedServer};
use crate::runtime::MapId;

/// Plans the change from `previous` to `desired`, or returns `None` if a full plan is needed.
/// `applied` is the agent's stored summary of `previous`. It is used to detect differences that require a reload.
///
/// `map_ids` holds the Runtime API ID of each map, by name. It is needed only if the maps differ.
pub(crate) fn plan_incrementally(
    previous: &RenderedConfig,
    desired: &RenderedConfig,
    applied: &AppliedConfig,
    map_ids: &BTreeMap<String, MapId>,
) -> Option<Plan> {
    // Servers in user-written text (templates, `haproxy_cfg` and `raw` fields) are left to the full plan.
    let is_compatible = backends::static_difference(applied, desired).is_none()
        && previous.text_backends() == desired.text_backends()
        && previous.raw_servers() == desired.raw_servers()
        && previous.certificate_lists() == desired.certificate_lists()
        && previous.certificates().len() == desired.certificates().len();
    if !is_compatible {
        return None;
    }
    // With `is_unchanged` set, the planner would report the steps as drift. An incremental plan never finds drift.
    let is_unchanged = false;
    let mut builder = PlanBuilder::default();
    for (name, limit) in desired.frontend_limits() {
        if previous.frontend_limits().get(name)? != limit {
            builder.steps.push(Step::SetFrontendMaxconn {
                frontend: name.clone(),
                maxconn: *limit,
            });
        }
    }
    let old_backends = previous.backends().iter();
    let mut old_backends: BTreeMap<_, _> = old_backends
        .map(|backend| (&*backend.name, backend))
        .collect();
    for desired_backend in desired.backends() {
        match old_backends.remove(&*desired_backend.name) {
            Some(previous_backend) => {
                compare_backend(&mut builder, previous_backend, desired_backend)?;
            }
            None => {
                let mut servers = desired_backend.servers.iter();
                if servers.any(|server| server.is_limited_by_slow_start()) {
                    return None;
                }
                backends::add(&mut builder, desired_backend).ok()?;
            }
        }
    }
    // Only the full plan knows the running version, which decides whether the script would see the change.
    if builder.changes_servers_for_lua(desired) {
        return None;
    }
    if previous.maps() != desired.maps() {
        let running_maps = previous.maps().iter().filter_map(|map| {
            let (id, entries) = (map_ids.get(&map.name)?.clone(), map.entries.clone());
            Some((map.name.clone(), RunningMap { id, entries }))
        });
        maps::compare(
            &mut builder,
            &running_maps.collect(),
            desired.maps(),
            is_unchanged,
        )
        .ok()?;
    }
    // The backends that are left in `old_backends` are no longer desired.
    for (name, removed) in old_backends {
        builder.remove_backend(name, removed.servers.iter().map(|server| &*server.name));
    }
    for (previous, desired) in previous.certificates().iter().zip(desired.certificates()) {
        if previous.path() != desired.path() {
            return None;
        }
        if previous.digest() != desired.digest() {
            builder
                .steps
                .push(Step::ReplaceCertificate(desired.clone()));
        }
    }
    files::compare(
        &mut builder,
        &files::digests(previous),
        previous.spec_files(),
        desired,
    );
    Some(builder.sorted_and_validated().ok()?.into_plan(is_unchanged))
}

/// Adds the steps for the servers of one backend by walking both server lists, which are sorted by name. Returns `None`
/// if a full plan is needed.
fn compare_backend(
    builder: &mut PlanBuilder,
    previous: &RenderedBackend,
    desired: &RenderedBackend,
) -> Option<()> {
    let settings = |backend: &RenderedBackend| (backend.is_dynamic, backend.check_digest);
    if previous.backups != desired.backups || settings(previous) != settings(desired) {
        return None;
    }
    let mut old_servers = previous.servers.iter().peekable();
    for server in &desired.servers {
        // Fast path: rendering shares unchanged servers between configurations.
        if old_servers
            .next_if(|old| Arc::ptr_eq(old, server))
            .is_some()
        {
            continue;
        }
        while let Some(removed) = old_servers.next_if(|old| old.name < server.name) {
            remove_server(builder, previous, removed)?;
        }
        match old_servers.next_if(|old| old.name == server.name) {
            Some(existing) if existing == server => {}
            Some(existing) => compare_server(builder, existing, server)?,
            // This new server needs a full plan, because its slow start depends on the health of the other servers.
            None if server.is_limited_by_slow_start() => return None,
            None => {
                let args = server.args()?;
                builder.add_server(
                    ServerRef::for_server(server),
                    args,
                    server.is_checked,
                    server.admin,
                );
            }
        }
    }
    old_servers.try_for_each(|removed| remove_server(builder, previous, removed))
}

/// Returns `None` if the backend cannot remove servers at runtime.
fn remove_server(
    builder: &mut PlanBuilder,
    backend: &RenderedBackend,
    server: &RenderedServer,
) -> Option<()> {
    if !backend.is_dynamic {
        return None;
    }
    let target = ServerRef::for_server(server);
    builder.steps.push(Step::RemoveServer(target));
    Some(())
}

/// Adds the steps for a server that exists in both configurations. Returns `None` if a full plan is needed.
fn compare_server(
    builder: &mut PlanBuilder,
    previous: &RenderedServer,
    desired: &RenderedServer,
) -> Option<()> {
    let is_same_endpoint = previous.fixed_options == desired.fixed_options
        && previous.check_options == desired.check_options
        && (previous.address, previous.port) == (desired.address, desired.port)
        && previous.check_port == desired.check_port;
    // A new address needs a full plan. If the server is down, the new address may require marking the server up, and
    // only a full plan knows whether the server is down.
    if !is_same_endpoint || !desired.can_set_weight {
        return None;
    }
    let target = || ServerRef::for_server(desired);
    if previous.weight != desired.weight {
        builder.steps.push(Step::SetWeight {
            target: target(),
            weight: desired.weight,
        });
    }
    if previous.maxconn != desired.maxconn {
        builder.steps.push(Step::SetServerMaxconn {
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
#[path = "incremental_tests.rs"]
mod tests;
