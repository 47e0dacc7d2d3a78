//! Finds the *old processes* that still use a server. These HAProxy processes were replaced by a reload, and are
//! draining their connections. HAProxy does not apply drains or maintenance to them.

use std::collections::BTreeMap;
use std::time::Duration;

use futures_util::future::join_all;
use hafleet_api::v1;
use hafleet_query::checks::pluralize;

use crate::client::Client;
use crate::print::truncated_list;

const NODE_TIMEOUT: Duration = Duration::from_secs(2);

/// The old processes of the load balancers, with their use of one backend.
#[derive(Debug, Clone, Default, PartialEq)]
pub(crate) struct OldProcesses {
    by_node: BTreeMap<String, Vec<v1::OldProcess>>,
    /// The nodes that did not respond.
    pub(crate) missing: Vec<String>,
}

impl OldProcesses {
    /// Queries `nodes` concurrently.
    pub(crate) async fn query(client: &Client, nodes: &[String], backend: &str) -> Self {
        let details = nodes.iter().map(async |node_id| {
            let message = v1::GetNodeRequest {
                node_id: node_id.clone(),
                backend: backend.to_owned(),
                ..Default::default()
            };
            let request = client.request_with_timeout(message, NODE_TIMEOUT);
            client.admin.clone().get_node(request).await
        });
        let mut found = Self::default();
        for (node, detail) in nodes.iter().zip(join_all(details).await) {
            match detail {
                Ok(detail) => {
                    found
                        .by_node
                        .insert(node.clone(), detail.into_inner().old_processes);
                }
                Err(_) => found.missing.push(node.clone()),
            }
        }
        found
    }

    /// Returns the current and queued sessions of `server` in all old processes.
    pub(crate) fn sessions(&self, server: &str) -> u64 {
        let processes = self.by_node.values().flatten();
        let uses = processes.filter_map(|process| process.backend.as_ref()?.servers.get(server));
        uses.map(|used| used.sessions).sum()
    }

    /// Describes the client connections through which requests can still reach `server`, although it is out of service.
    /// Returns `None` if there are none.
    pub(crate) fn describe_exposure(&self, server: &str) -> Option<String> {
        let exposed = |process: &v1::OldProcess| match &process.backend {
            Some(backend) => backend
                .servers
                .get(server)
                .map_or(0, |used| used.idle_connections),
            // The agent cannot query the process, so any of its connections may use the server.
            None => u64::from(process.connections),
        };
        let (mut nodes, mut total) = (Vec::new(), 0);
        for (node, processes) in &self.by_node {
            if let connections @ 1.. = processes.iter().map(exposed).sum::<u64>() {
                nodes.push(node.clone());
                total += connections;
            }
        }
        (total > 0).then(|| {
            format!(
                "drains and maintenance do not reach old HAProxy processes, and {} to those on {} may still use the server",
                pluralize(total, "client connection"),
                truncated_list(&nodes)
            )
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn all_connections_of_an_unqueried_process_may_use_a_server() {
        let used = v1::OldServer {
            sessions: 1,
            idle_connections: 2,
        };
        let process = |backend| v1::OldProcess {
            connections: 7,
            backend,
            ..v1::OldProcess::default()
        };
        let queried = process(Some(v1::OldBackend {
            servers: [("s1".to_owned(), used)].into(),
        }));
        let mut old = OldProcesses::default();
        old.by_node.insert("lb1".to_owned(), vec![queried]);
        assert_eq!((old.sessions("s1"), old.sessions("s2")), (1, 0));
        assert_eq!(old.describe_exposure("s2"), None);
        old.by_node.insert("lb2".to_owned(), vec![process(None)]);
        let exposure = old.describe_exposure("s1").unwrap();
        assert!(
            exposure.contains("9 client connections to those on lb1, lb2"),
            "{exposure}"
        );
    }
}
