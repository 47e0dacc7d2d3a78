//! RPC handlers for live traffic. `WatchTraffic` streams the whole fleet's HTTP requests to a user. It collects them by
//! calling `WatchNodeTraffic` on each node. A *watch* is one such stream.

use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt as _;
use futures_util::stream::{self, BoxStream};
use hafleet_api::call::{RpcResult, audit_context, caller, validate_node_id};
use hafleet_api::relay::InProcessClient;
use hafleet_api::traffic::Filter;
use hafleet_api::v1::admin_server::Admin;
use hafleet_api::{Failure, v1};
use hafleet_dataplane::LocalNode;
use hafleet_identity::Credentials;
use hafleet_state::Fleet;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc};
use tokio_util::task::AbortOnDropHandle;
use tonic::{Request, Response, Status};

use super::access::Access;
use super::fleet_watch::FleetWatch;
use super::node_watch::NodeWatch;
use super::validate_nodes;

/// The maximum number of concurrent watches of one node's traffic.
const MAX_WATCHES: usize = 8;
/// Team members cannot start a watch while this many are running. The remaining slots are reserved for operators.
const MAX_TEAM_WATCHES: usize = 5;
/// If the caller reads nothing for this long, the stream is closed. This also stops the capture.
const STALL_TIMEOUT: Duration = Duration::from_secs(30);

pub type UpdateStream<T> = BoxStream<'static, Result<T, Status>>;

/// Limits the number of concurrent watches of this node's traffic, to bound their memory use.
#[derive(Clone)]
pub struct WatchSlots(Arc<Semaphore>);

impl Default for WatchSlots {
    fn default() -> Self {
        Self(Arc::new(Semaphore::new(MAX_WATCHES)))
    }
}

impl WatchSlots {
    fn acquire(&self, access: &Access) -> Result<OwnedSemaphorePermit, Failure> {
        let used = MAX_WATCHES - self.0.available_permits();
        let permit = Arc::clone(&self.0).try_acquire_owned().ok();
        // `teams` lists the teams to which the caller is restricted. It is empty only for operators and admins.
        let is_operator = access.teams.is_empty();
        let permit = permit.filter(|_| is_operator || used < MAX_TEAM_WATCHES);
        permit.ok_or_else(|| {
            Failure::Busy(format!("{used} traffic watches are already running; stop one (`hafleet audit` shows their users)"))
        })
    }
}

pub fn watch<A: Admin>(
    fleet: &Fleet,
    credentials: &Arc<Credentials>,
    client: InProcessClient<A>,
    request: &Request<v1::WatchTrafficRequest>,
) -> RpcResult<UpdateStream<v1::TrafficUpdate>> {
    let options = request.get_ref();
    // Discard the parsed filter, because each node applies the filter itself.
    let (_, access) = validate_and_authorize(fleet, credentials, request, options)?;
    validate_nodes(fleet, &options.node_ids)?;
    let caller = caller(request)?.clone();
    let watch = FleetWatch::new(fleet.clone(), client, caller, options.clone(), access);
    let updates = stream::unfold(watch, |mut watch| async {
        Some((watch.next().await, watch))
    });
    Ok(Response::new(end_when_stalled(updates.boxed())))
}

pub fn watch_node(
    local: &LocalNode,
    credentials: &Arc<Credentials>,
    slots: &WatchSlots,
    request: &Request<v1::WatchNodeTrafficRequest>,
) -> RpcResult<UpdateStream<v1::NodeTrafficUpdate>> {
    validate_node_id(&request.get_ref().node_id)?;
    let options = request.get_ref().watch.clone().unwrap_or_default();
    let (filter, access) = validate_and_authorize(&local.fleet, credentials, request, &options)?;
    let permit = slots.acquire(&access)?;
    let watch = NodeWatch::start(local, &options, filter, access, permit);
    let updates = stream::unfold(watch, |mut watch| async {
        Some((watch.next().await, watch))
    });
    Ok(Response::new(end_when_stalled(updates.boxed())))
}

/// Validates `options`, describes them in the audit record, and authorizes the caller.
fn validate_and_authorize<T>(
    fleet: &Fleet,
    credentials: &Arc<Credentials>,
    request: &Request<T>,
    options: &v1::WatchTrafficRequest,
) -> Result<(Filter, Access), Status> {
    let caller = caller(request)?;
    let filter = Filter::parse(options.filter.as_ref())?;
    audit_context(request).set_subject(audit_subject(options, &filter));
    let access = Access::new(fleet, credentials, caller)?;
    let is_restricted_to_teams = !access.teams.is_empty();
    if options.unsampled && is_restricted_to_teams {
        // Disabling sampling would slow down the whole node, including other teams' traffic.
        return Err(Status::from(Failure::Denied {
            caller: caller.identity.principal.to_string(),
            method: "WatchTraffic without sampling",
            needed: "operator",
        }));
    }
    Ok((filter, access))
}

fn audit_subject(options: &v1::WatchTrafficRequest, filter: &Filter) -> String {
    let ranking = match options.rank_by() {
        v1::TrafficKey::Unspecified => None,
        v1::TrafficKey::Client => Some("top clients"),
        v1::TrafficKey::Path => Some("top paths"),
        v1::TrafficKey::Host => Some("top hosts"),
        v1::TrafficKey::UserAgent => Some("top user-agents"),
    };
    let requests = (options.max_requests_per_second > 0).then_some("requests");
    let modes = [requests, ranking, options.unsampled.then_some("unsampled")];
    let mut parts: Vec<_> = modes.into_iter().flatten().map(str::to_owned).collect();
    parts.extend(filter.conditions());
    parts.extend(options.node_ids.iter().map(|id| format!("node={id}")));
    parts.join(" ")
}

/// Wraps `updates` so that it is dropped after its first error, or once the caller has not read for `STALL_TIMEOUT`.
fn end_when_stalled<T: Send + 'static>(mut updates: UpdateStream<T>) -> UpdateStream<T> {
    let (sender, mut receiver) = mpsc::channel(1);
    let task = AbortOnDropHandle::new(tokio::spawn(async move {
        while let Some(update) = updates.next().await {
            let is_error = update.is_err();
            if sender.send_timeout(update, STALL_TIMEOUT).await.is_err() || is_error {
                break;
            }
        }
    }));
    let received = stream::poll_fn(move |context| {
        // Move the task into the stream. A disconnect drops the stream, which aborts the task and stops the capture.
        let _task = &task;
        receiver.poll_recv(context)
    });
    received.boxed()
}
