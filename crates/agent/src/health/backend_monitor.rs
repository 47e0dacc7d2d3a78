//! Polls the local HAProxy for backends with failed servers and gossips them.
//!
//! Each poll fetches only frontend and backend rows. Server rows are fetched only for backends that lack servers,
//! because dumping all servers of a large configuration delays requests.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use hafleet_cluster::{Cluster, View};
use hafleet_dataplane::{Runs, runs};
use hafleet_haproxy::Inspector;
use hafleet_kit::occupy;
use hafleet_model::report::{BackendTrouble, TroubledBackends};
use hafleet_query::{Row, RowKind, ServerState, Statistics};
use hafleet_state::{Activation, Outcome, Pace, Reconcile, watch_for};
use tokio::sync::watch;
use tokio::time::Instant;

use super::activity::Activity;
use super::traffic::Traffic;

pub(crate) const PACE: Pace = Pace::every_ms(5_000).backoff_ms(5_000, 60_000);
/// How long polling stays fast after a configuration change, while the first health checks complete.
const CLOSELY: Duration = Duration::from_secs(20);
const CLOSE_INTERVAL: Duration = Duration::from_secs(1);
/// With more degraded backends than this, all servers are fetched in one query.
const MANY: usize = 8;
/// The number of polls between such queries while backend counters are unchanged. Different servers may be DOWN even if
/// the counts are equal.
const LOOKS_BETWEEN: u32 = 3;
const REPORTED: usize = 8;
/// The cause reported for an empty backend.
const NO_SERVERS: &str = "The backend has no servers";
const MAX_CAUSE: usize = 160;

pub(crate) struct HealthLoop {
    inspector: Inspector,
    cluster: Cluster,
    view: watch::Receiver<Arc<View>>,
    seen: BTreeMap<String, Seen>,
    begun: Begun,
    looks: u32,
    runs: Runs,
    closely_until: Instant,
    last_look: Instant,
    activity: Activity,
    traffic: Traffic,
}

/// The state of a backend when its servers were last fetched.
struct Seen {
    figures: [String; 4],
    trouble: Option<BackendTrouble>,
    /// The number of serving servers, if all of the backend's servers were serving.
    all: Option<u64>,
}

/// The last failure of each backend. Preserves its start time across reloads, which reset HAProxy's counters.
#[derive(Default)]
struct Begun(BTreeMap<String, BackendTrouble>);

impl Begun {
    /// Records `failure`, and backdates it if it continues the backend's previous failure.
    fn date(&mut self, failure: &mut BackendTrouble) {
        if let Some(previous) = self.0.get(&failure.backend) {
            let mut down = previous.down.iter();
            let is_same = (previous.is_down && failure.is_down)
                || (previous.is_down == failure.is_down
                    && down.any(|name| failure.down.contains(name)));
            if is_same {
                failure.since_ms = failure.since_ms.min(previous.since_ms);
            }
        }
        self.0.insert(failure.backend.clone(), failure.clone());
    }

    fn keep(&mut self, predicate: impl Fn(&str) -> bool) {
        self.0.retain(|name, _| predicate(name));
    }
}

impl HealthLoop {
    pub(crate) fn new(
        inspector: Inspector,
        cluster: Cluster,
        activity: Activity,
        traffic: Traffic,
    ) -> Self {
        Self {
            inspector,
            view: cluster.view(),
            cluster,
            seen: BTreeMap::new(),
            begun: Begun::default(),
            looks: 0,
            runs: Runs::default(),
            closely_until: Instant::now(),
            last_look: Instant::now(),
            activity,
            traffic,
        }
    }

    /// Fetches the rows selected by `mask`. Returns `None` if HAProxy is down or unresponsive, which the data plane
    /// reports.
    async fn ask(&self, mask: u8) -> Option<Statistics> {
        let output = self.inspector.words(mask, false).await.ok()??;
        occupy(|| Statistics::parse(&output.stat)).ok()
    }

    async fn look(&mut self) -> Option<()> {
        let mask = RowKind::Frontend.mask() | RowKind::Backend.mask();
        let statistics = self.ask(mask).await?;
        self.activity.see(&statistics);
        self.traffic.observe(&statistics, self.runs.0, self.runs.2);
        self.looks = self.looks.wrapping_add(1);
        let backends = || statistics.of(RowKind::Backend);
        let (healthy, degraded): (Vec<_>, Vec<_>) = backends().partition(|row| self.is_whole(*row));
        for row in healthy {
            let previous = self.seen.remove(row.proxy());
            let snapshot = Seen {
                figures: figures(row),
                trouble: None,
                all: previous.and_then(|previous| previous.all),
            };
            self.seen.insert(row.proxy().to_owned(), snapshot);
        }
        let is_refresh_due = degraded.len() <= MANY || self.looks.is_multiple_of(LOOKS_BETWEEN);
        let has_changed = |row: &Row<'_>| {
            let snapshot = self.seen.get(row.proxy());
            snapshot.is_none_or(|snapshot| snapshot.figures != figures(*row))
        };
        let to_refresh = degraded.into_iter();
        let to_refresh: Vec<_> = to_refresh.filter(|row| is_refresh_due || has_changed(row)).collect();
        let all_servers = match to_refresh.len() > MANY {
            true => Some(self.ask(RowKind::Server.mask()).await?),
            false => None,
        };
        let mut pages = Vec::from_iter(all_servers);
        if pages.is_empty() {
            for row in &to_refresh {
                pages.push(self.inspector.servers_of(row.number("iid")?).await.ok()??);
            }
        }
        let servers = by_backend(&pages);
        for row in to_refresh {
            let backend_servers = servers.get(row.proxy()).map_or(&[][..], Vec::as_slice);
            self.see(row, backend_servers);
        }
        let existing: std::collections::BTreeSet<_> = backends().map(Row::proxy).collect();
        self.seen.retain(|name, _| existing.contains(name.as_str()));
        // A new process shows servers as UP until it has checked them, so start times are kept during fast polling.
        if Instant::now() >= self.closely_until {
            let snapshot = &self.seen;
            let is_failing = |name: &str| snapshot.get(name).is_some_and(|snapshot| snapshot.trouble.is_some());
            self.begun.keep(is_failing);
        }
        Some(())
    }

    /// Records the state of `backend` and its `servers`.
    fn see(&mut self, backend: Row<'_>, servers: &[Row<'_>]) {
        let needs_servers = self.inspector.needs_servers(backend.proxy());
        let now_ms = jiff::Timestamp::now().as_millisecond();
        let mut trouble = trouble(backend, servers, needs_servers, now_ms);
        if let Some(trouble) = &mut trouble {
            self.begun.date(trouble);
        }
        let snapshot = Seen {
            figures: figures(backend),
            trouble,
            all: all_serving(backend, servers),
        };
        self.seen.insert(backend.proxy().to_owned(), snapshot);
    }

    /// Returns whether the expected number of servers is serving, so that server rows need not be fetched.
    fn is_whole(&self, backend: Row<'_>) -> bool {
        let expected = self.inspector.expected_servers(backend.proxy());
        let expected = expected.filter(|expected| *expected > 0).or_else(|| {
            let snapshot = self.seen.get(backend.proxy())?;
            snapshot.all.filter(|_| snapshot.trouble.is_none())
        });
        expected == Some(serving(backend))
    }

    fn report(&self) {
        let mut worst: Vec<_> = self
            .seen
            .values()
            .filter_map(|snapshot| snapshot.trouble.clone())
            .collect();
        worst.sort_by_key(|failure| (!failure.is_down, failure.since_ms));
        let more = worst.len().saturating_sub(REPORTED);
        worst.truncate(REPORTED);
        let backends = TroubledBackends {
            worst,
            more: u32::try_from(more).unwrap_or(u32::MAX),
        };
        self.cluster.report(|report| report.backends = backends);
    }
}

/// Returns the backend columns that change when a server changes state.
fn figures(backend: Row<'_>) -> [String; 4] {
    ["status", "act", "bck", "chkdown"]
        .map(|name| backend.field(name).unwrap_or_default().to_owned())
}

/// Returns the number of servers that accept requests, including backups.
fn serving(backend: Row<'_>) -> u64 {
    let count = |name| backend.number(name).unwrap_or_default();
    count("act") + count("bck")
}

/// Groups server rows by backend in one pass, because an outage can affect thousands of backends.
fn by_backend(pages: &[Statistics]) -> BTreeMap<&str, Vec<Row<'_>>> {
    let mut servers = BTreeMap::<_, Vec<_>>::new();
    for row in pages.iter().flat_map(|page| page.of(RowKind::Server)) {
        servers.entry(row.proxy()).or_default().push(row);
    }
    servers
}

/// Returns the backend's server count if all of `servers` are serving.
fn all_serving(backend: Row<'_>, servers: &[Row<'_>]) -> Option<u64> {
    let is_all = servers.iter().all(|row| serves(ServerState::of(*row)));
    is_all.then(|| serving(backend))
}

fn is_backup(server: Row<'_>) -> bool {
    server.number("bck").is_some_and(|count| count > 0)
}

/// Returns whether a server accepts requests or awaits its first health check.
fn serves(state: ServerState) -> bool {
    use ServerState::{GoingDown, Unchecked, Untested, Up};
    matches!(state, Up | GoingDown | Unchecked | Untested)
}

/// Returns whether a server is out of service because of failed health checks.
fn is_down(state: ServerState) -> bool {
    matches!(state, ServerState::Down | ServerState::GoingUp)
}

/// Returns the failure of `backend`, or `None` if it is healthy.
fn trouble(
    backend: Row<'_>,
    servers: &[Row<'_>],
    needs_servers: bool,
    now_ms: i64,
) -> Option<BackendTrouble> {
    let servers = servers.iter().map(|row| (*row, ServerState::of(*row)));
    let servers: Vec<_> = servers.collect();
    let serving = servers.iter().filter(|(_, state)| serves(*state)).count();
    let down: Vec<_> = servers
        .iter()
        .filter(|(_, state)| is_down(*state))
        .collect();
    let is_empty = servers.is_empty();
    if (is_empty && !needs_servers) || (serving > 0 && down.is_empty()) {
        return None;
    }
    let enabled_servers = |backups: bool| {
        let tier = servers
            .iter()
            .filter(move |(row, _)| is_backup(*row) == backups);
        tier.filter(|(_, state)| serves(*state) || is_down(*state))
    };
    let is_active_up = enabled_servers(false).any(|(_, state)| serves(*state));
    let up = enabled_servers(!is_active_up).filter(|(_, state)| serves(*state));
    let seconds = |row: Row<'_>| row.number("lastchg").unwrap_or_default();
    let since = match serving {
        0 => seconds(backend),
        _ => down
            .iter()
            .map(|(row, _)| seconds(*row))
            .max()
            .unwrap_or_default(),
    };
    let since_ms = i64::try_from(since)
        .unwrap_or_default()
        .saturating_mul(1_000);
    Some(BackendTrouble {
        backend: backend.proxy().to_owned(),
        is_down: serving == 0,
        up: count(up.count()),
        wanted: count(enabled_servers(false).count()),
        cause: match down.first() {
            Some((row, _)) => check_words(*row),
            None if is_empty => NO_SERVERS.to_owned(),
            None => String::new(),
        },
        down: down
            .iter()
            .take(BackendTrouble::NAMED)
            .map(|(row, _)| row.service().to_owned())
            .collect(),
        since_ms: now_ms.saturating_sub(since_ms),
    })
}

/// Formats a server's last check result, such as `Layer4 connection problem: Connection refused`.
fn check_words(server: Row<'_>) -> String {
    let parts = [server.field("check_desc"), server.field("last_chk")];
    let parts = parts.into_iter().flatten().collect::<Vec<_>>().join(": ");
    parts.chars().take(MAX_CAUSE).collect()
}

fn count(count: usize) -> u32 {
    u32::try_from(count).unwrap_or(u32::MAX)
}

impl Reconcile for HealthLoop {
    const NAME: &'static str = "health";

    async fn changed(&mut self) {
        let known = self.runs;
        watch_for(&mut self.view, |view| runs(view) != known).await;
        // Limits the poll rate during a burst of changes.
        tokio::time::sleep_until(self.last_look + CLOSE_INTERVAL).await;
    }

    async fn reconcile(&mut self, _: Activation) -> Outcome {
        let running = runs(&self.view.borrow_and_update());
        if running != self.runs {
            self.runs = running;
            // The snapshots describe the previous configuration or process.
            self.seen.clear();
            self.closely_until = Instant::now() + CLOSELY;
        }
        self.last_look = Instant::now();
        let has_responded = self.look().await.is_some();
        if !has_responded {
            // Backend states are unknown, so none are reported. The data plane reports that HAProxy is unresponsive.
            self.seen.clear();
        }
        self.report();
        let is_sampled = has_responded && self.traffic.is_analysing();
        if Instant::now() < self.closely_until || is_sampled {
            return Outcome::later(
                CLOSE_INTERVAL,
                "monitoring health checks after a configuration change",
            );
        }
        Outcome::Done
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const PAGE: &str = "# pxname,svname,status,weight,act,bck,chkdown,lastchg,last_chk,check_desc,iid,type,\n\
        site,s1,DOWN,1,1,0,1,9,Connection refused,Layer4 connection problem,3,2,\n\
        site,s2,UP,1,1,0,0,90,,Layer7 check passed,3,2,\n\
        site,BACKEND,UP,1,1,0,1,90,,,3,1,\n\
        dead,s1,DOWN,1,1,0,1,30,,Layer4 timeout,4,2,\n\
        dead,s2,MAINT,1,1,0,0,50,,,4,2,\n\
        dead,BACKEND,DOWN,0,0,0,1,12,,,4,1,\n\
        spare,s1,DOWN,1,1,0,1,7,,Layer4 timeout,5,2,\n\
        spare,b1,no check,1,0,1,0,70,,,5,2,\n\
        spare,BACKEND,UP,1,0,1,1,70,,,5,1,\n\
        well,s1,UP,1,1,0,0,7,,,6,2,\n\
        well,s2,DRAIN,1,1,0,0,7,,,6,2,\n\
        well,BACKEND,UP,1,1,0,0,7,,,6,1,\n\
        none,BACKEND,UP,0,0,0,0,7,,,7,1,\n";

    fn servers<'p>(page: &'p Statistics, name: &str) -> Vec<Row<'p>> {
        let mut all = by_backend(std::slice::from_ref(page));
        all.remove(name).unwrap_or_default()
    }

    fn of(name: &str) -> Option<BackendTrouble> {
        let page = Statistics::parse(PAGE).unwrap();
        trouble(
            page.backend(name).unwrap(),
            &servers(&page, name),
            false,
            100_000,
        )
    }

    #[test]
    fn failure_start_time_survives_reload() {
        let mut starts = Begun::default();
        let mut record = |name: &str, down: &[&str], since_ms| {
            let mut failure = BackendTrouble {
                down: down.iter().map(ToString::to_string).collect(),
                since_ms,
                ..of(name).unwrap()
            };
            starts.date(&mut failure);
            failure.since_ms
        };
        assert_eq!(record("site", &["s1"], 5_000), 5_000);
        assert_eq!(record("site", &["s1", "s3"], 9_000), 5_000);
        assert_eq!(record("site", &["s4"], 9_500), 9_500, "another server");
        assert_eq!(record("dead", &["s1"], 7_000), 7_000);
        assert_eq!(record("dead", &["s2"], 9_000), 7_000, "the backend is still down");
        starts.keep(|name| name == "dead");
        assert_eq!(starts.0.len(), 1);
    }

    #[test]
    fn full_count_requires_all_servers_serving() {
        let page = Statistics::parse(PAGE).unwrap();
        let all = |name| all_serving(page.backend(name).unwrap(), &servers(&page, name));
        assert_eq!((all("site"), all("spare"), all("well")), (None, None, None));
        let page = PAGE
            .replace("DRAIN", "UP")
            .replace("well,BACKEND,UP,1,1", "well,BACKEND,UP,2,2");
        let page = Statistics::parse(&page).unwrap();
        assert_eq!(
            all_serving(page.backend("well").unwrap(), &servers(&page, "well")),
            Some(2)
        );
    }

    #[test]
    fn empty_backend_is_down() {
        let page = Statistics::parse(PAGE).unwrap();
        let failure = trouble(page.backend("none").unwrap(), &[], true, 100_000).unwrap();
        assert_eq!((failure.is_down, failure.up, failure.wanted), (true, 0, 0));
        assert_eq!(failure.cause, NO_SERVERS);
    }

    #[test]
    fn down_servers_are_reported() {
        let site = of("site").unwrap();
        assert_eq!((site.is_down, site.up, site.wanted), (false, 1, 2));
        assert_eq!(site.down, ["s1"]);
        assert_eq!(site.cause, "Layer4 connection problem: Connection refused");
        assert_eq!(site.since_ms, 91_000);
        let dead = of("dead").unwrap();
        assert_eq!((dead.is_down, dead.up, dead.wanted), (true, 0, 1));
        assert_eq!(dead.since_ms, 88_000);
        let spare = of("spare").unwrap();
        assert_eq!((spare.is_down, spare.up), (false, 1));
        assert_eq!((of("well"), of("none")), (None, None));
    }
}
