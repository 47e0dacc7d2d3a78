//! The fleet that a release left behind, with agents of the program under test in the place of that release's.
//!
//! It lives in a namespace of its own, since its addresses are fixed, and in the time of the release, since its certificates
//! end.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::net::{Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use hafleet_api::v1::{self, apply_status};
use jiff::Timestamp;

use super::Release;
use super::answers::{Answer, Exchange};
use crate::agent::{PORT, log_tail};
use crate::backend::Backend;
use crate::client::{Client, Finished};
use crate::clock;
use crate::deadline::wait_for;
use crate::machine::hafleet;
use crate::namespace::Namespace;
use crate::scratch::Scratch;

/// The archive of a release in which its fleet is.
pub const ARCHIVE: &str = "fleet.tar.gz";
/// The archive of one that `hafleet init` has made.
pub const MADE_BY_INIT: &str = "by-init.tar.gz";
/// What stands in its text files for the directory that it is unpacked to.
pub const PLACE: &str = "@DIR@";
/// Its nodes.
const NODES: [&str; 3] = ["lb1", "lb2", "lb3"];
/// The port of its servers.
const SERVER_PORT: u16 = 9000;
/// Where the first node listens for callers of lb-agent.
const LB_AGENT: &str = "http://127.0.0.1:6666";
/// How long the fleet may take to be whole.
const LIMIT: Duration = Duration::from_secs(60);

/// Three load balancers on 127.0.0.11 to 13, and the servers of their spec.
#[derive(Debug)]
pub struct OldFleet {
    agents: Vec<Child>,
    servers: Vec<Backend>,
    /// Of all that runs here.
    environment: BTreeMap<String, String>,
    namespace: Namespace,
    scratch: Scratch,
}

impl OldFleet {
    /// Unpacks the fleet of `release` and starts its agents at the time `now`. The first one listens for callers of lb-agent,
    /// and tells them of the backend `site`.
    pub fn start(release: &Release, now: Timestamp) -> Self {
        let scratch = Scratch::new();
        let fleet = scratch.directory("fleet");
        // Agents must regenerate HAProxy's certificates and keepalived's configuration from their stores.
        let unpacked = Command::new("tar")
            .args([
                "--no-same-owner",
                "--exclude=*/haproxy/certificates/*",
                "--exclude=*/vrrp/keepalived.conf",
                "-xzf",
            ])
            .arg(release.path(ARCHIVE))
            .arg("-C")
            .arg(&fleet)
            .status();
        assert!(unpacked.expect("tar should start").success(), "{release:?}");
        replace(&fleet, PLACE, &fleet.display().to_string());
        let file = scratch.path().join("clock");
        let ahead = now.as_second() - Timestamp::now().as_second();
        let mut started = Self {
            agents: Vec::new(),
            servers: Vec::new(),
            environment: clock::showing(&file, ahead),
            namespace: Namespace::new("released"),
            scratch,
        };
        add_vip_subnet(&started.namespace);
        for last in 21..=24 {
            let address = SocketAddr::from(([127, 0, 0, last], SERVER_PORT));
            let server = Backend::start(&started.namespace, address, "a server");
            started.servers.push(server);
        }
        NODES.into_iter().for_each(|node| started.start_agent(node));
        started.wait_whole();
        started
    }

    fn start_agent(&mut self, node: &str) {
        let log = File::create(self.log(node)).expect("agent log should be writable");
        let mut command = Command::new(hafleet());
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
        self.agents.push(self.namespace.spawn(&mut command));
    }

    /// Until everybody is there, somebody leads, and every HAProxy runs the spec.
    fn wait_whole(&self) {
        wait_for("the restored fleet is ready", LIMIT, || {
            let logs = NODES
                .map(|node| log_tail(&self.log(node), 10))
                .join("\n---\n");
            let status = self.run(&["status", "--output", "json"]);
            if status.code != Some(0) {
                return Err(format!("{status}\n{logs}"));
            }
            let status: v1::FleetStatus = status.json();
            let serves = |node: &v1::NodeStatus| {
                let state = node.apply.as_ref().map(v1::ApplyStatus::state);
                let is_canary = !node.tries.is_empty();
                (state == Some(apply_status::State::Applied) || is_canary) && !node.settling
            };
            let leads = |leadership: v1::Leadership| !leadership.leader.is_empty();
            let is_whole = status.nodes.iter().filter(|node| serves(node)).count() == NODES.len()
                && status.leadership.clone().is_some_and(leads);
            is_whole
                .then_some(())
                .ok_or_else(|| format!("{status:#?}\n{logs}"))
        });
    }

    /// Where it is.
    pub fn directory(&self) -> PathBuf {
        self.scratch.path().join("fleet")
    }

    fn log(&self, node: &str) -> PathBuf {
        self.scratch.path().join(format!("{node}.log"))
    }

    fn client(&self) -> Client<'_> {
        let endpoint = |last| format!("{}:{PORT}", Ipv4Addr::new(127, 0, 0, last));
        Client {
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
        self.client().finish(curl).stdout
    }

    /// Runs `hafleet` with `arguments` as its administrator.
    pub fn run(&self, arguments: &[&str]) -> Finished {
        self.client().run_with(arguments, |command| {
            command.envs(&self.environment);
        })
    }

    /// What `hafleet` with the words `command` answers in JSON, be it that it fails. [`PLACE`] stands for the fleet's directory.
    pub fn ask(&self, command: &[String]) -> Answer {
        let directory = self.directory().display().to_string();
        let words = command.iter().map(|word| word.replace(PLACE, &directory));
        let words: Vec<_> = words.collect();
        let words = words.iter().map(String::as_str);
        let finished = self.run(&words.chain(["--output", "json"]).collect::<Vec<_>>());
        let answer = match finished.stdout.as_str() {
            "" => finished.stderr.lines().last().unwrap_or_default(),
            printed => printed,
        };
        Answer {
            command: command.to_vec(),
            exit_status: finished.code.expect("command should not be killed by a signal"),
            answer: serde_json::from_str(answer)
                .unwrap_or_else(|error| panic!("{error} in {finished}")),
        }
    }

    /// Sends what `request` has sent to the first node's listener for callers of lb-agent.
    pub fn send(&self, request: &Exchange) -> Exchange {
        let Exchange {
            method, path, body, ..
        } = request;
        let sent = self.scratch.file("sent", body);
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
                .arg(format!("@{}", sent.display()));
        }
        curl.arg(format!("{LB_AGENT}{path}"));
        let finished = self.client().finish(curl).expect_code(0);
        let (answer, status) = finished.stdout.rsplit_once('\n').expect("curl should print the status code");
        Exchange {
            status: status.parse().expect("curl should print the status code"),
            answer: serde_json::from_str(answer).expect("response should be JSON"),
            ..request.clone()
        }
    }
}

impl Drop for OldFleet {
    fn drop(&mut self) {
        for agent in &mut self.agents {
            let _ = agent.kill();
            let _ = agent.wait();
        }
    }
}

/// Gives `namespace` an interface in the subnet of the extended fleet's VIP.
pub fn add_vip_subnet(namespace: &Namespace) {
    for arguments in [
        "link add eth0 up type veth peer name peer0",
        "link set peer0 up",
        "address add 192.0.2.1/24 dev eth0",
    ] {
        namespace.output(Command::new("ip").args(arguments.split(' ')));
    }
}

/// Writes `to` where text files below `folder` have `from`.
pub fn replace(folder: &Path, from: &str, to: &str) {
    for entry in fs::read_dir(folder).expect("directory should be accessible").flatten() {
        let path = entry.path();
        if path.is_dir() {
            replace(&path, from, to);
        } else if let Ok(text) = fs::read_to_string(&path)
            && text.contains(from)
        {
            fs::write(&path, text.replace(from, to)).expect("fleet file should be writable");
        }
    }
}
