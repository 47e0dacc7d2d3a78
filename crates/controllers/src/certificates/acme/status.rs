//! How it stands with the certificates that the spec orders, as messages of the wire.

use hafleet_api::{convert, v1};
use hafleet_model::secrets::{AcmeAccount, CertificateName};
use hafleet_model::spec::{CertificateOrder, Challenge};
use jiff::Timestamp;

use super::term_state::TermState;

/// How it stands with each of `orders`.
pub(super) fn list_of(
    orders: &[CertificateOrder],
    lead: &TermState,
    account: Option<&AcmeAccount>,
    now: Timestamp,
) -> v1::ListCertificateOrdersResponse {
    let unrevoked = |name: &str| {
        let mut to_revoke = account.into_iter().flat_map(|account| &account.to_revoke);
        let (sha256, _) = to_revoke.find(|(_, replaced)| replaced.name == name)?;
        Some(match lead.chores.words(sha256) {
            "" => "waiting for the ACME CA".to_owned(),
            words => words.to_owned(),
        })
    };
    let told = orders.iter().filter_map(|order| {
        let name = CertificateName::new(order.name()).ok()?;
        let progress = lead.progress.get(&name).cloned().unwrap_or_default();
        let present = lead.present.get(&name);
        let is_exposed = present.is_some_and(|present| present.is_exposed);
        let unrevoked = match is_exposed {
            true => Some("waiting for the replacement certificate".to_owned()),
            false => unrevoked(order.name()),
        };
        let due = progress.due(order, present, now);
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
            problem: match (&progress.words, &progress.link) {
                (Some(words), Some(link)) => format!("{words}: {link}"),
                (words, _) => words.clone().unwrap_or_default(),
            },
            next_attempt: progress.next_attempt().map(timestamp),
            unrevoked: unrevoked.unwrap_or_default(),
        })
    });
    v1::ListCertificateOrdersResponse {
        orders: told.collect(),
    }
}
