//! `hafleet adopt`: takes over the HAProxy that serves on this machine, without an outage, and gives it back.
//!
//! [`look`] finds out all about it: [`which`] one is meant, what [`obstacles`] there are, the [`states`] of its servers, and the
//! [`places`] that it can read. [`mod@text`] is what its configuration gets, [`setting`] what the agent is told, and [`record`] keeps
//! what was changed, for [`undo`]. What nodes have of their own then becomes the fleet's spec in [`merge`].

pub(crate) mod args;
mod differences;
mod files;
mod look;
pub(crate) mod merge;
mod obstacles;
mod places;
mod record;
mod setting;
mod states;
mod text;
mod undo;
mod which;

use std::path::PathBuf;
use std::time::Duration;

use anyhow::Context as _;
use hafleet_agent::Config;
use hafleet_haproxy::is_in_use;
use hafleet_haproxy::serving::Serving;
use serde::Serialize;

use self::args::AdoptArgs;
use self::look::Look;
use self::record::Record;
use self::states::{States, text_of};
use self::which::{listed, on_ports};
use crate::failure::{Exit, Failure};
use crate::options::Target;
use crate::print::{self, Printer};
use crate::{question, systemd};

/// How long servers may take to be found as they were.
const SERVERS_COME_BACK: Duration = Duration::from_secs(5);

/// What was found, and what was done with it.
#[derive(Serialize)]
struct Adopted {
    name: String,
    version: String,
    ports: Vec<u16>,
    files: Vec<PathBuf>,
    /// Where the copies are that stay.
    kept: Vec<PathBuf>,
    /// The process that serves.
    pid: u32,
    remarks: Vec<String>,
    /// Whether anything was changed.
    changed: bool,
}

/// Does what `args` say.
pub(crate) async fn run(
    args: &AdoptArgs,
    target: &Target,
    printer: Printer,
) -> Result<(), Failure> {
    if args.merge {
        return merge::merge(args.yes, args.leave_files, target, printer).await;
    }
    if !args.settle.is_empty() {
        return merge::settle(&args.settle, target, printer).await;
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
    if let Some(record) = Record::read(&config.data_dir)? {
        return Err(Failure::new(
            Exit::Refused,
            format!(
                "{} was already adopted on {}. To revert: hafleet adopt --undo",
                record.name,
                date(record.at)
            ),
        ));
    }
    adopt(args, &config, printer).await
}

async fn adopt(args: &AdoptArgs, config: &Config, printer: Printer) -> Result<(), Failure> {
    systemd::program_for_unit()?;
    let mut look = Look::take(args).await?;
    let agent_file =
        std::fs::read_to_string(&args.config).with_context(|| args.config.display().to_string())?;
    let wanted_file = setting::with_haproxy(&agent_file, &look)?;
    let wanted = setting::read(&args.config, &wanted_file)?;
    let whole = look.check(&wanted).await?;
    if is_agent_left(config) {
        let obstacle = "the hafleet agent is running; stop it until the adoption is complete".to_owned();
        look.obstacles.push(obstacle);
    }
    if printer.is_for_people() {
        print::line(&look.title())?;
    }
    if !look.obstacles.is_empty() {
        return Err(in_the_way(&look.obstacles));
    }
    let dry = args.dry_run || !(args.yes || printer.can_ask());
    let mut adopted = Adopted {
        name: look.name.clone(),
        version: look.version.clone(),
        ports: look.serving.ports().into_iter().collect(),
        files: look.files.clone(),
        kept: Vec::new(),
        pid: look.serving.worker.pid,
        remarks: look.remarks.clone(),
        changed: false,
    };
    if dry {
        return printer.answer(&adopted, |_| dry_run(&look, &whole));
    }
    if printer.is_for_people() {
        print::line(&intentions(&look, &whole))?;
    }
    if !args.yes {
        question::confirm("Adopt this HAProxy now?")?;
    }

    let was_active = systemd::is_there() && systemd::is_active(systemd::AGENT);
    let mut record = Record {
        version: 1,
        at: jiff::Timestamp::now().as_second(),
        name: look.name.clone(),
        text: look.text.clone(),
        link: look.places.link.as_ref().map(|(link, _)| link.clone()),
        agent_file: (args.config.clone(), agent_file),
        ..Record::default()
    };
    for file in &look.files {
        record.add(file)?;
    }
    record.write(&config.data_dir)?;
    if was_active {
        systemd::order(&["stop", systemd::AGENT])?;
    }
    match take_over(&look, &wanted, &record).await {
        Ok(pid) => adopted.pid = pid,
        Err(failure) => {
            record.restore_files()?;
            record.remove_link()?;
            Record::remove(&config.data_dir)?;
            if was_active {
                systemd::order(&["start", systemd::AGENT])?;
            }
            return Err(failure);
        }
    }
    setting::write(&args.config, &wanted_file)?;
    let started = start_agent(&look, &mut record).await;
    record.write(&config.data_dir)?;
    adopted.kept = record.files.into_iter().map(|(_, copy)| copy).collect();
    adopted.changed = true;
    let serves = as_before(&look).await;
    printer.answer(&adopted, |_| {
        format!("{serves}\nTo revert: hafleet adopt --undo")
    })?;
    started
}

/// Has HAProxy serve its own configuration under hafleet; the process that does.
async fn take_over(look: &Look, config: &Config, record: &Record) -> Result<u32, Failure> {
    look.places.make()?;
    record.join_files(&look.text)?;
    let out = look.only_shown.clone();
    let taken = hafleet_agent::take_over(config, &look.text, author(), out).await;
    taken.map(|taken| taken.pid).map_err(|error| {
        let message = format!("adoption failed; HAProxy keeps serving its original configuration: {error}");
        Failure::new(Exit::Failed, message)
    })
}

/// Whether an agent runs that nobody can be told to stop: there is no systemd.
fn is_agent_left(config: &Config) -> bool {
    !systemd::is_there() && is_in_use(&config.haproxy.files_in(&config.data_dir))
}

/// Who adopts, as the node says it later.
fn author() -> String {
    let person = ["SUDO_USER", "USER", "LOGNAME"].into_iter();
    let person = person.filter_map(|name| std::env::var(name).ok());
    let person = person.into_iter().find(|name| !name.is_empty());
    format!("{} via `hafleet adopt`", person.unwrap_or("root".to_owned()))
}

/// Has the agent look after HAProxy from now on, with the rights that this takes.
async fn start_agent(look: &Look, record: &mut Record) -> Result<(), Failure> {
    if !systemd::is_there() {
        print::note(
            "This machine has no systemd. Start the agent, and configure it to start at boot: hafleet agent",
        );
        return Ok(());
    }
    systemd::install_agent()?;
    let has = |name: &str, free: &[&str]| free.contains(&&*systemd::property(systemd::AGENT, name));
    if !has("User", &["", "root", "0"]) || !has("ProtectSystem", &["", "no"]) {
        let text = setting::rights(look);
        record.drop_in = Some(systemd::add_to(systemd::AGENT, "adopted.conf", &text)?);
        systemd::vrrp_as_root()?;
        systemd::order(&["daemon-reload"])?;
    }
    systemd::start_agent().await
}

fn in_the_way(obstacles: &[String]) -> Failure {
    let head = match obstacles.len() {
        1 => "Nothing was changed. Fix this problem first:".to_owned(),
        count => format!("Nothing was changed. Fix these {count} problems first:"),
    };
    let lines = obstacles.iter().map(|obstacle| format!("\n  {obstacle}"));
    Failure::new(
        Exit::Refused,
        format!("{head}{}", lines.collect::<String>()),
    )
}

/// What will be done, before it is.
fn intentions(look: &Look, whole: &str) -> String {
    let copies: Vec<_> = look
        .files
        .iter()
        .map(|path| record::kept_name(path))
        .collect();
    let before = look
        .file
        .load()
        .ok()
        .and_then(|loaded| loaded.spec.haproxy_cfg);
    let before = before.unwrap_or_default().lines().count();
    let lines = whole.lines().count().saturating_sub(before);
    let first = look.files.first().map(|path| path.display().to_string());
    let mut text = match look.files.len() {
        1 => format!(
            "hafleet will\n  back up this file as {}\n",
            copies.concat()
        ),
        _ => format!(
            "hafleet will\n  back up these files as {}\n  merge them into {}\n",
            listed(&copies),
            first.unwrap_or_default()
        ),
    };
    text.push_str(&format!(
        "  add {lines} lines (--dry-run shows them) and reload HAProxy once\n"
    ));
    text.push_str(&look.remarks.join("\n"));
    text
}

fn dry_run(look: &Look, whole: &str) -> String {
    let mut text = "hafleet would back up the configuration, reload HAProxy once, and add these lines:\n  at the top\n".to_owned();
    let head = whole.lines().take_while(|line| !line.is_empty());
    let head = head.filter(|line| !line.trim_start().starts_with("# ") || line.starts_with('#'));
    head.for_each(|line| text.push_str(&format!("    {line}\n")));
    for (line, added) in &look.added {
        text.push_str(&format!("  after line {line} (`defaults`)\n"));
        added
            .iter()
            .for_each(|line| text.push_str(&format!("    {line}\n")));
    }
    text.push_str(&look.remarks.join("\n"));
    text.push_str("\nNothing was changed. To adopt: hafleet adopt --yes");
    text
}

/// Says whether ports and servers are as they were, which servers may take a moment for.
async fn as_before(look: &Look) -> String {
    let end = tokio::time::Instant::now() + SERVERS_COME_BACK;
    let (mut missing, mut same) = (Vec::new(), None);
    while tokio::time::Instant::now() < end {
        let now = look.serving.as_it_is_now();
        let ports = now.as_ref().map(Serving::ports).unwrap_or_default();
        let lost = look.serving.ports();
        missing = lost.difference(&ports).map(u16::to_string).collect();
        // hafleet's own socket is there by now, whatever there was before.
        let text = look.files.first().map(|first| text_of(first));
        let servers = match &now {
            Some(now) => States::of(now, &text.unwrap_or_default()).await,
            None => None,
        };
        let before = look.servers.as_ref();
        same = before.zip(servers).map(|(before, now)| before.alike(&now));
        if missing.is_empty() && same.is_none_or(|(same, all)| same == all) {
            break;
        }
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    let ports = match missing.is_empty() {
        true => format!("HAProxy is still running{}", on_ports(&look.serving)),
        false => format!("HAProxy no longer listens on {}", listed(&missing)),
    };
    match same {
        Some((same, all)) => format!("{ports}; {same} of {all} servers kept their state."),
        None => format!("{ports}."),
    }
}

/// The day of a time in seconds since 1970.
fn date(seconds: i64) -> String {
    let at = jiff::Timestamp::from_second(seconds).unwrap_or_default();
    at.strftime("%-d %B %Y").to_string()
}
