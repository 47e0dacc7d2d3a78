//! Which HAProxy has to load the file, found before anything is written. One that somebody watches over, and would start
//! again when it ends, is reloaded by whoever that is, or not at all.

use std::ffi::OsStr;
use std::fs;
use std::io;
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use hafleet_haproxy::ProcessId;

use super::service::Service;
use super::{Kind, Settings, UpdateError};

/// The longest name of a program in `/proc/PID/comm` (proc(5)).
const MAX_COMM: usize = 15;

/// What runs now.
#[derive(Debug)]
pub(super) enum Running {
    /// Nothing that has anything to do with the file.
    Nothing,
    /// Processes of nobody's, which a new one takes over from.
    Daemons(Vec<ProcessId>),
    /// A master, which starts a new worker when it is told to.
    Master(ProcessId),
    /// A service.
    Service(Service),
}

impl Running {
    /// Finds it by the service that was named, by the pid file, or by the file that processes were started with.
    pub(super) async fn find(
        settings: &Settings,
        binary: &Path,
        config: &Path,
    ) -> Result<Self, UpdateError> {
        if let Some(name) = &settings.service {
            let service = Service::named(name).await?;
            if let Some(main) = service.main.and_then(Haproxy::of) {
                main.expect_config(config, &service.name)?;
            }
            return Ok(Self::Service(service));
        }
        let mut found = in_pid_file(&settings.pid_file, binary)?;
        if found.is_empty() {
            found = with_config(config, binary);
        }
        let Some(first) = found.first() else {
            return Ok(Self::Nothing);
        };
        if let Some(service) = Service::of(first.id).await {
            first.expect_config(config, &service.name)?;
            return Ok(Self::Service(service));
        }
        if first.is_master(binary) {
            let name = format!("process {}", first.id.pid);
            first.expect_config(config, &name)?;
            return Ok(Self::Master(first.id));
        }
        if let Some(watched) = found.iter().find(|process| process.is_watched_over()) {
            let (pid, parent) = (watched.id.pid, watched.parent);
            let words = format!(
                "HAProxy runs as process {pid} in the foreground, and process {parent} ({}) may start another one when it \
                 ends: nothing was changed. Run it as a master (haproxy -W), or name its service with --servicename",
                name_of(parent)
            );
            return Err(UpdateError::new(Kind::Refused, words));
        }
        Ok(Self::Daemons(
            found.iter().map(|process| process.id).collect(),
        ))
    }
}

/// A process of HAProxy's.
#[derive(Debug)]
pub(super) struct Haproxy {
    pub(super) id: ProcessId,
    parent: u32,
    session: u32,
    words: Vec<String>,
}

impl Haproxy {
    fn of(id: ProcessId) -> Option<Self> {
        let stat = fs::read_to_string(format!("/proc/{}/stat", id.pid)).ok()?;
        let (_, fields) = stat.rsplit_once(") ")?;
        let mut fields = fields.split_whitespace().skip(1);
        let parent = fields.next()?.parse().ok()?;
        let session = fields.nth(1)?.parse().ok()?;
        let words = id.command_line();
        let words = words.iter().map(|word| word.to_string_lossy().into_owned());
        Some(Self {
            id,
            parent,
            session,
            words: words.collect(),
        })
    }

    fn has(&self, flags: &[&str]) -> bool {
        self.words.iter().any(|word| flags.contains(&word.as_str()))
    }

    fn is_master(&self, binary: &Path) -> bool {
        self.has(&["-W", "-Ws"]) || !workers(self.id, binary).is_empty()
    }

    /// Whether it is in the foreground of somebody who is there. HAProxy's daemons lead a session of their own, and what a
    /// shell left behind has nobody.
    fn is_watched_over(&self) -> bool {
        let is_daemon =
            self.has(&["-D"]) || (!self.has(&["-db", "-d"]) && self.session == self.id.pid);
        let is_left_behind = self.parent == 1 && ![1, self.id.pid].contains(&self.session);
        !is_daemon && !is_left_behind
    }

    /// The files and directories that it was started with, as it sees them.
    fn configs(&self) -> impl Iterator<Item = PathBuf> {
        let named = self.words.windows(2).filter(|pair| pair[0] == "-f");
        let cwd = fs::read_link(format!("/proc/{}/cwd", self.id.pid)).unwrap_or_default();
        named.map(move |pair| cwd.join(&pair[1]))
    }

    fn runs(&self, config: &Path) -> bool {
        let root = PathBuf::from(format!("/proc/{}/root", self.id.pid));
        let is_same = |own: &Path| {
            let seen = root.join(own.strip_prefix("/").unwrap_or(own));
            let (own, other) = (fs::metadata(seen), fs::metadata(config));
            own.ok()
                .zip(other.ok())
                .is_some_and(|(own, other)| (own.dev(), own.ino()) == (other.dev(), other.ino()))
        };
        self.configs()
            .any(|own| own == config || Some(own.as_path()) == config.parent() || is_same(&own))
    }

    /// Whoever starts itself anew loads the file that it was started with, and no other.
    fn expect_config(&self, config: &Path, name: &str) -> Result<(), UpdateError> {
        if self.runs(config) {
            return Ok(());
        }
        let own: Vec<_> = self
            .configs()
            .map(|own| own.display().to_string())
            .collect();
        let words = format!(
            "the HAProxy of {name} has its configuration from {}, and not from {}: nothing was changed. Give --output the file \
             that it has, or --pid the process that is meant",
            own.join(", "),
            config.display()
        );
        Err(UpdateError::new(Kind::Refused, words))
    }
}

/// The HAProxies in the pid file, each as its master if it has one. An id of a process that ended may be another program's
/// by now, and that must not get HAProxy's signals.
pub(super) fn in_pid_file(pid_file: &Path, binary: &Path) -> Result<Vec<Haproxy>, UpdateError> {
    let text = match fs::read_to_string(pid_file) {
        Ok(text) => text,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
        Err(error) => {
            let words = format!("{}: {error}", pid_file.display());
            return Err(UpdateError::new(Kind::Failed, words));
        }
    };
    let pids = text.split_whitespace().filter_map(|pid| pid.parse().ok());
    let found = pids.filter_map(|pid| haproxy(pid, binary));
    let mut found: Vec<_> = found
        .map(|process| haproxy(process.parent, binary).unwrap_or(process))
        .collect();
    found.sort_by_key(|process| process.id);
    found.dedup_by_key(|process| process.id);
    Ok(found)
}

/// The HAProxies that were started with `config`, without workers.
pub(super) fn with_config(config: &Path, binary: &Path) -> Vec<Haproxy> {
    let is_meant = |process: &Haproxy| {
        process.runs(config) && !process.has(&["-c"]) && haproxy(process.parent, binary).is_none()
    };
    all(binary).filter(is_meant).collect()
}

/// The workers of a master.
pub(super) fn workers(master: ProcessId, binary: &Path) -> Vec<ProcessId> {
    let workers = all(binary).filter(|process| process.parent == master.pid);
    workers.map(|process| process.id).collect()
}

fn all(binary: &Path) -> impl Iterator<Item = Haproxy> {
    let entries = fs::read_dir("/proc").into_iter().flatten().flatten();
    let pids = entries.filter_map(|entry| entry.file_name().to_str()?.parse().ok());
    pids.filter_map(move |pid| haproxy(pid, binary))
}

fn name_of(pid: u32) -> String {
    let comm = fs::read_to_string(format!("/proc/{pid}/comm")).unwrap_or_default();
    comm.trim_end().to_owned()
}

/// The process that has that id, if it is HAProxy.
fn haproxy(pid: u32, binary: &Path) -> Option<Haproxy> {
    let id = ProcessId::of(pid)?;
    let comm = name_of(pid);
    // A wrapper has one name and starts a program of another.
    let real = fs::canonicalize(binary).unwrap_or_default();
    let names = [
        binary.file_name(),
        real.file_name(),
        Some(OsStr::new("haproxy")),
    ];
    let is_it = |name: &OsStr| {
        let end = name.len().min(MAX_COMM);
        name.as_bytes()[..end] == *comm.as_bytes()
    };
    let is_it = names.into_iter().flatten().any(is_it);
    is_it.then(|| Haproxy::of(id)).flatten()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_haproxy_is_told_to_end() {
        let dir = tempfile::tempdir().unwrap();
        let pid_file = dir.path().join("haproxy.pid");
        let binary = Path::new("/usr/sbin/haproxy");
        assert!(in_pid_file(&pid_file, binary).unwrap().is_empty());
        let own = std::process::id();
        fs::write(&pid_file, format!("{own}\n{}\nnone\n", u32::MAX)).unwrap();
        let found = in_pid_file(&pid_file, binary).unwrap();
        assert!(found.is_empty(), "PIDs of other programs are ignored");
        let named_as_we_are = dir.path().join(name_of(own));
        let found = in_pid_file(&pid_file, &named_as_we_are).unwrap();
        assert_eq!(found.len(), 1);
        assert_eq!(found[0].id.pid, own);
    }
}
