//! Executes each [`Step`] by driving the production state machines as an agent would.

use std::collections::{BTreeMap, BTreeSet};

use hafleet_cluster::machines::repair::take_in;
use hafleet_cluster::machines::succession::{Next, Outcome, Succession};
use hafleet_cluster::machines::write::{self, Push, Pushed};
use hafleet_cluster::machines::{AskError, Documents, PushOutcome, Refusal, handlers};
use hafleet_model::{Stamp, Term};

use crate::model::{Fleet, Step};
use crate::node::{KIND, Node, fleet, id, index_of};
use crate::state::{Bid, Phase, State, Writing};

impl Fleet {
    /// Applies `step` to `state`. Returns `None` if the step is not possible.
    pub(crate) fn take(&self, state: &mut State, step: Step) -> Option<()> {
        match step {
            Step::Claim(node) => self.claim(state, node),
            Step::Stand { node, peer } => self.stand(state, node, peer),
            Step::Vote { bid: election, is_heard: is_reply_delivered } => self.vote(state, election, is_reply_delivered),
            Step::Begin(leader) => self.begin(state, leader),
            Step::Ask {
                write,
                peer,
                is_heard: is_reply_delivered,
            } => self.ask(state, write, peer, is_reply_delivered),
            Step::Hear(write) => self.hear(state, write),
            Step::Hand {
                write,
                peer,
                is_heard: is_reply_delivered,
            } => self.hand(state, write, peer, is_reply_delivered),
            Step::Tell(write) => self.tell(state, write),
            Step::Repair(node, peer) => {
                let other = state.nodes.get(peer)?.clone();
                state.nodes.get_mut(node)?.repair(node, peer, &other)
            }
            Step::Crash(node) => {
                state.crashes += 1;
                forget(state, node)
            }
        }
    }

    fn claim(&self, state: &mut State, node: usize) -> Option<()> {
        let local_term = state.nodes.get(node)?.highest_term();
        let highest_term = match self.shares_terms {
            true => local_term,
            false => state.nodes.iter().map(Node::highest_term).max()?,
        };
        let term = highest_term.next();
        let node = state.nodes.get_mut(node)?;
        node.act(|documents| documents.raise_term(term))?.ok()?;
        node.leads = Some(term);
        state.claims += 1;
        Some(())
    }

    fn stand(&self, state: &mut State, candidate: usize, peer: usize) -> Option<()> {
        let peers = (0..self.bounds.nodes).filter(|node| *node != candidate);
        let view = fleet(candidate, None, peers.map(|node| (node, None)))?;
        let mut machine = Succession::begin(&id(candidate)?, &view);
        let Next::AskPromises(_) = machine.heard(&id(peer)?, Ok(None)) else {
            return None;
        };
        let node = state.nodes.get_mut(candidate)?;
        let term = node.act(|documents| machine.promise(documents))?.ok()?;
        state.bids.push(Bid {
            machine,
            by: candidate,
            peer,
            term,
            is_open: true,
            is_elected: false,
        });
        Some(())
    }

    fn vote(&self, state: &mut State, index: usize, is_reply_delivered: bool) -> Option<()> {
        let mut election = state.bids.get(index)?.clone();
        let (leader, term) = (id(election.by)?, election.term);
        let voter = state.nodes.get_mut(election.peer)?;
        let has_promised = voter.act(|documents| match self.keeps_promises {
            true => handlers::heads(documents, &leader, term).is_ok(),
            false => true,
        })?;
        let action = election.machine.promised(&id(election.peer)?, has_promised);
        let candidate = state.nodes.get_mut(election.by)?;
        // A promise is void once the candidate knows a later term.
        let is_latest = candidate.highest_term() == term;
        election.is_open = false;
        election.is_elected = is_reply_delivered && is_latest && action == Next::End(Outcome::Elected(term));
        if election.is_elected {
            candidate.leads = Some(term);
            let mut winners = state.bids.iter().filter(|other| other.is_elected);
            if winners.any(|other| other.term == term) {
                state.broken = Some("I2: two nodes were elected in the same term");
            }
        }
        *state.bids.get_mut(index)? = election;
        Some(())
    }

    fn begin(&self, state: &mut State, leader_index: usize) -> Option<()> {
        let leader = state.nodes.get(leader_index)?;
        let write_state = Writing {
            number: state.writings.len(),
            by: leader_index,
            term: leader.leads?,
            phase: Phase::Asking,
            asked: BTreeSet::new(),
            heads: BTreeMap::new(),
            ancestry: Vec::new(),
            handed: BTreeSet::new(),
            stored: BTreeSet::new(),
            begun: state.acknowledged.len(),
        };
        let (_, step) = write_state.machine(self.bounds.nodes, leader.ready)?;
        let write = state.writings.len();
        state.writings.push(write_state);
        self.go_on(state, write, step)
    }

    fn ask(&self, state: &mut State, write: usize, peer: usize, is_reply_delivered: bool) -> Option<()> {
        let write_state = state.writings.get_mut(write)?;
        let (leader, term) = (id(write_state.by)?, write_state.term);
        let peer_node = state.nodes.get_mut(peer)?;
        let heads = peer_node.act(|documents| match self.keeps_promises {
            true => handlers::heads(documents, &leader, term),
            false => Ok(documents.heads()),
        })?;
        let heads = match heads {
            Ok(heads) => Ok(heads
                .into_iter()
                .find(|(kind, _)| *kind == KIND)
                .map(|(_, revision_id)| revision_id)),
            Err(Refusal::LaterTerm(later)) => Err(later),
            Err(_) => return None,
        };
        write_state.asked.insert(peer);
        if is_reply_delivered {
            write_state.heads.insert(peer, heads);
        }
        Some(())
    }

    fn hear(&self, state: &mut State, write: usize) -> Option<()> {
        let write_state = state.writings.get(write)?;
        let (machine, _) = write_state.machine(self.bounds.nodes, None)?;
        let responses = write_state.answers()?;
        let leader = state.nodes.get(write_state.by)?;
        let step = leader.look(|documents| machine.heard(documents, &responses))?;
        self.go_on(state, write, step)
    }

    fn go_on(&self, state: &mut State, write: usize, step: write::Step) -> Option<()> {
        let leader_index = state.writings.get(write)?.by;
        match step {
            write::Step::AskHeads { .. } => Some(()),
            write::Step::Fetch { from } => {
                let holder = state.nodes.get(index_of(&from)?)?;
                let fetched = holder.look(|documents| handlers::fetch(documents, KIND, None))?;
                let (document, ancestry) = fetched.ok()?;
                let leader = state.nodes.get_mut(leader_index)?;
                let adopted = leader.act(|documents| take_in(documents, document, &ancestry))?;
                let (machine, _) = state
                    .writings
                    .get(write)?
                    .machine(self.bounds.nodes, None)?;
                self.go_on(state, write, machine.fetched(adopted))
            }
            write::Step::Refuse { learned: later_term, .. } => {
                state.writings.get_mut(write)?.phase = Phase::Over(None);
                learn(state, leader_index, later_term)
            }
            write::Step::Append => self.append(state, write),
        }
    }

    fn append(&self, state: &mut State, write: usize) -> Option<()> {
        let write_state = state.writings.get_mut(write)?;
        let (machine, _) = write_state.machine(self.bounds.nodes, None)?;
        let leader = state.nodes.get_mut(write_state.by)?;
        leader.ready = Some(write_state.term);
        let leader_term = leader.leads;
        // Real leaders draw distinct random origins; deriving the value from the term keeps the model deterministic.
        let entropy = u128::from(write_state.term.0) << 64;
        let appended = leader.act(|documents| {
            let document = machine
                .append(documents, entropy, |term| leader_term == Some(term))
                .ok()?;
            Some((document.stamp(), documents.ancestry(KIND, document.stamp())))
        })?;
        match appended {
            Some((revision_id, ancestry)) => {
                write_state.phase = Phase::Handing(revision_id);
                write_state.ancestry = ancestry;
            }
            None => {
                write_state.phase = Phase::Over(None);
                // The leader has promised a later term to another node, and must claim a higher one to lead again.
                if leader
                    .leads
                    .is_some_and(|term| term < leader.highest_term())
                {
                    leader.leads = None;
                }
            }
        }
        Some(())
    }

    fn hand(&self, state: &mut State, write: usize, peer: usize, is_reply_delivered: bool) -> Option<()> {
        let write_state = state.writings.get_mut(write)?;
        let (leader_index, revision_id) = (write_state.by, write_state.stamp()?);
        let revision = state
            .nodes
            .get(leader_index)?
            .look(|documents| documents.stamped(KIND, revision_id))?;
        let document = revision.ok()??;
        let origin = state.nodes.get(leader_index)?.look(Documents::origin)?;
        let mut push = Push::new(write_state.ancestry.clone().into());
        let peer_node = state.nodes.get_mut(peer)?;
        let term = match self.keeps_promises {
            true => write_state.term,
            false => write_state.term.max(peer_node.highest_term()),
        };
        let leader = id(leader_index)?;
        let stored = peer_node.act(|documents| {
            let leader = handlers::Leader {
                id: &leader,
                term,
                origin,
            };
            handlers::store(documents, leader, document, push.ancestry())
        })?;
        write_state.handed.insert(peer);
        let response = match stored {
            Ok(outcome) => Ok(PushOutcome::from(outcome)),
            Err(Refusal::LaterTerm(later)) => Err(AskError::LaterTerm(later)),
            Err(_) => return None,
        };
        match push.answered(&response) {
            _ if !is_reply_delivered => Some(()),
            Pushed::Stored => {
                write_state.stored.insert(peer);
                Some(())
            }
            Pushed::NotStored { learned: later_term } => learn(state, leader_index, later_term),
            // A retry is impossible, because the first push already carried the whole ancestry.
            Pushed::Again => None,
        }
    }

    fn tell(&self, state: &mut State, write: usize) -> Option<()> {
        let write_state = state.writings.get_mut(write)?;
        let revision_id = write_state.stamp()?;
        let (machine, _) = write_state.machine(self.bounds.nodes, None)?;
        let revision = state
            .nodes
            .get(write_state.by)?
            .look(|documents| documents.stamped(KIND, revision_id))?;
        let stored_by = write_state
            .stored
            .iter()
            .map(|peer| id(*peer))
            .collect::<Option<_>>()?;
        let receipt = machine.pushed(&revision.ok()??, &*write_state.view(self.bounds.nodes)?, stored_by);
        let leader = state.nodes.get_mut(write_state.by)?;
        leader
            .act(|documents| machine.settle_origin(documents, &receipt))?
            .ok()?;
        write_state.phase = Phase::Over(Some(revision_id));
        let committed_before: Vec<Stamp> = state
            .acknowledged
            .iter()
            .take(write_state.begun)
            .filter(|(_, is_committed)| *is_committed)
            .map(|(revision_id, _)| *revision_id)
            .collect();
        if receipt.committed && !committed_before.iter().all(|revision_id| write_state.ancestry.contains(revision_id)) {
            state.broken =
                Some("I4: a committed write does not descend from an earlier committed write");
        }
        state.acknowledged.push((revision_id, receipt.committed));
        Some(())
    }
}

/// Makes a leader that has learned of a later term step down until its next claim.
fn learn(state: &mut State, node: usize, later_term: Option<Term>) -> Option<()> {
    let Some(later) = later_term else {
        return Some(());
    };
    let leader = state.nodes.get_mut(node)?;
    leader.act(|documents| documents.raise_term(later))?.ok()?;
    leader.leads = None;
    Some(())
}

/// Restarts a node, which abandons its writes. Pushes that it has sent may still arrive.
fn forget(state: &mut State, node: usize) -> Option<()> {
    let crashed = state.nodes.get_mut(node)?;
    crashed.leads = None;
    crashed.ready = None;
    let abandoned = state
        .writings
        .iter_mut()
        .filter(|write_state| write_state.by == node);
    for write_state in abandoned {
        write_state.phase = Phase::Over(write_state.stamp());
    }
    Some(())
}
