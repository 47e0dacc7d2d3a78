//! `hafleet compat update`: one HAProxy after EC2's security groups, once or over and over ([`hafleet_gateways::update`]).

mod args;

use std::path::Path;
use std::time::Duration;

use hafleet_aws::{EC2_DISABLED, Ec2Settings, StaticKey};
use hafleet_gateways::update::{Kind, Outcome, Process, Settings, Template, Update, UpdateError};
use tokio::signal::unix::{SignalKind, signal};

pub(crate) use args::UpdateArgs;

use super::read_text;
use crate::failure::{Exit, Failure};
use crate::print::{Printer, line, note};

/// The file that is written when no other is named.
const DEFAULT_OUTPUT: &str = "haproxy.cfg";

/// Updates once, or over and over.
pub(crate) async fn run(
    args: &UpdateArgs,
    output: Option<&Path>,
    timeout: Duration,
    printer: Printer,
) -> Result<(), Failure> {
    let printer = args.format.map_or(printer, Printer::new);
    if args.eip.is_some() || args.health_check_url.is_some() {
        return Err(Failure::invalid(
            "`update` does not support --eip and --health-check-url; for Elastic IP failover, run a \
             fleet of agents (docs: Elastic IPs)",
        ));
    }
    let connect_ec2 = crate::FEATURES
        .ec2
        .ok_or_else(|| Failure::invalid(format!("`update` needs EC2, but {EC2_DISABLED}")))?;
    let update = Update::new(Settings {
        security_groups: args.security_group.clone(),
        regions: args.region.clone(),
        config: output.unwrap_or(Path::new(DEFAULT_OUTPUT)).to_owned(),
        haproxy: args.haproxy.clone(),
        pid_file: args.pid.clone(),
        service: args.servicename.clone(),
        allow_empty: args.allow_empty,
        delay: Duration::from_secs(args.delay.into()),
        ec2: connect_ec2(Ec2Settings {
            key: key(args),
            lifecycle: args.leave_out_standby,
            ..Ec2Settings::default()
        }),
        timeout,
        warn: |words| note(&format!("hafleet: {words}")),
    });
    let seconds = args.sleep.filter(|seconds| *seconds > 0);
    let of_seconds = seconds.map(|seconds| Duration::from_secs(seconds.into()));
    let Some(interval) = args.interval.or(of_seconds) else {
        let outcome = once(args, &update).await?;
        return print(&outcome, printer);
    };
    let mut stopped = signal(SignalKind::terminate()).map_err(anyhow::Error::from)?;
    loop {
        // A signal does not interrupt an update, so that none is left half done.
        match once(args, &update).await {
            Ok(outcome) => print(&outcome, printer)?,
            Err(failure) => printer.failure(&failure),
        }
        let pause = interval.mul_f64(rand::random_range(0.9..=1.1));
        tokio::select! {
            () = tokio::time::sleep(pause) => {}
            _ = stopped.recv() => return Ok(()),
            _ = tokio::signal::ctrl_c() => return Ok(()),
        }
    }
}

async fn once(args: &UpdateArgs, update: &Update) -> Result<Outcome, Failure> {
    // It is read each time: somebody may have changed it.
    let template = match &args.template {
        Some(file) => Template::new(file, read_text(file)?),
        None => Template::built_in(),
    };
    Ok(update.once(&template).await?)
}

/// The access key on the command line, and a word about what that means.
fn key(args: &UpdateArgs) -> Option<StaticKey> {
    let (id, secret) = args.access_key.clone().zip(args.secret_key.clone())?;
    note(
        "hafleet: all local users can see the secret key on the command line; use an instance role \
         (preferred), a profile, or AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY",
    );
    Some(StaticKey {
        id,
        secret: secret.0,
    })
}

impl From<UpdateError> for Failure {
    fn from(error: UpdateError) -> Self {
        let exit = match error.kind {
            Kind::Invalid => Exit::Invalid,
            Kind::Refused => Exit::Refused,
            Kind::Unreachable => Exit::Unreachable,
            Kind::Failed => Exit::Failed,
        };
        Self::new(exit, error)
    }
}

/// For people, nothing is said of an update that had nothing to do: cron sends by mail what its commands print.
fn print(outcome: &Outcome, printer: Printer) -> Result<(), Failure> {
    if !printer.is_for_people() {
        return printer.answer(outcome, |_| String::new());
    }
    let what = match outcome.process {
        Process::Kept if !outcome.changed => return Ok(()),
        Process::Kept => "HAProxy is already up to date".to_owned(),
        Process::Started { pid } => format!("HAProxy started (PID {pid})"),
        Process::Reloaded { pid } => format!("HAProxy reloaded (PID {pid})"),
    };
    let config = outcome.config.display();
    line(&format!(
        "{} instances in {config}: {what}",
        outcome.instances
    ))
}
