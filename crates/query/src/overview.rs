//! A single query that returns every node's view of its backends and servers. `hafleet top` and the dashboard display
//! the result.
//!
//! The query is a CEL expression. For each node, it returns a list of *rows*: one for the node itself, and one for each
//! frontend, backend and server. A row is a list of strings, called *cells*, which this module parses. Evaluating the
//! expression is expensive in a large fleet, so [`Overview::from_answer`] can also take the cells directly from the
//! nodes' partial results.

use std::time::Duration;

use serde::Serialize;
use serde_json::Value;

use crate::performance::{Counters, Performance};
use crate::statistics::{self, RowKind, TrafficTotals};
use crate::{
    Evaluation, Expression, ExpressionError, LastCheck, Missing, PartialResult, ServerState, v1,
};

#[derive(Debug, Clone, Default, PartialEq, Serialize)]
pub struct Overview {
    /// The nodes that responded, sorted by ID.
    pub nodes: Vec<NodeView>,
    /// The nodes that did not respond.
    pub missing: Vec<Missing>,
}

#[derive(Debug, Clone, Default, PartialEq, Serialize)]
pub struct NodeView {
    pub id: String,
    /// Empty if the node has no zone.
    pub zone: String,
    pub leader: bool,
    pub drained: bool,
    /// The spec revision that HAProxy runs.
    pub applied_revision: String,
    pub version: String,
    /// The error that prevents the node from applying the latest spec, or an empty string.
    pub problem: String,
    /// The PID of the current HAProxy process. The uptime and all backend and server counters refer to this process.
    #[serde(skip)]
    pub process_id: Option<u64>,
    #[serde(skip)]
    pub uptime_seconds: Option<u64>,
    pub traffic: Traffic,
    pub backends: Vec<BackendView>,
    pub servers: Vec<ServerView>,
}

#[derive(Debug, Clone, Default, PartialEq, Serialize)]
pub struct BackendView {
    pub name: String,
    pub status: String,
    pub traffic: Traffic,
    #[serde(skip)]
    pub counters: Counters,
    /// The recent rates and response time. These are unknown until a [`PerformanceTracker`](crate::PerformanceTracker)
    /// fills them in.
    #[serde(skip)]
    pub performance: Performance,
}

impl BackendView {
    /// Returns whether hafleet generated this backend only to hold a stick table. Such names look like `web:limit:0`.
    pub fn is_stick_table(&self, has_servers: bool) -> bool {
        self.name.contains(':') && !has_servers
    }
}

#[derive(Debug, Clone, Default, PartialEq, Serialize)]
pub struct ServerView {
    pub backend: String,
    pub name: String,
    pub backup: bool,
    /// HAProxy's `status` column, or `not checked yet` before the first health check completes.
    pub status: String,
    /// The result code of the last health check, such as `L7OK`.
    pub check: String,
    /// The status code of the response, if that check has failed because of it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub check_code: Option<u16>,
    /// The full result of that check, such as `Layer4 connection problem: Connection refused`.
    pub detail: String,
    /// The number of seconds since the server's state last changed.
    pub seconds: u64,
    /// The effective weight.
    pub weight: u64,
    /// The IP address and port. Empty if the server has none yet.
    pub address: String,
    pub traffic: Traffic,
    #[serde(skip)]
    pub counters: Counters,
    #[serde(skip)]
    pub performance: Performance,
}

impl ServerView {
    /// Returns whether HAProxy considers the server up. This includes a server without health checks (`no check`), and
    /// a server that has failed too few checks to be marked down (`UP 1/3`).
    pub fn is_up(&self) -> bool {
        self.status.starts_with("UP") || self.status == "no check"
    }
}

/// Traffic counters that can be summed across nodes.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize)]
pub struct Traffic {
    /// The current sessions of a backend or server, or the current client connections of a node.
    pub sessions: u64,
    pub queue: u64,
    /// The count for the last second: new sessions of a backend or server, or client requests of a node.
    pub rate: u64,
    /// Failed requests, each counted once. For a backend or server, the count restarts when HAProxy reloads.
    pub errors: u64,
}

impl Traffic {
    pub fn add(&mut self, other: Self) {
        self.sessions = self.sessions.saturating_add(other.sessions);
        self.queue = self.queue.saturating_add(other.queue);
        self.rate = self.rate.saturating_add(other.rate);
        self.errors = self.errors.saturating_add(other.errors);
    }

    /// Parses the [`COLUMNS`] cells of a backend or server.
    fn from_cells(kind: RowKind, cells: &[&str]) -> Option<Self> {
        let number_in_column = column_lookup(cells)?;
        let value = |column| number_in_column(column).unwrap_or_default();
        Some(Self {
            sessions: value("scur"),
            queue: value("qcur"),
            rate: value("rate"),
            errors: statistics::count_errors(kind, &number_in_column),
        })
    }
}

/// The numeric columns of `show stat` that every frontend, backend and server row has. A cell is empty if HAProxy
/// reports no value.
const COLUMNS: [&str; 8] = [
    "scur", "qcur", "rate", "req_rate", "hrsp_5xx", "econ", "eresp", "stot",
];
/// Additional numeric columns that only server rows have. They follow [`COLUMNS`] in the row.
const SERVER_COLUMNS: [&str; 8] = [
    "req_tot", "qtime", "ctime", "rtime", "lastsess", "wretr", "wredis", "cli_abrt",
];

/// The columns that follow a server's backend and name in its row.
const SERVER_STATE_COLUMNS: [&str; 9] = [
    "bck",
    "status",
    "check_status",
    "check_code",
    "check_desc",
    "last_chk",
    "lastchg",
    "weight",
    "addr",
];

fn parse_counters(kind: RowKind, cells: &[&str]) -> Option<Counters> {
    let number = column_lookup(cells)?;
    let value = |column| number(column).unwrap_or_default();
    // `req_tot` counts the HTTP responses. It is used only if `hrsp_5xx` has a value, which indicates HTTP mode.
    let responses = number("hrsp_5xx").and(number("req_tot"));
    let failures = value("econ").saturating_add(value("eresp"));
    let retries = value("wretr").saturating_add(value("wredis"));
    Some(Counters {
        // If the number of responses is unknown, use the session count (`stot`). That count is less accurate, because
        // it includes retries.
        requests: responses.map_or(value("stot"), |count| count.saturating_add(failures)),
        errors: statistics::count_errors(kind, &number),
        responses: responses.unwrap_or_default(),
        sent: responses.map_or(0, |_| value("stot").saturating_sub(retries)),
        client_aborts: value("cli_abrt"),
        is_tcp: number("hrsp_5xx").is_none(),
        timers_ms: ["qtime", "ctime", "rtime"].map(value),
        idle_for: number("lastsess").map(Duration::from_secs),
    })
}

// The first cell of a row is its kind. These constants count the cells between the kind and `COLUMNS`, such as the name
// and the status.
const BACKEND_LEADING_CELLS: usize = 2;
const SERVER_LEADING_CELLS: usize = 11;

/// Returns a function that looks up a column of [`COLUMNS`] or [`SERVER_COLUMNS`] in `cells`.
fn column_lookup(cells: &[&str]) -> Option<impl Fn(&str) -> Option<u64>> {
    (cells.len() >= COLUMNS.len()).then_some(move |column: &str| {
        let mut names = COLUMNS.iter().chain(&SERVER_COLUMNS);
        let index = names.position(|name| *name == column)?;
        cells.get(index)?.parse().ok()
    })
}

impl Overview {
    /// Returns the query for the rows.
    ///
    /// The query omits the *node totals* (connections, request rate and errors).
    /// [`Overview::from_evaluation`] instead computes the totals from the frontend and backend rows.
    ///
    /// # Errors
    /// Fails only if a column has been renamed, which would be a bug.
    pub fn query() -> Result<Expression, ExpressionError> {
        let absent_node_totals = "'', '', ''";
        Self::query_with(absent_node_totals)
    }

    /// Like [`Self::query`], but also requests the node totals. Unlike the rows, these totals include old HAProxy
    /// processes that are draining or have exited.
    ///
    /// # Errors
    /// See [`Self::query`].
    pub fn query_across_reloads() -> Result<Expression, ExpressionError> {
        let counter = |name| format!("has(lb.{name}) ? string(lb.{name}) : ''");
        let counters = ["connections", "request_rate", "errors"].map(counter);
        Self::query_with(&counters.join(", "))
    }

    /// Builds the query. The first cell of each row is the row's kind, such as `server`. An empty cell means absent or
    /// false. `counters` has the CEL expressions for the three node totals.
    fn query_with(counters: &str) -> Result<Expression, ExpressionError> {
        let cells = |row: &str, columns: &[&str]| {
            let cell = |column| format!("has({row}.{column}) ? string({row}.{column}) : ''");
            columns.iter().map(cell).collect::<Vec<_>>().join(", ")
        };
        let text = format!(
            "lbs.map(lb, [['node', lb.id, lb.zone, lb.leader ? '1' : '', lb.drained ? '1' : '', lb.applied_revision, \
             has(lb.info.Version) ? lb.info.Version : '', lb.apply_error, string(lb.old_connections), {counters}, \
             {process_cells}]] \
             + lb.frontends.map(f, ['frontend', {frontend_cells}]) \
             + lb.backends.map(b, ['backend', b.name, b.status, {backend_cells}]) \
             + lb.servers.map(s, ['server', s.backend, s.name, s.backup ? '1' : '', s.status, \
             has(s.check_status) ? s.check_status : '', has(s.check_code) ? string(s.check_code) : '', \
             has(s.check_desc) ? s.check_desc : '', \
             has(s.last_chk) ? s.last_chk : '', string(has(s.lastchg) ? s.lastchg : 0), \
             string(has(s.weight) ? s.weight : 0), has(s.addr) ? s.addr : '', {server_cells}, {extra_cells}]))",
            process_cells = cells("lb.info", &["Pid", "Uptime_sec"]),
            frontend_cells = cells("f", &COLUMNS),
            backend_cells = cells("b", &COLUMNS),
            server_cells = cells("s", &COLUMNS),
            extra_cells = cells("s", &SERVER_COLUMNS),
        );
        Expression::compile(&text)
    }

    /// Parses the result of [`Overview::query`] or [`Overview::query_across_reloads`].
    ///
    /// # Errors
    /// Fails with a message if the query has no value or the value has an unexpected format.
    pub fn from_evaluation(evaluation: Evaluation) -> Result<Self, String> {
        let value = evaluation.outcome.map_err(|message| {
            let missing = evaluation.missing.first();
            let reason =
                missing.map(|missing| format!(" ({}: {})", missing.node_id, missing.reason));
            format!("{message}{}", reason.unwrap_or_default())
        })?;
        let nodes = parse_nodes(&value).ok_or(UNKNOWN_FORMAT)?;
        Ok(Self {
            nodes,
            missing: evaluation.missing,
        })
    }

    /// Parses the response to [`Overview::query`] with `parts_only`, which has no parts if too many nodes are missing.
    ///
    /// # Errors
    /// See [`Self::from_evaluation`].
    pub fn from_answer(answer: v1::EvaluateAnswer) -> Result<Self, String> {
        if answer.parts.is_empty() {
            let evaluation = Evaluation::try_from(answer).map_err(|error| error.to_string())?;
            return Self::from_evaluation(evaluation);
        }
        let nodes = answer.parts.into_iter();
        let nodes = nodes.map(|part| node_from_partial_result(&part.try_into().ok()?));
        Ok(Self {
            nodes: sorted_nodes(nodes).ok_or(UNKNOWN_FORMAT)?,
            missing: answer.missing,
        })
    }
}

const UNKNOWN_FORMAT: &str = "the agent's response has an unknown format";

fn sorted_nodes(nodes: impl Iterator<Item = Option<NodeView>>) -> Option<Vec<NodeView>> {
    let mut nodes: Vec<_> = nodes.collect::<Option<_>>()?;
    nodes.sort_by(|left, right| left.id.cmp(&right.id));
    Some(nodes)
}

fn parse_nodes(value: &Value) -> Option<Vec<NodeView>> {
    sorted_nodes(value.as_array()?.iter().map(|rows| {
        let rows = rows.as_array()?.iter();
        let rows = rows.map(|row| row.as_array()?.iter().map(Value::as_str).collect());
        parse_node(&rows.collect::<Option<Vec<_>>>()?)
    }))
}

/// Builds the rows that [`Overview::query`] would return for one node, and parses them.
fn node_from_partial_result(partial: &PartialResult) -> Option<NodeView> {
    let (node, table) = (&partial.message, partial.table.as_ref()?);
    let flag = |is_set| if is_set { "1" } else { "" };
    let info = |name| partial.info.field(name).unwrap_or_default();
    let old_connections = node.old_connections.to_string();
    let mut rows = vec![vec![
        "node",
        &node.node_id,
        &node.zone,
        flag(node.leader),
        flag(node.drained),
        &node.applied_revision,
        info("Version"),
        &node.apply_error,
        &old_connections,
        "",
        "",
        "",
        info("Pid"),
        info("Uptime_sec"),
    ]];
    let indexes = |groups: &[&[&str]]| -> Vec<_> {
        let names = groups.concat().into_iter();
        names.map(|name| table.column(name)).collect()
    };
    let frontend = indexes(&[&COLUMNS]);
    let backend = indexes(&[&["pxname", "status"], &COLUMNS]);
    let server = indexes(&[
        &["pxname", "svname"],
        &SERVER_STATE_COLUMNS,
        &COLUMNS,
        &SERVER_COLUMNS,
    ]);
    for row in table.rows() {
        let (kind, indexes) = match row.kind() {
            RowKind::Frontend => ("frontend", &frontend),
            RowKind::Backend => ("backend", &backend),
            RowKind::Server => ("server", &server),
            RowKind::Listener => continue,
        };
        let cells = indexes
            .iter()
            .map(|index| index.and_then(|index| row.field_at(index)));
        let cells = std::iter::once(kind).chain(cells.map(Option::unwrap_or_default));
        rows.push(cells.collect());
    }
    parse_node(&rows)
}

/// Parses one node's rows: the `node` row first, and then its frontends, backends and servers.
fn parse_node(rows: &[Vec<&str>]) -> Option<NodeView> {
    let (node_row, rows) = rows.split_first()?;
    let [
        first_row_kind,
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
        process_id,
        uptime_seconds,
    ] = *node_row.as_slice()
    else {
        return None;
    };
    let mut node = NodeView {
        id: id.to_owned(),
        zone: zone.to_owned(),
        leader: !leader.is_empty(),
        drained: !drained.is_empty(),
        applied_revision: revision.to_owned(),
        version: version.to_owned(),
        problem: problem.to_owned(),
        process_id: process_id.parse().ok(),
        uptime_seconds: uptime_seconds.parse().ok(),
        ..NodeView::default()
    };
    node.servers.reserve_exact(
        rows.iter()
            .filter(|row| row.first() == Some(&"server"))
            .count(),
    );
    // These sums cover only the current HAProxy process.
    let mut row_totals = TrafficTotals::default();
    for row in rows {
        let (kind, cells) = row.split_first()?;
        match *kind {
            "frontend" => row_totals.add_row(RowKind::Frontend, column_lookup(cells)?),
            "backend" => {
                let (leading_cells, cells) = cells.split_at_checked(BACKEND_LEADING_CELLS)?;
                row_totals.add_row(RowKind::Backend, column_lookup(cells)?);
                node.backends.push(parse_backend(leading_cells, cells)?);
            }
            "server" => node.servers.push(parse_server(cells)?),
            _ => return None,
        }
    }
    let old_connections: u64 = old_connections.parse().ok()?;
    // `Overview::query` leaves the node totals empty, so fall back to the sums of the rows.
    node.traffic = Traffic {
        sessions: connections
            .parse()
            .unwrap_or(row_totals.connections + old_connections),
        queue: 0,
        rate: request_rate.parse().unwrap_or(row_totals.request_rate),
        errors: errors.parse().unwrap_or(row_totals.errors),
    };
    (first_row_kind == "node").then_some(node)
}

fn parse_backend(leading_cells: &[&str], cells: &[&str]) -> Option<BackendView> {
    let [name, status] = *leading_cells else {
        return None;
    };
    Some(BackendView {
        name: name.to_owned(),
        status: status.to_owned(),
        traffic: Traffic::from_cells(RowKind::Backend, cells)?,
        counters: parse_counters(RowKind::Backend, cells)?,
        performance: Performance::default(),
    })
}

fn parse_server(cells: &[&str]) -> Option<ServerView> {
    let (leading_cells, cells) = cells.split_at_checked(SERVER_LEADING_CELLS)?;
    let [
        backend,
        name,
        backup,
        status,
        check,
        code,
        description,
        output,
        seconds,
        weight,
        address,
    ] = *leading_cells
    else {
        return None;
    };
    // HAProxy reports UP or DOWN even before the first health check has completed.
    let is_up_or_down = status.starts_with("UP") || status.starts_with("DOWN");
    let status = match is_up_or_down && statistics::is_untested(check) {
        true => ServerState::Untested.as_str(),
        false => status,
    };
    let last_check = LastCheck {
        status: check,
        code,
        description,
        output,
    };
    Some(ServerView {
        backend: backend.to_owned(),
        name: name.to_owned(),
        backup: !matches!(backup, "" | "0"),
        status: status.to_owned(),
        check: check.to_owned(),
        check_code: last_check.failure_code(),
        detail: last_check.describe(": "),
        seconds: seconds.parse().unwrap_or_default(),
        weight: weight.parse().unwrap_or_default(),
        address: address.to_owned(),
        traffic: Traffic::from_cells(RowKind::Server, cells)?,
        counters: parse_counters(RowKind::Server, cells)?,
        performance: Performance::default(),
    })
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn parse(value: Value) -> Result<Overview, String> {
        Overview::from_evaluation(Evaluation {
            outcome: Ok(value),
            queried: 1,
            missing: Vec::new(),
        })
    }

    fn lb_result(node_totals: [&str; 3]) -> Value {
        let [connections, rate, errors] = node_totals;
        // `query_with` defines the order of the cells.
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
                errors,
                "77",
                "60"
            ],
            ["frontend", "5", "", "4", "30", "2", "", "", "9"],
            ["frontend", "1", "", "3", "0", "", "", "", "9"],
            [
                "backend", "app", "UP", "3", "0", "30", "", "2", "1", "1", "9"
            ],
            [
                "backend", "plain", "UP", "1", "0", "3", "", "", "1", "0", "9"
            ],
            [
                "server",
                "app",
                "s1",
                "",
                "UP",
                "L7OK",
                "200",
                "fine",
                "200",
                "9",
                "100",
                "192.0.2.1:80",
                "2",
                "0",
                "20",
                "",
                "0",
                "1",
                "1",
                "9",
                "4",
                "0",
                "1",
                "20",
                "-1"
            ],
        ]])
    }

    #[test]
    fn queries_compile_and_results_parse() {
        Overview::query().unwrap();
        Overview::query_across_reloads().unwrap();
        let overview = parse(lb_result(["9", "40", "7"])).unwrap();
        let node = &overview.nodes[0];
        assert!(node.leader && !node.drained);
        let traffic = node.traffic;
        assert_eq!((traffic.sessions, traffic.rate, traffic.errors), (9, 40, 7));
        let totals = |traffic: Traffic| (traffic.sessions, traffic.rate, traffic.errors);
        assert_eq!(totals(node.backends[0].traffic), (3, 30, 2));
        assert_eq!(totals(node.servers[0].traffic), (2, 20, 2));
        assert_eq!(node.servers[0].detail, "fine: 200");
        assert_eq!(node.servers[0].weight, 100);
        // The 6 requests are 4 responses and 2 failures. `stot` is 9 because it also counts 3 retries.
        let counters = node.servers[0].counters;
        assert_eq!((counters.requests, counters.timers_ms), (6, [0, 1, 20]));
    }

    #[test]
    fn parts_give_the_same_overview_as_the_evaluation() {
        // Every numeric cell differs, so that swapped columns are noticed.
        let columns = [COLUMNS, SERVER_COLUMNS].concat();
        let numbers = (1..=columns.len()).map(|number| (number * number).to_string());
        let numbers = numbers.collect::<Vec<_>>().join(",");
        let page = format!(
            "# pxname,svname,type,{},{}\n\
             web,FRONTEND,0,,OPEN,,,,,,,,{numbers}\n\
             app,s1,2,0,DOWN,L7STS,503,Wrong status,\"a, b\",9,100,192.0.2.1:80,{numbers}\n\
             app,s2,2,1,UP,INI,,,,,,,{numbers}\n\
             app,BACKEND,1,1,UP,,,,,4,100,,{numbers}\n",
            SERVER_STATE_COLUMNS.join(","),
            columns.join(",")
        );
        let query = Overview::query().unwrap();
        let partial_results = ["n2", "n1"].map(|id| {
            query.partial_result_request().extract(&crate::NodeReading {
                node: v1::NodePart {
                    node_id: id.into(),
                    zone: "a".into(),
                    leader: id == "n1",
                    drained: id == "n2",
                    applied_revision: "1.1".into(),
                    apply_error: "rejected".into(),
                    old_connections: 2,
                    ..v1::NodePart::default()
                },
                statistics: crate::Statistics::parse(&page).unwrap(),
                counters: None,
                info: crate::ProcessInfo::parse("Version: 3.2.1\nPid: 77\nUptime_sec: 60\n"),
                certificates: Vec::new(),
                problems: None,
                age: Duration::ZERO,
            })
        });
        let gathered = crate::GatheredResults {
            partial_results: partial_results.into(),
            missing: vec![Missing::default()],
            ..Default::default()
        };
        let evaluated = |allowed| Overview::from_answer(query.answer(&gathered, allowed).into());
        let direct = |allowed| Overview::from_answer(gathered.clone().into_parts(allowed));
        assert_eq!(direct(1).unwrap().nodes[0].servers.len(), 2);
        assert_eq!(direct(1), evaluated(1));
        assert!(direct(0).is_err());
        assert_eq!(direct(0), evaluated(0));
    }

    #[test]
    fn malformed_or_missing_results_are_errors() {
        for malformed in [
            json!(1),
            json!([[["node"]]]),
            json!([[["server", "a"]]]),
            json!([[[]]]),
        ] {
            assert!(parse(malformed).is_err());
        }
        let no_response = Evaluation {
            outcome: Err("1 of 1 load balancers did not respond: n1".into()),
            queried: 1,
            missing: Vec::new(),
        };
        let error = Overview::from_evaluation(no_response).unwrap_err();
        assert!(error.contains("did not respond"));
    }

    #[test]
    fn totals_of_older_agents_are_summed_from_rows() {
        let traffic = parse(lb_result(["", "", ""])).unwrap().nodes[0].traffic;
        // Sessions: 5 + 1 in the frontends and 2 on old processes.
        assert_eq!((traffic.sessions, traffic.rate, traffic.errors), (8, 33, 3));
    }
}
