//! The record of individual user certificates, from which `hafleet pki list` derives who has access. A *session* is a
//! certificate from `hafleet login`.
//!
//! A node records the certificates that it issues or renews, and those that users present to it. Requests merge the
//! records of all live nodes. Nodes also copy each other's records periodically, so that a session stays listed after
//! its node is removed. A sign-in itself causes no traffic between nodes, and needs no quorum.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use futures_util::future::join_all;
use hafleet_api::convert::timestamp_at;
use hafleet_api::v1::{UserCertificate, UserCertificateRecord};
use hafleet_cluster::Cluster;
use hafleet_identity::{Credentials, Signer};
use hafleet_model::NodeId;
use hafleet_model::spec::SignInProvider;
use hafleet_state::{Activation, Fleet, Outcome, Peer, Reconcile, Schedule, SpecCache};
use jiff::Timestamp;

use super::admissions::FETCH_TIMEOUT;
use super::record_file::RecordFile;

pub(crate) const SCHEDULE: Schedule = Schedule::every_ms(10_000);

const MAX_CERTIFICATES: usize = 5_000;
/// The number of peers whose records a node copies in each round.
const COPIED_PEERS: usize = 2;

/// This node's record. Clones share it.
#[derive(Clone)]
pub(crate) struct UserCertificates {
    file: Arc<RecordFile<UserCertificateRecord>>,
    credentials: Arc<Credentials>,
}

impl UserCertificates {
    /// Loads the record from `data_dir`. Call this at startup, while `specs` has the spec of the agent's last run.
    pub(crate) fn open(data_dir: &Path, credentials: Arc<Credentials>, specs: &SpecCache) -> Self {
        let path = data_dir.join("user-certificates.json");
        let providers = || specs.newest().map(|newest| newest.spec.sign_in.clone());
        Self {
            file: Arc::new(load(path, providers, Timestamp::now())),
            credentials,
        }
    }

    /// Returns the record, including the certificates from recent handshakes.
    pub(crate) fn snapshot(&self) -> UserCertificateRecord {
        self.add(self.credentials.take_presented_certificates());
        UserCertificateRecord::clone(&self.file.get())
    }

    /// Records a certificate that this node has just signed. Ignores node certificates.
    pub(crate) fn record_issued(&self, chain_pem: &str) {
        self.add(self.credentials.user_certificate(chain_pem));
    }

    pub(crate) async fn fetch_and_merge(
        &self,
        cluster: &Cluster,
        node: &NodeId,
    ) -> Result<(), String> {
        let fetch = Peer::user_certificates(cluster, node);
        let response = tokio::time::timeout(FETCH_TIMEOUT, fetch).await;
        self.merge(response.map_err(|_| format!("{node}: timed out"))??);
        Ok(())
    }

    fn add(&self, certificates: impl IntoIterator<Item = hafleet_identity::UserCertificate>) {
        self.merge(UserCertificateRecord {
            certificates: certificates.into_iter().map(to_message).collect(),
            incomplete_until: None,
        });
    }

    fn merge(&self, other: UserCertificateRecord) {
        let change =
            |record: &UserCertificateRecord| merged(record.clone(), other, Timestamp::now());
        if self.file.update(change) {
            // A full disk must not lock users out. `UserCertificatesLoop` retries the write and reports the error.
            let _ = self.file.save();
        }
    }
}

/// Reads the record. Without a readable file, sessions from earlier runs are unknown, for example after an upgrade from
/// 0.4.0. The new record is then marked as incomplete until those sessions have expired.
fn load(
    path: PathBuf,
    providers: impl FnOnce() -> Option<Vec<SignInProvider>>,
    now: Timestamp,
) -> RecordFile<UserCertificateRecord> {
    RecordFile::open(path, || {
        let providers = providers().unwrap_or_default();
        let lifetime = providers
            .iter()
            .map(SignInProvider::certificate_lifetime)
            .max();
        let expiry = lifetime.and_then(|lifetime| now.checked_add(lifetime).ok());
        UserCertificateRecord {
            certificates: Vec::new(),
            incomplete_until: expiry.map(timestamp_at),
        }
    })
}

pub(super) fn to_message(certificate: hafleet_identity::UserCertificate) -> UserCertificate {
    let to_protobuf = |time: Timestamp| Some(timestamp_at(time));
    let details = certificate.details;
    let mut message = UserCertificate {
        serial: details.serial.to_string(),
        user: certificate.user.to_string(),
        role: certificate.role.to_string(),
        issued_at: to_protobuf(details.issued_at().min(Timestamp::now())),
        held_since: to_protobuf(details.held_since),
        expires_at: to_protobuf(details.not_after),
        temporary: details.is_temporary,
        ..UserCertificate::default()
    };
    if let Some(grant) = details.sign_in {
        (message.provider, message.teams) = (grant.provider, grant.teams);
    }
    match certificate.signer {
        Signer::RootCa(id) => message.root_ca = id.to_string(),
        Signer::IntermediateCa(serial) => message.intermediate_ca = serial.to_string(),
    }
    message
}

/// Returns the Unix time, or zero if `time` is absent.
pub(super) fn seconds(time: Option<pbjson_types::Timestamp>) -> i64 {
    time.unwrap_or_default().seconds
}

/// Returns the union of two records, without obsolete entries and within [`MAX_CERTIFICATES`].
fn merged(
    record: UserCertificateRecord,
    other: UserCertificateRecord,
    now: Timestamp,
) -> UserCertificateRecord {
    let now = now.as_second();
    let mut certificates = record.certificates;
    certificates.extend(other.certificates);
    certificates.sort_by(|a, b| a.serial.cmp(&b.serial));
    certificates.dedup_by(|a, b| a.serial == b.serial);
    remove_obsolete(&mut certificates, now);
    let evicted = evict_excess(&mut certificates, now);
    certificates.sort_by(|a, b| a.serial.cmp(&b.serial));

    let gaps = evicted.iter().map(|certificate| certificate.expires_at);
    let gaps = gaps.chain([record.incomplete_until, other.incomplete_until]);
    let last_gap = gaps.flatten().max_by_key(|until| until.seconds);
    UserCertificateRecord {
        certificates,
        incomplete_until: last_gap.filter(|until| until.seconds > now),
    }
}

/// Removes expired certificates, except those that show whether an admission without expiry was revoked: for a user and
/// role with a renewable certificate, the last one of each series of renewals stays.
fn remove_obsolete(certificates: &mut Vec<UserCertificate>, now: i64) {
    let renewable = certificates.iter().filter(|entry| !entry.temporary);
    let renewable: BTreeSet<_> = renewable
        .map(|entry| (entry.user.clone(), entry.role.clone()))
        .collect();
    let mut series = BTreeSet::new();
    certificates.sort_by_key(|entry| Reverse(seconds(entry.expires_at)));
    certificates.retain(|entry| {
        let holder = (entry.user.clone(), entry.role.clone());
        let is_evidence = entry.provider.is_empty()
            && renewable.contains(&holder)
            && series.insert((holder, seconds(entry.held_since)));
        is_evidence || seconds(entry.expires_at) > now
    });
}

/// Removes and returns the certificates beyond [`MAX_CERTIFICATES`]: expired ones first, then the temporary ones of the
/// providers that have the most, and within a provider those of the users who have the most. Busy CI jobs therefore
/// displace only their own sessions, even if each job has a different name.
fn evict_excess(certificates: &mut Vec<UserCertificate>, now: i64) -> Vec<UserCertificate> {
    if certificates.len() <= MAX_CERTIFICATES {
        return Vec::new();
    }
    certificates.sort_by_key(|entry| Reverse(seconds(entry.expires_at)));
    interleave(certificates, now, |entry| {
        (entry.provider.clone(), entry.user.clone())
    });
    interleave(certificates, now, |entry| entry.provider.clone());
    certificates.split_off(MAX_CERTIFICATES)
}

/// Sorts the first certificate of every `group` before the second of any, and so on. Temporary certificates follow the
/// renewable ones, and expired certificates come last.
fn interleave<K: Ord>(
    certificates: &mut Vec<UserCertificate>,
    now: i64,
    group: impl Fn(&UserCertificate) -> K,
) {
    let mut counts = BTreeMap::<K, usize>::new();
    let ranked = certificates.drain(..).map(|entry| {
        let count = counts.entry(group(&entry)).or_default();
        *count += 1;
        let is_expired = seconds(entry.expires_at) <= now;
        ((is_expired, entry.temporary, *count), entry)
    });
    let mut ranked: Vec<_> = ranked.collect();
    ranked.sort_by_key(|(rank, _)| *rank);
    certificates.extend(ranked.into_iter().map(|(_, entry)| entry));
}

/// The control loop that saves the record, and copies the records of the next nodes in the order of their IDs. Every
/// node's record is thus copied by [`COPIED_PEERS`] peers, at a cost that does not depend on the rate of sign-ins.
pub(crate) struct UserCertificatesLoop {
    pub(crate) certificates: UserCertificates,
    pub(crate) fleet: Fleet,
}

impl Reconcile for UserCertificatesLoop {
    const NAME: &'static str = "user_certificates";

    async fn reconcile(&mut self, _: Activation) -> Outcome {
        let Self {
            certificates,
            fleet,
        } = &*self;
        certificates.add(certificates.credentials.take_presented_certificates());
        let saved = certificates.file.save();

        let mut peers = fleet.live_peers();
        peers.sort_by_key(|peer| (*peer < fleet.node, peer.clone()));
        let peers = peers.iter().take(COPIED_PEERS);
        // Ignore failures: requests query every node themselves, and report the nodes that fail.
        join_all(peers.map(|peer| certificates.fetch_and_merge(&fleet.cluster, peer))).await;
        match saved {
            Ok(()) => Outcome::Done,
            Err(error) => {
                Outcome::Failed(format!("{}: {error}", certificates.file.path().display()))
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use hafleet_kit::file;

    use super::*;

    const NOW: i64 = 1_000_000;

    fn now() -> Timestamp {
        Timestamp::from_second(NOW).unwrap()
    }

    fn session(user: &str, expires_in: i64) -> UserCertificate {
        UserCertificate {
            serial: format!("{user}/{expires_in}"),
            user: user.to_owned(),
            provider: "ci".to_owned(),
            temporary: true,
            expires_at: Some(hafleet_api::convert::timestamp((NOW + expires_in) * 1000)),
            ..UserCertificate::default()
        }
    }

    fn renewable(user: &str, expires_in: i64) -> UserCertificate {
        UserCertificate {
            provider: String::new(),
            temporary: false,
            ..session(user, expires_in)
        }
    }

    fn record_of(certificates: impl IntoIterator<Item = UserCertificate>) -> UserCertificateRecord {
        let other = UserCertificateRecord {
            certificates: certificates.into_iter().collect(),
            incomplete_until: None,
        };
        merged(UserCertificateRecord::default(), other, now())
    }

    #[test]
    fn duplicates_expired_sessions_and_expired_predecessors_are_dropped() {
        let sessions = [session("ci", 0), session("ci", 1), session("ci", 1)];
        let renewals = [renewable("eve", -9), renewable("eve", -1)];
        let record = record_of(sessions.into_iter().chain(renewals));
        assert_eq!(
            record.certificates,
            [session("ci", 1), renewable("eve", -1)]
        );
        assert_eq!(record.incomplete_until, None);
    }

    #[test]
    fn busy_job_displaces_only_its_own_sessions_and_marks_the_record_incomplete() {
        let jobs = (101..).take(MAX_CERTIFICATES).map(|at| session("ci", at));
        let users = [session("ada", 5), renewable("eve", 5)];
        let record = record_of(jobs.chain(users.clone()));
        assert_eq!(record.certificates.len(), MAX_CERTIFICATES);
        assert!(users.iter().all(|user| record.certificates.contains(user)));
        assert_eq!(seconds(record.incomplete_until), NOW + 102);

        // The mark spreads to peers, and disappears once the evicted sessions have expired.
        let copied_after = |elapsed: u64| {
            let time = now() + Duration::from_secs(elapsed);
            merged(UserCertificateRecord::default(), record.clone(), time).incomplete_until
        };
        assert_eq!(copied_after(101), record.incomplete_until);
        assert_eq!(copied_after(102), None);
    }

    #[test]
    fn jobs_with_distinct_names_do_not_displace_sessions_of_another_provider() {
        let jobs = (101..).take(MAX_CERTIFICATES);
        let jobs = jobs.map(|at| session(&format!("job-{at}"), at));
        let users = [5, 6].map(|at| UserCertificate {
            provider: "company".to_owned(),
            ..session("ada", at)
        });
        let record = record_of(jobs.chain(users.clone()));
        assert!(users.iter().all(|user| record.certificates.contains(user)));
    }

    #[test]
    fn missing_or_damaged_file_is_incomplete_while_earlier_sessions_may_be_valid() {
        let text = "version: 1
sign_in: [{name: ci, issuer: 'https://ci.example.com', audience: shop, rules: [{claims: {sub: job}}]}]";
        let providers = hafleet_model::spec::load(text).unwrap().spec.sign_in;
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("record.json");
        let load_with = |providers: &[SignInProvider]| {
            load(path.clone(), || Some(providers.to_vec()), now()).get()
        };
        assert_eq!(load_with(&[]).incomplete_until, None);
        assert_eq!(seconds(load_with(&providers).incomplete_until), NOW + 3600);
        file::write(&path, b"{", file::PRIVATE).unwrap();
        assert_eq!(seconds(load_with(&providers).incomplete_until), NOW + 3600);

        let record = load(path.clone(), || None, now());
        record.update(|_| record_of([session("ci", 1)]));
        record.save().unwrap();
        assert_eq!(load_with(&providers), record.get());
    }
}
