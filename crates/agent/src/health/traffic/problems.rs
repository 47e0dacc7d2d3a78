//! Turns the traffic reports of all nodes into problems.

use std::collections::{BTreeMap, BTreeSet};

use hafleet_cluster::Member;
use hafleet_model::Revision;
use hafleet_model::report::{BackendPace, DataPlaneHealth, Unanswered};
use hafleet_query::{Level, Problem};
use hafleet_rollout::Ratio;

use crate::health::problems::{Scene, at, ids, named, problem};

/// A node is worse than the others if it fails or waits this many times as much.
const TIMES: u64 = 3;
/// The fraction of unanswered requests that is critical. A page has about 20 resources, so most visitors notice it.
const CRITICAL_UNANSWERED: f64 = 0.05;
/// The fraction and number of 5xx responses that are critical. Applications have some errors of their own.
const CRITICAL_ERRORS: (f64, u64) = (0.5, 20);

/// Returns the problems with clients' requests.
pub(in crate::health) fn judge(scene: &Scene<'_>) -> Vec<Problem> {
    let worse = worse(scene);
    let mut problems = incidents(scene, &worse);
    problems.extend(worse.iter().map(|one| one.told(scene)));
    problems
}

fn serving<'a>(scene: &'a Scene<'_>) -> impl Iterator<Item = &'a Member> {
    let balancers = scene.balancers();
    balancers.filter(|member| member.report.data_plane.health == DataPlaneHealth::Up)
}

/// One node's report of failures at a proxy.
struct Incident<'a> {
    member: &'a Member,
    failures: &'a Unanswered,
    is_unanswered: bool,
}

/// Returns one problem for each failing proxy, unless `backend-down` or `lb-worse` already explains it.
fn incidents(scene: &Scene<'_>, worse: &[Worse<'_>]) -> Vec<Problem> {
    let mut down = BTreeSet::new();
    let mut proxies: BTreeMap<(bool, &str), Vec<Incident<'_>>> = BTreeMap::new();
    for member in serving(scene) {
        let troubles = member.report.backends.worst.iter();
        down.extend(
            troubles
                .filter(|one| one.is_down)
                .map(|one| one.backend.as_str()),
        );
        let Some(answers) = &member.report.answers else {
            continue;
        };
        for (list, is_unanswered) in [(&answers.unanswered, true), (&answers.failing, false)] {
            for failures in list {
                let incidents = proxies.entry((failures.is_frontend, &failures.name));
                incidents.or_default().push(Incident {
                    member,
                    failures,
                    is_unanswered,
                });
            }
        }
    }
    proxies.retain(|&(is_frontend, name), incidents| {
        let is_worse = |incident: &Incident<'_>| {
            let id = &incident.member.report.id;
            (worse.iter()).any(|one| one.member.report.id == *id && one.pace.backend == name)
        };
        is_frontend || !(down.contains(name) || incidents.iter().all(is_worse))
    });
    let problems = proxies.into_iter();
    problems
        .map(|(proxy, incidents)| describe(scene, proxy, &incidents))
        .collect()
}

fn describe(
    scene: &Scene<'_>,
    (is_frontend, name): (bool, &str),
    incidents: &[Incident<'_>],
) -> Problem {
    let mut requests = Ratio::default();
    for Incident { failures, .. } in incidents {
        requests += Ratio {
            all: failures.requests,
            failed: failures.unanswered,
        };
    }
    let nodes: Vec<_> = incidents.iter().map(|one| one.member).collect();
    let place = match nodes.len() == serving(scene).count() {
        true => String::new(),
        false => format!(" on {}", named(&ids(&nodes))),
    };
    let is_unanswered = incidents.iter().any(|one| one.is_unanswered);
    let is_critical = match is_unanswered {
        true => requests.fraction() >= CRITICAL_UNANSWERED,
        false => requests.fraction() >= CRITICAL_ERRORS.0 && requests.failed >= CRITICAL_ERRORS.1,
    };
    let level = if is_critical {
        Level::Critical
    } else {
        Level::Warning
    };
    let share = percent(requests);
    let sentence = |what| format!("{share} of the requests to {name} {what}{place}");
    let (found, cause) = match (is_unanswered, is_frontend) {
        (true, true) => (
            problem("requests-unanswered", level, sentence("match no route")),
            "The frontend has no backend for them",
        ),
        (true, false) => (
            problem(
                "requests-unanswered",
                level,
                sentence("get no response from a server"),
            ),
            "The servers refuse connections, time out, or send invalid responses",
        ),
        (false, _) => (
            problem("backend-errors", level, sentence("fail with 5xx")),
            "The servers pass their health checks but respond with errors",
        ),
    };
    let (cause, next) = match incidents.iter().find_map(|one| one.failures.change) {
        Some(change) => (format!("Started with spec {change}"), remedy(scene, change)),
        None => (cause.to_owned(), format!("hafleet server list {name}")),
    };
    Problem {
        subject: name.to_owned(),
        nodes: ids(&nodes),
        since: incidents
            .iter()
            .map(|one| one.failures.since_ms)
            .min()
            .and_then(at),
        cause,
        next,
        ..found
    }
}

/// Suggests a rollback only while `change` is the newest revision. Otherwise it would undo later ones too.
fn remedy(scene: &Scene<'_>, change: Revision) -> String {
    let newest = scene.spec.filter(|spec| spec.stamp.revision == change);
    match newest.and_then(|spec| spec.parent) {
        Some(parent) => format!("hafleet rollback {} --wait 30s", parent.revision),
        None => format!("hafleet spec diff {change}"),
    }
}

/// A node that does worse with a backend than the others in the same minute.
struct Worse<'a> {
    member: &'a Member,
    pace: &'a BackendPace,
    /// What the others have.
    others: Ratio,
    /// Their greatest mean time, if that is what differs.
    time_ms: Option<u64>,
}

/// The worst of each node that does worse. Nodes are compared that have had requests for the same backend: those without have
/// nothing to say, and so has a node that was just started.
fn worse<'a>(scene: &'a Scene<'_>) -> Vec<Worse<'a>> {
    let mut backends: BTreeMap<&str, Vec<(&Member, &BackendPace)>> = BTreeMap::new();
    for member in serving(scene).filter(|member| member.report.own_configuration.is_none()) {
        for pace in &member.report.paces {
            let told = backends.entry(&pace.backend).or_default();
            told.push((member, pace));
        }
    }
    let mut found: BTreeMap<_, Worse<'_>> = BTreeMap::new();
    for told in backends.values() {
        for &(member, pace) in told {
            let id = &member.report.id;
            let others = told.iter().filter(|(other, _)| other.report.id != *id);
            let others: Vec<_> = others.copied().collect();
            let Some(worse) = compare(member, pace, &others) else {
                continue;
            };
            let known = found.get(id).map(|known| known.pace.failed);
            if !scene.is_drained(&member.report) && known.is_none_or(|known| known < pace.failed) {
                found.insert(id, worse);
            }
        }
    }
    found.into_values().collect()
}

fn compare<'a>(
    member: &'a Member,
    pace: &'a BackendPace,
    others: &[(&Member, &BackendPace)],
) -> Option<Worse<'a>> {
    let mut theirs = Ratio::default();
    for (_, other) in others {
        theirs += tries(other);
    }
    let own = tries(pace);
    let fails = pace.failing_since_ms.is_some()
        && own.is_worse_than(theirs)
        && own.fraction() >= TIMES as f64 * theirs.fraction();
    // The way to another zone takes its time.
    let near = others.iter();
    let near = near.filter(|(other, _)| other.report.zone == member.report.zone);
    let greatest = near
        .filter_map(|(_, other)| other.times_ms)
        .map(|(_, greatest)| greatest);
    let time_ms = greatest.max().filter(|greatest| {
        let least = pace.times_ms.map_or(0, |(least, _)| least);
        least
            >= greatest
                .saturating_mul(TIMES)
                .max(greatest.saturating_add(BackendPace::SLOW_MS))
    });
    (fails || time_ms.is_some()).then_some(Worse {
        member,
        pace,
        others: theirs,
        time_ms: time_ms.filter(|_| !fails),
    })
}

fn tries(pace: &BackendPace) -> Ratio {
    Ratio {
        all: pace.tries,
        failed: pace.failed,
    }
}

impl Worse<'_> {
    fn told(&self, scene: &Scene<'_>) -> Problem {
        let (id, backend) = (&self.member.report.id, &self.pace.backend);
        let sentence = match self.time_ms {
            Some(others) => {
                let own = self.pace.times_ms.map_or(0, |(least, _)| least);
                format!(
                    "{id} has higher latency to {backend} than other nodes: {own} ms versus {others} ms"
                )
            }
            None => format!(
                "{id} has more connection failures to {backend} than other nodes: {} versus {}",
                percent(tries(self.pace)),
                percent(self.others),
            ),
        };
        let clients = Ratio {
            all: self.pace.requests,
            failed: self.pace.unanswered,
        };
        let (level, cause) = match clients.fraction() >= CRITICAL_UNANSWERED {
            true => (
                Level::Critical,
                format!("{} of its client requests fail", percent(clients)),
            ),
            false => (
                Level::Warning,
                "All nodes use the same servers, so the cause is this node or its network. Clients see higher latency"
                    .to_owned(),
            ),
        };
        let next = match serving(scene).count() {
            ..=1 => format!("hafleet node show {id}"),
            _ => format!("hafleet node drain {id}"),
        };
        Problem {
            nodes: vec![id.to_string()],
            since: self.pace.failing_since_ms.and_then(at),
            cause,
            next,
            ..problem("lb-worse", level, sentence)
        }
    }
}

/// `none`, `under 1 %`, `33 %`.
fn percent(requests: Ratio) -> String {
    let percent = requests.failed.saturating_mul(100) / requests.all.max(1);
    match (requests.failed, percent) {
        (0, _) => "none".to_owned(),
        (_, 0) => "under 1 %".to_owned(),
        (_, percent) => format!("{percent} %"),
    }
}

#[cfg(test)]
#[path = "problems_tests.rs"]
mod tests;
