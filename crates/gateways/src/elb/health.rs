//! `DescribeInstanceHealth`: derives each `InstanceState` (ELB API Reference) from HAProxy, the spec and EC2.

use std::collections::{BTreeMap, BTreeSet};

use hafleet_model::spec::LoadBalancer;
use hafleet_query::{GatheredResults, PartialResultRequest, RowKind, ServerState};
use serde_json::{Value, json};

use super::describe::{invalid_instance, requested_balancer};
use super::form::Form;
use super::instances::{ec2_ids, requested_ids};
use super::response::ElbError;
use super::{Elb, FleetSnapshot};

/// Builds the query that asks each node for the states and connection counts (`scur`) of the servers in `backends`.
pub fn stats_request(backends: BTreeSet<String>) -> PartialResultRequest {
    let mut request = crate::lb_agent::stats_request(backends);
    if let Some(table) = &mut request.table {
        table.columns.insert("scur");
    }
    request
}

/// An ELB `InstanceState`.
#[derive(Debug, Clone, PartialEq, Eq)]
struct InstanceHealth {
    /// `InService`, `OutOfService` or `Unknown`.
    state: &'static str,
    /// The component that is responsible for the state, `ELB` or `Instance`. It is `N/A` for an instance in service.
    reason_code: &'static str,
    description: String,
}

impl InstanceHealth {
    fn new(state: &'static str, reason_code: &'static str, description: impl Into<String>) -> Self {
        Self {
            state,
            reason_code,
            description: description.into(),
        }
    }

    fn out_of_service(reason_code: &'static str, description: impl Into<String>) -> Self {
        Self::new("OutOfService", reason_code, description)
    }

    fn registering() -> Self {
        Self::out_of_service("ELB", "Instance registration is still in progress.")
    }

    /// Returns the health of an instance that is being removed but is still in use. ELB reports it as `InService`.
    fn draining(description: &str) -> Self {
        Self::new("InService", "N/A", description)
    }

    fn deregistered(is_still_in_use: bool) -> Self {
        if is_still_in_use {
            return Self::draining("Instance deregistration currently in progress.");
        }
        Self::out_of_service(
            "ELB",
            "Instance is not currently registered with the LoadBalancer.",
        )
    }

    fn in_excluded_location(is_still_in_use: bool) -> Self {
        if is_still_in_use {
            return Self::draining("Disable Availability Zone is currently in progress.");
        }
        Self::out_of_service(
            "ELB",
            "Instance is in the EC2 Availability Zone for which LoadBalancer is not configured to route traffic to.",
        )
    }

    /// Converts the HAProxy server state of a registered instance to the health that ELB would report.
    fn from_server_state(server: ServerState) -> Self {
        match server {
            ServerState::Up | ServerState::GoingDown | ServerState::Unchecked => {
                Self::new("InService", "N/A", "N/A")
            }
            ServerState::Down => Self::out_of_service(
                "Instance",
                "Instance has failed at least the UnhealthyThreshold number of health checks consecutively.",
            ),
            ServerState::GoingUp => Self::out_of_service(
                "Instance",
                "Instance has not passed the configured HealthyThreshold number of health checks consecutively.",
            ),
            ServerState::Untested => Self::registering(),
            ServerState::Draining | ServerState::Stopping | ServerState::Maintenance => {
                Self::out_of_service(
                    "ELB",
                    format!(
                        "Instance is {server} in HAProxy, as requested by an operator or by the instance itself."
                    ),
                )
            }
            ServerState::Unknown => Self::new(
                "Unknown",
                "ELB",
                "A transient error occurred. Please try again later.",
            ),
        }
    }
}

/// The server statistics of one emulated ELB, from all nodes. Each EC2 instance is a server named after its ID.
struct ServerStats<'a> {
    /// The entries of each server. An *entry* is the server's state and connection count in one backend on one node.
    servers: BTreeMap<&'a str, Vec<(ServerState, u64)>>,
    /// The number of entries for a server that exists in every backend on every node.
    expected_entries: usize,
    /// The reason why statistics are missing, if they are. Every instance is then reported as `Unknown`.
    unknown_reason: Option<String>,
}

impl<'a> ServerStats<'a> {
    /// Collects the server rows from each node's partial result. The ELB has `backend_count` HAProxy backends, one per
    /// listener.
    fn new(gathered: &'a GatheredResults, backend_count: usize) -> Self {
        let mut servers = BTreeMap::<_, Vec<_>>::new();
        let tables = gathered
            .partial_results
            .iter()
            .filter_map(|partial| partial.table.as_ref());
        for row in tables.flat_map(|table| table.rows_of_kind(RowKind::Server)) {
            let state = ServerState::from_row(row);
            let connections = row.field("scur").and_then(|count| count.parse().ok());
            let entry = (state, connections.unwrap_or_default());
            servers.entry(row.service()).or_default().push(entry);
        }
        let missing = gathered.missing.iter();
        let missing: Vec<_> = missing
            .map(|missing| format!("{}: {}", missing.node_id, missing.reason))
            .collect();
        let unknown_reason = if !missing.is_empty() {
            Some(format!("no data from {}", missing.join("; ")))
        } else if gathered.partial_results.is_empty() {
            Some("no load balancer runs HAProxy".to_owned())
        } else {
            None
        };
        Self {
            servers,
            expected_entries: gathered.partial_results.len() * backend_count,
            unknown_reason,
        }
    }

    fn entries_for(&self, instance: &str) -> &[(ServerState, u64)] {
        self.servers.get(instance).map_or(&[], Vec::as_slice)
    }

    /// Returns whether any HAProxy still uses `instance`. A server is in use if it has connections, is in service, or
    /// is waiting for its first health check.
    fn is_still_in_use(&self, instance: &str) -> bool {
        let mut entries = self.entries_for(instance).iter();
        entries.any(|(state, connections)| {
            *connections > 0 || is_serving(*state) || *state == ServerState::Untested
        })
    }

    /// Returns the health of a registered instance, based on its worst server state across all nodes and backends.
    fn worst_health(&self, instance: &str) -> InstanceHealth {
        let entries = self.entries_for(instance);
        let is_reported =
            |state: &ServerState| entries.iter().any(|(reported, _)| reported == state);
        let mut worst_first = ServerState::ALL.into_iter().rev();
        match worst_first.find(|state| is_reported(state) && !is_serving(*state)) {
            Some(state) => InstanceHealth::from_server_state(state),
            // An entry is missing, so at least one node has not added the server yet.
            None if entries.len() < self.expected_entries => InstanceHealth::registering(),
            None => InstanceHealth::from_server_state(ServerState::Up),
        }
    }
}

fn is_serving(state: ServerState) -> bool {
    InstanceHealth::from_server_state(state).state == "InService"
}

/// Returns whether `instance` is in a zone or subnet that was removed from `balancer`.
fn is_in_excluded_location(fleet: &FleetSnapshot, balancer: &LoadBalancer, instance: &str) -> bool {
    let mut endpoints = fleet.discovered(balancer);
    endpoints.any(|endpoint| endpoint.name == instance && balancer.excludes(endpoint))
}

/// Converts an instance's EC2 state to its health. `state` is `None` if EC2 does not list the instance.
///
/// The result is `None` for a running instance, because only HAProxy knows the health of such an instance.
fn health_from_ec2_state(state: Option<&str>) -> Option<InstanceHealth> {
    let name = match state {
        Some("running") => return None,
        Some("pending") => "pending",
        Some("stopping" | "stopped") => "stopped",
        // EC2 stops listing terminated instances within an hour.
        _ => "terminated",
    };
    let description = format!("Instance is in {name} state.");
    Some(InstanceHealth::out_of_service("Instance", description))
}

/// Handles `DescribeInstanceHealth` for the requested instances, or for all registered instances if none is named.
pub(super) async fn describe(
    agent: &dyn Elb,
    form: &Form,
    fleet: &FleetSnapshot,
) -> Result<Value, ElbError> {
    let balancer = requested_balancer(form, fleet)?;
    let listeners = balancer.listeners.iter();
    let backends: BTreeSet<_> = listeners
        .map(|listener| balancer.backend_name(listener.port))
        .collect();
    let registered = fleet.instances(balancer);
    let mut requested = requested_ids(form)?;
    if requested.is_empty() {
        requested.clone_from(&registered);
    }
    let backend_count = backends.len();
    let gathered = agent.server_stats(backends).await;
    let stats = ServerStats::new(&gathered, backend_count);

    let mut states = Vec::new();
    for id in requested {
        let is_registered = registered.contains(&id);
        let is_still_in_use = stats.is_still_in_use(&id);
        // A deregistered instance can still be queried, if it is still in use or a recent spec lists it.
        if !is_registered && !is_still_in_use && !agent.was_registered(&balancer.name, &id) {
            return Err(invalid_instance(&id));
        }
        let health = if let Some(reason) = &stats.unknown_reason {
            InstanceHealth::new("Unknown", "ELB", reason.as_str())
        } else if !is_registered {
            InstanceHealth::deregistered(is_still_in_use)
        } else if is_in_excluded_location(fleet, balancer, &id) {
            InstanceHealth::in_excluded_location(is_still_in_use)
        } else {
            stats.worst_health(&id)
        };
        states.push((id, health));
    }

    // Query EC2 for a more specific reason why a registered instance is out of service.
    let unhealthy = states.iter().filter(|(id, health)| {
        health.state == "OutOfService"
            && registered.contains(id)
            && !is_in_excluded_location(fleet, balancer, id)
    });
    let unhealthy = ec2_ids(unhealthy.map(|(id, _)| id.clone()));
    refine_with_ec2_states(agent, &unhealthy, &mut states).await;

    let states = states.into_iter().map(|(id, health)| {
        json!({
            "InstanceId": id,
            "State": health.state,
            "ReasonCode": health.reason_code,
            "Description": health.description,
        })
    });
    Ok(json!({"InstanceStates": states.collect::<Vec<_>>()}))
}

/// Queries EC2 for the `unhealthy` instances. For each instance that is not running, replaces the health in `states`
/// with a description of the EC2 state. Changes nothing if EC2 does not respond.
async fn refine_with_ec2_states(
    agent: &dyn Elb,
    unhealthy: &BTreeSet<String>,
    states: &mut [(String, InstanceHealth)],
) {
    if unhealthy.is_empty() {
        return;
    }
    let Some(ec2_states) = agent.instance_states(unhealthy).await else {
        return;
    };
    for (id, health) in states {
        if !unhealthy.contains(id.as_str()) {
            continue;
        }
        let ec2_state = ec2_states.get(id.as_str()).map(String::as_str);
        if let Some(refined) = health_from_ec2_state(ec2_state) {
            *health = refined;
        }
    }
}

#[cfg(test)]
#[path = "health_tests.rs"]
mod tests;
