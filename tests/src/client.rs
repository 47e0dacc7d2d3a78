//! Runs the `hafleet` CLI in any network namespace and with any client certificate (*identity*).

use std::fmt;
use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::time::{Duration, Instant};

use hafleet_api::v1;
use hafleet_identity::{Credentials, ExpectedPeer, IdentityFiles, connect};
use serde::de::DeserializeOwned;
use tokio::time::timeout;
use tonic::Response;

use crate::deadline::{poll_delay, wait_for};
use crate::fleet::FLEET_TIMEOUT;
use crate::host::hafleet_binary;
use crate::namespace::Namespace;
use crate::request::runtime;
use crate::scratch::ScratchDir;

/// The timeout of a `hafleet` command. It is long because a command may wait for a sign-in in a browser. The browser's
/// steps are slow on a busy host, and have their own timeouts.
const CLI_TIMEOUT: Duration = Duration::from_secs(210);

/// The timeout of any program other than `hafleet`. Such a program may run a whole test on a busy host.
const PROGRAM_TIMEOUT: Duration = Duration::from_secs(400);

const STATUS_TIMEOUT: Duration = Duration::from_secs(10);

/// The namespace, endpoints and identity with which commands run.
#[derive(Debug, Clone)]
pub struct CliClient<'a> {
    /// The namespace to run in, or `None` for the host's network.
    pub namespace: Option<&'a Namespace>,
    /// The addresses of the agents to try, in order.
    pub endpoints: Vec<String>,
    /// The directory of the caller's certificate.
    pub identity: Option<PathBuf>,
    /// The directory for the commands' input and output files.
    pub scratch: &'a ScratchDir,
}

impl CliClient<'_> {
    /// Runs `hafleet` with `arguments`, the endpoints and the identity, and waits for it to exit.
    pub fn run(&self, arguments: &[&str]) -> CommandOutput {
        self.run_with(arguments, |_| {})
    }

    /// Repeats the command until it succeeds, for example while the fleet elects a leader.
    pub fn run_until_success(&self, arguments: &[&str]) -> CommandOutput {
        wait_for("the command succeeds", FLEET_TIMEOUT, || {
            let output = self.run(arguments);
            match output.code {
                Some(0) => Ok(output),
                _ => Err(output),
            }
        })
    }

    /// Like [`Self::run`], but lets `adjust` modify the command first.
    pub fn run_with(&self, arguments: &[&str], adjust: impl FnOnce(&mut Command)) -> CommandOutput {
        let mut command = self.command(arguments);
        adjust(&mut command);
        self.run_with_timeout(command, CLI_TIMEOUT, |_, _| false)
    }

    /// Like [`Self::run`], but kills the command as soon as it has printed `text` to standard output.
    pub fn run_until_output(&self, arguments: &[&str], text: &str) -> CommandOutput {
        self.run_with_timeout(self.command(arguments), CLI_TIMEOUT, |stdout, _| {
            read_output(stdout).contains(text)
        })
    }

    /// Like [`Self::run`], but calls `fault` as soon as the command has printed `progress` to standard error.
    pub fn run_with_fault(
        &self,
        arguments: &[&str],
        progress: &str,
        fault: impl FnOnce(),
    ) -> CommandOutput {
        let mut fault = Some(fault);
        let output = self.run_with_timeout(self.command(arguments), CLI_TIMEOUT, |_, stderr| {
            if let Some(fault) = fault.take_if(|_| read_output(stderr).contains(progress)) {
                fault();
            }
            false
        });
        assert!(fault.is_none(), "no {progress:?} before the exit: {output}");
        output
    }

    fn command(&self, arguments: &[&str]) -> Command {
        let mut command = Command::new(hafleet_binary());
        command
            .args(arguments)
            .env_remove("HAFLEET_ENDPOINT")
            .env_remove("HAFLEET_IDENTITY");
        for endpoint in &self.endpoints {
            command.args(["--endpoint", endpoint]);
        }
        if let Some(identity) = &self.identity {
            command.arg("--identity").arg(identity);
        }
        command
    }

    /// Runs an arbitrary command in the client's namespace and waits for it to exit.
    pub fn run_command(&self, command: Command) -> CommandOutput {
        self.run_with_timeout(command, PROGRAM_TIMEOUT, |_, _| false)
    }

    /// Runs `command`, and kills it after `timeout` or once `should_kill` returns true for the files with its standard
    /// output and error. The output goes to files, because a full pipe would block the command.
    fn run_with_timeout(
        &self,
        mut command: Command,
        timeout: Duration,
        mut should_kill: impl FnMut(&Path, &Path) -> bool,
    ) -> CommandOutput {
        let (stdout_path, stderr_path) = (
            self.scratch.new_path("stdout"),
            self.scratch.new_path("stderr"),
        );
        command.stdin(Stdio::null());
        command
            .stdout(File::create(&stdout_path).expect("file should be writable"))
            .stderr(File::create(&stderr_path).expect("file should be writable"));
        let start = Instant::now();
        let mut child = match self.namespace {
            Some(namespace) => namespace.spawn(&mut command),
            None => command
                .spawn()
                .unwrap_or_else(|error| panic!("{command:?}: {error}")),
        };
        let status = wait_or_kill(&mut child, || {
            start.elapsed() > timeout || should_kill(&stdout_path, &stderr_path)
        });
        let output = CommandOutput {
            command: format!("{command:?}"),
            code: status.code(),
            stdout: read_output(&stdout_path),
            stderr: read_output(&stderr_path),
            elapsed: start.elapsed(),
        };
        let _ = (fs::remove_file(stdout_path), fs::remove_file(stderr_path));
        output
    }

    /// Returns the fleet status from the first agent that responds.
    ///
    /// This calls the gRPC API directly. Tests poll the status, and spawning the CLI each time would use half of the
    /// host's CPU.
    ///
    /// # Errors
    /// Returns the error of each endpoint if none responds.
    pub fn status(&self) -> Result<v1::FleetStatus, String> {
        let credentials = self.credentials()?;
        self.in_namespace(|| runtime().block_on(fetch_status(&credentials, &self.endpoints)))
    }

    /// Returns the first endpoint's own record of the last `seconds`. An empty `backend` selects all traffic.
    pub fn traffic_history(
        &self,
        backend: &str,
        seconds: u32,
    ) -> Result<v1::TrafficHistory, String> {
        let (credentials, backend) = (self.credentials()?, backend.to_owned());
        let request = v1::GetNodeRequest {
            traffic_history: Some(v1::TrafficHistoryQuery { backend, seconds }),
            ..Default::default()
        };
        let endpoint = &self.endpoints[0];
        self.in_namespace(|| runtime().block_on(fetch_history(&credentials, endpoint, request)))
    }

    fn credentials(&self) -> Result<Credentials, String> {
        let identity = self.identity.as_ref().ok_or("no identity was given")?;
        let files = IdentityFiles::from_directory(identity);
        Credentials::load(&files).map_err(|error| error.to_string())
    }

    fn in_namespace<T: Send>(&self, work: impl FnOnce() -> T + Send) -> T {
        match self.namespace {
            Some(namespace) => namespace.run(work),
            None => work(),
        }
    }

    /// Runs `hafleet apply --output json` on the text `spec`, with additional `arguments`.
    pub fn apply(&self, spec: &str, arguments: &[&str]) -> CommandOutput {
        let file = self.scratch.file("spec.yaml", spec);
        let path = file.to_str().expect("path should be UTF-8");
        self.run(&[&["apply", path, "--output", "json"][..], arguments].concat())
    }
}

fn read_output(path: &Path) -> String {
    String::from_utf8_lossy(&fs::read(path).unwrap_or_default()).into_owned()
}

fn wait_or_kill(child: &mut Child, mut should_kill: impl FnMut() -> bool) -> ExitStatus {
    loop {
        match child
            .try_wait()
            .expect("waiting for the child should succeed")
        {
            Some(status) => return status,
            None if should_kill() => {
                // The child may have exited in the meantime.
                let _ = child.kill();
                return child
                    .wait()
                    .expect("waiting for the killed child should succeed");
            }
            None => poll_delay(),
        }
    }
}

async fn fetch_history(
    credentials: &Credentials,
    endpoint: &str,
    request: v1::GetNodeRequest,
) -> Result<v1::TrafficHistory, String> {
    let connected = connect(credentials, endpoint, ExpectedPeer::AnyNode).await;
    let channel = connected.map_err(|error| error.to_string())?.channel;
    let response = hafleet_api::client(channel).get_node(request).await;
    let detail = response.map_err(|status| status.to_string())?.into_inner();
    let history = detail.traffic_history;
    history.ok_or_else(|| "the agent keeps no history".to_owned())
}

async fn fetch_status(
    credentials: &Credentials,
    endpoints: &[String],
) -> Result<v1::FleetStatus, String> {
    let mut failures = String::new();
    for endpoint in endpoints {
        let request = async {
            let connected = connect(credentials, endpoint, ExpectedPeer::AnyNode).await;
            let channel = connected.map_err(|error| error.to_string())?.channel;
            let response = hafleet_api::client(channel)
                .get_status(v1::GetStatusRequest {})
                .await;
            response
                .map(Response::into_inner)
                .map_err(|status| status.to_string())
        };
        match timeout(STATUS_TIMEOUT, request).await {
            Ok(Ok(status)) => return Ok(status),
            Ok(Err(error)) => failures += &format!("{endpoint}: {error}\n"),
            Err(_) => failures += &format!("{endpoint}: no response within {STATUS_TIMEOUT:?}\n"),
        }
    }
    Err(failures)
}

#[derive(Debug, Clone)]
pub struct CommandOutput {
    /// The command line, for failure messages.
    pub command: String,
    /// The exit status, or `None` if a signal terminated the command.
    pub code: Option<i32>,
    pub stdout: String,
    pub stderr: String,
    pub elapsed: Duration,
}

impl CommandOutput {
    #[track_caller]
    pub fn expect_code(self, code: i32) -> Self {
        assert_eq!(self.code, Some(code), "{self}");
        self
    }

    #[track_caller]
    pub fn expect_stderr(self, fragments: &[&str]) -> Self {
        for fragment in fragments {
            assert!(
                self.stderr.contains(fragment),
                "{fragment:?} is not in the stderr of {self}"
            );
        }
        self
    }

    #[track_caller]
    pub fn expect_failure(self, code: i32, fragments: &[&str]) -> Self {
        self.expect_code(code).expect_stderr(fragments)
    }

    /// Parses the standard output as JSON.
    ///
    /// # Panics
    /// Panics if the output does not deserialize into `T`.
    #[track_caller]
    pub fn json<T: DeserializeOwned>(&self) -> T {
        serde_json::from_str(&self.stdout).unwrap_or_else(|error| panic!("{error} in {self}"))
    }
}

impl fmt::Display for CommandOutput {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self {
            command,
            code,
            stdout,
            stderr,
            elapsed,
        } = self;
        write!(
            f,
            "{command}\nexited with {code:?} after {elapsed:?}\n--- stdout\n{stdout}\n--- stderr\n{stderr}"
        )
    }
}
