//! `hafleet node drain` and `hafleet node undrain`: a node out of DNS and back, its HAProxy serving all the while.

use std::time::Duration;

use hafleet_api::convert::duration;
use hafleet_api::v1;
use hafleet_model::NodeId;

use super::overrides::finish;
use crate::client::{Client, answer};
use crate::failure::{Exit, Failure};
use crate::options::SmallWriteArgs;
use crate::options::Target;
use crate::print::Printer;
use crate::progress::Progress;

/// Before an agent is asked again that did not answer.
const LOOK_AGAIN: Duration = Duration::from_millis(500);

/// What is asked of a node.
#[derive(Debug)]
pub(crate) struct Drain {
    /// Which one.
    pub node: NodeId,
    /// When it is over by itself.
    pub lasting: Option<Duration>,
    /// Words and conditions.
    pub write: SmallWriteArgs,
    /// How long to wait until it can be stopped, if at all.
    pub wait: Option<Duration>,
}

/// Drains a node, and waits until it can be stopped.
pub(crate) async fn drain(drain: &Drain, target: &Target, printer: Printer) -> Result<(), Failure> {
    let Drain { node, write, .. } = drain;
    let mut client = Client::connect(target).await?;
    let request = client.request(v1::DrainNodeRequest {
        node_id: node.to_string(),
        lasting: drain.lasting.map(duration),
        comment: write.comment.clone(),
        force_without_majority: write.force_without_majority,
    });
    let written = answer(client.admin.drain_node(request).await)?;
    finish(&written, &format!("{node} is drained"), write, printer)?;
    match drain.wait {
        Some(limit) => wait(&mut client, node, limit, Until::Stoppable).await,
        None => Ok(()),
    }
}

/// What is waited for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Until {
    /// Neither DNS nor resolvers send anybody there.
    OutOfDns,
    /// And nobody is there.
    Stoppable,
}

/// Waits until `node` is as far as that.
pub(crate) async fn wait(
    client: &mut Client,
    node: &NodeId,
    limit: Duration,
    until: Until,
) -> Result<(), Failure> {
    let begun = match until {
        Until::OutOfDns => format!("waiting until {node} is withdrawn from DNS"),
        Until::Stoppable => format!("waiting until {node} is safe to stop"),
    };
    let mut progress = Progress::begin(begun);
    let mut last = "no agent has reported the drain's progress".to_owned();
    let there = async {
        loop {
            let watched = watch(client, node, until, |words| {
                progress.say(words.to_owned());
                words.clone_into(&mut last);
            });
            match watched.await {
                Ok(words) => return Ok(words),
                // The agent that was asked may be gone for a moment; it or another begins anew.
                Err(failure) if failure.exit == Exit::Unreachable => {
                    progress.say(failure.to_string());
                    tokio::time::sleep(LOOK_AGAIN).await;
                }
                Err(failure) => return Err(failure),
            }
        }
    };
    if let Ok(there) = tokio::time::timeout(limit, there).await {
        progress.end(&there?);
        return Ok(());
    }
    drop(progress);
    Err(Failure::new(
        Exit::Unreachable,
        format!("the node is still not safe to stop after {limit:?}: {last}"),
    ))
}

/// Hears from the agent how far `node` is, until it is as far as that; the words for it.
async fn watch(
    client: &mut Client,
    node: &NodeId,
    until: Until,
    mut say: impl FnMut(&str),
) -> Result<String, Failure> {
    let node_id = node.to_string();
    let request = v1::WatchDepartureRequest { node_id };
    let mut departures = answer(client.admin.watch_departure(request).await)?;
    while let Some(departure) = departures.message().await? {
        let is_there = match until {
            Until::OutOfDns => departure.out_of_dns,
            Until::Stoppable => departure.may_stop,
        };
        if is_there {
            return Ok(departure.words);
        }
        say(&departure.words);
    }
    Err(Failure::new(
        Exit::Unreachable,
        "the agent stopped reporting the drain's progress",
    ))
}

/// Takes a drain back.
pub(crate) async fn undrain(
    node: &NodeId,
    write: &SmallWriteArgs,
    target: &Target,
    printer: Printer,
) -> Result<(), Failure> {
    let mut client = Client::connect(target).await?;
    let request = client.request(v1::UndrainNodeRequest {
        node_id: node.to_string(),
        comment: write.comment.clone(),
        force_without_majority: write.force_without_majority,
    });
    let written = answer(client.admin.undrain_node(request).await)?;
    finish(&written, &format!("{node} is back in service"), write, printer)
}
