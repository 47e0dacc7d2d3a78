//! TXT records for ACME DNS-01 challenges (RFC 8555, section 8.4).
//!
//! Unlike the fleet's other DNS records, challenge records need no lease. Each write is a compare-and-swap of the whole
//! record set, so concurrent writers, including other programs, never lose each other's values.
//!
//! The value that the ACME CA checks is a *digest*. Beside each digest, the fleet writes a *marker*: a second TXT value
//! that contains the fleet's name and the digest. A new leader uses the markers to [sweep](ChallengeZone::sweep) the
//! digests that a failed leader left behind.

mod locate;
mod owner;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use hafleet_kit::backoff::{Backoff, with_jitter};
use hafleet_model::spec::DnsProvider;
use tokio::time::{Instant, sleep};

pub use owner::ChallengeOwner;

use crate::provider::{Change, ChangeId, Provider, ProviderError, ZoneLookup};
use crate::record::{RecordData, RecordSet, RecordType};
use locate::{Location, ZoneView, is_simple_txt, values};

/// The TTL of new challenge records, in seconds.
const TTL: u32 = 10;

/// The length of a SHA-256 digest in unpadded base64url.
const DIGEST_LEN: usize = 43;

const MAX_CHARS_IN_ERROR: usize = 100;

/// The maximum number of names per write. With this many names, a write stays within every provider's size limit.
const MAX_NAMES_PER_BATCH: usize = 40;

/// The number of attempts for a write that fails with a conflict or a transient error.
const MAX_ATTEMPTS: u32 = 8;

const INITIAL_BACKOFF: Duration = Duration::from_millis(250);
const MAX_BACKOFF: Duration = Duration::from_secs(4);

/// The time after a write at which an unreachable name server is assumed to have the new records.
const PROPAGATION_TIMEOUT: Duration = Duration::from_secs(120);

/// The digests that the ACME CA must find, keyed by the DNS name that the CA queries.
pub type ChallengeDigests = BTreeMap<String, BTreeSet<String>>;

/// Returns the name at which a CA looks for the challenge record of `domain`. A domain and its wildcard share one name.
pub fn record_name(domain: &str) -> String {
    format!("_acme-challenge.{}", domain.trim_start_matches("*."))
}

/// Writes and removes one fleet's challenge records in one DNS zone.
pub struct ChallengeZone {
    provider: Arc<dyn Provider>,
    owner: ChallengeOwner,
}

/// A handle for polling the propagation of challenge records.
#[derive(Debug, Clone)]
pub struct WrittenChallenges {
    batches: Vec<AcceptedBatch>,
    written_at: Instant,
}

/// A write that the provider has accepted, as `(change ID, TXT values by record name)`.
type AcceptedBatch = (ChangeId, BTreeMap<String, BTreeSet<String>>);

/// The TXT record sets to edit, by name. If a challenge's name is a CNAME, the key is the end of the CNAME chain.
type Targets<'p> = BTreeMap<String, Target<'p>>;

struct Target<'p> {
    current_set: Option<RecordSet>,
    digests: BTreeSet<&'p String>,
}

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ChallengeError {
    #[error(transparent)]
    Provider(#[from] ProviderError),
    #[error(
        "a TXT record at {name} would stop {hidden} from resolving, because it resolves only \
         through {wildcard}; request a certificate for {wildcard}, or use `challenge: http`"
    )]
    ShadowsWildcard {
        name: String,
        hidden: String,
        wildcard: String,
    },
    /// The record belongs to another zone, because of a delegation or a CNAME.
    #[error(
        "{name} is not in the zone {zone}; set `zone` to the zone that contains it, or use `challenge: http`"
    )]
    OutsideZone { name: String, zone: String },
    /// Existing records prevent a plain TXT record at this name.
    #[error("cannot create a TXT record at {name}: {reason}")]
    Conflict { name: String, reason: &'static str },
    #[error("{found:?} is not a valid DNS-01 challenge digest")]
    InvalidDigest { found: String },
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Edit {
    Put,
    Remove,
}

impl ChallengeZone {
    /// Opens a zone for the challenges of the fleet `owner`. `zone` is the zone's name or ID from the spec.
    ///
    /// # Errors
    /// Fails if the zone does not exist or is ambiguous, or if the lookup fails.
    pub async fn open(
        zones: &dyn ZoneLookup,
        provider: &DnsProvider,
        zone: &str,
        owner: ChallengeOwner,
    ) -> Result<Self, ProviderError> {
        let provider = zones.open(provider, zone).await?;
        Ok(Self { provider, owner })
    }

    /// Returns the provider's canonical ID of the zone. The spec may refer to the same zone by name or by ID.
    pub fn id(&self) -> &str {
        self.provider.zone()
    }

    /// Reads the zone's apex (its domain name) from the provider. This is needed if the spec gives only the zone's ID.
    ///
    /// # Errors
    /// Fails if the zone cannot be read.
    pub async fn read_apex(&self) -> Result<String, ProviderError> {
        // `records_at` always includes the apex, even if no names are requested.
        let mut view = ZoneView::default();
        let no_names = BTreeSet::new();
        view.merge(BTreeSet::new(), self.provider.records_at(&no_names).await?);
        Ok(view.apex().to_owned())
    }

    /// Finds the `names` that have a CNAME to another zone, and maps each of them to the name in that other zone.
    ///
    /// A wildcard CNAME does not count, because a challenge record would override it. A DNS query cannot distinguish a
    /// wildcard CNAME from an explicit one, so this method reads the zone through the provider.
    ///
    /// # Errors
    /// Fails if the zone cannot be read. Transient errors are retried for up to about 20 s first.
    pub async fn external_targets(
        &self,
        names: &BTreeSet<String>,
    ) -> Result<BTreeMap<String, String>, ChallengeError> {
        let (mut view, mut retries) = (ZoneView::default(), Retries::new());
        // `view` holds the records read so far. Each pass reads the names needed to follow the CNAMEs one step further.
        loop {
            let (mut targets, mut unread) = (BTreeMap::new(), BTreeSet::new());
            for name in names {
                match view.locate(name) {
                    Ok(Location::Unread(more)) => unread.extend(more),
                    Ok(Location::Found(..)) => {}
                    Err(ChallengeError::OutsideZone { name: target, .. }) => {
                        targets.insert(name.clone(), target);
                    }
                    Err(error) => return Err(error),
                }
            }
            if unread.is_empty() {
                return Ok(targets);
            }
            match self.provider.records_at(&unread).await {
                Ok(excerpt) => view.merge(unread, excerpt),
                Err(error) => retries.wait_after(error.into()).await?,
            }
        }
    }

    /// Adds the challenge records of an ACME order, preserving existing values. The call is idempotent. Always call
    /// [`remove`](Self::remove) afterwards, because even a failed call may have written some records.
    ///
    /// # Errors
    /// Fails if a record cannot be created in this zone. Transient errors are retried for up to about 20 s first.
    pub async fn put(
        &self,
        challenges: &ChallengeDigests,
    ) -> Result<WrittenChallenges, ChallengeError> {
        let mut digests = challenges.values().flatten();
        if let Some(invalid) = digests.find(|value| !is_digest(value)) {
            let found = invalid.chars().take(MAX_CHARS_IN_ERROR).collect();
            return Err(ChallengeError::InvalidDigest { found });
        }
        let batches = self.edit(challenges, Edit::Put).await?;
        let written_at = Instant::now();
        Ok(WrittenChallenges {
            batches,
            written_at,
        })
    }

    /// Returns whether the records have reached all name servers, so that the CA can be asked to validate them. Poll
    /// every second or two. Name servers that cannot be queried are ignored after two minutes.
    pub async fn is_ready(&self, written: &WrittenChallenges) -> bool {
        for (change_id, txt_values) in &written.batches {
            match self.provider.is_propagated(change_id, txt_values).await {
                Ok(true) => {}
                Ok(false) => return false,
                Err(error) if written.written_at.elapsed() < PROPAGATION_TIMEOUT => {
                    tracing::debug!(%error, "cannot query all name servers");
                    return false;
                }
                Err(_) => {}
            }
        }
        true
    }

    /// Removes the challenge records of a finished or failed order. The call is idempotent.
    ///
    /// # Errors
    /// Fails if some records may remain. [`sweep`](Self::sweep) removes them later.
    pub async fn remove(&self, challenges: &ChallengeDigests) -> Result<(), ChallengeError> {
        self.edit(challenges, Edit::Remove).await.map(drop)
    }

    /// Removes all of the fleet's digests and markers, except the digests in `keep`. `keep` lists the digests of active
    /// orders. Returns the number of names that were changed.
    ///
    /// A new leader calls this once it has a quorum, because the previous leader may have failed before cleaning up.
    /// The call reads the entire zone.
    ///
    /// # Errors
    /// Fails if some records may remain.
    pub async fn sweep(&self, keep: &BTreeSet<String>) -> Result<usize, ChallengeError> {
        let (mut retries, mut swept) = (Retries::new(), 0);
        loop {
            match self.sweep_once(keep).await {
                Ok(0) => return Ok(swept),
                Ok(count) => swept += count,
                Err(error) => retries.wait_after(error).await?,
            }
        }
    }

    /// Sweeps up to [`MAX_NAMES_PER_BATCH`] names, and returns how many were changed.
    async fn sweep_once(&self, keep: &BTreeSet<String>) -> Result<usize, ChallengeError> {
        let records = self.provider.records().await?;
        let txt_sets = records.iter().filter(|set| is_simple_txt(set));
        let changes_per_name = txt_sets.filter_map(|set| self.stale_digest_removal(set, keep));
        let batch: Vec<_> = changes_per_name.take(MAX_NAMES_PER_BATCH).collect();
        if !batch.is_empty() {
            self.provider.change(&batch.concat()).await?;
        }
        Ok(batch.len())
    }

    /// Returns the changes that remove this fleet's digests and markers from `set`, except for the digests in `keep`.
    /// Returns `None` if there is nothing to remove.
    fn stale_digest_removal(
        &self,
        set: &RecordSet,
        keep: &BTreeSet<String>,
    ) -> Option<Vec<Change>> {
        let own_digests = values(set)
            .iter()
            .filter_map(|text| self.marked_digest(text));
        let stale: Vec<_> = own_digests
            .filter(|digest| !keep.contains(*digest))
            .collect();
        if stale.is_empty() {
            return None;
        }
        let mut remaining = values(set).clone();
        for digest in stale {
            self.remove_digest(&mut remaining, digest);
        }
        Some(compare_and_swap(&set.key.name, Some(set), remaining))
    }

    async fn edit(
        &self,
        challenges: &ChallengeDigests,
        edit: Edit,
    ) -> Result<Vec<AcceptedBatch>, ChallengeError> {
        let entries: Vec<_> = challenges.iter().collect();
        let mut batches = Vec::new();
        for chunk in entries.chunks(MAX_NAMES_PER_BATCH) {
            let mut retries = Retries::new();
            let batch = loop {
                match self.edit_once(chunk, edit).await {
                    Ok(batch) => break batch,
                    Err(error) => retries.wait_after(error).await?,
                }
            };
            batches.extend(batch);
        }
        Ok(batches)
    }

    /// Reads the current records and writes one batch. Returns `None` if nothing has to change.
    async fn edit_once(
        &self,
        challenges: &[(&String, &BTreeSet<String>)],
        edit: Edit,
    ) -> Result<Option<AcceptedBatch>, ChallengeError> {
        let targets = self.resolve_targets(challenges, edit).await?;
        let (mut changes, mut txt_values) = (Vec::new(), BTreeMap::new());
        for (name, target) in targets {
            let current_set = target.current_set.as_ref();
            let before = current_set.map(values).cloned().unwrap_or_default();
            let mut after = before.clone();
            for digest in target.digests {
                match edit {
                    Edit::Put => after.extend([quoted(digest), quoted(&self.owner.marker(digest))]),
                    Edit::Remove => self.remove_digest(&mut after, digest),
                }
            }
            // `Put` writes even if the values already exist, because polling for propagation needs a change ID.
            if edit == Edit::Put || before != after {
                changes.extend(compare_and_swap(&name, current_set, after.clone()));
                txt_values.insert(name, after);
            }
        }
        if changes.is_empty() {
            return Ok(None);
        }
        let change_id = self.provider.change(&changes).await?;
        Ok(Some((change_id, txt_values)))
    }

    /// Finds the TXT record set of each challenge by following CNAMEs. Several challenges may share one record set.
    async fn resolve_targets<'p>(
        &self,
        challenges: &[(&String, &'p BTreeSet<String>)],
        edit: Edit,
    ) -> Result<Targets<'p>, ChallengeError> {
        let mut view = ZoneView::default();
        loop {
            let (mut targets, mut unread) = (BTreeMap::new(), BTreeSet::new());
            for (challenge_name, digests) in challenges {
                match view.locate(challenge_name)? {
                    Location::Unread(names) => unread.extend(names),
                    Location::Found(name, set) => {
                        if edit == Edit::Put {
                            // A new record must not hide a wildcard record. That check may need more names to be read.
                            unread.extend(view.check_shadowing(&name)?);
                        }
                        let target = targets.entry(name).or_insert(Target {
                            current_set: set,
                            digests: BTreeSet::new(),
                        });
                        target.digests.extend(digests.iter());
                    }
                }
            }
            if unread.is_empty() {
                return Ok(targets);
            }
            let excerpt = self.provider.records_at(&unread).await?;
            view.merge(unread, excerpt);
        }
    }

    /// If the quoted TXT value `text` is one of this fleet's markers, returns the digest in that marker.
    fn marked_digest<'t>(&self, text: &'t str) -> Option<&'t str> {
        self.owner.parse_marker(text.trim_matches('"'))
    }

    fn remove_digest(&self, txt_values: &mut BTreeSet<String>, digest: &str) {
        let value = quoted(digest);
        txt_values.retain(|text| *text != value && self.marked_digest(text) != Some(digest));
    }
}

struct Retries {
    backoff: Backoff,
    remaining: u32,
}

impl Retries {
    fn new() -> Self {
        Self {
            backoff: Backoff::new(INITIAL_BACKOFF, MAX_BACKOFF),
            remaining: MAX_ATTEMPTS,
        }
    }

    /// Sleeps before the next attempt if `error` is transient. `Rejected` counts as transient, because the provider
    /// also rejects a compare-and-swap that has lost a race with another writer.
    ///
    /// # Errors
    /// Returns `error` if it is permanent or no attempts remain.
    async fn wait_after(&mut self, error: ChallengeError) -> Result<(), ChallengeError> {
        use ProviderError::{Rejected, ServerError, Throttled, Unreachable};
        self.remaining = self.remaining.saturating_sub(1);
        let is_retryable = matches!(
            error,
            ChallengeError::Provider(
                Rejected { .. } | Throttled { .. } | Unreachable { .. } | ServerError { .. }
            )
        );
        if !is_retryable || self.remaining == 0 {
            return Err(error);
        }
        sleep(with_jitter(self.backoff.next_delay(), rand::random())).await;
        Ok(())
    }
}

/// Returns changes that replace the TXT values at `name` with `after`. The provider rejects these changes if its
/// record set no longer equals `before`.
fn compare_and_swap(
    name: &str,
    before: Option<&RecordSet>,
    after: BTreeSet<String>,
) -> Vec<Change> {
    let ttl = match before.map(|set| &set.data) {
        Some(RecordData::Values { ttl, .. }) => *ttl,
        _ => TTL,
    };
    let deletion = before.cloned().map(Change::Delete);
    let creation = (!after.is_empty())
        .then(|| Change::Create(RecordSet::simple(name, RecordType::Txt, ttl, after)));
    deletion.into_iter().chain(creation).collect()
}

/// Quotes a TXT value as in a zone file.
fn quoted(text: &str) -> String {
    format!("\"{text}\"")
}

/// Returns whether `value` is a base64url-encoded SHA-256 digest (RFC 8555, section 8.4). Such a value needs no
/// escaping in a TXT record.
fn is_digest(value: &str) -> bool {
    value.len() == DIGEST_LEN
        && value
            .bytes()
            .all(|byte| byte.is_ascii_alphanumeric() || b"-_".contains(&byte))
}
