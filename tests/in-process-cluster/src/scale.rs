//! Takes a large fleet through writes, failures and restarts in virtual time.
//!
//! The clock advances only when every node is idle, so the results do not depend on the machine. They include timers,
//! round trips and transfer times, but neither CPU time nor disk time.

use std::net::Ipv4Addr;
use std::time::Duration;

use hafleet_cluster::{Timing, View};
use hafleet_model::endpoints::{Endpoint, Endpoints, SourceId};
use hafleet_model::{Digest, DocumentKind, Term};
use tokio::time::{Instant, sleep};

use crate::fleet::wait_until;
use crate::network::Traffic;
use crate::{MemoryFleet, MemoryNetwork};

const UPLINK_BITS_PER_SECOND: u32 = 1_000_000_000;
const SERVERS: u32 = 10_000;
const TIMEOUT: Duration = Duration::from_secs(180);
/// Longer than an agent's startup period, during which it may open and close links.
const SETTLE_TIME: Duration = Duration::from_secs(12);
/// How long the traffic is counted after a write, and in the idle fleet.
const OBSERVATION_SECONDS: u64 = 5;
const RESTART_WAVES: usize = 10;
const WAVE_INTERVAL: Duration = Duration::from_secs(2);

/// One result. Limits are inclusive.
#[derive(Debug, Clone, Copy)]
pub struct Figure {
    pub name: &'static str,
    pub value: f64,
    pub unit: &'static str,
    pub limit: Option<f64>,
}

impl Figure {
    pub fn is_within_limit(&self) -> bool {
        self.limit.is_none_or(|limit| self.value <= limit)
    }
}

/// Measures a fleet of `size` nodes with 10,000 servers, and passes each result to `report`.
///
/// # Panics
/// If the fleet does not recover from a step.
pub fn measure(size: usize, report: impl FnMut(Figure)) {
    let mut builder = tokio::runtime::Builder::new_current_thread();
    let runtime = builder.enable_time().start_paused(true).build();
    runtime
        .expect("failed to start the runtime")
        .block_on(async {
            let network = MemoryNetwork::with_uplinks(UPLINK_BITS_PER_SECOND);
            let started_at = Instant::now();
            let fleet = MemoryFleet::start(size, Timing::default(), network).await;
            let leader = fleet.wait_until_converged(TIMEOUT).await;
            let mut run = Run {
                fleet,
                size,
                leader,
                report,
            };
            let startup = started_at.elapsed();
            run.record_time("startup convergence", startup, None);
            run.list_voters(startup).await;
            sleep(SETTLE_TIME).await;
            run.idle().await;
            run.large_write().await;
            run.add_server().await;
            run.kill_follower().await;
            run.lose_zone_and_restart_all().await;
        });
}

struct Run<R> {
    fleet: MemoryFleet,
    size: usize,
    leader: usize,
    report: R,
}

#[expect(clippy::cast_precision_loss, reason = "the counts are far below 2^53")]
impl<R: FnMut(Figure)> Run<R> {
    fn record(&mut self, name: &'static str, value: f64, unit: &'static str, limit: Option<f64>) {
        (self.report)(Figure {
            name,
            value,
            unit,
            limit,
        });
    }

    fn record_time(&mut self, name: &'static str, time: Duration, limit: Option<f64>) {
        self.record(name, time.as_secs_f64(), "s", limit);
    }

    fn traffic_of(&self, number: usize) -> Traffic {
        let address = self.fleet.node(number).address;
        self.fleet.network().traffic(|other| other == address)
    }

    /// Returns the bytes sent by the leader, and the traffic of all nodes.
    fn traffic(&self) -> (u64, Traffic) {
        let total = self.fleet.network().traffic(|_| true);
        (self.traffic_of(self.leader).bytes_sent, total)
    }

    fn highest_term(&self) -> Term {
        let terms = self.fleet.nodes().map(|node| node.view().leadership.term);
        terms.max().unwrap_or_default()
    }

    /// Waits for [`OBSERVATION_SECONDS`], and returns how often a node considered another dead, sampled every second.
    async fn observe(&self) -> usize {
        let mut verdicts = 0;
        for _ in 0..OBSERVATION_SECONDS {
            sleep(Duration::from_secs(1)).await;
            let dead = self
                .fleet
                .nodes()
                .map(|node| self.size - node.view().live_count());
            verdicts += dead.sum::<usize>();
        }
        verdicts
    }

    /// Writes the first spec, after which the leader lists the voters. That may at most double the `startup` time.
    async fn list_voters(&mut self, startup: Duration) {
        let started_at = Instant::now();
        let written = self
            .fleet
            .write(self.leader, DocumentKind::Spec, "spec")
            .await;
        written.expect("the write failed");
        wait_until("all nodes vote", TIMEOUT, || {
            let is_complete = |view: &View| {
                let voters = &view.voting.roll.voters;
                !voters.is_inferred() && voters.next.is_none() && view.known_count() == self.size
            };
            self.fleet
                .nodes()
                .all(|node| is_complete(&node.view()))
                .then_some(())
        })
        .await;
        let limit = Some(startup.as_secs_f64());
        self.record_time("voters listed on all nodes", started_at.elapsed(), limit);
    }

    async fn idle(&mut self) {
        let (leader_before, total_before) = self.traffic();
        let verdicts = self.observe().await;
        let (leader_after, total_after) = self.traffic();
        let rate = |bytes: u64| bytes as f64 / 1e3 / OBSERVATION_SECONDS as f64;
        let leader = leader_after - leader_before;
        let followers = total_after.bytes_sent - total_before.bytes_sent - leader;
        self.record(
            "idle traffic sent by the leader",
            rate(leader),
            "kB/s",
            None,
        );
        let per_follower = rate(followers) / (self.size - 1) as f64;
        self.record("idle traffic sent per follower", per_follower, "kB/s", None);
        self.record("live nodes considered dead", verdicts as f64, "", Some(0.0));
    }

    /// Writes the endpoints, and returns the time until all nodes have them, and how many did not acknowledge them.
    async fn write(&self, body: &str) -> (Duration, usize) {
        let started_at = Instant::now();
        let receipt = self
            .fleet
            .write(self.leader, DocumentKind::Endpoints, body)
            .await;
        let receipt = receipt.expect("the write failed");
        self.fleet.wait_until_stored(&receipt.header, TIMEOUT).await;
        (started_at.elapsed(), self.size - receipt.stored_by.len())
    }

    async fn large_write(&mut self) {
        let body = endpoints(SERVERS);
        let (term, (_, before)) = (self.highest_term(), self.traffic());
        let (time, _) = self.write(&body).await;
        let (_, stored) = self.traffic();
        self.observe().await;
        let (_, after) = self.traffic();
        self.record("large write: size", body.len() as f64 / 1e6, "MB", None);
        self.record_time("large write: stored by all", time, None);
        // The total includes gossip.
        let copies = (stored.bytes_sent - before.bytes_sent) as f64 / body.len() as f64;
        self.record(
            "large write: bytes sent per follower, in copies",
            copies / (self.size - 1) as f64,
            "",
            Some(1.9),
        );
        let elections = self.highest_term().0 - term.0;
        self.record("large write: elections", elections as f64, "", Some(0.0));
        self.record(
            "large write: reopened links",
            (after.dials - before.dials) as f64,
            "",
            Some(0.0),
        );
    }

    async fn add_server(&mut self) {
        let (before, _) = self.traffic();
        let (time, unlisted) = self.write(&endpoints(SERVERS + 1)).await;
        self.observe().await;
        let (after, _) = self.traffic();
        let megabytes = (after - before) as f64 / 1e6;
        self.record(
            "one more server: sent by the leader, with 5 s of gossip",
            megabytes,
            "MB",
            Some(2.0),
        );
        self.record_time("one more server: stored by all", time, Some(1.0));
        self.record(
            "one more server: nodes missing from stored_by",
            unlisted as f64,
            "",
            Some(0.0),
        );
    }

    async fn kill_follower(&mut self) {
        let number = self.size / 2 + usize::from(self.leader == self.size / 2);
        let id = self.fleet.kill(number);
        let time = self.fleet.wait_until_failure_detected(&[id], TIMEOUT).await;
        self.record_time("killed agent detected by all", time, Some(2.0));
        self.fleet.start_node(number).await;
        sleep(SETTLE_TIME).await;
        let dials = self.traffic_of(number).dials;
        self.record(
            "connections opened by a restarted agent",
            dials as f64,
            "",
            Some(40.0),
        );
    }

    /// Loses the leader's zone. Then restarts every node once, within the five minutes for which gossip lists both runs.
    async fn lose_zone_and_restart_all(&mut self) {
        let zone = self.fleet.zone_of(self.leader);
        let (lost, kept): (Vec<_>, Vec<_>) =
            (1..=self.size).partition(|number| self.fleet.zone_of(*number) == zone);
        let ids: Vec<_> = lost
            .iter()
            .map(|number| self.fleet.lose_machine(*number))
            .collect();
        let (fleet, lost_at) = (&self.fleet, Instant::now());
        let has_new_leader = || fleet.leader().map(|_| lost_at.elapsed());
        let (detected, replaced) = tokio::join!(
            fleet.wait_until_failure_detected(&ids, TIMEOUT),
            wait_until("there is a new leader", TIMEOUT, has_new_leader),
        );
        self.record_time("lost zone detected by all", detected, Some(20.0));
        self.record_time("lost zone: new leader known to all", replaced, None);

        self.fleet.network().heal();
        let started_at = Instant::now();
        let all = [lost.as_slice(), &kept].concat();
        for wave in all.chunks(self.size.div_ceil(RESTART_WAVES)) {
            for number in wave {
                if !lost.contains(number) {
                    self.fleet.kill(*number);
                }
                self.fleet.start_node(*number).await;
            }
            sleep(WAVE_INTERVAL).await;
        }
        self.fleet.wait_until_converged(TIMEOUT).await;
        let rejected: u64 = self
            .fleet
            .nodes()
            .map(|node| node.cluster.rejected_frames())
            .sum();
        self.record_time(
            "all nodes restarted in ten waves: convergence",
            started_at.elapsed(),
            None,
        );
        let fill = self
            .fleet
            .nodes()
            .map(|node| node.cluster.gossip_digest_percent());
        let fill = fill.max().unwrap_or_default();
        self.record(
            "all nodes restarted: fullest gossip digest",
            fill as f64,
            "%",
            Some(100.0),
        );
        self.record(
            "all nodes restarted: rejected gossip messages",
            rejected as f64,
            "",
            Some(0.0),
        );
    }
}

/// Returns the body of the endpoints with `count` EC2 instances in ten backends, each of which has two sources.
fn endpoints(count: u32) -> String {
    let mut endpoints = Endpoints::default();
    let source_ids = |backend: u32| {
        let text = format!(
            "version: 1
backends:
  - name: app
    sources: [{{ec2: {{tags: {{blue: s{backend}}}, port: 8080}}}}, {{ec2: {{tags: {{green: s{backend}}}, port: 8080}}}}]"
        );
        let spec = hafleet_model::spec::load(&text)
            .expect("the spec is valid")
            .spec;
        SourceId::of_backend(&spec, &spec.backends[0])
    };
    let backends = (0..10).map(|backend| (format!("service-{backend}"), source_ids(backend)));
    endpoints.backend_sources = backends.collect();
    for number in 0..count {
        let random = Digest::of(&number.to_le_bytes()).to_string();
        let backend = format!("service-{}", number % 10);
        let source = endpoints.backend_sources[&backend][usize::from(number % 20 < 10)].clone();
        let server = Endpoint {
            name: format!("i-{random:.17}"),
            address: Ipv4Addr::from_bits(0x0a40_0000 + number).into(),
            port: 8080,
            weight: 100,
            zone: Some("eu-west-1a".to_owned()),
            source: "ec2".to_owned(),
        };
        let record = endpoints.sources.entry(source).or_default();
        record.servers.push(server.clone());
        endpoints.backends.entry(backend).or_default().push(server);
    }
    endpoints.body()
}
