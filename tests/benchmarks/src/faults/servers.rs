//! The application servers behind one proxy. They record each request that reaches them.
//!
//! A server has a fixed number of workers and an unbounded queue, which health checks share. Like most application
//! servers, it also works on requests that the client has abandoned.

use std::io;
use std::net::{Ipv4Addr, SocketAddrV4};
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering::Relaxed};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpSocket, TcpStream};
use tokio::runtime::Handle;
use tokio::sync::Semaphore;
use tokio::task::AbortHandle;
use tokio::time::{Instant, sleep};

use super::scenario::Scenario;
use crate::locked;

/// The addresses that the files in `proxies` list.
pub(super) const ADDRESSES: [SocketAddrV4; 4] = [address(1), address(2), address(3), address(4)];
/// The body of every POST.
pub(super) const POST_BODY: &str = "n=one";
const HEALTH_PATH: &str = "/healthz";
const SLOWDOWN: u32 = 20;
const FLAKY_RATIO: f64 = 0.1;
const LONG_WORK: Duration = Duration::from_secs(3);
const CRASH_DOWNTIME: Duration = Duration::from_secs(5);
/// The length of the queue, as waiting time, above which [`Check::FailsWhenBusy`] fails.
const BUSY_QUEUE: Duration = Duration::from_secs(1);

const fn address(number: u8) -> SocketAddrV4 {
    SocketAddrV4::new(Ipv4Addr::new(10, 99, 1, number), 9000)
}

/// A server's treatment of requests other than health checks.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Behaviour {
    Healthy,
    /// Responds immediately with this status.
    Status(u16),
    Hangs,
    /// Reads the request, and resets the connection.
    Resets,
    /// Takes [`SLOWDOWN`] times as long to respond.
    Slow,
    /// Returns status 503 for [`FLAKY_RATIO`] of the requests.
    Flaky,
    /// Has no queue, and returns status 503 while all workers are busy.
    Sheds,
    /// Belongs to another service, so each delivery is wrong.
    Foreign,
}

/// A server's treatment of health checks.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Check {
    /// Passes after waiting for a worker.
    Queues,
    /// Responds immediately, with status 503 if the queue exceeds [`BUSY_QUEUE`].
    FailsWhenBusy,
    /// Responds immediately with this status.
    Status(u16),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Page {
    Ordinary,
    /// Returns status 500 after the usual work.
    Broken,
    /// Returns status 500 immediately.
    Error,
    /// Takes [`LONG_WORK`].
    Long,
    /// Kills the server for [`CRASH_DOWNTIME`].
    Crash,
}

impl Page {
    const ALL: [Self; 5] = [
        Self::Ordinary,
        Self::Broken,
        Self::Error,
        Self::Long,
        Self::Crash,
    ];

    pub(super) fn path(self) -> &'static str {
        match self {
            Self::Ordinary => "/",
            Self::Broken => "/broken",
            Self::Error => "/error",
            Self::Long => "/long",
            Self::Crash => "/crash",
        }
    }
}

/// The requests that have reached the servers, excluding health checks.
#[derive(Debug, Default)]
pub(super) struct Deliveries {
    /// For each request of the ordinary clients, by its number: the time of each delivery.
    pub(super) times: Vec<Vec<Instant>>,
    pub(super) wrong: u32,
    /// The number of requests for [`Page::Error`] and [`Page::Crash`].
    pub(super) provoked: u32,
}

pub(super) struct Server {
    address: SocketAddrV4,
    runtime: Handle,
    mean_work: Duration,
    worker_count: u32,
    workers: Semaphore,
    queued: AtomicU32,
    deliveries: Arc<Mutex<Deliveries>>,
    state: Mutex<State>,
}

struct State {
    behaviour: Behaviour,
    check: Check,
    rng: StdRng,
    /// The task that accepts connections, or `None` while the server is stopped.
    listener: Option<AbortHandle>,
    /// The task of each connection, and whether it has a request in flight.
    connections: Vec<(AbortHandle, Arc<AtomicBool>)>,
}

impl Server {
    /// Starts the servers of `scenario`, which run until `runtime` stops.
    pub(super) fn start_all(
        scenario: &Scenario,
        seed: u64,
        runtime: &Handle,
        deliveries: &Arc<Mutex<Deliveries>>,
    ) -> Vec<Arc<Self>> {
        let mut rng = StdRng::seed_from_u64(seed);
        let start = |address: &SocketAddrV4| {
            let server = Arc::new(Self {
                address: *address,
                runtime: runtime.clone(),
                mean_work: scenario.work,
                worker_count: scenario.workers.try_into().expect("there are few workers"),
                workers: Semaphore::new(scenario.workers),
                queued: AtomicU32::new(0),
                deliveries: Arc::clone(deliveries),
                state: Mutex::new(State {
                    behaviour: Behaviour::Healthy,
                    check: Check::Queues,
                    rng: StdRng::seed_from_u64(rng.random()),
                    listener: None,
                    connections: Vec::new(),
                }),
            });
            server.start();
            server
        };
        ADDRESSES[..scenario.servers].iter().map(start).collect()
    }

    pub(super) fn set_behaviour(&self, behaviour: Behaviour) {
        locked(&self.state).behaviour = behaviour;
    }

    pub(super) fn set_check(&self, check: Check) {
        locked(&self.state).check = check;
    }

    pub(super) fn start(self: &Arc<Self>) {
        let mut state = locked(&self.state);
        let listen = || self.runtime.spawn(Arc::clone(self).listen()).abort_handle();
        state.listener.get_or_insert_with(listen);
    }

    /// Closes the listener and the idle connections. The other connections close after their responses.
    pub(super) fn stop(&self) {
        let mut state = locked(&self.state);
        if let Some(listener) = state.listener.take() {
            listener.abort();
        }
        for (task, is_busy) in &state.connections {
            if !is_busy.load(Relaxed) {
                task.abort();
            }
        }
    }

    /// Closes the listener and all connections.
    pub(super) fn kill(&self) {
        self.stop();
        for (task, _) in &locked(&self.state).connections {
            task.abort();
        }
    }

    fn crash(self: &Arc<Self>) {
        self.kill();
        let server = Arc::clone(self);
        self.runtime.spawn(async move {
            sleep(CRASH_DOWNTIME).await;
            server.start();
        });
    }

    async fn listen(self: Arc<Self>) {
        let listener = TcpSocket::new_v4().and_then(|socket| {
            socket.set_reuseaddr(true)?;
            socket.bind(self.address.into())?;
            socket.listen(1_024)
        });
        let listener = listener.expect("the server's address is free");
        loop {
            let accepted = listener.accept().await;
            let (stream, _) = accepted.expect("the benchmark has enough file descriptors");
            let is_busy = Arc::new(AtomicBool::new(true));
            let task = tokio::spawn(Arc::clone(&self).serve(stream, Arc::clone(&is_busy)));
            let connections = &mut locked(&self.state).connections;
            if connections.len() == connections.capacity() {
                connections.retain(|(task, _)| !task.is_finished());
            }
            connections.push((task.abort_handle(), is_busy));
        }
    }

    async fn serve(
        self: Arc<Self>,
        mut stream: TcpStream,
        is_busy: Arc<AtomicBool>,
    ) -> io::Result<()> {
        let mut buffer = Vec::with_capacity(1_024);
        loop {
            let target = read_request(&mut stream, &mut buffer).await?;
            is_busy.store(true, Relaxed);
            let status = match target {
                HEALTH_PATH => self.handle_check().await,
                _ => self.handle_request(target, &mut stream).await?,
            };
            let is_stopped = locked(&self.state).listener.is_none();
            let close = if is_stopped {
                "Connection: close\r\n"
            } else {
                ""
            };
            let response = format!("HTTP/1.1 {status} Done\r\nContent-Length: 2\r\n{close}\r\nok");
            stream.write_all(response.as_bytes()).await?;
            if is_stopped {
                return Ok(());
            }
            is_busy.store(false, Relaxed);
        }
    }

    async fn handle_check(&self) -> u16 {
        let (check, behaviour) = {
            let state = locked(&self.state);
            (state.check, state.behaviour)
        };
        let queue = self.mean_work * self.queued.load(Relaxed) / self.worker_count;
        match check {
            Check::Status(status) => return status,
            Check::FailsWhenBusy if queue > BUSY_QUEUE => return 503,
            Check::Queues if behaviour != Behaviour::Sheds => self.work(Duration::ZERO).await,
            Check::Queues | Check::FailsWhenBusy => {}
        }
        200
    }

    /// Returns the status of the response, or an error if the connection must close without a response.
    ///
    /// An ordinary client's `target` is `PATH?NUMBER&COST`. The cost is a percentage of the mean work. It is part of
    /// the request, so that every proxy meets the same work.
    async fn handle_request(
        self: &Arc<Self>,
        target: &str,
        stream: &mut TcpStream,
    ) -> io::Result<u16> {
        let (path, query) = target.split_once('?').unwrap_or((target, ""));
        let (number, cost) = query.split_once('&').unwrap_or_default();
        let page = Page::ALL.into_iter().find(|page| page.path() == path);
        let behaviour = locked(&self.state).behaviour;
        {
            let mut deliveries = locked(&self.deliveries);
            deliveries.wrong += u32::from(behaviour == Behaviour::Foreign);
            deliveries.provoked += u32::from(matches!(page, Some(Page::Error | Page::Crash)));
            if let Ok(number) = number.parse::<usize>() {
                deliveries.times[number].push(Instant::now());
            }
        }
        let work = self.mean_work * cost.parse().unwrap_or(0) / 100;
        let (status, work) = match (page, behaviour) {
            (Some(Page::Error), _) => return Ok(500),
            (Some(Page::Broken), _) => (500, work),
            (Some(Page::Long), _) => (200, LONG_WORK),
            (Some(Page::Crash), _) => {
                self.crash();
                return Err(io::ErrorKind::ConnectionAborted.into());
            }
            (_, Behaviour::Status(status)) => return Ok(status),
            (_, Behaviour::Flaky) if self.draw(FLAKY_RATIO) => return Ok(503),
            (_, Behaviour::Sheds) if self.workers.available_permits() == 0 => return Ok(503),
            (_, Behaviour::Hangs) => {
                // The read returns when the proxy closes the connection.
                stream.read_u8().await?;
                return Err(io::ErrorKind::TimedOut.into());
            }
            (_, Behaviour::Resets) => {
                stream.set_zero_linger()?;
                return Err(io::ErrorKind::ConnectionReset.into());
            }
            (_, Behaviour::Slow) => (200, SLOWDOWN * work),
            _ => (200, work),
        };
        self.work(work).await;
        Ok(status)
    }

    fn draw(&self, probability: f64) -> bool {
        locked(&self.state).rng.random_bool(probability)
    }

    /// Waits for a worker, and occupies it for `time`.
    async fn work(&self, time: Duration) {
        self.queued.fetch_add(1, Relaxed);
        let _worker = self.workers.acquire().await;
        self.queued.fetch_sub(1, Relaxed);
        if !time.is_zero() {
            sleep(time).await;
        }
    }
}

/// Reads a request into `buffer`, and returns its target. No proxy pipelines requests.
async fn read_request<'a>(stream: &mut TcpStream, buffer: &'a mut Vec<u8>) -> io::Result<&'a str> {
    buffer.clear();
    loop {
        if stream.read_buf(buffer).await? == 0 {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        let end = if buffer.starts_with(b"POST") {
            POST_BODY
        } else {
            "\r\n\r\n"
        };
        if buffer.ends_with(end.as_bytes()) {
            break;
        }
    }
    let target = str::from_utf8(buffer)
        .ok()
        .and_then(|text| text.split(' ').nth(1));
    target.ok_or_else(|| io::ErrorKind::InvalidData.into())
}
