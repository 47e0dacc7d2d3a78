//! Parses the output of `show info`, which describes one HAProxy process.

use std::collections::BTreeMap;
use std::time::Duration;

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Info {
    /// The PID in the process's own PID namespace.
    pub pid: u32,
    /// The full version, such as `2.6.12-1+deb12u4`.
    pub version: String,
    pub uptime: Duration,
    /// Whether the process is in a soft stop.
    pub is_stopping: bool,
    /// The number of open client connections.
    pub connections: u64,
    /// The current global `maxconn`.
    pub max_connections: u64,
    fields: BTreeMap<String, String>,
}

impl Info {
    /// Returns a field by its HAProxy name, such as `Nbthread`. The available fields depend on the version.
    pub fn field(&self, name: &str) -> Option<&str> {
        self.fields.get(name).map(String::as_str)
    }

    /// Returns the global `maxconn` if it was lowered at runtime below its startup value.
    pub(crate) fn lowered_maxconn(&self) -> Option<u64> {
        let at_startup: u64 = self.field("Hard_maxconn")?.parse().ok()?;
        Some(self.max_connections).filter(|current| *current < at_startup)
    }

    pub(super) fn parse(reply: &str) -> Result<Self, String> {
        let fields: BTreeMap<_, _> = reply
            .lines()
            .filter_map(|line| line.split_once(':'))
            .map(|(name, value)| (name.trim().to_owned(), value.trim().to_owned()))
            .collect();
        let text = |name: &str| fields.get(name).ok_or(format!("missing field {name:?}"));
        let number = |name: &str| {
            let text = text(name)?;
            text.parse::<u64>()
                .map_err(|_| format!("{name} is not a number: {text:?}"))
        };
        let pid = number("Pid")?;
        Ok(Self {
            pid: u32::try_from(pid).map_err(|_| format!("Pid {pid} is too large"))?,
            version: text("Version")?.clone(),
            uptime: Duration::from_secs(number("Uptime_sec")?),
            is_stopping: number("Stopping")? != 0,
            connections: number("CurrConns")?,
            max_connections: number("Maxconn")?,
            fields,
        })
    }
}
