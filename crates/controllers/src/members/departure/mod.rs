//! How far a drained node is on its way out of use.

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

/// Between two looks at DNS and at the node.
const LOOK_AGAIN: Duration = Duration::from_millis(500);

/// How far the node is, now and after each change.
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
    let seen = Seen {
        fleet: fleet.clone(),
        client: client.clone(),
        departure: Departure::of(&node),
        node,
        told: None,
    };
    // Its calls are made in the name of whoever watches, long after this one has returned.
    let next = move |seen| vouching::for_caller(caller.clone(), Seen::next(seen));
    Ok(Response::new(stream::unfold(Some(seen), next).boxed()))
}

/// What is known of the node, and what the caller was told last.
struct Seen<A> {
    fleet: Fleet,
    client: OwnClient<A>,
    node: NodeId,
    departure: Departure,
    told: Option<v1::Departure>,
}

impl<A: Admin> Seen<A> {
    /// Waits until there is something new. There is nothing after the node may be stopped, or after a failure that lasts.
    async fn next(seen: Option<Self>) -> Option<(Result<v1::Departure, Status>, Option<Self>)> {
        let mut seen = seen?;
        loop {
            if let Err(status) = seen.look().await {
                return Some((Err(status), None));
            }
            let message = seen.departure.message();
            if seen.told.as_ref() != Some(&message) {
                seen.told = Some(message.clone());
                let rest = (!message.may_stop).then_some(seen);
                return Some((Ok(message), rest));
            }
            tokio::time::sleep(LOOK_AGAIN).await;
        }
    }

    /// Asks the leader for the names and the node for its connections. What does not answer now is asked again.
    async fn look(&mut self) -> Result<(), Status> {
        let client = &mut self.client;
        match passing(client.list_dns(v1::ListDnsRequest {}).await)? {
            Ok(list) => self.departure.see_names(&list, Instant::now()),
            Err(why) => self.departure.names_unknown(why),
        }
        let node_id = self.node.to_string();
        match passing(client.get_node(v1::GetNodeRequest { node_id }).await)? {
            Ok(detail) => self.departure.see_node(&detail),
            Err(why) => self.departure.node_unknown(why),
        }
        let view = self.fleet.view();
        self.departure.see_addresses(addresses(&self.fleet, &view));
        Ok(())
    }
}

/// An answer, or the words of a failure that may be over soon.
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
