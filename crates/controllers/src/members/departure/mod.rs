//! The `WatchDeparture` RPC, which streams the progress of a node's drain until the node can be stopped.

mod rule;

use crate::virtual_ip::status::addresses;
use std::time::Duration;

use futures_util::StreamExt as _;
use futures_util::stream::{self, BoxStream};
use hafleet_api::call::{Answer, caller, required};
use hafleet_api::relay::{OwnClient, Route as _};
use hafleet_api::v1::admin_server::Admin;
use hafleet_api::{Failure, v1, vouching};
use hafleet_model::NodeId;
use hafleet_state::Fleet;
use tokio::time::Instant;
use tonic::{Code, Request, Response, Status};

use rule::Departure;

/// The interval between polls of the DNS status and the node.
const LOOK_AGAIN: Duration = Duration::from_millis(500);

/// A stream of the node's current drain progress, followed by every change.
pub type Watch = BoxStream<'static, Result<v1::Departure, Status>>;

/// Handles `WatchDeparture`.
pub async fn watch<A: Admin>(
    fleet: &Fleet,
    client: &OwnClient<A>,
    request: Request<v1::WatchDepartureRequest>,
) -> Answer<Watch> {
    let caller = caller(&request)?.clone();
    let node: NodeId = required("node_id", &request.get_ref().node_id)?;
    fleet.way_to(&node)?;
    let watcher = Seen {
        fleet: fleet.clone(),
        client: client.clone(),
        departure: Departure::of(&node),
        node,
        told: None,
    };
    // The stream makes its RPCs on behalf of the caller, long after this handler has returned.
    let next = move |watcher| vouching::for_caller(caller.clone(), Seen::next(watcher));
    Ok(Response::new(stream::unfold(Some(watcher), next).boxed()))
}

/// The state of one `WatchDeparture` stream.
struct Seen<A> {
    fleet: Fleet,
    client: OwnClient<A>,
    node: NodeId,
    departure: Departure,
    told: Option<v1::Departure>,
}

impl<A: Admin> Seen<A> {
    /// Waits until the progress changes. The stream ends once the node may be stopped, or after a permanent error.
    async fn next(watcher: Option<Self>) -> Option<(Result<v1::Departure, Status>, Option<Self>)> {
        let mut watcher = watcher?;
        loop {
            if let Err(status) = watcher.look().await {
                return Some((Err(status), None));
            }
            let message = watcher.departure.message();
            if watcher.told.as_ref() != Some(&message) {
                watcher.told = Some(message.clone());
                let next_state = (!message.may_stop).then_some(watcher);
                return Some((Ok(message), next_state));
            }
            tokio::time::sleep(LOOK_AGAIN).await;
        }
    }

    /// Queries the leader for the DNS status and the node for its connections. The next poll retries after a transient
    /// error.
    async fn look(&mut self) -> Result<(), Status> {
        let client = &mut self.client;
        match passing(client.list_dns(v1::ListDnsRequest {}).await)? {
            Ok(list) => self.departure.see_names(&list, Instant::now()),
            Err(reason) => self.departure.names_unknown(reason),
        }
        let node_id = self.node.to_string();
        match passing(client.get_node(v1::GetNodeRequest { node_id }).await)? {
            Ok(detail) => self.departure.see_node(&detail),
            Err(reason) => self.departure.node_unknown(reason),
        }
        let view = self.fleet.view();
        self.departure.see_addresses(addresses(&self.fleet, &view));
        Ok(())
    }
}

/// Separates transient errors, whose message becomes the inner `Err`, from permanent ones.
fn passing<T>(result: Result<Response<T>, Status>) -> Result<Result<T, String>, Status> {
    match result {
        Ok(response) => Ok(Ok(response.into_inner())),
        Err(status) => match status.code() {
            Code::Unavailable | Code::DeadlineExceeded | Code::Cancelled => {
                Ok(Err(status.message().to_owned()))
            }
            _ => Err(Failure::Answered(Box::new(status)).into()),
        },
    }
}
