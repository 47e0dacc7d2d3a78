//! Addresses that move between nodes: `hafleet vrrp` beside each agent, and who has them.

use std::fs::OpenOptions;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket};
use std::process::{Child, Command, Stdio};

use crate::fleet::Fleet;
use crate::machine::hafleet;
use crate::namespace::Namespace;

/// Addresses of the fleet's network that no node has by itself.
pub const FREE: [Ipv4Addr; 3] = [
    Ipv4Addr::new(10, 77, 0, 50),
    Ipv4Addr::new(10, 77, 0, 51),
    Ipv4Addr::new(10, 77, 0, 52),
];

impl Fleet {
    /// Starts `hafleet vrrp` on node `number`. It ends with the fleet at the latest.
    pub fn start_vrrp(&self, number: usize) -> Child {
        let node = self.node(number);
        let mut log = OpenOptions::new();
        let log = log.create(true).append(true);
        let log = log.open(node.settings().home.join("vrrp.log"));
        let log = log.expect("log file should be writable");
        let mut command = Command::new(hafleet());
        command
            .args(["vrrp", "--config"])
            .arg(node.settings().file())
            .stdin(Stdio::null())
            .stdout(log.try_clone().expect("log handle should be clonable"))
            .stderr(log);
        node.namespace().spawn(&mut command)
    }

    /// The numbers of the nodes whose machine has `address`.
    pub fn at(&self, address: IpAddr) -> Vec<usize> {
        let all = self.numbers().into_iter();
        all.filter(|number| has(self.node(*number).namespace(), address))
            .collect()
    }
}

/// Whether the machine of `namespace` has `address`: then it sends from there to itself.
pub fn has(namespace: &Namespace, address: IpAddr) -> bool {
    let any: IpAddr = match address {
        IpAddr::V4(_) => Ipv4Addr::UNSPECIFIED.into(),
        IpAddr::V6(_) => Ipv6Addr::UNSPECIFIED.into(),
    };
    let source = || {
        let socket = UdpSocket::bind((any, 0)).ok()?;
        socket.connect(SocketAddr::new(address, 9)).ok()?;
        Some(socket.local_addr().ok()?.ip())
    };
    namespace.run(source) == Some(address)
}
