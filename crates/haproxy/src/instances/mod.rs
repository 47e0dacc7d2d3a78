//! Finds the HAProxy instances on this machine, however they were started, so that an agent can take one over.
//!
//! The search never contacts an instance. It reads command lines, namespaces and sockets from the kernel.

mod namespaces;
mod stats_pages;
mod supervisor;

use std::collections::BTreeSet;
use std::ffi::{OsStr, OsString};
use std::fs::{self, File};
use std::net::SocketAddr;
use std::os::fd::AsRawFd as _;
use std::os::unix::ffi::{OsStrExt as _, OsStringExt as _};
use std::path::{Path, PathBuf};
use std::time::Duration;

use hafleet_kit::file;

use crate::process::{ProcessId, all_processes, foreign_listeners, listening_in_namespace};
use crate::render::RenderedConfig;
use crate::runtime::{RuntimeSocket, SocketLocator, first_responsive, is_local_address};
use crate::text::split;

pub use namespaces::{ContainerConfig, SocketDirProblem};
pub use stats_pages::StatisticsPage;
pub use supervisor::Supervisor;

use namespaces::is_same_file;
use stats_pages::statistics_pages;
use supervisor::detect_supervisor;

/// The `argv[0]` file name that identifies an HAProxy process.
const PROGRAM_NAME: &str = "haproxy";

/// A running HAProxy: a master with its workers, or a standalone process.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct HaproxyInstance {
    /// The process to signal: the master, if there is one.
    pub process: ProcessId,
    /// Whether it runs in master-worker mode (`-W`, `-Ws`) and can therefore reload on a signal.
    pub has_master: bool,
    /// The process that serves traffic. If there is no master, this is the same as `process`.
    pub worker: ProcessId,
    pub supervisor: Supervisor,
    /// The configuration files in load order, translated to paths that hafleet can open from outside a container.
    pub files: Vec<PathBuf>,
    /// The configuration directories given with `-f`.
    pub directories: Vec<PathBuf>,
    /// The location of the configuration, if HAProxy runs in a container.
    pub container: Option<ContainerConfig>,
    /// The master CLI socket (`-S`), if it is a UNIX socket path.
    pub master_socket: Option<PathBuf>,
    pub listen_addresses: Vec<SocketAddr>,
    /// The effective UID with which HAProxy opens sockets and files.
    pub user: u32,
}

/// The executable of a process. The file is held open so that it cannot be swapped for another one.
#[derive(Debug)]
pub struct Executable {
    /// The path from which HAProxy was started. After an upgrade, the file at this path is newer than `open_file`.
    pub path: PathBuf,
    open_file: File,
}

impl Executable {
    /// Returns a path that executes the open file. It is valid as long as `self` lives.
    pub fn fd_path(&self) -> PathBuf {
        let (own_pid, fd) = (std::process::id(), self.open_file.as_raw_fd());
        PathBuf::from(format!("/proc/{own_pid}/fd/{fd}"))
    }
}

/// The reason why hafleet refuses to run a process's executable as root.
#[derive(Debug, thiserror::Error)]
pub enum ExecutableError {
    /// A user other than root could replace the executable.
    #[error("its executable is {}, and {} is writable by users other than root", path.display(), writable.display())]
    WritableByOthers {
        path: PathBuf,
        /// The writable path: the executable or one of its parent directories.
        writable: PathBuf,
    },
    /// The process has exited, or access was denied.
    #[error("its executable cannot be inspected: {0}")]
    Inaccessible(std::io::Error),
}

impl HaproxyInstance {
    /// Returns all instances on this machine that hafleet is permitted to inspect, including those in containers.
    pub fn find() -> Vec<Self> {
        let haproxies: Vec<_> = all_processes()
            .filter(|process| is_haproxy(*process))
            .collect();
        let is_child = |process: &ProcessId| {
            let parent = process.parent();
            parent.is_some_and(|parent| haproxies.iter().any(|other| other.pid == parent))
        };
        let roots = haproxies.iter().filter(|process| !is_child(process));
        let mut instances: Vec<Self> = roots
            .map(|root| {
                let children = haproxies.iter().copied();
                let children = children.filter(|process| process.parent() == Some(root.pid));
                Self::inspect(*root, &children.collect::<Vec<_>>())
            })
            .collect();
        // After a reload without a master, the old process keeps draining and looks like a separate instance. Among
        // such instances with the same configuration files, keep only the newest.
        let is_newest = |instance: &Self, all: &[Self]| {
            let mut same_config = all.iter().filter(|other| other.files == instance.files);
            same_config.all(|other| other.process.started <= instance.process.started)
        };
        let all_instances = instances.clone();
        instances.retain(|instance| instance.has_master || is_newest(instance, &all_instances));
        instances
    }

    /// `process` is the master or the standalone process, and `children` are its workers.
    fn inspect(process: ProcessId, children: &[ProcessId]) -> Self {
        let arguments = process.command_line();
        let has_master = !children.is_empty() || has_master_worker_flag(&arguments);
        // After a reload, older workers may still be draining.
        let worker = children.iter().max_by_key(|process| process.started);
        let worker = worker.copied().unwrap_or(process);
        let addresses: BTreeSet<_> = listening_in_namespace(worker.pid).into_iter().collect();
        let (files, directories) = config_files_and_dirs(process, &arguments);
        let config_dir = files.first().and_then(|path| path.parent());
        let is_in_container = || !process.shares("mnt") && !process.shares("pid");
        let container = match config_dir {
            Some(directory) if is_in_container() => Some(ContainerConfig {
                directory: directory.to_owned(),
                mounted_from: process.mounted_from(directory),
            }),
            _ => None,
        };
        Self {
            has_master,
            worker,
            supervisor: detect_supervisor(process, &arguments),
            files: match &container {
                Some(container) => files
                    .iter()
                    .map(|path| container.host_path(process, path))
                    .collect(),
                None => files,
            },
            directories,
            container,
            master_socket: master_socket_path(&arguments),
            listen_addresses: addresses.into_iter().collect(),
            user: process.user().unwrap_or_default(),
            process,
        }
    }

    pub fn ports(&self) -> BTreeSet<u16> {
        self.listen_addresses.iter().map(SocketAddr::port).collect()
    }

    /// Returns whether the instance is trusted: either only root can modify its executable, or it runs in a container.
    pub fn is_trusted(&self) -> bool {
        self.container.is_some() || self.executable().is_ok()
    }

    /// Returns the running executable, provided that only root can modify it. The check is needed because any user can
    /// start a process named `haproxy`.
    ///
    /// # Errors
    /// Fails if another user could replace the executable, or if it cannot be inspected.
    pub fn executable(&self) -> Result<Executable, ExecutableError> {
        let inaccessible = ExecutableError::Inaccessible;
        let running = File::open(format!("/proc/{}/exe", self.worker.pid)).map_err(inaccessible)?;
        // `path` is a placeholder. The real path is read from the open file's descriptor below, so that the path and
        // the open file refer to the same executable.
        let executable = Executable {
            path: PathBuf::new(),
            open_file: running,
        };
        let target = fs::read_link(executable.fd_path()).map_err(inaccessible)?;
        // The kernel appends " (deleted)" if an upgrade has replaced the file.
        let bytes = target.as_os_str().as_bytes();
        let bytes = bytes.strip_suffix(b" (deleted)").unwrap_or(bytes);
        let path = PathBuf::from(OsStr::from_bytes(bytes));
        let metadata = executable.open_file.metadata().map_err(inaccessible)?;
        // Check whether a non-root user could modify the open file or any component of its path.
        let writable = if !file::is_writable_only_by_root(&metadata) {
            Some(&*path)
        } else if path.exists() {
            file::find_writable_by_non_root(&path)
        } else {
            // The file has been deleted, so only its directories remain to be checked.
            file::find_writable_by_non_root(file::parent_directory(&path))
        };
        match writable.map(Path::to_owned) {
            Some(writable) => Err(ExecutableError::WritableByOthers { path, writable }),
            None => Ok(Executable { path, ..executable }),
        }
    }

    /// Returns whether `path` is one of this instance's configuration files.
    pub fn reads(&self, path: &Path) -> bool {
        let mut files = self.files.iter();
        files.any(|file| file == path || is_same_file(file, path))
    }

    /// Finds this instance again and returns its current state. An instance without a master gets a new process at each
    /// reload, so it is also recognised by its first configuration file.
    pub fn rediscover(&self) -> Option<Self> {
        let is_same_instance = |instance: &Self| {
            instance.process == self.process
                || (!self.has_master && instance.files.first() == self.files.first())
        };
        Self::find().into_iter().find(is_same_instance)
    }

    /// Returns the first runtime socket that responds. The candidates are the sockets in the configuration `text` and
    /// the master CLI socket.
    pub async fn responsive_socket(&self, text: &str) -> Option<RuntimeSocket> {
        first_responsive(self.socket_locator().sockets(text)).await
    }

    /// Returns the sockets that accept changes: those with `level admin` in `text`, and the master CLI socket.
    pub fn admin_sockets(&self, text: &str) -> Vec<RuntimeSocket> {
        let is_admin = |line: &&str| {
            split(line)
                .windows(2)
                .any(|pair| pair == ["level", "admin"])
        };
        let lines: Vec<_> = text.lines().filter(is_admin).collect();
        self.socket_locator().sockets(&lines.join("\n"))
    }

    /// Returns a port that the configuration `text` would add although another socket already listens on it.
    pub fn conflicting_port(&self, text: &str) -> Option<u16> {
        if !self.shares_network() {
            return None;
        }
        let (ports, foreign) = (self.ports(), foreign_listeners(&[self.worker]));
        let config = RenderedConfig::from_text(text, "");
        let mut added = config
            .listeners()
            .iter()
            .filter(|listener| !ports.contains(&listener.port));
        let conflict =
            added.find(|listener| foreign.iter().any(|other| listener.overlaps(other.address)));
        conflict.map(|listener| listener.port)
    }

    /// Returns whether the configuration `text` defines a runtime socket, or the instance has a master CLI socket.
    pub fn has_runtime_socket(&self, text: &str) -> bool {
        !self.socket_locator().sockets(text).is_empty()
    }

    /// Returns the statistics pages in the configuration `text` that are reachable on a local address.
    pub fn stats_pages(&self, text: &str) -> Vec<StatisticsPage> {
        let mut pages = statistics_pages(text);
        pages.retain(|page| self.shares_network() && is_local_address(page.address.ip()));
        pages
    }

    fn socket_locator(&self) -> SocketLocator<'_, impl Fn(&Path) -> PathBuf> {
        SocketLocator {
            master: self.master_socket.as_deref(),
            shares_network: self.shares_network(),
            resolve_path: |path: &Path| self.host_path(path),
        }
    }

    fn shares_network(&self) -> bool {
        self.process.shares("net")
    }

    /// Translates `path` from the instance's mount namespace into a path that hafleet can open.
    pub fn host_path(&self, path: &Path) -> PathBuf {
        match self.container {
            Some(_) => self.process.host_path(path),
            None => path.to_owned(),
        }
    }
}

/// Returns whether `process` is an HAProxy. Runs that only check a configuration or print the version do not count.
pub(crate) fn is_haproxy(process: ProcessId) -> bool {
    let arguments = process.command_line();
    let name = arguments
        .first()
        .and_then(|argument| Path::new(argument).file_name());
    let is_check_or_version = arguments
        .iter()
        .any(|argument| ["-c", "-v", "-vv"].iter().any(|flag| argument == flag));
    name == Some(OsStr::new(PROGRAM_NAME)) && !is_check_or_version
}

/// Returns whether the HAProxy `process` is a master. A master manages workers and has no client connections.
pub(crate) fn is_master(process: ProcessId) -> bool {
    let arguments = process.command_line();
    let parent = process.parent().and_then(ProcessId::of);
    // Workers have the same command line as their master, so only the parent process tells them apart.
    has_master_worker_flag(&arguments) && !parent.is_some_and(is_haproxy)
}

fn has_master_worker_flag(arguments: &[OsString]) -> bool {
    arguments
        .iter()
        .any(|argument| argument == "-W" || argument == "-Ws")
}

/// Returns the path in the option `-S ADDRESS[,OPTIONS]`, if the address is an absolute UNIX socket path.
fn master_socket_path(arguments: &[OsString]) -> Option<PathBuf> {
    let address = option_value(arguments, "-S")?.to_str()?.split(',').next()?;
    let path = address.strip_prefix("unix@").unwrap_or(address);
    path.starts_with('/').then(|| path.into())
}

/// Returns the configuration files and directories named by `arguments`, as paths in the mount namespace of `process`.
fn config_files_and_dirs(
    process: ProcessId,
    arguments: &[OsString],
) -> (Vec<PathBuf>, Vec<PathBuf>) {
    let (mut files, mut directories) = (Vec::new(), Vec::new());
    for argument in config_arguments(arguments) {
        let path = process.absolute_path(Path::new(&argument));
        let host_path = process.host_path(&path);
        match host_path.is_dir() {
            true => {
                let entries = config_files_in(&host_path).into_iter();
                files.extend(entries.filter_map(|file| Some(path.join(file.file_name()?))));
                directories.push(path);
            }
            false => files.push(path),
        }
    }
    (files, directories)
}

/// Returns the files that HAProxy loads from the configuration directory `dir` (Management Guide, section 3, `-f`).
pub fn config_files_in(dir: &Path) -> Vec<PathBuf> {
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

/// Returns the configuration paths in a command line: the value of each `-f`, and everything after `--`.
pub(crate) fn config_arguments(arguments: &[OsString]) -> Vec<OsString> {
    let end = arguments.iter().position(|argument| argument == "--");
    let (options, rest) = arguments.split_at(end.unwrap_or(arguments.len()));
    let paths = options.windows(2).filter(|pair| pair[0] == "-f");
    let paths = paths.map(|pair| pair[1].clone());
    paths.chain(rest.iter().skip(1).cloned()).collect()
}

fn option_value<'w>(arguments: &'w [OsString], option: &str) -> Option<&'w OsString> {
    let mut pairs = arguments.windows(2);
    pairs.find(|pair| pair[0] == option).map(|pair| &pair[1])
}

/// The kernel reports process start times in clock ticks. The rate is the same on every machine (`USER_HZ`, proc(5)).
const TICKS_PER_SECOND: u64 = 100;

impl ProcessId {
    pub fn age(self) -> Option<Duration> {
        let text = fs::read_to_string("/proc/uptime").ok()?;
        let uptime: f64 = text.split_whitespace().next()?.parse().ok()?;
        let started = Duration::from_millis(self.started.saturating_mul(1000 / TICKS_PER_SECOND));
        Some(
            Duration::try_from_secs_f64(uptime)
                .ok()?
                .saturating_sub(started),
        )
    }

    pub(crate) fn parent(self) -> Option<u32> {
        self.status_field("PPid:")?.parse().ok()
    }

    /// Returns the PID in the process's own PID namespace, which differs from `pid` in a container.
    pub(crate) fn namespace_pid(self) -> u32 {
        let ids = self.status_field("NSpid:");
        let last = ids.and_then(|ids| ids.split_whitespace().last()?.parse().ok());
        last.unwrap_or(self.pid)
    }

    /// Returns whether the process is provably in hafleet's PID namespace.
    pub fn shares_pid_namespace(self) -> bool {
        let link = |name: &str| fs::read_link(format!("/proc/{name}/ns/pid"));
        if let (Ok(own), Ok(other)) = (link("self"), link(&self.pid.to_string())) {
            return own == other;
        }
        // Reading the link needs ptrace access, but `NSpid` does not. It has one more PID for each nested namespace.
        self.status_field("NSpid:") == Some(self.pid.to_string())
    }

    fn status_field(self, field: &str) -> Option<String> {
        let text = fs::read_to_string(format!("/proc/{}/status", self.pid)).ok()?;
        let value = text.lines().find_map(|line| line.strip_prefix(field))?;
        Some(value.trim().to_owned())
    }

    /// Returns the environment that the process was started with.
    pub(crate) fn environment(self) -> Vec<(OsString, OsString)> {
        let bytes = fs::read(format!("/proc/{}/environ", self.pid)).unwrap_or_default();
        let variables = bytes.split(|byte| *byte == 0).filter_map(|variable| {
            let separator = variable.iter().position(|byte| *byte == b'=')?;
            let (name, value) = variable.split_at(separator);
            let owned = |bytes: &[u8]| OsString::from_vec(bytes.to_vec());
            Some((owned(name), owned(&value[1..])))
        });
        variables.collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn arguments(line: &str) -> Vec<OsString> {
        line.split(' ').map(OsString::from).collect()
    }

    #[test]
    fn config_paths_are_parsed_from_command_line() {
        let line =
            "haproxy -sf 12 -x sockpair@4 -Ws -f /a.cfg -f conf.d -p /run/x.pid -- b.cfg c.cfg";
        assert_eq!(
            config_arguments(&arguments(line)),
            ["/a.cfg", "conf.d", "b.cfg", "c.cfg"]
        );
        assert!(config_arguments(&arguments("haproxy -v")).is_empty());
    }

    /// Spawns `program`, a copy of `sleep`, with `haproxy` as its `argv[0]`.
    fn spawn_as_haproxy(program: &Path) -> (std::process::Child, HaproxyInstance) {
        use std::os::unix::process::CommandExt as _;
        let mut command = std::process::Command::new(program);
        let child = command.arg0(PROGRAM_NAME).arg("60").spawn().unwrap();
        let process = ProcessId::of(child.id()).unwrap();
        (child, HaproxyInstance::inspect(process, &[]))
    }

    #[test]
    fn executable_is_trusted_only_if_root_alone_can_modify_it() {
        // A system binary is accepted, and can be run even after its process has exited.
        let system = fs::canonicalize("/bin/sleep").unwrap();
        let (mut child, instance) = spawn_as_haproxy(&system);
        let program = instance.executable().unwrap();
        child.kill().unwrap();
        child.wait().unwrap();
        assert_eq!(program.path, system);
        let mut command = std::process::Command::new(program.fd_path());
        assert!(
            command.arg("0").status().unwrap().success(),
            "the executable is still open"
        );

        // A copy under the world-writable temporary directory is rejected.
        let home = tempfile::tempdir().unwrap();
        let copy = home.path().join("haproxy");
        fs::copy(&system, &copy).unwrap();
        let (mut child, instance) = spawn_as_haproxy(&copy);
        let error = instance.executable().unwrap_err().to_string();
        child.kill().unwrap();
        child.wait().unwrap();
        assert!(
            error.contains("writable by users other than root"),
            "{error}"
        );
        assert!(!instance.is_trusted());
    }

    #[test]
    fn own_process_is_inspected_correctly() {
        let process = ProcessId::of(std::process::id()).unwrap();
        assert_eq!(process.namespace_pid(), process.pid);
        assert!(process.parent().is_some());
        let path = std::env::var_os("PATH").unwrap();
        assert!(process.environment().contains(&("PATH".into(), path)));
        assert!(is_same_file(
            &process.host_path(Path::new("/etc")),
            Path::new("/etc")
        ));
        let cwd = std::env::current_dir().unwrap();
        assert_eq!(process.absolute_path(Path::new("x")), cwd.join("x"));
    }
}
