//! What `--wait` waits for after a write that reaches all nodes at once.

use std::collections::BTreeSet;
use std::time::Duration;

use hafleet_api::v1::{self, apply_status, node_status};
use hafleet_model::Revision;
use hafleet_model::spec::{self, Backend, Spec};
use tokio::time::{Instant, timeout_at};
use tokio_stream::StreamExt as _;

use super::rollout::waves;
use super::verdict;
use crate::client::{Client, answer};
use crate::failure::{Exit, Failure};
use crate::options::WriteArgs;
use crate::print;
use crate::progress::Progress;

/// How long a check that does not answer may take beyond its interval, and the agents to report what it says.
const REPORTING: Duration = Duration::from_secs(2);
/// How long servers are watched whose checks are not known here: those of a whole haproxy.cfg or a template. HAProxy's own
/// defaults take six seconds.
const UNKNOWN_CHECKS: Duration = Duration::from_secs(8);

/// How long `--explain` waits for all nodes where `--wait` does not say it.
const EXPLAINED: Duration = Duration::from_secs(60);

/// A write that is about to be made, and to be watched.
pub(crate) struct Following {
    limit: Duration,
    /// The backends that had no server up before it.
    down_before: BTreeSet<String>,
    /// The newest revision before the write. Empty if there was none.
    pub(super) seen_revision: String,
}

impl Following {
    /// Notes how the backends are, if the write is to be watched.
    pub(crate) async fn prepare(
        client: &mut Client,
        write: &WriteArgs,
    ) -> Result<Option<Self>, Failure> {
        let Some(limit) = write.wait.or(write.explain.then_some(EXPLAINED)) else {
            return Ok(None);
        };
        let request = client.request(v1::GetStatusRequest {});
        let status = answer(client.admin.get_status(request).await)?;
        Ok(Some(Self {
            limit,
            down_before: down(&status)
                .map(|problem| problem.subject.clone())
                .collect(),
            seen_revision: status.spec.map(|spec| spec.revision).unwrap_or_default(),
        }))
    }

    /// Waits until every live node runs what was written, then for the health checks of the changed backends, and then for the traffic
    /// analysis if `write` or the fleet acts on it.
    pub(crate) async fn watch(
        &self,
        client: &mut Client,
        written: &v1::WriteSpecResponse,
        write: &WriteArgs,
    ) -> Result<(), Failure> {
        let info = written.revision.clone().unwrap_or_default();
        let revision = info.revision.parse().map_err(anyhow::Error::from)?;
        let deadline = Instant::now() + self.limit;
        wait(client, revision, self.limit).await?;
        if written.unchanged && !write.require_pass {
            return Ok(());
        }
        if !written.unchanged {
            let touched = touched(client, &info).await?;
            self.see(client, &touched, revision, deadline).await?;
        }
        let analysis = match waves::wait_for_guard(client, &info, deadline).await? {
            Some(analysis) => analysis,
            None if write.rollback_on_failure || write.require_pass => {
                verdict::wait(client, revision, &write.accept, deadline).await
            }
            None => return Ok(()),
        };
        verdict::report(&analysis, write)
    }

    async fn see(
        &self,
        client: &mut Client,
        touched: &Touched,
        revision: Revision,
        deadline: Instant,
    ) -> Result<(), Failure> {
        let until = (Instant::now() + touched.watch).min(deadline);
        let left = until.saturating_duration_since(Instant::now());
        if left.is_zero() {
            return Ok(());
        }
        let words = format!("watching the health checks for {} s", left.as_secs().max(1));
        let progress = Progress::begin(words);
        let request = client.request_within(v1::WatchStatusRequest {}, left + REPORTING);
        let mut changes = answer(client.admin.watch_status(request).await)?;
        let (mut until, mut lost) = (until, None);
        while let Ok(Some(Ok(status))) = timeout_at(until, changes.next()).await {
            let found = down(&status).find(|problem| {
                let is_old = self.down_before.contains(&problem.subject);
                !is_old && !touched.new.contains(&problem.subject)
            });
            // The first load balancer that says so is seldom the only one.
            if found.is_some() && lost.is_none() {
                until = Instant::now() + REPORTING;
            }
            lost = found.cloned();
        }
        let Some(lost) = lost else {
            if Instant::now() < until {
                let message = format!(
                    "{revision} is applied, but the connection to the agent closed while watching the health checks; see `hafleet status`"
                );
                return Err(Failure::new(Exit::Unreachable, message));
            }
            progress.end("no backend went down");
            return Ok(());
        };
        drop(progress);
        let message = format!(
            "{revision} is applied, but {}; the backend was up before the change\n{}",
            lost.sentence, lost.cause
        );
        Err(Failure::new(Exit::Failed, message))
    }
}

/// The backends of which no server takes requests, on all load balancers or on some.
fn down(status: &v1::FleetStatus) -> impl Iterator<Item = &v1::Problem> {
    let problems = status.problems.iter();
    problems.filter(|problem| problem.id.starts_with("backend-down"))
}

/// What a change of the spec does to its backends.
#[derive(Debug, Default, PartialEq, Eq)]
struct Touched {
    /// How long their checks take to take a server down.
    watch: Duration,
    /// Those that were not there before: that they have no server up is no loss.
    new: BTreeSet<String>,
}

async fn touched(client: &mut Client, info: &v1::RevisionInfo) -> Result<Touched, Failure> {
    let after = text(client, &info.revision).await?;
    let before = match info.parent.as_str() {
        "" => None,
        parent => text(client, parent).await.ok(),
    };
    let read = |text: &str| spec::load(text).ok().map(|loaded| loaded.spec);
    let after = read(&after);
    Ok(match (after, before.as_deref().and_then(read)) {
        (Some(after), before) => difference(before.as_ref(), &after),
        // The agents read it, and this command is of another version.
        (None, _) => Touched {
            watch: UNKNOWN_CHECKS,
            ..Touched::default()
        },
    })
}

/// The text of `revision`, or of the newest.
pub(crate) async fn text(client: &mut Client, revision: &str) -> Result<String, Failure> {
    let request = client.request(v1::GetSpecRequest {
        revision: revision.to_owned(),
    });
    Ok(answer(client.admin.get_spec(request).await)?.spec)
}

fn difference(before: Option<&Spec>, after: &Spec) -> Touched {
    let whole = |spec: &Spec| {
        let text = [&spec.haproxy_cfg, &spec.template, &spec.raw];
        text.map(Clone::clone)
    };
    let is_whole = whole(after).iter().any(Option::is_some);
    let is_other = before.is_none_or(|before| whole(before) != whole(after));
    let mut touched = Touched::default();
    if is_whole && is_other {
        touched.watch = UNKNOWN_CHECKS;
    }
    for backend in &after.backends {
        let old =
            before.and_then(|before| before.backends.iter().find(|old| old.name == backend.name));
        match old {
            None => {
                touched.new.insert(backend.name.clone());
            }
            Some(old) if reaches_others(old, backend) => {
                touched.watch = touched.watch.max(time_to_fall(backend));
            }
            Some(_) => {}
        }
    }
    touched
}

/// Whether `new` asks servers that `old` did not, or asks them otherwise.
fn reaches_others(old: &Backend, new: &Backend) -> bool {
    (&old.servers, &old.sources, &old.health_check, &old.mode)
        != (&new.servers, &new.sources, &new.health_check, &new.mode)
}

fn time_to_fall(backend: &Backend) -> Duration {
    // That there is none at all is seen at once.
    let empty = match backend.servers.is_empty() {
        true => REPORTING,
        false => Duration::ZERO,
    };
    let check = backend.health_check.as_ref();
    check.map_or(empty, |check| {
        check.interval.duration() * u32::from(check.fall) + REPORTING
    })
}

/// How the nodes stand to a revision.
struct Tally {
    running: usize,
    /// They have a configuration of their own.
    apart: Vec<String>,
    /// They try another spec.
    trying: Vec<String>,
    waiting: Vec<String>,
    refused: Vec<String>,
}

impl Tally {
    /// Counts the live nodes of `status`. A node that runs a later revision has passed this one.
    fn of(status: &v1::FleetStatus, revision: Revision) -> Self {
        let mut tally = Self {
            running: 0,
            apart: Vec::new(),
            trying: Vec::new(),
            waiting: Vec::new(),
            refused: Vec::new(),
        };
        for node in status
            .nodes
            .iter()
            .filter(|node| node.liveness() == node_status::Liveness::Live && !node.witness)
        {
            if !node.tries.is_empty() {
                tally.trying.push(node.id.clone());
                continue;
            }
            if node.own_configuration.is_some() {
                tally.apart.push(node.id.clone());
                continue;
            }
            let apply = node.apply.clone().unwrap_or_default();
            let has_reached = |text: &str| {
                text.parse::<Revision>()
                    .is_ok_and(|reached| reached >= revision)
            };
            let is_failed = apply.state() == apply_status::State::Failed;
            if has_reached(&apply.running_revision) {
                tally.running += 1;
            } else if is_failed && has_reached(&apply.revision) {
                tally.refused.push(format!("{}: {}", node.id, apply.error));
            } else {
                tally.waiting.push(node.id.clone());
            }
        }
        tally
    }
}

/// Waits until every live node runs the newest revision.
pub(super) async fn everywhere(client: &mut Client, limit: Duration) -> Result<(), Failure> {
    let request = client.request(v1::GetSpecRequest::default());
    let newest = answer(client.admin.get_spec(request).await)?;
    let revision = newest.revision.unwrap_or_default().revision;
    let revision = revision.parse().map_err(anyhow::Error::from)?;
    wait(client, revision, limit.max(REPORTING)).await
}

async fn wait(client: &mut Client, revision: Revision, limit: Duration) -> Result<(), Failure> {
    let mut progress = Progress::begin(format!("waiting for every live node to apply {revision}"));
    let request = client.request_within(v1::WatchStatusRequest {}, limit);
    let mut changes = answer(client.admin.watch_status(request).await)?;
    let deadline = tokio::time::Instant::now() + limit;
    let mut last = None;
    loop {
        match tokio::time::timeout_at(deadline, changes.next()).await {
            Ok(Some(Ok(status))) => {
                let tally = Tally::of(&status, revision);
                if tally.waiting.is_empty() {
                    return verdict(progress, &tally, revision);
                }
                progress.update(format!(
                    "{revision}: applied on {} nodes, waiting for {}",
                    tally.running,
                    tally.waiting.join(", ")
                ));
                last = Some(tally);
            }
            Ok(Some(Err(status))) if status.code() != tonic::Code::DeadlineExceeded => {
                return Err(status.into());
            }
            Ok(Some(Err(_)) | None) | Err(_) => return Err(too_late(last, revision, limit)),
        }
    }
}

fn verdict(progress: Progress, tally: &Tally, revision: Revision) -> Result<(), Failure> {
    if tally.refused.is_empty() {
        progress.end(&format!("{revision} is applied on {} nodes", tally.running));
        if !tally.apart.is_empty() {
            print::note(&format!(
                "{}: running a local configuration instead of the fleet's spec; see `hafleet node list`",
                tally.apart.join(", ")
            ));
        }
        if !tally.trying.is_empty() {
            let names = tally.trying.join(", ");
            print::note(&format!(
                "{names}: running a canary spec; see `hafleet rollout`"
            ));
        }
        return Ok(());
    }
    drop(progress);
    let refused = tally.refused.join("\n");
    Err(Failure::new(
        Exit::Failed,
        format!("{revision} was stored, but rejected by\n{refused}"),
    ))
}

fn too_late(last: Option<Tally>, revision: Revision, limit: Duration) -> Failure {
    let waiting = last.map_or_else(|| "every node".to_owned(), |tally| tally.waiting.join(", "));
    let message =
        format!("{revision} is stored, but after {limit:?} it is still unconfirmed on {waiting}");
    Failure::new(Exit::Unreachable, message)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(backends: &str) -> Spec {
        spec::load(&format!("version: 1\nbackends: {backends}"))
            .unwrap()
            .spec
    }

    #[test]
    fn only_backends_whose_servers_or_checks_change_are_watched() {
        let backend = |port: u16, path: &str| {
            format!(
                "{{name: a, health_check: {{type: http, path: {path}, interval: 1s}}, servers: [{{name: s, address: 10.0.0.1, port: {port}}}]}}"
            )
        };
        let before = read(&format!("[{}]", backend(80, "/")));
        assert_eq!(difference(Some(&before), &before), Touched::default());
        let watched = |after: &str| difference(Some(&before), &read(after));
        let moved = watched(&format!("[{}]", backend(81, "/")));
        assert_eq!((moved.watch.as_secs(), moved.new.len()), (5, 0));
        assert_eq!(
            watched(&format!("[{}]", backend(80, "/up")))
                .watch
                .as_secs(),
            5
        );
        let new = watched(&format!("[{}, {{name: b}}]", backend(80, "/")));
        assert_eq!((new.watch, new.new.len()), (Duration::ZERO, 1));
    }
}
