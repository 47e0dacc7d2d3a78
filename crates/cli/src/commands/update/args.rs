//! Arguments of `hafleet compat update`.

use std::fmt;
use std::path::PathBuf;
use std::time::Duration;

use clap::Args;

use crate::options::{Format, duration};

/// The maximum `--delay`: 28 days, in seconds.
const MAX_DELAY: i64 = 28 * 24 * 3600;

/// Options of `compat update`. Here the global `--output` names the output file, as in the cron scripts that this
/// command replaces; see [`crate::options::Output`].
#[derive(Debug, Args)]
#[command(after_help = "\
AWS credentials are resolved as in the AWS CLI: environment variables, profile, then container or instance role.")]
pub(crate) struct UpdateArgs {
    /// Security group IDs or names. Their running instances become servers
    #[arg(long, required = true, num_args = 1.., value_name = "SG")]
    pub security_group: Vec<String>,
    /// AWS regions [default: the region from the environment, otherwise all]
    #[arg(long, num_args = 1.., value_name = "REGION")]
    pub region: Vec<String>,
    /// Jinja or Mako template for haproxy.cfg [default: a small built-in template]
    #[arg(long, value_name = "FILE")]
    pub template: Option<PathBuf>,
    /// Path to the haproxy binary [default: auto-detected]
    #[arg(long, value_name = "FILE")]
    pub haproxy: Option<PathBuf>,
    /// HAProxy PID file
    #[arg(long, value_name = "FILE", default_value = "/var/run/haproxy.pid")]
    pub pid: PathBuf,
    /// HAProxy service to reload [default: detected from the HAProxy process]
    #[arg(long, value_name = "NAME")]
    pub servicename: Option<String>,
    /// Repeat at approximately this interval, until SIGTERM or Ctrl-C
    #[arg(long, value_parser = duration, value_name = "DURATION")]
    pub interval: Option<Duration>,
    /// Like --interval, in whole seconds; 0 runs once
    #[arg(long, value_name = "SECONDS", conflicts_with = "interval")]
    pub sleep: Option<u32>,
    /// Exclude instances launched within this time (at most 28 days)
    #[arg(long, value_parser = clap::value_parser!(u32).range(..=MAX_DELAY), value_name = "SECONDS", default_value_t = 0)]
    pub delay: u32,
    /// Continue even if a security group has no running instances
    #[arg(long)]
    pub allow_empty: bool,
    /// Make no changes if an AWS call fails or a group is empty. Always on without --allow-empty
    #[arg(long, conflicts_with = "allow_empty")]
    pub safe_mode: bool,
    /// Exclude Auto Scaling instances that are in Standby or terminating
    #[arg(long)]
    pub leave_out_standby: bool,
    /// Output format
    #[arg(long, value_enum, value_name = "FORMAT")]
    pub format: Option<Format>,
    /// AWS access key ID. Prefer environment variables: all local users can see command-line arguments
    #[arg(long, value_name = "ID", requires = "secret_key")]
    pub access_key: Option<String>,
    /// AWS secret access key. Prefer environment variables
    #[arg(long, value_name = "SECRET", requires = "access_key")]
    pub secret_key: Option<Secret>,
    /// Unsupported option of Elastic IP failover scripts. The error names its replacement
    #[arg(long, hide = true, value_name = "IP")]
    pub eip: Option<String>,
    /// Unsupported, like --eip
    #[arg(long, hide = true, value_name = "URL")]
    pub health_check_url: Option<String>,
}

/// A string that is redacted in `Debug` output.
#[derive(Clone)]
pub(crate) struct Secret(pub(super) String);

impl From<String> for Secret {
    fn from(text: String) -> Self {
        Self(text)
    }
}

impl fmt::Debug for Secret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Secret")
    }
}
