//! Certificates that end: those that clients are shown, those of agents, and that of whoever asks.

use std::collections::BTreeMap;

use hafleet_identity::Principal;
use hafleet_model::ending::{SOON_FOR_PEOPLE, near_end};
use hafleet_query::{Level, Problem};
use jiff::Timestamp;

use super::problems::{HOUR_MS, Scene, at, named, problem, short, span};

/// From so long before their end on it is said that nobody renews certificates.
const LONG_BEFORE_MS: i64 = 90 * 24 * HOUR_MS;

impl Scene<'_> {
    pub(super) fn certificates(&self) -> Vec<Problem> {
        let mut problems = self.served();
        problems.extend(self.of_agents());
        problems.extend(self.without_issuer());
        problems.extend(self.callers());
        problems
    }

    /// What is wrong with those that clients are shown. One that several nodes have is one problem.
    fn served(&self) -> Vec<Problem> {
        let mut ending: BTreeMap<_, Vec<String>> = BTreeMap::new();
        let mut nameless: BTreeMap<_, Vec<String>> = BTreeMap::new();
        for member in self.balancers() {
            let served = &member.report.served;
            for one in &served.ending {
                let kept = (one.is_fleets, one.is_renewed);
                let nodes = ending.entry((&one.name, kept, one.not_after_ms));
                nodes.or_default().push(member.report.id.to_string());
            }
            for one in &served.nameless {
                let nodes = nameless.entry((&one.frontend, &one.hosts));
                nodes.or_default().push(member.report.id.to_string());
            }
        }
        let ending = ending.into_iter().map(|((name, kept, end), nodes)| {
            let shown = short(name);
            let (level, sentence, cause) = match end <= self.now_ms {
                true => (
                    Level::Critical,
                    format!("Serving an expired certificate: {shown}"),
                    format!("Browsers reject it. Served by {}", named(&nodes)),
                ),
                false => (
                    Level::Warning,
                    format!(
                        "Certificate {shown} expires in {}",
                        span(end - self.now_ms)
                    ),
                    match kept {
                        (_, true) => "Automatic renewal has not succeeded; clients will reject the certificate after it expires",
                        (_, false) => "It has not been replaced; clients will reject the certificate after it expires",
                    }
                    .to_owned(),
                ),
            };
            Problem {
                subject: shown.clone(),
                since: at(end).filter(|_| level == Level::Critical),
                cause,
                next: match kept {
                    (_, true) => "hafleet certificate list".to_owned(),
                    (true, false) => format!("hafleet certificate put {shown} FILE"),
                    (false, false) => {
                        format!("replace {shown} on the node; HAProxy loads it within 10 s")
                    }
                },
                nodes,
                ..problem("certificate-ends", level, sentence)
            }
        });
        let nameless = nameless
            .into_iter()
            .map(|((frontend, hosts), nodes)| Problem {
                subject: frontend.clone(),
                cause: "TLS clients get a certificate for another name and reject it"
                    .to_owned(),
                next: "hafleet certificate list".to_owned(),
                nodes,
                ..problem(
                    "certificate-without-name",
                    Level::Warning,
                    format!("{frontend} has no certificate for {}", named(hosts)),
                )
            });
        ending.chain(nameless).collect()
    }

    fn of_agents(&self) -> Vec<Problem> {
        let mut problems = Vec::new();
        for member in self.live() {
            let id = &member.report.id;
            let Some(certificate) = &member.report.certificate else {
                continue;
            };
            let left = certificate.not_after_ms.saturating_sub(self.now_ms);
            let sentence = match (&certificate.error, certificate.is_ending(self.now_ms)) {
                (Some(_), _) => format!("The node certificate of {id} has an error"),
                (None, true) => format!("The node certificate of {id} expires in {}", span(left)),
                (None, false) => continue,
            };
            let cause = certificate.error.as_deref().map_or_else(
                || format!("{id} will then drop out of the fleet; its HAProxy will keep serving"),
                short,
            );
            problems.push(Problem {
                nodes: vec![id.to_string()],
                cause,
                next: match self.has_issuer {
                    true => {
                        format!("hafleet node token {id}, then `hafleet init --join HOST` on {id}")
                    }
                    false => "hafleet pki intermediate --authority DIR".to_owned(),
                },
                ..problem("identity-ends", Level::Warning, sentence)
            });
        }
        problems
    }

    /// Without an issuer certificates end, one day, and nobody renews them. That is said long before.
    fn without_issuer(&self) -> Option<Problem> {
        let certificates = self.live();
        let ends = certificates.filter_map(|member| {
            let certificate = member.report.certificate.as_ref()?;
            let left = certificate.not_after_ms.saturating_sub(self.now_ms);
            (!certificate.is_ending(self.now_ms)).then_some(left)
        });
        let left = ends.min().filter(|left| *left < LONG_BEFORE_MS)?;
        (!self.has_issuer).then(|| Problem {
            cause: format!("The first certificate expires in {}; its node will then drop out of the fleet", span(left)),
            next: "hafleet pki intermediate --authority DIR, once all agents are upgraded".to_owned(),
            ..problem(
                "no-issuer",
                Level::Information,
                "No intermediate CA to renew node certificates".to_owned(),
            )
        })
    }

    /// That the certificate of whoever asks ends soon, which nobody else needs to know.
    fn callers(&self) -> Option<Problem> {
        // The expiry of a temporary certificate is intended.
        let caller = self.caller.filter(|caller| !caller.is_temporary)?;
        let Principal::Person { name, role } = &caller.identity.as_ref()?.principal else {
            return None;
        };
        let now = Timestamp::from_millisecond(self.now_ms).ok()?;
        let left = caller.not_after.duration_since(now);
        let is_near = caller.not_after <= now + near_end(caller.lifetime(), SOON_FOR_PEOPLE);
        is_near.then(|| Problem {
            cause: format!("Agents will then reject requests from {name}"),
            next: format!("hafleet pki issue --person {name} --role {role} --out DIR"),
            ..problem(
                Problem::OF_CALLER,
                Level::Warning,
                format!(
                    "Your certificate expires in {}",
                    span(i64::try_from(left.as_millis()).unwrap_or(i64::MAX))
                ),
            )
        })
    }
}
