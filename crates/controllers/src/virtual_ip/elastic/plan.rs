//! Plans the moves of Elastic IPs, and finds what would prevent a failover. The module performs no I/O. EC2 attaches an
//! Elastic IP to one private address of an instance, which is called the *target*.

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;

use hafleet_aws::{ElasticIp, PrivateAddress};
use hafleet_dns::service::{NodeObservation, PublicationState};
use hafleet_model::NodeId;
use hafleet_model::floating_ip::{self, Eligibility, FailoverHost, MoveReason};

use crate::instance::Ec2Instance;

/// A node that may hold Elastic IPs.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Node {
    pub(super) status: PublicationState,
    /// Whether gossip considers the node's agent live.
    pub(super) is_live: bool,
    /// The node's EC2 instance, if its agent reports one.
    pub(super) instance: Option<Ec2Instance>,
}

impl Node {
    pub(super) fn new(observation: &NodeObservation, instance: Option<Ec2Instance>) -> Self {
        Self {
            status: observation.publication_state(),
            is_live: observation.is_live,
            instance,
        }
    }

    /// Returns the node's eligibility. A node whose health is uncertain keeps its addresses but receives no new ones.
    fn eligibility(&self, holds_an_address: bool) -> Eligibility {
        match self.status {
            PublicationState::InService => Eligibility::InService,
            PublicationState::Uncertain(_) if holds_an_address => Eligibility::InService,
            PublicationState::Draining => Eligibility::Drained,
            PublicationState::Uncertain(_) | PublicationState::OutOfService(_) if self.is_live => {
                Eligibility::Failing
            }
            PublicationState::Uncertain(_) | PublicationState::OutOfService(_) => {
                Eligibility::Unreachable
            }
        }
    }
}

/// The state of the Elastic IPs and their possible targets, as EC2 reported it.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct Ec2Snapshot {
    /// The spec's Elastic IPs by allocation ID.
    pub(super) addresses: BTreeMap<String, ElasticIp>,
    pub(super) private_addresses: Vec<PrivateAddress>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Move {
    pub(super) address: ElasticIp,
    pub(super) node: NodeId,
    pub(super) to: PrivateAddress,
    pub(super) cause: MoveReason,
}

type Nodes = BTreeMap<NodeId, Node>;

impl Ec2Snapshot {
    pub(super) fn holder<'n>(&self, address: &ElasticIp, nodes: &'n Nodes) -> Option<&'n NodeId> {
        let instance = address.association.as_ref()?.instance.as_ref()?;
        let is_holder = |node: &&Node| {
            let node_instance = node.instance.as_ref();
            node_instance.is_some_and(|node_instance| node_instance.id == *instance)
        };
        nodes
            .iter()
            .find_map(|(id, node)| is_holder(&node).then_some(id))
    }

    /// Returns the private addresses of `node` that hold or can hold one of the spec's Elastic IPs. The instance's own
    /// public address and Elastic IPs outside the spec are never displaced.
    fn targets(&self, node: &Node) -> impl Iterator<Item = &PrivateAddress> {
        let instance = node.instance.as_ref().map(|instance| instance.id.clone());
        self.private_addresses.iter().filter(move |target| {
            let is_free = !target.is_primary && target.public.is_none();
            Some(&target.instance) == instance.as_ref() && (is_free || self.is_taken(target))
        })
    }

    /// Returns whether one of the spec's Elastic IPs is associated with `target`.
    fn is_taken(&self, target: &PrivateAddress) -> bool {
        let mut addresses = self.addresses.values();
        addresses.any(|address| Some(address.address) == target.public)
    }

    /// Returns the input of [`floating_ip::plan`]: each node's eligibility and capacity, and each address's holder.
    fn planner_input(
        &self,
        nodes: &Nodes,
    ) -> (
        BTreeMap<NodeId, FailoverHost<String>>,
        BTreeMap<String, NodeId>,
    ) {
        let holders = self.addresses.values().filter_map(|address| {
            let holder = self.holder(address, nodes)?;
            Some((address.id.clone(), holder.clone()))
        });
        let holders: BTreeMap<_, _> = holders.collect();
        let hosts = nodes.iter().map(|(id, node)| {
            let held_count = holders.values().filter(|holder| *holder == id).count();
            // A node with uncertain health receives no new address, so its capacity is what it already holds.
            let capacity = match node.status {
                PublicationState::Uncertain(_) => held_count,
                _ => self.targets(node).count(),
            };
            let regions: BTreeSet<_> = self.targets(node).map(|target| &target.region).collect();
            let in_region = self.addresses.values();
            let in_region = in_region.filter(|address| regions.contains(&address.region));
            let host = FailoverHost {
                eligibility: node.eligibility(held_count > 0),
                assignable: in_region.map(|address| address.id.clone()).collect(),
                capacity,
            };
            (id.clone(), host)
        });
        (hosts.collect(), holders)
    }

    /// Returns the moves that put all addresses on nodes in service. A move whose target is still occupied is left for
    /// a later round.
    pub(super) fn moves(&self, nodes: &Nodes) -> Vec<Move> {
        let (hosts, holders) = self.planner_input(nodes);
        let mut used_targets = BTreeSet::new();
        let rankings = floating_ip::plan(&hosts, &holders).into_iter();
        let moves = rankings.filter_map(|(allocation_id, ranking)| {
            // `cause` is `None` if the address need not move. The first ranked node is the desired holder.
            let (move_reason, node) = (ranking.cause?, ranking.nodes.into_iter().next()?);
            let is_free = |target: &&PrivateAddress| {
                !self.is_taken(target)
                    && !used_targets.contains(&(target.interface.clone(), target.address))
            };
            let to = self.targets(nodes.get(&node)?).find(is_free)?.clone();
            used_targets.insert((to.interface.clone(), to.address));
            let address = self.addresses.get(&allocation_id)?.clone();
            Some(Move {
                address,
                node,
                to,
                cause: move_reason,
            })
        });
        moves.collect()
    }

    /// Returns an address, preferably an associated one, and a target in its region for a permission dry run.
    pub(super) fn sample_move(&self) -> Option<(&ElasticIp, &PrivateAddress)> {
        let pairs = self.addresses.values().filter_map(|address| {
            let target = self
                .private_addresses
                .iter()
                .find(|target| target.region == address.region);
            Some((address, target?))
        });
        pairs.max_by_key(|(address, _)| address.association.is_some())
    }

    /// Returns the allocation ID and IP of each address that is not on a node in service.
    pub(super) fn stranded(&self, nodes: &Nodes) -> Vec<(String, Ipv4Addr)> {
        let stranded = self.addresses.values().filter(|address| {
            let holder = self.holder(address, nodes).and_then(|id| nodes.get(id));
            let holds_an_address = true;
            holder
                .is_none_or(|holder| holder.eligibility(holds_an_address) != Eligibility::InService)
        });
        stranded
            .map(|address| (address.id.clone(), address.address))
            .collect()
    }

    /// Returns the misconfigurations that would prevent a failover of `allocation_ids`, as pairs of an allocation or
    /// node ID and a reason. An Elastic IP counts as missing only if EC2 has reported some private addresses.
    pub(super) fn obstacles(
        &self,
        nodes: &Nodes,
        allocation_ids: &BTreeSet<String>,
    ) -> Vec<(String, String)> {
        let missing_addresses = allocation_ids
            .iter()
            .filter(|id| !self.private_addresses.is_empty() && !self.addresses.contains_key(*id))
            .map(|id| {
                let reason = "the account has no such Elastic IP in the load balancers' region";
                (id.clone(), reason.to_owned())
            });
        // Whether a node's instance has a public IP of its own; `None` if EC2 did not report its primary address.
        let has_public_ip = |node: &Node| {
            let instance = &node.instance.as_ref()?.id;
            let mut private_addresses = self.private_addresses.iter();
            let primary = private_addresses
                .find(|target| target.is_primary && target.instance == *instance)?;
            Some(primary.public.is_some())
        };
        let any_has_public_ip = nodes.values().any(|node| has_public_ip(node) == Some(true));
        let live = nodes.iter().filter(|(_, node)| node.is_live);
        let node_obstacles = live.filter_map(|(id, node)| {
            let capacity = self.targets(node).count();
            let reason = if node.instance.is_none() {
                "EC2 instance unknown; set `instance` in the node's agent.toml".to_owned()
            } else if capacity < allocation_ids.len() {
                format!(
                    "can hold only {capacity} of the spec's {} Elastic IPs; each needs a secondary \
                     private IP on the instance",
                    allocation_ids.len()
                )
            } else if any_has_public_ip && has_public_ip(node) == Some(false) {
                "the instance has lost its own public address and cannot reach the internet without an Elastic IP"
                    .to_owned()
            } else {
                return None;
            };
            Some((id.to_string(), reason))
        });
        missing_addresses.chain(node_obstacles).collect()
    }
}

#[cfg(test)]
#[path = "plan_tests.rs"]
mod tests;
