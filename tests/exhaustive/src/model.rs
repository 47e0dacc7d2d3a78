//! The stateright model: the steps that are enabled in each state, and the properties to check.

use std::fmt;

use stateright::{Model, Property};

use crate::explore::RULES;
use crate::convergence::heals;
use crate::node::{KIND, Node};
use crate::state::{Phase, State, Writing};

/// The limits that keep the state space finite.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Bounds {
    pub nodes: usize,
    /// The maximum number of leadership claims.
    pub claims: usize,
    /// The maximum number of writes.
    pub writes: usize,
    /// The maximum number of leader crashes.
    pub crashes: usize,
    /// The maximum number of attempts to take over from an unreachable leader.
    pub successions: usize,
}

impl fmt::Display for Bounds {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self {
            nodes,
            claims,
            writes,
            crashes,
            successions,
        } = self;
        write!(
            f,
            "{nodes} nodes, {claims} claims, {successions} successions, {writes} writes, {crashes} crashes"
        )
    }
}

/// The model of a fleet that stateright explores.
#[derive(Debug, Clone, Copy)]
pub struct Fleet {
    pub bounds: Bounds,
    /// Whether nodes honour their promises to leaders. If this is false, the search must find a violation.
    pub keeps_promises: bool,
    /// Whether two nodes may independently claim the same term.
    pub shares_terms: bool,
}

/// A state transition. Nodes, writes and elections are given by index, and `is_reply_delivered` is false if the reply
/// is lost.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Step {
    /// A node claims the next term and becomes a leader.
    Claim(usize),
    /// Neither `node` nor `peer` can reach a leader, so `node` requests a promise from `peer`.
    Stand {
        node: usize,
        peer: usize,
    },
    /// The request for a promise arrives.
    Vote {
        bid: usize,
        is_heard: bool,
    },
    /// A leader starts a client's write.
    Begin(usize),
    /// A leader's request for heads arrives at `peer`.
    Ask {
        write: usize,
        peer: usize,
        is_heard: bool,
    },
    /// The leader of a write stops waiting for heads.
    Hear(usize),
    /// A pushed revision arrives at `peer`.
    Hand {
        write: usize,
        peer: usize,
        is_heard: bool,
    },
    /// The leader of a write stops waiting for pushes and replies to its client.
    Tell(usize),
    /// The first node fetches a revision from the second.
    Repair(usize, usize),
    /// A leader restarts and keeps only what is on its disk.
    Crash(usize),
}

impl Model for Fleet {
    type State = State;
    type Action = Step;

    fn init_states(&self) -> Vec<State> {
        vec![State {
            nodes: (0..self.bounds.nodes).map(|_| Node::new()).collect(),
            writings: Vec::new(),
            bids: Vec::new(),
            acknowledged: Vec::new(),
            crashes: 0,
            claims: 0,
            broken: None,
        }]
    }

    fn actions(&self, state: &State, steps: &mut Vec<Step>) {
        if state.broken.is_some() {
            return;
        }
        for (index, node) in state.nodes.iter().enumerate() {
            if node.leads.is_none() && state.claims < self.bounds.claims {
                steps.push(Step::Claim(index));
            }
            if node.leads.is_none() && state.bids.len() < self.bounds.successions {
                let peers = (0..self.bounds.nodes).filter(|peer| *peer != index);
                steps.extend(peers.map(|peer| Step::Stand { node: index, peer }));
            }
            let mut open = state.writings.iter().filter(|write_state| write_state.is_open());
            let is_idle = !open.any(|write_state| write_state.by == index);
            if node.leads.is_some() && is_idle && state.writings.len() < self.bounds.writes {
                steps.push(Step::Begin(index));
            }
            if node.leads.is_some() && state.crashes < self.bounds.crashes {
                steps.push(Step::Crash(index));
            }
            for peer in (0..self.bounds.nodes).filter(|peer| *peer != index) {
                steps.push(Step::Repair(index, peer));
            }
        }
        for (election, _) in state.bids.iter().enumerate().filter(|(_, election)| election.is_open) {
            steps.extend([true, false].map(|is_reply_delivered| Step::Vote { bid: election, is_heard: is_reply_delivered }));
        }
        for (write, write_state) in state.writings.iter().enumerate() {
            self.of_write(write, write_state, steps);
        }
    }

    fn next_state(&self, state: &State, step: Step) -> Option<State> {
        let mut next = state.clone();
        self.take(&mut next, step)?;
        if next == *state {
            return None;
        }
        for (before, after) in state.nodes.iter().zip(&next.nodes) {
            if after.highest_term() < before.highest_term() {
                next.broken = Some("I1: a node's term decreased");
            }
            if !before.held().is_subset(&after.held()) {
                next.broken = Some("I4: a node has lost a revision");
            }
        }
        Some(next)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        let [no_violation, convergence] = RULES;
        vec![
            Property::always(no_violation, |_, state: &State| state.broken.is_none()),
            Property::always(convergence, |_, state: &State| heals(state)),
            Property::sometimes("two concurrent leaders", |_, state: &State| {
                let leaders = state.nodes.iter().filter(|node| node.leads.is_some());
                leaders.count() > 1
            }),
            Property::sometimes(
                "all writes are committed",
                |model: &Self, state: &State| {
                    let committed = state
                        .acknowledged
                        .iter()
                        .filter(|(_, is_committed)| *is_committed);
                    committed.count() == model.bounds.writes
                },
            ),
            Property::sometimes("an acknowledged write became a conflict", |_, state: &State| {
                let mut acknowledged = state.acknowledged.iter();
                acknowledged.any(|(revision_id, _)| {
                    let mut nodes = state.nodes.iter();
                    nodes.any(|node| {
                        node.look(|documents| documents.is_conflict(KIND, *revision_id)) == Some(true)
                    })
                })
            }),
        ]
    }

    fn format_action(&self, step: &Step) -> String {
        format!("{step:?}")
    }
}

impl Fleet {
    /// Adds the enabled steps of one write. Pushes can still arrive after the write has finished.
    fn of_write(&self, write: usize, write_state: &Writing, steps: &mut Vec<Step>) {
        let peers = (0..self.bounds.nodes).filter(|peer| *peer != write_state.by);
        let reply_outcomes: &[bool] = if write_state.is_open() {
            &[true, false]
        } else {
            &[false]
        };
        for peer in peers {
            for is_reply_delivered in reply_outcomes.iter().copied() {
                if matches!(write_state.phase, Phase::Asking) && !write_state.asked.contains(&peer) {
                    steps.push(Step::Ask {
                        write,
                        peer,
                        is_heard: is_reply_delivered,
                    });
                }
                if write_state.stamp().is_some() && !write_state.handed.contains(&peer) {
                    steps.push(Step::Hand {
                        write,
                        peer,
                        is_heard: is_reply_delivered,
                    });
                }
            }
        }
        match write_state.phase {
            Phase::Asking => steps.push(Step::Hear(write)),
            Phase::Handing(_) => steps.push(Step::Tell(write)),
            Phase::Over(_) => {}
        }
    }
}
