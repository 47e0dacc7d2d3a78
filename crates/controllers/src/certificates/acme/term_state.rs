//! The ACME controller's state for one leadership term: running tasks, order progress and unstored certificates.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use hafleet_acme::{AcmeError, RenewalWindow};
use hafleet_cluster::Cluster;
use hafleet_model::secrets::{CertificateName, Confidential};
use hafleet_model::spec::{CertificateOrder, LoadedSpec};
use hafleet_model::{RevisionId, Secrets, Spec, Term};
use jiff::Timestamp;
use parking_lot::Mutex;
use tokio::task::JoinSet;

use super::ca_clients::{CaCache, CaClients};
use super::maintenance::{MaintenanceJob, MaintenanceQueue};
use super::order::{IssuedCertificate, OrderError, OrderJob};
use super::progress::{Progress, StoredCertificate};
use super::zones::{ChallengeZones, challenge_zone};

/// The limit on concurrent orders, renewal window queries and maintenance jobs.
const MAX_CONCURRENT_TASKS: usize = 4;
/// How long a renewed certificate may wait to be stored in one batch with others. It is lost if the leader dies in the
/// meantime.
const MAX_BATCH_DELAY: Duration = Duration::from_secs(60);

pub(super) enum TaskResult {
    Order(CertificateName, Result<IssuedCertificate, OrderError>),
    /// The renewal window that the CA suggests, and the time of the next query.
    RenewalWindow(CertificateName, Option<(RenewalWindow, Timestamp)>),
    Maintenance(MaintenanceJob, Result<(), AcmeError>),
    /// An earlier leader's challenge records were removed from a zone. After a failure, the next order in that zone
    /// removes them.
    ZoneSweep,
}

/// State that is dropped when this node stops leading.
pub(super) struct TermState {
    pub(super) term: Term,
    pub(super) ca_cache: Arc<CaCache>,
    /// The thumbprint of the account key that the cached CA clients use.
    thumbprint: String,
    zones: Arc<ChallengeZones>,
    /// Whether the removal of earlier leaders' challenge records has started.
    has_swept: bool,
    /// Background tasks, which are aborted when this state is dropped.
    pub(super) running: JoinSet<TaskResult>,
    pub(super) finished: Vec<TaskResult>,
    pub(super) progress: BTreeMap<CertificateName, Progress>,
    pub(super) maintenance: MaintenanceQueue,
    /// Issued certificates that are not stored yet. `unstored_since` is the time at which the oldest was issued.
    pub(super) unstored: BTreeMap<CertificateName, IssuedCertificate>,
    pub(super) unstored_since: Option<Timestamp>,
    /// The stored certificates, cached for the revision IDs of the secrets and the spec in `stored_revisions`.
    pub(super) stored: BTreeMap<CertificateName, StoredCertificate>,
    pub(super) stored_revisions: Option<(Option<RevisionId>, RevisionId)>,
}

impl TermState {
    pub(super) fn new(term: Term, zones: Arc<ChallengeZones>) -> Self {
        Self {
            term,
            ca_cache: Arc::default(),
            thumbprint: String::new(),
            zones,
            has_swept: false,
            running: JoinSet::new(),
            finished: Vec::new(),
            progress: BTreeMap::new(),
            maintenance: MaintenanceQueue::default(),
            unstored: BTreeMap::new(),
            unstored_since: None,
            stored: BTreeMap::new(),
            stored_revisions: None,
        }
    }

    /// Records the results of finished tasks.
    pub(super) fn collect_results(&mut self, now: Timestamp) {
        while let Some(Ok(finished)) = self.running.try_join_next() {
            self.finished.push(finished);
        }
        for finished in std::mem::take(&mut self.finished) {
            match finished {
                TaskResult::Order(name, result) => self.record_order(name, result, now),
                TaskResult::RenewalWindow(name, window) => {
                    self.progress
                        .entry(name)
                        .or_default()
                        .record_window(window, now);
                }
                TaskResult::Maintenance(job, result) => {
                    self.maintenance.record_result(&job, result, now);
                }
                TaskResult::ZoneSweep => {}
            }
        }
    }

    fn record_order(
        &mut self,
        name: CertificateName,
        result: Result<IssuedCertificate, OrderError>,
        now: Timestamp,
    ) {
        let progress = self.progress.entry(name.clone()).or_default();
        match result {
            Ok(certificate) => {
                progress.record_success();
                self.unstored.insert(name, certificate);
                self.unstored_since.get_or_insert(now);
            }
            Err(OrderError::Preflight(reason)) => {
                tracing::info!(certificate = %name, words = reason, "preflight check failed; not ordering the certificate yet");
                progress.record_preflight_failure(reason, now);
            }
            Err(OrderError::Failed(error)) => {
                tracing::warn!(certificate = %name, %error, "certificate order failed");
                progress.record_failure(error, self.stored.get(&name), now);
            }
        }
    }

    /// Returns whether pending results should be stored now. The first certificate of a name never waits for a batch.
    pub(super) fn should_store(&self, now: Timestamp) -> bool {
        let mut ready = self.unstored.keys();
        let has_new = ready.any(|name| !self.stored.contains_key(name));
        let has_results = !self.unstored.is_empty() || !self.maintenance.completed().is_empty();
        let is_busy = !self.running.is_empty();
        has_results && (has_new || is_batch_due(self.unstored_since, is_busy, now))
    }

    /// Starts the tasks that are due, up to [`MAX_CONCURRENT_TASKS`].
    pub(super) fn start_due_tasks(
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
            self.sweep_zones(&loaded.spec);
        }
        if self.thumbprint != account.thumbprint {
            self.thumbprint.clone_from(&account.thumbprint);
            self.ca_cache = Arc::default();
        }
        let clients = CaClients::new(account, loaded, &self.ca_cache);
        self.maintenance.sync_with(account, now);
        self.start_orders(loaded, secrets, (cluster, &clients), now);
        while self.running.len() < MAX_CONCURRENT_TASKS
            && let Some(job) = self.maintenance.start_next(now)
        {
            let (clients, orders) = (clients.clone(), loaded.spec.certificates.clone());
            self.running.spawn(async move {
                let result = job.run(&clients, &orders).await;
                TaskResult::Maintenance(job, result)
            });
        }
    }

    /// Starts the orders that are due, and queries the renewal windows of the other certificates.
    fn start_orders(
        &mut self,
        loaded: &LoadedSpec,
        secrets: &Secrets,
        (cluster, clients): (&Cluster, &CaClients),
        now: Timestamp,
    ) {
        let orders = &loaded.spec.certificates;
        let name_of = |order: &CertificateOrder| CertificateName::new(order.name()).ok();
        let names: Vec<_> = orders.iter().filter_map(name_of).collect();
        self.progress.retain(|name, _| names.contains(name));
        for order in orders {
            let Some(name) = name_of(order) else { continue };
            if self.running.len() >= MAX_CONCURRENT_TASKS {
                return;
            }
            let stored = self.stored.get(&name);
            let progress = self.progress.entry(name.clone()).or_default();
            progress.set_order(order);
            if self.unstored.contains_key(&name) {
                continue;
            }
            let is_due = progress.due_at(order, stored, now) <= now;
            // Start an order if `options` is set. Otherwise query the renewal window, if that is due.
            let options = progress.start_options(now).filter(|_| is_due);
            let queries_window = options.is_none()
                && stored.is_some_and(|stored| progress.start_window_query_if_due(stored, now));
            if options.is_none() && !queries_window {
                continue;
            }
            progress.is_running = options.is_some();
            let directory = stored.and_then(|stored| stored.directory.clone());
            let previous: Option<Confidential> = secrets.get(&name).cloned();
            let job = OrderJob {
                order: order.clone(),
                options: options.unwrap_or_default(),
                previous: previous.zip(directory),
                clients: clients.clone(),
                zones: Arc::clone(&self.zones),
                zone: challenge_zone(&loaded.spec, order),
                records: Mutex::default(),
                cluster: cluster.clone(),
            };
            if options.is_none() {
                self.running.spawn(async move {
                    let window = job.renewal_window().await;
                    let window = window.inspect_err(|error| {
                        tracing::debug!(certificate = %name, %error, "cannot get the renewal window from the ACME CA");
                    });
                    TaskResult::RenewalWindow(name, window.ok().flatten())
                });
                continue;
            }
            tracing::info!(certificate = %name, "ordering a certificate");
            let task = async move { TaskResult::Order(name, job.run().await) };
            self.running.spawn(task);
        }
    }

    /// Opens every DNS-01 zone of `spec`, which removes the challenge records of earlier leaders.
    fn sweep_zones(&mut self, spec: &Spec) {
        let mut zones = Vec::new();
        for order in &spec.certificates {
            let Some(zone) = challenge_zone(spec, order).filter(|zone| !zones.contains(zone))
            else {
                continue;
            };
            zones.push(zone.clone());
            let challenge_zones = Arc::clone(&self.zones);
            self.running.spawn(async move {
                if let Err(error) = challenge_zones.get_or_open(&zone).await {
                    tracing::warn!(zone = zone.1, %error, "cannot open the zone for DNS-01 challenges");
                }
                TaskResult::ZoneSweep
            });
        }
    }
}

/// Returns whether to store a batch that was started at `since`: when no task is running, or after [`MAX_BATCH_DELAY`].
fn is_batch_due(since: Option<Timestamp>, is_busy: bool, now: Timestamp) -> bool {
    let has_waited = |since: Timestamp| now.duration_since(since).unsigned_abs() >= MAX_BATCH_DELAY;
    !is_busy || since.is_some_and(has_waited)
}

#[cfg(test)]
#[path = "term_state_tests.rs"]
mod tests;
