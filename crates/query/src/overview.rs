//! Nodes, backends and servers as each load balancer sees them, by one question: what screens over a fleet show.

use serde::Serialize;
use serde_json::Value;

use crate::statistics::{self, Figures, RowKind};
use crate::{Evaluation, Expression, ExpressionError, Missing, ServerState};

/// A fleet at one moment.
#[derive(Debug, Clone, Default, PartialEq, Serialize)]
pub struct Overview {
    /// Those that answered, by their ids.
    pub nodes: Vec<NodeView>,
    /// Nodes that did not answer.
    pub missing: Vec<Missing>,
}

/// What one node says.
#[derive(Debug, Clone, Default, PartialEq, Serialize)]
pub struct NodeView {
    /// Its id.
    pub id: String,
    /// Its zone; empty if it has none.
    pub zone: String,
    /// Whether it leads.
    pub leader: bool,
    /// Whether it is drained.
    pub drained: bool,
    /// The revision that its HAProxy runs.
    pub applied_revision: String,
    /// The version of its HAProxy.
    pub version: String,
    /// Why it does not run the newest one; empty if it does.
    pub problem: String,
    /// Connections, requests and errors of its clients.
    pub traffic: Traffic,
    /// Its backends.
    pub backends: Vec<BackendView>,
    /// Their servers.
    pub servers: Vec<ServerView>,
}

/// A backend on one node.
#[derive(Debug, Clone, Default, PartialEq, Serialize)]
pub struct BackendView {
    /// Its name.
    pub name: String,
    /// HAProxy's word for its state.
    pub status: String,
    /// Its figures.
    pub traffic: Traffic,
}

/// A server on one node.
#[derive(Debug, Clone, Default, PartialEq, Serialize)]
pub struct ServerView {
    /// Its backend.
    pub backend: String,
    /// Its name.
    pub name: String,
    /// Whether it serves only when others do not.
    pub backup: bool,
    /// HAProxy's words for its state; `not checked yet` while its first check is still to come.
    pub status: String,
    /// HAProxy's word for its last check.
    pub check: String,
    /// What that said, in full: `Layer4 connection problem: Connection refused`.
    pub detail: String,
    /// For how many seconds it has been in its state.
    pub seconds: u64,
    /// Its weight now.
    pub weight: u64,
    /// Its figures.
    pub traffic: Traffic,
}

/// Figures that can be summed.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize)]
pub struct Traffic {
    /// Sessions now; of a node, connections of clients.
    pub sessions: u64,
    /// Those that wait.
    pub queue: u64,
    /// Those that were new in the last second; of a node, requests of clients.
    pub rate: u64,
    /// Requests that have failed, each once. Those of backends and servers are counted since HAProxy's last reload.
    pub errors: u64,
}

impl Traffic {
    /// Adds those of another one.
    pub fn add(&mut self, other: Self) {
        self.sessions = self.sessions.saturating_add(other.sessions);
        self.queue = self.queue.saturating_add(other.queue);
        self.rate = self.rate.saturating_add(other.rate);
        self.errors = self.errors.saturating_add(other.errors);
    }

    /// Of a backend or server.
    fn of(kind: RowKind, cells: &[String]) -> Option<Self> {
        let number = numbers(cells)?;
        let of = |column| number(column).unwrap_or_default();
        Some(Self {
            sessions: of("scur"),
            queue: of("qcur"),
            rate: of("rate"),
            errors: statistics::errors(kind, &number),
        })
    }
}

/// The columns of rows that are asked for, each as a cell that is empty where HAProxy says nothing.
const COLUMNS: [&str; 7] = [
    "scur", "qcur", "rate", "req_rate", "hrsp_5xx", "econ", "eresp",
];

/// The number in each column of [`COLUMNS`].
fn numbers(cells: &[String]) -> Option<impl Fn(&str) -> Option<u64>> {
    let cells: &[String; COLUMNS.len()] = cells.try_into().ok()?;
    Some(move |column: &str| {
        let place = COLUMNS.iter().position(|known| *known == column)?;
        cells.get(place)?.parse().ok()
    })
}

impl Overview {
    /// The question whose answer [`Overview::of`] reads. Agents of all versions know it.
    ///
    /// # Errors
    /// Never, unless columns have got other names.
    pub fn question() -> Result<Expression, ExpressionError> {
        Self::question_with("'', '', ''")
    }

    /// The same with the requests and errors of processes that finish or have ended. Agents of earlier versions refuse it.
    ///
    /// # Errors
    /// As [`Self::question`].
    pub fn question_over_reloads() -> Result<Expression, ExpressionError> {
        let figure = |name| format!("has(lb.{name}) ? string(lb.{name}) : ''");
        let figures = ["connections", "request_rate", "errors"].map(figure);
        Self::question_with(&figures.join(", "))
    }

    fn question_with(figures: &str) -> Result<Expression, ExpressionError> {
        let cells = |row: &str| {
            let cell = |column| format!("has({row}.{column}) ? string({row}.{column}) : ''");
            COLUMNS.map(cell).join(", ")
        };
        let text = format!(
            "lbs.map(lb, [['node', lb.id, lb.zone, lb.leader ? '1' : '', lb.drained ? '1' : '', lb.applied_revision, \
             has(lb.info.Version) ? lb.info.Version : '', lb.apply_error, string(lb.old_connections), {figures}]] \
             + lb.frontends.map(f, ['frontend', {of_frontend}]) \
             + lb.backends.map(b, ['backend', b.name, b.status, {of_backend}]) \
             + lb.servers.map(s, ['server', s.backend, s.name, s.backup ? '1' : '', s.status, \
             has(s.check_status) ? s.check_status : '', has(s.check_desc) ? s.check_desc : '', \
             has(s.last_chk) ? s.last_chk : '', string(has(s.lastchg) ? s.lastchg : 0), \
             string(has(s.weight) ? s.weight : 0), {of_server}]))",
            of_frontend = cells("f"),
            of_backend = cells("b"),
            of_server = cells("s"),
        );
        Expression::compile(&text)
    }

    /// Reads the value of [`Overview::question`].
    ///
    /// # Errors
    /// Why there is none, in words.
    pub fn of(evaluation: Evaluation) -> Result<Self, String> {
        let value = evaluation.outcome.map_err(|words| {
            let missing = evaluation.missing.first();
            let reason =
                missing.map(|missing| format!(" ({}: {})", missing.node_id, missing.reason));
            format!("{words}{}", reason.unwrap_or_default())
        })?;
        let nodes = nodes(value).ok_or("the agent's response has an unknown format")?;
        Ok(Self {
            nodes,
            missing: evaluation.missing,
        })
    }
}

fn nodes(value: Value) -> Option<Vec<NodeView>> {
    let lbs: Vec<Vec<Vec<String>>> = serde_json::from_value(value).ok()?;
    lbs.iter()
        .map(|rows| node(rows))
        .collect::<Option<Vec<_>>>()
        .map(|mut nodes| {
            nodes.sort_by(|one, other| one.id.cmp(&other.id));
            nodes
        })
}

fn node(rows: &[Vec<String>]) -> Option<NodeView> {
    let (first, rows) = rows.split_first()?;
    let [
        kind,
        id,
        zone,
        leader,
        drained,
        revision,
        version,
        problem,
        old_connections,
        connections,
        request_rate,
        errors,
    ] = first.as_slice()
    else {
        return None;
    };
    let mut node = NodeView {
        id: id.clone(),
        zone: zone.clone(),
        leader: !leader.is_empty(),
        drained: !drained.is_empty(),
        applied_revision: revision.clone(),
        version: version.clone(),
        problem: problem.clone(),
        ..NodeView::default()
    };
    // Of the process that serves.
    let mut figures = Figures::default();
    for row in rows {
        let (kind, cells) = row.split_first()?;
        match kind.as_str() {
            "frontend" => figures.add_row(RowKind::Frontend, numbers(cells)?),
            "backend" => {
                let (words, cells) = cells.split_at_checked(2)?;
                figures.add_row(RowKind::Backend, numbers(cells)?);
                node.backends.push(backend(words, cells)?);
            }
            "server" => node.servers.push(server(cells)?),
            _ => return None,
        }
    }
    let old: u64 = old_connections.parse().ok()?;
    // Agents of earlier versions tell no more than their rows do.
    node.traffic = Traffic {
        sessions: connections.parse().unwrap_or(figures.connections + old),
        queue: 0,
        rate: request_rate.parse().unwrap_or(figures.request_rate),
        errors: errors.parse().unwrap_or(figures.errors),
    };
    (kind == "node").then_some(node)
}

fn backend(words: &[String], cells: &[String]) -> Option<BackendView> {
    let [name, status] = words else { return None };
    Some(BackendView {
        name: name.clone(),
        status: status.clone(),
        traffic: Traffic::of(RowKind::Backend, cells)?,
    })
}

fn server(cells: &[String]) -> Option<ServerView> {
    let (words, cells) = cells.split_at_checked(9)?;
    let [
        backend,
        name,
        backup,
        status,
        check,
        description,
        last,
        seconds,
        weight,
    ] = words
    else {
        return None;
    };
    let is_told = status.starts_with("UP") || status.starts_with("DOWN");
    let status = match is_told && statistics::is_untested(check) {
        true => ServerState::Untested.as_str(),
        false => status,
    };
    let said = [description, last].map(String::as_str);
    let said = said.into_iter().filter(|words| !words.is_empty());
    Some(ServerView {
        backend: backend.clone(),
        name: name.clone(),
        backup: !backup.is_empty(),
        status: status.to_owned(),
        check: check.clone(),
        detail: said.collect::<Vec<_>>().join(": "),
        seconds: seconds.parse().ok()?,
        weight: weight.parse().ok()?,
        traffic: Traffic::of(RowKind::Server, cells)?,
    })
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn of(value: Value) -> Result<Overview, String> {
        Overview::of(Evaluation {
            outcome: Ok(value),
            asked: 1,
            missing: Vec::new(),
        })
    }

    /// A load balancer that has `figures` of its own.
    fn lb(figures: [&str; 3]) -> Value {
        let [connections, rate, errors] = figures;
        json!([[
            [
                "node",
                "n1",
                "a",
                "1",
                "",
                "1.1",
                "3.2.1",
                "",
                "2",
                connections,
                rate,
                errors
            ],
            ["frontend", "5", "", "4", "30", "2", "", ""],
            ["frontend", "1", "", "3", "0", "", "", ""],
            ["backend", "app", "UP", "3", "0", "30", "", "2", "1", "1"],
            ["backend", "plain", "UP", "1", "0", "3", "", "", "1", "0"],
            [
                "server", "app", "s1", "", "UP", "L7OK", "fine", "200", "9", "100", "2", "0", "20",
                "", "0", "1", "1"
            ],
        ]])
    }

    #[test]
    fn the_question_is_one_and_its_answer_is_read() {
        Overview::question().unwrap();
        Overview::question_over_reloads().unwrap();
        let found = of(lb(["9", "40", "7"])).unwrap();
        let node = &found.nodes[0];
        assert!(node.leader && !node.drained);
        let traffic = node.traffic;
        assert_eq!((traffic.sessions, traffic.rate, traffic.errors), (9, 40, 7));
        let of_rows = |traffic: Traffic| (traffic.sessions, traffic.rate, traffic.errors);
        assert_eq!(of_rows(node.backends[0].traffic), (3, 30, 2));
        assert_eq!(of_rows(node.servers[0].traffic), (2, 20, 2));
        assert_eq!(node.servers[0].detail, "fine: 200");
        assert_eq!(node.servers[0].weight, 100);
        for value in [
            json!(1),
            json!([[["node"]]]),
            json!([[["server", "a"]]]),
            json!([[[]]]),
        ] {
            assert!(of(value).is_err());
        }
        let nobody = Evaluation {
            outcome: Err("1 of 1 load balancers did not respond: n1".into()),
            asked: 1,
            missing: Vec::new(),
        };
        let words = Overview::of(nobody).unwrap_err();
        assert!(words.contains("did not respond"));
    }

    #[test]
    fn agents_of_earlier_versions_tell_by_their_rows() {
        let traffic = of(lb(["", "", ""])).unwrap().nodes[0].traffic;
        assert_eq!((traffic.sessions, traffic.rate, traffic.errors), (8, 33, 3));
    }
}
