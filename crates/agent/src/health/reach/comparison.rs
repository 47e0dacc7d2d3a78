//! Decides whether a peer reaches the servers better than this node does. This module performs no I/O.
//!
//! A backend is *lost* if it is down here, and a peer has kept passing its checks for longer than the backend's check
//! lag. That peer has then passed a check which is newer than this node's failure. A peer does better if the lost
//! backends have at least as much of the fleet's traffic as those that only this node reaches, and either
//!
//! 1. they outnumber the backends that this node can still use, or
//! 2. they have more traffic than the busiest of those, and at least a quarter of the total.
//!
//! Until the evidence is that new, or HAProxy has marked the servers down, the node is merely [`Finding::Failing`].

use std::collections::BTreeMap;
use std::time::Duration;

use hafleet_model::NodeId;
use tokio::time::Instant;

use super::survey::{Finding, Reach, Survey};

/// The time that a check itself may take, in addition to the check lag.
const CHECK_MARGIN: Duration = Duration::from_secs(1);
/// Fewer requests than this do not show which backend is the busiest.
const MIN_REQUESTS: u64 = 20;
/// Requests lose half of their weight at this interval, unless too few would remain.
const HALF_LIFE: Duration = Duration::from_secs(60);

/// The surveys of the peers that have responded.
pub(super) struct Peers<'s> {
    pub(super) surveys: Vec<(&'s NodeId, Survey<'s>)>,
    /// False if a peer that might do better has not responded.
    pub(super) is_complete: bool,
}

#[derive(Debug, Default)]
pub(super) struct Comparison {
    /// The backends that fail here but not on a peer, each with the time from which that proves a loss.
    deficits: BTreeMap<String, Instant>,
    /// The traffic since the oldest deficit began.
    traffic: Traffic,
}

#[derive(Debug, Default)]
struct Traffic {
    /// The last request counters of each peer's backends. The key `None` stands for this node.
    counters: BTreeMap<Option<NodeId>, BTreeMap<String, u64>>,
    requests: BTreeMap<String, u64>,
    halved_at: Option<Instant>,
}

impl Traffic {
    fn record(&mut self, own: &Survey<'_>, peers: &Peers<'_>, now: Instant) {
        let halved_at = self.halved_at.get_or_insert(now);
        let total = (self.requests.values()).fold(0, |sum, count| count.saturating_add(sum));
        if now >= *halved_at + HALF_LIFE && total >= 10 * MIN_REQUESTS {
            *halved_at = now;
            self.requests.values_mut().for_each(|count| *count /= 2);
        }
        let peers = (peers.surveys.iter()).map(|(id, survey)| (Some((*id).clone()), survey));
        for (node, survey) in peers.chain([(None, own)]) {
            let counters = self.counters.entry(node).or_default();
            for (name, total) in survey.request_counters() {
                if let Some(earlier) = counters.insert(name.to_owned(), total) {
                    // A reload resets the counter.
                    let increase = total.checked_sub(earlier).unwrap_or(total);
                    let requests = self.requests.entry(name.to_owned()).or_default();
                    *requests = requests.saturating_add(increase);
                }
            }
        }
    }

    /// Returns the requests of all `backends` together, and those of the busiest one.
    fn of(&self, backends: &[&str]) -> (u128, u128) {
        let counts = backends.iter().filter_map(|name| self.requests.get(*name));
        let counts = counts.copied().map(u128::from);
        (counts.clone().sum(), counts.max().unwrap_or_default())
    }
}

impl Comparison {
    /// Returns whether a peer had a backend that this node lacks, according to the latest evidence.
    pub(super) fn has_deficit(&self) -> bool {
        !self.deficits.is_empty()
    }

    /// Compares this node with each of `peers`, and returns the worst finding. `now` must precede their responses.
    pub(super) fn observe(
        &mut self,
        own: &Survey<'_>,
        peers: &Peers<'_>,
        is_out_of_service: bool,
        check_lag: impl Fn(&str) -> Duration,
        now: Instant,
    ) -> Finding {
        self.update_deficits(own, peers, check_lag, now);
        match self.has_deficit() {
            true => self.traffic.record(own, peers, now),
            false => self.traffic = Traffic::default(),
        }
        let mut finding = own
            .finding_without_peers()
            .unwrap_or(match peers.is_complete {
                true => Finding::Alike,
                false => Finding::Unknown {
                    has_working_backend: own.working_server().is_some(),
                },
            });
        for (id, peer) in &peers.surveys {
            let gained = Vec::from_iter(peer.lacking().filter(|name| own.does_better(name, peer)));
            let (gained, _) = self.traffic.of(&gained);
            let outweigh = |lost: &[&str], kept: &[&str]| {
                let ((requests, _), (others, busiest)) =
                    (self.traffic.of(lost), self.traffic.of(kept));
                // The factor keeps a node from flapping if two backends are about equally busy.
                let weight = requests * (1 + u128::from(is_out_of_service));
                let total = requests + others;
                let is_busiest =
                    total >= MIN_REQUESTS.into() && weight > busiest && 4 * weight >= total;
                (lost.len() > kept.len() && requests >= gained) || (is_busiest && requests > gained)
            };
            let usable = Vec::from_iter(own.usable());
            let worse = own.lacking().filter(|name| peer.does_better(name, own));
            let (lost, failing): (Vec<_>, Vec<_>) = worse.partition(|name| {
                let is_proven = self.deficits.get(*name).is_some_and(|from| now >= *from);
                is_proven && own.reach(name) == Some(Reach::Down)
            });
            if outweigh(&lost, &[&usable[..], &failing[..]].concat()) {
                let backends = hafleet_kit::abridged(lost, 1);
                return Finding::Worse(format!(
                    "no server is up in backend {backends}, unlike on {id}"
                ));
            }
            if outweigh(&[lost, failing].concat(), &usable) {
                finding = Finding::Failing;
            }
        }
        finding
    }

    fn update_deficits(
        &mut self,
        own: &Survey<'_>,
        peers: &Peers<'_>,
        check_lag: impl Fn(&str) -> Duration,
        now: Instant,
    ) {
        let surveys = || peers.surveys.iter().map(|(_, survey)| survey);
        let is_deficit = |name: &str| surveys().any(|peer| peer.does_better(name, own));
        let has_evidence = peers.is_complete || !peers.surveys.is_empty();
        // After a reload, servers await their checks. That ends no deficit, or frequent reloads would hide a loss.
        self.deficits.retain(|name, _| match own.reach(name) {
            None | Some(Reach::Working) => false,
            Some(Reach::Untested | Reach::Unsettled) => true,
            Some(Reach::Failing | Reach::Down) => {
                let is_untested = surveys().any(|peer| peer.reach(name) == Some(Reach::Untested));
                !has_evidence || is_untested || is_deficit(name)
            }
        });
        for name in own.lacking().filter(|name| is_deficit(name)) {
            let deficit = self.deficits.entry(name.to_owned());
            deficit.or_insert_with(|| now + check_lag(name) + CHECK_MARGIN);
        }
    }
}

#[cfg(test)]
#[path = "comparison_tests.rs"]
mod tests;
