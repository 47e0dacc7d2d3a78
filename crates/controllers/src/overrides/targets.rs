//! The nodes, servers and conflicts that an override can refer to, and suggestions for unknown names.

use std::collections::{BTreeMap, BTreeSet};

use hafleet_haproxy::RenderedConfig;
use hafleet_haproxy::runtime::AdminState;
use hafleet_kit::abridged;
use hafleet_kit::suggest::by_similarity;
use hafleet_model::overrides::{Removal, ServerPath};
use hafleet_model::{DocumentKind, NodeId, RevisionId};

const MAX_SUGGESTIONS: usize = 5;

#[derive(Debug, Default)]
pub(crate) struct OverrideTargets {
    /// All nodes, including removed nodes that are still live.
    pub(crate) nodes: Vec<KnownNode>,
    pub(crate) servers: KnownServers,
    /// The conflicting revisions, including dismissed ones.
    pub(crate) conflicts: Vec<(DocumentKind, RevisionId)>,
    /// The server that the current request sets to `ready`. This is `Some` only if that server was already disabled
    /// when the agent took over (*adopted*) a running HAProxy.
    pub(crate) disabled_before_adoption: Option<ServerPath>,
}

#[derive(Debug)]
pub(crate) struct KnownNode {
    pub(crate) id: NodeId,
    pub(crate) generation: u64,
    pub(crate) is_live: bool,
}

impl OverrideTargets {
    pub(crate) fn node(&self, id: &NodeId) -> Option<&KnownNode> {
        self.nodes.iter().find(|node| node.id == *id)
    }

    pub(crate) fn has_other_live_node(
        &self,
        node: &NodeId,
        removed: &BTreeMap<NodeId, Removal>,
    ) -> bool {
        let mut nodes = self.nodes.iter();
        nodes.any(|other| other.id != *node && other.is_live && !removed.contains_key(&other.id))
    }
}

/// The servers from the spec, discovery, raw text and templates, grouped by backend.
#[derive(Debug, Clone, Default)]
pub(crate) struct KnownServers {
    by_backend: BTreeMap<String, BTreeSet<String>>,
    /// The servers defined in raw text or a template, whose weight hafleet does not manage.
    raw: BTreeSet<ServerPath>,
    /// The raw servers whose line has `disabled`.
    disabled: BTreeSet<ServerPath>,
}

impl KnownServers {
    pub(crate) fn from_rendered(rendered: &RenderedConfig) -> Self {
        let servers = rendered.servers();
        let servers = servers.map(|server| (&*server.backend, &*server.name));
        let raw = rendered.raw_servers().iter();
        let raw = raw.map(|server| (server.backend.as_str(), server.name.as_str()));
        let mut known = Self::default();
        for (backend, name) in servers.chain(raw) {
            let servers = known.by_backend.entry(backend.to_owned()).or_default();
            servers.insert(name.to_owned());
        }
        for server in rendered.raw_servers() {
            let path = ServerPath {
                backend: server.backend.clone(),
                server: server.name.clone(),
            };
            if server.configured_state == AdminState::Maint {
                known.disabled.insert(path.clone());
            }
            known.raw.insert(path);
        }
        known
    }

    pub(crate) fn merge(&mut self, others: Self) {
        // The first configuration that defines a server decides whether it is disabled.
        for path in others.disabled {
            let known = self.by_backend.get(&path.backend);
            if !known.is_some_and(|names| names.contains(&path.server)) {
                self.disabled.insert(path);
            }
        }
        for (backend, servers) in others.by_backend {
            self.by_backend.entry(backend).or_default().extend(servers);
        }
        self.raw.extend(others.raw);
    }

    #[cfg(test)]
    pub(crate) fn from_names(backend: &str, names: &[&str]) -> Self {
        let names = names.iter().map(|name| (*name).to_owned());
        Self {
            by_backend: [(backend.to_owned(), names.collect())].into(),
            ..Default::default()
        }
    }

    pub(crate) fn is_disabled(&self, path: &ServerPath) -> bool {
        self.disabled.contains(path)
    }

    pub(crate) fn is_raw(&self, path: &ServerPath) -> bool {
        self.raw.contains(path)
    }

    /// Returns an error message with suggestions if there is no server at `path`.
    pub(crate) fn describe_missing(&self, path: &ServerPath) -> Option<String> {
        let ServerPath { backend, server } = path;
        let Some(servers) = self.by_backend.get(backend) else {
            let suggestions = suggest(backend, self.by_backend.keys().map(String::as_str));
            return Some(match suggestions.as_str() {
                "" => format!(
                    "there is no backend {backend} with servers; servers from `server-template` lines are not supported"
                ),
                names => {
                    format!("there is no backend {backend} with servers; known backends: {names}")
                }
            });
        };
        let names = suggest(server, servers.iter().map(String::as_str));
        let exists = servers.contains(server);
        (!exists)
            .then(|| format!("backend {backend} has no server {server}; its servers are {names}"))
    }
}

/// Formats a list of the `names` that are most similar to `requested`.
pub(crate) fn suggest<'a>(requested: &str, names: impl Iterator<Item = &'a str>) -> String {
    abridged(by_similarity(requested, names), MAX_SUGGESTIONS)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn known() -> KnownServers {
        let servers = (1..=8).map(|number| format!("web{number}"));
        KnownServers {
            by_backend: [("shop".to_owned(), servers.collect())].into(),
            ..Default::default()
        }
    }

    #[test]
    fn unknown_name_suggests_similar_names() {
        let describe = |path: &str| known().describe_missing(&path.parse().unwrap());
        assert_eq!(describe("shop/web3"), None);
        let message = describe("shop/web33").unwrap();
        assert!(message.contains("its servers are web3, "), "{message}");
        assert!(message.contains("and 3 more"), "{message}");
        let message = describe("shp/web3").unwrap();
        assert!(message.contains("no backend shp") && message.contains("known backends: shop"));
        let message = KnownServers::default().describe_missing(&"a/b".parse().unwrap());
        assert!(message.unwrap().contains("server-template"));
    }
}
