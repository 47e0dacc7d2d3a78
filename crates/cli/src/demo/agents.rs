//! Starts, monitors and stops the demo's agent processes, and stops their HAProxy processes.

use std::fs::File;
use std::io::{Read as _, Seek as _, SeekFrom};
use std::path::Path;
use std::process::Stdio;
use std::time::Duration;

use anyhow::Context as _;
use hafleet_agent::Config;
use hafleet_kit::file;
use rustix::process::{Pid, Signal, kill_process};
use tokio::process::{Child, Command};
use tokio::time::Instant;

use super::layout::{DemoNode, Layout};
use super::{prerequisite_error, with_path};
use crate::failure::{Exit, Failure};
use crate::print;

/// The time allowed for an agent to exit after SIGTERM.
const AGENT_STOP_TIMEOUT: Duration = Duration::from_secs(10);
/// The time allowed for HAProxy to finish its open connections.
const HAPROXY_STOP_TIMEOUT: Duration = Duration::from_secs(2);
const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// The number of log bytes to show if an agent exits during startup.
const LOG_TAIL_BYTES: u64 = 2_000;

pub(super) async fn ensure_haproxy_is_installed() -> Result<(), Failure> {
    match hafleet_haproxy::Binary::find(None).await {
        Ok(binary) => {
            print::note(&format!(
                "haproxy {} found at {}",
                binary.version,
                binary.path.display()
            ));
            Ok(())
        }
        Err(error) => Err(prerequisite_error(
            &error.to_string(),
            "install it with `make deps` or your distribution's `haproxy` package",
        )),
    }
}

pub(super) struct AgentProcesses {
    agents: Vec<Agent>,
}

struct Agent {
    id: String,
    log: std::path::PathBuf,
    child: Child,
    has_exited: bool,
}

impl AgentProcesses {
    pub(super) async fn start(layout: &Layout) -> Result<Self, Failure> {
        let binary =
            std::env::current_exe().context("cannot determine the path of the hafleet binary")?;
        let agents = layout
            .nodes()
            .iter()
            .map(|node| spawn_agent(&binary, node))
            .collect::<anyhow::Result<Vec<_>>>()?;
        print::note(&format!("{} agents started", agents.len()));
        Ok(Self { agents })
    }

    /// Fails with the tail of an agent's log if that agent has exited.
    pub(super) fn ensure_running(&mut self) -> Result<(), Failure> {
        for agent in &mut self.agents {
            if let Ok(Some(status)) = agent.child.try_wait() {
                let tail = read_tail(&agent.log).unwrap_or_default();
                return Err(Failure::new(
                    Exit::Failed,
                    format!("agent {} exited ({status}):\n{tail}", agent.id),
                ));
            }
        }
        Ok(())
    }

    /// Waits for `duration`, and reports agents that exit in the meantime.
    pub(super) async fn watch_for(&mut self, duration: Duration) {
        let deadline = Instant::now().checked_add(duration);
        while deadline.is_none_or(|deadline| Instant::now() < deadline) {
            for agent in self.agents.iter_mut().filter(|agent| !agent.has_exited) {
                if let Ok(Some(status)) = agent.child.try_wait() {
                    agent.has_exited = true;
                    print::note(&format!(
                        "agent {} exited ({status}); its HAProxy keeps serving",
                        agent.id
                    ));
                }
            }
            let delay = deadline.map_or(POLL_INTERVAL, |deadline| {
                POLL_INTERVAL.min(deadline.saturating_duration_since(Instant::now()))
            });
            tokio::time::sleep(delay).await;
        }
    }

    pub(super) async fn stop(mut self, layout: &Layout) {
        for agent in &self.agents {
            let pid = agent
                .child
                .id()
                .and_then(|pid| i32::try_from(pid).ok())
                .and_then(Pid::from_raw);
            if let Some(pid) = pid {
                // The agent may already have exited.
                let _ = kill_process(pid, Signal::TERM);
            }
        }
        for agent in &mut self.agents {
            if tokio::time::timeout(AGENT_STOP_TIMEOUT, agent.child.wait())
                .await
                .is_err()
            {
                print::note(&format!(
                    "agent {} did not stop in time; killing it",
                    agent.id
                ));
                // `kill` also reaps the process.
                let _ = agent.child.kill().await;
            }
        }
        for node in layout.nodes() {
            if let Err(error) = stop_haproxy(node).await {
                print::note(&format!(
                    "the HAProxy of {} may still be running: {error:#}",
                    node.id
                ));
            }
        }
    }
}

fn spawn_agent(binary: &Path, node: &DemoNode) -> anyhow::Result<Agent> {
    let log_path = node.dir.join("agent.log");
    let log_file = with_path(&log_path, file::create(&log_path, file::PUBLIC))?;
    let child = Command::new(binary)
        .arg("agent")
        .arg("--config")
        .arg(node.config_path())
        .env_remove("HAFLEET_ENDPOINT")
        .env_remove("HAFLEET_IDENTITY")
        .stdin(Stdio::null())
        .stdout(Stdio::null())
        .stderr(log_file)
        // A separate process group keeps Ctrl-C from reaching the agent, so that the demo controls the shutdown order.
        .process_group(0)
        .kill_on_drop(true)
        .spawn()
        .with_context(|| binary.display().to_string())?;
    let pid = child.id().unwrap_or_default();
    with_path(
        &node.pid_file(),
        file::write(
            &node.pid_file(),
            format!("{pid}\n").as_bytes(),
            file::PUBLIC,
        ),
    )?;
    Ok(Agent {
        id: node.id.to_string(),
        log: log_path,
        child,
        has_exited: false,
    })
}

async fn stop_haproxy(node: &DemoNode) -> anyhow::Result<()> {
    let config = Config::load(&node.config_path())?;
    hafleet_agent::stop_haproxy(&config, HAPROXY_STOP_TIMEOUT).await?;
    Ok(())
}

fn read_tail(log: &Path) -> std::io::Result<String> {
    let mut file = File::open(log)?;
    let length = file.metadata()?.len();
    file.seek(SeekFrom::Start(length.saturating_sub(LOG_TAIL_BYTES)))?;
    let mut bytes = Vec::new();
    file.read_to_end(&mut bytes)?;
    Ok(String::from_utf8_lossy(&bytes).into_owned())
}
