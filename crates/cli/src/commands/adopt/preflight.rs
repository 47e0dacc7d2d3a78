//! Preflight checks that run before `hafleet adopt` takes over a running HAProxy. They report two kinds of message.
//! A *blocker* prevents the adoption and includes a remedy. A *remark* is shown before the confirmation prompt.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use hafleet_haproxy::ProcessMode;
use hafleet_haproxy::instances::{HaproxyInstance, SocketDirProblem, Supervisor};
use hafleet_haproxy::render::{BLOCKLIST_DENY_RULES, BLOCKLIST_MAP};
use hafleet_haproxy::text::{is_section_keyword, split};
use hafleet_kit::Account;

use super::inspection::HAPROXY_HOME;
use super::server_states::read_lossy;
use crate::spec_file::SpecFile;
use crate::systemd;

/// HAProxy's init script on machines without systemd.
const INIT_SCRIPT: &str = "/etc/init.d/haproxy";
/// Daemons that generate HAProxy's configuration.
const CONFIG_DAEMONS: [&str; 3] = ["dataplaneapi", "confd", "consul-template"];
/// Configuration management tools, which identify themselves in a file's header comment.
const CONFIG_MANAGERS: [&str; 4] = ["Puppet", "Ansible", "Salt", "Chef"];
/// The tolerance for comparing a file's modification time with a process's start time. Both are imprecise.
const TIMESTAMP_TOLERANCE: Duration = Duration::from_millis(50);

/// Determines how to reload HAProxy, and adds a blocker if it cannot be reloaded.
pub(super) fn detect_process_mode(
    instance: &HaproxyInstance,
    blockers: &mut Vec<String>,
) -> ProcessMode {
    match &instance.supervisor {
        Supervisor::Unit(unit) if systemd::is_booted() => {
            if systemd::property(unit, "NeedDaemonReload") == "yes" {
                blockers.push(format!(
                    "{unit} has changed on disk, and systemd has not reloaded it: systemctl daemon-reload"
                ));
            }
            if systemd::property(unit, "CanReload") == "yes" {
                return ProcessMode::Systemd { unit: unit.clone() };
            }
        }
        // Without systemd, use the init script. The exception is HAProxy with a master process, which gets a signal.
        Supervisor::Unit(_) | Supervisor::Unknown
            if !instance.has_master && Path::new(INIT_SCRIPT).exists() && !systemd::is_booted() =>
        {
            let script = INIT_SCRIPT.into();
            return ProcessMode::Sysvinit { script };
        }
        _ => {}
    }
    // The remaining option is to reload HAProxy with a signal, which requires a master process.
    if !instance.has_master {
        blockers.push(
            "HAProxy has no master process and no reload command, and a restart would drop all \
             connections.\n    Start it with `haproxy -W`"
                .to_owned(),
        );
    }
    ProcessMode::Signal
}

/// Returns whether a reload starts the new process as root, even if the current process has dropped its privileges.
pub(super) fn starts_as_root(instance: &HaproxyInstance, process_mode: &ProcessMode) -> bool {
    // A master process starts the new worker itself, so a reload cannot regain privileges. Without a master process,
    // the service manager starts the new process and determines its user.
    !instance.has_master
        && match process_mode {
            ProcessMode::Systemd { unit } => {
                // A unit without `User` runs as root.
                ["", "0", "root"].contains(&&*systemd::property(unit, "User"))
            }
            ProcessMode::Sysvinit { .. } => true,
            _ => false,
        }
}

/// Checks that HAProxy can create hafleet's runtime socket in [`HAPROXY_HOME`].
pub(super) fn check_socket_dir(instance: &HaproxyInstance, blockers: &mut Vec<String>) {
    let Some(problem) = instance.socket_dir_problem(Path::new(HAPROXY_HOME)) else {
        return;
    };
    let user_name = |uid: u32| {
        let mut accounts = Account::all().into_iter();
        let account = accounts.find(|account| account.uid == uid);
        account.map_or_else(|| uid.to_string(), |account| account.name)
    };
    let user = user_name(instance.user);
    let (reason, remedy) = match problem {
        SocketDirProblem::Missing => (
            format!("{HAPROXY_HOME} does not exist for HAProxy"),
            format!("install -d -o {user} {HAPROXY_HOME}"),
        ),
        SocketDirProblem::OwnedBy(owner) => (
            format!(
                "HAProxy runs as {user}, but {HAPROXY_HOME} belongs to {}",
                user_name(owner)
            ),
            format!("chown {user} {HAPROXY_HOME}"),
        ),
        SocketDirProblem::NotShared => (
            format!("HAProxy sees {HAPROXY_HOME} as read-only, or as a different directory"),
            match &instance.supervisor {
                Supervisor::Unit(unit) => {
                    format!(
                        "Add `ReadWritePaths={HAPROXY_HOME}` to the unit: systemctl edit {unit}"
                    )
                }
                _ => "Configure its process manager to allow writes to that directory".to_owned(),
            },
        ),
    };
    let remedy = match instance.container {
        Some(_) => {
            format!("Start the container with a directory at that path that {user} can write to")
        }
        None => remedy,
    };
    blockers.push(format!(
        "{reason}; hafleet's runtime socket must be created there.\n    {remedy}"
    ));
}

/// Checks for configuration changes that HAProxy has not loaded, which the adoption would activate.
pub(super) fn check_unloaded_changes(
    instance: &HaproxyInstance,
    files: &[PathBuf],
    process_mode: &ProcessMode,
    blockers: &mut Vec<String>,
) {
    let reload_command = match process_mode {
        ProcessMode::Systemd { unit } => format!("systemctl reload {unit}"),
        ProcessMode::Sysvinit { script } => format!("{} reload", script.display()),
        _ => format!("kill -USR2 {}", instance.process.pid),
    };
    let Some(started_at) = instance
        .worker
        .age()
        .and_then(|age| SystemTime::now().checked_sub(age))
    else {
        return;
    };
    for file in files {
        let modified = fs::metadata(file).and_then(|metadata| metadata.modified());
        if modified.is_ok_and(|modified| modified > started_at + TIMESTAMP_TOLERANCE) {
            blockers.push(format!(
                "{} was modified after HAProxy last loaded it.\n    To apply the change: {reload_command}. \
                 To discard it, revert the file and reload",
                file.display()
            ));
        }
    }
}

/// Adds a blocker if a `program` section runs the Data Plane API. Adds remarks on how a reload affects connections.
pub(super) fn check_directives(
    text: &str,
    file: &SpecFile,
    blockers: &mut Vec<String>,
    remarks: &mut Vec<String>,
) {
    let (mut has_hard_stop, mut has_idle_close, mut has_http_mode) = (false, false, false);
    // The line number and name of the current section, if it is a `program` section.
    let mut program_section = None;
    for (index, line) in text.lines().enumerate() {
        let words = split(line);
        let words: Vec<_> = words.iter().map(String::as_str).collect();
        match words.as_slice() {
            ["program", name] => program_section = Some((index + 1, (*name).to_owned())),
            ["command", command, ..] if command.ends_with("dataplaneapi") => {
                if let Some((line, name)) = &program_section {
                    let diagnostic = hafleet_model::spec::Diagnostic::new(
                        "haproxy_cfg",
                        format!(
                            "line {line}: `program {name}` starts the Data Plane API, which also writes this file"
                        ),
                    );
                    blockers.push(format!(
                        "{}.\n    Remove that section and reload",
                        file.format_diagnostic(&diagnostic)
                    ));
                }
            }
            ["hard-stop-after", ..] => has_hard_stop = true,
            ["option", "idle-close-on-response"] => has_idle_close = true,
            ["mode", "http"] => has_http_mode = true,
            [first, ..] if is_section_keyword(first) => program_section = None,
            _ => {}
        }
    }
    // Without `option idle-close-on-response`, a reload may close an idle connection just as a client reuses it.
    remarks.push(match has_http_mode && !has_idle_close {
        true => "The reload drops no new connections. A keep-alive client may have to retry one request."
            .to_owned(),
        false => "The reload drops no connections.".to_owned(),
    });
    if !has_hard_stop {
        remarks.push(
            "`hard-stop-after` is not set, so after a reload the old process runs until its last client disconnects.".to_owned(),
        );
    }
}

/// Returns a message for the user if the configuration `text` does not enforce the blocklist. The message shows the
/// rule to add for each mode (`http` or `tcp`) that the configuration uses.
pub(super) fn missing_block_rule_note(text: &str) -> Option<String> {
    let lines: Vec<_> = text.lines().map(split).collect();
    if lines
        .iter()
        .flatten()
        .any(|word| word.contains(BLOCKLIST_MAP))
    {
        return None;
    }
    let has_mode = |mode: &str| lines.iter().any(|words| *words == ["mode", mode]);
    let [http_rule, tcp_rule] = BLOCKLIST_DENY_RULES;
    // HAProxy's default mode is tcp.
    let rules = match (has_mode("http"), has_mode("tcp")) {
        (true, true) => format!("{http_rule}  # in mode http\n  {tcp_rule}  # in mode tcp"),
        (true, false) => http_rule.to_owned(),
        (false, _) => tcp_rule.to_owned(),
    };
    Some(format!(
        "`hafleet block add` has no effect until you add this rule to each frontend in the spec, before other rules:\n  {rules}"
    ))
}

/// Checks for other programs that write the configuration and would conflict with hafleet.
pub(super) fn check_other_writers(
    instance: &HaproxyInstance,
    files: &[PathBuf],
    blockers: &mut Vec<String>,
    remarks: &mut Vec<String>,
) {
    for file in files {
        if let Some(manager) = detect_config_manager(&read_lossy(file)) {
            remarks.push(format!(
                "{manager} manages {}, according to its header. Remove the file from {manager} \
                 first, or {manager} and hafleet will keep overwriting each other and reloading \
                 HAProxy.",
                file.display()
            ));
        }
    }
    remarks.extend(instance.directories.iter().map(|directory| {
        format!(
            "HAProxy loads every *.cfg in {}, but hafleet does not track files that are added there \
             later. Change the fleet's spec instead.",
            directory.display()
        )
    }));
    let process_names = running_process_names();
    for name in process_names
        .iter()
        .filter(|name| CONFIG_DAEMONS.contains(&name.as_str()))
    {
        match name.as_str() {
            "dataplaneapi" => blockers.push(
                "the Data Plane API is running and also writes HAProxy's configuration.\n    Stop \
                 it, and migrate its clients to hafleet"
                    .to_owned(),
            ),
            _ => remarks.push(format!(
                "{name} is running. If it writes HAProxy's configuration, stop it first, or it will \
                 conflict with hafleet."
            )),
        }
    }
}

fn running_process_names() -> Vec<String> {
    let entries = fs::read_dir("/proc").into_iter().flatten().flatten();
    let process_names =
        entries.filter_map(|entry| fs::read_to_string(entry.path().join("comm")).ok());
    let mut process_names: Vec<_> = process_names.map(|name| name.trim().to_owned()).collect();
    process_names.sort();
    process_names.dedup();
    process_names
}

/// Detects a configuration manager from a header comment such as `# This file is managed by Puppet`.
fn detect_config_manager(text: &str) -> Option<&'static str> {
    let header = text.lines().map(str::trim);
    let header = header.take_while(|line| line.is_empty() || line.starts_with('#'));
    let header = header.collect::<Vec<_>>().join(" ").to_ascii_lowercase();
    // Match prefixes, so that "salt" finds "SaltStack".
    let mentions = |word: &str| {
        let mut words = header.split(|c: char| !c.is_ascii_alphanumeric());
        words.any(|candidate| candidate.starts_with(word))
    };
    let says_managed = ["managed", "generated", "autogenerated", "maintained"]
        .iter()
        .any(|word| mentions(word));
    if !says_managed {
        return None;
    }
    let mut managers = CONFIG_MANAGERS.into_iter();
    managers.find(|manager| mentions(&manager.to_ascii_lowercase()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn config_manager_is_detected_from_the_header() {
        for (header, manager) in [
            (
                "# This file is managed by Puppet. Changes will be lost.\n",
                Some("Puppet"),
            ),
            ("\n#\n# Ansible managed\n", Some("Ansible")),
            ("# Dynamically generated by Chef for lb1\n", Some("Chef")),
            ("# File managed by SaltStack\n", Some("Salt")),
            ("# Ask the chef\n", None),
            ("global\n# managed by Puppet\n", None),
        ] {
            assert_eq!(
                detect_config_manager(&format!("{header}global\n")),
                manager,
                "{header}"
            );
        }
    }
}
