//! Fast failure detection for peers that are unreachable and whose heartbeats have also stopped.
//!
//! Chitchat's failure detector needs five to ten intervals, because heartbeats are its only evidence. Combined with a
//! broken connection, a shorter silence is enough: other nodes relay heartbeats, so a live peer's heartbeats arrive
//! even if the direct path is down.

use std::collections::{HashMap, HashSet};
use std::net::SocketAddr;
use std::time::{Duration, Instant};

use chitchat::{Chitchat, ChitchatId, Heartbeat};

/// The number of intervals without a heartbeat after which an unreachable peer is considered dead.
const SILENT_INTERVALS: u32 = 4;
/// The number of intervals without a heartbeat that justifies querying other peers. A one-second pause can cause this
/// much silence, but does not break a connection.
const QUIET_INTERVALS: u32 = 2;

/// Tracks when each peer's heartbeat last advanced.
#[derive(Debug)]
pub(crate) struct HeartbeatMonitor {
    interval: Duration,
    heard: HashMap<ChitchatId, (Heartbeat, Instant)>,
    /// The last time at which this node was known to be running.
    awake_at: Option<Instant>,
}

impl HeartbeatMonitor {
    pub(crate) fn new(interval: Duration) -> Self {
        Self {
            interval,
            heard: HashMap::new(),
            awake_at: None,
        }
    }

    /// Records that this node is running. After a local stall, all timers restart so that peers do not appear silent.
    pub(crate) fn awake(&mut self, now: Instant) {
        let gap = self
            .awake_at
            .map_or(Duration::ZERO, |active_at| now.saturating_duration_since(active_at));
        self.awake_at = Some(now);
        if gap > self.interval {
            self.heard.clear();
        }
    }

    /// Records the current heartbeats of all nodes.
    pub(crate) fn look(&mut self, chitchat: &Chitchat, now: Instant) {
        let states = chitchat.node_states();
        let heartbeats = states.iter();
        self.note(heartbeats.map(|(id, state)| (id, state.heartbeat())), now);
        if self.heard.len() > states.len() {
            self.heard.retain(|id, _| states.contains_key(id));
        }
    }

    fn note<'a>(&mut self, heartbeats: impl Iterator<Item = (&'a ChitchatId, Heartbeat)>, now: Instant) {
        self.awake(now);
        for (id, heartbeat) in heartbeats {
            match self.heard.get_mut(id) {
                Some((last, _)) if *last == heartbeat => {}
                Some(entry) => *entry = (heartbeat, now),
                None => {
                    self.heard.insert(id.clone(), (heartbeat, now));
                }
            }
        }
    }

    /// Returns whether a heartbeat from `id` arrived recently.
    pub(crate) fn is_beating(&self, id: &ChitchatId, now: Instant) -> bool {
        self.silence(id, now) <= self.interval * QUIET_INTERVALS
    }

    fn silence(&self, id: &ChitchatId, now: Instant) -> Duration {
        self.heard.get(id).map_or(Duration::ZERO, |(_, since)| {
            now.saturating_duration_since(*since)
        })
    }

    /// Returns whether `id` is both silent and among the `unreachable` addresses.
    pub(crate) fn is_total(
        &self,
        id: &ChitchatId,
        unreachable: &HashSet<SocketAddr>,
        now: Instant,
    ) -> bool {
        let is_silent = self.silence(id, now) > self.interval * SILENT_INTERVALS;
        is_silent && unreachable.contains(&id.gossip_advertise_addr)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const INTERVAL: Duration = Duration::from_secs(1);

    struct World {
        silence: HeartbeatMonitor,
        start: Instant,
    }

    impl World {
        fn new() -> Self {
            Self {
                silence: HeartbeatMonitor::new(INTERVAL),
                start: Instant::now(),
            }
        }

        /// Records the same heartbeat every 250 ms from `from_ms` to `to_ms`, and returns whether the peer is then
        /// considered dead.
        fn is_silent(&mut self, from_ms: u64, to_ms: u64, heartbeat: Heartbeat, is_reachable: bool) -> bool {
            let address = "10.0.0.1:1".parse().unwrap();
            let id = ChitchatId::new("a", 1, address);
            let unreachable = HashSet::from_iter((!is_reachable).then_some(address));
            let mut is_dead = false;
            for elapsed_ms in (from_ms..=to_ms).step_by(250) {
                let now = self.start + Duration::from_millis(elapsed_ms);
                self.silence.note([(&id, heartbeat)].into_iter(), now);
                is_dead = self.silence.is_total(&id, &unreachable, now);
            }
            is_dead
        }
    }

    #[test]
    fn peer_is_dead_only_if_silent_and_unreachable() {
        let heartbeat = Heartbeat::default();
        assert!(!World::new().is_silent(0, 4_000, heartbeat, false));
        assert!(World::new().is_silent(0, 4_250, heartbeat, false));
        assert!(!World::new().is_silent(0, 60_000, heartbeat, true));
    }

    #[test]
    fn local_stall_resets_the_silence_timer() {
        let heartbeat = Heartbeat::default();
        let mut fixture = World::new();
        assert!(!fixture.is_silent(0, 3_000, heartbeat, false));
        assert!(
            !fixture.is_silent(9_000, 13_000, heartbeat, false),
            "paused for 6 s"
        );
        assert!(fixture.is_silent(13_250, 13_500, heartbeat, false));
    }
}
