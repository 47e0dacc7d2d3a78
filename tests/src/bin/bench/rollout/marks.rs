//! Which spec each load balancer runs, as a client sees it.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::JoinHandle;
use std::time::Duration;

use hafleet_tests::Fleet;
use hafleet_tests::request::ask;
use tokio::time::{Instant, sleep};

use super::shop::{MARKER, PORTS};
use crate::change::runtime;

/// Time between two looks at a load balancer.
const PAUSE: Duration = Duration::from_millis(50);

/// Looks at load balancers, until it is stopped.
pub(super) struct Marks {
    begun: Instant,
    stop: Arc<AtomicBool>,
    threads: Vec<JoinHandle<Vec<(Instant, String)>>>,
}

impl Marks {
    /// Begins with the nodes `numbers`.
    pub(super) fn start(fleet: &Fleet, numbers: &[usize]) -> Self {
        let stop = Arc::new(AtomicBool::new(false));
        let watch = |number: usize| {
            let address = (fleet.node(number).address(), PORTS[2]).into();
            let stopped = Arc::clone(&stop);
            let look = async move {
                let mut seen = Vec::new();
                while !stopped.load(Ordering::Relaxed) {
                    let answer = ask(address, "/", Duration::from_secs(1)).await;
                    if let Some(marker) = answer
                        .ok()
                        .and_then(|answer| answer.header(MARKER).map(str::to_owned))
                    {
                        seen.push((Instant::now(), marker));
                    }
                    sleep(PAUSE).await;
                }
                seen
            };
            fleet.outside().thread(move || runtime().block_on(look))
        };
        Self {
            begun: Instant::now(),
            threads: numbers.iter().copied().map(watch).collect(),
            stop,
        }
    }

    /// From when until when each load balancer has run the spec with `marker`, since the beginning; none for those that have not.
    pub(super) fn stop(self, marker: &str) -> Vec<Option<(Duration, Duration)>> {
        self.stop.store(true, Ordering::Relaxed);
        let ran = |thread: JoinHandle<Vec<(Instant, String)>>| {
            let seen = thread.join().expect("a look does not panic");
            let mut seen = seen.into_iter().filter(|(_, seen)| seen == marker);
            let first = seen.next()?.0;
            let last = seen.next_back().map_or(first, |(at, _)| at);
            Some((first - self.begun, last - self.begun))
        };
        self.threads.into_iter().map(ran).collect()
    }
}
