//! Reports an HAProxy process or frontend that stays at its `maxconn`.
//!
//! New clients then wait in the kernel's accept queue, and appear in none of HAProxy's counters. Saturation is never a
//! serving fault, because moving the clients would overload the next node.

use std::collections::BTreeMap;
use std::time::Duration;

use hafleet_model::report::ReachedLimit;
use hafleet_query::{Level, Problem, RowKind, Statistics};
use tokio::time::Instant;

use super::problems::{HealthSnapshot, problem, timestamp_from_ms, truncate_text};

/// The shortest saturation that is reported. It takes three polls.
const MIN_DURATION: Duration = Duration::from_secs(8);
/// A poll can fall between a close and the next accept. Saturation therefore continues while at least this percentage
/// of the limit is in use, but for at most [`MAX_DIP`] after the limit was last reached.
const DIP_PERCENT: u64 = 90;
const MAX_DIP: Duration = Duration::from_secs(12);
const MAX_REPORTS: usize = 3;

/// The saturations in progress, by frontend. The key `None` is the process.
#[derive(Debug, Default)]
pub(super) struct SaturationTracker(BTreeMap<Option<String>, Saturation>);

#[derive(Debug, Clone, Copy)]
struct Saturation {
    maxconn: u64,
    since: (Instant, i64),
    last_full: Instant,
}

impl SaturationTracker {
    /// Records one poll. `time` is the monotonic time and the Unix time in milliseconds. `process` has the connections
    /// and the limit of the whole process.
    pub(super) fn observe(
        &mut self,
        time: (Instant, i64),
        statistics: &Statistics,
        process: Option<(u64, u64)>,
    ) {
        let frontends = statistics
            .rows_of_kind(RowKind::Frontend)
            .filter_map(|row| {
                let (connections, maxconn) = (row.number("scur")?, row.number("slim")?);
                // A frontend without a lower limit of its own is covered by the process.
                let has_own_limit = process.is_none_or(|(_, global)| maxconn < global);
                has_own_limit.then_some((Some(row.proxy()), (connections, maxconn)))
            });
        let (now, earlier) = (time.0, std::mem::take(&mut self.0));
        for (frontend, (connections, maxconn)) in
            frontends.chain(process.map(|usage| (None, usage)))
        {
            if maxconn == 0 || connections.saturating_mul(100) < maxconn.saturating_mul(DIP_PERCENT)
            {
                continue;
            }
            let frontend = frontend.map(str::to_owned);
            let ongoing = earlier.get(&frontend).copied();
            let saturation = match connections >= maxconn {
                true => Some(Saturation {
                    maxconn,
                    since: ongoing.map_or(time, |ongoing| ongoing.since),
                    last_full: now,
                }),
                false => ongoing.filter(|ongoing| now < ongoing.last_full + MAX_DIP),
            };
            self.0
                .extend(saturation.map(|saturation| (frontend, saturation)));
        }
    }

    pub(super) fn reports(&self) -> Vec<ReachedLimit> {
        let lasting = self
            .0
            .iter()
            .filter(|(_, saturation)| saturation.last_full >= saturation.since.0 + MIN_DURATION);
        let reports = lasting.map(|(frontend, saturation)| ReachedLimit {
            frontend: frontend.clone(),
            maxconn: saturation.maxconn,
            since_ms: saturation.since.1,
        });
        reports.take(MAX_REPORTS).collect()
    }
}

/// Returns one problem for each limit. On a drained node it is only a warning, because that node gets no new clients.
pub(super) fn detect_problems(snapshot: &HealthSnapshot<'_>) -> Vec<Problem> {
    Problem::merge(snapshot.live_balancers().flat_map(|member| {
        let report = &member.report;
        let level = match snapshot.is_drained(report) {
            true => Level::Warning,
            false => Level::Critical,
        };
        report.degraded_backends.reached_limits.iter().map(move |limit| {
            let frontend = limit.frontend.as_deref().map(truncate_text);
            let (owner, field) = match &frontend {
                Some(name) => (format!("Frontend {name}"), format!("`maxconn` of frontend {name}")),
                None => ("HAProxy".to_owned(), "`global.maxconn`".to_owned()),
            };
            let symptom = format!("{owner} stays at its limit of {} connections", limit.maxconn);
            Problem {
                subject: frontend.unwrap_or_default(),
                nodes: vec![report.id.to_string()],
                since: timestamp_from_ms(limit.since_ms),
                cause: "New clients wait until a connection closes, or time out".to_owned(),
                remedy: format!("raise {field} in the spec; `hafleet top` shows whether slow servers hold the connections"),
                ..problem("maxconn-reached", level, symptom)
            }
        })
    }))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Polls every 5 s. The frontend `web` has `limit`, and the process has a limit of 200 and `others` more connections.
    fn reports_after(connections: &[u64], limit: u64, others: u64) -> Vec<(Option<String>, u64)> {
        let (mut tracker, mut now) = (SaturationTracker::default(), Instant::now());
        for count in connections {
            let page = format!("# pxname,svname,type,scur,slim\nweb,FRONTEND,0,{count},{limit}\n");
            tracker.observe(
                (now, 0),
                &Statistics::parse(&page).unwrap(),
                Some((count + others, 200)),
            );
            now += Duration::from_secs(5);
        }
        let reports = tracker.reports().into_iter();
        reports
            .map(|report| (report.frontend, report.maxconn))
            .collect()
    }

    #[test]
    fn only_lasting_saturation_is_reported() {
        for (connections, is_reported) in [
            (&[100, 100, 100][..], true),
            (&[100, 98, 100, 99], true),
            (&[100, 100], false),
            (&[100, 50, 100, 50, 100], false),
            (&[99, 99, 99, 99], false),
            (&[100, 99, 99], false),
            (&[100, 100, 100, 50], false),
            (&[100, 100, 100, 95, 95, 95], false),
        ] {
            let expected = is_reported.then(|| (Some("web".to_owned()), 100));
            assert_eq!(
                reports_after(connections, 100, 0),
                expected.as_slice(),
                "{connections:?}"
            );
        }
    }

    #[test]
    fn full_process_is_reported_once() {
        assert_eq!(reports_after(&[200; 3], 200, 0), [(None, 200)]);
        assert_eq!(reports_after(&[120; 3], 200, 80), [(None, 200)]);
    }
}
