//! Runs `haproxy -c` once in the sandbox. File access and resource limits depend on whether the user is an admin.

use std::ffi::OsString;
use std::io;
use std::path::{Path, PathBuf};
use std::process::{ExitStatus, Stdio};

use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWriteExt as _};

use super::{Checker, OwnedChild, SandboxAccess, ToolError};
use crate::process::haproxy_environment;
use crate::render::quote_word;
use crate::sandbox::{
    CHECK_LIMITS, CheckRequest, ExitReason, ReadAccess, ResourceLimits, SandboxRequest,
};
use crate::text::plain_words;

const MAX_STDERR_BYTES: usize = 1 << 20;

/// The paths that HAProxy reads regardless of its configuration: shared libraries, user and host databases, the time
/// zone, and trusted CAs.
const SYSTEM_PATHS: [&str; 27] = [
    "/usr",
    "/lib",
    "/lib32",
    "/lib64",
    "/nix/store",
    "/dev/urandom",
    "/etc/ld.so.cache",
    "/etc/nsswitch.conf",
    "/etc/passwd",
    "/etc/group",
    "/etc/hosts",
    "/etc/host.conf",
    "/etc/gai.conf",
    "/etc/resolv.conf",
    "/etc/services",
    "/etc/protocols",
    "/etc/localtime",
    "/etc/ssl/openssl.cnf",
    "/etc/ssl/cert.pem",
    "/etc/ssl/certs",
    "/etc/ca-certificates",
    "/etc/pki/ca-trust",
    "/etc/pki/tls/certs",
    "/etc/pki/tls/cert.pem",
    "/etc/pki/tls/openssl.cnf",
    "/etc/crypto-policies",
    "/etc/alternatives",
];

/// The inputs of one HAProxy run on a configuration that is being validated.
pub(crate) struct CheckInvocation<'a> {
    pub(crate) checker: &'a Checker<'a>,
    pub(crate) context: &'a StartContext,
    pub(crate) config: &'a Path,
    /// The directory with the configuration's auxiliary files, such as maps.
    pub(crate) aux_dir: &'a Path,
    /// The files and variables that HAProxy may read besides `config`, `aux_dir`, its own installation and
    /// [`SYSTEM_PATHS`]. `None` if the user is an admin, who is not restricted in this way.
    pub(crate) access: Option<SandboxAccess>,
}

pub(super) struct CheckOutput {
    pub(super) stderr: String,
    status: ExitStatus,
    limits: ResourceLimits,
}

impl CheckOutput {
    /// Describes the failure, or returns `None` on success. Callers show this text only if HAProxy printed no alert.
    pub(super) fn failure(&self) -> Option<String> {
        if self.status.success() {
            return None;
        }
        Some(
            match ExitReason::classify(self.status, &self.stderr, self.limits) {
                ExitReason::LimitExceeded(limit) => {
                    format!("HAProxy did not finish the check: {limit}")
                }
                ExitReason::Normal | ExitReason::SetupFailed(_) | ExitReason::Killed(_) => {
                    format!(
                        "HAProxy rejected the configuration ({}): {}",
                        self.status,
                        self.stderr.trim()
                    )
                }
            },
        )
    }
}

impl CheckInvocation<'_> {
    /// Runs the check. If `must_resolve` is set, an unresolvable server hostname is an error unless `init-addr` has a
    /// fallback, just as at a real start. Otherwise HAProxy runs with `-dr`, and only warns about such a hostname.
    ///
    /// A killed check is repeated once. The serving HAProxy was probably killed too, and its restart must not wait.
    pub(super) async fn run(&self, must_resolve: bool) -> Result<CheckOutput, ToolError> {
        match self.run_once(must_resolve).await {
            Err(ToolError::Killed { .. }) => self.run_once(must_resolve).await,
            result => result,
        }
    }

    async fn run_once(&self, must_resolve: bool) -> Result<CheckOutput, ToolError> {
        let request = CheckRequest {
            must_resolve,
            ..self.check_request()
        };
        let limits = request.limits;
        let mut child = self
            .spawn(&SandboxRequest::Check(request), Stdio::null())
            .await?;
        let run_error = |source| self.run_error(source);
        let stderr = match child.process.stderr.take() {
            Some(pipe) => read_truncated(pipe).await.map_err(run_error)?,
            None => String::new(),
        };
        let status = child.process.wait().await.map_err(run_error)?;
        let binary = self.checker.binary.path.clone();
        match ExitReason::classify(status, &stderr, limits) {
            ExitReason::SetupFailed(reason) => Err(ToolError::SandboxFailed { binary, reason }),
            ExitReason::Killed(signal) => Err(ToolError::Killed { binary, signal }),
            ExitReason::Normal | ExitReason::LimitExceeded(_) => Ok(CheckOutput {
                stderr,
                status,
                limits,
            }),
        }
    }

    /// Builds a sandbox request that tolerates unresolvable server hostnames.
    pub(crate) fn check_request(&self) -> CheckRequest {
        CheckRequest {
            binary: self.checker.binary.path.clone(),
            config: self.config.to_owned(),
            must_resolve: false,
            read_access: self.read_access(),
            limits: self.limits(),
            // Only an admin's check may proceed if the seccomp filter cannot be installed.
            must_filter: self.access.is_some(),
        }
    }

    pub(crate) fn run_error(&self, source: io::Error) -> ToolError {
        ToolError::Run {
            binary: self.checker.binary.path.clone(),
            source,
        }
    }

    /// Starts a child that performs `request` and writes to `stdout`. Dropping the returned handle kills the child.
    pub(crate) async fn spawn(
        &self,
        request: &SandboxRequest,
        stdout: Stdio,
    ) -> Result<OwnedChild, ToolError> {
        let run_error = |source| self.run_error(source);
        // The sandbox process reads its request from stdin. If the sandbox is disabled, a check runs HAProxy directly.
        let (mut command, payload) = match request {
            SandboxRequest::Check(check) if self.checker.sandbox.is_disabled() => {
                (check.haproxy_command(), Vec::new())
            }
            request => {
                let json = serde_json::to_vec(request);
                let json = json.map_err(|error| run_error(error.into()))?;
                (self.checker.sandbox.command().map_err(run_error)?, json)
            }
        };
        command
            .env_clear()
            .current_dir(
                self.context
                    .directory
                    .as_deref()
                    .unwrap_or(self.checker.dir),
            )
            .stdin(Stdio::piped())
            .stdout(stdout)
            .stderr(Stdio::piped());
        // Drop `LD_PRELOAD`, because a preloaded library may need files or system calls that the sandbox denies.
        let inherited = haproxy_environment().filter(|(name, _)| name != "LD_PRELOAD");
        if let Some(access) = &self.access {
            command.envs(
                inherited.filter(|(name, _)| access.variables.contains(&*name.to_string_lossy())),
            );
        } else {
            command.envs(inherited);
            let service_variables = self.context.variables.iter();
            command.envs(service_variables.map(|(name, value)| (name, value)));
        }
        let mut child = OwnedChild::spawn(command).await.map_err(run_error)?;
        if let Some(mut input) = child.process.stdin.take() {
            // The write fails only if the child has already exited. The caller then reports the exit status.
            let _ = input.write_all(&payload).await;
        }
        Ok(child)
    }

    /// Returns the resource limits. Admins get at least half of the machine's memory, for large configurations.
    fn limits(&self) -> ResourceLimits {
        let memory = match self.access {
            None => {
                let machine = rustix::system::sysinfo();
                let total = machine.totalram as u64 * u64::from(machine.mem_unit);
                CHECK_LIMITS.memory.max(total / 2)
            }
            Some(_) => CHECK_LIMITS.memory,
        };
        ResourceLimits {
            memory,
            ..CHECK_LIMITS
        }
    }

    /// Returns the paths that HAProxy may read. An admin gets everything except the agent's own files. Other users get
    /// [`SYSTEM_PATHS`] and the files of the [`SandboxAccess`].
    ///
    /// In the result, the paths below `roots` are readable, except those below `hidden`. The paths in `shown` are
    /// always readable.
    fn read_access(&self) -> ReadAccess {
        let checker = self.checker;
        let canonicalize = |paths: &[PathBuf]| -> Vec<_> {
            let paths = paths.iter();
            paths.filter_map(|path| path.canonicalize().ok()).collect()
        };
        let agent_paths = canonicalize(checker.hidden);
        let certificates = canonicalize(checker.certificates);
        let Some(access) = &self.access else {
            // The user is an admin. Keep the certificate and temporary directories readable, even inside a hidden path.
            let mut shown = certificates;
            shown.push(checker.dir.to_owned());
            return ReadAccess::Below {
                roots: vec!["/".into()],
                hidden: agent_paths,
                shown,
            };
        };
        let mut shown = vec![self.config.to_owned(), self.aux_dir.to_owned()];
        // Certificate directories are hidden from this user. Allowed files go into `shown`, because a CA file may be
        // stored in such a directory. The agent's own files stay hidden even if `access` lists them.
        let is_agent_file = |file: &Path| agent_paths.iter().any(|path| file.starts_with(path));
        let allowed_paths = access
            .files
            .iter()
            .filter(|file| !is_agent_file(file))
            .cloned();
        let (directories, files): (Vec<_>, Vec<_>) = allowed_paths.partition(|path| path.is_dir());
        shown.extend(files);
        let mut hidden = agent_paths;
        hidden.extend(certificates);
        hidden.extend(access.secrets.iter().cloned());
        let mut roots = canonicalize(&SYSTEM_PATHS.map(PathBuf::from));
        // Add allowed directories to `roots` instead of `shown`, so that the hidden paths below them stay hidden.
        roots.extend(directories);
        let binary = checker.binary.path.canonicalize().ok();
        // An HAProxy built from source has its libraries under its installation prefix.
        let prefix = binary.as_deref().and_then(installation_prefix);
        roots.extend(prefix.map(Path::to_owned));
        shown.extend(binary);
        ReadAccess::Below {
            roots,
            hidden,
            shown,
        }
    }
}

/// Returns `/opt/haproxy` for `/opt/haproxy/sbin/haproxy`. Never returns `/`, which would allow every path.
fn installation_prefix(binary: &Path) -> Option<&Path> {
    let prefix = binary.parent()?.parent()?;
    let is_root = prefix.parent().is_none();
    (!is_root).then_some(prefix)
}

/// Reads `stderr` to the end, so that HAProxy never blocks on it, and returns the first [`MAX_STDERR_BYTES`].
pub(crate) async fn read_truncated(mut stderr: impl AsyncRead + Unpin) -> io::Result<String> {
    let mut output = Vec::new();
    let mut chunk = vec![0; 16 * 1024];
    loop {
        let length = stderr.read(&mut chunk).await?;
        if length == 0 {
            return Ok(String::from_utf8_lossy(&output).into_owned());
        }
        let remaining = MAX_STDERR_BYTES - output.len();
        output.extend_from_slice(&chunk[..length.min(remaining)]);
    }
}

/// The keyword that sets the base of relative paths (Configuration Manual, section 3.1).
const DEFAULT_PATH: &str = "default-path";

/// The environment in which a service manager, such as systemd, starts HAProxy. The check imitates this environment.
#[derive(Debug, Default)]
pub(crate) struct StartContext {
    /// The environment variables that the configuration may refer to.
    pub(crate) variables: Vec<(OsString, OsString)>,
    /// The working directory, against which relative paths resolve, if it is known.
    pub(crate) directory: Option<PathBuf>,
    /// The directory of the real configuration, if the check uses a copy elsewhere.
    pub(crate) config_dir: Option<PathBuf>,
}

impl StartContext {
    /// Rewrites `default-path config` and `default-path parent` to use `config_dir`. Relative paths then resolve
    /// against the real configuration's directory, not that of the temporary copy. Line numbers are preserved.
    pub(crate) fn pin_default_path(&self, text: String) -> String {
        let Some(dir) = self.config_dir.as_deref() else {
            return text;
        };
        if !text.contains(DEFAULT_PATH) {
            return text;
        }
        let lines = text.lines().map(|line| {
            let origin = match plain_words(line).as_slice() {
                [DEFAULT_PATH, "config"] => Some(dir),
                [DEFAULT_PATH, "parent"] => dir.parent(),
                _ => None,
            };
            let origin = origin.and_then(Path::to_str).and_then(quote_word);
            origin.map_or_else(
                || format!("{line}\n"),
                |dir| format!("    {DEFAULT_PATH} origin {dir}\n"),
            )
        });
        lines.collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn default_path_is_pinned_to_real_config_dir() {
        let context = StartContext {
            config_dir: Some("/etc/ha proxy".into()),
            ..StartContext::default()
        };
        let text = "global\n  default-path config # here\n  default-path parent\n  default-path origin /x\n";
        let expected = "global\n    default-path origin '/etc/ha proxy'\n    default-path origin /etc\n  default-path origin /x\n";
        assert_eq!(context.pin_default_path(text.to_owned()), expected);
        assert_eq!(
            StartContext::default().pin_default_path(text.to_owned()),
            text
        );
    }
}
