//! Keeps the running process's servers, lists and certificates current while a configuration cannot be applied.

use std::sync::Arc;

use hafleet_model::Revision;

use super::adopt::ActiveProcess;
use super::apply::LastApply;
use super::runtime_apply::is_known_valid;
use super::{ApplyError, PlanError, Proxy, runtime_state};
use crate::plan::{self, AppliedConfig, RuntimeState};
use crate::render::RenderedConfig;
use crate::runtime::RuntimeSocket;

impl Proxy {
    /// Gives the running process the servers, maintenance and lists of `rendered`, if the last apply failed although the
    /// process already runs `revision`. For example, an upgraded agent renders other rules, and a file that the reload
    /// needs is missing.
    ///
    /// HAProxy's files stay unchanged, so call this again after a restart.
    ///
    /// # Errors
    /// Fails if HAProxy does not respond or rejects a command, or if the applied state cannot be written.
    pub async fn refresh_state(
        &mut self,
        rendered: &RenderedConfig,
        revision: Revision,
    ) -> Result<(), ApplyError> {
        // All candidates and local configurations share one revision, so it does not identify their spec.
        let is_due = !self.last_apply.is_complete() && revision != Revision::LOCAL;
        let current = self.inspector.live_process();
        let Some(current) = current.filter(|current| is_due && current.revision == Some(revision))
        else {
            return Ok(());
        };
        let Some(applied) = &current.applied else {
            return Ok(());
        };
        let socket = RuntimeSocket::new(&current.socket);
        let maps = runtime_state::maps(&socket, rendered, self.inspector.files()).await;
        let running = RuntimeState {
            maps: maps.map_err(PlanError::from)?,
            servers: socket.servers_state().await.map_err(PlanError::from)?,
            slow_starts: current.slow_starts.clone(),
            ..RuntimeState::unqueried(self.versions.running, None)
        };
        let steps = plan::refresh_steps(&running, applied, rendered);
        let sent = self.send_steps(&current, rendered, &steps).await;
        sent.map_err(PlanError::from)?;
        // A restart should use these servers too, but not the change that may have made the reload fail.
        if is_known_valid(&current, rendered) {
            self.last_apply = LastApply::Unsaved(Box::new(rendered.clone()));
        }
        let replaced = self.replace_outdated_files(&current, rendered).await;
        // Without this record, a restarted agent would take its own drains for manual ones, and keep them.
        let updated = applied.with_admin_states_of(rendered);
        if updated != **applied {
            self.record_refresh(current, revision, updated)?;
        }
        replaced.map_err(PlanError::from)?;
        Ok(())
    }

    /// Replaces the fleet's certificates in the running process with their newest versions, and returns their names.
    ///
    /// [`Self::apply`] also replaces certificates, but it does not run while the spec is rejected. This method keeps
    /// installing renewals during that time, so that HAProxy does not serve an expired certificate.
    ///
    /// # Errors
    /// Fails if HAProxy does not respond or rejects a certificate, or if the applied state cannot be written.
    /// Certificates replaced before the error remain in effect.
    pub async fn refresh_certificates(&mut self) -> Result<Vec<String>, ApplyError> {
        let current = self.current.borrow().clone();
        let Some(current) = current.filter(|current| current.process.is_alive()) else {
            return Ok(Vec::new());
        };
        let (Some(applied), Some(revision)) = (&current.applied, current.revision) else {
            return Ok(Vec::new());
        };
        let mut applied = AppliedConfig::clone(applied);
        let installed = self.inspector.certificates().installed();
        let socket = RuntimeSocket::new(&current.socket);
        let mut replaced_names = Vec::new();
        for certificate in installed.iter() {
            // Skip a certificate if the process does not use it, or already has this version.
            let applied_digest = applied.certificates.get_mut(certificate.path());
            let Some(applied_digest) =
                applied_digest.filter(|applied_digest| **applied_digest != certificate.digest())
            else {
                continue;
            };
            let replaced = socket.replace_certificate(certificate.path(), certificate.pem());
            replaced.await.map_err(PlanError::from)?;
            *applied_digest = certificate.digest();
            replaced_names.push(certificate.name().to_string());
        }
        if !replaced_names.is_empty() {
            self.record_refresh(current, revision, applied)?;
        }
        Ok(replaced_names)
    }

    fn record_refresh(
        &self,
        mut current: ActiveProcess,
        revision: Revision,
        applied: AppliedConfig,
    ) -> Result<(), ApplyError> {
        current.applied = Some(Arc::new(applied));
        if let Some(text) = self.inspector.files().read_config()? {
            self.persist_state(&current, revision, &text)?;
        }
        self.current.send_replace(Some(current));
        Ok(())
    }
}
