//! Decides which captured HTTP requests a caller of `hafleet tail` or `hafleet top` may see.
//!
//! Operators and admins see all requests. Any other user must belong to a team that has `view_traffic`, and sees only
//! the requests that were routed to that team's backends.

use std::collections::HashSet;
use std::sync::Arc;

use hafleet_api::Failure;
use hafleet_identity::{Caller, Credentials, Principal, Role};
use hafleet_state::Fleet;
use tonic::Status;

/// A caller's permission to see live traffic. A stream calls `refresh` regularly, so that a revoked certificate or a
/// changed grant also affects open streams.
pub(super) struct Access {
    fleet: Fleet,
    credentials: Arc<Credentials>,
    caller: Caller,
    /// The teams to which the caller is restricted. Empty for operators and admins.
    pub(super) teams: Vec<String>,
    /// The backends of those teams, or `None` if the caller may see all requests.
    backends: Option<HashSet<String>>,
}

impl Access {
    pub(super) fn new(
        fleet: &Fleet,
        credentials: &Arc<Credentials>,
        caller: &Caller,
    ) -> Result<Self, Status> {
        let mut access = Self {
            fleet: fleet.clone(),
            credentials: Arc::clone(credentials),
            caller: caller.clone(),
            teams: Vec::new(),
            backends: None,
        };
        access.refresh()?;
        Ok(access)
    }

    pub(super) fn refresh(&mut self) -> Result<(), Status> {
        let verified = self
            .credentials
            .verify_user_certificate(&self.caller.certificate);
        verified.map_err(|rejection| {
            let remedy = rejection.remedy();
            Status::permission_denied(format!(
                "your certificate is no longer valid: {rejection}; {remedy}"
            ))
        })?;

        let principal = &self.caller.identity.principal;
        let denied = || Failure::NoTrafficAccess(principal.to_string());
        if matches!(principal, Principal::User { role, .. } if *role >= Role::Operator) {
            return Ok(());
        }

        // Restrict the caller to the backends that the caller's teams own.
        let loaded = self.fleet.specs.newest().ok_or_else(denied)?;
        let spec = &loaded.spec;
        let teams = spec
            .teams
            .iter()
            .filter(|team| team.view_traffic && self.caller.is_member_of(team));
        self.teams = teams.map(|team| team.name.clone()).collect();
        if self.teams.is_empty() {
            return Err(denied().into());
        }
        let owned = spec.backends.iter().filter(|backend| {
            let part = backend.part.as_ref();
            part.is_some_and(|part| self.teams.iter().any(|team| team == part.team()))
        });
        self.backends = Some(owned.map(|backend| backend.name.clone()).collect());
        Ok(())
    }

    pub(super) fn allows(&self, backend: Option<&str>) -> bool {
        let is_owned = |owned: &HashSet<String>| backend.is_some_and(|name| owned.contains(name));
        self.backends.as_ref().is_none_or(is_owned)
    }
}
