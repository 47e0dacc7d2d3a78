//! The task that coordinates live traffic capture on this node.
//!
//! The collector starts one *tap* per HAProxy process. A tap is a task that reads a *record* for each captured request.
//! The tap also renews the process's *lease*, without which the process captures nothing. The collector publishes the
//! records to subscribers in batches, and adjusts the sampling rate. A *gap* is a period in which capture was inactive.

use std::sync::Arc;
use std::time::{Duration, Instant};

use tokio::sync::{broadcast, mpsc, watch};
use tokio::time::{MissedTickBehavior, interval};

use super::sampler::Sampler;
use super::tap::{Tap, TapEvent};
use super::{CaptureBatch, CaptureState, CaptureStatus, RequestRecord, Totals, Update};
use crate::process::ProcessId;
use crate::proxy::Inspector;
use crate::proxy::ring::POLL_INTERVAL;

struct Collector {
    inspector: Inspector,
    updates: broadcast::Sender<Update>,
    events: mpsc::Sender<TapEvent>,
    /// The sampling rate for all taps: one request in this many is captured.
    one_in: watch::Sender<u32>,
    sampler: Sampler,
    /// The newest process that has a tap.
    tapped: Option<ProcessId>,
    /// `None` until the first tap has reported. Nothing is published before that.
    state: Option<CaptureState>,
    /// The HTTP frontends that lack the capture rules.
    uncovered_frontends: Vec<String>,
    /// The sums over all published batches, from which a lagging subscriber computes what it missed.
    published: Totals,
}

/// Runs the collector. The `unsampled` channel carries the number of subscribers that want every request. Dropping the
/// last subscription closes that channel, and this function then returns.
pub(super) async fn run(
    inspector: Inspector,
    updates: broadcast::Sender<Update>,
    mut unsampled: watch::Receiver<usize>,
) {
    let mut active = inspector.watch_active();
    let (events, mut tap_events) = mpsc::channel(4);
    let mut collector = Collector {
        inspector,
        updates,
        events,
        one_in: watch::Sender::new(1),
        sampler: Sampler::new(Instant::now()),
        tapped: None,
        state: None,
        uncovered_frontends: Vec::new(),
        published: Totals::default(),
    };
    let mut ticks = interval(POLL_INTERVAL);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        tokio::select! {
            Some(event) = tap_events.recv() => collector.handle(event),
            Ok(()) = active.changed() => collector.tap_active_process(),
            _ = ticks.tick() => {
                collector.tap_active_process();
                collector.publish_status();
            }
            changed = unsampled.changed() => match changed {
                Ok(()) => collector.publish_status(),
                // The taps release their leases when `tap_events` is dropped.
                Err(_) => return,
            },
        }

        let adaptive = collector.sampler.one_in(Instant::now());
        let one_in = if *unsampled.borrow() > 0 { 1 } else { adaptive };
        let update = |current: &mut u32| std::mem::replace(current, one_in) != one_in;
        collector.one_in.send_if_modified(update);
    }
}

impl Collector {
    /// Starts a tap for the process that accepts new connections, unless that process already has one.
    fn tap_active_process(&mut self) {
        let Some(current) = self.inspector.live_process() else {
            self.state = Some(CaptureState::NotRunning);
            return;
        };
        let previous = self.tapped.replace(current.process);
        if previous == Some(current.process) {
            return;
        }
        // A process that started during the capture has had no lease so far, so its requests were missed. Pass its
        // start time as `covered_until`, so that the tap reports the time since then as a gap.
        let started_during_capture = previous.is_some() || self.state.is_some();
        let age = current.process.age().filter(|_| started_during_capture);
        let tap = Tap {
            inspector: self.inspector.clone(),
            process: current.process,
            socket: current.socket,
            one_in: self.one_in.subscribe(),
            events: self.events.clone(),
            covered_until: age.and_then(|age| Instant::now().checked_sub(age)),
        };
        tokio::spawn(tap.run());
    }

    fn handle(&mut self, event: TapEvent) {
        match event {
            TapEvent::Records { records, lost } => {
                self.sampler.count(&records, lost, *self.one_in.borrow());
                self.publish(records, lost, Duration::ZERO);
            }
            TapEvent::Gap(gap) => self.publish(Vec::new(), 0, gap),
            TapEvent::State(process, state, uncovered) if Some(process) == self.tapped => {
                self.state = Some(state);
                self.uncovered_frontends = uncovered;
                self.publish_status();
            }
            // The state of a replaced process is not reported.
            TapEvent::State(..) => {}
        }
    }

    /// Publishes an empty batch, which carries only the status.
    fn publish_status(&mut self) {
        self.publish(Vec::new(), 0, Duration::ZERO);
    }

    fn publish(&mut self, records: Vec<RequestRecord>, lost: u64, gap: Duration) {
        let Some(state) = self.state.clone() else {
            return;
        };
        let status = CaptureStatus {
            state,
            one_in: *self.one_in.borrow(),
            uncovered_frontends: self.uncovered_frontends.clone(),
        };
        let batch = CaptureBatch {
            records: records.into(),
            lost,
            gap,
            status: Arc::new(status),
        };
        let before = self.published;
        let update = Update { batch, before };
        self.published = update.after();
        // Sending fails only if the last subscriber has just left.
        let _ = self.updates.send(update);
    }
}
