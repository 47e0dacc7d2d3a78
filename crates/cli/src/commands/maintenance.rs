//! `hafleet maintenance start|end`: makes a backend or host respond with its 503 page.

use std::time::Duration;

use clap::{Args, Subcommand};
use hafleet_api::v1;
use hafleet_model::spec::Network;

use super::server::report_and_wait;
use super::server_args::{OverrideExpiryArgs, WaitArgs};
use crate::client::Client;
use crate::failure::Failure;
use crate::options::{BasicWriteArgs, Target, duration};
use crate::print::{Printer, note};

/// The commands of `maintenance`.
#[derive(Debug, Subcommand)]
pub(crate) enum MaintenanceCommand {
    /// Respond with status 503 and Retry-After on all load balancers, without a reload
    Start {
        #[command(flatten)]
        common: MaintenanceArgs,
        #[command(flatten)]
        expiry: OverrideExpiryArgs,
        /// The value of the Retry-After header [default: 5m, or --for if that is shorter]
        #[arg(long, value_parser = duration, value_name = "DURATION")]
        retry_after: Option<Duration>,
        /// Keep serving these client addresses or CIDRs
        #[arg(long, value_delimiter = ',', value_name = "NETWORK")]
        except: Vec<Network>,
    },
    /// Forward requests to the servers again
    End(MaintenanceArgs),
}

/// Options of `maintenance start` and `maintenance end`.
#[derive(Debug, Args)]
pub(crate) struct MaintenanceArgs {
    /// The backend, for all of its hosts
    #[arg(
        long,
        value_name = "NAME",
        required_unless_present = "host",
        conflicts_with = "host"
    )]
    backend: Option<String>,
    /// The request host, in all of its backends
    #[arg(long, value_name = "NAME")]
    host: Option<String>,
    #[command(flatten)]
    write: BasicWriteArgs,
    #[command(flatten)]
    wait: WaitArgs,
}

pub(crate) async fn run(
    command: MaintenanceCommand,
    target: &Target,
    printer: Printer,
) -> Result<(), Failure> {
    let (args, start, expires_in) = match command {
        MaintenanceCommand::End(args) => (args, None, None),
        MaintenanceCommand::Start {
            common,
            expiry,
            retry_after,
            except,
        } => {
            let seconds = retry_after.map_or(0, |retry_after| retry_after.as_secs().max(1));
            let settings = v1::MaintenanceSettings {
                retry_after_seconds: u32::try_from(seconds).unwrap_or(u32::MAX),
                except_networks: except.iter().map(ToString::to_string).collect(),
            };
            (common, Some(settings), expiry.expires_in())
        }
    };
    let (kind, name) = match args.backend {
        Some(backend) => ("backend", backend),
        None => ("host", args.host.unwrap_or_default()),
    };
    let state = if start.is_some() {
        "in maintenance"
    } else {
        "in service"
    };
    let mut client = Client::connect(target).await?;
    let request = client.request(v1::SetMaintenanceRequest {
        target: format!("{kind}:{name}"),
        start,
        lasting: expires_in.map(Into::into),
        comment: args.write.comment.clone(),
        force_without_majority: args.write.force_without_majority,
    });
    let response = client.admin.set_maintenance(request).await?;
    if !response.get_ref().warning.is_empty() {
        note(&format!("warning: {}", response.get_ref().warning));
    }
    let summary = format!("{kind} {name} is {state}");
    report_and_wait(
        client,
        response.get_ref(),
        &summary,
        &args.write,
        &args.wait,
        printer,
    )
    .await
}
