//! The leader's CPU time per poll and its memory with 5,000 EC2 instances.
//!
//! Both are measured on the whole agent process. A poll therefore includes signing five requests, transferring and
//! parsing their XML pages of 1,000 instances, mapping the instances to servers, and deciding that no write is needed.

use std::time::Duration;

use hafleet_tests::{Fleet, wait_for};

use super::cloudy;
use crate::figure::{Figure, percentile_ms};
use crate::reloads::{count, pass};

const INSTANCES: usize = 5000;
/// The number of API calls per poll.
const PAGES: usize = INSTANCES / 1000;
/// How long the nodes may take to apply all instances.
const LIMIT: Duration = Duration::from_secs(180);
const SETTLE: Duration = Duration::from_secs(5);
/// How long idle CPU usage is measured before discovery starts.
const REST: Duration = Duration::from_secs(10);

/// Measures for `seconds`, with a poll interval of 1 s.
pub(super) fn measure(seconds: u32) -> Vec<Figure> {
    match costs(seconds) {
        Ok(costs) => costs.figures(),
        Err(reason) => vec![Figure::missing(&name("CPU time per poll"), "ms", &reason)],
    }
}

fn name(label: &str) -> String {
    format!("{INSTANCES} instances: {label}")
}

struct Costs {
    polls: usize,
    /// The CPU time per poll, minus the agent's idle usage.
    each: Duration,
    answers: Vec<Duration>,
    transferred: usize,
    memory: u64,
    memory_of_others: u64,
}

impl Costs {
    fn figures(&self) -> Vec<Figure> {
        let ms = self.each.as_secs_f64() * 1e3;
        let megabytes = |bytes: u64| Duration::from_micros(bytes).as_secs_f64();
        let transferred = megabytes(self.transferred as u64);
        let response_ms = percentile_ms(&self.answers, 50);
        vec![
            Figure::under(&name("CPU time per poll"), ms, "ms", 200.0).beside(
                format!(
                    "mean of {}, including the transfer of {transferred:.1} MB in {PAGES} pages; \
                     response time per page {response_ms:.0} ms",
                    self.polls
                ),
            ),
            Figure::under(
                &name("leader's resident memory"),
                megabytes(self.memory),
                "MB",
                120.0,
            )
            .beside(format!(
                "largest follower: {:.0} MB",
                megabytes(self.memory_of_others)
            )),
        ]
    }
}

fn costs(seconds: u32) -> Result<Costs, String> {
    eprintln!("{INSTANCES} instances");
    let fleet = Fleet::builder().prepare();
    let (instances, proxy) = cloudy::many(&fleet, INSTANCES);
    let fleet = cloudy::start(fleet, &proxy);
    fleet.wait_formed();
    let leader = fleet.leader();
    let agent = fleet.node(leader).agent_process();
    let before = agent.processor_time();
    pass(REST);
    let idle_per_second = (agent.processor_time() - before).div_f64(REST.as_secs_f64());
    fleet.apply(1, &cloudy::spec());
    wait_for("all nodes have all instances", LIMIT, || has_all(&fleet));
    pass(SETTLE);

    let (pages_before, before) = (cloudy::polls(&proxy).len(), agent.processor_time());
    let window = Duration::from_secs(seconds.into());
    pass(window);
    let cpu_time = agent.processor_time() - before;
    let pages = cloudy::polls(&proxy).split_off(pages_before);
    if pages.len() < PAGES || fleet.leader() != leader {
        return Err(format!("too few pages ({}), or the leader changed", pages.len()));
    }
    let idle_time = idle_per_second.mul_f64(window.as_secs_f64());
    let polls = count(pages.len() as u64) / count(PAGES as u64);
    let followers = fleet.numbers().into_iter().filter(|node| *node != leader);
    let followers = followers.map(|node| fleet.node(node).agent_process().resident_bytes());
    Ok(Costs {
        polls: pages.len() / PAGES,
        each: cpu_time.saturating_sub(idle_time).div_f64(polls),
        answers: pages.into_iter().map(|(_, response_time)| response_time).collect(),
        transferred: instances.bytes(),
        memory: agent.resident_bytes(),
        memory_of_others: followers.max().unwrap_or_default(),
    })
}

/// Checks that the nodes report a server for every instance.
fn has_all(fleet: &Fleet) -> Result<(), String> {
    let sources = fleet.sources(1)?;
    let servers: u32 = sources.backends.iter().map(|backend| backend.servers).sum();
    let status = fleet.status_of(1)?;
    let newest = status.endpoints.clone().unwrap_or_default().revision;
    let is_current = |node: &hafleet_api::v1::NodeStatus| {
        let state = node.endpoints.clone().unwrap_or_default();
        state.applied_revision == newest
    };
    let is_complete = servers as usize == INSTANCES && status.nodes.iter().all(is_current);
    is_complete
        .then_some(())
        .ok_or_else(|| format!("{servers} servers, {:#?}", status.nodes))
}
