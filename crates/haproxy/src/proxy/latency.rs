//! Reads the response times that HAProxy's latency rule writes to a ring buffer, and sets their sampling rates.
//!
//! One *tap* task reads each HAProxy process. A slow or dead agent cannot slow HAProxy down: a full ring drops samples,
//! and an expired lease stops the sampling.

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use tokio::sync::{mpsc, watch};
use tokio::time::{MissedTickBehavior, interval, sleep};

use super::Inspector;
use super::ring::{POLL_INTERVAL, READ_SIZE, RingReader};
use crate::process::ProcessId;
use crate::render::{LATENCY_LEASE_KEY, LATENCY_MAP, LATENCY_RING};
use crate::runtime::{Command, CommandError, MapId, RuntimeError, RuntimeSocket};

/// How long HAProxy continues to sample after the last update of [`LatencySubscription::rates`].
const LEASE_DURATION: Duration = Duration::from_secs(60);
/// The delay after a read that returned little data, so that the agent does not wake up for each sample.
const READ_DELAY: Duration = Duration::from_millis(100);
const QUEUED_BATCHES: usize = 8;

/// For each busy backend, the N of "sample one request in N", a power of two. All other requests are sampled.
pub type SamplingRates = BTreeMap<String, u32>;

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LatencySample {
    pub backend: String,
    /// The time from the request headers to the response headers.
    pub duration: Duration,
    /// The number of requests that this sample represents.
    pub one_in: u32,
}

/// The samples of one HAProxy process during about a second.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct LatencyBatch {
    pub samples: Vec<LatencySample>,
    /// Whether samples are missing, because the ring overflowed or could not be read.
    pub has_losses: bool,
}

/// A running latency sampling, which stops when this value is dropped.
#[derive(Debug)]
pub struct LatencySubscription {
    pub batches: mpsc::Receiver<LatencyBatch>,
    /// The rates to apply. Each update also renews the lease, so one is needed at least every minute.
    pub rates: watch::Sender<SamplingRates>,
}

impl Inspector {
    /// Starts sampling response times in every HAProxy process that has the latency rule. A node supports only one
    /// subscription at a time.
    pub fn sample_latency(&self) -> LatencySubscription {
        let (sender, batches) = mpsc::channel(QUEUED_BATCHES);
        let (rates, receiver) = watch::channel(SamplingRates::new());
        tokio::spawn(tap_processes(self.clone(), receiver, sender));
        LatencySubscription { batches, rates }
    }
}

/// Starts a tap for each process that becomes active, until the subscription is dropped.
async fn tap_processes(
    inspector: Inspector,
    rates: watch::Receiver<SamplingRates>,
    batches: mpsc::Sender<LatencyBatch>,
) {
    let taps = inspector.for_each_process(|current| {
        let tap = Tap {
            inspector: inspector.clone(),
            process: current.process,
            socket: current.socket,
            rates: rates.clone(),
            batches: batches.clone(),
            entries: None,
        };
        tap.run()
    });
    tokio::select! {
        () = taps => {}
        () = batches.closed() => {}
    }
}

#[derive(Debug, thiserror::Error)]
enum TapError {
    #[error(transparent)]
    Ring(#[from] io::Error),
    #[error(transparent)]
    Runtime(#[from] RuntimeError),
    #[error(transparent)]
    Command(#[from] CommandError),
}

struct Tap {
    inspector: Inspector,
    process: ProcessId,
    socket: PathBuf,
    rates: watch::Receiver<SamplingRates>,
    batches: mpsc::Sender<LatencyBatch>,
    /// The content of the process's map, or `None` if it is unknown.
    entries: Option<BTreeMap<String, String>>,
}

impl Tap {
    /// Forwards samples until the process is replaced and has served its last client.
    async fn run(mut self) {
        let mut batch = LatencyBatch::default();
        while let Err(error) = self.read_ring(&mut batch).await {
            if !self.is_active() {
                break;
            }
            tracing::debug!(%error, "latency sampling was interrupted");
            batch.has_losses = true;
            self.send(&mut batch).await;
            sleep(POLL_INTERVAL).await;
        }
        self.send(&mut batch).await;
    }

    async fn read_ring(&mut self, batch: &mut LatencyBatch) -> Result<(), TapError> {
        let socket = RuntimeSocket::new(&self.socket);
        let (listed, any_directory) = (socket.maps().await?, Path::new(""));
        let Some(map) = socket.find_map(&listed, any_directory, LATENCY_MAP).await? else {
            return Ok(());
        };
        // `-w` waits for new samples, and `-n` skips the existing ones, whose age is unknown.
        let arguments = format!("{LATENCY_RING} -w -n");
        let active = self.inspector.watch_active();
        let mut ring = RingReader::follow(&self.socket, &arguments, self.process, active).await?;
        self.write_map(&socket, &map).await?;
        let mut ticks = interval(POLL_INTERVAL);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        // A replaced process accepts no new connections, but its ring remains readable. Failed queries are therefore
        // no reason to stop.
        loop {
            tokio::select! {
                lines = ring.next_lines() => {
                    let Some(lines) = lines? else { return Ok(()) };
                    batch.add_lines(&lines);
                    if lines.len() < READ_SIZE / 8 {
                        sleep(READ_DELAY).await;
                    }
                }
                Ok(()) = self.rates.changed() => {
                    if let Err(error) = self.write_map(&socket, &map).await {
                        tracing::debug!(%error, "cannot update the latency sampling rates");
                    }
                }
                _ = ticks.tick() => if !batch.samples.is_empty() || batch.has_losses {
                    // The ring reports an overflow only before its next sample, which can be much later.
                    let sinks = socket.query(&Command::from_static("show events")).await;
                    batch.has_losses |= sinks.is_ok_and(|sinks| has_unreported_losses(&sinks));
                    self.send(batch).await;
                },
            }
        }
    }

    /// Applies the current rates, and renews the lease.
    async fn write_map(&mut self, socket: &RuntimeSocket, map: &MapId) -> Result<(), TapError> {
        let expiry = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default() + LEASE_DURATION;
        let rates = self.rates.borrow_and_update().clone();
        let mut desired: BTreeMap<_, _> = rates
            .into_iter()
            .map(|(backend, one_in)| (backend, one_in.saturating_sub(1).to_string()))
            .collect();
        desired.insert(LATENCY_LEASE_KEY.to_owned(), expiry.as_micros().to_string());

        let mut session = socket.session().await?;
        let current = self.entries.take();
        if current.is_none() {
            let clear = Command::new(&["clear", "map", &map.0])?;
            session.execute(&clear).await?;
        }
        let current = current.unwrap_or_default();
        for key in current.keys().filter(|key| !desired.contains_key(*key)) {
            let delete = Command::new(&["del", "map", &map.0, key])?;
            session.execute(&delete).await?;
        }
        // The lease's key sorts first. It is written last, so that a new process starts sampling at the right rates.
        for (key, value) in desired.iter().rev() {
            let verb = match current.get(key) {
                Some(current) if current == value => continue,
                Some(_) => "set",
                None => "add",
            };
            let write = Command::new(&[verb, "map", &map.0, key, value])?;
            session.execute(&write).await?;
        }
        self.entries = Some(desired);
        Ok(())
    }

    fn is_active(&self) -> bool {
        let active = self.inspector.live_process();
        active.is_some_and(|active| active.process == self.process)
    }

    async fn send(&self, batch: &mut LatencyBatch) {
        // Sending fails only if the subscription was dropped, which also stops this task.
        let _ = self.batches.send(std::mem::take(batch)).await;
    }
}

impl LatencyBatch {
    fn add_lines(&mut self, lines: &[u8]) {
        for line in String::from_utf8_lossy(lines).lines() {
            match parse_sample(line) {
                Some(sample) => self.samples.push(sample),
                // The only other line that HAProxy writes is `N events dropped`.
                None => self.has_losses |= !line.is_empty(),
            }
        }
    }
}

/// Parses `[debug] latency: type=str <MICROSECONDS/MASK/BACKEND>`.
fn parse_sample(line: &str) -> Option<LatencySample> {
    let mut fields = line.split_once('<')?.1.strip_suffix('>')?.splitn(3, '/');
    // The duration is negative if the clock was set back during the request.
    let microseconds: i64 = fields.next()?.parse().ok()?;
    Some(LatencySample {
        duration: Duration::from_micros(microseconds.max(0).unsigned_abs()),
        one_in: fields.next()?.parse::<u32>().ok()?.checked_add(1)?,
        backend: fields.next()?.to_owned(),
    })
}

/// Inspects the reply to `show events`, which has a line such as `hafleet_latency : type=buffer, 0 dropped, …`.
fn has_unreported_losses(sinks: &str) -> bool {
    let mut lines = sinks.lines().map(str::trim_start);
    let ring = lines.find(|line| line.split(' ').next() == Some(LATENCY_RING));
    ring.is_some_and(|line| !line.contains(" 0 dropped"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn any_line_but_a_sample_is_a_loss() {
        let mut batch = LatencyBatch::default();
        batch.add_lines(b"\n[debug] latency: type=str <372/15/shop.cart>\n");
        let sample = LatencySample {
            backend: "shop.cart".to_owned(),
            duration: Duration::from_micros(372),
            one_in: 16,
        };
        assert_eq!(
            (&batch.samples[..], batch.has_losses),
            (&[sample][..], false)
        );
        batch.add_lines(b"9418 events dropped\0\n");
        assert!(batch.has_losses);
    }
}
