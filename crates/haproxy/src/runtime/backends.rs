//! Runtime API commands for dynamic backends (Management Guide, section 9.3).

use std::collections::BTreeSet;

use super::patterns::reject_if_invalid;
use super::{Command, RuntimeError, RuntimeSocket};

impl RuntimeSocket {
    /// Returns the names of all backends (`show backend`).
    ///
    /// # Errors
    /// Fails if HAProxy is unreachable, does not respond in time or rejects the command.
    pub async fn backends(&self) -> Result<BTreeSet<String>, RuntimeError> {
        let reply = self.query(&Command::from_static("show backend")).await?;
        let names = reply.lines().filter(|line| !line.starts_with('#'));
        let names = names.filter(|line| !line.is_empty());
        Ok(names.map(str::to_owned).collect())
    }

    /// Deletes the `backends` that have no servers or requests left, and returns those that still exist.
    pub(crate) async fn delete_backends(
        &self,
        backends: BTreeSet<String>,
    ) -> Result<BTreeSet<String>, RuntimeError> {
        if backends.is_empty() {
            return Ok(backends);
        }
        for name in &backends {
            // Ignore the reply, which can include messages about other backends. Check with `show backend` instead.
            let delete = reject_if_invalid(Command::new(&["del", "backend", name]))?;
            self.query(&delete).await?;
        }
        let existing = self.backends().await?;
        Ok(&backends & &existing)
    }
}
