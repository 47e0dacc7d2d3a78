//! The files and the sandboxed HAProxy process of a *dry run*, which shows how a configuration routes requests. The
//! configuration is first rewritten, so that HAProxy listens on UNIX sockets and cannot reach any server.

use std::io;
use std::path::{Path, PathBuf};
use std::process::Stdio;

use hafleet_haproxy_config::dry_run::{DryRun, ServerStates};
use hafleet_identity::Bundle;
use hafleet_model::spec::{Diagnostics, SpecPermission};
use tempfile::TempDir;

use super::log::RequestLog;
use super::{DryRunInput, FleetState};
use crate::aux_files::{write_aux_files, write_transient};
use crate::check::{
    CheckError, CheckInvocation, Checker, OwnedChild, Severity, StartContext, ToolError,
    parse_diagnostics, read_truncated, redact_diagnostics,
};
use crate::proxy::blocklist_maps;
use crate::render::{Prelude, quote_word};
use crate::sandbox::{DryRunRequest, SandboxRequest};

/// A temporary directory with the rewritten configuration and the files that it refers to.
pub(super) struct DryRunFiles {
    dir: TempDir,
    config: PathBuf,
    /// The rewritten configuration's text, with its binds and original line numbers.
    pub(super) dry_run: DryRun,
}

impl DryRunFiles {
    pub(super) fn write(
        checker: &Checker<'_>,
        input: DryRunInput<'_>,
        context: &StartContext,
    ) -> Result<Self, ToolError> {
        Self::try_write(checker, input, context).map_err(|source| ToolError::Write {
            dir: checker.dir.to_owned(),
            source,
        })
    }

    fn try_write(
        checker: &Checker<'_>,
        input: DryRunInput<'_>,
        context: &StartContext,
    ) -> io::Result<Self> {
        let mut builder = tempfile::Builder::new();
        let dir = builder.prefix("dry-run-").tempdir_in(checker.dir)?;
        let path = dir.path();
        write_aux_files(path, input.rendered)?;
        let server_states = match input.state {
            FleetState::Ignored => ServerStates::AllInService,
            FleetState::Applied { blocks } => {
                for (name, text) in blocklist_maps(blocks) {
                    write_transient(&path.join(name), &text)?;
                }
                ServerStates::AsConfigured
            }
        };
        let prelude = Prelude::new(checker.socket, path, &path.join("state"))
            .map_err(io::Error::other)?
            .for_body(input.rendered.body(), checker.binary.version);
        let original = context.pin_default_path(input.rendered.file(&prelude));
        let dry_run = DryRun::new(&original, &write_certificate(path)?, server_states);
        let config = path.join("haproxy.cfg");
        write_transient(&config, &dry_run.text)?;
        Ok(Self {
            dir,
            config,
            dry_run,
        })
    }

    /// Returns the paths of the UNIX sockets that replace the binds, in the order of the binds.
    pub(super) fn sockets(&self) -> Vec<PathBuf> {
        let numbers = 0..self.dry_run.binds.len();
        numbers
            .map(|number| self.dir.path().join(format!("{number}.sock")))
            .collect()
    }
}

/// Writes the placeholder certificate that all TLS binds serve, and returns its quoted path.
fn write_certificate(dir: &Path) -> io::Result<String> {
    let certificate = Bundle::placeholder().map_err(io::Error::other)?;
    let path = dir.join("certificate.pem");
    write_transient(&path, certificate.pem().expose())?;
    Ok(path.to_str().and_then(quote_word).unwrap_or_default())
}

/// A running dry-run HAProxy. Dropping it kills the process.
pub(super) struct DryRunProcess<'a> {
    child: OwnedChild,
    checker: &'a Checker<'a>,
    input: DryRunInput<'a>,
    files: &'a DryRunFiles,
}

impl<'a> DryRunProcess<'a> {
    pub(super) async fn start(
        checker: &'a Checker<'a>,
        input: DryRunInput<'a>,
        context: &StartContext,
        files: &'a DryRunFiles,
    ) -> Result<Self, ToolError> {
        let aux_dir = files.dir.path();
        let invocation = CheckInvocation {
            checker,
            context,
            config: &files.config,
            aux_dir,
            access: checker.sandbox_access(input.rendered, input.permission, aux_dir, context),
        };
        let request = SandboxRequest::DryRun(DryRunRequest {
            check: invocation.check_request(),
            sockets: files.sockets(),
        });
        Ok(Self {
            child: invocation.spawn(&request, Stdio::piped()).await?,
            checker,
            input,
            files,
        })
    }

    /// Feeds HAProxy's output to `log` until `requests` completes, then stops HAProxy. Fails if HAProxy exits first.
    pub(super) async fn run<T>(
        mut self,
        log: &RequestLog,
        requests: impl Future<Output = T>,
    ) -> Result<T, CheckError> {
        let process = &mut self.child.process;
        let (Some(stdout), Some(stderr)) = (process.stdout.take(), process.stderr.take()) else {
            return Err(self
                .checker
                .dry_run_error("the child's output was not captured"));
        };
        let exit = async { tokio::join!(read_truncated(stderr), log.read(stdout)) };
        let result = tokio::select! {
            biased;
            (stderr, _) = exit => Err(self.exit_error(&stderr.unwrap_or_default())),
            output = requests => Ok(output),
        };
        // Wait for HAProxy to exit before its temporary files are removed.
        let _ = self.child.process.kill().await;
        result
    }

    /// Converts the `stderr` of an HAProxy that exited prematurely into an error.
    fn exit_error(&self, stderr: &str) -> CheckError {
        let (config, rendered) = (&self.files.config, self.input.rendered);
        let stderr = restore_line_numbers(stderr, config, &self.files.dry_run.lines);
        let messages = parse_diagnostics(&stderr, config, rendered).into_iter();
        let alerts = messages.filter(|(severity, _)| *severity == Severity::Alert);
        let alerts: Vec<_> = alerts.map(|(_, diagnostic)| diagnostic).collect();
        if alerts.is_empty() {
            return self.checker.dry_run_error(stderr.trim());
        }
        CheckError::Invalid(Diagnostics(match self.input.permission {
            SpecPermission::Apply => alerts,
            SpecPermission::Preview => redact_diagnostics(alerts, rendered),
        }))
    }
}

/// Translates the line numbers in `stderr` from the rewritten file `config` to the original configuration.
/// `original_lines` has the original line number for each rewritten line.
fn restore_line_numbers(stderr: &str, config: &Path, original_lines: &[usize]) -> String {
    let marker = format!("{}:", config.display());
    let mut parts = stderr.split(&marker);
    let mut translated = parts.next().unwrap_or_default().to_owned();
    for part in parts {
        let end = part
            .find(|c: char| !c.is_ascii_digit())
            .unwrap_or(part.len());
        let (number, rest) = part.split_at(end);
        let number = number.parse::<usize>().unwrap_or_default();
        let original = original_lines.get(number.saturating_sub(1)).copied();
        translated.push_str(&format!("{marker}{}{rest}", original.unwrap_or_default()));
    }
    translated
}
