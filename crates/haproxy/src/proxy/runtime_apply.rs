//! Applies a plan to the running process through the Runtime API.
//!
//! Throughout this file, `rendered` is the desired configuration. The *applied* configuration is the agent's record of
//! what the process runs.
//!
//! A server or backend is removed in two stages: it is taken out of service, and then it is deleted. HAProxy cannot
//! delete it while it is still in use. Until the deletion, the removal is *pending*.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use hafleet_model::Revision;
use hafleet_model::report::ApplyMethod;
use hafleet_model::with_causes;
use tokio::time::Instant;

use super::adopt::ActiveProcess;
use super::apply::LastApply;
use super::pending_removals::PendingRemovals;
use super::resolve_step::resolve_arguments;
use super::{ApplyError, Proxy, pending_servers, runtime_state};
use crate::files::{Files, UnsyncedFiles};
use crate::plan::{self, AppliedConfig, Plan, ServerRef, Step};
use crate::render::RenderedConfig;
use crate::runtime::{Command, PatternRef, RuntimeError, RuntimeSocket, Session};

/// How long an accepted command may take to have an effect.
const EFFECT_TIMEOUT: Duration = Duration::from_secs(1);
const EFFECT_POLL_INTERVAL: Duration = Duration::from_millis(10);

#[derive(Default)]
struct Removals {
    servers: Vec<ServerRef>,
    backends: BTreeSet<String>,
}

impl Proxy {
    /// Executes `plan` without a reload. On success, returns `plan` itself. Otherwise returns a fallback plan for the
    /// caller to execute: a reload if a step failed, or a start if HAProxy is not running.
    ///
    /// `haproxy.cfg` is written before the commands are sent. If the agent dies in between, the restarted agent finds
    /// that the file does not match the applied configuration, and restores the previous file.
    ///
    /// A full or read-only disk fails the apply only if `revision` is new. Other changes, such as discovered servers,
    /// still reach the process, and a later apply saves them.
    pub(super) async fn apply_at_runtime(
        &mut self,
        rendered: &RenderedConfig,
        revision: Revision,
        plan: Plan,
    ) -> Result<Plan, ApplyError> {
        let Some(current) = self.current.borrow().clone() else {
            return Ok(Plan::without_steps(
                ApplyMethod::Start,
                "HAProxy is not running",
            ));
        };
        self.stopwatch.start("write the configuration");
        let text = self.config_text(rendered, &current.socket)?;
        let was_already_on_disk = self.inspector.files().read_config()?.as_ref() == Some(&text);
        let new_text = (!was_already_on_disk).then_some(text.as_str());
        let is_tolerated =
            |error: &ApplyError| error.is_disk_failure() && current.revision == Some(revision);
        let written = match self.write_files(&current, rendered, new_text).await {
            Err(error) if !is_tolerated(&error) => return Err(error),
            written => written,
        };
        let has_replaced_file = written.is_ok() && !was_already_on_disk;

        // Sync the files only after sending the commands, so that a slow disk does not delay the change.
        self.stopwatch.start("tell the running process");
        let result = self.run_steps(&current, rendered, &plan.steps).await;
        self.stopwatch.start("note what runs");
        let synced = written.and_then(|mut files| files.sync().map_err(ApplyError::from));
        if let Err(error) = result {
            if has_replaced_file {
                self.restore_file();
            }
            let reason = format!("{}: {}", plan.reason, with_causes(&error));
            return Ok(Plan {
                drift: plan.drift,
                ..Plan::without_steps(ApplyMethod::Reload, reason)
            });
        }

        let applied = self.applied_config_after(&plan, &current, rendered);
        let updated = ActiveProcess {
            applied: Some(applied),
            revision: Some(revision),
            slow_starts: current.slow_starts.retarget(rendered),
            ..current.clone()
        };
        let has_state_changed =
            updated.applied != current.applied || updated.revision != current.revision;
        let was_saved = self.last_apply.unsaved().is_none();
        let needs_saving = has_state_changed || !was_already_on_disk || !was_saved;
        let saved = synced.and_then(|()| match needs_saving {
            true => self.persist_state(&updated, revision, &text),
            false => Ok(()),
        });
        match saved {
            Ok(()) => self.last_apply = LastApply::Unfinished,
            Err(error) if is_tolerated(&error) => {
                self.last_apply = LastApply::Unsaved(Box::new(rendered.clone()));
                if was_saved {
                    tracing::warn!(error = %with_causes(&error), "cannot save the configuration; applying changes only through the Runtime API");
                }
                if has_replaced_file {
                    self.restore_file();
                }
            }
            Err(error) => return Err(error),
        }
        self.current.send_replace(Some(updated));
        Ok(plan)
    }

    /// Writes the files of `rendered` without syncing them. `new_text` is the text of `haproxy.cfg`, if it changes. That
    /// text is validated first, unless it is known to be valid.
    async fn write_files(
        &mut self,
        current: &ActiveProcess,
        rendered: &RenderedConfig,
        new_text: Option<&str>,
    ) -> Result<UnsyncedFiles, ApplyError> {
        if new_text.is_some() && !is_known_valid(current, rendered) {
            self.stopwatch.start("check with HAProxy");
            self.inspector.check_cached(rendered).await?;
            // Resume timing the phase that the validation interrupted.
            self.stopwatch.start("write the configuration");
        }
        let mut unsynced_writes = self.write_aux_files(rendered)?;
        if let Some(text) = new_text {
            let files = self.inspector.files();
            files.replace_config_deferred(text, &mut unsynced_writes)?;
        }
        Ok(unsynced_writes)
    }

    /// Returns what the process runs after `plan`: `rendered`, plus the servers and backends whose removal is pending.
    fn applied_config_after(
        &self,
        plan: &Plan,
        current: &ActiveProcess,
        rendered: &RenderedConfig,
    ) -> Arc<AppliedConfig> {
        let mut applied = applied_config_updated_to(current, rendered);
        for step in &plan.steps {
            if let Step::EditFile { name, .. } = step {
                Arc::make_mut(&mut applied).files.mark_reloaded(name);
            }
        }
        if let Some(previous) = &current.applied {
            let pending = &self.pending_removals;
            Arc::make_mut(&mut applied).record_pending_removals(
                previous,
                &pending.backends,
                pending.servers(),
            );
        }
        applied
    }

    /// Like [`Self::send_steps`]. If any command takes effect asynchronously, also polls HAProxy until it has reached the
    /// desired state.
    pub(super) async fn run_steps(
        &mut self,
        current: &ActiveProcess,
        rendered: &RenderedConfig,
        steps: &[Step],
    ) -> Result<(), RuntimeError> {
        self.send_steps(current, rendered, steps).await?;
        self.record_added_hosts(current, steps).await;
        if steps.iter().all(Step::is_immediate) {
            return Ok(());
        }
        self.wait_for_effect(current, rendered, steps).await
    }

    /// Runs the commands for `steps`, and deletes the removed servers and backends that are no longer in use.
    pub(super) async fn send_steps(
        &mut self,
        current: &ActiveProcess,
        rendered: &RenderedConfig,
        steps: &[Step],
    ) -> Result<(), RuntimeError> {
        if steps.is_empty() {
            // Every plan repeats the removals that are still pending, so an empty plan means that none is left.
            self.pending_removals = PendingRemovals::default();
            return Ok(());
        }
        let socket = RuntimeSocket::new(&current.socket);
        let mut session = socket.session().await?;
        // Select the servers that the loop below holds back (marks down) until they pass a health check. Meanwhile, the
        // other servers in their backends serve the traffic.
        let mut holds = self
            .pending_servers
            .prepare(&socket, steps, rendered)
            .await?;
        if let Some(applied) = &current.applied {
            let held = &holds.servers;
            let known_down =
                pending_servers::servers_known_down(&socket, steps, held, applied, rendered)
                    .await?;
            self.pending_servers.track(known_down.iter().cloned());
            holds.servers.extend(known_down);
        }
        let mut removed = Removals::default();
        // A plan adds all servers before it *publishes* a backend (makes it available to routes) or takes a server out
        // of service. From that step on, traffic depends on the new servers.
        let first_switch = steps.iter().position(|step| {
            matches!(step, Step::PublishBackend(_)) || step.server_taken_out_of_service().is_some()
        });
        for (index, step) in steps.iter().enumerate() {
            if first_switch == Some(index) {
                self.pending_servers
                    .admit_before(&socket, steps, &holds)
                    .await?;
            }
            pending_servers::hold_back(&mut session, step, &holds).await?;
            match step {
                // The plan marks a down server up at its new address, but a held server must pass a check first.
                Step::MarkUp { target } if holds.servers.contains(target) => {}
                Step::EditFile { name, edit } => {
                    self.edit_file(&socket, current.process, name, edit).await?;
                }
                _ => run_step(&socket, &mut session, step, self.inspector.files()).await?,
            }
            // A removal step only takes its target out of service. Collect the targets for `delete_unused`.
            match step {
                Step::RemoveServer(target) => removed.servers.push(target.clone()),
                Step::RemoveBackend(name) => {
                    removed.backends.insert(name.clone());
                }
                _ => {}
            }
        }
        self.delete_unused(&socket, &mut session, current, rendered, removed)
            .await
    }

    async fn delete_unused(
        &mut self,
        socket: &RuntimeSocket,
        session: &mut Session,
        current: &ActiveProcess,
        rendered: &RenderedConfig,
        removed: Removals,
    ) -> Result<(), RuntimeError> {
        let drain_timeout = |target: &ServerRef| {
            // Only the applied configuration still has the settings of a removed backend.
            let backend = target.backend();
            if removed.backends.contains(backend)
                && let Some(applied) = &current.applied
                && let Some(timeout) = applied.drain_timeouts.get(backend)
            {
                return *timeout;
            }
            rendered.drain_timeout(backend)
        };
        self.pending_removals
            .remove(session, removed.servers, drain_timeout)
            .await?;
        // A backend that still has servers or requests cannot be deleted yet, and stays pending.
        self.pending_removals.backends = socket.delete_backends(removed.backends).await?;
        Ok(())
    }

    async fn wait_for_effect(
        &self,
        current: &ActiveProcess,
        rendered: &RenderedConfig,
        steps: &[Step],
    ) -> Result<(), RuntimeError> {
        let with_steps_applied = ActiveProcess {
            applied: Some(applied_config_updated_to(current, rendered)),
            ..current.clone()
        };
        let deadline = Instant::now() + EFFECT_TIMEOUT;
        while let Some(command) = self
            .first_outstanding_change(&with_steps_applied, rendered, steps)
            .await?
        {
            if Instant::now() >= deadline {
                let message = "the command was accepted but had no effect".to_owned();
                return Err(RuntimeError::Rejected { command, message });
            }
            tokio::time::sleep(EFFECT_POLL_INTERVAL).await;
        }
        Ok(())
    }

    /// Queries HAProxy, computes a new plan, and describes the first change that has not taken effect yet. `expected`
    /// is the active process, with its applied configuration already updated to `rendered`.
    async fn first_outstanding_change(
        &self,
        expected: &ActiveProcess,
        rendered: &RenderedConfig,
        steps: &[Step],
    ) -> Result<Option<String>, RuntimeError> {
        let replaced_certificates = steps.iter().filter_map(|step| match step {
            Step::ReplaceCertificate(certificate) => Some(certificate.path()),
            _ => None,
        });
        let replaced_certificates: Vec<_> = replaced_certificates.collect();
        let runtime_state = runtime_state::query(
            expected,
            rendered,
            self.inspector.files(),
            &replaced_certificates,
        )
        .await?;
        let new_plan = plan::plan(Some(&runtime_state), rendered);
        // A pending removal is expected to take longer, so it is not awaited.
        let mut outstanding = new_plan.steps.iter().filter(|step| match step {
            Step::RemoveServer(target) => !self.pending_removals.contains(target),
            _ => true,
        });
        Ok(match (outstanding.next(), new_plan.change) {
            (Some(step), _) => Some(step.to_string()),
            (None, ApplyMethod::Reload) => Some(new_plan.reason),
            (None, _) => None,
        })
    }
}

fn applied_config_updated_to(
    current: &ActiveProcess,
    rendered: &RenderedConfig,
) -> Arc<AppliedConfig> {
    Arc::new(match &current.applied {
        Some(applied) => applied.updated_to(rendered),
        None => AppliedConfig::new(rendered),
    })
}

/// Returns whether `rendered` is known to be valid, so that a runtime change can skip `haproxy -c`.
///
/// Two conditions must hold:
///
/// - `rendered` differs from the applied configuration only in servers and in values that the Runtime API validates.
/// - HAProxy has already accepted each server's health check and *form*, in the same backend or an equivalent backend.
///   A server's form is the set of its options that cannot change at runtime.
pub(super) fn is_known_valid(current: &ActiveProcess, rendered: &RenderedConfig) -> bool {
    let Some(applied) = &current.applied else {
        return false;
    };
    plan::static_difference(applied, rendered).is_none()
        && plan::backend_changes_are_valid(applied, rendered)
        && health_checks_are_accepted(applied, rendered)
        && applied.has_accepted_options_of(rendered)
        && attached_files_are_valid(applied, rendered)
        && server_forms_are_accepted(applied, rendered)
}

fn health_checks_are_accepted(applied: &AppliedConfig, rendered: &RenderedConfig) -> bool {
    rendered.backends().iter().all(|backend| {
        let is_new = !applied.servers.has_backend(&backend.name);
        is_new || applied.checks.get(&backend.name) == backend.check_digest.as_ref()
    })
}

fn attached_files_are_valid(applied: &AppliedConfig, rendered: &RenderedConfig) -> bool {
    rendered.spec_files().iter().all(|file| {
        let is_map_or_list = file.usage().is_some();
        let is_unchanged = applied.attachment_digests.get(file.name()) == Some(&file.digest());
        !is_map_or_list || file.is_known_valid() || is_unchanged
    })
}

fn server_forms_are_accepted(applied: &AppliedConfig, rendered: &RenderedConfig) -> bool {
    for backend in rendered.backends() {
        for form in backend.options() {
            if applied.servers.has_form(&backend.name, form) {
                continue;
            }
            let is_used_in_equivalent_backend = rendered.backends().iter().any(|other| {
                applied.servers.has_form(&other.name, form) && other.accepts_same_servers(backend)
            });
            if !is_used_in_equivalent_backend {
                return false;
            }
        }
    }
    true
}

/// Runs any step except `EditFile`.
async fn run_step(
    socket: &RuntimeSocket,
    session: &mut Session,
    step: &Step,
    files: &Files,
) -> Result<(), RuntimeError> {
    match step {
        Step::ReplaceCertificate(certificate) => {
            socket
                .replace_certificate(certificate.path(), certificate.pem())
                .await
        }
        Step::AddCertificate { list, certificate } => {
            socket
                .add_certificate(list, certificate.path(), certificate.pem())
                .await
        }
        Step::RemoveCertificate { list, file } => socket.remove_certificate(list, file).await,
        Step::ReplaceMap { map, entries } => {
            let entries = entries.iter();
            let entries = entries.map(|(key, value)| (key.as_str(), value.as_str()));
            socket
                .replace_patterns(&PatternRef::for_map(&map.id), entries.collect())
                .await
        }
        _ => {
            for command in commands(&resolve_arguments(socket, files, step).await?)? {
                session.execute(&command).await?;
            }
            Ok(())
        }
    }
}

/// Returns the Runtime API commands for `step`. Adding a server with a health check also needs `enable health`.
pub(super) fn commands(step: &Step) -> Result<Vec<Command>, RuntimeError> {
    let mut commands = vec![step.command()];
    if let Step::AddServer {
        target,
        is_checked: true,
        ..
    } = step
    {
        commands.push(Command::new(&["enable", "health", &target.to_string()]));
    }
    commands
        .into_iter()
        .collect::<Result<_, _>>()
        .map_err(|error| RuntimeError::Rejected {
            command: step.to_string(),
            message: error.to_string(),
        })
}
