//! Rate limits that count over the fleet: each second an agent tells the leader which clients its HAProxy has counted, and its HAProxy
//! what the others have.
//!
//! HAProxy forgets the others' counts after seconds. So without a leader, or without agents, each load balancer counts alone.

use std::collections::BTreeMap;
use std::net::Ipv6Addr;
use std::sync::Arc;
use std::time::Duration;

use hafleet_api::v1;
use hafleet_dataplane::Renderer;
use hafleet_haproxy::render::SharedRate;
use hafleet_haproxy::runtime::{Clients, keep_most};
use hafleet_model::{NodeId, with_causes};
use hafleet_state::{Activation, Outcome, Pace, Peer, Reconcile};
use parking_lot::Mutex;
use tokio::time::Instant;

/// Counts go to the leader and back at this pace.
pub const PACE: Pace = Pace::every_ms(1_000).backoff_ms(1_000, 5_000);

/// What a node counted before is nothing that counts now.
const STALE: Duration = Duration::from_secs(3);

/// Clients by the limit for which they are counted, which goes by the name of its table.
pub(crate) type Counted = BTreeMap<String, Clients>;

/// What each node has counted lately, as the leader knows it. Cheap to clone; all clones are one.
#[derive(Clone, Default)]
pub struct Counts(Arc<Mutex<BTreeMap<NodeId, (Instant, Counted)>>>);

impl Counts {
    /// Takes what `node` has counted, and returns what all others have, added up.
    pub(crate) fn exchange(&self, node: NodeId, counted: Counted, now: Instant) -> Counted {
        let mut known = self.0.lock();
        known.retain(|_, (at, _)| now.saturating_duration_since(*at) < STALE);
        let mut others = Counted::new();
        for (_, (_, counted)) in known.iter().filter(|(other, _)| **other != node) {
            for (limit, clients) in counted {
                let sums = others.entry(limit.clone()).or_default();
                for (client, count) in clients {
                    let sum = sums.entry(*client).or_default();
                    *sum = sum.saturating_add(*count);
                }
            }
        }
        known.insert(node, (now, counted));
        drop(known);
        let others = others.into_iter();
        others
            .map(|(limit, clients)| (limit, keep_most(clients)))
            .collect()
    }
}

/// Exchanges the counters of the local HAProxy with the leader.
pub struct RateLimitController {
    /// The fleet, and the local HAProxy.
    pub renderer: Renderer,
    /// The counters that this node collects while it leads.
    pub counts: Counts,
}

impl RateLimitController {
    async fn exchange(&self, rates: &[SharedRate], leader: &NodeId) -> Result<(), String> {
        let (fleet, inspector) = (&self.renderer.fleet, &self.renderer.inspector);
        let among = self.renderer.shared_limits.among();
        let mut counted = Counted::new();
        for rate in rates {
            let clients = inspector.clients(rate, among).await;
            let clients = clients.map_err(|error| with_causes(&error))?;
            counted.insert(rate.table.clone(), clients);
        }
        let others = match *leader == fleet.node {
            true => {
                let node = fleet.node.clone();
                self.counts.exchange(node, counted, Instant::now())
            }
            false => {
                let others = Peer::share_counts(&fleet.cluster, leader, to_messages(counted));
                from_messages(others.await?)?
            }
        };
        for rate in rates {
            if let Some(clients) = others.get(&rate.table) {
                let told = inspector.tell_clients(rate, clients).await;
                told.map_err(|error| with_causes(&error))?;
            }
        }
        Ok(())
    }
}

impl Reconcile for RateLimitController {
    const NAME: &'static str = "rate limits";

    async fn reconcile(&mut self, _: Activation) -> Outcome {
        let rates = self.renderer.inspector.shared_rates();
        if rates.is_empty() {
            return Outcome::Inert("there are no fleet-wide rate limits");
        }
        let leader = self.renderer.fleet.view().leadership.leader.clone();
        let Some(leader) = leader else {
            return Outcome::Inert("no leader; each load balancer counts only its own requests");
        };
        match self.exchange(&rates, &leader).await {
            Ok(()) => Outcome::Done,
            Err(reason) => Outcome::Failed(format!(
                "this load balancer counts only its own requests: {reason}"
            )),
        }
    }
}

/// `counted` as it is sent.
pub(crate) fn to_messages(counted: Counted) -> Vec<v1::CountedClients> {
    let said = |(limit, clients): (String, Clients)| v1::CountedClients {
        limit,
        clients: clients
            .into_iter()
            .map(|(client, count)| (client.to_string(), count))
            .collect(),
    };
    counted.into_iter().map(said).collect()
}

/// What another agent has said.
///
/// # Errors
/// What is no address.
pub(crate) fn from_messages(limits: Vec<v1::CountedClients>) -> Result<Counted, String> {
    let read = |said: v1::CountedClients| {
        let clients = said.clients.into_iter().map(|(client, count)| {
            let client: Result<Ipv6Addr, _> = client.parse();
            client
                .map(|client| (client, count))
                .map_err(|error| error.to_string())
        });
        Ok((
            said.limit,
            keep_most(clients.collect::<Result<_, String>>()?),
        ))
    };
    limits.into_iter().map(read).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_node_learns_what_the_others_have_counted_lately() {
        let (counts, start) = (Counts::default(), Instant::now());
        let exchange = |node: &str, count: u32, seconds: u64| {
            let client = "::ffff:192.0.2.7".parse().unwrap();
            let counted = [("web:limit:0".to_owned(), [(client, count)].into())];
            let at = start + Duration::from_secs(seconds);
            let others = counts.exchange(node.parse().unwrap(), counted.into(), at);
            others.values().flat_map(Clients::values).sum::<u32>()
        };
        assert_eq!(exchange("n1", 100, 0), 0);
        assert_eq!(exchange("n2", 20, 0), 100);
        assert_eq!(exchange("n3", 3, 1), 120);
        assert_eq!(exchange("n1", 101, 1), 23);
        assert_eq!(exchange("n2", 20, 3), 104);
        assert_eq!(exchange("n3", 3, 30), 0, "the other nodes' counts have expired");
    }
}
