//! `/getBackends`: the states of a backend's servers, on one node or across the fleet. States use HAProxy's names, as
//! lb-agent did, or ELB's (Elastic Load Balancing API, `InstanceState`).
//!
//! A server is in service if HAProxy sends it new traffic. For the fleet, that must hold on every node, and the request
//! fails if any node does not respond.

use std::collections::{BTreeMap, BTreeSet};

use hafleet_query::statistics::{Columns, Row};
use hafleet_query::{Asked, Missing, Part, RowKind, Selection, ServerState, Wanted};
use http::StatusCode;
use serde::{Deserialize, Serialize};

use super::answer::Refusal;

/// Returns the request for the statistics of `backends` and their servers, which each node must supply.
pub fn wanted(backends: BTreeSet<String>) -> Wanted {
    let mut columns = Columns::default();
    let check_columns = ["check_desc", "last_chk"];
    for column in ServerState::COLUMNS.into_iter().chain(check_columns) {
        columns.want(column);
    }
    Wanted {
        table: Some(Selection {
            kinds: [RowKind::Backend, RowKind::Server].into(),
            columns,
            proxies: Some(backends),
        }),
        ..Wanted::default()
    }
}

/// A server in lb-agent's response format.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub(crate) struct Instance {
    /// The server name.
    pub(crate) instance_id: String,
    /// The state, in the configured [`StateFormat`].
    pub(crate) state: String,
    /// The last health check result, or each node's view if the nodes disagree.
    pub(crate) description: String,
}

/// The names used to report server states.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum StateWords {
    /// HAProxy's status, such as `UP` or `DOWN 1/2`.
    #[default]
    Haproxy,
    /// ELB's states, such as `InService` or `OutOfService`. The description starts with HAProxy's status.
    Elb,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum State {
    /// The server receives new traffic.
    InService,
    OutOfService,
    /// HAProxy reported an unrecognized status.
    Unknown,
}

impl State {
    fn as_str(self) -> &'static str {
        match self {
            Self::InService => "InService",
            Self::OutOfService => "OutOfService",
            Self::Unknown => "Unknown",
        }
    }
}

impl From<ServerState> for State {
    fn from(state: ServerState) -> Self {
        match state {
            ServerState::Up | ServerState::GoingDown | ServerState::Unchecked => Self::InService,
            ServerState::GoingUp
            | ServerState::Down
            | ServerState::Untested
            | ServerState::Draining
            | ServerState::Stopping
            | ServerState::Maintenance => Self::OutOfService,
            ServerState::Unknown => Self::Unknown,
        }
    }
}

/// Returns the servers of `backend` in HAProxy's order, merged across all queried nodes.
pub(crate) fn instances(
    backend: &str,
    gathered: &Asked,
    state_format: StateWords,
) -> Result<Vec<Instance>, Refusal> {
    let unavailable = |message: String| Refusal::new(StatusCode::SERVICE_UNAVAILABLE, message);
    if !gathered.missing.is_empty() {
        let missing: Vec<_> = gathered.missing.iter().map(of_missing).collect();
        return Err(unavailable(format!("no answer without {}", missing.join("; "))));
    }
    let nodes: Vec<_> = gathered
        .parts
        .iter()
        .map(|part| Seen::of(backend, part))
        .collect();
    if nodes.is_empty() {
        return Err(unavailable("no load balancer runs an HAProxy".to_owned()));
    }
    if nodes.iter().all(|node| !node.has_backend) {
        return Err(Refusal::new(
            StatusCode::NOT_FOUND,
            format!(
                "HAProxy has no backend {backend:?}: name another one in lb_agent.default_backend of agent.toml, or give it a configuration that has it"
            ),
        ));
    }
    let mut names: Vec<&str> = Vec::new();
    for name in nodes.iter().flat_map(|node| node.order.iter().copied()) {
        if !names.contains(&name) {
            names.push(name);
        }
    }
    let names = names.into_iter();
    Ok(names.map(|name| agreed(name, &nodes, state_format)).collect())
}

fn of_missing(missing: &Missing) -> String {
    format!("{}: {}", missing.node_id, missing.reason)
}

/// One node's view of a server.
#[derive(Debug, Clone, PartialEq, Eq)]
struct Said {
    state: State,
    /// HAProxy's status, such as `UP`.
    status: String,
    /// The last health check result.
    check: String,
}

impl Said {
    fn of(row: Row<'_>) -> Self {
        let status = row.field("status").unwrap_or_default();
        let state = ServerState::of(row);
        let mut status_text = status.to_owned();
        if state == ServerState::Draining && !status.starts_with("DRAIN") {
            status_text.push_str(" with weight 0");
        }
        let check = ["check_desc", "last_chk"];
        let check: Vec<_> = check.iter().filter_map(|name| row.field(name)).collect();
        Self {
            state: state.into(),
            status: status_text,
            check: check.join(", "),
        }
    }

    /// Returns the report for a node that does not have the server.
    fn absent() -> Self {
        Self {
            state: State::OutOfService,
            status: "not there".to_owned(),
            check: String::new(),
        }
    }

    fn whole(&self) -> String {
        match self.check.as_str() {
            "" => self.status.clone(),
            check => format!("{}: {check}", self.status),
        }
    }
}

/// One node's view of the backend.
struct Seen<'a> {
    lb: &'a str,
    has_backend: bool,
    order: Vec<&'a str>,
    servers: BTreeMap<&'a str, Said>,
}

impl<'a> Seen<'a> {
    fn of(backend: &str, part: &'a Part) -> Self {
        let rows = || {
            let pages = part.table.iter();
            pages
                .flat_map(hafleet_query::Statistics::rows)
                .filter(|row| row.proxy() == backend)
        };
        let servers = || rows().filter(|row| row.kind() == RowKind::Server);
        Self {
            lb: &part.message.node_id,
            has_backend: rows().any(|row| row.kind() == RowKind::Backend),
            order: servers().map(Row::service).collect(),
            servers: servers()
                .map(|row| (row.service(), Said::of(row)))
                .collect(),
        }
    }
}

/// Merges all nodes' views of the server `name`.
fn agreed(name: &str, nodes: &[Seen<'_>], state_format: StateWords) -> Instance {
    let mut groups: Vec<(Said, Vec<&str>)> = Vec::new();
    for node in nodes {
        let report = node.servers.get(name).cloned().unwrap_or_else(Said::absent);
        match groups.iter_mut().find(|(existing, _)| *existing == report) {
            Some((_, node_ids)) => node_ids.push(node.lb),
            None => groups.push((report, vec![node.lb])),
        }
    }
    // The worst state sorts first and becomes the overall state.
    groups.sort_by_key(|(report, _)| match report.state {
        State::OutOfService => 0,
        State::Unknown => 1,
        State::InService => 2,
    });
    let (state, status) = groups.first().map_or((State::Unknown, ""), |(report, _)| {
        (report.state, report.status.as_str())
    });
    let description = match (groups.as_slice(), state_format) {
        ([(report, _)], StateWords::Haproxy) => report.check.clone(),
        ([(report, _)], StateWords::Elb) => report.whole(),
        (groups, _) => {
            let parts = groups.iter();
            let parts = parts.map(|(report, node_ids)| format!("{}: {}", node_ids.join(", "), report.whole()));
            parts.collect::<Vec<_>>().join("; ")
        }
    };
    Instance {
        instance_id: name.to_owned(),
        state: match state_format {
            StateWords::Haproxy => status.to_owned(),
            StateWords::Elb => state.as_str().to_owned(),
        },
        description,
    }
}
