//! `hafleet backend list`: shows the state of each backend in the running HAProxy processes.

use std::collections::{BTreeMap, HashMap};

use hafleet_query::overview::NodeView;
use serde::Serialize;

use super::server_list;
use crate::failure::Failure;
use crate::options::Target;
use crate::print::{self, Printer, Tone, plain};

#[derive(Debug, Serialize)]
struct BackendState {
    load_balancer: String,
    backend: String,
    /// The status in HAProxy's statistics. It is `UP` for a backend without servers.
    status: String,
    servers: usize,
    /// Servers that pass their health check or have none, and are not drained or in maintenance.
    servers_up: usize,
    sessions: u64,
}

pub(super) async fn list(target: &Target, printer: Printer) -> Result<(), Failure> {
    let overview = server_list::fetch_overview(target).await?;
    let states: Vec<_> = overview.nodes.iter().flat_map(backend_states).collect();
    printer.print(&states, |states| table(states, overview.nodes.len()))
}

fn backend_states(node: &NodeView) -> Vec<BackendState> {
    // For each backend: the number of servers, and the number that are up.
    let mut counts: HashMap<&str, (usize, usize)> = HashMap::new();
    for server in &node.servers {
        let (total, up) = counts.entry(server.backend.as_str()).or_default();
        *total += 1;
        *up += usize::from(server.is_up());
    }

    // Omit the backends that hafleet generates only to hold a stick table.
    let backends = node.backends.iter().filter(|backend| {
        let has_servers = counts.contains_key(backend.name.as_str());
        !backend.is_stick_table(has_servers)
    });
    let states = backends.map(|backend| {
        let count = counts.get(backend.name.as_str());
        let (servers, servers_up) = count.copied().unwrap_or_default();
        BackendState {
            load_balancer: node.id.clone(),
            backend: backend.name.clone(),
            status: backend.status.clone(),
            servers,
            servers_up,
            sessions: backend.traffic.sessions,
        }
    });
    states.collect()
}

/// Formats one row per backend. If the load balancers report different states for a backend, each state gets a row.
fn table(states: &[BackendState], node_count: usize) -> String {
    if states.is_empty() {
        return "no backends".to_owned();
    }
    let mut groups: BTreeMap<_, Vec<&BackendState>> = BTreeMap::new();
    for state in states {
        let key = (
            state.backend.as_str(),
            state.status.as_str(),
            state.servers_up,
            state.servers,
        );
        groups.entry(key).or_default().push(state);
    }
    let rows = groups
        .into_iter()
        .map(|((backend, status, up, total), group)| {
            let (status, tone) = match (total, up) {
                (0, _) => ("no servers", Tone::Warning),
                (_, 0) => (status, Tone::Bad),
                _ if up < total => (status, Tone::Warning),
                _ => (status, Tone::Good),
            };
            let sessions: u64 = group.iter().map(|state| state.sessions).sum();
            let nodes: Vec<_> = group
                .iter()
                .map(|state| state.load_balancer.clone())
                .collect();
            let seen_by = match nodes.len() == node_count {
                true => "all".to_owned(),
                false => print::truncated_list(&nodes),
            };
            vec![
                plain(backend),
                (status.to_owned(), tone),
                plain(format!("{up} of {total}")),
                plain(sessions.to_string()),
                plain(seen_by),
            ]
        });
    let header = ["backend", "state", "servers up", "sessions", "seen by"];
    print::table(&header, rows.collect())
}

#[cfg(test)]
mod tests {
    use hafleet_query::overview::{BackendView, ServerView};

    use super::*;

    /// Creates a node whose only backend, `site`, is `UP` and has one server for each of `statuses`.
    fn node(id: &str, statuses: &[&str]) -> NodeView {
        let servers = statuses.iter().map(|status| ServerView {
            backend: "site".into(),
            status: (*status).to_owned(),
            ..ServerView::default()
        });
        NodeView {
            id: id.to_owned(),
            backends: vec![BackendView {
                name: "site".into(),
                status: "UP".into(),
                ..BackendView::default()
            }],
            servers: servers.collect(),
            ..NodeView::default()
        }
    }

    /// Returns the table's rows, with the columns: backend, state, servers up, sessions and seen by.
    fn rows(nodes: &[NodeView]) -> Vec<String> {
        let states: Vec<_> = nodes.iter().flat_map(backend_states).collect();
        let text = table(&states, nodes.len());
        let rows = text.lines().skip(1);
        rows.map(|row| row.split_whitespace().collect::<Vec<_>>().join(" "))
            .collect()
    }

    #[test]
    fn load_balancers_that_agree_share_a_row() {
        let statuses = ["UP", "UP 1/3", "no check", "DRAIN", "MAINT", "DOWN"];
        let nodes = [node("lb1", &statuses), node("lb2", &statuses)];
        assert_eq!(rows(&nodes), ["site UP 3 of 6 0 all"]);
        let nodes = [node("lb1", &["UP", "DOWN"]), node("lb2", &["UP", "UP"])];
        assert_eq!(
            rows(&nodes),
            ["site UP 1 of 2 0 lb1", "site UP 2 of 2 0 lb2"]
        );
    }

    #[test]
    fn generated_stick_table_backends_are_omitted() {
        let mut node = node("lb1", &["UP"]);
        node.backends.push(BackendView {
            name: "web:limit:0".into(),
            ..BackendView::default()
        });
        assert_eq!(rows(&[node]), ["site UP 1 of 1 0 all"]);
    }

    #[test]
    fn backend_without_servers_is_not_shown_as_up() {
        assert_eq!(rows(&[node("lb1", &[])]), ["site no servers 0 of 0 0 all"]);
    }
}
