//! `hafleet pki list`, and the report of the tokens and certificates that a revoked user issued.
//!
//! An *admission* is an agent's record of a certificate that it issued. The *holder* is the user or node that received
//! the certificate. The *admitter* (`admitted_by`) is the user or node that authorized it. Holders and admitters are
//! written as paths, such as `person/ada` or `node/lb1`.

use std::collections::BTreeSet;
use std::fmt::Write as _;

use hafleet_api::v1::{self, Admission};
use hafleet_identity::{Holder, UserName};
use hafleet_kit::suggest::closest_match;
use jiff::Timestamp;
use serde::Serialize;

use super::sessions::{self, EndedSessions};
use crate::client::{Client, into_message};
use crate::failure::{Exit, Failure};
use crate::options::Target;
use crate::print::{self, Printer, note, plain};
use crate::times::format_timestamp;

const USER_PREFIX: &str = "person/";

pub(super) async fn list(target: &Target, printer: Printer) -> Result<(), Failure> {
    let listing = fetch_admissions(&mut Client::connect(target).await?).await?;
    // Each entry of `missing` explains why some records could not be collected.
    for missing in &listing.missing {
        note(&format!("warning: the list may be incomplete: {missing}"));
    }
    printer.print(&listing, |listing| {
        let admissions = match listing.admissions.is_empty() {
            true => "no agent has recorded a certificate".to_owned(),
            false => table(&listing.admissions),
        };
        let sessions = match (listing.sessions.is_empty(), listing.missing.is_empty()) {
            (true, true) => "no active sessions".to_owned(),
            (true, false) => "no known active sessions".to_owned(),
            (false, _) => format!("Active sessions:\n{}", sessions::table(&listing.sessions)),
        };
        format!("{admissions}\n\n{sessions}")
    })
}

pub(super) async fn fetch_admissions(
    client: &mut Client,
) -> Result<v1::ListAdmissionsResponse, Failure> {
    let request = client.request(v1::ListAdmissionsRequest::default());
    into_message(client.admin.list_admissions(request).await)
}

/// Returns the names of all users who appear in `listing`: as a holder, as an admitter or in a session.
pub(super) fn user_names(listing: &v1::ListAdmissionsResponse) -> BTreeSet<String> {
    let sessions = listing.sessions.iter();
    listing
        .admissions
        .iter()
        .flat_map(|admission| [&admission.holder, &admission.admitted_by])
        .filter_map(|holder| holder.strip_prefix(USER_PREFIX))
        .chain(sessions.map(|session| session.user.as_str()))
        .map(str::to_owned)
        .collect()
}

/// The follow-up information that an admin needs after revoking users.
#[derive(Default, Serialize)]
pub(super) struct RevocationReport {
    /// The revoked users of whom the fleet has no record. Their names may be misspelt.
    unknown: Vec<UnknownUser>,
    /// The revoked users who still have a session, because it started after the revocation's cutoff.
    still_signed_in: BTreeSet<String>,
    /// The users who still have a session, and whose names differ from a revoked name only in case.
    case_variants: BTreeSet<String>,
    /// Like `case_variants`, for users with an active admission. They cause only a warning.
    certified_case_variants: BTreeSet<String>,
    /// The sessions that were active when the report was built.
    #[serde(skip)]
    sessions: Vec<v1::UserCertificate>,
    /// The IDs of the revoked users' unused join tokens.
    cancelled_tokens: Vec<String>,
    /// The users and nodes that a revoked user admitted, directly or indirectly, and that still have access.
    admitted: Vec<Admission>,
    /// The reasons why this report may be incomplete.
    missing: Vec<String>,
}

#[derive(Serialize)]
struct UnknownUser {
    name: String,
    suggestion: Option<String>,
}

impl RevocationReport {
    /// Builds the report after `users` have been revoked. Cancels their join tokens, and lists the holders they
    /// admitted.
    pub(super) async fn cancel_tokens_and_collect(client: &mut Client, users: &[UserName]) -> Self {
        let mut report = Self::default();
        if users.is_empty() {
            return report;
        }
        if let Err(failure) = report.cancel_tokens(client, users).await {
            report.missing.push(format!("join tokens: {failure}"));
        }
        match fetch_admissions(client).await {
            Ok(listing) => {
                let known = user_names(&listing);
                let names = users.iter().map(UserName::as_str);
                let unknown = names.filter(|name| !known.contains(*name));
                report.unknown.extend(unknown.map(|name| UnknownUser {
                    name: name.to_owned(),
                    suggestion:
                        closest_match(name, known.iter().map(String::as_str)).map(str::to_owned),
                }));
                report.admitted = admitted_by(users, &listing.admissions);
                let active = listing.admissions.iter().filter(|entry| is_active(entry));
                let certified = active.filter_map(|entry| entry.holder.strip_prefix(USER_PREFIX));
                report.certified_case_variants = sessions::case_variants(users, certified);
                report.set_sessions(users, listing.sessions);
                report.missing.extend(listing.missing);
            }
            Err(failure) => report.missing.push(failure.to_string()),
        }
        report
    }

    /// Replaces the active sessions, and finds those that belong to the revoked `users` or to similar names.
    pub(super) fn set_sessions(&mut self, users: &[UserName], active: Vec<v1::UserCertificate>) {
        let signed_in = active.iter().map(|session| session.user.as_str());
        self.case_variants = sessions::case_variants(users, signed_in.clone());
        let revoked = signed_in.filter(|name| users.iter().any(|u| u.as_str() == *name));
        self.still_signed_in = revoked.map(str::to_owned).collect();
        self.sessions = active;
    }

    /// Cancels the unused join tokens of `users`. An agent also cancels them itself, but only once it has received
    /// the certificate revocation list.
    async fn cancel_tokens(
        &mut self,
        client: &mut Client,
        users: &[UserName],
    ) -> Result<(), Failure> {
        let request = client.request(v1::ListJoinTokensRequest::default());
        let tokens = into_message(client.admin.list_join_tokens(request).await)?.tokens;
        for token in tokens {
            // The author has the form `ada (admin)`.
            let author = token.author.split(" (").next();
            let is_by_revoked_user = users.iter().any(|user| Some(user.as_str()) == author);
            let is_used_or_expired = !token.used_by.is_empty() || has_passed(token.expires_at);
            if !is_by_revoked_user || is_used_or_expired {
                continue;
            }
            // Report the token even if the agent has already cancelled it.
            if !token.cancelled {
                let request = client.request(v1::RemoveJoinTokenRequest {
                    id: token.id.clone(),
                    this_node_only: false,
                });
                into_message(client.admin.remove_join_token(request).await)?;
            }
            self.cancelled_tokens.push(token.id);
        }
        Ok(())
    }

    /// Removes `verified` from the unknown users. Use this for names that were checked earlier or had a session, and if
    /// the admin passed `--force`.
    pub(super) fn mark_known(&mut self, verified: &[UserName]) {
        self.unknown
            .retain(|user| verified.iter().all(|name| name.as_str() != user.name));
    }

    /// Records that `user` was revoked after this report was built.
    pub(super) fn mark_signed_out(&mut self, user: &UserName) {
        self.still_signed_in.remove(user.as_str());
    }

    /// Counts the sessions of `user`, whose revocation followed this report and got no response.
    pub(super) fn count_sessions(&self, user: &UserName, ended: &mut EndedSessions) {
        let sessions = self.sessions.iter();
        let count = sessions
            .filter(|session| session.user == user.as_str())
            .count();
        ended.add(&v1::PublishRevocationsResponse {
            ended_sessions: u32::try_from(count).ok(),
            missing_sessions: self.missing.clone(),
            ..v1::PublishRevocationsResponse::default()
        });
    }

    pub(super) fn is_unknown(&self, name: &str) -> bool {
        self.unknown.iter().any(|user| user.name == name)
    }

    pub(super) fn warn_about_unknown_users(&self) {
        for UnknownUser { name, suggestion } in &self.unknown {
            let advice = match suggestion {
                Some(other) => format!("did you mean {other:?}? That user was not revoked"),
                None => "check the spelling. `hafleet pki list` omits expired sessions, and unused certificates that were issued with the CA key or before 0.4.0".to_owned(),
            };
            note(&format!(
                "warning: the fleet has no record of a user {name:?}; {advice}"
            ));
        }
    }

    /// Prints the report. Text output starts with `summary`, and JSON output starts with the fields of `published`.
    ///
    /// Then fails if a revoked user, or a user whom the admin probably meant, is still signed in.
    pub(super) fn print(
        &self,
        published: &v1::PublishRevocationsResponse,
        ended: &EndedSessions,
        summary: &str,
        printer: Printer,
    ) -> Result<(), Failure> {
        #[derive(Serialize)]
        struct Output<'a> {
            #[serde(flatten)]
            published: &'a v1::PublishRevocationsResponse,
            #[serde(flatten)]
            report: &'a RevocationReport,
        }
        let missing: BTreeSet<_> = self.missing.iter().chain(&ended.missing).collect();
        for missing in missing {
            note(&format!("warning: the report may be incomplete: {missing}"));
        }
        for name in self.certified_case_variants.difference(&self.case_variants) {
            note(&format!(
                "warning: user names are case-sensitive, so {name} still has access; to revoke that user too, run \
                 `hafleet pki revoke --publish --person {name}`"
            ));
        }
        let output = Output {
            published: &v1::PublishRevocationsResponse {
                ended_sessions: Some(ended.count),
                missing_sessions: ended.missing.iter().cloned().collect(),
                ..published.clone()
            },
            report: self,
        };
        printer.print(&output, |_| {
            format!("{summary}\n{}{}", ended.summary(), self.format_follow_up())
        })?;
        let reason = match (
            self.still_signed_in.is_empty(),
            self.case_variants.is_empty(),
        ) {
            (true, true) => return Ok(()),
            (true, false) => "user names are case-sensitive",
            (false, _) => "a revocation covers only earlier sign-ins",
        };
        let names = self.still_signed_in.union(&self.case_variants);
        let names: Vec<_> = names.map(String::as_str).collect();
        Err(Failure::new(
            Exit::Failed,
            format_args!(
                "{reason}, so the sessions of {} are still active; to end them, run `hafleet pki revoke --publish \
                 --person {}`",
                names.join(", "),
                names.join(" --person ")
            ),
        ))
    }

    fn format_follow_up(&self) -> String {
        let mut text = String::new();
        if !self.cancelled_tokens.is_empty() {
            let ids = self.cancelled_tokens.join(", ");
            let _ = write!(text, "\ncancelled join tokens: {ids}");
        }
        if self.admitted.is_empty() {
            return text;
        }
        let admitted = table(&self.admitted);
        let holders = self.admitted.iter().map(|admission| &admission.holder);
        let holders: BTreeSet<_> = holders.filter_map(|path| Holder::from_path(path)).collect();
        let _ = write!(
            text,
            "\n\nThey admitted these users and nodes, which still have access:\n{admitted}\n\nTo revoke those too:"
        );
        let (mut user_options, mut node_options) = (String::new(), String::new());
        for holder in holders {
            let _ = match holder {
                Holder::User(name) => write!(user_options, " --person {name}"),
                Holder::Node(node) | Holder::IntermediateCa(node) => {
                    write!(node_options, " --node {node}")
                }
            };
        }
        for (options, remark) in [(user_options, ""), (node_options, "    # needs the CA key")] {
            if !options.is_empty() {
                let _ = write!(text, "\n  hafleet pki revoke --publish{options}{remark}");
            }
        }
        text
    }
}

/// Returns the admissions that trace back to `users`, except expired and revoked ones. The search is transitive: if one
/// of `users` admitted A, and A admitted B, the result includes both A and B.
fn admitted_by(users: &[UserName], admissions: &[Admission]) -> Vec<Admission> {
    let mut admitters_to_visit: Vec<_> = users
        .iter()
        .map(|name| format!("{USER_PREFIX}{name}"))
        .collect();
    let mut visited: BTreeSet<_> = admitters_to_visit.iter().cloned().collect();
    let mut valid = Vec::new();
    while let Some(admitter) = admitters_to_visit.pop() {
        let admitted = admissions.iter();
        for admission in admitted.filter(|admission| admission.admitted_by == admitter) {
            if visited.insert(admission.holder.clone()) {
                admitters_to_visit.push(admission.holder.clone());
            }
            if is_active(admission) {
                valid.push(admission.clone());
            }
        }
    }
    valid
}

fn is_active(admission: &Admission) -> bool {
    !admission.revoked && !admission.superseded && !has_passed(admission.expires_at)
}

fn has_passed(time: Option<pbjson_types::Timestamp>) -> bool {
    time.is_some_and(|time| time.seconds <= Timestamp::now().as_second())
}

fn table(admissions: &[Admission]) -> String {
    let display_name = |path: &str| {
        path.strip_prefix(USER_PREFIX)
            .unwrap_or(path)
            .replace('/', " ")
    };
    let rows = admissions.iter().map(|admission| {
        let access = match admission.expires_at {
            _ if admission.revoked => "revoked".to_owned(),
            _ if admission.superseded => "superseded".to_owned(),
            timestamp if has_passed(timestamp) => "expired".to_owned(),
            Some(timestamp) => format!("until {}", format_timestamp(Some(&timestamp))),
            None => "until revoked".to_owned(),
        };
        vec![
            plain(display_name(&admission.holder)),
            plain(&admission.role),
            plain(match admission.admitted_by.as_str() {
                "" => "(not recorded)".to_owned(),
                admitter => display_name(admitter),
            }),
            plain(format_timestamp(admission.admitted_at.as_ref())),
            plain(access),
        ]
    });
    print::table(
        &["name", "role", "admitted by", "admitted at", "access"],
        rows.collect(),
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn admitted_by_traverses_revoked_admins_and_cycles() {
        let admission = |holder: &str, admitted_by: &str, revoked| Admission {
            holder: holder.to_owned(),
            admitted_by: admitted_by.to_owned(),
            revoked,
            ..Admission::default()
        };
        let (valid, revoked) = (false, true);
        // The revoked users `bob` and `backup` admitted each other. `backup` also admitted the node `lb9`, which
        // admitted the user `root`.
        let admissions = [
            admission("person/carol", "person/ada", valid),
            admission("person/backup", "person/bob", revoked),
            admission("person/bob", "person/backup", revoked),
            admission("node/lb9", "person/backup", valid),
            admission("person/root", "node/lb9", valid),
        ];
        let admitted = admitted_by(&["bob".parse().unwrap()], &admissions);
        let holders: Vec<_> = admitted
            .iter()
            .map(|admission| admission.holder.as_str())
            .collect();
        assert_eq!(holders, ["node/lb9", "person/root"]);
    }

    #[test]
    fn sessions_that_have_ended_are_no_longer_reported() {
        let users: [UserName; 1] = ["eve".parse().unwrap()];
        let active = ["eve", "Eve"].map(|user| v1::UserCertificate {
            user: user.to_owned(),
            ..v1::UserCertificate::default()
        });
        let mut report = RevocationReport::default();
        report.set_sessions(&users, active.into());
        assert!(report.still_signed_in.contains("eve") && report.case_variants.contains("Eve"));
        report.set_sessions(&users, Vec::new());
        assert!(report.still_signed_in.is_empty() && report.case_variants.is_empty());
    }
}
