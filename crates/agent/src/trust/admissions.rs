//! The record of *admissions*. An admission states that a user or node (the *holder*) was issued a certificate, and who
//! authorized the certificate.
//!
//! Issuing needs no quorum, so the record is not a replicated document. It is a grow-only set. Each node stores a copy
//! and gossips the copy's digest. If peers show a digest that the node has not merged, it fetches the copy of one of them.

use std::collections::BTreeMap;
use std::io;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use hafleet_api::convert::{timestamp_at, timestamp_order};
use hafleet_api::v1::Admission;
use hafleet_cluster::{Cluster, View};
use hafleet_identity::{CertificateDetails, Holder, Principal};
use hafleet_model::{Digest, NodeId};
use hafleet_state::{Activation, Outcome, Peer, Reconcile, Schedule};
use jiff::Timestamp;
use rand::Rng;
use tokio::sync::watch;
use tokio::time::Instant;

use super::record_file::RecordFile;

pub(crate) const SCHEDULE: Schedule = super::revocations::SCHEDULE;

/// The record's capacity. When the record is full, the admissions of nodes are evicted before those of users, because
/// autoscaling keeps adding nodes.
const MAX_ADMISSIONS: usize = 20_000;
pub(super) const FETCH_TIMEOUT: Duration = Duration::from_secs(3);
/// The minimum time between fetches. During a burst of admissions, nearly every node has a different digest. Most of
/// those digests disappear during the wait, because the peers merge their copies too.
const FETCH_INTERVAL: Duration = Duration::from_secs(1);
/// The number of random peers that a node considers for each fetch. Each holder of a new admission therefore serves about
/// this many nodes per [`FETCH_INTERVAL`], and the remaining nodes fetch from those.
const SAMPLED_PEERS: usize = 16;
/// How long a digest counts as merged. A peer may have lost its copy between gossiping the digest and responding.
const MERGED_DIGEST_TTL: Duration = Duration::from_secs(300);

/// This node's copy of the record. Clones share it.
#[derive(Clone)]
pub(crate) struct Admissions {
    file: Arc<RecordFile<Vec<Admission>>>,
}

impl Admissions {
    /// Loads the record from `data_dir`. A damaged file is logged and ignored, since the peers have copies.
    pub(crate) fn open(data_dir: &Path) -> Self {
        let file = RecordFile::open(data_dir.join("admissions.json"), Vec::new);
        file.update(|stored| merged(stored, &[]));
        Self {
            file: Arc::new(file),
        }
    }

    pub(crate) fn list(&self) -> Vec<Admission> {
        self.file.get().to_vec()
    }

    /// Saves an admission for `certificate`, which `admitted_by` authorized, and gossips the record's new digest.
    pub(crate) fn record(
        &self,
        certificate: &CertificateDetails,
        admitted_by: &Holder,
        cluster: &Cluster,
    ) -> io::Result<()> {
        // A certificate that names no user or node has no holder, so it gets no admission.
        let Some(identity) = &certificate.identity else {
            return Ok(());
        };
        let to_protobuf = |time: Timestamp| Some(timestamp_at(time));
        let added = [Admission {
            holder: Holder::from(&identity.principal).to_path(),
            role: match &identity.principal {
                Principal::User { role, .. } => role.to_string(),
                Principal::Node(_) => String::new(),
            },
            admitted_by: admitted_by.to_path(),
            admitted_at: to_protobuf(Timestamp::now()),
            not_before: to_protobuf(certificate.not_before),
            expires_at: if certificate.is_temporary {
                to_protobuf(certificate.not_after)
            } else {
                None
            },
            ..Admission::default()
        }];
        self.file.commit(|stored| merged(stored, &added))?;
        self.announce(cluster);
        Ok(())
    }

    pub(crate) async fn fetch_and_merge(
        &self,
        cluster: &Cluster,
        node: &NodeId,
    ) -> Result<(), String> {
        let response = tokio::time::timeout(FETCH_TIMEOUT, Peer::admissions(cluster, node)).await;
        let response = response.map_err(|_| format!("{node}: timed out"))??;
        self.merge(&response)
            .map_err(|error| format!("{}: {error}", self.file.path().display()))
    }

    fn merge(&self, admissions: &[Admission]) -> io::Result<()> {
        self.file.update(|stored| merged(stored, admissions));
        self.file.save()
    }

    /// Returns the digest that this node gossips.
    fn digest(&self) -> Option<Digest> {
        self.file.file_digest()
    }

    fn announce(&self, cluster: &Cluster) {
        let digest = self.digest();
        cluster.update_report(|report| report.admissions = digest);
    }
}

/// Admissions keyed by `[holder, role, admitted_by]`. A holder is written as `person/NAME` (a user) or `node/NAME`.
/// The role is empty if the holder is a node.
type Entries = BTreeMap<[String; 3], Admission>;

/// Returns the union of two lists. The result does not depend on the order of the admissions, so all nodes converge.
fn merged(stored: &[Admission], added: &[Admission]) -> Vec<Admission> {
    let mut entries = Entries::new();
    // Admissions with the same key become one entry, which keeps the latest of each timestamp. Revocations are not
    // considered here. An entry may therefore overstate the holder's access, but never understates it.
    let latest = |a: Option<pbjson_types::Timestamp>, b| {
        std::cmp::max_by_key(a, b, |at| timestamp_order(*at))
    };
    for admission in stored.iter().chain(added) {
        let is_well_formed = Holder::from_path(&admission.holder).is_some()
            && Holder::from_path(&admission.admitted_by).is_some();
        if !is_well_formed {
            continue;
        }
        let key = [&admission.holder, &admission.role, &admission.admitted_by].map(String::clone);
        let entry = entries.entry(key).or_insert_with(|| admission.clone());
        entry.admitted_at = latest(entry.admitted_at, admission.admitted_at);
        entry.not_before = latest(entry.not_before, admission.not_before);
        // Only a *temporary* certificate, which cannot be renewed, has an `expires_at`. If either certificate is
        // renewable, the holder's access does not expire.
        let both_expire = entry.expires_at.is_some() && admission.expires_at.is_some();
        entry.expires_at = if both_expire {
            latest(entry.expires_at, admission.expires_at)
        } else {
            None
        };
    }
    evict_excess(&mut entries);
    entries.into_values().collect()
}

fn evict_excess(entries: &mut Entries) {
    let excess = entries.len().saturating_sub(MAX_ADMISSIONS);
    if excess > 0 {
        // Evict nodes before users (`false` sorts first), and within each group the oldest admission first.
        let mut eviction_order: Vec<_> = entries
            .iter()
            .map(|(key, entry)| {
                let is_user = !entry.role.is_empty();
                (is_user, timestamp_order(entry.admitted_at), key.clone())
            })
            .collect();
        eviction_order.sort();
        for (.., key) in eviction_order.iter().take(excess) {
            entries.remove(key);
        }
    }
}

/// The digests of the copies that this node's record includes, with the time at which each was last added.
#[derive(Default)]
struct MergedDigests(BTreeMap<Digest, Instant>);

impl MergedDigests {
    fn add(&mut self, digest: Option<Digest>, now: Instant) {
        self.0
            .retain(|_, added_at| now - *added_at < MERGED_DIGEST_TTL);
        self.0.extend(digest.map(|digest| (digest, now)));
    }

    /// Returns the peers whose copies may have new admissions, with their digests.
    ///
    /// The record only grows, so it includes the copies with its `own` digest and with its earlier digests.
    fn sources<'v>(
        &mut self,
        own: Option<Digest>,
        view: &'v View,
        now: Instant,
    ) -> Vec<Source<'v>> {
        self.add(own, now);
        let reports = view.live_peers().map(|peer| &peer.report);
        let copies = reports.filter_map(|report| Some((&report.id, report.admissions?)));
        copies
            .filter(|(_, digest)| !self.0.contains_key(digest))
            .collect()
    }
}

type Source<'v> = (&'v NodeId, Digest);

/// Returns one of `sources` if a random sample of the live peers includes any.
fn choose_source<'v>(
    sources: &[Source<'v>],
    view: &View,
    random: &mut impl Rng,
) -> Option<Source<'v>> {
    let peers = view.live_peers().count();
    let sample = rand::seq::index::sample(random, peers, SAMPLED_PEERS.min(peers));
    sample
        .into_iter()
        .find_map(|index| sources.get(index).copied())
}

/// The control loop that fetches and merges the peers' copies, one per round.
pub(crate) struct AdmissionsLoop {
    admissions: Admissions,
    cluster: Cluster,
    view: watch::Receiver<Arc<View>>,
    merged: MergedDigests,
    next_fetch: Instant,
}

impl AdmissionsLoop {
    pub(crate) fn new(admissions: Admissions, cluster: Cluster) -> Self {
        Self {
            admissions,
            view: cluster.view(),
            cluster,
            merged: MergedDigests::default(),
            next_fetch: Instant::now(),
        }
    }
}

impl Reconcile for AdmissionsLoop {
    const NAME: &'static str = "admissions";

    async fn changed(&mut self) {
        if self.view.changed().await.is_err() {
            std::future::pending::<()>().await;
        }
    }

    async fn reconcile(&mut self, _: Activation) -> Outcome {
        let view = Arc::clone(&self.view.borrow_and_update());
        let (own, now) = (self.admissions.digest(), Instant::now());
        self.admissions.announce(&self.cluster);
        let sources = self.merged.sources(own, &view, now);
        if sources.is_empty() {
            return Outcome::Done;
        }
        if now >= self.next_fetch {
            self.next_fetch = now + FETCH_INTERVAL;
            let source = choose_source(&sources, &view, &mut rand::rng());
            if let Some((node, digest)) = source {
                if let Err(error) = self.admissions.fetch_and_merge(&self.cluster, node).await {
                    return Outcome::Failed(error);
                }
                self.merged.add(Some(digest), now);
                self.admissions.announce(&self.cluster);
            }
        }
        Outcome::Deferred {
            until: self.next_fetch,
            reason: "other peers may have further admissions",
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use hafleet_api::convert::timestamp;
    use rand::rngs::StdRng;
    use rand::{RngExt as _, SeedableRng as _};

    use super::*;
    use crate::trust::fixture::view_of_peers;

    fn admission(holder: &str, at_ms: i64, expires_ms: Option<i64>) -> Admission {
        Admission {
            holder: holder.to_owned(),
            role: if holder.starts_with("node") {
                ""
            } else {
                "viewer"
            }
            .to_owned(),
            admitted_by: "person/ada".to_owned(),
            admitted_at: Some(timestamp(at_ms)),
            expires_at: expires_ms.map(timestamp),
            ..Admission::default()
        }
    }

    #[test]
    fn merged_entry_has_no_expiry_if_one_certificate_is_renewable() {
        let renewable = admission("person/eve", 1_000, None);
        let temporary = admission("person/eve", 2_000, Some(3_000));
        let forward = merged(&[], &[renewable.clone(), temporary.clone()]);
        assert_eq!(forward, merged(&[temporary], &[renewable]));
        assert_eq!(forward, [admission("person/eve", 2_000, None)]);
    }

    #[test]
    fn full_record_drops_the_oldest_nodes_and_keeps_users() {
        // The nodes fill the record, so adding the user forces one eviction. The user's admission is the oldest, but
        // the oldest node, n1, is evicted instead.
        let nodes = (1..=MAX_ADMISSIONS).zip(1..);
        let nodes = nodes.map(|(number, at)| admission(&format!("node/n{number}"), at, None));
        let entries = merged(
            &nodes.collect::<Vec<_>>(),
            &[admission("person/eve", 0, None)],
        );
        let has = |holder: &str| entries.iter().any(|entry| entry.holder == holder);
        assert!(has("person/eve") && has("node/n2") && !has("node/n1"));
    }

    #[test]
    fn record_survives_a_restart() {
        let directory = tempfile::tempdir().unwrap();
        let original = Admissions::open(directory.path());
        original
            .merge(&[admission("person/eve", 1_500, None)])
            .unwrap();
        let reopened = Admissions::open(directory.path());
        assert_eq!(
            (reopened.list(), reopened.digest()),
            (original.list(), original.digest())
        );
        assert_eq!(reopened.list().len(), 1);
    }

    const NODES: usize = 500;

    /// Lets each of the first `issuers` nodes admit one holder at the same time. Runs one round per node and
    /// [`FETCH_INTERVAL`] until all have converged, and returns the number of fetches that each node has served.
    ///
    /// A node sees the digests as they were up to two rounds ago, but a fetch returns the current copy.
    fn served_fetches(issuers: usize) -> Vec<usize> {
        let digest = |record: &BTreeSet<usize>| Some(Digest::of(format!("{record:?}").as_bytes()));
        let view_of = |records: &[BTreeSet<usize>]| {
            view_of_peers(NODES, |index, report| {
                report.admissions = digest(&records[index]);
            })
        };
        let (mut random, mut now) = (StdRng::seed_from_u64(1), Instant::now());
        let mut records = vec![BTreeSet::new(); NODES];
        let mut nodes: Vec<_> = (0..NODES).map(|_| MergedDigests::default()).collect();
        let mut views = vec![view_of(&records); 3];
        for (index, node) in nodes.iter_mut().enumerate() {
            assert_eq!(node.sources(digest(&records[index]), &views[0], now), []);
            records[index].extend((index < issuers).then_some(index));
        }

        let mut served = vec![0; NODES];
        for _ in 0..30 {
            now += FETCH_INTERVAL;
            views.rotate_left(1);
            views[2] = view_of(&records);
            if views[0] == views[2] && records.iter().all(|record| record.len() == issuers) {
                break;
            }
            for (index, node) in nodes.iter_mut().enumerate() {
                let view = &views[random.random_range(0..3)];
                let sources = node.sources(digest(&records[index]), view, now);
                if let Some((peer, shown)) = choose_source(&sources, view, &mut random) {
                    let peer: usize = peer.as_str()[2..].parse().unwrap();
                    served[peer] += 1;
                    records[index] = &records[index] | &records[peer];
                    node.add(Some(shown), now);
                }
            }
        }
        assert!(records.iter().all(|record| record.len() == issuers));
        served
    }

    #[test]
    fn each_of_500_nodes_fetches_a_new_admission_once() {
        let served = served_fetches(1);
        assert_eq!(served.iter().sum::<usize>(), NODES - 1);
        assert!(served.iter().all(|count| *count < NODES / 5), "{served:?}");
    }

    #[test]
    fn concurrent_admissions_converge_with_few_fetches() {
        for (issuers, max_per_node) in [(2, 3), (100, 15)] {
            let total: usize = served_fetches(issuers).iter().sum();
            assert!(total <= max_per_node * NODES, "{issuers}: {total}");
        }
    }

    #[test]
    fn digest_that_still_differs_is_fetched_again_later() {
        let (mut merged, now) = (MergedDigests::default(), Instant::now());
        let (own, other) = (Some(Digest::of(b"own")), Some(Digest::of(b"other")));
        let view = view_of_peers(1, |_, report| report.admissions = other);
        merged.add(other, now);
        let mut has_source = |at| !merged.sources(own, &view, at).is_empty();
        assert!(!has_source(now + FETCH_INTERVAL));
        assert!(has_source(now + MERGED_DIGEST_TTL));
    }
}
