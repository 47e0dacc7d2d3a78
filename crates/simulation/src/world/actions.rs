//! Starts simulated nodes, and executes the faults and client requests that the run's plan lists. Each started process
//! gets a unique *epoch* number, so that events scheduled for that process cannot affect a later process.

use hafleet_model::DocumentKind;

use super::{Event, HANDOVER_DELAY, RESTART_DELAY, StepResult, TICK, World};
use crate::disk::DiskFaults;
use crate::flaw::FlawInjector;
use crate::machine::Machine;
use crate::node::{NodeProcess, ProcessConfig, WriteMode};
use crate::plan::{Action, LastNode, NetworkQuality};
use crate::rollouts::RolloutCommand;

impl World<'_> {
    /// Starts the process of `node`. Does nothing if the process is running, or if the plan lets the node join later.
    /// If the node's disk is hung, schedules the start for the end of the hang.
    pub(super) fn start(&mut self, node: usize) -> StepResult {
        if self.machines[node].process.is_some() {
            return Ok(());
        }
        // `self.fleet` is always `Some`, because it is parsed from a valid constant name.
        let Some(fleet) = self.fleet.clone() else {
            return Ok(());
        };
        let is_last = node + 1 == self.plan.nodes;
        if is_last && self.plan.late_join_at.is_some_and(|at| self.now() < at) {
            return Ok(());
        }
        let disk_hang_ends_at = self.machines[node].disk_hang_ends_at();
        if disk_hang_ends_at > self.now() {
            self.schedule_at(disk_hang_ends_at, Event::Start { node });
            return Ok(());
        }

        let mut rng = self.rng.split();
        if self.machines[node].has_lost_power() {
            self.machines[node].restore_power(&mut rng);
        }
        self.last_epoch += 1;
        let config = ProcessConfig {
            index: node,
            founders: self.plan.founders,
            is_replacement: self.plan.last_node == LastNode::Replacement && is_last,
            fleet,
            clock: self.machines[node].clock(self.started_at, &self.now),
            // The milliseconds after which the failure detector declares an unresponsive peer dead.
            detection_timeout: rng.between(4_500, 7_000),
            epoch: self.last_epoch,
            injector: FlawInjector(self.plan.flaw),
            has_revocation_list: self.machines[node].has_revocation_list,
            is_traced: self.is_traced,
        };
        let storage_result = self.machines[node].open_storage();
        let started = storage_result.and_then(|storage| NodeProcess::start(config, &storage));
        match started {
            Ok(Some(process)) => {
                let generation = process.generation;
                self.log(|| format!("n{node} is up, generation {generation}"));
                self.checker
                    .check_start(node, &process)
                    .map_err(|failure| self.violation(failure))?;
                let epoch = process.epoch();
                self.machines[node].process = Some(process);
                // Start the process's periodic timers, each at a random phase.
                for event in [
                    Event::Tick { node, epoch },
                    Event::Gossip { node, epoch },
                    Event::Publish { node, epoch },
                ] {
                    let delay = rng.between(1, TICK);
                    self.schedule_after(delay, event);
                }
                Ok(())
            }
            // This cannot happen: `None` means an invalid node ID, and all simulated IDs are valid.
            Ok(None) => Ok(()),
            Err(error)
                if self.machines[node].is_disk_full || self.machines[node].has_lost_power() =>
            {
                self.log(|| format!("n{node} cannot start: {error}"));
                self.schedule_after(RESTART_DELAY, Event::Start { node });
                Ok(())
            }
            // The disk works, so an earlier power failure must have damaged the store.
            Err(error) => {
                let message = format!("n{node} cannot start after a power failure: {error}");
                Err(self.violation(("store", message)))
            }
        }
    }

    pub(super) fn lose_power(&mut self, node: usize) {
        self.machines[node].lose_power();
    }

    pub(super) fn is_responsive(&self, node: usize) -> bool {
        let machine = &self.machines[node];
        machine.stalled_until.max(machine.disk_hang_ends_at()) <= self.now()
    }

    /// Returns the leader as `node` knows it, or `node` itself if it knows no leader.
    pub(super) fn forwarding_target(&self, node: usize) -> usize {
        let process = self.machines[node].process.as_ref();
        process.and_then(NodeProcess::leader).unwrap_or(node)
    }

    pub(super) fn apply_action(&mut self, index: usize) -> StepResult {
        let Some((_, action)) = self.plan.actions.get(index) else {
            return Ok(());
        };
        self.log(|| format!("-- {action}"));
        self.network.apply(action);
        match action {
            // `network.apply` has handled these above.
            Action::Partition { .. }
            | Action::Heal
            | Action::SetNetworkQuality(_)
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
            } => return self.send_write(*node, *kind, *is_forced),
            Action::Rollout { node, command } => return self.send_rollout_command(*node, command),
            // If `interrupted_write` is 0, power fails now. Otherwise, power fails during the nth disk write from now.
            Action::PowerLoss {
                node,
                interrupted_write: 0,
                ..
            } => self.lose_power(*node),
            Action::PowerLoss {
                node,
                interrupted_write,
                keeps_interrupted_write,
            } => self.machines[*node].set_disk_faults(DiskFaults {
                writes_until_power_loss: Some(*interrupted_write),
                keeps_interrupted_write: *keeps_interrupted_write,
                is_full: false,
            }),
            Action::Start { node } => return self.start(*node),
            Action::Leave { node } => return self.shut_down(*node),
            Action::Stall { node, millis } => {
                let until = self.now() + millis;
                self.machines[*node].stalled_until = until;
            }
            Action::StepClock { node, by_ms } => self.machines[*node].step_wall_clock(*by_ms),
            Action::FillDisk { node, is_full } => {
                self.machines[*node].is_disk_full = *is_full;
                // This call injects no other fault. It only passes the new `is_disk_full` to the simulated disk.
                self.machines[*node].set_disk_faults(DiskFaults::default());
            }
            Action::SendImplausibleTerm { node } => {
                let caller = (node + 1) % self.plan.nodes;
                return self.step(*node, |process| process.receive_implausible_term(caller));
            }
            Action::StoreImplausibleTerm { node } => return self.store_implausible_term(*node),
            Action::HangDisk { node, millis } => {
                let now = self.now();
                self.machines[*node].disk_hang = Some((now, now + millis));
            }
            Action::Discovery(action) => self.discovery_inputs.lock().apply(*action),
            Action::Membership(action) => return self.change_membership(*action),
            Action::Clone { node } => return self.clone_machine(*node),
            Action::SetAwsOutage {
                node,
                is_unreachable,
            } => {
                self.machines[*node].reaches_aws = !is_unreachable;
            }
        }
        Ok(())
    }

    /// Makes `node` reject all writes for good, unless the other voters are too few to do without it.
    fn store_implausible_term(&mut self, node: usize) -> StepResult {
        let voter_count = self.machines[node].process.as_ref().map_or(0, |process| {
            let view = &process.view;
            view.members
                .iter()
                .filter(|member| view.votes(member))
                .count()
        });
        if voter_count < 3 {
            return Ok(());
        }
        self.checker.allow_implausible_term(node);
        self.step(node, NodeProcess::store_implausible_term)
    }

    /// Sends a client's write to `node`, which forwards it to the leader.
    fn send_write(&mut self, node: usize, kind: DocumentKind, is_forced: bool) -> StepResult {
        let target = self.forwarding_target(node);
        if target != node && !self.network.is_connected(node, target) {
            return Ok(());
        }
        self.last_write_id += 1;
        let id = self.last_write_id;
        self.log(|| format!("write {id} goes to n{target}"));
        self.checker.record_write_start(id);
        if !self.is_responsive(target) {
            return Ok(());
        }
        let mut body = format!("body {id}");
        if kind == DocumentKind::Spec {
            body += &self.discovery_inputs.lock().spec_suffix();
        }
        let mode = match is_forced {
            true => WriteMode::Forced,
            false => WriteMode::Normal,
        };
        self.step(target, |process| {
            process.begin_write(id, kind, body, mode);
        })
    }

    /// Sends a client's rollout command to `node`, which forwards it to the leader.
    fn send_rollout_command(&mut self, node: usize, command: &RolloutCommand) -> StepResult {
        let target = self.forwarding_target(node);
        let is_reachable = target == node || self.network.is_connected(node, target);
        if !is_reachable || !self.is_responsive(target) {
            return Ok(());
        }
        self.last_write_id += 1;
        let id = self.last_write_id;
        let now = self.now();
        self.checker.record_write_start(id);
        if let Some(process) = self.machines[target].process.as_mut() {
            self.checker.rollouts.record_command(id, command, process);
        }
        self.step(target, |process| process.execute_command(id, command, now))
    }

    /// Stops the process of `node` gracefully.
    fn shut_down(&mut self, node: usize) -> StepResult {
        let now = self.now();
        let leader = self.machines[node]
            .process
            .as_ref()
            .filter(|process| process.is_leader());
        let leader_epoch = leader.map(NodeProcess::epoch);
        // A leader first transfers leadership, and exits after `HANDOVER_DELAY`.
        if let Some(epoch) = leader_epoch {
            self.schedule_after(HANDOVER_DELAY, Event::Leave { node, epoch });
            return self.step(node, |process| process.hand_over(now));
        }
        self.step(node, NodeProcess::leave)?;
        self.machines[node].process = None;
        Ok(())
    }

    fn isolate_leader(&mut self, drops_outgoing: bool, drops_incoming: bool) {
        let is_leader =
            |machine: &Machine| machine.process.as_ref().is_some_and(NodeProcess::is_leader);
        let Some(leader) = self.machines.iter().position(is_leader) else {
            return;
        };
        // `partition(from, to)` drops packets in one direction. Each argument is a bit mask of nodes.
        let leader_mask = 1 << leader;
        if drops_outgoing {
            self.network.partition(leader_mask, !leader_mask);
        }
        if drops_incoming {
            self.network.partition(!leader_mask, leader_mask);
        }
    }

    /// Ends all faults and starts every node that is down.
    pub(super) fn end_faults(&mut self) {
        self.log(|| "-- all faults end".to_owned());
        self.network.apply(&Action::Heal);
        self.network.apply(&Action::OpenPorts);
        self.interruption = None;
        self.network
            .apply(&Action::SetNetworkQuality(NetworkQuality::HEALTHY));
        for node in 0..self.plan.nodes {
            let machine = &mut self.machines[node];
            machine.is_disk_full = false;
            machine.reaches_aws = true;
            machine.stalled_until = 0;
            machine.disk_hang = None;
            if !machine.has_lost_power() {
                machine.set_disk_faults(DiskFaults::default());
            }
            self.schedule_after(1, Event::Start { node });
        }
    }
}
