//! What the agent is told about the HAProxy that it looks after from now on: the part `haproxy` of its file, and rights.

use std::io::Write as _;
use std::path::Path;

use anyhow::Context as _;
use hafleet_agent::Config;
use hafleet_haproxy::ProcessMode;
use hafleet_kit::file;
use toml_edit::{DocumentMut, Item, Table, value};

use super::look::{HOME, Look};
use crate::failure::Failure;

/// Keys that belong to other ways of starting HAProxy, or to directories that are gone after a boot.
const OTHERS: [&str; 8] = [
    "binary",
    "unit",
    "script",
    "reload_command",
    "start_command",
    "master_socket",
    "secrets_dir",
    "files_dir",
];

/// The agent's file `text` for the HAProxy of `look`. All else in it stays as it was written.
pub(super) fn with_haproxy(text: &str, look: &Look) -> Result<String, Failure> {
    let mut file: DocumentMut = text.parse().map_err(Failure::invalid)?;
    let haproxy = file.entry("haproxy").or_insert(Item::Table(Table::new()));
    let Some(haproxy) = haproxy.as_table_like_mut() else {
        return Err(Failure::invalid(
            "`haproxy` in the agent configuration must be a table",
        ));
    };
    for key in OTHERS {
        haproxy.remove(key);
    }
    let shown = |path: &Path| value(path.display().to_string());
    haproxy.insert("process", value(look.process.as_str()));
    match &look.process {
        ProcessMode::Systemd { unit } => drop(haproxy.insert("unit", value(unit))),
        ProcessMode::Sysvinit { script } => drop(haproxy.insert("script", shown(script))),
        _ => {}
    }
    if let Some(first) = look.files.first() {
        haproxy.insert("config_file", shown(first));
    }
    if let Some(socket) = &look.serving.master_socket {
        haproxy.insert("master_socket", shown(socket));
    }
    if let Some(binary) = &look.binary {
        haproxy.insert("binary", shown(binary));
    }
    if let Some(files) = &look.places.files {
        haproxy.insert("files_dir", shown(files));
    }
    // On disk: HAProxy starts before the agent after a boot, and needs the directory then.
    haproxy.insert("runtime_dir", value(HOME));
    Ok(file.to_string())
}

/// What the file at `path` would mean if it were `text`.
pub(super) fn read(path: &Path, text: &str) -> Result<Config, Failure> {
    let mut trial = tempfile::Builder::new()
        .suffix(".toml")
        .tempfile()
        .context("cannot create a temporary file")?;
    trial
        .write_all(text.as_bytes())
        .context("cannot write a temporary file")?;
    Config::load(trial.path()).map_err(|error| {
        let trial = trial.path().display().to_string();
        Failure::invalid(
            error
                .to_string()
                .replace(&trial, &path.display().to_string()),
        )
    })
}

/// Writes the agent's file, for whom it was readable before.
pub(super) fn write(path: &Path, text: &str) -> Result<(), Failure> {
    let before = std::fs::metadata(path);
    let written = before.and_then(|before| file::write_like(path, text.as_bytes(), &before));
    Ok(written.with_context(|| path.display().to_string())?)
}

/// What the agent's unit needs where it confines the agent: HAProxy's files, socket and service are root's, and what it checks it reads
/// as somebody else.
pub(super) fn rights(look: &Look) -> String {
    let directory = look.files.first().and_then(|path| path.parent());
    let directory = directory.unwrap_or(Path::new("/etc/haproxy"));
    let homes = match is_in_homes(directory) || names_homes(&look.text) {
        true => "ProtectHome=read-only\n",
        false => "",
    };
    format!(
        "# Written by `hafleet adopt`: the agent looks after an HAProxy whose files, socket and service are root's.\n[Service]\n\
         User=root\nGroup=root\n\
         CapabilityBoundingSet=CAP_SYS_PTRACE CAP_DAC_OVERRIDE CAP_DAC_READ_SEARCH CAP_CHOWN CAP_FOWNER CAP_KILL CAP_SETUID CAP_SETGID\n\
         SystemCallFilter=@chown @setuid\n{homes}ReadWritePaths={} {HOME}\n\
         UnsetEnvironment=HAFLEET_AGENT_HAPROXY__RUNTIME_DIR HAFLEET_AGENT_HAPROXY__SECRETS_DIR\n",
        directory.display()
    )
}

/// Whether `path` is where the agent's unit finds nothing (`ProtectHome=`, systemd.exec(5)).
fn is_in_homes(path: &Path) -> bool {
    ["/home", "/root", "/run/user"]
        .iter()
        .any(|home| path.starts_with(home))
}

/// Whether the configuration `text` names something that is there.
fn names_homes(text: &str) -> bool {
    let mut words = text.split(|c: char| c.is_whitespace() || "\"'(),".contains(c));
    words.any(|word| is_in_homes(Path::new(word)) && Path::new(word).exists())
}
