//! Configures the agent for the existing HAProxy that `hafleet adopt` takes over: the `[haproxy]` section of
//! `agent.toml`, and the privileges of the agent's systemd unit.

use std::io::Write as _;
use std::path::Path;

use anyhow::Context as _;
use hafleet_agent::Config;
use hafleet_haproxy::ProcessMode;
use hafleet_kit::file;
use toml_edit::{DocumentMut, Item, Table, value};

use super::inspection::{HAPROXY_HOME, Inspection};
use crate::failure::Failure;

/// The `[haproxy]` keys that are removed before the new values are written. Their old values may describe another way
/// of running HAProxy, or name directories that do not survive a reboot.
const OBSOLETE_KEYS: [&str; 8] = [
    "binary",
    "unit",
    "script",
    "reload_command",
    "start_command",
    "master_socket",
    "secrets_dir",
    "files_dir",
];

/// Updates the `[haproxy]` section of the agent configuration `text`, preserving all other content and formatting.
pub(super) fn update_haproxy_section(
    text: &str,
    inspection: &Inspection,
) -> Result<String, Failure> {
    let mut document: DocumentMut = text.parse().map_err(Failure::invalid)?;
    let haproxy = document
        .entry("haproxy")
        .or_insert(Item::Table(Table::new()));
    let Some(haproxy) = haproxy.as_table_like_mut() else {
        return Err(Failure::invalid(
            "`haproxy` in the agent configuration must be a table",
        ));
    };
    for key in OBSOLETE_KEYS {
        haproxy.remove(key);
    }
    let path_value = |path: &Path| value(path.display().to_string());
    haproxy.insert("process", value(inspection.process_mode.as_str()));
    match &inspection.process_mode {
        ProcessMode::Systemd { unit } => drop(haproxy.insert("unit", value(unit))),
        ProcessMode::Sysvinit { script } => drop(haproxy.insert("script", path_value(script))),
        _ => {}
    }
    if let Some(first_file) = inspection.files.first() {
        haproxy.insert("config_file", path_value(first_file));
    }
    if let Some(socket) = &inspection.instance.master_socket {
        haproxy.insert("master_socket", path_value(socket));
    }
    if let Some(binary) = &inspection.binary {
        haproxy.insert("binary", path_value(binary));
    }
    if let Some(files_dir) = &inspection.files_dir.path {
        haproxy.insert("files_dir", path_value(files_dir));
    }
    // `runtime_dir` must survive a reboot. At boot, HAProxy needs this directory before the agent has started.
    haproxy.insert("runtime_dir", value(HAPROXY_HOME));
    Ok(document.to_string())
}

/// Parses `text` as an agent configuration. `Config::load` reads only files, so `text` is written to a temporary file.
/// Error messages name `path` instead of that file.
pub(super) fn parse(path: &Path, text: &str) -> Result<Config, Failure> {
    let mut temporary = tempfile::Builder::new()
        .suffix(".toml")
        .tempfile()
        .context("cannot create a temporary file")?;
    temporary
        .write_all(text.as_bytes())
        .context("cannot write a temporary file")?;
    Config::load(temporary.path()).map_err(|error| {
        let temporary = temporary.path().display().to_string();
        Failure::invalid(
            error
                .to_string()
                .replace(&temporary, &path.display().to_string()),
        )
    })
}

/// Replaces the content of `path`, preserving its owner and permissions.
pub(super) fn write(path: &Path, text: &str) -> Result<(), Failure> {
    let metadata = std::fs::metadata(path);
    let result = metadata.and_then(|metadata| file::write_like(path, text.as_bytes(), &metadata));
    Ok(result.with_context(|| path.display().to_string())?)
}

/// Returns a systemd drop-in that gives the agent's hardened unit more privileges. The agent needs them to manage
/// HAProxy's root-owned files, socket and service, and to switch to another user when it validates a configuration.
pub(super) fn privileges_drop_in(inspection: &Inspection) -> String {
    let directory = inspection.files.first().and_then(|path| path.parent());
    let directory = directory.unwrap_or(Path::new("/etc/haproxy"));
    let protect_home =
        match is_in_protected_home(directory) || references_protected_home(&inspection.text) {
            true => "ProtectHome=read-only\n",
            false => "",
        };
    format!(
        "# Written by `hafleet adopt`: the agent manages an HAProxy whose files, socket and service belong to root.\n[Service]\n\
         User=root\nGroup=root\n\
         CapabilityBoundingSet=CAP_SYS_PTRACE CAP_DAC_OVERRIDE CAP_DAC_READ_SEARCH CAP_CHOWN CAP_FOWNER CAP_KILL CAP_SETUID CAP_SETGID\n\
         SystemCallFilter=@chown @setuid\n{protect_home}ReadWritePaths={} {HAPROXY_HOME}\n\
         UnsetEnvironment=HAFLEET_AGENT_HAPROXY__RUNTIME_DIR HAFLEET_AGENT_HAPROXY__SECRETS_DIR\n",
        directory.display()
    )
}

/// Returns whether `path` is in a directory that `ProtectHome=` hides from the agent (systemd.exec(5)).
fn is_in_protected_home(path: &Path) -> bool {
    ["/home", "/root", "/run/user"]
        .iter()
        .any(|home| path.starts_with(home))
}

/// Returns whether the HAProxy configuration `text` references an existing path that `ProtectHome=` hides.
fn references_protected_home(text: &str) -> bool {
    let mut words = text.split(|c: char| c.is_whitespace() || "\"'(),".contains(c));
    words.any(|word| is_in_protected_home(Path::new(word)) && Path::new(word).exists())
}
