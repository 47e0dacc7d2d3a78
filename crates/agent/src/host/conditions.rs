//! What this node finds wrong with its machine: its disk, its address, its ports, its paths to other nodes; and what of the agent's file
//! does not suit it. Nobody else can tell, and an agent that only suffers from it looks well to everybody.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::{IpAddr, UdpSocket};
use std::path::{Path, PathBuf};
use std::time::Duration;

use hafleet_cluster::{Cluster, View};
use hafleet_controllers::fitness::ROOM_BYTES;
use hafleet_controllers::virtual_ip::vrrp::controller::Trouble;
use hafleet_dataplane::{ListsCache, Renderer, machine_addresses, source_for};
use hafleet_gateways::elb;
use hafleet_gateways::lb_agent::read_token;
use hafleet_haproxy::Inspector;
use hafleet_kit::occupy;
use hafleet_model::report::MachineTrouble;
use hafleet_state::{Activation, Outcome, Pace, Reconcile, SpecCache};

use crate::config::Config;
use crate::ports::Ports;

/// Nothing here costs more than a call to the kernel.
pub(crate) const PACE: Pace = Pace::every_ms(2_000);
/// A path that is cut for less is a node that is just being restarted.
const CUT_FOR: Duration = Duration::from_secs(4);
/// The most paths that are named.
const NAMED: usize = 3;

/// Looks at the machine again and again.
pub(crate) struct MachineLoop {
    cluster: Cluster,
    /// Where the agent's files are.
    data: PathBuf,
    /// Where the agent listens, and where clients reach HAProxy.
    addresses: Vec<IpAddr>,
    /// What the agent's file says that is not well.
    settings: BTreeMap<MachineTrouble, String>,
    /// The tokens of the listener for machines, which may change meanwhile.
    tokens: Vec<PathBuf>,
    /// All that the machine had when it was last looked at.
    all: BTreeSet<IpAddr>,
    ports: Ports,
    inspector: Inspector,
    specs: SpecCache,
    lists: ListsCache,
    moving: Trouble,
    told: BTreeMap<MachineTrouble, String>,
}

impl MachineLoop {
    pub(crate) fn new(config: &Config, ports: Ports, renderer: &Renderer, moving: Trouble) -> Self {
        let addresses = [config.listen().ip(), config.haproxy.address].into_iter();
        // That of a machine behind address translation never was its own.
        let addresses = addresses.filter(|address| !address.is_unspecified() && is_own(*address));
        Self {
            cluster: renderer.fleet.cluster.clone(),
            data: config.data_dir.clone(),
            addresses: addresses.collect(),
            settings: of_settings(config),
            tokens: config
                .http
                .iter()
                .flat_map(|http| http.tokens.clone())
                .collect(),
            all: BTreeSet::new(),
            ports,
            inspector: renderer.inspector.clone(),
            specs: renderer.fleet.specs.clone(),
            lists: renderer.lists.clone(),
            moving,
            told: BTreeMap::new(),
        }
    }

    /// The ports that the agent and HAProxy have to do without, and who has them.
    fn missing_ports(&self) -> Option<String> {
        let left_out = self.inspector.left_out();
        let left_out =
            (!left_out.is_empty()).then(|| format!("HAProxy is running without {}", left_out.join(", ")));
        let all: Vec<_> = self.ports.missing().into_iter().chain(left_out).collect();
        (!all.is_empty()).then(|| all.join(", "))
    }

    fn lost_address(&self, view: &View) -> Option<String> {
        let mut addresses = self.addresses.iter();
        let lost = addresses.find(|address| !is_own(**address))?;
        let others = view.members.iter().filter(|member| !member.is_self);
        let now = others
            .filter_map(|member| source_for(member.report.address))
            .find(|now| now != lost);
        let has = now.map_or_else(String::new, |now| format!("; its address is now {now}"));
        Some(format!(
            "{lost} is no longer assigned to this machine{has}"
        ))
    }
}

/// What `config` says that keeps no agent from starting, and that somebody should know.
fn of_settings(config: &Config) -> BTreeMap<MachineTrouble, String> {
    let lb_agent = config.lb_agent.as_ref();
    let unknown = lb_agent
        .map(|part| part.local_users().1)
        .unwrap_or_default();
    let users = (!unknown.is_empty()).then(|| unknown.join(", "));
    let clear = config.elb.as_ref().and_then(elb::Settings::clear);
    let found = [
        (MachineTrouble::Users, users),
        (MachineTrouble::Clear, clear.map(|at| at.to_string())),
    ];
    let found = found.into_iter();
    found
        .filter_map(|(kind, words)| Some((kind, words?)))
        .collect()
}

/// That the disk of `data` is full. A node that has nothing to write would not learn it before the next change, which it then misses.
fn full_disk(data: &Path) -> Option<String> {
    let disk = occupy(|| rustix::fs::statvfs(data)).ok()?;
    let free = match rustix::process::geteuid().is_root() {
        true => disk.f_bfree,
        false => disk.f_bavail,
    };
    // File systems without a size say 0 of both.
    let is_full = disk.f_blocks > 0 && free.saturating_mul(disk.f_frsize) < ROOM_BYTES as u64;
    is_full.then(|| format!("No space left on the disk of {}", data.display()))
}

/// Whether the machine has `address`. One that cannot be told is taken for its own.
fn is_own(address: IpAddr) -> bool {
    let bound = UdpSocket::bind((address, 0));
    !bound.is_err_and(|error| error.kind() == io::ErrorKind::AddrNotAvailable)
}

/// The live nodes that have not answered this one for some time, though others hear of them: `lb2 at 192.0.2.12:7440, …`.
fn cut_paths(view: &View) -> Option<String> {
    let cut = view.members.iter().filter_map(|member| {
        let words = format!("{} at {}", member.report.id, member.report.address);
        (member.cut_off_for()? >= CUT_FOR).then_some(words)
    });
    let cut: Vec<_> = cut.take(NAMED).collect();
    (!cut.is_empty()).then(|| cut.join(", "))
}

impl Reconcile for MachineLoop {
    const NAME: &'static str = "machine";

    async fn reconcile(&mut self, _: Activation) -> Outcome {
        let view = self.cluster.view().borrow().clone();
        let all = machine_addresses();
        if all != self.all {
            self.all.clone_from(&all);
            self.cluster.report(|report| report.machine = all);
        }
        let disk = self.cluster.storage_trouble();
        let found = [
            (MachineTrouble::Disk, disk.or_else(|| full_disk(&self.data))),
            (MachineTrouble::Address, self.lost_address(&view)),
            (MachineTrouble::Path, cut_paths(&view)),
            (MachineTrouble::Port, self.missing_ports()),
            (MachineTrouble::Keepalived, self.moving.lock().clone()),
            (
                MachineTrouble::Tokens,
                self.tokens.iter().find_map(|file| read_token(file).err()),
            ),
            (
                MachineTrouble::Twin,
                self.cluster.twin().map(|twin| twin.to_string()),
            ),
        ];
        let found = found
            .into_iter()
            .filter_map(|(kind, words)| Some((kind, words?)));
        let spec = self.specs.newest();
        let spec = spec.as_ref().map(|newest| &newest.spec);
        let lists = occupy(|| self.lists.troubles(spec)).into_iter();
        let lists = lists.filter_map(|(kind, words)| Some((kind, words?)));
        let found: BTreeMap<_, _> = found.chain(lists).chain(self.settings.clone()).collect();
        if found == self.told {
            return Outcome::Done;
        }
        for (kind, words) in &found {
            match kind {
                _ if self.told.contains_key(kind) => {}
                MachineTrouble::Path => {
                    tracing::warn!("cannot reach {words}, although other nodes can");
                }
                MachineTrouble::Twin => {
                    tracing::warn!("another machine is using this node's ID: {words}");
                }
                MachineTrouble::Users => {
                    tracing::warn!("lb_agent.users lists an invalid user: {words}");
                }
                MachineTrouble::Clear => {
                    tracing::warn!("private keys are uploaded to {words} without TLS");
                }
                MachineTrouble::Lists => {
                    tracing::warn!("address list update rejected: {words}");
                }
                MachineTrouble::Lines => {
                    tracing::warn!("address list has invalid or unsafe lines: {words}");
                }
                MachineTrouble::Keepalived => {
                    tracing::warn!(
                        "`hafleet agent vrrp` is not running, so this node cannot take over {words}"
                    );
                }
                MachineTrouble::Port => {
                    tracing::warn!("continuing without a port: {words}");
                }
                _ => tracing::warn!("{words}"),
            }
        }
        for kind in self.told.keys().filter(|kind| !found.contains_key(*kind)) {
            tracing::info!(?kind, "host condition cleared");
        }
        self.told.clone_from(&found);
        self.cluster.report(|report| {
            report.troubles.retain(|kind, _| kind.is_of_spec());
            report.troubles.extend(found);
        });
        Outcome::Done
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_address_is_the_machines_or_not() {
        assert!(is_own("127.0.0.1".parse().unwrap()));
        assert!(!is_own("192.0.2.77".parse().unwrap()));
        let here = source_for("127.0.0.1:9".parse().unwrap());
        assert_eq!(here, Some("127.0.0.1".parse().unwrap()));
    }
}
