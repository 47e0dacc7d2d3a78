//! Problems with backends whose servers are down, aggregated over all load balancers.

use std::collections::BTreeMap;

use hafleet_cluster::Member;
use hafleet_model::report::{DataPlaneHealth, DegradedBackend};
use hafleet_query::{Level, Problem};

use super::problems::{
    HealthSnapshot, format_duration_ms, format_names, node_ids, problem, timestamp_from_ms,
};

/// A failure that starts within this time after a spec change is attributed to that change.
pub(super) const ATTRIBUTION_WINDOW_MS: i64 = 120_000;

/// The failures that load balancers report for one backend.
struct BackendFailures<'a> {
    name: &'a str,
    /// The number of load balancers whose HAProxy is up.
    balancer_count: usize,
    reports: Vec<(&'a Member, &'a DegradedBackend)>,
}

pub(super) fn detect_problems(snapshot: &HealthSnapshot<'_>) -> Vec<Problem> {
    let balancers = || {
        let live = snapshot.live_balancers();
        live.filter(|member| member.report.data_plane.health == DataPlaneHealth::Up)
    };
    let balancer_count = balancers().count();
    let mut reports_by_backend: BTreeMap<&str, Vec<_>> = BTreeMap::new();
    for member in balancers() {
        for failure in &member.report.backends.worst {
            let reports = reports_by_backend.entry(&failure.backend).or_default();
            reports.push((member, failure));
        }
    }
    let backend_failures = reports_by_backend
        .into_iter()
        .map(|(name, reports)| BackendFailures {
            name,
            balancer_count,
            reports,
        });
    backend_failures
        .map(|failures| failures.to_problem(snapshot))
        .collect()
}

impl BackendFailures<'_> {
    /// Returns a critical problem if some node has no server up, and otherwise a warning about the failed servers.
    fn to_problem(&self, snapshot: &HealthSnapshot<'_>) -> Problem {
        let outages: Vec<_> = self
            .reports
            .iter()
            .filter(|(_, failure)| failure.is_down)
            .collect();
        let name = self.name;
        let is_everywhere = self.reports.len() == self.balancer_count;
        if !outages.is_empty() {
            let nodes: Vec<_> = outages.iter().map(|(member, _)| *member).collect();
            let (problem_id, location) = match outages.len() == self.balancer_count {
                true => ("backend-down", "any load balancer".to_owned()),
                false => ("backend-down-on-some", format_names(&node_ids(&nodes))),
            };
            let sentence = format!("{name} has no server up on {location}");
            // If only one of several nodes is affected, suggest draining that node.
            let next_step = match (self.balancer_count, nodes.first()) {
                (2.., Some(node)) if outages.len() == 1 => {
                    format!("hafleet node drain {}", node.report.id)
                }
                _ => format!("hafleet server list {name}"),
            };
            let base = Problem {
                nodes: node_ids(&nodes),
                next: next_step,
                ..problem(problem_id, Level::Critical, sentence)
            };
            return self.with_cause(
                snapshot,
                base,
                &outages
                    .iter()
                    .map(|(_, failure)| *failure)
                    .collect::<Vec<_>>(),
            );
        }
        let nodes: Vec<_> = self.reports.iter().map(|(member, _)| *member).collect();
        let failures = || self.reports.iter().map(|(_, failure)| *failure);
        let down_servers = self
            .reports
            .first()
            .map(|(_, failure)| format_names(&failure.down))
            .unwrap_or_default();
        // If at most half of several nodes see the servers as down, report that those nodes differ from the rest.
        let is_minority = self.reports.len() * 2 <= self.balancer_count && self.balancer_count > 1;
        let (problem_id, location) = match (is_everywhere, is_minority) {
            (true, _) => ("server-down", "all load balancers".to_owned()),
            (false, true) => (
                "lb-differs",
                format!("{} only", format_names(&node_ids(&nodes))),
            ),
            (false, false) => ("server-down", format_names(&node_ids(&nodes))),
        };
        // `wanted` is the number of servers that should be up.
        let fewest_up = failures().map(|failure| (failure.up, failure.wanted)).min();
        let (up, expected) = fewest_up.unwrap_or_default();
        let verb = match self.reports.first().map(|(_, failure)| failure.down.len()) {
            Some(2..) => "are",
            _ => "is",
        };
        let sentence =
            format!("{down_servers} of {name} {verb} DOWN on {location} ({up} of {expected} up)");
        let base = Problem {
            nodes: node_ids(&nodes),
            next: format!("hafleet server list {name}"),
            ..problem(problem_id, Level::Warning, sentence)
        };
        self.with_cause(snapshot, base, &failures().collect::<Vec<_>>())
    }

    /// Adds the health check result and the start time. If a spec change came shortly before the failure, also names
    /// that change and, for a critical problem, suggests a rollback.
    fn with_cause(
        &self,
        snapshot: &HealthSnapshot<'_>,
        base: Problem,
        failures: &[&DegradedBackend],
    ) -> Problem {
        let since_ms = failures.iter().map(|failure| failure.since_ms).min();
        let first_with_cause = failures.iter().find(|failure| !failure.cause.is_empty());
        let mut cause = match first_with_cause {
            Some(failure) if failure.down.is_empty() => failure.cause.clone(),
            Some(failure) => format!("{}: {}", format_names(&failure.down), failure.cause),
            None => "All of its servers are in maintenance or draining".to_owned(),
        };
        let mut next_step = base.next.clone();
        let change = since_ms.and_then(|since| {
            let spec = (snapshot.find_change)(self.name, since)?;
            Some((since.saturating_sub(spec.written_at_ms), spec))
        });
        if let Some((delay_ms, suspect_spec)) =
            change.filter(|(delay_ms, _)| *delay_ms < ATTRIBUTION_WINDOW_MS)
        {
            cause = format!(
                "{cause}. Started {} after spec {}",
                format_duration_ms(delay_ms),
                suspect_spec.stamp.revision
            );
            if let Some(parent) = suspect_spec
                .parent
                .filter(|_| base.level == Level::Critical)
            {
                next_step = format!("hafleet rollback {} --wait 30s", parent.revision);
            }
        }
        Problem {
            subject: self.name.to_owned(),
            since: since_ms.and_then(timestamp_from_ms),
            cause,
            next: next_step,
            ..base
        }
    }
}
