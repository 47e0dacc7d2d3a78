//! Publishes DNS-01 challenge records.
//!
//! An ACME CA looks for a domain's record at `_acme-challenge.<domain>`, and follows CNAMEs from there. The record is
//! written at the end of that CNAME chain. The chain must end in a *writable* zone, which is a zone that the spec
//! allows the fleet to write to.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use hafleet_acme::preflight::PreflightOutcome;
use hafleet_acme::{AcmeError, AcmeErrorKind, ChallengeRecord, NameFailure, Resolver};
use hafleet_dns::challenge::{
    ChallengeDigests, ChallengeError, ChallengeOwner, ChallengeZone, record_name,
};
use hafleet_dns::{ProviderError, ZoneLookup};
use hafleet_model::secrets::CertificateName;
use hafleet_model::spec::{DnsProvider, WritableZone, is_in_zone};
use hafleet_model::with_causes;
use parking_lot::Mutex;
use tokio::sync::{OnceCell, Semaphore};
use tokio::time::{sleep, timeout};

/// How long to wait for challenge records to reach all name servers.
const PROPAGATION_TIMEOUT: Duration = Duration::from_secs(300);
const PROPAGATION_POLL_INTERVAL: Duration = Duration::from_secs(1);
/// The number of orders that may concurrently write to one zone and wait for propagation. All Route 53 zones share this
/// limit, because Route 53 allows five requests per second per account, and DNS failover needs part of that rate.
const MAX_CONCURRENT_WRITERS: usize = 4;
const MAX_CNAME_DEPTH: usize = 8;

struct OpenZone {
    /// The zone's name.
    apex: String,
    client: ChallengeZone,
    /// Enforces [`MAX_CONCURRENT_WRITERS`].
    writers: Arc<Semaphore>,
}

/// Challenge records, grouped by the zone that holds them. `ChallengeDigests` maps record names to their TXT values.
type RecordsByZone = Vec<(Arc<OpenZone>, ChallengeDigests)>;
type RecordsByApex = BTreeMap<String, (Arc<OpenZone>, ChallengeDigests)>;

/// The DNS zones that this node has opened during its leadership term, and the records that it has written to them.
pub(super) struct ChallengeZones {
    lookup: Arc<dyn ZoneLookup>,
    owner: ChallengeOwner,
    /// The open zones, keyed by the `Debug` text of their `WritableZone`. Each zone has its own `OnceCell`, so that
    /// opening an unreachable zone does not delay the others.
    open: Mutex<HashMap<String, Arc<OnceCell<Arc<OpenZone>>>>>,
    /// The zones that have been *swept*, which means cleared of earlier leaders' challenge records. Each zone must be
    /// swept only once, because a second sweep would delete the records of running orders. The key is the provider's
    /// zone ID, because a spec can refer to one zone both by name and by ID.
    swept: Mutex<HashMap<String, Arc<OnceCell<()>>>>,
    route53_writers: Arc<Semaphore>,
    /// The records of each certificate that [`Self::remove`] has yet to delete.
    published: Mutex<BTreeMap<CertificateName, RecordsByZone>>,
}

impl ChallengeZones {
    pub(super) fn new(lookup: Arc<dyn ZoneLookup>, owner: ChallengeOwner) -> Self {
        Self {
            lookup,
            owner,
            open: Mutex::default(),
            swept: Mutex::default(),
            route53_writers: Arc::new(Semaphore::new(MAX_CONCURRENT_WRITERS)),
            published: Mutex::default(),
        }
    }

    /// Opens `zone` and removes earlier leaders' challenge records. If this fails, the next order that needs the zone
    /// tries again.
    pub(super) async fn sweep(&self, zone: &WritableZone) {
        if let Err(error) = self.get_or_open(zone).await {
            tracing::warn!(
                zone = zone.zone,
                error,
                "cannot open the zone for DNS-01 challenges"
            );
        }
    }

    /// Checks that the challenge record for each of `names` belongs in a `writable` zone, directly or through CNAMEs.
    pub(super) async fn preflight(
        &self,
        names: &BTreeSet<String>,
        writable: &[WritableZone],
    ) -> PreflightOutcome {
        let zone_lookups = names
            .iter()
            .map(|name| self.follow_to_zone(record_name(name), writable));
        let (mut apexes, mut failures) = (BTreeSet::new(), Vec::new());
        for (name, result) in names.iter().zip(join_all(zone_lookups).await) {
            match result {
                Ok((zone, _)) => drop(apexes.insert(zone.apex.clone())),
                Err(reason) => failures.push(NameFailure {
                    name: name.clone(),
                    reason,
                }),
            }
        }
        if !failures.is_empty() {
            return PreflightOutcome::from_failures(&failures);
        }
        // Check that public DNS has an NS delegation for each zone. A missing delegation only makes the outcome
        // inconclusive, because the zone may be new, or this node's resolver may not see the delegation.
        let resolver = Resolver::system();
        let lookups = resolver
            .iter()
            .flat_map(|resolver| apexes.iter().map(|apex| resolver.is_delegated(apex)));
        match join_all(lookups).await.contains(&false) {
            true => PreflightOutcome::Inconclusive {
                // This digest only identifies the outcome, so that the ACME scheduler can detect when it changes.
                digest: "undelegated".to_owned(),
            },
            false => PreflightOutcome::Confirmed,
        }
    }

    /// Writes the `records` of `certificate`, and waits until all name servers serve them. The records stay in DNS
    /// until [`Self::remove`] is called, even if this method fails.
    pub(super) async fn publish(
        &self,
        certificate: &CertificateName,
        writable: &[WritableZone],
        records: &[ChallengeRecord],
    ) -> Result<(), AcmeError> {
        let mut digests = ChallengeDigests::new();
        for record in records {
            let values = digests.entry(record_name(&record.domain)).or_default();
            values.insert(record.value.clone());
        }
        // `group_by_zone` fails if a name is outside the writable zones. Report that as `ChallengeFailed`, so that the
        // ACME scheduler retries as soon as `preflight` finds that the DNS setup has been fixed.
        let by_zone = self.group_by_zone(digests, writable).await;
        let by_zone =
            by_zone.map_err(|reason| AcmeError::new(AcmeErrorKind::ChallengeFailed, reason))?;
        {
            let mut published = self.published.lock();
            let recorded = published.entry(certificate.clone()).or_default();
            // A slow order is suspended and later resumed, and then publishes the same records again. Avoid duplicates.
            recorded.retain(|(_, old)| !by_zone.iter().any(|(_, new)| new == old));
            recorded.extend(by_zone.iter().cloned());
        }
        let writes = by_zone
            .iter()
            .map(|(zone, digests)| self.write_and_wait(zone, digests));
        join_all(writes).await.into_iter().collect()
    }

    /// Removes all challenge records of `certificate`. If that fails, the next leader removes them.
    pub(super) async fn remove(&self, certificate: &CertificateName) {
        let published = self.published.lock().remove(certificate);
        for (zone, digests) in published.unwrap_or_default() {
            if let Err(error) = zone.client.remove(&digests).await {
                tracing::warn!(%certificate, zone = zone.apex, %error, "cannot remove DNS-01 challenge records");
            }
        }
    }

    async fn write_and_wait(
        &self,
        zone: &OpenZone,
        digests: &ChallengeDigests,
    ) -> Result<(), AcmeError> {
        let _permit = zone.writers.acquire().await;
        let written = zone
            .client
            .put(digests)
            .await
            .map_err(|error| AcmeError::local(self.handle_error(zone, &error)))?;
        let propagation = async {
            while !zone.client.is_ready(&written).await {
                sleep(PROPAGATION_POLL_INTERVAL).await;
            }
        };
        timeout(PROPAGATION_TIMEOUT, propagation)
            .await
            .map_err(|_| {
                AcmeError::local(format!(
                    "timed out waiting for the challenge records to reach all name servers of {}",
                    zone.apex
                ))
            })
    }

    /// Follows the CNAME chain of each `pending` record, and groups the records by the zone in which the chain ends.
    async fn group_by_zone(
        &self,
        mut pending: ChallengeDigests,
        writable: &[WritableZone],
    ) -> Result<RecordsByZone, String> {
        let mut grouped = RecordsByZone::new();
        for _ in 0..MAX_CNAME_DEPTH {
            let by_apex = self
                .assign_to_zones(std::mem::take(&mut pending), writable)
                .await?;
            // If a name is a CNAME that points outside its zone, the next iteration continues from the CNAME's target.
            for (zone, mut in_zone) in by_apex.into_values() {
                let targets = zone
                    .client
                    .external_targets(&in_zone.keys().cloned().collect())
                    .await;
                let targets = targets.map_err(|error| self.handle_error(&zone, &error))?;
                for (name, target) in targets {
                    let values = in_zone.remove(&name).unwrap_or_default();
                    pending.entry(target).or_default().extend(values);
                }
                grouped.push((zone, in_zone));
            }
            if pending.is_empty() {
                return Ok(grouped);
            }
        }
        Err("the CNAME records at _acme-challenge form a loop".to_owned())
    }

    async fn assign_to_zones(
        &self,
        records: ChallengeDigests,
        writable: &[WritableZone],
    ) -> Result<RecordsByApex, String> {
        let mut by_apex = RecordsByApex::new();
        for (name, values) in records {
            let (zone, name) = self.follow_to_zone(name, writable).await?;
            let (_, in_zone) = by_apex
                .entry(zone.apex.clone())
                .or_insert((zone, ChallengeDigests::new()));
            in_zone.entry(name).or_default().extend(values);
        }
        Ok(by_apex)
    }

    /// Follows public CNAME records from `name` until it reaches a name in a `writable` zone. Returns that zone and the
    /// name that it reached.
    async fn follow_to_zone(
        &self,
        mut name: String,
        writable: &[WritableZone],
    ) -> Result<(Arc<OpenZone>, String), String> {
        for _ in 0..MAX_CNAME_DEPTH {
            // If a zone cannot be opened, keep the error. It is returned only if `name` has no CNAME to follow.
            let open_error = match self.zone_containing(&name, writable).await {
                Ok(Some(zone)) => return Ok((zone, name)),
                Ok(None) => None,
                Err(error) => Some(error),
            };
            let target = match Resolver::system() {
                Some(resolver) => resolver.find_cname(&name).await,
                None => None,
            };
            name = target.ok_or_else(|| {
                open_error.unwrap_or(format!("{name} is not in a zone that the fleet can write: set `zone`, or make it a CNAME into such a zone"))
            })?;
        }
        Err(format!("the CNAME records at {name} form a loop"))
    }

    /// Returns the first of the `writable` zones that contains `name`. Returns an error instead of `None` if a zone
    /// that might contain the name could not be opened.
    async fn zone_containing(
        &self,
        name: &str,
        writable: &[WritableZone],
    ) -> Result<Option<Arc<OpenZone>>, String> {
        // If the spec gives a zone by ID, the zone's apex is unknown until it is opened, so it might contain `name`.
        let possible_zones = writable
            .iter()
            .filter(|zone| zone.name().is_none_or(|apex| is_in_zone(name, &apex)));
        let mut result_without_match = Ok(None);
        for possible_zone in possible_zones {
            match self.get_or_open(possible_zone).await {
                Ok(zone) if is_in_zone(name, &zone.apex) => return Ok(Some(zone)),
                Ok(_) => {}
                Err(error) => result_without_match = Err(error),
            }
        }
        result_without_match
    }

    async fn get_or_open(&self, zone: &WritableZone) -> Result<Arc<OpenZone>, String> {
        let cell = Arc::clone(self.open.lock().entry(format!("{zone:?}")).or_default());
        let opened = cell.get_or_try_init(|| self.open_and_sweep(zone)).await;
        opened.cloned().map_err(|error| with_causes(&error))
    }

    async fn open_and_sweep(&self, zone: &WritableZone) -> Result<Arc<OpenZone>, ChallengeError> {
        let client = ChallengeZone::open(
            &*self.lookup,
            &zone.provider,
            &zone.zone,
            self.owner.clone(),
        )
        .await?;
        let sweep_once = Arc::clone(self.swept.lock().entry(client.id().to_owned()).or_default());
        let sweep = async || {
            let digests_to_keep = BTreeSet::new();
            let swept = client.sweep(&digests_to_keep).await?;
            if swept > 0 {
                tracing::info!(
                    zone = zone.zone,
                    swept,
                    "removed DNS-01 challenge records of an earlier leader"
                );
            }
            Ok::<_, ChallengeError>(())
        };
        sweep_once.get_or_try_init(sweep).await?;
        let apex = match zone.name() {
            Some(name) => name,
            None => client.read_apex().await?,
        };
        let writers = match zone.provider {
            DnsProvider::Route53 => Arc::clone(&self.route53_writers),
            DnsProvider::Rfc2136(_) => Arc::new(Semaphore::new(MAX_CONCURRENT_WRITERS)),
        };
        Ok(Arc::new(OpenZone {
            apex,
            client,
            writers,
        }))
    }

    /// Returns the message of `error`. If the zone no longer exists, also removes it from `open`, so that the next
    /// order looks it up again. The zone may have been recreated with a new ID.
    fn handle_error(&self, zone: &OpenZone, error: &ChallengeError) -> String {
        if matches!(
            error,
            ChallengeError::Provider(ProviderError::InvalidZone { .. })
        ) {
            let is_same_zone = |open: &Arc<OpenZone>| open.client.id() == zone.client.id();
            self.open
                .lock()
                .retain(|_, cell| !cell.get().is_some_and(is_same_zone));
        }
        with_causes(error)
    }
}
