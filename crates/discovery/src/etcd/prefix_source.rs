//! The etcd source, which reads the keys under a prefix and then watches them.
//!
//! etcd stores the keys of its v3 API and of its legacy v2 API separately. The source uses the v2 keys until a v3 key
//! appears under the prefix.
//!
//! In this file, *cluster*, *member* and *revision* refer to etcd, not to the fleet. *Publishing* the keys means
//! parsing them and sending the result as the source's response.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use async_trait::async_trait;
use etcd_client::{WatchOptions, WatchResponse, WatchStream};
use hafleet_kit::backoff::{Backoff, with_jitter};
use tokio::time::{Instant, sleep, sleep_until};

use super::cluster::{Cluster, Member};
use super::keys::Keys;
use super::{read, version2};
use crate::response::{SourceError, SourceResponse};
use crate::source::{ResponseSender, Source, SourceSettings};

/// The minimum time between two parses of the keys. A change after a quiet period is published immediately. Further
/// changes within this time are published together.
const BATCH_INTERVAL: Duration = Duration::from_millis(50);

/// Converts a prefix and the keys under it to a response.
pub(super) type KeyParser = Box<dyn Fn(&str, &Keys) -> SourceResponse + Send + Sync>;

pub(super) struct PrefixSource {
    cluster: Arc<Cluster>,
    prefix: String,
    settings: SourceSettings,
    parser: KeyParser,
    /// Whether a v3 key has ever appeared. From then on, v2 keys are ignored.
    has_seen_v3_keys: AtomicBool,
    /// Whether a v2 key has ever appeared. Until then, a disabled v2 API just means that there are no v2 keys.
    /// Afterwards, it is an error.
    has_seen_v2_keys: AtomicBool,
}

/// An event that wakes the v3 watch loop.
enum Event {
    /// The watch stream returned a message, closed or failed.
    WatchMessage(Result<Option<WatchResponse>, etcd_client::Error>),
    /// The batched changes may now be published.
    BatchDue,
    /// The *idle check* returned etcd's key count and revision. The check runs when nothing has been sent for about one
    /// poll interval, and detects a watch that has silently stopped working.
    IdleCheck(Result<(usize, i64), SourceError>),
}

/// Whether to send a response that equals the previous response. Periodic repeats show that the source still works.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Repeat {
    Send,
    Skip,
}

/// The response sender, with the state that is needed to skip repeated responses and to limit the rate of parsing.
struct Publisher<'a> {
    sender: &'a ResponseSender,
    last_response: Option<SourceResponse>,
    sent_at: Instant,
    /// When the keys were last parsed, whether or not a response was sent.
    parsed_at: Instant,
    last_parse_duration: Duration,
}

impl PrefixSource {
    pub(super) fn new(
        cluster: Arc<Cluster>,
        prefix: String,
        settings: SourceSettings,
        parser: KeyParser,
    ) -> Self {
        Self {
            cluster,
            prefix,
            settings,
            parser,
            has_seen_v3_keys: AtomicBool::new(false),
            has_seen_v2_keys: AtomicBool::new(false),
        }
    }

    /// Connects to a member of the etcd cluster, and watches the prefix until that member fails. Never returns `Ok`.
    async fn run_session(
        &self,
        sender: &ResponseSender,
        failover: &mut Failover,
    ) -> Result<(), SourceError> {
        let member = self.cluster.connected_member(self.settings.timeout).await?;
        let mut publisher = Publisher::new(sender);
        loop {
            match self.read_and_watch(&member, &mut publisher, failover).await {
                Ok(()) => {
                    tracing::debug!(
                        prefix = self.prefix,
                        "etcd watch is stale; rereading all keys"
                    );
                }
                Err(error) => {
                    self.cluster.fail_over(&member).await;
                    return Err(error);
                }
            }
        }
    }

    /// Reads all keys and watches them. Returns `Ok` if the caller must reread them, for example after a compaction.
    async fn read_and_watch(
        &self,
        member: &Member,
        publisher: &mut Publisher<'_>,
        failover: &mut Failover,
    ) -> Result<(), SourceError> {
        let prefix = self.prefix.as_str();
        let keys = member.with_timeout(read::read_all(member, prefix)).await?;
        if keys.len() > 0 {
            self.has_seen_v3_keys.store(true, Ordering::Relaxed);
        }
        match self.read_v2_keys(member).await? {
            Some(v2_keys) => {
                self.watch_v2_keys(member, publisher, failover, keys.revision(), v2_keys)
                    .await
            }
            None => self.watch_v3_keys(member, publisher, failover, keys).await,
        }
    }

    /// Publishes the v3 `keys`, and keeps them up to date with a watch. Returns `Ok` if the caller must reread them.
    async fn watch_v3_keys(
        &self,
        member: &Member,
        publisher: &mut Publisher<'_>,
        failover: &mut Failover,
        mut keys: Keys,
    ) -> Result<(), SourceError> {
        let prefix = self.prefix.as_str();
        self.publish(publisher, &keys, Repeat::Send);
        let mut watch = member
            .with_timeout(self.open_v3_watch(member, keys.revision()))
            .await?;
        let mut has_unsent_changes = false;
        let mut idle_check = Box::pin(self.run_idle_check(member, publisher.sent_at));
        loop {
            let event = tokio::select! {
                message = watch.message() => Event::WatchMessage(message),
                () = sleep_until(publisher.next_parse_at()), if has_unsent_changes => Event::BatchDue,
                counted = &mut idle_check => Event::IdleCheck(counted),
            };
            let was_sent = match event {
                Event::WatchMessage(message) => {
                    let response = message.map_err(|error| member.error(&error))?;
                    let response = response.ok_or_else(|| watch_closed_error(member))?;
                    if response.canceled() {
                        return handle_cancellation(member, &response);
                    }
                    let is_changed = apply_events(&mut keys, prefix, &response);
                    if is_changed {
                        has_unsent_changes = true;
                        read::check_key_limit(member, prefix, keys.len())?;
                        failover.reset();
                    }
                    false
                }
                Event::BatchDue => {
                    has_unsent_changes = false;
                    self.publish(publisher, &keys, Repeat::Skip)
                }
                Event::IdleCheck(counted) => {
                    let (key_count, revision) = counted?;
                    if key_count != keys.len() || revision < keys.revision() {
                        // The watch missed a change, or the cluster was restored from a backup.
                        return Ok(());
                    }
                    failover.reset();
                    has_unsent_changes = false;
                    self.publish(publisher, &keys, Repeat::Send)
                }
            };
            if was_sent {
                // Restart the timer of the idle check.
                idle_check = Box::pin(self.run_idle_check(member, publisher.sent_at));
            }
        }
    }

    /// Reads the v2 keys. Returns `None` if v3 keys have been seen or the member has no v2 API.
    async fn read_v2_keys(&self, member: &Member) -> Result<Option<Keys>, SourceError> {
        if self.has_seen_v3_keys.load(Ordering::Relaxed) {
            return Ok(None);
        }
        let keys = member
            .with_timeout(member.v2_client.read(&self.prefix))
            .await?;
        match &keys {
            Some(keys) if keys.len() > 0 => self.has_seen_v2_keys.store(true, Ordering::Relaxed),
            None if self.has_seen_v2_keys.load(Ordering::Relaxed) => {
                return Err(SourceError::Denied {
                    what: format!("etcd at {}", member.url),
                    reason: "the v2 API, which provided these servers, is now disabled: start etcd with \
                         --enable-v2, or write the keys with the v3 API".to_owned(),
                });
            }
            _ => {}
        }
        Ok(keys)
    }

    /// Watches the v2 keys, and rereads all of them after each change. Also watches for v3 keys that are written after
    /// `v3_revision`. Returns `Ok` if the caller must start over, for example because a v3 key has appeared.
    async fn watch_v2_keys(
        &self,
        member: &Member,
        publisher: &mut Publisher<'_>,
        failover: &mut Failover,
        v3_revision: i64,
        mut keys: Keys,
    ) -> Result<(), SourceError> {
        let prefix = self.prefix.as_str();
        self.publish(publisher, &keys, Repeat::Send);
        let mut v3_watch = member
            .with_timeout(self.open_v3_watch(member, v3_revision))
            .await?;
        loop {
            failover.reset();
            let refresh_at = publisher.sent_at + version2::refresh_delay(self.settings.interval);
            tokio::select! {
                message = v3_watch.message() => {
                    let response = message.map_err(|error| member.error(&error))?;
                    let response = response.ok_or_else(|| watch_closed_error(member))?;
                    if response.canceled() {
                        return handle_cancellation(member, &response);
                    }
                    if !response.events().is_empty() {
                        // A v3 key has appeared.
                        return Ok(());
                    }
                }
                changed = member.v2_client.changed(prefix, keys.revision()) => changed?,
                () = sleep_until(refresh_at) => {}
            }
            sleep_until(publisher.next_parse_at()).await;
            let Some(new_keys) = self.read_v2_keys(member).await? else {
                return Ok(());
            };
            read::check_key_limit(member, prefix, new_keys.len())?;
            keys = new_keys;
            let is_refresh_due = Instant::now() >= refresh_at;
            let repeat = if is_refresh_due {
                Repeat::Send
            } else {
                Repeat::Skip
            };
            self.publish(publisher, &keys, repeat);
        }
    }

    async fn open_v3_watch(
        &self,
        member: &Member,
        revision: i64,
    ) -> Result<WatchStream, SourceError> {
        let options = WatchOptions::new()
            .with_range(read::range_end(&self.prefix))
            .with_start_revision(revision + 1);
        let client = member.client.watch_client();
        client
            .max_decoding_message_size(read::MAX_MESSAGE_BYTES)
            .watch(self.prefix.as_bytes(), Some(options))
            .await
            .map_err(|error| member.error(&error))
    }

    /// Waits until about one poll interval after `sent_at`, and then returns `(key_count, revision)` from a quorum
    /// read. If this result does not match the caller's copy of the keys, the watch has missed changes.
    async fn run_idle_check(
        &self,
        member: &Member,
        sent_at: Instant,
    ) -> Result<(usize, i64), SourceError> {
        let interval = self.settings.interval.mul_f64(rand::random_range(0.9..1.0));
        sleep_until(sent_at + interval).await;
        member.with_timeout(read::count(member, &self.prefix)).await
    }

    /// Parses `keys` and sends the response. Returns `false` if the response was skipped as a repeat.
    fn publish(&self, publisher: &mut Publisher<'_>, keys: &Keys, repeat: Repeat) -> bool {
        let start = Instant::now();
        let response = (self.parser)(&self.prefix, keys);
        publisher.parsed_at = Instant::now();
        publisher.last_parse_duration = publisher.parsed_at - start;
        if repeat == Repeat::Skip && publisher.last_response.as_ref() == Some(&response) {
            return false;
        }
        publisher.sender.send(Ok(response.clone()));
        publisher.last_response = Some(response);
        publisher.sent_at = Instant::now();
        true
    }
}

#[async_trait]
impl Source for PrefixSource {
    async fn discover(&self, sender: &ResponseSender) {
        let mut failover = Failover::new(self.cluster.size(), self.settings.interval);
        loop {
            let Err(error) = self.run_session(sender, &mut failover).await else {
                continue;
            };
            tracing::debug!(prefix = self.prefix, %error, "etcd member failed");
            if let Some(delay) = failover.record_failure(rand::random()) {
                sender.send(Err(error));
                sleep(delay).await;
            }
        }
    }
}

impl<'a> Publisher<'a> {
    fn new(sender: &'a ResponseSender) -> Self {
        let now = Instant::now();
        Self {
            sender,
            last_response: None,
            sent_at: now,
            parsed_at: now,
            last_parse_duration: Duration::ZERO,
        }
    }

    /// Returns the earliest time of the next parse. The wait is at least nine times the duration of the last parse, so
    /// parsing uses at most 10% of the time.
    fn next_parse_at(&self) -> Instant {
        self.parsed_at + BATCH_INTERVAL.max(self.last_parse_duration * 9)
    }
}

/// Applies the events of a watch response to `keys`, and returns whether any were under `prefix`.
fn apply_events(keys: &mut Keys, prefix: &str, response: &WatchResponse) -> bool {
    let mut is_changed = false;
    let pairs = response.events().iter().filter_map(etcd_client::Event::kv);
    for pair in pairs.filter(|pair| pair.key().starts_with(prefix.as_bytes())) {
        // Detect a deletion by the key's version, because `etcd_client` panics when asked for an unknown event type.
        // A deleted key has version 0, and an existing key has at least version 1 (etcd, `mvccpb.KeyValue`).
        let value = (pair.version() > 0).then(|| pair.value());
        keys.apply(pair.key(), value, pair.mod_revision());
        is_changed = true;
    }
    is_changed
}

/// Handles a watch that the member canceled. Returns `Ok` if the cause was a compaction, and the caller must then
/// reread the keys. Any other cause is an error.
fn handle_cancellation(member: &Member, response: &WatchResponse) -> Result<(), SourceError> {
    if response.compact_revision() > 0 {
        return Ok(());
    }
    Err(SourceError::Denied {
        what: format!("etcd at {}", member.url),
        reason: format!("watch canceled: {}", response.cancel_reason()),
    })
}

fn watch_closed_error(member: &Member) -> SourceError {
    SourceError::Unreachable {
        what: format!("etcd at {}", member.url),
        reason: "the member closed the watch".to_owned(),
    }
}

const INITIAL_BACKOFF: Duration = Duration::from_millis(250);

/// The state of the failover between etcd members. In each *round*, the source tries every member once, without delay.
/// If all members fail, the source reports an error and backs off before the next round.
#[derive(Debug, Clone)]
struct Failover {
    member_count: u32,
    /// The number of members that have failed in this round.
    failures: u32,
    backoff: Backoff,
}

impl Failover {
    fn new(member_count: usize, max_backoff: Duration) -> Self {
        Self {
            member_count: u32::try_from(member_count).unwrap_or(u32::MAX).max(1),
            failures: 0,
            backoff: Backoff::new(INITIAL_BACKOFF, max_backoff),
        }
    }

    fn reset(&mut self) {
        self.failures = 0;
        self.backoff.reset();
    }

    /// Records a member's failure. Returns the backoff delay if the failure ends the round. `jitter` is from 0 to 1.
    fn record_failure(&mut self, jitter: f64) -> Option<Duration> {
        self.failures += 1;
        if self.failures < self.member_count {
            return None;
        }
        self.failures = 0;
        Some(with_jitter(self.backoff.next_delay(), jitter))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn backoff_starts_after_all_members_fail_and_grows() {
        let mut failover = Failover::new(3, Duration::from_secs(1));
        let mut delays = Vec::new();
        for _ in 0..4 {
            assert_eq!(
                (failover.record_failure(1.0), failover.record_failure(1.0)),
                (None, None)
            );
            delays.extend(failover.record_failure(1.0).map(|delay| delay.as_millis()));
        }
        assert_eq!(delays, [250, 500, 1000, 1000]);
        failover.reset();
        assert_eq!(
            (failover.record_failure(0.0), failover.record_failure(0.0)),
            (None, None)
        );
        // A jitter of 0 halves the backoff.
        assert_eq!(
            failover.record_failure(0.0),
            Some(Duration::from_millis(125))
        );
    }
}
