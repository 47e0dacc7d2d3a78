//! Detects faults in the host's disk, addresses, ports and network paths, and questionable settings in `agent.toml`.
//!
//! Only the node itself can observe these *conditions*, and it would look healthy to its peers. It therefore gossips
//! them in its report's `troubles`. Among their released names, `Path` is an unreachable peer, `Twin` a duplicate node
//! ID, `Clear` a missing TLS setup, and `Lists` and `Lines` are faults in the spec's address lists, such as deny lists.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::{IpAddr, UdpSocket};
use std::path::{Path, PathBuf};
use std::time::Duration;

use hafleet_cluster::{Cluster, View};
use hafleet_controllers::fitness::MIN_FREE_DISK_BYTES;
use hafleet_controllers::virtual_ip::vrrp::controller::UnsupervisedVips;
use hafleet_dataplane::{ListsCache, Renderer, machine_addresses, source_for};
use hafleet_gateways::elb;
use hafleet_gateways::lb_agent::read_token;
use hafleet_haproxy::Inspector;
use hafleet_kit::block_in_place;
use hafleet_model::report::NodeCondition;
use hafleet_state::{Activation, Outcome, Reconcile, Schedule, SpecCache};

use crate::config::Config;
use crate::ports::Ports;

/// The checks are cheap system calls, so they can run often.
pub(crate) const SCHEDULE: Schedule = Schedule::every_ms(2_000);
/// Shorter outages are ignored because they usually mean that the peer is restarting.
const MIN_UNREACHABLE_DURATION: Duration = Duration::from_secs(4);
const MAX_REPORTED_PEERS: usize = 3;

pub(crate) struct HostMonitor {
    cluster: Cluster,
    data_dir: PathBuf,
    /// The agent's listen address and HAProxy's client-facing address.
    addresses: Vec<IpAddr>,
    /// Conditions caused by `agent.toml`, which are fixed at startup.
    config_conditions: BTreeMap<NodeCondition, String>,
    /// The HTTP listener's token files, which may change at runtime.
    token_files: Vec<PathBuf>,
    /// All of the host's addresses at the last check.
    host_addresses: BTreeSet<IpAddr>,
    ports: Ports,
    inspector: Inspector,
    specs: SpecCache,
    lists: ListsCache,
    unsupervised_vips: UnsupervisedVips,
    reported_conditions: BTreeMap<NodeCondition, String>,
}

impl HostMonitor {
    pub(crate) fn new(
        config: &Config,
        ports: Ports,
        renderer: &Renderer,
        unsupervised_vips: UnsupervisedVips,
    ) -> Self {
        let addresses = [config.listen().ip(), config.haproxy.address].into_iter();
        // An address behind NAT is never local, so it is not monitored.
        let addresses =
            addresses.filter(|address| !address.is_unspecified() && is_local_address(*address));
        Self {
            cluster: renderer.fleet.cluster.clone(),
            data_dir: config.data_dir.clone(),
            addresses: addresses.collect(),
            config_conditions: config_conditions(config),
            token_files: config
                .http
                .iter()
                .flat_map(|http| http.tokens.clone())
                .collect(),
            host_addresses: BTreeSet::new(),
            ports,
            inspector: renderer.inspector.clone(),
            specs: renderer.fleet.specs.clone(),
            lists: renderer.lists.clone(),
            unsupervised_vips,
            reported_conditions: BTreeMap::new(),
        }
    }

    /// Describes the ports that the agent or HAProxy cannot bind, and the processes that use them.
    fn missing_ports(&self) -> Option<String> {
        let omitted_binds = self.inspector.omitted();
        let omitted_binds = (!omitted_binds.is_empty())
            .then(|| format!("HAProxy is running without {}", omitted_binds.join(", ")));
        let missing: Vec<_> = self
            .ports
            .bind_errors()
            .into_iter()
            .chain(omitted_binds)
            .collect();
        (!missing.is_empty()).then(|| missing.join(", "))
    }

    /// Describes a monitored address that the host no longer has, and the address that now reaches the peers.
    fn lost_address(&self, view: &View) -> Option<String> {
        let mut addresses = self.addresses.iter();
        let lost = addresses.find(|address| !is_local_address(**address))?;
        let peers = view.members.iter().filter(|member| !member.is_self);
        let source_address = peers
            .filter_map(|member| source_for(member.report.address))
            .find(|source_address| source_address != lost);
        let suffix = source_address.map_or_else(String::new, |source_address| {
            format!("; its address is now {source_address}")
        });
        Some(format!(
            "{lost} is no longer assigned to this machine{suffix}"
        ))
    }
}

/// Returns the settings that deserve a warning but do not prevent startup.
fn config_conditions(config: &Config) -> BTreeMap<NodeCondition, String> {
    let lb_agent = config.lb_agent.as_ref();
    let unknown_users = lb_agent
        .map(|settings| {
            let (_resolved, unresolved) = settings.local_users();
            unresolved
        })
        .unwrap_or_default();
    let unknown_users_detail = (!unknown_users.is_empty()).then(|| unknown_users.join(", "));
    let plaintext_address = config
        .elb
        .as_ref()
        .and_then(elb::Settings::plaintext_address);
    let conditions = [
        (NodeCondition::Users, unknown_users_detail),
        (
            NodeCondition::Clear,
            plaintext_address.map(|address| address.to_string()),
        ),
    ];
    let conditions = conditions.into_iter();
    conditions
        .filter_map(|(kind, detail)| Some((kind, detail?)))
        .collect()
}

/// Describes a full disk. Without this check, an idle node would notice only when it fails to store the next change.
fn full_disk(data_dir: &Path) -> Option<String> {
    let disk = block_in_place(|| rustix::fs::statvfs(data_dir)).ok()?;
    // Only root can use the reserved blocks, which `f_bfree` includes.
    let free = match rustix::process::geteuid().is_root() {
        true => disk.f_bfree,
        false => disk.f_bavail,
    };
    // File systems without a size report zero total and zero free blocks.
    let is_full =
        disk.f_blocks > 0 && free.saturating_mul(disk.f_frsize) < MIN_FREE_DISK_BYTES as u64;
    is_full.then(|| format!("No space left on the disk of {}", data_dir.display()))
}

/// Returns whether `address` is assigned to this host. Assumes that it is if the check fails.
fn is_local_address(address: IpAddr) -> bool {
    let bound = UdpSocket::bind((address, 0));
    !bound.is_err_and(|error| error.kind() == io::ErrorKind::AddrNotAvailable)
}

/// Lists the peers that are live according to gossip but not directly reachable: `lb2 at 192.0.2.12:7440, …`.
fn unreachable_peers(view: &View) -> Option<String> {
    let peers = view.members.iter().filter_map(|member| {
        let detail = format!("{} at {}", member.report.id, member.report.address);
        (member.unreachable_for()? >= MIN_UNREACHABLE_DURATION).then_some(detail)
    });
    let peers: Vec<_> = peers.take(MAX_REPORTED_PEERS).collect();
    (!peers.is_empty()).then(|| peers.join(", "))
}

impl Reconcile for HostMonitor {
    const NAME: &'static str = "machine";

    async fn reconcile(&mut self, _: Activation) -> Outcome {
        let view = self.cluster.view().borrow().clone();
        let addresses = machine_addresses();
        if addresses != self.host_addresses {
            self.host_addresses.clone_from(&addresses);
            self.cluster
                .update_report(|report| report.machine = addresses);
        }
        let storage_error = self.cluster.storage_error();
        let conditions = [
            (
                NodeCondition::Disk,
                storage_error.or_else(|| full_disk(&self.data_dir)),
            ),
            (NodeCondition::Address, self.lost_address(&view)),
            (NodeCondition::Path, unreachable_peers(&view)),
            (NodeCondition::Port, self.missing_ports()),
            (
                NodeCondition::Keepalived,
                self.unsupervised_vips.lock().clone(),
            ),
            (
                NodeCondition::Tokens,
                self.token_files
                    .iter()
                    .find_map(|file| read_token(file).err()),
            ),
            (
                NodeCondition::Twin,
                self.cluster
                    .duplicate_node()
                    .map(|address| address.to_string()),
            ),
        ];
        let conditions = conditions
            .into_iter()
            .filter_map(|(kind, detail)| Some((kind, detail?)));
        let spec = self.specs.newest();
        let spec = spec.as_ref().map(|newest| &newest.spec);
        let address_list_conditions = block_in_place(|| self.lists.conditions(spec)).into_iter();
        let address_list_conditions =
            address_list_conditions.filter_map(|(kind, detail)| Some((kind, detail?)));
        let conditions: BTreeMap<_, _> = conditions
            .chain(address_list_conditions)
            .chain(self.config_conditions.clone())
            .collect();
        if conditions == self.reported_conditions {
            return Outcome::Done;
        }
        for (kind, detail) in &conditions {
            match kind {
                // Log each condition only when it first appears.
                _ if self.reported_conditions.contains_key(kind) => {}
                NodeCondition::Path => {
                    tracing::warn!("cannot reach {detail}, although other nodes can");
                }
                NodeCondition::Twin => {
                    tracing::warn!("another machine is using this node's ID: {detail}");
                }
                NodeCondition::Users => {
                    tracing::warn!("lb_agent.users lists an invalid user: {detail}");
                }
                NodeCondition::Clear => {
                    tracing::warn!("private keys are uploaded to {detail} without TLS");
                }
                NodeCondition::Lists => {
                    tracing::warn!("address list update rejected: {detail}");
                }
                NodeCondition::Lines => {
                    tracing::warn!("address list has invalid or unsafe lines: {detail}");
                }
                NodeCondition::Keepalived => {
                    tracing::warn!(
                        "`hafleet agent vrrp` is not running, so this node cannot take over {detail}"
                    );
                }
                NodeCondition::Port => {
                    tracing::warn!("continuing without a port: {detail}");
                }
                _ => tracing::warn!("{detail}"),
            }
        }
        for kind in self
            .reported_conditions
            .keys()
            .filter(|kind| !conditions.contains_key(*kind))
        {
            tracing::info!(?kind, "host condition cleared");
        }
        self.reported_conditions.clone_from(&conditions);
        self.cluster.update_report(|report| {
            // Replace only the host's conditions; other loops report the fleet-wide ones.
            report.troubles.retain(|kind, _| kind.is_fleet_wide());
            report.troubles.extend(conditions);
        });
        Outcome::Done
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn local_addresses_are_detected() {
        assert!(is_local_address("127.0.0.1".parse().unwrap()));
        assert!(!is_local_address("192.0.2.77".parse().unwrap()));
        let source = source_for("127.0.0.1:9".parse().unwrap());
        assert_eq!(source, Some("127.0.0.1".parse().unwrap()));
    }
}
