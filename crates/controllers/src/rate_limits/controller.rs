//! Synchronizes the counters of fleet-wide rate limits.
//!
//! Every second, each agent sends its HAProxy's per-client counts (`ClientRates`) to the leader. The leader responds
//! with the sum of the other nodes' counts, and the agent writes that sum to HAProxy. The sum expires in HAProxy within
//! seconds. If the leader or the agent is down, HAProxy therefore falls back to counting only its own traffic.

use std::net::Ipv6Addr;

use hafleet_api::v1;
use hafleet_dataplane::Renderer;
use hafleet_haproxy::render::SharedRateLimit;
use hafleet_haproxy::runtime::{ClientRates, keep_busiest};
use hafleet_model::{NodeId, with_causes};
use hafleet_state::{Activation, Outcome, Peer, Reconcile, Schedule};
use tokio::time::Instant;

use super::counts::{CountsByLimit, FleetCounts};

pub const SCHEDULE: Schedule = Schedule::every_ms(1_000).backoff_ms(1_000, 5_000);

pub struct RateLimitController {
    pub renderer: Renderer,
    /// The counts of all nodes. This node receives them only while it is the leader.
    pub counts: FleetCounts,
}

impl RateLimitController {
    async fn exchange(&self, limits: &[SharedRateLimit], leader: &NodeId) -> Result<(), String> {
        let (fleet, inspector) = (&self.renderer.fleet, &self.renderer.inspector);
        let node_count = self.renderer.shared_limits.share_count();
        let mut local_counts = CountsByLimit::new();
        for limit in limits {
            let clients = inspector.client_rates(limit, node_count).await;
            let clients = clients.map_err(|error| with_causes(&error))?;
            local_counts.insert(limit.id.clone(), clients);
        }
        let remote_counts = match *leader == fleet.node {
            true => {
                let node = fleet.node.clone();
                self.counts.exchange(node, local_counts, Instant::now())
            }
            false => {
                let remote_counts =
                    Peer::share_counts(&fleet.cluster, leader, to_messages(local_counts));
                from_messages(remote_counts.await?)?
            }
        };
        for limit in limits {
            if let Some(clients) = remote_counts.get(&limit.id) {
                let result = inspector.set_remote_client_rates(limit, clients).await;
                result.map_err(|error| with_causes(&error))?;
            }
        }
        Ok(())
    }
}

impl Reconcile for RateLimitController {
    const NAME: &'static str = "rate limits";

    async fn reconcile(&mut self, _: Activation) -> Outcome {
        let limits = self.renderer.inspector.shared_rates();
        if limits.is_empty() {
            return Outcome::Idle("there are no fleet-wide rate limits");
        }
        let leader = self.renderer.fleet.view().leadership.leader.clone();
        let Some(leader) = leader else {
            return Outcome::Idle("no leader; each load balancer counts only its own requests");
        };
        match self.exchange(&limits, &leader).await {
            Ok(()) => Outcome::Done,
            Err(reason) => Outcome::Failed(format!(
                "this load balancer counts only its own requests: {reason}"
            )),
        }
    }
}

pub(crate) fn to_messages(counts: CountsByLimit) -> Vec<v1::CountedClients> {
    let to_message = |(table, clients): (String, ClientRates)| v1::CountedClients {
        limit: table,
        clients: clients
            .into_iter()
            .map(|(client, count)| (client.to_string(), count))
            .collect(),
    };
    counts.into_iter().map(to_message).collect()
}

/// Parses the counts that another agent has sent. Each client must be an IPv6 or IPv4-mapped address.
pub(crate) fn from_messages(limits: Vec<v1::CountedClients>) -> Result<CountsByLimit, String> {
    let parse = |message: v1::CountedClients| {
        let clients = message.clients.into_iter().map(|(client, count)| {
            let client: Result<Ipv6Addr, _> = client.parse();
            client
                .map(|client| (client, count))
                .map_err(|error| error.to_string())
        });
        Ok((
            message.limit,
            keep_busiest(clients.collect::<Result<_, String>>()?),
        ))
    };
    limits.into_iter().map(parse).collect()
}
