//! Identifies and signals processes in a way that is safe against PID reuse.

use std::ffi::OsString;
use std::fs;
use std::io::{self, Read as _};
use std::os::fd::OwnedFd;
use std::os::unix::ffi::OsStringExt as _;
use std::os::unix::process::ExitStatusExt as _;
use std::path::Path;
use std::process::ExitStatus;
use std::sync::Arc;

use parking_lot::Mutex;
use rustix::event::{PollFd, PollFlags, Timespec};
use rustix::process::{Pid, PidfdFlags, Signal, WaitId, WaitIdOptions, WaitOptions};
use serde::{Deserialize, Serialize};
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;

use super::ListeningSocket;

/// The process whose exit was last awaited, with its pidfd. That is the active HAProxy, whose liveness is checked many
/// times per second. Polling a pidfd costs a fraction of reading `/proc`.
static WATCHED: Mutex<Option<(ProcessId, Arc<OwnedFd>)>> = Mutex::new(None);

/// A PID together with the start time, which distinguishes the process from a later one with the same PID.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct ProcessId {
    pub pid: u32,
    /// The start time in clock ticks since boot (field 22 of `/proc/PID/stat`, proc(5)).
    pub started: u64,
}

impl ProcessId {
    /// Returns the process that currently has `pid`, or `None` if there is none or it is a zombie.
    pub fn of(pid: u32) -> Option<Self> {
        let stat = Stat::read(pid)?;
        let started = stat.started;
        (!stat.has_exited()).then_some(Self { pid, started })
    }

    /// Returns whether the process has not exited. If its state cannot be read, for example for lack of file
    /// descriptors, the existence of its PID decides.
    pub fn is_alive(self) -> bool {
        // A pidfd becomes readable when its process exits.
        if let Some(pidfd) = self.watched_pidfd() {
            let mut descriptors = [PollFd::new(&pidfd, PollFlags::IN)];
            if let Ok(ready) = rustix::event::poll(&mut descriptors, Some(&Timespec::default())) {
                return ready == 0;
            }
        }
        match Stat::read(self.pid) {
            Some(stat) => stat.started == self.started && !stat.has_exited(),
            None => Path::new(&format!("/proc/{}", self.pid)).exists(),
        }
    }

    /// Waits until the process exits (`pidfd_open(2)`). Without pidfd support this never completes for a running
    /// process, so callers must also poll. Cancel-safe.
    pub async fn wait_for_exit(self) {
        let Some(pid) = as_pid(self.pid) else {
            return;
        };
        let open = || rustix::process::pidfd_open(pid, PidfdFlags::empty()).ok();
        let pidfd = self.watched_pidfd().or_else(|| open().map(Arc::new));
        // The pidfd refers to whichever process had the PID when it was opened, so verify the identity afterwards.
        if !self.is_alive() {
            return;
        }
        let Some(pidfd) = pidfd else {
            return std::future::pending().await;
        };
        // Each waiter needs its own descriptor, because epoll accepts a descriptor only once.
        let async_fd = pidfd.try_clone().and_then(register_readable);
        if self.watched_pidfd().is_none() && Self::of(self.pid) == Some(self) {
            *WATCHED.lock() = Some((self, pidfd));
        }
        match async_fd {
            Ok(async_fd) => drop(async_fd.readable().await),
            Err(_) => std::future::pending().await,
        }
    }

    fn watched_pidfd(self) -> Option<Arc<OwnedFd>> {
        let watched = WATCHED.lock().clone();
        watched.and_then(|(process, pidfd)| (process == self).then_some(pidfd))
    }

    /// Reaps the process and returns its exit status, if it has exited and is the agent's child.
    ///
    /// Call this only for an HAProxy daemon, which becomes the agent's child through [`adopt_daemons`]. Any other child
    /// is reaped by the code that spawned it.
    pub(crate) fn reap(self) -> Option<ExitStatus> {
        let stat = Stat::read(self.pid)?;
        if !stat.has_exited() || stat.started != self.started {
            return None;
        }
        let pid = as_pid(self.pid)?;
        let waited = rustix::process::waitpid(Some(pid), WaitOptions::NOHANG);
        // The call fails if the process is not a child, and returns `None` if it cannot be reaped yet.
        let (_, status) = waited.ok()??;
        Some(ExitStatus::from_raw(status.as_raw()))
    }

    /// Returns whether the process is suspended, by a signal such as SIGSTOP or by a debugger.
    pub(crate) fn is_stopped(self) -> bool {
        let stat = Stat::read(self.pid);
        stat.is_some_and(|stat| stat.started == self.started && matches!(stat.state, 'T' | 't'))
    }

    /// Returns the kernel function in which the main thread sleeps.
    pub(crate) fn wait_channel(self) -> Option<String> {
        read_start(self.pid, "wchan")
    }

    /// Returns whether the main thread is running or in an interruptible sleep.
    pub(super) fn is_running_or_sleeping(self) -> bool {
        Stat::read(self.pid).is_some_and(|stat| matches!(stat.state, 'R' | 'S'))
    }

    /// Sends `signal` and returns whether the process still existed. A process that reused the PID is not signalled.
    ///
    /// # Errors
    /// Fails if the agent is not permitted to signal the process.
    pub fn signal(self, signal: Signal) -> io::Result<bool> {
        let Some(pid) = as_pid(self.pid) else {
            return Ok(false);
        };
        let is_verified = || Self::of(self.pid) == Some(self);
        // The pidfd refers to whichever process had the PID when it was opened, so verify the identity afterwards.
        let result = match rustix::process::pidfd_open(pid, PidfdFlags::empty()) {
            Ok(_) if !is_verified() => return Ok(false),
            Ok(pidfd) => rustix::process::pidfd_send_signal(pidfd, signal),
            Err(rustix::io::Errno::SRCH) => return Ok(false),
            // Without pidfd support, fall back to kill(2) after checking the identity.
            Err(_) if !is_verified() => return Ok(false),
            Err(_) => rustix::process::kill_process(pid, signal),
        };
        match result {
            Ok(()) => Ok(true),
            Err(rustix::io::Errno::SRCH) => Ok(false),
            Err(error) => Err(error.into()),
        }
    }

    /// Returns the effective UID, or `None` if the process has exited.
    pub(crate) fn user(self) -> Option<u32> {
        let status = fs::read_to_string(format!("/proc/{}/status", self.pid)).ok()?;
        let line = status.lines().find_map(|line| line.strip_prefix("Uid:"))?;
        // The line lists the real UID first and the effective UID second.
        let uid = line.split_whitespace().nth(1)?.parse().ok()?;
        // Verify the identity after reading, in case the PID was reused.
        self.is_alive().then_some(uid)
    }

    /// Returns whether the process has `path` as its `argv[0]`. Returns `false` for a process in a container, where
    /// the same path may be a different file. Another mount namespace alone is no container, because systemd creates one at
    /// each start of a sandboxed unit.
    pub(crate) fn was_started_as(self, path: &Path) -> bool {
        let arguments = self.command_line();
        arguments
            .first()
            .is_some_and(|argument| Path::new(argument) == path)
            && (self.shares("mnt") || self.shares("pid"))
    }

    /// Returns the listening TCP sockets. The list is empty if the process cannot be inspected.
    pub fn listeners(self) -> Vec<ListeningSocket> {
        super::listening(self).unwrap_or_default()
    }

    /// Returns whether the process still has any of `sockets` open. A socket paused for a reload counts as open.
    pub fn holds(self, sockets: &[ListeningSocket]) -> bool {
        super::still_open(self, sockets)
    }

    /// Returns the command-line arguments. The list is empty if the process has exited.
    pub fn command_line(self) -> Vec<OsString> {
        let bytes = fs::read(format!("/proc/{}/cmdline", self.pid)).unwrap_or_default();
        // Verify the identity after reading, in case the PID was reused.
        if !self.is_alive() {
            return Vec::new();
        }
        let arguments = bytes.split(|byte| *byte == 0);
        arguments
            .filter(|argument| !argument.is_empty())
            .map(|argument| OsString::from_vec(argument.to_vec()))
            .collect()
    }
}

pub(crate) fn all_processes() -> impl Iterator<Item = ProcessId> {
    all_pids().filter_map(ProcessId::of)
}

/// Returns the processes whose first argument is `option`. This reads one file per process, and is
/// therefore much cheaper than filtering [`all_processes`].
pub(super) fn processes_with_first_argument(option: &str) -> impl Iterator<Item = ProcessId> {
    let has_option = move |pid: &u32| {
        let arguments = read_start(*pid, "cmdline").unwrap_or_default();
        arguments.split('\0').nth(1) == Some(option)
    };
    all_pids().filter(has_option).filter_map(ProcessId::of)
}

/// Returns the first kilobyte of the file `/proc/PID/name`, with a single read.
pub(super) fn read_start(pid: u32, name: &str) -> Option<String> {
    let mut file = fs::File::open(format!("/proc/{pid}/{name}")).ok()?;
    let mut text = [0; 1024];
    let length = file.read(&mut text).ok()?;
    Some(String::from_utf8_lossy(text.get(..length)?).into_owned())
}

/// Returns the PIDs of all processes, including zombies.
fn all_pids() -> impl Iterator<Item = u32> {
    let entries = fs::read_dir("/proc").into_iter().flatten().flatten();
    entries.filter_map(|entry| entry.file_name().to_str()?.parse().ok())
}

#[allow(
    deprecated,
    reason = "the replacement is unsafe; an owned descriptor upholds its contract"
)]
fn register_readable(descriptor: OwnedFd) -> io::Result<AsyncFd<OwnedFd>> {
    AsyncFd::with_interest(descriptor, Interest::READABLE)
}

/// Selected fields of `/proc/PID/stat` (proc(5)).
struct Stat {
    state: char,
    parent: u32,
    session: u32,
    threads: u32,
    started: u64,
}

impl Stat {
    fn read(pid: u32) -> Option<Self> {
        let text = read_start(pid, "stat")?;
        // Skip the command name, which is in parentheses. It may itself contain `)`, so search from the end.
        let (_, fields) = text.rsplit_once(") ")?;
        let mut fields = fields.split_whitespace();
        // In proc(5), these are fields 3, 4, 6, 20 and 22. `nth` skips the fields in between.
        Some(Self {
            state: fields.next()?.chars().next()?,
            parent: fields.next()?.parse().ok()?,
            session: fields.nth(1)?.parse().ok()?,
            threads: fields.nth(13)?.parse().ok()?,
            started: fields.nth(1)?.parse().ok()?,
        })
    }

    /// Returns whether all threads have exited. The states `X` and `x` mean dead. `Z` (zombie) means only that the main
    /// thread has exited. Other threads may still be running, and they keep the sockets open.
    fn has_exited(&self) -> bool {
        match self.state {
            'Z' => self.threads <= 1,
            state => matches!(state, 'X' | 'x'),
        }
    }
}

/// Makes the agent a subreaper (`PR_SET_CHILD_SUBREAPER`). An HAProxy that daemonizes then becomes a child of the agent
/// instead of init, so the agent can read its exit status. The daemons keep running if the agent exits.
pub(crate) fn adopt_daemons() {
    if let Err(error) = rustix::process::set_child_subreaper(Some(rustix::process::getpid())) {
        tracing::warn!(%error, "failed to become a subreaper; HAProxy's exit status will be unknown");
    }
}

/// Reaps the exited daemons, and the exited processes that daemons have orphaned. Does not reap `except`.
///
/// A daemon runs in its own session. Children in the agent's session are ordinary commands, and are left to the code
/// that spawned them.
pub(crate) fn reap_daemons(except: Option<ProcessId>) {
    // Skip the scan if no child has exited. `NOWAIT` leaves an exited child unreaped.
    let peek = WaitIdOptions::EXITED | WaitIdOptions::NOHANG | WaitIdOptions::NOWAIT;
    if let Ok(None) | Err(rustix::io::Errno::CHILD) = rustix::process::waitid(WaitId::All, peek) {
        return;
    }
    let Some(own_stat) = Stat::read(std::process::id()) else {
        return;
    };
    for pid in all_pids() {
        let is_exited_daemon = |stat: &Stat| {
            stat.parent == std::process::id()
                && stat.session != own_stat.session
                && stat.has_exited()
        };
        if let Some(stat) = Stat::read(pid).filter(is_exited_daemon) {
            let started = stat.started;
            let zombie = ProcessId { pid, started };
            if Some(zombie) != except {
                zombie.reap();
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

    #[tokio::test]
    async fn watched_process_is_dead_before_it_is_reaped() {
        let mut child = Command::new("sleep").arg("60").spawn().unwrap();
        let process = ProcessId::of(child.id()).unwrap();
        let wait = |millis| {
            tokio::time::timeout(
                std::time::Duration::from_millis(millis),
                process.wait_for_exit(),
            )
        };
        assert!(wait(10).await.is_err());
        assert!(process.is_alive());
        let reused_pid = ProcessId {
            started: process.started + 1,
            ..process
        };
        assert!(!reused_pid.is_alive());

        child.kill().unwrap();
        let (first, second) = tokio::join!(wait(30_000), wait(30_000));
        assert!(first.is_ok() && second.is_ok());
        assert!(!process.is_alive());
        child.wait().unwrap();
    }

    #[test]
    fn reused_pid_is_neither_alive_nor_signalled() {
        let mut child = Command::new("sleep").arg("60").spawn().unwrap();
        let process = ProcessId::of(child.id()).unwrap();
        assert!(process.is_alive());
        let reused_pid = ProcessId {
            started: process.started + 1,
            ..process
        };
        assert!(!reused_pid.is_alive());
        assert!(
            !reused_pid.signal(Signal::KILL).unwrap(),
            "a different process with the same PID is not signalled"
        );
        assert!(process.is_alive());
        assert!(process.signal(Signal::KILL).unwrap());
        child.wait().unwrap();
        assert!(!process.is_alive());
        assert!(!process.signal(Signal::KILL).unwrap());
    }

    #[tokio::test]
    async fn process_exit_is_detected() {
        let mut child = Command::new("sleep").arg("60").spawn().unwrap();
        let process = ProcessId::of(child.id()).unwrap();
        let mut exited = std::pin::pin!(process.wait_for_exit());
        let short_timeout = std::time::Duration::from_millis(20);
        assert!(
            tokio::time::timeout(short_timeout, &mut exited)
                .await
                .is_err()
        );
        assert!(process.signal(Signal::KILL).unwrap());
        let long_timeout = std::time::Duration::from_secs(10);
        tokio::time::timeout(long_timeout, &mut exited)
            .await
            .unwrap();
        // The wait also completes for a zombie, and for a process that has been reaped.
        tokio::time::timeout(long_timeout, process.wait_for_exit())
            .await
            .unwrap();
        child.wait().unwrap();
        tokio::time::timeout(long_timeout, process.wait_for_exit())
            .await
            .unwrap();
    }

    #[test]
    fn stopped_process_is_detected() {
        let mut child = Command::new("sleep").arg("60").spawn().unwrap();
        let process = ProcessId::of(child.id()).unwrap();
        let wait_for_state = |expect_stopped| {
            (0..500).any(|_| {
                std::thread::sleep(std::time::Duration::from_millis(10));
                process.is_stopped() == expect_stopped
            })
        };
        assert!(!process.is_stopped());
        assert!(process.signal(Signal::STOP).unwrap());
        assert!(wait_for_state(true));
        assert!(process.signal(Signal::CONT).unwrap());
        assert!(wait_for_state(false));
        child.kill().unwrap();
        child.wait().unwrap();
    }

    #[test]
    fn command_line_is_read_from_proc() {
        let process = ProcessId::of(std::process::id()).unwrap();
        assert!(!process.command_line().is_empty());
    }

    #[test]
    fn unused_pid_has_no_process() {
        assert_eq!(ProcessId::of(u32::MAX), None);
    }
}
