//! One run of `haproxy -c`: what it may read and use, and what it said.

use std::ffi::OsString;
use std::io;
use std::path::{Path, PathBuf};
use std::process::{ExitStatus, Stdio};

use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWriteExt as _};
use tokio::process::{Child, Command};

use super::{Checker, Grant, ToolError};
use crate::process::environment;
use crate::render::quote_word;
use crate::sandbox::{CHECK, Checking, Ending, Limits, Order, Reach};
use crate::text::plain_words;

/// How much of HAProxy's words is kept, in bytes.
const MAX_WORDS: usize = 1 << 20;

/// What every HAProxy reads, besides what its configuration names: libraries, and what the system knows of users, hosts,
/// time, and the authorities that it trusts.
const SYSTEM: [&str; 27] = [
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

/// A configuration that HAProxy is asked about.
pub(crate) struct Question<'a> {
    pub(crate) checker: &'a Checker<'a>,
    /// What HAProxy is given besides.
    pub(crate) start: &'a Start,
    pub(crate) config: &'a Path,
    /// The directory with what belongs to it.
    pub(crate) beside: &'a Path,
    /// The other files and variables that HAProxy may read. `None` for admins, who are not restricted in this way.
    pub(crate) grant: Option<Grant>,
}

/// What HAProxy said.
pub(super) struct Answer {
    pub(super) words: String,
    status: ExitStatus,
    limits: Limits,
}

impl Answer {
    /// Why it does not take the configuration, where its messages do not say it; none if it does.
    pub(super) fn refusal(&self) -> Option<String> {
        if self.status.success() {
            return None;
        }
        Some(match Ending::of(self.status, &self.words, self.limits) {
            Ending::Limit(limit) => format!("HAProxy did not finish the check: {limit}"),
            Ending::ByItself | Ending::NotDone(_) => {
                format!(
                    "HAProxy rejected the configuration ({}): {}",
                    self.status,
                    self.words.trim()
                )
            }
        })
    }
}

impl Question<'_> {
    /// Asks. A server whose name does not resolve is a fault only if `needs_names`, and if the configuration has it so.
    pub(super) async fn ask(&self, needs_names: bool) -> Result<Answer, ToolError> {
        let checking = Checking {
            needs_names,
            ..self.checking()
        };
        let limits = checking.limits;
        let mut child = self.begin(&Order::Check(checking), Stdio::null()).await?;
        let run = |source| self.not_run(source);
        let words = match child.stderr.take() {
            Some(errors) => beginning_of(errors).await.map_err(run)?,
            None => String::new(),
        };
        let status = child.wait().await.map_err(run)?;
        if let Ending::NotDone(reason) = Ending::of(status, &words, limits) {
            let binary = self.checker.binary.path.clone();
            return Err(ToolError::Unconfined { binary, reason });
        }
        Ok(Answer {
            words,
            status,
            limits,
        })
    }

    /// What a child may read and use.
    pub(crate) fn checking(&self) -> Checking {
        Checking {
            binary: self.checker.binary.path.clone(),
            config: self.config.to_owned(),
            needs_names: false,
            reach: self.reach(),
            limits: self.limits(),
            must_filter: self.grant.is_some(),
        }
    }

    /// That HAProxy was not run.
    pub(crate) fn not_run(&self, source: io::Error) -> ToolError {
        ToolError::Run {
            binary: self.checker.binary.path.clone(),
            source,
        }
    }

    /// Starts a child that does as `order` says, and writes to `output`. It ends with what is returned.
    pub(crate) async fn begin(&self, order: &Order, output: Stdio) -> Result<Child, ToolError> {
        let run = |source| self.not_run(source);
        let (mut command, order) = match order {
            Order::Check(checking) if self.checker.sandbox.is_absent() => {
                (checking.haproxy(), Vec::new())
            }
            order => {
                let order = serde_json::to_vec(order);
                let order = order.map_err(|error| run(error.into()))?;
                (self.checker.sandbox.command().map_err(run)?, order)
            }
        };
        command
            .env_clear()
            .current_dir(self.start.directory.as_deref().unwrap_or(self.checker.dir))
            .stdin(Stdio::piped())
            .stdout(output)
            .stderr(Stdio::piped());
        // A preloaded library, such as an allocator, may need files or system calls that the sandbox denies.
        let variables = environment().filter(|(name, _)| name != "LD_PRELOAD");
        if let Some(grant) = &self.grant {
            command.envs(
                variables.filter(|(name, _)| grant.variables.contains(&*name.to_string_lossy())),
            );
        } else {
            command.envs(variables);
            let variables = self.start.variables.iter();
            command.envs(variables.map(|(name, value)| (name, value)));
        }
        let mut child = Command::from(command)
            .kill_on_drop(true)
            .spawn()
            .map_err(run)?;
        if let Some(mut input) = child.stdin.take() {
            // Of a child that has ended already, the status says why.
            let _ = input.write_all(&order).await;
        }
        Ok(child)
    }

    /// A configuration that serves a large fleet needs what such machines have.
    fn limits(&self) -> Limits {
        let memory = match self.grant {
            None => {
                let machine = rustix::system::sysinfo();
                let total = machine.totalram as u64 * u64::from(machine.mem_unit);
                CHECK.memory.max(total / 2)
            }
            Some(_) => CHECK.memory,
        };
        Limits { memory, ..CHECK }
    }

    /// An admin's configuration may name any file but the agent's own. Others get the system's files and their [`Grant`].
    fn reach(&self) -> Reach {
        let checker = self.checker;
        let resolved = |paths: &[PathBuf]| -> Vec<_> {
            let paths = paths.iter();
            paths.filter_map(|path| path.canonicalize().ok()).collect()
        };
        let (mut hidden, mut certificates) =
            (resolved(checker.hidden), resolved(checker.certificates));
        let Some(grant) = &self.grant else {
            certificates.push(checker.dir.to_owned());
            return Reach::Below {
                roots: vec!["/".into()],
                hidden,
                shown: certificates,
            };
        };
        let mut shown = vec![self.config.to_owned(), self.beside.to_owned()];
        // The grant may have a CA file in the certificate directory, but nothing of the agent's, nor a directory around either.
        let is_agents = |file: &Path| hidden.iter().any(|own| file.starts_with(own));
        let granted = grant.files.iter().filter(|file| !is_agents(file)).cloned();
        let (directories, files): (Vec<_>, Vec<_>) = granted.partition(|path| path.is_dir());
        shown.extend(files);
        hidden.extend(
            certificates
                .into_iter()
                .chain(grant.secrets.iter().cloned()),
        );
        let mut paths = resolved(&SYSTEM.map(PathBuf::from));
        paths.extend(directories);
        let program = checker.binary.path.canonicalize().ok();
        // Built by hand, HAProxy has its libraries beside the directory of programs.
        let prefix = program
            .as_deref()
            .and_then(Path::parent)
            .and_then(Path::parent);
        let prefix = prefix.filter(|prefix| prefix.parent().is_some());
        paths.extend(prefix.map(Path::to_owned));
        shown.extend(program);
        Reach::Below {
            roots: paths,
            hidden,
            shown,
        }
    }
}

/// The first [`MAX_WORDS`] of all that `errors` has. The rest is read as well, so that HAProxy does not wait.
pub(crate) async fn beginning_of(mut errors: impl AsyncRead + Unpin) -> io::Result<String> {
    let mut words = Vec::new();
    let mut part = vec![0; 16 * 1024];
    loop {
        let length = errors.read(&mut part).await?;
        if length == 0 {
            return Ok(String::from_utf8_lossy(&words).into_owned());
        }
        let room = MAX_WORDS - words.len();
        words.extend_from_slice(&part[..length.min(room)]);
    }
}

/// The keyword that says where relative names begin (Configuration Manual, section 3.1).
const KEYWORD: &str = "default-path";

/// What a service's HAProxy has when it reads its configuration.
#[derive(Debug, Default)]
pub(crate) struct Start {
    /// The variables that the configuration may name.
    pub(crate) variables: Vec<(OsString, OsString)>,
    /// The directory in which it is started, where relative names begin; unknown if absent.
    pub(crate) directory: Option<PathBuf>,
    /// The directory of the configuration, if that is not where it is checked.
    pub(crate) config_dir: Option<PathBuf>,
}

impl Start {
    /// `text` with the directory spelled out that it has by where it is. All lines stay where they are.
    pub(super) fn spell_out(&self, text: String) -> String {
        let Some(dir) = self
            .config_dir
            .as_deref()
            .filter(|_| text.contains(KEYWORD))
        else {
            return text;
        };
        let lines = text.lines().map(|line| {
            let meant = match plain_words(line).as_slice() {
                [KEYWORD, "config"] => Some(dir),
                [KEYWORD, "parent"] => dir.parent(),
                _ => None,
            };
            let meant = meant.and_then(Path::to_str).and_then(quote_word);
            meant.map_or_else(
                || format!("{line}\n"),
                |dir| format!("    {KEYWORD} origin {dir}\n"),
            )
        });
        lines.collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn relative_names_begin_where_the_configuration_is_and_not_where_it_is_checked() {
        let start = Start {
            config_dir: Some("/etc/ha proxy".into()),
            ..Start::default()
        };
        let text = "global\n  default-path config # here\n  default-path parent\n  default-path origin /x\n";
        let expected = "global\n    default-path origin '/etc/ha proxy'\n    default-path origin /etc\n  default-path origin /x\n";
        assert_eq!(start.spell_out(text.to_owned()), expected);
        assert_eq!(Start::default().spell_out(text.to_owned()), text);
    }
}
