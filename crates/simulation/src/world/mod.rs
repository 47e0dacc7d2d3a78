//! The event loop of a simulation. It executes a [`Plan`]: the fleet's size and a schedule of actions, such as writes
//! and faults. The [`World`] owns the simulated time, the machines, the network and the AWS resources.

mod actions;
mod cloud;
mod foreign_node;
mod host_faults;
mod members;
pub(crate) mod revoked_node;
mod transport;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write as _;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Instant;

use hafleet_cluster::WriteReceipt;
use hafleet_cluster::machines::PeerCallError;
use hafleet_model::FleetName;
use parking_lot::Mutex;

use crate::checker::{InvariantChecker, Violation};
use crate::discovery::DiscoveryInputs;
use crate::discovery_checker::DiscoveryChecker;
use crate::elastic_ip::ElasticIp;
use crate::flaw::FlawInjector;
use crate::machine::Machine;
use crate::membership::OPERATOR_DELAY;
use crate::network::Network;
use crate::node::{Effect, NodeProcess};
use crate::packet::{CloudReply, CloudRequest, Packet};
use crate::plan::{LastNode, MAX_NODES, Millis, Plan};
use crate::rng::Rng;
use crate::rollout_checker::RolloutChecker;
use crate::zone::Zone;
use host_faults::ClonedNode;

/// The interval between ticks. On each tick, a node *refreshes*: it advances its state machines. A real agent refreshes
/// four times per gossip interval. Simulated nodes refresh only twice, which is sufficient and faster.
const TICK: Millis = 500;
const GOSSIP_INTERVAL: Millis = 1_000;
/// The delay before a node restarts after it has exited or failed to start.
const RESTART_DELAY: Millis = 1_000;
/// How long a stopping leader waits for a successor.
const HANDOVER_DELAY: Millis = 500;
/// The start delay of a node that replaces a machine or comes from another fleet. During the delay, the other nodes
/// (the *founders*) form the fleet.
const NON_FOUNDER_START_DELAY: Millis = 6_000;
const MAX_PUBLISH_INTERVAL: Millis = 3_000;
/// The delay before a refresh that a node requests between two ticks.
const EARLY_REFRESH_DELAY: Millis = 2;
const MAX_START_JITTER: Millis = 300;
const MIN_CLOUD_LATENCY: Millis = 20;
const MAX_CLOUD_LATENCY: Millis = 400;
const FNV_OFFSET_BASIS: u64 = 0xcbf2_9ce4_8422_2325;
const FNV_PRIME: u64 = 0x0100_0000_01b3;

/// A scheduled event. A node's process gets a new `epoch` each time it starts. An event with an `epoch` is ignored if
/// that process has since exited.
#[derive(Debug)]
enum Event {
    /// Executes the plan's action with this index.
    PlannedAction(usize),
    Tick {
        node: usize,
        epoch: u64,
    },
    Gossip {
        node: usize,
        epoch: u64,
    },
    /// If the node is the leader, it updates the DNS records and the Elastic IP.
    Publish {
        node: usize,
        epoch: u64,
    },
    /// A refresh that a node requested before its next `Tick`.
    Refresh {
        node: usize,
        epoch: u64,
    },
    Deliver {
        from: usize,
        to: usize,
        packet: Packet,
    },
    /// A call from `node` fails because the peer's process is down.
    ConnectionRefused {
        node: usize,
        call: u64,
    },
    CallTimeout {
        node: usize,
        epoch: u64,
        call: u64,
    },
    CloudCall {
        node: usize,
        epoch: u64,
        call: u64,
        request: CloudRequest,
    },
    CloudReply {
        node: usize,
        epoch: u64,
        call: u64,
        reply: CloudReply,
    },
    /// All faults end, and the recovery period starts.
    EndFaults,
    RemoveLostVoters,
    Start {
        node: usize,
    },
    /// A stopping leader announces its departure and exits.
    Leave {
        node: usize,
        epoch: u64,
    },
    /// A revoked node pushes a revision to the node that joins the fleet late.
    RevokedNodePush,
    /// A clone sends gossip. A *clone* is a copy of a member's machine, with the same node ID.
    CloneGossip(Box<ClonedNode>),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct WriteCounts {
    pub acknowledged: usize,
    /// The number of acknowledged writes that a quorum had stored.
    pub committed: usize,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Report {
    pub violation: Option<Violation>,
    pub events: u64,
    pub write_counts: WriteCounts,
    /// An FNV-1a hash of the event sequence, for verifying determinism.
    pub digest: u64,
    /// The event log, which is empty unless tracing was enabled.
    pub trace: Vec<String>,
}

/// Executes `plan` until it ends or violates an invariant.
pub fn run(plan: &Plan) -> Report {
    run_world(World::new(plan))
}

pub fn run_traced(plan: &Plan) -> Report {
    run_world(World {
        is_traced: true,
        ..World::new(plan)
    })
}

fn run_world(mut world: World<'_>) -> Report {
    let violation = world.run().err();
    Report {
        violation,
        events: world.event_count,
        write_counts: world.checker.write_counts(),
        digest: world.digest,
        trace: world.trace,
    }
}

struct World<'p> {
    plan: &'p Plan,
    started_at: Instant,
    /// The simulated time, in milliseconds since `started_at`.
    now: Arc<AtomicU64>,
    /// Pending events, keyed by time and then by the order in which they were scheduled.
    queue: BTreeMap<(Millis, u64), Event>,
    /// The number of events scheduled so far. It orders the events in `queue` that have the same time.
    sequence: u64,
    machines: Vec<Machine>,
    network: Network,
    zone: Zone,
    elastic_ip: ElasticIp,
    /// `last_contact[node][peer]` is the last time at which a round trip between the two nodes worked.
    last_contact: [[Millis; MAX_NODES]; MAX_NODES],
    /// The node index and generation of each clone.
    clones: BTreeSet<(usize, u64)>,
    /// The fields of a pending `MembershipAction::InterruptChange`.
    interruption: Option<(u64, u16)>,
    discovery_inputs: Arc<Mutex<DiscoveryInputs>>,
    checker: InvariantChecker,
    /// `None` unless the plan has discovery.
    discovery_checker: Option<DiscoveryChecker>,
    rng: Rng,
    /// The fleet's name. It is always `Some`, but lints forbid unwrapping it.
    fleet: Option<FleetName>,
    last_epoch: u64,
    last_write_id: u64,
    event_count: u64,
    digest: u64,
    is_traced: bool,
    trace: Vec<String>,
}

type StepResult = Result<(), Violation>;

impl<'p> World<'p> {
    fn new(plan: &'p Plan) -> Self {
        // The same seed generated the plan. XOR it with an arbitrary constant to get a different random sequence.
        let mut rng = Rng::new(plan.seed ^ 0x5eed);
        Self {
            plan,
            started_at: Instant::now(),
            now: Arc::default(),
            queue: BTreeMap::new(),
            sequence: 0,
            machines: (0..plan.nodes)
                .map(|_| {
                    Machine::new(
                        plan.has_real_store,
                        FlawInjector(plan.flaw).durability_bug(),
                    )
                })
                .collect(),
            network: Network::new(rng.split()),
            zone: Zone::default(),
            elastic_ip: ElasticIp::default(),
            last_contact: [[0; MAX_NODES]; MAX_NODES],
            clones: BTreeSet::new(),
            interruption: None,
            discovery_inputs: Arc::default(),
            checker: InvariantChecker::new(plan),
            discovery_checker: plan.has_discovery().then(DiscoveryChecker::default),
            rng,
            fleet: FleetName::new("shop").ok(),
            last_epoch: 0,
            last_write_id: 0,
            event_count: 0,
            digest: FNV_OFFSET_BASIS,
            is_traced: false,
            trace: Vec::new(),
        }
    }

    fn now(&self) -> Millis {
        self.now.load(Ordering::Relaxed)
    }

    fn schedule_at(&mut self, at: Millis, event: Event) {
        self.sequence += 1;
        self.queue.insert((at, self.sequence), event);
    }

    fn schedule_after(&mut self, delay: Millis, event: Event) {
        self.schedule_at(self.now() + delay, event);
    }

    fn log(&mut self, message: impl FnOnce() -> String) {
        if self.is_traced {
            let (now, message) = (self.now(), message());
            self.trace
                .push(format!("{:>3}.{:03} {message}", now / 1000, now % 1000));
        }
    }

    fn update_digest(&mut self, number: u64) {
        for byte in number.to_le_bytes() {
            self.digest = (self.digest ^ u64::from(byte)).wrapping_mul(FNV_PRIME);
        }
    }

    fn violation(&self, (invariant, message): (&'static str, String)) -> Violation {
        Violation {
            invariant,
            at: self.now(),
            message,
        }
    }

    fn schedule_plan(&mut self) {
        for node in 0..self.plan.founders {
            let starts_after_founders =
                self.plan.last_node != LastNode::Founder && node + 1 == self.plan.nodes;
            let delay = if starts_after_founders {
                NON_FOUNDER_START_DELAY
            } else {
                0
            };
            let at = self.rng.between(0, MAX_START_JITTER) + delay;
            self.schedule_at(at, Event::Start { node });
        }
        if let (Some(at), Some(joining)) = (self.plan.late_join_at, self.machines.last_mut()) {
            // In this scenario, the last node starts at `late_join_at`, without the revocation list. A revoked node
            // immediately pushes a revision to the joining node, which must reject it (I11).
            joining.has_revocation_list = false;
            self.schedule_at(
                at,
                Event::Start {
                    node: self.plan.nodes - 1,
                },
            );
            self.schedule_at(at, Event::RevokedNodePush);
        }
        for (index, (at, _)) in self.plan.actions.iter().enumerate() {
            self.schedule_at(*at, Event::PlannedAction(index));
        }
        self.schedule_at(self.plan.faults_end_at, Event::EndFaults);
        if self.plan.has_lost_disks() {
            // The operator tries twice, because the first attempt may meet a later term.
            for delay in [OPERATOR_DELAY - 3_000, OPERATOR_DELAY] {
                self.schedule_at(self.plan.faults_end_at + delay, Event::RemoveLostVoters);
            }
        }
    }

    fn run(&mut self) -> StepResult {
        if self.plan.last_node == LastNode::FromOtherFleet {
            self.prepare_foreign_node()?;
        }
        self.schedule_plan();
        while let Some(((at, sequence), event)) = self.queue.pop_first() {
            if at > self.plan.ends_at {
                break;
            }
            self.now.store(at, Ordering::Relaxed);
            self.event_count += 1;
            self.update_digest(at);
            self.update_digest(sequence);
            self.handle_event(event)?;
        }
        self.check_final_state()
    }

    fn check_final_state(&mut self) -> StepResult {
        let processes: Vec<_> = self
            .machines
            .iter()
            .filter_map(|machine| machine.process.as_ref())
            .collect();
        if processes.len() != self.plan.nodes {
            let running = processes.len();
            return Err(
                self.violation(("I2", format!("only {running} nodes are running at the end")))
            );
        }
        self.checker
            .check_convergence(&processes)
            .map_err(|failure| self.violation(failure))?;
        let now = self.now();
        let processes = self.machines.iter_mut();
        let processes = processes.filter_map(|machine| machine.process.as_mut());
        let result = RolloutChecker::check_completion(processes, now);
        result.map_err(|failure| self.violation(failure))
    }

    /// Handles `event`, or postpones it while the node's process is stalled (frozen) or blocked on a hung disk.
    fn handle_event(&mut self, event: Event) -> StepResult {
        if let Some(node) = handling_node(&event) {
            let until = self.machines[node].stalled_until;
            if until > self.now() {
                self.schedule_at(until, event);
                return Ok(());
            }
            if self.waits_for_disk(node, &event) {
                // A hung disk does not postpone ticks, so that the node can still report the problem.
                if let Event::Tick { epoch, .. } = event {
                    return self.tick_with_hung_disk(node, epoch);
                }
                self.schedule_at(self.machines[node].disk_hang_ends_at(), event);
                return Ok(());
            }
        }
        self.dispatch_event(event)
    }

    fn dispatch_event(&mut self, event: Event) -> StepResult {
        let now = self.now();
        match event {
            Event::PlannedAction(index) => return self.apply_action(index),
            Event::EndFaults => self.end_faults(),
            Event::RemoveLostVoters => return self.remove_lost_voters(),
            Event::Start { node } => return self.start(node),
            Event::Leave { node, epoch } => {
                if self.is_running(node, epoch) {
                    self.step(node, NodeProcess::leave)?;
                    self.machines[node].process = None;
                    // After the faults have ended, every node must be running, so restart this one.
                    if self.now() >= self.plan.faults_end_at {
                        self.schedule_after(RESTART_DELAY, Event::Start { node });
                    }
                }
            }
            Event::RevokedNodePush => return self.push_from_revoked_node(),
            Event::CloneGossip(clone) => return self.gossip_as_clone(*clone),
            Event::Tick { node, epoch } => {
                if self.is_running(node, epoch) {
                    self.update_links(node);
                    self.schedule_after(TICK, Event::Tick { node, epoch });
                    self.step(node, |process| process.refresh(now))?;
                    self.stop_if_departed(node)?;
                    return self.discover(node);
                }
            }
            Event::Refresh { node, epoch } => {
                if self.is_running(node, epoch) {
                    self.step(node, |process| {
                        process.is_refresh_scheduled = false;
                        process.refresh(now);
                    })?;
                    return self.discover(node);
                }
            }
            Event::Gossip { node, epoch } => {
                if self.is_running(node, epoch) {
                    self.schedule_after(GOSSIP_INTERVAL, Event::Gossip { node, epoch });
                    return self.gossip(node);
                }
            }
            Event::Publish { node, epoch } => {
                if self.is_running(node, epoch) {
                    let delay = self
                        .rng
                        .between(MAX_PUBLISH_INTERVAL / 2, MAX_PUBLISH_INTERVAL);
                    self.schedule_after(delay, Event::Publish { node, epoch });
                    return self.step(node, |process| process.publish(now));
                }
            }
            Event::CallTimeout { node, epoch, call } => {
                if self.is_running(node, epoch) {
                    return self.step(node, |process| process.on_timeout(call));
                }
            }
            Event::ConnectionRefused { node, call } => {
                let refused = || Err(PeerCallError::Failed("connection refused".to_owned()));
                return self.step(node, |process| process.on_reply(call, refused()));
            }
            Event::Deliver { from, to, packet } => return self.deliver(from, to, packet),
            Event::CloudCall {
                node,
                epoch,
                call,
                request,
            } => return self.call_cloud(node, epoch, call, request),
            Event::CloudReply {
                node,
                epoch,
                call,
                reply,
            } => {
                if self.is_running(node, epoch) {
                    let unreachable = self.unreachable_from(node);
                    let nonce = self.rng.next_u64();
                    return self.step(node, |process| {
                        process.on_cloud_reply(call, reply, &unreachable, now, nonce);
                    });
                }
            }
        }
        Ok(())
    }

    fn discover(&mut self, node: usize) -> StepResult {
        if self.discovery_checker.is_none() {
            return Ok(());
        }
        let (inputs, now) = (Arc::clone(&self.discovery_inputs), self.now());
        self.step(node, |process| process.discover(&inputs, now))
    }

    fn is_running(&self, node: usize, epoch: u64) -> bool {
        let process = self.machines[node].process.as_ref();
        process.is_some_and(|process| process.epoch() == epoch)
    }

    /// Runs `action` on a node's process, checks the invariants and executes the resulting effects. If the power failed
    /// during `action`, the effects are discarded.
    fn step(&mut self, node: usize, action: impl FnOnce(&mut NodeProcess)) -> StepResult {
        let Some(mut process) = self.machines[node].process.take() else {
            return Ok(());
        };
        action(&mut process);
        let effects = std::mem::take(&mut process.effects);
        self.machines[node].has_revocation_list |= process.has_revocation_list;
        if self.machines[node].has_lost_power() {
            self.log(|| format!("n{node} loses power during a write"));
            self.lose_power(node);
            // The write may have failed just before the faults ended, while the node still counted as running.
            if self.now() >= self.plan.faults_end_at {
                self.schedule_after(RESTART_DELAY, Event::Start { node });
            }
            return Ok(());
        }
        let now = self.now();
        self.checker
            .check_step(node, &mut process, now)
            .map_err(|failure| self.violation(failure))?;
        let result = self.execute_effects(node, &mut process, effects);
        let process = self.machines[node].process.insert(process);
        result?;
        // This check comes after the effects, so that the trace shows the revision that caused a violation.
        let Some(checker) = &mut self.discovery_checker else {
            return Ok(());
        };
        let result = checker.check_step(node, process, &self.discovery_inputs.lock());
        result.map_err(|failure| self.violation(failure))
    }

    fn execute_effects(
        &mut self,
        node: usize,
        process: &mut NodeProcess,
        effects: Vec<Effect>,
    ) -> StepResult {
        let epoch = process.epoch();
        for effect in effects {
            match effect {
                Effect::Send { to, packet } => self.send(node, to, &packet),
                Effect::StartTimeout { call, after: delay } => {
                    self.schedule_after(delay, Event::CallTimeout { node, epoch, call });
                }
                Effect::Cloud { call, request } => {
                    // During an AWS outage, the request is lost and the call times out.
                    if self.machines[node].reaches_aws {
                        let delay = self.rng.between(MIN_CLOUD_LATENCY, MAX_CLOUD_LATENCY);
                        let event = Event::CloudCall {
                            node,
                            epoch,
                            call,
                            request,
                        };
                        self.schedule_after(delay, event);
                    }
                }
                Effect::Refresh => {
                    if !process.is_refresh_scheduled {
                        process.is_refresh_scheduled = true;
                        self.schedule_after(EARLY_REFRESH_DELAY, Event::Refresh { node, epoch });
                    }
                }
                Effect::DocumentsChanged => {
                    self.checker
                        .check_documents(node, process)
                        .map_err(|failure| self.violation(failure))?;
                }
                Effect::MembersChanged => self.interrupt_change(node),
                Effect::Elected => {
                    let (fleet_size, now) = (process.view.known_count(), self.now());
                    self.checker
                        .check_election(node, fleet_size, now)
                        .map_err(|failure| self.violation(failure))?;
                }
                Effect::WriteFinished { id, result } => match result {
                    Ok(receipt) => {
                        let now = self.now();
                        self.log(|| describe_write(id, &receipt));
                        self.update_digest(receipt.header.id.revision.sequence);
                        self.checker
                            .check_write(id, node, process, &receipt, now)
                            .map_err(|failure| self.violation(failure))?;
                        // Some rollout commands write the overrides and then the spec. Start any such second write.
                        process.on_written(id, receipt.committed);
                    }
                    Err(error) => {
                        self.log(|| format!("write {id} is rejected: {error}"));
                        process.on_rejected(id, &error, self.now());
                    }
                },
                Effect::Trace(message) => self.log(|| format!("n{node} {message}")),
            }
        }
        // Completing a write can start another one.
        let new_effects = std::mem::take(&mut process.effects);
        if new_effects.is_empty() {
            return Ok(());
        }
        self.execute_effects(node, process, new_effects)
    }
}

fn describe_write(id: u64, receipt: &WriteReceipt) -> String {
    let revision_id = receipt.header.id;
    let status = if receipt.committed {
        "committed"
    } else {
        "stored"
    };
    let kind = receipt.header.kind;
    let mut holders = String::new();
    for id in &receipt.stored_by {
        let _ = write!(holders, " {id}");
    }
    format!("write {id} is {status} as {kind} {revision_id} by{holders}")
}

/// Returns the node whose process handles `event`. Returns `None` for external events, which a stall cannot delay.
fn handling_node(event: &Event) -> Option<usize> {
    match event {
        Event::Tick { node, .. }
        | Event::Gossip { node, .. }
        | Event::Publish { node, .. }
        | Event::Refresh { node, .. }
        | Event::Leave { node, .. }
        | Event::ConnectionRefused { node, .. }
        | Event::CallTimeout { node, .. }
        | Event::CloudReply { node, .. }
        | Event::Deliver { to: node, .. } => Some(*node),
        Event::PlannedAction(_)
        | Event::EndFaults
        | Event::RemoveLostVoters
        | Event::Start { .. }
        | Event::RevokedNodePush
        | Event::CloneGossip(_)
        | Event::CloudCall { .. } => None,
    }
}
