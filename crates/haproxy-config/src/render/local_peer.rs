//! The *local peer*: a `peers` section through which an old HAProxy process sends its rate-limit counters to the new
//! process during a reload (Configuration Manual, section 3.5).

use hafleet_model::Spec;

use super::HaproxyPlatform;
use super::lines::Lines;

/// The name of the section.
pub(super) const SECTION: &str = "hafleet:local";
/// The file name of the peer's socket, in the directory of the Runtime API sockets. The old process connects to the
/// address in its own configuration, so all processes use the same path.
pub const PEER_SOCKET: &str = "peer.sock";
/// The environment variable that holds the socket's path. The prelude sets it.
pub(super) const SOCKET_VAR: &str = "HAFLEET_PEER";
/// The environment variable that holds the UID of the socket's owner, or -1 to leave the owner unchanged.
pub(super) const OWNER_VAR: &str = "HAFLEET_PEER_UID";

pub(super) fn is_needed(spec: &Spec, platform: HaproxyPlatform) -> bool {
    let mut raw = spec.global.raw.iter().chain(&spec.raw);
    let conflicts = |text: &String| {
        // `unix-bind prefix` would move the socket to a directory that does not exist.
        text.contains("unix-bind")
            // The user's tables may hold sessions, which matter more than counters.
            || (platform.syncs_one_peers_section && has_other_section(text))
    };
    spec.rate_limits().next().is_some() && !raw.any(conflicts)
}

/// Returns whether the configuration `text` contains a `peers` section that the user has written.
pub(super) fn has_other_section(text: &str) -> bool {
    let mut lines = text.lines().map(str::split_whitespace);
    lines.any(|mut words| words.next() == Some("peers") && words.next() != Some(SECTION))
}

/// Writes the section. It must follow the top-level `raw`, because HAProxy rejects `localpeer` after a `peers` section.
pub(super) fn write_section(lines: &mut Lines, platform: HaproxyPlatform) {
    let path = "frontends";
    lines.section(path, "peers").literal(SECTION).end();
    let bind = r#"bind "unix@${HAFLEET_PEER}" mode 600 uid "${HAFLEET_PEER_UID}""#;
    lines.line(path, bind).end();
    // HAProxy sets this variable to its own peer name, which the user's `peers` sections may rely on. Version 3.2
    // sets it only after a first parsing pass, which warns about an empty argument but does not use the value.
    let server = match platform.supports_variable_defaults {
        true => r#"server "${HAPROXY_LOCALPEER-unset}""#,
        false => r#"server "${HAPROXY_LOCALPEER}""#,
    };
    lines.line(path, server).end();
}
