//! Arguments of `check`, `query` and `wait`.

use std::path::PathBuf;
use std::time::Duration;

use clap::{Args, Subcommand};
use hafleet_api::v1::LeastServers;
use hafleet_query::Percentage;

use super::source::StatsArg;
use crate::options::{duration, long_duration};

/// Options of `check`.
#[derive(Debug, Args)]
#[command(after_help = CHECK_EXIT_STATUS_HELP)]
pub(crate) struct CheckArgs {
    /// The check to run.
    #[command(subcommand)]
    pub(crate) check: CheckCommand,
    /// Data sources and tolerances.
    #[command(flatten)]
    pub(crate) data_source: DataSourceArgs,
}

const CHECK_EXIT_STATUS_HELP: &str = "\
Exit status (Nagios convention): 0 OK, 1 WARNING, 2 CRITICAL, 3 UNKNOWN.";

/// The commands of `check`.
#[derive(Debug, Subcommand)]
pub(crate) enum CheckCommand {
    /// Check whether a backend can tolerate a rolling restart
    RollingRestart {
        /// Backend name
        backend: String,
        /// Number of servers that restart concurrently
        #[arg(long, default_value_t = 2, value_parser = clap::value_parser!(u32).range(1..), value_name = "N")]
        at_a_time: u32,
        /// Percentage of active servers that must stay up, such as 80%
        #[arg(long, default_value = "80%", value_name = "SHARE")]
        min_up: Percentage,
    },
    /// Check the impact on each backend of restarting these servers concurrently
    RestartImpact {
        /// SERVER in all backends, or BACKEND/SERVER
        #[arg(required = true, value_name = "SERVER")]
        servers: Vec<String>,
    },
    /// Check that a backend is up on all load balancers
    Up {
        /// Backend name
        backend: String,
        /// Warn if fewer servers are up: a number, or a percentage such as 80%
        #[arg(long, value_name = "N|SHARE")]
        warn_below: Option<LeastServers>,
        /// Report CRITICAL if fewer servers are up [default: 1]
        #[arg(long, value_name = "N|SHARE")]
        crit_below: Option<LeastServers>,
    },
    /// Check that every node has applied the latest spec and discovered servers
    Converged,
    /// Check the number of client connections
    Connections {
        /// Warn above this many connections
        #[arg(long, value_name = "N")]
        warn: Option<u64>,
        /// Report CRITICAL above this many connections
        #[arg(long, value_name = "N")]
        crit: Option<u64>,
    },
    /// Check for site and node certificates that expire soon
    #[command(
        after_help = "Passing --days or --critical-days disables scaling by certificate lifetime for both thresholds.\n\
                      The threshold that you omit is then a fixed 21 or 7 days."
    )]
    Certificates {
        /// Warn if a certificate expires within this many days [default: 1/4 of its lifetime, at most 21]
        #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(0..=36_500))]
        days: Option<u32>,
        /// Report CRITICAL if a certificate expires within this many days [default: 1/12 of its lifetime, at most 7]
        #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(0..=36_500))]
        critical_days: Option<u32>,
    },
    /// Check for security problems and show how to fix them
    Security,
    /// Check that the spec's DNS records are published
    Dns,
    /// Check that service discovery sources respond
    Sources,
    /// Check for the problems that `status` reports, and set the exit status
    Health,
}

/// Options of `query`.
#[derive(Debug, Args)]
#[command(
    after_help = "Exit status with --wait: 0 true, 1 timed out, 3 unknown.",
    mut_arg("interval", |arg| arg.requires("wait")),
    mut_arg("successes", |arg| arg.requires("wait"))
)]
pub(crate) struct QueryArgs {
    /// CEL expression (docs: Checks and queries, Columns)
    #[arg(value_name = "EXPRESSION")]
    pub(crate) expression: String,
    /// Exit with status 0 if the result is true, or 2 if it is false
    #[arg(long)]
    pub(crate) exit_code: bool,
    /// Wait up to this long for the expression to be true [default: 5m]
    #[arg(long, value_parser = duration, value_name = "DURATION", num_args = 0..=1, default_missing_value = "5m", conflicts_with = "exit_code")]
    pub(crate) wait: Option<Duration>,
    /// Polling options for `--wait`.
    #[command(flatten)]
    pub(crate) poll: PollArgs,
    /// Data sources and tolerances.
    #[command(flatten)]
    pub(crate) data_source: DataSourceArgs,
}

/// Options of `wait`, an older form of `query --wait` that is kept for compatibility.
#[derive(Debug, Args)]
#[command(after_help = "Exit status: 0 true, 1 timed out, 3 unknown.")]
pub(crate) struct WaitArgs {
    /// Boolean CEL expression (docs: Checks and queries, Columns)
    #[arg(value_name = "EXPRESSION")]
    pub(crate) expression: String,
    /// Polling options.
    #[command(flatten)]
    pub(crate) poll: PollArgs,
    /// Data sources and tolerances.
    #[command(flatten)]
    pub(crate) data_source: DataSourceArgs,
}

/// Polling options for an expression that must become true.
#[derive(Debug, Args)]
pub(crate) struct PollArgs {
    /// Polling interval while waiting
    #[arg(long, default_value = "2s", value_parser = duration, value_name = "DURATION")]
    pub(crate) interval: Duration,
    /// Number of consecutive true results to wait for
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u32).range(1..), value_name = "N")]
    pub(crate) successes: u32,
}

/// The data sources and tolerances shared by checks and queries.
#[derive(Debug, Clone, Args)]
pub(crate) struct DataSourceArgs {
    /// Number of unresponsive load balancers to tolerate before the result is unknown
    #[arg(long, global = true, default_value_t = 0, value_name = "N")]
    pub(crate) allow_missing: u32,
    /// Timeout per load balancer
    #[arg(long, global = true, default_value = "5s", value_parser = duration, value_name = "DURATION")]
    pub(crate) node_timeout: Duration,
    /// Maximum age of the data
    #[arg(long, global = true, default_value = "10s", value_parser = long_duration, value_name = "DURATION")]
    pub(crate) max_age: Duration,
    /// Query HAProxy directly, without an agent: [NAME=]http://HOST/stats;csv, https://…, unix:/PATH, tcp://HOST:PORT or a file. Can be
    /// repeated
    #[arg(long, global = true, value_name = "URL", env = "HAFLEET_STATS", hide_env_values = true, value_delimiter = ' ', action = clap::ArgAction::Append)]
    pub(crate) stats: Vec<StatsArg>,
    /// CA certificate for https:// statistics URLs [default: the system trust store]
    #[arg(long, global = true, value_name = "FILE")]
    pub(crate) stats_ca: Option<PathBuf>,
}
