//! A *tap* captures the live requests of one HAProxy process, and sends them to the *collector*, the task that publishes
//! them to subscribers.
//!
//! HAProxy writes one *record* per request to an in-memory *ring*, but only while there is a valid *lease*. The lease
//! is an entry in an HAProxy map. The entry's key is the period in which the lease is valid. The entry's value is the
//! sampling rate: one in every `one_in` requests is captured. The tap reads the ring and renews the lease.

use std::io;
use std::path::PathBuf;
use std::time::{Duration, Instant, SystemTime};

use hafleet_model::with_causes;
use tokio::sync::{mpsc, watch};
use tokio::time::{sleep, sleep_until, timeout};

use super::record::parse_lines;
use super::{BATCH_DELAY, CaptureState, RequestRecord};
use crate::process::ProcessId;
use crate::proxy::Inspector;
use crate::proxy::ring::{POLL_INTERVAL, READ_SIZE, RingReader};
use crate::render::{CAPTURE_MAP, CAPTURE_RING, frontends_without_capture};
use crate::runtime::{Command, CommandError, RuntimeError, RuntimeSocket, Session};

/// How long HAProxy continues to capture after the agent's last renewal.
const LEASE_DURATION: Duration = Duration::from_secs(10);
const RENEWAL_INTERVAL: Duration = Duration::from_secs(2);

pub(super) enum TapEvent {
    Records {
        records: Vec<RequestRecord>,
        lost: u64,
    },
    /// A time without a lease, during which requests were not captured.
    Gap(Duration),
    /// The state of a process, and its frontends that lack the capture rules.
    State(ProcessId, CaptureState, Vec<String>),
}

#[derive(Debug, thiserror::Error)]
enum TapError {
    #[error("HAProxy has not loaded the capture rules")]
    NoRules,
    #[error("cannot read HAProxy's capture ring")]
    Ring(#[from] io::Error),
    #[error(transparent)]
    Runtime(#[from] RuntimeError),
    #[error(transparent)]
    Command(#[from] CommandError),
}

pub(super) struct Tap {
    pub(super) inspector: Inspector,
    pub(super) process: ProcessId,
    pub(super) socket: PathBuf,
    pub(super) one_in: watch::Receiver<u32>,
    pub(super) events: mpsc::Sender<TapEvent>,
    /// The time until which requests are known to be captured, normally the lease's expiry. If the next renewal comes
    /// after this time, the tap reports the difference as a gap. `None` until the capture has started.
    pub(super) covered_until: Option<Instant>,
}

impl Tap {
    /// Captures until the collector exits, or until the process is replaced and has served its last client.
    pub(super) async fn run(mut self) {
        let config = self.inspector.files().read_config().ok().flatten();
        let frontends_without_rules = frontends_without_capture(&config.unwrap_or_default());
        while !self.events.is_closed() {
            let state = match self.capture(&frontends_without_rules).await {
                Ok(()) => return,
                Err(TapError::NoRules) => self.inspector.state_without_capture_rules(),
                Err(error) => {
                    self.report_gap(Duration::ZERO).await;
                    CaptureState::Failed(with_causes(&error))
                }
            };
            let active = self.inspector.live_process();
            if active.is_none_or(|active| active.process != self.process) {
                return;
            }
            self.send(TapEvent::State(
                self.process,
                state,
                frontends_without_rules.clone(),
            ))
            .await;
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Forwards records and renews the lease. Releases the lease when the ring closes or the collector exits.
    async fn capture(&mut self, frontends_without_rules: &[String]) -> Result<(), TapError> {
        let mut lease = Lease::open(&RuntimeSocket::new(&self.socket)).await?;
        let mut ring = self.open_ring().await?;
        let mut renew_at = self.renew(&mut lease).await?;
        let active = TapEvent::State(
            self.process,
            CaptureState::Active,
            frontends_without_rules.to_vec(),
        );
        self.send(active).await;
        let mut is_first_read = true;
        loop {
            tokio::select! {
                lines = ring.next_lines() => match lines? {
                    Some(lines) => {
                        self.forward(&lines, is_first_read).await;
                        is_first_read = false;
                    }
                    None => break,
                },
                () = sleep_until(renew_at.into()) => renew_at = self.renew(&mut lease).await?,
                Ok(()) = self.one_in.changed() => renew_at = self.renew(&mut lease).await?,
                () = self.events.closed() => break,
            }
        }
        lease.release().await
    }

    /// Attaches to the end of the ring, because earlier records belong to an earlier capture.
    async fn open_ring(&self) -> io::Result<RingReader> {
        // For `show events`, `-w` waits for new records and `-n` skips the existing ones.
        let arguments = format!("{CAPTURE_RING} -w -n");
        let active = self.inspector.watch_active();
        let mut ring = RingReader::follow(&self.socket, &arguments, self.process, active).await?;
        // HAProxy sends an empty line once it has attached. Wait for that line, or the first records would be missed.
        timeout(LEASE_DURATION, ring.next_lines()).await??;
        Ok(ring)
    }

    async fn forward(&self, lines: &[u8], is_first_read: bool) {
        let (records, lost) = parse_lines(lines);
        // HAProxy reports lost records only when it writes the next record. The losses in the first read may therefore
        // be left over from an earlier capture, so ignore them.
        let lost = if is_first_read { 0 } else { lost };
        self.send(TapEvent::Records { records, lost }).await;
        if lines.len() < READ_SIZE / 2 {
            sleep(BATCH_DELAY).await;
        }
    }

    /// Renews `lease`, and returns the time at which the next renewal is due.
    async fn renew(&mut self, lease: &mut Lease) -> Result<Instant, TapError> {
        let one_in = *self.one_in.borrow_and_update();
        lease.renew(one_in).await?;
        self.report_gap(LEASE_DURATION).await;
        Ok(Instant::now() + RENEWAL_INTERVAL)
    }

    /// Reports a gap if `covered_until` has passed. Then sets `covered_until` to `lease_duration` from now.
    ///
    /// After an error, the caller passes zero, so that the time until the next successful renewal counts as a gap.
    async fn report_gap(&mut self, lease_duration: Duration) {
        let now = Instant::now();
        let expiry = self.covered_until.replace(now + lease_duration);
        if let Some(gap) = expiry.and_then(|expiry| now.checked_duration_since(expiry)) {
            self.send(TapEvent::Gap(gap)).await;
        }
    }

    async fn send(&self, event: TapEvent) {
        // Ignore the error. `run` and `capture` exit once the channel is closed.
        let _ = self.events.send(event).await;
    }
}

/// The map entry that enables the capture rules.
///
/// All renewals share one Runtime API session. After a reload, the old process accepts no new connections, so only an
/// existing session can renew its lease.
struct Lease {
    session: Session,
    /// The map's ID, such as `#3`.
    map: String,
    /// The key of the current entry: the period in which it is valid, as `FROM:TO` in Unix microseconds.
    key: Option<String>,
}

impl Lease {
    async fn open(socket: &RuntimeSocket) -> Result<Self, TapError> {
        let (listed, any_directory) = (socket.maps().await?, std::path::Path::new(""));
        let map = socket.find_map(&listed, any_directory, CAPTURE_MAP).await?;
        let map = map.ok_or(TapError::NoRules)?.0;
        let mut session = socket.session().await?;
        // An agent that was killed may have left its lease in the map.
        session
            .execute(&Command::new(&["clear", "map", &map])?)
            .await?;
        Ok(Self {
            session,
            map,
            key: None,
        })
    }

    /// Adds an entry for `one_in` and then deletes the previous entry, so that a renewal leaves no gap.
    async fn renew(&mut self, one_in: u32) -> Result<(), TapError> {
        let previous = self.key.take();
        let now = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default();
        // The lease has a start time as well as an end time. Without the start time, setting the clock far back would
        // extend the lease.
        let (from, to) = (now.saturating_sub(LEASE_DURATION), now + LEASE_DURATION);
        let key = format!("{}:{}", from.as_micros(), to.as_micros());
        let add = Command::new(&["add", "map", &self.map, &key, &one_in.to_string()])?;
        self.session.execute(&add).await?;
        self.key = Some(key);
        self.delete_entry(previous).await
    }

    async fn release(&mut self) -> Result<(), TapError> {
        let key = self.key.take();
        self.delete_entry(key).await
    }

    async fn delete_entry(&mut self, key: Option<String>) -> Result<(), TapError> {
        if let Some(key) = key {
            // The reply is ignored, because a newer capture may have cleared the map.
            let delete = Command::new(&["del", "map", &self.map, &key])?;
            self.session.query(&delete).await?;
        }
        Ok(())
    }
}
