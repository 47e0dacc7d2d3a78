//! Keeps the address of a host name that does not resolve during a reload.
//!
//! HAProxy reads a server's last address from its row. A changed or renamed server has no row, or one without an
//! address, and would stay down until DNS recovers.

use std::collections::BTreeMap;
use std::net::IpAddr;

use super::{Columns, RUNNING, pending_server_cell, updated_line};
use crate::render::RenderedConfig;
use crate::runtime::{AdminState, ServersState};

/// Returns the old process's address for each host name of `desired`. `reply` is its `show servers state` output.
pub(crate) fn last_addresses(reply: &str, desired: &RenderedConfig) -> BTreeMap<String, IpAddr> {
    let mut names = desired
        .servers()
        .filter_map(|server| server.host_name())
        .peekable();
    let Some(running) = names.peek().and_then(|_| ServersState::parse(reply).ok()) else {
        return BTreeMap::new();
    };
    let known: BTreeMap<_, _> = running
        .iter()
        .filter_map(|state| state.host_name.as_deref().zip(state.address))
        .collect();
    names
        .filter_map(|name| Some((name.to_owned(), *known.get(name)?)))
        .collect()
}

/// Gives each server without an address in the file `state` the address that `addresses` has for its host name.
pub(crate) fn with_last_addresses(
    state: String,
    desired: &RenderedConfig,
    addresses: &BTreeMap<String, IpAddr>,
) -> String {
    let header = state
        .lines()
        .nth(1)
        .and_then(|line| line.strip_prefix("# "));
    let Some(column_names) = header.filter(|_| !addresses.is_empty()) else {
        return state;
    };
    let columns = Columns::parse(column_names);
    let mut rows = columns.rows(&state);
    let mut lines: Vec<_> = state.lines().take(2).map(str::to_owned).collect();
    for server in desired.servers() {
        let Some(address) = server.host_name().and_then(|name| addresses.get(name)) else {
            continue;
        };
        let rows = rows.entry(&server.backend).or_default();
        let stored = rows
            .get(&*server.name)
            .and_then(|row| columns.get(row, "srv_addr"));
        if server.admin != AdminState::Ready || stored.is_some_and(|address| address != "-") {
            continue;
        }
        // A server without a row starts as up.
        let fresh_cells: Vec<_> = column_names
            .split_whitespace()
            .map(|column| match column {
                "srv_op_state" => RUNNING.to_owned(),
                "srv_check_state" if !server.is_checked => "0".to_owned(),
                _ => pending_server_cell(column, None, server),
            })
            .collect();
        let address = address.to_string();
        let pending_row = rows.remove(&*server.name);
        let mut row =
            pending_row.unwrap_or_else(|| fresh_cells.iter().map(String::as_str).collect());
        columns.set(&mut row, "srv_addr", &address);
        lines.push(updated_line(&columns, row, server, None));
    }
    lines.extend(
        rows.values()
            .flat_map(BTreeMap::values)
            .map(|row| row.join(" ")),
    );
    lines.join("\n") + "\n"
}
