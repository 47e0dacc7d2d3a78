//! Alarms that need no statistics: what no load balancer with a working configuration shows.

use std::time::Duration;

use crate::alarm::{Cause, Share};
use crate::before::{Before, KNOWN};
use crate::figures::Figure;
use crate::odds::{float, whole};
use crate::reading::{Count, Counts, Line, Place, Servers};
use crate::tracks::Series;

/// All requests fail: within so long, and so many at least.
const FAILING: (Duration, u64) = (Duration::from_secs(2), 20);
/// The fewest responses of the others that say how they fare.
const COMPARABLE: u64 = 10;
/// What all requests did before is compared for so long after the change. Later an outage of the application is likelier.
const FRESH: Duration = Duration::from_secs(30);
/// Requests hang, or no longer come: seen over so long.
const WINDOW: Duration = Duration::from_secs(5);
/// Clients with open connections are with the old process for a moment.
const CHANGEOVER: Duration = Duration::from_secs(3);
/// The traffic that is to be expected before its absence means anything.
const EXPECTED: f64 = 50.0;
/// So long a frontend is full, and servers are down. Checks of different nodes see the same server fail at different times.
const FULL: Duration = Duration::from_secs(2);
const DOWN: Duration = Duration::from_secs(5);

/// Since when something has been so without a break.
#[derive(Debug, Default)]
pub(crate) struct Lasting(Option<Duration>);

impl Lasting {
    fn is_so(&mut self, now: Duration, is_so: bool, long: Duration) -> bool {
        self.0 = is_so.then(|| self.0.unwrap_or(now));
        self.0
            .is_some_and(|since| now.saturating_sub(since) >= long)
    }
}

/// Since when a node has shown what only counts after some time.
#[derive(Debug, Default)]
pub(crate) struct Patience {
    full: Lasting,
    down: Lasting,
}

/// One place at one moment: the node, and the others together.
pub(crate) struct Sides<'a> {
    pub(crate) place: &'a Place,
    pub(crate) now: Duration,
    /// Since when the node has the text.
    pub(crate) since: Duration,
    pub(crate) line: &'a Line,
    pub(crate) here: &'a Series,
    pub(crate) there: Option<&'a Series>,
    /// Each of the others that has the place.
    pub(crate) others: &'a [&'a Line],
    pub(crate) before: &'a Before,
}

impl Sides<'_> {
    /// What is wrong with it, if anything is.
    pub(crate) fn cause(&self, patience: &mut Patience) -> Option<Cause> {
        let full = self.full();
        let down = self.servers();
        let is_full = patience.full.is_so(self.now, full.is_some(), FULL);
        let is_down = patience.down.is_so(self.now, down.is_some(), DOWN);
        (down.filter(|_| is_down))
            .or_else(|| self.fails())
            .or_else(|| self.shuts_out())
            .or_else(|| full.filter(|_| is_full))
            .or_else(|| self.hangs())
            .or_else(|| self.quiet())
    }

    /// What came to the others in the last `window`.
    fn elsewhere(&self, window: Duration) -> Counts {
        let there = self.there.map(|there| there.within(self.now, window));
        there.unwrap_or_default()
    }

    fn age(&self) -> Duration {
        self.now.saturating_sub(self.since)
    }

    /// Fewer than half of the servers are up, and elsewhere more.
    fn servers(&self) -> Option<Cause> {
        let mut others = Servers::default();
        self.others.iter().for_each(|line| others += line.servers);
        let here = self.line.servers;
        let is_down = here.up * 2 < here.known;
        // Where a check has failed already, the others may be about to find the same.
        let is_up_elsewhere = others.known > 0 && others.healthy * 2 >= others.known;
        (is_down && is_up_elsewhere).then(|| Cause::Servers {
            backend: self.place.clone(),
            here: down(here),
            there: down(others),
        })
    }

    fn fails(&self) -> Option<Cause> {
        let (window, enough) = FAILING;
        let here = failures(&self.here.within(self.now, window));
        if here.all < enough || here.bad < here.all {
            return None;
        }
        let elsewhere = failures(&self.elsewhere(window));
        let before = failures(&self.before.here);
        let (there, is_before) = match elsewhere.all >= COMPARABLE {
            true => (elsewhere, false),
            false if self.age() < FRESH && before.all >= KNOWN => (before, true),
            false => return None,
        };
        (there.bad * 2 < there.all).then(|| Cause::Fails {
            place: self.place.clone(),
            here,
            there,
            is_before,
        })
    }

    /// Hardly a connection gets through its handshake, and elsewhere most do. So many are not just under way.
    fn shuts_out(&self) -> Option<Cause> {
        let (window, enough) = FAILING;
        let unfinished = |counts: Counts| Share {
            bad: counts[Count::Connections].saturating_sub(counts[Count::Sessions]),
            all: counts[Count::Connections],
        };
        let here = unfinished(self.here.within(self.now, window));
        let there = unfinished(self.elsewhere(window));
        let is_so = self.age() > Duration::ZERO
            && here.all >= enough
            && here.bad * 10 > here.all * 9
            && there.all >= COMPARABLE
            && there.bad * 2 < there.all;
        is_so.then(|| Cause::Worse {
            figure: Figure::Handshakes,
            place: self.place.clone(),
            here,
            there,
        })
    }

    /// HAProxy counts a response when it ends, so requests that hang are seen by that alone.
    pub(crate) fn hangs(&self) -> Option<Cause> {
        let is_frontend = self.line.is_http && !self.place.is_backend;
        if !is_frontend || self.age() < WINDOW {
            return None;
        }
        let here = self.here.within(self.now, WINDOW);
        let there = self.elsewhere(WINDOW);
        let (enough, requests) = (FAILING.1, there[Count::Requests]);
        let hangs = here[Count::Requests] >= enough
            && here[Count::Responses] * 2 < here[Count::Requests]
            && requests >= enough
            && there[Count::Responses] * 10 >= requests * 9;
        // Where requests take long by nature, a new process has many that are under way.
        let under_way = self.others.iter().map(|line| line.counts.unanswered());
        let are_quick = under_way.sum::<u64>() * WINDOW.as_secs() < requests;
        (hangs && are_quick).then(|| Cause::Hangs {
            place: self.place.clone(),
            here: Share {
                bad: here.unanswered(),
                all: here[Count::Requests],
            },
        })
    }

    pub(crate) fn full(&self) -> Option<Cause> {
        let is_alone = !self.others.is_empty() && !self.others.iter().any(|line| line.is_full());
        let limit = self.line.limit.filter(|_| !self.place.is_backend)?;
        (is_alone && self.line.is_full()).then(|| Cause::Full {
            place: self.place.clone(),
            limit,
        })
    }

    /// Less than a tenth of its share of the traffic.
    pub(crate) fn quiet(&self) -> Option<Cause> {
        if self.place.is_backend || self.age() < WINDOW + CHANGEOVER {
            return None;
        }
        let traffic = self.line.traffic();
        let came = self.here.within(self.now, WINDOW)[traffic];
        let elsewhere = self.elsewhere(WINDOW)[traffic];
        let expected = float(elsewhere) * self.before.portion?;
        (expected >= EXPECTED && float(came) * 10.0 < expected).then(|| Cause::Quiet {
            place: self.place.clone(),
            came,
            expected: whole(expected),
        })
    }
}

/// Responses with 4xx or 5xx.
pub(crate) fn failures(counts: &Counts) -> Share {
    Share {
        bad: counts[Count::Refused] + counts[Count::Errors],
        all: counts[Count::Responses],
    }
}

fn down(servers: Servers) -> Share {
    Share {
        bad: servers.known - servers.up,
        all: servers.known,
    }
}
