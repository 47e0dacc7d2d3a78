//! The section `issuer`: how the agent certifies new nodes.

use std::path::{Path, PathBuf};
use std::time::Duration;

use serde::Deserialize;

const MAX_VALID_DAYS: u32 = 365;

/// How an agent certifies others.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct IssuerConfig {
    certificate: Option<PathBuf>,
    key: Option<PathBuf>,
    /// Where it listens for new nodes.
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
    /// Certificate and key of an issuer that this node alone has; else the fleet's is used.
    pub fn own(&self) -> Option<[&Path; 2]> {
        let own = self.certificate.as_deref().zip(self.key.as_deref())?;
        Some(own.into())
    }

    /// How long the certificates of nodes are valid that it makes.
    pub fn valid_for(&self) -> Duration {
        Duration::from_secs(u64::from(self.valid_days) * 86_400)
    }

    /// Notes what is wrong for an agent that has the port `of_agent` for itself.
    pub(super) fn check(&self, of_agent: u16, faults: &mut Vec<String>) {
        if self.port == 0 || self.port == of_agent {
            faults.push(format!(
                "issuer.port: {} is not allowed; use a port from 1 to 65535 other than the agent's port",
                self.port
            ));
        }
        if !(1..=MAX_VALID_DAYS).contains(&self.valid_days) {
            faults.push(format!(
                "issuer.valid_days: {} is not allowed; use 1 to {MAX_VALID_DAYS}",
                self.valid_days
            ));
        }
        if self.certificate.is_some() != self.key.is_some() {
            let words =
                "issuer: set both certificate and key, or neither to use the fleet's intermediate CA";
            faults.push(words.to_owned());
        }
    }
}
