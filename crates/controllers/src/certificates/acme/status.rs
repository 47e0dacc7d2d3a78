//! Builds the `ListCertificateOrders` response from the controller's state.

use hafleet_api::{convert, v1};
use hafleet_model::secrets::{AcmeAccount, CertificateName};
use hafleet_model::spec::{CertificateOrder, Challenge};
use jiff::Timestamp;

use super::term_state::TermState;

pub(super) fn order_statuses(
    orders: &[CertificateOrder],
    state: &TermState,
    account: Option<&AcmeAccount>,
    now: Timestamp,
) -> v1::ListCertificateOrdersResponse {
    let revocation_status = |name: &str| {
        let mut to_revoke = account.into_iter().flat_map(|account| &account.to_revoke);
        let (sha256, _) = to_revoke.find(|(_, replaced)| replaced.name == name)?;
        Some(match state.maintenance.revocation_error(sha256) {
            "" => "waiting for the ACME CA".to_owned(),
            error => error.to_owned(),
        })
    };
    let statuses = orders.iter().filter_map(|order| {
        let name = CertificateName::new(order.name()).ok()?;
        let progress = state.progress.get(&name).cloned().unwrap_or_default();
        let stored = state.stored.get(&name);
        let is_compromised = stored.is_some_and(|stored| stored.is_compromised);
        let unrevoked = match is_compromised {
            true => Some("waiting for the replacement certificate".to_owned()),
            false => revocation_status(order.name()),
        };
        let due = progress.due_at(order, stored, now);
        let issuers = order.issuers.iter();
        let timestamp = |at: Timestamp| convert::timestamp(at.as_millisecond());
        Some(v1::CertificateOrder {
            name: name.to_string(),
            names: order.names.clone(),
            challenge: match order.challenge() {
                Challenge::Http => "http".to_owned(),
                Challenge::Dns => "dns".to_owned(),
            },
            issuers: issuers.map(|issuer| issuer.name().to_owned()).collect(),
            due: Some(timestamp(due)),
            is_running: progress.is_running,
            problem: match (&progress.last_error, &progress.link) {
                (Some(error), Some(link)) => format!("{error}: {link}"),
                (error, _) => error.clone().unwrap_or_default(),
            },
            next_attempt: progress.next_attempt().map(timestamp),
            unrevoked: unrevoked.unwrap_or_default(),
        })
    });
    v1::ListCertificateOrdersResponse {
        orders: statuses.collect(),
    }
}
