//! Clients of the shop: a steady rate to each load balancer, with a few that ask for what is not there.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::thread::JoinHandle;
use std::time::Duration;

use hafleet_identity::WebTrust;
use hafleet_tests::Fleet;
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::time::{Instant, sleep_until, timeout};

use super::shop::{PORTS, SERVICES};
use crate::change::runtime;

/// Requests a second to each load balancer.
pub(super) const RATE: u32 = 100;
/// How long a request may take.
const LIMIT: Duration = Duration::from_secs(4);
/// Requests that are later than this are left out.
const LATE: Duration = Duration::from_millis(100);
/// The share of the connections that use TLS.
const TLS: f64 = 0.05;
/// The name that certificates have to have.
pub(super) const NAME: &str = "shop.test";
/// For so long a scanner stays at one load balancer, and in one of so many such times there is one.
const SCANNER: (u64, u64) = (30, 60);

/// What most clients ask for.
#[derive(Debug, Clone, Copy)]
pub(super) struct Mix {
    pub(super) service: u16,
    /// The share of the requests that goes to that service.
    pub(super) share: f64,
    /// A load balancer, from 0, to which that share of the connections uses TLS. Two cores do not bear it for all.
    pub(super) by_tls: Option<usize>,
}

impl Default for Mix {
    fn default() -> Self {
        Self {
            service: 0,
            share: 1.0 / f64::from(SERVICES),
            by_tls: None,
        }
    }
}

/// What has gone wrong for clients.
#[derive(Debug, Default)]
pub(super) struct Losses {
    /// How many requests were not answered as they had to be, by the node's number and what came instead.
    pub(super) requests: BTreeMap<(usize, String), u64>,
    /// The longest time for which this machine has kept the clients themselves waiting.
    pub(super) stall: Duration,
}

/// They ask until they are dropped.
pub(super) struct Clients {
    mix: Arc<Mutex<Mix>>,
    lost: Arc<Mutex<Losses>>,
    stop: Arc<AtomicBool>,
    thread: Option<JoinHandle<()>>,
}

impl Clients {
    /// Starts to ask all load balancers of `fleet`, and trusts the authorities in `ca`.
    pub(super) fn start(fleet: &Fleet, ca: &Path) -> Self {
        let numbers = fleet.numbers().into_iter();
        let nodes: Vec<_> = numbers.map(|number| fleet.node(number).address()).collect();
        let lost = Arc::default();
        let (mix, stop) = (Arc::new(Mutex::new(Mix::default())), Arc::default());
        let trust = WebTrust::load(Some(ca)).expect("an authority of ours");
        let run = run(
            nodes,
            trust,
            Arc::clone(&mix),
            Arc::clone(&lost),
            Arc::clone(&stop),
        );
        let thread = fleet.outside().thread(move || runtime().block_on(run));
        Self {
            mix,
            lost,
            stop,
            thread: Some(thread),
        }
    }

    /// From now on they ask for something else.
    pub(super) fn ask_for(&self, mix: Mix) {
        *locked(&self.mix) = mix;
    }

    /// What has gone wrong since this was last asked.
    pub(super) fn take_losses(&self) -> Losses {
        std::mem::take(&mut locked(&self.lost))
    }
}

fn locked<T>(shared: &Mutex<T>) -> MutexGuard<'_, T> {
    shared.lock().unwrap_or_else(PoisonError::into_inner)
}

impl Drop for Clients {
    fn drop(&mut self) {
        self.stop.store(true, Ordering::Relaxed);
        if let Some(thread) = self.thread.take() {
            let _ = thread.join();
        }
    }
}

async fn run(
    nodes: Vec<std::net::Ipv4Addr>,
    trust: WebTrust,
    mix: Arc<Mutex<Mix>>,
    lost: Arc<Mutex<Losses>>,
    stop: Arc<AtomicBool>,
) {
    let mut chance = StdRng::seed_from_u64(1);
    let (begun, [plain, tls, _]) = (Instant::now(), PORTS);
    let all = RATE * u32::try_from(nodes.len()).expect("a few");
    for number in 0.. {
        let due = Duration::from_secs(1) * number / all;
        sleep_until(begun + due).await;
        if stop.load(Ordering::Relaxed) {
            return;
        }
        let late = begun.elapsed().saturating_sub(due);
        if late > LATE {
            let mut lost = locked(&lost);
            lost.stall = lost.stall.max(late);
            // This machine has other work. All at once would be another load than the steady one.
            continue;
        }
        let node = number as usize % nodes.len();
        let mix = *locked(&mix);
        let service = match chance.random_bool(mix.share) {
            true => mix.service,
            false => (mix.service + chance.random_range(1..SERVICES)) % SERVICES,
        };
        let (lasting, one_in) = SCANNER;
        let turn = due.as_secs() / lasting * 7 + node as u64 * 13;
        let is_scanned = turn.is_multiple_of(one_in);
        let missing = if is_scanned { 0.2 } else { 0.02 };
        let (path, expected) = match chance.random::<f64>() {
            drawn if drawn < missing => ("/missing", "404"),
            drawn if drawn > 0.999 => ("/broken", "500"),
            _ => ("/", "200"),
        };
        let is_named = mix.by_tls == Some(node);
        let by_tls = if is_named { mix.share } else { TLS };
        let trust = chance.random_bool(by_tls).then(|| trust.clone());
        let port = if trust.is_some() { tls } else { plain };
        let (address, lost) = ((nodes[node], port).into(), Arc::clone(&lost));
        let request =
            format!("GET {path} HTTP/1.1\r\nHost: s{service}.test\r\nConnection: close\r\n\r\n");
        tokio::spawn(async move {
            let answer = timeout(LIMIT, ask(address, trust, &request)).await;
            let came = match answer {
                Ok(Some(answer)) if answer.contains(expected) => return,
                Ok(Some(answer)) => answer,
                Ok(None) => "no answer".to_owned(),
                Err(_) => "too late".to_owned(),
            };
            *locked(&lost).requests.entry((node + 1, came)).or_default() += 1;
        });
    }
}

/// The first line of the answer; none where there is no whole one.
async fn ask(address: SocketAddr, trust: Option<WebTrust>, request: &str) -> Option<String> {
    let stream = TcpStream::connect(address).await.ok()?;
    match trust {
        Some(trust) => converse(trust.connect(stream, NAME).await.ok()?, request).await,
        None => converse(stream, request).await,
    }
}

async fn converse(
    mut stream: impl AsyncRead + AsyncWrite + Unpin,
    request: &str,
) -> Option<String> {
    stream.write_all(request.as_bytes()).await.ok()?;
    let mut answer = String::new();
    stream.read_to_string(&mut answer).await.ok()?;
    let (head, _) = answer.split_once("\r\n\r\n")?;
    head.lines().next().map(str::to_owned)
}
