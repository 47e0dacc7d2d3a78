//! Runs the current binary on the files of a fleet from a past release. `tests/released` holds archives of those files.
//!
//! The fleet runs in its own network namespace, because its addresses are fixed. It uses a fake clock, because the
//! archived certificates would otherwise expire.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::net::{Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use hafleet_api::v1::{self, apply_status};
use jiff::Timestamp;

use super::Release;
use super::responses::{RecordedCommand, RecordedExchange};
use crate::agent::{PORT, log_tail};
use crate::backend::BackendServer;
use crate::client::{CliClient, CommandOutput};
use crate::clock;
use crate::deadline::wait_for;
use crate::host::hafleet_binary;
use crate::namespace::Namespace;
use crate::scratch::ScratchDir;

pub const FLEET_ARCHIVE: &str = "fleet.tar.gz";
/// The archive of a fleet created by `hafleet init`.
pub const INIT_ARCHIVE: &str = "by-init.tar.gz";
/// A placeholder in the archived text files. It stands for the directory into which the archive is unpacked.
pub const DIR_PLACEHOLDER: &str = "@DIR@";
/// The backup in the archive of [`Release::on_hold`], taken just before that fleet stopped.
pub const BACKUP: &str = "demo.backup";
/// The `age` key that decrypts the secrets in [`BACKUP`].
pub const BACKUP_KEY: &str = "backup-key.txt";
/// A CI job's ID token in the same archive. The sign-in rules make the job a member of the team `shop`.
pub const ID_TOKEN: &str = "id-token";
/// The identity directory that `hafleet login` wrote for [`ID_TOKEN`].
pub const SESSION: &str = "session";
const NODES: [&str; 3] = ["lb1", "lb2", "lb3"];
const SERVER_PORT: u16 = 9000;
/// The lb-agent-compatible API of the first node.
const LB_AGENT_URL: &str = "http://127.0.0.1:6666";
const READY_TIMEOUT: Duration = Duration::from_secs(60);

/// Three nodes on 127.0.0.11 to 127.0.0.13, and the backend servers of their spec.
#[derive(Debug)]
pub struct RestoredFleet {
    agents: Vec<Child>,
    servers: Vec<BackendServer>,
    /// The fake clock's environment, for agents and commands.
    environment: BTreeMap<String, String>,
    namespace: Namespace,
    scratch: ScratchDir,
}

impl RestoredFleet {
    /// Unpacks the fleet of `release` and starts its agents with their clocks set to `now`. The first agent serves the
    /// lb-agent-compatible API for the backend `site`.
    pub fn start(release: &Release, now: Timestamp) -> Self {
        let scratch = ScratchDir::new();
        let fleet_dir = scratch.directory("fleet");
        // Do not unpack HAProxy's certificates or keepalived's configuration. This forces each agent to regenerate
        // those files from its store.
        let status = Command::new("tar")
            .args([
                "--no-same-owner",
                "--exclude=*/haproxy/certificates/*",
                "--exclude=*/vrrp/keepalived.conf",
                "-xzf",
            ])
            .arg(release.path(FLEET_ARCHIVE))
            .arg("-C")
            .arg(&fleet_dir)
            .status();
        assert!(status.expect("tar should start").success(), "{release:?}");
        replace_in_files(
            &fleet_dir,
            DIR_PLACEHOLDER,
            &fleet_dir.display().to_string(),
        );

        let clock_file = scratch.path().join("clock");
        let offset_secs = now.as_second() - Timestamp::now().as_second();
        let mut fleet = Self {
            agents: Vec::new(),
            servers: Vec::new(),
            environment: clock::env_with_offset(&clock_file, offset_secs),
            namespace: Namespace::new("released"),
            scratch,
        };

        // Recreate what the archived specs refer to: the VIP's subnet and the backend servers.
        add_vip_subnet(&fleet.namespace);
        for last_octet in 21..=24 {
            let address = SocketAddr::from(([127, 0, 0, last_octet], SERVER_PORT));
            let server = BackendServer::start(&fleet.namespace, address, "backend");
            fleet.servers.push(server);
        }

        NODES.into_iter().for_each(|node| fleet.start_agent(node));
        fleet.wait_ready();
        fleet
    }

    fn start_agent(&mut self, node: &str) {
        let log = File::create(self.log_path(node)).expect("agent log should be writable");
        let mut command = Command::new(hafleet_binary());
        command
            .args(["agent", "--config"])
            .arg(self.directory().join(node).join("agent.toml"))
            .envs(&self.environment)
            .stdin(Stdio::null())
            .stdout(log.try_clone().expect("log handle should be clonable"))
            .stderr(log);
        if node == "lb1" {
            command
                .env("HAFLEET_AGENT_LB_AGENT__DEFAULT_BACKEND", "site")
                .env("HAFLEET_AGENT_LB_AGENT__SCOPE", "node");
        }
        let agent = self.namespace.spawn(&mut command);
        clock::disable_haproxy_watchdog(&agent, &self.environment);
        self.agents.push(agent);
    }

    /// Waits until all nodes are up, a leader is elected, and every HAProxy runs the spec.
    fn wait_ready(&self) {
        wait_for("the restored fleet is ready", READY_TIMEOUT, || {
            let logs = NODES
                .map(|node| log_tail(&self.log_path(node), 10))
                .join("\n---\n");
            let status = self.run(&["status", "--output", "json"]);
            if status.code != Some(0) {
                return Err(format!("{status}\n{logs}"));
            }
            let status: v1::FleetStatus = status.json();
            let is_serving = |node: &v1::NodeStatus| {
                let state = node.apply.as_ref().map(v1::ApplyStatus::state);
                // `tries` is set only on a canary, and names the candidate that the node runs.
                let is_canary = !node.tries.is_empty();
                let runs_spec = state == Some(apply_status::State::Applied) || is_canary;
                let is_discovering_peers = node.settling;
                runs_spec && !is_discovering_peers
            };
            let has_leader = |leadership: v1::Leadership| !leadership.leader.is_empty();
            let serving_count = status.nodes.iter().filter(|node| is_serving(node)).count();
            let is_ready =
                serving_count == NODES.len() && status.leadership.clone().is_some_and(has_leader);
            is_ready
                .then_some(())
                .ok_or_else(|| format!("{status:#?}\n{logs}"))
        });
    }

    /// Returns the directory into which the archive is unpacked.
    pub fn directory(&self) -> PathBuf {
        self.scratch.path().join("fleet")
    }

    fn log_path(&self, node: &str) -> PathBuf {
        self.scratch.path().join(format!("{node}.log"))
    }

    fn client(&self) -> CliClient<'_> {
        let endpoint = |last_octet| format!("{}:{PORT}", Ipv4Addr::new(127, 0, 0, last_octet));
        CliClient {
            namespace: Some(&self.namespace),
            endpoints: vec![endpoint(11), endpoint(12)],
            identity: Some(self.directory().join("admin")),
            scratch: &self.scratch,
        }
    }

    /// Runs curl with `arguments` in the fleet's namespace, and returns its standard output.
    pub fn curl(&self, arguments: &[&str]) -> String {
        let mut curl = Command::new("curl");
        curl.args(["-sk", "--max-time", "10"]).args(arguments);
        self.client().run_command(curl).stdout
    }

    /// Runs `hafleet` with `arguments` as the fleet's admin. Paths are relative to [`Self::directory`].
    pub fn run(&self, arguments: &[&str]) -> CommandOutput {
        self.run_with_client(&self.client(), arguments)
    }

    /// Like [`Self::run`], but uses the identity directory `identity`, and passes no `--endpoint`.
    pub fn run_as(&self, identity: &str, arguments: &[&str]) -> CommandOutput {
        let client = CliClient {
            endpoints: Vec::new(),
            identity: Some(identity.into()),
            ..self.client()
        };
        self.run_with_client(&client, arguments)
    }

    fn run_with_client(&self, client: &CliClient<'_>, arguments: &[&str]) -> CommandOutput {
        client.run_with(arguments, |command| {
            command.envs(&self.environment);
            command.current_dir(self.directory());
        })
    }

    /// Runs `hafleet` with the arguments `command` and records its JSON output. If stdout is empty, records the JSON
    /// error from the last line of stderr instead. The arguments may contain [`DIR_PLACEHOLDER`].
    pub fn record_command(&self, command: &[String]) -> RecordedCommand {
        let directory = self.directory().display().to_string();
        let arguments = command
            .iter()
            .map(|argument| argument.replace(DIR_PLACEHOLDER, &directory));
        let arguments: Vec<_> = arguments.collect();
        let arguments = arguments.iter().map(String::as_str);
        let output = self.run(&arguments.chain(["--output", "json"]).collect::<Vec<_>>());
        let json = match output.stdout.as_str() {
            "" => output.stderr.lines().last().unwrap_or_default(),
            stdout => stdout,
        };
        RecordedCommand {
            command: command.to_vec(),
            exit_status: output
                .code
                .expect("command should not be killed by a signal"),
            answer: serde_json::from_str(json)
                .unwrap_or_else(|error| panic!("{error} in {output}")),
        }
    }

    /// Resends a recorded request to lb1's lb-agent-compatible API. Returns the request with its new response.
    pub fn replay(&self, request: &RecordedExchange) -> RecordedExchange {
        let RecordedExchange {
            method, path, body, ..
        } = request;
        let body_file = self.scratch.file("request-body", body);
        let mut curl = Command::new("curl");
        curl.args([
            "-sS",
            "--max-time",
            "30",
            "-w",
            "\n%{http_code}",
            "-X",
            method,
        ]);
        if !body.is_empty() {
            curl.arg("--data-binary")
                .arg(format!("@{}", body_file.display()));
        }
        curl.arg(format!("{LB_AGENT_URL}{path}"));
        let output = self.client().run_command(curl).expect_code(0);
        // The `-w` option makes curl print the status code on a line after the body.
        let (response, status) = output
            .stdout
            .rsplit_once('\n')
            .expect("curl should print the status code");
        RecordedExchange {
            status: status.parse().expect("curl should print the status code"),
            answer: serde_json::from_str(response).expect("response should be JSON"),
            ..request.clone()
        }
    }
}

impl Drop for RestoredFleet {
    fn drop(&mut self) {
        for agent in &mut self.agents {
            let _ = agent.kill();
            let _ = agent.wait();
            clock::remove_shared_memory(agent.id());
        }
    }
}

/// Adds an interface in 192.0.2.0/24 to `namespace`. Some archived fleets have a VIP in that subnet (see
/// [`Release::extended`]).
pub fn add_vip_subnet(namespace: &Namespace) {
    for arguments in [
        "link add eth0 up type veth peer name peer0",
        "link set peer0 up",
        "address add 192.0.2.1/24 dev eth0",
    ] {
        namespace.output(Command::new("ip").args(arguments.split(' ')));
    }
}

/// Replaces `from` with `to` in all text files below `directory`.
pub fn replace_in_files(directory: &Path, from: &str, to: &str) {
    for entry in fs::read_dir(directory)
        .expect("directory should be accessible")
        .flatten()
    {
        let path = entry.path();
        if path.is_dir() {
            replace_in_files(&path, from, to);
        } else if let Ok(text) = fs::read_to_string(&path)
            && text.contains(from)
        {
            fs::write(&path, text.replace(from, to)).expect("fleet file should be writable");
        }
    }
}
