//! Pushes HAProxy's main metrics to StatsD or DogStatsD receivers.
//!
//! The two formats differ, and a receiver corrupts or drops lines in the wrong one. Only the configured format is sent.

mod lines;
mod metrics;

use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::time::Duration;

use hafleet_dataplane::LocalNode;
use hafleet_kit::block_in_place;
use hafleet_query::RowKind;
use hafleet_state::{Activation, Outcome, Reconcile, Schedule};
use tokio::net::{UdpSocket, lookup_host};
use tokio::time::timeout;

use crate::config::StatsdConfig;
use metrics::CounterTracker;

/// The timeout for resolving one receiver and sending to it.
const SEND_TIMEOUT: Duration = Duration::from_secs(2);

pub(crate) struct StatsdLoop {
    config: StatsdConfig,
    local: LocalNode,
    tracker: CounterTracker,
}

impl StatsdLoop {
    pub(crate) fn new(config: StatsdConfig, local: LocalNode) -> Self {
        // After a reload, old HAProxy processes still serve their connections, so collect their statistics too.
        local.renderer.inspector.follow_old_processes();
        Self {
            config,
            local,
            tracker: CounterTracker::new(),
        }
    }

    pub(crate) fn schedule(&self) -> Schedule {
        let interval = self.config.interval.duration();
        Schedule {
            interval,
            initial_backoff: interval,
            max_backoff: interval * 6,
        }
    }

    async fn collect(&mut self) -> Option<Vec<String>> {
        let kinds = [RowKind::Frontend, RowKind::Backend, RowKind::Server];
        let mask = kinds.iter().map(|kind| kind.mask()).sum();
        let inspector = &self.local.renderer.inspector;
        let traffic_totals = self.local.traffic().await.ok()?.total;
        let with_info = true;
        let serving_stats = inspector.raw_stats(mask, with_info).await.ok()??;
        let old_process_stats = inspector.old_process_stats().await;
        let batch = block_in_place(|| {
            self.tracker
                .next_batch(traffic_totals, &serving_stats, &old_process_stats)
        })?;
        let node = self.local.fleet.node.as_str();
        Some(lines::datagrams(&self.config, node, &batch))
    }

    async fn send_to_all_receivers(&self, datagrams: &[String]) -> Result<(), String> {
        let mut errors = Vec::new();
        for receiver in &self.config.receivers {
            let result = timeout(SEND_TIMEOUT, send_to_receiver(receiver, datagrams)).await;
            let result = result.unwrap_or_else(|_| Err("timed out".to_owned()));
            if let Err(error) = result {
                errors.push(format!("{receiver}: {error}"));
            }
        }
        match errors.is_empty() {
            true => Ok(()),
            false => Err(errors.join("; ")),
        }
    }
}

async fn send_to_receiver(receiver: &str, datagrams: &[String]) -> Result<(), String> {
    let to_message = |error: std::io::Error| error.to_string();
    let address = lookup_host(receiver).await.map_err(to_message)?.next();
    let address = address.ok_or("the host name resolves to no address")?;
    let local_address: SocketAddr = match address {
        SocketAddr::V4(_) => (Ipv4Addr::UNSPECIFIED, 0).into(),
        SocketAddr::V6(_) => (Ipv6Addr::UNSPECIFIED, 0).into(),
    };
    let socket = UdpSocket::bind(local_address).await.map_err(to_message)?;
    socket.connect(address).await.map_err(to_message)?;
    for datagram in datagrams {
        socket.send(datagram.as_bytes()).await.map_err(to_message)?;
    }
    Ok(())
}

impl Reconcile for StatsdLoop {
    const NAME: &'static str = "statsd";

    async fn reconcile(&mut self, _: Activation) -> Outcome {
        let Some(datagrams) = self.collect().await else {
            return Outcome::Idle("HAProxy statistics are unavailable");
        };
        let result = self.send_to_all_receivers(&datagrams).await;
        let send_error = result.as_ref().err().cloned();
        self.local
            .fleet
            .cluster
            .update_report(|report| report.statsd_error = send_error);
        match result {
            Ok(()) => Outcome::Done,
            Err(error) => Outcome::Failed(error),
        }
    }
}
