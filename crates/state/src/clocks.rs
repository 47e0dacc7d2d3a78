//! Detects clock skew, and maintains the expiry clocks. The overrides and the blocklist each have an *expiry clock*,
//! which decides when their entries expire (see `documents::writer_clock`). This module passes the current time
//! to those clocks. A node that receives a document late needs that time to work out how old the document is.
//!
//! Agents never order events by wall clocks, but they still report skew. Skew affects certificate expiry and log
//! correlation, and AWS and DNS servers reject requests whose timestamps are minutes off.
//!
//! Agents of all versions send a `Date` header (RFC 9110, section 6.6.1), so any response from the leader gives its
//! time to the second.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use hafleet_cluster::{Liveness, View};
use hafleet_model::report::ClockOffset;
use hafleet_model::{Document, DocumentKind, NodeId};
use http::{HeaderValue, header};
use jiff::Timestamp;
use jiff::fmt::rfc2822::{DateTimeParser, DateTimePrinter};
use tokio::sync::watch;
use tokio::time::Instant;
use tonic::Request;
use tonic::transport::Channel;
use tonic_health::pb::HealthCheckRequest;
use tonic_health::pb::health_client::HealthClient;

use crate::fleet::Fleet;
use crate::reconcile::{Activation, Outcome, Reconcile, Schedule, watch_for};
use crate::time::now_ms;

/// The loop runs infrequently, because wall clocks drift slowly and are rarely set. Each round also saves the expiry
/// clocks to disk. If the agent is killed, the saved clocks are therefore at most one interval behind.
pub const SCHEDULE: Schedule = Schedule::every_ms(30_000).backoff_ms(1_000, 30_000);

/// The timeout for querying another node's time. The time in a slower response would be too inaccurate to use.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(2);

/// The delay before querying the leader again if it did not respond. A newly elected leader may not respond yet.
const RETRY_DELAY: Duration = Duration::from_secs(2);

/// The resolution of the `Date` header. Changes in skew up to this size are noise.
const RESOLUTION_S: u64 = 1;

/// The control loop that compares this node's clock with the leader's.
pub struct ClockLoop {
    fleet: Fleet,
    data_dir: PathBuf,
    view: watch::Receiver<Arc<View>>,
    /// The documents with expiring entries: the overrides and the blocklist.
    expiring_documents: [watch::Receiver<Option<Arc<Document>>>; 2],
    /// The leader in the last round.
    leader: Option<NodeId>,
    /// The clock offset that this node currently gossips, or `None` if its skew is not significant.
    published: Option<ClockOffset>,
}

impl ClockLoop {
    /// Creates the loop, which saves the expiry clocks in `data_dir`.
    pub fn new(fleet: Fleet, data_dir: PathBuf) -> Self {
        Self {
            view: fleet.cluster.view(),
            expiring_documents: [DocumentKind::Overrides, DocumentKind::Blocks]
                .map(|kind| fleet.cluster.document(kind)),
            fleet,
            data_dir,
            leader: None,
            published: None,
        }
    }

    /// Gossips any significant skew from `leader`, and synchronizes the expiry clocks.
    ///
    /// One clock that has jumped forward must not expire all entries, so the earlier of two nodes' times counts.
    async fn sync_with_leader(&mut self, leader: NodeId) -> Result<(), String> {
        let ahead_ms = if leader == self.fleet.node {
            self.publish(None);
            let view = self.fleet.view();
            let mut peers = view.live_peers();
            match peers.find(|peer| peer.liveness == Liveness::Live) {
                Some(peer) => self.measure_skew(&peer.report.id).await?,
                None if view.member_count() == 1 => 0,
                None => return Ok(()),
            }
        } else {
            let ahead_ms = self.measure_skew(&leader).await?;
            self.publish(ClockOffset::if_significant(leader, ahead_ms / 1_000));
            ahead_ms
        };
        let confirmed_ms = now_ms().saturating_sub(ahead_ms.max(0));
        self.fleet.overrides.sync_clock(confirmed_ms);
        self.fleet.blocks.sync_clock(confirmed_ms);
        Ok(())
    }

    /// Returns how far this node's clock is ahead of `peer`'s, in milliseconds.
    async fn measure_skew(&self, peer: &NodeId) -> Result<i64, String> {
        let channel = self.fleet.cluster.channel(peer);
        let channel = channel.map_err(|error| error.to_string())?;
        let peer_ms = query_time(channel).await?;
        Ok(now_ms().saturating_sub(peer_ms))
    }

    fn save_clocks(&self) -> std::io::Result<()> {
        self.fleet.overrides.save_clock(&self.data_dir)?;
        self.fleet.blocks.save_clock(&self.data_dir)
    }

    /// Gossips `offset` in this node's report, unless it differs from the published offset only by noise.
    fn publish(&mut self, offset: Option<ClockOffset>) {
        let is_same = match (&self.published, &offset) {
            (Some(previous), Some(current)) => {
                previous.leader == current.leader
                    && previous.ahead_s.abs_diff(current.ahead_s) <= RESOLUTION_S
            }
            (previous, current) => previous == current,
        };
        if is_same {
            return;
        }
        if let Some(ClockOffset { leader, ahead_s }) = &offset {
            tracing::warn!(%leader, ahead_s, "clock skew between this node and the leader");
        }
        self.published.clone_from(&offset);
        self.fleet
            .cluster
            .update_report(|report| report.clock_offset = offset);
    }
}

impl Reconcile for ClockLoop {
    const NAME: &'static str = "clocks";

    async fn changed(&mut self) {
        let leader_changed = |view: &Arc<View>| view.leadership.leader != self.leader;
        let [overrides, blocks] = &mut self.expiring_documents;
        tokio::select! {
            () = watch_for(&mut self.view, leader_changed) => {}
            Ok(()) = overrides.changed() => {}
            Ok(()) = blocks.changed() => {}
            else => std::future::pending().await,
        }
    }

    async fn reconcile(&mut self, _: Activation) -> Outcome {
        for document in &mut self.expiring_documents {
            document.mark_unchanged();
        }
        self.leader
            .clone_from(&self.view.borrow_and_update().leadership.leader);
        let comparison = match self.leader.clone() {
            Some(leader) => self.sync_with_leader(leader).await.map(|()| Outcome::Done),
            None => Ok(Outcome::Idle("no leader to compare clocks with")),
        };
        // Save the clocks even if there is no leader or it did not respond.
        if let Err(error) = self.save_clocks() {
            return Outcome::Failed(format!(
                "cannot save the expiry clocks of overrides and blocks: {error}"
            ));
        }
        comparison.unwrap_or_else(|reason| {
            tracing::debug!(reason, "cannot query another node's clock");
            Outcome::defer(RETRY_DELAY, "waiting for another node's time")
        })
    }

    async fn shutdown(&mut self) {
        if let Err(error) = self.save_clocks() {
            tracing::warn!(%error, "cannot save the expiry clocks of overrides and blocks");
        }
    }
}

/// Returns the Unix time of the agent behind `channel`, in milliseconds but with a resolution of one second.
async fn query_time(channel: Channel) -> Result<i64, String> {
    let mut request = Request::new(HealthCheckRequest::default());
    request.set_timeout(RESPONSE_TIMEOUT);
    let start = Instant::now();
    let response = HealthClient::new(channel).check(request).await;
    // Error responses also have a `Date` header.
    let (headers, error_message) = match &response {
        Ok(response) => (response.metadata(), None),
        Err(status) => (status.metadata(), Some(status.message())),
    };
    let date = headers.get(header::DATE.as_str());
    let date = date.and_then(|date| date.to_str().ok());
    let date = date.ok_or_else(|| {
        error_message
            .unwrap_or("the response has no Date header")
            .to_owned()
    })?;
    if start.elapsed() > RESPONSE_TIMEOUT {
        return Err("the response was too slow to compare clocks".to_owned());
    }
    let date = DateTimeParser::new().parse_timestamp(date);
    date.map(Timestamp::as_millisecond)
        .map_err(|error| format!("invalid Date header: {error}"))
}

/// Sets the `Date` header to the current time. The HTTP server's default `Date` header is unsuitable: the server caches
/// the value, and does not refresh it for a while after the clock is set back.
pub fn with_date_header<B>(mut response: http::Response<B>) -> http::Response<B> {
    let date = DateTimePrinter::new().timestamp_to_rfc9110_string(&Timestamp::now());
    if let Some(date) = date.ok().and_then(|date| HeaderValue::from_str(&date).ok()) {
        response.headers_mut().insert(header::DATE, date);
    }
    response
}

/// Returns the live nodes with significant clock skew, and how many seconds each is ahead (negative if behind).
///
/// Each node gossips its offset from the leader's clock. The skew is measured against the median of those offsets, not
/// against the leader. If most nodes disagree with the leader's clock, the result therefore lists the leader.
pub fn skews(view: &View) -> BTreeMap<NodeId, i64> {
    let Some(leader) = &view.leadership.leader else {
        return BTreeMap::new();
    };
    let offsets = view.live().map(|member| {
        let offset = member.report.clock_offset.as_ref();
        let offset = offset.filter(|offset| offset.leader == *leader);
        // A node that reports no offset from this leader counts as being in sync with it.
        (&member.report.id, offset.map_or(0, |offset| offset.ahead_s))
    });
    let offsets: Vec<_> = offsets.collect();
    let reference = median(offsets.iter().map(|(_, ahead_s)| *ahead_s).collect());
    let skewed = offsets
        .into_iter()
        .map(|(id, ahead_s)| (id.clone(), ahead_s.saturating_sub(reference)));
    let skewed = skewed.filter(|(_, ahead_s)| ClockOffset::is_significant(*ahead_s));
    skewed.collect()
}

/// Returns the median offset. With an even count, any number between the two middle values is a median. This function
/// picks the number nearest to zero. Zero is the leader's offset, so a tie is resolved in favour of the leader's clock.
fn median(mut values: Vec<i64>) -> i64 {
    values.sort_unstable();
    let value_at = |index: usize| values.get(index).copied().unwrap_or_default();
    let lower_middle = value_at(values.len().saturating_sub(1) / 2);
    let upper_middle = value_at(values.len() / 2);
    0_i64.clamp(lower_middle, upper_middle)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn leader_clock_is_the_reference_unless_most_disagree() {
        // The values are offsets from the leader, whose own offset is 0.
        assert_eq!(median(vec![]), 0);
        assert_eq!(median(vec![0, 7_200]), 0);
        assert_eq!(median(vec![-7_200, 0]), 0);
        assert_eq!(median(vec![0, 7_200, 0]), 0);
        assert_eq!(median(vec![0, -7_200, -7_201]), -7_200);
        assert_eq!(median(vec![0, 9, 8, 0]), 0);
        assert_eq!(median(vec![0, 9, 8, 8]), 8);
    }

    #[test]
    fn response_has_a_current_date_header() {
        let response = with_date_header(http::Response::new(()));
        let date = response.headers()[header::DATE]
            .to_str()
            .unwrap()
            .to_owned();
        let timestamp = DateTimeParser::new().parse_timestamp(&date).unwrap();
        assert!(now_ms() - timestamp.as_millisecond() < 10_000, "{date}");
        assert!(date.ends_with(" GMT"), "{date}");
    }
}
