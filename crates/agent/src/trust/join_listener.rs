//! The listener that issues certificates to joining nodes and to users who sign in.
//!
//! The listener is normally open only while a join token is valid, or while the spec has a `sign_in` section.
//! If `agent.toml` gives this node its own intermediate CA, the listener is always open.

use std::sync::Arc;
use std::time::Duration;

use hafleet_api::join;
use hafleet_identity::{ConnectionLimits, JoinIncoming};
use hafleet_model::with_causes;
use hafleet_state::SpecCache;
use tokio::net::TcpListener;
use tokio::sync::{Notify, watch};
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;

use super::joins::{Enrollment, JoinService};
use super::sign_in::SignInService;
use crate::ports::Port;

/// How often the agent checks whether the listener is still needed.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// How long a request to create a join token waits for the listener to open.
const OPEN_TIMEOUT: Duration = Duration::from_secs(3);

/// A handle for opening the join listener on demand.
#[derive(Debug)]
pub(crate) struct JoinListener {
    port: Port,
    woken: Notify,
    is_open: watch::Sender<bool>,
}

impl JoinListener {
    pub(crate) fn new(port: Port) -> Self {
        Self {
            port,
            woken: Notify::default(),
            is_open: watch::Sender::default(),
        }
    }

    /// Makes the [`serve`] task check whether the listener is needed.
    pub(crate) fn wake(&self) {
        self.woken.notify_one();
    }

    /// Wakes the [`serve`] task and waits until it is listening.
    ///
    /// # Errors
    /// Returns a message if the port is not open after [`OPEN_TIMEOUT`].
    pub(crate) async fn open(&self) -> Result<(), String> {
        let mut is_open = self.is_open.subscribe();
        self.wake();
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

/// Opens and closes the listener as needed, and serves join and sign-in requests until `stop` is cancelled.
pub(crate) async fn serve(
    enrollment: Arc<Enrollment>,
    specs: SpecCache,
    limits: ConnectionLimits,
    stop: CancellationToken,
) -> Result<(), String> {
    let sign_in = Arc::new(SignInService::new(Arc::clone(&enrollment), specs));
    let server = JoinServer {
        enrollment,
        sign_in,
        limits,
        stop,
    };
    tokio::select! {
        result = server.run() => result,
        () = server.sign_in.follow_spec() => Ok(()),
    }
}

struct JoinServer {
    enrollment: Arc<Enrollment>,
    sign_in: Arc<SignInService>,
    limits: ConnectionLimits,
    stop: CancellationToken,
}

impl JoinServer {
    fn is_needed(&self) -> bool {
        self.enrollment.accepts_joins() || self.sign_in.is_enabled()
    }

    async fn run(&self) -> Result<(), String> {
        let handle = &self.enrollment.listener;
        while !self.stop.is_cancelled() {
            if !self.is_needed() {
                self.stop.run_until_cancelled(handle.woken.notified()).await;
                continue;
            }
            // `listen` retries forever while the port is in use. Stop retrying once the listener is no longer needed.
            tokio::select! {
                listener = handle.port.listen() => self.serve_on(listener).await?,
                () = self.poll_while_needed(|| {}) => handle.port.clear_error(),
            }
        }
        Ok(())
    }

    /// Calls `on_poll` regularly, until the listener is no longer needed or the agent stops.
    async fn poll_while_needed(&self, mut on_poll: impl FnMut()) {
        while self.is_needed() && !self.stop.is_cancelled() {
            on_poll();
            let woken = timeout(POLL_INTERVAL, self.enrollment.listener.woken.notified());
            self.stop.run_until_cancelled(woken).await;
        }
    }

    async fn serve_on(&self, listener: TcpListener) -> Result<(), String> {
        let enrollment = &self.enrollment;
        let incoming = JoinIncoming::new(listener, &enrollment.credentials, self.limits.clone())
            .map_err(|error| with_causes(&error))?;
        let address = enrollment.ca_provider.config.issuer_address();
        tracing::info!(%address, "listening for join requests and sign-ins");

        // A `join_address` in this node's report means that new nodes can get their certificates here. Leave the field
        // unset while the listener is open only for sign-ins.
        let mut is_advertised = false;
        let mut advertise = |accepts_joins: bool| {
            if is_advertised != accepts_joins {
                is_advertised = accepts_joins;
                let join_address = accepts_joins.then_some(address);
                enrollment
                    .cluster
                    .update_report(|report| report.join_address = join_address);
            }
        };
        advertise(enrollment.accepts_joins());
        enrollment.listener.is_open.send_replace(true);

        // Serve until the listener is no longer needed, and keep the report up to date in the meantime.
        let shutdown = async {
            self.poll_while_needed(|| advertise(enrollment.accepts_joins()))
                .await;
            enrollment.listener.is_open.send_replace(false);
            advertise(false);
        };
        tonic::transport::Server::builder()
            .concurrency_limit_per_connection(1)
            .add_service(join::server(JoinService::new(Arc::clone(enrollment))))
            .add_service(join::sign_in_server(Arc::clone(&self.sign_in)))
            .serve_with_incoming_shutdown(incoming, shutdown)
            .await
            .map_err(|error| with_causes(&error))
    }
}
