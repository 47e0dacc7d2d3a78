//! Problems with HAProxy processes that are down, outdated or running an old spec.

use hafleet_cluster::Member;
use hafleet_model::report::{ApplyState, DataPlane, DataPlaneHealth, NodeReport, StallReason};
use hafleet_query::{Level, Problem};

use super::problems::{
    HealthSnapshot, format_duration_ms, format_names, node_ids, problem, timestamp_from_ms,
    truncate_text,
};

/// The time that a node has to apply a new spec before it is reported as lagging.
const MAX_APPLY_LAG_MS: i64 = 60_000;
/// Warn once this many old processes, left from reloads, are draining. A few slow clients can explain fewer.
const OLD_PROCESS_THRESHOLD: u32 = 5;

/// Reports that HAProxy is not serving. The agent cannot replace a suspended or hung process, so an operator must act.
fn haproxy_down_problem(report: &NodeReport, level: Level) -> Problem {
    let id = &report.id;
    let (pid, stall_reason) = (report.data_plane.pid, report.data_plane.standstill);
    let (cause, next_step) = match (pid.zip(stall_reason), &report.apply) {
        (Some((pid, StallReason::Stopped)), _) => (
            format!("Process {pid} is suspended (SIGSTOP); SIGCONT resumes it"),
            format!("`kill -CONT {pid}` on the node"),
        ),
        (Some((pid, StallReason::Silent)), _) => (
            format!("Process {pid} is unresponsive. The agent starts a new process once it exits"),
            format!("`kill -KILL {pid}` on the node"),
        ),
        (Some((pid, StallReason::Other)), _) => (
            format!("Process {pid} no longer listens on all of its ports"),
            format!("hafleet node reload {id}"),
        ),
        (None, ApplyState::Failed { error, .. }) => {
            (truncate_text(error), format!("hafleet node show {id}"))
        }
        (None, _) => (
            "If HAProxy has exited, the agent restarts it".to_owned(),
            format!("hafleet node show {id}"),
        ),
    };
    Problem {
        cause,
        next: next_step,
        ..problem(
            "haproxy-down",
            level,
            format!("HAProxy on {id} is not serving"),
        )
    }
}

/// Reports a crash loop. In the node's report, `ends` describes the recent exits, and `how` is the last exit status.
fn repeated_exits_problem(report: &NodeReport, level: Level) -> Option<Problem> {
    let exits = report.data_plane.ends.as_ref()?;
    let last_exit = match exits.how.as_str() {
        "" => String::new(),
        status => format!("Last exit: {}. ", truncate_text(status)),
    };
    Some(Problem {
        since: timestamp_from_ms(exits.since_ms),
        cause: format!("{last_exit}Each exit drops client connections"),
        next: "`journalctl` on the node".to_owned(),
        ..problem(
            "haproxy-ends",
            level,
            format!(
                "HAProxy on {} has exited {} times within an hour",
                report.id, exits.count
            ),
        )
    })
}

/// Reports the nodes that still run the old HAProxy binary after a package upgrade.
pub(crate) fn outdated_haproxy_problem<'a>(
    reports: impl Iterator<Item = &'a NodeReport>,
) -> Option<Problem> {
    // `installed` is set only if it differs from the running version.
    let outdated = reports.filter_map(|report| {
        let DataPlane {
            version, installed, ..
        } = &report.data_plane;
        Some((report, version.as_ref()?, installed.as_ref()?))
    });
    let outdated: Vec<_> = outdated.collect();
    let (_, running, installed) = outdated.first()?;
    let nodes: Vec<_> = outdated
        .iter()
        .map(|(report, ..)| report.id.to_string())
        .collect();
    let verb = if nodes.len() == 1 { "runs" } else { "run" };
    let sentence = format!(
        "{} {verb} an older HAProxy than the installed version",
        format_names(&nodes)
    );
    Some(Problem {
        cause: format!("{running} is running, but {installed} is installed"),
        next: format!("hafleet node reload {}", nodes.join(" ")),
        nodes,
        ..problem("haproxy-outdated", Level::Warning, sentence)
    })
}

impl HealthSnapshot<'_> {
    /// Reports a fleet in which drains leave no load balancer in service, then the HAProxy problems of each node.
    pub(super) fn haproxy_problems(&self) -> Vec<Problem> {
        let mut problems = Vec::new();
        let balancers: Vec<_> = self.live_balancers().collect();
        let is_out_of_service = |member: &&&Member| {
            self.is_drained(&member.report)
                || member.report.data_plane.health == DataPlaneHealth::Down
        };
        let is_any_drained = balancers
            .iter()
            .any(|member| self.is_drained(&member.report));
        if !balancers.is_empty()
            && is_any_drained
            && balancers.iter().filter(is_out_of_service).count() == balancers.len()
        {
            let node = balancers
                .iter()
                .find(|member| self.is_drained(&member.report));
            let node = node.map(|member| member.report.id.to_string());
            let sentence = "All load balancers are drained or down".to_owned();
            problems.push(Problem {
                nodes: node_ids(&balancers),
                cause: "DNS records are never emptied, so clients still connect to the last published nodes"
                    .to_owned(),
                next: format!("hafleet node undrain {}", node.unwrap_or_default()),
                ..problem("none-in-service", Level::Warning, sentence)
            });
        }
        for member in &balancers {
            let report = &member.report;
            let id = &report.id;
            let on_node = |problem: Problem| Problem {
                nodes: vec![id.to_string()],
                ..problem
            };
            // A drained node gets no new clients, so few clients are affected.
            let level = match self.is_drained(report) {
                true => Level::Warning,
                false => Level::Critical,
            };
            problems.extend(repeated_exits_problem(report, level).map(on_node));
            if report.data_plane.health == DataPlaneHealth::Down {
                problems.push(on_node(haproxy_down_problem(report, level)));
                continue;
            }
            problems.extend(self.stale_config_problem(report).map(on_node));
            if report.data_plane.old_processes >= OLD_PROCESS_THRESHOLD {
                let sentence = format!(
                    "{} old HAProxy processes on {id} still serve clients",
                    report.data_plane.old_processes
                );
                problems.push(on_node(Problem {
                    cause: "Each holds connections from before a reload, and uses memory"
                        .to_owned(),
                    next: format!("hafleet node show {id}"),
                    ..problem("old-processes", Level::Warning, sentence)
                }));
            }
        }
        problems.extend(outdated_haproxy_problem(
            balancers.iter().map(|member| &*member.report),
        ));
        Problem::merge(problems)
    }

    /// Reports a node that does not run the latest spec or server list. Only the first applicable cause is reported.
    fn stale_config_problem(&self, report: &NodeReport) -> Option<Problem> {
        let id = &report.id;
        let has_failed = matches!(report.apply, ApplyState::Failed { .. });
        // `own_configuration` is a user's local configuration or, on a canary (`tries` is set), the candidate spec.
        let local_config = report.own_configuration.as_ref();
        if let Some(local_config) = local_config.filter(|_| report.tries.is_some() && !has_failed) {
            // The `rollout` problem covers healthy canaries, so only a failure is reported here.
            let error = local_config.error.as_ref()?;
            return Some(Problem {
                cause: truncate_text(error),
                next: "hafleet rollout abort".to_owned(),
                ..problem(
                    "spec-refused",
                    Level::Warning,
                    format!("{id} failed to apply the canary spec"),
                )
            });
        }
        if let Some(local_config) = local_config.filter(|_| report.tries.is_none()) {
            let sentence = format!("{id} runs a local configuration instead of the fleet's spec");
            let (level, error) = match &local_config.error {
                Some(error) => (
                    Level::Warning,
                    format!(". HAProxy rejected it: {}", truncate_text(error)),
                ),
                None => (Level::Information, String::new()),
            };
            return Some(Problem {
                since: timestamp_from_ms(local_config.since_ms),
                cause: format!("By {}{error}", local_config.author),
                next: format!("hafleet node follow-fleet {id}"),
                ..problem("own-configuration", level, sentence)
            });
        }
        let newest_revision = self.spec?.stamp.revision;
        if let ApplyState::Failed {
            revision,
            error,
            running,
        } = &report.apply
        {
            let (suffix, next_step) = match running {
                Some(running) if running != revision => (
                    format!(" and still runs {running}"),
                    format!("fix the cause, or run `hafleet rollback {running}`"),
                ),
                _ => (String::new(), format!("hafleet node show {id}")),
            };
            return Some(Problem {
                cause: truncate_text(error),
                next: next_step,
                ..problem(
                    "spec-refused",
                    Level::Warning,
                    format!("{id} failed to apply spec {revision}{suffix}"),
                )
            });
        }
        if let Some(error) = &report.endpoints.error {
            return Some(Problem {
                cause: truncate_text(error),
                next: format!("hafleet node show {id}"),
                ..problem(
                    "node-behind",
                    Level::Warning,
                    format!("{id} cannot update its server list"),
                )
            });
        }
        let written_at_ms = self.spec?.written_at_ms;
        let spec_age_ms = self.now_ms.saturating_sub(written_at_ms);
        let running = report.apply.running();
        (running != Some(newest_revision) && spec_age_ms > MAX_APPLY_LAG_MS).then(|| {
            let state = running.map_or("runs no spec".to_owned(), |running| {
                format!("still runs spec {running}")
            });
            Problem {
                since: timestamp_from_ms(written_at_ms),
                next: format!("hafleet node show {id}"),
                ..problem(
                    "node-behind",
                    Level::Warning,
                    format!(
                        "{id} {state}; {newest_revision} is {} old",
                        format_duration_ms(spec_age_ms)
                    ),
                )
            }
        })
    }
}
