//! Floods a port of a node under test with invalid connections at a fixed rate.

use std::io::ErrorKind;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread::JoinHandle;
use std::time::Duration;

use tokio::io::AsyncWriteExt as _;
use tokio::net::TcpStream;
use tokio::time::{Instant, MissedTickBehavior, timeout};

use crate::namespace::Namespace;
use crate::request::runtime;

const BATCH_INTERVAL: Duration = Duration::from_millis(10);
/// How long an idle connection stays open.
const IDLE_DURATION: Duration = Duration::from_millis(300);
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);

/// A running flood, which stops on drop.
#[derive(Debug)]
pub struct Flood {
    stop: Arc<AtomicBool>,
    connections: Arc<AtomicU64>,
    thread: Option<JoinHandle<()>>,
}

impl Flood {
    /// Opens `per_second` connections per second to `target`, from the namespace `from`. A third of them close
    /// immediately, a third send plain text instead of TLS, and a third stay idle for a while.
    pub fn start(from: &Namespace, target: SocketAddr, per_second: u32) -> Self {
        let (stop, connections) = (
            Arc::new(AtomicBool::new(false)),
            Arc::new(AtomicU64::new(0)),
        );
        let (stop_flag, count) = (Arc::clone(&stop), Arc::clone(&connections));
        let thread = from.spawn_thread(move || {
            runtime().block_on(run_flood(target, per_second, &stop_flag, &count));
        });
        Self {
            stop,
            connections,
            thread: Some(thread),
        }
    }

    /// Returns the number of connections established so far.
    pub fn connections(&self) -> u64 {
        self.connections.load(Ordering::Relaxed)
    }
}

impl Drop for Flood {
    fn drop(&mut self) {
        self.stop.store(true, Ordering::Relaxed);
        if let Some(thread) = self.thread.take() {
            let _ = thread.join();
        }
    }
}

async fn run_flood(
    target: SocketAddr,
    per_second: u32,
    stop: &AtomicBool,
    connections: &Arc<AtomicU64>,
) {
    let mut tick = tokio::time::interval(BATCH_INTERVAL);
    tick.set_missed_tick_behavior(MissedTickBehavior::Burst);
    let (start, mut sent) = (Instant::now(), 0_u64);
    while !stop.load(Ordering::Relaxed) {
        tick.tick().await;
        let total_due = start.elapsed().as_millis() * u128::from(per_second) / 1_000;
        let total_due = u64::try_from(total_due).unwrap_or(u64::MAX);
        // After a stall, catch up on at most one second's worth of connections.
        for number in sent.max(total_due.saturating_sub(u64::from(per_second)))..total_due {
            tokio::spawn(open_bad_connection(target, number, Arc::clone(connections)));
        }
        sent = total_due;
    }
}

async fn open_bad_connection(target: SocketAddr, number: u64, connections: Arc<AtomicU64>) {
    let Ok(connected) = timeout(CONNECT_TIMEOUT, TcpStream::connect(target)).await else {
        return;
    };
    // A connection that was reset immediately still counts as established.
    let is_reset = |error: &std::io::Error| error.kind() == ErrorKind::ConnectionReset;
    if connected.is_ok() || connected.as_ref().is_err_and(is_reset) {
        connections.fetch_add(1, Ordering::Relaxed);
    }
    let Ok(mut stream) = connected else {
        return;
    };
    // Avoid TIME_WAIT, so that the port is released immediately.
    let _ = stream.set_zero_linger();
    match number % 3 {
        // Returning closes the connection immediately.
        0 => {}
        1 => drop(
            stream
                .write_all(b"GET / HTTP/1.1\r\nhost: nobody\r\n\r\n")
                .await,
        ),
        _ => tokio::time::sleep(IDLE_DURATION).await,
    }
}
