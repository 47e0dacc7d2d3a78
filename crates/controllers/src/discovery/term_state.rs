//! The leader's discovery engine, and the spec that it follows.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use hafleet_discovery::{Answer, BackendState, Engine, Launch, SourceError, Status};
use hafleet_haproxy::elb;
use hafleet_model::{Digest, Document, Endpoints, NodeId, Spec, Stamp, Term};
use hafleet_state::SpecCache;

use super::requests::Unconfirmed;
use crate::fitness::rule::Inability;

/// The kind of sources that need the machine's own credentials.
const EC2: &str = "ec2";

/// What there is only while this node leads.
pub(super) struct TermState {
    pub(super) term: Term,
    pub(super) engine: Engine,
    /// The spec that the engine has.
    pub(super) spec: Option<Stamp>,
    /// The one that some nodes run in its place, whose sources it asks too.
    candidate: Option<Digest>,
    /// Nodes whose containers were forgotten.
    forgotten: BTreeSet<NodeId>,
}

impl TermState {
    pub(super) fn new(fleet: &str, term: Term, launch: Arc<dyn Launch>) -> Self {
        Self {
            term,
            engine: Engine::new(fleet, launch),
            spec: None,
            candidate: None,
            forgotten: BTreeSet::new(),
        }
    }

    /// Asks what the spec `document` wants asked, and the `candidate` that some nodes run in its place.
    pub(super) fn follow(
        &mut self,
        document: &Document,
        candidate: Option<&str>,
        specs: &SpecCache,
    ) -> Result<(), String> {
        let digest = candidate.map(|text| Digest::of(text.as_bytes()));
        if (self.spec, self.candidate) != (Some(document.stamp()), digest) {
            let loaded = specs.read(document).map_err(|error| error.to_string())?;
            let mut spec = elb::expanded(&loaded.spec).into_owned();
            if let Some(Ok(candidate)) = candidate.map(|text| specs.read_text(text)) {
                add_sources(&mut spec, &elb::expanded(&candidate.spec));
            }
            self.engine.set_spec(&spec);
            (self.spec, self.candidate) = (Some(document.stamp()), digest);
        }
        Ok(())
    }

    /// Takes what the engine of `node` has.
    pub(super) fn publish(&mut self, node: NodeId, result: Result<Answer, SourceError>) {
        self.forgotten.remove(&node);
        self.engine.publish(node, result);
    }

    /// Lets through what is held back of `backend`, if that is what is `expected`; the servers that go.
    pub(super) fn confirm(
        &mut self,
        backend: &str,
        expected: &[String],
    ) -> Result<Vec<String>, Unconfirmed> {
        let status = self.engine.status();
        let state = status.backends.iter().find(|state| state.name == backend);
        let Some(state) = state else {
            let known = status.backends.into_iter().map(|state| state.name);
            return Err(Unconfirmed::UnknownBackend {
                known: known.collect(),
            });
        };
        let going: Vec<_> = match &state.state {
            BackendState::Held(held) => held.going.iter().cloned().collect(),
            BackendState::Followed | BackendState::Waiting(_) => Vec::new(),
        };
        let set = |servers: &[String]| servers.iter().cloned().collect::<BTreeSet<_>>();
        if !expected.is_empty() && set(expected) != set(&going) {
            return Err(Unconfirmed::Changed { going: going.len() });
        }
        self.engine.confirm(backend);
        Ok(going)
    }

    /// Forgets the containers of nodes that are members no more. Those of a node that is merely gone for now stay.
    pub(super) fn forget_strangers(&mut self, endpoints: &Endpoints, members: &BTreeSet<NodeId>) {
        let servers = endpoints.backends.values().flatten();
        let nodes = servers.filter_map(|server| server.source.strip_prefix("docker "));
        let nodes: BTreeSet<_> = nodes.filter_map(|node| NodeId::new(node).ok()).collect();
        for node in nodes {
            if !members.contains(&node) && self.forgotten.insert(node.clone()) {
                tracing::info!(%node, "node is no longer a member; removing its containers");
                self.engine.forget(&node);
            }
        }
    }
}

/// Returns the EC2 sources that deny this node or do not respond to it. Another node may have access to them.
pub(super) fn inaccessible_sources(status: &Status) -> BTreeMap<String, Inability> {
    let sources = status.sources.iter().filter(|source| source.kind == EC2);
    let inaccessible = sources.filter_map(|source| {
        let (_, error) = source.error.as_ref()?;
        Some((source.name.clone(), Inability::of_aws(error)?))
    });
    inaccessible.collect()
}

/// Has `spec` ask the sources of those backends of `candidate` that have none in it. Nodes that run `spec` leave their servers out.
fn add_sources(spec: &mut Spec, candidate: &Spec) {
    let sourced = candidate.backends.iter();
    for backend in sourced.filter(|backend| !backend.sources.is_empty()) {
        let mut own = spec.backends.iter_mut();
        match own.find(|own| own.name == backend.name) {
            Some(own) if own.sources.is_empty() => *own = backend.clone(),
            Some(_) => {}
            None => spec.backends.push(backend.clone()),
        }
    }
}

#[cfg(test)]
mod tests {
    use hafleet_model::spec;

    use super::*;

    #[test]
    fn sources_are_asked_for_backends_that_had_none() {
        let read = |text: &str| spec::load(text).unwrap().spec;
        let source = |path: &str| format!("sources: [{{file: {{path: {path}}}}}]");
        let mut fleets = read(&format!(
            "version: 1\nbackends: [{{name: own}}, {{name: found, {}}}]",
            source("/a")
        ));
        let candidate = read(&format!(
            "version: 1\nbackends: [{{name: own, {0}}}, {{name: found, {0}}}, {{name: new, {0}}}, {{name: plain}}]",
            source("/b")
        ));
        let kept = fleets.backends[1].clone();
        add_sources(&mut fleets, &candidate);
        let names = fleets.backends.iter().map(|backend| backend.name.as_str());
        assert_eq!(names.collect::<Vec<_>>(), ["own", "found", "new"]);
        assert_eq!(fleets.backends[0], candidate.backends[0]);
        assert_eq!(fleets.backends[1], kept);
    }
}
