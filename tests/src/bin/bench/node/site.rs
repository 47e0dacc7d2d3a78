//! Where a load balancer is measured: its namespace, that of its clients, and the wire between them.

use std::net::{Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::process::Command;

use hafleet_model::NodeId;
use hafleet_model::report::NodeContext;
use hafleet_tests::Namespace;
use hafleet_tests::backend::Backend;
use hafleet_tests::network::Network;
use hafleet_tests::scratch::Scratch;

use super::call::{Answer, Ask, Helper};

/// Where HAProxy listens, on all addresses.
pub(crate) const TRAFFIC_PORT: u16 = 8080;
/// Where the application listens.
pub(crate) const APPLICATION: ([u8; 4], u16) = ([127, 0, 0, 1], 9001);
/// Addresses of the load balancer, so that clients have ports enough for a new connection per request.
const ADDRESSES: [u8; 4] = [11, 12, 13, 14];

/// One load balancer and its clients. All of it goes when it is dropped.
pub(crate) struct Site {
    // In the order in which they are to end.
    _application: Backend,
    pub(crate) clients: Namespace,
    pub(crate) node: Namespace,
    _network: Network,
    pub(crate) scratch: Scratch,
}

impl Site {
    /// An empty one, whose application answers at once.
    pub(crate) fn new() -> Self {
        let (clients, node) = (Namespace::new("clients"), Namespace::new("node"));
        let network = Network::new();
        network.attach(&clients, Ipv4Addr::new(10, 78, 0, 1));
        let [first, others @ ..] = addresses();
        network.attach(&node, first);
        for address in others {
            let address = format!("{address}/24");
            node.output(Command::new("ip").args(["address", "add", &address, "dev", "eth0"]));
        }
        // All but the well-known ports, for connections by the ten thousand.
        clients.run(|| {
            std::fs::write("/proc/sys/net/ipv4/ip_local_port_range", "1024 65535")
                .expect("the port range is writable in the test namespace");
        });
        let application = Backend::start(&node, APPLICATION.into(), "application");
        Self {
            _application: application,
            clients,
            node,
            _network: network,
            scratch: Scratch::new(),
        }
    }

    /// Where clients reach HAProxy.
    pub(crate) fn targets() -> Vec<SocketAddr> {
        let at = |address: Ipv4Addr| SocketAddr::from((address, TRAFFIC_PORT));
        addresses().into_iter().map(at).collect()
    }

    /// The directory of HAProxy's files.
    pub(crate) fn home(&self) -> PathBuf {
        self.scratch.directory("lb")
    }

    /// A helper that has taken hold of the directory.
    pub(crate) fn helper(&self) -> Result<Helper, String> {
        let mut helper = Helper::start(&self.node);
        match helper.ask(&Ask::Open { home: self.home() }) {
            Answer::Opened => Ok(helper),
            Answer::Refused { words } => Err(words),
            other => Err(format!("unexpected response to an open request: {other:?}")),
        }
    }
}

/// The load balancer, which lives in `home`.
pub(crate) fn node_context(home: &Path) -> NodeContext {
    NodeContext {
        fleet: "bench".into(),
        id: NodeId::new("lb1").expect("a valid node ID"),
        address: addresses()[0].into(),
        zone: None,
        certificate_dir: home.join("certs").display().to_string(),
    }
}

fn addresses() -> [Ipv4Addr; 4] {
    ADDRESSES.map(|last| Ipv4Addr::new(10, 78, 0, last))
}
