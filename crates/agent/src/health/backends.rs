//! Problems with backends whose servers are down, aggregated over all load balancers.

use std::collections::BTreeMap;

use hafleet_cluster::Member;
use hafleet_model::report::{BackendTrouble, DataPlaneHealth};
use hafleet_query::{Level, Problem};

use super::problems::{Scene, at, ids, named, problem, span};

/// A failure that starts within this time after a spec change is attributed to that change.
pub(super) const SOON_MS: i64 = 120_000;

/// The failures that load balancers report for one backend.
struct BackendState<'a> {
    name: &'a str,
    /// The number of load balancers whose HAProxy is up.
    all: usize,
    told: Vec<(&'a Member, &'a BackendTrouble)>,
}

pub(super) fn judge(snapshot: &Scene<'_>) -> Vec<Problem> {
    let balancers = || {
        let up = snapshot.balancers();
        up.filter(|member| member.report.data_plane.health == DataPlaneHealth::Up)
    };
    let balancer_count = balancers().count();
    let mut backends: BTreeMap<&str, Vec<_>> = BTreeMap::new();
    for member in balancers() {
        for failure in &member.report.backends.worst {
            let reports = backends.entry(&failure.backend).or_default();
            reports.push((member, failure));
        }
    }
    let states = backends
        .into_iter()
        .map(|(name, reports)| BackendState { name, all: balancer_count, told: reports });
    states.map(|state| state.judge(snapshot)).collect()
}

impl BackendState<'_> {
    fn judge(&self, snapshot: &Scene<'_>) -> Problem {
        let down: Vec<_> = self
            .told
            .iter()
            .filter(|(_, failure)| failure.is_down)
            .collect();
        let name = self.name;
        let is_everywhere = self.told.len() == self.all;
        if !down.is_empty() {
            let nodes: Vec<_> = down.iter().map(|(member, _)| *member).collect();
            let (id, location) = match down.len() == self.all {
                true => ("backend-down", "any load balancer".to_owned()),
                false => ("backend-down-on-some", named(&ids(&nodes))),
            };
            let sentence = format!("{name} has no server up on {location}");
            let next = match (self.all, nodes.first()) {
                (2.., Some(node)) if down.len() == 1 => {
                    format!("hafleet node drain {}", node.report.id)
                }
                _ => format!("hafleet server list {name}"),
            };
            let base = Problem {
                nodes: ids(&nodes),
                next,
                ..problem(id, Level::Critical, sentence)
            };
            return self.with_cause(
                snapshot,
                base,
                &down.iter().map(|(_, failure)| *failure).collect::<Vec<_>>(),
            );
        }
        let nodes: Vec<_> = self.told.iter().map(|(member, _)| *member).collect();
        let failures = || self.told.iter().map(|(_, failure)| *failure);
        let servers = self
            .told
            .first()
            .map(|(_, failure)| named(&failure.down))
            .unwrap_or_default();
        let is_minority = self.told.len() * 2 <= self.all && self.all > 1;
        let (id, location) = match (is_everywhere, is_minority) {
            (true, _) => ("server-down", "all load balancers".to_owned()),
            (false, true) => ("lb-differs", format!("{} only", named(&ids(&nodes)))),
            (false, false) => ("server-down", named(&ids(&nodes))),
        };
        let worst = failures().map(|failure| (failure.up, failure.wanted)).min();
        let (up, expected) = worst.unwrap_or_default();
        let verb = match self.told.first().map(|(_, failure)| failure.down.len()) {
            Some(2..) => "are",
            _ => "is",
        };
        let sentence = format!("{servers} of {name} {verb} DOWN on {location} ({up} of {expected} up)");
        let base = Problem {
            nodes: ids(&nodes),
            next: format!("hafleet server list {name}"),
            ..problem(id, Level::Warning, sentence)
        };
        self.with_cause(snapshot, base, &failures().collect::<Vec<_>>())
    }

    /// Adds the health check result, the start time and any spec change that preceded the failure.
    fn with_cause(
        &self,
        snapshot: &Scene<'_>,
        base: Problem,
        failures: &[&BackendTrouble],
    ) -> Problem {
        let since_ms = failures.iter().map(|failure| failure.since_ms).min();
        let worst = failures.iter().find(|failure| !failure.cause.is_empty());
        let mut cause = match worst {
            Some(failure) if failure.down.is_empty() => failure.cause.clone(),
            Some(failure) => format!("{}: {}", named(&failure.down), failure.cause),
            None => "All of its servers are in maintenance or draining".to_owned(),
        };
        let mut next = base.next.clone();
        let change = since_ms.and_then(|since| {
            let spec = (snapshot.changed)(self.name, since)?;
            Some((since.saturating_sub(spec.written_at_ms), spec))
        });
        if let Some((delay_ms, spec)) = change.filter(|(delay_ms, _)| *delay_ms < SOON_MS) {
            cause = format!(
                "{cause}. Started {} after spec {}",
                span(delay_ms),
                spec.stamp.revision
            );
            if let Some(parent) = spec.parent.filter(|_| base.level == Level::Critical) {
                next = format!("hafleet rollback {} --wait 30s", parent.revision);
            }
        }
        Problem {
            subject: self.name.to_owned(),
            since: since_ms.and_then(at),
            cause,
            next,
            ..base
        }
    }
}
