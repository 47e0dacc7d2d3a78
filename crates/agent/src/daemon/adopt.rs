//! Taking over an HAProxy that serves already, before there is an agent on its machine.
//!
//! The configuration that it has becomes this node's own: what the fleet agrees on stays as it is, and the agent that comes
//! finds HAProxy as it would leave it.

use std::collections::BTreeMap;
use std::io;

use hafleet_dataplane::LocalConfig;
use hafleet_haproxy::runtime::AdminState;
use hafleet_haproxy::{ApplyError, CheckError, Inspector, OpenError, Proxy, RenderError, Rendered};
use hafleet_kit::file;
use hafleet_model::spec::{self, Findings};
use hafleet_model::{Revision, Spec, with_causes};

use super::error::AgentError;
use super::resources::own_configuration;
use super::settings::{directories, settings};
use crate::config::Config;

/// An HAProxy that was taken over.
#[derive(Debug, Clone)]
pub struct TakenOver {
    /// The process that serves now.
    pub pid: u32,
    /// The servers that somebody had taken out of service, which stay so, by `BACKEND/SERVER`.
    pub out_of_service: BTreeMap<String, AdminState>,
}

/// Why an HAProxy was not taken over. It serves as before.
#[derive(Debug, thiserror::Error)]
pub enum TakeOverError {
    /// The machine is not ready for an agent.
    #[error(transparent)]
    Agent(#[from] AgentError),
    /// The configuration is not one that hafleet can have.
    #[error("{0}")]
    Invalid(Findings),
    /// HAProxy was not brought to it.
    #[error("{}", with_causes(.0))]
    Apply(#[from] ApplyError),
    /// It runs, and was not noted as this node's own.
    #[error("failed to save the node's local configuration: {0}")]
    Keep(String),
}

impl From<OpenError> for TakeOverError {
    fn from(error: OpenError) -> Self {
        Self::Agent(error.into())
    }
}

impl From<RenderError> for TakeOverError {
    fn from(error: RenderError) -> Self {
        Self::Invalid(error.0)
    }
}

impl From<CheckError> for TakeOverError {
    fn from(error: CheckError) -> Self {
        match error {
            CheckError::Invalid(findings) => Self::Invalid(findings),
            CheckError::Tool(_) => Self::Apply(error.into()),
        }
    }
}

/// The whole file that the haproxy.cfg `text` would become under an agent with `config`, if HAProxy takes it. Nothing on this
/// machine is changed.
///
/// # Errors
/// What HAProxy says against it, at its lines; or when it could not be asked.
pub async fn check_taking_over(config: &Config, text: &str) -> Result<String, TakeOverError> {
    // An agent may have its directory at the moment, and there may be none yet.
    let elsewhere = tempfile::tempdir().map_err(AgentError::System)?;
    let usual = settings(config);
    let mut settings = usual.clone();
    settings.config_dir = elsewhere.path().join("haproxy");
    settings.runtime_dir = elsewhere.path().join("run");
    let proxy = Proxy::open(settings.clone()).await?;
    let (_, rendered) = rendered(&proxy.inspector(), text)?;
    proxy.check(&rendered).await?;
    let shown = |path: &std::path::Path| path.display().to_string();
    let preview = proxy.inspector().preview(&rendered);
    let preview = preview.replace(&shown(&settings.config_dir), &shown(&usual.config_dir));
    Ok(preview.replace(&shown(&settings.runtime_dir), &shown(&usual.runtime_dir)))
}

/// Has the service's HAProxy serve the haproxy.cfg `text` under hafleet, as a configuration of this node's own that `author`
/// gave. The servers `out` stay out of service, and those of which HAProxy says so. No agent may run with `config` meanwhile.
///
/// # Errors
/// Why it does not. It then serves as before, with the file that it had.
pub async fn take_over(
    config: &Config,
    text: &str,
    author: String,
    out: BTreeMap<String, AdminState>,
) -> Result<TakenOver, TakeOverError> {
    directories(config)?;
    let mut proxy = Proxy::open(settings(config)).await?;
    let own = own_configuration(config)?;
    proxy.look_at_servers().await;
    proxy.inspector().by_hand().add(out);
    let (spec, rendered) = rendered(&proxy.inspector(), text)?;
    let applied = proxy.apply(&rendered, Revision::OWN).await?;
    let noted = LocalConfig::new(spec, author, "as it was before hafleet".to_owned());
    let noted = own.note(noted).await;
    noted.map_err(|error| TakeOverError::Keep(error.to_string()))?;
    Ok(TakenOver {
        pid: applied.pid,
        out_of_service: proxy.inspector().by_hand().servers(),
    })
}

/// The spec of a haproxy.cfg, and what it becomes on this node.
fn rendered(inspector: &Inspector, text: &str) -> Result<(String, Rendered), TakeOverError> {
    let spec = spec::of_haproxy_cfg(text, &Spec::default());
    let loaded = spec::load(&spec).map_err(TakeOverError::Invalid)?;
    let rendered = inspector.render(loaded.spec)?;
    Ok((spec, rendered))
}

/// Forgets that HAProxy was taken over, which has its own file again: what the node had of its own, and the notes on what runs. No
/// agent may run with `config` meanwhile.
///
/// # Errors
/// When they cannot be removed.
pub async fn forget_taking_over(config: &Config) -> io::Result<()> {
    let own = own_configuration(config).map_err(io::Error::other)?;
    own.give_up().await.map_err(io::Error::other)?;
    // Runtime sockets of processes that are to finish: nobody asks them any more.
    let sockets = std::fs::read_dir(&config.haproxy.runtime_dir)?.flatten();
    for socket in sockets {
        let name = socket.file_name();
        let name = name.to_string_lossy();
        let number = name
            .strip_prefix("haproxy-")
            .and_then(|name| name.strip_suffix(".sock"));
        if number.is_some_and(|number| number.parse::<u64>().is_ok()) {
            file::remove(&socket.path())?;
        }
    }
    let notes = config
        .haproxy
        .files_in(&config.data_dir)
        .join("applied.json");
    match file::remove(&notes) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
        _ => Ok(()),
    }
}
