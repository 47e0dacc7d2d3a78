//! Drives the *succession* protocol, by which a node takes over from an unreachable leader. The node first asks each
//! peer which leader it can reach. If a quorum of nodes cannot reach any leader, the node requests their promises for a
//! new term.

use hafleet_cluster::machines::succession::{Succession, SuccessionAction, SuccessionOutcome};
use hafleet_model::NodeId;

use super::{Effect, NodeProcess, PendingCall, unexpected_response};
use crate::packet::{Reply, Request, Response};
use crate::plan::Millis;

const SUCCESSION_TIMEOUT: Millis = 1_000;

impl NodeProcess {
    pub(super) fn start_succession(&mut self) {
        let succession = Succession::begin(&self.id, &self.view);
        let peers = succession.peers();
        self.succession_attempts += 1;
        self.succession = Some(succession);
        if peers.is_empty() {
            self.finish_succession(SuccessionOutcome::NoQuorum);
        }
        for peer in peers {
            self.send_succession_request(peer, Request::ReachableLeader);
        }
    }

    fn send_succession_request(&mut self, peer: NodeId, request: Request) {
        if let Some(to) = super::index_of(&peer) {
            let pending = PendingCall::Succession {
                attempt: self.succession_attempts,
                peer,
            };
            self.call_peer(to, request, SUCCESSION_TIMEOUT, pending);
        }
    }

    /// Handles a peer's reply. Replies that belong to an earlier attempt are ignored.
    pub(super) fn on_succession_reply(&mut self, attempt: u64, peer: &NodeId, reply: Reply) {
        let injector = self.config.injector;
        let Some(succession) = self
            .succession
            .as_mut()
            .filter(|_| attempt == self.succession_attempts)
        else {
            return;
        };
        let action = match reply {
            // `Heads` is the request for a promise, so a successful response grants the promise.
            Ok(Response::Heads(heads)) => succession.on_promise(&self.documents, peer, Some(heads)),
            Ok(Response::ReachableLeader(leader)) => {
                succession.on_leader_response(peer, Ok(injector.reported_leader(leader)))
            }
            Ok(_) => succession.on_leader_response(peer, Err(unexpected_response())),
            // The succession has a term only once it requests promises, so the failed request was for a promise.
            Err(_) if succession.term().is_some() => {
                succession.on_promise(&self.documents, peer, None)
            }
            Err(error) => succession.on_leader_response(peer, Err(error)),
        };
        match action {
            SuccessionAction::Wait => {}
            SuccessionAction::RequestPromises(peers) => {
                match succession.start_vote(&self.documents) {
                    Ok(term) => {
                        for peer in peers {
                            self.send_succession_request(
                                peer,
                                Request::Heads {
                                    term,
                                    store_id: None,
                                },
                            );
                        }
                    }
                    Err(_) => self.finish_succession(SuccessionOutcome::NoQuorum),
                }
            }
            SuccessionAction::Finish(outcome) => self.finish_succession(outcome),
        }
    }

    fn finish_succession(&mut self, outcome: SuccessionOutcome) {
        self.succession = None;
        if let SuccessionOutcome::Elected(term) = outcome {
            self.log(|| format!("is elected in term {term}"));
            self.elected_term = Some(term);
            self.effects.push(Effect::Refresh);
        }
        // A failed attempt is retried on a later tick.
        self.membership.on_succession_finished(outcome);
    }

    pub(crate) fn has_reachable_leader(&self) -> bool {
        self.membership
            .reachable_leader()
            .is_ok_and(|leader| leader.is_some())
    }

    /// Gives up leadership before a graceful shutdown.
    pub(crate) fn hand_over(&mut self, now: Millis) {
        self.local_report.hand_over();
        self.refresh(now);
    }
}
