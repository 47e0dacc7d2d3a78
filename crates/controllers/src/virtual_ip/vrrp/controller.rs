//! Derives this node's VRRP priority for each VIP from gossip, writes it for keepalived, and reports the VIPs that the node holds.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::IpAddr;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use hafleet_cluster::View;
use hafleet_dataplane::{Networks, has_address, owner};
use hafleet_haproxy::is_in_use;
use hafleet_kit::file;
use hafleet_model::moving::{self, Cause, Fitness, Host, Order};
use hafleet_model::report::{DataPlaneHealth, Had};
use hafleet_model::{Document, DocumentKind, NodeId};
use hafleet_state::{Activation, Fleet, Outcome, Pace, Reconcile, now_ms};
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::Instant;

use super::files::{Files, by_address, put};
use super::keepalived::{Reached, configuration, place};
use crate::virtual_ip::status::holders_of;

/// How soon a moved address is told.
pub const PACE: Pace = Pace::every_ms(500).backoff_ms(1_000, 10_000);
/// A node gets no address for balance before keepalived has run there for so long: it might end again and again.
const PROVED: Duration = Duration::from_secs(10);
/// So long after an address has moved it may become clearer why, in milliseconds.
const CLEARING_MS: i64 = 10_000;

/// How often a spec without such addresses is looked at, when it has not changed.
const IDLE: Duration = Duration::from_secs(60);

/// Why this node can take over no addresses, for whoever tells what is wrong with the machine.
pub type Trouble = Arc<Mutex<Option<String>>>;

/// What is known of an address while another node has it.
#[derive(Debug, Clone)]
struct Elsewhere {
    holder: NodeId,
    /// Why it is to move here.
    planned: Option<Cause>,
}

/// Has this node take part in moving them.
pub struct VrrpController {
    fleet: Fleet,
    files: Files,
    trouble: Trouble,
    view: watch::Receiver<Arc<View>>,
    spec: watch::Receiver<Option<Arc<Document>>>,
    overridden: watch::Receiver<Option<Arc<Document>>>,
    started_ms: i64,
    /// The spec has none, and nothing is left of earlier ones.
    is_idle: bool,
    /// Since when keepalived is looked after.
    runs_since: Option<Instant>,
    elsewhere: BTreeMap<IpAddr, Elsewhere>,
    had: BTreeMap<IpAddr, Had>,
}

impl VrrpController {
    /// Creates the controller, which keeps its files in `data_dir`.
    pub fn new(fleet: Fleet, data_dir: &Path, trouble: Trouble) -> Self {
        let (cluster, files) = (&fleet.cluster, Files::of(data_dir));
        Self {
            view: cluster.view(),
            spec: cluster.document(DocumentKind::Spec),
            overridden: cluster.document(DocumentKind::Overrides),
            fleet,
            had: by_address(&files.causes()),
            files,
            trouble,
            started_ms: now_ms(),
            is_idle: false,
            runs_since: None,
            elsewhere: BTreeMap::new(),
        }
    }

    fn take_part(&mut self, wanted: &[(IpAddr, u8)]) -> Result<(), String> {
        let view = Arc::clone(&self.view.borrow_and_update());
        let networks = Networks::read();
        let reached = wanted.iter().filter_map(|(address, id)| {
            let interface = networks.interface(*address)?.to_owned();
            let (address, id) = (*address, *id);
            // keepalived would take it off the interface.
            owner(&view, address).is_none().then_some(Reached {
                address,
                id,
                interface,
            })
        });
        let reached: Vec<_> = reached.collect();
        let told = self.tell_keepalived(&reached);
        let runs = !reached.is_empty() && is_in_use(self.files.directory());
        self.runs_since = runs.then(|| self.runs_since.unwrap_or_else(Instant::now));
        let missing = (!reached.is_empty() && !runs).then(|| {
            let addresses = reached.iter().map(|one| one.address.to_string());
            addresses.collect::<Vec<_>>().join(", ")
        });
        *self.trouble.lock() = missing;
        told?;
        let drained = self.fleet.overrides.holding().nodes;
        let drained: BTreeSet<_> = drained.into_keys().collect();
        let hosts = hosts(&view, &drained);
        self.had = self.had_now(&reached, &hosts);
        self.report(&reached);
        self.take_places(&reached, &view, &hosts, drained.contains(&self.fleet.node))
            .map_err(|error| format!("cannot write the VRRP priorities: {error}"))
    }

    fn tell_keepalived(&self, reached: &[Reached]) -> Result<(), String> {
        let path = self.files.configuration();
        let told = || -> io::Result<()> {
            let mut gone = self.files.places();
            gone.retain(|known| !reached.iter().any(|one| one.address == *known));
            if reached.is_empty() {
                match file::remove(&path) {
                    Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
                    _ => {}
                }
            } else {
                file::make_directory(self.files.directory())?;
                for one in reached {
                    let file = self.files.place(one.address);
                    if !file.exists() {
                        put(&file, place(None, false))?;
                    }
                }
                let text = configuration(&self.files, reached).map_err(io::Error::other)?;
                put(&path, &text)?;
            }
            gone.into_iter()
                .try_for_each(|address| file::remove(&self.files.place(address)))
        };
        told().map_err(|error| format!("{}: {error}", path.display()))
    }

    /// What this machine has of what it can have, since when and why.
    fn had_now(
        &self,
        reached: &[Reached],
        hosts: &BTreeMap<NodeId, Host<IpAddr>>,
    ) -> BTreeMap<IpAddr, Had> {
        let times: BTreeMap<IpAddr, i64> = by_address(&self.files.held());
        let now_ms = now_ms();
        let had = reached.iter().filter(|one| has_address(one.address));
        let had = had.map(|one| {
            let known = self.had.get(&one.address);
            let since_ms = times.get(&one.address).copied();
            let since_ms = since_ms.or(known.map(|known| known.since_ms));
            let since_ms = since_ms.unwrap_or(now_ms);
            let known = known.filter(|known| known.since_ms == since_ms);
            let is_clear = now_ms.saturating_sub(since_ms) > CLEARING_MS;
            let cause = match (known, self.elsewhere.get(&one.address)) {
                (Some(known), _) if is_clear => known.cause.clone(),
                (known, Some(before)) => cause(before, hosts, known),
                (Some(known), None) => known.cause.clone(),
                (None, None) if since_ms >= self.started_ms => Cause::Free.to_string(),
                (None, None) => String::new(),
            };
            (one.address, Had { since_ms, cause })
        });
        had.collect()
    }

    fn report(&self, reached: &[Reached]) {
        let is_proved = self.runs_since.is_some_and(|at| at.elapsed() >= PROVED);
        let told = reached.iter().filter_map(|one| {
            let had = self.had.get(&one.address).cloned();
            (had.is_some() || is_proved).then_some((one.address, had))
        });
        let told: BTreeMap<_, _> = told.collect();
        let known = self.view.borrow();
        if known.own().is_none_or(|own| own.report.moving != told) {
            drop(known);
            self.fleet.cluster.report(|report| report.moving = told);
        }
        let text = serde_json::to_string(&self.had).unwrap_or_default();
        if let Err(error) = put(&self.files.causes(), &text) {
            tracing::debug!(%error, "cannot record the causes of VIP moves; they will be unknown after a restart");
        }
    }

    /// Takes this node's place for each address that one node has. While nobody has it, or two have, VRRP decides by the places that
    /// there are.
    fn take_places(
        &mut self,
        reached: &[Reached],
        view: &View,
        hosts: &BTreeMap<NodeId, Host<IpAddr>>,
        is_drained: bool,
    ) -> io::Result<()> {
        let mut holders = BTreeMap::new();
        for one in reached {
            let others = holders_of(view, one.address).filter(|member| !member.is_self);
            let ids = others.map(|member| &member.report.id);
            let own = self
                .had
                .contains_key(&one.address)
                .then_some(&self.fleet.node);
            let ids: Vec<_> = ids.chain(own).cloned().collect();
            if let [holder] = ids.as_slice() {
                holders.insert(one.address, holder.clone());
            }
        }
        let is_settled = holders.len() == reached.len();
        let plan = moving::plan(hosts, &holders);
        for one in reached {
            let order = plan.get(&one.address);
            let holder = holders.get(&one.address);
            if let Some(holder) = holder.filter(|holder| **holder != self.fleet.node) {
                let planned = order.filter(|order| order.nodes.first() == Some(&self.fleet.node));
                let elsewhere = Elsewhere {
                    holder: holder.clone(),
                    planned: planned.and_then(|order| order.cause.clone()),
                };
                self.elsewhere.insert(one.address, elsewhere);
            }
            let is_due = |order: &&Order| {
                holder.is_some() && (is_settled || !matches!(order.cause, Some(Cause::Balance(_))))
            };
            let own = match order.filter(is_due) {
                Some(order) => order.nodes.iter().position(|node| *node == self.fleet.node),
                None if is_drained => None,
                None => continue,
            };
            put(&self.files.place(one.address), place(own, is_drained))?;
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
            Ok(()) = self.overridden.changed() => {}
            else => std::future::pending().await,
        }
    }

    async fn reconcile(&mut self, _: Activation) -> Outcome {
        self.spec.mark_unchanged();
        self.overridden.mark_unchanged();
        let Some(spec) = self.fleet.specs.newest() else {
            return Outcome::Inert("there is no spec");
        };
        let wanted: Vec<_> = spec.spec.virtual_routers().collect();
        self.is_idle = wanted.is_empty() && (self.is_idle || !self.files.configuration().exists());
        if self.is_idle {
            return Outcome::later(IDLE, "the spec has no VIPs");
        }
        match self.take_part(&wanted) {
            Err(reason) => Outcome::Failed(reason),
            Ok(()) => Outcome::Done,
        }
    }
}

/// Why this node has an address that another had `before`. It may have been told already, as `known`.
fn cause(
    before: &Elsewhere,
    hosts: &BTreeMap<NodeId, Host<IpAddr>>,
    known: Option<&Had>,
) -> String {
    let holder = &before.holder;
    let fitness = hosts
        .get(holder)
        .map_or(Fitness::Silent, |host| host.fitness);
    match (&before.planned, fitness, known) {
        (Some(planned), ..) => planned.to_string(),
        (None, Fitness::Serves, Some(known)) => known.cause.clone(),
        // keepalived has noticed before the agents.
        (None, Fitness::Serves, None) => Cause::Unfit(holder.clone(), Fitness::Silent).to_string(),
        (None, fitness, _) => Cause::Unfit(holder.clone(), fitness).to_string(),
    }
}

/// The nodes that can have addresses, as they say themselves.
fn hosts(view: &View, drained: &BTreeSet<NodeId>) -> BTreeMap<NodeId, Host<IpAddr>> {
    let members = view.members.iter().filter(|member| member.is_counted);
    let hosts = members.map(|member| {
        let report = &member.report;
        let fitness = match member.liveness.is_live() {
            _ if drained.contains(&report.id) => Fitness::Drained,
            false => Fitness::Silent,
            // One that has just begun says nothing of HAProxy yet.
            true if report.data_plane.health == DataPlaneHealth::Down => Fitness::Fails,
            true => Fitness::Serves,
        };
        let host = Host {
            fitness,
            reaches: report.moving.keys().copied().collect(),
            room: usize::MAX,
        };
        (report.id.clone(), host)
    });
    hosts.collect()
}
