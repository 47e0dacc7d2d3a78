//! Finds the running HAProxy and determines how to reload it, before `hafleet compat update` replaces the configuration
//! file.
//!
//! A process is *supervised* if its parent may restart it when it exits. A supervised HAProxy must be reloaded through
//! its service or its master process. If it has neither, the update fails. Replacing it with a new daemon is not an
//! option, because the parent would then start a second HAProxy.

use std::ffi::OsStr;
use std::fs;
use std::io;
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use hafleet_haproxy::ProcessId;

use super::service::Service;
use super::{Settings, UpdateError, UpdateErrorKind};

/// Maximum length of a process name in `/proc/PID/comm` (proc(5)).
const MAX_COMM_LEN: usize = 15;

/// How HAProxy is running, which determines the reload method.
#[derive(Debug)]
pub(super) enum RunMode {
    /// No HAProxy process uses the configuration file.
    Stopped,
    /// Unsupervised processes. The update starts a new HAProxy daemon that replaces them.
    Daemons(Vec<ProcessId>),
    /// A master process, which starts a new worker on SIGUSR2.
    Master(ProcessId),
    /// A systemd or init.d service.
    Service(Service),
}

impl RunMode {
    /// Finds HAProxy through the configured service, through the PID file, or by searching command lines for `config`.
    pub(super) async fn find(
        settings: &Settings,
        binary: &Path,
        config: &Path,
    ) -> Result<Self, UpdateError> {
        if let Some(name) = &settings.service {
            let service = Service::by_name(name).await?;
            if let Some(main) = service.main_process.and_then(HaproxyProcess::inspect) {
                main.check_uses_config(config, &service.name)?;
            }
            return Ok(Self::Service(service));
        }
        let mut processes = processes_in_pid_file(&settings.pid_file, binary)?;
        if processes.is_empty() {
            processes = processes_using_config(config, binary);
        }
        let Some(first) = processes.first() else {
            return Ok(Self::Stopped);
        };
        if let Some(service) = Service::by_main_process(first.id).await {
            first.check_uses_config(config, &service.name)?;
            return Ok(Self::Service(service));
        }
        if first.is_master(binary) {
            let name = format!("process {}", first.id.pid);
            first.check_uses_config(config, &name)?;
            return Ok(Self::Master(first.id));
        }
        if let Some(supervised) = processes.iter().find(|process| process.is_supervised()) {
            let (pid, parent) = (supervised.id.pid, supervised.parent_pid);
            let message = format!(
                "HAProxy runs in the foreground as process {pid}, and its parent {parent} ({}) may restart it when it \
                 exits: nothing was changed. Run it in master-worker mode (haproxy -W), or specify its service with \
                 --servicename",
                process_name(parent)
            );
            return Err(UpdateError::new(UpdateErrorKind::Rejected, message));
        }
        // The new daemon stops these processes. One in a container may only have the same paths.
        let ids = processes.iter().map(|process| process.id);
        Ok(Self::Daemons(
            ids.filter(|id| id.shares_pid_namespace()).collect(),
        ))
    }
}

/// A running process, as `/proc` describes it.
#[derive(Debug)]
pub(super) struct HaproxyProcess {
    pub(super) id: ProcessId,
    parent_pid: u32,
    session_id: u32,
    args: Vec<String>,
}

impl HaproxyProcess {
    fn inspect(id: ProcessId) -> Option<Self> {
        let stat = fs::read_to_string(format!("/proc/{}/stat", id.pid)).ok()?;
        // After the name in parentheses come the state, parent, process group and session (proc(5)).
        let (_, fields) = stat.rsplit_once(") ")?;
        let field = |index: usize| fields.split_whitespace().nth(index);
        let parent_pid = field(1)?.parse().ok()?;
        let session_id = field(3)?.parse().ok()?;
        let args = id.command_line();
        let args = args.iter().map(|arg| arg.to_string_lossy().into_owned());
        Some(Self {
            id,
            parent_pid,
            session_id,
            args: args.collect(),
        })
    }

    fn has_any_flag(&self, flags: &[&str]) -> bool {
        self.args.iter().any(|arg| flags.contains(&arg.as_str()))
    }

    /// Returns the master of this process, if any. A process is a worker if its parent is also an HAProxy process.
    fn master(&self, binary: &Path) -> Option<Self> {
        haproxy_process(self.parent_pid, binary)
    }

    fn is_master(&self, binary: &Path) -> bool {
        self.has_any_flag(&["-W", "-Ws"]) || !workers(self.id, binary).is_empty()
    }

    /// Returns whether the process runs in the foreground under its original parent, which may restart it.
    ///
    /// A process counts as supervised unless it is one of these:
    ///
    /// - A daemon. It either has `-D`, or is a session leader without a foreground flag (`-db`, `-d`).
    /// - An orphan that PID 1 has adopted. The session distinguishes an orphan from a child that PID 1 started itself:
    ///   such a child is in the session of PID 1, or leads its own session.
    fn is_supervised(&self) -> bool {
        let leads_session = self.session_id == self.id.pid;
        let has_foreground_flag = self.has_any_flag(&["-db", "-d"]);
        let is_daemon = self.has_any_flag(&["-D"]) || (leads_session && !has_foreground_flag);
        let is_orphaned = self.parent_pid == 1 && self.session_id != 1 && !leads_session;
        !is_daemon && !is_orphaned
    }

    /// Returns the `-f` arguments as absolute paths. In a container, these are paths inside the container.
    fn configs(&self) -> impl Iterator<Item = PathBuf> {
        let file_options = self.args.windows(2).filter(|pair| pair[0] == "-f");
        let cwd = fs::read_link(format!("/proc/{}/cwd", self.id.pid)).unwrap_or_default();
        file_options.map(move |pair| cwd.join(&pair[1]))
    }

    /// Returns whether a `-f` argument names `config` or its directory. A process in a container may know the file
    /// under another path, so inodes are compared too.
    fn uses_config(&self, config: &Path) -> bool {
        let root = PathBuf::from(format!("/proc/{}/root", self.id.pid));
        let is_same_file = |path: &Path| {
            let host_path = root.join(path.strip_prefix("/").unwrap_or(path));
            let (Ok(actual), Ok(expected)) = (fs::metadata(host_path), fs::metadata(config)) else {
                return false;
            };
            actual.dev() == expected.dev() && actual.ino() == expected.ino()
        };
        self.configs().any(|path| {
            path == config || Some(path.as_path()) == config.parent() || is_same_file(&path)
        })
    }

    /// Fails unless the process was started with `config`, because a master or service reloads only its original files.
    /// `owner_name` names that master or service in the error.
    fn check_uses_config(&self, config: &Path, owner_name: &str) -> Result<(), UpdateError> {
        if self.uses_config(config) {
            return Ok(());
        }
        let paths: Vec<_> = self
            .configs()
            .map(|path| path.display().to_string())
            .collect();
        let message = format!(
            "the HAProxy of {owner_name} loads its configuration from {}, not from {}: nothing was changed. Set \
             --output to the file that it loads, or select another process with --pid",
            paths.join(", "),
            config.display()
        );
        Err(UpdateError::new(UpdateErrorKind::Rejected, message))
    }
}

/// Returns the HAProxy processes in the PID file, with each worker replaced by its master. A stale PID may now belong
/// to another program. Such a process is skipped, because it must not be signalled.
pub(super) fn processes_in_pid_file(
    pid_file: &Path,
    binary: &Path,
) -> Result<Vec<HaproxyProcess>, UpdateError> {
    let text = match fs::read_to_string(pid_file) {
        Ok(text) => text,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
        Err(error) => {
            let message = format!("{}: {error}", pid_file.display());
            return Err(UpdateError::new(UpdateErrorKind::Failed, message));
        }
    };
    let pids = text.split_whitespace().filter_map(|pid| pid.parse().ok());
    let mut processes: Vec<_> = pids
        .filter_map(|pid| haproxy_process(pid, binary))
        .map(|process| process.master(binary).unwrap_or(process))
        .collect();
    processes.sort_by_key(|process| process.id);
    processes.dedup_by_key(|process| process.id);
    Ok(processes)
}

/// Returns the HAProxy processes that were started with `config`, excluding workers and syntax checks (`-c`).
pub(super) fn processes_using_config(config: &Path, binary: &Path) -> Vec<HaproxyProcess> {
    let is_match = |process: &HaproxyProcess| {
        process.uses_config(config)
            && !process.has_any_flag(&["-c"])
            && process.master(binary).is_none()
    };
    all_haproxy_processes(binary).filter(is_match).collect()
}

pub(super) fn workers(master: ProcessId, binary: &Path) -> Vec<ProcessId> {
    let workers = all_haproxy_processes(binary).filter(|process| process.parent_pid == master.pid);
    workers.map(|process| process.id).collect()
}

fn all_haproxy_processes(binary: &Path) -> impl Iterator<Item = HaproxyProcess> {
    let entries = fs::read_dir("/proc").into_iter().flatten().flatten();
    let pids = entries.filter_map(|entry| entry.file_name().to_str()?.parse().ok());
    pids.filter_map(move |pid| haproxy_process(pid, binary))
}

fn process_name(pid: u32) -> String {
    let comm = fs::read_to_string(format!("/proc/{pid}/comm")).unwrap_or_default();
    comm.trim_end().to_owned()
}

/// Inspects the process `pid`. Returns `None` unless it is running and its name shows that it is HAProxy.
fn haproxy_process(pid: u32, binary: &Path) -> Option<HaproxyProcess> {
    let id = ProcessId::of(pid)?;
    let comm = process_name(pid);
    // `binary` may be a symlink or a wrapper script, so the process may have a different name.
    let resolved_binary = fs::canonicalize(binary).unwrap_or_default();
    let names = [
        binary.file_name(),
        resolved_binary.file_name(),
        Some(OsStr::new("haproxy")),
    ];
    let matches_comm = |name: &OsStr| {
        let end = name.len().min(MAX_COMM_LEN);
        name.as_bytes()[..end] == *comm.as_bytes()
    };
    let is_haproxy = names.into_iter().flatten().any(matches_comm);
    if !is_haproxy {
        return None;
    }
    HaproxyProcess::inspect(id)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pid_file_entries_of_other_programs_are_ignored() {
        let dir = tempfile::tempdir().unwrap();
        let pid_file = dir.path().join("haproxy.pid");
        let binary = Path::new("/usr/sbin/haproxy");
        assert!(processes_in_pid_file(&pid_file, binary).unwrap().is_empty());
        let own_pid = std::process::id();
        fs::write(&pid_file, format!("{own_pid}\n{}\nnone\n", u32::MAX)).unwrap();
        let processes = processes_in_pid_file(&pid_file, binary).unwrap();
        assert!(processes.is_empty(), "PIDs of other programs are ignored");

        // If the HAProxy binary has the same name as this test process, the test process counts as HAProxy.
        let binary_with_own_name = dir.path().join(process_name(own_pid));
        let processes = processes_in_pid_file(&pid_file, &binary_with_own_name).unwrap();
        assert_eq!(processes.len(), 1);
        assert_eq!(processes[0].id.pid, own_pid);
    }
}
