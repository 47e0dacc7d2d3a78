//! Builds a fleet: issues certificates, creates network namespaces, starts the agents and waits until they form a
//! cluster. Each node has its own namespace; clients and backend servers share the namespace `outside`.

use std::net::Ipv4Addr;

use super::{ADMIN_USER, Fleet, OUTSIDE_ADDRESS};
use crate::agent::{AgentSettings, PORT};
use crate::aws::MockAws;
use crate::backend::BackendServer;
use crate::ca::TestCa;
use crate::clock;
use crate::disk::Disk;
use crate::host::{hafleet_binary, previous_hafleet};
use crate::namespace::Namespace;
use crate::network::Network;
use crate::node::Node;
use crate::scratch::ScratchDir;

/// The size of a node's data disk, which is ample for a store with a few hundred small specs.
const DISK_MEBIBYTES: u32 = 64;

/// A setting that shortens the minimum time between reloads. The default of 2 s would slow down tests that apply
/// specs back to back.
const SHORT_RELOAD_INTERVAL: &str = "reload_min_interval = \"500ms\"";

/// Whether [`Fleet::replace_nodes`] keeps the fleet's root CA or creates a new root CA.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RootCa {
    Same,
    New,
}

/// A builder for a [`Fleet`]. By default, the fleet is named `shop` and has three nodes.
pub struct FleetBuilder {
    name: String,
    node_count: u8,
    has_small_disks: bool,
    has_fake_clocks: bool,
    has_breakable_disks: bool,
    adjust_settings: Box<dyn Fn(&mut AgentSettings)>,
}

impl Default for FleetBuilder {
    fn default() -> Self {
        Self {
            name: "shop".to_owned(),
            node_count: 3,
            has_small_disks: false,
            has_fake_clocks: false,
            has_breakable_disks: false,
            adjust_settings: Box::new(|_| {}),
        }
    }
}

impl FleetBuilder {
    pub fn named(mut self, name: &str) -> Self {
        name.clone_into(&mut self.name);
        self
    }

    pub fn nodes(mut self, nodes: u8) -> Self {
        self.node_count = nodes;
        self
    }

    /// Gives each node a small data disk and a fake clock, so that tests can inject faults into both.
    pub fn breakable_machines(mut self) -> Self {
        self.has_fake_clocks = true;
        self.small_disks()
    }

    /// Gives each node a small data disk, which tests can fill or make read-only.
    pub fn small_disks(mut self) -> Self {
        self.has_small_disks = true;
        self
    }

    /// Gives each node a data disk that can fail while files are open. Requires
    /// [`supports_loop_devices`](crate::disk::supports_loop_devices).
    pub fn breakable_disks(mut self) -> Self {
        self.has_breakable_disks = true;
        self
    }

    /// Sets a function that modifies each agent's settings. This replaces the function from any earlier call to this
    /// method or to [`Self::previous_version`].
    pub fn settings(mut self, adjust_settings: impl Fn(&mut AgentSettings) + 'static) -> Self {
        self.adjust_settings = Box::new(adjust_settings);
        self
    }

    /// Runs the agents of an earlier version, if `make upgrade-test` provides one.
    pub fn previous_version(self) -> Self {
        let previous = previous_hafleet();
        self.settings(move |settings| {
            if let Some(previous) = &previous {
                settings.binary.clone_from(previous);
            }
        })
    }

    /// Creates the fleet without starting its agents.
    pub fn prepare(self) -> Fleet {
        let scratch = ScratchDir::new();
        let ca = TestCa::create(&self.name, scratch.directory("pki"));
        let (network, outside) = (Network::new(), Namespace::new("outside"));
        network.attach(&outside, OUTSIDE_ADDRESS);
        let seeds: Vec<_> = (1..=self.node_count)
            .map(|number| format!("{}:{PORT}", node_address(number)))
            .collect();
        let create_node = |number: u8| {
            let (id, address) = (format!("n{number}"), node_address(number));
            let namespace = Namespace::new(&id);
            network.attach(&namespace, address);
            let mut settings = AgentSettings {
                binary: hafleet_binary(),
                fleet: ca.fleet_name().to_owned(),
                zone: None,
                address,
                seeds: seeds.clone(),
                identity_dir: ca.issue_node(&id, address),
                home: scratch.directory(&id),
                top_level_lines: Vec::new(),
                haproxy_lines: vec![SHORT_RELOAD_INTERVAL.to_owned()],
                extra_sections: Vec::new(),
                launcher: Vec::new(),
                environment: [].into(),
                id,
            };
            if self.has_fake_clocks {
                clock::enable(&mut settings);
            }
            (self.adjust_settings)(&mut settings);
            Node::new(settings, namespace)
        };
        let nodes: Vec<_> = (1..=self.node_count).map(create_node).collect();
        let mount_disk = |node: &Node| {
            let data_dir = node.settings().data_dir();
            // If a test sets both options, the disk of `breakable_disks` takes precedence.
            match (self.has_breakable_disks, self.has_small_disks) {
                (true, _) => Some(Disk::mount_breakable(&data_dir, DISK_MEBIBYTES)),
                (false, true) => Some(Disk::mount(&data_dir, DISK_MEBIBYTES)),
                (false, false) => None,
            }
        };
        let disks = nodes.iter().filter_map(mount_disk).collect();
        let start_backend = |port: u16| {
            BackendServer::start(
                &outside,
                (OUTSIDE_ADDRESS, port).into(),
                &format!("backend {port}"),
            )
        };
        let backends = [8001, 8002].map(start_backend).into();
        ca.issue_user(ADMIN_USER, "admin");
        Fleet {
            _disks: disks,
            nodes,
            backends,
            outside,
            network,
            ca,
            scratch,
        }
    }

    /// Starts the fleet and waits until all nodes agree on the membership and the leader.
    pub fn start(self) -> Fleet {
        let fleet = self.prepare();
        fleet.start_agents();
        fleet
    }

    /// Like [`Self::start`], but also starts a mock EC2 in [`Fleet::outside`]. The private addresses of the mock's
    /// instances are routed to that namespace, so that a test can run backend servers on them.
    pub fn start_with_ec2(self) -> (Fleet, MockAws) {
        let mut fleet = self.prepare();
        let outside = fleet.outside_address();
        for range in MockAws::PRIVATE_RANGES {
            fleet.route_to_outside(range);
        }
        let cloud = fleet.outside().run(|| MockAws::start_at(outside.into()));
        let environment = cloud.environment();
        for number in fleet.node_numbers() {
            let settings = fleet.node_mut(number).settings_mut();
            settings.environment.extend(environment.clone());
            fleet.node(number).start_agent();
        }
        fleet.wait_formed();
        (fleet, cloud)
    }
}

impl Fleet {
    /// Starts the agents of a prepared fleet, and waits until they agree on the membership and the leader.
    pub fn start_agents(&self) {
        self.nodes.iter().for_each(Node::start_agent);
        self.wait_formed();
    }

    /// Routes the CIDR `network` to [`Fleet::outside`], where servers can then listen on any of its addresses.
    pub fn route_to_outside(&self, network: &str) {
        self.outside
            .ip(&format!("route add local {network} dev lo table main"));
        for node in &self.nodes {
            node.namespace()
                .ip(&format!("route add {network} via {OUTSIDE_ADDRESS}"));
        }
    }

    /// Replaces all nodes with `count` new nodes named `m1`, `m2` and so on, without starting their agents. New node N
    /// gets its own address, identity and empty home directory, and uses the new nodes as seeds. It copies its other
    /// settings from the former node N.
    ///
    /// Returns the former nodes, which are destroyed when dropped.
    pub fn replace_nodes(&mut self, count: u8, root_ca: RootCa) -> Vec<Node> {
        // The offset keeps the new addresses apart from those of the former nodes.
        const ADDRESS_OFFSET: u8 = 20;
        if root_ca == RootCa::New {
            self.ca = TestCa::create(self.ca.fleet_name(), self.scratch.directory("new-pki"));
            self.ca.issue_user(ADMIN_USER, "admin");
        }
        let addresses = (1..=count).map(|number| node_address(ADDRESS_OFFSET + number));
        let seeds: Vec<_> = addresses
            .clone()
            .map(|address| format!("{address}:{PORT}"))
            .collect();
        let nodes = (1..).zip(addresses).map(|(number, address)| {
            let id = format!("m{number}");
            let namespace = Namespace::new(&id);
            self.network.attach(&namespace, address);
            let settings = AgentSettings {
                address,
                seeds: seeds.clone(),
                identity_dir: self.ca.issue_node(&id, address),
                home: self.scratch.directory(&id),
                id,
                ..self.node(number).settings().clone()
            };
            Node::new(settings, namespace)
        });
        let nodes = nodes.collect();
        std::mem::replace(&mut self.nodes, nodes)
    }
}

fn node_address(number: u8) -> Ipv4Addr {
    Ipv4Addr::new(10, 77, 0, 10 + number)
}
