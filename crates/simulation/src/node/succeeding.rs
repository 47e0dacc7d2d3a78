//! How a run takes over from a leader that is not heard.

use hafleet_cluster::machines::succession::{Next, Outcome, Succession};
use hafleet_model::NodeId;

use super::{Effect, Purpose, Run, nonsense};
use crate::packet::{Answer, Reply, Request};
use crate::plan::Millis;

/// How long each answer may take.
const DEADLINE: Millis = 1_000;

impl Run {
    /// Asks the others whom they hear lead.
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

    /// Asks one that is connected.
    fn ask_in_succession(&mut self, id: NodeId, request: Request) {
        if let Some(to) = super::index_of(&id) {
            let purpose = Purpose::Succession(self.attempts, id);
            self.ask(to, request, DEADLINE, purpose);
        }
    }

    /// An answer in the attempt `attempt`, which may be over.
    pub(super) fn succession_answered(&mut self, attempt: u64, id: &NodeId, reply: Reply) {
        let keeping = self.setting.keeping;
        let Some(succession) = self
            .succession
            .as_mut()
            .filter(|_| attempt == self.attempts)
        else {
            return;
        };
        let next = match reply {
            Ok(Answer::Heads(_)) => succession.promised(id, true),
            Ok(Answer::Leader(leader)) => succession.heard(id, Ok(keeping.heard(leader))),
            Ok(_) => succession.heard(id, Err(nonsense())),
            Err(_) if succession.term().is_some() => succession.promised(id, false),
            Err(error) => succession.heard(id, Err(error)),
        };
        match next {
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
        // The next tick is soon enough to try again.
        self.membership.succession_ended(outcome);
    }

    /// Whether it hears somebody lead, as far as it can tell.
    pub(crate) fn hears_leader(&self) -> bool {
        self.membership
            .leader_heard()
            .is_ok_and(|leader| leader.is_some())
    }

    /// Is about to stop, and leaves leading to another.
    pub(crate) fn hand_over(&mut self, now: Millis) {
        self.own.hand_over();
        self.look(now);
    }
}
