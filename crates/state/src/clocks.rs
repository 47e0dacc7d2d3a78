//! Wall clocks: whether this node's agrees with the leader's, and whose are apart in the fleet.
//!
//! No agent decides anything by another's clock. But certificates end by clocks, people compare logs by them, and AWS and
//! name servers refuse whoever is minutes off; so it is told. The leader's clock also says how old a document was that came late
//! ([`crate::documents::writer_clock`]).
//!
//! Agents date their answers (RFC 9110, section 6.6.1), in every version. So any answer of the leader's tells its clock, to the
//! second.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use hafleet_cluster::View;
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
use crate::reconcile::{Activation, Outcome, Pace, Reconcile, watch_for};
use crate::time::now_ms;

/// Clocks go wrong slowly, or when somebody sets them. So much of the time that was counted is lost when an agent is killed.
pub const PACE: Pace = Pace::every_ms(30_000).backoff_ms(1_000, 30_000);

/// An answer that takes longer tells too little of the time.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(2);

/// Until a leader that did not answer, such as one that has just begun to lead, is asked again.
const RETRY: Duration = Duration::from_secs(2);

/// Clocks are compared to the second, so a second more or less is no other difference.
const RESOLUTION_S: u64 = 1;

/// Compares this node's clock with the leader's.
pub struct ClockLoop {
    fleet: Fleet,
    data_dir: PathBuf,
    view: watch::Receiver<Arc<View>>,
    /// What ends by itself.
    written: [watch::Receiver<Option<Arc<Document>>>; 2],
    /// The leader in the last round.
    leader: Option<NodeId>,
    published: Option<ClockOffset>,
}

impl ClockLoop {
    /// Creates the loop, which saves the clocks of expiring documents in `data_dir`.
    pub fn new(fleet: Fleet, data_dir: PathBuf) -> Self {
        Self {
            view: fleet.cluster.view(),
            written: [DocumentKind::Overrides, DocumentKind::Blocks]
                .map(|kind| fleet.cluster.document(kind)),
            fleet,
            data_dir,
            leader: None,
            published: None,
        }
    }

    /// How far this node's clock is ahead of `leader`'s, in milliseconds.
    async fn ahead_of(&self, leader: &NodeId) -> Result<i64, String> {
        if *leader == self.fleet.node {
            return Ok(0);
        }
        let channel = self.fleet.cluster.channel(leader);
        let channel = channel.map_err(|error| error.to_string())?;
        let shown_ms = ask(channel).await?;
        Ok(now_ms().saturating_sub(shown_ms))
    }

    /// Notes how much time has passed of what ends by itself.
    fn note(&self) -> std::io::Result<()> {
        self.fleet.overrides.save_clock(&self.data_dir)?;
        self.fleet.blocks.save_clock(&self.data_dir)
    }

    fn publish(&mut self, offset: Option<ClockOffset>) {
        let is_same = match (&self.published, &offset) {
            (Some(before), Some(now)) => {
                before.leader == now.leader && before.ahead_s.abs_diff(now.ahead_s) <= RESOLUTION_S
            }
            (before, now) => before == now,
        };
        if is_same {
            return;
        }
        if let Some(ClockOffset { leader, ahead_s }) = &offset {
            tracing::warn!(%leader, ahead_s, "clock skew between this node and the leader");
        }
        self.published.clone_from(&offset);
        self.fleet.cluster.report(|report| report.clock = offset);
    }
}

impl Reconcile for ClockLoop {
    const NAME: &'static str = "clocks";

    async fn changed(&mut self) {
        let is_led_otherwise = |view: &Arc<View>| view.leadership.leader != self.leader;
        let [overrides, blocks] = &mut self.written;
        tokio::select! {
            () = watch_for(&mut self.view, is_led_otherwise) => {}
            Ok(()) = overrides.changed() => {}
            Ok(()) = blocks.changed() => {}
            else => std::future::pending().await,
        }
    }

    async fn reconcile(&mut self, _: Activation) -> Outcome {
        for written in &mut self.written {
            written.mark_unchanged();
        }
        self.leader
            .clone_from(&self.view.borrow_and_update().leadership.leader);
        let compared = match self.leader.clone() {
            Some(leader) => self.ahead_of(&leader).await.map(|ahead_ms| {
                let leader_ms = now_ms().saturating_sub(ahead_ms);
                self.fleet.overrides.set_clock(leader_ms);
                self.fleet.blocks.set_clock(leader_ms);
                self.publish(ClockOffset::notable(leader, ahead_ms / 1_000));
                Outcome::Done
            }),
            None => Ok(Outcome::Inert("no leader to compare clocks with")),
        };
        if let Err(error) = self.note() {
            return Outcome::Failed(format!("cannot save the expiry clocks of overrides and blocks: {error}"));
        }
        compared.unwrap_or_else(|reason| {
            tracing::debug!(reason, "cannot query the leader's clock");
            Outcome::later(RETRY, "waiting for the leader's time")
        })
    }

    async fn end(&mut self) {
        if let Err(error) = self.note() {
            tracing::warn!(%error, "cannot save the expiry clocks of overrides and blocks");
        }
    }
}

/// What the clock of the agent behind `channel` shows, in milliseconds since 1970, to the second.
async fn ask(channel: Channel) -> Result<i64, String> {
    let mut request = Request::new(HealthCheckRequest::default());
    request.set_timeout(ANSWER_TIMEOUT);
    let begun = Instant::now();
    let answer = HealthClient::new(channel).check(request).await;
    // A refusal is dated as well.
    let (headers, problem) = match &answer {
        Ok(answer) => (answer.metadata(), None),
        Err(status) => (status.metadata(), Some(status.message())),
    };
    let date = headers.get(header::DATE.as_str());
    let date = date.and_then(|date| date.to_str().ok());
    let date = date.ok_or_else(|| problem.unwrap_or("the response has no Date header").to_owned())?;
    if begun.elapsed() > ANSWER_TIMEOUT {
        return Err("the response was too slow to compare clocks".to_owned());
    }
    let date = DateTimeParser::new().parse_timestamp(date);
    date.map(Timestamp::as_millisecond)
        .map_err(|error| format!("invalid Date header: {error}"))
}

/// Dates an answer. The server would do so as well, and goes on with the old time for a while when its clock is set back.
pub fn dated<B>(mut answer: http::Response<B>) -> http::Response<B> {
    let date = DateTimePrinter::new().timestamp_to_rfc9110_string(&Timestamp::now());
    if let Some(date) = date.ok().and_then(|date| HeaderValue::from_str(&date).ok()) {
        answer.headers_mut().insert(header::DATE, date);
    }
    answer
}

/// How far the clocks of live nodes are ahead of the others', in seconds, negative when behind; those that are worth a word.
///
/// All were compared with the leader's, which is taken to be right unless most nodes disagree.
pub fn apart(view: &View) -> BTreeMap<NodeId, i64> {
    let Some(leader) = &view.leadership.leader else {
        return BTreeMap::new();
    };
    let ahead = view.live().map(|member| {
        let offset = member.report.clock.as_ref();
        let offset = offset.filter(|offset| offset.leader == *leader);
        (&member.report.id, offset.map_or(0, |offset| offset.ahead_s))
    });
    let ahead: Vec<_> = ahead.collect();
    let right = middle(ahead.iter().map(|(_, ahead_s)| *ahead_s).collect());
    let apart = ahead
        .into_iter()
        .map(|(id, ahead_s)| (id.clone(), ahead_s.saturating_sub(right)));
    let apart = apart.filter(|(_, ahead_s)| ClockOffset::is_notable(*ahead_s));
    apart.collect()
}

/// The median; of an even number what is nearest to 0 between the two in the middle.
fn middle(mut all: Vec<i64>) -> i64 {
    all.sort_unstable();
    let at = |index: usize| all.get(index).copied().unwrap_or_default();
    0.clamp(at(all.len().saturating_sub(1) / 2), at(all.len() / 2))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_leaders_clock_is_right_unless_most_disagree() {
        assert_eq!(middle(vec![]), 0);
        assert_eq!(middle(vec![0, 7_200]), 0);
        assert_eq!(middle(vec![-7_200, 0]), 0);
        assert_eq!(middle(vec![0, 7_200, 0]), 0);
        assert_eq!(middle(vec![0, -7_200, -7_201]), -7_200);
        assert_eq!(middle(vec![0, 9, 8, 0]), 0);
        assert_eq!(middle(vec![0, 9, 8, 8]), 8);
    }

    #[test]
    fn answers_tell_the_time() {
        let answer = dated(http::Response::new(()));
        let date = answer.headers()[header::DATE].to_str().unwrap().to_owned();
        let told = DateTimeParser::new().parse_timestamp(&date).unwrap();
        assert!(now_ms() - told.as_millisecond() < 10_000, "{date}");
        assert!(date.ends_with(" GMT"), "{date}");
    }
}
