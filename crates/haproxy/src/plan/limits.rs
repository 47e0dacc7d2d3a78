//! Plans the Runtime API steps that change connection limits (`maxconn`) and re-enable disabled frontends.

use super::FrontendState;
use super::{PlanBuilder, RuntimeState, ServerRef, Step};
use crate::render::RenderedConfig;

/// Adds the steps that enable all frontends and set the limits of `desired`, or returns why a reload is needed.
/// `is_unchanged` means that `desired` is already applied. Any limit that differs is then *drift*, a manual change.
pub(super) fn compare(
    builder: &mut PlanBuilder,
    running: &RuntimeState,
    desired: &RenderedConfig,
    is_unchanged: bool,
) -> Result<(), String> {
    for frontend in &running.frontends {
        let name = &frontend.name;
        match frontend.state {
            FrontendState::ShutDown => {
                return Err(format!(
                    "frontend {name} was shut down and cannot be restarted at runtime"
                ));
            }
            FrontendState::Paused => {
                builder.drift.push(format!("frontend {name} was disabled"));
                builder.steps.push(Step::EnableFrontend {
                    frontend: name.clone(),
                });
            }
            FrontendState::Open => {}
        }
        let limit = desired.frontend_limits().get(name).copied();
        if let (Some(limit), Some(actual)) = (limit, frontend.limit)
            && limit != actual
        {
            if is_unchanged {
                let message =
                    format!("maxconn of frontend {name} was changed from {limit} to {actual}");
                builder.drift.push(message);
            }
            builder.steps.push(Step::SetFrontendMaxconn {
                frontend: name.clone(),
                maxconn: limit,
            });
        }
    }

    for server in desired.servers().filter(|server| !server.inherits_maxconn) {
        let target = ServerRef::for_server(server);
        let actual = running.server_limits.get(&target).copied();
        let is_running = || running.servers.get(&server.backend, &server.name).is_some();
        // A server that is not running yet gets its limit from `add server`.
        if server.maxconn == actual || !is_running() {
            continue;
        }
        if is_unchanged {
            let [expected, actual] = [server.maxconn, actual].map(|limit| limit.unwrap_or(0));
            let message = format!("maxconn of {target} was changed from {expected} to {actual}");
            builder.drift.push(message);
        }
        builder.steps.push(Step::SetServerMaxconn {
            target,
            maxconn: server.maxconn,
        });
    }

    // The agent never lowers the global limit at runtime, so a lowered limit is drift regardless of `is_unchanged`.
    if let Some(actual) = running.lowered_maxconn {
        builder
            .drift
            .push(format!("maxconn was lowered to {actual}"));
        builder.steps.push(Step::ResetGlobalMaxconn);
    }
    Ok(())
}
