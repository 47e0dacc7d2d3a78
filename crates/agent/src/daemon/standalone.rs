//! This node's HAProxy before there is a fleet, and without one.
//!
//! An agent that starts has HAProxy serve first: what it ran last, which needs neither certificate nor store nor peers. Until
//! the agent can take part in its fleet it looks after HAProxy alone, says what is in its way, and tries again.

use std::time::{Duration, Instant};

use hafleet_dataplane::{hold_certificates, log_restart};
use hafleet_haproxy::{Inspector, Proxy};
use hafleet_model::{DocumentKind, with_causes};
use tokio_util::sync::CancellationToken;

use super::error::AgentError;
use super::notify;
use super::resources::{Parts, open_store, open_vault};
use super::settings::{directories, settings};
use super::standalone_marker::Apart;
use crate::config::Config;

/// For how long a machine that starts waits for the agent's port besides HAProxy.
const OPENING: Duration = Duration::from_secs(5);
/// Between two looks at HAProxy.
const LOOK: Duration = Duration::from_secs(1);
/// Between two attempts to take part, and how many times longer than an attempt it is at least: opening a large store takes a
/// while.
const RETRY: Duration = Duration::from_secs(2);
const RETRY_SHARE: u32 = 10;

/// The HAProxy of a node whose agent does not take part in its fleet yet.
pub(crate) struct Standalone {
    /// None of a witness.
    pub(crate) proxy: Option<Proxy>,
    pub(crate) inspector: Inspector,
    /// What was last said to go wrong with HAProxy.
    complaint: Option<String>,
}

impl Standalone {
    /// Finds this node's HAProxy, or starts what it ran last.
    ///
    /// # Errors
    /// When there is no HAProxy to look after. That it does not start is none: it is tried again.
    pub(crate) async fn begin(config: &Config) -> Result<Self, AgentError> {
        notify::starting();
        directories(config)?;
        if config.witness {
            let inspector = Inspector::without_haproxy(settings(config)).await?;
            notify::ready_within(OPENING);
            return Ok(Self {
                proxy: None,
                inspector,
                complaint: None,
            });
        }
        let proxy = Proxy::open(settings(config)).await?;
        if proxy.has_lost_certificates() {
            restore_certificates(config, &proxy);
        }
        let mut standalone = Self {
            inspector: proxy.inspector(),
            proxy: Some(proxy),
            complaint: None,
        };
        if config.haproxy.process().is_service() {
            // HAProxy's unit may wait for ours, and must not wait for itself.
            notify::ready();
        }
        standalone.restore().await;
        notify::ready_within(OPENING);
        Ok(standalone)
    }

    /// Looks after HAProxy until all is there that it takes to be in the fleet. None when `stop` came first.
    ///
    /// # Errors
    /// When nothing is to be expected from waiting.
    pub(crate) async fn until_ready(
        &mut self,
        config: &Config,
        stop: &CancellationToken,
    ) -> Result<Option<Parts>, AgentError> {
        let mut apart: Option<Apart> = None;
        while !stop.is_cancelled() {
            let begun = Instant::now();
            let opened = Parts::open(config).await;
            // The agent listens, or says why not: whoever has started it may ask it now.
            notify::ready();
            let error = match opened {
                Ok(parts) => {
                    if apart.is_some() {
                        tracing::info!("the error that kept this node out of its fleet is resolved");
                    }
                    Apart::clear(config);
                    return Ok(Some(parts));
                }
                Err(error) if !error.may_pass() => return Err(error),
                Err(error) => with_causes(&error),
            };
            if apart.as_ref().is_none_or(|apart| apart.reason != error) {
                tracing::error!(
                    reason = error,
                    "this node cannot join its fleet; managing HAProxy in standalone mode and retrying"
                );
                notify::status(&format!("managing HAProxy in standalone mode: {error}"));
                let since_ms = apart.as_ref().map(|apart| apart.since_ms);
                apart = Some(Apart::note(config, error, since_ms));
            }
            let next = Instant::now() + RETRY.max(begun.elapsed() * RETRY_SHARE);
            while Instant::now() < next && !stop.is_cancelled() {
                self.look().await;
                tokio::select! {
                    () = stop.cancelled() => {}
                    () = tokio::time::sleep(LOOK) => {}
                }
            }
        }
        Apart::clear(config);
        Ok(None)
    }

    async fn look(&mut self) {
        if let Some(proxy) = &mut self.proxy {
            proxy.observe().await;
            self.restore().await;
        }
    }

    async fn restore(&mut self) {
        let Some(proxy) = &mut self.proxy else {
            return;
        };
        let restored = match proxy.restore_last().await {
            Ok(None) => proxy.complete_last().await,
            restored => restored,
        };
        match restored {
            Ok(Some(restart)) => {
                self.complaint = None;
                log_restart(&restart);
            }
            Ok(None) => {}
            Err(error) => {
                let error = with_causes(&error);
                if self.complaint.as_ref() != Some(&error) {
                    tracing::error!(
                        error,
                        "failed to restore all or part of HAProxy's last configuration"
                    );
                    self.complaint = Some(error);
                }
            }
        }
    }
}

/// Puts the fleet's certificates back that were in memory and went with it, as far as this node can open them by itself.
/// HAProxy does without the others for now.
fn restore_certificates(config: &Config, proxy: &Proxy) {
    let restored = || -> Result<(), String> {
        let store = open_store(config).map_err(|error| with_causes(&error))?;
        let newest = store.newest(DocumentKind::Secrets);
        let newest = newest.map_err(|error| with_causes(&error))?;
        let vault = open_vault(config).map_err(|error| with_causes(&error))?;
        let inspector = proxy.inspector();
        hold_certificates(newest.as_ref(), &vault, inspector.certificates())
            .map_err(|error| with_causes(&error))
    };
    if let Err(error) = restored() {
        tracing::error!(
            error,
            "the fleet's certificates were lost from memory and cannot be restored yet"
        );
    }
}
