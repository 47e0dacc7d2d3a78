//! Which process: its id and when it started.

use std::ffi::OsString;
use std::fs;
use std::io::{self, Read as _};
use std::os::fd::OwnedFd;
use std::os::unix::ffi::OsStringExt as _;
use std::os::unix::process::ExitStatusExt as _;
use std::path::Path;
use std::process::ExitStatus;

use rustix::process::{Pid, PidfdFlags, Signal, WaitOptions};
use serde::{Deserialize, Serialize};
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;

use super::ListeningSocket;

/// A process, told apart from a later one with the same id by its start time.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct ProcessId {
    /// The process id.
    pub pid: u32,
    /// When it started, in clock ticks since the machine did (field 22 of `/proc/PID/stat`, proc(5)).
    pub started: u64,
}

impl ProcessId {
    /// The process that has `pid` now; none when there is none, or only its remains.
    pub fn of(pid: u32) -> Option<Self> {
        let stat = Stat::of(pid)?;
        let started = stat.started;
        (!stat.is_over()).then_some(Self { pid, started })
    }

    /// Whether it still runs.
    pub fn is_alive(self) -> bool {
        Self::of(self.pid) == Some(self)
    }

    /// Ends when the process does, at once if it has already (`pidfd_open(2)`). Never where the kernel cannot say it, so that
    /// whoever waits has to look now and then all the same. Cancel-safe.
    pub async fn ended(self) {
        let Some(pid) = as_pid(self.pid) else {
            return;
        };
        let opened = rustix::process::pidfd_open(pid, PidfdFlags::empty());
        let watched = opened.map_err(io::Error::from).and_then(readiness);
        // The descriptor is of the process that has the id now; only then is it known to be the right one.
        if !self.is_alive() {
            return;
        }
        match watched {
            Ok(watched) => drop(watched.readable().await),
            Err(_) => std::future::pending().await,
        }
    }

    /// Takes its remains away once it has ended, where it is the agent's child, and tells how it ended: HAProxy's daemons become
    /// that ([`adopt_daemons`]). Only for a process that is known to be such a daemon; the remains of others belong to whoever
    /// waits for them.
    pub(crate) fn take_remains(self) -> Option<ExitStatus> {
        let stat = Stat::of(self.pid)?;
        if !stat.is_over() || stat.started != self.started {
            return None;
        }
        let pid = as_pid(self.pid)?;
        let waited = rustix::process::waitpid(Some(pid), WaitOptions::NOHANG);
        let (_, status) = waited.ok()??;
        Some(ExitStatus::from_raw(status.as_raw()))
    }

    /// Whether a signal has stopped it (SIGSTOP), so that it does nothing until another has it go on (SIGCONT).
    pub(crate) fn is_stopped(self) -> bool {
        let stat = Stat::of(self.pid);
        stat.is_some_and(|stat| stat.started == self.started && matches!(stat.state, 'T' | 't'))
    }

    /// Sends `signal`; whether the process was there to get it. A process that took over the id does not get it.
    ///
    /// # Errors
    /// When the system does not let us signal it.
    pub fn signal(self, signal: Signal) -> io::Result<bool> {
        let Some(pid) = as_pid(self.pid) else {
            return Ok(false);
        };
        // The descriptor holds on to the process that has the id now; only then is it known to be the right one.
        let sent = match rustix::process::pidfd_open(pid, PidfdFlags::empty()) {
            Ok(_) if !self.is_alive() => return Ok(false),
            Ok(descriptor) => rustix::process::pidfd_send_signal(descriptor, signal),
            Err(rustix::io::Errno::SRCH) => return Ok(false),
            Err(_) if !self.is_alive() => return Ok(false),
            Err(_) => rustix::process::kill_process(pid, signal),
        };
        match sent {
            Ok(()) => Ok(true),
            Err(rustix::io::Errno::SRCH) => Ok(false),
            Err(error) => Err(error.into()),
        }
    }

    /// Whose rights it has (its effective user id); none when it is gone.
    pub(crate) fn user(self) -> Option<u32> {
        let status = fs::read_to_string(format!("/proc/{}/status", self.pid)).ok()?;
        let line = status.lines().find_map(|line| line.strip_prefix("Uid:"))?;
        let uid = line.split_whitespace().nth(1)?.parse().ok()?;
        self.is_alive().then_some(uid)
    }

    /// Whether it was started as the program at `path` of this machine.
    pub(crate) fn runs(self, path: &Path) -> bool {
        let words = self.command_line();
        words.first().is_some_and(|word| Path::new(word) == path) && self.shares("mnt")
    }

    /// The TCP sockets on which it listens; none where the system does not let us look.
    pub fn listeners(self) -> Vec<ListeningSocket> {
        super::listening(self).unwrap_or_default()
    }

    /// Whether it holds any of `sockets` still, be it that it pauses them while another process tries to listen.
    pub fn holds(self, sockets: &[ListeningSocket]) -> bool {
        super::still_open(self, sockets)
    }

    /// The words of its command line; none when it is gone.
    pub fn command_line(self) -> Vec<OsString> {
        let bytes = fs::read(format!("/proc/{}/cmdline", self.pid)).unwrap_or_default();
        if !self.is_alive() {
            return Vec::new();
        }
        let words = bytes.split(|byte| *byte == 0);
        words
            .filter(|word| !word.is_empty())
            .map(|word| OsString::from_vec(word.to_vec()))
            .collect()
    }
}

/// All processes that run.
pub(crate) fn all() -> impl Iterator<Item = ProcessId> {
    let entries = fs::read_dir("/proc").into_iter().flatten().flatten();
    let ids = entries.filter_map(|entry| entry.file_name().to_str()?.parse().ok());
    ids.filter_map(ProcessId::of)
}

/// A descriptor that tells when it can be read.
#[allow(
    deprecated,
    reason = "the replacement is unsafe; an owned descriptor upholds its contract"
)]
fn readiness(descriptor: OwnedFd) -> io::Result<AsyncFd<OwnedFd>> {
    AsyncFd::with_interest(descriptor, Interest::READABLE)
}

/// What `/proc/PID/stat` says (proc(5)).
struct Stat {
    state: char,
    parent: u32,
    session: u32,
    threads: u32,
    started: u64,
}

impl Stat {
    fn of(pid: u32) -> Option<Self> {
        let mut file = fs::File::open(format!("/proc/{pid}/stat")).ok()?;
        // This is asked often, and the whole line comes at once.
        let mut text = [0; 1024];
        let length = file.read(&mut text).ok()?;
        let text = String::from_utf8_lossy(text.get(..length)?);
        // The command's name may hold anything, also `)`.
        let (_, fields) = text.rsplit_once(") ")?;
        let mut fields = fields.split_whitespace();
        Some(Self {
            state: fields.next()?.chars().next()?,
            parent: fields.next()?.parse().ok()?,
            session: fields.nth(1)?.parse().ok()?,
            threads: fields.nth(13)?.parse().ok()?,
            started: fields.nth(1)?.parse().ok()?,
        })
    }

    /// Whether the process has ended, so that only its remains are there. While one of its threads is there, so are its sockets.
    fn is_over(&self) -> bool {
        match self.state {
            'Z' => self.threads <= 1,
            state => matches!(state, 'X' | 'x'),
        }
    }
}

/// Has daemons that this process starts become its children, so that it learns how they end. When this process ends, they go on.
pub(crate) fn adopt_daemons() {
    if let Err(error) = rustix::process::set_child_subreaper(Some(rustix::process::getpid())) {
        tracing::warn!(%error, "failed to become a subreaper; HAProxy's exit status will be unknown");
    }
}

/// Takes away the remains of daemons, and of what they have started, that became this process's children. Those of `but` stay,
/// and so do those of commands, which are in this process's own session and for which somebody waits.
pub(crate) fn take_remains_of_daemons(but: Option<ProcessId>) {
    let Some(own) = Stat::of(std::process::id()) else {
        return;
    };
    let entries = fs::read_dir("/proc").into_iter().flatten().flatten();
    for pid in entries.filter_map(|entry| entry.file_name().to_str()?.parse().ok()) {
        let is_ours = |stat: &Stat| {
            stat.parent == std::process::id() && stat.session != own.session && stat.is_over()
        };
        if let Some(stat) = Stat::of(pid).filter(is_ours) {
            let started = stat.started;
            let ended = ProcessId { pid, started };
            if Some(ended) != but {
                ended.take_remains();
            }
        }
    }
}

fn as_pid(pid: u32) -> Option<Pid> {
    Pid::from_raw(i32::try_from(pid).ok()?)
}

#[cfg(test)]
mod tests {
    use std::process::Command;

    use super::*;

    #[test]
    fn a_process_is_known_until_it_ends() {
        let mut child = Command::new("sleep").arg("60").spawn().unwrap();
        let process = ProcessId::of(child.id()).unwrap();
        assert!(process.is_alive());
        let later = ProcessId {
            started: process.started + 1,
            ..process
        };
        assert!(!later.is_alive());
        assert!(
            !later.signal(Signal::KILL).unwrap(),
            "a different process with the same PID is not signalled"
        );
        assert!(process.is_alive());
        assert!(process.signal(Signal::KILL).unwrap());
        child.wait().unwrap();
        assert!(!process.is_alive());
        assert!(!process.signal(Signal::KILL).unwrap());
    }

    #[tokio::test]
    async fn its_end_is_noticed() {
        let mut child = Command::new("sleep").arg("60").spawn().unwrap();
        let process = ProcessId::of(child.id()).unwrap();
        let mut ended = std::pin::pin!(process.ended());
        let soon = std::time::Duration::from_millis(20);
        assert!(tokio::time::timeout(soon, &mut ended).await.is_err());
        assert!(process.signal(Signal::KILL).unwrap());
        let late = std::time::Duration::from_secs(10);
        tokio::time::timeout(late, &mut ended).await.unwrap();
        // Its remains are no process any more, nor is what comes after it under its id.
        tokio::time::timeout(late, process.ended()).await.unwrap();
        child.wait().unwrap();
        tokio::time::timeout(late, process.ended()).await.unwrap();
    }

    #[test]
    fn one_that_a_signal_has_stopped_is_told_from_one_that_runs() {
        let mut child = Command::new("sleep").arg("60").spawn().unwrap();
        let process = ProcessId::of(child.id()).unwrap();
        let becomes = |stopped| {
            (0..500).any(|_| {
                std::thread::sleep(std::time::Duration::from_millis(10));
                process.is_stopped() == stopped
            })
        };
        assert!(!process.is_stopped());
        assert!(process.signal(Signal::STOP).unwrap());
        assert!(becomes(true));
        assert!(process.signal(Signal::CONT).unwrap());
        assert!(becomes(false));
        child.kill().unwrap();
        child.wait().unwrap();
    }

    #[test]
    fn the_command_line_is_read() {
        let me = ProcessId::of(std::process::id()).unwrap();
        assert!(!me.command_line().is_empty());
        assert_eq!(ProcessId::of(u32::MAX), None);
    }
}
