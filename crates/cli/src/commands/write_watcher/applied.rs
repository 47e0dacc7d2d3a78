//! Waits until the live nodes have applied a revision.

use std::time::Duration;

use hafleet_api::v1::{self, apply_status, node_status};
use hafleet_model::Revision;
use hafleet_query::checks::pluralize;
use tokio_stream::StreamExt as _;

use crate::client::{Client, into_message};
use crate::failure::{Exit, Failure};
use crate::print;
use crate::progress::Progress;

/// The time that nodes get to report a revision even if the command's own time limit has passed.
const MIN_TIMEOUT: Duration = Duration::from_secs(2);

/// The live nodes, grouped by their progress in applying a revision.
struct ApplyProgress {
    applied: u64,
    /// The nodes that run a local configuration instead of the fleet's spec.
    local_config: Vec<String>,
    canaries: Vec<String>,
    pending: Vec<String>,
    /// A `NODE: ERROR` line for each node that rejected the revision.
    rejections: Vec<String>,
}

impl ApplyProgress {
    /// Classifies the live nodes in `status`. A node that runs a later revision counts as having applied `revision`.
    fn from_status(status: &v1::FleetStatus, revision: Revision, required: &[String]) -> Self {
        let mut progress = Self {
            applied: 0,
            local_config: Vec::new(),
            canaries: Vec::new(),
            pending: Vec::new(),
            rejections: Vec::new(),
        };
        for node in status
            .nodes
            .iter()
            // A witness node only votes. It runs no HAProxy, so it applies nothing.
            .filter(|node| node.liveness() == node_status::Liveness::Live && !node.witness)
        {
            // `tries` holds the digest of the candidate that the node runs. It is empty unless the node is a canary.
            if !node.tries.is_empty() {
                progress.canaries.push(node.id.clone());
                continue;
            }
            if node.own_configuration.is_some() {
                match required.contains(&node.id) {
                    true => progress.pending.push(node.id.clone()),
                    false => progress.local_config.push(node.id.clone()),
                }
                continue;
            }
            let apply = node.apply.clone().unwrap_or_default();
            let has_reached = |text: &str| {
                text.parse::<Revision>()
                    .is_ok_and(|reached| reached >= revision)
            };
            let is_failed = apply.state() == apply_status::State::Failed;
            if has_reached(&apply.running_revision) {
                progress.applied += 1;
            } else if is_failed && has_reached(&apply.revision) {
                progress
                    .rejections
                    .push(format!("{}: {}", node.id, apply.error));
            } else {
                progress.pending.push(node.id.clone());
            }
        }
        progress
    }
}

pub(crate) async fn wait_for_latest_revision(
    client: &mut Client,
    timeout: Duration,
) -> Result<(), Failure> {
    let request = client.request(v1::GetSpecRequest::default());
    let latest = into_message(client.admin.get_spec(request).await)?;
    let revision = latest.revision.unwrap_or_default().revision;
    let revision = revision.parse().map_err(anyhow::Error::from)?;
    wait_for_revision(client, revision, timeout.max(MIN_TIMEOUT)).await
}

/// Waits until the live nodes have applied `revision`. Fails if a node rejects it, or after `timeout`.
pub(crate) async fn wait_for_revision(
    client: &mut Client,
    revision: Revision,
    timeout: Duration,
) -> Result<(), Failure> {
    wait_for_nodes(client, revision, timeout, &[]).await
}

/// Like [`wait_for_revision`], but also waits for the `required` nodes to drop their local configuration.
pub(crate) async fn wait_for_nodes(
    client: &mut Client,
    revision: Revision,
    timeout: Duration,
    required: &[String],
) -> Result<(), Failure> {
    let rejection = find_rejection(client, revision, timeout, required).await?;
    rejection.map_or(Ok(()), |rejection| {
        Err(Failure::new(Exit::Failed, rejection))
    })
}

/// Waits until every live node has applied or rejected `revision`, and describes any rejections.
pub(super) async fn find_rejection(
    client: &mut Client,
    revision: Revision,
    timeout: Duration,
    required: &[String],
) -> Result<Option<String>, Failure> {
    let mut progress = Progress::start(format!("waiting for every live node to apply {revision}"));
    let request = client.request_with_timeout(v1::WatchStatusRequest {}, timeout);
    let mut updates = into_message(client.admin.watch_status(request).await)?;
    let deadline = tokio::time::Instant::now() + timeout;
    let mut last_nodes = None;
    loop {
        match tokio::time::timeout_at(deadline, updates.next()).await {
            Ok(Some(Ok(status))) => {
                let nodes = ApplyProgress::from_status(&status, revision, required);
                if nodes.pending.is_empty() {
                    return Ok(report_applied(progress, &nodes, revision));
                }
                progress.update(format!(
                    "{revision}: applied on {}, waiting for {}",
                    pluralize(nodes.applied, "node"),
                    nodes.pending.join(", ")
                ));
                last_nodes = Some(nodes);
            }
            Ok(Some(Err(status))) if status.code() != tonic::Code::DeadlineExceeded => {
                return Err(status.into());
            }
            // The stream ended, or the RPC's deadline or the local deadline passed.
            Ok(Some(Err(_)) | None) | Err(_) => {
                return Err(timeout_error(last_nodes, revision, timeout));
            }
        }
    }
}

fn report_applied(progress: Progress, nodes: &ApplyProgress, revision: Revision) -> Option<String> {
    if nodes.rejections.is_empty() {
        let count = pluralize(nodes.applied, "node");
        progress.finish(&format!("{revision} is applied on {count}"));
        if !nodes.local_config.is_empty() {
            print::note(&format!(
                "{}: running a local configuration instead of the fleet's spec; see `hafleet node list`",
                nodes.local_config.join(", ")
            ));
        }
        if !nodes.canaries.is_empty() {
            let names = nodes.canaries.join(", ");
            print::note(&format!(
                "{names}: running a canary spec; see `hafleet rollout`"
            ));
        }
        return None;
    }
    let rejections = nodes.rejections.join("\n");
    Some(format!(
        "{revision} was stored, but rejected by\n{rejections}"
    ))
}

fn timeout_error(
    last_nodes: Option<ApplyProgress>,
    revision: Revision,
    timeout: Duration,
) -> Failure {
    let pending =
        last_nodes.map_or_else(|| "every node".to_owned(), |nodes| nodes.pending.join(", "));
    let message =
        format!("{revision} is stored, but after {timeout:?} it is still unconfirmed on {pending}");
    Failure::new(Exit::Unreachable, message)
}
