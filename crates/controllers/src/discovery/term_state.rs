//! The discovery state that lasts for one leadership term.
//!
//! A *source* is a system that lists a backend's servers, such as DNS or EC2. The leader polls most sources itself.
//! Docker is the exception: each node reports the containers of its own Docker daemon to the leader.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use hafleet_discovery::{BackendState, Engine, SourceFactory, Status, kubernetes};
use hafleet_haproxy::elb;
use hafleet_model::spec::LoadedSpec;
use hafleet_model::{Document, Endpoints, NodeId, RevisionId, Term};
use hafleet_state::{Fleet, SupersededSpec};

use super::requests::ApprovalError;
use super::running_specs::RunningSpecs;
use crate::fitness::rule::JobFault;

/// The kinds of source that a node accesses with its own credentials. Access can therefore differ between nodes.
const KINDS_WITH_CREDENTIALS: [&str; 2] = ["ec2", kubernetes::KIND];

/// The specs that nodes run instead of the fleet's spec, or are about to run.
#[derive(Default)]
struct OtherSpecs {
    /// The text of the rollout's candidate.
    candidate: Option<String>,
    proposed: Vec<Arc<LoadedSpec>>,
    /// The superseded specs that nodes may still run.
    superseded: BTreeSet<SupersededSpec>,
}

impl OtherSpecs {
    fn is_same(&self, other: &Self) -> bool {
        let proposed = self.proposed.iter().map(Arc::as_ptr);
        proposed.eq(other.proposed.iter().map(Arc::as_ptr))
            && self.candidate == other.candidate
            && self.superseded == other.superseded
    }

    /// Passes the specs to `engine`, and skips those that this node cannot read.
    fn load_into(&self, engine: &mut Engine, fleet: &Fleet) {
        let candidate = self.candidate.iter();
        let candidate = candidate.filter_map(|text| fleet.specs.read_text(text).ok());
        let superseded = self
            .superseded
            .iter()
            .filter_map(|spec| fleet.specs.read_text(&fleet.superseded_text(*spec)?).ok());
        let upcoming = self.proposed.iter().cloned().chain(candidate);
        let expand = |loaded: Arc<LoadedSpec>| elb::expanded(&loaded.spec).into_owned();
        engine.set_other_specs(
            upcoming.map(expand).collect(),
            superseded.map(expand).collect(),
        );
    }
}

/// The discovery [`Engine`] and the specs that it is configured with. Dropped when this node stops being the leader.
pub(super) struct TermState {
    pub(super) term: Term,
    pub(super) engine: Engine,
    /// The revision of the spec that the engine is configured with.
    pub(super) spec: Option<RevisionId>,
    others: OtherSpecs,
    pub(super) running_specs: RunningSpecs,
}

impl TermState {
    pub(super) fn new(fleet: &Fleet, term: Term, source_factory: Arc<dyn SourceFactory>) -> Self {
        Self {
            term,
            engine: Engine::new(fleet.name.as_str(), fleet.node.clone(), source_factory),
            spec: None,
            others: OtherSpecs::default(),
            running_specs: RunningSpecs::default(),
        }
    }

    /// Configures the engine with the sources of the spec in `document` and of all [`OtherSpecs`].
    pub(super) fn configure(
        &mut self,
        document: &Document,
        candidate: Option<String>,
        proposed: Vec<Arc<LoadedSpec>>,
        fleet: &Fleet,
    ) -> Result<(), String> {
        if self.spec != Some(document.revision_id()) {
            let loaded = fleet
                .specs
                .read(document)
                .map_err(|error| error.to_string())?;
            let spec = elb::expanded(&loaded.spec);
            self.engine.set_spec(&spec);
            self.running_specs.set_newest(document.revision(), &spec);
            self.spec = Some(document.revision_id());
        }
        let others = OtherSpecs {
            candidate,
            proposed,
            superseded: self.running_specs.update(&fleet.view()),
        };
        if !self.others.is_same(&others) {
            others.load_into(&mut self.engine, fleet);
            self.others = others;
        }
        Ok(())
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
        let backends = &self.engine.evaluation().backends;
        let Some(status) = backends.get(backend) else {
            let known = backends.keys().cloned().collect();
            return Err(ApprovalError::UnknownBackend { known });
        };
        let removals: Vec<_> = match &status.state {
            BackendState::Deferred(deferred) => deferred.items.iter().cloned().collect(),
            BackendState::InSync | BackendState::Waiting(_) | BackendState::Unready(_) => {
                Vec::new()
            }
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
        for node in nodes.difference(members) {
            self.engine.forget(node);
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
