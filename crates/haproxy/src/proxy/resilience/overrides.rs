//! What the rest of the agent needs to know about ejection and fail-open: the statuses to report in place of HAProxy's,
//! and the servers that must stay up across a reload or a restart of the agent.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Instant;

use hafleet_statistics::{EJECTED, FAILING_OPEN, RowKind};

use super::pool::{HeldServers, Pass};
use crate::files;
use crate::proxy::Inspector;
use crate::render::RenderedServer;
use crate::runtime::RuntimeSocket;

/// The indexes of `status`, `act`, `bck` and `lastchg`. They are the same in all versions (Management Guide, section 9.1).
const STATUS: usize = 17;
const SERVER_COUNTS: [usize; 2] = [19, 20];
const LAST_CHANGE: usize = 23;

/// A variable of the rules with which hafleet 0.5.0 failed open inside HAProxy.
const LEGACY_RULES_MARKER: &str = "txn.hafleet_open_server";

#[derive(Debug, Default)]
pub(in crate::proxy) struct HealthOverrides {
    pub(super) corrections: BTreeMap<String, Correction>,
    /// By backend. This is also the content of the file `fail-open.json`.
    pub(super) held: BTreeMap<String, HeldServers>,
}

/// A backend's state according to its health checks alone.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Correction {
    pub(super) statuses: BTreeMap<Arc<str>, &'static str>,
    /// The numbers of active and of backup servers that are up.
    pub(super) up: [usize; 2],
    /// When the first server got the status [`FAILING_OPEN`]. HAProxy knows only when that server last came up.
    pub(super) failing_open_since: Option<Instant>,
}

impl HealthOverrides {
    pub(in crate::proxy) fn has_backend(&self, backend: &str) -> bool {
        self.corrections.contains_key(backend)
    }

    pub(in crate::proxy) fn ejected_servers(&self) -> Vec<(String, String)> {
        let ejected = self.corrections.iter().flat_map(|(backend, correction)| {
            let statuses = correction.statuses.iter();
            let ejected = statuses.filter(|(_, status)| **status == EJECTED);
            ejected.map(|(server, _)| (backend.clone(), server.to_string()))
        });
        ejected.collect()
    }

    pub(in crate::proxy) fn holds(&self, server: &RenderedServer) -> bool {
        let held = self.held.get(&*server.backend);
        held.is_some_and(|held| held.contains_key(&*server.name))
    }

    /// Applies the corrections to a page of `show stat`.
    pub(in crate::proxy) fn correct(&self, page: String) -> String {
        if self.corrections.is_empty() {
            return page;
        }
        let mut corrected = String::with_capacity(page.len());
        for line in page.split_inclusive('\n') {
            corrected.push_str(self.correct_line(line).as_deref().unwrap_or(line));
        }
        corrected
    }

    fn correct_line(&self, line: &str) -> Option<String> {
        let correction = self.corrections.get(line.split(',').next()?)?;
        let up = correction.up.map(|count| count.to_string());
        let seconds = correction
            .failing_open_since
            .map(|since| since.elapsed().as_secs().to_string());
        let mut cells = Vec::from_iter(line.split(','));
        let (service, status) = (*cells.get(1)?, *cells.get(STATUS)?);
        if service == "BACKEND" {
            cells[STATUS] = if correction.up == [0, 0] {
                "DOWN"
            } else {
                "UP"
            };
            for (index, count) in SERVER_COUNTS.into_iter().zip(&up) {
                *cells.get_mut(index)? = count;
            }
        } else if !status.starts_with("MAINT") && !status.starts_with("DRAIN") {
            cells[STATUS] = correction.statuses.get(service)?;
        }
        let is_corrected_to_down =
            cells[STATUS] == FAILING_OPEN || (service == "BACKEND" && cells[STATUS] == "DOWN");
        if let Some(seconds) = seconds.as_ref().filter(|_| is_corrected_to_down) {
            *cells.get_mut(LAST_CHANGE)? = seconds;
        }
        Some(cells.join(","))
    }
}

/// Reads the servers that fail-open held when the file was last written. An unreadable file counts as empty.
pub(super) fn read_saved(inspector: &Inspector) -> BTreeMap<String, HeldServers> {
    let text = files::read(&inspector.files().fail_open_path());
    let held = text
        .ok()
        .flatten()
        .and_then(|text| serde_json::from_str(&text).ok());
    held.unwrap_or_default()
}

/// Takes over the servers that the previous agent kept in use. Call this before the first reload.
pub(in crate::proxy) async fn restore(inspector: &Inspector) {
    let held = legacy_servers(inspector)
        .await
        .unwrap_or_else(|| read_saved(inspector));
    inspector.shared.health_overrides.lock().held = held;
}

/// If HAProxy still runs the rules of 0.5.0, returns the servers that accept connections in backends that are down.
async fn legacy_servers(inspector: &Inspector) -> Option<BTreeMap<String, HeldServers>> {
    let socket = RuntimeSocket::new(inspector.live_process()?.socket);
    let config = inspector.files().read_config().ok()??;
    if !config.contains(LEGACY_RULES_MARKER) {
        return None;
    }
    let page = socket.stat().await.ok()?;
    let down = page
        .rows_of_kind(RowKind::Backend)
        .filter(|row| row.status() == "DOWN");
    let mut held: BTreeMap<_, _> = down
        .map(|row| (row.proxy().to_owned(), HeldServers::new()))
        .collect();
    for row in page.rows_of_kind(RowKind::Server) {
        if let Some(servers) = held.get_mut(row.proxy())
            && row
                .field("check_status")
                .is_some_and(|result| !result.contains("L4"))
        {
            let address = row.field("addr").unwrap_or_default().to_owned();
            servers.insert(
                row.service().to_owned(),
                Pass {
                    address,
                    check: None,
                },
            );
        }
    }
    Some(held)
}
