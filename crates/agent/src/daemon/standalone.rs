//! Standalone mode, in which the agent manages the local HAProxy without a fleet.
//!
//! At startup, the agent first ensures that HAProxy runs with its last configuration. This step needs no node
//! certificate, store or peers. The agent then tries to join its fleet. While joining fails, the agent keeps HAProxy
//! running, reports the error and retries.
//!
//! If another HAProxy version has been installed, the last configuration may not suit it. The start is then left to the
//! data plane, which renders the stored spec again, unless the first attempt to join fails.

use std::time::{Duration, Instant};

use hafleet_dataplane::{ReloadLog, write_certificates};
use hafleet_haproxy::{Inspector, Proxy};
use hafleet_model::{DocumentKind, with_causes};
use tokio_util::sync::CancellationToken;

use super::error::AgentError;
use super::notify;
use super::resources::{AgentResources, open_store, open_vault};
use super::settings::{create_directories, haproxy_settings};
use super::standalone_marker::StandaloneMarker;
use crate::config::Config;

/// The agent reports readiness to systemd at most this long after HAProxy starts, even if the gRPC port is not open.
const READY_TIMEOUT: Duration = Duration::from_secs(5);
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// The minimum delay between attempts to join the fleet.
const MIN_RETRY_DELAY: Duration = Duration::from_secs(2);
/// The retry delay is at least this multiple of the last attempt's duration. This limits the time spent on slow
/// attempts, such as those that open a large store.
const RETRY_DELAY_FACTOR: u32 = 10;

/// The local HAProxy, before the agent has joined its fleet.
pub(crate) struct Standalone {
    /// `None` on a *witness*, which is a node that runs no HAProxy.
    pub(crate) proxy: Option<Proxy>,
    pub(crate) inspector: Inspector,
    reloads: ReloadLog,
    /// The last logged HAProxy error, kept to avoid logging it repeatedly.
    last_error: Option<String>,
}

impl Standalone {
    /// Attaches to the running HAProxy, or starts HAProxy with its last configuration.
    ///
    /// # Errors
    /// Fails if the HAProxy binary or its directories are unusable. If HAProxy merely fails to start, this function
    /// still succeeds, and the agent retries the start later.
    pub(crate) async fn start(config: &Config) -> Result<Self, AgentError> {
        notify::extend_start_timeout();
        create_directories(config)?;
        let reloads = ReloadLog::in_data_dir(&config.data_dir);
        if config.witness {
            let inspector = Inspector::without_haproxy(haproxy_settings(config)).await?;
            notify::ready_after(READY_TIMEOUT);
            return Ok(Self {
                proxy: None,
                inspector,
                reloads,
                last_error: None,
            });
        }
        let mut proxy = Proxy::open(haproxy_settings(config)).await?;
        if proxy.has_lost_certificates() {
            restore_certificates(config, &proxy);
        }
        let needs_new_rendering = proxy.needs_new_rendering().await;
        let mut standalone = Self {
            inspector: proxy.inspector(),
            proxy: Some(proxy),
            reloads,
            last_error: None,
        };
        if config.haproxy.process().is_service() {
            // HAProxy runs as a separate service, and systemd may delay that service until the agent is ready. Report
            // readiness before waiting for HAProxy, to avoid a deadlock.
            notify::ready();
        }
        if !needs_new_rendering {
            standalone.ensure_haproxy_running().await;
        }
        notify::ready_after(READY_TIMEOUT);
        Ok(standalone)
    }

    /// Keeps HAProxy running until all resources needed to join the fleet are open. Returns `None` if `stop` is
    /// cancelled first.
    ///
    /// # Errors
    /// Fails on an error that retrying cannot fix.
    pub(crate) async fn run_until_ready(
        &mut self,
        config: &Config,
        stop: &CancellationToken,
    ) -> Result<Option<AgentResources>, AgentError> {
        // The marker is a file that records why, and since when, the agent is in standalone mode.
        let mut marker: Option<StandaloneMarker> = None;
        while !stop.is_cancelled() {
            let attempt_start = Instant::now();
            let opened = AgentResources::open(config).await;
            // Report readiness to systemd even if the attempt failed, because standalone mode is a running state.
            notify::ready();
            let error = match opened {
                Ok(resources) => {
                    if marker.is_some() {
                        tracing::info!(
                            "the error that kept this node out of its fleet is resolved"
                        );
                    }
                    StandaloneMarker::clear(config);
                    return Ok(Some(resources));
                }
                Err(error) if !error.is_retryable() => {
                    self.ensure_haproxy_running().await;
                    return Err(error);
                }
                Err(error) => with_causes(&error),
            };

            if marker.as_ref().is_none_or(|marker| marker.reason != error) {
                tracing::error!(
                    reason = error,
                    "this node cannot join its fleet; managing HAProxy in standalone mode and retrying"
                );
                notify::set_status(&format!("managing HAProxy in standalone mode: {error}"));
                let since_ms = marker.as_ref().map(|marker| marker.since_ms);
                marker = Some(StandaloneMarker::write(config, error, since_ms));
            }

            let retry_at =
                Instant::now() + MIN_RETRY_DELAY.max(attempt_start.elapsed() * RETRY_DELAY_FACTOR);
            while Instant::now() < retry_at && !stop.is_cancelled() {
                self.poll_haproxy().await;
                tokio::select! {
                    () = stop.cancelled() => {}
                    () = tokio::time::sleep(POLL_INTERVAL) => {}
                }
            }
        }
        StandaloneMarker::clear(config);
        Ok(None)
    }

    async fn poll_haproxy(&mut self) {
        if let Some(proxy) = &mut self.proxy {
            proxy.observe().await;
            self.ensure_haproxy_running().await;
        }
    }

    /// Restarts HAProxy if it is down.
    ///
    /// If a bind is unavailable, for example because its port is in use or its certificate is missing, HAProxy starts
    /// without that bind. A later call reloads the complete configuration once all binds are available.
    async fn ensure_haproxy_running(&mut self) {
        let Some(proxy) = &mut self.proxy else {
            return;
        };
        let (restored, reason) = match proxy.restore_last().await {
            Ok(None) => (
                proxy.restore_omitted().await,
                ReloadLog::RESOURCES_AVAILABLE,
            ),
            restored => (restored, ReloadLog::NOT_RUNNING),
        };
        match restored {
            Ok(Some(restart)) => {
                self.last_error = None;
                self.reloads.add_restart(&restart, reason);
            }
            Ok(None) => {}
            Err(error) => {
                let error = with_causes(&error);
                if self.last_error.as_ref() != Some(&error) {
                    tracing::error!(
                        error,
                        "cannot start HAProxy with all or part of its last configuration"
                    );
                    self.last_error = Some(error);
                }
            }
        }
    }
}

/// Rewrites the fleet's certificate files from the local store, for example after a reboot has cleared a tmpfs. If this
/// node cannot decrypt a certificate without its peers, HAProxy starts without that certificate.
fn restore_certificates(config: &Config, proxy: &Proxy) {
    let restore = || -> Result<(), String> {
        let store = open_store(config).map_err(|error| with_causes(&error))?;
        let newest = store.newest(DocumentKind::Secrets);
        let newest = newest.map_err(|error| with_causes(&error))?;
        let vault = open_vault(config).map_err(|error| with_causes(&error))?;
        let inspector = proxy.inspector();
        write_certificates(newest.as_ref(), &vault, inspector.certificates())
            .map_err(|error| with_causes(&error))
    };
    if let Err(error) = restore() {
        tracing::error!(
            error,
            "the fleet's certificates were lost from memory and cannot be restored yet"
        );
    }
}
