//! The faults of nodes in an episode, and the failures that each may explain.

use std::collections::BTreeSet;
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::time::Duration;

use rand::RngExt as _;
use rand::rngs::StdRng;

use super::commands::Command;
use super::exceptions::Exception;
use super::plan::{Feature, choose};
use super::record::{Scope, SpanKind};
use super::servers::SERVER_NETWORK;
use super::specs::LOCAL_CERTIFICATE;
use super::world::World;
use crate::deadline::sleep;
use crate::fault::{self, Corruption, Direction, Fault};
use crate::fleet::{Firewall, RouteLoss};

const DAY_SECS: i64 = 86_400;

/// The node that a fault hits. Most targets are roles, so that a replay hits the node with the same role.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Target {
    /// The holder of the VIP, or the last node in DNS.
    Serving,
    Leader,
    Number(usize),
}

impl Target {
    pub(super) fn random(rng: &mut StdRng, nodes: u8) -> Self {
        let number = rng.random_range(1..=nodes.into());
        choose(
            rng,
            &[
                (4, Self::Serving),
                (1, Self::Leader),
                (1, Self::Number(number)),
            ],
        )
    }

    pub(super) fn resolve(self, world: &World) -> usize {
        let fleet = world.fleet();
        let number = match self {
            Self::Serving => world.entry.nodes().pop_last(),
            Self::Leader => {
                let leadership = fleet
                    .client()
                    .status()
                    .ok()
                    .and_then(|status| status.leadership);
                let id = leadership.unwrap_or_default().leader;
                fleet
                    .node_numbers()
                    .into_iter()
                    .find(|number| fleet.node(*number).id() == id)
            }
            Self::Number(number) => Some(number),
        };
        // An earlier event may have left the role vacant.
        number.unwrap_or(1)
    }
}

/// The parameters of a [`Fault`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum NodeFault {
    Partition {
        forces_writes: bool,
    },
    OneWayPartition(Direction),
    FlappingLink {
        times: u32,
    },
    PacketLoss {
        percent: u8,
    },
    NetworkDelay(Duration),
    SlowUplink,
    KilledAgent,
    SuspendedAgent,
    RestartedAgents {
        keeps_seeds: bool,
    },
    FdExhaustion,
    ClockSkew {
        seconds: i64,
        restarts: bool,
    },
    CorruptStore(Corruption),
    DuplicateNode,
    FullDisk,
    /// A read-only disk under an agent that keeps running.
    UnwritableDisk,
    /// A read-only disk on which the agent restarts.
    ReadOnlyDisk,
    BrokenDisk {
        restarts: bool,
    },
    MissingFile,
    LostRoute(RouteLoss),
    ClosedPort(u16, Firewall<'static>),
    /// All nodes but the holder of the VIP lose their route, whatever the target is.
    StandbysLoseRoute,
    KilledHaproxy,
    SuspendedHaproxy,
    HangDuringReload,
    PowerLoss,
    /// A power loss that starts before all other events, so that the node misses their changes.
    LateReturn,
    /// All nodes lose power. The target boots first.
    SitePowerLoss {
        head_start: Duration,
    },
}

/// The part of a node that a fault manipulates.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Part {
    Network,
    Agent,
    Haproxy,
    Disk,
    Environment,
    Power,
    /// The fault asserts how the rest of the fleet reacts, which another fault could change.
    Fleet,
}

impl NodeFault {
    pub(super) fn random(rng: &mut StdRng) -> Self {
        let flag = rng.random();
        let corruptions = [
            (1, Corruption::Truncated(rng.random_range(0..100))),
            (1, Corruption::Overwritten),
            (
                2,
                Corruption::Flipped(rng.random_range(1..=2_000), rng.random()),
            ),
        ];
        let skews = [
            -2 * DAY_SECS,
            -3_600,
            -1,
            1,
            60,
            3_600,
            30 * DAY_SECS,
            800 * DAY_SECS,
        ];
        let choices = [
            (
                4,
                Self::Partition {
                    forces_writes: rng.random_bool(0.25),
                },
            ),
            (
                2,
                Self::OneWayPartition(if flag {
                    Direction::Inbound
                } else {
                    Direction::Outbound
                }),
            ),
            (
                1,
                Self::FlappingLink {
                    times: rng.random_range(1..=4),
                },
            ),
            (
                1,
                Self::PacketLoss {
                    percent: rng.random_range(5..=30),
                },
            ),
            (
                1,
                Self::NetworkDelay(Duration::from_millis(rng.random_range(20..=500))),
            ),
            (1, Self::SlowUplink),
            (2, Self::KilledAgent),
            (1, Self::SuspendedAgent),
            (1, Self::RestartedAgents { keeps_seeds: flag }),
            (1, Self::FdExhaustion),
            (
                2,
                Self::ClockSkew {
                    seconds: choose(rng, &skews.map(|skew| (1, skew))),
                    restarts: flag,
                },
            ),
            (1, Self::CorruptStore(choose(rng, &corruptions))),
            (1, Self::DuplicateNode),
            (4, Self::FullDisk),
            (2, Self::ReadOnlyDisk),
            (2, Self::BrokenDisk { restarts: flag }),
            (3, Self::MissingFile),
            (3, Self::LostRoute(RouteLoss::Unreachable)),
            (2, Self::ClosedPort(80, Firewall::Rejects)),
            (1, Self::ClosedPort(443, Firewall::Drops)),
            (4, Self::KilledHaproxy),
            (1, Self::SuspendedHaproxy),
            (3, Self::HangDuringReload),
            (3, Self::PowerLoss),
            (3, Self::LateReturn),
            (
                3,
                Self::SitePowerLoss {
                    head_start: Duration::from_secs(rng.random_range(0..25)),
                },
            ),
        ];
        choose(rng, &choices)
    }

    fn part(self) -> Part {
        match self {
            Self::Partition {
                forces_writes: false,
            }
            | Self::OneWayPartition(_)
            | Self::FlappingLink { .. }
            | Self::PacketLoss { .. }
            | Self::SlowUplink
            | Self::NetworkDelay(_) => Part::Network,
            Self::KilledAgent
            | Self::SuspendedAgent
            | Self::RestartedAgents { .. }
            | Self::FdExhaustion
            | Self::ClockSkew { .. } => Part::Agent,
            Self::KilledHaproxy | Self::SuspendedHaproxy | Self::HangDuringReload => Part::Haproxy,
            Self::FullDisk | Self::UnwritableDisk => Part::Disk,
            Self::MissingFile
            | Self::LostRoute(_)
            | Self::ClosedPort(..)
            | Self::StandbysLoseRoute => Part::Environment,
            Self::PowerLoss | Self::LateReturn | Self::SitePowerLoss { .. } => Part::Power,
            Self::Partition {
                forces_writes: true,
            }
            | Self::CorruptStore(_)
            | Self::DuplicateNode
            | Self::ReadOnlyDisk
            | Self::BrokenDisk { .. } => Part::Fleet,
        }
    }

    /// Returns whether the harness can inject both faults at the same time.
    pub(super) fn can_overlap(self, other: Self) -> bool {
        let is_site = |fault| matches!(fault, Self::SitePowerLoss { .. });
        let disrupts_both = self.exception().is_some() && other.exception().is_some();
        if disrupts_both && [self, other].contains(&Self::StandbysLoseRoute) {
            // No node might be left to serve.
            return false;
        }
        // Agents that all restart forget which ports have been reachable.
        let restarts_all = |fault| is_site(fault) || matches!(fault, Self::RestartedAgents { .. });
        let closes_port = |fault| matches!(fault, Self::ClosedPort(..));
        if [self, other].into_iter().any(restarts_all) && [self, other].into_iter().any(closes_port)
        {
            return false;
        }
        match (self.part(), other.part()) {
            (Part::Fleet, _) | (_, Part::Fleet) => false,
            (Part::Power, Part::Power) => is_site(self) != is_site(other),
            (Part::Power, _) | (_, Part::Power) => {
                !(self.controls_processes() && other.controls_processes())
            }
            (part, other_part) => part != other_part,
        }
    }

    /// Returns whether the fault expects that nothing else starts or stops a node's processes.
    pub(super) fn controls_processes(self) -> bool {
        matches!(
            self.part(),
            Part::Agent | Part::Haproxy | Part::Power | Part::Fleet
        )
    }

    pub(super) fn cuts_power(self) -> bool {
        self.part() == Part::Power
    }

    /// Returns whether the fault only prevents writes to the disk.
    pub(super) fn blocks_writes(self) -> bool {
        self.part() == Part::Disk
    }

    pub(super) fn remounts_disk(self) -> bool {
        matches!(
            self,
            Self::UnwritableDisk | Self::ReadOnlyDisk | Self::BrokenDisk { .. }
        )
    }

    /// Returns whether the fault shows only when the spec changes.
    pub(super) fn needs_writes(self) -> bool {
        self.remounts_disk() || matches!(self, Self::MissingFile | Self::HangDuringReload)
    }

    pub(super) fn may_split_vrrp(self) -> bool {
        self.part() == Part::Network || matches!(self, Self::Partition { .. } | Self::DuplicateNode)
    }

    pub(super) fn needs_small_disk(self) -> bool {
        self.remounts_disk() || self == Self::FullDisk
    }

    /// Returns the exception that covers the nodes in [`Fault::disrupted_nodes`].
    pub(super) fn exception(self) -> Option<Exception> {
        match self {
            Self::LostRoute(_)
            | Self::ClosedPort(..)
            | Self::StandbysLoseRoute
            | Self::SuspendedHaproxy
            | Self::HangDuringReload => Some(Exception::NodeStalls),
            _ if self == Self::KilledHaproxy || self.cuts_power() => Some(Exception::NodeStops),
            _ => None,
        }
    }

    /// Returns whether a node that serves clients may be left without a working agent.
    pub(super) fn stops_agent(self) -> bool {
        match self {
            Self::ClockSkew { seconds, restarts } => restarts || seconds.abs() > DAY_SECS,
            Self::CorruptStore(_) | Self::ReadOnlyDisk | Self::SitePowerLoss { .. } => true,
            _ => self.part() == Part::Agent,
        }
    }

    /// Returns whether this fault, which overlaps `other`, keeps the agent out of the fleet. An agent that restarts on an
    /// unwritable disk rejoins only once the disk works.
    fn keeps_agent_out(self, other: Self) -> bool {
        self.remounts_disk()
            && matches!(
                other,
                Self::KilledAgent
                    | Self::RestartedAgents { .. }
                    | Self::ClockSkew { restarts: true, .. }
                    | Self::SitePowerLoss { .. }
            )
    }

    /// Returns whether this fault delays the detection of `other`, which it overlaps. A stopped HAProxy explains failed
    /// probes, so peers detect a closed port only after it has restarted.
    fn delays_detection(self, other: Self) -> bool {
        self == Self::KilledHaproxy && matches!(other, Self::ClosedPort(..))
    }

    /// Returns how long the agent may need after the fault to report the failures that it has missed.
    fn detection_time(self) -> Option<Duration> {
        match self {
            Self::KilledAgent => Some(Duration::from_secs(10)),
            Self::SuspendedAgent => Some(Duration::from_secs(3)),
            _ => None,
        }
    }

    fn is_obstacle(self) -> bool {
        match self {
            Self::PacketLoss { percent } => percent > 10,
            Self::NetworkDelay(delay) => delay > Duration::from_millis(200),
            _ => self.cuts_links() || self.stops_agent(),
        }
    }

    fn cuts_links(self) -> bool {
        matches!(
            self,
            Self::Partition { .. } | Self::OneWayPartition(_) | Self::FlappingLink { .. }
        )
    }

    /// Returns whether the fault is over when [`Fault::inject`] returns.
    fn is_momentary(self) -> bool {
        matches!(
            self,
            Self::RestartedAgents { .. }
                | Self::FlappingLink { .. }
                | Self::CorruptStore(_)
                | Self::KilledHaproxy
        )
    }

    /// Returns the spans that describe this fault of `node`, which disrupts the nodes in `disrupted`.
    fn spans(self, world: &World, node: usize, disrupted: &BTreeSet<usize>) -> Vec<SpanKind> {
        let mut kinds = vec![SpanKind::Fault, SpanKind::NodeFault(node)];
        let is_blackout = matches!(self, Self::SitePowerLoss { .. });
        for exception in self
            .exception()
            .into_iter()
            .chain(is_blackout.then_some(Exception::Blackout))
        {
            kinds.extend(
                disrupted
                    .iter()
                    .map(|node| SpanKind::Excuse(exception, Scope::Node(*node))),
            );
        }
        // All events of a plan overlap.
        let others = || world.plan.node_faults();
        if others().any(|other| self.delays_detection(other)) {
            kinds.push(SpanKind::Excuse(Exception::NodeStalls, Scope::Node(node)));
        }
        let keeps_agent_out = others().any(|other| self.keeps_agent_out(other));
        kinds.extend((self.is_obstacle() || keeps_agent_out).then_some(SpanKind::Obstacle));
        kinds.extend(self.stops_agent().then_some(SpanKind::AgentStopped));
        kinds.extend(self.cuts_links().then_some(SpanKind::Partition));
        // A node that cannot store its own discovery results depends on those of its peers.
        let is_cut_off = self.blocks_writes() && others().any(Self::cuts_links);
        if self.stops_agent() || is_cut_off {
            kinds.extend(
                world
                    .services
                    .iter()
                    .map(|service| SpanKind::Blind(service.name)),
            );
        }
        kinds
    }

    pub(super) fn run(self, world: &World, node: usize, length: Duration) {
        let log = &world.log;
        let mut fault = self.create(world, node);
        // This fault waits for its moment, and starts only when `inject` returns.
        let waits = self == Self::HangDuringReload;
        if waits {
            fault.inject(&world.runner);
        }
        let kinds = self.spans(world, node, &fault.disrupted_nodes());
        let _spans: Vec<_> = kinds.into_iter().map(|kind| log.open(kind)).collect();
        let start = log.now();
        log.note(format!("fault: {fault}"));
        let excuse_clock_step = |direction: i64| {
            if matches!(self, Self::ClockSkew { seconds, .. } if seconds.signum() == direction) {
                drop(log.open(SpanKind::Excuse(Exception::ClockSteps, Scope::Node(node))));
            }
        };
        excuse_clock_step(1);
        // If an assertion fails, still repair the fault, so that it causes no further violations.
        let injected = catch_unwind(AssertUnwindSafe(|| {
            if !waits {
                fault.inject(&world.runner);
            }
        }));
        if !self.is_momentary() {
            sleep((start + length).saturating_sub(log.now()));
            log.note(format!("repair: {fault}"));
        }
        // A drain moves its VIP only now that another node can serve.
        let mut commands = world.plan.commands();
        let resumes_drain = self == Self::StandbysLoseRoute
            && world.plan.has(Feature::Vip)
            && commands.any(|command| matches!(command, Command::Drain | Command::Reboot));
        let _excuse = resumes_drain.then(|| {
            let holder = Scope::Node(Target::Serving.resolve(world));
            log.open(SpanKind::Excuse(Exception::AddressMoves, holder))
        });
        excuse_clock_step(-1);
        if let Some(time) = self.detection_time() {
            drop(log.open(SpanKind::AgentReturns(time)));
        }
        fault.recover(&world.runner);
        injected.unwrap_or_else(|panic| resume_unwind(panic));
    }

    fn create(self, world: &World, node: usize) -> Box<dyn Fault> {
        match self {
            Self::Partition {
                forces_writes: false,
            } => Box::new(fault::Partition::new(&[node])),
            Self::Partition {
                forces_writes: true,
            } => Box::new(fault::Partition::new(&[node]).with_forced_writes()),
            Self::OneWayPartition(direction) => {
                Box::new(fault::OneWayPartition::new(node, direction))
            }
            Self::FlappingLink { times } => Box::new(fault::FlappingLink::new(node, times)),
            Self::PacketLoss { percent } => Box::new(fault::PacketLoss::new(percent)),
            Self::NetworkDelay(delay) => Box::new(fault::NetworkDelay::new(delay)),
            Self::SlowUplink => Box::new(fault::SlowUplink::new(node)),
            Self::KilledAgent => Box::new(fault::KilledAgents::new(&[node])),
            Self::SuspendedAgent => Box::new(fault::SuspendedAgent::new(node)),
            Self::RestartedAgents { keeps_seeds: true } => {
                Box::new(fault::RestartedAgents::with_seeds())
            }
            Self::RestartedAgents { keeps_seeds: false } => {
                Box::new(fault::RestartedAgents::without_seeds())
            }
            Self::FdExhaustion => Box::new(fault::FdExhaustion::new(node)),
            Self::ClockSkew {
                seconds,
                restarts: false,
            } => Box::new(fault::ClockSkew::new(node, seconds)),
            Self::ClockSkew {
                seconds,
                restarts: true,
            } => Box::new(fault::ClockSkew::new(node, seconds).with_restart()),
            Self::CorruptStore(corruption) => Box::new(fault::CorruptStore::new(node, corruption)),
            Self::DuplicateNode => Box::new(fault::DuplicateNode::new(node)),
            Self::BrokenDisk { .. } if !world.has_breakable_disks => {
                Box::new(fault::FullDisk::new(node))
            }
            Self::BrokenDisk { restarts: false } => Box::new(fault::BrokenDisk::new(node)),
            Self::BrokenDisk { restarts: true } => {
                Box::new(fault::BrokenDisk::new(node).with_restart())
            }
            Self::FullDisk => Box::new(fault::FullDisk::new(node)),
            Self::UnwritableDisk => Box::new(fault::UnwritableDisk::new(node)),
            Self::ReadOnlyDisk => Box::new(fault::ReadOnlyDisk::new(node)),
            Self::MissingFile => Box::new(fault::MissingFile::new(node, LOCAL_CERTIFICATE)),
            Self::LostRoute(loss) => Box::new(fault::LostRoute::new(&[node], SERVER_NETWORK, loss)),
            Self::StandbysLoseRoute => {
                let standbys = world.fleet().all_except(&[Target::Serving.resolve(world)]);
                Box::new(fault::LostRoute::new(
                    &standbys,
                    SERVER_NETWORK,
                    RouteLoss::Unreachable,
                ))
            }
            Self::ClosedPort(port, firewall) => Box::new(fault::ClosedPort {
                node,
                port,
                firewall,
            }),
            Self::KilledHaproxy => Box::new(fault::KilledHaproxy::new(node)),
            Self::SuspendedHaproxy => Box::new(fault::SuspendedHaproxy::new(node)),
            Self::HangDuringReload => Box::new(fault::HangDuringReload::new(node)),
            Self::PowerLoss | Self::LateReturn => Box::new(fault::PowerLoss::new(node)),
            Self::SitePowerLoss { head_start } => {
                let nodes = [vec![node], world.fleet().all_except(&[node])].concat();
                Box::new(fault::PowerLoss::of_several(nodes, head_start))
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::NodeFault::*;
    use super::*;

    #[test]
    fn only_a_restart_on_an_unwritable_disk_keeps_the_agent_out() {
        assert!(UnwritableDisk.keeps_agent_out(RestartedAgents { keeps_seeds: true }));
        assert!(!FullDisk.keeps_agent_out(KilledAgent));
        for other in [UnwritableDisk, SuspendedAgent, FdExhaustion, KilledHaproxy] {
            assert!(!UnwritableDisk.keeps_agent_out(other), "{other:?}");
        }
    }

    #[test]
    fn only_a_crash_of_haproxy_delays_the_detection_of_a_closed_port() {
        let closed_port = ClosedPort(443, Firewall::Drops);
        assert!(KilledHaproxy.delays_detection(closed_port));
        assert!(!FullDisk.delays_detection(closed_port));
        assert!(!KilledHaproxy.delays_detection(LostRoute(RouteLoss::Unreachable)));
    }
}
