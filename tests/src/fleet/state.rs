//! Observes a fleet as a user does, through `hafleet status` and HTTP requests.

use std::collections::BTreeSet;

use hafleet_api::v1::{self, apply_status::State, node_status::Liveness};

use super::{FLEET_TIMEOUT, Fleet};
use crate::deadline::wait_for;
use crate::request::{HttpResponse, RESPONSE_TIMEOUT, RequestError, http_get_from};
use crate::spec::MARKER_HEADER;

impl Fleet {
    /// Waits until all nodes with a running agent agree on a leader, and returns the leader's node number.
    pub fn wait_leader(&self) -> usize {
        let running: Vec<_> = self
            .node_numbers()
            .into_iter()
            .filter(|number| self.node(*number).is_agent_running())
            .collect();
        self.wait_leader_among(&running)
    }

    /// Waits until the nodes in `numbers` agree that one of them is the leader, and returns the leader's node number.
    pub fn wait_leader_among(&self, numbers: &[usize]) -> usize {
        wait_for("nodes agree on a leader", FLEET_TIMEOUT, || {
            let leaders = numbers
                .iter()
                .map(|number| Ok(leadership(&self.status_of(*number)?)));
            let leaders: Vec<_> = leaders.collect::<Result<_, String>>()?;
            let agreed = leaders.windows(2).all(|pair| pair[0] == pair[1]);
            let leader = numbers
                .iter()
                .find(|number| self.node(**number).id() == leaders[0].leader_id);
            match leader {
                Some(&leader) if agreed => Ok(leader),
                _ => Err(format!("nodes {numbers:?} report {leaders:?}")),
            }
        })
    }

    pub fn wait_follower(&self) -> usize {
        let leader = self.wait_leader();
        self.node_numbers()
            .into_iter()
            .find(|number| *number != leader)
            .expect("fleet should have a follower")
    }

    /// Returns the fleet status as the agent of node `number` sees it.
    ///
    /// # Errors
    /// Fails if the agent does not respond.
    pub fn status_of(&self, number: usize) -> Result<v1::FleetStatus, String> {
        self.client_for(number).status()
    }

    /// Returns the latest spec revision on node `number`, or an empty string if there is none yet.
    pub fn spec_revision(&self, number: usize) -> String {
        let status = self
            .status_of(number)
            .expect("node should report its status");
        status.spec.map(|info| info.revision).unwrap_or_default()
    }

    /// Waits until every agent sees all nodes as live and all agree on a leader.
    pub fn wait_formed(&self) {
        wait_for("the fleet forms", FLEET_TIMEOUT, || {
            let statuses = self
                .node_numbers()
                .into_iter()
                .map(|number| self.status_of(number));
            let statuses: Vec<_> = statuses.collect::<Result<_, _>>()?;
            let live_count = |status: &v1::FleetStatus| {
                status
                    .nodes
                    .iter()
                    .filter(|node| node.liveness() == Liveness::Live)
                    .count()
            };
            let leader = leadership(&statuses[0]);
            let is_formed = statuses.iter().all(|status| {
                live_count(status) == self.nodes.len() && leadership(status) == leader
            });
            (is_formed && !leader.leader_id.is_empty())
                .then_some(())
                .ok_or_else(|| format!("{statuses:#?}"))
        });
    }

    /// Waits until each node in `numbers` reports that exactly these nodes are the members, and that all are live and
    /// vote. The fleet must have a spec.
    pub fn wait_voters(&self, numbers: &[usize]) {
        let expected: BTreeSet<_> = numbers.iter().map(|n| self.node(*n).id()).collect();
        wait_for("the nodes are the voters", 2 * FLEET_TIMEOUT, || {
            let statuses = numbers.iter().map(|number| self.status_of(*number));
            let statuses: Vec<_> = statuses.collect::<Result<_, _>>()?;
            // An agent of 0.5.0 does not report `votes`. As the leader, it neither updates nor drops the list of voters.
            let mut nodes = statuses.iter().flat_map(|status| &status.nodes);
            let has_old_agent = nodes.any(|node| node.votes.is_none());
            statuses.iter().try_for_each(|status| {
                let members: BTreeSet<_> = status.nodes.iter().map(|node| &*node.id).collect();
                let votes = |node: &v1::NodeStatus| {
                    let is_admitted = !node.removed && !node.new;
                    node.liveness() == Liveness::Live
                        && is_admitted
                        && (has_old_agent || node.votes())
                };
                let is_settled = members == expected && status.nodes.iter().all(votes);
                let is_settled = is_settled && (has_old_agent || status.voters_listed);
                is_settled.then_some(()).ok_or(format!("{status:#?}"))
            })
        });
    }

    /// Waits until every node has applied `revision` to its HAProxy.
    pub fn wait_converged(&self, revision: &str) {
        self.wait_applied(&self.node_numbers(), revision);
    }

    /// Waits until each node in `numbers` reports that its HAProxy runs `revision`.
    pub fn wait_applied(&self, numbers: &[usize], revision: &str) {
        for number in numbers {
            self.wait_apply_status(*number, |apply| {
                apply.state() == State::Applied && apply.revision == revision
            });
        }
    }

    /// Waits until the apply status of node `number` satisfies `condition`. Queries that node's own agent.
    pub fn wait_apply_status(
        &self,
        number: usize,
        condition: impl Fn(&v1::ApplyStatus) -> bool,
    ) -> v1::ApplyStatus {
        wait_for(
            "the node reports the expected apply status",
            FLEET_TIMEOUT,
            || {
                let status = self.status_of(number)?;
                let local_node = status
                    .nodes
                    .iter()
                    .find(|node| node.id == self.node(number).id());
                let apply = local_node
                    .and_then(|node| node.apply.clone())
                    .unwrap_or_default();
                if condition(&apply) {
                    Ok(apply)
                } else {
                    Err(format!("{status:#?}"))
                }
            },
        )
    }

    /// Sends `GET /` to the HAProxy of node `number`.
    ///
    /// # Errors
    /// Fails unless a complete 200 response arrives within [`RESPONSE_TIMEOUT`].
    pub fn http_get(&self, number: usize) -> Result<HttpResponse, RequestError> {
        http_get_from(
            &self.outside,
            self.node(number).traffic_address(),
            RESPONSE_TIMEOUT,
        )
    }

    /// Waits until every node's responses have `marker` in the [`MARKER_HEADER`]. A spec from [`Fleet::spec`] sets that
    /// header, so the marker shows which spec a node serves.
    pub fn wait_served(&self, marker: &str) {
        self.wait_served_by(&self.node_numbers(), marker);
    }

    pub fn wait_served_by(&self, numbers: &[usize], marker: &str) {
        for number in numbers {
            wait_for("the node serves the spec", FLEET_TIMEOUT, || {
                match self.http_get(*number) {
                    Ok(response) if response.header(MARKER_HEADER) == Some(marker) => Ok(()),
                    other => Err(format!("node {number}: {other:?}")),
                }
            });
        }
    }

    #[track_caller]
    pub fn assert_serves(&self, number: usize, marker: &str) {
        let response = self.http_get(number);
        let served = response
            .as_ref()
            .ok()
            .and_then(|response| response.header(MARKER_HEADER));
        assert_eq!(served, Some(marker), "node {number}: {response:?}");
    }
}

#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Leadership {
    /// Empty if the agent knows no leader.
    pub(crate) leader_id: String,
    term: u64,
}

pub(crate) fn leadership(status: &v1::FleetStatus) -> Leadership {
    let leadership = status.leadership.clone().unwrap_or_default();
    Leadership {
        leader_id: leadership.leader,
        term: leadership.term,
    }
}
