//! One HAProxy as its agent drives it: find or adopt it, bring it to a configuration, look after it.
//!
//! [`Proxy`] has one owner and its methods take `&mut self`, so that there is one change at a time by construction.
//! [`Inspector`] looks and never touches, so that a candidate can be checked and planned while a change is under way.
//! It decides nothing about when: queueing, rate limits and retries are the agent's.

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

/// How long the agent before this one may take to be gone.
const HOLD_DEADLINE: Duration = Duration::from_secs(3);
/// Between two attempts to take hold of the directory.
const HOLD_PAUSE: Duration = Duration::from_millis(20);

/// The version whose `-D` returns before the configuration is in force.
const EARLY: Version = Version::new(3, 1, 0);

/// How long what [`Proxy::observe`] finds out about the machine is good for.
const LOOK_AROUND: Duration = Duration::from_secs(10);

/// What was found out about the machine.
#[derive(Debug)]
struct LookedAround {
    at: Instant,
    process: Option<ProcessId>,
    handover: String,
}

/// One HAProxy. Dropping it leaves HAProxy as it is.
#[derive(Debug)]
pub struct Proxy {
    inspector: Inspector,
    binary: Binary,
    current: watch::Sender<Option<Current>>,
    old: OldProcesses,
    generation: u64,
    was_applied: bool,
    pending_removals: PendingRemovals,
    /// Servers whose first health check has not passed yet.
    newcomers: Newcomers,
    /// Whether the process is known to be as its configuration has it. After a reload that is yet to be seen.
    is_as_applied: bool,
    drift: Vec<String>,
    /// Whether what others ask of servers was looked at since the agent has come ([`Proxy::look_at_servers`]).
    has_taken_over: bool,
    /// Whether the agent before this one died in the middle of an apply.
    was_cut_short: bool,
    /// Whether an apply has begun that has not come to a good end.
    is_unfinished: bool,
    restarts: Restarts,
    ends: Ends,
    installed: Installed,
    looked_around: Option<LookedAround>,
    /// Measures the apply that is under way.
    stopwatch: Stopwatch,
    /// Keeps the agent of another directory away whose HAProxy this one has taken over.
    _former: Option<std::fs::File>,
}

impl Proxy {
    /// Finds HAProxy's program, takes hold of the directory, removes the firewall chain of a former run if there was one, and
    /// adopts the process that an agent before us started, if it is still there.
    ///
    /// # Errors
    /// When there is no HAProxy to use, or the directory cannot be used.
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
        let usual = files.dir().join("certificates");
        let secrets_dir = settings.secrets_dir.as_deref().map(prepare::whole);
        let certificates = match secrets_dir {
            Some(dir) => Certificates::open_instead_of(usual, &dir.join("certificates"))?,
            None => Certificates::open(&usual)?,
        };
        let (current, watched) = watch::channel(adopted.current);
        let by_hand = ByHand::noted(adopted.by_hand);
        let inspector = Inspector::new(
            settings,
            Some(binary.clone()),
            files,
            certificates,
            by_hand,
            watched,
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

    /// A handle that looks and never touches; it stays valid while changes are under way.
    pub fn inspector(&self) -> Inspector {
        self.inspector.clone()
    }

    /// HAProxy's program and version.
    pub fn binary(&self) -> &Binary {
        &self.binary
    }

    /// The node that configurations are rendered for.
    pub fn node(&self) -> &NodeContext {
        self.inspector.node()
    }

    /// As [`Inspector::render`].
    ///
    /// # Errors
    /// As there.
    pub fn render(&self, spec: &Spec) -> Result<Rendered, RenderError> {
        self.inspector.render(spec.clone())
    }

    /// As [`Inspector::check`].
    ///
    /// # Errors
    /// As there.
    pub async fn check(&self, rendered: &Rendered) -> Result<Vec<Finding>, CheckError> {
        self.inspector.check(rendered).await
    }

    /// The revision that HAProxy was last brought to; none when it does not run, or nobody knows.
    pub fn applied_revision(&self) -> Option<Revision> {
        let current = self.current.borrow();
        let alive = current
            .as_ref()
            .filter(|current| current.process.is_alive());
        alive.and_then(|current| current.revision)
    }

    /// The process that serves, or did when it was last looked at; none when there was none.
    pub fn process(&self) -> Option<ProcessId> {
        let current = self.current.borrow();
        current.as_ref().map(|current| current.process)
    }

    /// What the last apply found changed behind hafleet's back, a line each, for people. It was put right then.
    pub fn drift(&self) -> Vec<String> {
        self.drift.clone()
    }

    /// Looks at HAProxy: whether it answers on its runtime socket and holds the sockets that it had when it began to serve.
    /// Restarts nothing; old processes beyond the limit are ended.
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
                // Clients have what they want; the next comparison puts hafleet's file back.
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
                // One that was installed over a later one has to read the file, too.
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

    /// Takes note of it where the process that served has ended.
    fn note_end(&mut self) {
        if let Some(process) = self.process().filter(|process| !process.is_alive()) {
            self.ends.add(process, process.take_remains());
        }
    }

    /// Tells how the next reload would hand over, and ends processes of ours that nobody knows of. Both look at the whole
    /// machine, so they are done now and then, and anew for another process.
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

    /// The processes that were told to finish and are still finishing, oldest first.
    pub fn old_processes(&self) -> Vec<OldProcess> {
        self.old.list()
    }

    /// Ends all processes that are ours: softly, and by force after `grace`. For demonstrations and tests; an agent that
    /// stops leaves HAProxy running. What a service started is the service's to stop, and stays.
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

/// Takes hold of the directories. An agent that was killed a moment ago may still be on its way out.
async fn take_hold(settings: &Settings) -> Result<files::Files, FileError> {
    let deadline = Instant::now() + HOLD_DEADLINE;
    let keeps_links = settings.process.may_be_inside();
    loop {
        let (dir, runtime_dir) = (&settings.config_dir, &settings.runtime_dir);
        let held = match keeps_links {
            true => files::Files::hold(dir, runtime_dir, true),
            false => files::Files::open(dir, runtime_dir),
        };
        match held {
            Err(FileError::InUse { .. }) if Instant::now() < deadline => {
                tokio::time::sleep(HOLD_PAUSE).await;
            }
            held => return held,
        }
    }
}

impl Inspector {
    /// The id of the user whose process is at the other end of `stream`, from which nobody has read yet; none where the kernel
    /// cannot tell. What an HAProxy holds is nobody's, since it speaks for its clients: that is looked at only for users who
    /// `count`. It blocks, for some milliseconds where HAProxy has many connections.
    pub fn local_user(&self, stream: &TcpStream, count: impl Fn(u32) -> bool) -> Option<u32> {
        let found = far_end(stream)?;
        if !count(found.user) {
            return Some(found.user);
        }
        // Where we may not look at an HAProxy, it may be any socket of its user's.
        let may_hold = |it: &ProcessId| {
            holds(*it, found).unwrap_or_else(|| it.user() == Some(found.user) && !is_master(*it))
        };
        let is_haproxys = self.haproxies().iter().any(may_hold);
        // HAProxy may have closed it just before it was looked at.
        (!is_haproxys && far_end(stream) == Some(found)).then_some(found.user)
    }

    /// The HAProxies of this machine, others than this node's too, and processes that finish.
    fn haproxies(&self) -> Vec<ProcessId> {
        let is_one = |it: &ProcessId| is_haproxy(*it) || started_with(*it).is_some();
        let mut found: Vec<_> = all().filter(is_one).collect();
        if self.settings().process.is_service() {
            // Whatever its program is called.
            found.extend(self.service_processes());
        }
        found
    }
}
