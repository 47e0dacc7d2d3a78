//! Clients of an address that moves, who know when its new holder has announced itself.

use std::fs;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use hafleet_tests::Namespace;
use hafleet_tests::request::{ask, runtime};
use tokio::task::JoinSet;

use super::Target;

/// A request that takes longer is lost.
const LIMIT: Duration = Duration::from_secs(3);

/// What became of the requests.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Seen {
    pub(super) sent: u32,
    /// Lost, though they began when the address had moved.
    pub(super) late: u32,
    /// Lost, and begun before.
    pub(super) under_way: u32,
}

/// Requests under way, until they are stopped.
pub(super) struct Clients {
    stop: Arc<AtomicBool>,
    requests: JoinHandle<Vec<(Instant, bool)>>,
    announced: JoinHandle<Option<Instant>>,
}

impl Clients {
    /// Begins `rate` requests a second from inside `namespace`.
    pub(super) fn start(namespace: &Namespace, target: Target, rate: u32) -> Self {
        let stop = Arc::new(AtomicBool::new(false));
        let stopped = Arc::clone(&stop);
        let requests = namespace.thread(move || runtime().block_on(asked(target, rate, &stopped)));
        let stopped = Arc::clone(&stop);
        let address = target.ip().to_string();
        let announced = namespace.thread(move || {
            runtime().block_on(async {
                let (mut known, mut announced) = (None, None);
                while !stopped.load(Ordering::Relaxed) {
                    let now = machine_at(&address);
                    if now.is_some() && known.is_some() && now != known {
                        announced = Some(Instant::now());
                    }
                    known = now.or(known);
                    tokio::time::sleep(Duration::from_millis(1)).await;
                }
                announced
            })
        });
        Self {
            stop,
            requests,
            announced,
        }
    }

    pub(super) fn stop(self) -> Seen {
        self.stop.store(true, Ordering::Relaxed);
        let announced = self.announced.join().expect("the thread does not panic");
        let requests = self.requests.join().expect("the thread does not panic");
        let mut seen = Seen::default();
        for (begun, is_lost) in requests {
            seen.sent += 1;
            if is_lost {
                match announced.is_some_and(|announced| begun > announced) {
                    true => seen.late += 1,
                    false => seen.under_way += 1,
                }
            }
        }
        seen
    }
}

async fn asked(target: Target, rate: u32, stopped: &AtomicBool) -> Vec<(Instant, bool)> {
    let (mut under_way, mut done) = (JoinSet::new(), Vec::new());
    let mut ticks = tokio::time::interval(Duration::from_secs(1) / rate);
    while !stopped.load(Ordering::Relaxed) {
        ticks.tick().await;
        under_way.spawn(async move {
            let begun = Instant::now();
            (begun, ask(target, "/", LIMIT).await.is_err())
        });
        while let Some(Ok(request)) = under_way.try_join_next() {
            done.push(request);
        }
    }
    while let Some(Ok(request)) = under_way.join_next().await {
        done.push(request);
    }
    done
}

/// The hardware address behind `address`, as this thread's network knows it.
fn machine_at(address: &str) -> Option<String> {
    let table = fs::read_to_string("/proc/thread-self/net/arp").ok()?;
    let line = table
        .lines()
        .find(|line| line.split_whitespace().next() == Some(address))?;
    let machine = line.split_whitespace().nth(3)?;
    (machine != "00:00:00:00:00:00").then(|| machine.to_owned())
}
