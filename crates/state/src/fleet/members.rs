//! Fleet membership, and the routing of calls to other members.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::{BoxFuture, join_all};
use hafleet_api::Failure;
use hafleet_api::relay::{CallDestination, NodeLocator};
use hafleet_cluster::{LinkState, Member, Role, View};
use hafleet_model::NodeId;

use super::Fleet;
use crate::peers;
use crate::write_result::describe_role;

/// How long the direct link to a live node must be down before calls are relayed through other nodes.
const RELAY_AFTER: Duration = Duration::from_secs(3);
/// The maximum number of relay nodes to try when the direct link is down.
const MAX_RELAYS: usize = 3;

impl Fleet {
    pub fn view(&self) -> Arc<View> {
        Arc::clone(&self.cluster.view().borrow())
    }

    pub fn require_leader(&self) -> Result<(), Failure> {
        match &self.view().leadership.role {
            Role::Leader(_) => Ok(()),
            role => Err(Failure::NoLeader {
                reason: describe_role(role),
            }),
        }
    }

    pub fn is_member(&self, node: &NodeId) -> bool {
        self.view().member(node).is_some()
    }

    pub fn live_peers(&self) -> Vec<NodeId> {
        let view = self.view();
        view.live_peers()
            .map(|member| member.report.id.clone())
            .collect()
    }

    /// Runs `query` concurrently for all live peers. Appends the returned items to `results`, and returns the errors.
    pub async fn query_peers<T, A: Future<Output = Result<Vec<T>, String>>>(
        &self,
        query: impl Fn(NodeId) -> A,
        results: &mut Vec<T>,
    ) -> Vec<String> {
        let mut errors = Vec::new();
        for response in join_all(self.live_peers().into_iter().map(query)).await {
            match response {
                Ok(items) => results.extend(items),
                Err(error) => errors.push(error),
            }
        }
        errors
    }

    /// Returns the live peers except *witnesses*, which count toward the quorum but run no HAProxy.
    pub fn live_peers_with_haproxy(&self) -> Vec<NodeId> {
        let view = self.view();
        let peers = view.live_peers();
        let peers = peers.filter(|member| !member.report.is_witness);
        peers.map(|member| member.report.id.clone()).collect()
    }

    /// Returns the route for a call to `node`: local, direct, or relayed through peers if the direct link is down.
    fn destination(&self, node: &NodeId) -> Result<CallDestination, Failure> {
        if *node == self.node {
            return Ok(CallDestination::Local);
        }
        let view = self.view();
        // A node that has just crashed also looks live with a broken link, and no relay could reach it. Calls are
        // therefore relayed only after `RELAY_AFTER`.
        let needs_relay = |member: &Member| {
            member
                .unreachable_for()
                .is_some_and(|downtime| downtime > RELAY_AFTER)
        };
        if view.member(node).is_some_and(needs_relay) {
            let peers = view.live_peers().filter(|member| !needs_relay(member));
            let peers = peers.filter(|member| member.link == Some(LinkState::Connected));
            let relays = peers.filter_map(|member| self.cluster.channel(&member.report.id).ok());
            return Ok(CallDestination::Indirect(
                node.clone(),
                relays.take(MAX_RELAYS).collect(),
            ));
        }
        let channel = peers::channel(&self.cluster, node)?;
        Ok(CallDestination::Direct(node.clone(), channel))
    }
}

impl NodeLocator for Fleet {
    fn leader(&self) -> Result<CallDestination, Failure> {
        let leadership = self.view().leadership.clone();
        match &leadership.leader {
            Some(leader) => self.destination(leader),
            None => Err(Failure::NoLeader {
                reason: describe_role(&leadership.role),
            }),
        }
    }

    fn locate(&self, node: &NodeId) -> Result<CallDestination, Failure> {
        if !self.is_member(node) {
            return Err(Failure::UnknownNode(node.clone()));
        }
        self.destination(node)
    }

    fn ready_to_lead(&self) -> BoxFuture<'_, ()> {
        Box::pin(self.cluster.catch_up())
    }
}
