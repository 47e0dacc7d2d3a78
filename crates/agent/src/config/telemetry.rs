//! The `[log]`, `[audit]`, `[statsd]` and `[traces]` sections.

use std::collections::BTreeMap;
use std::path::PathBuf;

use hafleet_model::spec::TimeSpan;
use serde::Deserialize;

const MIN_AUDIT_FILE_BYTES: u64 = 10_000;
const MAX_ROTATED_AUDIT_FILES: u32 = 100;
const STATSD_PORT: u16 = 8125;

/// The settings of the agent's log, which is written to stderr.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct LogConfig {
    pub format: LogFormat,
    /// A filter in the syntax of tracing's `EnvFilter`.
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

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum LogFormat {
    #[default]
    Text,
    /// One JSON object per line.
    Json,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct AuditConfig {
    /// The file to append to, with one JSON object per line.
    pub file: Option<PathBuf>,
    pub(crate) max_bytes: Option<u64>,
    pub(crate) keep: Option<u32>,
}

impl AuditConfig {
    /// Returns the size at which the file is rotated to `<file>.1`. The default holds tens of thousands of records.
    pub fn max_bytes(&self) -> u64 {
        self.max_bytes.unwrap_or(10_000_000)
    }

    /// Returns the number of rotated files to keep. The oldest has the highest number.
    pub fn keep(&self) -> u32 {
        self.keep.unwrap_or(5)
    }

    pub(super) fn check(&self, errors: &mut Vec<String>) {
        match &self.file {
            None if self.max_bytes.is_some() || self.keep.is_some() => {
                errors.push("audit.file: required if max_bytes or keep is set".into());
            }
            Some(file) if !file.is_absolute() => {
                let file = file.display();
                errors.push(format!("audit.file: {file} is not an absolute path"));
            }
            _ => {}
        }
        if let Some(max_bytes) = self.max_bytes.filter(|bytes| *bytes < MIN_AUDIT_FILE_BYTES) {
            errors.push(format!(
                "audit.max_bytes: {max_bytes} is too small; use {MIN_AUDIT_FILE_BYTES} or more"
            ));
        }
        if let Some(keep) = self.keep.filter(|keep| *keep > MAX_ROTATED_AUDIT_FILES) {
            errors.push(format!(
                "audit.keep: {keep} is too many; use 0 to {MAX_ROTATED_AUDIT_FILES}"
            ));
        }
    }
}

#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct StatsdConfig {
    /// The receivers, as `HOST:PORT`.
    #[serde(deserialize_with = "super::with_ports::<_, STATSD_PORT>")]
    pub receivers: Vec<String>,
    #[serde(default)]
    pub format: StatsdFormat,
    #[serde(default = "default_interval")]
    pub interval: TimeSpan,
    #[serde(default = "default_prefix")]
    pub prefix: String,
    /// Additional DogStatsD tags, by name.
    #[serde(default)]
    pub tags: BTreeMap<String, String>,
}

fn default_interval() -> TimeSpan {
    TimeSpan::from_secs(10)
}

fn default_prefix() -> String {
    "hafleet".to_owned()
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum StatsdFormat {
    /// Labels are part of the metric name, as in `hafleet.lb1.server.app.s1.sessions`.
    #[default]
    Statsd,
    /// Labels are sent as tags.
    Dogstatsd,
}

impl StatsdConfig {
    pub(super) fn check(&self, errors: &mut Vec<String>) {
        if self.receivers.is_empty() {
            errors.push(
                "statsd.receivers: must not be empty; add a receiver such as \"127.0.0.1:8125\""
                    .into(),
            );
        }
        let interval = self.interval;
        if interval < TimeSpan::from_secs(1) || interval > TimeSpan::from_secs(60) {
            errors.push(format!(
                "statsd.interval: {interval} is not allowed; use 1s to 60s"
            ));
        }
        if self.format == StatsdFormat::Statsd && !self.tags.is_empty() {
            errors.push("statsd.tags: plain StatsD does not support tags; set statsd.format = \"dogstatsd\", or remove them".into());
        }
    }
}

/// The settings for exporting traces over OTLP.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct TracesConfig {
    /// The collector's URL: `http://HOST:PORT` or `https://…`.
    pub otlp: String,
    /// The CA certificate that verifies the collector. Defaults to the system's trust store.
    pub ca: Option<PathBuf>,
}

impl TracesConfig {
    pub(super) fn check(&self, errors: &mut Vec<String>) {
        let is_url = self.otlp.parse::<http::Uri>().is_ok_and(|url| {
            let has_scheme = matches!(url.scheme_str(), Some("http" | "https"));
            has_scheme && url.host().is_some()
        });
        if !is_url {
            errors.push(format!(
                "traces.otlp: {:?} is not a collector URL; use http://HOST:4317",
                self.otlp
            ));
        }
        if self.ca.is_some() && !self.otlp.starts_with("https:") {
            errors.push("traces.ca: applies only to https:// URLs".into());
        }
    }
}
