//! The stateright model: the steps that are enabled in each state, and the properties to check.
//!
//! A node's *head* is its newest revision. Before its first write in a term, a leader collects the heads of a quorum.

use std::fmt;

use stateright::{Model, Property};

use crate::convergence::converges;
use crate::explore::SAFETY_PROPERTIES;
use crate::node::{KIND, Node};
use crate::state::{Phase, State, WriteState};

/// The limits that keep the state space finite.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Bounds {
    pub nodes: usize,
    /// The maximum number of [`Step::Claim`] steps, in which a node claims a term without first polling its peers.
    pub claims: usize,
    pub writes: usize,
    pub crashes: usize,
    /// The maximum number of [`Step::StartElection`] steps. Each starts a *succession*, in which a node asks its peers
    /// to vote for it as the replacement of an unreachable leader.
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

#[derive(Debug, Clone, Copy)]
pub struct FleetModel {
    pub bounds: Bounds,
    /// Whether nodes honour their promises to leaders. If this is false, the search must find a violation.
    pub keeps_promises: bool,
    /// Whether two nodes may independently claim the same term.
    pub shares_terms: bool,
}

/// A state transition. A field named `election` or `write` is an index into the state's elections or writes. Other
/// named `usize` fields are node indices. A step that delivers a request also delivers the reply, unless
/// `is_reply_delivered` is false.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Step {
    /// The node with this index claims the next term and becomes a leader.
    Claim(usize),
    /// Neither `node` nor `peer` can reach a leader, so `node` requests a promise from `peer`.
    StartElection { node: usize, peer: usize },
    /// The request from [`Step::StartElection`] arrives at the peer. The peer votes by making the promise.
    DeliverVoteRequest {
        election: usize,
        is_reply_delivered: bool,
    },
    /// The leader with this node index starts a client's write.
    BeginWrite(usize),
    /// A leader's request for heads arrives at `peer`.
    DeliverHeadsRequest {
        write: usize,
        peer: usize,
        is_reply_delivered: bool,
    },
    /// The write with this index stops collecting heads.
    FinishHeads(usize),
    /// A pushed revision arrives at `peer`.
    DeliverPush {
        write: usize,
        peer: usize,
        is_reply_delivered: bool,
    },
    /// The write with this index stops waiting for push replies, and is acknowledged to the client.
    Acknowledge(usize),
    /// `node` fetches a revision from `peer`.
    Repair { node: usize, peer: usize },
    /// The leader with this node index restarts, and keeps only the state on its disk.
    Crash(usize),
}

impl Model for FleetModel {
    type State = State;
    type Action = Step;

    fn init_states(&self) -> Vec<State> {
        vec![State {
            nodes: (0..self.bounds.nodes).map(|_| Node::new()).collect(),
            writes: Vec::new(),
            elections: Vec::new(),
            acknowledged: Vec::new(),
            crashes: 0,
            claims: 0,
            violation: None,
        }]
    }

    fn actions(&self, state: &State, steps: &mut Vec<Step>) {
        if state.violation.is_some() {
            return;
        }
        for (index, node) in state.nodes.iter().enumerate() {
            self.add_node_steps(state, index, node, steps);
        }
        for (election, _) in state
            .elections
            .iter()
            .enumerate()
            .filter(|(_, election)| election.is_open)
        {
            steps.extend(
                [true, false].map(|is_reply_delivered| Step::DeliverVoteRequest {
                    election,
                    is_reply_delivered,
                }),
            );
        }
        for (write, write_state) in state.writes.iter().enumerate() {
            self.add_write_steps(write, write_state, steps);
        }
    }

    fn next_state(&self, state: &State, step: Step) -> Option<State> {
        let mut next = state.clone();
        self.apply_step(&mut next, step)?;
        // A step that changes nothing is not a transition.
        if next == *state {
            return None;
        }
        for (before, after) in state.nodes.iter().zip(&next.nodes) {
            if after.highest_term() < before.highest_term() {
                next.violation = Some("I1: a node's term decreased");
            }
            if !before
                .stored_revisions()
                .is_subset(&after.stored_revisions())
            {
                next.violation = Some("I4: a node has lost a revision");
            }
        }
        Some(next)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        let [no_violation, convergence] = SAFETY_PROPERTIES;
        vec![
            Property::always(no_violation, |_, state: &State| state.violation.is_none()),
            Property::always(convergence, |_, state: &State| converges(state)),
            // The remaining properties only show that the search reaches interesting states.
            Property::sometimes("two concurrent leaders", |_, state: &State| {
                let leaders = state.nodes.iter().filter(|node| node.leader_term.is_some());
                leaders.count() > 1
            }),
            Property::sometimes("all writes are committed", |model: &Self, state: &State| {
                let committed = state
                    .acknowledged
                    .iter()
                    .filter(|(_, is_committed)| *is_committed);
                committed.count() == model.bounds.writes
            }),
            Property::sometimes(
                "an acknowledged write became a conflict",
                |_, state: &State| {
                    let mut acknowledged = state.acknowledged.iter();
                    acknowledged.any(|(revision_id, _)| {
                        let mut nodes = state.nodes.iter();
                        nodes.any(|node| {
                            node.inspect(|documents| documents.is_conflict(KIND, *revision_id))
                                == Some(true)
                        })
                    })
                },
            ),
        ]
    }

    fn format_action(&self, step: &Step) -> String {
        format!("{step:?}")
    }
}

impl FleetModel {
    /// Adds the steps that `node` can initiate within the bounds. `index` is the node's index.
    fn add_node_steps(&self, state: &State, index: usize, node: &Node, steps: &mut Vec<Step>) {
        let is_leader = node.leader_term.is_some();
        let peers = || (0..self.bounds.nodes).filter(move |peer| *peer != index);
        if !is_leader && state.claims < self.bounds.claims {
            steps.push(Step::Claim(index));
        }
        if !is_leader && state.elections.len() < self.bounds.successions {
            steps.extend(peers().map(|peer| Step::StartElection { node: index, peer }));
        }
        let has_open_write = state
            .writes
            .iter()
            .any(|write_state| write_state.is_open() && write_state.leader == index);
        if is_leader && !has_open_write && state.writes.len() < self.bounds.writes {
            steps.push(Step::BeginWrite(index));
        }
        if is_leader && state.crashes < self.bounds.crashes {
            steps.push(Step::Crash(index));
        }
        for peer in peers() {
            steps.push(Step::Repair { node: index, peer });
        }
    }

    /// Adds the enabled steps of one write. Pushes can still arrive after the write has finished.
    fn add_write_steps(&self, write: usize, write_state: &WriteState, steps: &mut Vec<Step>) {
        let peers = (0..self.bounds.nodes).filter(|peer| *peer != write_state.leader);
        // Replies to a finished write are never delivered.
        let reply_outcomes: &[bool] = if write_state.is_open() {
            &[true, false]
        } else {
            &[false]
        };
        for peer in peers {
            for is_reply_delivered in reply_outcomes.iter().copied() {
                if matches!(write_state.phase, Phase::CollectingHeads)
                    && !write_state.queried.contains(&peer)
                {
                    steps.push(Step::DeliverHeadsRequest {
                        write,
                        peer,
                        is_reply_delivered,
                    });
                }
                if write_state.revision_id().is_some() && !write_state.pushed_to.contains(&peer) {
                    steps.push(Step::DeliverPush {
                        write,
                        peer,
                        is_reply_delivered,
                    });
                }
            }
        }
        match write_state.phase {
            Phase::CollectingHeads => steps.push(Step::FinishHeads(write)),
            Phase::Pushing(_) => steps.push(Step::Acknowledge(write)),
            Phase::Finished(_) => {}
        }
    }
}
