//! Compares the servers of two nodes, by their HAProxy statistics. This module performs no I/O.
//!
//! Only *comparable* backends count. A backend is not comparable if one of its servers is on the node's own machine,
//! or has no health check, because the state of such a server says nothing about the node's access to shared servers.
//! A backup of that kind, such as a maintenance page, is only skipped.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use hafleet_model::NodeId;
use hafleet_query::{Row, RowKind, ServerState, Statistics};

/// The column with a server's address, such as `192.0.2.1:80` or `unix`. It is empty while a host name is unresolved.
const ADDRESS_COLUMN: &str = "addr";
const BACKUP_COLUMN: &str = "bck";

/// Returns the statistics columns that a survey reads.
pub(super) fn columns() -> impl Iterator<Item = &'static str> {
    ServerState::COLUMNS
        .into_iter()
        .chain([ADDRESS_COLUMN, BACKUP_COLUMN])
}

/// The result of one comparison of a node with its peers.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Finding {
    /// The node has working servers in at least half of its backends, so no peer can do much better.
    Working,
    /// Servers await the checks that would bring them up.
    Unsettled,
    /// Most backends fail on this node, but no peer has more working backends.
    Alike,
    /// Most backends fail on this node, and a peer has not responded to the query.
    Unknown { has_working_backend: bool },
    /// Checks fail that pass on a peer, but HAProxy has not marked enough servers down yet.
    Failing,
    /// The node has no server up in most of the backends in which a peer has one, or lacks a bind. The text gives the
    /// details.
    Worse(String),
}

/// The state of a comparable backend, which is that of its best server. The best state comes first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Reach {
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
    backends: BTreeMap<&'s str, (Reach, Vec<Row<'s>>)>,
}

impl<'s> Survey<'s> {
    /// Reads the server rows of `statistics`. A backend without servers is found by its backend row, and counts only if
    /// it `needs_servers`.
    pub(super) fn new(statistics: &'s Statistics, needs_servers: impl Fn(&str) -> bool) -> Self {
        let mut servers = BTreeMap::<_, Vec<_>>::new();
        for row in statistics.rows_of_kind(RowKind::Backend) {
            servers.entry(row.proxy()).or_default();
        }
        for row in statistics.rows_of_kind(RowKind::Server) {
            servers.entry(row.proxy()).or_default().push(row);
        }
        let backends = servers.into_iter().filter_map(|(name, rows)| {
            let reach = match rows.is_empty() {
                true => needs_servers(name).then_some(Reach::Down)?,
                false => backend_reach(&rows)?,
            };
            Some((name, (reach, rows)))
        });
        Self {
            backends: backends.collect(),
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.backends.is_empty()
    }

    fn count(&self, states: &[Reach]) -> usize {
        let backends = self.backends.values();
        backends.filter(|(state, _)| states.contains(state)).count()
    }

    /// Returns whether a server awaits its first check, or still gets requests although its last check has failed.
    pub(super) fn has_doubtful_server(&self) -> bool {
        let mut servers = self.backends.values().flat_map(|(_, servers)| servers);
        servers.any(|row| matches!(server_reach(*row), Some(Reach::Untested | Reach::Failing)))
    }

    /// Returns a server that has passed its last check.
    pub(super) fn working_server(&self) -> Option<Row<'s>> {
        let mut servers = self.backends.values().flat_map(|(_, servers)| servers);
        servers.find(|row| is_working(**row)).copied()
    }

    /// Returns the finding if it does not depend on any peer.
    pub(super) fn finding_without_peers(&self) -> Option<Finding> {
        let (working, lacking) = (self.count(&[Reach::Working]), self.count(LACKING));
        let unsettled = self.backends.len() - working - lacking;
        if lacking > working + unsettled {
            None
        } else if lacking + unsettled > working {
            Some(Finding::Unsettled)
        } else {
            Some(Finding::Working)
        }
    }

    /// Compares this node with each of `peers`, and returns the worst finding. `is_complete` is false if a peer has
    /// not responded.
    ///
    /// A peer does better only if it has more working backends, so the best node is never found to be worse.
    ///
    /// Backends with the same name are the same if `is_declared` in the spec's `backends`. In HAProxy syntax, a backend
    /// may be meant to differ between nodes, so the peer's working server must also be one of this node's servers.
    pub(super) fn compare(
        &self,
        peers: &[(&NodeId, Survey<'_>)],
        is_complete: bool,
        is_declared: impl Fn(&str) -> bool,
    ) -> Finding {
        let usable = self.backends.len() - self.count(LACKING);
        let mut finding = match is_complete {
            true => Finding::Alike,
            false => Finding::Unknown {
                has_working_backend: self.count(&[Reach::Working]) > 0,
            },
        };
        for (id, peer) in peers {
            let lacking = self.backends.iter().filter(|(name, (reach, servers))| {
                LACKING.contains(reach) && peer.does_better(name, servers, &is_declared)
            });
            let (down, failing): (Vec<_>, Vec<_>) =
                lacking.partition(|(_, (reach, _))| *reach == Reach::Down);
            if let Some((example, _)) = down.first()
                && down.len() > usable + failing.len()
            {
                let others = match down.len() - 1 {
                    0 => String::new(),
                    count => format!(" and {count} more"),
                };
                return Finding::Worse(format!(
                    "no server is up in backend {example}{others}, unlike on {id}"
                ));
            }
            if down.len() + failing.len() > usable {
                finding = Finding::Failing;
            }
        }
        finding
    }

    /// Returns whether this node has a working server for `backend`, whose servers on another node are `others`.
    fn does_better(
        &self,
        backend: &str,
        others: &[Row<'_>],
        is_declared: impl Fn(&str) -> bool,
    ) -> bool {
        let Some((Reach::Working, servers)) = self.backends.get(backend) else {
            return false;
        };
        let is_shared = |server: &Row<'_>| {
            let address = server.field(ADDRESS_COLUMN);
            (others.iter()).any(|other| other.field(ADDRESS_COLUMN) == address)
        };
        is_declared(backend)
            || servers
                .iter()
                .filter(|row| is_working(**row))
                .any(is_shared)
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

#[cfg(test)]
mod tests {
    use super::*;

    /// Builds statistics from `BACKEND STATUS[@ADDRESS]` entries. An entry without a status is an empty backend.
    /// The suffix `!` marks a backup, and `?` a server that awaits its first check.
    fn statistics(entries: &str) -> Statistics {
        let mut csv = "# pxname,svname,type,status,addr,bck,check_status,\n".to_owned();
        for (number, entry) in entries.split(", ").enumerate() {
            let backup = u8::from(entry.ends_with('!'));
            let check = if entry.ends_with('?') { "INI" } else { "" };
            let entry = entry.trim_end_matches(['!', '?']);
            let (entry, address) = entry.split_once('@').unwrap_or((entry, "192.0.2.1:80"));
            csv += &match entry.split_once(' ') {
                Some((backend, status)) => {
                    format!("{backend},s{number},2,{status},{address},{backup},{check},\n")
                }
                None => format!("{entry},BACKEND,1,UP,,,,\n"),
            };
        }
        Statistics::parse(&csv).unwrap()
    }

    /// Backends are declared in the spec, except for the one named `raw`.
    fn finding(own: &str, peer: &str) -> Finding {
        let is_declared = |backend: &str| backend != "raw";
        let (own, peer, id) = (statistics(own), statistics(peer), "lb2".parse().unwrap());
        let own = Survey::new(&own, is_declared);
        let peers = [(&id, Survey::new(&peer, is_declared))];
        let finding = own.finding_without_peers();
        finding.unwrap_or_else(|| own.compare(&peers, true, is_declared))
    }

    fn is_worse(own: &str, peer: &str) -> bool {
        matches!(finding(own, peer), Finding::Worse(_))
    }

    #[test]
    fn one_unconfirmed_server_is_doubtful_beside_working_ones() {
        let is_doubtful =
            |entries| Survey::new(&statistics(entries), |_| true).has_doubtful_server();
        assert!(is_doubtful("a UP, a UP?, b UP"));
        assert!(is_doubtful("a UP, a UP 1/2, b UP"));
        assert!(!is_doubtful("a UP, a DOWN, b UP"));
    }

    #[test]
    fn node_is_worse_if_it_lacks_most_backends_that_a_peer_has() {
        assert_eq!(
            finding("a DOWN, b DOWN, c UP", "a UP, b UP, c UP"),
            Finding::Worse("no server is up in backend a and 1 more, unlike on lb2".to_owned())
        );
        assert_eq!(finding("a DOWN, b UP", "a UP, b UP"), Finding::Working);
        assert_eq!(finding("a DOWN, a UP", "a UP, a UP"), Finding::Working);
        // Backends that are down everywhere do not dilute the share.
        assert!(is_worse("a DOWN, b DOWN, c DOWN", "a UP, b DOWN, c DOWN"));
        // The node has missed a discovery update, or cannot resolve a host name.
        assert!(is_worse("a", "a UP"));
        assert!(is_worse("a DOWN@192.0.2.9:80", "a UP"));
        assert!(is_worse("a MAINT (resolution)@", "a UP"));
    }

    #[test]
    fn new_servers_and_maintenance_pages_do_not_hide_a_loss() {
        for other in ["a UP?", "a no check!", "a UP@127.0.0.1:80!"] {
            assert!(
                is_worse(&format!("a DOWN, {other}"), &format!("a UP, {other}")),
                "{other}"
            );
        }
        assert_eq!(finding("a UP?", "a UP"), Finding::Unsettled);
        assert_eq!(finding("a UP 2/3, a DRAIN 2/3", "a UP"), Finding::Failing);
    }

    #[test]
    fn shared_failure_makes_no_node_worse_at_any_stage() {
        // The peer notices the failure later, or this node notices the recovery later.
        for peer in ["a UP 2/3", "a UP 1/3", "a DOWN", "a DOWN 1/2"] {
            assert_eq!(finding("a DOWN", peer), Finding::Alike, "{peer}");
        }
        assert_eq!(finding("a UP 2/3", "a UP"), Finding::Failing);
        assert_eq!(finding("a DOWN 1/2", "a UP"), Finding::Unsettled);
        // Each node lacks what the other has.
        assert_eq!(
            finding("a DOWN, b UP, c DOWN", "a UP, b DOWN, c DOWN"),
            Finding::Alike
        );
    }

    #[test]
    fn only_checks_make_a_node_worse() {
        let peer = statistics("a UP");
        let id = "lb2".parse().unwrap();
        for (cells, is_worse) in [
            ("UP (ejected),L7OK", false),
            ("DOWN (fail-open),L7STS", true),
        ] {
            let own = format!("# pxname,svname,type,status,check_status\na,s1,2,{cells}\n");
            let own = Statistics::parse(&own).unwrap();
            let peers = [(&id, Survey::new(&peer, |_| true))];
            let finding = Survey::new(&own, |_| true).compare(&peers, true, |_| true);
            assert_eq!(matches!(finding, Finding::Worse(_)), is_worse, "{cells}");
        }
    }

    #[test]
    fn backends_that_differ_between_nodes_are_not_compared() {
        for local in ["127.0.0.1:80", "[::1]:80", "unix"] {
            let (down, up) = (format!("a DOWN@{local}"), format!("a UP@{local}"));
            assert!(!is_worse(&down, &up) && !is_worse("a DOWN", &up), "{local}");
            // Nor does such a backend hide the loss of the others.
            assert!(is_worse(&format!("{up}, b DOWN"), "b UP"), "{local}");
        }
        assert!(is_worse("a no check, b DOWN", "a no check, b UP"));
        assert!(!is_worse("raw DOWN@192.0.2.9:80", "raw UP"));
        assert!(!is_worse("raw", "raw UP"));
        assert!(is_worse("raw DOWN", "raw UP"));
    }
}
