//! Shorthands for injecting process and network faults into a fleet.

use std::fs;
use std::net::Ipv4Addr;
use std::process::Command;
use std::sync::atomic::{AtomicU8, Ordering};

use super::{Fleet, OUTSIDE_ADDRESS};
use crate::agent::AgentSettings;
use crate::namespace::Namespace;
use crate::node::Node;
use crate::vip::FREE_ADDRESSES;

/// A gateway that no machine has, and the MAC address that nodes are given for it.
const DEAD_GATEWAY: (&str, &str) = ("10.77.0.254", "02:00:00:00:00:fe");

/// The way in which a node loses a route.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RouteLoss {
    /// The route is gone, so connections fail immediately.
    Unreachable,
    /// Packets are dropped silently, so connections time out.
    Silent,
}

/// What a node's firewall does with new connections to a closed port.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Firewall<'a> {
    Rejects,
    Drops,
    /// It drops those from the nodes with these numbers, and admits all others.
    DropsNodes(&'a [usize]),
}

impl Fleet {
    /// Kills the agent of node `number` with SIGKILL. Its HAProxy keeps running.
    pub fn kill_agent(&self, number: usize) {
        self.node(number).kill_agent();
    }

    /// Kills the agent of node `number` if it is running, and starts it again.
    pub fn restart_agent(&self, number: usize) {
        self.kill_agent(number);
        self.node(number).start_agent();
    }

    /// Kills all processes of node `number`, and discards the state that its machine keeps in memory.
    pub fn power_off(&self, number: usize) {
        let node = self.node(number);
        let namespace = node.namespace();
        node.kill_agent();
        namespace.kill_processes();
        for address in FREE_ADDRESSES {
            namespace.ip(&format!("address flush to {address}"));
        }
        namespace.output(Command::new("nft").args(["flush", "ruleset"]));
        // The runtime directory is a tmpfs on a real machine. It does not exist until the agent needs it.
        let _ = fs::remove_dir_all(node.settings().home.join("run"));
    }

    /// Powers off node `number`, and removes its data directory. The record of its fleet ID remains.
    pub fn lose_data(&self, number: usize) {
        self.power_off(number);
        let data_dir = self.node(number).settings().data_dir();
        fs::remove_dir_all(data_dir).expect("data directory should be removable");
    }

    /// Like [`Fleet::lose_data`], but leaves nothing that a new machine with the same name would lack.
    pub fn replace_machine(&self, number: usize) {
        self.lose_data(number);
        let _ = fs::remove_file(self.node(number).settings().fleet_record());
    }

    /// Starts the agent of node `number` with the nodes `seeds` as its seeds.
    pub fn start_with_seeds(&self, number: usize, seeds: &[usize]) {
        let node = self.node(number);
        let seeds = seeds.iter().map(|seed| self.node(*seed).endpoint());
        node.start_agent_with(&AgentSettings {
            seeds: seeds.collect(),
            ..node.settings().clone()
        });
    }

    /// Partitions each node in `left` from each node in `right`. [`Fleet::join_sides`] undoes that.
    pub fn split(&self, left: &[usize], right: &[usize]) {
        for (first, second) in self.address_pairs(left, right) {
            self.network.partition(first, second);
        }
    }

    pub fn join_sides(&self, left: &[usize], right: &[usize]) {
        for (first, second) in self.address_pairs(left, right) {
            self.network.heal(first, second);
        }
    }

    fn address_pairs(&self, left: &[usize], right: &[usize]) -> Vec<(Ipv4Addr, Ipv4Addr)> {
        let address = |number: &usize| self.node(*number).address();
        let pairs = left.iter().map(address).flat_map(|first| {
            let seconds = right.iter().map(address);
            seconds.map(move |second| (first, second))
        });
        pairs.collect()
    }

    /// Suspends the agent of node `number` with SIGSTOP, as if its machine were paused.
    pub fn suspend_agent(&self, number: usize) {
        self.node(number).suspend_agent();
    }

    pub fn resume_agent(&self, number: usize) {
        self.node(number).resume_agent();
    }

    /// Partitions node `number` from the other nodes. Clients and backend servers can still reach it.
    pub fn partition(&self, number: usize) {
        let address = self.node(number).address();
        for other in self.all_except(&[number]) {
            self.network.partition(address, self.node(other).address());
        }
    }

    /// Undoes [`Fleet::partition`].
    pub fn heal(&self, number: usize) {
        let address = self.node(number).address();
        for other in self.all_except(&[number]) {
            self.network.heal(address, self.node(other).address());
        }
    }

    /// Partitions node `number` from the other nodes, clients and backend servers, as if its machine had vanished
    /// without closing its connections.
    pub fn isolate(&self, number: usize) {
        self.partition(number);
        self.network
            .partition(self.node(number).address(), OUTSIDE_ADDRESS);
    }

    /// Undoes [`Fleet::isolate`].
    pub fn reconnect(&self, number: usize) {
        self.network
            .heal(self.node(number).address(), OUTSIDE_ADDRESS);
        self.heal(number);
    }

    /// Drops all frames to and from node `number`, including broadcasts and traffic for its VIPs.
    pub fn unplug(&self, number: usize) {
        self.network.unplug(self.node(number).address());
    }

    pub fn plug(&self, number: usize) {
        self.network.plug(self.node(number).address());
    }

    /// Makes a `network` from [`Fleet::route_to_outside`] unreachable for node `number`.
    pub fn break_route(&self, number: usize, network: &str, loss: RouteLoss) {
        let namespace = self.node(number).namespace();
        let route = match loss {
            RouteLoss::Unreachable => format!("unreachable {network}"),
            RouteLoss::Silent => {
                let (gateway, mac) = DEAD_GATEWAY;
                namespace.ip(&format!(
                    "neighbour replace {gateway} lladdr {mac} dev eth0"
                ));
                format!("{network} via {gateway}")
            }
        };
        namespace.ip(&format!("route replace {route}"));
    }

    /// Undoes [`Fleet::break_route`].
    pub fn restore_route(&self, number: usize, network: &str) {
        let command = format!("route replace {network} via {OUTSIDE_ADDRESS}");
        self.node(number).namespace().ip(&command);
    }

    /// Closes `port` of node `number` to other machines. Established connections keep working.
    pub fn close_port(&self, number: usize, port: u16, firewall: Firewall<'_>) {
        let action = match firewall {
            Firewall::Rejects => "reject with icmpx admin-prohibited".to_owned(),
            Firewall::Drops => "drop".to_owned(),
            Firewall::DropsNodes(numbers) => {
                let sources = numbers.iter().map(|n| self.node(*n).address().to_string());
                format!("ip saddr {{ {} }} drop", Vec::from_iter(sources).join(", "))
            }
        };
        let rules = format!(
            "table inet closed {{ chain input {{ type filter hook input priority 10; \
             iifname eth0 tcp dport {port} tcp flags syn {action}; }}; }}"
        );
        let namespace = self.node(number).namespace();
        namespace.output(Command::new("nft").arg(rules));
    }

    /// Undoes every [`Fleet::close_port`] of node `number`.
    pub fn open_ports(&self, number: usize) {
        let namespace = self.node(number).namespace();
        namespace.output(Command::new("nft").arg("delete table inet closed"));
    }

    /// Creates a second machine with the same ID as node `number` and a valid certificate. Does not start its agent.
    pub fn duplicate_node(&self, number: usize) -> Node {
        static DUPLICATE_COUNT: AtomicU8 = AtomicU8::new(0);
        let original = self.node(number).settings();
        let count = DUPLICATE_COUNT.fetch_add(1, Ordering::Relaxed);
        let address = Ipv4Addr::new(10, 77, 0, 100 + count % 100);
        let name = format!("duplicate{count}");
        let namespace = Namespace::new(&name);
        self.network.attach(&namespace, address);
        let settings = AgentSettings {
            address,
            identity_dir: self.ca.issue_duplicate_node(&name, &original.id, address),
            home: self.scratch.directory(&format!("{name}-home")),
            environment: [].into(),
            ..original.clone()
        };
        Node::new(settings, namespace)
    }

    pub fn partition_all(&self) {
        for (index, node) in self.nodes.iter().enumerate() {
            self.nodes[index + 1..]
                .iter()
                .for_each(|other| self.network.partition(node.address(), other.address()));
        }
    }

    pub fn heal_all(&self) {
        for (index, node) in self.nodes.iter().enumerate() {
            self.nodes[index + 1..]
                .iter()
                .for_each(|other| self.network.heal(node.address(), other.address()));
        }
    }
}
