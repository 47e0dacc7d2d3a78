//! Waits for a new server's first response by polling all nodes concurrently, with a new connection per request.

use std::net::{Ipv4Addr, SocketAddr};
use std::thread::JoinHandle;
use std::time::{Duration, Instant, SystemTime};

use hafleet_tests::Fleet;
use hafleet_tests::backend::Backend;
use hafleet_tests::fleet::PATIENCE;
use hafleet_tests::request::ask;
use tokio::task::JoinSet;
use tokio::time::sleep;

use crate::figure::{Figure, percentile_ms};
use crate::served::targets;

const LOOK_AGAIN: Duration = Duration::from_millis(3);

/// The time of a server's first response, on the monotonic clock and the wall clock.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Arrival {
    pub(super) at: Instant,
    pub(super) wall: SystemTime,
}

/// A thread that polls all nodes for one server.
pub(super) struct Awaited {
    name: String,
    last: JoinHandle<Option<Arrival>>,
}

impl Awaited {
    /// Starts polling every node of `fleet` until each has returned a response from the server `name`.
    pub(super) fn on_all(fleet: &Fleet, name: &str) -> Self {
        let (targets, server_name) = (targets(fleet), name.to_owned());
        let thread = fleet.outside().thread(move || {
            let runtime = tokio::runtime::Builder::new_current_thread()
                .enable_all()
                .build()
                .expect("the runtime starts");
            runtime.block_on(async {
                let mut tasks = JoinSet::new();
                for target in targets {
                    tasks.spawn(answers(target, server_name.clone()));
                }
                let times = tasks.join_all().await;
                let times: Option<Vec<_>> = times.into_iter().collect();
                times.and_then(|times| times.into_iter().max())
            })
        });
        Self {
            name: name.to_owned(),
            last: thread,
        }
    }

    /// Waits for the thread, and returns the time at which the last node returned the server's response.
    ///
    /// # Errors
    /// If a node did not do so within [`PATIENCE`].
    pub(super) fn last(self) -> Result<Arrival, String> {
        let latest = self.last.join().map_err(|_| "the polling thread panicked")?;
        latest.ok_or_else(|| format!("{} was not served within {PATIENCE:?}", self.name))
    }
}

async fn answers(target: SocketAddr, name: String) -> Option<Arrival> {
    let started = Instant::now();
    while started.elapsed() < PATIENCE {
        let response = ask(target, "/", PATIENCE).await;
        if response.is_ok_and(|response| response.body == name) {
            return Some(Arrival {
                at: Instant::now(),
                wall: SystemTime::now(),
            });
        }
        sleep(LOOK_AGAIN).await;
    }
    None
}

/// Starts a server on all addresses of the outside namespace. Returns it with its name, `s<port>`, which is also its
/// response body.
pub(super) fn server(fleet: &Fleet, port: u16) -> (Backend, String) {
    let (any, name) = (Ipv4Addr::UNSPECIFIED, format!("s{port}"));
    let server = Backend::start(fleet.outside(), (any, port).into(), &name);
    (server, name)
}

/// Returns the p50 and p99 of `times`. The limit applies to the p99.
pub(super) fn figures(name: &str, times: &[Duration], limit_ms: f64, note: &str) -> Vec<Figure> {
    let [p50, p99, max] = [50, 99, 100].map(|percent| percentile_ms(times, percent));
    let rounds = times.len();
    vec![
        Figure::plain(&format!("{name}, p50"), p50, "ms").beside(note),
        Figure::under(&format!("{name}, p99"), p99, "ms", limit_ms)
            .beside(format!("{rounds} rounds, max {max:.0} ms")),
    ]
}
