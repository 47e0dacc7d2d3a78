//! `hafleet node drain` and `hafleet node undrain`: withdraws a node from DNS or restores it, while its HAProxy keeps
//! serving.

use std::time::Duration;

use hafleet_api::convert::duration;
use hafleet_api::v1;
use hafleet_model::NodeId;

use super::overrides::report_override_write;
use crate::client::{Client, into_message};
use crate::failure::{Exit, Failure};
use crate::options::BasicWriteArgs;
use crate::options::Target;
use crate::print::{self, Printer};
use crate::progress::Progress;

/// The delay before reconnecting to an unreachable agent.
const RETRY_DELAY: Duration = Duration::from_millis(500);

#[derive(Debug)]
pub(crate) struct NodeDrainOptions {
    pub node: NodeId,
    pub expires_in: Option<Duration>,
    pub write: BasicWriteArgs,
    /// The timeout for waiting until the node is safe to stop. With `None`, the command does not wait.
    pub wait: Option<Duration>,
}

pub(crate) async fn drain(
    options: &NodeDrainOptions,
    target: &Target,
    printer: Printer,
) -> Result<(), Failure> {
    let NodeDrainOptions { node, write, .. } = options;
    let mut client = Client::connect(target).await?;
    let request = client.request(v1::DrainNodeRequest {
        node_id: node.to_string(),
        lasting: options.expires_in.map(duration),
        comment: write.comment.clone(),
        force_without_majority: write.force_without_majority,
    });
    let response = into_message(client.admin.drain_node(request).await)?;
    report_override_write(&response, &format!("{node} is drained"), write, printer)?;
    if !response.warning.is_empty() {
        print::note(&format!(
            "warning: {}",
            print::sanitize_line(&response.warning)
        ));
    }
    match options.wait {
        Some(timeout) => wait(&mut client, node, timeout, DrainStage::Stoppable).await,
        None => Ok(()),
    }
}

/// A stage of a drain that a command can wait for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum DrainStage {
    /// The node is withdrawn from DNS, and cached records have expired.
    OutOfDns,
    /// The node is out of DNS, and no client is connected.
    Stoppable,
}

pub(crate) async fn wait(
    client: &mut Client,
    node: &NodeId,
    timeout: Duration,
    stage: DrainStage,
) -> Result<(), Failure> {
    let goal = match stage {
        DrainStage::OutOfDns => "withdrawn from DNS",
        DrainStage::Stoppable => "safe to stop",
    };
    let mut progress = Progress::start(format!("waiting until {node} is {goal}"));
    let mut last_status = "no agent has reported the drain's progress".to_owned();
    let stage_reached = async {
        loop {
            let attempt = watch(client, node, stage, |status| {
                progress.set_message(status.to_owned());
                status.clone_into(&mut last_status);
            });
            match attempt.await {
                Ok(status) => return Ok(status),
                // The agent may be temporarily unavailable, so restart the watch.
                Err(failure) if failure.exit == Exit::Unreachable => {
                    progress.set_message(failure.to_string());
                    tokio::time::sleep(RETRY_DELAY).await;
                }
                Err(failure) => return Err(failure),
            }
        }
    };
    if let Ok(result) = tokio::time::timeout(timeout, stage_reached).await {
        progress.finish(&result?);
        return Ok(());
    }
    drop(progress);
    Err(Failure::new(
        Exit::Unreachable,
        format!("the node is still not {goal} after {timeout:?}: {last_status}"),
    ))
}

/// Watches the drain until it reaches `stage`, and returns the final status message (`words` in the API). Passes each
/// earlier message to `on_progress`.
async fn watch(
    client: &mut Client,
    node: &NodeId,
    stage: DrainStage,
    mut on_progress: impl FnMut(&str),
) -> Result<String, Failure> {
    let node_id = node.to_string();
    let request = v1::WatchDepartureRequest { node_id };
    let mut updates = into_message(client.admin.watch_departure(request).await)?;
    while let Some(update) = updates.message().await? {
        let is_reached = match stage {
            DrainStage::OutOfDns => update.out_of_dns,
            DrainStage::Stoppable => update.may_stop,
        };
        if is_reached {
            return Ok(update.words);
        }
        on_progress(&update.words);
    }
    Err(Failure::new(
        Exit::Unreachable,
        "the agent stopped reporting the drain's progress",
    ))
}

pub(crate) async fn undrain(
    node: &NodeId,
    write: &BasicWriteArgs,
    target: &Target,
    printer: Printer,
) -> Result<(), Failure> {
    let mut client = Client::connect(target).await?;
    let request = client.request(v1::UndrainNodeRequest {
        node_id: node.to_string(),
        comment: write.comment.clone(),
        force_without_majority: write.force_without_majority,
    });
    let response = into_message(client.admin.undrain_node(request).await)?;
    report_override_write(
        &response,
        &format!("{node} is back in service"),
        write,
        printer,
    )
}
