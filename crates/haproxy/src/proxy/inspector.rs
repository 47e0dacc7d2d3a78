//! Looking without touching: render, check and plan, also while a change is under way.

mod counts;
mod words;

use std::ffi::OsStr;
use std::net::{Ipv6Addr, TcpListener};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use hafleet_model::report::{Change, NodeContext};
use hafleet_model::secrets::Confidential;
use hafleet_model::spec::{Finding, Findings, RouteTest, Standing};
use hafleet_model::{Digest, Spec};
use parking_lot::Mutex;
use tokio::sync::watch;

use super::adopt::Current;
use super::blocker::Tally;
use super::by_hand::ByHand;
use super::changed_files::{ChangedFiles, Refused};
use super::named::{config_dir, start_dir};
use super::old_stats::OldStats;
use super::runtime_apply::is_sure_to_pass;
use super::{OpenError, PlanError, Settings, running};
use crate::binary::{Binary, Version};
use crate::certificates::{Certificates, Held};
use crate::check::{CheckError, Checker, Start, ToolError};
use crate::dry_run::{Subject, Way};
use crate::files::Files;
use crate::plan::{Known, Plan, Running};
use crate::process::ProcessId;
use crate::render::{
    Families, GivenFile, Machine, Prelude, RenderError, Rendered, UnspeakablePath, quote_word,
};
use crate::runtime::RuntimeError;
use crate::sandbox::Sandbox;
use crate::user::{Becomes, Means, ProcessUser};
use crate::{plan, render};

pub use words::ProcessWords;

/// How long a configuration that HAProxy has found valid is started without asking again.
const STILL_VALID: Duration = Duration::from_secs(5);

/// A view of one HAProxy. Cheap to clone; it holds on to the directory but changes nothing.
#[derive(Debug, Clone)]
pub struct Inspector {
    pub(super) shared: Arc<Shared>,
    current: watch::Receiver<Option<Current>>,
}

/// A configuration that HAProxy has found valid.
#[derive(Debug)]
struct Passed {
    digest: Digest,
    at: Instant,
    /// What is to be known of it.
    warnings: Vec<Finding>,
}

#[derive(Debug)]
pub(super) struct Shared {
    settings: Settings,
    /// None of a node that runs no HAProxy.
    binary: Option<Binary>,
    files: Files,
    machine: Mutex<Machine>,
    certificates: Certificates,
    means: Means,
    by_hand: ByHand,
    old_stats: OldStats,
    refused: Refused,
    /// The requests of clients who are blocked.
    pub(super) blocked: Mutex<Tally>,
    /// What HAProxy has found valid last.
    passed: Mutex<Option<Passed>>,
    last: Mutex<Option<Arc<Last>>>,
    /// The process that was last brought to a configuration, and that configuration.
    pub(super) applied: Mutex<Option<(ProcessId, Rendered)>>,
}

/// What was rendered last, and of what: a leader renders the same spec to check it and to run it.
#[derive(Debug)]
struct Last {
    spec: Spec,
    machine: Machine,
    held: Arc<Held>,
    rendered: Rendered,
}

impl Inspector {
    pub(super) fn new(
        settings: Settings,
        binary: Option<Binary>,
        files: Files,
        certificates: Certificates,
        by_hand: ByHand,
        current: watch::Receiver<Option<Current>>,
    ) -> Self {
        let version = binary.as_ref().map(|binary| binary.version);
        let shared = Shared {
            means: Means::of(&settings.process, &files),
            settings,
            binary,
            files,
            machine: Mutex::new(Machine::new(families(), version)),
            certificates,
            by_hand,
            old_stats: OldStats::default(),
            refused: Refused::default(),
            blocked: Mutex::default(),
            passed: Mutex::default(),
            last: Mutex::default(),
            applied: Mutex::default(),
        };
        Self {
            shared: Arc::new(shared),
            current,
        }
    }

    pub(super) fn settings(&self) -> &Settings {
        &self.shared.settings
    }

    pub(super) fn files(&self) -> &Files {
        &self.shared.files
    }

    /// The fleet's certificates that this node holds.
    pub fn certificates(&self) -> &Certificates {
        &self.shared.certificates
    }

    /// That of a node without HAProxy: it renders as for the newest version, and cannot ask.
    ///
    /// # Errors
    /// When the directory cannot be used.
    pub async fn without_haproxy(settings: Settings) -> Result<Self, OpenError> {
        let files = super::take_hold(&settings).await?;
        let certificates = Certificates::open(files.dir())?;
        let (_, nothing_runs) = watch::channel(None);
        let by_hand = ByHand::default();
        Ok(Self::new(
            settings,
            None,
            files,
            certificates,
            by_hand,
            nothing_runs,
        ))
    }

    /// What configurations depend on besides the spec and the node. It changes when HAProxy is upgraded.
    pub fn machine(&self) -> Machine {
        *self.shared.machine.lock()
    }

    /// Has configurations be for `version` from now on.
    pub(super) fn suit(&self, version: Version) {
        let mut machine = self.shared.machine.lock();
        *machine = Machine::new(machine.families, Some(version));
    }

    /// HAProxy's program and version; none on a node that runs none.
    pub(super) fn binary(&self) -> Option<&Binary> {
        self.shared.binary.as_ref()
    }

    /// HAProxy's program; none on a node that runs none.
    pub fn program(&self) -> Option<&Path> {
        self.binary().map(|binary| binary.path.as_path())
    }

    /// The node that configurations are rendered for.
    pub fn node(&self) -> &NodeContext {
        &self.shared.settings.node
    }

    /// The configuration of this node for `spec`.
    ///
    /// # Errors
    /// What cannot be rendered, and where in the spec it is.
    pub fn render(&self, mut spec: Spec) -> Result<Rendered, RenderError> {
        let certificates = &self.shared.certificates;
        let held = certificates.held_for(&spec.certificates, &self.node().certificate_dir);
        if let Some(binary) = &self.shared.binary {
            fit(&mut spec, binary.version);
        }
        let machine = self.machine();
        let last = self.shared.last.lock().clone();
        let same = last.as_ref().filter(|last| {
            last.machine == machine && last.held.is_rendered_as(&held) && last.spec == spec
        });
        let rendered = match same {
            Some(last) if Arc::ptr_eq(&last.held, &held) => Ok(last.rendered.clone()),
            Some(last) => Ok(last.rendered.with_certificates(&held)),
            None => render::render_with(
                &spec,
                self.node(),
                machine,
                &held,
                self.sandbox(),
                last.as_ref().map(|last| &last.rendered),
            ),
        };
        if let (None, Ok(rendered)) = (same, &rendered) {
            let last = Last {
                spec,
                machine,
                held,
                rendered: rendered.clone(),
            };
            *self.shared.last.lock() = Some(Arc::new(last));
        }
        rendered.map(|mut rendered| {
            if !self.settings().process.is_service() {
                rendered.without_master();
            }
            if self.binary().is_some_and(|binary| !binary.has_idle_close) {
                rendered.without_idle_close();
            }
            self.shared.by_hand.ask(&mut rendered);
            rendered
        })
    }

    /// The servers that somebody else had taken out of service when the agent took HAProxy over, and that stay so.
    pub fn by_hand(&self) -> &ByHand {
        &self.shared.by_hand
    }

    /// The whole file that `rendered` would become, with its maps as comments, with the runtime socket of the process that runs now; the next
    /// generation's differs in that one path.
    pub fn preview(&self, rendered: &Rendered) -> String {
        let current = self
            .current
            .borrow()
            .as_ref()
            .map(|current| current.socket.clone());
        let socket = current.unwrap_or_else(|| self.shared.files.socket(1));
        match self.prelude(rendered, &socket) {
            Ok(prelude) => rendered.preview(&prelude),
            Err(_) => rendered.body().to_owned(),
        }
    }

    /// Asks HAProxy whether `rendered` is valid; its warnings, if it is.
    ///
    /// # Errors
    /// HAProxy's words at the spec paths that they are about, when it is not; or when HAProxy could not be asked.
    pub async fn check(&self, rendered: &Rendered) -> Result<Vec<Finding>, CheckError> {
        self.check_for(rendered, Standing::MayApply).await
    }

    /// The same of what somebody of `standing` proposes.
    ///
    /// # Errors
    /// As there.
    pub async fn check_for(
        &self,
        rendered: &Rendered,
        standing: Standing,
    ) -> Result<Vec<Finding>, CheckError> {
        let start = self.start_of_service(rendered);
        let (socket, certificates) = self.places();
        let checker = self.checker(&socket, &certificates)?;
        let mut warnings = checker.check_with(rendered, standing, &start).await?;
        warnings.extend(rendered.left_to_agent());
        warnings.extend(rendered.unheard_issuers());
        if standing == Standing::MayApply {
            *self.shared.passed.lock() = Some(Passed {
                digest: rendered.digest(),
                at: Instant::now(),
                warnings: warnings.clone(),
            });
        }
        Ok(warnings)
    }

    /// Which ways the requests of `tests` take, in their order; of one that cannot be made, why. HAProxy decides, apart from the one
    /// that serves.
    ///
    /// # Errors
    /// When HAProxy does not take the configuration, or could not be asked.
    pub async fn ways(
        &self,
        subject: Subject<'_>,
        tests: &[RouteTest],
    ) -> Result<Vec<Result<Way, String>>, CheckError> {
        let (socket, certificates) = self.places();
        let checker = self.checker(&socket, &certificates)?;
        checker.ways(subject, tests).await
    }

    /// The runtime socket that a configuration names while it is checked, and where certificates are.
    fn places(&self) -> (PathBuf, [PathBuf; 2]) {
        let certificates = [
            PathBuf::from(&self.shared.settings.node.certificate_dir),
            self.shared.certificates.dir().to_owned(),
        ];
        // Checking binds nothing, so any generation's socket will do.
        (self.shared.files.socket(0), certificates)
    }

    fn checker<'a>(
        &'a self,
        socket: &'a Path,
        certificates: &'a [PathBuf],
    ) -> Result<Checker<'a>, ToolError> {
        let settings = &self.shared.settings;
        Ok(Checker {
            binary: self.shared.binary.as_ref().ok_or(ToolError::Absent)?,
            sandbox: &settings.sandbox,
            socket,
            dir: self.shared.files.dir(),
            certificates,
            hidden: &settings.hidden,
            deadline: settings.start_timeout,
        })
    }

    /// How the service starts its HAProxy, where `rendered` may depend on it. Of the variables, those are left out that are about the
    /// service itself, or HAProxy's own.
    fn start_of_service(&self, rendered: &Rendered) -> Start {
        if !self.settings().process.is_service() || !rendered.has_verbatim() {
            return Start::default();
        }
        let processes = self.service_processes();
        let first = processes.first().filter(|_| rendered.body().contains('$'));
        let all = first.map(|process| process.environment());
        let is_theirs = |name: &OsStr| {
            let name = name.to_string_lossy();
            // What the linker reads (ld.so(8)) would be loaded by what starts the check, too, with the agent's rights.
            let is_linkers = name.starts_with("LD_") || name == "GLIBC_TUNABLES";
            let others = ["NOTIFY_SOCKET", "PATH"];
            !is_linkers && !name.starts_with("HAPROXY_") && !others.contains(&&*name)
        };
        let all = all.unwrap_or_default().into_iter();
        Start {
            variables: all.filter(|(name, _)| is_theirs(name)).collect(),
            directory: start_dir(&processes),
            config_dir: processes.first().and_then(|process| config_dir(*process)),
        }
    }

    /// The same of what is about to run. HAProxy is not asked twice within moments: on the leader it has read the
    /// configuration when the spec was written.
    pub(super) async fn check_once(&self, rendered: &Rendered) -> Result<(), CheckError> {
        let is_fresh = |passed: &Passed| {
            passed.digest == rendered.digest() && passed.at.elapsed() < STILL_VALID
        };
        let has_passed = self.shared.passed.lock().as_ref().is_some_and(is_fresh);
        match has_passed {
            true => Ok(()),
            false => self.check(rendered).await.map(drop),
        }
    }

    /// What HAProxy has warned of last, where it would accept `rendered` without being asked; none where it has to be asked.
    ///
    /// It need not be where `rendered` differs from what runs in nothing but servers with addresses, of forms that HAProxy
    /// has accepted in the same place. Whether a host name resolves only a check tells.
    pub fn known_warnings(&self, rendered: &Rendered) -> Option<Vec<Finding>> {
        let current = self.alive()?;
        let has_addresses = || rendered.servers().all(|server| server.address.is_some());
        let is_accepted = is_sure_to_pass(&current, rendered) && has_addresses();
        let passed = self.shared.passed.lock();
        let warnings = passed.as_ref().map(|passed| passed.warnings.clone());
        warnings.filter(|_| is_accepted)
    }

    /// Which newer files HAProxy would not have.
    pub(super) fn refused(&self) -> &Refused {
        &self.shared.refused
    }

    /// Where templates are expanded and configurations checked.
    pub fn sandbox(&self) -> &Sandbox {
        &self.shared.settings.sandbox
    }

    /// What goes before `rendered` in the file of a process whose runtime socket is `socket`.
    pub(super) fn prelude(
        &self,
        rendered: &Rendered,
        socket: &Path,
    ) -> Result<Prelude, UnspeakablePath> {
        let files = &self.shared.files;
        let prelude = Prelude::new(socket, &files.maps_dir(rendered), &files.state())?;
        Ok(self.suited(prelude, rendered.frame()))
    }

    /// `prelude` with what depends on the body, the machine and its HAProxy.
    pub(super) fn suited(&self, prelude: Prelude, body: &str) -> Prelude {
        let prelude = match self.shared.means.becomes(body) {
            Becomes::Account { account, has_group } => {
                prelude.becoming(&account.name, (!has_group).then_some(account.gid))
            }
            Becomes::AsItIs | Becomes::Root(_) => prelude,
        };
        match self.binary() {
            Some(binary) => prelude.reading(body, binary.version),
            None => prelude,
        }
    }

    /// As whom the process runs that serves, and why as root, if it does; none where none runs.
    pub fn process_user(&self) -> Option<ProcessUser> {
        let process = self.alive()?.process;
        let text = self.shared.files.read_config().ok().flatten();
        let text = text.unwrap_or_default();
        let body = Prelude::part(&text).map_or(text.as_str(), |(_, body)| body);
        self.shared.means.user_of(process, body)
    }

    /// Asks HAProxy whether it could serve `pem`, which nobody holds yet.
    ///
    /// # Errors
    /// HAProxy's words, when it could not; or when HAProxy could not be asked.
    pub async fn check_certificate(&self, pem: &Confidential) -> Result<(), CheckError> {
        let laid_out = self.shared.certificates.lay_out(pem);
        let file = laid_out.map_err(|source| ToolError::Write {
            dir: self.shared.files.dir().to_owned(),
            source,
        })?;
        let path = file.path().display().to_string();
        let word = quote_word(&path).unwrap_or_default();
        let text = format!(
            "listen check\n    mode tcp\n    timeout client 1s\n    timeout server 1s\n    timeout connect 1s\n    \
             bind 127.0.0.1:1 ssl crt {word}\n    server none 127.0.0.1:1\n"
        );
        let spec = Spec {
            haproxy_cfg: Some(text),
            ..Spec::default()
        };
        let rendered = self
            .render(spec)
            .map_err(|error| CheckError::Invalid(error.0))?;
        let checked = self.check(&rendered).await.map(|_| ());
        checked.map_err(|error| match error {
            CheckError::Invalid(findings) => {
                let findings = findings.0.into_iter().map(|finding| {
                    Finding::new("", finding.message.replace(&path, "the certificate"))
                });
                CheckError::Invalid(Findings(findings.collect()))
            }
            error @ CheckError::Tool(_) => error,
        })
    }

    /// The least that brings HAProxy to `rendered` from what it runs, which it is asked.
    ///
    /// # Errors
    /// When HAProxy runs but does not answer.
    pub async fn plan(&self, rendered: &Rendered) -> Result<Plan, PlanError> {
        let current = self.current.borrow().clone();
        let is_replaced = |current: &Current| {
            !current.process.is_alive() && self.serves_otherwise(current).is_some()
        };
        if current.as_ref().is_some_and(is_replaced) {
            let reason = "HAProxy has loaded a configuration file that was changed outside hafleet";
            return Ok(Plan::whole(Change::Reload, reason));
        }
        let Some(current) = current.filter(|current| current.process.is_alive()) else {
            return Ok(plan::plan(None, rendered));
        };
        let Some(binary) = &self.shared.binary else {
            return Ok(plan::plan(None, rendered));
        };
        if !current.left_out.is_empty() && !self.still_lacks(&current) {
            let reason = format!(
                "HAProxy was started without {}",
                current.left_out.join("; ")
            );
            return Ok(Plan::whole(Change::Reload, reason));
        }
        let is_like = current.known.as_ref().is_some_and(|known| {
            known.digest == rendered.digest() || plan::difference(known, rendered).is_none()
        });
        let running = if is_like {
            let files = &self.shared.files;
            let certificates = running::certificates_to_ask(rendered, current.known.as_deref());
            match running::read(&current, rendered, files, &certificates).await {
                Ok(running) => Running {
                    given: self.given_to(current.process),
                    ..running
                },
                Err(RuntimeError::Unreachable { .. }) => {
                    let reason = "HAProxy's runtime socket is unreachable";
                    return Ok(Plan::whole(Change::Reload, reason));
                }
                Err(error) => return Err(error.into()),
            }
        } else {
            Running::unasked(binary.version, current.known)
        };
        let plan = plan::plan(Some(&running), rendered);
        if plan.change >= Change::Reload {
            return Ok(plan);
        }
        let known = running.applied;
        let known = known.unwrap_or_else(|| Arc::new(Known::of(rendered)));
        Ok(match self.newer_files(&known, rendered).await {
            ChangedFiles::Nothing => plan,
            ChangedFiles::Lists(steps) => plan.and(steps, "list files changed on this node"),
            ChangedFiles::Usable(reason) => Plan::whole(Change::Reload, reason),
            ChangedFiles::Refused(reason) => Plan {
                reason: format!("{}; {reason}", plan.reason),
                ..plan
            },
        })
    }

    /// The process that serves, as it changes.
    pub(super) fn serving(&self) -> watch::Receiver<Option<Current>> {
        self.current.clone()
    }

    pub(super) fn old_stats(&self) -> &OldStats {
        &self.shared.old_stats
    }

    /// The files that came with the configuration that `process` was last brought to, if this agent did it.
    fn given_to(&self, process: ProcessId) -> Vec<GivenFile> {
        let applied = self.shared.applied.lock();
        let applied = applied.as_ref().filter(|(known, _)| *known == process);
        applied.map_or_else(Vec::new, |(_, rendered)| rendered.given().to_vec())
    }

    /// The process that serves, while it is alive.
    pub(super) fn alive(&self) -> Option<Current> {
        let current = self.current.borrow().clone();
        current.filter(|current| current.process.is_alive())
    }
}

/// Whether the kernel has IPv6: opening a socket tells, binding it to all addresses is what a wildcard bind does.
fn families() -> Families {
    match TcpListener::bind((Ipv6Addr::UNSPECIFIED, 0)) {
        Ok(_) => Families::Both,
        Err(_) => Families::Ipv4,
    }
}

/// The first version with `close-spread-time` (Configuration Manual 2.6, section 3.1).
const CLOSE_SPREAD_TIME: Version = Version::new(2, 6, 0);

/// Takes out of `spec` what `version` does not know and can do without. A fleet has one spec, and while it is upgraded nodes of two
/// versions; all that does more than make things smoother is HAProxy's to refuse. This stands before rendering, which says what the spec
/// says and asks no machine.
fn fit(spec: &mut Spec, version: Version) {
    if version < CLOSE_SPREAD_TIME {
        spec.global.close_spread_time = None;
    }
}

#[cfg(test)]
mod tests {
    use hafleet_model::spec::load;

    use super::*;

    #[test]
    fn an_older_version_does_without() {
        let spec = load("version: 1\nglobal: {close_spread_time: 10s}\n");
        let spec = spec.unwrap().spec;
        let given = |version: &str| {
            let mut spec = spec.clone();
            fit(&mut spec, version.parse().unwrap());
            spec.global.close_spread_time.is_some()
        };
        assert!(!given("2.4.22") && !given("2.5.14"));
        assert!(given("2.6.0") && given("3.0.1"));
    }
}
