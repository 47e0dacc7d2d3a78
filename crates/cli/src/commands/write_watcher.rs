//! Implements `--wait` for writes that reach all nodes at once, without a rollout.
//!
//! [`WriteWatcher::watch`] has three steps:
//! 1. It waits for every live node to apply the write.
//! 2. It watches the health checks for an *outage*: a backend without an available server.
//! 3. It waits for the *verdict*: the result of analysing the traffic after the write.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use hafleet_api::v1::traffic_analysis::Verdict;
use hafleet_api::v1::{self, apply_status, node_status};
use hafleet_model::Revision;
use hafleet_model::spec::{self, Backend, PartId, Spec};
use tokio::time::{Instant, timeout_at};
use tokio_stream::StreamExt as _;

use super::rollout::waves;
use super::{part, verdict};
use crate::client::{Client, into_message};
use crate::failure::{Exit, Failure};
use crate::options::WriteArgs;
use crate::print;
use crate::progress::Progress;

/// The time allowed, beyond the check interval, for a health check to time out and for the agents to report the result.
const REPORT_DELAY: Duration = Duration::from_secs(2);
/// The time to watch the health checks if their settings are unknown, for example because the spec has raw HAProxy
/// configuration or a template. It is `REPORT_DELAY` plus the 6 s that HAProxy needs by default to mark a server down.
const DEFAULT_WATCH_TIME: Duration = Duration::from_secs(8);

/// The time that `--explain` waits for all nodes if `--wait` is not given.
const EXPLAIN_TIMEOUT: Duration = Duration::from_secs(60);

/// The configuration that a write replaces. A rollback of the write restores only that configuration.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum WriteScope {
    Spec,
    SpecWithParts,
    /// A single part. Failures of backends outside this part are ignored.
    Part(PartId),
}

impl WriteScope {
    pub(crate) fn of_spec(with_parts: bool) -> Self {
        match with_parts {
            true => Self::SpecWithParts,
            false => Self::Spec,
        }
    }

    fn part(&self) -> Option<&PartId> {
        match self {
            Self::Part(id) => Some(id),
            Self::Spec | Self::SpecWithParts => None,
        }
    }
}

/// Watches the effects of a write, relative to the fleet's state just before it.
pub(crate) struct WriteWatcher {
    pub(super) scope: WriteScope,
    timeout: Duration,
    /// The backends that were already down before the write.
    down_before: BTreeSet<String>,
    /// The latest revision before the write, or empty if the fleet had no spec.
    pub(super) base_revision: String,
}

impl WriteWatcher {
    /// Records the state of the backends before a write. Returns `None` if `write` does not request a wait.
    pub(crate) async fn prepare(
        client: &mut Client,
        write: &WriteArgs,
        scope: WriteScope,
    ) -> Result<Option<Self>, Failure> {
        let Some(timeout) = write.wait.or(write.explain.then_some(EXPLAIN_TIMEOUT)) else {
            return Ok(None);
        };
        let request = client.request(v1::GetStatusRequest {});
        let status = into_message(client.admin.get_status(request).await)?;
        Ok(Some(Self {
            scope,
            timeout,
            down_before: backend_outages(&status)
                .map(|problem| problem.subject.clone())
                .collect(),
            base_revision: status.spec.map(|spec| spec.revision).unwrap_or_default(),
        }))
    }

    /// Runs the three steps in the module documentation.
    ///
    /// The last step runs only if `write` has `--rollback-on-failure` or `--require-pass`, or if the leader *guards*
    /// the revision. Guarding replaces a rollout in a single-node fleet: the leader analyses the traffic after the
    /// write, and rolls the write back on failure.
    pub(crate) async fn watch(
        &self,
        client: &mut Client,
        response: &v1::WriteSpecResponse,
        write: &WriteArgs,
    ) -> Result<(), Failure> {
        let revision_info = response.revision.clone().unwrap_or_default();
        let revision = revision_info
            .revision
            .parse()
            .map_err(anyhow::Error::from)?;
        let deadline = Instant::now() + self.timeout;
        wait_for_revision(client, revision, self.timeout).await?;
        // A write that changed nothing has no effects to watch, but `--require-pass` still needs a verdict.
        if response.unchanged && !write.require_pass {
            return Ok(());
        }

        let mut changes = BackendChanges::default();
        if !response.unchanged {
            changes = fetch_backend_changes(client, &revision_info, &self.scope, write).await?;
            self.watch_health_checks(client, &changes, revision, deadline)
                .await?;
        }

        let analysis = match waves::wait_for_guard(client, &revision_info, deadline).await? {
            Some(analysis) => analysis,
            None if write.rollback_on_failure || write.require_pass => {
                verdict::wait(client, revision, &write.accept, self.scope.part(), deadline).await?
            }
            None => return Ok(()),
        };

        // A stalled agent may report an outage only after `watch_health_checks` has returned. If that backend has no
        // traffic, the analysis misses the outage too, and is inconclusive. In that case, check the status once more.
        if analysis.verdict() == Verdict::Inconclusive && !changes.watch_time.is_zero() {
            let request = client.request(v1::GetStatusRequest {});
            let status = into_message(client.admin.get_status(request).await)?;
            if let Some(outage) = self
                .first_outage(client, &status, &changes, revision)
                .await?
            {
                return Err(outage_failure(outage, &changes, revision));
            }
        }
        verdict::report(&analysis, write)
    }

    /// Returns the outages of watched backends, except for backends that were already down before the write.
    fn new_outages<'s>(
        &self,
        status: &'s v1::FleetStatus,
        changes: &BackendChanges,
    ) -> Vec<&'s v1::Problem> {
        let mut outages: Vec<_> = backend_outages(status).collect();
        outages.retain(|problem| {
            // Ignore `down_before` for a backend that this write added. Such an entry is stale: it describes an earlier
            // backend of the same name, which a rollback removed just before the write.
            let was_down = self.down_before.contains(&problem.subject)
                && !changes.added.contains(&problem.subject);
            !was_down && changes.is_watched(&problem.subject)
        });
        outages
    }

    /// Returns the first outage in `status` that is attributed to `revision`.
    async fn first_outage<'s>(
        &self,
        client: &mut Client,
        status: &'s v1::FleetStatus,
        changes: &BackendChanges,
        revision: Revision,
    ) -> Result<Option<&'s v1::Problem>, Failure> {
        let mut outages = self.new_outages(status, changes);
        // Ignore backends that a team changed after `revision`. A team's mistake must not roll back the fleet's spec.
        if !outages.is_empty() && !status.teams.is_empty() && self.scope.part().is_none() {
            let changed_later = part::backends_changed_after(client, revision).await?;
            outages.retain(|problem| !changed_later.contains(&problem.subject));
        }
        Ok(outages.first().copied())
    }

    /// Watches the health checks for `changes.watch_time`. Fails if a new outage persists at the end.
    async fn watch_health_checks(
        &self,
        client: &mut Client,
        changes: &BackendChanges,
        revision: Revision,
        deadline: Instant,
    ) -> Result<(), Failure> {
        let mut watch_end = (Instant::now() + changes.watch_time).min(deadline);
        let remaining = watch_end.saturating_duration_since(Instant::now());
        if remaining.is_zero() {
            return Ok(());
        }
        let label = format!(
            "watching the health checks for {} s",
            remaining.as_secs().max(1)
        );
        let progress = Progress::start(label);
        let request =
            client.request_with_timeout(v1::WatchStatusRequest {}, remaining + REPORT_DELAY);
        let mut updates = into_message(client.admin.watch_status(request).await)?;
        // The outage in the latest status update. It becomes `None` again if the backend recovers.
        let mut outage = None;
        while let Ok(Some(Ok(status))) = timeout_at(watch_end, updates.next()).await {
            let current_outage = self
                .first_outage(client, &status, changes, revision)
                .await?;
            // When an existing backend goes down, end the watch after `REPORT_DELAY`, which lets the other nodes report
            // the outage too. An added backend may be down until its first health checks pass, so its outage does not
            // shorten the watch.
            let existed_before = |problem: &v1::Problem| !changes.added.contains(&problem.subject);
            if current_outage.is_some_and(existed_before) && outage.is_none() {
                watch_end = Instant::now() + REPORT_DELAY;
            }
            outage = current_outage.cloned();
        }

        let Some(outage) = outage else {
            if Instant::now() < watch_end {
                let message = format!(
                    "{revision} is applied, but the connection to the agent closed while watching the health checks; see `hafleet status`"
                );
                return Err(Failure::new(Exit::Unreachable, message));
            }
            progress.finish("no backend went down");
            return Ok(());
        };
        drop(progress);
        Err(outage_failure(&outage, changes, revision))
    }
}

fn outage_failure(outage: &v1::Problem, changes: &BackendChanges, revision: Revision) -> Failure {
    let history = match changes.added.contains(&outage.subject) {
        true => "the backend is new",
        false => "the backend was up before the change",
    };
    let message = format!(
        "{revision} is applied, but {}; {history}\n{}",
        outage.sentence, outage.cause
    );
    Failure::new(Exit::Failed, message)
}

/// Returns the problems about backends that have no available server on some or all load balancers.
fn backend_outages(status: &v1::FleetStatus) -> impl Iterator<Item = &v1::Problem> {
    let problems = status.problems.iter();
    problems.filter(|problem| problem.id.starts_with("backend-down"))
}

/// The backends to watch after a write, and the time to watch them.
#[derive(Debug, Default, PartialEq, Eq)]
struct BackendChanges {
    /// The longest time that the health checks of a changed backend need to mark a server down.
    watch_time: Duration,
    /// The backends that the write added. By default they are not watched, because they had no traffic to lose.
    added: BTreeSet<String>,
    /// If the write changed a single part, the exact set of backends to watch, which may include added backends.
    /// Otherwise `None`, and all backends except those in `added` are watched.
    part_backends: Option<BTreeSet<String>>,
}

impl BackendChanges {
    fn is_watched(&self, backend: &str) -> bool {
        match &self.part_backends {
            Some(watched) => watched.contains(backend),
            None => !self.added.contains(backend),
        }
    }

    /// Limits the watch to a part's `backends`. If `watch_added` is set, added backends with static servers are watched
    /// too, because the part's routes already send clients to them.
    fn restrict_to_part(&mut self, backends: &[Backend], watch_added: bool) {
        let mut watched = BTreeSet::new();
        for backend in backends {
            if self.added.contains(&backend.name) {
                if !watch_added || backend.servers.is_empty() {
                    continue;
                }
                self.watch_time = self.watch_time.max(time_to_mark_down(backend));
            }
            watched.insert(backend.name.clone());
        }
        self.part_backends = Some(watched);
    }
}

/// Determines the backends to watch, by comparing the spec that the write created with its parent revision.
async fn fetch_backend_changes(
    client: &mut Client,
    revision_info: &v1::RevisionInfo,
    scope: &WriteScope,
    write: &WriteArgs,
) -> Result<BackendChanges, Failure> {
    let Some(after) = fetch_scoped_spec(client, &revision_info.revision, scope).await? else {
        // The CLI cannot parse a spec that the agents accepted, so their versions differ. Use the default watch time.
        let mut changes = BackendChanges {
            watch_time: DEFAULT_WATCH_TIME,
            ..BackendChanges::default()
        };
        if let Some(id) = scope.part() {
            let part = part::fetch(client, id, &revision_info.revision).await?;
            changes.part_backends = Some(part.into_iter().flat_map(|part| part.backends).collect());
        }
        return Ok(changes);
    };
    // If there is no parent revision or it cannot be read, all backends count as added.
    let before = match revision_info.parent.as_str() {
        "" => None,
        parent => fetch_scoped_spec(client, parent, scope)
            .await
            .ok()
            .flatten(),
    };
    let mut changes = diff_backends(before.as_ref(), &after);
    if scope.part().is_some() {
        changes.restrict_to_part(&after.backends, write.rollback_on_failure);
    }
    Ok(changes)
}

/// Fetches the spec of `revision`. The result has only the backends that belong to `scope`. Returns `None` if this CLI
/// cannot parse the spec or its parts.
async fn fetch_scoped_spec(
    client: &mut Client,
    revision: &str,
    scope: &WriteScope,
) -> Result<Option<Spec>, Failure> {
    let Ok(loaded) = spec::load(&fetch_spec_text(client, revision).await?) else {
        return Ok(None);
    };
    if *scope == WriteScope::Spec || loaded.spec.teams.is_empty() {
        return Ok(Some(loaded.spec));
    }
    // For a single part, fetch all parts of its team, because the part may use backends from the other parts. For the
    // whole spec, pass an empty team name, which selects the parts of all teams.
    let team = scope.part().map_or("", PartId::team);
    let stored_parts = part::fetch_with_text(client, revision, team).await?;
    let parts = stored_parts
        .into_iter()
        .map(|part| spec::load_part(&part.text).map(Arc::new));
    let Ok(parts) = parts.collect::<Result<Vec<_>, _>>() else {
        return Ok(None);
    };
    let Ok(mut merged) = loaded.with_parts(parts) else {
        return Ok(None);
    };
    if let Some(id) = scope.part() {
        let backends = &mut merged.spec.backends;
        backends.retain(|backend| backend.part.as_ref() == Some(id));
    }
    Ok(Some(merged.spec))
}

/// Fetches the spec text of `revision`. An empty string selects the latest revision.
pub(crate) async fn fetch_spec_text(
    client: &mut Client,
    revision: &str,
) -> Result<String, Failure> {
    let request = client.request(v1::GetSpecRequest {
        revision: revision.to_owned(),
    });
    Ok(into_message(client.admin.get_spec(request).await)?.spec)
}

/// Determines which backends `after` adds, and how long to watch the health checks of the changed backends.
fn diff_backends(before: Option<&Spec>, after: &Spec) -> BackendChanges {
    let raw_config = |spec: &Spec| {
        let text = [&spec.haproxy_cfg, &spec.template, &spec.raw];
        text.map(Clone::clone)
    };
    let has_raw_config = raw_config(after).iter().any(Option::is_some);
    let raw_config_changed = before.is_none_or(|before| raw_config(before) != raw_config(after));
    let mut changes = BackendChanges::default();
    if has_raw_config && raw_config_changed {
        changes.watch_time = DEFAULT_WATCH_TIME;
    }
    for backend in &after.backends {
        let old =
            before.and_then(|before| before.backends.iter().find(|old| old.name == backend.name));
        match old {
            None => {
                changes.added.insert(backend.name.clone());
            }
            Some(old) if affects_health_checks(old, backend) => {
                changes.watch_time = changes.watch_time.max(time_to_mark_down(backend));
            }
            Some(_) => {}
        }
    }
    changes
}

fn affects_health_checks(old: &Backend, new: &Backend) -> bool {
    (&old.servers, &old.sources, &old.health_check, &old.mode)
        != (&new.servers, &new.sources, &new.health_check, &new.mode)
}

/// Returns how long it takes until an outage of `backend` is detected and reported.
fn time_to_mark_down(backend: &Backend) -> Duration {
    match &backend.health_check {
        Some(check) => check.interval.duration() * u32::from(check.fall) + REPORT_DELAY,
        // Without health checks, a backend is down only if it has no servers. The agents see that immediately.
        None if backend.servers.is_empty() => REPORT_DELAY,
        None => Duration::ZERO,
    }
}

/// The live nodes, grouped by their progress in applying a revision.
struct ApplyProgress {
    applied: usize,
    /// The nodes that run a local configuration instead of the fleet's spec.
    local_config: Vec<String>,
    canaries: Vec<String>,
    pending: Vec<String>,
    /// A `NODE: ERROR` line for each node that rejected the revision.
    rejections: Vec<String>,
}

impl ApplyProgress {
    /// Classifies the live nodes in `status`. A node that runs a later revision counts as having applied `revision`.
    fn from_status(status: &v1::FleetStatus, revision: Revision) -> Self {
        let mut progress = Self {
            applied: 0,
            local_config: Vec::new(),
            canaries: Vec::new(),
            pending: Vec::new(),
            rejections: Vec::new(),
        };
        for node in status
            .nodes
            .iter()
            // A witness node only votes. It runs no HAProxy, so it applies nothing.
            .filter(|node| node.liveness() == node_status::Liveness::Live && !node.witness)
        {
            // `tries` holds the digest of the candidate that the node runs. It is empty unless the node is a canary.
            if !node.tries.is_empty() {
                progress.canaries.push(node.id.clone());
                continue;
            }
            if node.own_configuration.is_some() {
                progress.local_config.push(node.id.clone());
                continue;
            }
            let apply = node.apply.clone().unwrap_or_default();
            let has_reached = |text: &str| {
                text.parse::<Revision>()
                    .is_ok_and(|reached| reached >= revision)
            };
            let is_failed = apply.state() == apply_status::State::Failed;
            if has_reached(&apply.running_revision) {
                progress.applied += 1;
            } else if is_failed && has_reached(&apply.revision) {
                progress
                    .rejections
                    .push(format!("{}: {}", node.id, apply.error));
            } else {
                progress.pending.push(node.id.clone());
            }
        }
        progress
    }
}

pub(super) async fn wait_for_latest_revision(
    client: &mut Client,
    timeout: Duration,
) -> Result<(), Failure> {
    let request = client.request(v1::GetSpecRequest::default());
    let latest = into_message(client.admin.get_spec(request).await)?;
    let revision = latest.revision.unwrap_or_default().revision;
    let revision = revision.parse().map_err(anyhow::Error::from)?;
    wait_for_revision(client, revision, timeout.max(REPORT_DELAY)).await
}

/// Waits until the live nodes have applied `revision`. Fails if a node rejects it, or after `timeout`.
pub(super) async fn wait_for_revision(
    client: &mut Client,
    revision: Revision,
    timeout: Duration,
) -> Result<(), Failure> {
    let mut progress = Progress::start(format!("waiting for every live node to apply {revision}"));
    let request = client.request_with_timeout(v1::WatchStatusRequest {}, timeout);
    let mut updates = into_message(client.admin.watch_status(request).await)?;
    let deadline = tokio::time::Instant::now() + timeout;
    let mut last_nodes = None;
    loop {
        match tokio::time::timeout_at(deadline, updates.next()).await {
            Ok(Some(Ok(status))) => {
                let nodes = ApplyProgress::from_status(&status, revision);
                if nodes.pending.is_empty() {
                    return report_applied(progress, &nodes, revision);
                }
                progress.update(format!(
                    "{revision}: applied on {} nodes, waiting for {}",
                    nodes.applied,
                    nodes.pending.join(", ")
                ));
                last_nodes = Some(nodes);
            }
            Ok(Some(Err(status))) if status.code() != tonic::Code::DeadlineExceeded => {
                return Err(status.into());
            }
            // The stream ended, or the RPC's deadline or the local deadline passed.
            Ok(Some(Err(_)) | None) | Err(_) => {
                return Err(timeout_error(last_nodes, revision, timeout));
            }
        }
    }
}

fn report_applied(
    progress: Progress,
    nodes: &ApplyProgress,
    revision: Revision,
) -> Result<(), Failure> {
    if nodes.rejections.is_empty() {
        progress.finish(&format!("{revision} is applied on {} nodes", nodes.applied));
        if !nodes.local_config.is_empty() {
            print::note(&format!(
                "{}: running a local configuration instead of the fleet's spec; see `hafleet node list`",
                nodes.local_config.join(", ")
            ));
        }
        if !nodes.canaries.is_empty() {
            let names = nodes.canaries.join(", ");
            print::note(&format!(
                "{names}: running a canary spec; see `hafleet rollout`"
            ));
        }
        return Ok(());
    }
    drop(progress);
    let rejections = nodes.rejections.join("\n");
    Err(Failure::new(
        Exit::Failed,
        format!("{revision} was stored, but rejected by\n{rejections}"),
    ))
}

fn timeout_error(
    last_nodes: Option<ApplyProgress>,
    revision: Revision,
    timeout: Duration,
) -> Failure {
    let pending =
        last_nodes.map_or_else(|| "every node".to_owned(), |nodes| nodes.pending.join(", "));
    let message =
        format!("{revision} is stored, but after {timeout:?} it is still unconfirmed on {pending}");
    Failure::new(Exit::Unreachable, message)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn spec_with_backends(backends: &str) -> Spec {
        spec::load(&format!("version: 1\nbackends: {backends}"))
            .unwrap()
            .spec
    }

    #[test]
    fn watch_time_depends_on_changed_backends() {
        let backend = |port: u16, path: &str| {
            format!(
                "{{name: a, health_check: {{type: http, path: {path}, interval: 1s}}, servers: [{{name: s, address: 10.0.0.1, port: {port}}}]}}"
            )
        };
        let before = spec_with_backends(&format!("[{}]", backend(80, "/")));
        assert_eq!(
            diff_backends(Some(&before), &before),
            BackendChanges::default()
        );
        let changes_to = |after: &str| diff_backends(Some(&before), &spec_with_backends(after));
        // The server's port changes.
        let moved = changes_to(&format!("[{}]", backend(81, "/")));
        // Three failed checks (the default `fall`) at 1 s intervals, plus `REPORT_DELAY`.
        assert_eq!((moved.watch_time.as_secs(), moved.added.len()), (5, 0));
        // The health check's path changes.
        assert_eq!(
            changes_to(&format!("[{}]", backend(80, "/up")))
                .watch_time
                .as_secs(),
            5
        );
        // An added backend needs no watch time.
        let added = changes_to(&format!("[{}, {{name: b}}]", backend(80, "/")));
        assert_eq!((added.watch_time, added.added.len()), (Duration::ZERO, 1));
    }
}
