//! The event loop that executes a plan. It owns the simulated time, the machines, the network and the AWS resources.

mod alone;
mod cloud;
mod fate;
mod hard_days;
pub(crate) mod outcast;
mod traffic;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write as _;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Instant;

use hafleet_cluster::machines::AskError;
use hafleet_model::FleetName;

use crate::elastic_ip::ElasticIp;
use crate::flaw::Keeping;
use crate::machine::Machine;
use crate::network::Network;
use crate::node::{Effect, Run};
use crate::packet::{CloudReply, CloudRequest, Packet};
use crate::plan::{Last, MAX_NODES, Millis, Plan};
use crate::rng::Rng;
use crate::trial_witness::Trials;
use crate::witness::{Violation, Witness};
use crate::zone::Zone;
use hard_days::Twin;

/// The interval of a node's periodic refresh. A real agent refreshes four times per gossip interval; twice is enough
/// for the state machines and faster to simulate.
const TICK: Millis = 500;
const GOSSIP_INTERVAL: Millis = 1_000;
/// The delay before a node restarts after it has exited or failed to start.
const RESTART: Millis = 1_000;
/// How long a stopping leader waits for a successor.
const HANDOVER: Millis = 500;
/// The start delay of a last node that is not a founder.
const LATE: Millis = 6_000;
/// The maximum interval between publisher rounds.
const PUBLISH: Millis = 3_000;

/// A scheduled event. Unless noted, tuple fields are the node index and the epoch of the process, so that the timers of
/// an earlier process are ignored.
#[derive(Debug)]
enum Event {
    /// Executes the plan's action with this index.
    Act(usize),
    Tick(usize, u64),
    Gossip(usize, u64),
    Publish(usize, u64),
    Look(usize, u64),
    Arrive {
        from: usize,
        to: usize,
        packet: Packet,
    },
    /// A call fails because the peer's process is down. The fields are the calling node and the call ID.
    Reset(usize, u64),
    /// A call times out. The last field is the call ID.
    Expire(usize, u64, u64),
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
    Calm,
    Start(usize),
    /// A stopping leader announces its departure and exits.
    Leave(usize, u64),
    /// A revoked node pushes a revision to the joining node.
    Intrude,
    Twin(Box<Twin>),
}

/// The result of one simulation.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Report {
    /// The first invariant violation.
    pub violation: Option<Violation>,
    pub events: u64,
    /// The numbers of acknowledged and of committed writes.
    pub acknowledged: (usize, usize),
    /// A hash of the event sequence, for verifying determinism.
    pub digest: u64,
    /// The event log, which is empty unless tracing was enabled.
    pub trace: Vec<String>,
}

/// Executes `plan` until it ends or violates an invariant. If `is_traced` is set, the report includes a trace.
pub fn run(plan: &Plan, is_traced: bool) -> Report {
    let mut world = World::new(plan, is_traced);
    let violation = world.run().err();
    Report {
        violation,
        events: world.events,
        acknowledged: world.witness.acknowledged(),
        digest: world.digest,
        trace: world.trace,
    }
}

struct World<'p> {
    plan: &'p Plan,
    begun: Instant,
    now: Arc<AtomicU64>,
    queue: BTreeMap<(Millis, u64), Event>,
    sequence: u64,
    machines: Vec<Machine>,
    network: Network,
    zone: Zone,
    elastic_ip: ElasticIp,
    /// When each node last had a working round trip with each peer.
    last_contact: [[Millis; MAX_NODES]; MAX_NODES],
    /// The node index and generation of each clone.
    clones: BTreeSet<(usize, u64)>,
    witness: Witness,
    rng: Rng,
    fleet: Option<FleetName>,
    epochs: u64,
    writes: u64,
    events: u64,
    digest: u64,
    is_traced: bool,
    trace: Vec<String>,
}

type Step = Result<(), Violation>;
impl<'p> World<'p> {
    fn new(plan: &'p Plan, is_traced: bool) -> Self {
        let mut rng = Rng::new(plan.seed ^ 0x5eed);
        Self {
            plan,
            begun: Instant::now(),
            now: Arc::default(),
            queue: BTreeMap::new(),
            sequence: 0,
            machines: (0..plan.nodes)
                .map(|_| Machine::new(plan.has_real_store, Keeping(plan.flaw).lie()))
                .collect(),
            network: Network::new(rng.split()),
            zone: Zone::default(),
            elastic_ip: ElasticIp::default(),
            last_contact: [[0; MAX_NODES]; MAX_NODES],
            clones: BTreeSet::new(),
            witness: Witness::new(plan),
            rng,
            fleet: FleetName::new("shop").ok(),
            epochs: 0,
            writes: 0,
            events: 0,
            digest: 0xcbf2_9ce4_8422_2325,
            is_traced,
            trace: Vec::new(),
        }
    }

    fn now(&self) -> Millis {
        self.now.load(Ordering::Relaxed)
    }

    fn at(&mut self, at: Millis, event: Event) {
        self.sequence += 1;
        self.queue.insert((at, self.sequence), event);
    }

    fn after(&mut self, delay: Millis, event: Event) {
        self.at(self.now() + delay, event);
    }

    fn tell(&mut self, message: impl FnOnce() -> String) {
        if self.is_traced {
            let (now, message) = (self.now(), message());
            self.trace
                .push(format!("{:>3}.{:03} {message}", now / 1000, now % 1000));
        }
    }

    /// Adds `number` to the digest (FNV-1a).
    fn mix(&mut self, number: u64) {
        for byte in number.to_le_bytes() {
            self.digest = (self.digest ^ u64::from(byte)).wrapping_mul(0x0100_0000_01b3);
        }
    }

    fn broken(&self, (invariant, message): (&'static str, String)) -> Violation {
        Violation {
            invariant,
            at: self.now(),
            what: message,
        }
    }

    fn run(&mut self) -> Step {
        if self.plan.last == Last::TriedAlone {
            self.try_last_alone()?;
        }
        for node in 0..self.plan.nodes {
            let is_late = self.plan.last != Last::Usual && node + 1 == self.plan.nodes;
            let at = self.rng.between(0, 300) + if is_late { LATE } else { 0 };
            self.at(at, Event::Start(node));
        }
        if let (Some(at), Some(joining)) = (self.plan.newcomer, self.machines.last_mut()) {
            joining.knows_outcast = false;
            self.at(at, Event::Start(self.plan.nodes - 1));
            self.at(at, Event::Intrude);
        }
        for (index, (at, _)) in self.plan.actions.iter().enumerate() {
            self.at(*at, Event::Act(index));
        }
        self.at(self.plan.calm_from, Event::Calm);
        while let Some(((at, sequence), event)) = self.queue.pop_first() {
            if at > self.plan.ends {
                break;
            }
            self.now.store(at, Ordering::Relaxed);
            self.events += 1;
            self.mix(at);
            self.mix(sequence);
            self.take(event)?;
        }
        let processes: Vec<_> = self
            .machines
            .iter()
            .filter_map(|machine| machine.run.as_ref())
            .collect();
        if processes.len() != self.plan.nodes {
            let running = processes.len();
            return Err(self.broken(("I2", format!("only {running} nodes are running at the end"))));
        }
        self.witness
            .ended(&processes)
            .map_err(|failure| self.broken(failure))?;
        let now = self.now();
        let processes = self.machines.iter_mut();
        let processes = processes.filter_map(|machine| machine.run.as_mut());
        let result = Trials::ended(processes, now);
        result.map_err(|failure| self.broken(failure))
    }

    /// Handles `event`, or postpones it while its node is stalled or blocked on its disk.
    fn take(&mut self, event: Event) -> Step {
        if let Some(node) = on_node(&event) {
            let until = self.machines[node].stalled_until;
            if until > self.now() {
                self.at(until, event);
                return Ok(());
            }
            if self.waits_for_disk(node, &event) {
                if let Event::Tick(_, epoch) = event {
                    return self.look_at_hanging(node, epoch);
                }
                self.at(self.machines[node].hangs_until(), event);
                return Ok(());
            }
        }
        let now = self.now();
        match event {
            Event::Act(index) => return self.act(index),
            Event::Calm => self.calm(),
            Event::Start(node) => return self.start(node),
            Event::Leave(node, epoch) => {
                if self.is_run(node, epoch) {
                    self.step(node, Run::leave)?;
                    self.machines[node].run = None;
                    // After the faults have ended, every node must be running, so restart this one.
                    if self.now() >= self.plan.calm_from {
                        self.after(RESTART, Event::Start(node));
                    }
                }
            }
            Event::Intrude => return self.intrude(),
            Event::Twin(clone) => return self.gossip_as_twin(*clone),
            Event::Tick(node, epoch) => {
                if self.is_run(node, epoch) {
                    self.keep_links(node);
                    self.after(TICK, Event::Tick(node, epoch));
                    return self.step(node, |process| process.look(now));
                }
            }
            Event::Look(node, epoch) => {
                if self.is_run(node, epoch) {
                    return self.step(node, |process| {
                        process.is_look_due = false;
                        process.look(now);
                    });
                }
            }
            Event::Gossip(node, epoch) => {
                if self.is_run(node, epoch) {
                    self.after(GOSSIP_INTERVAL, Event::Gossip(node, epoch));
                    return self.gossip(node);
                }
            }
            Event::Publish(node, epoch) => {
                if self.is_run(node, epoch) {
                    let delay = self.rng.between(PUBLISH / 2, PUBLISH);
                    self.after(delay, Event::Publish(node, epoch));
                    return self.step(node, |process| process.publish(now));
                }
            }
            Event::Expire(node, epoch, call) => {
                if self.is_run(node, epoch) {
                    return self.step(node, |process| process.expire(call));
                }
            }
            Event::Reset(node, call) => {
                let refused = || Err(AskError::Failed("connection refused".to_owned()));
                return self.step(node, |process| process.reply(call, refused()));
            }
            Event::Arrive { from, to, packet } => return self.arrive(from, to, packet),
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
                if self.is_run(node, epoch) {
                    let unreachable = self.unreachable_from(node);
                    let nonce = self.rng.draw();
                    return self.step(node, |process| {
                        process.on_cloud_reply(call, reply, &unreachable, now, nonce);
                    });
                }
            }
        }
        Ok(())
    }

    /// Returns whether the process with `epoch` is still running on `node`.
    fn is_run(&self, node: usize, epoch: u64) -> bool {
        let process = self.machines[node].run.as_ref();
        process.is_some_and(|process| process.epoch() == epoch)
    }

    /// Runs `action` on a node's process, checks the invariants and executes the resulting effects. If the power failed
    /// during `action`, the effects are discarded.
    fn step(&mut self, node: usize, action: impl FnOnce(&mut Run)) -> Step {
        let Some(mut process) = self.machines[node].run.take() else {
            return Ok(());
        };
        action(&mut process);
        let effects = std::mem::take(&mut process.effects);
        self.machines[node].knows_outcast |= process.knows_outcast;
        if self.machines[node].is_dead() {
            self.tell(|| format!("n{node} loses power during a write"));
            self.lose_power(node);
            return Ok(());
        }
        let now = self.now();
        self.witness
            .stepped(node, &mut process, now)
            .map_err(|failure| self.broken(failure))?;
        let result = self.carry_out(node, &mut process, effects);
        self.machines[node].run = Some(process);
        result
    }

    fn carry_out(&mut self, node: usize, process: &mut Run, effects: Vec<Effect>) -> Step {
        let epoch = process.epoch();
        for effect in effects {
            match effect {
                Effect::Send { to, packet } => self.send(node, to, &packet),
                Effect::Expire { call, after: delay } => {
                    self.after(delay, Event::Expire(node, epoch, call));
                }
                Effect::Cloud { call, request } => {
                    if self.machines[node].reaches_route53 {
                        let delay = self.rng.between(20, 400);
                        let event = Event::CloudCall {
                            node,
                            epoch,
                            call,
                            request,
                        };
                        self.after(delay, event);
                    }
                }
                Effect::Look => {
                    if !process.is_look_due {
                        process.is_look_due = true;
                        self.after(2, Event::Look(node, epoch));
                    }
                }
                Effect::Changed => {
                    self.witness
                        .documents(node, process)
                        .map_err(|failure| self.broken(failure))?;
                }
                Effect::Elected => {
                    let (fleet_size, now) = (process.view.known_count(), self.now());
                    self.witness
                        .elected(node, fleet_size, now)
                        .map_err(|failure| self.broken(failure))?;
                }
                Effect::Written { id, result } => match result {
                    Ok(receipt) => {
                        let now = self.now();
                        self.tell(|| {
                            let stamp = receipt.header.stamp;
                            let status = if receipt.committed {
                                "committed"
                            } else {
                                "stored"
                            };
                            let mut holders = String::new();
                            for id in &receipt.stored_by {
                                let _ = write!(holders, " {id}");
                            }
                            format!("write {id} is {status} as {stamp} by{holders}")
                        });
                        self.mix(receipt.header.stamp.revision.sequence);
                        self.witness
                            .written((id, now), node, process, &receipt)
                            .map_err(|failure| self.broken(failure))?;
                        process.on_written(id, receipt.committed);
                    }
                    Err(error) => {
                        self.tell(|| format!("write {id} is rejected: {error}"));
                        process.write_next(id, false);
                    }
                },
                Effect::Note(message) => self.tell(|| format!("n{node} {message}")),
            }
        }
        // Completing a write can start another one.
        match std::mem::take(&mut process.effects) {
            none if none.is_empty() => Ok(()),
            more => self.carry_out(node, process, more),
        }
    }
}

/// Returns the node that handles `event`, if the event has to wait while that node is stalled.
fn on_node(event: &Event) -> Option<usize> {
    match event {
        Event::Tick(node, _)
        | Event::Gossip(node, _)
        | Event::Publish(node, _)
        | Event::Look(node, _)
        | Event::Leave(node, _)
        | Event::Reset(node, _)
        | Event::Expire(node, ..)
        | Event::CloudReply { node, .. }
        | Event::Arrive { to: node, .. } => Some(*node),
        Event::Act(_)
        | Event::Calm
        | Event::Start(_)
        | Event::Intrude
        | Event::Twin(_)
        | Event::CloudCall { .. } => None,
    }
}
