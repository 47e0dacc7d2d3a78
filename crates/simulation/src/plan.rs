//! Generates a [`Plan`], the schedule of faults and client requests, from a seed.
//!
//! The schedule is a plain list that is built before the simulation starts. A failing plan can therefore be reduced to
//! fewer actions.
//!
//! Some *scenarios*, such as a node that joins late, occur only for some seeds. Such a scenario draws from a separate
//! random number generator, so that it does not affect the rest of the plan. That generator is seeded with the plan's
//! seed XOR an arbitrary constant.

use std::fmt;

use hafleet_model::DocumentKind;

use crate::discovery::{self, DiscoveryAction};
use crate::flaw::Flaw;
use crate::host_faults;
use crate::membership::{self, MembershipAction};
use crate::rng::Rng;
use crate::rollouts::{self, RolloutCommand};

/// A duration in milliseconds, or a time since the start of the simulation.
pub type Millis = u64;

pub const MAX_NODES: usize = 9;

/// A fault or a client request. Nodes are given by index, and sets of nodes as bit sets.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Action {
    /// A client sends a write to `node`, which forwards it to the node that it considers the leader.
    Write {
        node: usize,
        kind: DocumentKind,
        /// Whether the write proceeds without a quorum.
        is_forced: bool,
    },
    /// Packets from the nodes in `from` to the nodes in `to` are dropped.
    Partition {
        from: u16,
        to: u16,
        is_bidirectional: bool,
    },
    /// The current leader is partitioned from all other nodes. It still reaches AWS.
    IsolateLeader {
        /// Whether the leader's packets are dropped.
        drops_outgoing: bool,
        /// Whether packets to the leader are dropped.
        drops_incoming: bool,
    },
    Heal,
    SetNetworkQuality(NetworkQuality),
    /// A node loses power, either immediately or during a later disk write.
    PowerLoss {
        node: usize,
        /// When power is lost: 0 means immediately, 1 during the next disk write, 2 during the write after that, etc.
        interrupted_write: u64,
        /// Whether the interrupted write takes effect.
        keeps_interrupted_write: bool,
    },
    /// A node starts, unless it is already running.
    Start {
        node: usize,
    },
    /// A node shuts down gracefully.
    Leave {
        node: usize,
    },
    /// A node pauses and later resumes, as with SIGSTOP, CPU starvation or live migration.
    Stall {
        node: usize,
        millis: Millis,
    },
    /// A node's wall clock jumps forward, or backward if `by_ms` is negative.
    StepClock {
        node: usize,
        by_ms: i64,
    },
    /// A node's disk fills up, or has free space again.
    FillDisk {
        node: usize,
        is_full: bool,
    },
    /// A node receives a request with an implausibly high term.
    SendImplausibleTerm {
        node: usize,
    },
    /// A node stores an implausibly high term. Earlier hafleet releases could persist such a term.
    StoreImplausibleTerm {
        node: usize,
    },
    /// The nodes in `from` cannot open connections to the nodes in `to`. Connections opened from the other side still
    /// work in both directions.
    ClosePorts {
        from: u16,
        to: u16,
    },
    OpenPorts,
    /// A node's disk is temporarily unresponsive.
    HangDisk {
        node: usize,
        millis: Millis,
    },
    /// A clone of a node's machine starts with the same node ID.
    Clone {
        node: usize,
    },
    /// A client sends a rollout command to `node`, which forwards it like a write.
    Rollout {
        node: usize,
        command: RolloutCommand,
    },
    /// A node loses or regains access to Route 53 and EC2.
    SetAwsOutage {
        node: usize,
        is_unreachable: bool,
    },
    Discovery(DiscoveryAction),
    Membership(MembershipAction),
}

impl Action {
    /// Returns the node that this action targets. Returns 0 if there is none, because node 0 is never removed.
    pub(crate) fn target_node(&self) -> usize {
        match self {
            Self::Write { node, .. }
            | Self::PowerLoss { node, .. }
            | Self::Start { node }
            | Self::Leave { node }
            | Self::Stall { node, .. }
            | Self::StepClock { node, .. }
            | Self::FillDisk { node, .. }
            | Self::SendImplausibleTerm { node }
            | Self::StoreImplausibleTerm { node }
            | Self::HangDisk { node, .. }
            | Self::Clone { node }
            | Self::Membership(
                MembershipAction::Wipe { node } | MembershipAction::Downgrade { node },
            )
            | Self::Rollout { node, .. }
            | Self::SetAwsOutage { node, .. } => *node,
            Self::Membership(MembershipAction::Remove { node, target }) => *node.max(target),
            Self::Partition { .. }
            | Self::Membership(MembershipAction::InterruptChange { .. })
            | Self::IsolateLeader { .. }
            | Self::Discovery(_)
            | Self::Heal
            | Self::SetNetworkQuality(_)
            | Self::ClosePorts { .. }
            | Self::OpenPorts => 0,
        }
    }
}

/// The loss, duplication and delay that apply to all packets between nodes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct NetworkQuality {
    pub loss_percent: u64,
    pub duplicate_percent: u64,
    /// The upper bound of the delay. The lower bound is 1 ms, so packets can be reordered.
    pub max_delay: Millis,
}

impl NetworkQuality {
    pub const HEALTHY: Self = Self {
        loss_percent: 0,
        duplicate_percent: 0,
        max_delay: 10,
    };
}

impl fmt::Display for Action {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Write {
                node,
                kind,
                is_forced,
            } => {
                let forced = if *is_forced { " (forced)" } else { "" };
                write!(f, "a client of n{node} writes {kind}{forced}")
            }
            Self::Partition {
                from,
                to,
                is_bidirectional,
            } => {
                let arrow = if *is_bidirectional { "<->" } else { "->" };
                write!(
                    f,
                    "partition {} {arrow} {}",
                    format_node_set(*from),
                    format_node_set(*to)
                )
            }
            Self::IsolateLeader {
                drops_outgoing,
                drops_incoming,
            } => {
                let arrow = match (drops_outgoing, drops_incoming) {
                    (true, true) => "<->",
                    (true, false) => "->",
                    (false, _) => "<-",
                };
                write!(f, "partition the leader {arrow} all other nodes")
            }
            Self::Heal => f.write_str("all partitions heal"),
            Self::SetNetworkQuality(quality) => write!(
                f,
                "network: {}% loss, {}% duplication, up to {} ms delay",
                quality.loss_percent, quality.duplicate_percent, quality.max_delay
            ),
            Self::PowerLoss {
                node,
                interrupted_write: 0,
                keeps_interrupted_write: _,
            } => write!(f, "n{node} loses power"),
            Self::PowerLoss {
                node,
                interrupted_write,
                keeps_interrupted_write,
            } => {
                let kept = if *keeps_interrupted_write {
                    "kept"
                } else {
                    "lost"
                };
                write!(
                    f,
                    "n{node} will lose power during disk write {interrupted_write}, which is {kept}"
                )
            }
            Self::Start { node } => write!(f, "n{node} starts"),
            Self::Leave { node } => write!(f, "n{node} leaves"),
            Self::Stall { node, millis } => write!(f, "n{node} stalls for {millis} ms"),
            Self::StepClock { node, by_ms } => {
                write!(f, "the clock of n{node} jumps by {by_ms} ms")
            }
            Self::FillDisk { node, is_full } => {
                let state = if *is_full {
                    "is full"
                } else {
                    "has free space"
                };
                write!(f, "the disk of n{node} {state}")
            }
            Self::SendImplausibleTerm { node } => write!(f, "n{node} receives an implausible term"),
            Self::StoreImplausibleTerm { node } => write!(f, "n{node} stores an implausible term"),
            Self::ClosePorts { from, to } => {
                write!(
                    f,
                    "{} cannot connect to {}",
                    format_node_set(*from),
                    format_node_set(*to)
                )
            }
            Self::Discovery(action) => action.fmt(f),
            Self::Membership(action) => action.fmt(f),
            Self::OpenPorts => f.write_str("all ports are open"),
            Self::HangDisk { node, millis } => {
                write!(f, "the disk of n{node} hangs for {millis} ms")
            }
            Self::Clone { node } => write!(f, "n{node} is cloned"),
            Self::Rollout { node, command } => write!(f, "a client of n{node} requests {command}"),
            Self::SetAwsOutage {
                node,
                is_unreachable,
            } => {
                let state = if *is_unreachable {
                    "cannot reach"
                } else {
                    "can reach"
                };
                write!(f, "n{node} {state} Route 53")
            }
        }
    }
}

fn format_node_set(bits: u16) -> String {
    let nodes = (0..MAX_NODES).filter(|node| bits & (1 << node) != 0);
    let names: Vec<_> = nodes.map(|node| format!("n{node}")).collect();
    format!("{{{}}}", names.join(" "))
}

/// How the node with the highest index joins the fleet.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LastNode {
    /// The node has no special history. It starts with the other nodes, unless [`Plan::late_join_at`] delays its start.
    Founder,
    /// The node replaces a decommissioned machine. Two of its three configured peer addresses no longer exist.
    Replacement,
    /// The node previously ran as a single-node fleet. Its revisions from that time are higher than this fleet's.
    FromOtherFleet,
}

/// The complete input of a simulation.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Plan {
    /// The seed of the plan, which also seeds the random choices made during the simulation.
    pub seed: u64,
    /// The fleet size, from 2 to 9.
    pub nodes: usize,
    /// The number of nodes that start at once. The others join when an action starts them.
    pub founders: usize,
    /// Whether nodes use the real redb store, on a device that loses unsynced writes.
    pub has_real_store: bool,
    /// If set, the node with the highest index joins late: it first starts at this time, and without the fleet's
    /// revocation list. A late join is combined only with [`LastNode::Founder`].
    pub late_join_at: Option<Millis>,
    pub last_node: LastNode,
    /// A bug to inject, to verify that the simulation detects it. Only mutation tests set this.
    pub flaw: Option<Flaw>,
    /// The actions and their times, in chronological order.
    pub actions: Vec<(Millis, Action)>,
    /// When all faults end: partitions heal and all nodes are started.
    pub faults_end_at: Millis,
    pub ends_at: Millis,
}

/// The fault-free period at the end of a simulation, within which the fleet must converge.
pub const RECOVERY_PERIOD: Millis = 45_000;

const EARLIEST_WRITE_AT: Millis = 2_000;

// Each pair of constants selects the seeds for one scenario. For example, a plan uses the real store if
// `seed % REAL_STORE_EVERY == REAL_STORE_REMAINDER`.
const REAL_STORE_EVERY: u64 = 64;
const REAL_STORE_REMAINDER: u64 = 63;
const LATE_JOIN_EVERY: u64 = 16;
const LATE_JOIN_REMAINDER: u64 = 13;
const LEADER_ISOLATION_EVERY: u64 = 8;
const LEADER_ISOLATION_REMAINDER: u64 = 6;

impl Plan {
    pub fn from_seed(seed: u64) -> Self {
        let mut rng = Rng::new(seed);
        // Half of the fleets have three nodes.
        let nodes = match rng.between(0, 9) {
            0 => 2,
            1..=5 => 3,
            6 | 7 => 5,
            _ => usize::try_from(rng.between(4, 9)).unwrap_or(4),
        };
        // Most plans let the fleet form before the first fault; some inject faults from the start.
        let faults_start_at = if rng.chance(15) { 0 } else { 8_000 };
        let faults_end_at = faults_start_at + rng.between(10_000, 45_000);

        let may_force = rng.chance(30);
        let mut generator = ActionGenerator {
            nodes,
            may_force,
            faults_start_at,
            faults_end_at,
            actions: Vec::new(),
        };
        generator.add_faults_and_writes(&mut rng);
        let late_join_at = late_join_time(seed, faults_end_at);
        let mut separate_rng = Rng::new(!seed);
        generator.add_implausible_terms(&mut separate_rng);
        let last_node = random_last_node(&mut separate_rng);

        let mut actions = generator.actions;
        actions.extend(host_faults::generate_faults(
            seed,
            nodes,
            faults_start_at,
            faults_end_at,
        ));
        actions.extend(rollouts::generate_commands(
            seed,
            nodes,
            faults_start_at,
            faults_end_at,
        ));
        actions.extend(blocklist_writes(
            seed,
            nodes,
            faults_start_at,
            faults_end_at,
        ));
        actions.extend(membership::generate_downgrade(seed, nodes, faults_end_at));
        // Isolating the leader extends the period of faults.
        let faults_end_at = maybe_isolate_leader(seed, faults_end_at, &mut actions);
        actions.sort_by_key(|(at, _)| *at);

        Self {
            seed,
            nodes,
            founders: nodes,
            has_real_store: seed % REAL_STORE_EVERY == REAL_STORE_REMAINDER,
            late_join_at,
            last_node: match last_node {
                _ if late_join_at.is_some() => LastNode::Founder,
                // I14 protects only documents that a quorum has stored. If faults start immediately, this fleet may
                // have none yet, and may legitimately adopt the other fleet's documents. Avoid that combination.
                LastNode::FromOtherFleet if faults_start_at == 0 => LastNode::Founder,
                last_node => last_node,
            },
            flaw: None,
            actions,
            faults_end_at,
            ends_at: faults_end_at + RECOVERY_PERIOD,
        }
    }

    /// Adds service discovery: the leader computes the endpoints, clients no longer write them, and I22 is checked.
    pub fn with_discovery(mut self) -> Self {
        self.actions.retain(|(_, action)| {
            !matches!(action, Action::Write { kind, .. } if *kind == DocumentKind::Endpoints)
        });
        self.faults_end_at += discovery::LONG_OUTAGE;
        self.ends_at += discovery::LONG_OUTAGE;
        let added = discovery::generate_actions(self.seed, self.nodes, self.faults_end_at);
        self.actions.extend(added);
        self.actions.sort_by_key(|(at, _)| *at);
        // A node from another fleet gives up that fleet's documents, so I22 does not apply to it.
        if self.last_node == LastNode::FromOtherFleet {
            self.last_node = LastNode::Founder;
        }
        self
    }

    pub(crate) fn has_discovery(&self) -> bool {
        let mut actions = self.actions.iter();
        actions.any(|(_, action)| matches!(action, Action::Discovery(_)))
    }

    pub(crate) fn has_rollouts(&self) -> bool {
        let mut actions = self.actions.iter();
        actions.any(|(_, action)| matches!(action, Action::Rollout { .. }))
    }

    /// Returns whether any write is forced. Such a write can displace even a revision that a quorum has stored.
    pub fn has_forced_write(&self) -> bool {
        let mut actions = self.actions.iter();
        actions.any(|(_, action)| {
            matches!(
                action,
                Action::Write {
                    is_forced: true,
                    ..
                } | Action::Rollout {
                    command: RolloutCommand::Force,
                    ..
                }
            )
        })
    }
}

/// For one seed in eight, isolates the leader after all other faults. Returns the updated `faults_end_at`.
///
/// The isolation lasts up to 45 s, which is three times as long as the leader's lease on the DNS records.
fn maybe_isolate_leader(
    seed: u64,
    faults_end_at: Millis,
    actions: &mut Vec<(Millis, Action)>,
) -> Millis {
    if seed % LEADER_ISOLATION_EVERY != LEADER_ISOLATION_REMAINDER {
        return faults_end_at;
    }
    let mut rng = Rng::new(seed ^ 0x150);
    let at = faults_end_at + rng.between(1_000, 15_000);
    let direction = rng.between(0, 3);
    // Direction 0 drops incoming packets, 1 drops outgoing packets, and 2 and 3 drop both.
    let action = Action::IsolateLeader {
        drops_outgoing: direction != 0,
        drops_incoming: direction != 1,
    };
    actions.push((at, action));
    at + rng.between(5_000, 45_000)
}

fn random_last_node(rng: &mut Rng) -> LastNode {
    match rng.between(0, 9) {
        0 | 1 => LastNode::Replacement,
        2 | 3 => LastNode::FromOtherFleet,
        _ => LastNode::Founder,
    }
}

fn late_join_time(seed: u64, faults_end_at: Millis) -> Option<Millis> {
    let has_late_join = seed % LATE_JOIN_EVERY == LATE_JOIN_REMAINDER;
    has_late_join.then(|| Rng::new(seed ^ 0x0e3).between(3_000, faults_end_at))
}

/// Generates blocklist writes, for a quarter of the seeds.
fn blocklist_writes(
    seed: u64,
    nodes: usize,
    faults_start_at: Millis,
    faults_end_at: Millis,
) -> Vec<(Millis, Action)> {
    let mut rng = Rng::new(seed ^ 0xb10c);
    let count = if rng.chance(25) { rng.between(1, 4) } else { 0 };
    let write = |_| {
        let action = Action::Write {
            node: rng.index(nodes),
            kind: DocumentKind::Blocks,
            is_forced: false,
        };
        let at = rng.between(faults_start_at.max(EARLIEST_WRITE_AT), faults_end_at);
        (at, action)
    };
    (0..count).map(write).collect()
}

struct ActionGenerator {
    nodes: usize,
    may_force: bool,
    faults_start_at: Millis,
    faults_end_at: Millis,
    actions: Vec<(Millis, Action)>,
}

impl ActionGenerator {
    fn add_faults_and_writes(&mut self, rng: &mut Rng) {
        for _ in 0..rng.between(2, 10) {
            let at = rng.between(self.faults_start_at, self.faults_end_at);
            let duration = rng.between(200, 15_000);
            self.add_fault(rng, at, (at + duration).min(self.faults_end_at));
        }
        for _ in 0..rng.between(3, 25) {
            let at = rng.between(EARLIEST_WRITE_AT, self.faults_end_at);
            let kind = match rng.chance(70) {
                true => DocumentKind::Spec,
                false => DocumentKind::Endpoints,
            };
            let action = Action::Write {
                node: rng.index(self.nodes),
                kind,
                is_forced: self.may_force && rng.chance(20),
            };
            self.actions.push((at, action.clone()));
            if rng.chance(25) {
                // Some writes follow each other closely.
                let delay = rng.between(1, 400);
                self.actions.push((at + delay, action));
            }
        }
    }

    fn add_implausible_terms(&mut self, rng: &mut Rng) {
        if rng.chance(20) {
            let node = rng.index(self.nodes);
            let at = rng.between(self.faults_start_at, self.faults_end_at);
            self.actions
                .push((at, Action::SendImplausibleTerm { node }));
        }
        // A node that has stored an implausible term rejects all writes from the leader. Skip two-node fleets, which
        // would then have no quorum.
        if self.nodes > 2 && rng.chance(5) {
            let node = rng.index(self.nodes);
            let at = rng.between(self.faults_start_at, self.faults_end_at);
            self.actions
                .push((at, Action::StoreImplausibleTerm { node }));
        }
    }

    /// Schedules a random fault from `at` to `until`. The size of each match arm's range is the weight of that fault.
    fn add_fault(&mut self, rng: &mut Rng, at: Millis, until: Millis) {
        let node = rng.index(self.nodes);
        let mut schedule = |at, action| self.actions.push((at, action));
        match rng.between(0, 15) {
            // Split the fleet in two.
            0..=3 => {
                let (from, to) = split_nodes(rng, self.nodes);
                let is_bidirectional = rng.chance(70);
                schedule(
                    at,
                    Action::Partition {
                        from,
                        to,
                        is_bidirectional,
                    },
                );
                schedule(until, Action::Heal);
            }
            // Isolate a single node.
            4 | 5 => {
                let (from, to) = (1 << node, !(1 << node));
                let is_bidirectional = rng.chance(60);
                schedule(
                    at,
                    Action::Partition {
                        from,
                        to,
                        is_bidirectional,
                    },
                );
                schedule(until, Action::Heal);
            }
            // A flapping partition.
            6 => {
                let mut at = at;
                let (from, to) = split_nodes(rng, self.nodes);
                while at < until {
                    schedule(
                        at,
                        Action::Partition {
                            from,
                            to,
                            is_bidirectional: true,
                        },
                    );
                    schedule(at + 1_500, Action::Heal);
                    at += 3_000;
                }
            }
            7 | 8 => {
                let quality = NetworkQuality {
                    loss_percent: rng.between(0, 40),
                    duplicate_percent: rng.between(0, 20),
                    max_delay: rng.between(5, 3_000),
                };
                schedule(at, Action::SetNetworkQuality(quality));
                schedule(until, Action::SetNetworkQuality(NetworkQuality::HEALTHY));
            }
            9..=11 => {
                let interrupted_write = if rng.chance(50) { 0 } else { rng.between(1, 6) };
                let keeps_interrupted_write = rng.chance(50);
                schedule(
                    at,
                    Action::PowerLoss {
                        node,
                        interrupted_write,
                        keeps_interrupted_write,
                    },
                );
                schedule(until, Action::Start { node });
            }
            12 => {
                schedule(at, Action::Leave { node });
                schedule(until, Action::Start { node });
            }
            13 => schedule(
                at,
                Action::Stall {
                    node,
                    millis: until - at,
                },
            ),
            14 => match rng.chance(50) {
                true => {
                    let magnitude =
                        i64::try_from(rng.between(1_000, 100_000_000)).unwrap_or_default();
                    let by_ms = if rng.chance(50) {
                        magnitude
                    } else {
                        -magnitude
                    };
                    schedule(at, Action::StepClock { node, by_ms });
                }
                false => {
                    schedule(
                        at,
                        Action::FillDisk {
                            node,
                            is_full: true,
                        },
                    );
                    schedule(
                        until,
                        Action::FillDisk {
                            node,
                            is_full: false,
                        },
                    );
                }
            },
            _ => {
                schedule(
                    at,
                    Action::SetAwsOutage {
                        node,
                        is_unreachable: true,
                    },
                );
                schedule(
                    until,
                    Action::SetAwsOutage {
                        node,
                        is_unreachable: false,
                    },
                );
            }
        }
    }
}

/// Splits the nodes randomly into two non-empty bit sets.
fn split_nodes(rng: &mut Rng, nodes: usize) -> (u16, u16) {
    let all = (1_u16 << nodes) - 1;
    let mut side = u16::try_from(rng.between(1, u64::from(all) - 1)).unwrap_or(1);
    if side == 0 || side == all {
        side = 1;
    }
    (side, all & !side)
}
