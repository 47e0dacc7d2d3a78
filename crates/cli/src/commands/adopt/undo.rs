//! `hafleet adopt --undo`: HAProxy gets its own configuration back, and the agent ends.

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

/// How many lines are shown that go with the configuration that HAProxy has now.
const SHOWN: usize = 20;
/// So many answers in a row are taken for those of the new process alone.
const AGREEING: usize = 5;
/// How long a reload may take.
const RELOAD: Duration = Duration::from_secs(15);

/// What was given back.
#[derive(Serialize)]
struct Undone {
    name: String,
    /// The lines that came after the takeover, and that are not in force any more.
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
    let Some((first, copy)) = record.files.first() else {
        return Err(Failure::invalid("the adoption record lists no files"));
    };
    let now = std::fs::read_to_string(first).with_context(|| first.display().to_string())?;
    let lost = later(&record.text, &now);
    let serving = Serving::find()
        .into_iter()
        .find(|one| one.reads(first) && one.is_haproxy());
    let servers = match &serving {
        Some(serving) => States::of(serving, &now).await,
        None => None,
    };
    let out = servers.as_ref().map(States::out_of_service);
    let out = out.unwrap_or_default();
    let own = text_of(copy);
    let is_deaf = serving
        .as_ref()
        .is_some_and(|serving| !serving.can_be_asked(&own));
    if printer.is_for_people() {
        print::line(&announced(&record, &lost))?;
        if is_deaf && !out.is_empty() {
            print::line(&format!(
                "Drained or in maintenance: {}. The original configuration has no runtime socket to \
                 restore these states, so these servers will receive traffic again unless they are \
                 configured as `disabled`.",
                super::listed(&out.keys().cloned().collect::<Vec<_>>())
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
            Ok(serves) => ports = on_ports(&serves),
            Err(failure) => {
                record.join_files(&now)?;
                setting::write(first, &now)?;
                if systemd::is_there() && systemd::has(systemd::AGENT) {
                    systemd::order(&["enable", "--now", systemd::AGENT])?;
                }
                return Err(failure);
            }
        }
        if !is_deaf {
            keep_out_of_service(&own, &serving, out).await;
        }
    }
    let (path, text) = &record.agent_file;
    setting::write(path, text)?;
    if let Some(drop_in) = &record.drop_in {
        file::remove(drop_in).with_context(|| drop_in.display().to_string())?;
        systemd::vrrp_as_before()?;
        systemd::order(&["daemon-reload"])?;
    }
    let forgotten = hafleet_agent::forget_taking_over(config).await;
    forgotten.map_err(anyhow::Error::from)?;
    if let Some(files) = &config.haproxy.files_dir {
        file::remove_all(files).with_context(|| files.display().to_string())?;
    }
    record.remove_link()?;
    Record::remove(&config.data_dir)?;
    let undone = Undone {
        name: record.name,
        lost,
    };
    let agent = match systemd::is_there() {
        true => " The hafleet agent is stopped and disabled.",
        false => "",
    };
    printer.answer(&undone, |_| {
        format!(
            "HAProxy is running{ports} with its original configuration.{agent}\n{0} is still a \
             member of the fleet. An administrator can remove it: hafleet node remove {0}",
            config.node_id
        )
    })
}

/// What `now` has that the text of the takeover did not, a line each.
fn later(adopted: &str, now: &str) -> Vec<String> {
    let body = now
        .split_once("\n\n")
        .filter(|(head, _)| head.starts_with("# Generated by hafleet"));
    let body = body.map_or(now, |(_, body)| body);
    let diff = TextDiff::from_lines(adopted, body);
    let changes = diff.iter_all_changes();
    let inserted = changes.filter(|change| change.tag() == ChangeTag::Insert);
    // A line that only stands somewhere else, is written with other blanks, or names the same file of the fleet, is none.
    let plain = |line: &str| line.split_whitespace().collect::<Vec<_>>().join(" ");
    let meant = |line: &str| plain(&without_places(line));
    let before: BTreeSet<_> = adopted.lines().map(meant).collect();
    let later = inserted.filter(|change| !before.contains(&meant(change.value())));
    let lines = later.map(|change| plain(change.value()));
    lines.filter(|line| !line.is_empty()).collect()
}

fn announced(record: &Record, lost: &[String]) -> String {
    let names: Vec<_> = record
        .files
        .iter()
        .map(|(path, _)| path.display().to_string())
        .collect();
    let verb = match names.len() {
        1 => "backup",
        _ => "backups",
    };
    let mut text = format!(
        "{} will be restored from the {verb} of {}.",
        super::listed(&names),
        date(record.at)
    );
    if !lost.is_empty() {
        text.push_str(" These later changes will be lost:");
        let shown = lost.iter().take(SHOWN);
        shown.for_each(|line| text.push_str(&format!("\n  {line}")));
        if let Some(more) = lost.len().checked_sub(SHOWN).filter(|more| *more > 0) {
            text.push_str(&format!("\n  and {more} more lines"));
        }
    }
    text
}

/// Has HAProxy read its file again, and waits until another process serves.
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
            let told = pid.map(|pid| kill_process(pid, Signal::USR2));
            told.transpose().context("cannot signal HAProxy's master process")?;
        }
    }
    let end = tokio::time::Instant::now() + RELOAD;
    let another = || {
        let mut found = Serving::find().into_iter();
        found.find(|one| {
            let is_same = one.files.first() == serving.files.first();
            is_same && one.worker != serving.worker && !one.ports().is_empty()
        })
    };
    loop {
        if let Some(serves) = another() {
            return Ok(serves);
        }
        if tokio::time::Instant::now() >= end {
            return Err(Failure::new(
                Exit::Failed,
                "HAProxy did not load its original configuration and keeps the current one; see its log",
            ));
        }
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}

/// What a reload forgets without hafleet: the servers `out` stay out of service. The old process may still answer for a moment, so it
/// is told until all answers agree.
async fn keep_out_of_service(text: &str, serving: &Serving, out: BTreeMap<String, AdminState>) {
    let end = tokio::time::Instant::now() + RELOAD;
    let mut agreeing = 0;
    while !out.is_empty() && agreeing < AGREEING && tokio::time::Instant::now() < end {
        let Some(socket) = serving.answering(text).await else {
            break;
        };
        let now = States::told(&socket).await.unwrap_or_default();
        let now = now.out_of_service();
        let others = out.iter();
        let others = others.filter(|(server, state)| now.get(*server) != Some(*state));
        let others: Vec<_> = others.collect();
        agreeing = if others.is_empty() { agreeing + 1 } else { 0 };
        for (server, state) in others {
            if let Err(error) = set(&socket, server, state.as_str()).await {
                print::note(&format!(
                    "cannot restore the state of {server}, which may receive traffic again: {error}"
                ));
                return;
            }
        }
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    if agreeing < AGREEING && !out.is_empty() {
        let names: Vec<_> = out.into_keys().collect();
        print::note(&format!(
            "could not confirm the drain or maintenance state of {}; check it manually",
            super::listed(&names)
        ));
    }
}

async fn set(socket: &RuntimeSocket, server: &str, state: &str) -> Result<(), anyhow::Error> {
    let words = Words::new(&["set", "server", server, "state", state])?;
    Ok(socket.tell(&words).await?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_came_later_is_named() {
        let adopted = "global\n  daemon\n\nbackend site\n  server a 192.0.2.1:80\n";
        let now =
            format!("# Generated by hafleet\nglobal\n  x\n\n{adopted}  server b 192.0.2.2:80\n");
        assert_eq!(later(adopted, &now), ["server b 192.0.2.2:80"]);
        assert!(later(adopted, adopted).is_empty());
        let own = "acl a src -f /x/a.lst\nacl b path,map(/x/b.map) -m found\n";
        let fleets =
            "acl a src -f \"${M}/files/a.lst\"\nacl b path,map(\"'${M}/files/c.map'\") -m found\n";
        assert_eq!(later(own, fleets), [fleets.lines().last().unwrap()]);
    }
}
