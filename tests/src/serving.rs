//! A three-node fleet that clients reach through VIPs and a DNS record. Its servers are in a routed network, so a node
//! can lose its route to them while it still reaches its peers and clients.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::time::{Duration, Instant};

use crate::agent::AgentSettings;
use crate::backend::BackendServer;
use crate::deadline::wait_for;
use crate::dns_fleet::{DNS_NAME, DnsFleet, LEASE_TTL, Route53Fixture, ZONE};
use crate::fleet::{FLEET_TIMEOUT, Fleet};
use crate::request::http_get_from;
use crate::spec::{TRAFFIC_PORT, marked_spec};
use crate::vip::{AddressLog, FREE_ADDRESSES};

pub const SERVER_NETWORK: &str = "10.88.0.0/24";
/// The servers of the backend `app`.
pub const SERVERS: [SocketAddr; 2] = [server_address(1), server_address(2)];
/// The first VIP.
pub const VIP: Ipv4Addr = FREE_ADDRESSES[0];
/// The time without a move after which the VIPs count as settled.
const SETTLE_TIME: Duration = Duration::from_secs(3);

const fn server_address(host: u8) -> SocketAddr {
    SocketAddr::new(IpAddr::V4(Ipv4Addr::new(10, 88, 0, host)), 9000)
}

/// Starts a server for each of [`SERVERS`]. [`SERVER_NETWORK`] must be [routed](Fleet::route_to_outside).
pub fn start_servers(fleet: &Fleet) -> [BackendServer; 2] {
    SERVERS.map(|address| BackendServer::start(fleet.outside(), address, "app"))
}

/// Returns a [`marked_spec`] that binds all addresses and checks [`SERVERS`] with the YAML mapping `health_check`. The
/// text ends with the list of backends.
pub fn checked_spec(marker: &str, health_check: &str) -> String {
    let spec = marked_spec(marker, &SERVERS).replace("address: node, ", "");
    format!("{spec}    health_check: {health_check}\n")
}

/// The number of times that clients were redirected.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Moves {
    pub vips: usize,
    pub dns: usize,
}

pub struct ServingFleet {
    pub dns: DnsFleet,
    pub vips: &'static [Ipv4Addr],
    pub address_log: AddressLog,
}

impl ServingFleet {
    /// Starts the fleet with `spec` and `vip_count` VIPs, and waits until it has settled. `adjust` modifies each node's
    /// settings. Also returns the running [`SERVERS`].
    pub fn start(
        spec: &str,
        vip_count: usize,
        adjust: impl Fn(&mut AgentSettings),
    ) -> (Self, [BackendServer; 2]) {
        let route53 = Route53Fixture::start();
        let dns = DnsFleet::prepare_with("shop", 3, route53, |_, settings| adjust(settings));
        dns.fleet.route_to_outside(SERVER_NETWORK);
        let servers = start_servers(&dns.fleet);
        let fixture = Self {
            address_log: AddressLog::start(&dns.fleet),
            vips: &FREE_ADDRESSES[..vip_count],
            dns,
        };
        fixture.apply(spec);
        for number in fixture.fleet().node_numbers() {
            drop(fixture.fleet().start_vrrp(number));
        }
        fixture.wait_settled();
        (fixture, servers)
    }

    pub fn fleet(&self) -> &Fleet {
        &self.dns.fleet
    }

    /// Returns `spec` with the fleet's VIPs and DNS record.
    pub fn complete(&self, spec: &str) -> String {
        let vips = self.vips.iter().map(|vip| format!("{{ip: {vip}}}"));
        let vips = vips.collect::<Vec<_>>().join(", ");
        let record = format!("{{zone: {ZONE}, name: {DNS_NAME}, ttl: 5s}}");
        format!(
            "{spec}addresses: [{vips}]\ndns: {{lease_ttl: {LEASE_TTL:?}, records: [{record}]}}\n"
        )
    }

    /// Applies `spec` with the VIPs and the DNS record, and waits until all nodes run it.
    #[track_caller]
    pub fn apply(&self, spec: &str) {
        self.fleet().apply_and_wait(1, &self.complete(spec));
    }

    /// Waits until all nodes are published, and each VIP serves clients on its own node and has stopped moving.
    pub fn wait_settled(&self) {
        let all = self.fleet().node_numbers();
        self.dns.wait_published(&all);
        let (mut last_moves, mut since) = (self.moves(), Instant::now());
        wait_for("the VIPs settle", FLEET_TIMEOUT, || {
            let holders = self.vips.iter().map(|vip| self.wait_served_on(*vip, &all));
            let mut holders: Vec<_> = holders.collect();
            holders.sort_unstable();
            holders.dedup();
            let moves = self.moves();
            if moves != last_moves {
                (last_moves, since) = (moves, Instant::now());
            }
            let is_settled = holders.len() == self.vips.len() && since.elapsed() > SETTLE_TIME;
            is_settled
                .then_some(())
                .ok_or(format!("held by {holders:?} after {moves:?}"))
        });
    }

    /// Waits until one of the nodes `numbers` is the only holder of `vip` and serves a client there. Returns that node.
    pub fn wait_served_on(&self, vip: Ipv4Addr, numbers: &[usize]) -> usize {
        let (fleet, target) = (self.fleet(), (vip, TRAFFIC_PORT).into());
        let description = format!("{vip} serves on one of the nodes {numbers:?}");
        wait_for(&description, FLEET_TIMEOUT, || {
            let holders = fleet.holders_of(vip.into());
            let response = http_get_from(fleet.outside(), target, Duration::from_secs(1));
            match (&holders[..], &response) {
                ([holder], Ok(_)) if numbers.contains(holder) => Ok(*holder),
                _ => Err(format!("held by {holders:?}; got {response:?}")),
            }
        })
    }

    /// Returns the node that serves [`VIP`].
    pub fn holder(&self) -> usize {
        self.wait_served_on(VIP, &self.fleet().node_numbers())
    }

    /// Returns each change of the published nodes, with the time at which Route 53 accepted it.
    pub fn dns_history(&self) -> Vec<(Instant, Vec<usize>)> {
        let batches = self.dns.recorder().batches().into_iter();
        let changes = batches
            .filter(|batch| batch.is_applied)
            .filter_map(|batch| {
                let addresses = batch.addresses(DNS_NAME)?;
                let mut nodes = self.fleet().node_numbers();
                nodes.retain(|number| {
                    addresses.contains(&self.fleet().node(*number).address().into())
                });
                Some((batch.responded_at, nodes))
            });
        let mut changes: Vec<_> = changes.collect();
        changes.dedup_by(|(_, nodes), (_, previous)| nodes == previous);
        changes
    }

    /// Runs `work`, and returns the moves that happened meanwhile.
    pub fn moves_during(&self, work: impl FnOnce()) -> Moves {
        let before = self.moves();
        work();
        let after = self.moves();
        Moves {
            vips: after.vips - before.vips,
            dns: after.dns - before.dns,
        }
    }

    fn moves(&self) -> Moves {
        let vips = self.vips.iter();
        Moves {
            vips: vips.map(|vip| self.address_log.acquisitions(*vip)).sum(),
            dns: self.dns_history().len(),
        }
    }
}
