//! The leader's running totals of the nodes' per-client counts.
//!
//! Every node exchanges its counts once per second, so an exchange must not read the other nodes' counts.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv6Addr;
use std::sync::Arc;
use std::time::Duration;

use hafleet_haproxy::runtime::{ClientRates, MAX_CLIENTS, keep_busiest};
use hafleet_model::NodeId;
use parking_lot::Mutex;
use tokio::time::Instant;

/// The leader discards a node's counts after this time.
const COUNTS_TTL: Duration = Duration::from_secs(3);

/// Per-client request counts, keyed by the ID of the rate limit.
pub(crate) type CountsByLimit = BTreeMap<String, ClientRates>;

/// The latest counts that the leader has received from each node. Clones share the same state.
#[derive(Clone, Default)]
pub struct FleetCounts(Arc<Mutex<State>>);

#[derive(Default)]
struct State {
    by_node: BTreeMap<NodeId, (Instant, CountsByLimit)>,
    /// The entries of `by_node`, oldest first.
    arrivals: BTreeSet<(Instant, NodeId)>,
    /// The sums of the counts in `by_node`, for each limit.
    totals: BTreeMap<String, Totals>,
}

/// The nonzero totals of one limit.
#[derive(Default)]
struct Totals {
    by_client: BTreeMap<Ipv6Addr, u64>,
    busiest_first: BTreeSet<(Reverse<u64>, Ipv6Addr)>,
}

impl FleetCounts {
    /// Records the counts of `node`, and returns the sum of the other nodes' recent counts for the busiest clients.
    pub(crate) fn exchange(
        &self,
        node: NodeId,
        counts: CountsByLimit,
        now: Instant,
    ) -> CountsByLimit {
        let mut state = self.0.lock();
        while let Some((received_at, oldest)) = state.arrivals.first().cloned()
            && now.saturating_duration_since(received_at) >= COUNTS_TTL
        {
            state.replace(&oldest, &CountsByLimit::new());
        }
        state.replace(&node, &counts);
        let totals = state.totals.iter();
        let others =
            totals.map(|(limit, totals)| (limit.clone(), totals.without(counts.get(limit))));
        let others = others.collect();
        state.arrivals.insert((now, node.clone()));
        state.by_node.insert(node, (now, counts));
        others
    }
}

impl State {
    /// Removes the entry of `node`, and replaces its counts in the totals with `new`.
    fn replace(&mut self, node: &NodeId, new: &CountsByLimit) {
        let mut old = CountsByLimit::new();
        if let Some((received_at, counts)) = self.by_node.remove(node) {
            self.arrivals.remove(&(received_at, node.clone()));
            old = counts;
        }
        for (limit, clients) in new {
            let totals = self.totals.entry(limit.clone()).or_default();
            for (client, count) in clients {
                let previous = old.get_mut(limit).and_then(|old| old.remove(client));
                totals.adjust(*client, previous.unwrap_or(0), *count);
            }
        }
        for (limit, clients) in old {
            let totals = self.totals.entry(limit).or_default();
            for (client, count) in clients {
                totals.adjust(client, count, 0);
            }
        }
        self.totals.retain(|_, totals| !totals.by_client.is_empty());
    }
}

impl Totals {
    /// Changes one node's count for `client` from `old` to `new`.
    fn adjust(&mut self, client: Ipv6Addr, old: u32, new: u32) {
        if old == new {
            return;
        }
        let total = self.by_client.entry(client).or_default();
        self.busiest_first.remove(&(Reverse(*total), client));
        *total = *total + u64::from(new) - u64::from(old);
        if *total == 0 {
            self.by_client.remove(&client);
        } else {
            self.busiest_first.insert((Reverse(*total), client));
        }
    }

    /// Returns the busiest clients after subtracting one node's `own` counts.
    fn without(&self, own: Option<&ClientRates>) -> ClientRates {
        // The subtraction lowers only the clients in `own`, so no client further down can be among the busiest.
        let candidates = self
            .busiest_first
            .iter()
            .take(MAX_CLIENTS + own.map_or(0, ClientRates::len));
        let others = candidates.filter_map(|(Reverse(total), client)| {
            let own = own.and_then(|own| own.get(client));
            let others = total - own.copied().map_or(0, u64::from);
            (others > 0).then(|| (*client, u32::try_from(others).unwrap_or(u32::MAX)))
        });
        keep_busiest(others.collect())
    }
}

#[cfg(test)]
mod tests {
    use proptest::collection::{btree_map, vec};
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn exchange_returns_recent_counts_of_other_nodes() {
        let (counts, start) = (FleetCounts::default(), Instant::now());
        // Sends one client's `count` from `node` at time `seconds`. Returns the sum of the other nodes' counts.
        let exchange = |node: &str, count: u32, seconds: u64| {
            let client = "::ffff:192.0.2.7".parse().unwrap();
            let local = [("web:limit:0".to_owned(), [(client, count)].into())];
            let at = start + Duration::from_secs(seconds);
            let others = counts.exchange(node.parse().unwrap(), local.into(), at);
            others.values().flat_map(ClientRates::values).sum::<u32>()
        };
        assert_eq!(exchange("n1", 100, 0), 0);
        assert_eq!(exchange("n2", 20, 0), 100);
        assert_eq!(exchange("n3", 3, 1), 120);
        assert_eq!(exchange("n1", 101, 1), 23);
        assert_eq!(exchange("n2", 20, 3), 104);
        assert_eq!(
            exchange("n3", 3, 30),
            0,
            "the other nodes' counts have expired"
        );
    }

    /// Generates the counts for up to two limits. The clients of several nodes overlap, and can exceed `MAX_CLIENTS`.
    fn any_counts() -> impl Strategy<Value = CountsByLimit> {
        let factor = prop_oneof![1..50_u32, Just(u32::MAX / 200)];
        let clients = (0..1_500_u32, 0..=1_000_u32, factor).prop_map(|(first, count, factor)| {
            let clients = (first..first + count).map(|client| {
                let address = Ipv6Addr::from(u128::from(client));
                (address, (client * 7 + count) % 199 * factor)
            });
            clients.collect::<ClientRates>()
        });
        btree_map(
            (0..2).prop_map(|limit| format!("limit{limit}")),
            clients,
            0..=2,
        )
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(48))]

        #[test]
        fn running_totals_equal_the_simple_sum(calls in vec((0..4, any_counts(), 0..1_600_u64), 1..16)) {
            let (fleet, mut now) = (FleetCounts::default(), Instant::now());
            let mut latest = BTreeMap::<NodeId, (Instant, CountsByLimit)>::new();
            for (node, counts, delay_ms) in calls {
                let node: NodeId = format!("n{node}").parse().unwrap();
                now += Duration::from_millis(delay_ms);
                let response = fleet.exchange(node.clone(), counts.clone(), now);
                latest.retain(|other, (at, _)| *other != node && now - *at < COUNTS_TTL);
                for limit in ["limit0", "limit1"] {
                    let mut sums = ClientRates::new();
                    for (client, count) in latest.values().filter_map(|(_, counts)| counts.get(limit)).flatten() {
                        let sum = sums.entry(*client).or_default();
                        *sum = sum.saturating_add(*count);
                    }
                    sums.retain(|_, sum| *sum > 0);
                    let returned = response.get(limit).cloned().unwrap_or_default();
                    prop_assert!(returned.iter().all(|(client, sum)| sums.get(client) == Some(sum)));
                    // Either of two equally busy clients may be omitted.
                    let [returned, expected] = [returned, keep_busiest(sums)].map(|clients| {
                        let mut sums = Vec::from_iter(clients.into_values());
                        sums.sort_unstable();
                        sums
                    });
                    prop_assert_eq!(returned, expected);
                }
                latest.insert(node, (now, counts));
            }

            fleet.exchange("n0".parse().unwrap(), CountsByLimit::new(), now + COUNTS_TTL);
            let state = fleet.0.lock();
            prop_assert_eq!((state.totals.len(), state.by_node.len(), state.arrivals.len()), (0, 1, 1));
        }
    }
}
