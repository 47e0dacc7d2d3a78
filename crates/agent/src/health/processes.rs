//! HAProxies that do not serve, or not what they should.

use hafleet_cluster::Member;
use hafleet_model::report::{ApplyState, DataPlane, DataPlaneHealth, NodeReport, Standstill};
use hafleet_query::{Level, Problem};

use super::problems::{Scene, at, ids, named, problem, short, span};

/// A node may take so long to a new spec.
const BEHIND_MS: i64 = 60_000;
/// So many old processes are more than a few slow clients.
const MANY_OLD: u32 = 5;

/// That the HAProxy of `report` does not serve, and what helps. A process that runs is in the way of another.
fn down(report: &NodeReport, level: Level) -> Problem {
    let id = &report.id;
    let (pid, standstill) = (report.data_plane.pid, report.data_plane.standstill);
    let (cause, next) = match (pid.zip(standstill), &report.apply) {
        (Some((pid, Standstill::Stopped)), _) => (
            format!("Process {pid} is suspended (SIGSTOP); SIGCONT resumes it"),
            format!("`kill -CONT {pid}` on the node"),
        ),
        (Some((pid, Standstill::Silent)), _) => (
            format!("Process {pid} is unresponsive. The agent starts a new process once it exits"),
            format!("`kill -KILL {pid}` on the node"),
        ),
        (Some((pid, Standstill::Other)), _) => (
            format!("Process {pid} no longer listens on all of its ports"),
            format!("hafleet node reload {id}"),
        ),
        (None, ApplyState::Failed { error, .. }) => {
            (short(error), format!("hafleet node show {id}"))
        }
        (None, _) => (
            "If HAProxy has exited, the agent restarts it".to_owned(),
            format!("hafleet node show {id}"),
        ),
    };
    Problem {
        cause,
        next,
        ..problem(
            "haproxy-down",
            level,
            format!("HAProxy on {id} is not serving"),
        )
    }
}

fn ends(report: &NodeReport, level: Level) -> Option<Problem> {
    let ends = report.data_plane.ends.as_ref()?;
    let how = match ends.how.as_str() {
        "" => String::new(),
        how => format!("Last exit: {}. ", short(how)),
    };
    Some(Problem {
        since: at(ends.since_ms),
        cause: format!("{how}Each exit drops client connections"),
        next: "`journalctl` on the node".to_owned(),
        ..problem(
            "haproxy-ends",
            level,
            format!(
                "HAProxy on {} has exited {} times within an hour",
                report.id, ends.count
            ),
        )
    })
}

/// That an old program serves on after an upgrade, on some of the nodes of `reports`.
pub(crate) fn outdated<'a>(reports: impl Iterator<Item = &'a NodeReport>) -> Option<Problem> {
    let old = reports.filter_map(|report| {
        let DataPlane {
            version, installed, ..
        } = &report.data_plane;
        Some((report, version.as_ref()?, installed.as_ref()?))
    });
    let old: Vec<_> = old.collect();
    let (_, runs, installed) = old.first()?;
    let nodes: Vec<_> = old.iter().map(|(old, ..)| old.id.to_string()).collect();
    let run = if nodes.len() == 1 { "runs" } else { "run" };
    let sentence = format!("{} {run} an older HAProxy than the installed version", named(&nodes));
    Some(Problem {
        cause: format!("{runs} is running, but {installed} is installed"),
        next: format!("hafleet node reload {}", nodes.join(" ")),
        nodes,
        ..problem("haproxy-outdated", Level::Warning, sentence)
    })
}

impl Scene<'_> {
    /// HAProxies that do not serve, or not what they should.
    pub(super) fn load_balancers(&self) -> Vec<Problem> {
        let mut problems = Vec::new();
        let all: Vec<_> = self.balancers().collect();
        let is_out = |member: &&&Member| {
            self.is_drained(&member.report)
                || member.report.data_plane.health == DataPlaneHealth::Down
        };
        let is_drained = all.iter().any(|member| self.is_drained(&member.report));
        if !all.is_empty() && is_drained && all.iter().filter(is_out).count() == all.len() {
            let node = all.iter().find(|member| self.is_drained(&member.report));
            let node = node.map(|member| member.report.id.to_string());
            let sentence = "All load balancers are drained or down".to_owned();
            problems.push(Problem {
                nodes: ids(&all),
                cause: "DNS records are never emptied, so clients still connect to the last published nodes"
                    .to_owned(),
                next: format!("hafleet node undrain {}", node.unwrap_or_default()),
                ..problem("none-in-service", Level::Warning, sentence)
            });
        }
        for member in &all {
            let report = &member.report;
            let id = &report.id;
            let about = |problem: Problem| Problem {
                nodes: vec![id.to_string()],
                ..problem
            };
            // While it takes no new clients, few notice.
            let level = match self.is_drained(report) {
                true => Level::Warning,
                false => Level::Critical,
            };
            problems.extend(ends(report, level).map(about));
            if report.data_plane.health == DataPlaneHealth::Down {
                problems.push(about(down(report, level)));
                continue;
            }
            problems.extend(self.behind(report).map(about));
            if report.data_plane.old_processes >= MANY_OLD {
                let sentence = format!(
                    "{} old HAProxy processes on {id} still serve clients",
                    report.data_plane.old_processes
                );
                problems.push(about(Problem {
                    cause: "Each holds connections from before a reload, and uses memory"
                        .to_owned(),
                    next: format!("hafleet node show {id}"),
                    ..problem("old-processes", Level::Warning, sentence)
                }));
            }
        }
        problems.extend(outdated(all.iter().map(|member| &*member.report)));
        Problem::merge(problems)
    }

    /// That a node does not run the newest spec.
    fn behind(&self, report: &NodeReport) -> Option<Problem> {
        let id = &report.id;
        let has_refused = matches!(report.apply, ApplyState::Failed { .. });
        let own = report.own_configuration.as_ref();
        if let Some(own) = own.filter(|_| report.tries.is_some() && !has_refused) {
            // That it tries another spec is told once for all nodes that do.
            let error = own.error.as_ref()?;
            return Some(Problem {
                cause: short(error),
                next: "hafleet rollout abort".to_owned(),
                ..problem(
                    "spec-refused",
                    Level::Warning,
                    format!("{id} failed to apply the canary spec"),
                )
            });
        }
        if let Some(own) = own.filter(|_| report.tries.is_none()) {
            let sentence = format!("{id} runs a local configuration instead of the fleet's spec");
            let (level, error) = match &own.error {
                Some(error) => (
                    Level::Warning,
                    format!(". HAProxy rejected it: {}", short(error)),
                ),
                None => (Level::Information, String::new()),
            };
            return Some(Problem {
                since: at(own.since_ms),
                cause: format!("By {}{error}", own.author),
                next: format!("hafleet node follow-fleet {id}"),
                ..problem("own-configuration", level, sentence)
            });
        }
        let newest = self.spec?.stamp.revision;
        if let ApplyState::Failed {
            revision,
            error,
            running,
        } = &report.apply
        {
            let (still, next) = match running {
                Some(running) if running != revision => (
                    format!(" and still runs {running}"),
                    format!("fix the cause, or run `hafleet rollback {running}`"),
                ),
                _ => (String::new(), format!("hafleet node show {id}")),
            };
            return Some(Problem {
                cause: short(error),
                next,
                ..problem(
                    "spec-refused",
                    Level::Warning,
                    format!("{id} failed to apply spec {revision}{still}"),
                )
            });
        }
        if let Some(error) = &report.endpoints.error {
            return Some(Problem {
                cause: short(error),
                next: format!("hafleet node show {id}"),
                ..problem(
                    "node-behind",
                    Level::Warning,
                    format!("{id} cannot update its server list"),
                )
            });
        }
        let written = self.spec?.written_at_ms;
        let age = self.now_ms.saturating_sub(written);
        let running = report.apply.running();
        (running != Some(newest) && age > BEHIND_MS).then(|| {
            let runs = running.map_or("runs no spec".to_owned(), |running| {
                format!("still runs spec {running}")
            });
            Problem {
                since: at(written),
                next: format!("hafleet node show {id}"),
                ..problem(
                    "node-behind",
                    Level::Warning,
                    format!("{id} {runs}; {newest} is {} old", span(age)),
                )
            }
        })
    }
}
