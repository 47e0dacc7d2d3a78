//! Updates the certificates of the running process without applying a new configuration.

use std::sync::Arc;

use super::{ApplyError, PlanError, Proxy};
use crate::plan::AppliedConfig;
use crate::runtime::RuntimeSocket;

impl Proxy {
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
        let Some(mut current) = current.filter(|current| current.process.is_alive()) else {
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
        if replaced_names.is_empty() {
            return Ok(replaced_names);
        }
        current.applied = Some(Arc::new(applied));
        if let Some(text) = self.inspector.files().read_config()? {
            self.persist_state(&current, revision, &text)?;
        }
        self.current.send_replace(Some(current));
        Ok(replaced_names)
    }
}
