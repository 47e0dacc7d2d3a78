//! HAProxy's key figures, pushed to receivers of StatsD or DogStatsD.
//!
//! The two formats are not mixed: receivers of one mangle or drop lines of the other.

mod lines;
mod metrics;

use std::net::SocketAddr;
use std::time::Duration;

use hafleet_dataplane::LocalNode;
use hafleet_kit::occupy;
use hafleet_query::RowKind;
use hafleet_state::{Activation, Outcome, Pace, Reconcile};
use tokio::net::{UdpSocket, lookup_host};
use tokio::time::timeout;

use crate::config::StatsdConfig;
use metrics::Counted;

/// How long looking up a name and sending may take.
const DEADLINE: Duration = Duration::from_secs(2);

/// Sends figures.
pub(crate) struct StatsdLoop {
    config: StatsdConfig,
    local: LocalNode,
    counted: Counted,
}

impl StatsdLoop {
    pub(crate) fn new(config: StatsdConfig, local: LocalNode) -> Self {
        local.renderer.inspector.follow_old_processes();
        Self {
            config,
            local,
            counted: Counted::new(),
        }
    }

    pub(crate) fn pace(&self) -> Pace {
        let interval = self.config.interval.duration();
        Pace {
            interval,
            first_pause: interval,
            longest_pause: interval * 6,
        }
    }

    async fn read(&mut self) -> Option<Vec<String>> {
        let kinds = [RowKind::Frontend, RowKind::Backend, RowKind::Server];
        let mask = kinds.iter().map(|kind| kind.mask()).sum();
        let inspector = &self.local.renderer.inspector;
        let clients = self.local.figures().await.ok()?.all;
        let serving = inspector.words(mask, true).await.ok()??;
        let old = inspector.words_of_old_processes().await;
        let figures = occupy(|| self.counted.round(clients, &serving, &old))?;
        let node = self.local.fleet.node.as_str();
        Some(lines::datagrams(&self.config, node, &figures))
    }

    async fn send(&self, datagrams: &[String]) -> Result<(), String> {
        let mut failed = Vec::new();
        for receiver in &self.config.receivers {
            let sent = timeout(DEADLINE, send(receiver, datagrams)).await;
            let sent = sent.unwrap_or_else(|_| Err("timed out".to_owned()));
            if let Err(error) = sent {
                failed.push(format!("{receiver}: {error}"));
            }
        }
        match failed.is_empty() {
            true => Ok(()),
            false => Err(failed.join("; ")),
        }
    }
}

async fn send(receiver: &str, datagrams: &[String]) -> Result<(), String> {
    let words = |error: std::io::Error| error.to_string();
    let address = lookup_host(receiver).await.map_err(words)?.next();
    let address = address.ok_or("the host name resolves to no address")?;
    let any: SocketAddr = match address {
        SocketAddr::V4(_) => ([0, 0, 0, 0], 0).into(),
        SocketAddr::V6(_) => ([0_u16; 8], 0).into(),
    };
    let socket = UdpSocket::bind(any).await.map_err(words)?;
    socket.connect(address).await.map_err(words)?;
    for datagram in datagrams {
        socket.send(datagram.as_bytes()).await.map_err(words)?;
    }
    Ok(())
}

impl Reconcile for StatsdLoop {
    const NAME: &'static str = "statsd";

    async fn reconcile(&mut self, _: Activation) -> Outcome {
        let Some(datagrams) = self.read().await else {
            return Outcome::Inert("HAProxy statistics are unavailable");
        };
        let sent = self.send(&datagrams).await;
        let error = sent.as_ref().err().cloned();
        self.local
            .fleet
            .cluster
            .report(|report| report.unsent_figures = error);
        match sent {
            Ok(()) => Outcome::Done,
            Err(error) => Outcome::Failed(error),
        }
    }
}
