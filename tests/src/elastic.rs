//! A fleet whose nodes are mock EC2 instances, with Elastic IPs that fail over between them.

use hafleet_api::v1;

use crate::aws::{Cloud, Fault, Gate, REGION, Witness};
use crate::fleet::PATIENCE;
use crate::{Fleet, wait_for};

/// A fleet and a mock EC2 in the outside namespace. Each agent reaches EC2 through its own [`FaultProxy`].
pub struct Elastic {
    pub fleet: Fleet,
    /// The allocation IDs of the Elastic IPs.
    pub addresses: Vec<String>,
    cloud: Cloud,
    gates: Vec<Gate>,
    instances: Vec<String>,
}

impl Elastic {
    /// Starts a three-node fleet with `ip_count` Elastic IPs, which stay unassociated until a spec lists them. Every
    /// node has enough private addresses for all of them.
    ///
    /// # Panics
    /// Panics if moto is missing or the fleet does not form.
    pub fn start(ip_count: u32) -> Self {
        let fixture = Self::prepare(ip_count);
        fixture.start_agents();
        fixture
    }

    /// Like [`Self::start`], but also creates the hosted zone `zone` and records the fleet's Route 53 calls.
    ///
    /// # Panics
    /// Panics if moto is missing or the fleet does not form.
    pub fn start_with_route53(ip_count: u32, zone: &str) -> (Self, Witness) {
        let mut fixture = Self::prepare(ip_count);
        fixture.add_zone(zone);
        let outside = fixture.fleet.outside_address().into();
        let recorder = Witness::before(&fixture.cloud.endpoint());
        let endpoint = fixture
            .fleet
            .outside()
            .run(|| recorder.open(Witness::door_at(outside)));
        for number in fixture.fleet.numbers() {
            let environment = &mut fixture.fleet.node_mut(number).settings_mut().environment;
            environment.insert("AWS_ENDPOINT_URL_ROUTE_53".to_owned(), endpoint.clone());
        }
        fixture.start_agents();
        (fixture, recorder)
    }

    fn start_agents(&self) {
        for number in self.fleet.numbers() {
            self.fleet.node(number).start_agent();
        }
        self.fleet.wait_formed();
    }

    fn prepare(ip_count: u32) -> Self {
        let mut fleet = Fleet::builder().prepare();
        let outside = fleet.outside_address();
        let nodes = fleet.numbers();
        let (cloud, proxies, instances, allocation_ids) = fleet.outside().run(|| {
            let cloud = Cloud::start_at(outside.into());
            let group = cloud.add_group("lb");
            let instances = nodes.iter().map(|_| {
                let instance = cloud.add(&group, &[]);
                cloud.add_private_addresses(&instance, ip_count);
                instance
            });
            let instances: Vec<_> = instances.collect();
            let proxies: Vec<_> = nodes
                .iter()
                .map(|_| cloud.gate_at(outside.into()))
                .collect();
            let allocation_ids: Vec<_> = (0..ip_count).map(|_| cloud.add_elastic_ip()).collect();
            (cloud, proxies, instances, allocation_ids)
        });
        for (number, (proxy, instance)) in nodes.iter().zip(proxies.iter().zip(&instances)) {
            let settings = fleet.node_mut(*number).settings_mut();
            settings.environment.extend(cloud.environment());
            let variables = [
                ("AWS_ENDPOINT_URL", proxy.endpoint()),
                ("HAFLEET_AGENT_INSTANCE", format!("{REGION}/{instance}")),
            ];
            let variables = variables.map(|(name, value)| (name.to_owned(), value));
            settings.environment.extend(variables);
        }
        Self {
            fleet,
            addresses: allocation_ids,
            cloud,
            gates: proxies,
            instances,
        }
    }

    /// Returns a spec that lists all Elastic IPs.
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

    /// Injects `fault` into the EC2 calls of node `number`.
    pub fn set(&self, number: usize, fault: Fault) {
        self.gates[number - 1].set(fault);
    }

    /// Returns how many times node `number` has called `action`.
    pub fn calls(&self, number: usize, action: &str) -> usize {
        self.gates[number - 1].count(action)
    }

    /// Returns the node with which EC2 has associated the Elastic IP `id`.
    pub fn holder(&self, id: &str) -> Option<usize> {
        let holder = self.fleet.outside().run(|| self.cloud.holder(id))?;
        let index = self.instances.iter().position(|instance| *instance == holder);
        index.map(|index| index + 1)
    }

    /// Waits until one of the nodes `numbers` holds the Elastic IP `id`, and returns that node.
    ///
    /// # Panics
    /// Panics on timeout.
    #[track_caller]
    pub fn wait_at(&self, id: &str, numbers: &[usize]) -> usize {
        wait_for("the Elastic IP moves to an expected node", PATIENCE, || {
            let holder = self.holder(id);
            let matching = holder.filter(|holder| numbers.contains(holder));
            matching.ok_or_else(|| format!("{id} is held by {holder:?}; expected one of {numbers:?}"))
        })
    }

    /// Waits until node `number` reports the problem `id` with a cause that contains `cause`. If `cause` is `None`,
    /// waits until the problem has cleared.
    ///
    /// # Panics
    /// Panics on timeout.
    #[track_caller]
    pub fn wait_problem(&self, number: usize, id: &str, cause: Option<&str>) {
        wait_for("the problem appears or clears", PATIENCE, || {
            let status: v1::FleetStatus = self.fleet.status_of(number)?;
            let mut problems = status.problems.iter();
            let problem = problems.find(|problem| problem.id == id);
            match (problem, cause) {
                (None, None) => Ok(()),
                (Some(problem), Some(cause)) if problem.cause.contains(cause) => Ok(()),
                _ => Err(format!("{:#?}", status.problems)),
            }
        });
    }
}
