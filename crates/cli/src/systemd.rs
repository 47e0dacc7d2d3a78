//! Queries, controls and installs systemd units on the local machine.

use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

use anyhow::Context as _;
use hafleet_kit::{Account, file};

use crate::failure::{Exit, Failure};
use crate::progress::Progress;

pub(crate) const AGENT_UNIT: &str = "hafleet.service";

/// The path unit that starts [`VRRP_SERVICE`].
const VRRP_PATH_UNIT: &str = "hafleet-vrrp.path";
/// The service that performs VIP failover. By default, it runs as the agent's user.
const VRRP_SERVICE: &str = "hafleet-vrrp.service";
/// The drop-in file that makes [`VRRP_SERVICE`] run as root.
const VRRP_ROOT_DROP_IN: &str = "root.conf";
/// The file name and content of each VRRP unit.
const VRRP_UNITS: [(&str, &str); 2] = [
    (
        VRRP_PATH_UNIT,
        include_str!("../../../deploy/systemd/hafleet-vrrp.path"),
    ),
    (
        VRRP_SERVICE,
        include_str!("../../../deploy/systemd/hafleet-vrrp.service"),
    ),
];

const UNIT_DIR: &str = "/etc/systemd/system";

/// Returns whether the machine was booted with systemd, as sd_booted(3) does.
pub(crate) fn is_booted() -> bool {
    Path::new("/run/systemd/system").is_dir()
}

/// Returns a property of `unit` from `systemctl show`, or an empty string if it is unavailable.
pub(crate) fn property(unit: &str, name: &str) -> String {
    let mut command = Command::new("systemctl");
    command.args(["show", "--value", "--property", name, "--", unit]);
    let output = command.stdin(Stdio::null()).output();
    output.map_or_else(
        |_| String::new(),
        |output| String::from_utf8_lossy(&output.stdout).trim().to_owned(),
    )
}

pub(crate) fn unit_exists(unit: &str) -> bool {
    property(unit, "LoadState") == "loaded"
}

pub(crate) fn is_active(unit: &str) -> bool {
    let state = property(unit, "ActiveState");
    ["active", "activating", "reloading"].contains(&state.as_str())
}

pub(crate) fn systemctl(arguments: &[&str]) -> Result<(), Failure> {
    let mut command = Command::new("systemctl");
    let output = command.args(arguments).stdin(Stdio::null()).output();
    let output = output.context("cannot run systemctl")?;
    if output.status.success() {
        return Ok(());
    }
    let stderr = String::from_utf8_lossy(&output.stderr);
    let message = format!("systemctl {}: {}", arguments.join(" "), stderr.trim());
    Err(Failure::new(Exit::Failed, message))
}

/// Returns the path of this binary, for the `ExecStart` of a new agent unit. Returns `None` if the unit already exists
/// or the machine has no systemd.
///
/// # Errors
/// Fails if non-root users can replace the binary, or if its path would need escaping in a unit file.
pub(crate) fn binary_for_new_unit() -> Result<Option<String>, Failure> {
    if !is_booted() || unit_exists(AGENT_UNIT) {
        return Ok(None);
    }
    let binary =
        std::env::current_exe().context("cannot determine the path of the hafleet binary")?;
    if let Some(writable) = file::find_writable_by_non_root(&binary) {
        return Err(Failure::invalid(format_args!(
            "the agent service runs as root, but {} is writable by other users.\nInstall the binary \
             in a directory that only root can write to, and run that copy: install {} \
             /usr/local/bin/hafleet",
            writable.display(),
            binary.display()
        )));
    }
    let is_safe_char = |c: char| c.is_ascii_alphanumeric() || "/-_.+".contains(c);
    let binary_path = binary
        .to_str()
        .filter(|path| path.chars().all(is_safe_char));
    let binary_path = binary_path.ok_or_else(|| {
        Failure::invalid(
            "the binary's path cannot be used in a systemd unit; copy the binary to /usr/local/bin first",
        )
    })?;
    Ok(Some(binary_path.to_owned()))
}

/// Installs the agent and VRRP units, and configures both to run as root. Returns `false` and installs nothing if the
/// agent unit exists or the machine has no systemd.
pub(crate) fn install_agent() -> Result<bool, Failure> {
    let Some(binary) = binary_for_new_unit()? else {
        return Ok(false);
    };
    let unit = format!(
        "[Unit]\nDescription=hafleet agent\nAfter=network-online.target\nWants=network-online.target\n\
         StartLimitIntervalSec=0\n\n[Service]\nType=notify\nExecStart={binary} agent\nRestart=on-failure\n\
         RestartSec=1\nKillMode=process\n\n[Install]\nWantedBy=multi-user.target\n"
    );
    let path = Path::new(UNIT_DIR).join(AGENT_UNIT);
    write(&path, &unit)?;
    for (name, text) in VRRP_UNITS {
        let text = text.replace("/usr/local/bin/hafleet", &binary);
        write(&Path::new(UNIT_DIR).join(name), &text)?;
    }
    run_vrrp_as_root()?;
    systemctl(&["daemon-reload"])?;
    Ok(true)
}

/// Configures the VRRP service to run as root, for use with an agent that runs as root. Also grants the service
/// `CAP_DAC_OVERRIDE`, because the service must open HAProxy's socket, which may belong to another user.
pub(crate) fn run_vrrp_as_root() -> Result<(), Failure> {
    let text = "[Service]\nUser=root\nGroup=root\nCapabilityBoundingSet=CAP_DAC_OVERRIDE\n";
    write_drop_in(VRRP_SERVICE, VRRP_ROOT_DROP_IN, text).map(drop)
}

/// Reverts [`run_vrrp_as_root`].
pub(crate) fn restore_vrrp_user() -> Result<(), Failure> {
    let path = Path::new(UNIT_DIR).join(format!("{VRRP_SERVICE}.d/{VRRP_ROOT_DROP_IN}"));
    match file::remove(&path) {
        Err(error) if error.kind() != std::io::ErrorKind::NotFound => {
            Err(anyhow::Error::from(error).into())
        }
        _ => Ok(()),
    }
}

/// Checks that the user of an installed agent unit exists. Otherwise systemd would report only status 217/USER.
pub(crate) fn check_agent_user() -> Result<(), Failure> {
    let name = property(AGENT_UNIT, "User");
    if name.is_empty() || property(AGENT_UNIT, "DynamicUser") == "yes" {
        return Ok(());
    }
    // Unlike `Account::all`, `id` also finds users in directories such as LDAP.
    let lookup = Command::new("id").args(["--", name.as_str()]).output();
    if lookup.is_ok_and(|output| !output.status.success()) {
        return Err(Failure::invalid(format_args!(
            "{AGENT_UNIT} runs as the user {name}, which does not exist.\nCreate the user, then repeat this \
             command: useradd --system --home-dir /var/lib/hafleet --shell /usr/sbin/nologin {name}"
        )));
    }
    Ok(())
}

/// Returns the UID and GID of the agent unit's user, or `None` if that user is root or unknown.
pub(crate) fn agent_user() -> Option<(u32, u32)> {
    let name = property(AGENT_UNIT, "User");
    let mut accounts = Account::all().into_iter();
    let account = accounts.find(|user| user.name == name || user.uid.to_string() == name);
    account
        .filter(|user| user.uid != 0)
        .map(|user| (user.uid, user.gid))
}

/// Gives the agent's user ownership of `directory` and its files, so that the agent can read and replace the files.
/// Does nothing if the agent runs as root, or if `directory` cannot be listed.
pub(crate) fn chown_to_agent(directory: &Path) -> Result<(), Failure> {
    let Some((uid, gid)) = agent_user() else {
        return Ok(());
    };
    let Ok(files) = std::fs::read_dir(directory) else {
        return Ok(());
    };
    let files = files.filter_map(Result::ok).map(|file| file.path());
    for path in files.chain([directory.to_owned()]) {
        let result = file::change_owner(&path, uid, Some(gid));
        result.with_context(|| path.display().to_string())?;
    }
    Ok(())
}

/// Writes `text` to the drop-in file `name` of `unit`, and returns the file's path.
pub(crate) fn write_drop_in(unit: &str, name: &str, text: &str) -> Result<PathBuf, Failure> {
    let directory = Path::new(UNIT_DIR).join(format!("{unit}.d"));
    file::create_dir_all(&directory).with_context(|| directory.display().to_string())?;
    let path = directory.join(name);
    write(&path, text)?;
    Ok(path)
}

fn write(path: &Path, text: &str) -> Result<(), Failure> {
    let result = file::write(path, text.as_bytes(), file::PUBLIC);
    Ok(result.with_context(|| path.display().to_string())?)
}

/// The time allowed for a new agent to reach its fleet and find the leader.
const JOIN_TIMEOUT: Duration = Duration::from_secs(20);

/// Enables and starts the agent, then waits for it to join the fleet.
///
/// A timeout is not an error, because the agent keeps retrying. On a timeout, this function prints the agent's status.
pub(crate) async fn start_agent() -> Result<(), Failure> {
    systemctl(&["enable", "--now", AGENT_UNIT])?;
    if unit_exists(VRRP_PATH_UNIT) {
        systemctl(&["enable", "--now", VRRP_PATH_UNIT])?;
    }
    let progress = Progress::start("waiting for the agent to join the fleet");
    let deadline = tokio::time::Instant::now() + JOIN_TIMEOUT;
    loop {
        // The agent sets this text with sd_notify. The strings below must match those in the agent's `daemon::notify`.
        let status = property(AGENT_UNIT, "StatusText");
        if status.starts_with("in fleet") && !status.contains("no leader") {
            return Ok(());
        }
        if tokio::time::Instant::now() >= deadline {
            progress.finish(&format!(
                "the agent is running but has not joined the fleet yet: {status}"
            ));
            return Ok(());
        }
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
}
