//! Reports the ACME scheduler's state in the `ListCertificateOrders` response, and as `NodeCondition`s.

use std::collections::BTreeMap;

use hafleet_acme::remembered::Remembered;
use hafleet_acme::scheduler::CertificateStatus;
use hafleet_api::convert::timestamp_at;
use hafleet_api::v1;
use hafleet_model::Spec;
use hafleet_model::report::NodeCondition;
use hafleet_model::secrets::{AcmeAccount, CertificateName, OrderProblem};
use hafleet_model::spec::{AcmeCertificate, Challenge};
use jiff::Timestamp;

use super::maintenance::MaintenanceQueue;
use super::term_state::TermState;
use crate::conditions::condition_messages;

/// The status of all certificates in the spec.
pub(super) struct Statuses<'a> {
    certificates: Vec<(&'a AcmeCertificate, CertificateStatus)>,
    maintenance: &'a MaintenanceQueue,
    remembered: &'a Remembered,
    now: Timestamp,
}

impl<'a> Statuses<'a> {
    pub(super) fn new(spec: &'a Spec, state: &'a TermState, now: Timestamp) -> Self {
        let certificates = spec.certificates.iter().filter_map(|entry| {
            let name = CertificateName::new(entry.name()).ok()?;
            Some((
                entry,
                state.scheduler.status(&name, now).unwrap_or_default(),
            ))
        });
        Self {
            certificates: certificates.collect(),
            maintenance: &state.maintenance,
            remembered: &state.remembered,
            now,
        }
    }

    /// Returns the messages about missing certificates and overdue renewals.
    pub(super) fn conditions(&self) -> BTreeMap<NodeCondition, String> {
        let with_problem = |problem| -> Vec<_> {
            let affected = self
                .certificates
                .iter()
                .filter(|(_, status)| status.problem == Some(problem));
            affected
                .map(|(entry, status)| (entry.name(), status.message.as_str()))
                .collect()
        };
        condition_messages([
            (
                NodeCondition::CertificatesNotIssued,
                &with_problem(OrderProblem::Missing)[..],
            ),
            (
                NodeCondition::RenewalsFailing,
                &with_problem(OrderProblem::Overdue)[..],
            ),
        ])
    }

    pub(super) fn to_response(
        &self,
        account: Option<&AcmeAccount>,
    ) -> v1::ListCertificateOrdersResponse {
        let orders = self
            .certificates
            .iter()
            .map(|(entry, status)| v1::CertificateOrder {
                name: entry.name().to_owned(),
                names: entry.names.clone(),
                challenge: match entry.challenge() {
                    Challenge::Http => "http".to_owned(),
                    Challenge::Dns => "dns".to_owned(),
                },
                issuers: entry
                    .issuers
                    .iter()
                    .map(|issuer| issuer.name().to_owned())
                    .collect(),
                due: Some(timestamp_at(status.renewal_time.unwrap_or(self.now))),
                is_running: status.is_running,
                problem: status.message.clone(),
                next_attempt: status.next_attempt.map(timestamp_at),
                // The reason why a requested revocation has not happened yet, or empty.
                unrevoked: match status.is_compromised
                    || self.remembered.has_exposed_stand_in(entry)
                {
                    true => "waiting for the replacement certificate".to_owned(),
                    false => self
                        .revocation_status(entry.name(), account)
                        .unwrap_or_default(),
                },
                is_waiting: status.is_waiting,
                used_by: status.users.clone(),
                explanation_url: status.explanation_url.clone().unwrap_or_default(),
            });
        v1::ListCertificateOrdersResponse {
            orders: orders.collect(),
        }
    }

    /// If a replaced certificate called `name` still has to be revoked, returns the reason for the delay.
    fn revocation_status(&self, name: &str, account: Option<&AcmeAccount>) -> Option<String> {
        let (sha256, _) = account?.to_revoke.iter().find(|(_, replaced)| {
            // A remembered certificate has a suffix after the name of its entry.
            let suffix = replaced.name.strip_prefix(name);
            suffix.is_some_and(|suffix| suffix.is_empty() || suffix.starts_with('+'))
        })?;
        Some(match self.maintenance.revocation_error(sha256) {
            "" => "waiting for the ACME CA".to_owned(),
            error => error.to_owned(),
        })
    }
}
