//! Collects diagnostics from the local machine: the agent's configuration and log, and HAProxy's state. Works without a
//! running agent.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

use hafleet_agent::{Config, StandaloneMarker};
use hafleet_haproxy::{Binary, RuntimeSocket, runtime};

use super::Bundle;
use super::redact::Redactor;
use crate::options::AGENT_CONFIG_PATH;
use crate::systemd;

const LOG_SINCE: &str = "-6 hours";
/// The maximum number of log lines. The most recent lines are kept.
const MAX_LOG_LINES: &str = "20000";
const RUNTIME_API_TIMEOUT: Duration = Duration::from_secs(5);

/// Adds version information, the agent's log and configuration, and haproxy.cfg to the support `bundle`.
///
/// `config` is the agent configuration from `config_path`, or `None` if that file is missing or invalid.
pub(super) async fn collect(
    config_path: &Path,
    config: Option<&Config>,
    redactor: &mut Redactor,
    bundle: &mut Bundle,
) {
    bundle.add(
        "versions.txt",
        "versions of hafleet, HAProxy, the kernel and the distribution",
        Ok::<_, String>(versions(config).await),
    );
    if !config_path.exists() {
        let reason = format!(
            "{} does not exist; run this command on a load balancer to include its log and files",
            config_path.display()
        );
        return bundle.add_missing("the local agent", reason);
    }
    let agent_config =
        read(config_path).and_then(|text| redactor.redact_agent_config(&text, config.is_some()));
    bundle.add("agent.toml", "the agent configuration", agent_config);
    bundle.add(
        "log.txt",
        "the agent's log for the last 6 hours",
        read_journal(),
    );
    // A witness node runs no HAProxy.
    if let Some(config) = config.filter(|config| !config.witness) {
        let default_path = || {
            config
                .haproxy
                .files_in(&config.data_dir)
                .join("haproxy.cfg")
        };
        let haproxy_config_path = config
            .haproxy
            .config_file
            .clone()
            .unwrap_or_else(default_path);
        let haproxy_config =
            read(&haproxy_config_path).map(|text| redactor.redact_haproxy_config(&text));
        bundle.add(
            "haproxy.cfg",
            "the local HAProxy configuration",
            haproxy_config,
        );
    }
}

fn read(path: &Path) -> Result<String, String> {
    fs::read_to_string(path).map_err(|error| format!("{}: {error}", path.display()))
}

async fn versions(config: Option<&Config>) -> String {
    let configured = config.and_then(|config| config.haproxy.binary.as_deref());
    let haproxy = match Binary::find(configured).await {
        Ok(binary) => format!("{} ({})", binary.version, binary.path.display()),
        Err(error) => error.to_string(),
    };
    let system = rustix::system::uname();
    let kernel = [
        system.sysname(),
        system.release(),
        system.version(),
        system.machine(),
    ];
    let kernel = kernel.map(|part| part.to_string_lossy().into_owned());
    let release = fs::read_to_string("/etc/os-release").unwrap_or_default();
    let distribution = release
        .lines()
        .find_map(|line| line.strip_prefix("PRETTY_NAME="));
    format!(
        "hafleet       {}\nHAProxy       {haproxy}\nkernel        {}\ndistribution  {}",
        env!("CARGO_PKG_VERSION"),
        kernel.join(" "),
        distribution.unwrap_or("unknown").trim_matches('"'),
    )
}

/// Returns the agent's output, and systemd's messages about its unit. The unit's syslog entries are excluded, because
/// they are HAProxy's request log, with client addresses and query strings.
fn read_journal() -> Result<String, String> {
    let unit = systemd::AGENT_UNIT;
    let mut journal = Command::new("journalctl");
    journal.args(["--since", LOG_SINCE, "--lines", MAX_LOG_LINES]);
    journal.args(["--output", "short-iso", "--no-pager", "--quiet"]);
    journal.args([&format!("_SYSTEMD_UNIT={unit}"), "_TRANSPORT=stdout"]);
    journal.args(["+", &format!("UNIT={unit}"), "_PID=1"]);
    let output = journal.stdin(Stdio::null()).output();
    let output = output.map_err(|error| format!("journalctl: {error}"))?;
    if output.stdout.is_empty() {
        let stderr = String::from_utf8_lossy(&output.stderr);
        return Err(format!(
            "no journal entries of {unit} are visible; run as root, or attach the log if it is stored elsewhere\n{stderr}"
        )
        .trim()
        .to_owned());
    }
    Ok(String::from_utf8_lossy(&output.stdout).into_owned())
}

/// Adds HAProxy's statistics and the state of the agent's systemd unit to `bundle`. This runs in addition to
/// [`collect`] if the agent does not respond.
pub(super) async fn collect_without_agent(
    config_path: &Path,
    config: &Config,
    bundle: &mut Bundle,
) {
    let property_names = [
        "ActiveState",
        "SubState",
        "Result",
        "NRestarts",
        "StatusText",
    ];
    let properties = property_names
        .map(|name| format!("{name}={}", systemd::property(systemd::AGENT_UNIT, name)));
    let standalone = StandaloneMarker::read(config);
    let standalone = standalone.map(|standalone| {
        format!(
            "\nthe agent is managing HAProxy without the fleet: {}",
            standalone.reason
        )
    });
    let service_state = format!(
        "{}{}",
        properties.join("\n"),
        standalone.unwrap_or_default()
    );
    bundle.add(
        "agent.txt",
        "the state of the agent's service",
        Ok::<_, String>(service_state),
    );
    if config.witness {
        return;
    }
    let unit_dir = unit_runtime_dir().filter(|_| config_path == Path::new(AGENT_CONFIG_PATH));
    let runtime_dir = unit_dir.as_ref().unwrap_or(&config.haproxy.runtime_dir);
    let info = query_haproxy(runtime_dir, &["show", "info"]).await;
    bundle.add("info.txt", "`show info` from the local HAProxy", info);
    let statistics = query_haproxy(runtime_dir, &["show", "stat"]).await;
    bundle.add("stat.csv", "`show stat` from the local HAProxy", statistics);
}

/// Returns the `haproxy.runtime_dir` that the agent's unit sets, which overrides the one in `agent.toml`.
fn unit_runtime_dir() -> Option<PathBuf> {
    let environment = systemd::property(systemd::AGENT_UNIT, "Environment");
    let mut variables = environment.split(' ');
    variables
        .find_map(|variable| variable.strip_prefix("HAFLEET_AGENT_HAPROXY__RUNTIME_DIR="))
        .map(PathBuf::from)
}

/// Runs a Runtime API command on the newest HAProxy that responds on a socket in `directory`.
async fn query_haproxy(directory: &Path, tokens: &[&str]) -> Result<String, String> {
    let command = runtime::Command::new(tokens).map_err(|error| error.to_string())?;
    let mut last_error = format!("no HAProxy socket in {}", directory.display());
    for path in sockets(directory) {
        let socket = RuntimeSocket::new(&path).with_timeout(RUNTIME_API_TIMEOUT);
        match socket.query(&command).await {
            Ok(response) => return Ok(response),
            Err(error) => last_error = format!("{}: {error}", path.display()),
        }
    }
    Err(last_error)
}

/// Returns the Runtime API sockets in `directory`, named `haproxy-N.sock`, newest (highest N) first.
fn sockets(directory: &Path) -> Vec<PathBuf> {
    let entries = fs::read_dir(directory).into_iter().flatten().flatten();
    let mut sockets: Vec<_> = entries
        .filter_map(|entry| {
            let name = entry.file_name().into_string().ok()?;
            let number = name.strip_prefix("haproxy-")?.strip_suffix(".sock")?;
            Some((number.parse::<u64>().ok()?, entry.path()))
        })
        .collect();
    sockets.sort_unstable_by(|a, b| b.cmp(a));
    sockets.into_iter().map(|(_, path)| path).collect()
}
