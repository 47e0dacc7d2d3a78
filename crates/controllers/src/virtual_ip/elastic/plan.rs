//! Which Elastic IPs move where, and what would be in the way of a move. Pure: values in, values out.

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;

use hafleet_aws::{ElasticIp, PrivateAddress};
use hafleet_dns::service::{NodeEvidence, Standing};
use hafleet_model::NodeId;
use hafleet_model::moving::{self, Cause, Fitness, Host};

use crate::instance::Ec2Instance;

/// A node, as far as it can have addresses.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Node {
    pub(super) standing: Standing,
    /// Whether its agent is heard.
    pub(super) is_live: bool,
    /// Its instance, if it says which.
    pub(super) instance: Option<Ec2Instance>,
}

impl Node {
    pub(super) fn of(evidence: &NodeEvidence, instance: Option<Ec2Instance>) -> Self {
        Self {
            standing: evidence.standing(),
            is_live: evidence.is_live,
            instance,
        }
    }

    /// One in doubt keeps what it has, and gets nothing.
    fn fitness(&self, has_any: bool) -> Fitness {
        match self.standing {
            Standing::InService => Fitness::Serves,
            Standing::Doubtful(_) if has_any => Fitness::Serves,
            Standing::Draining => Fitness::Drained,
            Standing::Doubtful(_) | Standing::Out(_) if self.is_live => Fitness::Fails,
            Standing::Doubtful(_) | Standing::Out(_) => Fitness::Silent,
        }
    }
}

/// What EC2 has said.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct Reading {
    /// Those of the spec, by id.
    pub(super) addresses: BTreeMap<String, ElasticIp>,
    /// The private addresses of the nodes.
    pub(super) places: Vec<PrivateAddress>,
}

/// An address that is not where it should be.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Move {
    pub(super) address: ElasticIp,
    pub(super) node: NodeId,
    pub(super) to: PrivateAddress,
    pub(super) cause: Cause,
}

type Nodes = BTreeMap<NodeId, Node>;

impl Reading {
    /// The node that has `address`.
    pub(super) fn holder<'n>(&self, address: &ElasticIp, nodes: &'n Nodes) -> Option<&'n NodeId> {
        let instance = address.association.as_ref()?.instance.as_ref()?;
        let is_there = |node: &&Node| {
            let own = node.instance.as_ref();
            own.is_some_and(|own| own.id == *instance)
        };
        nodes
            .iter()
            .find_map(|(id, node)| is_there(&node).then_some(id))
    }

    /// Where addresses of the spec are or can be on `node`: never in the place of the instance's own public address, nor of another
    /// Elastic IP.
    fn places(&self, node: &Node) -> impl Iterator<Item = &PrivateAddress> {
        let instance = node.instance.as_ref().map(|instance| instance.id.clone());
        self.places.iter().filter(move |place| {
            let is_free = !place.is_primary && place.public.is_none();
            Some(&place.instance) == instance.as_ref() && (is_free || self.is_taken(place))
        })
    }

    /// Whether an address of the spec is at `place`.
    fn is_taken(&self, place: &PrivateAddress) -> bool {
        let mut addresses = self.addresses.values();
        addresses.any(|address| Some(address.address) == place.public)
    }

    /// The nodes with what they can have, and who has which address.
    fn hosts(&self, nodes: &Nodes) -> (BTreeMap<NodeId, Host<String>>, BTreeMap<String, NodeId>) {
        let holders = self.addresses.values().filter_map(|address| {
            let holder = self.holder(address, nodes)?;
            Some((address.id.clone(), holder.clone()))
        });
        let holders: BTreeMap<_, _> = holders.collect();
        let hosts = nodes.iter().map(|(id, node)| {
            let has = holders.values().filter(|holder| *holder == id).count();
            let room = match node.standing {
                Standing::Doubtful(_) => has,
                _ => self.places(node).count(),
            };
            let regions: BTreeSet<_> = self.places(node).map(|place| &place.region).collect();
            let reached = self.addresses.values();
            let reached = reached.filter(|address| regions.contains(&address.region));
            let host = Host {
                fitness: node.fitness(has > 0),
                reaches: reached.map(|address| address.id.clone()).collect(),
                room,
            };
            (id.clone(), host)
        });
        (hosts.collect(), holders)
    }

    /// The moves that bring all to nodes in service. One whose place is not free yet comes later.
    pub(super) fn moves(&self, nodes: &Nodes) -> Vec<Move> {
        let (hosts, holders) = self.hosts(nodes);
        let mut used = BTreeSet::new();
        let orders = moving::plan(&hosts, &holders).into_iter();
        let moves = orders.filter_map(|(id, order)| {
            let (cause, node) = (order.cause?, order.nodes.into_iter().next()?);
            let free = |place: &&PrivateAddress| {
                !self.is_taken(place) && !used.contains(&(place.interface.clone(), place.address))
            };
            let to = self.places(nodes.get(&node)?).find(free)?.clone();
            used.insert((to.interface.clone(), to.address));
            let address = self.addresses.get(&id)?.clone();
            Some(Move {
                address,
                node,
                to,
                cause,
            })
        });
        moves.collect()
    }

    /// Returns an address and a target in its region, for a dry run that checks the permissions.
    pub(super) fn sample_move(&self) -> Option<(&ElasticIp, &PrivateAddress)> {
        let pairs = self.addresses.values().filter_map(|address| {
            let place = self
                .places
                .iter()
                .find(|place| place.region == address.region);
            Some((address, place?))
        });
        pairs.max_by_key(|(address, _)| address.association.is_some())
    }

    /// Addresses that are at no node in service.
    pub(super) fn stranded(&self, nodes: &Nodes) -> Vec<(String, Ipv4Addr)> {
        let stranded = self.addresses.values().filter(|address| {
            let holder = self.holder(address, nodes).and_then(|id| nodes.get(id));
            holder.is_none_or(|holder| holder.fitness(true) != Fitness::Serves)
        });
        stranded
            .map(|address| (address.id.clone(), address.address))
            .collect()
    }

    /// What would keep addresses in `wanted` from a node, should others fail: what that is about, and why.
    pub(super) fn obstacles(
        &self,
        nodes: &Nodes,
        wanted: &BTreeSet<String>,
    ) -> Vec<(String, String)> {
        let missing = wanted
            .iter()
            .filter(|id| !self.places.is_empty() && !self.addresses.contains_key(*id))
            .map(|id| {
                let why = "the account has no such Elastic IP in the load balancers' region";
                (id.clone(), why.to_owned())
            });
        let own = |node: &Node| {
            let instance = &node.instance.as_ref()?.id;
            let mut places = self.places.iter();
            let first = places.find(|place| place.is_primary && place.instance == *instance)?;
            Some(first.public.is_some())
        };
        let have_own = nodes.values().any(|node| own(node) == Some(true));
        let live = nodes.iter().filter(|(_, node)| node.is_live);
        let nodes = live.filter_map(|(id, node)| {
            let room = self.places(node).count();
            let why = if node.instance.is_none() {
                "EC2 instance unknown; set `instance` in the node's agent.toml".to_owned()
            } else if room < wanted.len() {
                format!(
                    "can hold only {room} of the spec's {} Elastic IPs; each needs a secondary \
                     private IP on the instance",
                    wanted.len()
                )
            } else if have_own && own(node) == Some(false) {
                "the instance has lost its own public address and cannot reach the internet without an Elastic IP"
                    .to_owned()
            } else {
                return None;
            };
            Some((id.to_string(), why))
        });
        missing.chain(nodes).collect()
    }
}

#[cfg(test)]
#[path = "plan_tests.rs"]
mod tests;
