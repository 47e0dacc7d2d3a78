//! The results of HAProxy's health checks, as far as discovery needs them to decide when old servers may leave.

use std::collections::BTreeMap;
use std::net::SocketAddr;

/// The check results by backend name. A backend is absent if its results are unknown.
pub type Checks = BTreeMap<String, BackendChecks>;

/// The check result of each server of a backend, including its static servers.
pub type BackendChecks = BTreeMap<SocketAddr, CheckState>;

/// The variants are ordered from worst to best.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum CheckState {
    /// The server has failed its last check, or is out of service.
    Failing,
    /// The server has not failed, but this HAProxy process has not checked it yet, or its weight is 0.
    Unproven,
    /// The server is in service, and has passed its last check or has no check.
    Passing,
}

impl CheckState {
    /// Interprets three columns of HAProxy's statistics (Management Guide, section 9.1).
    pub fn from_statistics(status: &str, check_status: &str, weight: u64) -> Self {
        let passing = if weight > 0 {
            Self::Passing
        } else {
            Self::Unproven
        };
        // HAProxy prefixes the result with `* ` while the next check is running.
        match (
            status.starts_with("UP"),
            check_status.trim_start_matches("* "),
        ) {
            (true, "L4OK" | "L6OK" | "L7OK" | "PROCOK") => passing,
            (true, "INI" | "UNK" | "") => Self::Unproven,
            _ if status == "no check" => passing,
            _ => Self::Failing,
        }
    }
}

/// Returns whether the server at `address` is known to pass its check.
pub(crate) fn is_passing(checks: Option<&BackendChecks>, address: SocketAddr) -> bool {
    checks.and_then(|checks| checks.get(&address)) == Some(&CheckState::Passing)
}
