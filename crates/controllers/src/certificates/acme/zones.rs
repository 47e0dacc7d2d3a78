//! Publishes DNS-01 challenge records.

use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;
use std::time::Duration;

use hafleet_acme::{AcmeError, AcmeErrorKind, ChallengeRecord};
use hafleet_dns::challenge::{ChallengeDigests, ChallengeError, ChallengeOwner, ChallengeZone};
use hafleet_dns::{ProviderError, ZoneLookup};
use hafleet_model::spec::{CertificateOrder, DnsProvider};
use hafleet_model::{Spec, with_causes};

/// How long to wait for challenge records to reach all name servers.
const PROPAGATION_TIMEOUT: Duration = Duration::from_secs(300);
const PROPAGATION_POLL_INTERVAL: Duration = Duration::from_secs(1);

/// The DNS zones that this node has opened during its leadership term.
pub(super) struct ChallengeZones {
    zones: Arc<dyn ZoneLookup>,
    owner: ChallengeOwner,
    open: tokio::sync::Mutex<HashMap<String, Arc<ChallengeZone>>>,
}

impl ChallengeZones {
    pub(super) fn new(zones: Arc<dyn ZoneLookup>, owner: ChallengeOwner) -> Arc<Self> {
        Arc::new(Self {
            zones,
            owner,
            open: tokio::sync::Mutex::default(),
        })
    }

    /// Returns the zone. On first use, opens it and removes the challenge records of earlier leaders.
    pub(super) async fn get_or_open(
        &self,
        (provider, name): &(DnsProvider, String),
    ) -> Result<Arc<ChallengeZone>, AcmeError> {
        let mut open = self.open.lock().await;
        let key = format!("{provider:?} {name}");
        if let Some(zone) = open.get(&key) {
            return Ok(Arc::clone(zone));
        }
        let zone = ChallengeZone::open(&*self.zones, provider, name, self.owner.clone()).await;
        let zone = zone.map_err(|error| local_error(&error))?;
        // A spec can name the same zone in two ways. A second sweep would delete the records of running orders.
        let is_swept = open.values().any(|other| other.is_same_zone(&zone));
        let swept = match is_swept {
            true => 0,
            false => {
                let swept = zone.sweep(&BTreeSet::new()).await;
                swept.map_err(|error| local_error(&error))?
            }
        };
        if swept > 0 {
            tracing::info!(
                zone = name,
                swept,
                "removed DNS-01 challenge records of an earlier leader"
            );
        }
        let zone = Arc::new(zone);
        open.insert(key, Arc::clone(&zone));
        Ok(zone)
    }

    /// Writes the challenge `records` and waits until all name servers of the zone serve them.
    pub(super) async fn publish(
        &self,
        spec_zone: &(DnsProvider, String),
        records: &ChallengeDigests,
    ) -> Result<(), AcmeError> {
        let zone = self.get_or_open(spec_zone).await?;
        let written = zone.put(records).await;
        if matches!(
            written,
            Err(ChallengeError::Provider(ProviderError::InvalidZone { .. }))
        ) {
            // The zone may have been created again with a new ID, so the next order looks it up.
            self.open
                .lock()
                .await
                .retain(|_, open| !open.is_same_zone(&zone));
        }
        let written = written.map_err(|error| local_error(&error))?;
        let ready = async {
            while !zone.is_ready(&written).await {
                tokio::time::sleep(PROPAGATION_POLL_INTERVAL).await;
            }
        };
        let ready = tokio::time::timeout(PROPAGATION_TIMEOUT, ready).await;
        ready.map_err(|_| {
            AcmeError::new(
                AcmeErrorKind::Local,
                "timed out waiting for the challenge records to reach all name servers",
            )
        })
    }
}

/// Groups the values of challenge records by DNS name.
pub(super) fn records(challenges: &[ChallengeRecord]) -> ChallengeDigests {
    let mut by_name = ChallengeDigests::new();
    for challenge in challenges {
        let values = by_name.entry(challenge.name.clone()).or_default();
        values.insert(challenge.value.clone());
    }
    by_name
}

fn local_error(error: &(dyn std::error::Error + 'static)) -> AcmeError {
    AcmeError::new(AcmeErrorKind::Local, with_causes(error))
}

/// Returns the provider and zone for the DNS-01 challenges of `order`, or `None` if it uses HTTP-01.
pub(super) fn challenge_zone(
    spec: &Spec,
    order: &CertificateOrder,
) -> Option<(DnsProvider, String)> {
    let (provider, zone) = spec.challenge_zone(order)?;
    Some((provider.clone(), zone.to_owned()))
}
