//! The sections `log`, `audit`, `statsd` and `traces`: what the agent tells of its work, and where.

use std::collections::BTreeMap;
use std::path::PathBuf;

use hafleet_model::spec::TimeSpan;
use serde::Deserialize;

/// The least size of an audit log, in bytes.
const MIN_BYTES: u64 = 10_000;
/// The most files of it that are kept.
const MAX_KEEP: u32 = 100;
/// The port of StatsD.
const STATSD_PORT: u16 = 8125;

/// The agent's log, on standard error.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct LogConfig {
    /// As text or as JSON, one object a line.
    pub format: LogFormat,
    /// Which lines, in the notation of tracing's `EnvFilter`.
    pub filter: String,
}

impl Default for LogConfig {
    fn default() -> Self {
        Self {
            format: LogFormat::Text,
            filter: "info".into(),
        }
    }
}

/// How log lines are written.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum LogFormat {
    /// For people.
    #[default]
    Text,
    /// For programs.
    Json,
}

/// Where records of the audit log are written, if to a file, and how much of them is kept.
#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct AuditConfig {
    /// One JSON object a line.
    pub file: Option<PathBuf>,
    pub(crate) max_bytes: Option<u64>,
    pub(crate) keep: Option<u32>,
}

impl AuditConfig {
    /// At this size, in bytes, the file is put aside as `<file>.1`, and a new one is begun. Enough for some ten thousand records
    /// unless it is said.
    pub fn max_bytes(&self) -> u64 {
        self.max_bytes.unwrap_or(10_000_000)
    }

    /// So many files that were put aside are kept, the oldest under the highest number.
    pub fn keep(&self) -> u32 {
        self.keep.unwrap_or(5)
    }

    pub(super) fn check(&self, faults: &mut Vec<String>) {
        match &self.file {
            None if self.max_bytes.is_some() || self.keep.is_some() => {
                faults.push("audit.file: required if max_bytes or keep is set".into());
            }
            Some(file) if !file.is_absolute() => {
                let file = file.display();
                faults.push(format!("audit.file: {file} is not an absolute path"));
            }
            _ => {}
        }
        if let Some(max_bytes) = self.max_bytes.filter(|bytes| *bytes < MIN_BYTES) {
            faults.push(format!(
                "audit.max_bytes: {max_bytes} is too small; use {MIN_BYTES} or more"
            ));
        }
        if let Some(keep) = self.keep.filter(|keep| *keep > MAX_KEEP) {
            faults.push(format!(
                "audit.keep: {keep} is too many; use 0 to {MAX_KEEP}"
            ));
        }
    }
}

/// Where figures are pushed, and how.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct StatsdConfig {
    /// HOST:PORT of each receiver.
    #[serde(deserialize_with = "super::with_ports::<_, STATSD_PORT>")]
    pub receivers: Vec<String>,
    /// The form of lines.
    #[serde(default)]
    pub format: StatsdFormat,
    /// Between two rounds.
    #[serde(default = "default_interval")]
    pub interval: TimeSpan,
    /// What all names begin with.
    #[serde(default = "default_prefix")]
    pub prefix: String,
    /// Further tags of DogStatsD, by name.
    #[serde(default)]
    pub tags: BTreeMap<String, String>,
}

fn default_interval() -> TimeSpan {
    TimeSpan::from_secs(10)
}

fn default_prefix() -> String {
    "hafleet".to_owned()
}

/// The form of lines.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum StatsdFormat {
    /// Names say what a figure is about: `hafleet.lb1.server.app.s1.sessions`.
    #[default]
    Statsd,
    /// Tags say it.
    Dogstatsd,
}

impl StatsdConfig {
    pub(super) fn check(&self, faults: &mut Vec<String>) {
        if self.receivers.is_empty() {
            faults.push(
                "statsd.receivers: must not be empty; add a receiver such as \"127.0.0.1:8125\"".into(),
            );
        }
        let interval = self.interval;
        if interval < TimeSpan::from_secs(1) || interval > TimeSpan::from_secs(60) {
            faults.push(format!(
                "statsd.interval: {interval} is not allowed; use 1s to 60s"
            ));
        }
        if self.format == StatsdFormat::Statsd && !self.tags.is_empty() {
            faults.push("statsd.tags: plain StatsD does not support tags; set statsd.format = \"dogstatsd\", or remove them".into());
        }
    }
}

/// Where traces are sent.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct TracesConfig {
    /// The collector: `http://HOST:PORT` or `https://…`.
    pub otlp: String,
    /// The authority of its certificate; those of the system if absent.
    pub ca: Option<PathBuf>,
}

impl TracesConfig {
    pub(super) fn check(&self, faults: &mut Vec<String>) {
        let is_url = self.otlp.parse::<http::Uri>().is_ok_and(|url| {
            let has_scheme = matches!(url.scheme_str(), Some("http" | "https"));
            has_scheme && url.host().is_some()
        });
        if !is_url {
            faults.push(format!(
                "traces.otlp: {:?} is not a collector URL; use http://HOST:4317",
                self.otlp
            ));
        }
        if self.ca.is_some() && !self.otlp.starts_with("https:") {
            faults.push("traces.ca: applies only to https:// URLs".into());
        }
    }
}
