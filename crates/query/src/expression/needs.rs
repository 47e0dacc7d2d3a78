//! Tracking of the data that an expression uses, so that nodes send nothing else.

use std::collections::BTreeSet;

use crate::part::Wanted;
use crate::server::ServerState;
use crate::statistics::{Columns, RowKind, Selection};
use crate::{columns, info};

use super::types::Type;

/// The rows, columns and fields that an expression uses. The type checker only adds to them.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct Needs {
    kinds: BTreeSet<RowKind>,
    columns: Columns,
    info: Columns,
    /// Whether the expression uses a backend's `servers` list.
    pub(super) nested_servers: bool,
    /// The row lists of a load balancer that the expression uses.
    pub(super) lists: BTreeSet<RowKind>,
    /// The backends that function calls name with a literal.
    backends: BTreeSet<String>,
    /// Whether a function call needs the servers of backends that are not known at compile time.
    pub(super) all_servers: bool,
    /// Whether the expression uses the client connection, request or error counters.
    pub(super) figures: bool,
}

/// The columns that determine a server's state and whether it is a backup.
const OF_SERVER: [&str; 4] = {
    let [status, weight, check] = ServerState::COLUMNS;
    [status, weight, check, "bck"]
};

impl Needs {
    /// Records the use of field `name` of `record`.
    pub(super) fn field(&mut self, record: &Type, name: &str) {
        match record {
            Type::Lb => match name {
                "frontends" => self.list(RowKind::Frontend),
                "backends" => self.list(RowKind::Backend),
                "servers" => self.list(RowKind::Server),
                "listeners" => self.list(RowKind::Listener),
                "connections" | "request_rate" | "errors" => self.figures = true,
                _ => {}
            },
            Type::Info => {
                self.info.want(name);
                if let Some(alias) = info::other_name(name) {
                    self.info.want(alias);
                }
            }
            Type::Row(RowKind::Backend) if name == "servers" => {
                self.nested_servers = true;
                self.kinds.insert(RowKind::Server);
            }
            Type::Row(RowKind::Server) if name == "state" || name == "backup" => {
                for column in OF_SERVER {
                    self.columns.want(column);
                }
            }
            Type::Row(_) => {
                self.columns.want(name);
                if let Some(alias) = columns::other_name(name) {
                    self.columns.want(alias);
                }
            }
            _ => {}
        }
    }

    fn list(&mut self, kind: RowKind) {
        self.kinds.insert(kind);
        self.lists.insert(kind);
    }

    /// Records that a whole value of type `ty` may appear in the result, so all of its fields are needed.
    pub(super) fn whole(&mut self, ty: &Type) {
        for record in ty.records() {
            match record {
                Type::Info => self.info = Columns::All,
                Type::Row(kind) => {
                    self.columns = Columns::All;
                    if kind == RowKind::Backend {
                        self.nested_servers = true;
                        self.kinds.insert(RowKind::Server);
                    }
                }
                Type::Lb => {
                    self.figures = true;
                    self.info = Columns::All;
                    self.columns = Columns::All;
                    for kind in [RowKind::Frontend, RowKind::Backend, RowKind::Server] {
                        self.list(kind);
                    }
                    self.list(RowKind::Listener);
                }
                _ => {}
            }
        }
    }

    /// Records that a function call uses a backend. `name` is `None` if it is not known at compile time.
    pub(super) fn backend(&mut self, name: Option<&str>) {
        match name {
            Some(name) => {
                self.backends.insert(name.to_owned());
            }
            None => self.all_servers = true,
        }
        for column in OF_SERVER {
            self.columns.want(column);
        }
    }

    /// Builds the request for these dependencies.
    pub(super) fn wanted(&self) -> Wanted {
        let mut kinds = self.kinds.clone();
        if self.all_servers || !self.backends.is_empty() {
            kinds.extend([RowKind::Backend, RowKind::Server]);
        }
        let only_functions = self.kinds.is_empty() && !self.all_servers;
        let table = Selection {
            kinds,
            columns: self.columns.clone(),
            proxies: only_functions.then(|| self.backends.clone()),
        };
        Wanted {
            figures: self.figures,
            table: (!table.kinds.is_empty()).then_some(table),
            info: self.info.clone(),
            ..Wanted::default()
        }
    }
}
