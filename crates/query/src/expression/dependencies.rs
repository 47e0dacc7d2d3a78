//! Tracks which HAProxy statistics an expression uses, so that a [`PartialResultRequest`] asks each node for only that
//! data.

use std::collections::BTreeSet;

use crate::partial_result::PartialResultRequest;
use crate::server::ServerState;
use crate::statistics::{Columns, RowKind, Selection};
use crate::{columns, info};

use super::types::Type;

/// The rows, columns and fields that an expression uses. The type checker records them as it walks the expression.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct Dependencies {
    /// The kinds of rows to fetch: those in `lists`, plus servers if `nested_servers` is set.
    kinds: BTreeSet<RowKind>,
    columns: Columns,
    info_fields: Columns,
    /// Whether the expression uses a backend's `servers` list.
    pub(super) nested_servers: bool,
    /// The row lists of a load balancer that the expression uses, such as `lb.servers`.
    pub(super) lists: BTreeSet<RowKind>,
    /// The backend names that are passed to functions as string literals, as in `up("app")`.
    backends: BTreeSet<String>,
    /// Whether a function call needs the servers of backends that are not known at compile time.
    pub(super) all_servers: bool,
    /// Whether the expression uses the client connection, request or error counters.
    pub(super) counters: bool,
}

/// The columns that determine a server's state and whether it is a backup.
const SERVER_STATE_COLUMNS: [&str; 5] = {
    let [status, weight, check, tracked] = ServerState::COLUMNS;
    [status, weight, check, tracked, "bck"]
};

impl Dependencies {
    pub(super) fn add_field(&mut self, record: &Type, name: &str) {
        match record {
            Type::Lb => match name {
                "frontends" => self.add_list(RowKind::Frontend),
                "backends" => self.add_list(RowKind::Backend),
                "servers" => self.add_list(RowKind::Server),
                "listeners" => self.add_list(RowKind::Listener),
                "connections" | "request_rate" | "errors" => self.counters = true,
                // Nodes always send the remaining fields.
                _ => {}
            },
            Type::Info => {
                self.info_fields.insert(name);
                if let Some(alias) = info::alias(name) {
                    self.info_fields.insert(alias);
                }
            }
            Type::Row(RowKind::Backend) if name == "servers" => {
                self.nested_servers = true;
                self.kinds.insert(RowKind::Server);
            }
            Type::Row(RowKind::Server) if name == "state" || name == "backup" => {
                for column in SERVER_STATE_COLUMNS {
                    self.columns.insert(column);
                }
            }
            Type::Row(_) => {
                self.columns.insert(name);
                if let Some(alias) = columns::alias(name) {
                    self.columns.insert(alias);
                }
            }
            _ => {}
        }
    }

    fn add_list(&mut self, kind: RowKind) {
        self.kinds.insert(kind);
        self.lists.insert(kind);
    }

    /// Records all fields of `ty`, because a whole value of that type may appear in the result. For a load balancer,
    /// this excludes the `servers` list of each backend, which results omit.
    pub(super) fn add_all_fields(&mut self, ty: &Type) {
        for record in ty.records() {
            match record {
                Type::Info => self.info_fields = Columns::All,
                Type::Row(kind) => {
                    self.columns = Columns::All;
                    if kind == RowKind::Backend {
                        self.nested_servers = true;
                        self.kinds.insert(RowKind::Server);
                    }
                }
                Type::Lb => {
                    self.counters = true;
                    self.info_fields = Columns::All;
                    self.columns = Columns::All;
                    for kind in [RowKind::Frontend, RowKind::Backend, RowKind::Server] {
                        self.add_list(kind);
                    }
                    self.add_list(RowKind::Listener);
                }
                _ => {}
            }
        }
    }

    /// Like [`Self::add_all_fields`], but also records the `servers` list of each backend of a load balancer.
    pub(super) fn add_reachable_fields(&mut self, ty: &Type) {
        self.add_all_fields(ty);
        self.nested_servers |= ty.records().contains(&Type::Lb);
    }

    /// Records that a function call uses a backend. `name` is `None` if it is not known at compile time.
    pub(super) fn add_backend(&mut self, name: Option<&str>) {
        match name {
            Some(name) => {
                self.backends.insert(name.to_owned());
            }
            None => self.all_servers = true,
        }
        for column in SERVER_STATE_COLUMNS {
            self.columns.insert(column);
        }
    }

    pub(super) fn partial_result_request(&self) -> PartialResultRequest {
        let mut kinds = self.kinds.clone();
        if self.all_servers || !self.backends.is_empty() {
            kinds.extend([RowKind::Backend, RowKind::Server]);
        }
        // If the rows are needed only by calls such as `up("app")`, request only the backends that those calls name.
        let only_functions = self.kinds.is_empty() && !self.all_servers;
        let table = Selection {
            kinds,
            columns: self.columns.clone(),
            proxies: only_functions.then(|| self.backends.clone()),
        };
        PartialResultRequest {
            counters: self.counters,
            table: (!table.kinds.is_empty()).then_some(table),
            info: self.info_fields.clone(),
            ..PartialResultRequest::default()
        }
    }
}
