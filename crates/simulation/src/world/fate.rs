//! Starts nodes and applies the plan's faults and client requests.

use super::{Event, HANDOVER, RESTART, Step, TICK, World};
use crate::disk::Trouble;
use crate::flaw::Keeping;
use crate::machine::Machine;
use crate::node::{Run, Setting};
use crate::plan::{Action, Last, Weather};

impl World<'_> {
    pub(super) fn start(&mut self, node: usize) -> Step {
        if self.machines[node].run.is_some() {
            return Ok(());
        }
        let Some(fleet) = self.fleet.clone() else {
            return Ok(());
        };
        let is_last = node + 1 == self.plan.nodes;
        if is_last && self.plan.newcomer.is_some_and(|at| self.now() < at) {
            return Ok(());
        }
        let hangs_until = self.machines[node].hangs_until();
        if hangs_until > self.now() {
            self.at(hangs_until, Event::Start(node));
            return Ok(());
        }
        let mut rng = self.rng.split();
        if self.machines[node].is_dead() {
            self.machines[node].revive(&mut rng);
        }
        self.epochs += 1;
        let config = Setting {
            index: node,
            nodes: self.plan.nodes,
            is_new: self.plan.last == Last::New && node + 1 == self.plan.nodes,
            fleet,
            clock: self.machines[node].clock(self.begun, &self.now),
            detection: rng.between(4_500, 7_000),
            epoch: self.epochs,
            keeping: Keeping(self.plan.flaw),
            knows_outcast: self.machines[node].knows_outcast,
            is_traced: self.is_traced,
        };
        let storage_result = self.machines[node].open();
        let started = storage_result.and_then(|storage| Run::start(config, &storage));
        match started {
            Ok(Some(process)) => {
                let generation = process.generation;
                self.tell(|| format!("n{node} is up, generation {generation}"));
                self.witness
                    .started(node, &process)
                    .map_err(|failure| self.broken(failure))?;
                let epoch = process.epoch();
                self.machines[node].run = Some(process);
                for event in [
                    Event::Tick(node, epoch),
                    Event::Gossip(node, epoch),
                    Event::Publish(node, epoch),
                ] {
                    let delay = rng.between(1, TICK);
                    self.after(delay, event);
                }
                Ok(())
            }
            Ok(None) => Ok(()),
            Err(error) if self.machines[node].is_full || self.machines[node].is_dead() => {
                self.tell(|| format!("n{node} cannot start: {error}"));
                self.after(RESTART, Event::Start(node));
                Ok(())
            }
            Err(error) => {
                let message = format!("n{node} cannot start after a power failure: {error}");
                Err(self.broken(("store", message)))
            }
        }
    }

    pub(super) fn lose_power(&mut self, node: usize) {
        self.machines[node].lose_power();
    }

    /// Returns whether `node` is neither stalled nor blocked on its disk.
    fn is_awake(&self, node: usize) -> bool {
        let machine = &self.machines[node];
        machine.stalled_until.max(machine.hangs_until()) <= self.now()
    }

    pub(super) fn act(&mut self, index: usize) -> Step {
        let Some((_, action)) = self.plan.actions.get(index) else {
            return Ok(());
        };
        self.tell(|| format!("-- {action}"));
        self.network.act(action);
        match action {
            Action::Cut { .. }
            | Action::Mend
            | Action::Weather(_)
            | Action::ClosePorts { .. }
            | Action::OpenPorts => {}
            Action::IsolateLeader {
                drops_outgoing,
                drops_incoming,
            } => self.isolate_leader(*drops_outgoing, *drops_incoming),
            Action::Write {
                node,
                kind,
                is_forced,
            } => {
                let known_leader = self.machines[*node].run.as_ref().and_then(Run::leader);
                let to = known_leader.unwrap_or(*node);
                if to != *node && !self.network.carries(*node, to) {
                    return Ok(());
                }
                self.writes += 1;
                let id = self.writes;
                self.tell(|| format!("write {id} goes to n{to}"));
                self.witness.begin(id);
                if !self.is_awake(to) {
                    return Ok(());
                }
                let body = format!("body {id}");
                return self.step(to, |process| process.begin_write(id, *kind, body, *is_forced));
            }
            Action::Ask { node, wish: command } => {
                let known_leader = self.machines[*node].run.as_ref().and_then(Run::leader);
                let to = known_leader.unwrap_or(*node);
                let is_reachable = to == *node || self.network.carries(*node, to);
                if !is_reachable || !self.is_awake(to) {
                    return Ok(());
                }
                self.writes += 1;
                let (id, now) = (self.writes, self.now());
                self.witness.begin(id);
                if let Some(process) = self.machines[to].run.as_mut() {
                    self.witness.trials.asked(id, command, process);
                }
                return self.step(to, |process| process.ask_for(id, command, now));
            }
            Action::PowerLoss { node, write: 0, .. } => self.lose_power(*node),
            Action::PowerLoss {
                node,
                write,
                is_kept,
            } => self.machines[*node].set_trouble(Trouble {
                power_fails_in: Some(*write),
                is_last_kept: *is_kept,
                is_full: false,
            }),
            Action::Start { node } => return self.start(*node),
            Action::Leave { node } => {
                let now = self.now();
                let leader = self.machines[*node]
                    .run
                    .as_ref()
                    .filter(|process| process.is_leader());
                let epoch = leader.map(Run::epoch);
                if let Some(epoch) = epoch {
                    self.after(HANDOVER, Event::Leave(*node, epoch));
                    return self.step(*node, |process| process.hand_over(now));
                }
                self.step(*node, Run::leave)?;
                self.machines[*node].run = None;
            }
            Action::Stall { node, millis } => {
                let until = self.now() + millis;
                self.machines[*node].stalled_until = until;
            }
            Action::SetClock { node, by_ms } => self.machines[*node].set_clock(*by_ms),
            Action::FillDisk { node, is_full } => {
                self.machines[*node].is_full = *is_full;
                self.machines[*node].set_trouble(Trouble::default());
            }
            Action::FarCall { node } => {
                let caller = (node + 1) % self.plan.nodes;
                return self.step(*node, |process| process.hear_far_term(caller));
            }
            Action::FarTerm { node } => {
                self.witness.has_far_term(*node);
                return self.step(*node, Run::take_far_term);
            }
            Action::HangDisk { node, millis } => {
                let now = self.now();
                self.machines[*node].disk_hangs = Some((now, now + millis));
            }
            Action::Clone { node } => return self.clone_machine(*node),
            Action::CutRoute53 { node, is_cut } => {
                self.machines[*node].reaches_route53 = !is_cut;
            }
        }
        Ok(())
    }

    fn isolate_leader(&mut self, drops_outgoing: bool, drops_incoming: bool) {
        let is_leader = |machine: &Machine| machine.run.as_ref().is_some_and(Run::is_leader);
        let Some(leader) = self.machines.iter().position(is_leader) else {
            return;
        };
        let leader = 1 << leader;
        if drops_outgoing {
            self.network.cut(leader, !leader);
        }
        if drops_incoming {
            self.network.cut(!leader, leader);
        }
    }

    /// Ends all faults and starts every node that is down.
    pub(super) fn calm(&mut self) {
        self.tell(|| "-- all faults end".to_owned());
        self.network.act(&Action::Mend);
        self.network.act(&Action::OpenPorts);
        self.network.act(&Action::Weather(Weather::FAIR));
        for node in 0..self.plan.nodes {
            let machine = &mut self.machines[node];
            machine.is_full = false;
            machine.reaches_route53 = true;
            machine.stalled_until = 0;
            machine.disk_hangs = None;
            if !machine.is_dead() {
                machine.set_trouble(Trouble::default());
            }
            self.after(1, Event::Start(node));
        }
    }
}
