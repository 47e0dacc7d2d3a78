//! Who has the address, looked at all the time.

use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use super::{ADDRESS, Stage};

/// What was seen.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Seen {
    /// How long two nodes that hear each other had it, at most.
    pub(super) longest: Duration,
    /// How often another node had it than before.
    pub(super) moves: u32,
}

/// Looks until it is ended.
pub(super) struct Watch {
    stop: Arc<AtomicBool>,
    /// The node that hears no other; 0 for none.
    cut: Arc<AtomicUsize>,
    seen: Arc<Mutex<Seen>>,
    thread: JoinHandle<()>,
}

impl Watch {
    pub(super) fn begin(stage: Arc<Stage>) -> Self {
        let (stop, cut) = (
            Arc::new(AtomicBool::new(false)),
            Arc::new(AtomicUsize::new(0)),
        );
        let seen = Arc::new(Mutex::new(Seen::default()));
        let (stopped, away, told) = (Arc::clone(&stop), Arc::clone(&cut), Arc::clone(&seen));
        let thread = std::thread::spawn(move || {
            let (mut twice, mut last) = (None::<Instant>, None);
            while !stopped.load(Ordering::Relaxed) {
                let away = away.load(Ordering::Relaxed);
                let mut holders = stage.fleet.at(ADDRESS);
                holders.retain(|holder| *holder != away);
                let mut seen = told.lock().expect("the lock is not poisoned");
                if holders.len() > 1 {
                    let since = *twice.get_or_insert_with(Instant::now);
                    seen.longest = seen.longest.max(since.elapsed());
                } else {
                    twice = None;
                }
                if let [holder] = holders.as_slice() {
                    seen.moves += u32::from(last.is_some_and(|last| last != *holder));
                    last = Some(*holder);
                }
                drop(seen);
                hafleet_tests::while_it_lasts(Instant::now(), Duration::from_millis(1), || ());
            }
        });
        Self {
            stop,
            cut,
            seen,
            thread,
        }
    }

    /// From now on this node hears no other.
    pub(super) fn cut(&self, node: Option<usize>) {
        self.cut.store(node.unwrap_or_default(), Ordering::Relaxed);
    }

    pub(super) fn longest(&self) -> Duration {
        self.seen.lock().expect("the lock is not poisoned").longest
    }

    pub(super) fn end(self) -> Seen {
        self.stop.store(true, Ordering::Relaxed);
        self.thread.join().expect("the thread does not panic");
        let seen = self.seen.lock().expect("the lock is not poisoned");
        *seen
    }
}
