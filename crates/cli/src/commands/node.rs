//! `hafleet node`: one load balancer in full.

use std::time::Duration;

use hafleet_api::v1;
use hafleet_model::{NodeId, Revision};

use super::spec::time_words;
use super::status::{node_table, own_words};
use crate::client::{Client, answer};
use crate::failure::{Exit, Failure};
use crate::options::Target;
use crate::print::{self, Printer, Tone, plain};
use crate::question::Consent;

/// How long news of a node may take to be known elsewhere.
const KNOWN: Duration = Duration::from_secs(5);

/// Shows one node as it sees itself.
pub(crate) async fn show(
    node: Option<NodeId>,
    target: &Target,
    printer: Printer,
) -> Result<(), Failure> {
    let mut client = Client::connect(target).await?;
    let node_id = node.map(|node| node.to_string()).unwrap_or_default();
    let request = client.request(v1::GetNodeRequest { node_id });
    let detail = answer(client.admin.get_node(request).await)?;
    printer.answer(&detail, for_people)
}

/// Has a node run the fleet's spec again.
pub(crate) async fn follow_fleet(
    node: Option<NodeId>,
    consent: Consent,
    target: &Target,
    printer: Printer,
) -> Result<(), Failure> {
    let mut client = Client::connect(target).await?;
    let node_id = node.map(|node| node.to_string()).unwrap_or_default();
    let node_id = match consent.yes {
        true => node_id,
        false => agreed(&mut client, node_id, consent, printer).await?,
    };
    let request = client.request(v1::FollowFleetRequest { node_id });
    let followed = answer(client.admin.follow_fleet(request).await)?;
    wait_known(&mut client, &followed.node_id).await;
    printer.answer(&followed, |followed| match &followed.given_up {
        Some(own) => format!(
            "{} now follows the fleet's spec; discarded {}",
            followed.node_id,
            own_words(own)
        ),
        None => format!("{} already follows the fleet's spec", followed.node_id),
    })
}

/// The node, if it may lose what it has of its own.
async fn agreed(
    client: &mut Client,
    node_id: String,
    consent: Consent,
    printer: Printer,
) -> Result<String, Failure> {
    let request = client.request(v1::GetNodeRequest { node_id });
    let node = answer(client.admin.get_node(request).await)?.node;
    let node = node.unwrap_or_default();
    if let Some(own) = &node.own_configuration
        && node.tries.is_empty()
    {
        let harm = format!(
            "{} will switch to the fleet's spec and discard {}",
            node.id,
            own_words(own)
        );
        consent.ask(harm, printer)?;
    }
    if !node.tries.is_empty() {
        print::note(&format!(
            "{} is a canary and keeps running the canary spec; end it with `hafleet rollout abort`",
            node.id
        ));
    }
    Ok(node.id)
}

/// Waits until the asked agent knows that `node` follows the fleet, so that whoever waits for a spec next waits for that node, too.
async fn wait_known(client: &mut Client, node: &str) {
    let request = client.request_within(v1::WatchStatusRequest {}, KNOWN);
    let Ok(changes) = client.admin.watch_status(request).await else {
        return;
    };
    let is_apart = |status: &v1::FleetStatus| {
        let mut nodes = status.nodes.iter();
        nodes.any(|other| {
            let is_apart = other.own_configuration.is_some() && other.tries.is_empty();
            other.id == node && is_apart
        })
    };
    let mut changes = changes.into_inner();
    while let Ok(Some(status)) = changes.message().await {
        if !is_apart(&status) {
            return;
        }
    }
}

/// Has the HAProxy of `nodes` replaced by a new process, one after the other, and ends at the first that goes on with the old
/// one.
pub(crate) async fn reload(
    nodes: &[NodeId],
    force_lists: bool,
    target: &Target,
    printer: Printer,
) -> Result<(), Failure> {
    let mut client = Client::connect(target).await?;
    let asked = match nodes {
        [] => vec![String::new()],
        nodes => nodes.iter().map(ToString::to_string).collect(),
    };
    let mut reloaded = Vec::new();
    for node_id in asked {
        let request = client.request(v1::ReloadNodeRequest {
            node_id,
            force_lists,
        });
        let answer = answer(client.admin.reload_node(request).await)?;
        let error = answer.reload.clone().unwrap_or_default().error;
        if !error.is_empty() {
            let message = format!("{}: reload failed, and the old process is still running: {error}", answer.node_id);
            return Err(Failure::new(Exit::Failed, message));
        }
        reloaded.push(answer);
    }
    printer.answer(&reloaded, |reloaded| {
        let words = reloaded.iter().map(|answer| {
            let pid = answer.reload.clone().unwrap_or_default().pid;
            format!("{}: HAProxy reloaded (PID {pid})", answer.node_id)
        });
        words.collect::<Vec<_>>().join("\n")
    })
}

fn for_people(detail: &v1::NodeDetail) -> String {
    let node = detail.node.clone().unwrap_or_default();
    let haproxy = node.haproxy.clone().unwrap_or_default();
    let zone = if node.zone.is_empty() {
        "-"
    } else {
        &node.zone
    };
    let connections = detail
        .connections()
        .map_or_else(|| "unknown".to_owned(), |count| count.to_string());
    let lines = [
        format!("zone         {zone}"),
        format!("agent        {} (generation {})", node.version, node.generation),
        format!("haproxy      {}", haproxy.version),
        format!("traffic IP   {}", node.data_address),
        format!("connections  {connections}"),
        format!("next reload  {}", haproxy.handover),
    ];
    let mut parts = vec![
        node_table(std::slice::from_ref(&node)),
        lines.map(|line| print::wrapped(&line, 13)).join("\n"),
    ];
    if node.witness {
        parts.push("witness: runs no HAProxy, counts toward the quorum, and can become leader".to_owned());
    }
    if !node.instance.is_empty() {
        parts.push(format!("instance     {}", node.instance));
    }
    if !detail.drift.is_empty() {
        let lines: Vec<_> = detail
            .drift
            .iter()
            .map(|line| print::wrapped(&format!("  {line}"), 4))
            .collect();
        parts.push(format!(
            "drift detected and corrected:\n{}",
            lines.join("\n")
        ));
    }
    if !detail.old_processes.is_empty() {
        let rows = detail.old_processes.iter().map(old_row).collect();
        parts.push(print::table(&["old process", "age", "connections"], rows));
    }
    if !detail.reloads.is_empty() {
        let rows = detail.reloads.iter().map(reload_row).collect();
        let header = ["id", "time", "spec", "duration", "outcome", "reason", "handover"];
        parts.push(print::table(&header, rows));
    }
    parts.join("\n\n")
}

/// What a process was started for.
fn revision_words(revision: &str) -> &str {
    let is_own = revision.parse() == Ok(Revision::OWN);
    if is_own { "local" } else { revision }
}

fn old_row(old: &v1::OldProcess) -> Vec<(String, Tone)> {
    let age = old.age.unwrap_or_default();
    vec![
        plain(old.pid.to_string()),
        plain(format!("{} s", age.seconds)),
        plain(old.connections.to_string()),
    ]
}

fn reload_row(reload: &v1::Reload) -> Vec<(String, Tone)> {
    let took = reload.took.unwrap_or_default();
    let took_ms = took.seconds.saturating_mul(1_000) + i64::from(took.nanos / 1_000_000);
    let outcome = match reload.error.as_str() {
        "" => (format!("PID {}", reload.pid), Tone::Good),
        error => (format!("failed: {error}"), Tone::Bad),
    };
    vec![
        plain(reload.id.to_string()),
        plain(time_words(reload.at.as_ref())),
        plain(revision_words(&reload.revision)),
        plain(format!("{took_ms} ms")),
        outcome,
        plain(&reload.reason),
        plain(&reload.handover),
    ]
}
