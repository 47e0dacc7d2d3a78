//! A load generator whose clients reuse their connections, as browsers and proxies do.
//!
//! A client reconnects after a response with `Connection: close`, or if it finds the connection closed before sending.
//! A request that was sent but got no complete response counts as lost.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::JoinHandle;
use std::time::Duration;

use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::task::JoinSet;
use tokio::time::{MissedTickBehavior, interval, sleep, timeout};

use crate::namespace::Namespace;
use crate::request::{Answer, Fault, read, runtime};

const LIMIT: Duration = Duration::from_secs(8);

/// A group of running keep-alive clients, which stop on drop.
#[derive(Debug)]
pub struct KeptClients {
    stop: Arc<AtomicBool>,
    thread: Option<JoinHandle<KeptOutcome>>,
}

/// The results of the clients' requests.
#[derive(Debug, Clone, Default)]
pub struct KeptOutcome {
    /// The number of requests, including those that failed to connect.
    pub asked: u64,
    pub opened: u64,
    /// The number of lost requests, by error.
    pub faults: BTreeMap<Fault, u64>,
}

impl KeptClients {
    /// Starts `clients` clients in `namespace`, each of which sends one request to `target` per `period`.
    pub fn start(namespace: &Namespace, target: SocketAddr, clients: u32, period: Duration) -> Self {
        let stop = Arc::new(AtomicBool::new(false));
        let stopped = Arc::clone(&stop);
        let thread = namespace.thread(move || {
            runtime().block_on(async {
                let mut tasks = JoinSet::new();
                for number in 0..clients {
                    let (stopped, offset) = (Arc::clone(&stopped), period * number / clients);
                    tasks.spawn(async move {
                        sleep(offset).await;
                        client(target, period, &stopped).await
                    });
                }
                let mut stats = KeptOutcome::default();
                for client_stats in tasks.join_all().await {
                    stats.add(&client_stats);
                }
                stats
            })
        });
        Self {
            stop,
            thread: Some(thread),
        }
    }

    /// Waits for requests in flight and returns the combined results.
    pub fn stop(mut self) -> KeptOutcome {
        self.stop.store(true, Ordering::Relaxed);
        let thread = self.thread.take().expect("clients should be stopped only once");
        thread
            .join()
            .unwrap_or_else(|panic| std::panic::resume_unwind(panic))
    }
}

impl Drop for KeptClients {
    fn drop(&mut self) {
        self.stop.store(true, Ordering::Relaxed);
        if let Some(thread) = self.thread.take() {
            let _ = thread.join();
        }
    }
}

impl KeptOutcome {
    /// Adds the counts of `other`.
    pub fn add(&mut self, other: &Self) {
        self.asked += other.asked;
        self.opened += other.opened;
        for (error, count) in &other.faults {
            *self.faults.entry(*error).or_default() += count;
        }
    }

    /// Returns the total number of lost requests.
    pub fn lost(&self) -> u64 {
        self.faults.values().sum()
    }
}

async fn client(target: SocketAddr, period: Duration, stopped: &AtomicBool) -> KeptOutcome {
    let mut stats = KeptOutcome::default();
    let mut connection = None;
    let mut ticker = interval(period);
    ticker.set_missed_tick_behavior(MissedTickBehavior::Delay);
    while !stopped.load(Ordering::Relaxed) {
        ticker.tick().await;
        stats.asked += 1;
        let result = timeout(LIMIT, request(&mut connection, target, &mut stats.opened)).await;
        if let Err(error) = result.unwrap_or(Err(Fault::TimedOut)) {
            *stats.faults.entry(error).or_default() += 1;
            connection = None;
        }
    }
    stats
}

/// Sends one request on `connection`, reconnecting first if necessary.
async fn request(
    connection: &mut Option<TcpStream>,
    target: SocketAddr,
    opened: &mut u64,
) -> Result<(), Fault> {
    let mut stream = match connection.take().filter(is_open) {
        Some(stream) => stream,
        None => {
            *opened += 1;
            let stream = TcpStream::connect(target).await?;
            let _ = stream.set_nodelay(true);
            stream
        }
    };
    stream
        .write_all(b"GET / HTTP/1.1\r\nHost: kept\r\n\r\n")
        .await?;
    let response = answer(&mut stream).await?;
    let is_last = response
        .header("connection")
        .is_some_and(|value| value.eq_ignore_ascii_case("close"));
    *connection = Some(stream).filter(|_| !is_last);
    Ok(())
}

/// Returns whether the connection is still open, as far as the client can tell.
fn is_open(stream: &TcpStream) -> bool {
    let result = stream.try_read(&mut [0]);
    result.is_err_and(|error| error.kind() == std::io::ErrorKind::WouldBlock)
}

async fn answer(stream: &mut TcpStream) -> Result<Answer, Fault> {
    let mut bytes = Vec::new();
    loop {
        let length = stream.read_buf(&mut bytes).await?;
        match read(&bytes) {
            Err(Fault::Truncated) if length > 0 => {}
            result => return result,
        }
    }
}
