//! Finds servers that pass their health checks but fail requests, while ejection and retries *mask* those failures.
//!
//! It also finds a server that responds with status 4xx far more often than its peers, which neither of them corrects.
//! A server is reported only if its failures persist.

use std::collections::BTreeMap;
use std::time::Duration;

use hafleet_model::report::{DegradedBackend, MaskedFailures};
use hafleet_query::statistics::EJECTED;
use hafleet_query::{Row, ServerState};
use tokio::time::Instant;

/// A server is reported once its failures have recurred for this long. A restart causes fewer.
const MIN_DURATION: Duration = Duration::from_secs(10);
/// A series of failures ends after this time without one.
const QUIET_PERIOD: Duration = Duration::from_secs(30);
/// A lasting ejection counts again at this interval, which gives traffic analysis a steady rate to compare.
const EJECTION_INTERVAL: Duration = Duration::from_secs(3);
/// A server fails if at least one in this many of its requests is retried.
const REQUESTS_PER_RETRY: u64 = 10;
/// A server's 4xx responses stand out if there are at least this many between two polls, they are most of its
/// responses, and their percentage is [`REJECTION_FACTOR`] times its peers'.
const MIN_REJECTIONS: u64 = 5;
const REJECTION_FACTOR: u64 = 5;

#[derive(Debug, Default)]
pub(super) struct MaskedFailureTracker(BTreeMap<String, Backend>);

#[derive(Debug, Default)]
struct Backend {
    servers: BTreeMap<String, Server>,
    /// The failures of all servers together.
    series: Option<Series>,
}

#[derive(Debug)]
struct Server {
    pid: Option<u32>,
    counters: Counters,
    sampled_at: Instant,
    ejection_counted_at: Option<Instant>,
    /// Whether a health check or an operator has taken the server out of service. Other problems report that.
    is_out_of_service: bool,
    /// The series of failures, and the latest symptom.
    series: Option<(Series, Symptom)>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Symptom {
    Ejected,
    Retried,
    Rejecting,
}

#[derive(Debug, Clone, Copy, Default)]
struct Counters {
    requests: u64,
    retries: u64,
    /// Responses with status 4xx.
    rejections: u64,
}

/// Failures that are less than [`QUIET_PERIOD`] apart.
#[derive(Debug, Clone, Copy)]
struct Series {
    since_ms: i64,
    first: Instant,
    last: Instant,
    ejections: u64,
}

fn extended(series: Option<Series>, (now, now_ms): (Instant, i64), ejections: u64) -> Series {
    Series {
        since_ms: series.map_or(now_ms, |series| series.since_ms),
        first: series.map_or(now, |series| series.first),
        last: now,
        ejections: series.map_or(0, |series| series.ejections) + ejections,
    }
}

impl Backend {
    /// Stores the counters in `row`, and returns their increase.
    fn advance(&mut self, now: Instant, pid: Option<u32>, row: Row<'_>) -> Counters {
        let value = |column| row.number(column).unwrap_or_default();
        let counters = Counters {
            requests: value("stot"),
            retries: value("wretr").max(value("wredis")),
            rejections: value("hrsp_4xx"),
        };
        let server = self.servers.entry(row.service().to_owned());
        let server = server.or_insert(Server {
            pid,
            counters,
            sampled_at: now,
            ejection_counted_at: None,
            is_out_of_service: false,
            series: None,
        });
        let mut earlier = std::mem::replace(&mut server.counters, counters);
        if std::mem::replace(&mut server.pid, pid) != pid || earlier.requests > counters.requests {
            earlier = Counters::default();
        }
        server.sampled_at = now;
        server.is_out_of_service =
            !row.status().starts_with("UP") && ServerState::from_row(row) != ServerState::Unchecked;
        Counters {
            requests: counters.requests.saturating_sub(earlier.requests),
            retries: counters.retries.saturating_sub(earlier.retries),
            rejections: counters.rejections.saturating_sub(earlier.rejections),
        }
    }
}

impl MaskedFailureTracker {
    /// Records the `rows` of one backend's servers in the HAProxy process `pid`. The servers `are_comparable` if they
    /// all get the same kinds of requests.
    pub(super) fn observe(
        &mut self,
        time: (Instant, i64),
        pid: Option<u32>,
        rows: &[Row<'_>],
        are_comparable: bool,
    ) {
        let Some(first) = rows.first() else { return };
        let (now, backend) = (time.0, self.0.entry(first.proxy().to_owned()).or_default());
        let increases = Vec::from_iter(rows.iter().map(|row| backend.advance(now, pid, *row)));
        let all_requests: u64 = increases.iter().map(|own| own.requests).sum();
        let all_rejections: u64 = increases.iter().map(|own| own.rejections).sum();
        for (row, own) in rows.iter().zip(increases) {
            let (peer_requests, peer_rejections) =
                (all_requests - own.requests, all_rejections - own.rejections);
            let symptom = if row.status() == EJECTED {
                Symptom::Ejected
            } else if own.retries > 0
                && own.retries.saturating_mul(REQUESTS_PER_RETRY) >= own.requests
            {
                Symptom::Retried
            } else if are_comparable
                && own.rejections >= MIN_REJECTIONS.max(own.requests.div_ceil(2))
                && own.rejections.saturating_mul(peer_requests)
                    > peer_rejections
                        .max(1)
                        .saturating_mul(REJECTION_FACTOR * own.requests)
            {
                Symptom::Rejecting
            } else {
                continue;
            };
            let server = backend.servers.get_mut(row.service());
            let Some(server) = server.filter(|server| !server.is_out_of_service) else {
                continue;
            };
            let is_counted = symptom == Symptom::Ejected
                && server
                    .ejection_counted_at
                    .is_none_or(|at| now >= at + EJECTION_INTERVAL);
            if is_counted {
                server.ejection_counted_at = Some(now);
            }
            let series = extended(
                server.series.map(|(series, _)| series),
                time,
                is_counted.into(),
            );
            server.series = Some((series, symptom));
            backend.series = Some(extended(backend.series, time, is_counted.into()));
        }
    }

    /// Ends the series that have become quiet, and forgets the servers that no longer exist.
    pub(super) fn expire(&mut self, now: Instant) {
        let is_quiet = |series: &mut Series| now >= series.last + QUIET_PERIOD;
        self.0.retain(|_, backend| {
            backend.series.take_if(is_quiet);
            backend.servers.retain(|_, server| {
                server.series.take_if(|(series, _)| is_quiet(series));
                now < server.sampled_at + QUIET_PERIOD
            });
            !backend.servers.is_empty()
        });
    }

    /// Returns an entry for each backend with masked failures, even if they are too recent to list a server.
    pub(super) fn reports(&self) -> Vec<DegradedBackend> {
        let reports = self.0.iter().filter_map(|(name, backend)| {
            let series = backend.series?;
            let list = |listed: Symptom| {
                let servers = backend.servers.iter().filter(|(_, server)| {
                    let is_match = server.series.is_some_and(|(series, symptom)| {
                        series.last >= series.first + MIN_DURATION && symptom == listed
                    });
                    is_match && !server.is_out_of_service
                });
                let names = servers.map(|(name, _)| name.clone());
                names.take(DegradedBackend::MAX_LISTED_SERVERS).collect()
            };
            Some(DegradedBackend {
                backend: name.clone(),
                since_ms: series.since_ms,
                masked: Some(MaskedFailures {
                    ejected: list(Symptom::Ejected),
                    retried: list(Symptom::Retried),
                    rejecting: list(Symptom::Rejecting),
                    ejections: series.ejections,
                    since_ms: series.since_ms,
                }),
                ..DegradedBackend::default()
            })
        });
        reports.collect()
    }
}

#[cfg(test)]
mod tests {
    use hafleet_query::Statistics;

    use super::*;

    /// Polls a server and its peer every 5 s. Each has a status, and `[requests, retries, 4xx]` per poll.
    fn report(
        servers: [(&str, [u32; 3]); 2],
        polls: u32,
        are_comparable: bool,
    ) -> Option<MaskedFailures> {
        let (mut tracker, start) = (MaskedFailureTracker::default(), Instant::now());
        for poll in 0..polls {
            let mut page = "# pxname,svname,type,status,stot,wretr,hrsp_4xx\n".to_owned();
            for (name, (status, counts)) in ["s1", "s2"].into_iter().zip(servers) {
                let counts = counts.map(|count| (count * poll).to_string()).join(",");
                page += &["app", name, "2", status, &counts, "\n"].join(",");
            }
            let page = Statistics::parse(&page).unwrap();
            let now = start + Duration::from_secs(5) * poll;
            tracker.observe(
                (now, 0),
                Some(1),
                &Vec::from_iter(page.rows()),
                are_comparable,
            );
            tracker.expire(now);
        }
        tracker.reports().pop()?.masked
    }

    const HEALTHY: (&str, [u32; 3]) = ("UP", [50, 1, 2]);

    #[test]
    fn only_persistent_masked_failures_list_a_server() {
        let ejected = |polls| report([(EJECTED, [0; 3]), HEALTHY], polls, true).unwrap();
        assert_eq!((ejected(2).ejected.len(), ejected(2).ejections), (0, 2));
        assert_eq!(ejected(3).ejected, ["s1"]);
        let retried = report([("UP", [50, 50, 0]), HEALTHY], 4, true).unwrap();
        assert_eq!(
            (retried.retried, retried.ejections),
            (vec!["s1".to_owned()], 0)
        );
        assert_eq!(report([HEALTHY; 2], 4, true), None);
        assert_eq!(report([("DOWN", [50, 50, 0]), HEALTHY], 4, true), None);
    }

    #[test]
    fn status_4xx_lists_a_server_only_if_its_peers_differ() {
        let rejecting = ("UP", [50, 0, 50]);
        assert_eq!(
            report([rejecting, HEALTHY], 4, true).unwrap().rejecting,
            ["s1"]
        );
        assert_eq!(report([rejecting, ("UP", [50, 0, 20])], 4, true), None);
        assert_eq!(report([rejecting, ("UP", [0; 3])], 4, true), None);
        assert_eq!(report([rejecting, HEALTHY], 4, false), None);
    }
}
