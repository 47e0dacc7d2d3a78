//! A stress test that counts spurious leader and DNS changes when nodes are slow but alive.

use std::time::{Duration, Instant};

use hafleet_tests::delay::Distance;
use hafleet_tests::fault::spread;
use hafleet_tests::published::NAME;
use hafleet_tests::starve::{Busy, Starved};

use crate::dns::published::Published;
use crate::figure::{Figure, progress};
use crate::reloads::{count, pass};

/// The CPU limit of a throttled agent, as a percentage of one core.
const SHARE_PERCENT: u32 = 5;
const LOOK: Duration = Duration::from_secs(2);
/// The links of a globally distributed fleet: round trips of at least 150 ms, with 2% packet loss.
const FAR: Distance = Distance {
    delay: Duration::from_millis(75),
    jitter: Duration::from_millis(25),
    lost: 2,
};
/// How often an agent is suspended.
const PAUSES: Duration = Duration::from_secs(10);
const PAUSE: Duration = Duration::from_secs(1);

/// A fleet and the leaders that its nodes have reported.
struct Watched {
    published: Published,
    /// The number of DNS batches that were applied before the test.
    batches: usize,
    /// The reported leaders and their terms, in order.
    leaders: Vec<(String, u64)>,
    /// The number of successful status requests.
    looks: u32,
}

/// Runs four three-node fleets that publish DNS records for `seconds`, with all cores busy.
///
/// Three of them have a further fault: agents limited to 5% of a core, a slow and lossy network, or agents that are
/// periodically suspended. Each combination is harsher than either fault alone.
pub(super) fn measure(seconds: u32) -> Vec<Figure> {
    let duration = Duration::from_secs(seconds.into());
    let [mut busy, mut throttled, mut distant, mut paused] = [(); 4].map(|()| Watched::start());
    let links = spread(&distant.published.inner.fleet, FAR);
    let throttle_method = {
        let agents = throttled.published.inner.fleet.numbers().into_iter();
        let agents =
            agents.map(|number| throttled.published.inner.fleet.node(number).agent_process());
        let limit = Starved::limit(agents.collect(), SHARE_PERCENT);
        let _busy = Busy::all_processors();
        watch([&mut busy, &mut throttled, &mut distant], &mut paused, duration);
        limit.how()
    };
    drop(links);
    // Include the changes that happen while the fleets recover.
    for monitored in [&busy, &throttled, &distant, &paused] {
        monitored.published.settle();
    }
    let cpu_limit = format!("and each agent limited to {SHARE_PERCENT}% of a core");
    [
        busy.figures("all cores busy", duration, "three agents"),
        throttled.figures(&format!("all cores busy {cpu_limit}"), duration, throttle_method),
        distant.figures(
            "all cores busy, 150 ms round trips and 2% packet loss",
            duration,
            "jitter of 50 ms",
        ),
        paused.figures(
            "all cores busy, one agent paused for 1 s every 10 s",
            duration,
            "agents paused in rotation",
        ),
    ]
    .concat()
}

/// Polls the fleets for `duration`, and periodically suspends an agent of `paused`.
fn watch(mut fleets: [&mut Watched; 3], paused: &mut Watched, duration: Duration) {
    let started = Instant::now();
    let mut pauses = 0;
    while started.elapsed() < duration {
        for fleet in &mut fleets {
            fleet.look();
        }
        paused.look();
        if started.elapsed() > PAUSES * pauses {
            let number = pauses as usize % 3 + 1;
            pauses += 1;
            paused.published.inner.fleet.stop(number);
            pass(PAUSE);
            paused.published.inner.fleet.go_on(number);
        }
        let changes: usize = fleets.iter().map(|fleet| fleet.changes()).sum();
        let changes = changes + paused.changes();
        let detail = format!("{changes} leader changes");
        let (done, total) = (started.elapsed().min(duration).as_secs(), duration.as_secs());
        progress("seconds of stress", step(done), step(total), &detail);
        pass(LOOK);
    }
}

fn step(seconds: u64) -> u32 {
    u32::try_from(seconds).unwrap_or(u32::MAX)
}

impl Watched {
    fn start() -> Self {
        let mut monitored = Self {
            published: Published::start(),
            batches: 0,
            leaders: Vec::new(),
            looks: 0,
        };
        monitored.batches = monitored.applied();
        monitored.look();
        monitored
    }

    /// Returns the number of applied batches that set the published addresses.
    fn applied(&self) -> usize {
        let batches = self.published.inner.witness().batches().into_iter();
        let address_batches = batches.filter(|batch| batch.is_applied && batch.addresses(NAME).is_some());
        address_batches.count()
    }

    fn look(&mut self) {
        let fleet = &self.published.inner.fleet;
        let statuses = fleet.numbers().into_iter();
        for status in statuses.filter_map(|number| fleet.status_of(number).ok()) {
            self.looks += 1;
            let leadership = status.leadership.unwrap_or_default();
            let current = (leadership.leader, leadership.term);
            if self.leaders.last() != Some(&current) {
                self.leaders.push(current);
            }
        }
    }

    fn changes(&self) -> usize {
        self.leaders.len().saturating_sub(1)
    }

    fn figures(&self, label: &str, duration: Duration, conditions: &str) -> Vec<Figure> {
        let row_name = |name: &str| format!("{label}, {} s: {name}", duration.as_secs());
        let as_f64 = |value: usize| count(value as u64);
        if self.looks == 0 {
            let name = row_name("leader changes");
            return vec![Figure::missing(&name, "changes", "no agent responded")];
        }
        let batches = self.applied() - self.batches;
        let leaders = format!("{} status responses, {conditions}: {:?}", self.looks, self.leaders);
        vec![
            Figure::exactly(
                &row_name("leader changes"),
                as_f64(self.changes()),
                "changes",
                0.0,
            )
            .beside(leaders),
            Figure::exactly(&row_name("DNS changes"), as_f64(batches), "changes", 0.0),
        ]
    }
}
