//! `hafleet demo`: runs a complete fleet on the local machine, for experiments.
//!
//! Each node is an agent process with its own HAProxy. The nodes have separate loopback addresses, starting at
//! 127.0.0.11. Four small backend servers receive the traffic of simulated clients. All files are in one directory, and
//! all processes stop when the command exits.

mod agents;
mod backends;
mod directory_lock;
mod layout;
mod traffic;

use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, anyhow};
use hafleet_api::v1::{self, apply_status, node_status};
use tokio::signal::unix::{SignalKind, signal};
use tokio::time::Instant;

use self::agents::AgentProcesses;
use self::layout::Layout;
use crate::args::DemoArgs;
use crate::client::{Client, into_message};
use crate::commands::status::node_table;
use crate::failure::{Exit, Failure};
use crate::options::Target;
use crate::print::{self, Printer};
use crate::progress::Progress;

const DEFAULT_SPEC: &str = include_str!("../../../../examples/demo.yaml");
/// The time limit for each startup phase: electing a leader, then applying the spec.
const READY_TIMEOUT: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// Starts the fleet and prints usage hints. Stops the fleet on a signal, or once the `--for` duration has elapsed.
pub(crate) async fn run(args: DemoArgs, printer: Printer) -> Result<(), Failure> {
    let mut terminate = signal(SignalKind::terminate()).map_err(anyhow::Error::from)?;
    let spec = match &args.spec {
        Some(file) => std::fs::read_to_string(file)
            .map_err(|error| Failure::invalid(format_args!("{}: {error}", file.display())))?,
        None => DEFAULT_SPEC.to_owned(),
    };
    agents::ensure_haproxy_is_installed().await?;
    if !rustix::process::geteuid().is_root() {
        print::note(
            "not running as root: reloads hand over listening sockets, but cannot fall back to dropping SYNs",
        );
    }
    let layout = Layout::reserve(args.nodes, args.dir.as_deref())?;
    layout.check_ports_are_free().await?;
    layout.write()?;
    // The backend servers run until this function returns.
    let _backends = backends::serve().await?;
    let mut agents = AgentProcesses::start(&layout).await?;
    let outcome = tokio::select! {
        outcome = run_fleet(&layout, &mut agents, &spec, &args, printer) => outcome,
        _ = tokio::signal::ctrl_c() => Ok(()),
        _ = terminate.recv() => Ok(()),
    };
    print::note("stopping the fleet");
    agents.stop(&layout).await;
    layout.remove()?;
    outcome
}

/// Applies `spec` once a leader is elected, prints usage hints, and watches the agents until `--for` has elapsed.
async fn run_fleet(
    layout: &Layout,
    agents: &mut AgentProcesses,
    spec: &str,
    args: &DemoArgs,
    printer: Printer,
) -> Result<(), Failure> {
    let target = layout.target();
    let mut client = wait_for_leader(&target, layout, agents).await?;
    let request = client.request(v1::ApplySpecRequest {
        spec: spec.to_owned(),
        comment: "the demo's spec".into(),
        ..v1::ApplySpecRequest::default()
    });
    let response = into_message(client.admin.apply_spec(request).await)?;
    let revision = response.revision.unwrap_or_default().revision;
    let status = wait_for_revision(&mut client, &revision, agents).await?;
    let request = client.request(v1::CreateLoginRequest {});
    let login = into_message(client.admin.create_login(request).await)?;
    // Start the simulated clients only with the default spec, because they rely on its port and routes.
    let simulated_clients = args.spec.is_none().then(|| traffic::start(layout.nodes()));
    let hints = if simulated_clients.is_some() {
        traffic::hints()
    } else {
        String::new()
    };
    printer.print(&status, |status| {
        ready_text(layout, status, &login.url, &hints)
    })?;
    print::line("fleet ready")?;
    let run_time = args.run_for.0.unwrap_or(Duration::MAX);
    agents.watch_for(run_time).await;
    Ok(())
}

/// Waits until every agent is live and a leader is elected, and returns a connected client.
async fn wait_for_leader(
    target: &Target,
    layout: &Layout,
    agents: &mut AgentProcesses,
) -> Result<Client, Failure> {
    let mut progress = Progress::start("waiting for the agents to join the fleet");
    let deadline = Instant::now() + READY_TIMEOUT;
    loop {
        agents.ensure_running()?;
        if let Ok(mut client) = Client::connect(target).await {
            let request = client.request(v1::GetStatusRequest {});
            let status = into_message(client.admin.get_status(request).await)?;
            let live_count = status
                .nodes
                .iter()
                .filter(|node| node.liveness() == node_status::Liveness::Live)
                .count();
            let leader = status.leadership.unwrap_or_default().leader;
            if live_count == layout.nodes().len() && !leader.is_empty() {
                progress.finish(&format!(
                    "{live_count} agents have joined; the leader is {leader}"
                ));
                return Ok(client);
            }
            progress.set_message(format!(
                "{live_count} of {} agents have joined",
                layout.nodes().len()
            ));
        }
        check_deadline(deadline, "the agents did not form a fleet", layout)?;
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

async fn wait_for_revision(
    client: &mut Client,
    revision: &str,
    agents: &mut AgentProcesses,
) -> Result<v1::FleetStatus, Failure> {
    let progress = Progress::start(format!(
        "waiting for every HAProxy to apply revision {revision}"
    ));
    let deadline = Instant::now() + READY_TIMEOUT;
    loop {
        agents.ensure_running()?;
        let request = client.request(v1::GetStatusRequest {});
        let status = into_message(client.admin.get_status(request).await)?;
        let apply_statuses = status
            .nodes
            .iter()
            .map(|node| node.apply.clone().unwrap_or_default());
        if let Some(failed) = apply_statuses
            .clone()
            .find(|apply| apply.state() == apply_status::State::Failed)
        {
            return Err(anyhow!("HAProxy rejected the spec: {}", failed.error).into());
        }
        let is_applied = |apply: v1::ApplyStatus| {
            apply.state() == apply_status::State::Applied && apply.revision == revision
        };
        if apply_statuses.clone().all(is_applied) {
            progress.finish(&format!("every HAProxy runs revision {revision}"));
            return Ok(status);
        }
        if Instant::now() >= deadline {
            return Err(Failure::new(
                Exit::Unreachable,
                format!("timed out waiting for every HAProxy to apply revision {revision}"),
            ));
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

fn check_deadline(deadline: Instant, problem: &str, layout: &Layout) -> Result<(), Failure> {
    if Instant::now() < deadline {
        return Ok(());
    }
    let logs = layout.root().display();
    Err(Failure::new(
        Exit::Unreachable,
        format!("{problem} within {READY_TIMEOUT:?}; see {logs}/*/agent.log"),
    ))
}

fn ready_text(
    layout: &Layout,
    status: &v1::FleetStatus,
    dashboard_url: &str,
    traffic_hints: &str,
) -> String {
    let first_node = &layout.nodes()[0];
    let urls: Vec<_> = layout
        .nodes()
        .iter()
        .map(|node| format!("http://{}:8080/", node.address))
        .collect();
    // The method by which a reload passes the listening sockets to the new HAProxy process.
    let handover = status
        .nodes
        .first()
        .and_then(|node| node.haproxy.clone())
        .unwrap_or_default()
        .handover;
    format!(
        "\n{table}\n\n\
         traffic      {urls}\n\
         dashboard    {dashboard_url}\n\
         ELB API      http://{address}:7442/\n\
         handover     {handover}\n\
         files        {root}\n\n\
         Try these commands in another terminal:\n  \
           {path}export HAFLEET_ENDPOINT={endpoints}\n  \
           export HAFLEET_IDENTITY={admin}\n  \
           curl http://{address}:8080/api\n  \
           curl http://{address}:7443/metrics\n  \
           hafleet status --watch\n  \
           hafleet dashboard\n  \
           {traffic_hints}\
           hafleet spec get > spec.yaml      # then edit spec.yaml\n  \
           hafleet plan spec.yaml\n  \
           hafleet apply spec.yaml --wait 10s -m 'my first change'\n  \
           hafleet spec history\n  \
           kill -9 {pid}                     # kill the leader, {leader}, to watch a failover\n",
        path = path_export(),
        table = node_table(&status.nodes),
        urls = urls.join(" "),
        root = layout.root().display(),
        endpoints = layout.target().endpoint.join(","),
        admin = layout.admin_identity_dir().display(),
        address = first_node.address,
        pid = layout
            .leader_pid(status)
            .map_or_else(|| "PID".to_owned(), |pid| pid.to_string()),
        leader = status.leadership.clone().unwrap_or_default().leader,
    )
}

/// Returns the shell command that adds this binary's directory to `PATH`, or an empty string if the directory is
/// already in `PATH`.
fn path_export() -> String {
    let binary = std::env::current_exe().unwrap_or_default();
    let directory = binary.parent().unwrap_or(Path::new("."));
    let path = std::env::var_os("PATH").unwrap_or_default();
    if std::env::split_paths(&path).any(|entry| entry == directory) {
        return String::new();
    }
    format!("export PATH={}:$PATH\n  ", directory.display())
}

fn prerequisite_error(problem: &str, remedy: &str) -> Failure {
    Failure::new(
        Exit::Failed,
        format!("cannot start the demo: {problem}; {remedy}"),
    )
}

fn with_path<T>(path: &Path, result: std::io::Result<T>) -> anyhow::Result<T> {
    result.with_context(|| path.display().to_string())
}
