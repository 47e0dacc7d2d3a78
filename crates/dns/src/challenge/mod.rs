//! Proofs for issuers of certificates: texts in DNS that only the owner of a name can put there (RFC 8555, section 8.4, `dns-01`).
//!
//! They need no lease as published names do. Each write replaces a set exactly as it was read, so that of several writers, also
//! of other programs, none loses what another one wrote. Beside each text stands another that says whose it is: what a leader
//! that died has left, the next one [sweeps](ChallengeZone::sweep).

mod owner;
mod place;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use hafleet_kit::backoff::{Backoff, spread};
use hafleet_model::spec::DnsProvider;
use tokio::time::{Instant, sleep};

pub use owner::Owner;

use crate::provider::{Change, ChangeId, Provider, ProviderError, Zones};
use crate::record::{RecordData, RecordSet, RecordType};
use place::{Known, Place, is_plain_text, values};

/// How long resolvers may keep a text, in seconds.
const TTL: u32 = 10;

/// So many names are written in one batch: with what was there before, they are within the limits of every provider.
const AT_ONCE: usize = 40;

/// How often a write is tried that others were quicker than, or that a provider had no time for.
const TRIES: u32 = 8;

/// The first pause between two tries, and the longest.
const PAUSES: (Duration, Duration) = (Duration::from_millis(250), Duration::from_secs(4));

/// So long after a write all name servers are taken to have it, where some cannot be asked.
const PATIENCE: Duration = Duration::from_secs(120);

/// What issuers have to find: the digests of each name, which is without `*.`. A name and its wildcard share theirs.
pub type Proofs = BTreeMap<String, BTreeSet<String>>;

/// A zone in which names are proved.
pub struct ChallengeZone {
    provider: Arc<dyn Provider>,
    owner: Owner,
}

/// Proofs that were written.
#[derive(Debug, Clone)]
pub struct Written {
    batches: Vec<Batch>,
    at: Instant,
}

/// One batch, with the texts that it wrote by their names.
type Batch = (ChangeId, BTreeMap<String, BTreeSet<String>>);

/// Where proofs stand, with what is there and the digests of each name.
type Places<'p> = BTreeMap<String, (Option<RecordSet>, BTreeSet<&'p String>)>;

/// Why a name cannot be proved.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[expect(missing_docs, reason = "messages say what their fields are")]
pub enum ChallengeError {
    /// The provider does not do it.
    #[error(transparent)]
    Provider(#[from] ProviderError),
    /// The texts would take a name off the air.
    #[error(
        "a TXT record at {name} would stop {hidden} from resolving, because it resolves only \
         through {wildcard}; request a certificate for {wildcard}, or use `challenge: http`"
    )]
    Hides {
        name: String,
        hidden: String,
        wildcard: String,
    },
    /// Another zone has it, by a delegation or a CNAME.
    #[error(
        "{name} is not in the zone {zone}; set `zone` to the zone that contains the names, with no \
         CNAMEs that point outside it, or use `challenge: http`"
    )]
    Elsewhere { name: String, zone: String },
    /// Something else is there.
    #[error("cannot create a TXT record at {name}: {why}")]
    Taken { name: String, why: &'static str },
    /// What an issuer wants to find is none.
    #[error("{found:?} is not a valid DNS-01 challenge digest")]
    NoDigest { found: String },
}

/// What is done with proofs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Edit {
    Put,
    Remove,
}

impl ChallengeZone {
    /// The zone `zone` of `provider`, as a spec names them. `owner` proves names there.
    ///
    /// # Errors
    /// When there is no such zone or several, or when nobody can be asked.
    pub async fn open(
        zones: &dyn Zones,
        provider: &DnsProvider,
        zone: &str,
        owner: Owner,
    ) -> Result<Self, ProviderError> {
        let provider = zones.open(provider, zone).await?;
        Ok(Self { provider, owner })
    }

    /// Whether both are one zone, however a spec names it.
    pub fn is_same_zone(&self, other: &Self) -> bool {
        self.provider.zone() == other.provider.zone()
    }

    /// Puts all `proofs` of an order into DNS, beside those of others. Doing it twice does no harm. After an error some may be
    /// there: [`remove`](Self::remove) them in any case.
    ///
    /// # Errors
    /// When a name cannot be proved here. What may pass by itself was tried for some 20 s.
    pub async fn put(&self, proofs: &Proofs) -> Result<Written, ChallengeError> {
        let mut digests = proofs.values().flatten();
        if let Some(other) = digests.find(|value| !is_digest(value)) {
            let found = other.chars().take(100).collect();
            return Err(ChallengeError::NoDigest { found });
        }
        let batches = self.edit(proofs, Edit::Put).await?;
        let at = Instant::now();
        Ok(Written { batches, at })
    }

    /// Whether all name servers have what was `written`, so that the issuer may be asked to look. Ask again each second or two.
    /// Where some name servers cannot be asked, it is so after two minutes.
    pub async fn is_ready(&self, written: &Written) -> bool {
        for (change, texts) in &written.batches {
            match self.provider.is_everywhere(change, texts).await {
                Ok(true) => {}
                Ok(false) => return false,
                Err(error) if written.at.elapsed() < PATIENCE => {
                    tracing::debug!(%error, "cannot query all name servers");
                    return false;
                }
                Err(_) => {}
            }
        }
        true
    }

    /// Removes `proofs`, whether an order succeeded or not. What is gone already is no error.
    ///
    /// # Errors
    /// When some may be there still. [`sweep`](Self::sweep) finds them.
    pub async fn remove(&self, proofs: &Proofs) -> Result<(), ChallengeError> {
        self.edit(proofs, Edit::Remove).await.map(drop)
    }

    /// Removes all proofs of the fleet, except the digests `keep` of orders that go on. For a new leader with a majority: others
    /// may have died before they could. Reads the whole zone. Says how many names had some.
    ///
    /// # Errors
    /// When some may be there still.
    pub async fn sweep(&self, keep: &BTreeSet<String>) -> Result<usize, ChallengeError> {
        let (mut tries, mut swept) = (Tries::new(), 0);
        loop {
            match self.sweep_once(keep).await {
                Ok(0) => return Ok(swept),
                Ok(names) => swept += names,
                Err(error) => tries.failed(error).await?,
            }
        }
    }

    /// One batch of it.
    async fn sweep_once(&self, keep: &BTreeSet<String>) -> Result<usize, ChallengeError> {
        let records = self.provider.records().await?;
        let texts = records.iter().filter(|set| is_plain_text(set));
        let swept = texts.filter_map(|set| {
            let marked = values(set).iter().filter_map(|text| self.marked(text));
            let left: Vec<_> = marked.filter(|value| !keep.contains(*value)).collect();
            let mut rest = values(set).clone();
            left.iter().for_each(|value| self.take(&mut rest, value));
            (!left.is_empty()).then(|| swap(&set.key.name, Some(set), rest))
        });
        let swept: Vec<_> = swept.take(AT_ONCE).collect();
        if !swept.is_empty() {
            self.provider.change(&swept.concat()).await?;
        }
        Ok(swept.len())
    }

    async fn edit(&self, proofs: &Proofs, edit: Edit) -> Result<Vec<Batch>, ChallengeError> {
        let all: Vec<_> = proofs.iter().collect();
        let mut batches = Vec::new();
        for part in all.chunks(AT_ONCE) {
            let mut tries = Tries::new();
            let batch = loop {
                match self.edit_once(part, edit).await {
                    Ok(batch) => break batch,
                    Err(error) => tries.failed(error).await?,
                }
            };
            batches.extend(batch);
        }
        Ok(batches)
    }

    /// Reads and writes in one go. None where nothing is to do.
    async fn edit_once(
        &self,
        proofs: &[(&String, &BTreeSet<String>)],
        edit: Edit,
    ) -> Result<Option<Batch>, ChallengeError> {
        let found = self.find(proofs, edit).await?;
        let (mut batch, mut texts) = (Vec::new(), BTreeMap::new());
        for (name, (set, digests)) in found {
            let before = set.as_ref().map(values).cloned().unwrap_or_default();
            let mut after = before.clone();
            for digest in digests {
                match edit {
                    Edit::Put => after.extend([quoted(digest), quoted(&self.owner.mark(digest))]),
                    Edit::Remove => self.take(&mut after, digest),
                }
            }
            // What is there already is written again: only of an own write it is known how far it is.
            if edit == Edit::Put || before != after {
                batch.extend(swap(&name, set.as_ref(), after.clone()));
                texts.insert(name, after);
            }
        }
        if batch.is_empty() {
            return Ok(None);
        }
        let change = self.provider.change(&batch).await?;
        Ok(Some((change, texts)))
    }

    /// The names where `proofs` stand, with what is there and what each is about. Several may lead to one.
    async fn find<'p>(
        &self,
        proofs: &[(&String, &'p BTreeSet<String>)],
        edit: Edit,
    ) -> Result<Places<'p>, ChallengeError> {
        let mut known = Known::default();
        loop {
            let (mut found, mut ask) = (BTreeMap::new(), BTreeSet::new());
            for (domain, digests) in proofs {
                match known.place(domain)? {
                    Place::Ask(names) => ask.extend(names),
                    Place::Found(name, set) => {
                        if edit == Edit::Put {
                            ask.extend(known.guard(&name)?);
                        }
                        let entry = found.entry(name).or_insert((set, BTreeSet::new()));
                        entry.1.extend(digests.iter());
                    }
                }
            }
            if ask.is_empty() {
                return Ok(found);
            }
            let excerpt = self.provider.records_at(&ask).await?;
            known.learn(ask, excerpt);
        }
    }

    /// The digest that `text`, as a zone file has it, says to be of this fleet.
    fn marked<'t>(&self, text: &'t str) -> Option<&'t str> {
        self.owner.marked(text.trim_matches('"'))
    }

    /// Takes `digest` and its mark out of `texts`.
    fn take(&self, texts: &mut BTreeSet<String>, digest: &str) {
        let value = quoted(digest);
        texts.retain(|text| *text != value && self.marked(text) != Some(digest));
    }
}

/// What is left of the patience with a write.
struct Tries {
    backoff: Backoff,
    left: u32,
}

impl Tries {
    fn new() -> Self {
        let (first, longest) = PAUSES;
        Self {
            backoff: Backoff::new(first, longest),
            left: TRIES,
        }
    }

    /// Pauses after `error`.
    ///
    /// # Errors
    /// The same, where another try would not help.
    async fn failed(&mut self, error: ChallengeError) -> Result<(), ChallengeError> {
        use ProviderError::{Broken, Rejected, Throttled, Unknown};
        self.left = self.left.saturating_sub(1);
        let (
            ChallengeError::Provider(
                Rejected { .. } | Throttled { .. } | Unknown { .. } | Broken { .. },
            ),
            1..,
        ) = (&error, self.left)
        else {
            return Err(error);
        };
        sleep(spread(self.backoff.failed(), rand::random())).await;
        Ok(())
    }
}

/// The changes that make the texts at `name` those of `after`, if they are still as in `before`.
fn swap(name: &str, before: Option<&RecordSet>, after: BTreeSet<String>) -> Vec<Change> {
    let ttl = match before.map(|set| &set.data) {
        Some(RecordData::Values { ttl, .. }) => *ttl,
        _ => TTL,
    };
    let before = before.cloned().map(Change::Delete);
    let after = (!after.is_empty())
        .then(|| Change::Create(RecordSet::simple(name, RecordType::Txt, ttl, after)));
    before.into_iter().chain(after).collect()
}

/// A text as a zone file has it.
fn quoted(text: &str) -> String {
    format!("\"{text}\"")
}

/// Whether it is a SHA-256 in base64 for addresses (RFC 8555, section 8.4), and so needs no care in a text.
fn is_digest(value: &str) -> bool {
    value.len() == 43
        && value
            .bytes()
            .all(|byte| byte.is_ascii_alphanumeric() || b"-_".contains(&byte))
}
