//! Executes each [`Step`] of the model by driving the production state machines as an agent would.
//!
//! Nodes, writes and elections are identified by their indices in [`State`]. A *head* is a node's newest revision ID.
//! Each function returns `None` if its step is not possible in the given state.
//!
//! A write has these phases:
//!
//! 1. The leader requests the heads of a quorum, and fetches any newer revision. It does this once per term, and then
//!    records the term in `prepared_term`.
//! 2. The leader appends the new revision to its own store.
//! 3. The leader pushes the revision to its peers.
//! 4. The leader acknowledges the write. The write is *committed* if a quorum has stored it.
//!
//! By responding to a request for heads, a node also *promises* to reject earlier terms. Some tests set
//! `FleetModel::keeps_promises` to `false`, to confirm that the model checker finds the resulting violations.

use std::collections::{BTreeMap, BTreeSet};

use hafleet_cluster::machines::repair::adopt_fetched;
use hafleet_cluster::machines::succession::{Succession, SuccessionAction, SuccessionOutcome};
use hafleet_cluster::machines::write::{PendingWrite, Push, PushStatus, WriteStep};
use hafleet_cluster::machines::{Documents, HandlerError, PeerCallError, PushOutcome, handlers};
use hafleet_model::{RevisionId, Term};

use crate::model::{FleetModel, Step};
use crate::node::{KIND, Node, id, index_of, view_of};
use crate::state::{Election, Phase, State, WriteState};

impl FleetModel {
    pub(crate) fn apply_step(&self, state: &mut State, step: Step) -> Option<()> {
        match step {
            Step::Claim(node) => self.claim(state, node),
            Step::StartElection { node, peer } => self.start_election(state, node, peer),
            Step::DeliverVoteRequest {
                election,
                is_reply_delivered,
            } => self.deliver_vote_request(state, election, is_reply_delivered),
            Step::BeginWrite(leader) => self.begin_write(state, leader),
            Step::DeliverHeadsRequest {
                write,
                peer,
                is_reply_delivered,
            } => self.deliver_heads_request(state, write, peer, is_reply_delivered),
            Step::FinishHeads(write) => self.finish_heads(state, write),
            Step::DeliverPush {
                write,
                peer,
                is_reply_delivered,
            } => self.deliver_push(state, write, peer, is_reply_delivered),
            Step::Acknowledge(write) => self.acknowledge(state, write),
            Step::Repair { node, peer } => {
                let other = state.nodes.get(peer)?.clone();
                state.nodes.get_mut(node)?.repair(node, peer, &other)
            }
            Step::Crash(node) => {
                state.crashes += 1;
                crash(state, node)
            }
        }
    }

    /// Makes `node` the leader of a new term, without an election.
    fn claim(&self, state: &mut State, node: usize) -> Option<()> {
        let local_term = state.nodes.get(node)?.highest_term();
        // With `shares_terms`, a node ignores the other nodes' terms, so two nodes can claim the same term.
        let highest_term = match self.shares_terms {
            true => local_term,
            false => state.nodes.iter().map(Node::highest_term).max()?,
        };
        let term = highest_term.next();
        let node = state.nodes.get_mut(node)?;
        node.update(|documents| documents.raise_term(term))?.ok()?;
        node.leader_term = Some(term);
        state.claims += 1;
        Some(())
    }

    /// Starts an election in a new term. The node `candidate` wants to lead, and requests a vote only from `peer`.
    fn start_election(&self, state: &mut State, candidate: usize, peer: usize) -> Option<()> {
        let peers = (0..self.bounds.nodes).filter(|node| *node != candidate);
        let view = view_of(candidate, None, peers.map(|node| (node, None)))?;
        let mut machine = Succession::begin(&id(candidate)?, &view);
        // The candidate first asks which leader the peer can reach. `Ok(None)` means that the peer reaches no leader.
        let SuccessionAction::RequestPromises(_) = machine.on_leader_response(&id(peer)?, Ok(None))
        else {
            return None;
        };
        let node = state.nodes.get_mut(candidate)?;
        let term = node
            .update(|documents| machine.start_vote(documents))?
            .ok()?;
        state.elections.push(Election {
            machine,
            candidate,
            peer,
            term,
            is_open: true,
            is_elected: false,
        });
        Some(())
    }

    /// Delivers the vote request of election `index`, and closes that election. The peer votes by promising to reject
    /// earlier terms. Also checks that the election's term has at most one winner (I2).
    fn deliver_vote_request(
        &self,
        state: &mut State,
        index: usize,
        is_reply_delivered: bool,
    ) -> Option<()> {
        let mut election = state.elections.get(index)?.clone();
        let leader = id(election.candidate)?;
        let term = election.term;
        let voter = state.nodes.get_mut(election.peer)?;
        // Vote requests use the same handler as requests for heads. If `keeps_promises` is false, the peer always
        // votes for the candidate.
        let heads = voter.update(|documents| match self.keeps_promises {
            true => handlers::heads(documents, &leader, term).ok(),
            false => Some(Vec::new()),
        })?;
        let (peer, candidate) = (id(election.peer)?, state.nodes.get_mut(election.candidate)?);
        let action =
            candidate.inspect(|documents| election.machine.on_promise(documents, &peer, heads))?;

        // The candidate cannot win if it has learned of a later term since the election started.
        let is_term_latest = candidate.highest_term() == term;
        election.is_open = false;
        election.is_elected = is_reply_delivered
            && is_term_latest
            && action == SuccessionAction::Finish(SuccessionOutcome::Elected(term));
        if election.is_elected {
            candidate.leader_term = Some(term);
            let mut winners = state.elections.iter().filter(|other| other.is_elected);
            if winners.any(|other| other.term == term) {
                state.violation = Some("I2: two nodes were elected in the same term");
            }
        }
        *state.elections.get_mut(index)? = election;
        Some(())
    }

    fn begin_write(&self, state: &mut State, leader_index: usize) -> Option<()> {
        let leader = state.nodes.get(leader_index)?;
        let write_state = WriteState {
            number: state.writes.len(),
            leader: leader_index,
            term: leader.leader_term?,
            phase: Phase::CollectingHeads,
            queried: BTreeSet::new(),
            heads: BTreeMap::new(),
            ancestry: Vec::new(),
            pushed_to: BTreeSet::new(),
            stored_by: BTreeSet::new(),
            acknowledged_before: state.acknowledged.len(),
        };
        let (_, step) = write_state.machine(self.bounds.nodes, leader.prepared_term)?;
        let write = state.writes.len();
        state.writes.push(write_state);
        self.advance_write(state, write, step)
    }

    fn deliver_heads_request(
        &self,
        state: &mut State,
        write: usize,
        peer: usize,
        is_reply_delivered: bool,
    ) -> Option<()> {
        let write_state = state.writes.get_mut(write)?;
        let leader = id(write_state.leader)?;
        let term = write_state.term;
        let peer_node = state.nodes.get_mut(peer)?;
        let response = peer_node.update(|documents| match self.keeps_promises {
            true => handlers::heads(documents, &leader, term),
            false => Ok(documents.heads()),
        })?;
        // The response has one head per document. The model uses only one document, whose kind is `KIND`.
        let head_or_later_term = match response {
            Ok(heads) => Ok(heads
                .into_iter()
                .find(|(kind, _)| *kind == KIND)
                .map(|(_, revision_id)| revision_id)),
            Err(HandlerError::LaterTerm(later)) => Err(later),
            Err(_) => return None,
        };
        write_state.queried.insert(peer);
        if is_reply_delivered {
            write_state.heads.insert(peer, head_or_later_term);
        }
        Some(())
    }

    /// Recreates the production state machine of a write in progress, because the model does not store that machine.
    fn write_machine(&self, write_state: &WriteState) -> Option<PendingWrite> {
        // `prepared_term` affects only the first `WriteStep`, which `begin_write` has already performed.
        let prepared_term = None;
        let (machine, _first_step) = write_state.machine(self.bounds.nodes, prepared_term)?;
        Some(machine)
    }

    /// Passes the heads that have arrived to the leader's state machine, and performs the resulting `WriteStep`.
    fn finish_heads(&self, state: &mut State, write: usize) -> Option<()> {
        let write_state = state.writes.get(write)?;
        let machine = self.write_machine(write_state)?;
        let responses = write_state.heads_responses()?;
        let leader = state.nodes.get(write_state.leader)?;
        let step = leader.inspect(|documents| machine.on_heads(documents, &responses))?;
        self.advance_write(state, write, step)
    }

    fn advance_write(&self, state: &mut State, write: usize, step: WriteStep) -> Option<()> {
        let leader_index = state.writes.get(write)?.leader;
        match step {
            // Nothing happens yet. The model delivers each request later, as a `Step::DeliverHeadsRequest`.
            WriteStep::RequestHeads { .. } => Some(()),
            WriteStep::Fetch { from, kind } => {
                let holder = state.nodes.get(index_of(&from)?)?;
                let fetched = holder.inspect(|documents| handlers::fetch(documents, KIND, None))?;
                let (document, ancestry) = fetched.ok()?;
                let leader = state.nodes.get_mut(leader_index)?;
                let adopted =
                    leader.update(|documents| adopt_fetched(documents, document, &ancestry))?;
                let machine = self.write_machine(state.writes.get(write)?)?;
                self.advance_write(state, write, machine.on_fetched(kind, adopted))
            }
            WriteStep::Reject { later_term, .. } => {
                state.writes.get_mut(write)?.phase = Phase::Finished(None);
                step_down_for_later_term(state, leader_index, later_term)
            }
            WriteStep::Append => self.append(state, write),
        }
    }

    /// Stores the write's new revision on the leader, or abandons the write if the leader's store rejects it.
    fn append(&self, state: &mut State, write: usize) -> Option<()> {
        let write_state = state.writes.get_mut(write)?;
        let machine = self.write_machine(write_state)?;
        let leader = state.nodes.get_mut(write_state.leader)?;
        leader.prepared_term = Some(write_state.term);
        let leader_term = leader.leader_term;
        // A fleet's first write generates a random fleet ID from `entropy`. Deriving `entropy` from the term keeps the
        // model deterministic, and still gives each term a different ID.
        let entropy = u128::from(write_state.term.0) << 64;
        let appended = leader.update(|documents| {
            let document = machine
                .append(documents, entropy, |term| leader_term == Some(term))
                .ok()?;
            Some((
                document.revision_id(),
                documents.ancestry(KIND, document.revision_id()),
            ))
        })?;
        match appended {
            Some((revision_id, ancestry)) => {
                write_state.phase = Phase::Pushing(revision_id);
                write_state.ancestry = ancestry;
            }
            None => {
                write_state.phase = Phase::Finished(None);
                // If the leader has promised a later term to another node, it steps down.
                if leader
                    .leader_term
                    .is_some_and(|term| term < leader.highest_term())
                {
                    leader.leader_term = None;
                }
            }
        }
        Some(())
    }

    /// Makes `peer` store the write's revision. The leader sees the result only if `is_reply_delivered`.
    fn deliver_push(
        &self,
        state: &mut State,
        write: usize,
        peer: usize,
        is_reply_delivered: bool,
    ) -> Option<()> {
        let write_state = state.writes.get_mut(write)?;
        let leader_index = write_state.leader;
        let revision_id = write_state.revision_id()?;
        let revision = state
            .nodes
            .get(leader_index)?
            .inspect(|documents| documents.revision_by_id(KIND, revision_id))?;
        let document = revision.ok()??;
        let fleet_id = state
            .nodes
            .get(leader_index)?
            .inspect(Documents::fleet_id)?;

        let mut push = Push::new(write_state.ancestry.clone().into());
        let peer_node = state.nodes.get_mut(peer)?;
        // To model a peer that breaks its promise, raise the push's term so that the peer cannot reject it as outdated.
        let term = match self.keeps_promises {
            true => write_state.term,
            false => write_state.term.max(peer_node.highest_term()),
        };
        let leader_id = id(leader_index)?;
        let stored = peer_node.update(|documents| {
            let leader = handlers::Leader {
                id: &leader_id,
                term,
                fleet_id,
            };
            handlers::store(documents, leader, document, push.ancestry())
        })?;
        write_state.pushed_to.insert(peer);

        let response = match stored {
            Ok(outcome) => Ok(PushOutcome::from(outcome)),
            Err(HandlerError::LaterTerm(later)) => Err(PeerCallError::LaterTerm(later)),
            Err(_) => return None,
        };
        if !is_reply_delivered {
            return Some(());
        }
        match push.on_response(&response) {
            PushStatus::Unavailable => Some(()),
            PushStatus::Stored => {
                write_state.stored_by.insert(peer);
                Some(())
            }
            PushStatus::NotStored { later_term } => {
                step_down_for_later_term(state, leader_index, later_term)
            }
            // A peer requests a retry if a push lists too few ancestors of the revision. That never happens here,
            // because the model's histories are short enough to be listed in full.
            PushStatus::Retry => None,
        }
    }

    /// Finishes a write. If the write is committed, checks I4: its revision must descend from every revision that was
    /// committed before this write started.
    fn acknowledge(&self, state: &mut State, write: usize) -> Option<()> {
        let write_state = state.writes.get_mut(write)?;
        let revision_id = write_state.revision_id()?;
        let machine = self.write_machine(write_state)?;
        let revision = state
            .nodes
            .get(write_state.leader)?
            .inspect(|documents| documents.revision_by_id(KIND, revision_id))?;
        let stored_by = write_state
            .stored_by
            .iter()
            .map(|peer| id(*peer))
            .collect::<Option<_>>()?;
        let receipt = machine.finish(&revision.ok()??, stored_by);
        let leader = state.nodes.get_mut(write_state.leader)?;
        leader
            .update(|documents| machine.commit_fleet_id(documents, &receipt))?
            .ok()?;
        write_state.phase = Phase::Finished(Some(revision_id));

        let committed_before: Vec<RevisionId> = state
            .acknowledged
            .iter()
            .take(write_state.acknowledged_before)
            .filter(|(_, is_committed)| *is_committed)
            .map(|(revision_id, _)| *revision_id)
            .collect();
        let descends_from_all = committed_before
            .iter()
            .all(|revision_id| write_state.ancestry.contains(revision_id));
        if receipt.committed && !descends_from_all {
            state.violation =
                Some("I4: a committed write does not descend from an earlier committed write");
        }
        state.acknowledged.push((revision_id, receipt.committed));
        Some(())
    }
}

/// If `later_term` is set, records it on the leader `node` and makes that leader step down.
fn step_down_for_later_term(
    state: &mut State,
    node: usize,
    later_term: Option<Term>,
) -> Option<()> {
    let Some(later) = later_term else {
        return Some(());
    };
    let leader = state.nodes.get_mut(node)?;
    leader
        .update(|documents| documents.raise_term(later))?
        .ok()?;
    leader.leader_term = None;
    Some(())
}

/// Restarts a node and abandons its writes. Pushes that the node has already sent may still arrive.
fn crash(state: &mut State, node: usize) -> Option<()> {
    let crashed = state.nodes.get_mut(node)?;
    crashed.leader_term = None;
    crashed.prepared_term = None;
    let abandoned = state
        .writes
        .iter_mut()
        .filter(|write_state| write_state.leader == node);
    for write_state in abandoned {
        write_state.phase = Phase::Finished(write_state.revision_id());
    }
    Some(())
}
