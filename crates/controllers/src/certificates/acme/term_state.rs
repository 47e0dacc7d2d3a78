//! The ACME controller's state for one leadership term: the scheduler, its running tasks, and the clients for the CAs.
//!
//! A *preflight check* runs before an order is placed, and tests whether the order's challenges would succeed.
//!
//! The `Scheduler` does no I/O. Each round of the controller spawns the tasks that the scheduler requests, and passes
//! the results of finished tasks back to the scheduler.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use hafleet_acme::preflight::PreflightOutcome;
use hafleet_acme::remembered::Remembered;
use hafleet_acme::scheduler::{Ca, OrderStep, OrderTask, Scheduler, Task, TaskResult};
use hafleet_acme::{AcmeError, CaClient, CaSettings, preflight};
use hafleet_model::secrets::{AcmeAccount, CertificateName};
use hafleet_model::spec::{AcmeCertificate, Challenge};
use hafleet_model::{Digest, RevisionId, Spec, Term};
use jiff::Timestamp;
use tokio::task::JoinSet;

use super::maintenance::{MaintenanceJob, MaintenanceQueue};
use super::order::OrderJob;
use super::zones::ChallengeZones;
use crate::certificates::writer::CertificateWriter;

/// The timeout of a preflight check. A slow check delays its order, and the checks that are queued behind it.
const PREFLIGHT_TIMEOUT: Duration = Duration::from_secs(15);

/// The result of a background task.
pub(super) enum Finished {
    Connect(Arc<Ca>, Box<Result<CaClient, AcmeError>>),
    /// The result of a preflight check, an order, or a query for ACME Renewal Information (ARI).
    Scheduled(TaskResult),
    Maintenance(MaintenanceJob, Result<(), AcmeError>),
    /// The end of a *sweep*, which removes the DNS-01 challenge records that earlier leaders left in one DNS zone.
    ZoneSweep,
}

/// The revision of the spec, and the digest of a rollout's candidate.
pub(super) type SpecId = (RevisionId, Option<Digest>);

/// State that is dropped when this node stops leading.
pub(super) struct TermState {
    pub(super) term: Term,
    pub(super) scheduler: Scheduler,
    /// The spec and the secrets revision that the scheduler last read. The secrets may not exist yet.
    pub(super) synced: Option<(SpecId, Option<RevisionId>)>,
    pub(super) remembered: Remembered,
    /// When the remembered certificates were last tidied; `None` if the spec or the secrets have changed since.
    pub(super) tidied_at: Option<Timestamp>,
    /// The jobs at a CA that are not orders, such as revocations and account key rollovers.
    pub(super) maintenance: MaintenanceQueue,
    /// Background tasks, which are aborted when this state is dropped.
    pub(super) running: JoinSet<Finished>,
    /// The results of finished tasks that [`Self::collect_results`] has not processed yet.
    pub(super) finished: Vec<Finished>,
    /// The client of each connected CA, by [`Ca::id`].
    clients: HashMap<String, CaClient>,
    zones: Arc<ChallengeZones>,
    writer: CertificateWriter,
}

impl TermState {
    /// Creates the state, and starts removing the challenge records of earlier leaders from the zones of `spec`.
    pub(super) fn new(
        term: Term,
        spec: &Spec,
        zones: ChallengeZones,
        writer: CertificateWriter,
    ) -> Self {
        let zones = Arc::new(zones);
        let mut running = JoinSet::new();
        let mut swept_zones = Vec::new();
        for zone in spec
            .certificates
            .iter()
            .flat_map(|entry| spec.challenge_zones(entry))
        {
            if swept_zones.contains(&zone) {
                continue;
            }
            swept_zones.push(zone.clone());
            let zones = Arc::clone(&zones);
            running.spawn(async move {
                zones.sweep(&zone).await;
                Finished::ZoneSweep
            });
        }
        Self {
            term,
            scheduler: Scheduler::default(),
            synced: None,
            remembered: Remembered::default(),
            tidied_at: None,
            maintenance: MaintenanceQueue::default(),
            running,
            finished: Vec::new(),
            clients: HashMap::new(),
            zones,
            writer,
        }
    }

    pub(super) fn collect_results(&mut self, now: Timestamp) {
        while let Some(Ok(finished)) = self.running.try_join_next() {
            self.finished.push(finished);
        }
        for finished in std::mem::take(&mut self.finished) {
            match finished {
                Finished::Connect(ca, client) => {
                    let result = match *client {
                        Ok(client) => {
                            let registration = client.registration();
                            self.clients.insert(ca.id.clone(), client);
                            Ok(registration)
                        }
                        Err(error) => Err(error),
                    };
                    self.scheduler
                        .record(TaskResult::Connect { ca, result }, now);
                }
                Finished::Scheduled(result) => {
                    // After an error that affects the whole account, a `CaClient` blocks all further orders. The
                    // scheduler receives the error below, and applies its own backoff. The client's block is then no
                    // longer needed, so lift it.
                    if let TaskResult::Order {
                        ca,
                        result: Err(error),
                        ..
                    } = &result
                        && error.kind.affects_account()
                        && let Some(client) = self.clients.get_mut(&ca.id)
                    {
                        client.resume_orders();
                    }
                    self.scheduler.record(result, now);
                }
                Finished::Maintenance(job, result) => {
                    self.maintenance.record_result(&job, result, now);
                }
                Finished::ZoneSweep => {}
            }
        }
    }

    pub(super) fn start_tasks(&mut self, spec: &Spec, account: &AcmeAccount, now: Timestamp) {
        for task in self.scheduler.start_tasks(now) {
            match task {
                Task::Connect(ca) => self.spawn_connect(ca, account.clone()),
                Task::Preflight { name, entry } => {
                    self.spawn_preflight(name, &entry, spec, account);
                }
                Task::Order(task) => self.spawn_order(task, spec),
                Task::RenewalInfo { name, ca, pem } => {
                    let client = self.client(&ca);
                    self.running.spawn(async move {
                        let result = match client {
                            Ok(client) => client.renewal_info(pem.expose()).await,
                            Err(error) => Err(error),
                        };
                        if let Err(error) = &result {
                            tracing::debug!(certificate = %name, %error, "cannot get renewal information from the ACME CA");
                        }
                        Finished::Scheduled(TaskResult::RenewalInfo { name, result })
                    });
                }
            }
        }
        self.maintenance.sync_with(account, now);
        while let Some(job) = self.maintenance.start_next(now) {
            self.spawn_maintenance(job, spec, account.clone());
        }
    }

    fn client(&self, ca: &Ca) -> Result<CaClient, AcmeError> {
        let client = self.clients.get(&ca.id).cloned();
        client.ok_or_else(|| AcmeError::local("not connected to the CA"))
    }

    fn spawn_connect(&mut self, ca: Arc<Ca>, account: AcmeAccount) {
        self.running.spawn(async move {
            let client = CaClient::connect(&ca.settings, &account).await;
            if let Err(error) = &client {
                tracing::warn!(directory = ca.settings.directory, %error, "cannot connect to the ACME CA");
            }
            Finished::Connect(ca, Box::new(client))
        });
    }

    fn spawn_preflight(
        &mut self,
        name: CertificateName,
        entry: &AcmeCertificate,
        spec: &Spec,
        account: &AcmeAccount,
    ) {
        let names = entry.request().names;
        let challenge = entry.challenge();
        let zones = Arc::clone(&self.zones);
        let writable_zones = spec.challenge_zones(entry);
        let thumbprint = account.thumbprint.clone();
        self.running.spawn(async move {
            let check = async {
                match challenge {
                    Challenge::Http => preflight::check_http(&names, &thumbprint).await,
                    Challenge::Dns => zones.preflight(&names, &writable_zones).await,
                }
            };
            let outcome = tokio::time::timeout(PREFLIGHT_TIMEOUT, check).await;
            let outcome = outcome.unwrap_or(PreflightOutcome::Unknown);
            tracing::debug!(certificate = %name, ?outcome, "ran the preflight check");
            Finished::Scheduled(TaskResult::Preflight { name, outcome })
        });
    }

    fn spawn_order(&mut self, task: OrderTask, spec: &Spec) {
        let (name, ca) = (task.name.clone(), Arc::clone(&task.ca));
        let staging = match &task.step {
            OrderStep::Place { staging, .. } => staging.as_ref(),
            OrderStep::Resume { .. } => None,
        };
        let mut staging_client = staging.and_then(|staging| self.client(staging).ok());
        // An order may be tried at a staging CA first. A client blocks all orders after an account-wide error, and
        // `collect_results` lifts that block only for the production CA. Lift it for the staging CA here.
        if let Some(client) = &mut staging_client {
            client.resume_orders();
        }
        let job = self.client(&ca).map(|client| OrderJob {
            client,
            staging_client,
            zones: Arc::clone(&self.zones),
            writable_zones: spec.challenge_zones(&task.entry),
            writer: self.writer.clone(),
            task,
        });
        self.running.spawn(async move {
            // A missing client becomes the task's result, so that the scheduler records it like any other failure.
            let result = match job {
                Ok(job) => Box::pin(job.run()).await,
                Err(error) => Err(error),
            };
            Finished::Scheduled(TaskResult::Order { name, ca, result })
        });
    }

    /// Starts `job`. Uses the spec's settings for the job's CA, or default settings if the spec no longer lists it.
    fn spawn_maintenance(&mut self, job: MaintenanceJob, spec: &Spec, account: AcmeAccount) {
        let directory = job.directory(&account).to_owned();
        let team_issuers = spec.teams.iter().flat_map(|team| &team.issuers);
        let issuers = spec.certificates.iter().flat_map(|entry| &entry.issuers);
        let mut issuers = issuers.chain(team_issuers);
        let issuer = issuers
            .find(|issuer| issuer.directory() == directory || issuer.staging() == Some(&directory));
        let settings = CaSettings {
            directory,
            ..issuer
                .map(|issuer| CaSettings::new(spec, issuer))
                .unwrap_or_default()
        };
        let ca = Ca::new(settings, &account);
        let connected = self.client(&ca);
        self.running.spawn(async move {
            let run = async {
                let client = match connected {
                    Ok(client) => client,
                    Err(_) => CaClient::connect(&ca.settings, &account).await?,
                };
                job.run(&client, &account).await
            };
            let result = run.await;
            Finished::Maintenance(job, result)
        });
    }
}
