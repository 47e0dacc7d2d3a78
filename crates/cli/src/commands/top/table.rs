//! Defines the columns of the three views of `hafleet top`, and builds their rows from a snapshot. Performs no I/O.

use std::cmp::Ordering;
use std::collections::BTreeMap;
use std::fmt;

use super::snapshot::{Backend, Node, Server, Snapshot, format_states};
use crate::print::{Tone, sanitize_line};
use hafleet_query::overview::Traffic;
use hafleet_query::performance::{format_millis, format_percent};

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum View {
    Nodes,
    Backends,
    Servers,
}

/// The node, backend or server that a row describes.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Subject {
    Node(String),
    Backend(String),
    Server { backend: String, server: String },
}

impl fmt::Display for Subject {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Node(name) | Self::Backend(name) => f.write_str(name),
            Self::Server { backend, server } => write!(f, "{backend}/{server}"),
        }
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Column {
    pub(super) title: &'static str,
    pub(super) width: u16,
    /// The order in which columns are hidden on a narrow terminal, largest number first. Rank 0 is never hidden.
    pub(super) rank: u8,
}

const fn column(title: &'static str, width: u16, rank: u8) -> Column {
    Column { title, width, rank }
}

// Each entry is `column(title, width, rank)`. The order must match the cells that the view's row function builds.
const NODE_COLUMNS: [Column; 8] = [
    column("node", 12, 0),
    column("state", 12, 1),
    column("conns", 8, 2),
    column("rate/s", 8, 3),
    column("err/s", 8, 4),
    column("revision", 8, 5),
    column("zone", 10, 7),
    column("haproxy", 10, 6),
];

const BACKEND_COLUMNS: [Column; 12] = [
    column("backend", 16, 0),
    column("state", 14, 2),
    column("up", 9, 1),
    column("sessions", 9, 7),
    column("queue", 7, 11),
    column("rate/s", 8, 3),
    column("err/s", 8, 10),
    column("err%", 6, 4),
    column("time", 8, 5),
    column("p50", 7, 9),
    column("p95", 7, 6),
    column("p99", 7, 8),
];

const SERVER_COLUMNS: [Column; 9] = [
    column("server", 18, 0),
    column("state", 14, 1),
    column("sessions", 9, 2),
    column("queue", 7, 7),
    column("rate/s", 8, 3),
    column("err/s", 8, 6),
    column("err%", 6, 4),
    column("time", 8, 5),
    column("check", 9, 8),
];

impl View {
    /// All views, in the order of the keys `1`, `2` and `3` that select them.
    pub(super) const ALL: [Self; 3] = [Self::Nodes, Self::Backends, Self::Servers];

    pub(super) fn title(self) -> &'static str {
        match self {
            Self::Nodes => "Nodes",
            Self::Backends => "Backends",
            Self::Servers => "Servers",
        }
    }

    pub(super) fn next(self) -> Self {
        match self {
            Self::Nodes => Self::Backends,
            Self::Backends => Self::Servers,
            Self::Servers => Self::Nodes,
        }
    }

    pub(super) fn columns(self) -> &'static [Column] {
        match self {
            Self::Nodes => &NODE_COLUMNS,
            Self::Backends => &BACKEND_COLUMNS,
            Self::Servers => &SERVER_COLUMNS,
        }
    }

    /// Returns the indices into [`View::columns`] of the columns that fit in `width`.
    pub(super) fn visible_columns(self, width: u16) -> Vec<usize> {
        let columns = self.columns();
        let mut ranked: Vec<_> = (0..columns.len()).collect();
        ranked.sort_by_key(|position| columns[*position].rank);
        let mut remaining = width;
        let mut visible = Vec::new();
        for position in ranked {
            // The column with rank 0 comes first. It needs no separator, and is shown even if it does not fit.
            let is_first = visible.is_empty();
            let separator_width = if is_first { 0 } else { 1 };
            let width_with_separator = columns[position].width + separator_width;
            if width_with_separator > remaining && !is_first {
                break;
            }
            remaining = remaining.saturating_sub(width_with_separator);
            visible.push(position);
        }
        visible.sort_unstable();
        visible
    }
}

#[derive(Debug, Clone, PartialEq)]
pub(super) struct Row {
    pub(super) subject: Subject,
    pub(super) cells: Vec<Cell>,
    pub(super) tone: Tone,
}

/// A table cell. Numbers sort in descending order, and text alphabetically.
#[derive(Debug, Clone, PartialEq)]
pub(super) enum Cell {
    Text(String),
    Number { sort_key: f64, text: String },
}

impl Cell {
    pub(super) fn text(&self) -> &str {
        match self {
            Self::Text(text) | Self::Number { text, .. } => text,
        }
    }
}

impl Row {
    /// Returns whether any cell contains `filter`, which must be lowercase.
    pub(super) fn contains(&self, filter: &str) -> bool {
        self.cells
            .iter()
            .any(|cell| cell.text().to_lowercase().contains(filter))
    }

    /// Compares two rows by the column at index `column`. The name of the subject breaks ties.
    pub(super) fn compare(&self, other: &Self, column: usize) -> Ordering {
        let order = match (self.cells.get(column), other.cells.get(column)) {
            (Some(Cell::Number { sort_key: a, .. }), Some(Cell::Number { sort_key: b, .. })) => {
                b.total_cmp(a)
            }
            (Some(a), Some(b)) => a.text().cmp(b.text()),
            _ => Ordering::Equal,
        };
        order.then_with(|| self.subject.cmp(&other.subject))
    }
}

/// Builds the rows of `view`, unsorted and unfiltered. `error_rates` has each node's errors per second.
pub(super) fn rows(
    view: View,
    snapshot: &Snapshot,
    error_rates: &BTreeMap<String, f64>,
) -> Vec<Row> {
    match view {
        View::Nodes => {
            let unresponsive = snapshot.missing.iter().map(|missing| Row {
                subject: Subject::Node(missing.node_id.clone()),
                cells: vec![text_cell(&missing.node_id), text_cell("no response")],
                tone: Tone::Bad,
            });
            let nodes = snapshot
                .nodes
                .iter()
                .map(|node| node_row(node, error_rates.get(&node.id).copied()));
            nodes.chain(unresponsive).collect()
        }
        View::Backends => snapshot.backends.iter().map(backend_row).collect(),
        View::Servers => snapshot.servers.iter().map(server_row).collect(),
    }
}

fn text_cell(text: impl Into<String>) -> Cell {
    Cell::Text(sanitize_line(&text.into()))
}

/// Returns a cell for an integer. The sort key is capped at `u32::MAX`, so that it converts to `f64` without loss.
fn count_cell(count: u64) -> Cell {
    let value = u32::try_from(count).unwrap_or(u32::MAX);
    Cell::Number {
        sort_key: f64::from(value),
        text: count.to_string(),
    }
}

/// Returns a cell for a metric. A missing value is shown as `-` and sorts like zero.
fn metric_cell(value: Option<f64>, format: fn(f64) -> String) -> Cell {
    Cell::Number {
        sort_key: value.unwrap_or_default(),
        text: value.map_or_else(|| "-".to_owned(), format),
    }
}

fn rate_cell(rate: Option<f64>) -> Cell {
    metric_cell(rate, |rate| format!("{rate:.1}"))
}

fn node_row(node: &Node, error_rate: Option<f64>) -> Row {
    let subject = Subject::Node(node.id.clone());
    let Traffic { sessions, rate, .. } = node.traffic;
    let (state, tone) = if !node.problem.is_empty() {
        (node.problem.as_str(), Tone::Bad)
    } else if node.drained {
        ("drained", Tone::Warning)
    } else if node.leader {
        ("leader", Tone::Good)
    } else {
        ("serving", Tone::Good)
    };
    let cells = vec![
        text_cell(&node.id),
        text_cell(state),
        count_cell(sessions),
        count_cell(rate),
        rate_cell(error_rate),
        text_cell(&node.applied_revision),
        text_cell(&node.zone),
        text_cell(&node.version),
    ];
    Row {
        subject,
        cells,
        tone,
    }
}

fn backend_row(backend: &Backend) -> Row {
    let subject = Subject::Backend(backend.name.clone());
    let Traffic {
        sessions,
        queue,
        rate,
        ..
    } = backend.traffic;
    let cells = vec![
        text_cell(&backend.name),
        text_cell(format_states(&backend.states)),
        text_cell(format!("{} of {}", backend.up, backend.total)),
        count_cell(sessions),
        count_cell(queue),
        count_cell(rate),
        rate_cell(backend.performance.errors_per_second),
        metric_cell(backend.performance.error_percent, format_percent),
        metric_cell(backend.performance.response_ms, format_millis),
        metric_cell(backend.latency.p50_ms, format_millis),
        metric_cell(backend.latency.p95_ms, format_millis),
        metric_cell(backend.latency.p99_ms, format_millis),
    ];
    let tone = match state_tone(&backend.states) {
        Tone::Good if backend.up < backend.total => Tone::Warning,
        tone => tone,
    };
    Row {
        subject,
        cells,
        tone,
    }
}

fn server_row(server: &Server) -> Row {
    let subject = Subject::Server {
        backend: server.backend.clone(),
        server: server.name.clone(),
    };
    let Traffic {
        sessions,
        queue,
        rate,
        ..
    } = server.traffic;
    let state = format_states(&server.states);
    let state = if server.backup {
        format!("{state} (backup)")
    } else {
        state
    };
    let cells = vec![
        text_cell(subject.to_string()),
        text_cell(state),
        count_cell(sessions),
        count_cell(queue),
        count_cell(rate),
        rate_cell(server.performance.errors_per_second),
        metric_cell(server.performance.error_percent, format_percent),
        metric_cell(server.performance.response_ms, format_millis),
        match server.check_code {
            // HAProxy's statistics page uses the same format.
            Some(code) => text_cell(format!("{}/{code}", server.check.trim_start_matches("* "))),
            None => text_cell(&server.check),
        },
    ];
    Row {
        subject,
        cells,
        tone: state_tone(&server.states),
    }
}

/// Selects the colour of a backend or server. `states` maps each HAProxy status to the number of nodes that report it.
fn state_tone(states: &BTreeMap<String, u64>) -> Tone {
    if states.keys().any(|state| state.starts_with("DOWN")) {
        Tone::Bad
    } else if states.keys().all(|state| state == "UP" || state == "OPEN") {
        Tone::Good
    } else {
        Tone::Warning
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn narrow_terminals_hide_columns_by_rank() {
        let titles = |width| -> Vec<_> {
            let view = View::Servers;
            let visible = view.visible_columns(width).into_iter();
            visible
                .map(|position| view.columns()[position].title)
                .collect()
        };
        assert_eq!(titles(100).len(), 9);
        assert_eq!(titles(80)[4..], ["err/s", "err%", "time"]);
        assert_eq!(
            titles(60),
            ["server", "state", "sessions", "rate/s", "err%"]
        );
        assert_eq!(titles(33), ["server", "state"]);
        assert_eq!(titles(5), ["server"]);
        assert_eq!(titles(0), ["server"]);
    }
}
