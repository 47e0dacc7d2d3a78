//! `hafleet adopt --undo`: restores HAProxy's original configuration and stops the agent.

use std::collections::{BTreeMap, BTreeSet};
use std::process::Command;
use std::time::Duration;

use anyhow::Context as _;
use hafleet_agent::Config;
use hafleet_haproxy::runtime::{AdminState, Command as Words};
use hafleet_haproxy::serving::Serving;
use hafleet_haproxy::{ProcessMode, RuntimeSocket};
use hafleet_kit::file;
use rustix::process::{Pid, Signal, kill_process};
use serde::Serialize;
use similar::{ChangeTag, TextDiff};

use super::args::AdoptArgs;
use super::files::without_places;
use super::record::Record;
use super::states::{States, text_of};
use super::which::on_ports;
use super::{date, setting};
use crate::failure::{Exit, Failure};
use crate::print::{self, Printer};
use crate::{question, systemd};

/// The maximum number of discarded lines to show.
const SHOWN: usize = 20;
/// The number of consecutive matching responses after which the old process is assumed to have stopped responding.
const AGREEING: usize = 5;
const RELOAD: Duration = Duration::from_secs(15);

/// The JSON output of `adopt --undo`.
#[derive(Serialize)]
struct Undone {
    name: String,
    /// The lines that were added after the adoption and are now discarded.
    lost: Vec<String>,
}

pub(super) async fn run(
    args: &AdoptArgs,
    config: &Config,
    printer: Printer,
) -> Result<(), Failure> {
    let Some(record) = Record::read(&config.data_dir)? else {
        return Err(Failure::invalid(
            "nothing to undo: no HAProxy was adopted on this machine",
        ));
    };
    if super::is_agent_left(config) {
        return Err(Failure::new(
            Exit::Refused,
            "the hafleet agent is running; stop and disable it first",
        ));
    }
    let Some((first, backup)) = record.files.first() else {
        return Err(Failure::invalid("the adoption record lists no files"));
    };
    let current = std::fs::read_to_string(first).with_context(|| first.display().to_string())?;
    let lost = later(&record.text, &current);
    let serving = Serving::find()
        .into_iter()
        .find(|candidate| candidate.reads(first) && candidate.is_haproxy());
    let servers = match &serving {
        Some(serving) => States::of(serving, &current).await,
        None => None,
    };
    let out_of_service = servers.as_ref().map(States::out_of_service);
    let out_of_service = out_of_service.unwrap_or_default();
    let original = text_of(backup);
    let lacks_socket = serving
        .as_ref()
        .is_some_and(|serving| !serving.can_be_asked(&original));
    if printer.is_for_people() {
        print::line(&announced(&record, &lost))?;
        if lacks_socket && !out_of_service.is_empty() {
            print::line(&format!(
                "Drained or in maintenance: {}. The original configuration has no runtime socket to \
                 restore these states, so these servers will receive traffic again unless they are \
                 configured as `disabled`.",
                super::listed(&out_of_service.keys().cloned().collect::<Vec<_>>())
            ))?;
        }
    }
    if !args.yes && !printer.can_ask() {
        return Err(Failure::new(
            Exit::Refused,
            "nothing was changed; pass --yes to revert the adoption",
        ));
    }
    if !args.yes {
        question::confirm("Revert the adoption now?")?;
    }
    if systemd::is_there() && systemd::has(systemd::AGENT) {
        systemd::order(&["disable", "--now", systemd::AGENT])?;
    }
    record.restore_files()?;
    let mut ports = String::new();
    if let Some(serving) = serving {
        match reload(&serving, &config.haproxy.process()).await {
            Ok(reloaded) => ports = on_ports(&reloaded),
            Err(failure) => {
                record.join_files(&current)?;
                setting::write(first, &current)?;
                if systemd::is_there() && systemd::has(systemd::AGENT) {
                    systemd::order(&["enable", "--now", systemd::AGENT])?;
                }
                return Err(failure);
            }
        }
        if !lacks_socket {
            keep_out_of_service(&original, &serving, out_of_service).await;
        }
    }
    let (path, text) = &record.agent_file;
    setting::write(path, text)?;
    if let Some(drop_in) = &record.drop_in {
        file::remove(drop_in).with_context(|| drop_in.display().to_string())?;
        systemd::vrrp_as_before()?;
        systemd::order(&["daemon-reload"])?;
    }
    let result = hafleet_agent::forget_taking_over(config).await;
    result.map_err(anyhow::Error::from)?;
    if let Some(files) = &config.haproxy.files_dir {
        file::remove_all(files).with_context(|| files.display().to_string())?;
    }
    record.remove_link()?;
    Record::remove(&config.data_dir)?;
    let report = Undone {
        name: record.name,
        lost,
    };
    let agent_note = match systemd::is_there() {
        true => " The hafleet agent is stopped and disabled.",
        false => "",
    };
    printer.answer(&report, |_| {
        format!(
            "HAProxy is running{ports} with its original configuration.{agent_note}\n{0} is still a \
             member of the fleet. An administrator can remove it: hafleet node remove {0}",
            config.node_id
        )
    })
}

/// Returns the lines of `current` that were added since the adoption.
fn later(adopted: &str, current: &str) -> Vec<String> {
    let body = current
        .split_once("\n\n")
        .filter(|(header, _)| header.starts_with("# Generated by hafleet"));
    let body = body.map_or(current, |(_, body)| body);
    let diff = TextDiff::from_lines(adopted, body);
    let changes = diff.iter_all_changes();
    let inserted = changes.filter(|change| change.tag() == ChangeTag::Insert);
    // Ignore lines that only moved, changed in whitespace, or now refer to the fleet's copy of the same file.
    let collapse_whitespace = |line: &str| line.split_whitespace().collect::<Vec<_>>().join(" ");
    let normalize = |line: &str| collapse_whitespace(&without_places(line));
    let adopted_lines: BTreeSet<_> = adopted.lines().map(normalize).collect();
    let added = inserted.filter(|change| !adopted_lines.contains(&normalize(change.value())));
    let lines = added.map(|change| collapse_whitespace(change.value()));
    lines.filter(|line| !line.is_empty()).collect()
}

fn announced(record: &Record, lost: &[String]) -> String {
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
        super::listed(&names),
        date(record.at)
    );
    if !lost.is_empty() {
        text.push_str(" These later changes will be lost:");
        let visible = lost.iter().take(SHOWN);
        visible.for_each(|line| text.push_str(&format!("\n  {line}")));
        if let Some(more) = lost.len().checked_sub(SHOWN).filter(|more| *more > 0) {
            text.push_str(&format!("\n  and {more} more lines"));
        }
    }
    text
}

/// Reloads HAProxy and waits until a new worker is listening.
async fn reload(serving: &Serving, process: &ProcessMode) -> Result<Serving, Failure> {
    match process {
        ProcessMode::Systemd { unit } => systemd::order(&["reload", unit])?,
        ProcessMode::Sysvinit { script } => {
            let status = Command::new(script).arg("reload").status();
            let status = status.with_context(|| script.display().to_string())?;
            if !status.success() {
                let message = format!("{} reload: {status}", script.display());
                return Err(Failure::new(Exit::Failed, message));
            }
        }
        _ => {
            let pid = i32::try_from(serving.process.pid)
                .ok()
                .and_then(Pid::from_raw);
            let result = pid.map(|pid| kill_process(pid, Signal::USR2));
            result.transpose().context("cannot signal HAProxy's master process")?;
        }
    }
    let deadline = tokio::time::Instant::now() + RELOAD;
    let find_new_worker = || {
        let mut candidates = Serving::find().into_iter();
        candidates.find(|candidate| {
            let has_same_config = candidate.files.first() == serving.files.first();
            has_same_config && candidate.worker != serving.worker && !candidate.ports().is_empty()
        })
    };
    loop {
        if let Some(reloaded) = find_new_worker() {
            return Ok(reloaded);
        }
        if tokio::time::Instant::now() >= deadline {
            return Err(Failure::new(
                Exit::Failed,
                "HAProxy did not load its original configuration and keeps the current one; see its log",
            ));
        }
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}

/// Restores the drain and maintenance states in `desired`, which a reload without hafleet loses.
///
/// The old process may still respond on the socket for a moment, so the states are reapplied until
/// [`REQUIRED_CONFIRMATIONS`] consecutive responses match.
async fn keep_out_of_service(text: &str, serving: &Serving, desired: BTreeMap<String, AdminState>) {
    let deadline = tokio::time::Instant::now() + RELOAD;
    let mut confirmations = 0;
    while !desired.is_empty() && confirmations < AGREEING && tokio::time::Instant::now() < deadline {
        let Some(socket) = serving.answering(text).await else {
            break;
        };
        let actual = States::told(&socket).await.unwrap_or_default();
        let actual = actual.out_of_service();
        let mismatched = desired.iter();
        let mismatched = mismatched.filter(|(server, state)| actual.get(*server) != Some(*state));
        let mismatched: Vec<_> = mismatched.collect();
        confirmations = if mismatched.is_empty() { confirmations + 1 } else { 0 };
        for (server, state) in mismatched {
            if let Err(error) = set(&socket, server, state.as_str()).await {
                print::note(&format!(
                    "cannot restore the state of {server}, which may receive traffic again: {error}"
                ));
                return;
            }
        }
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    if confirmations < AGREEING && !desired.is_empty() {
        let names: Vec<_> = desired.into_keys().collect();
        print::note(&format!(
            "could not confirm the drain or maintenance state of {}; check it manually",
            super::listed(&names)
        ));
    }
}

async fn set(socket: &RuntimeSocket, server: &str, state: &str) -> Result<(), anyhow::Error> {
    let command = Words::new(&["set", "server", server, "state", state])?;
    Ok(socket.tell(&command).await?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lines_added_since_adoption_are_listed() {
        let adopted = "global\n  daemon\n\nbackend site\n  server a 192.0.2.1:80\n";
        let current =
            format!("# Generated by hafleet\nglobal\n  x\n\n{adopted}  server b 192.0.2.2:80\n");
        assert_eq!(later(adopted, &current), ["server b 192.0.2.2:80"]);
        assert!(later(adopted, adopted).is_empty());
        let local_paths = "acl a src -f /x/a.lst\nacl b path,map(/x/b.map) -m found\n";
        let fleet_paths =
            "acl a src -f \"${M}/files/a.lst\"\nacl b path,map(\"'${M}/files/c.map'\") -m found\n";
        assert_eq!(later(local_paths, fleet_paths), [fleet_paths.lines().last().unwrap()]);
    }
}
