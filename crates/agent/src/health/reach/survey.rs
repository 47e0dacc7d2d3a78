//! Classifies the backends of one node by its HAProxy's statistics. This module performs no I/O.
//!
//! Only *comparable* backends count. A backend is not comparable if one of its servers is on the node's own machine,
//! or has no health check, because the state of such a server says nothing about the node's access to shared servers.
//! A backup of that kind, such as a maintenance page, is only skipped.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use hafleet_query::{Row, RowKind, ServerState, Statistics};

/// The column with a server's address, such as `192.0.2.1:80` or `unix`. It is empty while a host name is unresolved.
const ADDRESS_COLUMN: &str = "addr";
const BACKUP_COLUMN: &str = "bck";
const REQUESTS_COLUMN: &str = "stot";

/// Returns the statistics columns that a survey reads.
pub(super) fn columns() -> impl Iterator<Item = &'static str> {
    ServerState::COLUMNS
        .into_iter()
        .chain([ADDRESS_COLUMN, BACKUP_COLUMN, REQUESTS_COLUMN])
}

/// The result of one comparison of a node with its peers.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Finding {
    /// The node has working servers in at least half of its backends, and no peer does better.
    Working,
    /// Servers await the checks that would bring them up.
    Unsettled,
    /// Most backends fail on this node, but no peer has more working backends.
    Alike,
    /// Most backends fail on this node, and a peer has not responded to the query.
    Unknown { has_working_backend: bool },
    /// Checks fail that pass on a peer, but that is not conclusive yet.
    Failing,
    /// The node lacks servers, a bind or a reachable port that a peer has. The text gives the details.
    Worse(String),
}

/// The state of a comparable backend, which is that of its best server. The best state comes first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Reach {
    /// A server has passed its last check.
    Working,
    /// A server is recovering or draining.
    Unsettled,
    /// Every server has failed its last check, but some still get requests.
    Failing,
    Down,
    /// All servers await their first check. This ranks last, so that a stream of new servers cannot hide failures.
    Untested,
}

const LACKING: &[Reach] = &[Reach::Failing, Reach::Down];

/// The comparable backends of one node.
pub(super) struct Survey<'s> {
    backends: BTreeMap<&'s str, Backend<'s>>,
}

struct Backend<'s> {
    reach: Reach,
    servers: Vec<Row<'s>>,
    /// The number of requests, or of TCP sessions, since the HAProxy process started.
    requests: u64,
    is_declared: bool,
}

impl<'s> Survey<'s> {
    /// Reads the backend and server rows of `statistics`. A backend without servers counts only if it `is_declared` in
    /// the spec's `backends`, and needs servers.
    pub(super) fn new(statistics: &'s Statistics, is_declared: impl Fn(&str) -> bool) -> Self {
        let mut rows = BTreeMap::<_, (u64, Vec<_>)>::new();
        for row in statistics.rows_of_kind(RowKind::Backend) {
            rows.entry(row.proxy()).or_default().0 = row.number(REQUESTS_COLUMN).unwrap_or(0);
        }
        for row in statistics.rows_of_kind(RowKind::Server) {
            rows.entry(row.proxy()).or_default().1.push(row);
        }
        let backends = rows.into_iter().filter_map(|(name, (requests, servers))| {
            let is_declared = is_declared(name);
            let reach = match servers.is_empty() {
                true => is_declared.then_some(Reach::Down)?,
                false => backend_reach(&servers)?,
            };
            let backend = Backend {
                reach,
                servers,
                requests,
                is_declared,
            };
            Some((name, backend))
        });
        Self {
            backends: backends.collect(),
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.backends.is_empty()
    }

    pub(super) fn reach(&self, backend: &str) -> Option<Reach> {
        self.backends.get(backend).map(|backend| backend.reach)
    }

    fn names(&self, matches: fn(Reach) -> bool) -> impl Iterator<Item = &str> {
        let backends = self.backends.iter();
        backends.filter_map(move |(name, backend)| matches(backend.reach).then_some(*name))
    }

    /// Returns the backends in which all servers have failed their last check.
    pub(super) fn lacking(&self) -> impl Iterator<Item = &str> {
        self.names(|reach| LACKING.contains(&reach))
    }

    pub(super) fn usable(&self) -> impl Iterator<Item = &str> {
        self.names(|reach| !LACKING.contains(&reach))
    }

    pub(super) fn request_counters(&self) -> impl Iterator<Item = (&str, u64)> {
        let backends = self.backends.iter();
        backends.map(|(name, backend)| (*name, backend.requests))
    }

    /// Returns whether a server awaits its first check, or still gets requests although its last check has failed.
    pub(super) fn has_doubtful_server(&self) -> bool {
        let mut servers = self.backends.values().flat_map(|backend| &backend.servers);
        servers.any(|row| matches!(server_reach(*row), Some(Reach::Untested | Reach::Failing)))
    }

    /// Returns a server that has passed its last check.
    pub(super) fn working_server(&self) -> Option<Row<'s>> {
        let mut servers = self.backends.values().flat_map(|backend| &backend.servers);
        servers.find(|row| is_working(**row)).copied()
    }

    /// Returns the finding that applies unless a peer does better, or `None` if most backends fail.
    pub(super) fn finding_without_peers(&self) -> Option<Finding> {
        let working = self.names(|reach| reach == Reach::Working).count();
        let lacking = self.lacking().count();
        let unsettled = self.backends.len() - working - lacking;
        if lacking > working + unsettled {
            None
        } else if lacking + unsettled > working {
            Some(Finding::Unsettled)
        } else {
            Some(Finding::Working)
        }
    }

    /// Returns whether this node has a working server for a `backend` that `other` has too.
    ///
    /// In HAProxy syntax, a backend may be meant to differ between nodes, so that server must also be one of `other`'s.
    pub(super) fn does_better(&self, backend: &str, other: &Survey<'_>) -> bool {
        let (Some(own), Some(other)) = (self.backends.get(backend), other.backends.get(backend))
        else {
            return false;
        };
        let is_shared = |server: &Row<'_>| {
            let address = server.field(ADDRESS_COLUMN);
            (other.servers.iter()).any(|other| other.field(ADDRESS_COLUMN) == address)
        };
        let mut working = own.servers.iter().filter(|row| is_working(**row));
        own.reach == Reach::Working && (own.is_declared || working.any(is_shared))
    }
}

/// Returns whether `server` is on another machine and has passed its last check.
pub(super) fn is_working(server: Row<'_>) -> bool {
    server_reach(server) == Some(Reach::Working)
}

/// Returns `None` if a backend with `servers` is not comparable.
fn backend_reach(servers: &[Row<'_>]) -> Option<Reach> {
    let states = servers
        .iter()
        .filter_map(|server| match server_reach(*server) {
            None if server.number(BACKUP_COLUMN) == Some(1) => None,
            state => Some(state),
        });
    // `None` is less than any state.
    states.min().flatten()
}

/// Returns `None` if `server` is not comparable.
fn server_reach(server: Row<'_>) -> Option<Reach> {
    let is_local = server.field(ADDRESS_COLUMN).is_some_and(|address| {
        let ip = address.parse().map(|address: SocketAddr| address.ip());
        // HAProxy writes `unix` for UNIX sockets.
        ip.map_or(address == "unix", |ip| ip.to_canonical().is_loopback())
    });
    match ServerState::from_row(server) {
        _ if is_local => None,
        ServerState::Unchecked | ServerState::Unknown => None,
        ServerState::Up => Some(Reach::Working),
        ServerState::Untested => Some(Reach::Untested),
        // A counter, as in `DRAIN 2/3`, shows failed checks.
        ServerState::Draining if server.status().contains('/') => Some(Reach::Failing),
        ServerState::GoingUp | ServerState::Draining | ServerState::Stopping => {
            Some(Reach::Unsettled)
        }
        ServerState::GoingDown => Some(Reach::Failing),
        // A host name that does not resolve also appears as maintenance.
        ServerState::Down | ServerState::Maintenance => Some(Reach::Down),
    }
}
