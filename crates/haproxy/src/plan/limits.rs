//! Frontends that were turned off, and limits of connections that were changed.

use super::FrontendState;
use super::{Draft, Running, Step, Target};
use crate::render::Rendered;

/// Adds the steps that have frontends serve, and as many connections as `wanted` says. Where the configuration `is_same`, somebody
/// else has changed what differs.
///
/// # Errors
/// Why only a new process will do.
pub(super) fn compare(
    draft: &mut Draft,
    running: &Running,
    wanted: &Rendered,
    is_same: bool,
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
                draft.drift.push(format!("frontend {name} was disabled"));
                draft.steps.push(Step::EnableFrontend {
                    frontend: name.clone(),
                });
            }
            FrontendState::Open => {}
        }
        let limit = wanted.frontend_limits().get(name).copied();
        if let (Some(limit), Some(now)) = (limit, frontend.limit)
            && limit != now
        {
            if is_same {
                let words = format!("maxconn of frontend {name} was changed from {limit} to {now}");
                draft.drift.push(words);
            }
            draft.steps.push(Step::LimitFrontend {
                frontend: name.clone(),
                maxconn: limit,
            });
        }
    }
    for server in wanted.servers() {
        let target = Target::of(server);
        let now = running.server_limits.get(&target).copied();
        let is_there = || running.servers.get(&server.backend, &server.name).is_some();
        if server.maxconn == now || !is_there() {
            continue;
        }
        if is_same {
            let [was, now] = [server.maxconn, now].map(|limit| limit.unwrap_or(0));
            let words = format!("maxconn of {target} was changed from {was} to {now}");
            draft.drift.push(words);
        }
        draft.steps.push(Step::LimitServer {
            target,
            maxconn: server.maxconn,
        });
    }
    if let Some(now) = running.lowered_limit {
        draft.drift.push(format!("maxconn was lowered to {now}"));
        draft.steps.push(Step::LiftLimit);
    }
    Ok(())
}
