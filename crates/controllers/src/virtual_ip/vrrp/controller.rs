//! Configures keepalived for the spec's VIPs, and reports which VIPs this node holds. For each VIP, every agent derives
//! the same failover order from gossip. A node's position in that order, its *rank*, sets its VRRP priority.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::IpAddr;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use hafleet_cluster::View;
use hafleet_dataplane::{Networks, address_owner, has_address};
use hafleet_haproxy::is_in_use;
use hafleet_kit::file;
use hafleet_model::floating_ip::{self, Eligibility, FailoverHost, FailoverOrder, MoveReason};
use hafleet_model::report::{DataPlaneHealth, VipOwnership};
use hafleet_model::{Document, DocumentKind, NodeId};
use hafleet_state::{Activation, Fleet, Outcome, Reconcile, Schedule, now_ms};
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::Instant;

use super::files::{VrrpFiles, read_address_map, write_if_changed};
use super::keepalived::{UNRANKED_ADJUSTMENT, VrrpInstance, rank_adjustment, render_configuration};
use crate::virtual_ip::status::holders_of;

/// The loop's polling interval bounds the delay before a VIP move is reported.
pub const SCHEDULE: Schedule = Schedule::every_ms(500).backoff_ms(1_000, 10_000);
/// How long keepalived's *supervisor* (`hafleet agent vrrp`) must run without a crash before VIPs are rebalanced here.
const MIN_UPTIME_FOR_REBALANCE: Duration = Duration::from_secs(10);
/// For this long after a VIP has moved, newer gossip may still correct the recorded cause.
const CAUSE_SETTLE_MS: i64 = 10_000;

const IDLE_INTERVAL: Duration = Duration::from_secs(60);

/// The VIPs that this node cannot take over because no supervisor runs, comma-separated for the node's conditions.
pub type UnsupervisedVips = Arc<Mutex<Option<String>>>;

/// The last known state of a VIP on another node, kept to explain a later move to this node.
#[derive(Debug, Clone)]
struct RemoteVip {
    holder: NodeId,
    /// The cause of a planned move to this node.
    planned: Option<MoveReason>,
}

pub struct VrrpController {
    fleet: Fleet,
    files: VrrpFiles,
    unsupervised: UnsupervisedVips,
    view: watch::Receiver<Arc<View>>,
    spec: watch::Receiver<Option<Arc<Document>>>,
    overrides: watch::Receiver<Option<Arc<Document>>>,
    started_ms: i64,
    /// Whether the spec has no VIPs and the configuration for earlier VIPs has been removed.
    is_idle: bool,
    /// The time since which the supervisor has been seen running.
    supervised_since: Option<Instant>,
    remote_vips: BTreeMap<IpAddr, RemoteVip>,
    held: BTreeMap<IpAddr, VipOwnership>,
}

impl VrrpController {
    pub fn new(fleet: Fleet, data_dir: &Path, unsupervised: UnsupervisedVips) -> Self {
        let (cluster, files) = (&fleet.cluster, VrrpFiles::new(data_dir));
        Self {
            view: cluster.view(),
            spec: cluster.document(DocumentKind::Spec),
            overrides: cluster.document(DocumentKind::Overrides),
            fleet,
            held: read_address_map(&files.causes_file()),
            files,
            unsupervised,
            started_ms: now_ms(),
            is_idle: false,
            supervised_since: None,
            remote_vips: BTreeMap::new(),
        }
    }

    /// Configures keepalived for `desired` (VIP, virtual router ID) pairs, then updates the report and the ranks.
    fn sync_vips(&mut self, desired: &[(IpAddr, u8)]) -> Result<(), String> {
        let view = Arc::clone(&self.view.borrow_and_update());
        let networks = Networks::read();
        let vips = desired.iter().filter_map(|(address, router_id)| {
            let interface = networks.interface(*address)?.to_owned();
            let (address, router_id) = (*address, *router_id);
            // Skip an address that belongs to a node's machine, because keepalived would remove it from the interface.
            address_owner(&view, address)
                .is_none()
                .then_some(VrrpInstance {
                    address,
                    id: router_id,
                    interface,
                })
        });
        let vips: Vec<_> = vips.collect();
        let write_result = self.write_configuration(&vips);
        // A running supervisor holds a lock on the directory.
        let is_supervised = !vips.is_empty() && is_in_use(self.files.directory());
        self.supervised_since =
            is_supervised.then(|| self.supervised_since.unwrap_or_else(Instant::now));
        let unsupervised = (!vips.is_empty() && !is_supervised).then(|| {
            let addresses = vips.iter().map(|vip| vip.address.to_string());
            addresses.collect::<Vec<_>>().join(", ")
        });
        *self.unsupervised.lock() = unsupervised;
        write_result?;
        let drained = self.fleet.overrides.unexpired().nodes;
        let drained: BTreeSet<_> = drained.into_keys().collect();
        let hosts = candidate_hosts(&view, &drained);
        self.held = self.held_vips(&vips, &hosts);
        self.update_report(&vips);
        self.update_ranks(&vips, &view, &hosts, drained.contains(&self.fleet.node))
            .map_err(|error| format!("cannot write the VRRP priorities: {error}"))
    }

    fn write_configuration(&self, vips: &[VrrpInstance]) -> Result<(), String> {
        let path = self.files.configuration();
        let write = || -> io::Result<()> {
            let mut obsolete = self.files.ranked_addresses();
            obsolete.retain(|address| !vips.iter().any(|vip| vip.address == *address));
            if vips.is_empty() {
                match file::remove(&path) {
                    Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
                    _ => {}
                }
            } else {
                file::create_dir_all(self.files.directory())?;
                for vip in vips {
                    let rank_path = self.files.rank_file(vip.address);
                    if !rank_path.exists() {
                        write_if_changed(&rank_path, UNRANKED_ADJUSTMENT)?;
                    }
                }
                let text = render_configuration(&self.files, vips).map_err(io::Error::other)?;
                write_if_changed(&path, &text)?;
            }
            obsolete
                .into_iter()
                .try_for_each(|address| file::remove(&self.files.rank_file(address)))
        };
        write().map_err(|error| format!("{}: {error}", path.display()))
    }

    /// Returns the VIPs that this machine holds, with the time and cause of each move. The supervisor records the time
    /// in `held_file`. A `recorded` cause applies only if it has the same time, and so describes the same move.
    fn held_vips(
        &self,
        vips: &[VrrpInstance],
        hosts: &BTreeMap<NodeId, FailoverHost<IpAddr>>,
    ) -> BTreeMap<IpAddr, VipOwnership> {
        let acquired_ms: BTreeMap<IpAddr, i64> = read_address_map(&self.files.held_file());
        let now_ms = now_ms();
        let held = vips.iter().filter(|vip| has_address(vip.address));
        let held = held.map(|vip| {
            let recorded = self.held.get(&vip.address);
            let since_ms = acquired_ms.get(&vip.address).copied();
            let since_ms = since_ms.or(recorded.map(|recorded| recorded.since_ms));
            let since_ms = since_ms.unwrap_or(now_ms);
            let recorded = recorded.filter(|recorded| recorded.since_ms == since_ms);
            let is_cause_final = now_ms.saturating_sub(since_ms) > CAUSE_SETTLE_MS;
            let cause = match (recorded, self.remote_vips.get(&vip.address)) {
                (Some(recorded), _) if is_cause_final => recorded.cause.clone(),
                (recorded, Some(remote)) => move_cause(remote, hosts, recorded),
                (Some(recorded), None) => recorded.cause.clone(),
                // No previous holder is known. A VIP that arrived while this agent was running had no holder.
                (None, None) if since_ms >= self.started_ms => MoveReason::Unassigned.to_string(),
                (None, None) => String::new(),
            };
            (vip.address, VipOwnership { since_ms, cause })
        });
        held.collect()
    }

    /// Gossips the VIPs that this node holds or can hold (the report's `moving` field), and saves the causes of moves.
    /// A node can hold a VIP once its supervisor has run for [`MIN_UPTIME_FOR_REBALANCE`].
    fn update_report(&self, vips: &[VrrpInstance]) {
        let is_stable = self
            .supervised_since
            .is_some_and(|at| at.elapsed() >= MIN_UPTIME_FOR_REBALANCE);
        let reported = vips.iter().filter_map(|vip| {
            let held = self.held.get(&vip.address).cloned();
            (held.is_some() || is_stable).then_some((vip.address, held))
        });
        let reported: BTreeMap<_, _> = reported.collect();
        let view = self.view.borrow();
        if view
            .local_member()
            .is_none_or(|local| local.report.moving != reported)
        {
            drop(view);
            self.fleet
                .cluster
                .update_report(|report| report.moving = reported);
        }
        let text = serde_json::to_string(&self.held).unwrap_or_default();
        if let Err(error) = write_if_changed(&self.files.causes_file(), &text) {
            tracing::debug!(%error, "cannot record the causes of VIP moves; they will be unknown after a restart");
        }
    }

    /// Writes this node's rank for each VIP that has exactly one holder, and remembers remote holders in `remote_vips`.
    /// With no holder or several, VRRP decides by the existing ranks.
    fn update_ranks(
        &mut self,
        vips: &[VrrpInstance],
        view: &View,
        hosts: &BTreeMap<NodeId, FailoverHost<IpAddr>>,
        is_drained: bool,
    ) -> io::Result<()> {
        let mut holders = BTreeMap::new();
        for vip in vips {
            let others = holders_of(view, vip.address).filter(|member| !member.is_self);
            let ids = others.map(|member| &member.report.id);
            let local = self
                .held
                .contains_key(&vip.address)
                .then_some(&self.fleet.node);
            let ids: Vec<_> = ids.chain(local).cloned().collect();
            if let [holder] = ids.as_slice() {
                holders.insert(vip.address, holder.clone());
            }
        }
        let all_have_one_holder = holders.len() == vips.len();
        let plan = floating_ip::plan(hosts, &holders);
        for vip in vips {
            let ranking = plan.get(&vip.address);
            let holder = holders.get(&vip.address);
            if let Some(holder) = holder.filter(|holder| **holder != self.fleet.node) {
                let move_to_this_node =
                    ranking.filter(|ranking| ranking.nodes.first() == Some(&self.fleet.node));
                let remote = RemoteVip {
                    holder: holder.clone(),
                    planned: move_to_this_node.and_then(|ranking| ranking.cause.clone()),
                };
                self.remote_vips.insert(vip.address, remote);
            }
            // Rebalancing waits until every VIP has exactly one holder.
            let applies_now = |ranking: &&FailoverOrder| {
                holder.is_some()
                    && (all_have_one_holder
                        || !matches!(ranking.cause, Some(MoveReason::Rebalance(_))))
            };
            let rank = match ranking.filter(applies_now) {
                Some(ranking) => ranking
                    .nodes
                    .iter()
                    .position(|node| *node == self.fleet.node),
                // Without an applicable plan the existing rank stays, but a drain takes effect immediately.
                None if is_drained => None,
                None => continue,
            };
            write_if_changed(
                &self.files.rank_file(vip.address),
                rank_adjustment(rank, is_drained),
            )?;
        }
        Ok(())
    }
}

impl Reconcile for VrrpController {
    const NAME: &'static str = "addresses that move";

    async fn changed(&mut self) {
        tokio::select! {
            Ok(()) = self.view.changed(), if !self.is_idle => {}
            Ok(()) = self.spec.changed() => {}
            Ok(()) = self.overrides.changed() => {}
            else => std::future::pending().await,
        }
    }

    async fn reconcile(&mut self, _: Activation) -> Outcome {
        self.spec.mark_unchanged();
        self.overrides.mark_unchanged();
        let Some(spec) = self.fleet.specs.newest() else {
            return Outcome::Idle("there is no spec");
        };
        let desired: Vec<_> = spec.spec.virtual_routers().collect();
        self.is_idle = desired.is_empty() && (self.is_idle || !self.files.configuration().exists());
        if self.is_idle {
            return Outcome::defer(IDLE_INTERVAL, "the spec has no VIPs");
        }
        match self.sync_vips(&desired) {
            Err(reason) => Outcome::Failed(reason),
            Ok(()) => Outcome::Done,
        }
    }
}

/// Explains why a VIP moved here from `previous`. `recorded` holds the cause that was already reported, if any.
fn move_cause(
    previous: &RemoteVip,
    hosts: &BTreeMap<NodeId, FailoverHost<IpAddr>>,
    recorded: Option<&VipOwnership>,
) -> String {
    let holder = &previous.holder;
    let eligibility = hosts
        .get(holder)
        .map_or(Eligibility::Unreachable, |host| host.eligibility);
    match (&previous.planned, eligibility, recorded) {
        (Some(planned), ..) => planned.to_string(),
        (None, Eligibility::InService, Some(recorded)) => recorded.cause.clone(),
        // keepalived detected the failure before gossip did.
        (None, Eligibility::InService, None) => {
            MoveReason::Ineligible(holder.clone(), Eligibility::Unreachable).to_string()
        }
        (None, eligibility, _) => MoveReason::Ineligible(holder.clone(), eligibility).to_string(),
    }
}

/// Returns each member's eligibility and the VIPs that it reports being able to hold.
fn candidate_hosts(
    view: &View,
    drained: &BTreeSet<NodeId>,
) -> BTreeMap<NodeId, FailoverHost<IpAddr>> {
    let members = view.members.iter().filter(|member| member.is_counted);
    let hosts = members.map(|member| {
        let report = &member.report;
        let eligibility = match member.liveness.is_live() {
            _ if drained.contains(&report.id) => Eligibility::Drained,
            false => Eligibility::Unreachable,
            // Only `Down` is a failure, because an agent that has just started has not reported HAProxy's health yet.
            true if report.data_plane.health == DataPlaneHealth::Down => Eligibility::Failing,
            true => Eligibility::InService,
        };
        let host = FailoverHost {
            eligibility,
            assignable: report.moving.keys().copied().collect(),
            capacity: usize::MAX,
        };
        (report.id.clone(), host)
    });
    hosts.collect()
}
