//! Runs `hafleet vrrp` (the keepalived supervisor) on test nodes, and finds the nodes that hold a virtual IP (VIP).

use std::fs::{self, File, OpenOptions};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket};
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};

use crate::fleet::Fleet;
use crate::namespace::Namespace;

/// Unassigned addresses in the fleet's subnet, for use as VIPs.
pub const FREE_ADDRESSES: [Ipv4Addr; 3] = [
    Ipv4Addr::new(10, 77, 0, 50),
    Ipv4Addr::new(10, 77, 0, 51),
    Ipv4Addr::new(10, 77, 0, 52),
];

impl Fleet {
    /// Starts `hafleet vrrp` on node `number`. The process is killed when the fleet is dropped.
    pub fn start_vrrp(&self, number: usize) -> Child {
        let node = self.node(number);
        let mut log = OpenOptions::new();
        let log = log.create(true).append(true);
        let log = log.open(node.settings().home.join("vrrp.log"));
        let log = log.expect("log file should be writable");
        let mut command = Command::new(&node.settings().binary);
        command
            .args(["vrrp", "--config"])
            .arg(node.settings().config_path())
            .envs(node.settings().environment.get_key_value("PATH"))
            .stdin(Stdio::null())
            .stdout(log.try_clone().expect("log handle should be clonable"))
            .stderr(log);
        node.namespace().spawn(&mut command)
    }

    /// Returns the numbers of the nodes that have `address` configured.
    pub fn holders_of(&self, address: IpAddr) -> Vec<usize> {
        let numbers = self.node_numbers().into_iter();
        numbers
            .filter(|number| has_address(self.node(*number).namespace(), address))
            .collect()
    }
}

/// A record of the kernel's address events on each node. Unlike polling, it cannot miss a brief holder.
#[derive(Debug)]
pub struct AddressLog {
    /// The output of each node's `ip monitor`.
    files: Vec<PathBuf>,
}

impl AddressLog {
    /// Starts recording until the fleet is dropped. Call this well before keepalived starts.
    pub fn start(fleet: &Fleet) -> Self {
        let monitor = |number| {
            let path = fleet.scratch().new_path("addresses");
            let mut command = Command::new("ip");
            command
                .args(["-oneline", "monitor", "address"])
                .stdin(Stdio::null())
                .stdout(File::create(&path).expect("file should be writable"));
            drop(fleet.node(number).namespace().spawn(&mut command));
            path
        };
        let files = fleet.node_numbers().into_iter().map(monitor).collect();
        Self { files }
    }

    /// Returns how often any node has acquired `address`.
    pub fn acquisitions(&self, address: Ipv4Addr) -> usize {
        let pattern = format!(" inet {address}/");
        let count = |path: &PathBuf| {
            let text = fs::read_to_string(path).expect("file should be readable");
            let events = text.lines().filter(|line| line.contains(&pattern));
            let mut is_held: Vec<_> = events.map(|line| !line.starts_with("Deleted")).collect();
            // Refreshing an address also causes an event.
            is_held.dedup();
            is_held.into_iter().filter(|is_held| *is_held).count()
        };
        self.files.iter().map(count).sum()
    }
}

/// Returns whether `address` is assigned to an interface in `namespace`.
///
/// Connects a socket to `address`. The kernel selects `address` as the socket's source only if the address is local.
pub fn has_address(namespace: &Namespace, address: IpAddr) -> bool {
    let wildcard: IpAddr = match address {
        IpAddr::V4(_) => Ipv4Addr::UNSPECIFIED.into(),
        IpAddr::V6(_) => Ipv6Addr::UNSPECIFIED.into(),
    };
    let selected_source_address = || {
        let socket = UdpSocket::bind((wildcard, 0)).ok()?;
        // Connecting a UDP socket only selects a route and sends nothing, so the port is arbitrary.
        socket.connect(SocketAddr::new(address, 9)).ok()?;
        Some(socket.local_addr().ok()?.ip())
    };
    namespace.run(selected_source_address) == Some(address)
}
