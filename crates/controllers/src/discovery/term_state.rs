//! The discovery state that lasts for one leadership term.
//!
//! A *source* is a system that lists a backend's servers, such as DNS or EC2. The leader polls most sources itself.
//! Docker is the exception: each node reports the containers of its own Docker daemon to the leader.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use hafleet_discovery::{
    BackendState, Engine, SourceError, SourceFactory, SourceResponse, Status, kubernetes,
};
use hafleet_haproxy::elb;
use hafleet_model::{Digest, Document, Endpoints, NodeId, RevisionId, Spec, Term};
use hafleet_state::SpecCache;

use super::requests::ApprovalError;
use crate::fitness::rule::JobFault;

/// The kinds of source that a node accesses with its own credentials. Access can therefore differ between nodes.
const KINDS_WITH_CREDENTIALS: [&str; 2] = ["ec2", kubernetes::KIND];

/// The discovery [`Engine`] and the specs that it is configured with. Dropped when this node stops being the leader.
pub(super) struct TermState {
    pub(super) term: Term,
    pub(super) engine: Engine,
    /// The revision of the spec that the engine is configured with.
    pub(super) spec: Option<RevisionId>,
    /// The digest of the rollout's candidate spec, whose sources the engine also polls.
    candidate: Option<Digest>,
    /// The former members whose containers have been removed from the discovery engine.
    forgotten: BTreeSet<NodeId>,
}

impl TermState {
    pub(super) fn new(fleet: &str, term: Term, source_factory: Arc<dyn SourceFactory>) -> Self {
        Self {
            term,
            engine: Engine::new(fleet, source_factory),
            spec: None,
            candidate: None,
            forgotten: BTreeSet::new(),
        }
    }

    /// Configures the engine with the sources of the spec in `document` and of the rollout's `candidate` spec.
    pub(super) fn configure(
        &mut self,
        document: &Document,
        candidate: Option<&str>,
        specs: &SpecCache,
    ) -> Result<(), String> {
        let digest = candidate.map(|text| Digest::of(text.as_bytes()));
        if self.spec == Some(document.revision_id()) && self.candidate == digest {
            return Ok(());
        }
        let loaded = specs.read(document).map_err(|error| error.to_string())?;
        let mut spec = elb::expanded(&loaded.spec).into_owned();
        if let Some(Ok(candidate)) = candidate.map(|text| specs.read_text(text)) {
            add_sources(&mut spec, &elb::expanded(&candidate.spec));
        }
        self.engine.set_spec(&spec);
        self.spec = Some(document.revision_id());
        self.candidate = digest;
        Ok(())
    }

    /// Passes the containers reported by `node` to the discovery engine.
    pub(super) fn publish(&mut self, node: NodeId, result: Result<SourceResponse, SourceError>) {
        self.forgotten.remove(&node);
        self.engine.publish(node, result);
    }

    /// Approves the deferred server removals of `backend`, and returns the names of those servers. Discovery defers
    /// removals that look implausible.
    ///
    /// `expected` lists the servers that the user agreed to remove. Fails if the deferred removals differ from that
    /// list. An empty list skips this check.
    pub(super) fn confirm(
        &mut self,
        backend: &str,
        expected: &[String],
    ) -> Result<Vec<String>, ApprovalError> {
        let status = self.engine.status();
        let backend_status = status
            .backends
            .iter()
            .find(|backend_status| backend_status.name == backend);
        let Some(backend_status) = backend_status else {
            let known = status.backends.into_iter().map(|other| other.name);
            return Err(ApprovalError::UnknownBackend {
                known: known.collect(),
            });
        };
        let removals: Vec<_> = match &backend_status.state {
            BackendState::Deferred(deferred) => deferred.items.iter().cloned().collect(),
            BackendState::InSync | BackendState::Waiting(_) => Vec::new(),
        };
        let to_set = |servers: &[String]| servers.iter().cloned().collect::<BTreeSet<_>>();
        if !expected.is_empty() && to_set(expected) != to_set(&removals) {
            return Err(ApprovalError::Changed {
                removals: removals.len(),
            });
        }
        self.engine.approve(backend);
        Ok(removals)
    }

    /// Removes the containers of nodes that are no longer members. A member that is only down keeps its containers.
    pub(super) fn forget_former_members(
        &mut self,
        endpoints: &Endpoints,
        members: &BTreeSet<NodeId>,
    ) {
        let servers = endpoints.backends.values().flatten();
        // A server that is a Docker container has the source `docker NODE`, where NODE is the reporting node's ID.
        let nodes = servers.filter_map(|server| server.source.strip_prefix("docker "));
        let nodes: BTreeSet<_> = nodes.filter_map(|node| NodeId::new(node).ok()).collect();
        for node in nodes {
            if !members.contains(&node) && !self.forgotten.contains(&node) {
                tracing::info!(%node, "node is no longer a member; removing its containers");
                self.engine.forget(&node);
                self.forgotten.insert(node);
            }
        }
    }
}

/// Returns the sources that deny this node access or are unreachable from it. Another node may have access to them.
pub(super) fn inaccessible_sources(status: &Status) -> BTreeMap<String, JobFault> {
    let sources = status
        .sources
        .iter()
        .filter(|source| KINDS_WITH_CREDENTIALS.contains(&source.kind));
    let inaccessible = sources.filter_map(|source| {
        let (_, error) = source.error.as_ref()?;
        Some((source.name.clone(), JobFault::from_source_error(error)?))
    });
    inaccessible.collect()
}

/// Adds the sources of a rollout's `candidate` to `spec`, so that discovery also finds the servers that the canaries
/// need. Nodes that do not run the candidate ignore those servers. A backend that already has sources in `spec` is left
/// unchanged.
fn add_sources(spec: &mut Spec, candidate: &Spec) {
    let candidate_backends = candidate.backends.iter();
    for backend in candidate_backends.filter(|backend| !backend.sources.is_empty()) {
        let mut backends = spec.backends.iter_mut();
        match backends.find(|existing| existing.name == backend.name) {
            Some(existing) if existing.sources.is_empty() => *existing = backend.clone(),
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
    fn candidate_adds_sources_only_to_backends_without_any() {
        let read = |text: &str| spec::load(text).unwrap().spec;
        let source = |path: &str| format!("sources: [{{file: {{path: {path}}}}}]");
        let mut current = read(&format!(
            "version: 1\nbackends: [{{name: static}}, {{name: discovered, {}}}]",
            source("/a")
        ));
        let candidate = read(&format!(
            "version: 1\nbackends: [{{name: static, {0}}}, {{name: discovered, {0}}}, {{name: new, {0}}}, {{name: plain}}]",
            source("/b")
        ));
        let original = current.backends[1].clone();
        add_sources(&mut current, &candidate);
        let names = current.backends.iter().map(|backend| backend.name.as_str());
        assert_eq!(names.collect::<Vec<_>>(), ["static", "discovered", "new"]);
        assert_eq!(current.backends[0], candidate.backends[0]);
        assert_eq!(current.backends[1], original);
    }
}
