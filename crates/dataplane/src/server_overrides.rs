//! Applies overrides during rendering. An override temporarily sets a server's state, such as drained, or its weight,
//! or puts a backend or host into maintenance.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use hafleet_haproxy::{ManualStates, RenderedConfig};
use hafleet_model::endpoints::SUCCESSOR_SUFFIX;
use hafleet_model::overrides::{
    AdminState, MaintenancePlan, MaintenanceTarget, ServerOverride, ServerPath,
};
use hafleet_model::spec::Diagnostic;
use hafleet_model::{Overrides, Revision, Spec};
use hafleet_state::Timed;
use tokio::time::Instant;

/// The unexpired server overrides of one revision of the overrides document.
#[derive(Debug, Clone, Default)]
pub(crate) struct ActiveOverrides {
    pub(crate) revision: Option<Revision>,
    pub(crate) servers: ServerOverrides,
    pub(crate) next_expiry: Option<Instant>,
}

impl From<Timed<Overrides>> for ActiveOverrides {
    fn from(stored: Timed<Overrides>) -> Self {
        let active = stored.unexpired();
        Self {
            revision: stored.revision,
            servers: ServerOverrides::from(&active),
            next_expiry: active
                .next_expiry()
                .and_then(|ms| stored.clock.instant_at(ms)),
        }
    }
}

/// Warns about the overrides of each backend that `spec` removes from `current`, if a new backend may be its successor.
pub(crate) fn renamed_backend_warnings(
    spec: &Spec,
    current: &Spec,
    overrides: &Overrides,
) -> Vec<Diagnostic> {
    fn names(spec: &Spec) -> BTreeSet<&String> {
        spec.backends.iter().map(|backend| &backend.name).collect()
    }
    let drained = overrides.servers.keys().map(|path| &path.backend);
    let planned = overrides
        .maintenance
        .keys()
        .filter_map(|target| match target {
            MaintenanceTarget::Backend(name) => Some(name),
            MaintenanceTarget::Host(_) => None,
        });
    let overridden: BTreeSet<_> = drained.chain(planned).collect();
    if overridden.is_empty() {
        return Vec::new();
    }
    let (old, new) = (names(current), names(spec));
    let renamed = old
        .difference(&new)
        .filter(|name| overridden.contains(*name) && !new.is_subset(&old));
    let warning = |name| {
        let message = format!(
            "the drains, weights and maintenance of backend {name} do not carry over to a new name: see \
             `hafleet overrides list`, and give drained servers `weight: 0` first"
        );
        Diagnostic::new("", message)
    };
    renamed.map(warning).collect()
}

/// The overridden state and weight of each server, and the planned maintenance, without authors and comments.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct ServerOverrides {
    by_server: BTreeMap<ServerPath, OverriddenValues>,
    maintenance: MaintenancePlan,
}

#[derive(Debug, Clone, PartialEq, Eq)]
struct OverriddenValues {
    state: Option<AdminState>,
    weight: Option<u16>,
}

impl From<&Overrides> for ServerOverrides {
    fn from(overrides: &Overrides) -> Self {
        let to_entry = |(path, server): (&ServerPath, &ServerOverride)| {
            let values = OverriddenValues {
                state: server.state,
                weight: server.weight,
            };
            (path.clone(), values)
        };
        // While discovery moves a server to a new address, both addresses share its override.
        let successors = overrides
            .servers
            .iter()
            .map(to_entry)
            .map(|(mut path, values)| {
                path.server.push_str(SUCCESSOR_SUFFIX);
                (path, values)
            });
        Self {
            by_server: successors
                .chain(overrides.servers.iter().map(to_entry))
                .collect(),
            maintenance: overrides
                .maintenance
                .iter()
                .map(|(target, entry)| (target.clone(), entry.rules.clone()))
                .collect(),
        }
    }
}

impl ServerOverrides {
    /// Applies the weights and the maintenance to `spec`. Does nothing if the spec has its own `template` for `haproxy.cfg`,
    /// because that template writes the server lines.
    pub(crate) fn apply_to_spec(&self, spec: &mut Spec) {
        if spec.template.is_some() {
            return;
        }
        spec.maintenance.clone_from(&self.maintenance);
        for (path, values) in &self.by_server {
            let mut backends = spec.backends.iter_mut();
            let Some(backend) = backends.find(|backend| backend.name == path.backend) else {
                continue;
            };
            // With `prefer_own_zone`, a server that has `backup` set in the spec gets a `use-server` rule. That rule
            // ignores a drain, so a drained backup server would still get requests. Setting the server's weight to 0
            // makes the renderer omit the rule.
            let may_need_rule_removed =
                backend.prefers_own_zone() && values.state == Some(AdminState::Drain);
            if values.weight.is_none() && !may_need_rule_removed {
                continue;
            }
            let mut servers = backend.servers.iter_mut();
            let Some(server) = servers.find(|server| server.name == path.server) else {
                continue;
            };
            if may_need_rule_removed && server.is_explicit_backup() {
                Arc::make_mut(server).weight = 0;
            } else if let Some(weight) = values.weight {
                Arc::make_mut(server).weight = weight;
            }
        }
    }

    /// Discards the manual state of each server that now has a state override. A *manual state* is a drain or
    /// maintenance that an operator set directly in HAProxy, before the agent started to manage that HAProxy.
    pub(crate) fn release_manual_states(&self, manual_states: &ManualStates) {
        for (path, values) in &self.by_server {
            if values.state.is_some() {
                manual_states.release(&path.backend, &path.server);
            }
        }
    }

    /// Applies the state overrides to `rendered`. Ignores overrides of unknown servers, which may be added again later.
    pub(crate) fn apply_states(&self, rendered: &mut RenderedConfig) {
        for (path, values) in &self.by_server {
            if let Some(state) = values.state {
                rendered.set_admin(&path.backend, &path.server, state);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use hafleet_model::overrides::Provenance;
    use hafleet_model::spec;

    const SPEC: &str = "
version: 1
backends: [{name: app, servers: [{name: s1, address: 192.0.2.1, port: 80}, {name: s2, address: 192.0.2.2, port: 80}]}]
";

    #[test]
    fn weight_overrides_apply_only_to_existing_servers() {
        let server = ServerOverride {
            state: None,
            weight: Some(7),
            provenance: Provenance {
                author: "ada".into(),
                comment: String::new(),
                since_ms: 0,
                until_ms: None,
            },
        };
        let paths = ["app/s2", "app/gone", "gone/s1"];
        let servers = paths.map(|path| (path.parse().unwrap(), server.clone()));
        let overrides = Overrides {
            servers: servers.into(),
            ..Overrides::default()
        };
        let mut spec = spec::load(SPEC).unwrap().spec;
        ServerOverrides::from(&overrides).apply_to_spec(&mut spec);
        let weights = spec.backends[0].servers.iter().map(|server| server.weight);
        assert_eq!(weights.collect::<Vec<_>>(), [100, 7]);
    }
}
