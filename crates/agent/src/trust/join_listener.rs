//! The port at which new nodes ask for their certificates. It is open while somebody may come: a token is good, or this node has
//! an issuer of its own.

use std::sync::Arc;
use std::time::Duration;

use hafleet_identity::{ConnectionLimits, JoinIncoming};
use hafleet_model::with_causes;
use tokio::net::TcpListener;
use tokio::sync::{Notify, watch};
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;

use super::joins::{Issuing, JoinService};
use crate::ports::Port;

/// Between two looks at whether anybody may come still.
const LOOK: Duration = Duration::from_secs(1);
/// How long whoever makes a token waits for the port.
const OPENING: Duration = Duration::from_secs(3);

/// The port, and whether it is open.
#[derive(Debug)]
pub(crate) struct Door {
    port: Port,
    wanted: Notify,
    is_open: watch::Sender<bool>,
}

impl Door {
    pub(crate) fn at(port: Port) -> Self {
        Self {
            port,
            wanted: Notify::default(),
            is_open: watch::Sender::default(),
        }
    }

    /// Has it opened, and waits until it is.
    ///
    /// # Errors
    /// In words, why it is not.
    pub(crate) async fn open(&self) -> Result<(), String> {
        let mut is_open = self.is_open.subscribe();
        self.wanted.notify_one();
        let opened = is_open.wait_for(|is_open| *is_open);
        if timeout(OPENING, opened).await.is_ok() {
            return Ok(());
        }
        let problem = self.port.problem();
        let problem = problem.unwrap_or_else(|| "the join port did not open".to_owned());
        Err(format!(
            "this node cannot accept join requests ({problem}); free the port, or create the token on another node"
        ))
    }
}

/// Serves new nodes until `stop`.
pub(crate) async fn serve(
    issuing: Arc<Issuing>,
    limits: ConnectionLimits,
    stop: CancellationToken,
) -> Result<(), String> {
    let door = &issuing.door;
    while !stop.is_cancelled() {
        if !issuing.expects_somebody() {
            tokio::select! {
                () = door.wanted.notified() => {}
                () = stop.cancelled() => {}
            }
            continue;
        }
        tokio::select! {
            listener = door.port.listen() => serve_on(listener, &issuing, limits.clone(), &stop).await?,
            () = nobody_comes(&issuing) => door.port.give_up(),
            () = stop.cancelled() => {}
        }
    }
    Ok(())
}

/// Waits until nobody is expected any more.
async fn nobody_comes(issuing: &Issuing) {
    while issuing.expects_somebody() {
        sleep(LOOK).await;
    }
}

async fn serve_on(
    listener: TcpListener,
    issuing: &Arc<Issuing>,
    limits: ConnectionLimits,
    stop: &CancellationToken,
) -> Result<(), String> {
    let incoming = JoinIncoming::new(listener, &issuing.credentials, limits)
        .map_err(|error| with_causes(&error))?;
    let address = issuing.issuers.config.issuer_address();
    tracing::info!(%address, "listening for join requests");
    let tell = |address| {
        issuing
            .cluster
            .report(|report| report.join_address = address);
    };
    tell(Some(address));
    issuing.door.is_open.send_replace(true);
    let closing = async {
        tokio::select! {
            () = nobody_comes(issuing) => {}
            () = stop.cancelled() => {}
        }
        issuing.door.is_open.send_replace(false);
        tell(None);
    };
    tonic::transport::Server::builder()
        .concurrency_limit_per_connection(1)
        .add_service(hafleet_api::join::server(JoinService::new(Arc::clone(
            issuing,
        ))))
        .serve_with_incoming_shutdown(incoming, closing)
        .await
        .map_err(|error| with_causes(&error))
}
