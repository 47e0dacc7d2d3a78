//! A fleet whose nodes are mock EC2 instances, with Elastic IPs that fail over between them.

use std::net::Ipv4Addr;
use std::process::Command;
use std::time::Duration;

use hafleet_api::v1;

use crate::aws::{AwsFault, FaultProxy, MockAws, REGION, Route53Recorder};
use crate::fleet::FLEET_TIMEOUT;
use crate::request::http_get_from;
use crate::{Fleet, wait_for};

/// A fleet and a mock EC2 API. The mock runs in `outside`, the clients' network namespace.
pub struct ElasticIpFleet {
    pub fleet: Fleet,
    /// The EC2 allocation ID of each Elastic IP.
    pub allocation_ids: Vec<String>,
    cloud: MockAws,
    /// The proxy through which each node reaches the mock, in node order.
    proxies: Vec<FaultProxy>,
    /// The EC2 instance ID of each node, in node order.
    instances: Vec<String>,
}

impl ElasticIpFleet {
    /// Starts a three-node fleet with `ip_count` Elastic IPs. They stay unassociated until a spec lists them. Every
    /// instance gets `ip_count` secondary private addresses, so that one instance can hold all the Elastic IPs.
    ///
    /// # Panics
    /// Panics if moto (the AWS mock) is not installed, or if the fleet does not form.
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

    /// Creates the fleet, its instances and the Elastic IPs, without starting the agents.
    fn prepare(ip_count: u32) -> Self {
        let mut fleet = Fleet::builder().prepare();
        let outside = fleet.outside_address();
        let nodes = fleet.node_numbers();

        let (cloud, proxies, instances, allocation_ids) = fleet.outside().run(|| {
            let cloud = MockAws::start_at(outside.into());
            let group = cloud.add_security_group("lb");
            let instances = nodes.iter().map(|number| {
                let instance = cloud.launch_instance(&group, &[]);
                for address in secondary_addresses(*number, ip_count as usize) {
                    cloud.add_private_address(&instance, address);
                }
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

        let fixture = Self {
            fleet,
            allocation_ids,
            cloud,
            proxies,
            instances,
        };
        for number in nodes {
            // EC2 only assigns the secondary addresses. The operating system must configure them too.
            fixture.set_configured(number, true);
        }
        fixture
    }

    /// Adds the secondary private addresses of node `number` to its operating system, or removes them.
    pub fn set_configured(&self, number: usize, is_configured: bool) {
        let verb = if is_configured { "add" } else { "del" };
        for address in secondary_addresses(number, self.allocation_ids.len()) {
            let arguments = ["address", verb, &format!("{address}/24"), "dev", "eth0"];
            self.fleet
                .node(number)
                .namespace()
                .output(Command::new("ip").args(arguments));
        }
    }

    /// Tags the instance of node `number`. Some tags make the mock inject faults; `strict_moto_server.py` lists them.
    pub fn set_tag(&self, number: usize, tag: &str, value: &str) {
        let instance = &self.instances[number - 1];
        self.fleet
            .outside()
            .run(|| self.cloud.set_tag(instance, tag, value));
    }

    /// Returns the association ID of an Elastic IP. The ID changes whenever the Elastic IP is disassociated.
    pub fn association(&self, allocation_id: &str) -> Option<String> {
        self.elastic_ip_field(allocation_id, "associationId")
    }

    /// Returns the private address to which EC2 forwards an Elastic IP.
    pub fn private_ip(&self, allocation_id: &str) -> Option<Ipv4Addr> {
        self.elastic_ip_field(allocation_id, "privateIpAddress")?
            .parse()
            .ok()
    }

    /// Returns whether HAProxy responds on the private address of an Elastic IP.
    pub fn responds(&self, allocation_id: &str) -> bool {
        self.private_ip(allocation_id).is_some_and(|address| {
            let address = (address, self.fleet.node(1).traffic_address().port()).into();
            http_get_from(self.fleet.outside(), address, Duration::from_secs(2)).is_ok()
        })
    }

    fn elastic_ip_field(&self, allocation_id: &str, element: &str) -> Option<String> {
        self.fleet
            .outside()
            .run(|| self.cloud.elastic_ip_field(allocation_id, element))
    }

    /// Returns a spec that lists all Elastic IPs.
    pub fn spec(&self) -> String {
        let addresses = self.allocation_ids.iter();
        let addresses = addresses.map(|id| format!("{{elastic_ip: {id}}}"));
        let addresses: Vec<_> = addresses.collect();
        // Without `address: node`, HAProxy binds to all addresses, including the secondary private addresses.
        let spec = self.fleet.spec("first").replace("address: node, ", "");
        format!("{spec}addresses: [{}]\n", addresses.join(", "))
    }

    pub fn add_zone(&self, name: &str) {
        self.fleet
            .outside()
            .run(|| self.cloud.route53().add_zone(name));
    }

    /// Injects `fault` into the AWS calls of node `number`.
    pub fn set_fault(&self, number: usize, fault: AwsFault) {
        self.proxies[number - 1].set_fault(fault);
    }

    /// Returns how often node `number` has called the API `action`.
    pub fn call_count(&self, number: usize, action: &str) -> usize {
        self.proxies[number - 1].call_count(action)
    }

    /// Returns the number of the node with which EC2 has associated the Elastic IP `allocation_id`.
    pub fn holder(&self, allocation_id: &str) -> Option<usize> {
        let holder_instance = self
            .fleet
            .outside()
            .run(|| self.cloud.associated_instance(allocation_id))?;
        let index = self
            .instances
            .iter()
            .position(|instance| *instance == holder_instance);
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

    /// Waits until the status of node `number` lists the problem `id`, with a cause that contains the text `cause`.
    /// If `cause` is `None`, waits until the problem has cleared instead.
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

/// Returns the first `count` secondary private addresses of node `number`, in the fleet's subnet.
fn secondary_addresses(number: usize, count: usize) -> impl Iterator<Item = Ipv4Addr> {
    // Each node has a block of ten addresses, starting with 10.77.0.130 for node 1.
    let last_octets = (120..200).skip(10 * number).take(count);
    last_octets.map(|last_octet| Ipv4Addr::new(10, 77, 0, last_octet))
}
