//! Problems with HAProxy processes that are down, outdated or running an old spec.

use hafleet_cluster::Member;
use hafleet_model::report::{
    ApplyState, DataPlaneHealth, LocalConfiguration, NodeReport, StallReason,
};
use hafleet_model::{Header, NodeId};
use hafleet_query::{Level, Problem};
use hafleet_state::freshness::MAX_APPLY_LAG_MS;

use super::change_history::rollback_command;
use super::problems::{
    HealthSnapshot, format_duration_ms, format_names, node_ids, problem, timestamp_from_ms,
    truncate_text,
};

/// A node with this many old HAProxy processes gets a warning. A few are normal after reloads if some clients are slow.
const OLD_PROCESS_THRESHOLD: u32 = 5;

/// Reports that HAProxy is not serving. If its process is suspended or hung, the remedy is a signal, for cases in which
/// the agent does not kill the process.
fn haproxy_down_problem(report: &NodeReport, level: Level) -> Problem {
    let id = &report.id;
    let (pid, stall_reason) = (report.data_plane.pid, report.data_plane.stall_reason);
    let (cause, remedy) = match (pid.zip(stall_reason), &report.apply) {
        (Some((pid, StallReason::Stopped)), _) => (
            format!(
                "Process {pid} is suspended (SIGSTOP). Unless it resumes within `haproxy.hang_timeout`, the agent replaces it"
            ),
            format!("`kill -CONT {pid}` on the node"),
        ),
        (Some((pid, StallReason::Unresponsive)), _) => (
            format!(
                "Process {pid} is hung or overloaded. The agent replaces a hung process after `haproxy.hang_timeout`"
            ),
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
        remedy,
        ..problem(
            "haproxy-down",
            level,
            format!("HAProxy on {id} is not serving"),
        )
    }
}

fn crash_loop_problem(report: &NodeReport, level: Level) -> Option<Problem> {
    let exits = report.data_plane.crash_loop.as_ref()?;
    let last_exit = match exits.last_exit_status.as_str() {
        "" => String::new(),
        status => format!("Last exit: {}. ", truncate_text(status)),
    };
    Some(Problem {
        since: timestamp_from_ms(exits.since_ms),
        cause: format!("{last_exit}Each exit drops client connections"),
        remedy: "`journalctl` on the node".to_owned(),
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

/// Reports the nodes that still run the old HAProxy binary or an old library after a package upgrade.
pub(crate) fn outdated_haproxy_problem<'a>(
    reports: impl Iterator<Item = &'a NodeReport>,
) -> Option<Problem> {
    // `installed_version` is set only if it differs from the running version.
    let outdated = reports.filter_map(|report| {
        let haproxy = &report.data_plane;
        let cause = match haproxy
            .version
            .as_ref()
            .zip(haproxy.installed_version.as_ref())
        {
            Some((running, installed)) => {
                format!("{running} is running, but {installed} is installed")
            }
            None => format!(
                "{} was replaced after HAProxy started, so its fixes are not in effect",
                haproxy.replaced_file.as_ref()?
            ),
        };
        Some((report, cause))
    });
    let outdated: Vec<_> = outdated.collect();
    let (_, cause) = outdated.first()?;
    let nodes: Vec<_> = outdated
        .iter()
        .map(|(report, ..)| report.id.to_string())
        .collect();
    let verb = if nodes.len() == 1 { "runs" } else { "run" };
    let symptom = format!(
        "{} {verb} an older HAProxy or library than the installed version",
        format_names(&nodes)
    );
    Some(Problem {
        cause: cause.clone(),
        remedy: format!("hafleet node reload {}", nodes.join(" ")),
        nodes,
        ..problem("haproxy-outdated", Level::Warning, symptom)
    })
}

impl HealthSnapshot<'_> {
    pub(super) fn haproxy_problems(&self) -> Vec<Problem> {
        let mut problems = Vec::new();
        let balancers: Vec<_> = self.live_balancers().collect();
        problems.extend(self.none_in_service_problem(&balancers));
        for member in &balancers {
            let report = &member.report;
            let id = &report.id;
            let on_node = |problem: Problem| Problem {
                nodes: vec![id.to_string()],
                ..problem
            };
            // A failure on a drained node is only a warning, because that node gets no new clients.
            let level = match self.is_drained(report) {
                true => Level::Warning,
                false => Level::Critical,
            };
            problems.extend(crash_loop_problem(report, level).map(on_node));
            if report.data_plane.health == DataPlaneHealth::Down {
                problems.push(on_node(haproxy_down_problem(report, level)));
                continue;
            }
            problems.extend(self.stale_config_problem(report).map(on_node));
            if report.data_plane.old_processes >= OLD_PROCESS_THRESHOLD {
                let symptom = format!(
                    "{} old HAProxy processes on {id} still serve clients",
                    report.data_plane.old_processes
                );
                problems.push(on_node(Problem {
                    cause: "Each holds connections from before a reload, and uses memory"
                        .to_owned(),
                    remedy: format!("hafleet node show {id}"),
                    ..problem("old-processes", Level::Warning, symptom)
                }));
            }
        }
        problems.extend(outdated_haproxy_problem(
            balancers.iter().map(|member| &*member.report),
        ));
        Problem::merge(problems)
    }

    /// Warns if all `balancers` are drained or cannot serve, and at least one of them is drained.
    fn none_in_service_problem(&self, balancers: &[&Member]) -> Option<Problem> {
        let is_out_of_service =
            |member: &&Member| self.is_drained(&member.report) || member.report.cannot_serve();
        let drained = balancers
            .iter()
            .find(|member| self.is_drained(&member.report))?;
        if !balancers.iter().all(is_out_of_service) {
            return None;
        }
        let symptom = "All load balancers are drained or down".to_owned();
        Some(Problem {
            nodes: node_ids(balancers),
            cause: "DNS records are never emptied, so clients connect to a drained node that can serve, or else to the last published nodes"
                .to_owned(),
            remedy: format!("hafleet node undrain {}", drained.report.id),
            ..problem("none-in-service", Level::Warning, symptom)
        })
    }

    /// Reports a node that does not run the latest spec or server list. Only the first applicable cause is reported.
    fn stale_config_problem(&self, report: &NodeReport) -> Option<Problem> {
        let id = &report.id;
        // `local_config` is set if the node is meant to run something other than the fleet's spec. On a canary, that is
        // the rollout's candidate. On any other node, it is a configuration that a user has set.
        if let Some(local_config) = &report.local_config {
            if report.canary.is_none() {
                return Some(local_config_problem(id, local_config));
            }
            // If the canary has failed to apply the fleet's spec, `failed_spec_problem` below reports that instead.
            if !matches!(report.apply, ApplyState::Failed { .. }) {
                return failed_candidate_problem(id, local_config);
            }
        }
        let spec = self.spec?;
        if let Some(failed_spec) = failed_spec_problem(report, spec) {
            return Some(failed_spec);
        }
        if let Some(error) = &report.endpoints.error {
            return Some(Problem {
                cause: truncate_text(error),
                remedy: format!("hafleet node show {id}"),
                ..problem(
                    "node-behind",
                    Level::Warning,
                    format!("{id} cannot update its server list"),
                )
            });
        }
        self.lagging_node_problem(report)
    }

    fn lagging_node_problem(&self, report: &NodeReport) -> Option<Problem> {
        let (id, spec) = (&report.id, self.spec?);
        let (newest_revision, written_at_ms) = (spec.id.revision, spec.written_at_ms);
        let spec_age_ms = self.now_ms.saturating_sub(written_at_ms);
        let running = report.apply.running();
        if running == Some(newest_revision) || spec_age_ms <= MAX_APPLY_LAG_MS {
            return None;
        }
        let state = match (running, &report.apply) {
            (Some(running), _) => format!("still runs spec {running}"),
            (None, ApplyState::Applying { revision }) => format!("is applying spec {revision}"),
            (None, _) => "runs no spec".to_owned(),
        };
        Some(Problem {
            since: timestamp_from_ms(written_at_ms),
            remedy: format!("hafleet node show {id}"),
            ..problem(
                "node-behind",
                Level::Warning,
                format!(
                    "{id} {state}; {newest_revision} is {} old",
                    format_duration_ms(spec_age_ms)
                ),
            )
        })
    }
}

/// Reports a configuration that a user has set for this node alone.
fn local_config_problem(id: &NodeId, local_config: &LocalConfiguration) -> Problem {
    let symptom = format!("{id} runs a local configuration instead of the fleet's spec");
    let (level, error) = match &local_config.error {
        Some(error) => (
            Level::Warning,
            format!(". HAProxy rejected it: {}", truncate_text(error)),
        ),
        None => (Level::Information, String::new()),
    };
    Problem {
        since: timestamp_from_ms(local_config.since_ms),
        cause: format!("By {}{error}", local_config.author),
        remedy: format!("hafleet node follow-fleet {id}"),
        ..problem("own-configuration", level, symptom)
    }
}

fn failed_candidate_problem(id: &NodeId, candidate: &LocalConfiguration) -> Option<Problem> {
    // Report only a failure. Another problem, with the ID `rollout`, already shows that a rollout is in progress.
    let error = candidate.error.as_ref()?;
    Some(Problem {
        cause: truncate_text(error),
        remedy: "hafleet rollout abort".to_owned(),
        ..problem(
            "spec-refused",
            Level::Warning,
            format!("{id} failed to apply the canary spec"),
        )
    })
}

fn failed_spec_problem(report: &NodeReport, spec: &Header) -> Option<Problem> {
    let ApplyState::Failed {
        revision,
        error,
        running,
    } = &report.apply
    else {
        return None;
    };
    let id = &report.id;
    let (suffix, remedy) = match running {
        Some(running) if running != revision => (
            format!(" and still runs {running}"),
            format!(
                "fix the cause, or run `{}`",
                rollback_command(*running, spec.part())
            ),
        ),
        _ => (String::new(), format!("hafleet node show {id}")),
    };
    Some(Problem {
        cause: truncate_text(error),
        remedy,
        ..problem(
            "spec-refused",
            Level::Warning,
            format!("{id} failed to apply spec {revision}{suffix}"),
        )
    })
}
