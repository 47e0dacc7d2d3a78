//! Applies a configuration so that a failure at any step leaves HAProxy serving.
//!
//! The module `runtime_apply` updates the running process, and the module `replace` starts a new process. This module
//! chooses between them. It also maintains the configuration file and the applied state (`applied.json`) for both.
//!
//! The *current* (or *active*) process accepts new connections, and *old* processes only drain. A `RenderedConfig` is a
//! complete configuration. An `AppliedConfig` is its summary, which is stored in the applied state.
//!
//! *Drift* means manual changes to the running HAProxy, which make it differ from the applied configuration.

use hafleet_model::with_causes;
use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use hafleet_kit::Step;
use hafleet_model::report::ApplyMethod;
use hafleet_model::spec::{Diagnostic, Diagnostics};
use hafleet_model::{Digest, Revision};
use rustix::process::Signal;

use super::adopt::ActiveProcess;
use super::changed_files::ChangedFiles;
use super::pending_removals::PendingRemovals;
use super::{ApplyError, PlanError, Proxy, adopt, runtime_state};
use crate::binary::Version;
use crate::files::UnsyncedFiles;
use crate::plan::{self, AppliedConfig, Plan};
use crate::process::{AppliedState, ProcessId, find_managed, reap_daemons, write_applied};
use crate::render::RenderedConfig;
use crate::runtime::{MapId, RuntimeSocket};

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ApplyOutcome {
    /// The kind of change made. A runtime change is escalated to a reload if HAProxy rejects a command.
    pub change: ApplyMethod,
    pub plan: Plan,
    pub duration: Duration,
    /// How the ports were passed to the new process, and why. `None` if no running process was replaced.
    pub handover: Option<String>,
    pub pid: u32,
}

/// The state in which the last apply has left the active process and the files.
#[derive(Debug)]
pub(super) enum LastApply {
    /// The apply needed no reload, so the process is known to match the applied configuration.
    InSync,
    /// The apply started a process, whose state the next plan must query.
    Reloaded,
    /// The apply is running, has failed or was cancelled, or it belongs to an earlier agent.
    Unfinished,
    /// The process runs this configuration, whose runtime changes are not on disk. Each apply tries again to save them.
    Unsaved(Box<RenderedConfig>),
}

impl LastApply {
    /// Returns whether the process and the files are consistent. Otherwise the next apply must first clean up.
    pub(super) fn is_complete(&self) -> bool {
        matches!(self, Self::InSync | Self::Reloaded)
    }

    pub(super) fn unsaved(&self) -> Option<&RenderedConfig> {
        match self {
            Self::Unsaved(rendered) => Some(rendered),
            _ => None,
        }
    }
}

impl Proxy {
    /// Returns the least disruptive plan for applying `rendered`. First cleans up after any interrupted apply.
    ///
    /// # Errors
    /// Fails if HAProxy is running but does not respond, or if the directory with its files cannot be used.
    pub async fn plan(&mut self, rendered: &RenderedConfig) -> Result<Plan, ApplyError> {
        let plan = self.plan_from_runtime_state(rendered).await?;
        let plan = self.revert_file_drift(plan, rendered).await;
        Ok(self.reload_for_resolved_host(plan.map_err(PlanError)?, rendered))
    }

    /// Plans from the state that HAProxy reports. Unlike [`Self::plan`], does not look for drift in the map and list
    /// files of the spec.
    async fn plan_from_runtime_state(
        &mut self,
        rendered: &RenderedConfig,
    ) -> Result<Plan, ApplyError> {
        if !self.last_apply.is_complete() {
            self.recover()?;
        }
        self.refresh_service_process().await;
        self.old.reap();
        self.recognize_unrecorded_servers(rendered)?;
        Ok(self.inspector.plan(rendered).await?)
    }

    /// Like [`Self::plan`], but where possible compares `rendered` with the last applied configuration instead of
    /// querying HAProxy. That comparison misses drift, so the caller must still call [`Self::plan`] periodically.
    ///
    /// # Errors
    /// See [`Self::plan`].
    pub async fn plan_fast(&mut self, rendered: &RenderedConfig) -> Result<Plan, ApplyError> {
        let map_ids = self.map_ids(rendered).await;
        // The configuration may refer to *external* files on this node, which hafleet does not write. The incremental
        // plan ignores those files, so use the plan only if they are unchanged.
        if let Some((plan, applied)) = self.incremental_plan(rendered, &map_ids)
            && let ChangedFiles::Unchanged = self
                .inspector
                .check_external_files(&applied, rendered)
                .await
        {
            return Ok(plan);
        }
        self.plan_from_runtime_state(rendered).await
    }

    /// Queries the IDs of the maps in the running process, by name. The query is skipped if no map has to be updated.
    async fn map_ids(&self, rendered: &RenderedConfig) -> BTreeMap<String, MapId> {
        let have_maps_changed = match &*self.inspector.shared.last_applied.lock() {
            Some((_, previous)) => previous.maps() != rendered.maps(),
            // Only `incremental_plan` needs the IDs, and it cannot run without a previous configuration.
            None => false,
        };
        if !have_maps_changed {
            return BTreeMap::new();
        }
        let Some(current) = self.inspector.live_process() else {
            return BTreeMap::new();
        };
        let socket = RuntimeSocket::new(&current.socket);
        let ids = runtime_state::map_ids(&socket, rendered, self.inspector.files()).await;
        ids.unwrap_or_default()
    }

    /// Plans by comparing `rendered` with the previously applied `RenderedConfig`, without querying HAProxy. Returns
    /// `None` if the process may no longer match that configuration, or if this kind of change needs a query.
    fn incremental_plan(
        &self,
        rendered: &RenderedConfig,
        map_ids: &BTreeMap<String, MapId>,
    ) -> Option<(Plan, Arc<AppliedConfig>)> {
        let current = self.inspector.live_process()?;
        let last_applied = self.inspector.shared.last_applied.lock();
        let (last_applied_to, previous) = last_applied.as_ref()?;
        // The process is known to match `previous` only if it has no unfinished work. It must have no servers that
        // await deletion or are in a slow start, and it must have started with its complete configuration.
        let is_state_known = matches!(self.last_apply, LastApply::InSync)
            && current.process == *last_applied_to
            && self.pending_removals.is_empty()
            && current.slow_starts.is_empty()
            && current.omitted.is_empty();
        if !is_state_known {
            return None;
        }
        let applied = current.applied?;
        let plan = plan::plan_incrementally(previous, rendered, &applied, map_ids)?;
        Some((plan, applied))
    }

    /// Plans and executes the change to `rendered`. `revision` is the spec revision that it was rendered from.
    ///
    /// # Errors
    /// See [`Self::plan`] and [`Self::execute`].
    pub async fn apply(
        &mut self,
        rendered: &RenderedConfig,
        revision: Revision,
    ) -> Result<ApplyOutcome, ApplyError> {
        let plan = self.plan(rendered).await?;
        self.execute(plan, rendered, revision).await
    }

    /// Like [`Self::execute_with`], for a caller that cannot render again.
    ///
    /// # Errors
    /// Also fails if the plan would start a version of HAProxy that `rendered` does not suit.
    pub async fn execute(
        &mut self,
        plan: Plan,
        rendered: &RenderedConfig,
        revision: Revision,
    ) -> Result<ApplyOutcome, ApplyError> {
        let render = |_| Err("the binary has changed since the last rendering".to_owned());
        self.execute_with(plan, rendered, revision, render).await
    }

    /// Executes `plan`, which must be a fresh plan for `rendered`. The plan starts HAProxy if it was not running. If a
    /// new process has a version that `rendered` does not suit, it runs the result of `render` for that version.
    ///
    /// This method is not cancel-safe. If it is cancelled, the next apply cleans up.
    ///
    /// # Errors
    /// After any error, HAProxy still runs its previous configuration and has lost no connections. The file on disk
    /// also has the previous configuration.
    pub async fn execute_with(
        &mut self,
        mut plan: Plan,
        rendered: &RenderedConfig,
        revision: Revision,
        render: impl FnOnce(Version) -> Result<RenderedConfig, String>,
    ) -> Result<ApplyOutcome, ApplyError> {
        let started_at = Instant::now();
        self.record_drift(&plan);
        if self.last_apply.is_complete() {
            self.last_apply = LastApply::Unfinished;
        }
        if plan.change == ApplyMethod::Nothing || plan.change == ApplyMethod::Runtime {
            plan = self.apply_at_runtime(rendered, revision, plan).await?;
        }
        // This is not an `else`, because `apply_at_runtime` returns a reload plan if the runtime change fails.
        let (mut handover, mut for_start) = (None, None);
        if plan.change == ApplyMethod::Reload || plan.change == ApplyMethod::Start {
            for_start = self.render_for_start(rendered, render).await?;
            let rendered = for_start.as_ref().unwrap_or(rendered);
            handover = self.start_new_process(rendered, revision).await?;
        }
        let rendered = for_start.as_ref().unwrap_or(rendered);
        self.was_applied = true;
        let process = self.process();
        *self.inspector.shared.last_applied.lock() =
            process.map(|process| (process, rendered.clone()));
        self.inspector.shared.on_apply.notify_one();
        self.prune_manual_states(rendered);
        self.inspector.files().remove_unused_maps(rendered);
        self.inspector.certificates().sweep(rendered);
        if let LastApply::Unfinished = self.last_apply {
            self.last_apply = match plan.change {
                ApplyMethod::Nothing | ApplyMethod::Runtime => LastApply::InSync,
                ApplyMethod::Reload | ApplyMethod::Start => LastApply::Reloaded,
            };
        }
        Ok(ApplyOutcome {
            change: plan.change,
            plan,
            duration: started_at.elapsed(),
            handover,
            pid: process.map(|process| process.pid).unwrap_or_default(),
        })
    }

    /// Starts a process for `rendered`, which takes over the ports and server state of the current process, if any.
    /// Returns the value of [`ApplyOutcome::handover`].
    async fn start_new_process(
        &mut self,
        rendered: &RenderedConfig,
        revision: Revision,
    ) -> Result<Option<String>, ApplyError> {
        self.stopwatch.start("read the servers' state");
        let hosts = self.resolve_hosts(rendered.body()).await;
        let carried_state = self.save_server_state(rendered, &hosts).await;
        let replace_result = self.replace(rendered, revision, hosts).await;
        // Clear the state file even after a failure, so that a later start loads no stale state.
        self.clear_server_state();
        let handover = replace_result?;
        self.last_apply = LastApply::Unfinished;
        // The old process may have had removed servers that still awaited deletion. The new process does not have them.
        self.pending_removals = PendingRemovals::default();
        self.pending_servers.track(carried_state.pending_servers);
        self.current.send_modify(|current| {
            if let Some(current) = current {
                current.slow_starts = carried_state.slow_starts;
            }
        });
        self.stopwatch.start("compare with the new process");
        self.reconcile_after_start(rendered).await;
        Ok(handover)
    }

    /// Returns the timings recorded since the last call, including those of failed applies. Each `Step` here is a timed
    /// phase of an apply, and is unrelated to the steps of a plan.
    pub fn take_steps(&mut self) -> Vec<Step> {
        self.stopwatch.take()
    }

    /// Records the drift that `plan` found, and logs each new item once.
    fn record_drift(&mut self, plan: &Plan) {
        for line in plan.drift.iter().filter(|line| !self.drift.contains(line)) {
            tracing::warn!(line, "drift detected: HAProxy was changed outside hafleet");
        }
        self.drift.clone_from(&plan.drift);
    }

    /// Restores the last good configuration file. A failure is only logged, so that it cannot mask the apply's error.
    pub(super) fn restore_file(&self) {
        if let Err(error) = self.inspector.files().restore_config() {
            tracing::error!(error = %with_causes(&error), "failed to restore the last good configuration");
        }
    }

    /// Returns the complete configuration file for a process whose runtime socket is `socket`. The file consists of the
    /// *prelude*, which holds hafleet's per-process settings, followed by `rendered`.
    pub(super) fn config_text(
        &self,
        rendered: &RenderedConfig,
        socket: &Path,
    ) -> Result<String, ApplyError> {
        let prelude = self.inspector.prelude(rendered, socket).map_err(|error| {
            let no_spec_path = "";
            ApplyError::Invalid(Diagnostics::from(Diagnostic::new(
                no_spec_path,
                error.to_string(),
            )))
        })?;
        Ok(rendered.file(&prelude))
    }

    /// Writes the maps and attached files that `rendered` refers to, without syncing them to disk.
    pub(super) fn write_aux_files(
        &self,
        rendered: &RenderedConfig,
    ) -> Result<UnsyncedFiles, ApplyError> {
        let files = self.inspector.files();
        // Attached files that have not changed are hard-linked from the previous configuration's directory.
        let previous_dir_and_files = match rendered.spec_files().is_empty() {
            true => None,
            false => {
                let last_applied = self.inspector.shared.last_applied.lock();
                let previous = last_applied.as_ref().map(|(_, previous)| previous);
                previous.map(|previous| (files.maps_dir(previous), previous.spec_files().to_vec()))
            }
        };
        Ok(files.write_maps(rendered, previous_dir_and_files.as_ref())?)
    }

    /// Removes the sockets and PID files of exited processes.
    pub(super) fn remove_stale_files(&self) {
        let mut numbers_in_use: Vec<_> = self.old.process_numbers().collect();
        numbers_in_use.extend(
            self.current
                .borrow()
                .as_ref()
                .map(|current| current.process_number),
        );
        self.inspector
            .files()
            .remove_stale_process_files(&numbers_in_use);
    }

    /// Cleans up after an interrupted apply.
    fn recover(&mut self) -> Result<(), ApplyError> {
        adopt::recover_config_file(self.inspector.files())?;
        self.retire_strays();
        Ok(())
    }

    /// Soft-stops *strays*: HAProxy processes that an agent started, but that are tracked as neither current nor old.
    /// An agent leaves a stray if it dies while starting a process. Does nothing if a service manager starts HAProxy.
    pub(super) fn retire_strays(&mut self) {
        if self.inspector.settings().process.is_service() {
            return;
        }
        let current = self
            .current
            .borrow()
            .as_ref()
            .map(|current| current.process);
        for managed in find_managed(self.inspector.files()) {
            if Some(managed.process) != current && !self.old.contains(managed.process) {
                let _ = managed.process.signal(Signal::USR1);
                self.retire(managed.process, managed.process_number);
            }
        }
        // Reap the HAProxy daemons that have exited. Skip the current process, because `record_exit` needs its status.
        reap_daemons(current);
    }

    /// Tracks `process` as an old process, which may drain until its `hard-stop-after` expires.
    pub(super) fn retire(&mut self, process: ProcessId, process_number: u64) {
        let hard_stop_after = adopt::hard_stop_after(self.inspector.files());
        self.old.add(process, process_number, hard_stop_after);
        self.old.reap();
    }

    /// Writes `applied.json`. `text` is the content of `haproxy.cfg`. Does nothing if `current.applied` is unknown.
    pub(super) fn persist_state(
        &self,
        current: &ActiveProcess,
        revision: Revision,
        text: &str,
    ) -> Result<(), ApplyError> {
        let Some(applied) = current.applied.clone() else {
            return Ok(());
        };
        let state = AppliedState {
            version: AppliedState::VERSION,
            revision,
            haproxy: applied.haproxy_version.unwrap_or(self.versions.running),
            config: applied,
            file_digest: Digest::of(text.as_bytes()),
            process_number: current.process_number,
            socket: current.socket.clone(),
            process: current.process,
            listeners: current.listeners.to_vec(),
            sockets: Some(current.sockets.to_vec()),
            omissions: current.omitted.clone(),
            manual_states: self.inspector.manual_states().servers(),
        };
        write_applied(self.inspector.files(), &state)?;
        Ok(())
    }
}
