//! Fast failure detection for peers that are both unreachable and silent.
//!
//! A peer is *unreachable* if the direct connection to it is broken, and *silent* if its heartbeats have stopped.
//!
//! The gossip library, chitchat, uses only heartbeats, and needs five to ten gossip intervals to detect a failure.
//! This module waits less for a silent peer that is also unreachable. Being unreachable is not enough: the peer may be
//! alive, in which case other nodes relay its heartbeats.

use std::collections::{HashMap, HashSet};
use std::net::SocketAddr;
use std::time::{Duration, Instant};

use chitchat::{Chitchat, ChitchatId, Heartbeat};

/// The number of gossip intervals without a heartbeat after which an unreachable peer is considered dead.
const DEAD_AFTER_INTERVALS: u32 = 4;
/// The number of gossip intervals for which a heartbeat counts as recent. A peer without a recent heartbeat may merely
/// have paused for a second. That justifies querying other nodes about the peer, but does not prove a failure.
const RECENT_HEARTBEAT_INTERVALS: u32 = 2;

/// Tracks when each peer's heartbeat last advanced.
#[derive(Debug)]
pub(crate) struct HeartbeatMonitor {
    interval: Duration,
    /// Each node's latest heartbeat counter, and the time at which that value first arrived.
    last_heartbeats: HashMap<ChitchatId, (Heartbeat, Instant)>,
    /// The last time at which this node was known to be running.
    active_at: Option<Instant>,
}

impl HeartbeatMonitor {
    pub(crate) fn new(interval: Duration) -> Self {
        Self {
            interval,
            last_heartbeats: HashMap::new(),
            active_at: None,
        }
    }

    /// Records that this node is running. A gap of more than one interval between calls means that this node was paused
    /// (a *local stall*). All silence timers then restart, so that the peers do not appear silent.
    fn record_activity(&mut self, now: Instant) {
        let gap = self.active_at.map_or(Duration::ZERO, |active_at| {
            now.saturating_duration_since(active_at)
        });
        self.active_at = Some(now);
        if gap > self.interval {
            self.last_heartbeats.clear();
        }
    }

    pub(crate) fn update(&mut self, chitchat: &Chitchat, now: Instant) {
        let states = chitchat.node_states();
        let heartbeats = states.iter();
        self.record(heartbeats.map(|(id, state)| (id, state.heartbeat())), now);
        if self.last_heartbeats.len() > states.len() {
            self.last_heartbeats.retain(|id, _| states.contains_key(id));
        }
    }

    fn record<'a>(
        &mut self,
        heartbeats: impl Iterator<Item = (&'a ChitchatId, Heartbeat)>,
        now: Instant,
    ) {
        self.record_activity(now);
        for (id, heartbeat) in heartbeats {
            match self.last_heartbeats.get_mut(id) {
                Some((last, _)) if *last == heartbeat => {}
                Some(entry) => *entry = (heartbeat, now),
                None => {
                    self.last_heartbeats.insert(id.clone(), (heartbeat, now));
                }
            }
        }
    }

    pub(crate) fn has_recent_heartbeat(&self, id: &ChitchatId, now: Instant) -> bool {
        self.silence(id, now) <= self.interval * RECENT_HEARTBEAT_INTERVALS
    }

    fn silence(&self, id: &ChitchatId, now: Instant) -> Duration {
        self.last_heartbeats
            .get(id)
            .map_or(Duration::ZERO, |(_, since)| {
                now.saturating_duration_since(*since)
            })
    }

    pub(crate) fn is_dead(
        &self,
        id: &ChitchatId,
        unreachable: &HashSet<SocketAddr>,
        now: Instant,
    ) -> bool {
        let is_silent = self.silence(id, now) > self.interval * DEAD_AFTER_INTERVALS;
        is_silent && unreachable.contains(&id.gossip_advertise_addr)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const INTERVAL: Duration = Duration::from_secs(1);
    const REACHABLE: bool = true;
    const UNREACHABLE: bool = false;

    struct Fixture {
        monitor: HeartbeatMonitor,
        start: Instant,
    }

    impl Fixture {
        fn new() -> Self {
            Self {
                monitor: HeartbeatMonitor::new(INTERVAL),
                start: Instant::now(),
            }
        }

        /// Records the same heartbeat every 250 ms from `from_ms` to `to_ms`, and returns whether the peer is then
        /// considered dead.
        fn record_and_check_dead(&mut self, from_ms: u64, to_ms: u64, is_reachable: bool) -> bool {
            let address = "10.0.0.1:1".parse().unwrap();
            let id = ChitchatId::new("a", 1, address);
            let heartbeat = Heartbeat::default();
            let unreachable = HashSet::from_iter((!is_reachable).then_some(address));
            let mut is_dead = false;
            for elapsed_ms in (from_ms..=to_ms).step_by(250) {
                let now = self.start + Duration::from_millis(elapsed_ms);
                self.monitor.record([(&id, heartbeat)].into_iter(), now);
                is_dead = self.monitor.is_dead(&id, &unreachable, now);
            }
            is_dead
        }
    }

    #[test]
    fn peer_is_dead_only_if_silent_and_unreachable() {
        assert!(!Fixture::new().record_and_check_dead(0, 4_000, UNREACHABLE));
        assert!(Fixture::new().record_and_check_dead(0, 4_250, UNREACHABLE));
        assert!(!Fixture::new().record_and_check_dead(0, 60_000, REACHABLE));
    }

    #[test]
    fn local_stall_resets_the_silence_timer() {
        let mut fixture = Fixture::new();
        assert!(!fixture.record_and_check_dead(0, 3_000, UNREACHABLE));
        assert!(
            !fixture.record_and_check_dead(9_000, 13_000, UNREACHABLE),
            "the local stall from 3 s to 9 s restarts the timer"
        );
        assert!(fixture.record_and_check_dead(13_250, 13_500, UNREACHABLE));
    }
}
