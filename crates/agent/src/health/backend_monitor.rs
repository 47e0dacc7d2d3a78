//! The loop that looks for backends whose servers are not up, and reports them.
//!
//! HAProxy is asked for its backends alone. A backend's servers are asked for unless as many serve as should: a look at all servers
//! of a large configuration holds up requests.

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

/// Between two looks.
pub(crate) const PACE: Pace = Pace::every_ms(5_000).backoff_ms(5_000, 60_000);
/// After HAProxy was given another configuration, its checks are watched more closely for so long.
const CLOSELY: Duration = Duration::from_secs(20);
/// Between two looks meanwhile.
const CLOSE_INTERVAL: Duration = Duration::from_secs(1);
/// From so many backends on that lack servers, all servers are asked for at once.
const MANY: usize = 8;
/// That is done after so many looks, unless figures have changed: others may be DOWN by then, and as many.
const LOOKS_BETWEEN: u32 = 3;
/// The most backends that are reported.
const REPORTED: usize = 8;
/// The cause where there is none to check.
const NO_SERVERS: &str = "The backend has no servers";
/// The longest cause that is reported, in characters.
const MAX_CAUSE: usize = 160;

/// Looks at this node's HAProxy.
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

/// A backend, as it was when its servers were last looked at.
struct Seen {
    figures: [String; 4],
    trouble: Option<BackendTrouble>,
    /// How many took requests, where all of them did.
    all: Option<u64>,
}

/// What each backend in trouble was in trouble with. HAProxy counts afresh in each new process, and the trouble goes on.
#[derive(Default)]
struct Begun(BTreeMap<String, BackendTrouble>);

impl Begun {
    /// Has `trouble` have begun when it did, and notes it.
    fn date(&mut self, trouble: &mut BackendTrouble) {
        if let Some(before) = self.0.get(&trouble.backend) {
            let mut down = before.down.iter();
            let is_same = (before.is_down && trouble.is_down)
                || (before.is_down == trouble.is_down
                    && down.any(|name| trouble.down.contains(name)));
            if is_same {
                trouble.since_ms = trouble.since_ms.min(before.since_ms);
            }
        }
        self.0.insert(trouble.backend.clone(), trouble.clone());
    }

    /// Forgets all but those of `backends`.
    fn keep(&mut self, backends: impl Fn(&str) -> bool) {
        self.0.retain(|name, _| backends(name));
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

    /// What HAProxy says of the rows in `mask`; none where it does not run, or does not answer, which others notice.
    async fn ask(&self, mask: u8) -> Option<Statistics> {
        let words = self.inspector.words(mask, false).await.ok()??;
        occupy(|| Statistics::parse(&words.stat)).ok()
    }

    async fn look(&mut self) -> Option<()> {
        let mask = RowKind::Frontend.mask() | RowKind::Backend.mask();
        let page = self.ask(mask).await?;
        self.activity.see(&page);
        self.traffic.observe(&page, self.runs.0, self.runs.2);
        self.looks = self.looks.wrapping_add(1);
        let backends = || page.of(RowKind::Backend);
        let (well, lacking): (Vec<_>, Vec<_>) = backends().partition(|row| self.is_whole(*row));
        for row in well {
            let before = self.seen.remove(row.proxy());
            let seen = Seen {
                figures: figures(row),
                trouble: None,
                all: before.and_then(|before| before.all),
            };
            self.seen.insert(row.proxy().to_owned(), seen);
        }
        let is_turn = lacking.len() <= MANY || self.looks.is_multiple_of(LOOKS_BETWEEN);
        let has_changed = |row: &Row<'_>| {
            let seen = self.seen.get(row.proxy());
            seen.is_none_or(|seen| seen.figures != figures(*row))
        };
        let asked = lacking.into_iter();
        let asked: Vec<_> = asked.filter(|row| is_turn || has_changed(row)).collect();
        let all = match asked.len() > MANY {
            true => Some(self.ask(RowKind::Server.mask()).await?),
            false => None,
        };
        let mut pages = Vec::from_iter(all);
        if pages.is_empty() {
            for row in &asked {
                pages.push(self.inspector.servers_of(row.number("iid")?).await.ok()??);
            }
        }
        let servers = by_backend(&pages);
        for row in asked {
            let own = servers.get(row.proxy()).map_or(&[][..], Vec::as_slice);
            self.see(row, own);
        }
        let there: std::collections::BTreeSet<_> = backends().map(Row::proxy).collect();
        self.seen.retain(|name, _| there.contains(name.as_str()));
        // Servers that a new process has not asked yet are UP there.
        if Instant::now() >= self.closely_until {
            let seen = &self.seen;
            let is_ill = |name: &str| seen.get(name).is_some_and(|seen| seen.trouble.is_some());
            self.begun.keep(is_ill);
        }
        Some(())
    }

    /// Notes how `backend` is, which has `servers`.
    fn see(&mut self, backend: Row<'_>, servers: &[Row<'_>]) {
        let needs_servers = self.inspector.needs_servers(backend.proxy());
        let now_ms = jiff::Timestamp::now().as_millisecond();
        let mut trouble = trouble(backend, servers, needs_servers, now_ms);
        if let Some(trouble) = &mut trouble {
            self.begun.date(trouble);
        }
        let seen = Seen {
            figures: figures(backend),
            trouble,
            all: all_serving(backend, servers),
        };
        self.seen.insert(backend.proxy().to_owned(), seen);
    }

    /// Whether as many servers of a backend take requests as should. Then none has to be asked for.
    fn is_whole(&self, backend: Row<'_>) -> bool {
        let expected = self.inspector.expected_servers(backend.proxy());
        let expected = expected.filter(|expected| *expected > 0).or_else(|| {
            let seen = self.seen.get(backend.proxy())?;
            seen.all.filter(|_| seen.trouble.is_none())
        });
        expected == Some(serving(backend))
    }

    fn report(&self) {
        let mut worst: Vec<_> = self
            .seen
            .values()
            .filter_map(|seen| seen.trouble.clone())
            .collect();
        worst.sort_by_key(|trouble| (!trouble.is_down, trouble.since_ms));
        let more = worst.len().saturating_sub(REPORTED);
        worst.truncate(REPORTED);
        let backends = TroubledBackends {
            worst,
            more: u32::try_from(more).unwrap_or(u32::MAX),
        };
        self.cluster.report(|report| report.backends = backends);
    }
}

/// What changes when the servers of a backend do.
fn figures(backend: Row<'_>) -> [String; 4] {
    ["status", "act", "bck", "chkdown"]
        .map(|name| backend.field(name).unwrap_or_default().to_owned())
}

/// How many servers of a backend take requests, backups among them.
fn serving(backend: Row<'_>) -> u64 {
    let count = |name| backend.number(name).unwrap_or_default();
    count("act") + count("bck")
}

/// The servers on `pages`, by their backends. In an outage all of a thousand backends are looked at.
fn by_backend(pages: &[Statistics]) -> BTreeMap<&str, Vec<Row<'_>>> {
    let mut servers = BTreeMap::<_, Vec<_>>::new();
    for row in pages.iter().flat_map(|page| page.of(RowKind::Server)) {
        servers.entry(row.proxy()).or_default().push(row);
    }
    servers
}

/// How many servers of `backend` take requests, where all of its `servers` do.
fn all_serving(backend: Row<'_>, servers: &[Row<'_>]) -> Option<u64> {
    let is_all = servers.iter().all(|row| serves(ServerState::of(*row)));
    is_all.then(|| serving(backend))
}

fn is_backup(server: Row<'_>) -> bool {
    server.number("bck").is_some_and(|count| count > 0)
}

/// Whether a server takes requests, or is about to be asked whether it can.
fn serves(state: ServerState) -> bool {
    use ServerState::{GoingDown, Unchecked, Untested, Up};
    matches!(state, Up | GoingDown | Unchecked | Untested)
}

/// Whether a server should take requests and does not.
fn is_down(state: ServerState) -> bool {
    matches!(state, ServerState::Down | ServerState::GoingUp)
}

/// What is wrong with the servers of `backend`; nothing where all that should take requests do.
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
    let of_backups = |backups: bool| {
        let alike = servers
            .iter()
            .filter(move |(row, _)| is_backup(*row) == backups);
        alike.filter(|(_, state)| serves(*state) || is_down(*state))
    };
    let is_active_up = of_backups(false).any(|(_, state)| serves(*state));
    let up = of_backups(!is_active_up).filter(|(_, state)| serves(*state));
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
        wanted: count(of_backups(false).count()),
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

/// What the last check of a server said: `Layer4 connection problem: Connection refused`.
fn check_words(server: Row<'_>) -> String {
    let said = [server.field("check_desc"), server.field("last_chk")];
    let said = said.into_iter().flatten().collect::<Vec<_>>().join(": ");
    said.chars().take(MAX_CAUSE).collect()
}

fn count(count: usize) -> u32 {
    u32::try_from(count).unwrap_or(u32::MAX)
}

impl Reconcile for HealthLoop {
    const NAME: &'static str = "health";

    async fn changed(&mut self) {
        let known = self.runs;
        watch_for(&mut self.view, |view| runs(view) != known).await;
        // Changes may come faster than there is anything to see.
        tokio::time::sleep_until(self.last_look + CLOSE_INTERVAL).await;
    }

    async fn reconcile(&mut self, _: Activation) -> Outcome {
        let now_runs = runs(&self.view.borrow_and_update());
        if now_runs != self.runs {
            self.runs = now_runs;
            // What was there before says nothing of what is there now.
            self.seen.clear();
            self.closely_until = Instant::now() + CLOSELY;
        }
        self.last_look = Instant::now();
        let has_answered = self.look().await.is_some();
        if !has_answered {
            // What HAProxy does not say is not known, and never well or ill: the data plane's health says that it is silent.
            self.seen.clear();
        }
        self.report();
        let is_sampled = has_answered && self.traffic.is_analysing();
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
    fn a_trouble_goes_on_over_a_reload_and_another_begins() {
        let mut begun = Begun::default();
        let mut date = |name: &str, down: &[&str], since_ms| {
            let mut trouble = BackendTrouble {
                down: down.iter().map(ToString::to_string).collect(),
                since_ms,
                ..of(name).unwrap()
            };
            begun.date(&mut trouble);
            trouble.since_ms
        };
        assert_eq!(date("site", &["s1"], 5_000), 5_000);
        assert_eq!(date("site", &["s1", "s3"], 9_000), 5_000);
        assert_eq!(date("site", &["s4"], 9_500), 9_500, "another server");
        assert_eq!(date("dead", &["s1"], 7_000), 7_000);
        assert_eq!(date("dead", &["s2"], 9_000), 7_000, "the backend is still down");
        begun.keep(|name| name == "dead");
        assert_eq!(begun.0.len(), 1);
    }

    #[test]
    fn a_backend_is_whole_when_all_serve_that_it_has() {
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
    fn a_backend_without_servers_is_down_for_its_clients() {
        let page = Statistics::parse(PAGE).unwrap();
        let none = trouble(page.backend("none").unwrap(), &[], true, 100_000).unwrap();
        assert_eq!((none.is_down, none.up, none.wanted), (true, 0, 0));
        assert_eq!(none.cause, NO_SERVERS);
    }

    #[test]
    fn a_backend_is_in_trouble_when_servers_that_should_serve_do_not() {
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
