//! Prepares a *handover*, which moves traffic from the old HAProxy process to the new one during a reload.
//!
//! A handover uses one of these strategies:
//!
//! - `pass-fds` passes the listening sockets to the new process.
//! - `migrate` relies on socket *migration*: when the old listener closes, the kernel moves its queued connections to
//!   the new listener.
//! - `hold-syn` and `drop-syn` delay new connections with firewall rules, which are active only for a short *window*.
//!
//! Preparation does not affect traffic. It chooses a strategy, installs inactive firewall rules and enables migration.
//! A *marker file* lists the firewalls (such as iptables or nftables) that contain these rules, so that the rules can
//! be removed after a crash.

use hafleet_model::with_causes;
use std::path::Path;

use super::adopt::ActiveProcess;
use super::{Inspector, Proxy};
use crate::files::{self, Files};
use crate::handover::{
    self, Firewall, FirewallChoice, FirewallError, HandoverChoice, HandoverError,
    HandoverObstacles, SelectedHandover, Strategy, SynAction, Window,
};
use crate::process::{find_managed, listening};
use crate::runtime::RuntimeSocket;

#[derive(Debug)]
pub(super) struct PreparedHandover {
    pub(super) choice: SelectedHandover,
    /// The firewall rules for the window, if the strategy uses any. They are inactive until the window is opened.
    pub(super) window: Option<Window>,
}

impl PreparedHandover {
    /// Stops holding or dropping new connections.
    pub(super) async fn close_window(&mut self) -> Result<(), FirewallError> {
        match &mut self.window {
            Some(window) => window.close().await,
            None => Ok(()),
        }
    }
}

impl Inspector {
    /// Returns the *obstacles*, which are the reasons why individual strategies cannot be used. `next_config` is the
    /// text of the new configuration, or `None` to check only the running configuration.
    pub(super) async fn handover_obstacles(&self, next_config: Option<&str>) -> HandoverObstacles {
        let settings = self.settings();
        let firewall_obstacle = handover::firewall_obstacle(settings.firewall);
        let running_config = self.files().read_config().ok().flatten();
        let texts = running_config.as_deref().into_iter().chain(next_config);
        let mut obstacles = HandoverObstacles {
            pass_fds: self.pass_fds_obstacle().await,
            reuse_port: texts.filter_map(reuse_port_obstacle).next(),
            migrate: handover::migration_obstacle(),
            hold_syn: firewall_obstacle.clone(),
            drop_syn: firewall_obstacle,
        };
        // The rest of this function applies only to *service mode*, in which a service manager such as systemd reloads
        // HAProxy.
        if !settings.process.is_service() {
            return obstacles;
        }
        obstacles.pass_fds = Some("HAProxy is started by the service, not by the agent".to_owned());
        obstacles.reuse_port = None;
        // In service mode, a firewall strategy must be requested explicitly.
        if settings.handover == HandoverChoice::Auto {
            let reason = "the service performs its own handover";
            obstacles.hold_syn = Some(reason.to_owned());
            obstacles.drop_syn = Some(reason.to_owned());
        }
        obstacles
    }

    /// Checks that the old process responds on its runtime socket, over which it would pass its listening sockets.
    async fn pass_fds_obstacle(&self) -> Option<String> {
        let Some(current) = self.live_process() else {
            return Some("HAProxy is not running".to_owned());
        };
        let response = RuntimeSocket::new(&current.socket).info().await;
        response.err().map(|error| with_causes(&error))
    }

    /// Describes how the next reload would hand over, for the node's status.
    pub(super) async fn next_handover(&self) -> String {
        if self.live_process().is_none() {
            return "not needed: HAProxy is not running".to_owned();
        }
        let obstacles = self.handover_obstacles(None).await;
        match handover::choose(self.settings().handover, &obstacles) {
            Ok(choice) => choice.to_string(),
            Err(error) => with_causes(&error),
        }
    }
}

impl Proxy {
    /// Chooses and prepares the handover from `old` to a process with the configuration text `next_config`. In `auto`
    /// mode, if a strategy cannot be prepared, the next best strategy is tried.
    ///
    /// `pass_fds_failure` is the reason why an earlier attempt to pass the sockets failed.
    pub(super) async fn prepare_handover(
        &self,
        old: &ActiveProcess,
        next_config: &str,
        pass_fds_failure: Option<String>,
    ) -> Result<PreparedHandover, HandoverError> {
        let requested = self.inspector.settings().handover;
        let mut obstacles = self.inspector.handover_obstacles(Some(next_config)).await;
        obstacles.pass_fds = pass_fds_failure.or(obstacles.pass_fds);
        loop {
            let choice = handover::choose(requested, &obstacles)?;
            match self.prepare_strategy(&choice, old).await {
                Ok(window) => return Ok(PreparedHandover { choice, window }),
                Err(error) if requested == HandoverChoice::Auto => {
                    let reason = with_causes(&error);
                    tracing::warn!(strategy = %choice.strategy, reason, "failed to prepare a handover strategy");
                    match error {
                        // This error can also come from `pass-fds`, which uses migration if possible but works without
                        // it. Therefore rule out `migrate`, rather than the chosen strategy.
                        HandoverError::Migrate(_) => {
                            obstacles.rule_out(Strategy::Migrate, reason);
                        }
                        _ => obstacles.rule_out(choice.strategy, reason),
                    }
                }
                Err(error) => return Err(error),
            }
        }
    }

    async fn prepare_strategy(
        &self,
        choice: &SelectedHandover,
        old: &ActiveProcess,
    ) -> Result<Option<Window>, HandoverError> {
        if choice.migrates {
            handover::enable_migration().map_err(HandoverError::Migrate)?;
        }
        match choice.strategy.syn_action() {
            Some(syn_action) => Ok(Some(self.prepare_window(syn_action, old).await?)),
            None => Ok(None),
        }
    }

    /// Installs inactive rules for the listeners of `old`, in the first permitted firewall that accepts them.
    async fn prepare_window(
        &self,
        syn_action: SynAction,
        old: &ActiveProcess,
    ) -> Result<Window, HandoverError> {
        let chain = handover::chain_name(&self.node().id);
        let sockets = listening(old.process).unwrap_or_default();
        let addresses: Vec<_> = sockets.iter().map(|socket| socket.address).collect();
        let mut first_error = None;
        for kind in self.inspector.settings().firewall.candidates() {
            if let Err(error) = mark_firewall(self.inspector.files(), *kind) {
                return Err(HandoverError::MarkerFile(error));
            }
            match Window::prepare(syn_action, *kind, &chain, &addresses).await {
                Ok(window) => return Ok(window),
                Err(error) => {
                    let reason = with_causes(&error);
                    tracing::warn!(
                        firewall = kind.as_str(),
                        reason,
                        "this firewall cannot hold or drop new connections"
                    );
                    first_error = first_error.or(Some(error));
                }
            }
        }
        // `first_error` is `None` only if there was no firewall to try.
        let unsupported = || FirewallError::Queue(std::io::ErrorKind::Unsupported.into());
        Err(first_error.unwrap_or_else(unsupported).into())
    }

    pub(super) async fn clean_up_firewall(&self) {
        let chain = handover::chain_name(&self.node().id);
        clean_up_firewall(self.inspector.files(), &chain).await;
    }
}

/// Records in the marker file that the firewall `kind` may contain handover rules.
fn mark_firewall(files: &Files, kind: FirewallChoice) -> Result<(), files::FileError> {
    let path = files.firewall_marker();
    let marked = files::read(&path)?.unwrap_or_default();
    if marked.lines().any(|line| line == kind.as_str()) {
        return Ok(());
    }
    files::write(&path, &format!("{marked}{}\n", kind.as_str()))
}

/// Removes the rules from every firewall that the marker file lists. A removal can fail, for example if another program
/// holds the firewall's lock. The rules then stay inactive, and the marker file is kept so that the next call retries.
pub(super) async fn clean_up_firewall(files: &Files, chain: &str) {
    let path = files.firewall_marker();
    let Ok(Some(marked)) = files::read(&path) else {
        return;
    };
    let mut is_clean = true;
    let kinds = [
        FirewallChoice::Iptables,
        FirewallChoice::IptablesLegacy,
        FirewallChoice::IptablesNft,
        FirewallChoice::Nft,
    ];
    for kind in kinds {
        // Older agents supported only iptables and wrote an empty marker.
        let is_marked_by_old_agent = marked.trim().is_empty() && kind == FirewallChoice::Iptables;
        if is_marked_by_old_agent || marked.lines().any(|line| line == kind.as_str()) {
            is_clean &= Firewall::remove(kind, chain).await;
        }
    }
    if is_clean {
        let _ = files::remove(&path);
    } else {
        tracing::warn!("could not yet remove inactive handover rules from the firewall");
    }
}

/// Enables socket migration if there are *strays*: surplus HAProxy processes, as left behind by an agent that died
/// during a handover. When the strays are stopped, migration moves their queued connections to the remaining process.
pub(super) fn enable_migration_for_strays(files: &Files, requested: HandoverChoice) {
    let may_migrate = matches!(requested, HandoverChoice::Auto | HandoverChoice::Migrate);
    if may_migrate && find_managed(files).len() > 1 {
        // This is best effort: the strays must be stopped even without migration.
        let _ = handover::enable_migration();
    }
}

/// Returns the reason why a process with the configuration `text` cannot share its ports with another process.
pub(super) fn reuse_port_obstacle(text: &str) -> Option<String> {
    let has_noreuseport = text
        .lines()
        .any(|line| line.split_whitespace().next() == Some("noreuseport"));
    has_noreuseport.then(|| "the configuration has noreuseport".to_owned())
}

/// Canonicalizes the directory part of `path`. The agent recognizes its HAProxy processes by the path of their
/// configuration file, so that path must always be spelled in the same way.
pub(super) fn canonicalize_parent(path: &Path) -> std::path::PathBuf {
    let dir = path.parent().and_then(|dir| dir.canonicalize().ok());
    match (dir, path.file_name()) {
        (Some(dir), Some(name)) => dir.join(name),
        _ => path.to_owned(),
    }
}
