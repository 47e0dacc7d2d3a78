//! Continuously polls which nodes hold the VIP.

use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use super::{ADDRESS, Stage};

#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Seen {
    /// The longest time for which two connected nodes both held the VIP.
    pub(super) longest: Duration,
    /// How often the holder changed.
    pub(super) moves: u32,
}

/// A thread that polls the holders until it is stopped.
pub(super) struct Watch {
    stop: Arc<AtomicBool>,
    /// The number of the partitioned node, or 0 if there is none.
    cut: Arc<AtomicUsize>,
    seen: Arc<Mutex<Seen>>,
    thread: JoinHandle<()>,
}

impl Watch {
    pub(super) fn begin(fixture: Arc<Stage>) -> Self {
        let (stop, partitioned) = (
            Arc::new(AtomicBool::new(false)),
            Arc::new(AtomicUsize::new(0)),
        );
        let stats = Arc::new(Mutex::new(Seen::default()));
        let (stopped, ignored_node, shared_stats) = (Arc::clone(&stop), Arc::clone(&partitioned), Arc::clone(&stats));
        let thread = std::thread::spawn(move || {
            let (mut overlap_start, mut last_holder) = (None::<Instant>, None);
            while !stopped.load(Ordering::Relaxed) {
                let ignored_node = ignored_node.load(Ordering::Relaxed);
                let mut holders = fixture.fleet.at(ADDRESS);
                holders.retain(|holder| *holder != ignored_node);
                let mut stats = shared_stats.lock().expect("the lock is not poisoned");
                if holders.len() > 1 {
                    let since = *overlap_start.get_or_insert_with(Instant::now);
                    stats.longest = stats.longest.max(since.elapsed());
                } else {
                    overlap_start = None;
                }
                if let [holder] = holders.as_slice() {
                    stats.moves += u32::from(last_holder.is_some_and(|last_holder| last_holder != *holder));
                    last_holder = Some(*holder);
                }
                drop(stats);
                hafleet_tests::while_it_lasts(Instant::now(), Duration::from_millis(1), || ());
            }
        });
        Self {
            stop,
            cut: partitioned,
            seen: stats,
            thread,
        }
    }

    /// Sets the node that is partitioned from the others, and therefore ignored as a holder.
    pub(super) fn cut(&self, node: Option<usize>) {
        self.cut.store(node.unwrap_or_default(), Ordering::Relaxed);
    }

    pub(super) fn longest(&self) -> Duration {
        self.seen.lock().expect("the lock is not poisoned").longest
    }

    pub(super) fn end(self) -> Seen {
        self.stop.store(true, Ordering::Relaxed);
        self.thread.join().expect("the thread does not panic");
        let stats = self.seen.lock().expect("the lock is not poisoned");
        *stats
    }
}
