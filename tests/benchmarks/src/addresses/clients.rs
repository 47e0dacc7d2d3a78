//! A load generator for a VIP. When the VIP moves, its new holder sends a gratuitous ARP announcement, and the clients
//! see a new MAC address. Requests lost before and after that announcement are counted separately.

use std::fs;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use hafleet_tests::Namespace;
use hafleet_tests::request::{http_get, runtime};
use tokio::task::JoinSet;

/// A request that takes longer counts as lost.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(3);

#[derive(Debug, Clone, Copy, Default)]
pub(super) struct RequestCounts {
    pub(super) sent: u32,
    /// Lost requests that started after the new holder's announcement.
    pub(super) lost_after_move: u32,
    /// Lost requests that started before the announcement.
    pub(super) lost_in_flight: u32,
}

struct RequestOutcome {
    started: Instant,
    is_lost: bool,
}

pub(super) struct Clients {
    stop: Arc<AtomicBool>,
    requests: JoinHandle<Vec<RequestOutcome>>,
    /// A thread that returns the time at which the VIP's MAC address last changed.
    arp_watcher: JoinHandle<Option<Instant>>,
}

impl Clients {
    /// Starts sending `rate` requests per second from `namespace`.
    pub(super) fn start(namespace: &Namespace, target: SocketAddr, rate: u32) -> Self {
        let stop = Arc::new(AtomicBool::new(false));
        let stopped = Arc::clone(&stop);
        let requests = namespace
            .spawn_thread(move || runtime().block_on(send_requests(target, rate, &stopped)));
        let stopped = Arc::clone(&stop);
        let address = target.ip().to_string();
        let arp_watcher = namespace
            .spawn_thread(move || runtime().block_on(watch_mac_changes(&address, &stopped)));
        Self {
            stop,
            requests,
            arp_watcher,
        }
    }

    pub(super) fn stop(self) -> RequestCounts {
        self.stop.store(true, Ordering::Relaxed);
        let announced_at = self.arp_watcher.join().expect("the thread does not panic");
        let requests = self.requests.join().expect("the thread does not panic");
        let mut counts = RequestCounts::default();
        for RequestOutcome { started, is_lost } in requests {
            counts.sent += 1;
            if is_lost {
                match announced_at.is_some_and(|announced_at| started > announced_at) {
                    true => counts.lost_after_move += 1,
                    false => counts.lost_in_flight += 1,
                }
            }
        }
        counts
    }
}

/// Opens a connection to `target` every 20 ms, until all of them have been served promptly for three seconds. Returns
/// the start of that period, or `None` if there is no such period within `timeout`.
pub(super) fn wait_for_recovery(
    namespace: &Namespace,
    target: SocketAddr,
    timeout: Duration,
) -> Option<Instant> {
    const INTERVAL: Duration = Duration::from_millis(20);
    const PROMPT: Duration = Duration::from_secs(1);
    const CALM: Duration = Duration::from_secs(3);
    let probe = async {
        let started = Instant::now();
        let (mut in_flight, mut served_since) = (JoinSet::new(), started);
        let mut ticks = tokio::time::interval(INTERVAL);
        while served_since.elapsed() < CALM + PROMPT {
            if served_since > started + timeout {
                return None;
            }
            ticks.tick().await;
            in_flight.spawn(send_request(target, PROMPT));
            while let Some(Ok(request)) = in_flight.try_join_next() {
                if request.is_lost {
                    served_since = served_since.max(request.started + INTERVAL);
                }
            }
        }
        Some(served_since)
    };
    namespace.run(|| runtime().block_on(probe))
}

async fn send_request(target: SocketAddr, timeout: Duration) -> RequestOutcome {
    let started = Instant::now();
    let is_lost = http_get(target, "/", timeout).await.is_err();
    RequestOutcome { started, is_lost }
}

async fn send_requests(target: SocketAddr, rate: u32, stopped: &AtomicBool) -> Vec<RequestOutcome> {
    let (mut in_flight, mut finished) = (JoinSet::new(), Vec::new());
    let mut ticks = tokio::time::interval(Duration::from_secs(1) / rate);
    while !stopped.load(Ordering::Relaxed) {
        ticks.tick().await;
        in_flight.spawn(send_request(target, REQUEST_TIMEOUT));
        while let Some(Ok(request)) = in_flight.try_join_next() {
            finished.push(request);
        }
    }
    while let Some(Ok(request)) = in_flight.join_next().await {
        finished.push(request);
    }
    finished
}

async fn watch_mac_changes(address: &str, stopped: &AtomicBool) -> Option<Instant> {
    let mut last_mac: Option<String> = None;
    let mut last_changed_at = None;
    while !stopped.load(Ordering::Relaxed) {
        if let Some(mac) = mac_address(address) {
            if last_mac.is_some_and(|last_mac| last_mac != mac) {
                last_changed_at = Some(Instant::now());
            }
            last_mac = Some(mac);
        }
        tokio::time::sleep(Duration::from_millis(1)).await;
    }
    last_changed_at
}

/// Returns the MAC address of `address` from the ARP table of this thread's network namespace.
fn mac_address(address: &str) -> Option<String> {
    let table = fs::read_to_string("/proc/thread-self/net/arp").ok()?;
    let line = table
        .lines()
        .find(|line| line.split_whitespace().next() == Some(address))?;
    let (mac_column, unresolved_mac) = (3, "00:00:00:00:00:00");
    let mac = line.split_whitespace().nth(mac_column)?;
    (mac != unresolved_mac).then(|| mac.to_owned())
}
