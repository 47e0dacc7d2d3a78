//! Renders, validates and plans configurations without changing HAProxy. These operations can run while a change is in
//! progress.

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

/// How long a successful validation is reused before a start.
const STILL_VALID: Duration = Duration::from_secs(5);

/// A shared handle for inspecting one HAProxy. It is cheap to clone and keeps the directory locked, but never changes
/// the configuration.
#[derive(Debug, Clone)]
pub struct Inspector {
    pub(super) shared: Arc<Shared>,
    current: watch::Receiver<Option<Current>>,
}

/// A successful validation by HAProxy.
#[derive(Debug)]
struct Passed {
    digest: Digest,
    at: Instant,
    warnings: Vec<Finding>,
}

#[derive(Debug)]
pub(super) struct Shared {
    settings: Settings,
    /// `None` on a node without HAProxy.
    binary: Option<Binary>,
    files: Files,
    machine: Mutex<Machine>,
    certificates: Certificates,
    means: Means,
    by_hand: ByHand,
    old_stats: OldStats,
    refused: Refused,
    /// The rejection counts of blocked clients.
    pub(super) blocked: Mutex<Tally>,
    /// The most recent successful validation.
    passed: Mutex<Option<Passed>>,
    last: Mutex<Option<Arc<Last>>>,
    /// The process and configuration of the last apply.
    pub(super) applied: Mutex<Option<(ProcessId, Rendered)>>,
}

/// The last rendering and its inputs. It is cached because a leader renders each spec twice: to validate it and to
/// apply it.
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
        manual_states: ByHand,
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
            by_hand: manual_states,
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

    /// Returns the fleet's certificates stored on this node.
    pub fn certificates(&self) -> &Certificates {
        &self.shared.certificates
    }

    /// Creates an inspector for a node without HAProxy. It renders for the newest version and cannot validate.
    ///
    /// # Errors
    /// Fails if the directory cannot be used.
    pub async fn without_haproxy(settings: Settings) -> Result<Self, OpenError> {
        let files = super::take_hold(&settings).await?;
        let certificates = Certificates::open(files.dir())?;
        let (_, no_process) = watch::channel(None);
        let manual_states = ByHand::default();
        Ok(Self::new(
            settings,
            None,
            files,
            certificates,
            manual_states,
            no_process,
        ))
    }

    /// Returns the properties of this machine that affect rendering. They change when HAProxy is upgraded.
    pub fn machine(&self) -> Machine {
        *self.shared.machine.lock()
    }

    /// Sets the HAProxy version for which configurations are rendered.
    pub(super) fn suit(&self, version: Version) {
        let mut machine = self.shared.machine.lock();
        *machine = Machine::new(machine.families, Some(version));
    }

    /// Returns the HAProxy binary, or `None` on a node without HAProxy.
    pub(super) fn binary(&self) -> Option<&Binary> {
        self.shared.binary.as_ref()
    }

    /// Returns the path of the HAProxy binary, or `None` on a node without HAProxy.
    pub fn program(&self) -> Option<&Path> {
        self.binary().map(|binary| binary.path.as_path())
    }

    pub fn node(&self) -> &NodeContext {
        &self.shared.settings.node
    }

    /// Renders this node's configuration for `spec`.
    ///
    /// # Errors
    /// Returns diagnostics for the parts of the spec that cannot be rendered.
    pub fn render(&self, mut spec: Spec) -> Result<Rendered, RenderError> {
        let certificates = &self.shared.certificates;
        let held = certificates.held_for(&spec.certificates, &self.node().certificate_dir);
        if let Some(binary) = &self.shared.binary {
            fit(&mut spec, binary.version);
        }
        let machine = self.machine();
        let last = self.shared.last.lock().clone();
        let cached = last.as_ref().filter(|last| {
            last.machine == machine && last.held.is_rendered_as(&held) && last.spec == spec
        });
        let rendered = match cached {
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
        if let (None, Ok(rendered)) = (cached, &rendered) {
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

    /// Returns the servers that were out of service when the agent took over HAProxy and that keep their state.
    pub fn by_hand(&self) -> &ByHand {
        &self.shared.by_hand
    }

    /// Returns the complete file for `rendered`, with its maps as comments. It uses the active process's runtime
    /// socket; the next generation's file differs only in that path.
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

    /// Validates `rendered` with HAProxy and returns its warnings.
    ///
    /// # Errors
    /// Returns HAProxy's errors, mapped to spec paths, or an error if HAProxy could not be run.
    pub async fn check(&self, rendered: &Rendered) -> Result<Vec<Finding>, CheckError> {
        self.check_for(rendered, Standing::MayApply).await
    }

    /// Like [`Self::check`], for a spec proposed by a caller with `permission`.
    ///
    /// # Errors
    /// See [`Self::check`].
    pub async fn check_for(
        &self,
        rendered: &Rendered,
        permission: Standing,
    ) -> Result<Vec<Finding>, CheckError> {
        let start = self.start_of_service(rendered);
        let (socket, certificates) = self.places();
        let checker = self.checker(&socket, &certificates)?;
        let mut warnings = checker.check_with(rendered, permission, &start).await?;
        warnings.extend(rendered.left_to_agent());
        warnings.extend(rendered.unheard_issuers());
        if permission == Standing::MayApply {
            *self.shared.passed.lock() = Some(Passed {
                digest: rendered.digest(),
                at: Instant::now(),
                warnings: warnings.clone(),
            });
        }
        Ok(warnings)
    }

    /// Returns the route that each request in `tests` takes, or the reason why the request cannot be made. A separate
    /// HAProxy process evaluates the requests.
    ///
    /// # Errors
    /// Fails if HAProxy rejects the configuration or cannot be run.
    pub async fn ways(
        &self,
        subject: Subject<'_>,
        tests: &[RouteTest],
    ) -> Result<Vec<Result<Way, String>>, CheckError> {
        let (socket, certificates) = self.places();
        let checker = self.checker(&socket, &certificates)?;
        checker.ways(subject, tests).await
    }

    /// Returns the runtime socket path and the certificate directories to use for validation.
    fn places(&self) -> (PathBuf, [PathBuf; 2]) {
        let certificates = [
            PathBuf::from(&self.shared.settings.node.certificate_dir),
            self.shared.certificates.dir().to_owned(),
        ];
        // Validation binds no sockets, so any generation will do.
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

    /// Returns the directories and environment with which the service starts HAProxy, if `rendered` may depend on them.
    /// Variables that belong to the service manager or to HAProxy itself are excluded.
    fn start_of_service(&self, rendered: &Rendered) -> Start {
        if !self.settings().process.is_service() || !rendered.has_verbatim() {
            return Start::default();
        }
        let processes = self.service_processes();
        let first = processes.first().filter(|_| rendered.body().contains('$'));
        let environment = first.map(|process| process.environment());
        let is_user_defined = |name: &OsStr| {
            let name = name.to_string_lossy();
            // The dynamic linker's variables (ld.so(8)) would also affect the program that launches the validation,
            // which runs with the agent's privileges.
            let is_linker_variable = name.starts_with("LD_") || name == "GLIBC_TUNABLES";
            let reserved = ["NOTIFY_SOCKET", "PATH"];
            !is_linker_variable && !name.starts_with("HAPROXY_") && !reserved.contains(&&*name)
        };
        let environment = environment.unwrap_or_default().into_iter();
        Start {
            variables: environment.filter(|(name, _)| is_user_defined(name)).collect(),
            directory: start_dir(&processes),
            config_dir: processes.first().and_then(|process| config_dir(*process)),
        }
    }

    /// Validates `rendered` unless it passed validation moments ago, as it has on the leader when the spec was written.
    pub(super) async fn check_once(&self, rendered: &Rendered) -> Result<(), CheckError> {
        let is_fresh = |validation: &Passed| {
            validation.digest == rendered.digest() && validation.at.elapsed() < STILL_VALID
        };
        let has_passed = self.shared.passed.lock().as_ref().is_some_and(is_fresh);
        match has_passed {
            true => Ok(()),
            false => self.check(rendered).await.map(drop),
        }
    }

    /// Returns the warnings of the last validation if `rendered` is known to be valid, or `None` if it has to be
    /// validated.
    ///
    /// A configuration is known to be valid if it differs from the running one only in servers with IP addresses and
    /// with forms that HAProxy has already accepted. Only a validation shows whether a host name resolves.
    pub fn known_warnings(&self, rendered: &Rendered) -> Option<Vec<Finding>> {
        let current = self.alive()?;
        let has_addresses = || rendered.servers().all(|server| server.address.is_some());
        let is_accepted = is_sure_to_pass(&current, rendered) && has_addresses();
        let validation = self.shared.passed.lock();
        let warnings = validation.as_ref().map(|validation| validation.warnings.clone());
        warnings.filter(|_| is_accepted)
    }

    pub(super) fn refused(&self) -> &Refused {
        &self.shared.refused
    }

    /// Returns the sandbox for template expansion and validation.
    pub fn sandbox(&self) -> &Sandbox {
        &self.shared.settings.sandbox
    }

    /// Returns the lines that precede `rendered` in the file of a process whose runtime socket is `socket`.
    pub(super) fn prelude(
        &self,
        rendered: &Rendered,
        socket: &Path,
    ) -> Result<Prelude, UnspeakablePath> {
        let files = &self.shared.files;
        let prelude = Prelude::new(socket, &files.maps_dir(rendered), &files.state())?;
        Ok(self.suited(prelude, rendered.frame()))
    }

    /// Adds to `prelude` the settings that depend on `body`, the machine and the HAProxy version.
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

    /// Returns the user of the active process, or `None` if HAProxy is not running.
    pub fn process_user(&self) -> Option<ProcessUser> {
        let process = self.alive()?.process;
        let text = self.shared.files.read_config().ok().flatten();
        let text = text.unwrap_or_default();
        let body = Prelude::part(&text).map_or(text.as_str(), |(_, body)| body);
        self.shared.means.user_of(process, body)
    }

    /// Validates `pem`, a certificate that is not stored yet, with HAProxy.
    ///
    /// # Errors
    /// Returns HAProxy's errors, or an error if HAProxy could not be run.
    pub async fn check_certificate(&self, pem: &Confidential) -> Result<(), CheckError> {
        let written = self.shared.certificates.lay_out(pem);
        let file = written.map_err(|source| ToolError::Write {
            dir: self.shared.files.dir().to_owned(),
            source,
        })?;
        let path = file.path().display().to_string();
        let quoted_path = quote_word(&path).unwrap_or_default();
        let text = format!(
            "listen check\n    mode tcp\n    timeout client 1s\n    timeout server 1s\n    timeout connect 1s\n    \
             bind 127.0.0.1:1 ssl crt {quoted_path}\n    server none 127.0.0.1:1\n"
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
            CheckError::Invalid(diagnostics) => {
                let diagnostics = diagnostics.0.into_iter().map(|diagnostic| {
                    Finding::new("", diagnostic.message.replace(&path, "the certificate"))
                });
                CheckError::Invalid(Findings(diagnostics.collect()))
            }
            error @ CheckError::Tool(_) => error,
        })
    }

    /// Queries HAProxy's runtime state and plans the least disruptive change to `rendered`.
    ///
    /// # Errors
    /// Fails if HAProxy is running but does not respond.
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
        let may_avoid_reload = current.known.as_ref().is_some_and(|applied| {
            applied.digest == rendered.digest() || plan::difference(applied, rendered).is_none()
        });
        let running = if may_avoid_reload {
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
        let applied = running.applied;
        let applied = applied.unwrap_or_else(|| Arc::new(Known::of(rendered)));
        Ok(match self.newer_files(&applied, rendered).await {
            ChangedFiles::Nothing => plan,
            ChangedFiles::Lists(steps) => plan.and(steps, "list files changed on this node"),
            ChangedFiles::Usable(reason) => Plan::whole(Change::Reload, reason),
            ChangedFiles::Refused(reason) => Plan {
                reason: format!("{}; {reason}", plan.reason),
                ..plan
            },
        })
    }

    /// Returns a receiver that tracks the active process.
    pub(super) fn serving(&self) -> watch::Receiver<Option<Current>> {
        self.current.clone()
    }

    pub(super) fn old_stats(&self) -> &OldStats {
        &self.shared.old_stats
    }

    /// Returns the attached files of the configuration that this agent last applied to `process`.
    fn given_to(&self, process: ProcessId) -> Vec<GivenFile> {
        let applied = self.shared.applied.lock();
        let applied = applied.as_ref().filter(|(applied_to, _)| *applied_to == process);
        applied.map_or_else(Vec::new, |(_, rendered)| rendered.given().to_vec())
    }

    /// Returns the active process if it is alive.
    pub(super) fn alive(&self) -> Option<Current> {
        let current = self.current.borrow().clone();
        current.filter(|current| current.process.is_alive())
    }
}

/// Detects whether the kernel supports IPv6 by attempting the same bind as a wildcard listener.
fn families() -> Families {
    match TcpListener::bind((Ipv6Addr::UNSPECIFIED, 0)) {
        Ok(_) => Families::Both,
        Err(_) => Families::Ipv4,
    }
}

/// The first version that supports `close-spread-time` (Configuration Manual 2.6, section 3.1).
const CLOSE_SPREAD_TIME: Version = Version::new(2, 6, 0);

/// Removes optional settings that `version` does not support from `spec`.
///
/// During an upgrade, nodes with different versions share one spec. Only settings that merely smooth operation are
/// dropped; HAProxy rejects any other unsupported setting. This is a separate step so that rendering stays faithful to
/// the spec.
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
    fn old_version_omits_close_spread_time() {
        let spec = load("version: 1\nglobal: {close_spread_time: 10s}\n");
        let spec = spec.unwrap().spec;
        let is_kept = |version: &str| {
            let mut spec = spec.clone();
            fit(&mut spec, version.parse().unwrap());
            spec.global.close_spread_time.is_some()
        };
        assert!(!is_kept("2.4.22") && !is_kept("2.5.14"));
        assert!(is_kept("2.6.0") && is_kept("3.0.1"));
    }
}
