//! An agent from its start to its end.

use std::time::Duration;

use hafleet_controllers::virtual_ip::vrrp::supervisor::{VrrpError, supervise};
use hafleet_haproxy::Proxy;
use hafleet_state::Features;
use rustix::process::{DumpableBehavior, Resource, Rlimit};
use tokio::signal::unix::{SignalKind, signal};
use tokio_util::sync::CancellationToken;

use super::error::AgentError;
use super::settings::settings;
use super::standalone::Standalone;
use super::start::{DATA_PLANE, start};
use super::tasks::Panics;
use super::{log, notify};
use crate::config::Config;

/// How long an agent may take to end; a reload is well within.
const END: Duration = Duration::from_secs(90);
/// How long an HAProxy that is stopped with its node has for its connections.
const HAPROXY_GRACE: Duration = Duration::from_secs(30);

/// Runs an agent until it is told to stop (SIGTERM or SIGINT) or its node has left the fleet. HAProxy goes on serving after
/// it, unless it was asked to stop with the node. For a process of its own: every panic in it ends the agent.
///
/// # Errors
/// Why it did not start, or which part of it died.
pub async fn run(config: Config, features: Features) -> Result<(), AgentError> {
    let _log = log::begin(&config.log).map_err(AgentError::Log)?;
    keep_memory_private();
    let mut panics = Panics::watch();
    let mut terminate = signal(SignalKind::terminate())?;
    let mut interrupt = signal(SignalKind::interrupt())?;
    // From here on SIGHUP ends nothing.
    let hangups = signal(SignalKind::hangup())?;
    let stop = CancellationToken::new();

    notify::keep_alive();
    // Traffic comes first: HAProxy serves before anything is known of the fleet.
    let mut standalone = Standalone::begin(&config).await?;
    let ready = {
        let mut ready = std::pin::pin!(standalone.until_ready(&config, &stop));
        loop {
            tokio::select! {
                ready = &mut ready => break ready?,
                _ = terminate.recv() => stop.cancel(),
                _ = interrupt.recv() => stop.cancel(),
                fall = panics.first() => return Err(AgentError::Fell(fall)),
            }
        }
    };
    let Some(parts) = ready else {
        tracing::info!("agent stopping; HAProxy keeps running");
        return Ok(());
    };
    let (cluster, leaving, mut tasks) =
        start(&config, features, standalone, parts, hangups, &stop)?;
    let told = notify::follow(cluster.view(), config.fleet.to_string());
    tasks.spawn("service manager", told);

    let ended = tokio::select! {
        _ = terminate.recv() => Ok(None),
        _ = interrupt.recv() => Ok(None),
        left = leaving.done() => Ok(Some(left)),
        error = cluster.failed() => Err(AgentError::Died(error)),
        // It says more of a panic than the end of its task does.
        fall = panics.first() => Err(AgentError::Fell(fall)),
        fall = tasks.fallen() => Err(AgentError::Fell(fall)),
    };
    match &ended {
        Ok(None) => tracing::info!("agent stopping; HAProxy keeps running"),
        Ok(Some(_)) => tracing::info!("this node has left the fleet; agent stopping"),
        Err(error) => {
            tracing::error!(%error, "agent exiting so that it can be restarted; HAProxy keeps running");
        }
    }
    notify::stopping();
    let end = async {
        cluster.shutdown().await;
        stop.cancel();
        // A reload that is under way is brought to its end.
        tasks.finish(DATA_PLANE).await;
    };
    if tokio::time::timeout(END, end).await.is_err() {
        tracing::error!("graceful shutdown timed out; aborting the remaining tasks");
    }
    drop(tasks);
    if ended?.is_some_and(|left| left.stops_haproxy) && !config.witness {
        stop_haproxy(&config, HAPROXY_GRACE).await?;
    }
    Ok(())
}

/// Ends the HAProxy that an agent with `config` has left running: softly, and by force after `grace`.
///
/// # Errors
/// When its directory cannot be used.
pub async fn stop_haproxy(config: &Config, grace: Duration) -> Result<(), AgentError> {
    Proxy::open(settings(config)).await?.stop(grace).await;
    Ok(())
}

/// Keeps the agent's memory, which has keys in it, out of files: has the kernel write no core dump of this process, and let no other process of the same user look into its memory or
/// its environment. HAProxy, which it starts, may still be told to dump core by its own `set-dumpable`.
fn keep_memory_private() {
    let limit = rustix::process::getrlimit(Resource::Core);
    let none = Rlimit {
        current: Some(0),
        maximum: limit.maximum,
    };
    if let Err(error) = rustix::process::setrlimit(Resource::Core, none) {
        tracing::warn!(%error, "failed to set the core dump size limit");
    }
    if let Err(error) = rustix::process::set_dumpable_behavior(DumpableBehavior::NotDumpable) {
        tracing::warn!(%error, "failed to disable core dumps");
    }
}

/// Runs `hafleet vrrp` until a signal ends it.
///
/// # Errors
/// If keepalived cannot be supervised.
pub async fn run_vrrp(config: &Config) -> Result<(), VrrpError> {
    let _log = log::begin(&config.log).map_err(VrrpError::Log)?;
    let haproxy_dir = config.haproxy.files_in(&config.data_dir);
    supervise(&config.data_dir, &haproxy_dir).await
}
