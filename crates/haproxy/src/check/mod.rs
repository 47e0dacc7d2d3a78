//! Validates a configuration with `haproxy -c`, and maps HAProxy's messages back to spec paths.
//!
//! Even during a check, HAProxy reads files and runs Lua scripts, so the check runs in a [`crate::sandbox`]. The
//! sandbox has no network, so the agent resolves hostnames for HAProxy.
//!
//! Some users may only preview a spec, and not apply it. For those users, a `SandboxAccess` limits the files and
//! variables that HAProxy can read, and file contents are redacted from HAProxy's messages.

mod child;
mod hostnames;
mod invocation;
mod message;
mod redact;
mod sandbox_access;

use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use hafleet_model::spec::{Diagnostic, Diagnostics, SpecPermission};

use crate::aux_files;
use crate::binary::Binary;
use crate::known_hosts;
use crate::render::{Prelude, RenderedConfig, SPEC_FILES_DIR};
use crate::sandbox::Sandbox;
use crate::state_file::EMPTY as EMPTY_STATE_FILE;

use hostnames::HostnameResolver;

pub(crate) use child::OwnedChild;
pub(crate) use invocation::{CheckInvocation, StartContext, read_truncated};
pub(crate) use message::{Severity, parse_diagnostics};
pub(crate) use redact::redact_diagnostics;
pub(crate) use sandbox_access::SandboxAccess;

/// The maximum number of rounds of `haproxy -c`. If HAProxy cannot resolve a hostname, the agent replaces the hostname
/// with its IP address and starts another round.
const MAX_ROUNDS: usize = 3;

// Arguments of `CheckInvocation::run`: how HAProxy treats server hostnames that it cannot resolve.
const IGNORE_UNRESOLVED: bool = false;
const REPORT_UNRESOLVED: bool = true;

/// A failure to run the check. It is transient and says nothing about the configuration.
#[derive(Debug, thiserror::Error)]
pub enum ToolError {
    #[error("this node is a witness and does not run HAProxy")]
    NoHaproxy,
    #[error(
        "failed to write the configuration to check in {} (if the disk is full or read-only, free space or repair it)",
        dir.display()
    )]
    Write { dir: PathBuf, source: io::Error },
    #[error("{} -c could not be run", binary.display())]
    Run { binary: PathBuf, source: io::Error },
    /// The sandboxed child could not restrict itself or execute HAProxy.
    #[error("{} -c was not run: {reason}", binary.display())]
    SandboxFailed { binary: PathBuf, reason: String },
    #[error("{} -c was killed by signal {signal}; check whether the machine ran out of memory", binary.display())]
    Killed { binary: PathBuf, signal: i32 },
    /// The check timed out, for example because a hostname in the configuration resolves too slowly.
    #[error("{} -c timed out after {} s", binary.display(), timeout.as_secs())]
    TimedOut { binary: PathBuf, timeout: Duration },
}

/// A configuration that HAProxy rejected or could not check.
#[derive(Debug, thiserror::Error)]
pub enum CheckError {
    #[error("HAProxy rejects the configuration: {0}")]
    Invalid(Diagnostics),
    #[error(transparent)]
    Tool(#[from] ToolError),
}

/// The settings for running HAProxy on a configuration in order to check it.
#[derive(Debug, Clone, Copy)]
pub struct Checker<'a> {
    pub binary: &'a Binary,
    pub sandbox: &'a Sandbox,
    /// The runtime socket path to put in the configuration. It is never bound.
    pub socket: &'a Path,
    /// The directory for temporary copies of the configuration and its auxiliary files, such as maps. On a node, it
    /// also has the last known addresses of hostnames.
    pub dir: &'a Path,
    /// The certificate directories that any spec may refer to.
    pub certificates: &'a [PathBuf],
    /// The agent's private paths, which HAProxy may not read. `dir` and `certificates` may be located inside them.
    pub hidden: &'a [PathBuf],
    /// The time limit for a whole check, or for a dry run of the spec's routing tests.
    pub timeout: Duration,
}

impl Checker<'_> {
    /// Validates `rendered` for a user with `permission`, and returns HAProxy's warnings.
    ///
    /// # Errors
    /// Fails if the check cannot be run, or if HAProxy rejects the configuration. A rejection lists HAProxy's alerts,
    /// each with its spec path.
    pub async fn check(
        &self,
        rendered: &RenderedConfig,
        permission: SpecPermission,
    ) -> Result<Vec<Diagnostic>, CheckError> {
        self.check_with(rendered, permission, &StartContext::default())
            .await
    }

    /// Like [`Self::check`], for an HAProxy that a service manager starts in `context`.
    pub(crate) async fn check_with(
        &self,
        rendered: &RenderedConfig,
        permission: SpecPermission,
        context: &StartContext,
    ) -> Result<Vec<Diagnostic>, CheckError> {
        let check = self.run_check(rendered, permission, context);
        let check = tokio::time::timeout(self.timeout, check);
        let outcome = check.await.map_err(|_| ToolError::TimedOut {
            binary: self.binary.path.clone(),
            timeout: self.timeout,
        })??;
        let CheckOutcome {
            is_rejected,
            messages,
        } = outcome;
        let unredacted = messages
            .into_iter()
            .filter(|(severity, _)| !is_rejected || *severity == Severity::Alert)
            .map(|(_, diagnostic)| diagnostic)
            .collect();
        let diagnostics = match permission {
            SpecPermission::Apply => unredacted,
            SpecPermission::Preview => redact_diagnostics(unredacted, rendered),
        };
        match is_rejected {
            false => Ok(diagnostics),
            true => Err(CheckError::Invalid(Diagnostics(diagnostics))),
        }
    }

    /// Returns the files and variables that HAProxy may read, or `None` (no restriction) if the user may apply specs.
    pub(crate) fn sandbox_access(
        &self,
        rendered: &RenderedConfig,
        permission: SpecPermission,
        aux_dir: &Path,
        context: &StartContext,
    ) -> Option<SandboxAccess> {
        let directory = context.directory.as_deref().unwrap_or(self.dir);
        (permission == SpecPermission::Preview)
            .then(|| SandboxAccess::new(rendered, aux_dir, directory))
    }

    /// Runs `haproxy -c` on a temporary copy of `rendered`, repeatedly if hostnames must be resolved. Has no timeout.
    async fn run_check(
        &self,
        rendered: &RenderedConfig,
        permission: SpecPermission,
        context: &StartContext,
    ) -> Result<CheckOutcome, CheckError> {
        let write_error = |source| ToolError::Write {
            dir: self.dir.to_owned(),
            source,
        };
        let temp_builder = || {
            let mut builder = tempfile::Builder::new();
            builder.prefix("candidate-");
            builder
        };
        // Write the auxiliary files to a temporary directory. The *prelude*, which is the `global` section that hafleet
        // generates, refers to that directory.
        let aux_dir = temp_builder().tempdir_in(self.dir).map_err(write_error)?;
        let state_file = aux_dir.path().join("server-state");
        aux_files::write_transient(&state_file, EMPTY_STATE_FILE).map_err(write_error)?;
        aux_files::write_aux_files(aux_dir.path(), rendered).map_err(write_error)?;
        // A diagnostic with an empty path belongs to no particular field of the spec.
        let prelude = Prelude::new(self.socket, aux_dir.path(), &state_file).map_err(|error| {
            CheckError::Invalid(Diagnostics::from(Diagnostic::new("", error.to_string())))
        })?;
        let prelude = prelude.for_body(rendered.body(), self.binary.version);
        let config_file = temp_builder().suffix(".cfg").tempfile_in(self.dir);
        let config_file = config_file.map_err(write_error)?;
        let mut text = context.pin_default_path(without_ring_files(&rendered.file(&prelude)));
        let mut access = self.sandbox_access(rendered, permission, aux_dir.path(), context);
        if let Some(access) = &mut access {
            text = access.replace_secrets(&text).map_err(write_error)?;
        }
        let invocation = CheckInvocation {
            checker: self,
            context,
            config: config_file.path(),
            aux_dir: aux_dir.path(),
            access,
        };
        let mut resolver = HostnameResolver::new(permission, known_hosts::load(self.dir));
        // Repeat the check while HAProxy rejects hostnames that the agent can replace with addresses.
        let mut round = 1;
        let output = loop {
            aux_files::write_transient(config_file.path(), &text).map_err(write_error)?;
            let output = invocation.run(IGNORE_UNRESOLVED).await?;
            let file = config_file.path().display().to_string();
            let is_changed = resolver
                .substitute_addresses(&mut text, &output.stderr, &file)
                .await;
            if !is_changed || round == MAX_ROUNDS {
                break output;
            }
            round += 1;
        };
        let all_resolved = resolver.resolve_servers(&output.stderr).await;
        let failure = output.failure();
        // The rounds above used `-dr`, which makes HAProxy ignore the server hostnames that it cannot resolve. If the
        // agent cannot resolve such a hostname either, run a *strict* check without `-dr`. Its messages show whether
        // that server would stop HAProxy from starting. Its exit status is meaningless, because even valid hostnames
        // fail to resolve in the sandbox.
        let needs_strict_run = failure.is_none() && !all_resolved;
        let stderr = match needs_strict_run {
            true => invocation.run(REPORT_UNRESOLVED).await?.stderr,
            false => output.stderr,
        };
        // Refer to the spec's files by their names in the spec, not by their temporary paths.
        let spec_files_prefix = format!("{}/{SPEC_FILES_DIR}/", aux_dir.path().display());
        let stderr = stderr.replace(&spec_files_prefix, "");
        let mut messages =
            resolver.adjust_messages(parse_diagnostics(&stderr, config_file.path(), rendered));
        let is_rejected = failure.is_some() || hostnames::has_unresolved_server_alert(&messages);
        let has_alert = messages
            .iter()
            .any(|(severity, _)| *severity == Severity::Alert);
        // HAProxy failed without printing an alert, so report the failure itself.
        if !has_alert && let Some(failure) = failure {
            messages.push((Severity::Alert, Diagnostic::new("", failure)));
        }
        Ok(CheckOutcome {
            is_rejected,
            messages,
        })
    }
}

struct CheckOutcome {
    is_rejected: bool,
    /// All of HAProxy's messages. An alert does not always mean that the configuration is rejected.
    messages: Vec<(Severity, Diagnostic)>,
}

/// Blanks the `backing-file` lines of rings. HAProxy creates those files while parsing, and a check must not create
/// files. Line numbers are preserved.
fn without_ring_files(text: &str) -> String {
    let lines = text.lines();
    let lines = lines.map(
        |line| match line.trim_start().starts_with("backing-file ") {
            true => "\n".to_owned(),
            false => format!("{line}\n"),
        },
    );
    lines.collect()
}
