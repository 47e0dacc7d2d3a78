//! What happens in a simulation: all that follows from a seed before it begins, as a list that can be shortened.

use std::fmt;

use hafleet_model::DocumentKind;

use crate::flaw::Flaw;
use crate::hard_days;
use crate::rng::Rng;
use crate::trials::{self, Wish};

/// Milliseconds since the simulation began.
pub type Millis = u64;

/// The largest fleet.
pub const MAX_NODES: usize = 9;

/// Something that befalls the fleet, or that a client asks of it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Action {
    /// A client writes by way of a node; of one that does not lead, by way of whom it takes for the leader.
    Write {
        /// Which node it asks.
        node: usize,
        /// Which document.
        kind: DocumentKind,
        /// Whether it insists, majority or not.
        is_forced: bool,
    },
    /// What the nodes of `from` send to those of `to` does not arrive; sets of bits by node.
    Cut {
        /// Who is not heard.
        from: u16,
        /// Who hears nothing.
        to: u16,
        /// Whether neither hears the other.
        is_both_ways: bool,
    },
    /// The current leader is partitioned from all other nodes. It still reaches AWS.
    IsolateLeader {
        /// Whether the leader's packets are dropped.
        drops_outgoing: bool,
        /// Whether packets to the leader are dropped.
        drops_incoming: bool,
    },
    /// All cuts are mended.
    Mend,
    /// How bad the network is from now on.
    Weather(Weather),
    /// A node loses power: in its next writes to disk, or else at once.
    PowerLoss {
        /// Which node.
        node: usize,
        /// In which of its writes; 0 for at once.
        write: u64,
        /// Whether that write has happened.
        is_kept: bool,
    },
    /// A node that is down starts.
    Start {
        /// Which node.
        node: usize,
    },
    /// A node says goodbye and ends.
    Leave {
        /// Which node.
        node: usize,
    },
    /// A node does nothing for a while, and goes on then (SIGSTOP, a starved or migrated machine).
    Stall {
        /// Which node.
        node: usize,
        /// For how long.
        millis: Millis,
    },
    /// A node's wall clock is set.
    SetClock {
        /// Which node.
        node: usize,
        /// By how much it goes forward.
        by_ms: i64,
    },
    /// A node's disk is full for a while.
    FillDisk {
        /// Which node.
        node: usize,
        /// Whether it is, or has room again.
        is_full: bool,
    },
    /// A peer calls a node with a term that cannot be true.
    FarCall {
        /// Who is called.
        node: usize,
    },
    /// A node has a term on its disk that cannot be true: it believed one as earlier versions did.
    FarTerm {
        /// Which node.
        node: usize,
    },
    /// The nodes of `from` cannot open a connection to those of `to`, sets of bits by node. What others opened carries both ways.
    ClosePorts {
        /// Who is refused.
        from: u16,
        /// Whose port is closed.
        to: u16,
    },
    /// All ports are open.
    OpenPorts,
    /// A node's disk does not answer for a while.
    HangDisk {
        /// Which node.
        node: usize,
        /// For how long.
        millis: Millis,
    },
    /// Somebody clones a node's machine, and starts the clone.
    Clone {
        /// Which node.
        node: usize,
    },
    /// A client asks something about trials of a spec, by way of a node as for a write.
    Ask {
        /// Which node it asks.
        node: usize,
        /// What.
        wish: Wish,
    },
    /// A node does not reach Route53, or does again.
    CutRoute53 {
        /// Which node.
        node: usize,
        /// Whether it does not.
        is_cut: bool,
    },
}

/// How bad the network is.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Weather {
    /// How many messages of a hundred are lost.
    pub lost: u64,
    /// How many of a hundred come twice.
    pub doubled: u64,
    /// The longest that one is under way; the shortest is 1 ms, so that some overtake others.
    pub longest: Millis,
}

impl Weather {
    /// A good network.
    pub const FAIR: Self = Self {
        lost: 0,
        doubled: 0,
        longest: 10,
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
            Self::Cut {
                from,
                to,
                is_both_ways,
            } => {
                let arrow = if *is_both_ways { "<->" } else { "->" };
                write!(f, "partition {} {arrow} {}", set(*from), set(*to))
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
            Self::Mend => f.write_str("all partitions heal"),
            Self::Weather(weather) => write!(
                f,
                "network: {}% loss, {}% duplication, up to {} ms delay",
                weather.lost, weather.doubled, weather.longest
            ),
            Self::PowerLoss {
                node,
                write: 0,
                is_kept: _,
            } => write!(f, "n{node} loses power"),
            Self::PowerLoss {
                node,
                write,
                is_kept,
            } => {
                let kept = if *is_kept { "kept" } else { "lost" };
                write!(
                    f,
                    "n{node} will lose power during disk write {write}, which is {kept}"
                )
            }
            Self::Start { node } => write!(f, "n{node} starts"),
            Self::Leave { node } => write!(f, "n{node} leaves"),
            Self::Stall { node, millis } => write!(f, "n{node} stalls for {millis} ms"),
            Self::SetClock { node, by_ms } => {
                write!(f, "the clock of n{node} jumps by {by_ms} ms")
            }
            Self::FillDisk { node, is_full } => {
                let state = if *is_full { "is full" } else { "has free space" };
                write!(f, "the disk of n{node} {state}")
            }
            Self::FarCall { node } => write!(f, "n{node} receives an implausible term"),
            Self::FarTerm { node } => write!(f, "n{node} stores an implausible term"),
            Self::ClosePorts { from, to } => {
                write!(f, "{} cannot connect to {}", set(*from), set(*to))
            }
            Self::OpenPorts => f.write_str("all ports are open"),
            Self::HangDisk { node, millis } => {
                write!(f, "the disk of n{node} hangs for {millis} ms")
            }
            Self::Clone { node } => write!(f, "n{node} is cloned"),
            Self::Ask { node, wish } => write!(f, "a client of n{node} requests {wish}"),
            Self::CutRoute53 { node, is_cut } => {
                let state = if *is_cut { "cannot reach" } else { "can reach" };
                write!(f, "n{node} {state} Route 53")
            }
        }
    }
}

fn set(bits: u16) -> String {
    let nodes = (0..MAX_NODES).filter(|node| bits & (1 << node) != 0);
    let names: Vec<_> = nodes.map(|node| format!("n{node}")).collect();
    format!("{{{}}}", names.join(" "))
}

/// What the last node of a fleet is. All but the usual one come late.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Last {
    /// One of the first, as all others are.
    Usual,
    /// In place of a machine that is gone, as two of its three seeds are.
    New,
    /// Tried alone before, as a fleet of its own, whose revisions are higher than those of this one.
    TriedAlone,
}

/// A whole simulation, before it begins.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Plan {
    /// Where it came from; chance during the simulation follows from it too.
    pub seed: u64,
    /// How many nodes, 2 to 9.
    pub nodes: usize,
    /// Whether the real store is under the rules, on blocks that lose what was not synced.
    pub has_real_store: bool,
    /// When the last node starts for the first time, if that is later than the others. They know of a node that was thrown out,
    /// and the newcomer does not.
    pub newcomer: Option<Millis>,
    /// What the last node is.
    pub last: Last,
    /// Which rule is broken on purpose; none but to see that it is noticed.
    pub flaw: Option<Flaw>,
    /// What happens when, in order.
    pub actions: Vec<(Millis, Action)>,
    /// From when on nothing goes wrong any more: all cuts are mended, all nodes are up.
    pub calm_from: Millis,
    /// When it ends.
    pub ends: Millis,
}

/// How long nothing goes wrong before the end: until then the fleet has to be in order again.
pub const CALM: Millis = 45_000;
/// One seed of so many has the real store.
const REAL_STORE_EVERY: u64 = 64;
/// One seed of so many has a newcomer.
const NEWCOMER_EVERY: u64 = 16;

impl Plan {
    /// What follows from `seed`.
    pub fn of(seed: u64) -> Self {
        let mut rng = Rng::new(seed);
        let nodes = match rng.between(0, 9) {
            0 => 2,
            1..=5 => 3,
            6 | 7 => 5,
            _ => usize::try_from(rng.between(4, 9)).unwrap_or(4),
        };
        // Quiet first, so that most runs have a fleet that knows itself; some begin in the storm.
        let begins = if rng.happens(15) { 0 } else { 8_000 };
        let calm_from = begins + rng.between(10_000, 45_000);
        let may_force = rng.happens(30);
        let mut generator = Generator {
            nodes,
            may_force,
            begins,
            calm_from,
            actions: Vec::new(),
        };
        generator.fill(&mut rng);
        let newcomer = newcomer_of(seed, calm_from);
        let last = generator.add_terms_and_newcomers(&mut Rng::new(!seed));
        let mut actions = generator.actions;
        actions.extend(hard_days::of(seed, nodes, begins, calm_from));
        actions.extend(trials::of(seed, nodes, begins, calm_from));
        actions.extend(blocks_of(seed, nodes, begins, calm_from));
        let calm_from = isolate_leader(seed, calm_from, &mut actions);
        actions.sort_by_key(|(at, _)| *at);
        Self {
            seed,
            nodes,
            has_real_store: seed % REAL_STORE_EVERY == REAL_STORE_EVERY - 1,
            newcomer,
            last: match last {
                _ if newcomer.is_some() => Last::Usual,
                // What was tried alone comes to a fleet that is there. One that is only forming, in a storm, may do so around
                // it: decision 0009 has what is not promised then.
                Last::TriedAlone if begins == 0 => Last::Usual,
                last => last,
            },
            flaw: None,
            actions,
            calm_from,
            ends: calm_from + CALM,
        }
    }

    /// Whether somebody tries a spec.
    pub(crate) fn has_trials(&self) -> bool {
        let mut actions = self.actions.iter();
        actions.any(|(_, action)| matches!(action, Action::Ask { .. }))
    }

    /// Whether a client insists anywhere. What was committed may lose then.
    pub fn has_force(&self) -> bool {
        let mut actions = self.actions.iter();
        actions.any(|(_, action)| {
            matches!(
                action,
                Action::Write {
                    is_forced: true,
                    ..
                } | Action::Ask {
                    wish: Wish::Force,
                    ..
                }
            )
        })
    }
}

/// In one seed of eight, appends a partition of the leader that lasts up to three leases. Returns the end of the last fault.
fn isolate_leader(seed: u64, after: Millis, actions: &mut Vec<(Millis, Action)>) -> Millis {
    if seed % 8 != 6 {
        return after;
    }
    let mut rng = Rng::new(seed ^ 0x150);
    let at = after + rng.between(1_000, 15_000);
    let direction = rng.between(0, 3);
    let action = Action::IsolateLeader {
        drops_outgoing: direction != 0,
        drops_incoming: direction != 1,
    };
    actions.push((at, action));
    at + rng.between(5_000, 45_000)
}

/// When a newcomer starts, in the seeds that have one.
fn newcomer_of(seed: u64, calm_from: Millis) -> Option<Millis> {
    let has_one = seed % NEWCOMER_EVERY == NEWCOMER_EVERY - 3;
    has_one.then(|| Rng::new(seed ^ 0x0e3).between(3_000, calm_from))
}

/// Clients are blocked, in the seeds where somebody does.
fn blocks_of(seed: u64, nodes: usize, begins: Millis, calm_from: Millis) -> Vec<(Millis, Action)> {
    let mut rng = Rng::new(seed ^ 0xb10c);
    let count = if rng.happens(25) {
        rng.between(1, 4)
    } else {
        0
    };
    let write = |_| {
        let action = Action::Write {
            node: rng.index(nodes),
            kind: DocumentKind::Blocks,
            is_forced: false,
        };
        (rng.between(begins.max(2_000), calm_from), action)
    };
    (0..count).map(write).collect()
}

struct Generator {
    nodes: usize,
    may_force: bool,
    begins: Millis,
    calm_from: Millis,
    actions: Vec<(Millis, Action)>,
}

impl Generator {
    fn fill(&mut self, rng: &mut Rng) {
        for _ in 0..rng.between(2, 10) {
            let at = rng.between(self.begins, self.calm_from);
            let length = rng.between(200, 15_000);
            self.fault(rng, at, (at + length).min(self.calm_from));
        }
        for _ in 0..rng.between(3, 25) {
            let at = rng.between(2_000, self.calm_from);
            let kind = match rng.happens(70) {
                true => DocumentKind::Spec,
                false => DocumentKind::Endpoints,
            };
            let action = Action::Write {
                node: rng.index(self.nodes),
                kind,
                is_forced: self.may_force && rng.happens(20),
            };
            self.actions.push((at, action.clone()));
            if rng.happens(25) {
                // Some come in a row.
                let soon = rng.between(1, 400);
                self.actions.push((at + soon, action));
            }
        }
    }

    /// Terms that cannot be true, and what the last node is. Chance of its own leaves the rest of a plan as it is
    /// without them.
    fn add_terms_and_newcomers(&mut self, rng: &mut Rng) -> Last {
        if rng.happens(20) {
            let node = rng.index(self.nodes);
            let at = rng.between(self.begins, self.calm_from);
            self.actions.push((at, Action::FarCall { node }));
        }
        // One that has such a term stores nothing that it is handed, and of two nodes both are needed.
        if self.nodes > 2 && rng.happens(5) {
            let node = rng.index(self.nodes);
            let at = rng.between(self.begins, self.calm_from);
            self.actions.push((at, Action::FarTerm { node }));
        }
        match rng.between(0, 9) {
            0 | 1 => Last::New,
            2 | 3 => Last::TriedAlone,
            _ => Last::Usual,
        }
    }

    fn fault(&mut self, rng: &mut Rng, at: Millis, until: Millis) {
        let node = rng.index(self.nodes);
        let mut then = |at, action| self.actions.push((at, action));
        match rng.between(0, 15) {
            0..=3 => {
                let (from, to) = split(rng, self.nodes);
                let is_both_ways = rng.happens(70);
                then(
                    at,
                    Action::Cut {
                        from,
                        to,
                        is_both_ways,
                    },
                );
                then(until, Action::Mend);
            }
            4 | 5 => {
                let (from, to) = (1 << node, !(1 << node));
                let is_both_ways = rng.happens(60);
                then(
                    at,
                    Action::Cut {
                        from,
                        to,
                        is_both_ways,
                    },
                );
                then(until, Action::Mend);
            }
            6 => {
                let mut at = at;
                let (from, to) = split(rng, self.nodes);
                // Flapping.
                while at < until {
                    then(
                        at,
                        Action::Cut {
                            from,
                            to,
                            is_both_ways: true,
                        },
                    );
                    then(at + 1_500, Action::Mend);
                    at += 3_000;
                }
            }
            7 | 8 => {
                let weather = Weather {
                    lost: rng.between(0, 40),
                    doubled: rng.between(0, 20),
                    longest: rng.between(5, 3_000),
                };
                then(at, Action::Weather(weather));
                then(until, Action::Weather(Weather::FAIR));
            }
            9..=11 => {
                let write = if rng.happens(50) {
                    0
                } else {
                    rng.between(1, 6)
                };
                let is_kept = rng.happens(50);
                then(
                    at,
                    Action::PowerLoss {
                        node,
                        write,
                        is_kept,
                    },
                );
                then(until, Action::Start { node });
            }
            12 => {
                then(at, Action::Leave { node });
                then(until, Action::Start { node });
            }
            13 => then(
                at,
                Action::Stall {
                    node,
                    millis: until - at,
                },
            ),
            14 => match rng.happens(50) {
                true => {
                    let far = i64::try_from(rng.between(1_000, 100_000_000)).unwrap_or_default();
                    let by_ms = if rng.happens(50) { far } else { -far };
                    then(at, Action::SetClock { node, by_ms });
                }
                false => {
                    then(
                        at,
                        Action::FillDisk {
                            node,
                            is_full: true,
                        },
                    );
                    then(
                        until,
                        Action::FillDisk {
                            node,
                            is_full: false,
                        },
                    );
                }
            },
            _ => {
                then(at, Action::CutRoute53 { node, is_cut: true });
                then(
                    until,
                    Action::CutRoute53 {
                        node,
                        is_cut: false,
                    },
                );
            }
        }
    }
}

/// Two halves, neither empty.
fn split(rng: &mut Rng, nodes: usize) -> (u16, u16) {
    let all = (1_u16 << nodes) - 1;
    let mut half = u16::try_from(rng.between(1, u64::from(all) - 1)).unwrap_or(1);
    if half == 0 || half == all {
        half = 1;
    }
    (half, all & !half)
}
