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
    /// The server is in service, but this HAProxy process has not checked it yet.
    Untested,
    /// The server is in service, and has passed its last check or has no check.
    Passing,
}

impl CheckState {
    /// Interprets the columns `status` and `check_status` of HAProxy's statistics (Management Guide, section 9.1).
    pub fn from_statistics(status: &str, check_status: &str) -> Self {
        // HAProxy prefixes the result with `* ` while the next check is running.
        match (
            status.starts_with("UP"),
            check_status.trim_start_matches("* "),
        ) {
            (true, "L4OK" | "L6OK" | "L7OK" | "PROCOK") => Self::Passing,
            (true, "INI" | "UNK" | "") => Self::Untested,
            _ if status == "no check" => Self::Passing,
            _ => Self::Failing,
        }
    }
}

/// Returns whether the server at `address` is known to pass its check.
pub(crate) fn is_passing(checks: Option<&BackendChecks>, address: SocketAddr) -> bool {
    checks.and_then(|checks| checks.get(&address)) == Some(&CheckState::Passing)
}
