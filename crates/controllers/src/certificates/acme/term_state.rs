//! What is under way at issuers while this node leads.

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

/// How many orders are under way at once.
const AT_ONCE: usize = 4;
/// How long a renewed certificate may wait for others, with which it is stored in one write. If the leader dies meanwhile, it is lost.
const GATHERING: Duration = Duration::from_secs(60);

/// What has become of something that was begun.
pub(super) enum Ended {
    /// The certificate was ordered.
    Ordered(CertificateName, Result<Made, Undone>),
    /// Its issuer was asked when to renew it.
    Asked(CertificateName, Option<(Window, Timestamp)>),
    /// An issuer was to do something else.
    Done(Chore, Result<(), AcmeError>),
    /// What an earlier leader left in a zone is gone, or will be with the next order there.
    Swept,
}

/// What there is only while this node leads.
pub(super) struct TermState {
    pub(super) term: Term,
    pub(super) known: Arc<Known>,
    /// The fleet's key at those that are open.
    thumbprint: String,
    zones: Arc<ChallengeZones>,
    /// Whether it was looked what an earlier leader has left in these.
    has_swept: bool,
    /// Dropped with the rest, which ends them.
    pub(super) running: JoinSet<Ended>,
    pub(super) ended: Vec<Ended>,
    pub(super) progress: BTreeMap<CertificateName, Progress>,
    pub(super) chores: Chores,
    /// Certificates that wait to be stored, and since when the first does.
    pub(super) ready: BTreeMap<CertificateName, Made>,
    pub(super) ready_since: Option<Timestamp>,
    /// What the fleet has, as of the secrets and the spec with these stamps.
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

    /// Takes down what has become of orders.
    pub(super) fn take_ended(&mut self, now: Timestamp) {
        while let Some(Ok(ended)) = self.running.try_join_next() {
            self.ended.push(ended);
        }
        for ended in std::mem::take(&mut self.ended) {
            match ended {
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
            Ok(made) => {
                progress.succeeded();
                self.ready.insert(name, made);
                self.ready_since.get_or_insert(now);
            }
            Err(Undone::Elsewhere(words)) => {
                tracing::info!(certificate = %name, words, "preflight check failed; not ordering the certificate yet");
                progress.is_elsewhere(words, now);
            }
            Err(Undone::Failed(error)) => {
                tracing::warn!(certificate = %name, %error, "certificate order failed");
                progress.failed(error, self.present.get(&name), now);
            }
        }
    }

    /// Whether what is ready is to be stored now.
    pub(super) fn is_to_store(&self, now: Timestamp) -> bool {
        let mut ready = self.ready.keys();
        let has_new = ready.any(|name| !self.present.contains_key(name));
        let is_any = !self.ready.is_empty() || !self.chores.done().is_empty();
        let is_busy = !self.running.is_empty();
        is_any && (has_new || is_time(self.ready_since, is_busy, now))
    }

    /// Starts what is due, as far as there may be more.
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
        let issuers = Issuers::new(account, loaded, &self.known);
        self.chores.follow(account, now);
        self.order(loaded, secrets, (cluster, &issuers), now);
        while self.running.len() < AT_ONCE
            && let Some(chore) = self.chores.begin(now)
        {
            let (issuers, orders) = (issuers.clone(), loaded.spec.certificates.clone());
            self.running.spawn(async move {
                let done = chore.run(&issuers, &orders).await;
                Ended::Done(chore, done)
            });
        }
    }

    /// Starts the orders that are due, and asks issuers when others will be.
    fn order(
        &mut self,
        loaded: &LoadedSpec,
        secrets: &Secrets,
        (cluster, issuers): (&Cluster, &Issuers),
        now: Timestamp,
    ) {
        let orders = &loaded.spec.certificates;
        let named = |order: &CertificateOrder| CertificateName::new(order.name()).ok();
        let names: Vec<_> = orders.iter().filter_map(named).collect();
        self.progress.retain(|name, _| names.contains(name));
        for order in orders {
            let Some(name) = named(order) else { continue };
            if self.running.len() >= AT_ONCE {
                return;
            }
            let present = self.present.get(&name);
            let progress = self.progress.entry(name.clone()).or_default();
            progress.follow(order);
            if self.ready.contains_key(&name) {
                continue;
            }
            let is_due = progress.due(order, present, now) <= now;
            let manner = progress.begin(now).filter(|_| is_due);
            let asks =
                manner.is_none() && present.is_some_and(|present| progress.asks(present, now));
            if manner.is_none() && !asks {
                continue;
            }
            progress.is_running = manner.is_some();
            let maker = present.and_then(|present| present.directory.clone());
            let before: Option<Confidential> = secrets.get(&name).cloned();
            let job = Job {
                order: order.clone(),
                manner: manner.unwrap_or_default(),
                before: before.zip(maker),
                issuers: issuers.clone(),
                zones: Arc::clone(&self.zones),
                zone: zone_of(&loaded.spec, order),
                proofs: Mutex::default(),
                cluster: cluster.clone(),
            };
            if manner.is_none() {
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
            let order = async move { Ended::Ordered(name, job.run().await) };
            self.running.spawn(order);
        }
    }

    /// Has the zones opened in which names are proved, which removes what an earlier leader has left there.
    fn sweep(&mut self, spec: &Spec) {
        let mut zones = Vec::new();
        for order in &spec.certificates {
            let Some(zone) = zone_of(spec, order).filter(|zone| !zones.contains(zone)) else {
                continue;
            };
            zones.push(zone.clone());
            let all = Arc::clone(&self.zones);
            self.running.spawn(async move {
                if let Err(error) = all.of(&zone).await {
                    tracing::warn!(zone = zone.1, %error, "cannot open the zone for DNS-01 challenges");
                }
                Ended::Swept
            });
        }
    }
}

/// Whether renewed certificates are to be stored of which the first is ready `since` then: when no others are under way, or after a while.
fn is_time(since: Option<Timestamp>, is_busy: bool, now: Timestamp) -> bool {
    let has_waited = |since: Timestamp| now.duration_since(since).unsigned_abs() >= GATHERING;
    !is_busy || since.is_some_and(has_waited)
}

#[cfg(test)]
#[path = "term_state_tests.rs"]
mod tests;
