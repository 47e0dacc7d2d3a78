//! `hafleet adopt --undo`: restores the configuration that HAProxy had before hafleet adopted it, and stops the agent.

use std::collections::BTreeSet;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use anyhow::Context as _;
use hafleet_agent::Config;
use hafleet_haproxy::instances::HaproxyInstance;
use hafleet_haproxy::{ProcessMode, RenderedConfig};
use hafleet_kit::file;
use rustix::process::Signal;
use serde::Serialize;
use similar::{ChangeTag, TextDiff};
use tokio::signal::unix::{SignalKind, signal};

use super::args::AdoptArgs;
use super::files::strip_directories;
use super::record::AdoptionRecord;
use super::selection::format_ports;
use super::state_transfer::{StateTransfer, TemporaryEdit};
use super::{agent_config, format_date};
use crate::failure::{Exit, Failure};
use crate::print::{self, Printer};
use crate::{prompt, systemd};

/// The maximum number of configuration lines to list in the warning about lost changes.
const MAX_LOST_LINES: usize = 20;
const RELOAD_TIMEOUT: Duration = Duration::from_secs(15);
const POLL_INTERVAL: Duration = Duration::from_millis(20);

#[derive(Serialize)]
struct UndoReport {
    name: String,
    /// The lines that were added after the adoption and are now discarded.
    lost: Vec<String>,
}

/// Shows what the undo would discard, asks for confirmation, and reverts the adoption. If HAProxy fails to load its
/// original configuration, the undo is cancelled: the managed haproxy.cfg is written back, and the agent restarts.
pub(super) async fn run(
    args: &AdoptArgs,
    config: &Config,
    printer: Printer,
) -> Result<(), Failure> {
    let Some(record) = AdoptionRecord::read(&config.data_dir)? else {
        let message = "nothing to undo: no HAProxy was adopted on this machine";
        return Err(Failure::invalid(message));
    };
    if super::is_unmanaged_agent_running(config) {
        return Err(Failure::new(
            Exit::Refused,
            "the hafleet agent is running; stop and disable it first",
        ));
    }

    // The adoption concatenated all HAProxy configuration files into the first file, which the agent now manages.
    // `record.text` is that file's content directly after the adoption.
    let Some((managed_file, _)) = record.files.first() else {
        return Err(Failure::invalid("the adoption record lists no files"));
    };
    let current_config = std::fs::read_to_string(managed_file)
        .with_context(|| managed_file.display().to_string())?;
    let lost_lines = added_since_adoption(&record.text, &current_config);

    let haproxy = HaproxyInstance::find()
        .into_iter()
        .find(|candidate| candidate.reads(managed_file) && candidate.is_trusted());
    let original_config = record.original_config()?;
    // HAProxy would pause its listeners while it retries the bind.
    if let Some(haproxy) = &haproxy
        && let Some(port) = haproxy.conflicting_port(&original_config)
    {
        let message = format!(
            "nothing was changed: the original configuration binds port {port}; stop the program that now uses it"
        );
        return Err(Failure::new(Exit::Refused, message));
    }

    if printer.is_human_readable() {
        print::line(&format_undo_plan(&record, &lost_lines))?;
        if let Some(haproxy) = &haproxy
            && haproxy.admin_sockets(&original_config).is_empty()
            && let Some(servers) = StateTransfer::read(haproxy, &current_config)
                .await
                .changed_servers(&original_config)
        {
            print::line(&format!(
                "Drained, in maintenance or enabled at runtime: {servers}. The original configuration has no runtime socket with \
                 `level admin`, so these servers will receive traffic again unless they are configured as `disabled`."
            ))?;
        }
    }
    if !args.yes && !printer.can_prompt() {
        return Err(Failure::new(
            Exit::Refused,
            "nothing was changed; pass --yes to revert the adoption",
        ));
    }
    if !args.yes {
        prompt::confirm("Revert the adoption now?")?;
    }

    // An interruption would leave temporary edits behind, and lose the server states. The handlers stay installed.
    for kind in [
        SignalKind::interrupt(),
        SignalKind::terminate(),
        SignalKind::hangup(),
    ] {
        drop(signal(kind).map_err(anyhow::Error::from)?);
    }
    if systemd::is_booted() && systemd::unit_exists(systemd::AGENT_UNIT) {
        systemd::systemctl(&["disable", "--now", systemd::AGENT_UNIT])?;
    }
    let outcome = if let Some(haproxy) = haproxy {
        // The agent may have reloaded HAProxy until it stopped.
        let haproxy = haproxy.rediscover().unwrap_or(haproxy);
        let process_mode = config.haproxy.process();
        let reloaded = load_original(
            &record,
            managed_file,
            &original_config,
            &haproxy,
            &process_mode,
        )
        .await?;
        format!(
            "HAProxy is running{} with its original configuration.",
            format_ports(&reloaded)
        )
    } else {
        record.restore_files()?;
        "The original configuration is restored, but HAProxy is not running.".to_owned()
    };

    revert_agent_setup(&record, config).await?;
    AdoptionRecord::remove(&config.data_dir)?;
    let report = UndoReport {
        name: record.name,
        lost: lost_lines,
    };
    let agent_note = match systemd::is_booted() {
        true => " The hafleet agent is stopped and disabled.",
        false => "",
    };
    printer.print(&report, |_| {
        format!(
            "{outcome}{agent_note}\n{0} is still a \
             member of the fleet. An administrator can remove it: hafleet node remove {0}",
            config.node_id
        )
    })
}

/// Restores the original files and reloads HAProxy, which keeps its server states. Reinstates the adoption on failure.
async fn load_original(
    record: &AdoptionRecord,
    managed_file: &Path,
    original_config: &str,
    haproxy: &HaproxyInstance,
    process_mode: &ProcessMode,
) -> Result<HaproxyInstance, Failure> {
    let current_config = std::fs::read_to_string(managed_file)
        .with_context(|| managed_file.display().to_string())?;
    // If an earlier attempt was killed, `current_config` may no longer include the other files.
    let is_joined = !record.files.iter().skip(1).any(|(path, _)| path.exists());
    let states = match haproxy.admin_sockets(original_config).is_empty() {
        true => StateTransfer::default(),
        false => {
            StateTransfer::read(haproxy, &format!("{current_config}\n{original_config}")).await
        }
    };
    let mut edits = Vec::new();
    let result = async {
        record.restore_files()?;
        edits = states.write_to_files(record, original_config)?;
        reload(haproxy, process_mode).await
    }
    .await;
    // A reload command can fail, or be interrupted, after HAProxy has started its new process.
    match result.or_else(|failure| find_new_worker(haproxy).ok_or(failure)) {
        Ok(reloaded) => {
            states.restore(haproxy, original_config).await;
            edits.iter().try_for_each(TemporaryEdit::revert)?;
            Ok(reloaded)
        }
        Err(failure) => {
            match is_joined {
                true => reinstate_adoption(record, managed_file, &current_config)?,
                false => record.restore_files()?,
            }
            Err(failure)
        }
    }
}

fn reinstate_adoption(
    record: &AdoptionRecord,
    managed_file: &Path,
    config_text: &str,
) -> Result<(), Failure> {
    // `join_files` recreates the managed file only if there were several original files, so write the file explicitly
    // too. Despite its module name, `agent_config::write` can write any file, and it keeps the file's permissions.
    record.join_files(config_text)?;
    agent_config::write(managed_file, config_text)?;
    if systemd::is_booted() && systemd::unit_exists(systemd::AGENT_UNIT) {
        systemd::systemctl(&["enable", "--now", systemd::AGENT_UNIT])?;
    }
    Ok(())
}

/// Restores `agent.toml`. Removes the systemd drop-ins, files and symlink that were created for the adopted HAProxy.
async fn revert_agent_setup(record: &AdoptionRecord, config: &Config) -> Result<(), Failure> {
    let (agent_config_path, original_agent_config) = &record.agent_file;
    agent_config::write(agent_config_path, original_agent_config)?;
    if let Some(drop_in) = &record.drop_in {
        file::remove(drop_in).with_context(|| drop_in.display().to_string())?;
        systemd::restore_vrrp_user()?;
        systemd::systemctl(&["daemon-reload"])?;
    }
    let result = hafleet_agent::clear_adoption(config).await;
    result.map_err(anyhow::Error::from)?;
    if let Some(files_dir) = &config.haproxy.files_dir {
        file::remove_all(files_dir).with_context(|| files_dir.display().to_string())?;
    }
    record.remove_container_symlink()?;
    Ok(())
}

/// Returns the lines of `current` that were added since the adoption.
fn added_since_adoption(adopted: &str, current: &str) -> Vec<String> {
    // Skip the agent's header, which ends at the first blank line.
    let body = current
        .split_once("\n\n")
        .filter(|(header, _)| header.starts_with("# Generated by hafleet"));
    let body = body.map_or(current, |(_, body)| body);
    let diff = TextDiff::from_lines(adopted, body);
    let changes = diff.iter_all_changes();
    let inserted = changes.filter(|change| change.tag() == ChangeTag::Insert);
    // Ignore a line that has only moved or changed its whitespace. Also compare file paths without their directories,
    // because `adopt --merge` rewrites the paths to refer to the fleet's copies of the files.
    let collapse_whitespace = |line: &str| line.split_whitespace().collect::<Vec<_>>().join(" ");
    let normalize = |line: &str| collapse_whitespace(&strip_directories(line));
    // The limits of the stats sockets are not the user's changes.
    let mut limited = RenderedConfig::from_text(adopted, "");
    limited.limit_stats_sockets();
    let adopted_lines = adopted.lines().chain(limited.body().lines());
    let adopted_lines: BTreeSet<_> = adopted_lines.map(normalize).collect();
    let added = inserted.filter(|change| !adopted_lines.contains(&normalize(change.value())));
    let lines = added.map(|change| collapse_whitespace(change.value()));
    lines.filter(|line| !line.is_empty()).collect()
}

fn format_undo_plan(record: &AdoptionRecord, lost: &[String]) -> String {
    let names: Vec<_> = record
        .files
        .iter()
        .map(|(path, _)| path.display().to_string())
        .collect();
    let noun = match names.len() {
        1 => "backup",
        _ => "backups",
    };
    let mut text = format!(
        "{} will be restored from the {noun} of {}.",
        super::join_with_and(&names),
        format_date(record.at)
    );
    if !lost.is_empty() {
        text.push_str(" These later changes will be lost:");
        let visible = lost.iter().take(MAX_LOST_LINES);
        visible.for_each(|line| text.push_str(&format!("\n  {line}")));
        if lost.len() > MAX_LOST_LINES {
            let more = lost.len() - MAX_LOST_LINES;
            text.push_str(&format!("\n  and {more} more lines"));
        }
    }
    text
}

/// Reloads HAProxy and waits until a new worker is listening.
async fn reload(
    haproxy: &HaproxyInstance,
    process_mode: &ProcessMode,
) -> Result<HaproxyInstance, Failure> {
    match process_mode {
        ProcessMode::Systemd { unit } => systemd::systemctl(&["reload", unit])?,
        ProcessMode::Sysvinit { script } => {
            let status = Command::new(script).arg("reload").status();
            let status = status.with_context(|| script.display().to_string())?;
            if !status.success() {
                let message = format!("{} reload: {status}", script.display());
                return Err(Failure::new(Exit::Failed, message));
            }
        }
        _ => {
            // Without a service manager, SIGUSR2 makes HAProxy's master process reload.
            let signalled = haproxy.process.signal(Signal::USR2);
            signalled.context("cannot signal HAProxy's master process")?;
        }
    }
    let deadline = tokio::time::Instant::now() + RELOAD_TIMEOUT;
    loop {
        if let Some(reloaded) = find_new_worker(haproxy) {
            return Ok(reloaded);
        }
        if tokio::time::Instant::now() >= deadline {
            return Err(Failure::new(
                Exit::Failed,
                "HAProxy did not load its original configuration and keeps the current one; see its log",
            ));
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

fn find_new_worker(haproxy: &HaproxyInstance) -> Option<HaproxyInstance> {
    HaproxyInstance::find().into_iter().find(|candidate| {
        let has_same_config = candidate.files.first() == haproxy.files.first();
        has_same_config && candidate.worker != haproxy.worker && !candidate.ports().is_empty()
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lines_added_since_adoption_are_listed() {
        let adopted = "global\n  daemon\n\nbackend site\n  server a 192.0.2.1:80\n";
        let current =
            format!("# Generated by hafleet\nglobal\n  x\n\n{adopted}  server b 192.0.2.2:80\n");
        assert_eq!(
            added_since_adoption(adopted, &current),
            ["server b 192.0.2.2:80"]
        );
        assert!(added_since_adoption(adopted, adopted).is_empty());
        // ACL `a` is not listed, because only its directory changed. ACL `b` is listed, because its file name changed.
        let adopted_acls = "acl a src -f /x/a.lst\nacl b path,map(/x/b.map) -m found\n";
        let current_acls =
            "acl a src -f \"${M}/files/a.lst\"\nacl b path,map(\"'${M}/files/c.map'\") -m found\n";
        assert_eq!(
            added_since_adoption(adopted_acls, current_acls),
            [current_acls.lines().last().unwrap()]
        );
    }
}
