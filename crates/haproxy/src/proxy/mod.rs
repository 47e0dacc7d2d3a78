//! Starts or adopts an HAProxy, applies configurations to it, and monitors it.
//!
//! [`Proxy`] has a single owner and takes `&mut self` for changes, which serializes them. [`Inspector`] is a shared
//! handle that can validate and plan a candidate while a change is in progress. Queueing, rate limits and retries are
//! left to the agent.

mod adopt;
mod apply;
mod blocker;
mod by_hand;
mod certificates;
mod changed_files;
mod ends;
mod error;
mod figures;
mod inspector;
mod logged;
mod named;
mod newcomers;
mod old;
mod old_stats;
mod pending_removals;
mod prepare;
mod replace;
mod restore;
mod running;
mod runtime_apply;
mod server_state;
mod service;
mod settings;
mod spelled_out;
mod taken;
mod verify;

use std::time::{Duration, Instant};

use hafleet_kit::Stopwatch;
use hafleet_model::report::{DataPlane, DataPlaneHealth, NodeContext, Standstill};
use hafleet_model::spec::Finding;
use hafleet_model::{Revision, Spec, with_causes};
use rustix::process::Signal;
use tokio::net::TcpStream;
use tokio::sync::watch;

use crate::binary::{Binary, Installed, Version};
use crate::certificates::Certificates;
use crate::check::CheckError;
use crate::files::{self, FileError};
use crate::handover;
use crate::process::{ProcessId, adopt_daemons, all, far_end, holds, started_with};
use crate::render::{RenderError, Rendered};
use crate::serving::{is_haproxy, is_master};

pub use crate::handover::{FirewallChoice, HandoverChoice};
pub use apply::Applied;
pub use blocker::{BlockError, Blocker, Refused};
pub use by_hand::ByHand;
pub use error::{ApplyError, OpenError, PlanError};
pub use figures::NodeFigures;
pub use inspector::{Inspector, ProcessWords};
pub use logged::Logged;
pub use old::OldProcess;
pub use restore::Restart;
pub use settings::Settings;
pub use verify::VerifyError;

use adopt::Current;
use ends::Ends;
use newcomers::Newcomers;
use old::OldProcesses;
use pending_removals::PendingRemovals;
use restore::Restarts;

/// How long to wait for a previous agent to release the directory lock.
const HOLD_DEADLINE: Duration = Duration::from_secs(3);
const HOLD_PAUSE: Duration = Duration::from_millis(20);

/// The version in which `haproxy -D` returns before the configuration is active.
const EARLY: Version = Version::new(3, 1, 0);

/// How long [`Proxy::observe`] caches the result of a host scan.
const LOOK_AROUND: Duration = Duration::from_secs(10);

/// The cached result of [`Proxy::scan_host`].
#[derive(Debug)]
struct LookedAround {
    at: Instant,
    process: Option<ProcessId>,
    handover: String,
}

/// The exclusive handle to one HAProxy instance. Dropping it leaves HAProxy running.
#[derive(Debug)]
pub struct Proxy {
    inspector: Inspector,
    binary: Binary,
    current: watch::Sender<Option<Current>>,
    old: OldProcesses,
    generation: u64,
    was_applied: bool,
    pending_removals: PendingRemovals,
    /// New servers that have not passed a health check yet.
    newcomers: Newcomers,
    /// Whether the process is known to match the applied configuration. After a reload, this requires a full
    /// comparison.
    is_as_applied: bool,
    drift: Vec<String>,
    /// Whether manual server states have been imported since the agent started ([`Proxy::sync_manual_states`]).
    has_taken_over: bool,
    /// Whether the previous agent died during an apply.
    was_cut_short: bool,
    /// Whether the last apply may have failed or been cancelled, so that cleanup is due.
    is_unfinished: bool,
    restarts: Restarts,
    ends: Ends,
    installed: Installed,
    looked_around: Option<LookedAround>,
    /// Times the steps of the current apply. The step names are released metric labels.
    stopwatch: Stopwatch,
    /// The lock on the data directory from which the adopted HAProxy was started. It keeps other agents from managing
    /// that process.
    _former: Option<std::fs::File>,
}

impl Proxy {
    /// Locates the HAProxy binary, locks the directory, removes leftover firewall rules, and adopts a process started
    /// by a previous agent if it is still running.
    ///
    /// # Errors
    /// Fails if there is no usable HAProxy binary or the directory cannot be used.
    pub async fn open(settings: Settings) -> Result<Self, OpenError> {
        settings.validate()?;
        let binary = Binary::find(settings.binary.as_deref()).await?;
        if binary.version == EARLY {
            let version = binary.version;
            tracing::warn!(%version, "this HAProxy version reports success before it has started, so failed starts are \
                 detected late; use 3.1.1 or newer");
        }
        let config = settings.config_file.as_deref().map(prepare::whole);
        let files = take_hold(&settings).await?.with_config(config.as_deref());
        let chain = handover::chain_name(&settings.node.id);
        prepare::sweep_firewall(&files, &chain).await;
        let adopted = match settings.process.is_service() {
            true => adopt::adopt_service(&files)?,
            false => {
                adopt_daemons();
                prepare::spare_strays(&files, settings.handover);
                adopt::adopt(&files).await?
            }
        };
        let default_dir = files.dir().join("certificates");
        let secrets_dir = settings.secrets_dir.as_deref().map(prepare::whole);
        let certificates = match secrets_dir {
            Some(dir) => Certificates::open_instead_of(default_dir, &dir.join("certificates"))?,
            None => Certificates::open(&default_dir)?,
        };
        let (current, current_rx) = watch::channel(adopted.current);
        let manual_states = ByHand::noted(adopted.by_hand);
        let inspector = Inspector::new(
            settings,
            Some(binary.clone()),
            files,
            certificates,
            manual_states,
            current_rx,
        );
        let mut proxy = Self {
            inspector,
            binary,
            current,
            old: adopted.old,
            generation: adopted.generation,
            was_applied: adopted.was_applied,
            pending_removals: PendingRemovals::default(),
            newcomers: Newcomers::default(),
            is_as_applied: false,
            drift: Vec::new(),
            has_taken_over: false,
            was_cut_short: adopted.was_cut_short,
            is_unfinished: true,
            restarts: Restarts::default(),
            ends: Ends::default(),
            installed: Installed::default(),
            stopwatch: Stopwatch::default(),
            looked_around: None,
            _former: adopted.former,
        };
        proxy.find_again().await;
        Ok(proxy)
    }

    /// Returns a shared handle that remains usable while a change is in progress.
    pub fn inspector(&self) -> Inspector {
        self.inspector.clone()
    }

    pub fn binary(&self) -> &Binary {
        &self.binary
    }

    pub fn node(&self) -> &NodeContext {
        self.inspector.node()
    }

    /// Renders this node's configuration for `spec`.
    ///
    /// # Errors
    /// See [`Inspector::render`].
    pub fn render(&self, spec: &Spec) -> Result<Rendered, RenderError> {
        self.inspector.render(spec.clone())
    }

    /// Validates `rendered` with HAProxy and returns its warnings.
    ///
    /// # Errors
    /// See [`Inspector::check`].
    pub async fn check(&self, rendered: &Rendered) -> Result<Vec<Finding>, CheckError> {
        self.inspector.check(rendered).await
    }

    /// Returns the revision last applied, or `None` if HAProxy is not running or the revision is unknown.
    pub fn applied_revision(&self) -> Option<Revision> {
        let current = self.current.borrow();
        let alive = current
            .as_ref()
            .filter(|current| current.process.is_alive());
        alive.and_then(|current| current.revision)
    }

    /// Returns the most recent active process, which may have exited since.
    pub fn process(&self) -> Option<ProcessId> {
        let current = self.current.borrow();
        current.as_ref().map(|current| current.process)
    }

    /// Returns descriptions of the drift that the last apply detected and reverted.
    pub fn drift(&self) -> Vec<String> {
        self.drift.clone()
    }

    /// Reports HAProxy's health: whether it responds on its runtime socket and still holds its listening sockets.
    ///
    /// This also advances slow starts, admits new servers and terminates overdue old processes. It never restarts
    /// HAProxy.
    pub async fn observe(&mut self) -> DataPlane {
        self.inspector.old_stats().look().await;
        self.old.look_after();
        self.note_end();
        self.find_again().await;
        self.warm().await;
        self.admit_newcomers().await;
        let handover = self.look_around().await;
        let current = self.current.borrow().clone();
        let mut report = DataPlane {
            health: if self.was_applied {
                DataPlaneHealth::Down
            } else {
                DataPlaneHealth::Idle
            },
            pid: None,
            version: Some(self.binary().version.to_string()),
            old_processes: self.old.count(),
            handover,
            ends: self.ends.repeated(),
            ..DataPlane::default()
        };
        let Some(current) = current else {
            return report;
        };
        if !current.process.is_alive() {
            if self.inspector.serves_otherwise(&current).is_some() {
                // Clients are being served. The next reconciliation restores hafleet's configuration.
                report.health = DataPlaneHealth::Up;
            }
            return report;
        }
        report.pid = Some(current.process.pid);
        let served = verify::serves(current.process, &current.socket, &current.sockets);
        match served.await {
            Ok(info) => {
                report.health = DataPlaneHealth::Up;
                if current.process.runs(&self.binary.path) {
                    let installed = self.installed.version(&self.binary.path).await;
                    report.installed = installed.filter(|installed| *installed != info.version);
                }
                report.version = Some(info.version);
                // If the binary was downgraded, the configuration must be valid for the older version too.
                let versions = [&report.version, &report.installed].into_iter().flatten();
                let oldest = versions.filter_map(|version| version.parse().ok()).min();
                oldest
                    .into_iter()
                    .for_each(|version| self.inspector.suit(version));
            }
            Err(error) => {
                tracing::warn!(error = %with_causes(&error), "HAProxy is not serving");
                report.health = DataPlaneHealth::Down;
                report.standstill = Some(match error {
                    _ if current.process.is_stopped() => Standstill::Stopped,
                    VerifyError::Silent { .. } => Standstill::Silent,
                    _ => Standstill::Other,
                });
            }
        }
        report
    }

    /// Records the exit of the active process, if it has exited.
    fn note_end(&mut self) {
        if let Some(process) = self.process().filter(|process| !process.is_alive()) {
            self.ends.add(process, process.take_remains());
        }
    }

    /// Stops stray processes and returns a description of the next reload's handover. Both require a scan of the whole
    /// host, so the scan is repeated only periodically or when the active process changes.
    async fn look_around(&mut self) -> String {
        let process = self.process();
        let is_recent =
            |last: &&LookedAround| last.process == process && last.at.elapsed() < LOOK_AROUND;
        if let Some(last) = self.looked_around.as_ref().filter(is_recent) {
            return last.handover.clone();
        }
        self.retire_strays();
        let handover = self.inspector.next_handover().await;
        self.looked_around = Some(LookedAround {
            at: Instant::now(),
            process,
            handover: handover.clone(),
        });
        handover
    }

    /// Returns the old processes that are still draining connections, oldest first.
    pub fn old_processes(&self) -> Vec<OldProcess> {
        self.old.list()
    }

    /// Soft-stops all of hafleet's HAProxy processes and kills those that remain after `grace`. Processes started by a
    /// service are left running.
    ///
    /// This is meant for demos and tests. A stopping agent leaves HAProxy running.
    pub async fn stop(&mut self, grace: Duration) {
        if self.inspector.settings().process.is_service() {
            return;
        }
        if let Some(current) = self.current.send_replace(None) {
            let _ = current.process.signal(Signal::USR1);
            self.retire(current.process, current.generation);
        }
        self.inspector.old_stats().let_go().await;
        self.old.end(grace).await;
        self.sweep_firewall().await;
        let files = self.inspector.files();
        files.sweep(&[]);
        let _ = files::remove(&files.applied());
        self.was_applied = false;
    }
}

/// Locks the directories, retrying briefly because an agent that was just killed may still hold the lock.
async fn take_hold(settings: &Settings) -> Result<files::Files, FileError> {
    let deadline = Instant::now() + HOLD_DEADLINE;
    let keep_symlinks = settings.process.may_be_inside();
    loop {
        let (dir, runtime_dir) = (&settings.config_dir, &settings.runtime_dir);
        let result = match keep_symlinks {
            true => files::Files::hold(dir, runtime_dir, true),
            false => files::Files::open(dir, runtime_dir),
        };
        match result {
            Err(FileError::InUse { .. }) if Instant::now() < deadline => {
                tokio::time::sleep(HOLD_PAUSE).await;
            }
            result => return result,
        }
    }
}

impl Inspector {
    /// Returns the UID of the local process at the other end of `stream`, or `None` if the kernel cannot tell. The
    /// stream must not have been read from yet.
    ///
    /// A connection made by an HAProxy also yields `None`, because HAProxy acts on behalf of its clients. This is
    /// checked only for UIDs that satisfy `is_privileged`. The call blocks, for several milliseconds if HAProxy has
    /// many connections.
    pub fn local_user(&self, stream: &TcpStream, is_privileged: impl Fn(u32) -> bool) -> Option<u32> {
        let peer = far_end(stream)?;
        if !is_privileged(peer.user) {
            return Some(peer.user);
        }
        // If an HAProxy cannot be inspected, assume that it may own any socket of its user.
        let may_hold = |process: &ProcessId| {
            holds(*process, peer).unwrap_or_else(|| process.user() == Some(peer.user) && !is_master(*process))
        };
        let is_from_haproxy = self.haproxies().iter().any(may_hold);
        // HAProxy may have closed the socket just before it was inspected.
        (!is_from_haproxy && far_end(stream) == Some(peer)).then_some(peer.user)
    }

    /// Returns all HAProxy processes on this machine, including old processes and those of other nodes.
    fn haproxies(&self) -> Vec<ProcessId> {
        let is_any_haproxy = |process: &ProcessId| is_haproxy(*process) || started_with(*process).is_some();
        let mut processes: Vec<_> = all().filter(is_any_haproxy).collect();
        if self.settings().process.is_service() {
            // The service's binary may have any name.
            processes.extend(self.service_processes());
        }
        processes
    }
}
