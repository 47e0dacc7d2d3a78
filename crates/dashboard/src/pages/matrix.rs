//! Computes the table on the Backends page. It has a row per server of one backend, and a column per load balancer
//! (node).

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};

use hafleet_query::overview::ServerView;
use hafleet_query::statistics::FAILING_OPEN;
use hafleet_query::{Overview, Performance, ServerState};

use crate::formatting;

/// A table with more than `MAX_COLUMNS` or `MAX_ROWS` is *folded*: servers with identical states share a row.
const MAX_COLUMNS: usize = 12;
const MAX_ROWS: usize = 40;

/// One server's state on one load balancer.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(super) enum CellState {
    /// Down on this load balancer. At least half of the load balancers that have the server report another state.
    Outlier,
    /// Down on this load balancer, and on most of the load balancers that have the server.
    Down,
    /// Changing between up and down, or not checked yet.
    Transitioning,
    /// Drained or in maintenance.
    Overridden,
    Up,
    /// The load balancer does not have this server.
    Absent,
    /// The load balancer did not respond.
    Unreachable,
}

impl CellState {
    /// Classifies an HAProxy status. A status with a check count, such as `UP 1/3`, is a transition.
    fn from_status(status: &str) -> Self {
        match status {
            "UP" | "no check" => Self::Up,
            "DOWN" | FAILING_OPEN => Self::Down,
            _ if status == ServerState::Untested.as_str()
                || status.starts_with("UP")
                || status.starts_with("DOWN ") =>
            {
                Self::Transitioning
            }
            _ => Self::Overridden,
        }
    }
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Cell {
    pub(super) state: CellState,
    /// Whether HAProxy treats the server as up. A `Transitioning` server can be either up or down.
    pub(super) is_up: bool,
    pub(super) status: String,
    pub(super) sessions: u64,
}

/// One server, or several with identical states in a folded table.
#[derive(Debug, Clone, PartialEq)]
pub(super) struct Row {
    pub(super) servers: Vec<String>,
    /// The server's address, or a list if the load balancers disagree. Empty if the row has several servers.
    pub(super) address: String,
    pub(super) performance: Performance,
    /// Whether the response time is much higher than that of the backend's other servers.
    pub(super) is_slow: bool,
    pub(super) cells: Vec<Cell>,
    pub(super) sessions: u64,
    pub(super) queue: u64,
    pub(super) weight: u64,
    /// The last health check result, preferably from a load balancer on which the server is not up.
    pub(super) check_detail: String,
}

/// The overall state of a row. A folded table sorts its rows in this order.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum RowHealth {
    /// At least one cell is `Outlier` or `Transitioning`.
    Unsettled,
    Down,
    Overridden,
    Healthy,
}

impl Row {
    pub(super) fn has_outlier(&self) -> bool {
        self.has_state(CellState::Outlier)
    }

    fn has_state(&self, state: CellState) -> bool {
        self.cells.iter().any(|cell| cell.state == state)
    }

    /// Returns whether the server is up on at least half of the reachable load balancers.
    pub(super) fn is_up(&self) -> bool {
        let up_count = self.cells.iter().filter(|cell| cell.is_up).count();
        let reachable = self
            .cells
            .iter()
            .filter(|cell| cell.state != CellState::Unreachable)
            .count();
        up_count > 0 && up_count * 2 >= reachable
    }

    pub(super) fn health(&self) -> RowHealth {
        if self.has_outlier() || self.has_state(CellState::Transitioning) {
            RowHealth::Unsettled
        } else if self.has_state(CellState::Down) {
            RowHealth::Down
        } else if self.has_state(CellState::Overridden) {
            RowHealth::Overridden
        } else {
            RowHealth::Healthy
        }
    }
}

#[derive(Debug, Clone, Default, PartialEq)]
pub(super) struct Matrix {
    pub(super) node_ids: Vec<String>,
    pub(super) rows: Vec<Row>,
    pub(super) server_count: usize,
    pub(super) is_folded: bool,
}

impl Matrix {
    /// Builds the table of `backend`, with one column per node ID. Nodes missing from `overview` are unreachable.
    pub(super) fn new(backend: &str, node_ids: Vec<String>, overview: &Overview) -> Self {
        // Each node's view of each server, by server name and then by node ID.
        let mut servers: BTreeMap<&str, BTreeMap<&str, &ServerView>> = BTreeMap::new();
        for node in &overview.nodes {
            for server in node
                .servers
                .iter()
                .filter(|server| server.backend == backend)
            {
                servers
                    .entry(&server.name)
                    .or_default()
                    .insert(&node.id, server);
            }
        }
        let is_reachable = |node_id: &String| overview.nodes.iter().any(|node| node.id == *node_id);
        let columns: Vec<_> = node_ids
            .iter()
            .map(|node_id| (node_id, is_reachable(node_id)))
            .collect();
        let rows = servers
            .iter()
            .map(|(name, by_node)| build_row(name, by_node, &columns));
        let mut rows: Vec<_> = rows.collect();
        let threshold = Performance::slow_threshold_ms(rows.iter().map(|row| row.performance));
        for row in &mut rows {
            row.is_slow = row.performance.response_ms.is_some_and(|ms| ms > threshold);
        }
        let server_count = rows.len();
        let is_folded = node_ids.len() > MAX_COLUMNS || server_count > MAX_ROWS;
        if is_folded {
            rows = fold_rows(rows);
        }
        Self {
            node_ids,
            rows,
            server_count,
            is_folded,
        }
    }

    pub(super) fn up_count(&self, column: usize) -> usize {
        let is_up = |row: &&Row| row.cells.get(column).is_some_and(|cell| cell.is_up);
        self.rows
            .iter()
            .filter(is_up)
            .map(|row| row.servers.len())
            .sum()
    }

    /// Returns the columns of the reachable load balancers. Only the first row is checked, because an unreachable load
    /// balancer is marked in every row.
    pub(super) fn reachable_columns(&self) -> impl Iterator<Item = usize> {
        let first = self.rows.first();
        (0..self.node_ids.len()).filter(move |column| {
            first.is_some_and(|row| {
                row.cells
                    .get(*column)
                    .is_some_and(|cell| cell.state != CellState::Unreachable)
            })
        })
    }

    /// Returns the reachable column with the fewest servers up, or `None` if all reachable columns are tied.
    pub(super) fn weakest_column(&self) -> Option<usize> {
        let weakest = self
            .reachable_columns()
            .min_by_key(|column| self.up_count(*column))?;
        let max_up = self
            .reachable_columns()
            .map(|column| self.up_count(column))
            .max()?;
        (self.up_count(weakest) < max_up).then_some(weakest)
    }
}

/// Builds one server's row. `columns` holds `(node ID, is reachable)` pairs.
fn build_row(
    server_name: &str,
    by_node: &BTreeMap<&str, &ServerView>,
    columns: &[(&String, bool)],
) -> Row {
    let down_count = by_node
        .values()
        .filter(|server| CellState::from_status(&server.status) == CellState::Down)
        .count();
    // If exactly half of the load balancers report DOWN, they are the outliers.
    let is_down_an_outlier = down_count < by_node.len() && down_count * 2 <= by_node.len();
    let cells = columns.iter().map(
        |(node_id, is_reachable)| match by_node.get(node_id.as_str()) {
            Some(server) => Cell {
                state: match CellState::from_status(&server.status) {
                    CellState::Down if is_down_an_outlier => CellState::Outlier,
                    state => state,
                },
                is_up: server.is_up(),
                status: server.status.clone(),
                sessions: server.traffic.sessions,
            },
            None if *is_reachable => Cell {
                state: CellState::Absent,
                is_up: false,
                status: "–".to_owned(),
                sessions: 0,
            },
            None => Cell {
                state: CellState::Unreachable,
                is_up: false,
                status: "?".to_owned(),
                sessions: 0,
            },
        },
    );
    let sum = |metric: fn(&ServerView) -> u64| by_node.values().map(|server| metric(server)).sum();
    let is_disputed = down_count > 0 && down_count < by_node.len();
    let addresses: BTreeSet<_> = by_node
        .values()
        .map(|server| server.address.as_str())
        .collect();
    Row {
        servers: vec![server_name.to_owned()],
        address: formatting::names(addresses.into_iter()),
        performance: by_node.values().map(|server| server.performance).sum(),
        // `Matrix::new` sets this once all rows are known.
        is_slow: false,
        cells: cells.collect(),
        sessions: sum(|server| server.traffic.sessions),
        queue: sum(|server| server.traffic.queue),
        weight: by_node.values().next().map_or(0, |server| server.weight),
        check_detail: check_detail(by_node, is_disputed),
    }
}

/// Returns a server's last check result, preferably from a node on which the server is not up.
///
/// `is_disputed` means that some nodes report the server as down and others do not. The result then starts with the ID
/// of the node that it came from.
fn check_detail(by_node: &BTreeMap<&str, &ServerView>, is_disputed: bool) -> String {
    let not_up = by_node
        .iter()
        .find(|(_, server)| CellState::from_status(&server.status) != CellState::Up);
    let Some((node_id, server)) = not_up.or(by_node.first_key_value()) else {
        return String::new();
    };
    if is_disputed && !server.detail.is_empty() {
        format!("{node_id}: {}", server.detail)
    } else {
        server.detail.clone()
    }
}

/// The properties that all servers of a folded row share. The derived order sorts the worst rows first.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct FoldKey {
    health: RowHealth,
    is_error_free: bool,
    is_fast: bool,
    /// Each cell's `state` and `is_up`.
    states: Vec<(CellState, bool)>,
}

/// Merges the rows that have the same [`FoldKey`], and sorts the worst rows first.
fn fold_rows(rows: Vec<Row>) -> Vec<Row> {
    let mut merged: BTreeMap<FoldKey, Row> = BTreeMap::new();
    for row in rows {
        let key = FoldKey {
            health: row.health(),
            is_error_free: !row.performance.has_errors(),
            is_fast: !row.is_slow,
            states: row
                .cells
                .iter()
                .map(|cell| (cell.state, cell.is_up))
                .collect(),
        };
        match merged.entry(key) {
            Entry::Vacant(entry) => {
                entry.insert(row);
            }
            Entry::Occupied(mut entry) => {
                let first = entry.get_mut();
                first.servers.extend(row.servers);
                first.address.clear();
                first.performance.add(row.performance);
                first.sessions += row.sessions;
                first.queue += row.queue;
            }
        }
    }
    merged.into_values().collect()
}

#[cfg(test)]
mod tests {
    use hafleet_query::overview::{BackendView, NodeView};

    use super::*;

    /// Builds one node (`lb0`, `lb1`, …) per slice of server statuses. Returns the node IDs and their statistics.
    /// The IDs include one extra node, which is unreachable.
    fn fleet(states: &[&[&str]]) -> (Vec<String>, Overview) {
        let server = |index: usize, status: &&str| ServerView {
            backend: "app".to_owned(),
            name: format!("s{index}"),
            status: (*status).to_owned(),
            detail: "Layer4 timeout".to_owned(),
            ..ServerView::default()
        };
        let nodes = states.iter().enumerate().map(|(index, states)| NodeView {
            id: format!("lb{index}"),
            servers: states
                .iter()
                .enumerate()
                .map(|(index, status)| server(index, status))
                .collect(),
            ..NodeView::default()
        });
        let nodes: Vec<_> = nodes.collect();
        let node_ids = nodes
            .iter()
            .map(|node| node.id.clone())
            .chain(["unreachable".to_owned()]);
        let node_ids = node_ids.collect();
        (
            node_ids,
            Overview {
                nodes,
                missing: Vec::new(),
            },
        )
    }

    #[test]
    fn marks_outliers_and_ignores_unreachable_nodes() {
        // Each slice is one node, so it becomes a column of the matrix.
        let (node_ids, overview) = fleet(&[
            &["UP", "DOWN", "UP"],
            &["DOWN", "DOWN", "MAINT"],
            &["UP", "DOWN", "UP 1/3"],
        ]);
        let matrix = Matrix::new("app", node_ids, &overview);
        let states: Vec<Vec<_>> = matrix
            .rows
            .iter()
            .map(|row| row.cells.iter().map(|cell| cell.state).collect())
            .collect();
        assert_eq!(
            states[0],
            [
                CellState::Up,
                CellState::Outlier,
                CellState::Up,
                CellState::Unreachable
            ]
        );
        assert_eq!(
            states[1],
            [
                CellState::Down,
                CellState::Down,
                CellState::Down,
                CellState::Unreachable
            ]
        );
        assert_eq!(
            states[2],
            [
                CellState::Up,
                CellState::Overridden,
                CellState::Transitioning,
                CellState::Unreachable
            ]
        );
        assert_eq!(matrix.rows[0].check_detail, "lb1: Layer4 timeout");
        assert_eq!(matrix.rows[1].check_detail, "Layer4 timeout");
        assert_eq!(
            (
                matrix.weakest_column(),
                matrix.up_count(0),
                matrix.up_count(1)
            ),
            (Some(1), 2, 0)
        );
        assert!(matrix.rows[0].is_up() && !matrix.rows[1].is_up() && !matrix.is_folded);
    }

    #[test]
    fn large_table_folds_identical_rows() {
        let (up, mut one_down) = (["UP"; 50], ["UP"; 50]);
        one_down[7] = "DOWN";
        let (node_ids, overview) = fleet(&[&up, &one_down, &up]);
        let matrix = Matrix::new("app", node_ids, &overview);
        assert!(matrix.is_folded);
        let sizes: Vec<_> = matrix.rows.iter().map(|row| row.servers.len()).collect();
        assert_eq!(sizes, [1, 49]);
        assert_eq!((matrix.server_count, matrix.up_count(1)), (50, 49));
    }

    #[test]
    fn server_that_is_going_down_still_counts_as_up() {
        // `UP 1/3` means up but going down. Test both a small table and one that is large enough to be folded.
        for copies in [1, MAX_ROWS] {
            let statuses = ["UP", "no check", "UP 1/3", "DOWN 1/2", "DRAIN"].repeat(copies);
            let (node_ids, mut overview) = fleet(&[statuses.as_slice()]);
            overview.nodes[0].backends.push(BackendView {
                name: "app".to_owned(),
                ..BackendView::default()
            });
            let matrix = Matrix::new("app", node_ids, &overview);
            assert_eq!(matrix.up_count(0), 3 * copies);
            let summaries = crate::pages::backend_list::summarize(&overview);
            assert_eq!(summaries["app"].min_up, 3 * copies);
        }
    }
}
