//! Applies the overrides of server states and weights to what is rendered.

use std::collections::BTreeMap;
use std::sync::Arc;

use hafleet_haproxy::{ByHand, Rendered};
use hafleet_model::overrides::{AdminState, ServerOverride, ServerPath};
use hafleet_model::{Overrides, Revision, Spec};
use hafleet_state::Timed;
use tokio::time::Instant;

/// What is asked at one moment.
#[derive(Debug, Clone, Default)]
pub(crate) struct Asked {
    /// By which revision.
    pub(crate) revision: Option<Revision>,
    /// Of servers.
    pub(crate) servers: ServerOverrides,
    /// When some of it is over.
    pub(crate) next_expiry: Option<Instant>,
}

impl From<Timed<Overrides>> for Asked {
    /// What holds now.
    fn from(stored: Timed<Overrides>) -> Self {
        let holding = stored.holding();
        Self {
            revision: stored.revision,
            servers: ServerOverrides::from(&holding),
            next_expiry: holding.next_expiry().and_then(|ms| stored.clock.moment(ms)),
        }
    }
}

/// What is asked of servers by hand at one moment, without who and why.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct ServerOverrides {
    asked: BTreeMap<ServerPath, (Option<AdminState>, Option<u16>)>,
}

impl From<&Overrides> for ServerOverrides {
    fn from(overrides: &Overrides) -> Self {
        let asked = |(path, server): (&ServerPath, &ServerOverride)| {
            (path.clone(), (server.state, server.weight))
        };
        Self {
            asked: overrides.servers.iter().map(asked).collect(),
        }
    }
}

impl ServerOverrides {
    /// Gives servers of `spec` the weights that are asked of them. Templates get the weights that the spec has: what
    /// they make of servers is theirs.
    pub(crate) fn weigh(&self, spec: &mut Spec) {
        if spec.template.is_some() {
            return;
        }
        let weights = self.asked.iter();
        for (path, weight) in weights.filter_map(|(path, (_, weight))| Some((path, (*weight)?))) {
            let mut backends = spec.backends.iter_mut();
            let backend = backends.find(|backend| backend.name == path.backend);
            let mut servers = backend.into_iter().flat_map(|backend| &mut backend.servers);
            if let Some(server) = servers.find(|server| server.name == path.server) {
                Arc::make_mut(server).weight = weight;
            }
        }
    }

    /// What somebody did to a server before there was an agent is over when its state is asked for here.
    pub(crate) fn release(&self, by_hand: &ByHand) {
        for (path, _) in self.asked.iter().filter(|(_, (state, _))| state.is_some()) {
            by_hand.release(&path.backend, &path.server);
        }
    }

    /// Asks the states of servers that `rendered` has. The others may come back, so what is asked of them is kept.
    pub(crate) fn ask_states(&self, rendered: &mut Rendered) {
        for (path, (state, _)) in &self.asked {
            if let Some(state) = state {
                rendered.set_admin(&path.backend, &path.server, *state);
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
    fn weights_are_laid_over_servers_that_are_there_and_no_others() {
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
        ServerOverrides::from(&overrides).weigh(&mut spec);
        let weights = spec.backends[0].servers.iter().map(|server| server.weight);
        assert_eq!(weights.collect::<Vec<_>>(), [100, 7]);
    }
}
