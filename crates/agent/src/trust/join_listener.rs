//! The listener at which new nodes request their certificates.
//!
//! It is open only while a join token is valid, or permanently if `agent.toml` gives this node its own intermediate CA.

use std::sync::Arc;
use std::time::Duration;

use hafleet_identity::{ConnectionLimits, JoinIncoming};
use hafleet_model::with_causes;
use tokio::net::TcpListener;
use tokio::sync::{Notify, watch};
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;

use super::joins::{Enrollment, JoinService};
use crate::ports::Port;

/// The interval between checks whether the listener is still needed.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// How long a request to create a join token waits for the listener to open.
const OPEN_TIMEOUT: Duration = Duration::from_secs(3);

/// A handle for opening the join listener on demand.
#[derive(Debug)]
pub(crate) struct JoinListener {
    port: Port,
    open_requested: Notify,
    is_open: watch::Sender<bool>,
}

impl JoinListener {
    pub(crate) fn new(port: Port) -> Self {
        Self {
            port,
            open_requested: Notify::default(),
            is_open: watch::Sender::default(),
        }
    }

    /// Wakes the [`serve`] task and waits until it is listening.
    ///
    /// # Errors
    /// Returns a message if the port is not open after [`OPEN_TIMEOUT`].
    pub(crate) async fn open(&self) -> Result<(), String> {
        let mut is_open = self.is_open.subscribe();
        self.open_requested.notify_one();
        let opened = is_open.wait_for(|is_open| *is_open);
        if timeout(OPEN_TIMEOUT, opened).await.is_ok() {
            return Ok(());
        }
        let problem = self.port.bind_error();
        let problem = problem.unwrap_or_else(|| "the join port did not open".to_owned());
        Err(format!(
            "this node cannot accept join requests ({problem}); free the port, or create the token on another node"
        ))
    }
}

/// Opens and closes the listener as needed, and serves join requests until `stop` is cancelled.
pub(crate) async fn serve(
    enrollment: Arc<Enrollment>,
    limits: ConnectionLimits,
    stop: CancellationToken,
) -> Result<(), String> {
    let handle = &enrollment.listener;
    while !stop.is_cancelled() {
        if !enrollment.accepts_joins() {
            tokio::select! {
                () = handle.open_requested.notified() => {}
                () = stop.cancelled() => {}
            }
            continue;
        }
        // Binding retries while the port is in use, so give up if the listener is no longer needed.
        tokio::select! {
            listener = handle.port.listen() => serve_on(listener, &enrollment, limits.clone(), &stop).await?,
            () = wait_until_unneeded(&enrollment) => handle.port.clear_error(),
            () = stop.cancelled() => {}
        }
    }
    Ok(())
}

async fn wait_until_unneeded(enrollment: &Enrollment) {
    while enrollment.accepts_joins() {
        sleep(POLL_INTERVAL).await;
    }
}

async fn serve_on(
    listener: TcpListener,
    enrollment: &Arc<Enrollment>,
    limits: ConnectionLimits,
    stop: &CancellationToken,
) -> Result<(), String> {
    let incoming = JoinIncoming::new(listener, &enrollment.credentials, limits)
        .map_err(|error| with_causes(&error))?;
    let address = enrollment.ca_provider.config.issuer_address();
    tracing::info!(%address, "listening for join requests");
    let advertise = |address| {
        enrollment
            .cluster
            .update_report(|report| report.join_address = address);
    };
    advertise(Some(address));
    enrollment.listener.is_open.send_replace(true);
    let shutdown = async {
        tokio::select! {
            () = wait_until_unneeded(enrollment) => {}
            () = stop.cancelled() => {}
        }
        enrollment.listener.is_open.send_replace(false);
        advertise(None);
    };
    tonic::transport::Server::builder()
        .concurrency_limit_per_connection(1)
        .add_service(hafleet_api::join::server(JoinService::new(Arc::clone(
            enrollment,
        ))))
        .serve_with_incoming_shutdown(incoming, shutdown)
        .await
        .map_err(|error| with_causes(&error))
}
