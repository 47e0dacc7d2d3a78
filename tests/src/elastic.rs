//! A fleet whose load balancers are instances of EC2, with Elastic IPs that move between them.

use hafleet_api::v1;

use crate::aws::{Cloud, Fault, Gate, REGION, Witness};
use crate::fleet::PATIENCE;
use crate::{Fleet, wait_for};

/// The fleet, and EC2 outside. Each agent reaches that by a gate of its own.
pub struct Elastic {
    /// The fleet.
    pub fleet: Fleet,
    /// The allocation ids of its Elastic IPs.
    pub addresses: Vec<String>,
    cloud: Cloud,
    gates: Vec<Gate>,
    instances: Vec<String>,
}

impl Elastic {
    /// One of three with so many Elastic IPs, which are nowhere until a spec names them. All nodes have room for all.
    ///
    /// # Panics
    /// When there is no moto, or the fleet does not form.
    pub fn start(addresses: u32) -> Self {
        let elastic = Self::prepare(addresses);
        elastic.start_agents();
        elastic
    }

    /// Starts a fleet whose calls to Route 53 pass a witness, and creates the hosted zone `zone`.
    ///
    /// # Panics
    /// As [`Elastic::start`].
    pub fn start_with_route53(addresses: u32, zone: &str) -> (Self, Witness) {
        let mut elastic = Self::prepare(addresses);
        elastic.add_zone(zone);
        let outside = elastic.fleet.outside_address().into();
        let witness = Witness::before(&elastic.cloud.endpoint());
        let endpoint = elastic
            .fleet
            .outside()
            .run(|| witness.open(Witness::door_at(outside)));
        for number in elastic.fleet.numbers() {
            let environment = &mut elastic.fleet.node_mut(number).settings_mut().environment;
            environment.insert("AWS_ENDPOINT_URL_ROUTE_53".to_owned(), endpoint.clone());
        }
        elastic.start_agents();
        (elastic, witness)
    }

    fn start_agents(&self) {
        for number in self.fleet.numbers() {
            self.fleet.node(number).start_agent();
        }
        self.fleet.wait_formed();
    }

    fn prepare(addresses: u32) -> Self {
        let mut fleet = Fleet::builder().prepare();
        let outside = fleet.outside_address();
        let nodes = fleet.numbers();
        let (cloud, gates, instances, addresses) = fleet.outside().run(|| {
            let cloud = Cloud::start_at(outside.into());
            let group = cloud.add_group("lb");
            let instances = nodes.iter().map(|_| {
                let instance = cloud.add(&group, &[]);
                cloud.add_private_addresses(&instance, addresses);
                instance
            });
            let instances: Vec<_> = instances.collect();
            let gates: Vec<_> = nodes
                .iter()
                .map(|_| cloud.gate_at(outside.into()))
                .collect();
            let addresses: Vec<_> = (0..addresses).map(|_| cloud.add_elastic_ip()).collect();
            (cloud, gates, instances, addresses)
        });
        for (number, (gate, instance)) in nodes.iter().zip(gates.iter().zip(&instances)) {
            let settings = fleet.node_mut(*number).settings_mut();
            settings.environment.extend(cloud.environment());
            let own = [
                ("AWS_ENDPOINT_URL", gate.endpoint()),
                ("HAFLEET_AGENT_INSTANCE", format!("{REGION}/{instance}")),
            ];
            let own = own.map(|(name, value)| (name.to_owned(), value));
            settings.environment.extend(own);
        }
        Self {
            fleet,
            addresses,
            cloud,
            gates,
            instances,
        }
    }

    /// A spec that names the addresses.
    pub fn spec(&self) -> String {
        let addresses = self.addresses.iter();
        let addresses = addresses.map(|id| format!("{{elastic_ip: {id}}}"));
        let addresses: Vec<_> = addresses.collect();
        let spec = self.fleet.spec("first");
        format!("{spec}addresses: [{}]\n", addresses.join(", "))
    }

    /// Creates a hosted zone in the same cloud.
    pub fn add_zone(&self, name: &str) {
        self.fleet.outside().run(|| self.cloud.dns().add_zone(name));
    }

    /// What becomes of the calls of node `number`.
    pub fn set(&self, number: usize, fault: Fault) {
        self.gates[number - 1].set(fault);
    }

    /// How often node `number` has called `action`.
    pub fn calls(&self, number: usize, action: &str) -> usize {
        self.gates[number - 1].count(action)
    }

    /// The node that EC2 has the address `id` at.
    pub fn holder(&self, id: &str) -> Option<usize> {
        let holder = self.fleet.outside().run(|| self.cloud.holder(id))?;
        let at = self.instances.iter().position(|found| *found == holder);
        at.map(|at| at + 1)
    }

    /// Waits until the address `id` is at one of `numbers`; which that is.
    ///
    /// # Panics
    /// When it gets to none of them in time.
    #[track_caller]
    pub fn wait_at(&self, id: &str, numbers: &[usize]) -> usize {
        wait_for("the Elastic IP moves to an expected node", PATIENCE, || {
            let holder = self.holder(id);
            let there = holder.filter(|holder| numbers.contains(holder));
            there.ok_or_else(|| format!("{id} is held by {holder:?}; expected one of {numbers:?}"))
        })
    }

    /// Waits for a problem with `id` whose cause has `words`, as node `number` sees it; or until it is over, without words.
    ///
    /// # Panics
    /// When that does not happen in time.
    #[track_caller]
    pub fn wait_problem(&self, number: usize, id: &str, words: Option<&str>) {
        wait_for("the problem appears or clears", PATIENCE, || {
            let status: v1::FleetStatus = self.fleet.status_of(number)?;
            let mut problems = status.problems.iter();
            let found = problems.find(|problem| problem.id == id);
            match (found, words) {
                (None, None) => Ok(()),
                (Some(found), Some(words)) if found.cause.contains(words) => Ok(()),
                _ => Err(format!("{:#?}", status.problems)),
            }
        });
    }
}
