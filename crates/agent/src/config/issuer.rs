//! The `[issuer]` section, which configures how the agent issues node certificates.

use std::path::{Path, PathBuf};
use std::time::Duration;

use serde::Deserialize;

const MAX_VALID_DAYS: u32 = 365;
const SECONDS_PER_DAY: u64 = 86_400;

/// The settings of this node's intermediate CA, and of the join listener, where new nodes request their certificates.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct IssuerConfig {
    certificate: Option<PathBuf>,
    key: Option<PathBuf>,
    /// The port of the join listener.
    pub port: u16,
    valid_days: u32,
}

impl Default for IssuerConfig {
    fn default() -> Self {
        Self {
            certificate: None,
            key: None,
            port: 7441,
            valid_days: 30,
        }
    }
}

impl IssuerConfig {
    /// Returns the certificate and key paths of this node's own intermediate CA, or `None` to use the fleet's CA.
    pub fn local_ca_files(&self) -> Option<[&Path; 2]> {
        let files = self.certificate.as_deref().zip(self.key.as_deref())?;
        Some(files.into())
    }

    /// Returns the validity period of issued node certificates.
    pub fn valid_for(&self) -> Duration {
        Duration::from_secs(u64::from(self.valid_days) * SECONDS_PER_DAY)
    }

    pub(super) fn check(&self, agent_port: u16, errors: &mut Vec<String>) {
        if self.port == 0 || self.port == agent_port {
            errors.push(format!(
                "issuer.port: {} is not allowed; use a port from 1 to 65535 other than the agent's port",
                self.port
            ));
        }
        if !(1..=MAX_VALID_DAYS).contains(&self.valid_days) {
            errors.push(format!(
                "issuer.valid_days: {} is not allowed; use 1 to {MAX_VALID_DAYS}",
                self.valid_days
            ));
        }
        if self.certificate.is_some() != self.key.is_some() {
            let message = "issuer: set both certificate and key, or neither to use the fleet's intermediate CA";
            errors.push(message.to_owned());
        }
    }
}
