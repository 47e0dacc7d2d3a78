//! The `hafleet` command as a person runs it, in any namespace and with any identity.

use std::fmt;
use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use hafleet_api::v1;
use hafleet_identity::{Credentials, Expected, IdentityFiles, connect};
use serde::de::DeserializeOwned;
use tokio::time::timeout;
use tonic::Response;

use crate::deadline::pause;
use crate::machine::hafleet;
use crate::namespace::Namespace;
use crate::request::runtime;
use crate::scratch::Scratch;

/// How long one program may run, also one that uses a browser while the machine has other work: it has deadlines of its own for
/// each step.
const LIMIT: Duration = Duration::from_secs(210);

/// How long another program may run. It may be one that does all that a test does, on a machine that is busy with others.
const DRIVE_LIMIT: Duration = Duration::from_secs(200);

/// How long one agent may take to say how the fleet is.
const STATUS_LIMIT: Duration = Duration::from_secs(10);

/// Where and as whom commands are run.
#[derive(Debug, Clone)]
pub struct Client<'a> {
    /// Where; outside of any namespace when there is none.
    pub namespace: Option<&'a Namespace>,
    /// Agents to ask, in turn.
    pub endpoints: Vec<String>,
    /// The directory of the caller's certificate.
    pub identity: Option<PathBuf>,
    /// Where files of commands go.
    pub scratch: &'a Scratch,
}

impl Client<'_> {
    /// Runs `hafleet` with `arguments`, the endpoints and the identity, to its end.
    pub fn run(&self, arguments: &[&str]) -> Finished {
        self.run_with(arguments, |_| {})
    }

    /// [`Client::run`] of a command that `adjust` has changed.
    pub fn run_with(&self, arguments: &[&str], adjust: impl FnOnce(&mut Command)) -> Finished {
        let mut command = Command::new(hafleet());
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
        adjust(&mut command);
        self.finish_within(command, LIMIT)
    }

    /// Runs any program where the commands run.
    pub fn finish(&self, command: Command) -> Finished {
        self.finish_within(command, DRIVE_LIMIT)
    }

    fn finish_within(&self, mut command: Command, limit: Duration) -> Finished {
        let (out, err) = (
            self.scratch.new_path("stdout"),
            self.scratch.new_path("stderr"),
        );
        command.stdin(Stdio::null());
        command
            .stdout(File::create(&out).expect("file should be writable"))
            .stderr(File::create(&err).expect("file should be writable"));
        let begun = Instant::now();
        let mut child = match self.namespace {
            Some(namespace) => namespace.spawn(&mut command),
            None => command
                .spawn()
                .unwrap_or_else(|error| panic!("{command:?}: {error}")),
        };
        let status = loop {
            match child.try_wait().expect("waiting for the child should succeed") {
                Some(status) => break status,
                None if begun.elapsed() > limit => {
                    let _ = child.kill();
                    break child.wait().expect("waiting for the killed child should succeed");
                }
                None => pause(),
            }
        };
        let read =
            |path: &Path| String::from_utf8_lossy(&fs::read(path).unwrap_or_default()).into_owned();
        let finished = Finished {
            command: format!("{command:?}"),
            code: status.code(),
            stdout: read(&out),
            stderr: read(&err),
            took: begun.elapsed(),
        };
        let _ = (fs::remove_file(out), fs::remove_file(err));
        finished
    }

    /// The fleet as the first agent that answers sees it. Tests ask for it again and again until something has happened, so
    /// this process calls itself: to start the command each time would take half of the machine.
    ///
    /// # Errors
    /// Why none answers.
    pub fn status(&self) -> Result<v1::FleetStatus, String> {
        let identity = self.identity.as_ref().ok_or("no identity was given")?;
        let files = IdentityFiles::from_directory(identity);
        let credentials = Credentials::load(&files).map_err(|error| error.to_string())?;
        let ask = || runtime().block_on(status(&credentials, &self.endpoints));
        match self.namespace {
            Some(namespace) => namespace.run(ask),
            None => ask(),
        }
    }

    /// `apply` of the text `spec` with further `arguments`, with JSON as output.
    pub fn apply(&self, spec: &str, arguments: &[&str]) -> Finished {
        let file = self.scratch.file("spec.yaml", spec);
        let path = file.to_str().expect("path should be UTF-8");
        self.run(&[&["apply", path, "--output", "json"][..], arguments].concat())
    }
}

/// What the first of `endpoints` that answers says of the fleet.
async fn status(
    credentials: &Credentials,
    endpoints: &[String],
) -> Result<v1::FleetStatus, String> {
    let mut failures = String::new();
    for endpoint in endpoints {
        let asked = async {
            let connected = connect(credentials, endpoint, Expected::AnyNode).await;
            let channel = connected.map_err(|error| error.to_string())?.channel;
            let answer = hafleet_api::client(channel)
                .get_status(v1::GetStatusRequest {})
                .await;
            answer
                .map(Response::into_inner)
                .map_err(|status| status.to_string())
        };
        match timeout(STATUS_LIMIT, asked).await {
            Ok(Ok(status)) => return Ok(status),
            Ok(Err(error)) => failures += &format!("{endpoint}: {error}\n"),
            Err(_) => failures += &format!("{endpoint}: no response within {STATUS_LIMIT:?}\n"),
        }
    }
    Err(failures)
}

/// A command that has ended.
#[derive(Debug, Clone)]
pub struct Finished {
    /// What was run.
    pub command: String,
    /// Its exit status; none when a signal ended it.
    pub code: Option<i32>,
    /// What it printed.
    pub stdout: String,
    /// What it complained of.
    pub stderr: String,
    /// How long it ran.
    pub took: Duration,
}

impl Finished {
    /// Itself, when it ended with `code`.
    ///
    /// # Panics
    /// When it ended otherwise.
    #[track_caller]
    pub fn expect_code(self, code: i32) -> Self {
        assert_eq!(self.code, Some(code), "{self}");
        self
    }

    /// Itself, when all of `words` are in what it complained of.
    ///
    /// # Panics
    /// When one is not.
    #[track_caller]
    pub fn expect_complaint(self, words: &[&str]) -> Self {
        for word in words {
            assert!(
                self.stderr.contains(word),
                "{word:?} is not in the stderr of {self}"
            );
        }
        self
    }

    /// Itself, when it ended with `code` and complained of all `words`.
    ///
    /// # Panics
    /// When it did not.
    #[track_caller]
    pub fn expect_refusal(self, code: i32, words: &[&str]) -> Self {
        self.expect_code(code).expect_complaint(words)
    }

    /// What it printed, as JSON.
    ///
    /// # Panics
    /// When it is not JSON of that form.
    #[track_caller]
    pub fn json<T: DeserializeOwned>(&self) -> T {
        serde_json::from_str(&self.stdout).unwrap_or_else(|error| panic!("{error} in {self}"))
    }
}

impl fmt::Display for Finished {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self {
            command,
            code,
            stdout,
            stderr,
            took,
        } = self;
        write!(
            f,
            "{command}\nexited with {code:?} after {took:?}\n--- stdout\n{stdout}\n--- stderr\n{stderr}"
        )
    }
}
