//! Detects faults in the host's disk, addresses, ports and network paths, and questionable settings in `agent.toml`.
//!
//! Only the node itself can observe these *conditions*. The node gossips them in its report, so that its peers do not
//! mistake it for healthy.

use std::collections::BTreeMap;
use std::io;
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use hafleet_cluster::{Cluster, View};
use hafleet_controllers::blocklist::controller::BlocklistStatus;
use hafleet_controllers::fitness::{MIN_FREE_DISK_BYTES, descriptor_shortage};
use hafleet_controllers::virtual_ip::vrrp::controller::UnsupervisedVips;
use hafleet_dataplane::{ListsCache, Networks, Renderer, source_for};
use hafleet_gateways::lb_agent::read_token;
use hafleet_haproxy::Inspector;
use hafleet_haproxy::render::{RegexEngine, proxy_with_path_rules};
use hafleet_kit::{LocalAddresses, block_in_place, file};
use hafleet_model::Spec;
use hafleet_model::report::NodeCondition;
use hafleet_state::{Activation, Outcome, Reconcile, Schedule, SpecCache};
use tokio::sync::watch;

use crate::config::Config;
use crate::ports::Ports;

/// The checks are cheap system calls, so they can run often.
pub(crate) const SCHEDULE: Schedule = Schedule::every_ms(2_000);
/// How long a peer must be unreachable to be reported. A shorter outage usually means that the peer is restarting.
const MIN_UNREACHABLE_DURATION: Duration = Duration::from_secs(4);
const MAX_REPORTED_PEERS: usize = 3;
/// How full the gossip digest may be without a warning. At least 50 further agents can then start.
const MAX_GOSSIP_DIGEST_PERCENT: usize = 90;

pub(crate) struct HostMonitor {
    cluster: Cluster,
    data_dir: PathBuf,
    /// The agent's listen address and HAProxy's client-facing address.
    monitored_addresses: Vec<IpAddr>,
    /// Conditions caused by `agent.toml`. They are computed once, at startup.
    config_conditions: BTreeMap<NodeCondition, String>,
    /// The HTTP listener's token files. They are validated again in every run, because their contents may change.
    token_files: Vec<PathBuf>,
    ports: Ports,
    inspector: Inspector,
    specs: SpecCache,
    /// The lists of allowed and denied client addresses that the spec refers to.
    lists: ListsCache,
    /// The VIPs that this node cannot take over, because keepalived is not running.
    unsupervised_vips: UnsupervisedVips,
    blocklist: watch::Receiver<BlocklistStatus>,
    reported_conditions: BTreeMap<NodeCondition, String>,
}

impl HostMonitor {
    pub(crate) fn new(
        config: &Config,
        ports: Ports,
        renderer: &Renderer,
        unsupervised_vips: UnsupervisedVips,
        blocklist: watch::Receiver<BlocklistStatus>,
    ) -> Self {
        let addresses = [config.listen().ip(), config.haproxy.address].into_iter();
        // Monitor only the addresses that the host has at startup. Otherwise an address that is never assigned to the
        // host, such as a public address behind NAT, would be reported as lost.
        let local = LocalAddresses::read();
        let addresses =
            addresses.filter(|address| local.as_ref().is_ok_and(|local| local.contains(*address)));
        Self {
            cluster: renderer.fleet.cluster.clone(),
            data_dir: config.data_dir.clone(),
            monitored_addresses: addresses.collect(),
            config_conditions: config_conditions(config),
            token_files: config
                .http
                .iter()
                .flat_map(|http| http.tokens.clone())
                .collect(),
            ports,
            inspector: renderer.inspector.clone(),
            specs: renderer.fleet.specs.clone(),
            lists: renderer.lists.clone(),
            unsupervised_vips,
            blocklist,
            reported_conditions: BTreeMap::new(),
        }
    }

    fn publish_machine_addresses(&self, view: &View, networks: &Networks) {
        let addresses = networks.machine_addresses();
        let reserved_addresses = networks.reserved_addresses();
        let is_report_outdated = view.local_member().is_none_or(|local| {
            local.report.machine_addresses != addresses
                || local.report.reserved_addresses != reserved_addresses
        });
        if is_report_outdated {
            self.cluster.update_report(|report| {
                report.machine_addresses = addresses;
                report.reserved_addresses = reserved_addresses;
            });
        }
    }

    /// Runs all checks. Each check returns a description of its condition, or `None` if there is no fault.
    fn detect_conditions(
        &self,
        view: &View,
        networks: Option<&Networks>,
    ) -> BTreeMap<NodeCondition, String> {
        let storage_error = self.cluster.storage_error();
        let host_checks = [
            (
                NodeCondition::DiskWriteFailure,
                storage_error
                    .or_else(|| read_only_disk(&self.data_dir))
                    .or_else(|| full_disk(&self.data_dir)),
            ),
            (NodeCondition::DescriptorsExhausted, descriptor_shortage()),
            (
                NodeCondition::AddressLost,
                self.lost_address(view, networks),
            ),
            (NodeCondition::PeersUnreachable, unreachable_peers(view)),
            (NodeCondition::PortInUse, self.unbound_ports()),
            (
                NodeCondition::BlocksNotEnforced,
                self.blocklist.borrow().condition(),
            ),
            (
                NodeCondition::KeepalivedDown,
                self.unsupervised_vips.lock().clone(),
            ),
            (
                NodeCondition::ScrapeTokensRejected,
                self.token_files
                    .iter()
                    .find_map(|file| read_token(file).err()),
            ),
            (
                NodeCondition::GossipDigestFull,
                (self.cluster.gossip_digest_percent() > MAX_GOSSIP_DIGEST_PERCENT)
                    .then(|| format!("over {MAX_GOSSIP_DIGEST_PERCENT}% full")),
            ),
            (
                NodeCondition::DuplicateNodeId,
                self.cluster
                    .duplicate_node()
                    .map(|address| address.to_string()),
            ),
        ];
        let document = self.specs.document();
        let parsed = document.map(|document| self.specs.read(&document));
        let (newest, parse_error) = match parsed.transpose() {
            Ok(newest) => (newest, None),
            Err(diagnostics) => (None, diagnostics.0.first().map(ToString::to_string)),
        };
        let spec = newest.as_ref().map(|newest| &newest.spec);
        let address_list_checks = block_in_place(|| self.lists.conditions(spec));
        host_checks
            .into_iter()
            .chain(address_list_checks)
            .chain([(NodeCondition::PcreMissing, self.proxy_needing_pcre(spec))])
            .chain([(NodeCondition::SpecUnreadable, parse_error)])
            .filter_map(|(kind, detail)| Some((kind, detail?)))
            .chain(self.config_conditions.clone())
            .collect()
    }

    /// Returns the name of the first frontend or backend that rejects ambiguous paths because HAProxy lacks PCRE.
    fn proxy_needing_pcre(&self, spec: Option<&Spec>) -> Option<String> {
        if self.inspector.platform().regex_engine == RegexEngine::Pcre {
            return None;
        }
        proxy_with_path_rules(spec?).map(str::to_owned)
    }

    fn log_changes(&self, conditions: &BTreeMap<NodeCondition, String>) {
        for (kind, detail) in conditions {
            if !self.reported_conditions.contains_key(kind) {
                log_new_condition(*kind, detail);
            }
        }
        for kind in self
            .reported_conditions
            .keys()
            .filter(|kind| !conditions.contains_key(*kind))
        {
            tracing::info!(?kind, "host condition cleared");
        }
    }

    /// Describes the ports that the agent or HAProxy cannot bind, and the processes that use them.
    fn unbound_ports(&self) -> Option<String> {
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

    /// If the host has lost a monitored address, describes that loss. The description also names the source address
    /// that the host now uses to reach its peers. If the `networks` are unknown, the last result stands.
    fn lost_address(&self, view: &View, networks: Option<&Networks>) -> Option<String> {
        let Some(networks) = networks else {
            return self
                .reported_conditions
                .get(&NodeCondition::AddressLost)
                .cloned();
        };
        let mut addresses = self.monitored_addresses.iter();
        let lost = addresses.find(|address| !networks.has_address(**address))?;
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

/// Returns a condition for each setting that deserves a warning but does not prevent startup.
fn config_conditions(config: &Config) -> BTreeMap<NodeCondition, String> {
    let mut conditions = BTreeMap::new();
    if let Some(lb_agent) = &config.lb_agent {
        let (_, unknown_users) = lb_agent.local_users();
        if !unknown_users.is_empty() {
            conditions.insert(NodeCondition::UnknownUsers, unknown_users.join(", "));
        }
    }
    if let Some(elb) = &config.elb
        && let Some(address) = elb.plaintext_address()
    {
        conditions.insert(NodeCondition::PlaintextKeyUpload, address.to_string());
    }
    conditions
}

/// Returns a description if the disk is read-only. Without this check, a leader with a failed disk would step down for
/// followers whose disks have failed too, and none of them could persist a new term.
fn read_only_disk(data_dir: &Path) -> Option<String> {
    // After a file system error, the mount flags may not show that the kernel rejects writes.
    let error = file::open(&data_dir.join("state.redb")).err()?;
    (error.kind() == io::ErrorKind::ReadOnlyFilesystem).then(|| {
        let directory = data_dir.display();
        format!("cannot write to {directory}: {error}; repair the file system")
    })
}

/// Returns a description if the disk is full. Without this check, a full disk would go unnoticed until a write fails.
fn full_disk(data_dir: &Path) -> Option<String> {
    let disk = block_in_place(|| rustix::fs::statvfs(data_dir)).ok()?;
    // `f_bfree` includes the blocks that are reserved for root, and `f_bavail` excludes them.
    let free = match rustix::process::geteuid().is_root() {
        true => disk.f_bfree,
        false => disk.f_bavail,
    };
    // A file system without a size limit reports zero total blocks and zero free blocks, but is not full.
    let is_full =
        disk.f_blocks > 0 && free.saturating_mul(disk.f_frsize) < MIN_FREE_DISK_BYTES as u64;
    is_full.then(|| format!("No space left on the disk of {}", data_dir.display()))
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

fn log_new_condition(kind: NodeCondition, detail: &str) {
    match kind {
        NodeCondition::PeersUnreachable => {
            tracing::warn!("cannot reach {detail}, although other nodes can");
        }
        NodeCondition::DuplicateNodeId => {
            tracing::warn!("another machine is using this node's ID: {detail}");
        }
        NodeCondition::GossipDigestFull => {
            tracing::warn!("the gossip digest is {detail}: pause restarts and add no nodes");
        }
        NodeCondition::UnknownUsers => {
            tracing::warn!("lb_agent.users lists an invalid user: {detail}");
        }
        NodeCondition::PlaintextKeyUpload => {
            tracing::warn!("private keys are uploaded to {detail} without TLS");
        }
        NodeCondition::ListUpdateRejected => {
            tracing::warn!("address list update rejected: {detail}");
        }
        NodeCondition::InvalidListLines => {
            tracing::warn!("address list has invalid or unsafe lines: {detail}");
        }
        NodeCondition::KeepalivedDown => {
            tracing::warn!("keepalived is not running, so this node cannot take over {detail}");
        }
        NodeCondition::PcreMissing => {
            tracing::warn!("HAProxy lacks PCRE, so frontend {detail} rejects ambiguous paths");
        }
        NodeCondition::SpecUnreadable => {
            tracing::warn!("cannot parse the stored spec: {detail}");
        }
        NodeCondition::PortInUse => {
            tracing::warn!("continuing without a port: {detail}");
        }
        _ => tracing::warn!("{detail}"),
    }
}

impl Reconcile for HostMonitor {
    const NAME: &'static str = "machine";

    async fn reconcile(&mut self, _: Activation) -> Outcome {
        let view = self.cluster.view().borrow().clone();
        let networks = Networks::read().ok();
        if let Some(networks) = &networks {
            self.publish_machine_addresses(&view, networks);
        }
        let conditions = self.detect_conditions(&view, networks.as_ref());
        if conditions == self.reported_conditions {
            return Outcome::Done;
        }
        self.log_changes(&conditions);
        self.reported_conditions.clone_from(&conditions);
        self.cluster.update_report(|report| {
            // Keep the fleet-wide conditions, such as a failing routing test, because other control loops set them.
            report.conditions.retain(|kind, _| kind.is_fleet_wide());
            report.conditions.extend(conditions);
        });
        Outcome::Done
    }
}
