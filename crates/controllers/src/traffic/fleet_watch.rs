//! Serves `WatchTraffic` by merging the traffic streams of all nodes.
//!
//! One *reader* task per node drains that node's stream into a bounded queue, even if the caller stops reading. An
//! unread stream would exhaust the HTTP/2 flow-control window of the connection to that node. That would stall gossip,
//! which uses the same connection.
//!
//! The caller receives *updates*, which carry the newly captured requests and the status of each node. Once per second,
//! an update is due even without new requests. That update is called a *report*. If the caller asked for a ranking of
//! the most frequent clients, paths or hosts, each report includes it.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use hafleet_api::convert::timestamp_order;
use hafleet_api::relay::InProcessClient;
use hafleet_api::traffic::MAX_ROWS;
use hafleet_api::v1::admin_server::Admin;
use hafleet_api::{delegation, v1};
use hafleet_identity::Caller;
use hafleet_model::NodeId;
use hafleet_state::Fleet;
use parking_lot::Mutex;
use tokio::time::{Instant, sleep, timeout};
use tokio_util::task::AbortOnDropHandle;
use tonic::{Code, Status};

use super::access::Access;
use super::ranking::rank;
use super::request_queue::RequestQueue;
use super::{FLUSH_INTERVAL, REPORT_INTERVAL, UNREACHABLE, selected_nodes};

const DEFAULT_ROWS: usize = 20;
/// How long the first update waits for all nodes to respond.
const STARTUP_TIMEOUT: Duration = Duration::from_secs(3);
/// A node that sends nothing for this long counts as unreachable.
const NODE_TIMEOUT: Duration = Duration::from_secs(8);
const RETRY_DELAY: Duration = Duration::from_secs(1);
/// The delay after a node has rejected the call. It is long because each rejection adds to that node's audit log.
const RETRY_DELAY_AFTER_REJECTION: Duration = Duration::from_secs(15);
/// The `reason` in a node's status until its reader gets the first response or error.
const CONNECTING: &str = "connecting";

/// The state of one `WatchTraffic` stream. Dropping it stops the readers.
pub(super) struct FleetWatch<A> {
    context: Arc<Context>,
    client: InProcessClient<A>,
    access: Access,
    readers: BTreeMap<NodeId, AbortOnDropHandle<()>>,
    /// When the next report is due. `None` until the first update.
    next_report: Option<Instant>,
}

/// The state that the reader tasks share.
struct Context {
    fleet: Fleet,
    caller: Caller,
    options: v1::WatchTrafficRequest,
    inbox: Mutex<Inbox>,
}

/// The data that the readers have received, from which the next update is built.
struct Inbox {
    queue: RequestQueue,
    nodes: BTreeMap<NodeId, NodeState>,
}

#[derive(Default)]
struct NodeState {
    /// The last status from the current connection, or the reason why there is no connection.
    reported: v1::CaptureStatus,
    /// The losses (see [`add_losses`]) that `reported` does not include. These are the losses on earlier connections,
    /// the time spent reconnecting, and the requests that `Inbox::queue` dropped.
    other_losses: v1::CaptureStatus,
    /// The node's latest counts for the ranking.
    summary: Option<v1::TrafficSummary>,
    /// When the node last sent a message.
    last_update_at: Option<Instant>,
    /// The value of `last_update_at` when the connection broke. Used to measure the gap in the capture.
    interrupted_at: Option<Instant>,
}

impl<A: Admin> FleetWatch<A> {
    pub(super) fn new(
        fleet: Fleet,
        client: InProcessClient<A>,
        caller: Caller,
        options: v1::WatchTrafficRequest,
        access: Access,
    ) -> Self {
        let inbox = Mutex::new(Inbox {
            queue: RequestQueue::new(options.max_requests_per_second),
            nodes: BTreeMap::new(),
        });
        Self {
            context: Arc::new(Context {
                fleet,
                caller,
                options,
                inbox,
            }),
            client,
            access,
            readers: BTreeMap::new(),
            next_report: None,
        }
    }

    /// Returns the next update as soon as captured requests have arrived or a report is due.
    pub(super) async fn next(&mut self) -> Result<v1::TrafficUpdate, Status> {
        if self.next_report.is_none() {
            self.connect().await;
        }
        loop {
            sleep(FLUSH_INTERVAL).await;
            let now = Instant::now();
            let is_report_due = self.next_report.is_none_or(|due| now >= due);
            if is_report_due {
                self.access.refresh()?;
                self.follow_membership();
                // This loop wakes only every `FLUSH_INTERVAL`. Set the due time one interval early to compensate.
                self.next_report = Some(now + REPORT_INTERVAL - FLUSH_INTERVAL);
            }
            let mut inbox = self.context.inbox.lock();
            let mut requests = inbox.queue.take();
            if is_report_due || !requests.is_empty() {
                requests.sort_by_key(|request| timestamp_order(request.time));
                return Ok(v1::TrafficUpdate {
                    requests,
                    ranking: if is_report_due {
                        inbox.ranking(&self.context.options)
                    } else {
                        None
                    },
                    nodes: inbox
                        .nodes
                        .iter()
                        .map(|(id, node)| node.status(id))
                        .collect(),
                    teams: self.access.teams.clone(),
                });
            }
        }
    }

    /// Starts the readers, and waits for each node's first response.
    async fn connect(&mut self) {
        self.follow_membership();
        let deadline = Instant::now() + STARTUP_TIMEOUT;
        let is_connecting = |node: &NodeState| node.reported.reason == CONNECTING;
        while Instant::now() < deadline
            && self.context.inbox.lock().nodes.values().any(is_connecting)
        {
            sleep(FLUSH_INTERVAL).await;
        }
    }

    /// Starts a reader for each new node, and stops the readers of nodes that have left the fleet.
    fn follow_membership(&mut self) {
        let context = &self.context;
        let watched = selected_nodes(&context.fleet, &context.options.node_ids);

        let mut inbox = context.inbox.lock();
        inbox.nodes.retain(|id, _| watched.contains(id));
        self.readers.retain(|id, _| watched.contains(id));
        for id in &watched {
            if self.readers.contains_key(id) {
                continue;
            }
            let node = inbox.nodes.entry(id.clone()).or_default();
            node.mark_disconnected(CONNECTING);
            let reader = Arc::clone(context).follow_node(self.client.clone(), id.clone());
            let reader = delegation::on_behalf_of(context.caller.clone(), reader);
            let task = AbortOnDropHandle::new(tokio::spawn(reader));
            self.readers.insert(id.clone(), task);
        }
    }
}

impl Context {
    /// Reads the stream of node `id`, and reconnects whenever it fails.
    async fn follow_node<A: Admin>(self: Arc<Self>, mut client: InProcessClient<A>, id: NodeId) {
        loop {
            let Err(error) = Box::pin(self.read_stream(&mut client, &id)).await;
            let reason = match error.code() {
                Code::PermissionDenied | Code::ResourceExhausted => error.message(),
                _ => UNREACHABLE,
            };
            tracing::debug!(node = %id, %error, "traffic stream failed");
            if let Some(node) = self.inbox.lock().nodes.get_mut(&id) {
                node.mark_disconnected(reason);
            }
            match error.code() {
                Code::PermissionDenied | Code::ResourceExhausted => {
                    sleep(RETRY_DELAY_AFTER_REJECTION).await;
                }
                _ => sleep(RETRY_DELAY).await,
            }
        }
    }

    /// Opens the stream of node `id`, and moves its messages to the inbox until the stream fails.
    async fn read_stream<A: Admin>(
        &self,
        client: &mut InProcessClient<A>,
        id: &NodeId,
    ) -> Result<Infallible, Status> {
        let timed_out = |_| Status::deadline_exceeded("no response");
        let request = v1::WatchNodeTrafficRequest {
            node_id: id.to_string(),
            watch: Some(self.options.clone()),
        };
        let response = timeout(NODE_TIMEOUT, client.watch_node_traffic(request)).await;
        let mut stream = response.map_err(timed_out)??.into_inner();
        loop {
            let update = timeout(NODE_TIMEOUT, stream.message())
                .await
                .map_err(timed_out)??;
            let update = update.ok_or_else(|| Status::unavailable("the stream ended"))?;
            self.inbox.lock().receive(id, update);
        }
    }
}

impl Inbox {
    fn receive(&mut self, id: &NodeId, update: v1::NodeTrafficUpdate) {
        let Some(node) = self.nodes.get_mut(id) else {
            return;
        };
        if let Some(since) = node.interrupted_at.take() {
            let gap_ms = since.elapsed().as_millis().try_into().unwrap_or(u32::MAX);
            node.other_losses.gap_ms = node.other_losses.gap_ms.saturating_add(gap_ms);
        }
        node.last_update_at = Some(Instant::now());
        node.reported = update.status.unwrap_or_default();
        node.summary = update.summary.or(node.summary.take());
        let mut dropped = v1::CaptureStatus::default();
        for request in update.requests {
            self.queue.push(request, &mut dropped);
        }
        add_losses(&mut node.other_losses, &dropped);
    }

    fn ranking(&self, options: &v1::WatchTrafficRequest) -> Option<v1::TrafficRanking> {
        let max_rows = match options.max_rows as usize {
            0 => DEFAULT_ROWS,
            rows => rows.min(MAX_ROWS),
        };
        let summaries = self.nodes.values().filter_map(|node| node.summary.as_ref());
        let is_requested = options.rank_by() != v1::TrafficKey::Unspecified;
        is_requested.then(|| rank(&summaries.collect::<Vec<_>>(), max_rows))
    }
}

impl NodeState {
    /// Replaces the node's status with `reason`, but keeps the losses counted so far.
    fn mark_disconnected(&mut self, reason: &str) {
        let last = std::mem::take(&mut self.reported);
        if last.capturing {
            self.interrupted_at = self.last_update_at;
        }
        add_losses(&mut self.other_losses, &last);
        reason.clone_into(&mut self.reported.reason);
        self.summary = None;
    }

    fn status(&self, id: &NodeId) -> v1::CaptureStatus {
        let mut status = self.reported.clone();
        status.node_id = id.to_string();
        add_losses(&mut status, &self.other_losses);
        status
    }
}

/// Adds the losses of `other` to `sum`. `lost` counts requests that overflowed a buffer, `skipped` counts requests that
/// exceeded the rate limit, and `gap_ms` is the time during which nothing was captured.
fn add_losses(sum: &mut v1::CaptureStatus, other: &v1::CaptureStatus) {
    sum.lost = sum.lost.saturating_add(other.lost);
    sum.skipped = sum.skipped.saturating_add(other.skipped);
    sum.gap_ms = sum.gap_ms.saturating_add(other.gap_ms);
}
