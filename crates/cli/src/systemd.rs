//! The service manager of this machine: units that are asked about, ordered and written.

use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

use anyhow::Context as _;
use hafleet_kit::{Account, file};

use crate::failure::{Exit, Failure};
use crate::progress::Progress;

/// The agent's unit.
pub(crate) const AGENT: &str = "hafleet.service";

/// What moves the spec's addresses: what starts it, and the unit itself. Its user is the agent's.
const VRRP: &str = "hafleet-vrrp.path";
const VRRP_SERVICE: &str = "hafleet-vrrp.service";
/// The file that says that it is root.
const VRRP_AS_ROOT: &str = "root.conf";
const VRRP_UNITS: [(&str, &str); 2] = [
    (
        VRRP,
        include_str!("../../../deploy/systemd/hafleet-vrrp.path"),
    ),
    (
        VRRP_SERVICE,
        include_str!("../../../deploy/systemd/hafleet-vrrp.service"),
    ),
];

/// Where administrators put units.
const UNITS: &str = "/etc/systemd/system";

/// Whether systemd runs this machine (sd_booted(3)).
pub(crate) fn is_there() -> bool {
    Path::new("/run/systemd/system").is_dir()
}

/// A property of `unit`, as `systemctl show` has it; empty where nothing is known of it.
pub(crate) fn property(unit: &str, name: &str) -> String {
    let mut show = Command::new("systemctl");
    show.args(["show", "--value", "--property", name, "--", unit]);
    let output = show.stdin(Stdio::null()).output();
    output.map_or_else(
        |_| String::new(),
        |output| String::from_utf8_lossy(&output.stdout).trim().to_owned(),
    )
}

/// Whether there is a unit of this name.
pub(crate) fn has(unit: &str) -> bool {
    property(unit, "LoadState") == "loaded"
}

/// Whether `unit` runs, or is about to.
pub(crate) fn is_active(unit: &str) -> bool {
    ["active", "activating", "reloading"].contains(&&*property(unit, "ActiveState"))
}

/// Runs `systemctl` with `words`.
///
/// # Errors
/// Its words, when it fails.
pub(crate) fn order(words: &[&str]) -> Result<(), Failure> {
    let mut systemctl = Command::new("systemctl");
    let output = systemctl.args(words).stdin(Stdio::null()).output();
    let output = output.context("cannot run systemctl")?;
    if output.status.success() {
        return Ok(());
    }
    let said = String::from_utf8_lossy(&output.stderr);
    let message = format!("systemctl {}: {}", words.join(" "), said.trim());
    Err(Failure::new(Exit::Failed, message))
}

/// The program that the agent's unit would run as root; none where there is a unit, or no systemd.
///
/// # Errors
/// When a unit cannot name it, or others than root can change it.
pub(crate) fn program_for_unit() -> Result<Option<String>, Failure> {
    if !is_there() || has(AGENT) {
        return Ok(None);
    }
    let program = std::env::current_exe().context("cannot determine the path of the hafleet binary")?;
    if let Some(open) = file::open_to_others(&program) {
        return Err(Failure::invalid(format_args!(
            "the agent service runs as root, but {} is writable by other users.\nInstall the binary \
             in a directory that only root can write to, and run that copy: install {} \
             /usr/local/bin/hafleet",
            open.display(),
            program.display()
        )));
    }
    let is_plain = |c: char| c.is_ascii_alphanumeric() || "/-_.+".contains(c);
    let name = program.to_str().filter(|path| path.chars().all(is_plain));
    let name = name.ok_or_else(|| {
        Failure::invalid(
            "the binary's path cannot be used in a systemd unit; copy the binary to /usr/local/bin first",
        )
    })?;
    Ok(Some(name.to_owned()))
}

/// Writes the agent's unit where there is none; whether that was so. It runs the agent as root, as the book has it.
///
/// # Errors
/// When it cannot be written.
pub(crate) fn install_agent() -> Result<bool, Failure> {
    let Some(program) = program_for_unit()? else {
        return Ok(false);
    };
    let unit = format!(
        "[Unit]\nDescription=hafleet agent\nAfter=network-online.target\nWants=network-online.target\n\
         StartLimitIntervalSec=0\n\n[Service]\nType=notify\nExecStart={program} agent\nRestart=on-failure\n\
         RestartSec=1\nKillMode=process\n\n[Install]\nWantedBy=multi-user.target\n"
    );
    let path = Path::new(UNITS).join(AGENT);
    write(&path, &unit)?;
    for (name, text) in VRRP_UNITS {
        let text = text.replace("/usr/local/bin/hafleet", &program);
        write(&Path::new(UNITS).join(name), &text)?;
    }
    vrrp_as_root()?;
    order(&["daemon-reload"])?;
    Ok(true)
}

/// Has addresses moved with the rights that the agent has as root: HAProxy's socket may be another user's.
///
/// # Errors
/// When it cannot be written.
pub(crate) fn vrrp_as_root() -> Result<(), Failure> {
    let text = "[Service]\nUser=root\nGroup=root\nCapabilityBoundingSet=CAP_DAC_OVERRIDE\n";
    add_to(VRRP_SERVICE, VRRP_AS_ROOT, text).map(drop)
}

/// Takes that back.
///
/// # Errors
/// When the file cannot be removed.
pub(crate) fn vrrp_as_before() -> Result<(), Failure> {
    let path = Path::new(UNITS).join(format!("{VRRP_SERVICE}.d/{VRRP_AS_ROOT}"));
    match file::remove(&path) {
        Err(error) if error.kind() != std::io::ErrorKind::NotFound => {
            Err(anyhow::Error::from(error).into())
        }
        _ => Ok(()),
    }
}

/// The user and group of the agent's unit, where it names one that is not root.
pub(crate) fn agent_user() -> Option<(u32, u32)> {
    let name = property(AGENT, "User");
    let mut accounts = Account::all().into_iter();
    let named = accounts.find(|user| user.name == name || user.uid.to_string() == name);
    named
        .filter(|user| user.uid != 0)
        .map(|user| (user.uid, user.gid))
}

/// Gives `directory` and the files in it, which the agent reads and renews, to the user of its unit.
///
/// # Errors
/// When that is not allowed.
pub(crate) fn give_to_agent(directory: &Path) -> Result<(), Failure> {
    let Some((user, group)) = agent_user() else {
        return Ok(());
    };
    let Ok(files) = std::fs::read_dir(directory) else {
        return Ok(());
    };
    let files = files.filter_map(Result::ok).map(|file| file.path());
    for path in files.chain([directory.to_owned()]) {
        let given = file::give(&path, user, Some(group));
        given.with_context(|| path.display().to_string())?;
    }
    Ok(())
}

/// Adds `text` to `unit`, as the file `name`; where it is now.
///
/// # Errors
/// When it cannot be written.
pub(crate) fn add_to(unit: &str, name: &str, text: &str) -> Result<PathBuf, Failure> {
    let directory = Path::new(UNITS).join(format!("{unit}.d"));
    file::make_directory(&directory).with_context(|| directory.display().to_string())?;
    let path = directory.join(name);
    write(&path, text)?;
    Ok(path)
}

fn write(path: &Path, text: &str) -> Result<(), Failure> {
    let written = file::write(path, text.as_bytes(), file::PUBLIC);
    Ok(written.with_context(|| path.display().to_string())?)
}

/// How long a node may take to find its fleet, and whom the fleet follows.
const MEETING: Duration = Duration::from_secs(20);

/// Starts the agent, now and at each boot, and waits until it takes part in its fleet. What keeps it from that is said; it goes on
/// trying.
///
/// # Errors
/// When it does not start.
pub(crate) async fn start_agent() -> Result<(), Failure> {
    order(&["enable", "--now", AGENT])?;
    if has(VRRP) {
        order(&["enable", "--now", VRRP])?;
    }
    let progress = Progress::begin("waiting for the agent to join the fleet");
    let end = tokio::time::Instant::now() + MEETING;
    loop {
        // As it says itself (`systemctl status`).
        let status = property(AGENT, "StatusText");
        if status.starts_with("in fleet") && !status.contains("nobody leads") {
            return Ok(());
        }
        if tokio::time::Instant::now() >= end {
            progress.end(&format!(
                "the agent is running but has not joined the fleet yet: {status}"
            ));
            return Ok(());
        }
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
}
