//! A snapshot of a backend's servers on all load balancers, for a *roll* (a rolling server restart). Performs no I/O.

use std::collections::BTreeMap;

use hafleet_query::Expression;
use hafleet_query::statistics::EJECTED;
use serde::Deserialize;
use serde_json::Value;

use crate::commands::old_processes::OldProcesses;
use crate::failure::Failure;

#[derive(Debug, Clone, Default, PartialEq)]
pub(super) struct BackendSnapshot {
    /// The server names in configuration order, with active servers before backups.
    order: Vec<String>,
    /// The number of active (non-backup) servers.
    active_count: usize,
    /// The IDs of the load balancers that responded.
    pub(super) load_balancers: Vec<String>,
    /// The states, keyed by server and then by load balancer.
    servers: BTreeMap<String, BTreeMap<String, ObservedServer>>,
    /// The old HAProxy processes, which `servers` does not cover.
    pub(super) old_processes: OldProcesses,
}

/// The state of a server on one load balancer.
#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
struct ObservedServer {
    /// The `state` column of the query, such as "up" or "draining".
    state: String,
    /// The number of current and queued sessions.
    sessions: u64,
    /// Whether recent health checks have failed.
    is_failing: bool,
    /// Whether the server passes its health checks, but fails requests.
    #[serde(default)]
    is_ejected: bool,
    /// Whether the server has received requests in the last second.
    #[serde(default)]
    has_traffic: bool,
    /// The number of responses, minus twice the number of failures.
    #[serde(default)]
    successes: i64,
    is_backup: bool,
    address: String,
}

/// One load balancer's entry in the result of [`snapshot_query`].
#[derive(Deserialize)]
struct LoadBalancerRow {
    id: String,
    servers: Vec<ServerRow>,
}

#[derive(Deserialize)]
struct ServerRow {
    name: String,
    #[serde(flatten)]
    observed: ObservedServer,
}

impl ObservedServer {
    /// Returns whether HAProxy balances new traffic to the server. This includes a server that has failed some health
    /// checks but is not down yet (`going_down`), and a server without health checks (`unchecked`).
    fn is_in_rotation(&self) -> bool {
        matches!(self.state.as_str(), "up" | "going_down" | "unchecked") && !self.is_ejected
    }

    /// Like [`Self::is_in_rotation`], but false for a server that is going down.
    fn is_up(&self) -> bool {
        matches!(self.state.as_str(), "up" | "unchecked")
    }
}

/// Builds the expression whose result [`BackendSnapshot::from_value`] parses.
pub(super) fn snapshot_query(backend: &str) -> Result<Expression, Failure> {
    // A JSON string is also a valid CEL string literal.
    let name = Value::from(backend).to_string();
    // HAProxy's health counter peaks at `rise + fall - 1`, so a lower value means that a recent check has failed.
    let is_failing = "has(s.check_health) && has(s.check_rise) && has(s.check_fall) \
        && s.check_health < s.check_rise + s.check_fall - 1";
    let successes = "has(s.hrsp_5xx) \
        ? s.hrsp_1xx + s.hrsp_2xx + s.hrsp_3xx + s.hrsp_4xx - 2 * (s.hrsp_5xx + s.wretr + s.eresp) : s.stot";
    let text = format!(
        "lbs.map(lb, {{'id': lb.id, 'servers': lb.servers.filter(s, s.backend == {name}).map(s, \
         {{'name': s.name, 'is_backup': s.backup, 'state': s.state, 'sessions': s.scur + s.qcur, \
         'is_failing': {is_failing}, 'is_ejected': s.status == '{EJECTED}', 'has_traffic': has(s.rate) && s.rate > 0, \
         'successes': {successes}, 'address': has(s.addr) ? s.addr : ''}})}})"
    );
    Expression::compile(&text).map_err(Failure::invalid)
}

impl BackendSnapshot {
    /// Parses the result of [`snapshot_query`]. Returns `None` if it has an unexpected shape.
    pub(super) fn from_value(value: Value) -> Option<Self> {
        let lbs: Vec<LoadBalancerRow> = serde_json::from_value(value).ok()?;
        let mut snapshot = Self {
            load_balancers: lbs.iter().map(|lb| lb.id.clone()).collect(),
            ..Self::default()
        };
        let mut backups = Vec::new();
        for lb in lbs {
            for row in lb.servers {
                if !snapshot.servers.contains_key(&row.name) {
                    let order = match row.observed.is_backup {
                        true => &mut backups,
                        false => &mut snapshot.order,
                    };
                    order.push(row.name.clone());
                }
                let by_lb = snapshot.servers.entry(row.name).or_default();
                by_lb.insert(lb.id.clone(), row.observed);
            }
        }
        snapshot.active_count = snapshot.order.len();
        snapshot.order.append(&mut backups);
        Some(snapshot)
    }

    /// Returns all server names in the order in which they are rolled.
    pub(super) fn names(&self) -> &[String] {
        &self.order
    }

    pub(super) fn active_count(&self) -> u32 {
        u32::try_from(self.active_count).unwrap_or(u32::MAX)
    }

    pub(super) fn contains(&self, server: &str) -> bool {
        self.servers.contains_key(server)
    }

    /// Returns a `(load balancer ID, state)` pair for each load balancer that lists `server`.
    fn observations<'a>(
        &'a self,
        server: &str,
    ) -> impl Iterator<Item = (&'a String, &'a ObservedServer)> + use<'a> {
        self.servers.get(server).into_iter().flatten()
    }

    /// Returns the host and port of `server`, or empty strings if no load balancer reports them.
    pub(super) fn address(&self, server: &str) -> (String, String) {
        let observation = self
            .observations(server)
            .find(|(_, observed)| !observed.address.is_empty());
        let address = observation.map(|(_, observed)| observed.address.as_str());
        let (host, port) = address
            .and_then(|text| text.rsplit_once(':'))
            .unwrap_or(("", ""));
        let host = host.trim_start_matches('[').trim_end_matches(']');
        (host.to_owned(), port.to_owned())
    }

    pub(super) fn is_out_of_rotation(&self, server: &str) -> bool {
        self.observations(server)
            .all(|(_, observed)| !observed.is_in_rotation())
    }

    /// Returns the load balancers on which `server` is not in maintenance. They can still send sticky sessions to the
    /// server, even if it is draining.
    pub(super) fn not_in_maintenance_on(&self, server: &str) -> Vec<&str> {
        let matching = self
            .observations(server)
            .filter(|(_, observed)| observed.state != "maintenance");
        matching.map(|(lb, _)| lb.as_str()).collect()
    }

    /// Returns the load balancers on which `server` is in maintenance. They run no health checks for the server.
    pub(super) fn in_maintenance_on(&self, server: &str) -> Vec<&str> {
        let matching = self
            .observations(server)
            .filter(|(_, observed)| observed.state == "maintenance");
        matching.map(|(lb, _)| lb.as_str()).collect()
    }

    pub(super) fn in_rotation_on(&self, server: &str) -> Vec<&str> {
        let sending = self
            .observations(server)
            .filter(|(_, observed)| observed.is_in_rotation());
        sending.map(|(lb, _)| lb.as_str()).collect()
    }

    /// Returns the current and queued sessions of `server`, summed over all load balancers and their old processes.
    pub(super) fn sessions(&self, server: &str) -> u64 {
        let active = self
            .observations(server)
            .map(|(_, observed)| observed.sessions);
        active.sum::<u64>() + self.old_processes.sessions(server)
    }

    /// Returns why requests may still reach `server` through old processes, or `None` if they cannot.
    pub(super) fn old_process_exposure(&self, server: &str) -> Option<String> {
        match self.old_processes.missing.join(", ").as_str() {
            "" => self.old_processes.describe_exposure(server),
            nodes => Some(format!(
                "cannot query {nodes} for old HAProxy processes, which may still use the server"
            )),
        }
    }

    /// Returns the load balancers on which a recent health check of `server` has failed.
    pub(super) fn failing_on(&self, server: &str) -> Vec<&str> {
        let failing = self
            .observations(server)
            .filter(|(_, observed)| observed.is_failing);
        failing.map(|(lb, _)| lb.as_str()).collect()
    }

    pub(super) fn ejected_on(&self, server: &str) -> Vec<&str> {
        let ejected = self
            .observations(server)
            .filter(|(_, observed)| observed.is_ejected);
        ejected.map(|(lb, _)| lb.as_str()).collect()
    }

    /// Returns the successful requests of `server` on all load balancers, less a penalty for failed ones. Returns `None`
    /// for a backup, which gets no requests.
    pub(super) fn successes(&self, server: &str) -> Option<i64> {
        let active = self
            .observations(server)
            .filter(|(_, observed)| !observed.is_backup);
        active
            .map(|(_, observed)| observed.successes)
            .reduce(i64::saturating_add)
    }

    pub(super) fn has_traffic(&self) -> bool {
        let mut observations = self.servers.values().flat_map(BTreeMap::values);
        observations.any(|observed| observed.has_traffic)
    }

    pub(super) fn up_on(&self, server: &str) -> Vec<&str> {
        let up = self
            .observations(server)
            .filter(|(_, observed)| observed.is_up());
        up.map(|(lb, _)| lb.as_str()).collect()
    }

    /// Returns whether `server` is up on every load balancer.
    pub(super) fn is_up(&self, server: &str) -> bool {
        !self.load_balancers.is_empty() && self.up_on(server).len() == self.load_balancers.len()
    }

    /// Returns whether `server` was deliberately taken out of service on any load balancer.
    pub(super) fn is_taken_out(&self, server: &str) -> bool {
        let is_deliberate = |state: &str| matches!(state, "draining" | "maintenance" | "stopping");
        self.observations(server)
            .any(|(_, observed)| is_deliberate(&observed.state))
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    /// Builds a row of the query result. The server "b1" is a backup.
    fn row(name: &str, state: &str, sessions: u64, is_failing: bool) -> Value {
        json!({
            "name": name,
            "is_backup": name == "b1",
            "state": state,
            "sessions": sessions,
            "is_failing": is_failing,
            "address": "10.0.0.5:8080",
        })
    }

    fn sample_snapshot() -> BackendSnapshot {
        let value = json!([
            {"id": "lb1", "servers": [
                row("b1", "up", 0, false),
                row("s1", "up", 3, false),
                row("s2", "draining", 1, true),
            ]},
            {"id": "lb2", "servers": [
                row("b1", "up", 0, false),
                row("s1", "going_down", 4, true),
                row("s2", "down", 0, false),
            ]},
        ]);
        BackendSnapshot::from_value(value).unwrap()
    }

    #[test]
    fn states_are_aggregated_across_load_balancers() {
        let snapshot = sample_snapshot();
        assert_eq!(snapshot.names(), ["s1", "s2", "b1"]);
        assert!(!snapshot.is_up("s1") && snapshot.is_up("b1") && !snapshot.is_up("unknown"));
        assert!(snapshot.contains("b1") && !snapshot.contains("unknown"));
        assert_eq!(
            (
                snapshot.active_count(),
                snapshot.not_in_maintenance_on("s2")
            ),
            (2, vec!["lb1", "lb2"])
        );
        assert!(!snapshot.is_out_of_rotation("s1") && snapshot.is_out_of_rotation("s2"));
        assert!(snapshot.is_taken_out("s2") && !snapshot.is_taken_out("s1"));
        assert_eq!((snapshot.sessions("s1"), snapshot.sessions("s2")), (7, 1));
        assert_eq!(snapshot.in_rotation_on("s1"), ["lb1", "lb2"]);
        assert_eq!(
            (snapshot.up_on("s1"), snapshot.failing_on("s1")),
            (vec!["lb1"], vec!["lb2"])
        );
        assert_eq!(snapshot.address("s1"), ("10.0.0.5".into(), "8080".into()));
    }

    #[test]
    fn server_missing_on_one_load_balancer_is_not_up() {
        let value = json!([
            {"id": "lb1", "servers": [row("s1", "up", 0, false)]},
            {"id": "lb2", "servers": []},
        ]);
        let snapshot = BackendSnapshot::from_value(value).unwrap();
        assert!(!snapshot.is_up("s1"));
        assert!(!BackendSnapshot::default().is_up("s1"));
    }

    #[test]
    fn query_compiles_with_quotes_in_the_backend_name() {
        assert!(snapshot_query("a\"b'").is_ok());
    }

    #[test]
    fn malformed_results_are_rejected() {
        for value in [
            json!(1),
            json!([{}]),
            json!([{"id": "lb1", "servers": [{"name": "s1"}]}]),
        ] {
            assert_eq!(BackendSnapshot::from_value(value), None);
        }
    }
}
