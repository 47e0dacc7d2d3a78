//! Converts the discovery engine's status to API messages and to *conditions*, the faults that a node reports.
//!
//! Discovery polls *sources*, such as EC2 or Docker, for servers. It *defers* an implausible removal of servers until
//! more polls confirm it.
//!
//! The API uses other names. `HeldBack` is a deferred removal, and `left_out` lists the items that a source skipped.

use std::collections::BTreeMap;

use hafleet_api::convert::timestamp;
use hafleet_api::v1;
use hafleet_discovery::guard::{DeferralReason, DeferredRemoval};
use hafleet_discovery::{BackendState, BackendStatus, SourceStatus, Status};
use hafleet_haproxy::elb::instances::{InstanceAddressError, InvalidInstance};
use hafleet_kit::abridged;
use hafleet_model::report::NodeCondition;
use tokio::time::Instant;

use super::container_messages::encode_skipped;

/// Builds the response that `hafleet source list` displays. The callers fill in `leader` and `endpoints`.
pub(super) fn list_response(status: Status) -> v1::ListSourcesResponse {
    let clock = Clock::now();
    let backends = status.backends.into_iter();
    v1::ListSourcesResponse {
        leader: String::new(),
        endpoints: None,
        sources: status
            .sources
            .into_iter()
            .map(|source| clock.source_status_message(source))
            .collect(),
        backends: backends.map(backend_message).collect(),
    }
}

/// Converts monotonic instants to wall-clock timestamps.
struct Clock {
    now: Instant,
    now_ms: i64,
}

impl Clock {
    fn now() -> Self {
        Self {
            now: Instant::now(),
            now_ms: jiff::Timestamp::now().as_millisecond(),
        }
    }

    fn to_timestamp(&self, instant: Instant) -> pbjson_types::Timestamp {
        let age_ms = self.now.saturating_duration_since(instant).as_millis();
        timestamp(
            self.now_ms
                .saturating_sub(i64::try_from(age_ms).unwrap_or(i64::MAX)),
        )
    }

    fn source_status_message(&self, source: SourceStatus) -> v1::SourceStatus {
        // Each node's Docker engine is a separate source, named `docker NODE`.
        let node_id = match source.kind {
            "docker" => source.name.trim_start_matches("docker ").to_owned(),
            _ => String::new(),
        };
        let change = source.change.map(|change| v1::SourceChange {
            at: Some(self.to_timestamp(change.at)),
            added: saturating_u32(change.added),
            removed: saturating_u32(change.removed),
            altered: saturating_u32(change.modified),
        });
        let (failing_since, error) = source.error.unzip();
        v1::SourceStatus {
            query: source.name,
            kind: source.kind.to_owned(),
            backends: source.backends.into_iter().collect(),
            node_id,
            answered_at: source.responded_at.map(|at| self.to_timestamp(at)),
            found: saturating_u32(source.item_count),
            change,
            error: error.map(|error| error.to_string()).unwrap_or_default(),
            failing_since: failing_since.map(|since| self.to_timestamp(since)),
            left_out: source.skipped.into_iter().map(encode_skipped).collect(),
            warnings: source.warnings.into_iter().collect(),
        }
    }
}

fn backend_message((name, status): (String, BackendStatus)) -> v1::BackendStatus {
    let (waiting_message, deferred_removal) = match status.state {
        BackendState::InSync => (String::new(), None),
        BackendState::Waiting(sources) => {
            let message = format!("no response yet from {}", sources.join(", "));
            (message, None)
        }
        BackendState::Unready(count) => {
            let message = format!(
                "Kubernetes reports no ready server; health checks decide for {count} unready"
            );
            (message, None)
        }
        BackendState::Deferred(removal) => (String::new(), Some(deferred_removal_message(removal))),
    };
    v1::BackendStatus {
        backend: name,
        servers: saturating_u32(status.servers),
        waiting: waiting_message,
        held: deferred_removal,
    }
}

fn describe_reason(reason: DeferralReason) -> String {
    match reason {
        DeferralReason::Empty => "all servers would be removed at once".to_owned(),
        DeferralReason::Shrink { removed, total } => {
            format!("{removed} of {total} servers would be removed at once")
        }
        DeferralReason::Flapping => "servers are flapping".to_owned(),
        DeferralReason::NoOtherServer => {
            "removed servers keep serving because no other server is up (`keep_healthy`)".to_owned()
        }
        DeferralReason::NoReplacement => {
            "the previous servers keep serving because the new sources have no usable server"
                .to_owned()
        }
    }
}

fn deferred_removal_message(deferred: DeferredRemoval<String>) -> v1::HeldBack {
    v1::HeldBack {
        reason: describe_reason(deferred.reason),
        going: deferred.items.into_iter().collect(),
        seen: deferred.polls,
        needed: deferred.required_polls,
    }
}

fn saturating_u32(number: usize) -> u32 {
    u32::try_from(number).unwrap_or(u32::MAX)
}

/// Returns the conditions for failing sources and for deferred removals, each with its message.
pub(crate) fn source_conditions(status: &Status) -> BTreeMap<NodeCondition, String> {
    let mut conditions = BTreeMap::new();
    if let Some(message) = describe_failing_sources(status) {
        conditions.insert(NodeCondition::SourcesFailing, message);
    }
    if let Some(message) = describe_deferred_removals(status) {
        conditions.insert(NodeCondition::RemovalsDeferred, message);
    }
    conditions
}

fn describe_failing_sources(status: &Status) -> Option<String> {
    let sources = &status.sources;
    let (_, first_error) = sources.iter().find_map(|source| source.error.as_ref())?;
    let failing = sources.iter().filter(|source| source.error.is_some());
    let names = abridged(failing.map(|source| source.name.as_str()), 1);
    Some(format!("{names}: {first_error}"))
}

fn describe_deferred_removals(status: &Status) -> Option<String> {
    let deferred = status
        .backends
        .iter()
        .filter_map(|(name, backend)| match &backend.state {
            BackendState::Deferred(removal) => Some((name.as_str(), removal.reason)),
            _ => None,
        });
    let (names, reasons): (Vec<_>, Vec<_>) = deferred.unzip();
    let first_reason = describe_reason(*reasons.first()?);
    Some(format!("{}: {first_reason}", abridged(names, 1)))
}

/// Returns the conditions for servers whose address was rejected or is a loopback address, each with its message. This
/// covers the discovered servers in `status`, and the `invalid_instances` that were registered through the ELB API.
pub(crate) fn address_conditions(
    status: &Status,
    invalid_instances: &[InvalidInstance],
) -> BTreeMap<NodeCondition, String> {
    let mut by_kind = BTreeMap::<_, Vec<_>>::new();
    let discovered = [
        (NodeCondition::ServersRejected, &status.rejected),
        (NodeCondition::LoopbackServers, &status.on_loopback),
    ];
    for (kind, servers) in discovered {
        let entries = servers
            .iter()
            .map(|server| (server.name.clone(), server.reason.clone()));
        by_kind.entry(kind).or_default().extend(entries);
    }
    for instance in invalid_instances {
        let kind = match instance.error {
            InstanceAddressError::Loopback(_) => NodeCondition::LoopbackServers,
            InstanceAddressError::Forbidden(_) | InstanceAddressError::Unresolved => {
                NodeCondition::ServersRejected
            }
        };
        let name = format!("{} of {}", instance.instance, instance.balancer);
        let entry = (name, instance.error.to_string());
        by_kind.entry(kind).or_default().push(entry);
    }
    let conditions = by_kind.into_iter().filter_map(|(kind, servers)| {
        let (_, reason) = servers.first()?;
        let names = abridged(servers.iter().map(|(name, _)| name.as_str()), 1);
        Some((kind, format!("{names}: {reason}")))
    });
    conditions.collect()
}
