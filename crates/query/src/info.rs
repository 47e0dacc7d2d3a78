//! The process information from HAProxy's `show info` (Management Guide, section 9.3).

use std::collections::BTreeMap;

use crate::columns;
use crate::statistics::Columns;

/// The `show info` fields by name. Empty if the data comes from an HTTP stats page, which does not provide them.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ProcessInfo(BTreeMap<String, String>);

/// The fields of HAProxy 2.4 to 3.4, and whether each is numeric.
const FIELDS: &[(&str, bool)] = &[
    ("ActivePeers", true),
    ("BlockedTrafficWarnings", true),
    ("BootTime_ms", true),
    ("Build info", false),
    ("BusyPolling", true),
    ("BytesOutRate", true),
    ("CompressBpsIn", true),
    ("CompressBpsOut", true),
    ("CompressBpsRateLim", true),
    ("ConnRate", true),
    ("ConnRateLimit", true),
    ("ConnectedPeers", true),
    ("CumConns", true),
    ("CumRecvLogs", true),
    ("CumReq", true),
    ("CumSslConns", true),
    ("CumStreams", true),
    ("CurrConns", true),
    ("CurrSslConns", true),
    ("CurrStreams", true),
    ("DebugCommandsIssued", true),
    ("DroppedLogs", true),
    ("FailedResolutions", true),
    ("Hard_maxconn", true),
    ("Idle_pct", true),
    ("Jobs", true),
    ("Listeners", true),
    ("MaxConnRate", true),
    ("MaxSessRate", true),
    ("MaxSslConns", true),
    ("MaxSslRate", true),
    ("MaxZlibMemUsage", true),
    ("Maxconn", true),
    ("MaxconnReached", true),
    ("Maxpipes", true),
    ("Maxsock", true),
    ("Memmax_MB", true),
    ("Memmax_bytes", true),
    ("Name", false),
    ("NbThreadGroups", true),
    ("Nbproc", true),
    ("Nbthread", true),
    ("Niced_tasks", true),
    ("PatternsAdded", true),
    ("PatternsFreed", true),
    ("Pid", true),
    ("PipesFree", true),
    ("PipesUsed", true),
    ("PoolAlloc_MB", true),
    ("PoolAlloc_bytes", true),
    ("PoolFailed", true),
    ("PoolUsed_MB", true),
    ("PoolUsed_bytes", true),
    ("Process_num", true),
    ("Release_date", false),
    ("Run_queue", true),
    ("SessRate", true),
    ("SessRateLimit", true),
    ("SslBackendKeyRate", true),
    ("SslBackendMaxKeyRate", true),
    ("SslCacheLookups", true),
    ("SslCacheMisses", true),
    ("SslFrontendKeyRate", true),
    ("SslFrontendMaxKeyRate", true),
    ("SslFrontendSessionReuse_pct", true),
    ("SslRate", true),
    ("SslRateLimit", true),
    ("Start_time_sec", true),
    ("Stopping", true),
    ("Tainted", false),
    ("Tasks", true),
    ("TotalBytesOut", true),
    ("TotalSplicdedBytesOut", true),
    ("TotalSplicedBytesOut", true),
    ("TotalWarnings", true),
    ("Ulimit-n", true),
    ("Unstoppable Jobs", true),
    ("Uptime", false),
    ("Uptime_sec", true),
    ("Version", false),
    ("ZlibMemUsage", true),
    ("description", false),
    ("node", false),
];

/// Fields that HAProxy 2.8 renamed, as (old name, new name).
const RENAMED: &[(&str, &str)] = &[("TotalSplicdedBytesOut", "TotalSplicedBytesOut")];

/// Returns the new name for a renamed field's old name, and vice versa.
pub fn alias(name: &str) -> Option<&'static str> {
    columns::find_alias(RENAMED, name)
}

/// Returns whether the field `name` is numeric, or `None` if no known HAProxy version has it.
pub fn is_number(name: &str) -> Option<bool> {
    let entry = FIELDS.iter().find(|(field, _)| *field == name);
    entry.map(|(_, is_number)| *is_number)
}

pub fn names() -> impl Iterator<Item = &'static str> {
    FIELDS.iter().map(|(name, _)| *name)
}

impl ProcessInfo {
    /// Parses `Name: value` lines, ignoring any others.
    pub fn parse(text: &str) -> Self {
        let fields = text.lines().filter_map(|line| line.split_once(':'));
        Self(
            fields
                .map(|(name, value)| (name.trim().to_owned(), value.trim().to_owned()))
                .collect(),
        )
    }

    /// Formats the selected fields as lines that [`Self::parse`] accepts.
    pub fn to_text(&self, selection: &Columns) -> String {
        let fields = self.0.iter().filter(|(name, _)| selection.contains(name));
        fields
            .map(|(name, value)| format!("{name}: {value}\n"))
            .collect()
    }

    pub fn field(&self, name: &str) -> Option<&str> {
        self.0.get(name).map(String::as_str)
    }

    pub fn number(&self, name: &str) -> Option<u64> {
        self.field(name)?.parse().ok()
    }

    pub fn fields(&self) -> impl Iterator<Item = (&str, &str)> {
        let fields = self.0.iter();
        fields.map(|(name, value)| (name.as_str(), value.as_str()))
    }
}
