//! `hafleet compat update`: configures a standalone HAProxy from EC2 security groups, once or periodically. See
//! [`hafleet_gateways::update`].

mod args;

use std::path::Path;
use std::time::Duration;

use hafleet_aws::{EC2_DISABLED, Ec2Settings, StaticKey};
use hafleet_gateways::update::{
    Outcome, ProcessChange, Settings, Template, UpdateError, UpdateErrorKind, Updater,
};
use tokio::signal::unix::{SignalKind, signal};

pub(crate) use args::UpdateArgs;

use super::read_text;
use crate::failure::{Exit, Failure};
use crate::print::{Printer, line, note};

const DEFAULT_OUTPUT: &str = "haproxy.cfg";

/// Runs one update, or repeats it at an interval until a signal arrives.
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
    let updater = Updater::new(Settings {
        security_groups: args.security_group.clone(),
        regions: args.region.clone(),
        config_file: output.unwrap_or(Path::new(DEFAULT_OUTPUT)).to_owned(),
        haproxy: args.haproxy.clone(),
        pid_file: args.pid.clone(),
        service: args.servicename.clone(),
        allow_empty: args.allow_empty,
        delay: Duration::from_secs(args.delay.into()),
        ec2: connect_ec2(Ec2Settings {
            key: static_key_with_warning(args),
            lifecycle: args.leave_out_standby,
            ..Ec2Settings::default()
        }),
        timeout,
        warn: |warning| note(&format!("hafleet: {warning}")),
    });
    let seconds = args.sleep.filter(|seconds| *seconds > 0);
    let sleep_interval = seconds.map(|seconds| Duration::from_secs(seconds.into()));
    let Some(interval) = args.interval.or(sleep_interval) else {
        let outcome = update_once(args, &updater).await?;
        return print_outcome(&outcome, printer);
    };
    // Register the signal handlers before the loop, so that a signal is not lost if it arrives during an update.
    let mut sigint = signal(SignalKind::interrupt()).map_err(anyhow::Error::from)?;
    let mut sigterm = signal(SignalKind::terminate()).map_err(anyhow::Error::from)?;
    loop {
        // Signals are handled only between updates, so that no update is left half done.
        match update_once(args, &updater).await {
            Ok(outcome) => print_outcome(&outcome, printer)?,
            Err(failure) => printer.print_failure(&failure),
        }
        let jittered_interval = interval.mul_f64(rand::random_range(0.9..=1.1));
        tokio::select! {
            () = tokio::time::sleep(jittered_interval) => {}
            _ = sigterm.recv() => return Ok(()),
            _ = sigint.recv() => return Ok(()),
        }
    }
}

async fn update_once(args: &UpdateArgs, updater: &Updater) -> Result<Outcome, Failure> {
    // Read the template on every run, because it may have been edited.
    let template = match &args.template {
        Some(file) => Template::new(file, read_text(file)?),
        None => Template::built_in(),
    };
    Ok(updater.run_once(&template).await?)
}

/// Returns the access key from the command line, if any, and warns that it is exposed.
fn static_key_with_warning(args: &UpdateArgs) -> Option<StaticKey> {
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
            UpdateErrorKind::Invalid => Exit::Invalid,
            UpdateErrorKind::Rejected => Exit::Refused,
            UpdateErrorKind::Unreachable => Exit::Unreachable,
            UpdateErrorKind::Failed => Exit::Failed,
        };
        Self::new(exit, error)
    }
}

/// Prints the outcome. Text output is empty if nothing changed, because cron mails any output.
fn print_outcome(outcome: &Outcome, printer: Printer) -> Result<(), Failure> {
    if !printer.is_human_readable() {
        return printer.print(outcome, |_| String::new());
    }
    let action = match outcome.process {
        ProcessChange::Kept if !outcome.changed => return Ok(()),
        ProcessChange::Kept => "HAProxy is already up to date".to_owned(),
        ProcessChange::Started { pid } => format!("HAProxy started (PID {pid})"),
        ProcessChange::Reloaded { pid } => format!("HAProxy reloaded (PID {pid})"),
    };
    let config = outcome.config.display();
    line(&format!(
        "{} instances in {config}: {action}",
        outcome.instances
    ))
}
