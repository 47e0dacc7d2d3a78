//! The UI state of `hafleet top`: view, sort order, filter, selection and pending confirmation. The model consumes key
//! presses and snapshots of the fleet's statistics. It returns [`Effect`]s, and performs no I/O.

use std::collections::BTreeMap;

use hafleet_kit::display;
use hafleet_query::ServerState;
use ratatui::crossterm::event::{KeyCode, KeyEvent, KeyModifiers};

use super::snapshot::{Node, Server, Snapshot, format_states};
use super::table::{self, Row, Subject, View};

/// The number of rows by which Page Up and Page Down move the selection.
const PAGE_ROWS: isize = 10;
/// The minimum divisor when a rate is computed, to prevent a division by zero.
const MIN_RATE_INTERVAL_SECONDS: f64 = 0.001;

/// The side effect that a key press requests.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Effect {
    None,
    Quit,
    Execute(Action),
}

/// A request to drain or undrain a node or server.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Action {
    /// Whether to drain the subject, as opposed to returning it to service.
    pub(super) is_drain: bool,
    pub(super) subject: Subject,
}

impl Action {
    pub(super) fn prompt(&self) -> String {
        match (self.is_drain, &self.subject) {
            (true, Subject::Node(node)) => format!("drain node {node} and withdraw it from DNS?"),
            (false, Subject::Node(node)) => format!("undrain node {node}?"),
            (true, subject) => format!("drain {subject} on all nodes?"),
            (false, subject) => format!("return {subject} to service on all nodes?"),
        }
    }
}

/// The input mode, which determines the meaning of keys.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Mode {
    Browse,
    Filter,
    Confirm(Action),
}

#[derive(Debug)]
pub(super) struct Model {
    pub(super) view: View,
    pub(super) mode: Mode,
    /// The text that rows must contain, ignoring case.
    pub(super) filter: String,
    /// The index of each view's sort column. The default is the first column.
    sort_columns: BTreeMap<View, usize>,
    is_reversed: bool,
    /// The node, backend or server of the selected row. Unlike a row index, it stays valid when rows are reordered.
    selected: Option<Subject>,
    pub(super) snapshot: Option<Snapshot>,
    /// The age of `snapshot` at the most recent refresh. It is zero after a successful refresh, and grows with each
    /// failed refresh.
    snapshot_age_seconds: f64,
    /// Each node's errors per second since the previous snapshot.
    error_rates: BTreeMap<String, f64>,
    /// The error of the last refresh. If set, the snapshot is stale.
    pub(super) refresh_error: Option<String>,
    /// The status line, such as the result of the last action.
    pub(super) message: String,
}

impl Default for Model {
    fn default() -> Self {
        Self {
            view: View::Servers,
            mode: Mode::Browse,
            filter: String::new(),
            sort_columns: BTreeMap::new(),
            is_reversed: false,
            selected: None,
            snapshot: None,
            snapshot_age_seconds: 0.0,
            error_rates: BTreeMap::new(),
            refresh_error: None,
            message: String::new(),
        }
    }
}

impl Model {
    /// Applies the result of a refresh. `seconds` is the time since the previous refresh, even if that refresh failed.
    pub(super) fn update(&mut self, result: Result<Snapshot, String>, seconds: f64) {
        self.snapshot_age_seconds += seconds;
        match result {
            Ok(snapshot) => {
                if let Some(previous) = &self.snapshot {
                    self.error_rates = error_rates(previous, &snapshot, self.snapshot_age_seconds);
                }
                self.snapshot_age_seconds = 0.0;
                self.refresh_error = None;
                self.snapshot = Some(snapshot);
            }
            Err(error) => self.refresh_error = Some(error),
        }
    }

    pub(super) fn rows(&self) -> Vec<Row> {
        let Some(snapshot) = &self.snapshot else {
            return Vec::new();
        };
        let mut rows = table::rows(self.view, snapshot, &self.error_rates);
        let filter = self.filter.to_lowercase();
        rows.retain(|row| row.contains(&filter));
        let column = self.sort_column();
        rows.sort_by(|a, b| {
            let order = a.compare(b, column);
            if self.is_reversed {
                order.reverse()
            } else {
                order
            }
        });
        rows
    }

    pub(super) fn sort_column(&self) -> usize {
        self.sort_columns
            .get(&self.view)
            .copied()
            .unwrap_or_default()
    }

    pub(super) fn is_reversed(&self) -> bool {
        self.is_reversed
    }

    /// Returns the index of the selected row in `rows`. Falls back to the first row if nothing is selected or the
    /// selected row no longer exists.
    pub(super) fn selected_index(&self, rows: &[Row]) -> Option<usize> {
        let selected = rows
            .iter()
            .position(|row| Some(&row.subject) == self.selected.as_ref());
        selected.or(if rows.is_empty() { None } else { Some(0) })
    }

    pub(super) fn handle_key(&mut self, key: KeyEvent) -> Effect {
        // Terminals send Ctrl+J for a pasted newline, and some send Ctrl+H for Backspace. Ctrl+C quits. Ctrl with any
        // other letter is ignored, so that Ctrl+D, for example, does not act like `d` and start a drain.
        let code = match key.code {
            code if !key.modifiers.contains(KeyModifiers::CONTROL) => code,
            KeyCode::Char('c') => return Effect::Quit,
            KeyCode::Char('j') => KeyCode::Enter,
            KeyCode::Char('h') => KeyCode::Backspace,
            KeyCode::Char(_) => return Effect::None,
            code => code,
        };
        match self.mode.clone() {
            Mode::Browse => self.handle_browse_key(code),
            Mode::Filter => {
                self.handle_filter_key(code);
                Effect::None
            }
            Mode::Confirm(action) => {
                self.mode = Mode::Browse;
                match code {
                    KeyCode::Char('y' | 'Y') => Effect::Execute(action),
                    _ => {
                        self.message = "cancelled".to_owned();
                        Effect::None
                    }
                }
            }
        }
    }

    fn handle_browse_key(&mut self, code: KeyCode) -> Effect {
        self.message.clear();
        match code {
            KeyCode::Char('q') => return Effect::Quit,
            KeyCode::Tab => self.view = self.view.next(),
            KeyCode::Char('1') => self.view = View::Nodes,
            KeyCode::Char('2') => self.view = View::Backends,
            KeyCode::Char('3') => self.view = View::Servers,
            KeyCode::Char('s') => {
                let next = (self.sort_column() + 1) % self.view.columns().len();
                self.sort_columns.insert(self.view, next);
            }
            KeyCode::Char('o') => self.is_reversed = !self.is_reversed,
            KeyCode::Char('/') => self.mode = Mode::Filter,
            KeyCode::Esc => self.filter.clear(),
            KeyCode::Up | KeyCode::Char('k') => self.move_selection(-1),
            KeyCode::Down | KeyCode::Char('j') => self.move_selection(1),
            KeyCode::PageUp => self.move_selection(-PAGE_ROWS),
            KeyCode::PageDown => self.move_selection(PAGE_ROWS),
            KeyCode::Home | KeyCode::Char('g') => self.move_selection(isize::MIN),
            KeyCode::End | KeyCode::Char('G') => self.move_selection(isize::MAX),
            KeyCode::Enter => self.open_selection(),
            KeyCode::Char(key @ ('d' | 'r')) => {
                let is_drain = key == 'd';
                self.request_confirmation(is_drain);
            }
            _ => {}
        }
        Effect::None
    }

    fn handle_filter_key(&mut self, code: KeyCode) {
        match code {
            KeyCode::Enter => self.mode = Mode::Browse,
            KeyCode::Esc => {
                self.filter.clear();
                self.mode = Mode::Browse;
            }
            KeyCode::Backspace => {
                self.filter.pop();
            }
            KeyCode::Char(c) => self.filter.push(c),
            _ => {}
        }
    }

    fn move_selection(&mut self, offset: isize) {
        let rows = self.rows();
        let Some(position) = self.selected_index(&rows) else {
            return;
        };
        let position = position.saturating_add_signed(offset).min(rows.len() - 1);
        self.selected = rows.get(position).map(|row| row.subject.clone());
    }

    fn selected_subject(&self) -> Option<Subject> {
        let rows = self.rows();
        let position = self.selected_index(&rows)?;
        rows.get(position).map(|row| row.subject.clone())
    }

    /// Handles Enter. If a backend is selected, lists its servers. If a server is selected, shows its state and its
    /// last health check.
    fn open_selection(&mut self) {
        match self.selected_subject() {
            Some(Subject::Backend(name)) => {
                self.filter = format!("{name}/");
                self.view = View::Servers;
            }
            Some(Subject::Server { backend, server }) => {
                let mut servers = self.snapshot.iter().flat_map(|snapshot| &snapshot.servers);
                let entry = servers.find(|entry| entry.backend == backend && entry.name == server);
                let details = entry.map(describe_server);
                self.message = details.unwrap_or_default();
            }
            Some(Subject::Node(_)) | None => {}
        }
    }

    /// Returns a warning if `action` drains the last available server of a backend, according to the current snapshot.
    pub(super) fn impact_warning(&self, action: &Action) -> Option<String> {
        let Subject::Server { backend, server } = &action.subject else {
            return None;
        };
        let servers = self.snapshot.iter().flat_map(|snapshot| &snapshot.servers);
        let mut serving =
            servers.filter(|entry| entry.backend == *backend && receives_traffic(entry));
        let is_only_serving = serving.next()?.name == *server && serving.next().is_none();
        (action.is_drain && is_only_serving)
            .then(|| format!("clients will lose the last available server of {backend}"))
    }

    fn request_confirmation(&mut self, is_drain: bool) {
        match self.selected_subject() {
            Some(Subject::Backend(_)) => {
                "a backend cannot be drained; press Enter to select one of its servers"
                    .clone_into(&mut self.message);
            }
            Some(subject) => self.mode = Mode::Confirm(Action { is_drain, subject }),
            None => {}
        }
    }
}

fn describe_server(server: &Server) -> String {
    let check = match server.detail.as_str() {
        "" => "no health check",
        detail => detail,
    };
    let states = format_states(&server.states);
    let duration = display::format_seconds(server.seconds);
    format!(
        "{}/{}: {states} for {duration}: {check}",
        server.backend, server.name
    )
}

/// Returns whether any node sends requests to `server`.
fn receives_traffic(server: &Server) -> bool {
    use ServerState::{GoingDown, Unchecked, Up};
    let mut states = server.states.keys();
    states.any(|state| {
        matches!(
            ServerState::from_status(state, None),
            Up | GoingDown | Unchecked
        )
    })
}

/// Returns each node's errors per second between two snapshots that are `seconds` apart. Omits newly added nodes.
fn error_rates(before: &Snapshot, now: &Snapshot, seconds: f64) -> BTreeMap<String, f64> {
    let rate = |node: &Node| {
        let earlier = before.nodes.iter().find(|earlier| earlier.id == node.id)?;
        // A restart resets the counter. Treat a decrease as zero new errors.
        let new_errors = node.traffic.errors.saturating_sub(earlier.traffic.errors);
        Some((
            node.id.clone(),
            new_errors as f64 / seconds.max(MIN_RATE_INTERVAL_SECONDS),
        ))
    };
    now.nodes.iter().filter_map(rate).collect()
}

#[cfg(test)]
#[path = "model_tests.rs"]
mod tests;
