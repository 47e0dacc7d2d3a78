//! A fleet whose nodes are mock EC2 instances, with Elastic IPs that fail over between them.

use hafleet_api::v1;

use crate::aws::{AwsFault, FaultProxy, MockAws, REGION, Route53Recorder};
use crate::fleet::FLEET_TIMEOUT;
use crate::{Fleet, wait_for};

/// A fleet, and a mock EC2 in `outside`, the clients' network namespace. Each agent has its own [`FaultProxy`] to EC2.
pub struct ElasticIpFleet {
    pub fleet: Fleet,
    pub allocation_ids: Vec<String>,
    cloud: MockAws,
    proxies: Vec<FaultProxy>,
    /// The EC2 instance ID of each node, in node order.
    instances: Vec<String>,
}

impl ElasticIpFleet {
    /// Starts a three-node fleet with `ip_count` Elastic IPs, which stay unassociated until a spec lists them. Each
    /// Elastic IP needs its own private address, so every instance gets `ip_count` of them.
    ///
    /// # Panics
    /// Panics if moto, the AWS mock, is missing or the fleet does not form.
    pub fn start(ip_count: u32) -> Self {
        let fixture = Self::prepare(ip_count);
        fixture.start_agents();
        fixture
    }

    /// Like [`Self::start`], but also creates the hosted zone `zone` and records the fleet's Route 53 calls.
    ///
    /// # Panics
    /// Panics if moto is missing or the fleet does not form.
    pub fn start_with_route53(ip_count: u32, zone: &str) -> (Self, Route53Recorder) {
        let mut fixture = Self::prepare(ip_count);
        fixture.add_zone(zone);
        let outside = fixture.fleet.outside_address().into();
        let recorder = Route53Recorder::new(&fixture.cloud.endpoint());
        let endpoint = fixture
            .fleet
            .outside()
            .run(|| recorder.serve(Route53Recorder::bind(outside)));
        for number in fixture.fleet.node_numbers() {
            let environment = &mut fixture.fleet.node_mut(number).settings_mut().environment;
            environment.insert("AWS_ENDPOINT_URL_ROUTE_53".to_owned(), endpoint.clone());
        }
        fixture.start_agents();
        (fixture, recorder)
    }

    fn start_agents(&self) {
        for number in self.fleet.node_numbers() {
            self.fleet.node(number).start_agent();
        }
        self.fleet.wait_formed();
    }

    fn prepare(ip_count: u32) -> Self {
        let mut fleet = Fleet::builder().prepare();
        let outside = fleet.outside_address();
        let nodes = fleet.node_numbers();
        let (cloud, proxies, instances, allocation_ids) = fleet.outside().run(|| {
            let cloud = MockAws::start_at(outside.into());
            let group = cloud.add_security_group("lb");
            let instances = nodes.iter().map(|_| {
                let instance = cloud.launch_instance(&group, &[]);
                cloud.add_private_addresses(&instance, ip_count);
                instance
            });
            let instances: Vec<_> = instances.collect();
            let proxies: Vec<_> = nodes
                .iter()
                .map(|_| cloud.start_proxy_at(outside.into()))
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
            allocation_ids,
            cloud,
            proxies,
            instances,
        }
    }

    pub fn spec(&self) -> String {
        let addresses = self.allocation_ids.iter();
        let addresses = addresses.map(|id| format!("{{elastic_ip: {id}}}"));
        let addresses: Vec<_> = addresses.collect();
        let spec = self.fleet.spec("first");
        format!("{spec}addresses: [{}]\n", addresses.join(", "))
    }

    pub fn add_zone(&self, name: &str) {
        self.fleet
            .outside()
            .run(|| self.cloud.route53().add_zone(name));
    }

    pub fn set_fault(&self, number: usize, fault: AwsFault) {
        self.proxies[number - 1].set_fault(fault);
    }

    pub fn call_count(&self, number: usize, action: &str) -> usize {
        self.proxies[number - 1].call_count(action)
    }

    /// Returns the number of the node with which EC2 has associated the Elastic IP `allocation_id`.
    pub fn holder(&self, allocation_id: &str) -> Option<usize> {
        let holder = self
            .fleet
            .outside()
            .run(|| self.cloud.associated_instance(allocation_id))?;
        let index = self
            .instances
            .iter()
            .position(|instance| *instance == holder);
        index.map(|index| index + 1)
    }

    /// Waits until one of the nodes `numbers` holds the Elastic IP `allocation_id`, and returns that node's number.
    ///
    /// # Panics
    /// Panics on timeout.
    #[track_caller]
    pub fn wait_held_by(&self, allocation_id: &str, numbers: &[usize]) -> usize {
        wait_for(
            "the Elastic IP moves to an expected node",
            FLEET_TIMEOUT,
            || {
                let holder = self.holder(allocation_id);
                let matching = holder.filter(|holder| numbers.contains(holder));
                matching.ok_or_else(|| {
                    format!("{allocation_id} is held by {holder:?}; expected one of {numbers:?}")
                })
            },
        )
    }

    /// Waits until node `number` reports the problem `id` with a cause that contains `cause`. If `cause` is `None`,
    /// waits until the problem has cleared.
    ///
    /// # Panics
    /// Panics on timeout.
    #[track_caller]
    pub fn wait_problem(&self, number: usize, id: &str, cause: Option<&str>) {
        wait_for("the problem appears or clears", FLEET_TIMEOUT, || {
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
