//! Reads server states from a running HAProxy, through a runtime socket or a stats page.
//!
//! `hafleet adopt` reloads an existing HAProxy to bring it under hafleet's management. The command reads the states
//! first, so that drained servers stay drained. After the reload, it verifies that no state has changed.

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;
use std::time::Duration;

use hafleet_haproxy::RuntimeSocket;
use hafleet_haproxy::instances::{HaproxyInstance, StatisticsPage};
use hafleet_haproxy::runtime::AdminState;
use hafleet_haproxy::text::split;
use hafleet_query::{RowKind, Statistics};

use crate::commands::queries::source::StatsPageUrl;
use crate::commands::queries::transport::{HttpsTrust, fetch_stats_page};

const STATS_PAGE_TIMEOUT: Duration = Duration::from_secs(3);

/// The status of each server, such as `UP`, keyed by `BACKEND/SERVER`.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct ServerStates(BTreeMap<String, String>);

impl ServerStates {
    /// Queries `haproxy` through its master socket, or a socket or stats page that `config_text` defines. Returns
    /// `None` if none responds.
    pub(super) async fn query(haproxy: &HaproxyInstance, config_text: &str) -> Option<Self> {
        match haproxy.responsive_socket(config_text).await {
            Some(socket) => Self::from_socket(&socket).await,
            None => Self::from_stats_page(haproxy, config_text).await,
        }
    }

    pub(super) async fn from_socket(socket: &RuntimeSocket) -> Option<Self> {
        socket
            .servers_stat()
            .await
            .ok()
            .map(|statistics| Self::from_statistics(&statistics))
    }

    pub(super) async fn from_stats_page(
        haproxy: &HaproxyInstance,
        config_text: &str,
    ) -> Option<Self> {
        for stats_page in haproxy.stats_pages(config_text) {
            let stats_page = csv_stats_url(stats_page);
            let https_trust = HttpsTrust::new(None);
            let response = tokio::time::timeout(
                STATS_PAGE_TIMEOUT,
                fetch_stats_page(&stats_page, &https_trust),
            )
            .await;
            if let Ok(Ok(csv)) = response
                && let Ok(statistics) = Statistics::parse(&csv)
            {
                return Some(Self::from_statistics(&statistics));
            }
        }
        None
    }

    fn from_statistics(statistics: &Statistics) -> Self {
        let servers = statistics
            .rows()
            .filter(|row| row.kind() == RowKind::Server);
        let states = servers.map(|row| {
            // Strip the transient check counter from a status such as `UP 1/3`, but keep `MAINT (via x/y)` whole.
            let status = row.status();
            let state = match status.split_once(' ') {
                Some((state, rest)) if rest.contains('/') && !rest.starts_with('(') => state,
                _ => status,
            };
            let server = format!("{}/{}", row.proxy(), row.service());
            (server, state.to_owned())
        });
        Self(states.collect())
    }

    /// Returns the servers that an operator has drained or put into maintenance.
    pub(super) fn out_of_service(&self) -> BTreeMap<String, AdminState> {
        let servers = self.0.iter().filter_map(|(server, state)| {
            let state = match state.as_str() {
                "MAINT" => AdminState::Maint,
                "DRAIN" => AdminState::Drain,
                _ => return None,
            };
            Some((server.clone(), state))
        });
        servers.collect()
    }

    /// Compares the earlier states in `self` with `current`. Returns the number of servers whose state is unchanged,
    /// and the total number of servers in `self`.
    pub(super) fn count_unchanged(&self, current: &Self) -> (usize, usize) {
        let unchanged = self.0.iter();
        let unchanged = unchanged.filter(|(server, state)| current.0.get(*server) == Some(state));
        (unchanged.count(), self.0.len())
    }
}

fn csv_stats_url(page: StatisticsPage) -> StatsPageUrl {
    StatsPageUrl {
        is_tls: false,
        host: page.address.ip().to_string(),
        port: page.address.port(),
        path: format!("{};csv", page.path),
        credentials: page.login,
    }
}

/// Returns whether server states can be changed at runtime, through a runtime socket or `stats admin`.
pub(super) fn allows_runtime_changes(haproxy: &HaproxyInstance, config_text: &str) -> bool {
    let grants_access = |line: &str| {
        let words = split(line);
        let words: Vec<_> = words.iter().map(String::as_str).collect();
        matches!(words.as_slice(), ["stats", "admin" | "socket", ..])
    };
    haproxy.has_runtime_socket(config_text) || config_text.lines().any(grants_access)
}

/// Reads a file, tolerating comments that are not UTF-8. An unreadable file yields an empty string.
pub(super) fn read_lossy(path: &Path) -> String {
    String::from_utf8_lossy(&fs::read(path).unwrap_or_default()).into_owned()
}

/// Returns a warning for each map that was changed at runtime. A reload rereads the map's file and loses the changes.
pub(super) async fn changed_map_warnings(socket: &RuntimeSocket) -> Vec<String> {
    let mut warnings = Vec::new();
    for map in socket.maps().await.unwrap_or_default() {
        let (Ok(in_memory), Ok(text)) = (socket.map(map.id).await, fs::read_to_string(&map.path))
        else {
            continue;
        };
        let lines = text.lines().map(str::trim);
        let lines = lines.filter(|line| !line.is_empty() && !line.starts_with('#'));
        let on_disk: Vec<_> = lines
            .map(|line| {
                let (key, value) = line.split_once(char::is_whitespace).unwrap_or((line, ""));
                (key.to_owned(), value.trim().to_owned())
            })
            .collect();
        if on_disk != in_memory {
            warnings.push(format!(
                "{} was changed at runtime and differs from the file; a reload discards those changes.",
                map.path.display()
            ));
        }
    }
    warnings
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn admin_states_are_distinguished_from_check_results() {
        let server_statuses = [
            ("a", "UP 1/3"),
            ("b", "MAINT"),
            ("c", "DRAIN"),
            ("d", "MAINT (via x/y)"),
            ("e", "no check"),
        ];
        // A row with `type` 2 is a server.
        let header = "# pxname,svname,status,type,\n".to_owned();
        let page = server_statuses
            .iter()
            .fold(header, |page, (server, status)| {
                page + &format!("app,{server},{status},2,\n")
            });
        let states = ServerStates::from_statistics(&Statistics::parse(&page).unwrap());
        assert_eq!(states.0["app/a"], "UP");
        assert_eq!(states.0["app/e"], "no check");
        let out_of_service: Vec<_> = states.out_of_service().into_iter().collect();
        let expected = [("app/b", AdminState::Maint), ("app/c", AdminState::Drain)];
        assert_eq!(
            out_of_service,
            expected.map(|(server, state)| (server.to_owned(), state))
        );
        let mut current = states.clone();
        current.0.insert("app/b".to_owned(), "UP".to_owned());
        assert_eq!(states.count_unchanged(&current), (4, 5));
    }
}
