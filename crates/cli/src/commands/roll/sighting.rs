//! A snapshot of a backend's servers on all load balancers, with the predicates that a roll needs. Performs no I/O.

use std::collections::BTreeMap;

use hafleet_query::Expression;
use serde::Deserialize;
use serde_json::Value;

use crate::failure::Failure;

/// The state of one backend's servers on all load balancers.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct Sighting {
    /// The server names in configuration order, with active servers before backups.
    order: Vec<String>,
    /// The number of active (non-backup) servers.
    active: usize,
    lbs: usize,
    /// The states, keyed by server and then by load balancer.
    servers: BTreeMap<String, BTreeMap<String, Seen>>,
}

/// The state of a server on one load balancer.
#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
struct Seen {
    state: String,
    /// The number of current and queued sessions.
    sessions: u64,
    /// Whether recent health checks have failed.
    is_failing: bool,
    address: String,
}

#[derive(Deserialize)]
struct Lb {
    id: String,
    servers: Vec<Row>,
}

#[derive(Deserialize)]
struct Row {
    name: String,
    is_backup: bool,
    #[serde(flatten)]
    observed: Seen,
}

impl Seen {
    fn takes_traffic(&self) -> bool {
        matches!(self.state.as_str(), "up" | "going_down" | "unchecked")
    }

    fn is_up(&self) -> bool {
        matches!(self.state.as_str(), "up" | "unchecked")
    }
}

/// Builds the expression whose result [`BackendSnapshot::from_value`] parses.
pub(super) fn question(backend: &str) -> Result<Expression, Failure> {
    let name = Value::from(backend).to_string();
    let is_failing = "has(s.check_health) && has(s.check_rise) && has(s.check_fall) \
        && s.check_health < s.check_rise + s.check_fall - 1";
    let text = format!(
        "lbs.map(lb, {{'id': lb.id, 'servers': lb.servers.filter(s, s.backend == {name}).map(s, \
         {{'name': s.name, 'is_backup': s.backup, 'state': s.state, 'sessions': s.scur + s.qcur, \
         'is_failing': {is_failing}, 'address': has(s.addr) ? s.addr : ''}})}})"
    );
    Expression::compile(&text).map_err(Failure::invalid)
}

impl Sighting {
    /// Parses the result of [`snapshot_query`]. Returns `None` if it has an unexpected shape.
    pub(super) fn read(value: Value) -> Option<Self> {
        let lbs: Vec<Lb> = serde_json::from_value(value).ok()?;
        let mut snapshot = Self {
            lbs: lbs.len(),
            ..Self::default()
        };
        let mut backups = Vec::new();
        for lb in lbs {
            for row in lb.servers {
                if !snapshot.servers.contains_key(&row.name) {
                    let order = match row.is_backup {
                        true => &mut backups,
                        false => &mut snapshot.order,
                    };
                    order.push(row.name.clone());
                }
                let by_lb = snapshot.servers.entry(row.name).or_default();
                by_lb.insert(lb.id.clone(), row.observed);
            }
        }
        snapshot.active = snapshot.order.len();
        snapshot.order.append(&mut backups);
        Some(snapshot)
    }

    /// Returns all server names in the order in which they are rolled.
    pub(super) fn names(&self) -> &[String] {
        &self.order
    }

    pub(super) fn active(&self) -> u32 {
        u32::try_from(self.active).unwrap_or(u32::MAX)
    }

    /// Returns whether any load balancer has `server`.
    pub(super) fn has(&self, server: &str) -> bool {
        self.servers.contains_key(server)
    }

    fn of<'a>(&'a self, server: &str) -> impl Iterator<Item = (&'a String, &'a Seen)> + use<'a> {
        self.servers.get(server).into_iter().flatten()
    }

    /// Returns the host and port of `server`, or empty strings if no load balancer reports them.
    pub(super) fn address(&self, server: &str) -> (String, String) {
        let address = self.of(server).find(|(_, observed)| !observed.address.is_empty());
        let address = address.map(|(_, observed)| observed.address.as_str());
        let (host, port) = address
            .and_then(|text| text.rsplit_once(':'))
            .unwrap_or(("", ""));
        let host = host.trim_start_matches('[').trim_end_matches(']');
        (host.to_owned(), port.to_owned())
    }

    /// Returns whether no load balancer includes `server` in load balancing.
    pub(super) fn is_out(&self, server: &str) -> bool {
        self.of(server).all(|(_, observed)| !observed.takes_traffic())
    }

    /// Returns the load balancers on which `server` is not in maintenance, and so can still receive sticky sessions.
    pub(super) fn open(&self, server: &str) -> Vec<&str> {
        let matching = self
            .of(server)
            .filter(|(_, observed)| observed.state != "maintenance");
        matching.map(|(lb, _)| lb.as_str()).collect()
    }

    /// Returns the load balancers on which `server` is in maintenance, and so is not health-checked.
    pub(super) fn unchecked(&self, server: &str) -> Vec<&str> {
        let matching = self
            .of(server)
            .filter(|(_, observed)| observed.state == "maintenance");
        matching.map(|(lb, _)| lb.as_str()).collect()
    }

    /// Returns the load balancers that still send traffic to `server`.
    pub(super) fn sending(&self, server: &str) -> Vec<&str> {
        let sending = self.of(server).filter(|(_, observed)| observed.takes_traffic());
        sending.map(|(lb, _)| lb.as_str()).collect()
    }

    /// Returns the current and queued sessions of `server`, summed over all load balancers.
    pub(super) fn sessions(&self, server: &str) -> u64 {
        self.of(server).map(|(_, observed)| observed.sessions).sum()
    }

    /// Returns the load balancers on which the health checks of `server` are failing.
    pub(super) fn failing(&self, server: &str) -> Vec<&str> {
        let failing = self.of(server).filter(|(_, observed)| observed.is_failing);
        failing.map(|(lb, _)| lb.as_str()).collect()
    }

    /// Returns the load balancers on which `server` is up.
    pub(super) fn up(&self, server: &str) -> Vec<&str> {
        let up = self.of(server).filter(|(_, observed)| observed.is_up());
        up.map(|(lb, _)| lb.as_str()).collect()
    }

    /// Returns whether `server` is up on every load balancer.
    pub(super) fn is_up(&self, server: &str) -> bool {
        self.lbs > 0 && self.up(server).len() == self.lbs
    }

    /// Returns whether `server` was deliberately taken out of service on any load balancer.
    pub(super) fn is_taken_out(&self, server: &str) -> bool {
        let is_deliberate = |state: &str| matches!(state, "draining" | "maintenance" | "stopping");
        self.of(server).any(|(_, observed)| is_deliberate(&observed.state))
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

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

    fn sighting() -> Sighting {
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
        Sighting::read(value).unwrap()
    }

    #[test]
    fn states_are_aggregated_across_load_balancers() {
        let snapshot = sighting();
        assert_eq!(snapshot.names(), ["s1", "s2", "b1"]);
        assert!(!snapshot.is_up("s1") && snapshot.is_up("b1") && !snapshot.is_up("nobody"));
        assert!(snapshot.has("b1") && !snapshot.has("nobody"));
        assert_eq!((snapshot.active(), snapshot.open("s2")), (2, vec!["lb1", "lb2"]));
        assert!(!snapshot.is_out("s1") && snapshot.is_out("s2"));
        assert!(snapshot.is_taken_out("s2") && !snapshot.is_taken_out("s1"));
        assert_eq!((snapshot.sessions("s1"), snapshot.sessions("s2")), (7, 1));
        assert_eq!(snapshot.sending("s1"), ["lb1", "lb2"]);
        assert_eq!(
            (snapshot.up("s1"), snapshot.failing("s1")),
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
        let snapshot = Sighting::read(value).unwrap();
        assert!(!snapshot.is_up("s1"));
        assert!(!Sighting::default().is_up("s1"));
    }

    #[test]
    fn query_compiles_and_malformed_results_are_rejected() {
        assert!(question("a\"b'").is_ok());
        for value in [
            json!(1),
            json!([{}]),
            json!([{"id": "lb1", "servers": [{"name": "s1"}]}]),
        ] {
            assert_eq!(Sighting::read(value), None);
        }
    }
}
