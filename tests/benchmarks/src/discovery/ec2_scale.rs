//! Measures the leader's memory and its CPU time per poll while it discovers 5,000 EC2 instances.
//!
//! Both are measured on the whole agent process. The CPU time therefore covers all steps of a poll: signing five
//! requests, receiving and parsing five XML pages, mapping the instances to servers, and finding that nothing changed.

use std::time::Duration;

use hafleet_tests::{Fleet, wait_for};

use super::mock_ec2;
use crate::measurement::{Measurement, percentile_ms};
use crate::reloads::{sleep_for, to_f64};

const INSTANCES: usize = 5000;
/// The number of API calls per poll. Each call returns a page of 1,000 instances.
const PAGES: usize = INSTANCES / 1000;
const DISCOVERY_TIMEOUT: Duration = Duration::from_secs(180);
const SETTLE_TIME: Duration = Duration::from_secs(5);
/// How long idle CPU usage is measured before discovery starts.
const IDLE_WINDOW: Duration = Duration::from_secs(10);

/// Measures for `seconds`, with a poll interval of 1 s.
pub(super) fn measure(seconds: u32) -> Vec<Measurement> {
    match measure_cost(seconds) {
        Ok(costs) => costs.to_measurements(),
        Err(reason) => vec![Measurement::missing(
            &row_name("CPU time per poll"),
            "ms",
            &reason,
        )],
    }
}

fn row_name(label: &str) -> String {
    format!("{INSTANCES} instances: {label}")
}

struct PollingCost {
    polls: usize,
    /// The CPU time per poll, minus the agent's idle usage.
    cpu_per_poll: Duration,
    response_times: Vec<Duration>,
    bytes_per_poll: usize,
    leader_memory: u64,
    max_follower_memory: u64,
}

impl PollingCost {
    fn to_measurements(&self) -> Vec<Measurement> {
        let ms = self.cpu_per_poll.as_secs_f64() * 1e3;
        let megabytes = |bytes: u64| to_f64(bytes) / 1e6;
        let transferred = megabytes(self.bytes_per_poll as u64);
        let response_ms = percentile_ms(&self.response_times, 50);
        vec![
            Measurement::must_be_below(&row_name("CPU time per poll"), ms, "ms", 1_000.0)
                .with_note(format!(
                    "mean of {}, including the transfer of {transferred:.1} MB in {PAGES} pages; \
                     response time per page {response_ms:.0} ms",
                    self.polls
                )),
            Measurement::must_be_below(
                &row_name("leader's resident memory"),
                megabytes(self.leader_memory),
                "MB",
                120.0,
            )
            .with_note(format!(
                "largest follower: {:.0} MB",
                megabytes(self.max_follower_memory)
            )),
        ]
    }
}

fn measure_cost(seconds: u32) -> Result<PollingCost, String> {
    eprintln!("{INSTANCES} instances");
    let fleet = Fleet::builder().prepare();
    let (instances, proxy) = mock_ec2::start_with_instances(&fleet, INSTANCES);
    let fleet = mock_ec2::start_agents(fleet, &proxy);
    fleet.wait_formed();
    let leader = fleet.wait_leader();
    let agent = fleet.node(leader).agent_process();

    let cpu_time_before = agent.cpu_time();
    sleep_for(IDLE_WINDOW);
    let idle_per_second = (agent.cpu_time() - cpu_time_before).div_f64(IDLE_WINDOW.as_secs_f64());

    fleet.apply(1, &mock_ec2::spec());
    wait_for("all nodes have all instances", DISCOVERY_TIMEOUT, || {
        check_all_applied(&fleet)
    });
    sleep_for(SETTLE_TIME);

    let (pages_before, cpu_time_before) = (mock_ec2::polls(&proxy).len(), agent.cpu_time());
    let window = Duration::from_secs(seconds.into());
    sleep_for(window);
    let cpu_time = agent.cpu_time() - cpu_time_before;
    let pages = mock_ec2::polls(&proxy).split_off(pages_before);
    if pages.len() < PAGES || fleet.wait_leader() != leader {
        return Err(format!(
            "too few pages ({}), or the leader changed",
            pages.len()
        ));
    }
    let idle_time = idle_per_second.mul_f64(window.as_secs_f64());
    let polls = to_f64(pages.len() as u64) / to_f64(PAGES as u64);
    let followers = fleet
        .node_numbers()
        .into_iter()
        .filter(|node| *node != leader);
    let followers = followers.map(|node| fleet.node(node).agent_process().resident_bytes());
    Ok(PollingCost {
        polls: pages.len() / PAGES,
        cpu_per_poll: cpu_time.saturating_sub(idle_time).div_f64(polls),
        response_times: pages
            .into_iter()
            .map(|(_, response_time)| response_time)
            .collect(),
        bytes_per_poll: instances.total_bytes(),
        leader_memory: agent.resident_bytes(),
        max_follower_memory: followers.max().unwrap_or_default(),
    })
}

fn check_all_applied(fleet: &Fleet) -> Result<(), String> {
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
