//! Arguments of `hafleet backend roll`.

use std::time::Duration;

use clap::Args;
use hafleet_query::Percentage;

use super::plan::BatchSize;
use crate::options::{duration, long_duration};

/// Options of `backend roll`.
#[derive(Debug, Args)]
#[command(after_help = HELP)]
pub(crate) struct RollArgs {
    /// Backend name
    pub(crate) backend: String,
    /// Roll only these servers [default: all]
    #[arg(long = "server", value_delimiter = ',', value_name = "SERVER")]
    pub(crate) servers: Vec<String>,
    /// Number or percentage of servers to take out of service concurrently, such as 25% [default: 2, or 1 with fewer than 10 servers]
    #[arg(long, value_name = "N")]
    pub(crate) at_a_time: Option<BatchSize>,
    /// Percentage of active servers that must stay up [default: 80%, or all but one with fewer than 5 servers]
    #[arg(long, value_name = "SHARE")]
    pub(crate) min_up: Option<Percentage>,
    /// Time to wait for a server's sessions to close before running the command anyway [default: 1m]
    #[arg(long, value_parser = duration, value_name = "DURATION")]
    pub(crate) drain_timeout: Option<Duration>,
    /// Command timeout per server [default: 10m]
    #[arg(long, value_parser = long_duration, value_name = "DURATION")]
    pub(crate) command_timeout: Option<Duration>,
    /// Time for the application to start after the command, before health checks count [default: 5s]
    #[arg(long, value_parser = duration, value_name = "DURATION")]
    pub(crate) settle: Option<Duration>,
    /// Time to wait for every load balancer to report the server up again [default: 2m]
    #[arg(long, value_parser = duration, value_name = "DURATION")]
    pub(crate) up_timeout: Option<Duration>,
    /// Number of unresponsive load balancers to tolerate before stopping
    #[arg(long, default_value_t = 0, value_name = "N")]
    pub(crate) allow_missing: u32,
    /// Resume an incomplete roll with its original command and options
    #[arg(long, conflicts_with = "start_over")]
    pub(crate) resume: bool,
    /// Ignore an incomplete roll and start over from the first server
    #[arg(long, alias = "anew")]
    pub(crate) start_over: bool,
    /// Command to run for each server; {server}, {address}, {port} and {backend} are substituted
    #[arg(last = true, value_name = "CMD")]
    pub(crate) command: Vec<String>,
}

const HELP: &str = "\
Drains each server, runs the command, and returns the server to service once all load balancers report it up. The roll stops at the \
first failure: that server stays out of service, and the remaining servers are left untouched. Ctrl-C stops the roll after the servers \
in progress; a second Ctrl-C terminates their commands and leaves those servers out of service.
The command's environment includes HAFLEET_SERVER, HAFLEET_ADDRESS, HAFLEET_PORT and HAFLEET_BACKEND.";
