//! The members of the fleet, and the routes of calls to them.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use hafleet_api::Failure;
use hafleet_api::relay::{Place, Route};
use hafleet_cluster::{LinkState, Member, Role, View};
use hafleet_model::NodeId;

use super::Fleet;
use crate::peers;
use crate::write_result::describe_role;

/// For how long a live node must not have answered before calls go round.
const CUT_FOR: Duration = Duration::from_secs(3);
/// By how many others a call is tried where a path is cut.
const MAX_WAYS: usize = 3;

impl Fleet {
    /// Returns the current members and leadership.
    pub fn view(&self) -> Arc<View> {
        Arc::clone(&self.cluster.view().borrow())
    }

    /// Fails unless this node is the leader.
    pub fn expect_leader(&self) -> Result<(), Failure> {
        match &self.view().leadership.role {
            Role::Leader(_) => Ok(()),
            role => Err(Failure::NoLeader {
                reason: describe_role(role),
            }),
        }
    }

    /// Returns whether `node` is a member.
    pub fn is_known(&self, node: &NodeId) -> bool {
        self.view().member(node).is_some()
    }

    /// The live nodes but this one.
    pub fn others(&self) -> Vec<NodeId> {
        let view = self.view();
        view.live_peers()
            .map(|member| member.report.id.clone())
            .collect()
    }

    /// Adds to `known` what all other live nodes answer. Returns why some do not, in words.
    pub async fn ask_others<T, A: Future<Output = Result<Vec<T>, String>>>(
        &self,
        ask: impl Fn(NodeId) -> A,
        known: &mut Vec<T>,
    ) -> Vec<String> {
        let mut missing = Vec::new();
        for answer in join_all(self.others().into_iter().map(ask)).await {
            match answer {
                Ok(more) => known.extend(more),
                Err(why) => missing.push(why),
            }
        }
        missing
    }

    /// The live nodes but this one that run an HAProxy.
    pub fn others_with_haproxy(&self) -> Vec<NodeId> {
        let view = self.view();
        let others = view.live_peers();
        let others = others.filter(|member| !member.report.is_witness);
        others.map(|member| member.report.id.clone()).collect()
    }

    fn place(&self, node: &NodeId) -> Result<Place, Failure> {
        if *node == self.node {
            return Ok(Place::Here);
        }
        let view = self.view();
        // Whoever has just died is suspect for a moment, too.
        let is_cut_off = |member: &Member| member.cut_off_for().is_some_and(|cut| cut > CUT_FOR);
        if view.member(node).is_some_and(is_cut_off) {
            let peers = view.live_peers().filter(|member| !is_cut_off(member));
            let peers = peers.filter(|member| member.link == Some(LinkState::Connected));
            let ways = peers.filter_map(|member| self.cluster.channel(&member.report.id).ok());
            return Ok(Place::Around(node.clone(), ways.take(MAX_WAYS).collect()));
        }
        let channel = peers::channel(&self.cluster, node)?;
        Ok(Place::There(node.clone(), channel))
    }
}

impl Route for Fleet {
    fn leader(&self) -> Result<Place, Failure> {
        let leadership = self.view().leadership.clone();
        match &leadership.leader {
            Some(leader) => self.place(leader),
            None => Err(Failure::NoLeader {
                reason: describe_role(&leadership.role),
            }),
        }
    }

    fn way_to(&self, node: &NodeId) -> Result<Place, Failure> {
        if !self.is_known(node) {
            return Err(Failure::UnknownNode(node.clone()));
        }
        self.place(node)
    }
}
