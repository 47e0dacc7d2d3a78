//! `hafleet server`: edits the servers in the spec, or overrides their state and weight on all nodes.

use std::time::Duration;

use hafleet_api::convert::duration;
use hafleet_api::v1::{self, node_status::Liveness, spec_edit::Action};
use hafleet_model::Revision;
use hafleet_model::overrides::ServerPath;
use hafleet_query::checks::pluralize;
use tokio::time::Instant;

use super::old_processes::OldProcesses;
use super::overrides::report_override_write;
use super::server_args::{ServerCommand, ServerEditArgs, ServerStateArgs, WaitArgs};
use super::{client_impact, edit, server_list};
use crate::client::{Client, into_message};
use crate::failure::{Exit, Failure};
use crate::options::{BasicWriteArgs, Target};
use crate::print::{self, Printer};
use crate::progress::Progress;
use crate::prompt::ConfirmArgs;

const POLL_INTERVAL: Duration = Duration::from_millis(100);

pub(crate) async fn run(
    command: ServerCommand,
    target: &Target,
    printer: Printer,
) -> Result<(), Failure> {
    use v1::ServerState::{Drain, Maint, Ready};
    match command {
        ServerCommand::List(args) => server_list::run(&args, target, printer).await,
        ServerCommand::Add(args) => edit::edit_server(Action::Add, args, target, printer).await,
        ServerCommand::Set(args) => edit::edit_server(Action::Set, args, target, printer).await,
        ServerCommand::Remove { server, write } => {
            let fields = Vec::new();
            let args = ServerEditArgs {
                server,
                fields,
                write,
            };
            edit::edit_server(Action::Remove, args, target, printer).await
        }
        ServerCommand::Drain(args) => take_out_of_service(Drain, &args, target, printer).await,
        ServerCommand::Maint(args) => take_out_of_service(Maint, &args, target, printer).await,
        ServerCommand::Ready {
            server,
            write,
            wait,
        } => {
            let no_expiry = None;
            let message = state_request(Ready, &server, no_expiry, &write);
            let mut client = Client::connect(target).await?;
            let request = client.request(message);
            let response = into_message(client.admin.set_server_state(request).await)?;
            let summary = format!("{server} is back in service");
            report_and_wait(client, &response, &summary, &write, &wait, printer).await
        }
        ServerCommand::Weight {
            server,
            weight,
            consent,
            expiry,
            write,
            wait,
        } => {
            let mut client = Client::connect(target).await?;
            if weight == Some(0) {
                confirm_client_impact(consent, &server, &client, printer).await?;
            }
            let request = client.request(v1::SetServerWeightRequest {
                backend: server.backend.clone(),
                server: server.server.clone(),
                weight: weight.map(u32::from),
                lasting: expiry.expires_in().map(duration),
                comment: write.comment.clone(),
                force_without_majority: write.force_without_majority,
            });
            let response = into_message(client.admin.set_server_weight(request).await)?;
            let summary = match weight {
                Some(weight) => format!("{server} has weight {weight}"),
                None => format!("{server} has its configured weight"),
            };
            report_and_wait(client, &response, &summary, &write, &wait, printer).await
        }
    }
}

async fn take_out_of_service(
    state: v1::ServerState,
    args: &ServerStateArgs,
    target: &Target,
    printer: Printer,
) -> Result<(), Failure> {
    let ServerStateArgs {
        server,
        consent,
        expiry,
        write,
        wait,
    } = args;
    let message = state_request(state, server, expiry.expires_in(), write);
    let mut client = Client::connect(target).await?;
    confirm_client_impact(*consent, server, &client, printer).await?;
    let request = client.request(message);
    let response = into_message(client.admin.set_server_state(request).await)?;
    let summary = match state {
        v1::ServerState::Drain => format!("{server} is draining"),
        _ => format!("{server} is in maintenance"),
    };
    report_and_wait(client.clone(), &response, &summary, write, wait, printer).await?;
    warn_about_old_processes(client, server).await;
    Ok(())
}

/// Warns if old HAProxy processes still use `server`, which has just been taken out of service.
async fn warn_about_old_processes(mut client: Client, server: &ServerPath) {
    // The override is already stored, so a failure here must not fail the command.
    let Ok(nodes) = live_balancers(&mut client).await else {
        return;
    };
    let old = OldProcesses::query(&client, &nodes, &server.backend).await;
    if let sessions @ 1.. = old.sessions(&server.server) {
        let sessions = pluralize(sessions, "session");
        print::note(&format!(
            "warning: {server} still has {sessions} in old HAProxy processes"
        ));
    }
    if let Some(exposure) = old.describe_exposure(&server.server) {
        let exposure = print::sanitize_line(&exposure);
        print::note(&format!(
            "warning: {server}: {exposure}; `hafleet node show NODE` lists these processes"
        ));
    }
}

/// Returns the IDs of the live nodes, except witnesses, which run no HAProxy.
async fn live_balancers(client: &mut Client) -> Result<Vec<String>, Failure> {
    let request = client.request(v1::GetStatusRequest {});
    let nodes = into_message(client.admin.get_status(request).await)?
        .nodes
        .into_iter();
    let live = nodes.filter(|node| node.liveness() == Liveness::Live && !node.witness);
    Ok(live.map(|node| node.id).collect())
}

async fn confirm_client_impact(
    consent: ConfirmArgs,
    server: &ServerPath,
    client: &Client,
    printer: Printer,
) -> Result<(), Failure> {
    if consent.yes {
        return Ok(());
    }
    consent.confirm(client_impact::for_server(client, server).await, printer)
}

fn state_request(
    state: v1::ServerState,
    server: &ServerPath,
    expires_in: Option<Duration>,
    write: &BasicWriteArgs,
) -> v1::SetServerStateRequest {
    v1::SetServerStateRequest {
        backend: server.backend.clone(),
        server: server.server.clone(),
        state: state.into(),
        lasting: expires_in.map(duration),
        comment: write.comment.clone(),
        force_without_majority: write.force_without_majority,
    }
}

pub(super) async fn report_and_wait(
    client: Client,
    response: &v1::WriteOverrideResponse,
    summary: &str,
    write: &BasicWriteArgs,
    wait: &WaitArgs,
    printer: Printer,
) -> Result<(), Failure> {
    // `result` is an error if fewer nodes than a quorum stored the override. Those nodes still apply the override, so
    // honour `--wait` first and return the error afterwards.
    let result = report_override_write(response, summary, write, printer);
    if let (Some(timeout), Some(revision)) = (wait.wait, &response.revision) {
        let revision = revision.revision.parse().map_err(anyhow::Error::from)?;
        wait_for_nodes(client, revision, timeout).await?;
    }
    result
}

/// Waits until every live node has applied the overrides of `revision` to its HAProxy.
async fn wait_for_nodes(
    mut client: Client,
    revision: Revision,
    timeout: Duration,
) -> Result<(), Failure> {
    let mut progress = Progress::start("waiting for every live node to apply the override");
    let deadline = Instant::now() + timeout;
    let mut pending_names = "every node".to_owned();
    loop {
        let poll = poll_nodes(&mut client, revision);
        let Ok(result) = tokio::time::timeout_at(deadline, poll).await else {
            break;
        };
        let (total, pending) = result?;
        if pending.is_empty() {
            progress.finish(&format!("applied on {}", pluralize(total as u64, "node")));
            return Ok(());
        }
        pending_names = pending.join(", ");
        progress.update(format!("waiting for {pending_names}"));
        if Instant::now() + POLL_INTERVAL >= deadline {
            break;
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    let message = format!(
        "the override is stored, but after {timeout:?} it is still unconfirmed on {pending_names}"
    );
    Err(Failure::new(Exit::Unreachable, message))
}

/// Returns the number of live load balancers, and the IDs of those that have not applied the overrides of `revision`.
async fn poll_nodes(
    client: &mut Client,
    revision: Revision,
) -> Result<(usize, Vec<String>), Failure> {
    let nodes = live_balancers(client).await?;
    let (total, mut pending) = (nodes.len(), Vec::new());
    for node in nodes {
        let node_id = node.clone();
        let request = client.request(v1::GetNodeRequest {
            node_id,
            ..Default::default()
        });
        let detail = client.admin.get_node(request).await;
        // A node that does not respond counts as pending.
        let is_applied = detail.is_ok_and(|detail| {
            let applied = detail.into_inner().overrides_revision.parse::<Revision>();
            applied.is_ok_and(|applied| applied >= revision)
        });
        if !is_applied {
            pending.push(node);
        }
    }
    Ok((total, pending))
}
