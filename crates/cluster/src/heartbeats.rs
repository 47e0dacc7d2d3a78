//! Refines the verdicts of gossip's failure detector with what this node's links show.
//!
//! A peer is *unreachable* if the direct connection to it is broken, and *silent* if its heartbeats have stopped.
//!
//! The gossip library, chitchat, uses only heartbeats, and needs five to ten gossip intervals to detect a failure.
//! This module waits less for a silent peer that is also unreachable. Being unreachable is not enough: the peer may be
//! alive, in which case other nodes relay its heartbeats.
//!
//! In a large fleet, a node has no link to most peers. Their heartbeats take several hops and arrive in bursts, so
//! chitchat's estimate of a normal silence is sometimes far too short, and sometimes far too long. A fixed limit applies.

use std::collections::{HashMap, HashSet};
use std::net::SocketAddr;
use std::time::{Duration, Instant};

use chitchat::{Chitchat, ChitchatId, Heartbeat};

/// The number of gossip intervals without a heartbeat after which an unreachable peer is considered dead.
const DEAD_AFTER_INTERVALS: u32 = 4;
/// The number of gossip intervals for which a heartbeat counts as recent. A peer without a recent heartbeat may merely
/// have paused for a second. That justifies querying other nodes about the peer, but does not prove a failure.
const RECENT_HEARTBEAT_INTERVALS: u32 = 2;

/// The number of gossip intervals for which a peer without a link may be silent.
const MAX_UNLINKED_SILENCE_INTERVALS: u32 = 9;

#[derive(Debug)]
struct LastHeartbeat {
    counter: Heartbeat,
    arrived_at: Instant,
    /// Whether this node has seen the counter advance. A dead node's last value also circulates for a while.
    has_advanced: bool,
    /// Whether the link to the peer has been broken at any time since `arrived_at`.
    has_link_broken: bool,
}

/// Tracks when each peer's heartbeat last advanced.
#[derive(Debug)]
pub(crate) struct HeartbeatMonitor {
    interval: Duration,
    last_heartbeats: HashMap<ChitchatId, LastHeartbeat>,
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
            for last in self.last_heartbeats.values_mut() {
                (last.arrived_at, last.has_advanced) = (now, false);
            }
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
            let arrival = |has_advanced| LastHeartbeat {
                counter: heartbeat,
                arrived_at: now,
                has_advanced,
                has_link_broken: false,
            };
            match self.last_heartbeats.get_mut(id) {
                Some(last) if last.counter == heartbeat => {}
                Some(last) => *last = arrival(true),
                None => {
                    self.last_heartbeats.insert(id.clone(), arrival(false));
                }
            }
        }
    }

    /// Records the state of the peer's link, and returns whether the link has been broken since the last heartbeat.
    pub(crate) fn may_have_exited(&mut self, id: &ChitchatId, is_link_broken: bool) -> bool {
        self.last_heartbeats.get_mut(id).is_some_and(|last| {
            last.has_link_broken |= is_link_broken;
            last.has_link_broken
        })
    }

    pub(crate) fn has_recent_heartbeat(&self, id: &ChitchatId, now: Instant) -> bool {
        self.silence(id, now) <= self.interval * RECENT_HEARTBEAT_INTERVALS
    }

    fn silence(&self, id: &ChitchatId, now: Instant) -> Duration {
        self.last_heartbeats.get(id).map_or(Duration::ZERO, |last| {
            now.saturating_duration_since(last.arrived_at)
        })
    }

    /// Judges a peer to which this node has no link. `is_live` is chitchat's verdict.
    pub(crate) fn is_alive_without_link(
        &self,
        id: &ChitchatId,
        is_live: bool,
        now: Instant,
    ) -> bool {
        let last = self.last_heartbeats.get(id);
        let was_running = is_live || last.is_some_and(|last| last.has_advanced);
        was_running && self.silence(id, now) <= self.interval * MAX_UNLINKED_SILENCE_INTERVALS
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
    fn peer_without_a_link_has_a_fixed_limit_once_it_was_seen_running() {
        let Fixture { mut monitor, start } = Fixture::new();
        let id = ChitchatId::new("a", 1, "10.0.0.1:1".parse().unwrap());
        let heartbeat = |counter: &str| serde_json::from_str::<Heartbeat>(counter).unwrap();
        monitor.record([(&id, heartbeat("1"))].into_iter(), start);
        assert!(!monitor.is_alive_without_link(&id, false, start));
        monitor.record([(&id, heartbeat("2"))].into_iter(), start);
        assert!(monitor.is_alive_without_link(&id, false, start + INTERVAL * 9));
        assert!(!monitor.is_alive_without_link(&id, true, start + INTERVAL * 10));
    }

    #[test]
    fn only_a_heartbeat_shows_that_a_peer_has_outlived_its_link() {
        let Fixture { mut monitor, start } = Fixture::new();
        let id = ChitchatId::new("a", 1, "10.0.0.1:1".parse().unwrap());
        let mut observe = |counter: &str, is_link_broken| {
            let heartbeat = serde_json::from_str::<Heartbeat>(counter).unwrap();
            monitor.record([(&id, heartbeat)].into_iter(), start);
            monitor.may_have_exited(&id, is_link_broken)
        };
        assert!(!observe("1", false));
        assert!(observe("1", true));
        assert!(observe("1", false));
        assert!(!observe("2", false));
    }

    #[test]
    fn local_stall_does_not_hide_a_broken_link() {
        let Fixture { mut monitor, start } = Fixture::new();
        let id = ChitchatId::new("a", 1, "10.0.0.1:1".parse().unwrap());
        let heartbeats = || [(&id, Heartbeat::default())].into_iter();
        monitor.record(heartbeats(), start);
        assert!(monitor.may_have_exited(&id, true));
        monitor.record(heartbeats(), start + INTERVAL * 2);
        assert!(monitor.may_have_exited(&id, false));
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
