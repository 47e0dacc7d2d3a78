//! Selects the HAProxy version for which a configuration is rendered.
//!
//! A package upgrade replaces the *installed* binary while the *running* process keeps its version. A configuration for
//! one version can be invalid for another, or behave differently. Every start therefore renders for the binary that it
//! is about to run.

use std::sync::Arc;

use hafleet_model::report::DataPlane;

use super::{ApplyError, Proxy};
use crate::binary::{Binary, BinaryError, Version};
use crate::render::{AddressFamilies, HaproxyPlatform, RenderedConfig};

#[derive(Debug, Clone, Copy)]
pub(super) struct Versions {
    pub(super) installed: Version,
    /// The version of the most recent active process.
    pub(super) running: Version,
    /// Whether a start runs the installed binary. A service may run another, for example in a container.
    pub(super) starts_installed: bool,
}

impl Versions {
    /// Returns the version that the next start runs.
    pub(super) fn next(self) -> Version {
        match self.starts_installed {
            true => self.installed,
            false => self.running,
        }
    }

    /// Returns the version to render for between starts. An upgrade thus waits for the next reload. A downgrade causes
    /// one, because the installed binary validates all changes, and may reject the running configuration.
    pub(super) fn between_starts(self) -> Version {
        self.running.min(self.next())
    }

    /// Returns whether the next start needs another configuration than the one for `version`.
    pub(super) fn is_outdated(self, version: Version) -> bool {
        let platform = |version| HaproxyPlatform::new(AddressFamilies::default(), Some(version));
        platform(version) != platform(self.next())
    }
}

impl Proxy {
    /// Returns the version of the most recent active process.
    pub fn running_version(&self) -> Version {
        self.versions.running
    }

    /// Returns whether HAProxy is stopped, and its last configuration is for another version than the agent would start.
    /// The caller should then apply a new rendering, and use [`Self::restore_last`] only if that is impossible.
    pub async fn needs_new_rendering(&mut self) -> bool {
        if self.inspector.live_process().is_some() || self.inspector.settings().process.is_service()
        {
            return false;
        }
        // The start reports an unusable binary.
        let _ = self.probe_binary().await;
        let last = self.last_applied_state();
        last.is_some_and(|state| self.versions.is_outdated(state.haproxy))
    }

    /// Returns the result of `render` for the next process, or `None` if `rendered` suits that process.
    pub(super) async fn render_for_start(
        &mut self,
        rendered: &RenderedConfig,
        render: impl FnOnce(Version) -> Result<RenderedConfig, String>,
    ) -> Result<Option<RenderedConfig>, ApplyError> {
        self.probe_binary().await?;
        let (versions, rendered_for) = (self.versions, rendered.haproxy_version);
        if !rendered_for.is_some_and(|version| versions.is_outdated(version)) {
            return Ok(None);
        }
        let version = versions.next();
        let result = render(version).map(Some);
        result.map_err(|reason| ApplyError::Render { version, reason })
    }

    /// Returns whether a usable binary has replaced the file that was last probed. The next start reports an unusable one.
    pub async fn detect_new_binary(&mut self) -> bool {
        self.binary.is_modified() && self.probe_binary().await.is_ok()
    }

    /// Detects whether the binary has been replaced. Fails if it is no longer usable.
    async fn probe_binary(&mut self) -> Result<(), BinaryError> {
        if let Some(binary) = self.binary.replacement().await? {
            let (from, to) = (&self.binary.full_version, &binary.full_version);
            tracing::info!(%from, %to, "the HAProxy binary has changed");
            self.versions.installed = binary.version;
            self.binary = Arc::new(binary);
            self.publish_versions();
        }
        Ok(())
    }

    /// Records that a new process is active.
    pub(super) fn record_started_version(&mut self) {
        self.versions.running = self.versions.next();
        self.publish_versions();
    }

    /// Records the version that the active process has reported, and adds it to `report` with the installed version.
    pub(super) fn report_versions(&mut self, report: &mut DataPlane, running: String) {
        let scan = self.host_scan.as_ref();
        self.versions.starts_installed = !self.inspector.settings().process.is_service()
            || scan.is_some_and(|scan| scan.runs_own_binary);
        self.versions.running = running.parse().unwrap_or(self.versions.running);
        self.publish_versions();
        let installed = &self.binary.full_version;
        let differs = self.versions.starts_installed && *installed != running;
        report.installed_version = differs.then(|| installed.clone());
        report.version = Some(running);
    }

    fn publish_versions(&self) {
        *self.inspector.shared.installation.lock() = Some(Installation {
            binary: Arc::clone(&self.binary),
            versions: self.versions,
        });
    }
}

/// What an [`super::Inspector`] knows about this node's HAProxy.
#[derive(Debug, Clone)]
pub(super) struct Installation {
    pub(super) binary: Arc<Binary>,
    pub(super) versions: Versions,
}

#[cfg(test)]
mod tests {
    use super::*;

    const OLD: Version = Version::new(3, 2, 9);
    const NEW: Version = Version::new(3, 4, 7);

    #[test]
    fn starts_target_the_binary_that_they_run() {
        for (running, installed, starts_installed, between_starts, next) in [
            (OLD, NEW, true, OLD, NEW),
            (NEW, OLD, true, OLD, OLD),
            (OLD, NEW, false, OLD, OLD),
            (NEW, OLD, false, NEW, NEW),
        ] {
            let versions = Versions {
                installed,
                running,
                starts_installed,
            };
            assert_eq!(versions.between_starts(), between_starts, "{versions:?}");
            assert_eq!(versions.next(), next, "{versions:?}");
            assert_eq!(versions.is_outdated(running), starts_installed);
        }
    }

    #[test]
    fn patch_release_keeps_the_configuration() {
        let versions = Versions {
            installed: Version::new(3, 2, 10),
            running: OLD,
            starts_installed: true,
        };
        assert!(!versions.is_outdated(OLD));
    }
}
