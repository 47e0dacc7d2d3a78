//! Runs a real systemd as PID 1 of a *machine*: a lightweight container in the network namespace of a test node.
//!
//! The machine's root file system is an overlay on the host's root. The machine therefore has the host's programs, and
//! writes to the overlay never reach the host. A machine can also boot a complete Debian system of its own.

use std::fs;
use std::io::Write as _;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Output, Stdio};

use crate::deadline::{poll_delay, wait_for, wait_until};
use crate::fleet::FLEET_TIMEOUT;
use crate::host::hafleet_binary;
use crate::namespace::Namespace;
use crate::process::Process;
use crate::scratch::{is_leftover, process_prefix};

const BOOT_SCRIPT: &str = include_str!("systemd.sh");
const DEBIAN_BOOT_SCRIPT: &str = include_str!("debian.sh");
const SYSTEMD: &str = "/lib/systemd/systemd";
/// The standard targets that packaged units depend on.
const TARGETS: [&str; 4] = ["basic", "sysinit", "shutdown", "multi-user"];

const MAX_CGROUP_REMOVE_ATTEMPTS: u32 = 200;

/// A running systemd. Dropping it destroys the machine with all its processes.
#[derive(Debug)]
pub struct Systemd {
    /// The `unshare` process, whose child is `init`.
    unshare: Child,
    cgroup: PathBuf,
    log: PathBuf,
    /// systemd itself, the machine's PID 1.
    init: Process,
}

impl Systemd {
    /// Boots a machine in `namespace`. The files in `<directory>/files` appear in the machine's root file system. The
    /// machine loads its systemd units from `<directory>/files/units`.
    ///
    /// If this host cannot boot systemd, prints a skip notice and returns `None`, so that the test can return early.
    ///
    /// # Panics
    /// Panics if systemd starts but does not finish booting.
    pub fn boot(namespace: &Namespace, directory: &Path) -> Option<Self> {
        write_targets(&directory.join("files/units"));
        Self::boot_or_skip(namespace, directory, BOOT_SCRIPT, &hafleet_binary())
    }

    /// Like [`Self::boot`], but boots the Debian system in `root` with all of its units. The machine's changes are stored
    /// in `<directory>/files`, so a later boot sees them.
    pub fn boot_debian(namespace: &Namespace, directory: &Path, root: &Path) -> Option<Self> {
        Self::boot_or_skip(namespace, directory, DEBIAN_BOOT_SCRIPT, root)
    }

    fn boot_or_skip(
        namespace: &Namespace,
        directory: &Path,
        script: &str,
        argument: &Path,
    ) -> Option<Self> {
        match Self::try_boot(namespace, directory, script, argument) {
            Ok(booted) => Some(booted),
            Err(reason) => {
                eprintln!("skipped: this host cannot boot systemd in namespaces: {reason}");
                None
            }
        }
    }

    fn try_boot(
        namespace: &Namespace,
        directory: &Path,
        script_text: &str,
        argument: &Path,
    ) -> Result<Self, String> {
        if !Path::new(SYSTEMD).exists() {
            return Err(format!("{SYSTEMD} is not installed"));
        }

        let hierarchy = cgroup2_mount().ok_or("cgroup v2 is not mounted")?;
        remove_leftover_cgroups(&hierarchy);
        let cgroup = hierarchy.join(format!("{}-{}", process_prefix(), namespace.name()));
        fs::create_dir(&cgroup).map_err(|error| format!("{}: {error}", cgroup.display()))?;

        let script = directory.join("boot.sh");
        fs::write(&script, script_text).expect("boot script should be writable");
        let log = directory.join("boot.log");
        let log_file = fs::File::create(&log).expect("log file should be writable");

        // The shell moves itself into the cgroup (`$0`), then runs the boot script (`$@`) in new namespaces.
        let mut command = Command::new("sh");
        command
            .arg("-c")
            .arg(
                "echo $$ > \"$0/cgroup.procs\" && exec unshare --mount --pid --fork --kill-child --uts --ipc --cgroup \
                 sh \"$@\"",
            )
            .arg(&cgroup)
            .args([&script, directory, argument])
            .stdin(Stdio::null())
            .stdout(log_file.try_clone().expect("log file should be writable"))
            .stderr(log_file);
        let mut unshare = namespace.spawn(&mut command);

        // The closure returns `Ok(Ok(_))` once systemd has booted, and `Ok(Err(_))` if the boot script has exited. Any
        // `Err(_)` makes `wait_for` poll again.
        let boot_result = wait_for("systemd boots", FLEET_TIMEOUT, || {
            if let Ok(Some(status)) = unshare.try_wait() {
                return Ok(Err(format!("{status}: {}", read_log(&log))));
            }
            let init = find_init(unshare.id()).ok_or_else(|| read_log(&log))?;
            let state = run_in_machine(&init, "systemctl", &["is-system-running"]);
            let state = String::from_utf8_lossy(&state.stdout).trim().to_owned();
            match state == "running" {
                true => Ok(Ok(init)),
                false => {
                    let units = run_in_machine(&init, "systemctl", &["--state=failed,activating"]);
                    Err(format!(
                        "{state}: {}{}",
                        read_log(&log),
                        String::from_utf8_lossy(&units.stdout)
                    ))
                }
            }
        });
        match boot_result {
            Ok(init) => Ok(Self {
                unshare,
                cgroup,
                log,
                init,
            }),
            Err(reason) => {
                remove_cgroup(&cgroup);
                Err(reason)
            }
        }
    }

    /// Stops all units as for a reboot, and waits until systemd has exited.
    pub fn shut_down(&self) {
        // The shutdown may kill the command itself.
        let _ = self.systemctl(&["reboot"]);
        wait_until("the machine shuts down", FLEET_TIMEOUT, || {
            Process::find(self.init.pid).is_none()
        });
    }

    pub fn systemctl(&self, arguments: &[&str]) -> Output {
        self.run("systemctl", arguments)
    }

    /// Runs `program` on the machine and waits for it to exit.
    pub fn run(&self, program: &str, arguments: &[&str]) -> Output {
        run_in_machine(&self.init, program, arguments)
    }

    /// Returns a command that runs `program` on the machine.
    pub fn command(&self, program: &str) -> Command {
        nsenter_command(&self.init, program)
    }

    #[track_caller]
    pub fn systemctl_checked(&self, arguments: &[&str]) {
        let output = self.systemctl(arguments);
        assert!(
            output.status.success(),
            "systemctl {arguments:?}: {output:?}; {}",
            read_log(&self.log)
        );
    }

    /// Returns the property `name` of `unit`, such as `ActiveState`.
    pub fn property(&self, unit: &str, name: &str) -> String {
        let output = self.systemctl(&["show", "--value", "--property", name, unit]);
        String::from_utf8_lossy(&output.stdout).trim().to_owned()
    }

    /// Translates `path` on the machine into a path that is accessible from the host.
    pub fn host_path(&self, path: &str) -> PathBuf {
        PathBuf::from(format!("/proc/{}/root{path}", self.init.pid))
    }

    /// Writes a world-readable file on the machine.
    pub fn write(&self, path: &str, text: &str) {
        let path = self.host_path(path);
        fs::create_dir_all(path.parent().expect("path should have a parent"))
            .expect("directory should be accessible");
        let mut file = fs::File::create(&path).expect("file should be writable");
        file.set_permissions(fs::Permissions::from_mode(0o644))
            .expect("file mode should be settable");
        file.write_all(text.as_bytes())
            .expect("file should be writable");
    }
}

impl Drop for Systemd {
    fn drop(&mut self) {
        // Killing PID 1 kills all processes in its namespace.
        self.init.kill();
        let _ = self.unshare.kill();
        let _ = self.unshare.wait();
        remove_cgroup(&self.cgroup);
    }
}

/// Writes empty versions of the systemd [`TARGETS`], and the `machine.target` that the machine boots into.
fn write_targets(units: &Path) {
    fs::create_dir_all(units).expect("unit directory should be created");
    for target in TARGETS {
        let text = format!("[Unit]\nDescription={target}\nDefaultDependencies=no\n");
        fs::write(units.join(format!("{target}.target")), text)
            .expect("unit file should be writable");
    }
    let machine = "[Unit]\nDescription=machine\nRequires=multi-user.target\n";
    fs::write(units.join("machine.target"), machine).expect("unit file should be writable");
}

fn read_log(log: &Path) -> String {
    fs::read_to_string(log).unwrap_or_default()
}

fn cgroup2_mount() -> Option<PathBuf> {
    let mounts = fs::read_to_string("/proc/self/mounts").ok()?;
    let mut fields = mounts
        .lines()
        .map(|line| line.split(' ').collect::<Vec<_>>());
    let mount = fields.find(|fields| fields.get(2) == Some(&"cgroup2"))?;
    mount.get(1).map(PathBuf::from)
}

/// Returns the machine's PID 1, the child of `parent`. Returns `None` until the boot script has executed systemd.
fn find_init(parent: u32) -> Option<Process> {
    let children = fs::read_to_string(format!("/proc/{parent}/task/{parent}/children")).ok()?;
    let pid = children.split_whitespace().next()?.parse().ok()?;
    Process::find(pid).filter(|process| process.program == "systemd")
}

fn remove_leftover_cgroups(hierarchy: &Path) {
    for entry in fs::read_dir(hierarchy).into_iter().flatten().flatten() {
        if entry.file_name().to_str().is_some_and(is_leftover) {
            remove_cgroup(&entry.path());
        }
    }
}

fn run_in_machine(init: &Process, program: &str, arguments: &[&str]) -> Output {
    let output = nsenter_command(init, program).args(arguments).output();
    output.expect("nsenter should start")
}

fn nsenter_command(init: &Process, program: &str) -> Command {
    let mut command = Command::new("nsenter");
    let pid = init.pid.to_string();
    command.args(["--all", "--target", &pid, program]);
    command
}

/// Removes a cgroup recursively. Retries, because a cgroup is busy until its last process has exited.
fn remove_cgroup(cgroup: &Path) {
    for entry in fs::read_dir(cgroup).into_iter().flatten().flatten() {
        if entry.path().is_dir() {
            remove_cgroup(&entry.path());
        }
    }
    for _ in 0..MAX_CGROUP_REMOVE_ATTEMPTS {
        match fs::remove_dir(cgroup) {
            Err(error) if error.kind() == std::io::ErrorKind::ResourceBusy => poll_delay(),
            _ => break,
        }
    }
}
