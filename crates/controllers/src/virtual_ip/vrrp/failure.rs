//! Detects that keepalived does not stay up, and passes that *failure* from the supervisor to the agent.
//!
//! Supervisors before 0.6.0 record nothing, so the agent acts only on a recorded failure.

use std::io;
use std::process::ExitStatus;
use std::time::Duration;

use hafleet_haproxy::ProcessId;
use serde::{Deserialize, Serialize};
use tokio::time::Instant;

use super::files::VrrpFiles;

/// How long keepalived's VRRP process must run before it counts as working.
const MIN_UPTIME: Duration = Duration::from_secs(3);
/// How long keepalived may fail to work. This allows for one crash, but is shorter than the time after which a node
/// offers to hold VIPs.
const GRACE_PERIOD: Duration = Duration::from_secs(8);

/// Follows keepalived's VRRP process. Its parent process is no evidence, because the parent survives its crashes.
#[derive(Debug, Default)]
pub(super) struct FailureDetector {
    /// The VRRP process at the last poll, and when it was first seen.
    process: Option<(ProcessId, Instant)>,
    not_working_since: Option<Instant>,
    /// The status of the parent process, if it has exited since keepalived last worked.
    pub(super) last_exit: Option<ExitStatus>,
}

impl FailureDetector {
    /// Records one poll, and describes the failure if there is one. `is_needed` is whether keepalived should run.
    pub(super) fn observe(
        &mut self,
        now: Instant,
        is_needed: bool,
        process: Option<ProcessId>,
    ) -> Option<String> {
        let unchanged = self.process.filter(|(last, _)| Some(*last) == process);
        self.process = unchanged.or(process.map(|process| (process, now)));
        if !is_needed
            || self
                .process
                .is_some_and(|(_, since)| now >= since + MIN_UPTIME)
        {
            (self.not_working_since, self.last_exit) = (None, None);
            return None;
        }
        let since = *self.not_working_since.get_or_insert(now);
        (now >= since + GRACE_PERIOD).then(|| match self.last_exit {
            Some(status) => format!("keepalived keeps exiting ({status})"),
            None => "keepalived's VRRP process does not stay up".to_owned(),
        })
    }
}

#[derive(Serialize, Deserialize)]
struct FailureRecord {
    /// The record is void once this process has exited, because its successor may be too old to clear the record.
    supervisor: ProcessId,
    failure: String,
}

/// Records or clears the failure of this process's keepalived.
pub(super) fn record(files: &VrrpFiles, failure: Option<String>) -> io::Result<()> {
    let record = failure.and_then(|failure| {
        let supervisor = ProcessId::of(std::process::id())?;
        Some(FailureRecord {
            supervisor,
            failure,
        })
    });
    files.write_shared(VrrpFiles::failure_file, &serde_json::to_string(&record)?)
}

/// Returns the failure that a running supervisor has recorded.
pub(super) fn read(files: &VrrpFiles) -> Option<String> {
    let record: FailureRecord =
        serde_json::from_str(&files.read_shared(VrrpFiles::failure_file)?).ok()?;
    record.supervisor.is_alive().then_some(record.failure)
}

#[cfg(test)]
mod tests {
    use hafleet_kit::file;

    use super::*;

    /// Polls once per second. A digit is the PID of the VRRP process, `-` is none, and ` ` means that none is needed.
    /// Returns `!` for each poll that reports a failure.
    fn poll(timeline: &str) -> String {
        let (mut detector, start) = (FailureDetector::default(), Instant::now());
        let polls = timeline.chars().zip(0..).map(|(state, second)| {
            let process = state.to_digit(10).map(|pid| ProcessId { pid, started: 0 });
            let failure =
                detector.observe(start + Duration::from_secs(second), state != ' ', process);
            failure.map_or('.', |_| '!')
        });
        polls.collect()
    }

    #[test]
    fn only_a_process_that_does_not_stay_up_is_a_failure() {
        for (timeline, expected) in [
            ("-1111-2222222", "............."),
            ("          -11", "............."),
            ("---------1111", "........!!!!."),
            ("11-22-33-44- ", "........!!!!."),
            ("1111---------", "............!"),
        ] {
            assert_eq!(poll(timeline), expected, "{timeline}");
        }
    }

    #[test]
    fn silence_and_an_earlier_supervisors_record_are_no_failure() {
        let data_dir = tempfile::tempdir().unwrap();
        let files = VrrpFiles::new(data_dir.path());
        file::create_dir_all(files.directory()).unwrap();
        assert_eq!(read(&files), None);
        for failure in [Some("broken".to_owned()), None] {
            record(&files, failure.clone()).unwrap();
            assert_eq!(read(&files), failure);
        }
        let stale = r#"{"supervisor": {"pid": 1, "started": 99999999999}, "failure": "broken"}"#;
        files.write_shared(VrrpFiles::failure_file, stale).unwrap();
        assert_eq!(read(&files), None);
    }
}
