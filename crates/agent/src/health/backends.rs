//! Reports backends whose servers are down, for `hafleet status`. Each node gossips the server failures that it sees.
//! This module merges them into one problem per backend, and names the rollout or spec change that probably caused it.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use hafleet_cluster::Member;
use hafleet_model::NodeId;
use hafleet_model::overrides::{AdminState, MaintenanceTarget, ServerOverride};
use hafleet_model::report::{DataPlaneHealth, DegradedBackend};
use hafleet_model::rollout::ProblemKey;
use hafleet_model::spec::PartId;
use hafleet_query::{Level, Problem};

use super::change_history::{BackendChange, MAX_CLOCK_SKEW_MS, rollback_command};
use super::overrides::format_provenance;
use super::problems::{
    HealthSnapshot, format_duration_ms, format_names, node_ids, problem, server_list_advice,
    timestamp_from_ms,
};

/// A failure that starts within this time after a spec change is attributed to that change.
pub(super) const ATTRIBUTION_WINDOW_MS: i64 = 120_000;

/// The number of distinct authors and comments that an outage names.
const MAX_LISTED_OVERRIDES: usize = 3;

/// The failures that load balancers report for one backend.
struct BackendFailures<'a> {
    name: &'a str,
    /// The live load balancers whose HAProxy is up, whether or not they report a failure.
    balancers: &'a [&'a Member],
    reports: Vec<(&'a Member, &'a DegradedBackend)>,
}

/// The load balancers that a failure affects.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Extent {
    All,
    /// The reports of all other load balancers are truncated, and may omit the failure.
    PossiblyAll,
    /// At least `unaffected` load balancers do not have the failure.
    Partial {
        unaffected: usize,
    },
}

/// The rollout or spec change that probably caused a failure.
struct FailureOrigin {
    /// When the failure started, such as "3 s after spec 1.4".
    timing: String,
    /// The command that inspects the rollout or reverts the spec change.
    remedy: Option<String>,
}

pub(super) fn detect_problems(snapshot: &HealthSnapshot<'_>) -> Vec<Problem> {
    let mut balancers = Vec::from_iter(snapshot.live_balancers());
    balancers.retain(|member| member.report.data_plane.health == DataPlaneHealth::Up);
    let mut reports_by_backend: BTreeMap<&str, Vec<_>> = BTreeMap::new();
    for &member in &balancers {
        for failure in &member.report.degraded_backends.worst {
            let reports = reports_by_backend.entry(&failure.backend).or_default();
            reports.push((member, failure));
        }
    }
    // Servers are expected to stop during the maintenance of their backend.
    let maintenance = &snapshot.overrides.maintenance;
    reports_by_backend.retain(|name, _| {
        !maintenance.contains_key(&MaintenanceTarget::Backend((*name).to_owned()))
    });
    let backend_failures = reports_by_backend
        .into_iter()
        .map(|(name, reports)| BackendFailures {
            name,
            balancers: &balancers,
            reports,
        });
    let problems = backend_failures.flat_map(|mut failures| {
        let masked = failures.masked_problem();
        failures
            .reports
            .retain(|(_, failure)| failure.lacks_servers());
        let down = (!failures.reports.is_empty()).then(|| failures.to_problem(snapshot));
        down.into_iter().chain(masked)
    });
    problems.collect()
}

impl BackendFailures<'_> {
    fn to_problem(&self, snapshot: &HealthSnapshot<'_>) -> Problem {
        self.outage_problem(snapshot)
            .or_else(|| self.failing_open_problem(snapshot))
            .unwrap_or_else(|| self.failed_servers_problem(snapshot))
    }

    /// Returns a critical problem if any node reports an *outage*: none of the backend's servers is up on that node.
    fn outage_problem(&self, snapshot: &HealthSnapshot<'_>) -> Option<Problem> {
        let outages = self.reports.iter();
        let outages = outages.filter(|(_, failure)| failure.is_down && !failure.is_failing_open);
        let (nodes, failures): (Vec<&Member>, Vec<&DegradedBackend>) = outages.copied().unzip();
        if nodes.is_empty() {
            return None;
        }
        let name = self.name;
        let extent = self.extent(&nodes, |failure| failure.is_down);
        let (problem_id, location) = match extent {
            Extent::All => (ProblemKey::BACKEND_DOWN, "any load balancer".to_owned()),
            Extent::PossiblyAll => (
                ProblemKey::BACKEND_DOWN,
                self.describe_nodes(&nodes, extent),
            ),
            Extent::Partial { .. } => (
                ProblemKey::BACKEND_DOWN_ON_SOME,
                format_names(&node_ids(&nodes)),
            ),
        };
        let symptom = format!("{name} has no server up on {location}");
        // If only one of several nodes is affected, suggest draining that node.
        let remedy = match nodes.as_slice() {
            [node] if problem_id == ProblemKey::BACKEND_DOWN_ON_SOME => {
                format!("hafleet node drain {}", node.report.id)
            }
            _ => format!("hafleet server list {name}"),
        };
        let base = Problem {
            nodes: node_ids(&nodes),
            remedy,
            ..problem(problem_id, Level::Critical, symptom)
        };
        Some(self.with_cause(snapshot, base, &failures))
    }

    /// Returns a warning if a node has no server up, but fails open. The ID starts with
    /// `backend-down`, so that a change which breaks all health checks still counts as failed.
    fn failing_open_problem(&self, snapshot: &HealthSnapshot<'_>) -> Option<Problem> {
        let reports = self
            .reports
            .iter()
            .filter(|(_, failure)| failure.is_failing_open);
        let (nodes, failures): (Vec<&Member>, Vec<&DegradedBackend>) = reports.copied().unzip();
        if nodes.is_empty() {
            return None;
        }
        let extent = self.extent(&nodes, |failure| failure.is_down);
        let (name, location) = (self.name, self.describe_nodes(&nodes, extent));
        let symptom = format!(
            "{name} is failing open on {location}: no server passes its health check, so requests go to servers that fail it"
        );
        let base = Problem {
            nodes: node_ids(&nodes),
            remedy: format!("hafleet server list {name}"),
            ..problem("backend-down-failing-open", Level::Warning, symptom)
        };
        Some(self.with_cause(snapshot, base, &failures))
    }

    /// Reports the servers that pass their health checks but fail requests, and the nodes that eject or retry each.
    fn masked_problem(&self) -> Option<Problem> {
        let mut nodes_by_server = BTreeMap::<_, Vec<&Member>>::new();
        let (mut nodes, mut starts_ms) = (Vec::new(), Vec::new());
        for &(member, failure) in &self.reports {
            let Some(masked) = &failure.masked else {
                continue;
            };
            let lists = [
                (&masked.ejected, "has been ejected"),
                (&masked.retried, "needs retries"),
                (&masked.rejecting, "returns far more 4xx than its peers"),
            ];
            let keys = lists.into_iter().flat_map(|(servers, treatment)| {
                servers.iter().map(move |server| (server, treatment))
            });
            for key in keys {
                nodes_by_server.entry(key).or_default().push(member);
                nodes.push(member);
                starts_ms.push(masked.since_ms);
            }
        }
        let since_ms = starts_ms.into_iter().min()?;
        nodes.dedup_by(|left, right| left.report.id == right.report.id);
        let servers = nodes_by_server
            .iter()
            .take(DegradedBackend::MAX_LISTED_SERVERS);
        let servers = servers.map(|((server, treatment), nodes)| {
            let location = self.describe_nodes(nodes, self.extent(nodes, |_| true));
            format!("{server} {treatment} on {location}")
        });
        let (name, servers) = (self.name, Vec::from_iter(servers).join("; "));
        let cause = match self.extent(&nodes, |_| true) {
            Extent::All | Extent::PossiblyAll => {
                "The servers pass their health checks, but respond with errors, hang or reset connections"
            }
            Extent::Partial { .. } => {
                "The other load balancers see no such failures: they have a better path to the servers, or other clients"
            }
        };
        let symptom = format!("servers of {name} fail requests: {servers}");
        Some(Problem {
            subject: name.to_owned(),
            nodes: node_ids(&nodes),
            since: timestamp_from_ms(since_ms),
            cause: cause.to_owned(),
            remedy: format!("hafleet server list {name}"),
            ..problem("server-failing", Level::Warning, symptom)
        })
    }

    /// Returns the extent of a failure that `nodes` report. `is_as_severe` recognises failures of at least its severity.
    fn extent(&self, nodes: &[&Member], is_as_severe: fn(&DegradedBackend) -> bool) -> Extent {
        let reports = (self.balancers.iter()).map(|member| &member.report.degraded_backends);
        let unknown = reports.filter(|report| report.may_omit(self.name, is_as_severe));
        let others = self.balancers.len().saturating_sub(nodes.len());
        match others.saturating_sub(unknown.count()) {
            _ if others == 0 => Extent::All,
            0 => Extent::PossiblyAll,
            unaffected => Extent::Partial { unaffected },
        }
    }

    fn describe_nodes(&self, nodes: &[&Member], extent: Extent) -> String {
        let names = format_names(&node_ids(nodes));
        match extent {
            Extent::All => "all load balancers".to_owned(),
            Extent::Partial { unaffected } if unaffected + nodes.len() == self.balancers.len() => {
                format!("{names} only")
            }
            Extent::PossiblyAll | Extent::Partial { .. } => format!("{names} and possibly others"),
        }
    }

    /// Reports the failed servers of a backend that still has a server up on every node.
    fn failed_servers_problem(&self, snapshot: &HealthSnapshot<'_>) -> Problem {
        let name = self.name;
        let nodes: Vec<_> = self.reports.iter().map(|(member, _)| *member).collect();
        let failures = || self.reports.iter().map(|(_, failure)| *failure);
        let down_servers = self
            .reports
            .first()
            .map(|(_, failure)| format_names(&failure.down))
            .unwrap_or_default();
        // If at least half of the nodes see the servers as up, the problem ID points at the other nodes (`lb-differs`)
        // rather than at the servers (`server-down`).
        let extent = self.extent(&nodes, DegradedBackend::lacks_servers);
        let (problem_id, location) = match extent {
            Extent::Partial { unaffected } if unaffected * 2 >= self.balancers.len() => {
                ("lb-differs", self.describe_nodes(&nodes, extent))
            }
            Extent::Partial { .. } => ("server-down", format_names(&node_ids(&nodes))),
            Extent::All | Extent::PossiblyAll => {
                ("server-down", self.describe_nodes(&nodes, extent))
            }
        };
        let fewest_up = failures()
            .map(|failure| (failure.up, failure.expected))
            .min();
        let (up, expected) = fewest_up.unwrap_or_default();
        let condition = match self.reports.first().map(|(_, failure)| failure.down.len()) {
            Some(2..) => format!("{down_servers} of {name} are DOWN"),
            Some(1) => format!("{down_servers} of {name} is DOWN"),
            _ => format!("{name} has too few servers"),
        };
        let symptom = format!("{condition} on {location} ({up} of {expected} up)");
        let base = Problem {
            nodes: node_ids(&nodes),
            remedy: format!("hafleet server list {name}"),
            ..problem(problem_id, Level::Warning, symptom)
        };
        self.with_cause(snapshot, base, &failures().collect::<Vec<_>>())
    }

    /// Completes the problem `base`. Its `cause` gets the health check result and the timing of the [`FailureOrigin`].
    /// If the problem is critical, the cause also lists the overrides that keep servers out of service, and the origin's
    /// remedy replaces the remedy in `base`.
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
        if base.level == Level::Critical {
            for description in describe_overrides(snapshot, self.name) {
                cause = format!("{cause}. {description}");
            }
        }
        let mut remedy = base.remedy.clone();
        let origin =
            since_ms.and_then(|since_ms| self.origin(snapshot, &base.nodes, failures, since_ms));
        if let Some(origin) = origin {
            cause = format!("{cause}. Started {}", origin.timing);
            if base.level == Level::Critical
                && let Some(command) = origin.remedy
            {
                // Servers also crash shortly after an unrelated change.
                if first_with_cause.is_some() && command.starts_with("hafleet rollback") {
                    cause += &server_list_advice(self.name);
                }
                remedy = command;
            }
        }
        Problem {
            subject: self.name.to_owned(),
            since: since_ms.and_then(timestamp_from_ms),
            cause,
            remedy,
            ..base
        }
    }

    /// Returns the rollout or spec change that probably caused `failures`, which began on `nodes` at `since_ms`.
    fn origin(
        &self,
        snapshot: &HealthSnapshot<'_>,
        nodes: &[String],
        failures: &[&DegradedBackend],
        since_ms: i64,
    ) -> Option<FailureOrigin> {
        if self.began_on_canaries_only(snapshot, nodes, since_ms) {
            return Some(FailureOrigin {
                timing: "during a canary rollout".to_owned(),
                remedy: Some("hafleet rollout".to_owned()),
            });
        }
        let BackendChange { header, part } = (snapshot.find_change)(self.name, since_ms)?;
        let delay_ms = since_ms.saturating_sub(header.written_at_ms);
        let is_overridden = |failure: &&DegradedBackend| {
            is_caused_by_override(snapshot, failure, header.written_at_ms)
        };
        if delay_ms >= ATTRIBUTION_WINDOW_MS || failures.iter().all(is_overridden) {
            return None;
        }
        let part = part.as_ref().map(PartId::as_str);
        let is_held = snapshot
            .overrides
            .watches
            .is_revert_held(header.id.revision);
        let rollback = header.parent.filter(|_| !is_held).map(|parent| {
            rollback_command(parent.revision, part)
                + header.feed_file().map_or("", |_| " --include-feeds")
        });
        Some(FailureOrigin {
            timing: format!(
                "{} after spec {}",
                format_duration_ms(delay_ms),
                header.id.revision
            ),
            remedy: rollback.map(|command| format!("{command} --wait 30s")),
        })
    }

    /// Returns whether all `nodes` were canaries at `since_ms`, when the failure began. Checks the current rollout, and
    /// also the last rollout that was rolled back. After a rollback, servers stay down until they pass a health check.
    fn began_on_canaries_only(
        &self,
        snapshot: &HealthSnapshot<'_>,
        nodes: &[String],
        since_ms: i64,
    ) -> bool {
        let began_during = |canaries: &BTreeSet<NodeId>, start_ms: i64, end_ms: i64| {
            let period = start_ms.saturating_sub(MAX_CLOCK_SKEW_MS)
                ..=end_ms.saturating_add(MAX_CLOCK_SKEW_MS);
            let is_canary = |node: &String| canaries.iter().any(|id| id.as_str() == node);
            // If the leader suspects a regression, it suspends the rollout by emptying the list of canaries. In that
            // case, assume that `nodes` were the canaries, unless every load balancer is affected.
            let are_canaries = match canaries.is_empty() {
                true => nodes.len() < self.balancers.len(),
                false => nodes.iter().all(is_canary),
            };
            are_canaries && period.contains(&since_ms)
        };
        if let Some(spec) = snapshot.spec
            && let Some(rollout) = snapshot.overrides.rollout_for(spec.id.digest)
            && began_during(&rollout.nodes, rollout.provenance.since_ms, i64::MAX)
        {
            return true;
        }
        let Some(rollback) = &snapshot.overrides.rollback else {
            return false;
        };
        began_during(
            &rollback.nodes,
            rollback.provenance.since_ms,
            rollback.at_ms,
        )
    }
}

fn takes_out_of_service(server: &ServerOverride) -> bool {
    matches!(server.state, Some(AdminState::Drain | AdminState::Maint)) || server.weight == Some(0)
}

/// Describes who took servers of `backend` out of service and why, newest first, as in "By ada: new disks (s1, s2)".
fn describe_overrides(snapshot: &HealthSnapshot<'_>, backend: &str) -> Vec<String> {
    let mut groups: BTreeMap<String, (i64, Vec<String>)> = BTreeMap::new();
    for (path, server) in &snapshot.overrides.servers {
        if path.backend == backend && takes_out_of_service(server) {
            let (newest_ms, names) = groups
                .entry(format_provenance(&server.provenance))
                .or_default();
            *newest_ms = server.provenance.since_ms.max(*newest_ms);
            names.push(path.server.clone());
        }
    }
    let mut groups = Vec::from_iter(groups);
    groups.sort_by_key(|(_, (newest_ms, _))| Reverse(*newest_ms));
    let listed = groups.into_iter().take(MAX_LISTED_OVERRIDES);
    listed
        .map(|(provenance, (_, names))| format!("{provenance} ({})", format_names(&names)))
        .collect()
}

/// Returns whether `failure` is an outage that is due to an override, rather than to the spec change at
/// `changed_at_ms`. The override must be newer than that change, and must take one of the backend's servers out of
/// service.
fn is_caused_by_override(
    snapshot: &HealthSnapshot<'_>,
    failure: &DegradedBackend,
    changed_at_ms: i64,
) -> bool {
    // A non-empty `failure.cause` means that health checks have failed. In that case, an override that was set after
    // the outage began is only a reaction to the outage, and is ignored.
    let latest_override_ms = match failure.cause.is_empty() {
        true => i64::MAX,
        false => failure.since_ms.saturating_add(MAX_CLOCK_SKEW_MS),
    };
    let mut servers = snapshot.overrides.servers.iter();
    failure.is_down
        && servers.any(|(path, server)| {
            path.backend == failure.backend
                && takes_out_of_service(server)
                && (changed_at_ms..=latest_override_ms).contains(&server.provenance.since_ms)
        })
}
