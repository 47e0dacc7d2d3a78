//! Hints at inactivity timeouts that keep cutting a backend's established responses or *tunnels* (TCP sessions and
//! WebSockets). Clients see such a cut, but its status code is 200 or 101.
//!
//! HAProxy has no counter for these timeouts, so they are inferred from three others:
//!
//! | Event | `srv_abrt` | `eresp` | `cli_abrt` |
//! |---|---|---|---|
//! | A response times out after its headers | +1 | | |
//! | A server breaks off a response or a tunnel | +1 | +1 | |
//! | A tunnel times out | | | +1, or in `srv_abrt` |
//! | A client resets its connection | | | +1 |
//!
//! The last two look alike. Tunnels are therefore reported only if most of them are aborted, and only if they last as
//! long as their timeout.

use std::collections::BTreeMap;
use std::time::Duration;

use hafleet_haproxy::render::DEFAULT_TUNNEL_TIMEOUT;
use hafleet_model::report::RecurringAborts;
use hafleet_query::{Level, Problem, Row, RowKind, Statistics};
use tokio::time::Instant;

use super::problems::{HealthSnapshot, problem, timestamp_from_ms};

/// The number of polls that must find new aborts. A single burst, as from `close_when_down`, is not reported.
const MIN_POLLS: u32 = 3;
/// A series of aborts ends after this time without one.
const QUIET_PERIOD: Duration = Duration::from_secs(600);
/// The tunnel timeout of backends that the spec defines as text.
const ASSUMED_TUNNEL_TIMEOUT: Duration = Duration::from_secs(30);
const MAX_REPORTS: usize = 4;

/// Follows the aborts in one HAProxy process. A new timeout needs a reload, which thus clears the reports.
#[derive(Debug, Default)]
pub(super) struct AbortTracker {
    pid: Option<u32>,
    backends: BTreeMap<String, Backend>,
}

#[derive(Debug, Default)]
struct Backend {
    counters: Counters,
    responses: Option<Series>,
    tunnels: Option<Series>,
}

#[derive(Debug, Clone, Copy, Default)]
struct Counters {
    client_aborts: u64,
    server_aborts: u64,
    response_errors: u64,
    ended_tunnels: u64,
}

/// Aborts that are less than [`QUIET_PERIOD`] apart.
#[derive(Debug, Clone, Copy)]
struct Series {
    since_ms: i64,
    last: Instant,
    polls: u32,
    /// The aborts minus the regular ends, since the first poll.
    abort_surplus: i128,
}

impl Series {
    /// Adds a poll in which `aborted` of `ended` connections were aborted.
    fn update(series: &mut Option<Self>, (now, now_ms): (Instant, i64), aborted: u64, ended: u64) {
        series.take_if(|series| now >= series.last + QUIET_PERIOD);
        if let Some(series) = series {
            series.abort_surplus += 2 * i128::from(aborted) - i128::from(ended);
        }
        if aborted > 0 {
            let series = series.get_or_insert(Self {
                since_ms: now_ms,
                last: now,
                polls: 0,
                abort_surplus: 0,
            });
            (series.last, series.polls) = (now, series.polls.saturating_add(1));
        }
    }
}

impl Backend {
    fn observe(&mut self, time: (Instant, i64), row: Row<'_>, tunnel_timeout: Duration) {
        let value = |column| row.number(column).unwrap_or_default();
        let (ended_tunnels, duration_ms) = match row.number("hrsp_1xx") {
            // HAProxy counts status 101 when the tunnel ends. The average duration includes ordinary requests.
            Some(upgrades) => (upgrades, value("ttime_max")),
            // If half of the sessions time out, the average is at least half of the timeout.
            None => (
                value("stot").saturating_sub(value("scur")),
                value("ttime").saturating_mul(2),
            ),
        };
        let counters = Counters {
            client_aborts: value("cli_abrt"),
            server_aborts: value("srv_abrt"),
            response_errors: value("eresp"),
            ended_tunnels,
        };
        let earlier = std::mem::replace(&mut self.counters, counters);
        let delta = |of: fn(Counters) -> u64| of(counters).saturating_sub(of(earlier));
        let ended = delta(|of| of.ended_tunnels);
        let server_timeouts =
            delta(|of| of.server_aborts).saturating_sub(delta(|of| of.response_errors));
        let responses = server_timeouts.saturating_sub(ended);
        Series::update(&mut self.responses, time, responses, responses);

        // More aborts than tunnels prove that clients cancel ordinary requests, which may explain all of them.
        let aborted = server_timeouts.saturating_add(delta(|of| of.client_aborts));
        let may_time_out = aborted <= ended
            && tunnel_timeout <= Duration::from_millis(duration_ms)
            && tunnel_timeout < DEFAULT_TUNNEL_TIMEOUT.duration();
        let tunnels = if may_time_out { aborted } else { 0 };
        Series::update(&mut self.tunnels, time, tunnels, ended);
    }
}

impl AbortTracker {
    /// Records the backend rows of the process `pid`. `time` is the monotonic time and the Unix time in milliseconds.
    pub(super) fn observe(
        &mut self,
        time: (Instant, i64),
        pid: Option<u32>,
        statistics: &Statistics,
        tunnel_timeout: impl Fn(&str) -> Option<Duration>,
    ) {
        let mut earlier = std::mem::take(&mut self.backends);
        if std::mem::replace(&mut self.pid, pid) != pid {
            earlier.clear();
        }
        let has_aborts =
            |row: &Row<'_>| row.number("cli_abrt").max(row.number("srv_abrt")) > Some(0);
        for row in statistics.rows_of_kind(RowKind::Backend).filter(has_aborts) {
            let mut backend = earlier.remove(row.proxy()).unwrap_or_default();
            let timeout = tunnel_timeout(row.proxy()).unwrap_or(ASSUMED_TUNNEL_TIMEOUT);
            backend.observe(time, row, timeout);
            self.backends.insert(row.proxy().to_owned(), backend);
        }
    }

    pub(super) fn reports(&self) -> Vec<RecurringAborts> {
        let reports = self.backends.iter().flat_map(|(name, backend)| {
            let kinds = [(false, backend.responses), (true, backend.tunnels)];
            kinds.into_iter().filter_map(|(in_tunnels, series)| {
                let series = series?;
                (series.polls >= MIN_POLLS && series.abort_surplus >= 0).then(|| RecurringAborts {
                    backend: name.clone(),
                    in_tunnels,
                    since_ms: series.since_ms,
                })
            })
        });
        reports.take(MAX_REPORTS).collect()
    }
}

/// Returns one hint for each backend and kind of connection. `status` prints only the symptom of a hint, so the symptom
/// names the timeout.
pub(super) fn detect_problems(snapshot: &HealthSnapshot<'_>) -> Vec<Problem> {
    Problem::merge(snapshot.live_balancers().flat_map(|member| {
        let reports = member.report.degraded_backends.aborts.iter();
        reports.map(|aborts| {
            let name = &aborts.backend;
            let (connections, field) = match aborts.in_tunnels {
                true => ("sessions", "timeouts.tunnel"),
                false => ("responses", "timeouts.server"),
            };
            let symptom = format!(
                "established {connections} of {name} keep being aborted, possibly by a timeout (`{field}`)"
            );
            Problem {
                subject: name.clone(),
                nodes: vec![member.report.id.to_string()],
                since: timestamp_from_ms(aborts.since_ms),
                cause: "HAProxy closes a connection that is silent for longer than its timeout".to_owned(),
                remedy: format!("If the silence is intended, raise `{field}` of {name}"),
                ..problem("connections-aborted", Level::Information, symptom)
            }
        })
    }))
}

#[cfg(test)]
mod tests {
    use super::*;

    const COLUMNS: &str = "stot,hrsp_1xx,cli_abrt,srv_abrt,eresp";

    /// Polls a backend whose [`COLUMNS`] grow by `step` per poll, and whose sessions last for `duration_s`.
    fn poll(
        tracker: &mut AbortTracker,
        minute: u32,
        step: &str,
        polls: u64,
        duration_s: u64,
        timeout_s: u64,
    ) {
        let grow = |step: &str| {
            step.parse()
                .map_or(String::new(), |step: u64| (step * polls).to_string())
        };
        let counters = Vec::from_iter(step.split(',').map(grow)).join(",");
        let page = format!(
            "# pxname,svname,type,ttime,ttime_max,{COLUMNS}\napp,BACKEND,1,{duration_s}000,{duration_s}000,{counters}\n"
        );
        let now = Instant::now() + Duration::from_secs(60) * minute;
        let timeout = |_: &str| Some(Duration::from_secs(timeout_s));
        tracker.observe(
            (now, 0),
            Some(1),
            &Statistics::parse(&page).unwrap(),
            timeout,
        );
    }

    #[test]
    fn only_aborts_that_a_timeout_can_explain_are_reported() {
        let (responses, tunnels) = (Some(false), Some(true));
        for (case, step, duration_s, timeout_s, expected) in [
            ("silent responses", "99,0,5,1,0", 30, 3_600, responses),
            ("idle TCP sessions", "2,,1,0,0", 30, 30, tunnels),
            ("idle WebSockets", "99,1,1,0,0", 30, 30, tunnels),
            ("shorter server timeout", "99,1,0,1,0", 30, 30, tunnels),
            ("crashing server", "9,0,0,9,9", 30, 30, None),
            ("hung server", "9,0,0,0,9", 30, 30, None),
            ("cancelled requests", "99,0,9,0,0", 30, 30, None),
            (
                "cancelled requests beside WebSockets",
                "99,2,9,0,0",
                30,
                30,
                None,
            ),
            ("early resets", "9,,9,0,0", 1, 30, None),
            ("occasional resets", "9,,1,0,0", 99, 30, None),
            ("resets under the default", "9,9,9,0,0", 9_999, 3_600, None),
        ] {
            let mut tracker = AbortTracker::default();
            for minute in 1..=MIN_POLLS {
                assert_eq!(tracker.reports(), [], "{case}");
                poll(
                    &mut tracker,
                    minute,
                    step,
                    minute.into(),
                    duration_s,
                    timeout_s,
                );
            }
            let kinds = Vec::from_iter(tracker.reports().iter().map(|report| report.in_tunnels));
            assert_eq!(kinds, expected.as_slice(), "{case}");
        }
    }

    #[test]
    fn report_needs_recurring_aborts_and_expires() {
        let mut tracker = AbortTracker::default();
        let timeline = [
            (1, 500, 0),
            (2, 500, 0),
            (3, 500, 0),
            (4, 501, 0),
            (5, 502, 1),
            (14, 502, 1),
            (15, 502, 0),
        ];
        for (minute, aborts, reports) in timeline {
            poll(&mut tracker, minute, "1,0,0,1,0", aborts, 30, 30);
            assert_eq!(tracker.reports().len(), reports, "{minute}");
        }
    }
}
