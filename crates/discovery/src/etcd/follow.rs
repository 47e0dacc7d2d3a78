//! One source: reads, then watches, and says what the keys come to.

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

/// Changes that follow one another so closely are said together. The first is said at once.
const GATHERED: Duration = Duration::from_millis(50);

/// The meaning of keys below a prefix.
pub(super) type Meaning = Box<dyn Fn(&str, &Keys) -> Answer + Send + Sync>;

/// A source that follows the keys below one prefix.
pub(super) struct Follower {
    cluster: Arc<Cluster>,
    prefix: String,
    settings: SourceSettings,
    meaning: Meaning,
    /// Whether there were keys of version 3. Those of version 2 that a cluster has kept from before are never taken then.
    has_version3: AtomicBool,
    /// Whether there were keys of version 2, so that they cannot be gone because nobody answers for them.
    has_version2: AtomicBool,
}

/// An event for a watching source.
enum Event {
    /// The watch said something.
    Watched(Result<Option<WatchResponse>, etcd_client::Error>),
    /// The time for changes to gather is over.
    Gathered,
    /// Nothing was said for an interval, and this is how many keys there are, and the revision.
    Counted(Result<(usize, i64), SourceError>),
}

/// The last answer.
struct Speech<'a> {
    answers: &'a Answers,
    last: Option<Answer>,
    at: Instant,
    /// When the keys' meaning was last looked for, whether or not it was said.
    looked: Instant,
    /// How long that took.
    effort: Duration,
}

impl Follower {
    pub(super) fn new(
        cluster: Arc<Cluster>,
        prefix: String,
        settings: SourceSettings,
        meaning: Meaning,
    ) -> Self {
        Self {
            cluster,
            prefix,
            settings,
            meaning,
            has_version3: AtomicBool::new(false),
            has_version2: AtomicBool::new(false),
        }
    }

    async fn with_member(&self, answers: &Answers, retry: &mut Retry) -> Result<(), SourceError> {
        let member = self.cluster.member(self.settings.timeout).await?;
        let mut speech = Speech::new(answers);
        loop {
            match self.read_and_watch(&member, &mut speech, retry).await {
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

    /// Ends without an error when the keys have to be read anew: their history is compacted, or they are others than the
    /// watch told of.
    async fn read_and_watch(
        &self,
        member: &Member,
        speech: &mut Speech<'_>,
        retry: &mut Retry,
    ) -> Result<(), SourceError> {
        let prefix = self.prefix.as_str();
        let mut keys = member.within(read::all(member, prefix)).await?;
        if keys.len() > 0 {
            self.has_version3.store(true, Ordering::Relaxed);
        }
        if let Some(older) = self.version2(member).await? {
            return self
                .watch_version2(member, speech, retry, keys.revision(), older)
                .await;
        }
        self.say(speech, &keys, true);
        let mut watch = member.within(self.watch(member, keys.revision())).await?;
        let mut is_changed = false;
        let mut count = Box::pin(self.count(member, speech.at));
        loop {
            let event = tokio::select! {
                message = watch.message() => Event::Watched(message),
                () = sleep_until(speech.next_look()), if is_changed => Event::Gathered,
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
                    if !self.say(speech, &keys, false) {
                        continue;
                    }
                }
                Event::Counted(counted) => {
                    let (found, revision) = counted?;
                    if found != keys.len() || revision < keys.revision() {
                        return Ok(());
                    }
                    retry.well();
                    is_changed = false;
                    self.say(speech, &keys, true);
                }
            }
            count = Box::pin(self.count(member, speech.at));
        }
    }

    /// The keys of version 2, where they count.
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

    /// Follows the keys of version 2 until there is one of version 3. Each change has all of them read.
    async fn watch_version2(
        &self,
        member: &Member,
        speech: &mut Speech<'_>,
        retry: &mut Retry,
        revision: i64,
        mut keys: Keys,
    ) -> Result<(), SourceError> {
        let prefix = self.prefix.as_str();
        self.say(speech, &keys, true);
        let mut newer = member.within(self.watch(member, revision)).await?;
        loop {
            retry.well();
            let due = speech.at + version2::patience(self.settings.interval);
            tokio::select! {
                message = newer.message() => {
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
                () = sleep_until(due) => {}
            }
            sleep_until(speech.next_look()).await;
            let Some(found) = self.version2(member).await? else {
                return Ok(());
            };
            read::expect_few(member, prefix, found.len())?;
            keys = found;
            self.say(speech, &keys, Instant::now() >= due);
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

    /// Waits until nearly an interval has passed since `at`, and counts the keys then. That a watch is silent proves
    /// nothing; that a majority of the members counts as many keys proves that there was nothing to tell.
    async fn count(&self, member: &Member, at: Instant) -> Result<(usize, i64), SourceError> {
        let interval = self.settings.interval.mul_f64(rand::random_range(0.9..1.0));
        sleep_until(at + interval).await;
        member.within(read::count(member, &self.prefix)).await
    }

    /// Says what `keys` come to: always if `is_due`, and otherwise if that is not what was said last. Whether it did.
    fn say(&self, speech: &mut Speech<'_>, keys: &Keys, is_due: bool) -> bool {
        let began = Instant::now();
        let answer = (self.meaning)(&self.prefix, keys);
        speech.looked = Instant::now();
        speech.effort = speech.looked - began;
        if !is_due && speech.last.as_ref() == Some(&answer) {
            return false;
        }
        speech.answers.put(Ok(answer.clone()));
        speech.last = Some(answer);
        speech.at = Instant::now();
        true
    }
}

#[async_trait]
impl Source for Follower {
    /// Follows for ever, with one member after the other.
    async fn follow(&self, answers: &Answers) {
        let mut retry = Retry::new(self.cluster.size(), self.settings.interval);
        loop {
            let Err(error) = self.with_member(answers, &mut retry).await else {
                continue;
            };
            tracing::debug!(prefix = self.prefix, %error, "etcd member failed");
            if let Some(pause) = retry.failed(rand::random()) {
                answers.put(Err(error));
                sleep(pause).await;
            }
        }
    }
}

impl<'a> Speech<'a> {
    fn new(answers: &'a Answers) -> Self {
        let now = Instant::now();
        Self {
            answers,
            last: None,
            at: now,
            looked: now,
            effort: Duration::ZERO,
        }
    }

    /// When to look for the meaning of changes, at the soonest. It takes a tenth of the time at most.
    fn next_look(&self) -> Instant {
        self.looked + GATHERED.max(self.effort * 9)
    }
}

/// Takes over what a watch tells; whether that is anything.
fn apply(keys: &mut Keys, prefix: &str, response: &WatchResponse) -> bool {
    let mut is_changed = false;
    let pairs = response.events().iter().filter_map(etcd_client::Event::kv);
    for pair in pairs.filter(|pair| pair.key().starts_with(prefix.as_bytes())) {
        // A key that exists has a version of 1 or more (etcd, `mvccpb.KeyValue`). The client's own word for the kind of
        // an event panics where it does not know it.
        let value = (pair.version() > 0).then(|| pair.value());
        keys.apply(pair.key(), value, pair.mod_revision());
        is_changed = true;
    }
    is_changed
}

/// The member does not go on with the watch: for the keys' history is compacted, or else an error.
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

/// The pause after the first round in which no member answered.
const SHORTEST_PAUSE: Duration = Duration::from_millis(250);

/// Failures in a row. One round is a try with each member; within it there is no pause and no word.
#[derive(Debug, Clone)]
struct Retry {
    members: u32,
    /// Members that have failed in this round.
    failed: u32,
    backoff: Backoff,
}

impl Retry {
    fn new(members: usize, longest_pause: Duration) -> Self {
        Self {
            members: u32::try_from(members).unwrap_or(u32::MAX).max(1),
            failed: 0,
            backoff: Backoff::new(SHORTEST_PAUSE, longest_pause),
        }
    }

    /// A connection has proved itself.
    fn well(&mut self) {
        self.failed = 0;
        self.backoff.reset();
    }

    /// One more failed. After a whole round of them there is a pause, and the last error is to be told. `chance` is
    /// between 0 and 1.
    fn failed(&mut self, chance: f64) -> Option<Duration> {
        self.failed += 1;
        if self.failed < self.members {
            return None;
        }
        self.failed = 0;
        Some(spread(self.backoff.failed(), chance))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_member_is_tried_before_a_pause_that_grows_to_the_longest() {
        let mut retry = Retry::new(3, Duration::from_secs(1));
        let mut pauses = Vec::new();
        for _ in 0..4 {
            assert_eq!((retry.failed(1.0), retry.failed(1.0)), (None, None));
            pauses.extend(retry.failed(1.0).map(|pause| pause.as_millis()));
        }
        assert_eq!(pauses, [250, 500, 1000, 1000]);
        retry.well();
        assert_eq!((retry.failed(0.0), retry.failed(0.0)), (None, None));
        assert_eq!(retry.failed(0.0), Some(Duration::from_millis(125)));
    }
}
