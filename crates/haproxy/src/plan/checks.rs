//! Plans the steps that enable and disable health checks, or that revert manual changes to them (*drift*). The Runtime
//! API can enable only a *loaded* check, which is a check that HAProxy was configured with. Every `Err` is the reason
//! why a reload is required.

use super::{AppliedConfig, PlanBuilder, ServerRef, Step};
use crate::render::{RenderedBackend, RenderedServer};
use crate::runtime::ServerState;

/// The state of a server's health check in the running process.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum CheckState {
    Unreported,
    NotLoaded,
    Disabled,
    Enabled,
}

impl CheckState {
    fn of(state: &ServerState) -> Self {
        match state.has_check() {
            None => Self::Unreported,
            Some(false) => Self::NotLoaded,
            Some(true) if state.is_check_enabled() => Self::Enabled,
            Some(true) => Self::Disabled,
        }
    }
}

/// The facts about a backend's health checks that planning needs for each of its servers.
#[derive(Debug, Clone, Copy)]
pub(super) struct HealthChecks {
    /// Whether the applied configuration has a health check. If not, an earlier check may still be loaded but disabled.
    were_enabled: bool,
    /// Whether the checks can be enabled and disabled at runtime.
    can_toggle: bool,
}

impl HealthChecks {
    /// Fails if the backend's checks can be toggled at runtime, but HAProxy has not loaded the desired check. If they
    /// cannot be toggled, a changed check has already forced a reload before this call.
    pub(super) fn for_backend(
        applied: &AppliedConfig,
        backend: &RenderedBackend,
    ) -> Result<Self, String> {
        let is_loaded = applied.loaded_checks.get(&backend.name) == backend.check_digest.as_ref();
        if backend.can_toggle_checks && backend.check_digest.is_some() && !is_loaded {
            let name = &backend.name;
            return Err(format!(
                "HAProxy has not loaded the health check of backend {name}"
            ));
        }
        Ok(Self {
            were_enabled: applied.checks.contains_key(&backend.name),
            can_toggle: backend.can_toggle_checks,
        })
    }

    /// Adds the steps that enable or disable a server's health check. `server` is desired, and `state` is actual.
    pub(super) fn compare(
        self,
        builder: &mut PlanBuilder,
        server: &RenderedServer,
        state: &ServerState,
    ) -> Result<(), String> {
        if server.is_checked {
            self.ensure_enabled(builder, server, state)
        } else if self.can_toggle {
            self.ensure_disabled(builder, server, state)
        } else {
            Ok(())
        }
    }

    fn ensure_enabled(
        self,
        builder: &mut PlanBuilder,
        server: &RenderedServer,
        state: &ServerState,
    ) -> Result<(), String> {
        let target = || ServerRef::for_server(server);
        let check_state = CheckState::of(state);
        if self.can_toggle && check_state == CheckState::NotLoaded {
            return Err(format!(
                "HAProxy has not loaded the health check of {}",
                target()
            ));
        }
        if check_state == CheckState::Disabled {
            // The agent last applied an enabled check, so something else has disabled it.
            if self.were_enabled {
                let message = format!("the health check of {} was disabled", target());
                builder.drift.push(message);
            }
            builder.steps.push(Step::EnableCheck { target: target() });
        }
        if self.can_toggle {
            compare_check_address(builder, server, state);
        }
        Ok(())
    }

    fn ensure_disabled(
        self,
        builder: &mut PlanBuilder,
        server: &RenderedServer,
        state: &ServerState,
    ) -> Result<(), String> {
        let target = || ServerRef::for_server(server);
        let check_state = CheckState::of(state);
        if check_state == CheckState::Unreported && self.were_enabled {
            return Err(format!(
                "HAProxy does not report the health check state of {}",
                target()
            ));
        }
        if check_state == CheckState::Enabled {
            if !self.were_enabled {
                let message = format!("the health check of {} was enabled", target());
                builder.drift.push(message);
            }
            builder.steps.push(Step::DisableCheck { target: target() });
        }
        // Mark a down server as up. Without a health check, it would stay down forever.
        if state.is_down() {
            if !self.were_enabled {
                let message = format!("{} was marked down and has no health check", target());
                builder.drift.push(message);
            }
            builder.steps.push(Step::MarkUp { target: target() });
        }
        Ok(())
    }
}

/// Restores the health check's port and address. Only a manual command changes them, so any difference is drift.
fn compare_check_address(builder: &mut PlanBuilder, server: &RenderedServer, state: &ServerState) {
    let target = || ServerRef::for_server(server);
    if state.check_port != server.check_port {
        let actual = state.check_port.unwrap_or(server.port);
        let message = format!(
            "the health check port of {} was changed to {actual}",
            target()
        );
        builder.drift.push(message);
        builder.steps.push(Step::SetCheckPort {
            target: target(),
            port: server.check_port,
        });
    }
    if let Some(actual) = state.check_address {
        let message = format!(
            "the health check address of {} was changed to {actual}",
            target()
        );
        builder.drift.push(message);
        builder
            .steps
            .push(Step::ResetCheckAddress { target: target() });
    }
}
