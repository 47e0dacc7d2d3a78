//! Formats *sessions*, the certificates from `hafleet login`, and the number of sessions that a revocation ended.

use std::collections::BTreeSet;

use hafleet_api::v1::{PublishRevocationsResponse, UserCertificate};
use hafleet_identity::UserName;
use hafleet_model::spec::is_case_variant;
use hafleet_query::checks::pluralize;

use crate::print::{self, plain};
use crate::times::format_timestamp;

pub(super) fn table(sessions: &[UserCertificate]) -> String {
    let rows = sessions.iter().map(|session| {
        vec![
            plain(&session.user),
            plain(&session.role),
            plain(session.teams.join(", ")),
            plain(&session.provider),
            plain(format_timestamp(session.issued_at.as_ref())),
            plain(format_timestamp(session.expires_at.as_ref())),
            plain(&session.serial),
        ]
    });
    let header = [
        "name",
        "role",
        "teams",
        "provider",
        "signed in at",
        "expires at",
        "serial",
    ];
    print::table(&header, rows.collect())
}

/// Returns the `names` that differ from one of the `revoked` names only in case.
pub(super) fn case_variants<'a>(
    revoked: &[UserName],
    names: impl IntoIterator<Item = &'a str>,
) -> BTreeSet<String> {
    let revoked: Vec<_> = revoked.iter().map(UserName::as_str).collect();
    let unrevoked = names.into_iter().filter(|name| !revoked.contains(name));
    let variants = unrevoked.filter(|name| revoked.iter().any(|r| is_case_variant(r, name)));
    variants.map(str::to_owned).collect()
}

/// The number of sessions that the CRLs of one command ended.
#[derive(Debug, Default)]
pub(super) struct EndedSessions {
    pub(super) count: u32,
    /// The reasons why more sessions may have ended.
    pub(super) missing: BTreeSet<String>,
}

impl EndedSessions {
    pub(super) fn add(&mut self, response: &PublishRevocationsResponse) {
        self.count = self.count.saturating_add(response.ended_sessions());
        self.missing.extend(response.missing_sessions.clone());
    }

    pub(super) fn summary(&self) -> String {
        match self.missing.is_empty() {
            true => format!("ended {}", pluralize(self.count, "session")),
            false => format!(
                "ended {}; the count is incomplete",
                pluralize(self.count, "known session")
            ),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn count_is_incomplete_if_a_node_is_missing() {
        let mut ended = EndedSessions::default();
        ended.add(&PublishRevocationsResponse {
            ended_sessions: Some(2),
            ..PublishRevocationsResponse::default()
        });
        assert_eq!(ended.summary(), "ended 2 sessions");
        ended.add(&PublishRevocationsResponse {
            missing_sessions: vec!["lb2: no response".to_owned()],
            ..PublishRevocationsResponse::default()
        });
        assert_eq!(
            ended.summary(),
            "ended 2 known sessions; the count is incomplete"
        );
    }

    #[test]
    fn case_variants_exclude_names_that_are_revoked_too() {
        let names = ["eve", "Eve", "EVE", "evelyn"];
        let revoked = ["eve", "Eve"].map(|name| name.parse().unwrap());
        assert_eq!(
            case_variants(&revoked, names),
            BTreeSet::from(["EVE".to_owned()])
        );
    }
}
