//! Detects what supervises an HAProxy, from its cgroup, its parent and its command line.

use std::ffi::{OsStr, OsString};
use std::fs;
use std::path::Path;

use super::option_value;
use crate::process::ProcessId;

const INIT_PID: u32 = 1;
const SHORT_CONTAINER_ID_LEN: usize = 12;

/// The entity that started an HAProxy and would restart it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Supervisor {
    /// A systemd unit, such as `haproxy.service`.
    Unit(String),
    /// A container runtime, with the container ID if it is known.
    Container(Option<String>),
    Agent,
    /// An init script, another supervisor, or a manual start.
    Unknown,
}

pub(super) fn detect_supervisor(process: ProcessId, arguments: &[OsString]) -> Supervisor {
    let cgroups = fs::read_to_string(format!("/proc/{}/cgroup", process.pid)).unwrap_or_default();
    if !process.shares_pid_namespace() {
        return Supervisor::Container(parse_container_id(&cgroups));
    }
    if is_started_by_agent(arguments) {
        return Supervisor::Agent;
    }
    match parse_unit(&cgroups) {
        // A process inherits its parent's cgroup. The unit may therefore belong to whatever started HAProxy, such as
        // another supervisor or a login session. It is HAProxy's own unit only if systemd is HAProxy's parent.
        Some(unit) if process.parent() == Some(INIT_PID) || is_main_process_of(&unit, process) => {
            Supervisor::Unit(unit)
        }
        _ => Supervisor::Unknown,
    }
}

/// Returns whether `unit` is a service and the parent of `process` is named systemd. That parent need not be PID 1.
fn is_main_process_of(unit: &str, process: ProcessId) -> bool {
    let parent = process.parent().and_then(ProcessId::of);
    let arguments = parent.map(ProcessId::command_line).unwrap_or_default();
    let name = arguments
        .first()
        .and_then(|argument| Path::new(argument).file_name());
    unit.ends_with(".service") && name == Some(OsStr::new("systemd"))
}

/// Recognises an agent's HAProxy by its PID file, which is named `haproxy-N.pid` and lies next to the configuration.
fn is_started_by_agent(arguments: &[OsString]) -> bool {
    let pid_file = option_value(arguments, "-p").map(Path::new);
    let config = option_value(arguments, "-f").map(Path::new);
    let (Some(pid_file), Some(config)) = (pid_file, config) else {
        return false;
    };
    let name = pid_file.file_name().and_then(OsStr::to_str);
    let number = name.and_then(|name| name.strip_prefix("haproxy-")?.strip_suffix(".pid"));
    let is_numbered = number.is_some_and(|number| number.parse::<u64>().is_ok());
    is_numbered && pid_file.parent() == config.parent()
}

/// Extracts the systemd service from the content of `/proc/PID/cgroup` (cgroups(7)).
fn parse_unit(cgroups: &str) -> Option<String> {
    let mut paths = cgroups
        .lines()
        .filter_map(|line| line.splitn(3, ':').nth(2));
    paths.find_map(|path| {
        let mut parts = path.rsplit('/');
        let unit = parts.find(|part| part.ends_with(".service"))?;
        Some(unit.to_owned())
    })
}

/// Extracts the short container ID from the content of `/proc/PID/cgroup`. The full ID is 64 hexadecimal digits,
/// surrounded by runtime-specific text.
fn parse_container_id(cgroups: &str) -> Option<String> {
    let mut parts = cgroups.split(['/', '-', '.', '\n']);
    let is_id = |part: &&str| part.len() == 64 && part.bytes().all(|byte| byte.is_ascii_hexdigit());
    parts
        .find(is_id)
        .map(|id| id.chars().take(SHORT_CONTAINER_ID_LEN).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn arguments(line: &str) -> Vec<OsString> {
        line.split(' ').map(OsString::from).collect()
    }

    #[test]
    fn unit_and_container_id_are_parsed_from_cgroup() {
        let unit = |text: &str| parse_unit(text).unwrap_or_default();
        assert_eq!(
            unit("0::/system.slice/haproxy.service\n"),
            "haproxy.service"
        );
        let legacy = "12:cpu:/\n1:name=systemd:/system.slice/haproxy@web.service\n";
        assert_eq!(unit(legacy), "haproxy@web.service");
        assert_eq!(unit("0::/user.slice/session-3.scope\n"), "");
        let id = "0123456789abcdef".repeat(4);
        for cgroups in [
            format!("0::/system.slice/docker-{id}.scope\n"),
            format!("4:memory:/docker/{id}\n"),
            format!("0::/machine.slice/libpod-{id}.scope/container\n"),
        ] {
            assert_eq!(
                parse_container_id(&cgroups).as_deref(),
                Some("0123456789ab")
            );
        }
        assert_eq!(parse_container_id("0::/\n"), None);
    }

    #[test]
    fn agent_command_line_is_distinguished_from_init_script() {
        let is_agent = |line: &str| is_started_by_agent(&arguments(line));
        assert!(is_agent(
            "haproxy -D -f /var/lib/hafleet/haproxy/haproxy.cfg -p /var/lib/hafleet/haproxy/haproxy-3.pid"
        ));
        assert!(!is_agent(
            "haproxy -D -f /etc/haproxy/haproxy.cfg -p /var/run/haproxy.pid"
        ));
    }
}
