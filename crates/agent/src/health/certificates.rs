//! Problems with TLS certificates, node certificates and the caller's certificate.

use std::collections::{BTreeMap, BTreeSet};

use hafleet_identity::Principal;
use hafleet_kit::abridged;
use hafleet_model::expiry::{MAX_USER_EXPIRY_WARNING, expiry_warning_period};
use hafleet_model::secrets::{AcmeProgress, OrderProblem};
use hafleet_query::{Level, Problem};
use jiff::Timestamp;

use super::problems::{
    HOUR_MS, HealthSnapshot, format_duration_ms, format_names, problem, timestamp_from_ms,
    truncate_text,
};

/// A missing intermediate CA is reported when a node certificate has less than this time left.
const MISSING_CA_NOTICE_MS: i64 = 90 * 24 * HOUR_MS;
const MAX_LISTED_CERTIFICATES: usize = 50;

/// A node's report that one of its TLS certificates has expired or expires soon.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct ExpiryWarning<'a> {
    name: &'a str,
    /// Whether the certificate is in the fleet's secrets, as opposed to a file on the node.
    is_fleet_certificate: bool,
    is_renewed_automatically: bool,
    expiry_ms: i64,
}

/// Adds the names of all affected certificates to each problem about failing ACME orders. The leader gossips only one
/// name per problem. The other names come from `progress`, the state of all orders, which is in the secrets document.
pub(super) fn add_failing_certificate_names(problems: &mut [Problem], progress: &AcmeProgress) {
    for problem in problems {
        let kind = match problem.id.as_str() {
            "certificate-missing" => OrderProblem::Missing,
            "certificate-late" => OrderProblem::Overdue,
            _ => continue,
        };
        let affected = progress
            .orders
            .iter()
            .filter(|(_, order)| order.problem == Some(kind));
        let names = abridged(affected.map(|(name, _)| name), MAX_LISTED_CERTIFICATES);
        // `problem.subject` is the one gossiped name, and the symptom ends with it. Replace that ending with `names`.
        // A leader older than 0.4.0 stores no progress, so `names` is empty and the symptom stays as it is.
        if let Some(summary) = problem.symptom.strip_suffix(&problem.subject)
            && !names.is_empty()
        {
            problem.symptom = format!("{summary}{names}");
        }
    }
}

impl HealthSnapshot<'_> {
    pub(super) fn certificate_problems(&self) -> Vec<Problem> {
        let mut problems = self.served_certificate_problems();
        problems.extend(self.lost_certificate_problem());
        problems.extend(self.node_certificate_problems());
        problems.extend(self.missing_ca_problem());
        problems.extend(self.caller_certificate_problem());
        problems
    }

    /// Reports TLS certificates that expire soon, and host names without a certificate. Identical warnings from several
    /// nodes become one problem.
    fn served_certificate_problems(&self) -> Vec<Problem> {
        // Each map lists, for each distinct warning, the nodes that report it.
        let mut expiring: BTreeMap<_, Vec<String>> = BTreeMap::new();
        let mut uncovered: BTreeMap<_, Vec<String>> = BTreeMap::new();
        for member in self.live_balancers() {
            let warnings = &member.report.certificate_warnings;
            for certificate in &warnings.expiring {
                let nodes = expiring.entry(ExpiryWarning {
                    name: &certificate.name,
                    is_fleet_certificate: certificate.is_fleet_certificate,
                    is_renewed_automatically: certificate.is_renewed,
                    expiry_ms: certificate.not_after_ms,
                });
                nodes.or_default().push(member.report.id.to_string());
            }
            for uncovered_hosts in &warnings.uncovered {
                let nodes = uncovered.entry((&uncovered_hosts.frontend, &uncovered_hosts.hosts));
                nodes.or_default().push(member.report.id.to_string());
            }
        }
        let expiring = expiring
            .into_iter()
            .map(|(certificate, nodes)| self.expiring_certificate_problem(certificate, nodes));
        let uncovered = uncovered
            .into_iter()
            .map(|((frontend, hosts), nodes)| Problem {
                subject: frontend.clone(),
                cause: "TLS clients get a certificate for another name and reject it".to_owned(),
                remedy: "hafleet certificate list".to_owned(),
                nodes,
                ..problem(
                    "certificate-without-name",
                    Level::Warning,
                    format!("{frontend} has no certificate for {}", format_names(hosts)),
                )
            });
        expiring.chain(uncovered).collect()
    }

    /// Reports the names that had a valid certificate on some node, and now have none.
    fn lost_certificate_problem(&self) -> Option<Problem> {
        let (mut names, mut nodes) = (BTreeSet::new(), Vec::new());
        for member in self.live_balancers() {
            let lost = &member.report.certificate_warnings.lost;
            if !lost.is_empty() {
                names.extend(lost.iter().map(|name| truncate_text(name)));
                nodes.push(member.report.id.to_string());
            }
        }
        let names = Vec::from_iter(names);
        Some(Problem {
            subject: names.first()?.clone(),
            cause: "TLS clients reject the connection until a new certificate is issued".to_owned(),
            remedy: "hafleet certificate list".to_owned(),
            nodes,
            ..problem(
                "certificate-missing",
                Level::Critical,
                format!("No valid certificate for {} any more", format_names(&names)),
            )
        })
    }

    fn expiring_certificate_problem(
        &self,
        certificate: ExpiryWarning<'_>,
        nodes: Vec<String>,
    ) -> Problem {
        let ExpiryWarning {
            name,
            is_fleet_certificate,
            is_renewed_automatically,
            expiry_ms,
        } = certificate;
        let display_name = truncate_text(name);
        let is_expired = expiry_ms <= self.now_ms;
        let (level, symptom, cause) = match is_expired {
            true => (
                Level::Critical,
                format!("Serving an expired certificate: {display_name}"),
                format!("Browsers reject it. Served by {}", format_names(&nodes)),
            ),
            false => (
                Level::Warning,
                format!(
                    "Certificate {display_name} expires in {}",
                    format_duration_ms(expiry_ms - self.now_ms)
                ),
                if is_renewed_automatically {
                    "Automatic renewal has not succeeded; clients will reject the certificate after it expires"
                } else {
                    "It has not been replaced; clients will reject the certificate after it expires"
                }
                .to_owned(),
            ),
        };
        Problem {
            subject: display_name.clone(),
            since: if is_expired {
                timestamp_from_ms(expiry_ms)
            } else {
                None
            },
            cause,
            remedy: if is_renewed_automatically {
                "hafleet certificate list".to_owned()
            } else if is_fleet_certificate {
                format!("hafleet certificate put {display_name} FILE")
            } else {
                format!("replace {display_name} on the node; HAProxy loads it within 10 s")
            },
            nodes,
            ..problem("certificate-ends", level, symptom)
        }
    }

    fn node_certificate_problems(&self) -> Vec<Problem> {
        let mut problems = Vec::new();
        for member in self.live_members() {
            let id = &member.report.id;
            let Some(certificate) = &member.report.certificate else {
                continue;
            };
            let remaining_ms = certificate.not_after_ms.saturating_sub(self.now_ms);
            let symptom = match (&certificate.error, certificate.is_expiring(self.now_ms)) {
                (Some(_), _) => format!("The node certificate of {id} has an error"),
                (None, true) => format!(
                    "The node certificate of {id} expires in {}",
                    format_duration_ms(remaining_ms)
                ),
                (None, false) => continue,
            };
            let cause = certificate.error.as_deref().map_or_else(
                || format!("{id} will then drop out of the fleet; its HAProxy will keep serving"),
                truncate_text,
            );
            problems.push(Problem {
                nodes: vec![id.to_string()],
                cause,
                remedy: match self.has_intermediate_ca {
                    true => {
                        format!("hafleet node token {id}, then `hafleet init --join HOST` on {id}")
                    }
                    false => "hafleet pki intermediate --authority DIR".to_owned(),
                },
                ..problem("identity-ends", Level::Warning, symptom)
            });
        }
        problems
    }

    /// Gives early notice that node certificates will not be renewed because the fleet has no intermediate CA.
    fn missing_ca_problem(&self) -> Option<Problem> {
        if self.has_intermediate_ca {
            return None;
        }
        let members = self.live_members();
        let remaining = members.filter_map(|member| {
            let certificate = member.report.certificate.as_ref()?;
            let remaining_ms = certificate.not_after_ms.saturating_sub(self.now_ms);
            // `node_certificate_problems` already reports the certificates that are about to expire.
            (!certificate.is_expiring(self.now_ms)).then_some(remaining_ms)
        });
        let shortest_remaining_ms = remaining
            .min()
            .filter(|remaining_ms| *remaining_ms < MISSING_CA_NOTICE_MS)?;
        Some(Problem {
            cause: format!(
                "The first certificate expires in {}; its node will then drop out of the fleet",
                format_duration_ms(shortest_remaining_ms)
            ),
            remedy: "hafleet pki intermediate --authority DIR, once all agents are upgraded"
                .to_owned(),
            ..problem(
                "no-issuer",
                Level::Information,
                "No intermediate CA to renew node certificates".to_owned(),
            )
        })
    }

    /// Warns the caller, and no other user, that the caller's certificate expires soon.
    fn caller_certificate_problem(&self) -> Option<Problem> {
        // A temporary certificate from a sign-in is meant to expire soon, so it needs no warning.
        let caller = self.caller.filter(|caller| !caller.is_temporary)?;
        let Principal::User { name, role } = &caller.identity.as_ref()?.principal else {
            return None;
        };
        let now = Timestamp::from_millisecond(self.now_ms).ok()?;
        let remaining = caller.not_after.duration_since(now);
        let expires_soon = caller.not_after
            <= now + expiry_warning_period(caller.lifetime(), MAX_USER_EXPIRY_WARNING);
        expires_soon.then(|| Problem {
            cause: format!("Agents will then reject requests from {name}"),
            remedy: format!("hafleet pki issue --person {name} --role {role} --out DIR"),
            ..problem(
                Problem::CALLER_CERTIFICATE_ID,
                Level::Warning,
                format!(
                    "Your certificate expires in {}",
                    format_duration_ms(i64::try_from(remaining.as_millis()).unwrap_or(i64::MAX))
                ),
            )
        })
    }
}
