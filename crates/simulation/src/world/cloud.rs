//! Executes the leaders' calls to the simulated Route 53 and EC2, and checks each change against invariant I21.
//!
//! Each DNS write renews the writer's *lease*. While one leader holds the lease, others need a quorum to make a change.
//! The checks determine the quorum from the actual state of the network, not from the leader's own view.

use std::collections::BTreeSet;

use super::{Event, MAX_CLOUD_LATENCY, MIN_CLOUD_LATENCY, StepResult, World};
use crate::checker::CheckResult;
use crate::node::index_of;
use crate::packet::{CloudReply, CloudRequest, QuorumContext};

const RESPONSE_LOSS_PERCENT: u64 = 10;

impl World<'_> {
    /// Executes `request` and schedules its reply, which may be lost. `epoch` identifies one run of the node's process.
    pub(super) fn call_cloud(
        &mut self,
        node: usize,
        epoch: u64,
        call_id: u64,
        request: CloudRequest,
    ) -> StepResult {
        let reply = match request {
            CloudRequest::Read => CloudReply::State {
                records: self.zone.records(),
                association: self.elastic_ip.association(),
            },
            CloudRequest::Change {
                changes,
                quorum_context,
            } => {
                let is_applied = self.zone.apply(&changes);
                let verb = if is_applied { "applies" } else { "rejects" };
                self.log(|| format!("Route 53 {verb} the batch of n{node}"));
                if is_applied {
                    let has_quorum = self.has_reached_quorum(node, quorum_context);
                    let now = self.now();
                    let checked = self.zone.check(&changes, has_quorum, now);
                    checked.map_err(|failure| self.violation(failure))?;
                }
                CloudReply::Empty
            }
            CloudRequest::Move {
                from,
                to,
                quorum_context,
            } => match self.elastic_ip.move_to(from, to) {
                Some(association) => {
                    self.log(|| format!("n{node} moves the Elastic IP to n{to}"));
                    self.check_move(node, quorum_context)
                        .map_err(|failure| self.violation(failure))?;
                    CloudReply::Moved {
                        from,
                        to: association,
                    }
                }
                None => CloudReply::Empty,
            },
        };

        if self.machines[node].reaches_aws && !self.rng.chance(RESPONSE_LOSS_PERCENT) {
            let delay = self.rng.between(MIN_CLOUD_LATENCY, MAX_CLOUD_LATENCY);
            let event = Event::CloudReply {
                node,
                epoch,
                call: call_id,
                reply,
            };
            self.schedule_after(delay, event);
        }
        Ok(())
    }

    /// Checks I21 after `node` has moved the Elastic IP. If another leader held the DNS lease, `node` needed a quorum.
    fn check_move(&self, node: usize, quorum_context: QuorumContext) -> CheckResult {
        let holder = self.zone.lease_holder(quorum_context.since, self.now());
        match holder.filter(|holder| index_of(holder) != Some(node)) {
            Some(holder) if !self.has_reached_quorum(node, quorum_context) => Err((
                "I21",
                format!("n{node} moves the Elastic IP without a quorum while {holder} renews DNS"),
            )),
            _ => Ok(()),
        }
    }

    /// Returns whether the network has connected `node` to a majority of the members at some time since
    /// `quorum_context.since`.
    fn has_reached_quorum(&self, node: usize, quorum_context: QuorumContext) -> bool {
        let unreachable = self.unreachable_from(node);
        let reached = (0..self.plan.nodes).filter(|peer| {
            *peer == node
                || !unreachable.contains(peer)
                || self.last_contact[node][*peer] >= quorum_context.since
        });
        reached.count() * 2 > quorum_context.members
    }

    /// Returns the nodes that are down, or partitioned from `node`.
    pub(super) fn unreachable_from(&self, node: usize) -> BTreeSet<usize> {
        let is_unreachable = |peer: &usize| {
            self.machines[*peer].process.is_none() || !self.network.is_connected(node, *peer)
        };
        (0..self.plan.nodes).filter(is_unreachable).collect()
    }
}
