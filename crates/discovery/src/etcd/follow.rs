//! The etcd source, which reads the keys under a prefix and then watches them.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use async_trait::async_trait;
use etcd_client::{WatchOptions, WatchResponse, WatchStream};
use hafleet_kit::backoff::{Backoff, spread};
use tokio::time::{Instant, sleep, sleep_until};

use super::cluster::{Cluster, Member};
use super::keys::Keys;
use super::{read, version2};
use crate::answer::{Answer, SourceError};
use crate::source::{Answers, Source, SourceSettings};

/// The minimum time between two parses of the keys. The first change is sent immediately, and changes that follow
/// within this time are batched.
const GATHERED: Duration = Duration::from_millis(50);

/// A function that converts the keys under a prefix to a response.
pub(super) type Meaning = Box<dyn Fn(&str, &Keys) -> Answer + Send + Sync>;

/// A source that watches the keys under one prefix.
pub(super) struct Follower {
    cluster: Arc<Cluster>,
    prefix: String,
    settings: SourceSettings,
    meaning: Meaning,
    /// Whether v3 keys have ever been seen. If so, leftover v2 keys are ignored.
    has_version3: AtomicBool,
    /// Whether v2 keys have ever been seen. If so, a disabled v2 API is an error instead of an empty response.
    has_version2: AtomicBool,
}

/// An event that wakes the watch loop.
enum Event {
    /// The watch stream returned a message, closed or failed.
    Watched(Result<Option<WatchResponse>, etcd_client::Error>),
    /// The batched changes are due to be sent.
    Gathered,
    /// The periodic check of an idle watch returned the key count and the revision.
    Counted(Result<(usize, i64), SourceError>),
}

/// The sender, with the state that is needed to deduplicate and rate-limit responses.
struct Speech<'a> {
    answers: &'a Answers,
    last: Option<Answer>,
    at: Instant,
    /// When the keys were last parsed, whether or not a response was sent.
    looked: Instant,
    /// How long that parse took.
    effort: Duration,
}

impl Follower {
    pub(super) fn new(
        cluster: Arc<Cluster>,
        prefix: String,
        settings: SourceSettings,
        parser: Meaning,
    ) -> Self {
        Self {
            cluster,
            prefix,
            settings,
            meaning: parser,
            has_version3: AtomicBool::new(false),
            has_version2: AtomicBool::new(false),
        }
    }

    /// Connects to a member and watches the prefix until the member fails.
    async fn with_member(&self, sender: &Answers, retry: &mut Retry) -> Result<(), SourceError> {
        let member = self.cluster.member(self.settings.timeout).await?;
        let mut publisher = Speech::new(sender);
        loop {
            match self.read_and_watch(&member, &mut publisher, retry).await {
                Ok(()) => {
                    tracing::debug!(
                        prefix = self.prefix,
                        "etcd watch is stale; rereading all keys"
                    );
                }
                Err(error) => {
                    self.cluster.leave(&member).await;
                    return Err(error);
                }
            }
        }
    }

    /// Reads all keys and watches them. Returns `Ok` if they must be reread, because their history was compacted or the
    /// watch missed a change.
    async fn read_and_watch(
        &self,
        member: &Member,
        publisher: &mut Speech<'_>,
        retry: &mut Retry,
    ) -> Result<(), SourceError> {
        let prefix = self.prefix.as_str();
        let mut keys = member.within(read::all(member, prefix)).await?;
        if keys.len() > 0 {
            self.has_version3.store(true, Ordering::Relaxed);
        }
        if let Some(v2_keys) = self.version2(member).await? {
            return self
                .watch_version2(member, publisher, retry, keys.revision(), v2_keys)
                .await;
        }
        self.say(publisher, &keys, true);
        let mut watch = member.within(self.watch(member, keys.revision())).await?;
        let mut is_changed = false;
        let mut count = Box::pin(self.count(member, publisher.at));
        loop {
            let event = tokio::select! {
                message = watch.message() => Event::Watched(message),
                () = sleep_until(publisher.next_look()), if is_changed => Event::Gathered,
                counted = &mut count => Event::Counted(counted),
            };
            match event {
                Event::Watched(message) => {
                    let response = message.map_err(|error| member.error(&error))?;
                    let response = response.ok_or_else(|| ended(member))?;
                    if response.canceled() {
                        return canceled(member, &response);
                    }
                    if apply(&mut keys, prefix, &response) {
                        is_changed = true;
                        read::expect_few(member, prefix, keys.len())?;
                        retry.well();
                    }
                    continue;
                }
                Event::Gathered => {
                    is_changed = false;
                    if !self.say(publisher, &keys, false) {
                        continue;
                    }
                }
                Event::Counted(counted) => {
                    let (key_count, revision) = counted?;
                    if key_count != keys.len() || revision < keys.revision() {
                        return Ok(());
                    }
                    retry.well();
                    is_changed = false;
                    self.say(publisher, &keys, true);
                }
            }
            count = Box::pin(self.count(member, publisher.at));
        }
    }

    /// Reads the v2 keys. Returns `None` if v3 keys have been seen or the member has no v2 API.
    async fn version2(&self, member: &Member) -> Result<Option<Keys>, SourceError> {
        if self.has_version3.load(Ordering::Relaxed) {
            return Ok(None);
        }
        let keys = member.within(member.version2.read(&self.prefix)).await?;
        match &keys {
            Some(keys) if keys.len() > 0 => self.has_version2.store(true, Ordering::Relaxed),
            None if self.has_version2.load(Ordering::Relaxed) => {
                return Err(SourceError::Refused {
                    what: format!("etcd at {}", member.url),
                    why: "the v2 API, which provided these servers, is now disabled: start etcd with \
                         --enable-v2, or write the keys with the v3 API".to_owned(),
                });
            }
            _ => {}
        }
        Ok(keys)
    }

    /// Watches the v2 keys until a v3 key appears. All keys are reread after each change.
    async fn watch_version2(
        &self,
        member: &Member,
        publisher: &mut Speech<'_>,
        retry: &mut Retry,
        revision: i64,
        mut keys: Keys,
    ) -> Result<(), SourceError> {
        let prefix = self.prefix.as_str();
        self.say(publisher, &keys, true);
        let mut v3_watch = member.within(self.watch(member, revision)).await?;
        loop {
            retry.well();
            let refresh_at = publisher.at + version2::patience(self.settings.interval);
            tokio::select! {
                message = v3_watch.message() => {
                    let response = message.map_err(|error| member.error(&error))?;
                    let response = response.ok_or_else(|| ended(member))?;
                    if response.canceled() {
                        return canceled(member, &response);
                    }
                    if !response.events().is_empty() {
                        return Ok(());
                    }
                }
                changed = member.version2.changed(prefix, keys.revision()) => changed?,
                () = sleep_until(refresh_at) => {}
            }
            sleep_until(publisher.next_look()).await;
            let Some(new_keys) = self.version2(member).await? else {
                return Ok(());
            };
            read::expect_few(member, prefix, new_keys.len())?;
            keys = new_keys;
            self.say(publisher, &keys, Instant::now() >= refresh_at);
        }
    }

    async fn watch(&self, member: &Member, revision: i64) -> Result<WatchStream, SourceError> {
        let options = WatchOptions::new()
            .with_range(read::end_of(&self.prefix))
            .with_start_revision(revision + 1);
        let client = member.client.watch_client();
        client
            .max_decoding_message_size(read::MAX_MESSAGE_BYTES)
            .watch(self.prefix.as_bytes(), Some(options))
            .await
            .map_err(|error| member.error(&error))
    }

    /// Counts the keys nearly one interval after `sent_at`. An idle watch may be broken, so a quorum read of the key
    /// count checks that nothing was missed.
    async fn count(&self, member: &Member, sent_at: Instant) -> Result<(usize, i64), SourceError> {
        let interval = self.settings.interval.mul_f64(rand::random_range(0.9..1.0));
        sleep_until(sent_at + interval).await;
        member.within(read::count(member, &self.prefix)).await
    }

    /// Parses `keys` and sends the response if it has changed or `is_due` is true. Returns whether it was sent.
    fn say(&self, publisher: &mut Speech<'_>, keys: &Keys, is_due: bool) -> bool {
        let start = Instant::now();
        let response = (self.meaning)(&self.prefix, keys);
        publisher.looked = Instant::now();
        publisher.effort = publisher.looked - start;
        if !is_due && publisher.last.as_ref() == Some(&response) {
            return false;
        }
        publisher.answers.put(Ok(response.clone()));
        publisher.last = Some(response);
        publisher.at = Instant::now();
        true
    }
}

#[async_trait]
impl Source for Follower {
    /// Watches the prefix indefinitely, failing over from one member to the next.
    async fn follow(&self, sender: &Answers) {
        let mut retry = Retry::new(self.cluster.size(), self.settings.interval);
        loop {
            let Err(error) = self.with_member(sender, &mut retry).await else {
                continue;
            };
            tracing::debug!(prefix = self.prefix, %error, "etcd member failed");
            if let Some(delay) = retry.failed(rand::random()) {
                sender.put(Err(error));
                sleep(delay).await;
            }
        }
    }
}

impl<'a> Speech<'a> {
    fn new(sender: &'a Answers) -> Self {
        let now = Instant::now();
        Self {
            answers: sender,
            last: None,
            at: now,
            looked: now,
            effort: Duration::ZERO,
        }
    }

    /// Returns the earliest time of the next parse. Parsing may use at most a tenth of the elapsed time.
    fn next_look(&self) -> Instant {
        self.looked + GATHERED.max(self.effort * 9)
    }
}

/// Applies the events of a watch response to `keys`, and returns whether any were under `prefix`.
fn apply(keys: &mut Keys, prefix: &str, response: &WatchResponse) -> bool {
    let mut is_changed = false;
    let pairs = response.events().iter().filter_map(etcd_client::Event::kv);
    for pair in pairs.filter(|pair| pair.key().starts_with(prefix.as_bytes())) {
        // An existing key has a version of at least 1 (etcd, `mvccpb.KeyValue`). The client's accessor for the event
        // type is avoided, because it panics on unknown types.
        let value = (pair.version() > 0).then(|| pair.value());
        keys.apply(pair.key(), value, pair.mod_revision());
        is_changed = true;
    }
    is_changed
}

/// Handles a watch that the member canceled. Compaction only requires a reread; any other reason is an error.
fn canceled(member: &Member, response: &WatchResponse) -> Result<(), SourceError> {
    if response.compact_revision() > 0 {
        return Ok(());
    }
    Err(SourceError::Refused {
        what: format!("etcd at {}", member.url),
        why: format!("watch canceled: {}", response.cancel_reason()),
    })
}

fn ended(member: &Member) -> SourceError {
    SourceError::Unreachable {
        what: format!("etcd at {}", member.url),
        why: "the member closed the watch".to_owned(),
    }
}

/// The backoff after the first round in which every member failed.
const SHORTEST_PAUSE: Duration = Duration::from_millis(250);

/// The retry state. A round tries each member once, without delay and without reporting errors.
#[derive(Debug, Clone)]
struct Retry {
    members: u32,
    /// The number of members that have failed in this round.
    failed: u32,
    backoff: Backoff,
}

impl Retry {
    fn new(members: usize, max_backoff: Duration) -> Self {
        Self {
            members: u32::try_from(members).unwrap_or(u32::MAX).max(1),
            failed: 0,
            backoff: Backoff::new(SHORTEST_PAUSE, max_backoff),
        }
    }

    /// Resets the state after a connection has proved to work.
    fn well(&mut self) {
        self.failed = 0;
        self.backoff.reset();
    }

    /// Records a failure. At the end of a round, returns the backoff, and the caller reports the error. `jitter` is
    /// between 0 and 1.
    fn failed(&mut self, jitter: f64) -> Option<Duration> {
        self.failed += 1;
        if self.failed < self.members {
            return None;
        }
        self.failed = 0;
        Some(spread(self.backoff.failed(), jitter))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_member_is_tried_before_each_growing_backoff() {
        let mut retry = Retry::new(3, Duration::from_secs(1));
        let mut delays = Vec::new();
        for _ in 0..4 {
            assert_eq!((retry.failed(1.0), retry.failed(1.0)), (None, None));
            delays.extend(retry.failed(1.0).map(|delay| delay.as_millis()));
        }
        assert_eq!(delays, [250, 500, 1000, 1000]);
        retry.well();
        assert_eq!((retry.failed(0.0), retry.failed(0.0)), (None, None));
        assert_eq!(retry.failed(0.0), Some(Duration::from_millis(125)));
    }
}
