//! From what runs and what is wanted to the least that makes them equal. Pure: values in, values out.
//!
//! What runs is what HAProxy says of itself, not what was last asked of it; the notes ([`Known`]) only tell what it does
//! not say. Where it differs from the notes, somebody changed it behind hafleet's back: that is put right, and shown as
//! drift.

mod backends;
mod between;
mod certificates;
mod checks;
mod files;
mod known;
mod limits;
mod maps;
mod servers;
mod step;
mod text;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use hafleet_model::report::Change;

use crate::binary::Version;
use crate::render::{GivenFile, Rendered};
use crate::runtime::{AdminState, MapEntry, ServersState};
use crate::warming::Warming;

pub(crate) use backends::{are_accepted, difference};
pub(crate) use between::between;
pub use certificates::RunningList;
pub use known::{Known, KnownServers};
pub use step::{MapName, Step, Target};

/// The oldest version in which servers come and go while HAProxy runs. In 2.4 and 2.5 `add server` is experimental, and
/// what was added that way is not relied on.
pub const DYNAMIC_SERVERS: Version = Version::new(2, 6, 0);

/// The most servers that come or go by commands. HAProxy takes some thousand a second, and starts with many more.
const MOST_SERVERS: usize = 10_000;

/// A process that serves, as far as a plan needs to know it.
#[derive(Debug, Clone)]
pub struct Running {
    /// Its version.
    pub version: Version,
    /// What it was last brought to; none when nobody knows, as after a loss of the agent's notes.
    pub applied: Option<Arc<Known>>,
    /// Its servers as they are now.
    pub servers: ServersState,
    /// The names of its backends, where they can come and go.
    pub backends: Option<BTreeSet<String>>,
    /// Its maps of routes, by name.
    pub maps: BTreeMap<String, RunningMap>,
    /// Its frontends.
    pub frontends: Vec<RunningFrontend>,
    /// The limits of connections of servers that have one, as far as it was asked for them.
    pub server_limits: BTreeMap<Target, u32>,
    /// The limit of all its connections, where somebody lowered it.
    pub lowered_limit: Option<u64>,
    /// Servers whose weight grows to what it should be.
    pub(crate) warming: Warming,
    /// The SHA-1 of the certificates that it serves, by file; none for a file that it has not loaded. Only for files
    /// of the fleet's certificates that it could be asked for.
    pub certificates: BTreeMap<String, Option<String>>,
    /// The lists in which certificates can come and go, by the names of their binds.
    pub certificate_lists: BTreeMap<String, RunningList>,
    /// The files that came with the configuration that it was last brought to, where they are at hand.
    pub(crate) given: Vec<GivenFile>,
}

impl Running {
    /// A process that was not asked, since the notes alone tell that only a new one will do.
    pub(crate) fn unasked(version: Version, applied: Option<Arc<Known>>) -> Self {
        Self {
            version,
            applied,
            servers: ServersState::default(),
            backends: None,
            maps: BTreeMap::new(),
            frontends: Vec::new(),
            server_limits: BTreeMap::new(),
            lowered_limit: None,
            warming: Warming::default(),
            certificates: BTreeMap::new(),
            certificate_lists: BTreeMap::new(),
            given: Vec::new(),
        }
    }
}

/// Whether a frontend serves.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum FrontendState {
    /// It does; or it is full, which is no state that somebody put it in.
    Open,
    /// Somebody turned it off (`disable frontend`).
    Paused,
    /// Somebody ended it (`shutdown frontend`).
    ShutDown,
}

impl FrontendState {
    /// That of a `status` on HAProxy's statistics page.
    pub(crate) fn of(status: &str) -> Self {
        match status {
            "PAUSED" => Self::Paused,
            "STOP" => Self::ShutDown,
            _ => Self::Open,
        }
    }
}

/// A frontend of a process.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RunningFrontend {
    /// Its name.
    pub name: String,
    /// Whether it serves.
    pub state: FrontendState,
    /// Most connections at once.
    pub limit: Option<u32>,
}

/// A map of a process.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct RunningMap {
    /// How commands name it, for as long as the process lives.
    pub id: u32,
    /// What is in it, in HAProxy's order.
    pub entries: Vec<MapEntry>,
}

/// What it takes to bring HAProxy to a configuration.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Plan {
    /// How deep the change goes.
    pub change: Change,
    /// The commands, for [`Change::Runtime`]; otherwise none.
    pub steps: Vec<Step>,
    /// Why it is so, for people.
    pub reason: String,
    /// What was changed behind hafleet's back, a line each, for people.
    pub drift: Vec<String>,
}

impl Plan {
    /// A plan without commands.
    pub(crate) fn whole(change: Change, reason: impl Into<String>) -> Self {
        Self {
            change,
            steps: Vec::new(),
            reason: reason.into(),
            drift: Vec::new(),
        }
    }

    /// The same with `steps` more, for `reason`.
    #[must_use]
    pub(crate) fn and(mut self, steps: Vec<Step>, reason: &str) -> Self {
        self.reason = match self.change {
            Change::Runtime => format!("{}; {reason}", self.reason),
            _ => reason.to_owned(),
        };
        self.change = Change::Runtime;
        self.steps.extend(steps);
        self
    }

    /// The same with a new process, which `reason` asks for where nothing else does.
    #[must_use]
    pub fn into_reload(self, reason: &str) -> Self {
        if self.change >= Change::Reload {
            return self;
        }
        Self {
            drift: self.drift,
            ..Self::whole(Change::Reload, reason)
        }
    }
}

/// Steps under way to a plan.
#[derive(Debug, Default)]
struct Draft {
    steps: Vec<Step>,
    drift: Vec<String>,
}

impl Draft {
    /// Adds a server, and has it in `admin`: HAProxy makes it in maintenance.
    fn add_server(
        &mut self,
        target: Target,
        words: Vec<String>,
        is_checked: bool,
        admin: AdminState,
    ) {
        self.steps.push(Step::AddServer {
            target: target.clone(),
            words,
            is_checked,
        });
        if admin != AdminState::Maint {
            let state = admin;
            self.steps.push(Step::SetState { target, state });
        }
    }

    /// Takes away a backend with `servers`.
    fn remove_backend<'s>(&mut self, name: &str, servers: impl Iterator<Item = &'s str>) {
        self.steps.push(Step::RemoveBackend(name.to_owned()));
        let servers = servers.map(|server| Step::RemoveServer(Target::new(name, server)));
        self.steps.extend(servers);
    }

    /// The same with removals last, so that what takes their place is there before.
    ///
    /// # Errors
    /// Which step cannot be said to HAProxy.
    fn in_order(mut self) -> Result<Self, String> {
        self.steps.sort_by_key(|step| match step {
            Step::RemoveServer(_) => 2,
            Step::RemoveBackend(_) | Step::RemoveCertificate { .. } => 1,
            _ => 0,
        });
        for step in &self.steps {
            step.command().map_err(|error| {
                format!("cannot {step} through the Runtime API: {error}")
            })?;
        }
        Ok(self)
    }

    /// What it amounts to, where the whole configuration is the one before if `is_same`.
    fn into_plan(self, is_same: bool) -> Plan {
        let is_server =
            |step: &&Step| matches!(step, Step::AddServer { .. } | Step::RemoveServer(_));
        let servers = self.steps.iter().filter(is_server).count();
        if servers > MOST_SERVERS {
            let reason = format!("{servers} servers are added or removed, which is faster with a reload");
            return Plan {
                drift: self.drift,
                ..Plan::whole(Change::Reload, reason)
            };
        }
        let (change, reason) = match (self.steps.as_slice(), is_same) {
            ([], true) => (Change::Nothing, "HAProxy already runs this configuration".to_owned()),
            ([], false) => (Change::Nothing, "HAProxy is already in the desired state".to_owned()),
            (steps, _) => {
                // What an operator asks of a server need not be in the text, and is no drift.
                let is_drift = is_same && !self.drift.is_empty();
                (Change::Runtime, reason(steps, is_drift))
            }
        };
        Plan {
            change,
            steps: self.steps,
            reason,
            drift: self.drift,
        }
    }
}

/// The least that brings what runs (none when HAProxy does not) to `wanted`.
pub fn plan(running: Option<&Running>, wanted: &Rendered) -> Plan {
    let Some(running) = running else {
        return Plan::whole(Change::Start, "HAProxy is not running");
    };
    let Some(known) = &running.applied else {
        return Plan::whole(Change::Reload, "the running configuration is unknown");
    };
    let is_same = wanted.digest() == known.digest;
    // Notes of an earlier version may tell the parts of the same text in another way.
    if !is_same && let Some(obstacle) = backends::obstacle(known, wanted, running.version) {
        return Plan::whole(Change::Reload, obstacle);
    }
    match draft(running, known, wanted) {
        Ok(draft) => draft.into_plan(is_same),
        Err(reason) => Plan::whole(Change::Reload, reason),
    }
}

/// All steps, or why only a new process will do.
fn draft(running: &Running, known: &Known, wanted: &Rendered) -> Result<Draft, String> {
    let is_same = wanted.digest() == known.digest;
    let mut draft = Draft::default();
    limits::compare(&mut draft, running, wanted, is_same)?;
    servers::compare(&mut draft, running, known, wanted)?;
    text::compare(&mut draft, running, known, wanted)?;
    maps::compare(&mut draft, &running.maps, wanted, is_same)?;
    backends::remove(&mut draft, running, known, wanted);
    files::compare(&mut draft, &known.given, &running.given, wanted);
    certificates::compare(&mut draft, running, known, wanted)?;
    draft.in_order()
}

/// What the steps are about, in words for people.
fn reason(steps: &[Step], is_drift: bool) -> String {
    let mut kinds: Vec<_> = steps.iter().map(Step::subject).collect();
    kinds.sort_unstable();
    kinds.dedup();
    let subjects = kinds.join(", ");
    if is_drift {
        return format!("reverting drift: {subjects}");
    }
    format!("runtime changes only: {subjects}")
}

#[cfg(test)]
#[path = "plan_tests.rs"]
mod tests;
