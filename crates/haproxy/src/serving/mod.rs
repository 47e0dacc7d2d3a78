//! The HAProxies that serve on this machine, whoever started them: what has to be known of one before it is taken over.
//!
//! Nothing is asked of them here, and nothing is changed. What processes are told at their start, where they live and what they
//! listen on, the kernel knows.

mod pages;
mod place;
mod starter;

use std::collections::BTreeSet;
use std::ffi::{OsStr, OsString};
use std::fs::{self, File};
use std::net::SocketAddr;
use std::os::fd::AsRawFd as _;
use std::os::unix::ffi::{OsStrExt as _, OsStringExt as _};
use std::path::{Path, PathBuf};
use std::time::Duration;

use hafleet_kit::file;

use crate::process::{ProcessId, all, listening_inside};
use crate::runtime::{RuntimeSocket, Ways, answering, is_own};

pub use pages::StatisticsPage;
pub use place::{Hindrance, Inside};
pub use starter::Starter;

use pages::statistics_pages;
use place::is_same;
use starter::starter;

/// What a program is called that is HAProxy.
const NAME: &str = "haproxy";

/// An HAProxy that runs: a master with its workers, or a process that has none.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Serving {
    /// The process that takes signals.
    pub process: ProcessId,
    /// Whether it is a master (`-W`, `-Ws`), which reloads when it is told to.
    pub has_master: bool,
    /// The process that serves; the same where there is no master.
    pub worker: ProcessId,
    /// Who started it.
    pub starter: Starter,
    /// The files that it reads, in its order, where this process finds them.
    pub files: Vec<PathBuf>,
    /// The directories of which it reads all files.
    pub directories: Vec<PathBuf>,
    /// Where its files are in a container, if it is in one.
    pub inside: Option<Inside>,
    /// Where its master is asked (`-S`), if that is a file.
    pub master_socket: Option<PathBuf>,
    /// Where it listens for clients.
    pub listens: Vec<SocketAddr>,
    /// The user that its sockets and files are opened as.
    pub user: u32,
}

/// The program of a process. The file that runs is held open, so that nobody can have another one run in its place.
#[derive(Debug)]
pub struct Program {
    /// Where the one is that would be started next.
    pub path: PathBuf,
    running: File,
}

impl Program {
    /// The path by which what runs can be started, for as long as this is held.
    pub fn running(&self) -> PathBuf {
        let (own, number) = (std::process::id(), self.running.as_raw_fd());
        PathBuf::from(format!("/proc/{own}/fd/{number}"))
    }
}

/// Why root does not run the program of a process.
#[derive(Debug, thiserror::Error)]
pub enum ProgramError {
    /// Somebody else decides what it is.
    #[error("its executable is {}, and {} is writable by users other than root", path.display(), open.display())]
    OpenToOthers {
        /// The program.
        path: PathBuf,
        /// What they can write: it, or a directory above it.
        open: PathBuf,
    },
    /// It has ended, or the system refuses.
    #[error("its executable cannot be inspected: {0}")]
    Unseen(std::io::Error),
}

impl Serving {
    /// All that run on this machine, those in containers too, as far as this process may look at them.
    pub fn find() -> Vec<Self> {
        let haproxies: Vec<_> = all().filter(|process| is_haproxy(*process)).collect();
        let is_below = |process: &ProcessId| {
            let parent = process.parent();
            parent.is_some_and(|parent| haproxies.iter().any(|other| other.pid == parent))
        };
        let tops = haproxies.iter().filter(|process| !is_below(process));
        let mut found: Vec<Self> = tops
            .map(|top| {
                let below = haproxies.iter().copied();
                let below = below.filter(|process| process.parent() == Some(top.pid));
                Self::of(*top, &below.collect::<Vec<_>>())
            })
            .collect();
        // One without a master leaves old processes behind, which serve nobody new.
        let newest = |found: &Self, all: &[Self]| {
            let mut same = all.iter().filter(|other| other.files == found.files);
            same.all(|other| other.process.started <= found.process.started)
        };
        let all = found.clone();
        found.retain(|one| one.has_master || newest(one, &all));
        found
    }

    fn of(process: ProcessId, below: &[ProcessId]) -> Self {
        let words = process.command_line();
        let has_master =
            !below.is_empty() || words.iter().any(|word| word == "-W" || word == "-Ws");
        // After a reload the one before may still have clients.
        let worker = below.iter().max_by_key(|process| process.started);
        let worker = worker.copied().unwrap_or(process);
        let listens: BTreeSet<_> = listening_inside(worker.pid).into_iter().collect();
        let (files, directories) = files_named(process, &words);
        let first = files.first().and_then(|path| path.parent());
        let inside = first.filter(|_| !process.shares("mnt") && !process.shares("pid"));
        let inside = inside.map(|directory| Inside {
            directory: directory.to_owned(),
            mounted_from: process.mounted_from(directory),
        });
        Self {
            has_master,
            worker,
            starter: starter(process, &words),
            files: match &inside {
                Some(inside) => files
                    .iter()
                    .map(|path| inside.found(process, path))
                    .collect(),
                None => files,
            },
            directories,
            inside,
            master_socket: behind(&words, "-S").and_then(|word| {
                let path = word.to_str()?.split(',').next()?;
                let path = path.strip_prefix("unix@").unwrap_or(path);
                path.starts_with('/').then(|| path.into())
            }),
            listens: listens.into_iter().collect(),
            user: process.user().unwrap_or_default(),
            process,
        }
    }

    /// The ports on which it listens for clients.
    pub fn ports(&self) -> BTreeSet<u16> {
        self.listens.iter().map(SocketAddr::port).collect()
    }

    /// The variables that were given to it at its start.
    pub fn environment(&self) -> Vec<(OsString, OsString)> {
        self.process.environment()
    }

    /// Whether it is HAProxy as far as root can tell, and not only called so. What a container has is the container's.
    pub fn is_haproxy(&self) -> bool {
        self.inside.is_some() || self.program().is_ok()
    }

    /// The program that it runs, if root alone decides which that is. Any process can call itself HAProxy.
    ///
    /// # Errors
    /// What somebody else could change of it; or when it cannot be looked at.
    pub fn program(&self) -> Result<Program, ProgramError> {
        let unseen = ProgramError::Unseen;
        let running = File::open(format!("/proc/{}/exe", self.worker.pid)).map_err(unseen)?;
        let program = Program {
            path: PathBuf::new(),
            running,
        };
        let named = fs::read_link(program.running()).map_err(unseen)?;
        // An upgrade has put another one in its place since.
        let bytes = named.as_os_str().as_bytes();
        let bytes = bytes.strip_suffix(b" (deleted)").unwrap_or(bytes);
        let path = PathBuf::from(OsStr::from_bytes(bytes));
        let metadata = program.running.metadata().map_err(unseen)?;
        let open = match file::is_roots(&metadata) {
            true if path.exists() => file::open_to_others(&path),
            true => file::open_to_others(file::directory_of(&path)),
            false => Some(&*path),
        };
        match open.map(Path::to_owned) {
            Some(open) => Err(ProgramError::OpenToOthers { path, open }),
            None => Ok(Program { path, ..program }),
        }
    }

    /// Whether `path` leads to one of its files.
    pub fn reads(&self, path: &Path) -> bool {
        let mut files = self.files.iter();
        files.any(|file| file == path || is_same(file, path))
    }

    /// The same HAProxy as it runs now: without a master, each reload makes it another process.
    pub fn as_it_is_now(&self) -> Option<Self> {
        let is_it = |one: &Self| {
            one.process == self.process
                || (!self.has_master && one.files.first() == self.files.first())
        };
        Self::find().into_iter().find(is_it)
    }

    /// The first runtime socket that the configuration `text` gives it, or its master's, on which it answers.
    pub async fn answering(&self, text: &str) -> Option<RuntimeSocket> {
        answering(self.ways().of(text)).await
    }

    /// Whether the configuration `text` gives it a runtime socket, or its master has one.
    pub fn can_be_asked(&self, text: &str) -> bool {
        !self.ways().of(text).is_empty()
    }

    /// The statistics pages that the configuration `text` gives it, as far as they can be asked from here.
    pub fn pages(&self, text: &str) -> Vec<StatisticsPage> {
        let mut pages = statistics_pages(text);
        pages.retain(|page| self.is_near() && is_own(page.address.ip()));
        pages
    }

    fn ways(&self) -> Ways<'_, impl Fn(&Path) -> PathBuf> {
        Ways {
            master: self.master_socket.as_deref(),
            is_near: self.is_near(),
            seen: |path: &Path| self.seen(path),
        }
    }

    /// Whether it listens in the network that this process is in.
    fn is_near(&self) -> bool {
        self.process.shares("net")
    }

    /// Where this process finds what that one has at `path`.
    pub fn seen(&self, path: &Path) -> PathBuf {
        match self.inside {
            Some(_) => self.process.sees(path),
            None => path.to_owned(),
        }
    }
}

/// Whether `process` is an HAProxy that serves, or is about to.
pub(crate) fn is_haproxy(process: ProcessId) -> bool {
    let words = process.command_line();
    let name = words.first().and_then(|word| Path::new(word).file_name());
    let only_looks = words
        .iter()
        .any(|word| ["-c", "-v", "-vv"].iter().any(|flag| word == flag));
    name == Some(OsStr::new(NAME)) && !only_looks
}

/// Whether `process`, which is an HAProxy, is a master: it has workers, and no connections of clients.
pub(crate) fn is_master(process: ProcessId) -> bool {
    let words = process.command_line();
    let parent = process.parent().and_then(ProcessId::of);
    words.iter().any(|word| word == "-W" || word == "-Ws") && !parent.is_some_and(is_haproxy)
}

/// The files that a process with the command line `words` reads, as it has them, and the directories among what it was given.
fn files_named(process: ProcessId, words: &[OsString]) -> (Vec<PathBuf>, Vec<PathBuf>) {
    let (mut files, mut directories) = (Vec::new(), Vec::new());
    for named in configs(words) {
        let path = process.resolves(Path::new(&named));
        let seen = process.sees(&path);
        match seen.is_dir() {
            true => {
                let below = files_in(&seen).into_iter();
                files.extend(below.filter_map(|file| Some(path.join(file.file_name()?))));
                directories.push(path);
            }
            false => files.push(path),
        }
    }
    (files, directories)
}

/// The files in the directory `dir` that HAProxy reads there (Management Guide, section 3, `-f`).
pub fn files_in(dir: &Path) -> Vec<PathBuf> {
    let entries = fs::read_dir(dir).into_iter().flatten().flatten();
    let paths = entries.map(|entry| entry.path());
    let mut files: Vec<_> = paths
        .filter(|path| {
            let name = path.file_name().unwrap_or_default().as_bytes();
            name.ends_with(b".cfg") && !name.starts_with(b".") && path.is_file()
        })
        .collect();
    files.sort();
    files
}

/// What `words` name as configurations: behind each `-f`, and all behind `--`.
pub(crate) fn configs(words: &[OsString]) -> Vec<OsString> {
    let end = words.iter().position(|word| word == "--");
    let (options, rest) = words.split_at(end.unwrap_or(words.len()));
    let named = options.windows(2).filter(|pair| pair[0] == "-f");
    let named = named.map(|pair| pair[1].clone());
    named.chain(rest.iter().skip(1).cloned()).collect()
}

fn behind<'w>(words: &'w [OsString], option: &str) -> Option<&'w OsString> {
    let mut pairs = words.windows(2);
    pairs.find(|pair| pair[0] == option).map(|pair| &pair[1])
}

/// Of which the kernel's start times count so many a second, on every machine (`USER_HZ`, proc(5)).
const TICKS: u64 = 100;

impl ProcessId {
    /// How long ago it started.
    pub fn age(self) -> Option<Duration> {
        let text = fs::read_to_string("/proc/uptime").ok()?;
        let uptime: f64 = text.split_whitespace().next()?.parse().ok()?;
        let started = Duration::from_millis(self.started.saturating_mul(1000 / TICKS));
        Some(
            Duration::try_from_secs_f64(uptime)
                .ok()?
                .saturating_sub(started),
        )
    }

    /// Its parent's id.
    pub(crate) fn parent(self) -> Option<u32> {
        self.status("PPid:")?.parse().ok()
    }

    /// The id that it has itself, which is another one in a container.
    pub(crate) fn own_id(self) -> u32 {
        let ids = self.status("NSpid:");
        let last = ids.and_then(|ids| ids.split_whitespace().last()?.parse().ok());
        last.unwrap_or(self.pid)
    }

    fn status(self, field: &str) -> Option<String> {
        let text = fs::read_to_string(format!("/proc/{}/status", self.pid)).ok()?;
        let value = text.lines().find_map(|line| line.strip_prefix(field))?;
        Some(value.trim().to_owned())
    }

    /// The variables that it was started with.
    pub(crate) fn environment(self) -> Vec<(OsString, OsString)> {
        let bytes = fs::read(format!("/proc/{}/environ", self.pid)).unwrap_or_default();
        let variables = bytes.split(|byte| *byte == 0).filter_map(|variable| {
            let at = variable.iter().position(|byte| *byte == b'=')?;
            let (name, value) = variable.split_at(at);
            let owned = |bytes: &[u8]| OsString::from_vec(bytes.to_vec());
            Some((owned(name), owned(&value[1..])))
        });
        variables.collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn words(line: &str) -> Vec<OsString> {
        line.split(' ').map(OsString::from).collect()
    }

    #[test]
    fn files_are_named_in_all_ways_that_haproxy_knows() {
        let line =
            "haproxy -sf 12 -x sockpair@4 -Ws -f /a.cfg -f conf.d -p /run/x.pid -- b.cfg c.cfg";
        assert_eq!(
            configs(&words(line)),
            ["/a.cfg", "conf.d", "b.cfg", "c.cfg"]
        );
        assert!(configs(&words("haproxy -v")).is_empty());
    }

    /// The process of `program`, which calls itself HAProxy.
    fn called_haproxy(program: &Path) -> (std::process::Child, Serving) {
        use std::os::unix::process::CommandExt as _;
        let mut command = std::process::Command::new(program);
        let child = command.arg0(NAME).arg("60").spawn().unwrap();
        let process = ProcessId::of(child.id()).unwrap();
        (child, Serving::of(process, &[]))
    }

    #[test]
    fn root_runs_no_program_that_others_can_change() {
        let system = fs::canonicalize("/bin/sleep").unwrap();
        let (mut child, serving) = called_haproxy(&system);
        let program = serving.program().unwrap();
        child.kill().unwrap();
        child.wait().unwrap();
        assert_eq!(program.path, system);
        let mut held = std::process::Command::new(program.running());
        assert!(held.arg("0").status().unwrap().success(), "the executable is still open");

        let home = tempfile::tempdir().unwrap();
        let own = home.path().join("haproxy");
        fs::copy(&system, &own).unwrap();
        let (mut child, serving) = called_haproxy(&own);
        let refused = serving.program().unwrap_err().to_string();
        child.kill().unwrap();
        child.wait().unwrap();
        assert!(refused.contains("writable by users other than root"), "{refused}");
        assert!(!serving.is_haproxy());
    }

    #[test]
    fn a_process_is_seen_as_it_sees_itself() {
        let me = ProcessId::of(std::process::id()).unwrap();
        assert_eq!(me.own_id(), me.pid);
        assert!(me.parent().is_some());
        let path = std::env::var_os("PATH").unwrap();
        assert!(me.environment().contains(&("PATH".into(), path)));
        assert!(is_same(&me.sees(Path::new("/etc")), Path::new("/etc")));
        let here = std::env::current_dir().unwrap();
        assert_eq!(me.resolves(Path::new("x")), here.join("x"));
    }
}
