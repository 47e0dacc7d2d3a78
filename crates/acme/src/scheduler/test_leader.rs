//! A test harness that drives the scheduler as the leader does, against simulated CAs that respond instantly.
//!
//! One *round* starts the due tasks, writes the secrets if necessary, and records the results of the tasks.

use std::collections::BTreeMap;

use hafleet_identity::Bundle;
use hafleet_model::secrets::{CertificateName, Confidential};
use hafleet_model::{Secrets, Spec, spec};
use jiff::{SignedDuration, Timestamp};
use rcgen::{CertificateParams, KeyPair, date_time_ymd};

use super::{CertificateStatus, OrderOutcome, OrderStep, OrderTask, Scheduler, Task, TaskResult};
use crate::account::decode_key;
use crate::certificate_key::append_key;
use crate::preflight::PreflightOutcome;
use crate::remembered::Remembered;
use crate::{
    AcmeError, AcmeErrorKind, Registration, RenewalInfo, RenewalWindow, generate_key, new_account,
};

pub(super) const MINUTE: SignedDuration = SignedDuration::from_mins(1);
pub(super) const HOUR: SignedDuration = SignedDuration::from_hours(1);
pub(super) const DAY: SignedDuration = SignedDuration::from_hours(24);

/// The ACME directory URLs of the two simulated CAs, and of the first CA's staging environment.
pub(super) const FIRST: &str = "https://first.example/dir";
pub(super) const SECOND: &str = "https://second.example/dir";
pub(super) const STAGING: &str = "https://staging.example/dir";

/// The simulated behaviour of DNS and the CAs. By default, every preflight check and every order succeeds.
#[derive(Default)]
pub(super) struct World {
    /// The outcome of the preflight check that precedes an order, by certificate name. The default is `Confirmed`.
    pub(super) preflight: BTreeMap<String, PreflightOutcome>,
    // The errors that each CA returns for connections, new orders and resumed orders. The key is the directory URL.
    pub(super) connect_errors: BTreeMap<&'static str, AcmeError>,
    pub(super) order_errors: BTreeMap<&'static str, AcmeError>,
    pub(super) resume_errors: BTreeMap<&'static str, AcmeError>,
    /// Whether CAA records, as the leader sees them, forbid all CAs.
    pub(super) is_forbidden_by_caa: bool,
    /// The time until which orders remain in the status `processing`.
    pub(super) processing_until: Option<Timestamp>,
    /// The renewal window that the CAs suggest. If `None`, renewal information queries fail with a temporary error.
    pub(super) window: Option<RenewalWindow>,
    /// The DNS names that the CAs put into certificates instead of the requested names.
    pub(super) issued_names: Option<Vec<String>>,
    /// `not_before` and `not_after`, as offsets from the time of issuance. The default is 0 and 90 days.
    pub(super) validity: Option<[SignedDuration; 2]>,
}

/// A request that a CA received.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct LogEntry {
    /// One of `connect`, `order`, `issue` and `renewal info`.
    pub(super) kind: &'static str,
    pub(super) directory: String,
    pub(super) at: Timestamp,
}

pub(super) struct TestLeader {
    pub(super) now: Timestamp,
    pub(super) world: World,
    pub(super) secrets: Secrets,
    pub(super) scheduler: Scheduler,
    pub(super) log: Vec<LogEntry>,
    /// The number of writes to the secrets.
    pub(super) writes: usize,
    pub(super) spec: Spec,
}

impl TestLeader {
    pub(super) fn new() -> Self {
        let mut secrets = Secrets::default();
        secrets.put_acme(new_account().unwrap()).unwrap();
        Self {
            now: Timestamp::from_second(1_800_000_000).unwrap(),
            world: World::default(),
            secrets,
            scheduler: Scheduler::default(),
            log: Vec::new(),
            writes: 0,
            spec: Spec::default(),
        }
    }

    /// Returns a leader that has just obtained the certificate `a.example` from the first CA, and has an empty log.
    pub(super) fn with_certificate() -> Self {
        let mut leader = Self::new();
        leader.apply("{names: [a.example], issuers: [FIRST]}");
        assert_eq!(leader.count("issue"), 1);
        leader.log.clear();
        leader
    }

    /// Applies a spec and runs until idle. `certificates` holds the YAML entries of the spec's `certificates` list. In
    /// that YAML, the words `FIRST` and `SECOND` stand for the definitions of the two CAs.
    pub(super) fn apply(&mut self, certificates: &str) {
        self.set_spec(certificates);
        self.run_until_idle();
    }

    /// Like [`Self::apply`], but runs no rounds.
    pub(super) fn set_spec(&mut self, certificates: &str) {
        let certificates = certificates
            .replace(
                "FIRST",
                &format!("{{name: first, directory: '{FIRST}', staging: '{STAGING}'}}"),
            )
            .replace(
                "SECOND",
                &format!("{{name: second, directory: '{SECOND}'}}"),
            );
        // The scheduler reports a missing certificate only if the spec uses it. Any mention of a certificate's name in
        // `raw` counts as a use, even in a comment.
        let text = format!("version: 1\nraw: '# a.example'\ncertificates: [{certificates}]");
        self.spec = spec::load(&text).unwrap().spec;
        self.scheduler.sync(&self.spec, &self.secrets, self.now);
    }

    /// Simulates a leader change. The new scheduler has only the state that was serialized in the secrets.
    pub(super) fn restart(&mut self) {
        self.secrets = Secrets::parse(&self.secrets.body()).unwrap();
        self.scheduler = Scheduler::default();
        self.scheduler.sync(&self.spec, &self.secrets, self.now);
        self.run_until_idle();
    }

    /// Advances the clock by `duration` in increments of `step`, and runs until idle after each increment.
    pub(super) fn run_for(&mut self, duration: SignedDuration, step: SignedDuration) {
        let end = self.now + duration;
        while self.now < end {
            self.now += step;
            self.run_until_idle();
        }
    }

    /// Runs rounds until there is nothing left to do at the current time.
    pub(super) fn run_until_idle(&mut self) {
        for _ in 0..10_000 {
            self.tidy();
            let tasks = self.scheduler.start_tasks(self.now);
            let is_write_due = self.scheduler.is_write_due(self.now);
            if is_write_due {
                self.scheduler
                    .write_to(&mut self.secrets, self.now)
                    .unwrap();
                self.scheduler.mark_written();
                self.scheduler.sync(&self.spec, &self.secrets, self.now);
                self.writes += 1;
            }
            if tasks.is_empty() && !is_write_due {
                return;
            }
            for task in tasks {
                let result = self.run_task(task);
                self.scheduler.record(result, self.now);
            }
        }
        panic!("the scheduler is in a loop: {:?}", self.log.last());
    }

    /// Tidies the remembered certificates, as the leader does before it starts tasks.
    fn tidy(&mut self) {
        let mut issued = self.secrets.acme().unwrap().issued.keys();
        if issued.all(|name| self.scheduler.certificates.contains_key(name)) {
            return;
        }
        let before = self.secrets.clone();
        let is_referenced =
            |name: &CertificateName| !self.spec.certificate_users(name.as_str()).is_empty();
        let entries = &self.spec.certificates;
        Remembered::default()
            .tidy(&mut self.secrets, entries, &is_referenced, self.now)
            .unwrap();
        if self.secrets != before {
            self.scheduler.sync(&self.spec, &self.secrets, self.now);
        }
    }

    pub(super) fn count(&self, kind: &str) -> usize {
        self.log.iter().filter(|entry| entry.kind == kind).count()
    }

    /// Returns the directory URLs that have received orders, oldest first.
    pub(super) fn ordered_from(&self) -> Vec<&str> {
        let orders = self.log.iter().filter(|entry| entry.kind == "order");
        orders.map(|entry| entry.directory.as_str()).collect()
    }

    /// Returns the status of the certificate `a.example`.
    pub(super) fn status(&self) -> CertificateStatus {
        self.scheduler.status(&name(), self.now).unwrap()
    }

    /// Returns the result that [`World`] prescribes for `task`, and logs the requests to CAs.
    pub(super) fn run_task(&mut self, task: Task) -> TaskResult {
        match task {
            Task::Connect(ca) => {
                let directory = ca.settings.directory.as_str();
                self.log_request("connect", directory);
                let error = self.world.connect_errors.get(directory).cloned();
                let registration = Registration {
                    account_url: format!("{directory}/account"),
                    terms_of_service: None,
                };
                let result = error.map_or(Ok(registration), Err);
                TaskResult::Connect { ca, result }
            }
            Task::Preflight { name, .. } => {
                let outcome = self.world.preflight.get(name.as_str()).cloned();
                let outcome = outcome.unwrap_or(PreflightOutcome::Confirmed);
                TaskResult::Preflight { name, outcome }
            }
            Task::Order(task) => TaskResult::Order {
                result: self.run_order(&task),
                name: task.name,
                ca: task.ca,
            },
            Task::RenewalInfo { name, ca, .. } => {
                self.log_request("renewal info", &ca.settings.directory);
                let info = self.world.window.map(|window| RenewalInfo {
                    window,
                    explanation_url: None,
                    next_poll: self.now + HOUR * 6,
                });
                let result = info.ok_or_else(|| error(AcmeErrorKind::Unreachable));
                TaskResult::RenewalInfo { name, result }
            }
        }
    }

    fn run_order(&mut self, task: &OrderTask) -> Result<OrderOutcome, AcmeError> {
        let directory = task.ca.settings.directory.as_str();
        match &task.step {
            OrderStep::Place {
                check_caa: true, ..
            } if self.world.is_forbidden_by_caa => {
                Ok(OrderOutcome::ForbiddenByCaa("forbidden by CAA".to_owned()))
            }
            OrderStep::Place { staging, .. } => {
                let staging = staging.iter().map(|ca| ca.settings.directory.as_str());
                for directory in staging.chain([directory]) {
                    self.log_request("order", directory);
                    if let Some(error) = self.world.order_errors.get(directory) {
                        return Err(error.clone());
                    }
                }
                Ok(OrderOutcome::Placed {
                    url: format!("{directory}/order/{}", self.log.len()),
                    key: generate_key(task.entry.key)?,
                    retry_after: None,
                })
            }
            OrderStep::Resume { key, .. } => {
                let stored = &self.secrets.acme().unwrap().progress.orders[task.name.as_str()];
                assert_eq!(
                    stored.pending.as_ref().map(|pending| &pending.key),
                    Some(key),
                    "the key must be stored first"
                );
                if let Some(error) = self.world.resume_errors.get(directory) {
                    return Err(error.clone());
                }
                if self.world.processing_until > Some(self.now) {
                    return Ok(OrderOutcome::Waiting { retry_after: None });
                }
                self.log_request("issue", directory);
                Ok(OrderOutcome::Issued(Box::new(
                    self.issue(&task.entry.names, key),
                )))
            }
        }
    }

    /// Returns a self-signed certificate for `key`.
    fn issue(&self, names: &[String], key: &Confidential) -> Bundle {
        let mut params =
            CertificateParams::new(self.world.issued_names.as_deref().unwrap_or(names)).unwrap();
        let validity = self
            .world
            .validity
            .unwrap_or([SignedDuration::ZERO, DAY * 90]);
        [params.not_before, params.not_after] = validity.map(|offset| {
            date_time_ymd(1970, 1, 1) + (self.now + offset).as_duration().unsigned_abs()
        });
        let key_pair = KeyPair::try_from(&decode_key(key).unwrap()).unwrap();
        let certificate = params.self_signed(&key_pair).unwrap();
        let pem = append_key(&certificate.pem(), key).unwrap();
        Bundle::read([pem.expose()]).unwrap()
    }

    fn log_request(&mut self, kind: &'static str, directory: &str) {
        let (directory, at) = (directory.to_owned(), self.now);
        self.log.push(LogEntry {
            kind,
            directory,
            at,
        });
    }
}

/// Returns the name of the certificate that most tests use.
pub(super) fn name() -> CertificateName {
    CertificateName::new("a.example").unwrap()
}

pub(super) fn error(kind: AcmeErrorKind) -> AcmeError {
    AcmeError::new(kind, format!("{kind:?}"))
}
