//! The ACME controller's state for one leadership term: running tasks, order progress and certificates that are not
//! stored yet.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use hafleet_acme::{AcmeError, Window};
use hafleet_cluster::Cluster;
use hafleet_model::secrets::{CertificateName, Confidential};
use hafleet_model::spec::{CertificateOrder, LoadedSpec};
use hafleet_model::{Secrets, Spec, Stamp, Term};
use jiff::Timestamp;
use parking_lot::Mutex;
use tokio::task::JoinSet;

use super::ca_clients::{Issuers, Known};
use super::maintenance::{Chore, Chores};
use super::order::{Job, Made, Undone};
use super::progress::{Present, Progress};
use super::zones::{ChallengeZones, zone_of};

/// The limit on concurrent orders, renewal window queries and maintenance jobs.
const AT_ONCE: usize = 4;
/// How long a renewed certificate may wait to be stored in one batch with others. It is lost if the leader dies in the
/// meantime.
const GATHERING: Duration = Duration::from_secs(60);

/// The result of a background task.
pub(super) enum Ended {
    Ordered(CertificateName, Result<Made, Undone>),
    /// The renewal window that the CA suggests, and the time of the next query.
    Asked(CertificateName, Option<(Window, Timestamp)>),
    Done(Chore, Result<(), AcmeError>),
    /// An earlier leader's challenge records were removed from a zone. After a failure, the next order in that zone
    /// removes them.
    Swept,
}

/// State that is dropped when this node stops leading.
pub(super) struct TermState {
    pub(super) term: Term,
    pub(super) known: Arc<Known>,
    /// The thumbprint of the account key that the cached CA clients use.
    thumbprint: String,
    zones: Arc<ChallengeZones>,
    /// Whether the removal of earlier leaders' challenge records has started.
    has_swept: bool,
    /// Background tasks, which are aborted when this state is dropped.
    pub(super) running: JoinSet<Ended>,
    pub(super) ended: Vec<Ended>,
    pub(super) progress: BTreeMap<CertificateName, Progress>,
    pub(super) chores: Chores,
    /// Issued certificates that are not stored yet. `ready_since` is the time at which the oldest was issued.
    pub(super) ready: BTreeMap<CertificateName, Made>,
    pub(super) ready_since: Option<Timestamp>,
    /// The stored certificates, cached for the revision IDs of the secrets and the spec in `stored_revisions`.
    pub(super) present: BTreeMap<CertificateName, Present>,
    pub(super) present_of: Option<(Option<Stamp>, Stamp)>,
}

impl TermState {
    pub(super) fn new(term: Term, zones: Arc<ChallengeZones>) -> Self {
        Self {
            term,
            known: Arc::default(),
            thumbprint: String::new(),
            zones,
            has_swept: false,
            running: JoinSet::new(),
            ended: Vec::new(),
            progress: BTreeMap::new(),
            chores: Chores::default(),
            ready: BTreeMap::new(),
            ready_since: None,
            present: BTreeMap::new(),
            present_of: None,
        }
    }

    /// Records the results of finished tasks.
    pub(super) fn take_ended(&mut self, now: Timestamp) {
        while let Some(Ok(finished)) = self.running.try_join_next() {
            self.ended.push(finished);
        }
        for finished in std::mem::take(&mut self.ended) {
            match finished {
                Ended::Ordered(name, result) => self.ordered(name, result, now),
                Ended::Asked(name, window) => {
                    self.progress.entry(name).or_default().answered(window, now);
                }
                Ended::Done(chore, result) => self.chores.ended(&chore, result, now),
                Ended::Swept => {}
            }
        }
    }

    fn ordered(&mut self, name: CertificateName, result: Result<Made, Undone>, now: Timestamp) {
        let progress = self.progress.entry(name.clone()).or_default();
        match result {
            Ok(certificate) => {
                progress.succeeded();
                self.ready.insert(name, certificate);
                self.ready_since.get_or_insert(now);
            }
            Err(Undone::Elsewhere(reason)) => {
                tracing::info!(certificate = %name, words = reason, "preflight check failed; not ordering the certificate yet");
                progress.is_elsewhere(reason, now);
            }
            Err(Undone::Failed(error)) => {
                tracing::warn!(certificate = %name, %error, "certificate order failed");
                progress.failed(error, self.present.get(&name), now);
            }
        }
    }

    /// Returns whether pending results should be stored now. A first certificate under its name never waits for a
    /// batch.
    pub(super) fn is_to_store(&self, now: Timestamp) -> bool {
        let mut ready = self.ready.keys();
        let has_new = ready.any(|name| !self.present.contains_key(name));
        let has_results = !self.ready.is_empty() || !self.chores.done().is_empty();
        let is_busy = !self.running.is_empty();
        has_results && (has_new || is_time(self.ready_since, is_busy, now))
    }

    /// Starts the tasks that are due, up to [`MAX_CONCURRENT_TASKS`].
    pub(super) fn begin(
        &mut self,
        loaded: &LoadedSpec,
        secrets: &Secrets,
        cluster: &Cluster,
        now: Timestamp,
    ) {
        let Some(account) = secrets.acme() else {
            return;
        };
        if !std::mem::replace(&mut self.has_swept, true) {
            self.sweep(&loaded.spec);
        }
        if self.thumbprint != account.thumbprint {
            self.thumbprint.clone_from(&account.thumbprint);
            self.known = Arc::default();
        }
        let clients = Issuers::new(account, loaded, &self.known);
        self.chores.follow(account, now);
        self.order(loaded, secrets, (cluster, &clients), now);
        while self.running.len() < AT_ONCE
            && let Some(job) = self.chores.begin(now)
        {
            let (clients, orders) = (clients.clone(), loaded.spec.certificates.clone());
            self.running.spawn(async move {
                let result = job.run(&clients, &orders).await;
                Ended::Done(job, result)
            });
        }
    }

    /// Starts the orders that are due, and queries the renewal windows of the other certificates.
    fn order(
        &mut self,
        loaded: &LoadedSpec,
        secrets: &Secrets,
        (cluster, clients): (&Cluster, &Issuers),
        now: Timestamp,
    ) {
        let orders = &loaded.spec.certificates;
        let name_of = |order: &CertificateOrder| CertificateName::new(order.name()).ok();
        let names: Vec<_> = orders.iter().filter_map(name_of).collect();
        self.progress.retain(|name, _| names.contains(name));
        for order in orders {
            let Some(name) = name_of(order) else { continue };
            if self.running.len() >= AT_ONCE {
                return;
            }
            let stored = self.present.get(&name);
            let progress = self.progress.entry(name.clone()).or_default();
            progress.follow(order);
            if self.ready.contains_key(&name) {
                continue;
            }
            let is_due = progress.due(order, stored, now) <= now;
            let options = progress.begin(now).filter(|_| is_due);
            let queries_window =
                options.is_none() && stored.is_some_and(|stored| progress.asks(stored, now));
            if options.is_none() && !queries_window {
                continue;
            }
            progress.is_running = options.is_some();
            let directory = stored.and_then(|stored| stored.directory.clone());
            let previous: Option<Confidential> = secrets.get(&name).cloned();
            let job = Job {
                order: order.clone(),
                manner: options.unwrap_or_default(),
                before: previous.zip(directory),
                issuers: clients.clone(),
                zones: Arc::clone(&self.zones),
                zone: zone_of(&loaded.spec, order),
                proofs: Mutex::default(),
                cluster: cluster.clone(),
            };
            if options.is_none() {
                self.running.spawn(async move {
                    let window = job.window().await;
                    let window = window.inspect_err(|error| {
                        tracing::debug!(certificate = %name, %error, "cannot get the renewal window from the ACME CA");
                    });
                    Ended::Asked(name, window.ok().flatten())
                });
                continue;
            }
            tracing::info!(certificate = %name, "ordering a certificate");
            let task = async move { Ended::Ordered(name, job.run().await) };
            self.running.spawn(task);
        }
    }

    /// Opens every DNS-01 zone of `spec`, which removes the challenge records of earlier leaders.
    fn sweep(&mut self, spec: &Spec) {
        let mut zones = Vec::new();
        for order in &spec.certificates {
            let Some(zone) = zone_of(spec, order).filter(|zone| !zones.contains(zone)) else {
                continue;
            };
            zones.push(zone.clone());
            let challenge_zones = Arc::clone(&self.zones);
            self.running.spawn(async move {
                if let Err(error) = challenge_zones.of(&zone).await {
                    tracing::warn!(zone = zone.1, %error, "cannot open the zone for DNS-01 challenges");
                }
                Ended::Swept
            });
        }
    }
}

/// Returns whether to store a batch that was started at `since`: when no task is running, or after [`MAX_BATCH_DELAY`].
fn is_time(since: Option<Timestamp>, is_busy: bool, now: Timestamp) -> bool {
    let has_waited = |since: Timestamp| now.duration_since(since).unsigned_abs() >= GATHERING;
    !is_busy || since.is_some_and(has_waited)
}

#[cfg(test)]
#[path = "term_state_tests.rs"]
mod tests;
