//! Starts, ends and describes the maintenance of a backend or host.

use hafleet_api::call::{RpcResult, caller, required, split_write_request};
use hafleet_api::overrides::OverrideWrite;
use hafleet_api::{Failure, access, v1};
use hafleet_dataplane::LocalNode;
use hafleet_haproxy::elb;
use hafleet_model::overrides::{Maintenance, MaintenanceTarget};
use hafleet_model::spec::Mode;
use hafleet_state::Fleet;
use tonic::Request;

use super::rpc::write_override;
use super::targets::suggest;

pub async fn set(
    local: &LocalNode,
    request: Request<v1::SetMaintenanceRequest>,
) -> RpcResult<v1::WriteOverrideResponse> {
    let fleet = &local.fleet;
    let caller = caller(&request)?.clone();
    let (audit, author, request) = split_write_request(request)?;
    audit.set_subject(request.target.as_str());
    let target = required::<MaintenanceTarget>("target", &request.target);
    let loaded = fleet.specs.newest();
    let spec = loaded.as_ref().map(|loaded| &loaded.spec);

    // Half of the entries are reserved for operators.
    let active = fleet.overrides.unexpired().maintenance;
    let is_active = target
        .as_ref()
        .is_ok_and(|target| active.contains_key(target));
    let may_team_write = !request.force_without_majority
        && (is_active || active.len() < Maintenance::MAX_TARGETS / 2);
    let team = spec
        .and_then(|spec| target.as_ref().ok()?.owner(spec))
        .filter(|_| may_team_write);
    access::authorize_for_team(&caller, "SetMaintenance", spec, team)?;

    let target = target?;
    fleet.require_leader()?;
    if request.start.is_some() {
        fleet.require_supported_agents()?;
    }
    // An override can be ended even if its backend no longer exists.
    if let Some(problem) =
        describe_ineffective(fleet, &target).filter(|_| request.start.is_some() || !is_active)
    {
        return Err(Failure::invalid("target", problem).into());
    }
    let is_suspicious = request.start.is_some()
        && spec.is_some_and(|spec| target.is_unnamed_host(&elb::expanded(spec)));
    let mut response = write_override(
        local,
        OverrideWrite::maintenance(author, request)?,
        None,
        &audit,
    )
    .await?;
    if is_suspicious {
        response.get_mut().warning = format!(
            "no route names the host {}; check its spelling",
            target.name()
        );
    }
    Ok(response)
}

pub(super) fn to_message(
    fleet: &Fleet,
    target: &MaintenanceTarget,
    entry: Maintenance,
) -> v1::MaintenanceOverride {
    v1::MaintenanceOverride {
        target: target.to_string(),
        settings: Some(v1::MaintenanceSettings {
            retry_after_seconds: entry.rules.retry_after_seconds,
            except_networks: entry
                .rules
                .except_networks
                .iter()
                .map(ToString::to_string)
                .collect(),
        }),
        provenance: Some(entry.provenance.into()),
        without_effect: describe_ineffective(fleet, target).unwrap_or_default(),
    }
}

/// Returns the reason why the maintenance of `target` would not affect any request.
fn describe_ineffective(fleet: &Fleet, target: &MaintenanceTarget) -> Option<String> {
    let Some(loaded) = fleet.specs.newest() else {
        return Some("the fleet has no spec".to_owned());
    };
    let spec = elb::expanded(&loaded.spec);
    if !target.backends(&spec).is_empty() {
        return None;
    }
    let backends = spec
        .backends
        .iter()
        .filter(|backend| backend.mode == Mode::Http);
    let known = suggest(target.name(), backends.map(|backend| backend.name.as_str()));
    Some(match target {
        _ if spec.template.is_some() || known.is_empty() => {
            "maintenance needs an HTTP backend in the spec's `backends`, without a `template`"
                .to_owned()
        }
        MaintenanceTarget::Backend(name) => {
            format!("there is no HTTP backend {name}; known backends: {known}")
        }
        MaintenanceTarget::Host(name) => {
            format!("no route sends the host {name} to an HTTP backend")
        }
    })
}
