//! `hafleet vrrp`: keepalived, and whether HAProxy serves. It works on when no agent runs.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;
use std::{fs, io};

use hafleet_dataplane::has_address;
use hafleet_haproxy::ProcessId;
use hafleet_haproxy::noted::{Answer, NotedHaproxy};
use hafleet_kit::{Backoff, file};
use rustix::process::Signal;
use tokio::process::{Child, Command};
use tokio::signal::unix::{SignalKind, signal};
use tokio::time::Instant;

use super::files::{Files, by_address, put};
use super::keepalived::SERVES;

/// How often files, addresses and HAProxy are looked at.
const ROUND: Duration = Duration::from_millis(250);
/// An HAProxy that is gone for less is being restarted.
const GONE_FOR: Duration = Duration::from_secs(1);
/// One that says nothing for less is busy.
const SILENT_FOR: Duration = Duration::from_secs(3);
/// A keepalived that has run for so long is started again at once when it ends: its addresses stay on the interface until then.
const PROVED: Duration = Duration::from_secs(3);
/// How long keepalived may take to give its addresses away.
const PARTING: Duration = Duration::from_secs(3);

/// Why addresses cannot move here.
#[derive(Debug, thiserror::Error)]
pub enum VrrpError {
    /// Another `hafleet vrrp` runs.
    #[error("another `hafleet agent vrrp` is already running for {0}; stop it first")]
    Runs(String),
    /// The log cannot be written as the agent's file says.
    #[error("{0}")]
    Log(String),
    /// A file cannot be used.
    #[error("{path}: {source}")]
    File {
        /// Which.
        path: String,
        /// What the system said.
        source: io::Error,
    },
    /// keepalived cannot be started.
    #[error("cannot start keepalived: {0}. Install it with `apt install keepalived`")]
    Keepalived(io::Error),
}

/// Runs keepalived while the spec has addresses that this machine can have, until a signal ends it.
///
/// # Errors
/// When it cannot.
pub async fn supervise(data_dir: &Path, haproxy_dir: &Path) -> Result<(), VrrpError> {
    let files = Files::of(data_dir);
    let unusable = |source| VrrpError::File {
        path: files.directory().display().to_string(),
        source,
    };
    let held = files.hold().map_err(|error| match error.kind() {
        io::ErrorKind::WouldBlock => VrrpError::Runs(files.directory().display().to_string()),
        _ => unusable(error),
    });
    let _held = held?;
    let mut stops = [SignalKind::terminate(), SignalKind::interrupt()].map(signal);
    let [Ok(terminate), Ok(interrupt)] = &mut stops else {
        return Err(unusable(io::Error::other("cannot install signal handlers")));
    };
    forget_places(&files).map_err(unusable)?;
    let mut keepalived = Keepalived::new(files.clone());
    keepalived.clear_up().await;
    let noted = NotedHaproxy::of(haproxy_dir);
    let ended = tokio::select! {
        ended = keepalived.look_after() => ended,
        () = watch_haproxy(&files, noted) => Ok(()),
        _ = terminate.recv() => Ok(()),
        _ = interrupt.recv() => Ok(()),
    };
    keepalived.end().await;
    ended
}

/// Who was first for an address may be so no more, once keepalived has been away: the node that has it now keeps it.
fn forget_places(files: &Files) -> io::Result<()> {
    for address in files.places() {
        let place = files.place(address);
        if !fs::read(&place)?.starts_with(b"-") {
            put(&place, super::keepalived::place(None, false))?;
        }
    }
    Ok(())
}

/// Has keepalived know whether HAProxy serves.
async fn watch_haproxy(files: &Files, mut haproxy: NotedHaproxy) {
    let mut last: Option<Instant> = None;
    loop {
        let patience = match haproxy.ask().await {
            Answer::Serves => {
                last = Some(Instant::now());
                GONE_FOR
            }
            Answer::Nothing => SILENT_FOR,
            Answer::Gone => GONE_FOR,
        };
        let serves = last.is_some_and(|last| last.elapsed() < patience);
        match put(&files.serves(), if serves { SERVES } else { "0\n" }) {
            Ok(true) => tracing::info!(serves, "HAProxy"),
            Ok(false) => {}
            Err(error) => tracing::error!(%error, "cannot write HAProxy's health for keepalived"),
        }
        tokio::time::sleep(ROUND).await;
    }
}

/// keepalived, as a child.
struct Keepalived {
    files: Files,
    /// The process, and the configuration that it has read last.
    running: Option<(Child, String)>,
    backoff: Backoff,
    /// When it was started last, and when it may be again.
    started: Instant,
    next_start: Instant,
    /// The addresses of the machine, with their times.
    held: BTreeMap<IpAddr, i64>,
}

impl Keepalived {
    fn new(files: Files) -> Self {
        Self {
            held: by_address(&files.held()),
            files,
            running: None,
            backoff: Backoff::new(ROUND, Duration::from_secs(10)),
            started: Instant::now(),
            next_start: Instant::now(),
        }
    }

    async fn look_after(&mut self) -> Result<(), VrrpError> {
        loop {
            let wanted = fs::read_to_string(self.files.configuration()).ok();
            match (&mut self.running, wanted) {
                (None, Some(wanted)) if Instant::now() >= self.next_start => {
                    self.clear_up().await;
                    let child = self.command().spawn().map_err(VrrpError::Keepalived)?;
                    self.running = Some((child, wanted));
                    self.started = Instant::now();
                }
                (Some((_, read)), Some(wanted)) if *read != wanted => {
                    read.clone_from(&wanted);
                    self.reload().await;
                }
                (Some(_), None) => self.end().await,
                _ => {}
            }
            self.note_held();
            let Some((child, _)) = &mut self.running else {
                tokio::time::sleep(ROUND).await;
                continue;
            };
            if let Ok(status) = tokio::time::timeout(ROUND, child.wait()).await {
                // Addresses that it has left on the interface go when the next one starts.
                tracing::error!(?status, "keepalived exited; restarting it");
                self.running = None;
                if self.started.elapsed() < PROVED {
                    self.next_start = Instant::now() + self.backoff.failed();
                } else {
                    self.backoff.reset();
                }
            }
        }
    }

    fn command(&self) -> Command {
        let [parent, child] = self.pid_files();
        let mut command = Command::new("keepalived");
        command
            .args(["--dont-fork", "--log-console", "--no-syslog", "--vrrp"])
            .arg("--use-file")
            .arg(self.files.configuration())
            .arg("--pid")
            .arg(parent)
            .arg("--vrrp_pid")
            .arg(child)
            .stdin(Stdio::null());
        command
    }

    /// Where its two processes write their ids.
    fn pid_files(&self) -> [PathBuf; 2] {
        ["keepalived.pid", "vrrp.pid"].map(|name| self.files.directory().join(name))
    }

    /// Has it read its file again. It would end over a faulty one, and leave its addresses on the interface.
    async fn reload(&self) {
        let mut test = self.command();
        let tested = test.arg("--config-test").status().await;
        match tested {
            Ok(status) if status.success() => {
                if let Some(process) = self.process() {
                    let _ = process.signal(Signal::HUP);
                }
            }
            _ => tracing::error!(
                "keepalived rejected the new configuration and keeps running with the previous one"
            ),
        }
    }

    fn process(&self) -> Option<ProcessId> {
        ProcessId::of(self.running.as_ref()?.0.id()?)
    }

    /// Has it give its addresses away.
    async fn end(&mut self) {
        if let Some(process) = self.process() {
            part_with(process).await;
        }
        self.running = None;
    }

    /// Ends what is left of an earlier one, and removes its pid files. keepalived does not start while any process has an id in there,
    /// as another program may after a boot.
    async fn clear_up(&self) {
        let configuration = self.files.configuration().into();
        for path in self.pid_files() {
            let former = fs::read_to_string(&path).ok();
            let former = former.and_then(|pid| ProcessId::of(pid.trim().parse().ok()?));
            if let Some(former) = former
                && former.command_line().contains(&configuration)
            {
                part_with(former).await;
            }
            // Mostly it is not there. If it stays, keepalived says so.
            let _ = file::remove(&path);
        }
    }

    /// Writes down which addresses the machine has, when that has changed.
    fn note_held(&mut self) {
        let now = jiff::Timestamp::now().as_millisecond();
        let there = self.files.places().into_iter();
        let there = there.filter(|address| has_address(*address));
        let held: BTreeMap<_, _> = there
            .map(|address| (address, self.held.get(&address).copied().unwrap_or(now)))
            .collect();
        let text = serde_json::to_string(&held).unwrap_or_default();
        if let Err(error) = put(&self.files.held(), &text) {
            tracing::error!(%error, "cannot record the VIPs that this machine holds");
        }
        self.held = held;
    }
}

async fn part_with(process: ProcessId) {
    let _ = process.signal(Signal::TERM);
    if tokio::time::timeout(PARTING, process.ended())
        .await
        .is_err()
    {
        let _ = process.signal(Signal::KILL);
    }
}
