//! Prints the record of an episode for people.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use super::check::{Verdict, judge};
use super::record::{Outcome, Record, Request};

/// The longest pause between failures that share a line.
const MAX_GAP: Duration = Duration::from_secs(3);

/// Returns the events, the failed requests and the changes of `status`, in chronological order.
pub(super) fn render(record: &Record) -> String {
    let mut lines = record.notes.clone();
    lines.extend(failure_lines(record));
    lines.extend(status_lines(record));
    lines.sort_by_key(|(at, _)| *at);
    let format_line =
        |(at, text): &(Duration, String)| format!("{:>9}  {text}\n", format_time(record, *at));
    lines.iter().map(format_line).collect()
}

/// Formats a time relative to the end of the setup.
pub(super) fn format_time(record: &Record, at: Duration) -> String {
    format!("{:.1} s", at.as_secs_f64() - record.start.as_secs_f64())
}

/// Summarises requests that did not end as expected.
pub(super) fn describe_requests(record: &Record, requests: &[&Request]) -> String {
    let times = || requests.iter().map(|request| request.sent);
    let [first, last] =
        [times().min(), times().max()].map(|at| format_time(record, at.unwrap_or_default()));
    let services: BTreeSet<_> = requests.iter().map(|request| request.service).collect();
    let nodes: BTreeSet<_> = requests.iter().flat_map(|request| &request.nodes).collect();
    let clients: BTreeSet<_> = requests.iter().map(|request| request.client).collect();
    let mut reasons: BTreeMap<_, usize> = BTreeMap::new();
    for request in requests {
        if let Outcome::Failed(reason) | Outcome::Exposed(reason) = &request.outcome {
            *reasons.entry(reason).or_default() += 1;
        }
    }
    format!("from {first} to {last}, {services:?} on nodes {nodes:?} for {clients:?}: {reasons:?}")
}

/// Returns one line for each burst of failures with the same verdict. Denied clients get their own lines.
fn failure_lines(record: &Record) -> Vec<(Duration, String)> {
    let mut requests: Vec<_> = record
        .unexpected()
        .map(|request| {
            (
                (judge(record, request), request.client.must_be_served()),
                request,
            )
        })
        .collect();
    requests.sort_by_key(|(verdict, request)| (*verdict, request.sent));
    let bursts = requests.chunk_by(|(verdict, request), (next_verdict, next)| {
        verdict == next_verdict && next.sent - request.sent <= MAX_GAP
    });
    let format_burst = |burst: &[((Verdict, bool), &Request)]| {
        let requests: Vec<_> = burst.iter().map(|(_, request)| *request).collect();
        let ((verdict, _), _) = burst[0];
        let label = match verdict {
            Verdict::Excused(exception) => format!("failures, explained by {exception:?}"),
            Verdict::Violates(_) => "FAILURES".to_owned(),
        };
        (
            requests[0].sent,
            format!("{label} {}", describe_requests(record, &requests)),
        )
    };
    bursts.map(format_burst).collect()
}

/// Returns a line whenever a node reports problems that it did not report just before, and that no other node reports.
fn status_lines(record: &Record) -> Vec<(Duration, String)> {
    let mut latest = BTreeMap::new();
    let mut lines = Vec::new();
    for status in &record.statuses {
        let problems = (&status.critical, &status.warnings);
        if !latest.values().any(|known| *known == problems) {
            let summary = match status.critical.is_empty() && status.warnings.is_empty() {
                true => "healthy".to_owned(),
                false => format!("critical {:?}, warnings {:?}", problems.0, problems.1),
            };
            lines.push((
                status.at,
                format!("status on node {}: {summary}", status.node),
            ));
        }
        latest.insert(status.node, problems);
    }
    lines
}
