//! `hafleet adopt`: takes over a running HAProxy with zero downtime.
//!
//! 1. [`inspection`] examines HAProxy without changing it. It selects the process ([`selection`]), runs the
//!    [`preflight`] checks, reads the [`server_states`], and chooses a directory that HAProxy can read ([`files_dir`]).
//! 2. The configuration files are backed up, and a [`record`] of the adoption is saved for [`undo`].
//! 3. hafleet's runtime socket is added to the configuration, and directives for hitless reloads are added to the
//!    [`defaults`] sections. HAProxy is then reloaded once.
//! 4. The [`agent_config`] is updated, and the agent is started.
//!
//! The node then runs the adopted haproxy.cfg as its *local configuration*, instead of the fleet's spec. A later
//! `hafleet adopt --merge` combines the nodes' local configurations into the fleet's spec.

mod agent_config;
pub(crate) mod args;
mod defaults;
mod differences;
pub(crate) mod discarded;
mod files;
mod files_dir;
mod inspection;
pub(crate) mod merge;
mod preflight;
mod record;
mod selection;
mod server_states;
mod settle;
mod state_transfer;
mod undo;

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::Context as _;
use hafleet_agent::Config;
use hafleet_haproxy::instances::HaproxyInstance;
use hafleet_haproxy::is_in_use;
use serde::Serialize;

use self::args::AdoptArgs;
use self::inspection::Inspection;
use self::record::AdoptionRecord;
use self::selection::{format_ports, join_with_and};
use self::server_states::{ServerStates, read_lossy};
use crate::failure::{Exit, Failure};
use crate::options::Target;
use crate::print::{self, Printer};
use crate::{prompt, systemd};

/// The time allowed for ports and server states to recover after the reload.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(5);
const RECOVERY_POLL_INTERVAL: Duration = Duration::from_millis(50);

#[derive(Serialize)]
struct AdoptionReport {
    name: String,
    version: String,
    ports: Vec<u16>,
    files: Vec<PathBuf>,
    #[serde(rename = "kept")]
    backups: Vec<PathBuf>,
    /// The PID of the serving HAProxy process.
    pid: u32,
    remarks: Vec<String>,
    /// False for a dry run.
    changed: bool,
}

pub(crate) async fn run(
    args: &AdoptArgs,
    target: &Target,
    printer: Printer,
) -> Result<(), Failure> {
    if args.merge {
        return merge::merge(args.yes, args.leave_files, target, printer).await;
    }
    if !args.settle.is_empty() {
        return settle::settle(&args.settle, target, printer).await;
    }
    if !args.config.exists() {
        return Err(Failure::new(
            Exit::Refused,
            "this machine is not part of a fleet yet. To join a fleet with a token from `hafleet \
             node token`: hafleet init --join HOST. To create a fleet: hafleet init --fleet NAME",
        ));
    }
    let config = Config::load(&args.config).map_err(Failure::invalid)?;
    if !rustix::process::geteuid().is_root() {
        return Err(Failure::invalid(
            "HAProxy's files and service belong to root; run this command as root",
        ));
    }
    if args.undo {
        return undo::run(args, &config, printer).await;
    }
    if let Some(record) = AdoptionRecord::read(&config.data_dir)? {
        return Err(Failure::new(
            Exit::Refused,
            format!(
                "{} was already adopted on {}. To revert: hafleet adopt --undo",
                record.name,
                format_date(record.at)
            ),
        ));
    }
    adopt(args, &config, printer).await
}

async fn adopt(args: &AdoptArgs, config: &Config, printer: Printer) -> Result<(), Failure> {
    // Fail early if the hafleet binary cannot be used in a systemd unit.
    systemd::binary_for_new_unit()?;

    // Prepare and validate the new agent.toml and haproxy.cfg, without installing them.
    let mut inspection = Inspection::run(args).await?;
    let old_agent_toml =
        std::fs::read_to_string(&args.config).with_context(|| args.config.display().to_string())?;
    let new_agent_toml = agent_config::update_haproxy_section(&old_agent_toml, &inspection)?;
    let new_config = agent_config::parse(&args.config, &new_agent_toml)?;
    let rendered = inspection.validate(&new_config).await?;
    if is_unmanaged_agent_running(config) {
        let blocker =
            "the hafleet agent is running; stop it until the adoption is complete".to_owned();
        inspection.blockers.push(blocker);
    }
    if printer.is_human_readable() {
        print::line(&inspection.title())?;
    }
    if !inspection.blockers.is_empty() {
        return Err(preflight_failure(&inspection.blockers));
    }

    // The adoption needs a confirmation, from `--yes` or from a prompt. If neither is available, do a dry run.
    let is_dry_run = args.dry_run || !(args.yes || printer.can_prompt());
    let mut report = AdoptionReport {
        name: inspection.name.clone(),
        version: inspection.version.clone(),
        ports: inspection.instance.ports().into_iter().collect(),
        files: inspection.files.clone(),
        backups: Vec::new(),
        pid: inspection.instance.worker.pid,
        remarks: inspection.remarks.clone(),
        changed: false,
    };
    if is_dry_run {
        return printer.print(&report, |_| format_dry_run(&inspection, &rendered));
    }
    if printer.is_human_readable() {
        print::line(&format_plan(&inspection, &rendered))?;
    }
    if !args.yes {
        prompt::confirm("Adopt this HAProxy now?")?;
    }

    let mut record = back_up_files(&inspection, args, old_agent_toml)?;
    report.pid = take_over(&inspection, &config.data_dir, &new_config, &record).await?;
    agent_config::write(&args.config, &new_agent_toml)?;

    // HAProxy is now adopted even if the agent fails to start, so print the report before returning `start_result`.
    let start_result = start_agent(&inspection, &mut record).await;
    // Save the record again, because `start_agent` may have added the path of a systemd drop-in to it.
    record.write(&config.data_dir)?;
    report.backups = record.files.into_iter().map(|(_, backup)| backup).collect();
    report.changed = true;
    let summary = verify_recovery(&inspection).await;
    printer.print(&report, |_| {
        format!("{summary}\nTo revert: hafleet adopt --undo")
    })?;
    start_result
}

/// Backs up HAProxy's configuration files, and returns the record that `--undo` needs.
fn back_up_files(
    inspection: &Inspection,
    args: &AdoptArgs,
    old_agent_toml: String,
) -> Result<AdoptionRecord, Failure> {
    let mut record = AdoptionRecord {
        version: 1,
        at: jiff::Timestamp::now().as_second(),
        name: inspection.name.clone(),
        text: inspection.text.clone(),
        container_symlink: inspection
            .files_dir
            .link
            .as_ref()
            .map(|(link, _)| link.clone()),
        agent_file: (args.config.clone(), old_agent_toml),
        ..AdoptionRecord::default()
    };
    for file in &inspection.files {
        record.back_up(file)?;
    }
    Ok(record)
}

/// Stops the agent, reloads HAProxy and returns HAProxy's new PID. If a step fails, reverts the earlier steps.
async fn take_over(
    inspection: &Inspection,
    data_dir: &Path,
    new_config: &Config,
    record: &AdoptionRecord,
) -> Result<u32, Failure> {
    // Save the record first, so that `--undo` works even if this command is interrupted.
    record.write(data_dir)?;

    let agent_was_active = systemd::is_booted() && systemd::is_active(systemd::AGENT_UNIT);
    if agent_was_active && let Err(failure) = systemd::systemctl(&["stop", systemd::AGENT_UNIT]) {
        // HAProxy's files are still unchanged, so only the record must be removed.
        AdoptionRecord::remove(data_dir)?;
        return Err(failure);
    }

    let reload_result = reload_haproxy(inspection, new_config, record).await;
    if reload_result.is_err() {
        record.restore_files()?;
        record.remove_container_symlink()?;
        AdoptionRecord::remove(data_dir)?;
        if agent_was_active {
            systemd::systemctl(&["start", systemd::AGENT_UNIT])?;
        }
    }
    reload_result
}

/// Reloads HAProxy with its existing configuration under hafleet's management, and returns the new PID.
async fn reload_haproxy(
    inspection: &Inspection,
    config: &Config,
    record: &AdoptionRecord,
) -> Result<u32, Failure> {
    inspection.files_dir.create()?;
    record.join_files(&inspection.text)?;
    // If HAProxy has no runtime socket yet, `adopt_haproxy` cannot query which servers are out of service. Pass in the
    // states that the inspection read from the stats page.
    let out_of_service = inspection.stats_page_states.clone();
    let adoption =
        hafleet_agent::adopt_haproxy(config, &inspection.text, author(), out_of_service).await;
    adoption.map(|adoption| adoption.pid).map_err(|error| {
        let message =
            format!("adoption failed; HAProxy keeps serving its original configuration: {error}");
        Failure::new(Exit::Failed, message)
    })
}

/// Returns whether an agent is running on a machine without systemd. This command cannot stop such an agent.
fn is_unmanaged_agent_running(config: &Config) -> bool {
    !systemd::is_booted() && is_in_use(&config.haproxy.files_in(&config.data_dir))
}

fn author() -> String {
    let user = ["SUDO_USER", "USER", "LOGNAME"]
        .into_iter()
        .filter_map(|variable| std::env::var(variable).ok())
        .find(|name| !name.is_empty());
    format!("{} via `hafleet adopt`", user.unwrap_or("root".to_owned()))
}

/// Installs and starts the agent's systemd unit. A hardened unit first gets a drop-in with the privileges that it needs
/// to manage the adopted HAProxy.
async fn start_agent(inspection: &Inspection, record: &mut AdoptionRecord) -> Result<(), Failure> {
    if !systemd::is_booted() {
        print::note(
            "This machine has no systemd. Start the agent, and configure it to start at boot: hafleet agent",
        );
        return Ok(());
    }
    systemd::install_agent()?;
    if is_agent_unit_hardened() {
        let text = agent_config::privileges_drop_in(inspection);
        record.drop_in = Some(systemd::write_drop_in(
            systemd::AGENT_UNIT,
            "adopted.conf",
            &text,
        )?);
        systemd::run_vrrp_as_root()?;
        systemd::systemctl(&["daemon-reload"])?;
    }
    systemd::start_agent().await
}

/// Returns whether the agent's unit runs as a non-root user or with a read-only file system.
fn is_agent_unit_hardened() -> bool {
    // An empty value means that the unit does not set the property.
    let user = systemd::property(systemd::AGENT_UNIT, "User");
    let protect_system = systemd::property(systemd::AGENT_UNIT, "ProtectSystem");
    let is_root = matches!(user.as_str(), "" | "root" | "0");
    let is_writable = matches!(protect_system.as_str(), "" | "no");
    !(is_root && is_writable)
}

fn preflight_failure(blockers: &[String]) -> Failure {
    let heading = match blockers.len() {
        1 => "Nothing was changed. Fix this problem first:".to_owned(),
        count => format!("Nothing was changed. Fix these {count} problems first:"),
    };
    let lines = blockers.iter().map(|blocker| format!("\n  {blocker}"));
    Failure::new(
        Exit::Refused,
        format!("{heading}{}", lines.collect::<String>()),
    )
}

/// Formats the planned changes for the confirmation prompt. `rendered` is the new haproxy.cfg.
fn format_plan(inspection: &Inspection, rendered: &str) -> String {
    let backups: Vec<_> = inspection
        .files
        .iter()
        .map(|path| record::backup_name(path))
        .collect();
    let original = inspection
        .joined_config
        .load()
        .ok()
        .and_then(|loaded| loaded.spec.haproxy_cfg);
    let original_line_count = original.unwrap_or_default().lines().count();
    let added_lines = rendered.lines().count().saturating_sub(original_line_count);
    let first_file = inspection
        .files
        .first()
        .map(|path| path.display().to_string());
    let mut text = match inspection.files.len() {
        1 => format!(
            "hafleet will\n  back up this file as {}\n",
            backups.concat()
        ),
        _ => format!(
            "hafleet will\n  back up these files as {}\n  merge them into {}\n",
            join_with_and(&backups),
            first_file.unwrap_or_default()
        ),
    };
    text.push_str(&format!(
        "  add {added_lines} lines (--dry-run shows them) and reload HAProxy once\n"
    ));
    text.push_str(&inspection.remarks.join("\n"));
    text
}

/// Formats the lines that the adoption would add. `rendered` is the new haproxy.cfg.
fn format_dry_run(inspection: &Inspection, rendered: &str) -> String {
    let mut text = "hafleet would back up the configuration, reload HAProxy once, and add these lines:\n  at the top\n".to_owned();
    // The lines that hafleet adds at the top of the file end at the first blank line. Omit their indented comments.
    let is_indented_comment =
        |line: &str| line.trim_start().starts_with("# ") && !line.starts_with('#');
    let header = rendered
        .lines()
        .take_while(|line| !line.is_empty())
        .filter(|line| !is_indented_comment(line));
    header.for_each(|line| text.push_str(&format!("    {line}\n")));
    for (line_number, added) in &inspection.added {
        text.push_str(&format!("  after line {line_number} (`defaults`)\n"));
        added
            .iter()
            .for_each(|line| text.push_str(&format!("    {line}\n")));
    }
    text.push_str(&inspection.remarks.join("\n"));
    text.push_str("\nNothing was changed. To adopt: hafleet adopt --yes");
    text
}

/// Waits until HAProxy has the same ports and server states as before the adoption, or until [`RECOVERY_TIMEOUT`].
/// Returns a summary for the user.
async fn verify_recovery(inspection: &Inspection) -> String {
    let deadline = tokio::time::Instant::now() + RECOVERY_TIMEOUT;
    let mut missing_ports = Vec::new();
    // `(servers that kept their state, all servers)`, or `None` if the states are unknown.
    let mut unchanged_and_total = None;
    while tokio::time::Instant::now() < deadline {
        let reloaded = inspection.instance.rediscover();
        let ports = reloaded
            .as_ref()
            .map(HaproxyInstance::ports)
            .unwrap_or_default();
        let previous_ports = inspection.instance.ports();
        missing_ports = previous_ports
            .difference(&ports)
            .map(u16::to_string)
            .collect();
        // Reread the configuration to find hafleet's runtime socket. HAProxy may have had no socket before.
        let config_text = inspection.files.first().map(|first| read_lossy(first));
        let servers = match &reloaded {
            Some(reloaded) => ServerStates::query(reloaded, &config_text.unwrap_or_default()).await,
            None => None,
        };
        unchanged_and_total = match (&inspection.servers, &servers) {
            (Some(before), Some(after)) => Some(before.count_unchanged(after)),
            _ => None,
        };
        let no_state_changed =
            unchanged_and_total.is_none_or(|(unchanged, total)| unchanged == total);
        if missing_ports.is_empty() && no_state_changed {
            break;
        }
        tokio::time::sleep(RECOVERY_POLL_INTERVAL).await;
    }
    let ports_summary = match missing_ports.is_empty() {
        true => format!(
            "HAProxy is still running{}",
            format_ports(&inspection.instance)
        ),
        false => format!(
            "HAProxy no longer listens on {}",
            join_with_and(&missing_ports)
        ),
    };
    match unchanged_and_total {
        Some((unchanged, total)) => {
            format!("{ports_summary}; {unchanged} of {total} servers kept their state.")
        }
        None => format!("{ports_summary}."),
    }
}

fn format_date(unix_seconds: i64) -> String {
    let timestamp = jiff::Timestamp::from_second(unix_seconds).unwrap_or_default();
    timestamp.strftime("%-d %B %Y").to_string()
}
