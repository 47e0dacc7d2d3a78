//! The requests of one run. They depend only on the scenario and the seed, so all proxies receive the same requests.

use std::net::Ipv4Addr;
use std::time::Duration;

use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};

use super::scenario::Scenario;
use super::servers::Page;

/// The duration of the traffic before the fault.
pub(super) const WARM_UP: Duration = Duration::from_secs(3);
/// The interval of the health checks.
const CHECK_INTERVAL: Duration = Duration::from_secs(2);
const SPIKE_LENGTH: Duration = Duration::from_secs(20);
const POST_RATIO: f64 = 0.1;
const KEEP_ALIVE_RATIO: f64 = 0.5;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Request {
    /// The time since the start of the warm-up.
    pub(super) due: Duration,
    pub(super) is_post: bool,
    pub(super) page: Page,
    /// The work for the server, as a percentage of the mean.
    pub(super) cost: u32,
    pub(super) user: usize,
    pub(super) source: Ipv4Addr,
    pub(super) keeps_alive: bool,
}

#[derive(Debug, PartialEq, Eq)]
pub(super) struct Plan {
    /// The delay before the warm-up, which puts the fault at a random point between two health checks.
    pub(super) delay: Duration,
    /// The requests, in the order in which they are due.
    pub(super) requests: Vec<Request>,
}

impl Plan {
    pub(super) fn new(scenario: &Scenario, seed: u64) -> Self {
        let mix = |hash: u64, byte: u8| hash.wrapping_mul(131).wrapping_add(byte.into());
        let mut rng = StdRng::seed_from_u64(scenario.name.bytes().fold(seed, mix));
        let phases = [
            (scenario.rate, Duration::ZERO, WARM_UP, None),
            (scenario.rate, WARM_UP, scenario.length, scenario.page),
            (scenario.spike_rate, WARM_UP, SPIKE_LENGTH, scenario.page),
        ];
        let mut requests = Vec::new();
        for (rate, start, length, special_page) in phases {
            for _ in 0..u64::from(rate) * length.as_secs() {
                let page = special_page.filter(|(_, percent)| rng.random_ratio(*percent, 100));
                requests.push(Request {
                    due: start + length.mul_f64(rng.random()),
                    is_post: rng.random_bool(POST_RATIO),
                    page: page.map_or(Page::Ordinary, |(page, _)| page),
                    cost: rng.random_range(50..=150),
                    user: rng.random_range(0..scenario.users),
                    source: Ipv4Addr::new(10, 99, 2, rng.random_range(1..=200)),
                    keeps_alive: rng.random_bool(KEEP_ALIVE_RATIO),
                });
            }
        }
        requests.sort_unstable_by_key(|request| request.due);
        let delay = CHECK_INTERVAL.mul_f64(rng.random());
        Self { delay, requests }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::faults::scenario::SCENARIOS;

    #[test]
    fn plan_depends_only_on_scenario_and_seed() {
        let plan = |seed| Plan::new(&SCENARIOS[0], seed);
        assert!(plan(1) == plan(1) && plan(1) != plan(2));
        let requests = plan(1).requests;
        let measured = requests.iter().filter(|request| request.due >= WARM_UP);
        assert_eq!(measured.clone().count(), 1_500);
        assert!((110..190).contains(&measured.filter(|request| request.is_post).count()));
    }
}
