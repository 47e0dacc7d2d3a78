//! Enables `net.ipv4.tcp_migrate_req`, with which the kernel moves the pending connections of a closing listener to
//! another listener in the same `SO_REUSEPORT` group (Linux 5.14 and later; `Documentation/networking/ip-sysctl.rst`).
//! The sysctl also applies to IPv6.
//!
//! The agent never disables the sysctl again. If a handshake is in progress when the old listener closes, the kernel
//! migrates the connection only when the final ACK arrives. That can be a minute later, and the sysctl must still be
//! enabled then.
//!
//! The sysctl applies to the whole network namespace. Other programs that share ports therefore get migration too.

use std::fs;
use std::io::{self, Write as _};
use std::path::Path;

use hafleet_kit::file;

const SYSCTL_PATH: &str = "/proc/sys/net/ipv4/tcp_migrate_req";

/// Returns the reason why migration cannot be enabled, or `None` if it can be or already is.
pub(crate) fn obstacle() -> Option<String> {
    match fs::read_to_string(SYSCTL_PATH) {
        Ok(value) if value.trim() != "0" => None,
        // Test by opening the file, because access(2) ignores the capabilities that a non-root agent relies on.
        Ok(_) => file::open(Path::new(SYSCTL_PATH))
            .err()
            .map(|error| format!("net.ipv4.tcp_migrate_req is 0 and cannot be set: {error}")),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Some(
            "the kernel does not support net.ipv4.tcp_migrate_req (requires Linux 5.14)".to_owned(),
        ),
        Err(error) => Some(format!("net.ipv4.tcp_migrate_req cannot be read: {error}")),
    }
}

pub(crate) fn enable() -> io::Result<()> {
    if fs::read_to_string(SYSCTL_PATH)?.trim() != "0" {
        return Ok(());
    }
    file::open(Path::new(SYSCTL_PATH))?.write_all(b"1")?;
    tracing::info!("set net.ipv4.tcp_migrate_req to 1 for handovers");
    Ok(())
}
