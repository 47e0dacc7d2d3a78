//! Checks that a node's backends lose servers only for a valid reason (I22).
//!
//! The reasons come from the true state, so the node itself need not know them yet. For example, a node may receive the
//! endpoints that follow a spec change before it receives that spec.

use std::collections::{BTreeMap, BTreeSet};

use hafleet_model::endpoints::effective_spec;
use hafleet_model::{AgentPorts, DocumentKind, RevisionId, Spec};

use crate::checker::CheckResult;
use crate::discovery::{DiscoveryInputs, parse_spec, uses_source_of};
use crate::node::NodeProcess;

#[derive(Debug, Default)]
pub(crate) struct DiscoveryChecker {
    /// Every spec that any node has stored.
    specs: BTreeMap<RevisionId, Spec>,
    /// For each revision of the endpoints, its writer and the spec from which it was computed. The spec is unknown if
    /// the writer lost power during the write.
    origins: BTreeMap<RevisionId, (usize, Option<RevisionId>)>,
    /// Each node's state at its last check.
    nodes: BTreeMap<usize, NodeServers>,
}

#[derive(Debug)]
struct NodeServers {
    spec: RevisionId,
    endpoints: RevisionId,
    /// The backend and name of each server that the node would pass to HAProxy.
    servers: BTreeSet<(String, String)>,
}

impl DiscoveryChecker {
    pub(crate) fn check_step(
        &mut self,
        node: usize,
        process: &NodeProcess,
        inputs: &DiscoveryInputs,
    ) -> CheckResult {
        let Some(current) = self.changed_servers(node, process) else {
            return Ok(());
        };
        if let Some(previous) = self.nodes.get(&node) {
            // Only a spec change since the previous endpoints were computed can explain a loss.
            let (_, previous_origin) = self.origins[&previous.endpoints];
            let relevant_specs = self.specs.iter();
            let relevant_specs = relevant_specs
                .filter(|(id, _)| Some(**id) >= previous_origin || **id == current.spec);
            let is_explained = |(backend, server): &(String, String)| {
                let mut specs = relevant_specs.clone();
                inputs.was_removal_read(server)
                    || specs.any(|(_, spec)| !uses_source_of(spec, backend, server))
            };
            let mut lost = previous.servers.difference(&current.servers);
            if let Some((backend, server)) = lost.find(|lost| !is_explained(lost)) {
                let message = format!(
                    "n{node} lost server {server} of backend {backend}, although no read of its source reported the \
                     removal and no spec change removed the source: endpoints {} replaced {}",
                    self.describe(current.endpoints),
                    self.describe(previous.endpoints),
                );
                return Err(("I22", message));
            }
        }
        self.nodes.insert(node, current);
        Ok(())
    }

    /// Records the node's documents. Returns the node's servers if it has both documents, and either has changed.
    fn changed_servers(&mut self, node: usize, process: &NodeProcess) -> Option<NodeServers> {
        let endpoints = process.documents.newest(DocumentKind::Endpoints);
        let endpoints = endpoints.map(|endpoints| endpoints.revision_id());
        if let Some(id) = endpoints {
            // The first node to store a revision is its writer.
            let origin = (node, process.endpoints_spec);
            self.origins.entry(id).or_insert(origin);
        }
        let document = process.documents.newest(DocumentKind::Spec)?;
        let spec_id = document.revision_id();
        let spec = self.specs.entry(spec_id);
        let spec = spec.or_insert_with(|| parse_spec(&document));
        let endpoints = endpoints?;
        let previous = self.nodes.get(&node);
        if previous.is_some_and(|old| (old.spec, old.endpoints) == (spec_id, endpoints)) {
            return None;
        }

        let (zone, agents) = (None, AgentPorts::default());
        let (merged, _) = process.endpoints();
        let effective = effective_spec(spec.clone(), &merged, zone, &agents);
        let servers = effective.backends.iter().flat_map(|backend| {
            let servers = backend.servers.iter();
            servers.map(|server| (backend.name.clone(), server.name.clone()))
        });
        Some(NodeServers {
            spec: spec_id,
            endpoints,
            servers: servers.collect(),
        })
    }

    fn describe(&self, endpoints: RevisionId) -> String {
        let (writer, spec) = self.origins[&endpoints];
        let spec = spec.map_or_else(|| "unknown".to_owned(), |spec| spec.revision.to_string());
        format!("{} (by n{writer}, from spec {spec})", endpoints.revision)
    }
}
