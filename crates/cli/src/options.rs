//! Options that several commands have, and how their values are read.

use std::ffi::OsStr;
use std::path::PathBuf;
use std::time::Duration;

use clap::builder::{EnumValueParser, PossibleValue, TypedValueParser};
use clap::{Args, ValueEnum};
use hafleet_model::Revision;
use hafleet_model::spec::TimeSpan;

use crate::question::Consent;

/// Where an agent reads its file unless it is told otherwise.
pub(crate) const AGENT_FILE: &str = "/etc/hafleet/agent.toml";

/// Which fleet to talk to, and as whom.
#[derive(Debug, Clone, Args)]
pub(crate) struct Target {
    /// Address of any agent (default port: 7440). Repeat to add fallbacks, which are tried in order
    #[arg(
        long,
        global = true,
        env = "HAFLEET_ENDPOINT",
        value_delimiter = ',',
        value_name = "HOST:PORT"
    )]
    pub endpoint: Vec<String>,

    /// Directory with your ca.pem, cert.pem and key.pem [default: ~/.config/hafleet/identity]
    #[arg(long, global = true, env = "HAFLEET_IDENTITY", value_name = "DIR")]
    pub identity: Option<PathBuf>,

    /// Timeout for each API call [default: 30s]
    #[arg(long, global = true, value_parser = long_duration, value_name = "DURATION")]
    pub timeout: Option<Duration>,
}

impl Target {
    /// How long a call may take.
    pub(crate) fn call_timeout(&self) -> Duration {
        self.timeout.unwrap_or(Duration::from_secs(30))
    }
}

/// What `--output` means. Scripts that `update` replaces have it for the file that they write, and so has `update`; behind
/// it, whatever is given is a file.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Output {
    /// How the answer is printed.
    As(Format),
    /// The file that `update` writes.
    To(PathBuf),
}

/// Reads [`Output`] as the command has it.
#[derive(Debug, Clone)]
pub(crate) struct OutputParser;

impl TypedValueParser for OutputParser {
    type Value = Output;

    fn parse_ref(
        &self,
        command: &clap::Command,
        argument: Option<&clap::Arg>,
        value: &OsStr,
    ) -> Result<Output, clap::Error> {
        if command.get_name() == "update" {
            return Ok(Output::To(value.into()));
        }
        let formats = EnumValueParser::<Format>::new();
        formats.parse_ref(command, argument, value).map(Output::As)
    }

    fn possible_values(&self) -> Option<Box<dyn Iterator<Item = PossibleValue> + '_>> {
        let formats = Format::value_variants().iter();
        Some(Box::new(formats.filter_map(ValueEnum::to_possible_value)))
    }
}

/// How an answer is printed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Format {
    /// For people.
    Table,
    /// For programs.
    Json,
    /// For both.
    Yaml,
}

/// Without words for each, since those would make each help twice as long.
impl ValueEnum for Format {
    fn value_variants<'a>() -> &'a [Self] {
        &[Self::Table, Self::Json, Self::Yaml]
    }

    fn to_possible_value(&self) -> Option<PossibleValue> {
        Some(PossibleValue::new(match self {
            Self::Table => "table",
            Self::Json => "json",
            Self::Yaml => "yaml",
        }))
    }
}

/// What every write takes.
#[derive(Debug, Args)]
pub(crate) struct WriteArgs {
    /// Fail unless this is the current revision
    #[arg(long, value_name = "REVISION")]
    pub expect: Option<Revision>,
    /// Comment to record in the history
    #[arg(
        long,
        short = 'm',
        value_name = "TEXT",
        default_value = "",
        hide_default_value = true
    )]
    pub comment: String,
    /// Wait up to this long for every live node to apply the change
    #[arg(long, value_parser = duration, value_name = "DURATION")]
    pub wait: Option<Duration>,
    /// With --wait: roll back if a node rejects the change, a backend goes down, or the traffic analysis fails
    #[arg(long, requires = "wait")]
    pub rollback_on_failure: bool,
    /// With --wait: exit with status 4 if the traffic analysis is inconclusive. A rollout pauses at that wave
    #[arg(long, requires = "wait")]
    pub require_pass: bool,
    /// Exclude this frontend or backend from the traffic analysis, when its traffic is expected to change
    #[arg(long, value_name = "NAME", value_delimiter = ',')]
    pub accept: Vec<String>,
    /// Wait, and show how long each step took on each node
    #[arg(long)]
    pub explain: bool,
    /// Write without a quorum. If the other nodes accept a write in the meantime, one of the two writes is lost
    #[arg(long)]
    pub force_without_majority: bool,
    /// Whether to ask.
    #[command(flatten)]
    pub consent: Consent,
}

/// What changes of one part of the spec take.
#[derive(Debug, Args)]
pub(crate) struct EditArgs {
    /// Skip the spec's routing tests
    #[arg(long)]
    pub without_tests: bool,
    /// Conditions and comment.
    #[command(flatten)]
    pub write: WriteArgs,
}

/// What writes of certificates and of overrides take.
#[derive(Debug, Args)]
pub(crate) struct SmallWriteArgs {
    /// Comment to record in the history
    #[arg(
        long,
        short = 'm',
        value_name = "TEXT",
        default_value = "",
        hide_default_value = true
    )]
    pub comment: String,
    /// Write without a quorum. If the other nodes accept a write in the meantime, one of the two writes is lost
    #[arg(long)]
    pub force_without_majority: bool,
}

/// A time such as 30s or 500ms.
pub(crate) fn duration(text: &str) -> Result<Duration, hafleet_model::TextError> {
    text.parse().map(TimeSpan::duration)
}

/// A validity such as 365d: days and hours beyond what HAProxy's timers hold.
pub(crate) fn long_duration(text: &str) -> Result<Duration, String> {
    let days = text
        .strip_suffix('d')
        .and_then(|days| days.parse::<u32>().ok())
        .filter(|days| *days > 0);
    match days {
        Some(days) => Ok(Duration::from_secs(u64::from(days) * 86_400)),
        None => duration(text).map_err(|error| error.to_string()),
    }
}
