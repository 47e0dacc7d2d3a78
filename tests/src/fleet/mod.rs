//! A fleet under test. Each node runs in its own network namespace, and a virtual switch connects the namespaces.
//! Clients and backend servers run in one more namespace, called *outside*.
//!
//! Nodes are numbered from 1. Node `i` has the ID `n<i>` and the address `10.77.0.<10 + i>`.

mod builder;
mod discovery;
mod faults;
mod rate_limit;
mod state;

use std::net::Ipv4Addr;
use std::time::Duration;

use hafleet_api::v1;

use crate::backend::BackendServer;
use crate::ca::TestCa;
use crate::client::{CliClient, CommandOutput};
use crate::deadline::wait_until;
use crate::disk::Disk;
use crate::namespace::Namespace;
use crate::network::Network;
use crate::node::Node;
use crate::scratch::ScratchDir;
use crate::spec;

pub use builder::{FleetBuilder, RootCa};
pub use faults::{Firewall, RouteLoss};
pub use rate_limit::ServedCounts;
pub(crate) use state::leadership;

/// The timeout of a wait that only guards against a hang, such as for a fleet to form or a process to exit. The value
/// is generous, because other tests share the host. Only the benchmarks measure how long these steps really take.
pub const FLEET_TIMEOUT: Duration = Duration::from_secs(60);

pub(crate) const ADMIN_USER: &str = "ada";
const OUTSIDE_ADDRESS: Ipv4Addr = Ipv4Addr::new(10, 77, 0, 1);

/// A running fleet. Dropping it removes all its resources, and prints the end of each agent's log if the test has
/// failed.
#[derive(Debug)]
pub struct Fleet {
    /// Declared first, so that the disks are unmounted before their mount points are removed.
    _disks: Vec<Disk>,
    nodes: Vec<Node>,
    backends: Vec<BackendServer>,
    outside: Namespace,
    network: Network,
    ca: TestCa,
    scratch: ScratchDir,
}

impl Fleet {
    pub fn builder() -> FleetBuilder {
        FleetBuilder::default()
    }

    /// Starts a three-node fleet and applies [`Self::spec`] with the marker `first`. Returns the fleet and that spec's
    /// revision.
    pub fn start_serving() -> (Self, String) {
        let fleet = Self::builder().start();
        let revision = fleet.apply_and_wait(1, &fleet.spec("first"));
        fleet.wait_served("first");
        (fleet, revision)
    }

    pub fn node(&self, number: usize) -> &Node {
        &self.nodes[number - 1]
    }

    pub fn node_mut(&mut self, number: usize) -> &mut Node {
        &mut self.nodes[number - 1]
    }

    pub fn node_numbers(&self) -> Vec<usize> {
        (1..=self.nodes.len()).collect()
    }

    pub fn outside(&self) -> &Namespace {
        &self.outside
    }

    /// Connects a new namespace to the switch, with the address `10.77.0.<200 + number>`. The namespace simulates a
    /// machine that is not a member of the fleet.
    pub fn add_external_host(&self, number: u8) -> Namespace {
        let namespace = Namespace::new("external");
        self.network
            .attach(&namespace, Self::external_address(number));
        namespace
    }

    /// Returns the address that [`Self::add_external_host`] gives to host `number`.
    pub fn external_address(number: u8) -> Ipv4Addr {
        Ipv4Addr::new(10, 77, 0, 200 + number)
    }

    pub fn ca(&self) -> &TestCa {
        &self.ca
    }

    /// Creates the intermediate CA, and waits until every node has it and can issue certificates.
    pub fn create_intermediate_ca(&self) {
        let root_ca = self.ca.directory().display().to_string();
        let arguments = ["pki", "intermediate", "--authority", &root_ca];
        self.client().run(&arguments).expect_code(0);
        for number in self.node_numbers() {
            wait_until("the node has the intermediate CA", FLEET_TIMEOUT, || {
                let status = self.status_of(number);
                status.is_ok_and(|status| !status.issuer.is_empty())
            });
        }
    }

    /// Returns a temporary directory for the test's own files.
    pub fn scratch(&self) -> &ScratchDir {
        &self.scratch
    }

    /// Returns the numbers of all nodes that are not in `excluded`.
    pub fn all_except(&self, excluded: &[usize]) -> Vec<usize> {
        let all = self.node_numbers().into_iter();
        all.filter(|number| !excluded.contains(number)).collect()
    }

    pub fn network(&self) -> &Network {
        &self.network
    }

    /// Returns an admin CLI client that can connect to any node.
    pub fn client(&self) -> CliClient<'_> {
        self.client_as(ADMIN_USER, &self.node_numbers())
    }

    /// Returns an admin CLI client that connects only to node `number`.
    pub fn client_for(&self, number: usize) -> CliClient<'_> {
        self.client_as(ADMIN_USER, &[number])
    }

    /// Returns a CLI client for `user` that connects only to the nodes in `numbers`. The CA must already have issued
    /// the user's certificate.
    pub fn client_as(&self, user: &str, numbers: &[usize]) -> CliClient<'_> {
        CliClient {
            namespace: Some(&self.outside),
            endpoints: numbers
                .iter()
                .map(|number| self.node(*number).endpoint())
                .collect(),
            identity: Some(self.ca.directory().with_file_name(user)),
            scratch: &self.scratch,
        }
    }

    /// Returns a spec that forwards to the fleet's backend servers. Responses carry `marker` in a header, so that a
    /// test can tell which spec a node is serving.
    pub fn spec(&self, marker: &str) -> String {
        self.spec_on_ports(marker, &[spec::TRAFFIC_PORT])
    }

    /// Like [`Self::spec`], but binds `ports`.
    pub fn spec_on_ports(&self, marker: &str, ports: &[u16]) -> String {
        let servers: Vec<_> = self.backends.iter().map(BackendServer::address).collect();
        spec::marked_spec_on_ports(marker, ports, &servers)
    }

    /// Applies `spec` through node `number` and returns its revision.
    ///
    /// # Panics
    /// Panics if the write is not committed.
    #[track_caller]
    pub fn apply(&self, number: usize, spec: &str) -> String {
        expect_committed(&self.client_for(number).apply(spec, &[]))
    }

    /// Like [`Self::apply`], but also waits until every node has applied the spec to its HAProxy.
    #[track_caller]
    pub fn apply_and_wait(&self, number: usize, spec: &str) -> String {
        let revision = self.apply(number, spec);
        self.wait_converged(&revision);
        revision
    }
}

/// Asserts that a write command succeeded and was committed, and returns the new revision.
#[track_caller]
pub fn expect_committed(output: &CommandOutput) -> String {
    let output = output.clone().expect_code(0);
    let response: v1::WriteSpecResponse = output.json();
    assert!(response.committed, "{output}");
    response
        .revision
        .expect("write response should have a revision")
        .revision
}

impl Drop for Fleet {
    fn drop(&mut self) {
        if std::thread::panicking() {
            for node in &self.nodes {
                eprintln!(
                    "--- end of the log of {}:\n{}",
                    node.id(),
                    node.log_tail(40)
                );
            }
        }
    }
}
