//! Drives the succession protocol, by which a node takes over from an unreachable leader.

use hafleet_cluster::machines::succession::{Next, Outcome, Succession};
use hafleet_model::NodeId;

use super::{Effect, Purpose, Run, nonsense};
use crate::packet::{Answer, Reply, Request};
use crate::plan::Millis;

const DEADLINE: Millis = 1_000;

impl Run {
    /// Starts a succession attempt by querying which leader each peer can reach.
    pub(super) fn ask_who_leads(&mut self) {
        let succession = Succession::begin(&self.id, &self.view);
        let peers = succession.peers();
        self.attempts += 1;
        self.succession = Some(succession);
        if peers.is_empty() {
            self.end_succession(Outcome::Missed);
        }
        for id in peers {
            self.ask_in_succession(id, Request::WhoLeads);
        }
    }

    fn ask_in_succession(&mut self, id: NodeId, request: Request) {
        if let Some(to) = super::index_of(&id) {
            let purpose = Purpose::Succession(self.attempts, id);
            self.ask(to, request, DEADLINE, purpose);
        }
    }

    /// Handles a peer's reply. Replies that belong to an earlier attempt are ignored.
    pub(super) fn succession_answered(&mut self, attempt: u64, id: &NodeId, reply: Reply) {
        let injector = self.setting.keeping;
        let Some(succession) = self
            .succession
            .as_mut()
            .filter(|_| attempt == self.attempts)
        else {
            return;
        };
        let action = match reply {
            Ok(Answer::Heads(_)) => succession.promised(id, true),
            Ok(Answer::Leader(leader)) => succession.heard(id, Ok(injector.heard(leader))),
            Ok(_) => succession.heard(id, Err(nonsense())),
            Err(_) if succession.term().is_some() => succession.promised(id, false),
            Err(error) => succession.heard(id, Err(error)),
        };
        match action {
            Next::Wait => {}
            Next::AskPromises(peers) => match succession.promise(&self.documents) {
                Ok(term) => {
                    for id in peers {
                        self.ask_in_succession(id, Request::Heads { term });
                    }
                }
                Err(_) => self.end_succession(Outcome::Missed),
            },
            Next::End(outcome) => self.end_succession(outcome),
        }
    }

    fn end_succession(&mut self, outcome: Outcome) {
        self.succession = None;
        if let Outcome::Elected(term) = outcome {
            self.note(|| format!("is elected in term {term}"));
            self.elected = Some(term);
            self.effects.push(Effect::Look);
        }
        // A failed attempt is retried on a later tick.
        self.membership.succession_ended(outcome);
    }

    pub(crate) fn hears_leader(&self) -> bool {
        self.membership
            .leader_heard()
            .is_ok_and(|leader| leader.is_some())
    }

    /// Gives up leadership before a graceful shutdown.
    pub(crate) fn hand_over(&mut self, now: Millis) {
        self.own.hand_over();
        self.look(now);
    }
}
