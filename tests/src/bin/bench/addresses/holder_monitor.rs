//! Continuously polls which nodes hold the VIP.

use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use super::{Fixture, VIP};

const NO_NODE: usize = 0;

#[derive(Debug, Clone, Copy, Default)]
pub(super) struct HolderStats {
    /// The longest time for which two connected nodes both held the VIP.
    pub(super) longest_overlap: Duration,
    /// How often the holder changed.
    pub(super) moves: u32,
}

pub(super) struct HolderMonitor {
    stop: Arc<AtomicBool>,
    /// The number of the partitioned node, or [`NO_NODE`]. Nodes are numbered from 1.
    partitioned: Arc<AtomicUsize>,
    stats: Arc<Mutex<HolderStats>>,
    thread: JoinHandle<()>,
}

impl HolderMonitor {
    pub(super) fn start(fixture: Arc<Fixture>) -> Self {
        let (stop, partitioned) = (
            Arc::new(AtomicBool::new(false)),
            Arc::new(AtomicUsize::new(NO_NODE)),
        );
        let stats = Arc::new(Mutex::new(HolderStats::default()));
        let (stopped, ignored_node, shared_stats) = (
            Arc::clone(&stop),
            Arc::clone(&partitioned),
            Arc::clone(&stats),
        );
        let thread = std::thread::spawn(move || {
            let (mut overlap_start, mut last_holder) = (None::<Instant>, None);
            while !stopped.load(Ordering::Relaxed) {
                let ignored_node = ignored_node.load(Ordering::Relaxed);
                let mut holders = fixture.fleet.holders_of(VIP);
                holders.retain(|holder| *holder != ignored_node);
                let mut stats = shared_stats.lock().expect("the lock is not poisoned");
                if holders.len() > 1 {
                    let since = *overlap_start.get_or_insert_with(Instant::now);
                    stats.longest_overlap = stats.longest_overlap.max(since.elapsed());
                } else {
                    overlap_start = None;
                }
                if let [holder] = holders.as_slice() {
                    let has_moved = last_holder.is_some_and(|last_holder| last_holder != *holder);
                    stats.moves += u32::from(has_moved);
                    last_holder = Some(*holder);
                }
                drop(stats);
                // With a check that does nothing, `repeat_for` only sleeps until the next poll.
                let (poll_interval, no_check) = (Duration::from_millis(1), || ());
                hafleet_tests::repeat_for(Instant::now(), poll_interval, no_check);
            }
        });
        Self {
            stop,
            partitioned,
            stats,
            thread,
        }
    }

    /// Sets the node that is partitioned from the others, and therefore ignored as a holder.
    pub(super) fn set_partitioned(&self, node: Option<usize>) {
        self.partitioned
            .store(node.unwrap_or(NO_NODE), Ordering::Relaxed);
    }

    pub(super) fn longest_overlap(&self) -> Duration {
        self.stats
            .lock()
            .expect("the lock is not poisoned")
            .longest_overlap
    }

    pub(super) fn stop(self) -> HolderStats {
        self.stop.store(true, Ordering::Relaxed);
        self.thread.join().expect("the thread does not panic");
        let stats = self.stats.lock().expect("the lock is not poisoned");
        *stats
    }
}
