//! The record of *admissions*. An admission states that a user or node (the *holder*) was issued a certificate, and who
//! authorized the certificate.
//!
//! Issuing needs no quorum, so the record is not a replicated document. It is a grow-only set. Each node stores a copy
//! and gossips the copy's digest. If a peer's digest differs, the node fetches and merges that peer's copy.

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
use tokio::sync::watch;

use super::record_file::RecordFile;

pub(crate) const SCHEDULE: Schedule = super::revocations::SCHEDULE;

/// The record's capacity. When the record is full, the admissions of nodes are evicted before those of users, because
/// autoscaling keeps adding nodes.
const MAX_ADMISSIONS: usize = 20_000;
pub(super) const FETCH_TIMEOUT: Duration = Duration::from_secs(3);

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

/// The control loop that merges the records of peers whose gossiped digest differs from this node's.
pub(crate) struct AdmissionsLoop {
    admissions: Admissions,
    cluster: Cluster,
    view: watch::Receiver<Arc<View>>,
    /// The digest that each peer had when its record was last merged.
    merged_digests: BTreeMap<NodeId, Digest>,
}

impl AdmissionsLoop {
    pub(crate) fn new(admissions: Admissions, cluster: Cluster) -> Self {
        Self {
            admissions,
            view: cluster.view(),
            cluster,
            merged_digests: BTreeMap::new(),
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
        self.merged_digests
            .retain(|node, _| view.member(node).is_some());
        let mut outcome = Outcome::Done;
        for peer in view.live_peers() {
            let node = &peer.report.id;
            let Some(digest) = peer.report.admissions else {
                continue;
            };
            let has_peer_entries = self.admissions.digest() == Some(digest)
                || self.merged_digests.get(node) == Some(&digest);
            if has_peer_entries {
                continue;
            }
            match self.admissions.fetch_and_merge(&self.cluster, node).await {
                Ok(()) => {
                    self.merged_digests.insert(node.clone(), digest);
                }
                Err(error) => outcome = Outcome::Failed(error),
            }
        }
        self.admissions.announce(&self.cluster);
        outcome
    }
}

#[cfg(test)]
mod tests {
    use hafleet_api::convert::timestamp;

    use super::*;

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
}
