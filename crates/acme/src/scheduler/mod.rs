//! Decides which certificate to order, when, and from which CA.
//!
//! The [`Scheduler`] performs no I/O, and callers pass it the current time. The leader drives it in rounds:
//!
//! 1. [`Scheduler::sync`] reads the spec and the secrets, if either has changed.
//! 2. [`Scheduler::record`] takes the result of each finished task.
//! 3. [`Scheduler::start_tasks`] returns the [`Task`]s to run next.
//! 4. [`Scheduler::write_to`] adds new certificates, backoffs and pending orders to the secrets. The next leader starts
//!    from that state.
//!
//! A certificate is *due* if it has not been issued yet, must be replaced, or has reached its renewal time. It then
//! passes through these steps:
//!
//! ```text
//! preflight check ─▶ place and validate ─▶ store order and key ─▶ finalize and download ─▶ store certificate
//! ```
//!
//! The *preflight check* tests locally whether the CA's validation is likely to succeed. An order is *pending* from
//! when the CA accepts it until its certificate is downloaded.
//!
//! The certificate's private key is stored before finalization. If this leader crashes, the next leader can therefore
//! download and use the certificate.
//!
//! Each attempt uses one CA. After a failure, the certificate backs off from that CA and tries its next listed CA.

mod certificate;
mod checks;
mod connections;
mod next_step;
mod persistence;
mod results;
mod status;
mod task;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use hafleet_model::secrets::{AcmeProgress, CertificateName};
use hafleet_model::{Secrets, Spec};
use jiff::{SignedDuration, Timestamp};

use certificate::ManagedCertificate;
use connections::Connections;

pub use connections::Ca;
pub use status::CertificateStatus;
pub use task::{OrderOutcome, OrderStep, OrderTask, Task, TaskResult};

/// The limit on concurrent order tasks. Only tasks younger than [`SLOW_ORDER_AGE`] count towards the limit. An older
/// task is probably waiting for DNS or for the CA, and should not delay other orders.
const MAX_ACTIVE_ORDERS: usize = 8;
const SLOW_ORDER_AGE: SignedDuration = SignedDuration::from_secs(5);
/// The limit on the total number of domain names in running preflight checks. Each name needs a few sockets.
const MAX_PREFLIGHT_NAMES: usize = 128;
/// The limit on concurrent ACME Renewal Information (ARI) queries, which ask a CA when to renew a certificate.
const MAX_RENEWAL_INFO_QUERIES: usize = 4;

/// The ACME state of one leadership term.
#[derive(Default)]
pub struct Scheduler {
    certificates: BTreeMap<CertificateName, ManagedCertificate>,
    connections: Connections,
    /// The unfinished orders and backoffs that this leader last read from the secrets or wrote to them.
    saved: AcmeProgress,
    /// Since when the scheduler has had changes that are not yet written to the secrets.
    unsaved_since: Option<Timestamp>,
}

impl Scheduler {
    /// Updates the scheduler from `spec` and `secrets`. Does nothing until the fleet has an ACME account key.
    pub fn sync(&mut self, spec: &Spec, secrets: &Secrets, now: Timestamp) {
        let Some(account) = secrets.acme() else {
            return;
        };
        // Where `in_secrets` differs from `self.saved`, another leader has written to the secrets. That leader's values
        // then replace the values in memory.
        let in_secrets = &account.progress;
        if in_secrets.ca_backoffs != self.saved.ca_backoffs {
            self.connections
                .backoffs
                .clone_from(&in_secrets.ca_backoffs);
        }
        let issuers = self.connections.sync(spec, account, now);
        let mut previous = std::mem::take(&mut self.certificates);
        for (entry, issuers) in spec.certificates.iter().zip(issuers) {
            let Ok(name) = CertificateName::new(entry.name()) else {
                continue;
            };
            let mut certificate = previous
                .remove(&name)
                .unwrap_or_else(|| ManagedCertificate::new(name.clone(), entry));
            let progress = in_secrets.orders.get(name.as_str());
            if progress != self.saved.orders.get(name.as_str()) {
                certificate.progress = progress.cloned().unwrap_or_default();
            }
            certificate.set_spec_entry(entry, issuers, now);
            certificate.read_stored(spec, secrets);
            self.certificates.insert(name, certificate);
        }
        self.saved = in_secrets.clone();
    }

    /// Returns the tasks that should start now. The caller must pass each task's result to [`Self::record`].
    pub fn start_tasks(&mut self, now: Timestamp) -> Vec<Task> {
        for certificate in self.certificates.values_mut() {
            certificate.update_progress(&self.connections, now);
        }
        let mut tasks = self.start_preflight_checks(now);
        tasks.extend(self.start_orders(now));
        tasks.extend(self.start_renewal_info_queries(now));
        tasks.extend(
            self.connections
                .start_connecting(now)
                .into_iter()
                .map(Task::Connect),
        );
        tasks
    }

    pub fn record(&mut self, result: TaskResult, now: Timestamp) {
        match result {
            TaskResult::Connect { ca, result } => self.connections.record_connect(&ca, result, now),
            TaskResult::Preflight { name, outcome } => {
                if let Some(certificate) = self.certificates.get_mut(&name) {
                    certificate.record_preflight(outcome, now);
                }
            }
            TaskResult::Order { name, ca, result } => {
                self.connections
                    .record_order(&ca, result.as_ref().err(), now);
                if let Some(certificate) = self.certificates.get_mut(&name) {
                    certificate.record_order(&ca, result, now);
                }
            }
            TaskResult::RenewalInfo { name, result } => {
                if let Some(certificate) = self.certificates.get_mut(&name) {
                    certificate.renewal_info.record(result, now);
                    certificate.reschedule();
                }
            }
        }
    }

    /// Cancels the backoffs of the certificate `name`, because a user has requested its renewal. With `revoke`, also
    /// marks the key of any unfinished order as compromised.
    ///
    /// This method does not make the certificate due. The user's request is stored in the certificate's
    /// `IssuanceRecord` in the secrets, where [`Self::sync`] finds it.
    pub fn expedite(&mut self, name: &CertificateName, revoke: bool, now: Timestamp) {
        if let Some(certificate) = self.certificates.get_mut(name) {
            certificate.expedite(&mut self.connections, revoke, now);
        }
    }

    /// Returns whether a certificate is due or there are unsaved changes. If so, the next round should run soon.
    pub fn has_work(&self, now: Timestamp) -> bool {
        self.unsaved_since.is_some()
            || self
                .certificates
                .values()
                .any(|certificate| certificate.is_due(now))
    }

    /// Returns `None` if the spec's `certificates` has no entry for `name`.
    pub fn status(&self, name: &CertificateName, now: Timestamp) -> Option<CertificateStatus> {
        Some(self.certificates.get(name)?.status(&self.connections, now))
    }

    /// Starts the checks that are due, beginning with the most overdue.
    fn start_preflight_checks(&mut self, now: Timestamp) -> Vec<Task> {
        let running = self
            .certificates
            .values()
            .filter(|certificate| certificate.preflight.is_running());
        let mut running_names: usize = running
            .map(|certificate| certificate.entry.names.len())
            .sum();
        let due = self
            .certificates
            .values_mut()
            .filter(|certificate| certificate.needs_preflight(now));
        let mut due: Vec<_> = due.collect();
        due.sort_by_key(|certificate| certificate.preflight.next_check());
        let mut tasks = Vec::new();
        for certificate in due {
            if running_names >= MAX_PREFLIGHT_NAMES {
                break;
            }
            running_names += certificate.entry.names.len();
            certificate.preflight.start();
            tasks.push(Task::Preflight {
                name: certificate.name.clone(),
                entry: Arc::clone(&certificate.entry),
            });
        }
        tasks
    }

    /// Starts order tasks. Pending orders go first, then urgent renewals, and then the rest in the order of arrival. A
    /// renewal is *urgent* once at most a third of the certificate's lifetime is left.
    fn start_orders(&mut self, now: Timestamp) -> Vec<Task> {
        let free_slots = self.free_order_slots(now);
        let mut claims = NameClaims::default();
        let mut queue = Vec::new();
        for certificate in self.certificates.values_mut() {
            let task = certificate.next_order_task(&mut self.connections, now);
            claims.add(certificate);
            let is_queued = certificate.is_due(now) && certificate.running.is_none();
            if is_queued {
                // Keep an existing `queued_at`, so that the certificate keeps its position in the queue.
                certificate.queued_at.get_or_insert(now);
            } else {
                certificate.queued_at = None;
            }
            if let Some(task) = task {
                queue.push((certificate, task));
            }
        }
        queue.sort_by_key(|(certificate, _)| {
            let is_new_order = certificate.progress.pending.is_none();
            let can_wait = !certificate.is_urgent(now);
            // `false` sorts first.
            (is_new_order, can_wait, certificate.queued_at)
        });
        let mut tasks = Vec::new();
        for (certificate, task) in queue {
            if tasks.len() < free_slots && !claims.conflict_with(certificate, &task.ca) {
                certificate.start_order(now);
                claims.add(certificate);
                tasks.push(Task::Order(task));
            }
        }
        tasks
    }

    fn free_order_slots(&self, now: Timestamp) -> usize {
        let running = self
            .certificates
            .values()
            .filter_map(|certificate| certificate.running.as_ref());
        let active = running.filter(|task| now.duration_since(task.started_at) < SLOW_ORDER_AGE);
        MAX_ACTIVE_ORDERS.saturating_sub(active.count())
    }

    fn start_renewal_info_queries(&mut self, now: Timestamp) -> Vec<Task> {
        let running = self
            .certificates
            .values()
            .filter(|certificate| certificate.renewal_info.is_running());
        let free_slots = MAX_RENEWAL_INFO_QUERIES.saturating_sub(running.count());
        let mut tasks = Vec::new();
        for certificate in self.certificates.values_mut() {
            if tasks.len() >= free_slots {
                break;
            }
            if let Some(task) = certificate.start_renewal_info_query(&self.connections, now) {
                tasks.push(task);
            }
        }
        tasks
    }
}

/// The domain names for which orders are in progress. There are two reasons why another order may have to wait:
///
/// - A CA shares authorizations between an account's orders, so two running tasks must not have a name in common.
/// - A CA returns its pending order instead of a new order if the set of names is the same. The new order must
///   therefore wait until the pending order has finished.
#[derive(Default)]
struct NameClaims {
    in_running_tasks: BTreeSet<String>,
    /// The CA's directory URL and the domain names of each pending order.
    pending: BTreeSet<(String, BTreeSet<String>)>,
}

impl NameClaims {
    fn add(&mut self, certificate: &ManagedCertificate) {
        let names = &certificate.progress.request.names;
        if certificate.running.is_some() {
            self.in_running_tasks.extend(names.iter().cloned());
        }
        if let Some(pending) = &certificate.progress.pending {
            self.pending
                .insert((pending.directory.clone(), names.clone()));
        }
    }

    /// Returns whether an order task for `certificate` at `ca` has to wait for another certificate's order.
    fn conflict_with(&self, certificate: &ManagedCertificate, ca: &Ca) -> bool {
        let names = &certificate.progress.request.names;
        if !self.in_running_tasks.is_disjoint(names) {
            return true;
        }
        // Only a new order has to wait for a pending order. Otherwise a pending order would wait for itself.
        let is_new_order = certificate.progress.pending.is_none();
        is_new_order
            && self
                .pending
                .contains(&(ca.settings.directory.clone(), names.clone()))
    }
}

#[cfg(test)]
mod remembered_tests;
#[cfg(test)]
mod test_leader;
#[cfg(test)]
mod tests;
