//! Adoption: taking over an HAProxy that is already running on a machine without an agent.
//!
//! HAProxy's configuration becomes the node's *local configuration*, which replaces the fleet's spec on this node only.
//! Adoption leaves the same files as an agent would, so an agent that starts afterwards manages HAProxy as usual.

use std::collections::BTreeMap;
use std::io;

use hafleet_dataplane::LocalConfig;
use hafleet_haproxy::runtime::AdminState;
use hafleet_haproxy::{
    ApplyError, CheckError, Inspector, OpenError, Proxy, RenderError, RenderedConfig,
};
use hafleet_kit::file;
use hafleet_model::spec::{self, Diagnostics};
use hafleet_model::{Revision, Spec, with_causes};

use super::error::AgentError;
use super::resources::open_local_config;
use super::settings::{create_directories, haproxy_settings};
use crate::config::Config;

#[derive(Debug, Clone)]
pub struct AdoptedHaproxy {
    /// The ID of the HAProxy process that now serves traffic.
    pub pid: u32,
    /// The manually disabled or drained servers, keyed by `BACKEND/SERVER`. They keep their state.
    pub out_of_service: BTreeMap<String, AdminState>,
}

/// An error during adoption. HAProxy keeps serving traffic.
#[derive(Debug, thiserror::Error)]
pub enum AdoptError {
    /// The machine is not ready for an agent.
    #[error(transparent)]
    Agent(#[from] AgentError),
    #[error("{0}")]
    Invalid(Diagnostics),
    #[error("{}", with_causes(.0))]
    Apply(#[from] ApplyError),
    /// HAProxy runs the new configuration, but saving the node's local configuration failed.
    #[error("failed to save the node's local configuration: {0}")]
    Save(String),
}

impl From<OpenError> for AdoptError {
    fn from(error: OpenError) -> Self {
        Self::Agent(error.into())
    }
}

impl From<RenderError> for AdoptError {
    fn from(error: RenderError) -> Self {
        Self::Invalid(error.0)
    }
}

impl From<CheckError> for AdoptError {
    fn from(error: CheckError) -> Self {
        match error {
            CheckError::Invalid(diagnostics) => Self::Invalid(diagnostics),
            CheckError::Tool(_) => Self::Apply(error.into()),
        }
    }
}

/// Renders the haproxy.cfg `text` as an agent would, validates it with HAProxy and returns the complete file. Changes
/// nothing on this machine.
///
/// # Errors
/// Returns HAProxy's diagnostics with their line numbers, or the reason why HAProxy could not be run.
pub async fn check_adoption(config: &Config, text: &str) -> Result<String, AdoptError> {
    // Use a temporary directory: the agent's directory may be locked by a running agent, or may not exist yet.
    let temp_dir = tempfile::tempdir().map_err(AgentError::System)?;
    let configured = haproxy_settings(config);
    let mut temporary = configured.clone();
    temporary.config_dir = temp_dir.path().join("haproxy");
    temporary.runtime_dir = temp_dir.path().join("run");
    let proxy = Proxy::open(temporary.clone()).await?;
    let (_, rendered) = render_haproxy_cfg(&proxy.inspector(), text)?;
    proxy.check(&rendered).await?;
    // Show the configured directories instead of the temporary ones.
    let display = |path: &std::path::Path| path.display().to_string();
    let preview = proxy.inspector().preview(&rendered);
    let preview = preview.replace(
        &display(&temporary.config_dir),
        &display(&configured.config_dir),
    );
    Ok(preview.replace(
        &display(&temporary.runtime_dir),
        &display(&configured.runtime_dir),
    ))
}

/// Reloads the running HAProxy with the haproxy.cfg `text`, and saves `text` as the node's local configuration,
/// attributed to `author`. Servers stay disabled or drained if `out_of_service` lists them or HAProxy reports them as
/// such. The caller must ensure that no agent is running with `config`.
///
/// # Errors
/// Fails if the configuration cannot be applied, in which case HAProxy keeps serving with its previous file. Also fails
/// if the local configuration cannot be saved after the reload.
pub async fn adopt_haproxy(
    config: &Config,
    text: &str,
    author: String,
    out_of_service: BTreeMap<String, AdminState>,
) -> Result<AdoptedHaproxy, AdoptError> {
    create_directories(config)?;
    let mut proxy = Proxy::open(haproxy_settings(config)).await?;
    let store = open_local_config(config)?;
    proxy.sync_manual_states().await;
    proxy.inspector().manual_states().add(out_of_service);
    let (spec, rendered) = render_haproxy_cfg(&proxy.inspector(), text)?;
    let applied = proxy.apply(&rendered, Revision::LOCAL).await?;
    let local_config = LocalConfig::new(spec, author, "as it was before hafleet".to_owned());
    let saved = store.adopt(local_config).await;
    saved.map_err(|error| AdoptError::Save(error.to_string()))?;
    Ok(AdoptedHaproxy {
        pid: applied.pid,
        out_of_service: proxy.inspector().manual_states().servers(),
    })
}

/// Wraps a haproxy.cfg in a spec. Returns the spec's text and the configuration rendered from it for this node.
fn render_haproxy_cfg(
    inspector: &Inspector,
    text: &str,
) -> Result<(String, RenderedConfig), AdoptError> {
    let spec = spec::wrap_haproxy_cfg(text, &Spec::default());
    let loaded = spec::load(&spec).map_err(AdoptError::Invalid)?;
    let rendered = inspector.render(loaded.spec)?;
    Ok((spec, rendered))
}

/// Undoes an adoption by removing the local configuration and the record of the applied state. The caller must first
/// restore HAProxy's original file, and ensure that no agent is running with `config`.
///
/// # Errors
/// Fails if a file cannot be removed.
pub async fn clear_adoption(config: &Config) -> io::Result<()> {
    let store = open_local_config(config).map_err(io::Error::other)?;
    store.remove().await.map_err(io::Error::other)?;
    // Remove the runtime sockets (`haproxy-NUMBER.sock`) of the HAProxy processes that ran during the adoption.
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
    let applied_file = config
        .haproxy
        .files_in(&config.data_dir)
        .join("applied.json");
    match file::remove(&applied_file) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
        _ => Ok(()),
    }
}
