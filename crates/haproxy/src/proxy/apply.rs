//! Applies a configuration so that a failure at any step leaves HAProxy serving.
//!
//! `runtime_apply` updates the running process, and `replace` starts a new one. This module chooses between them and
//! maintains what both need: the configuration file and the applied state.

use hafleet_model::with_causes;
use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use hafleet_kit::Step;
use hafleet_model::report::Change;
use hafleet_model::spec::{Finding, Findings};
use hafleet_model::{Digest, Revision};
use rustix::process::Signal;

use super::adopt::Current;
use super::changed_files::ChangedFiles;
use super::pending_removals::PendingRemovals;
use super::{ApplyError, Proxy, adopt, running};
use crate::files::Pending;
use crate::plan::{self, Known, Plan};
use crate::process::{AppliedState, ProcessId, find_ours, take_remains_of_daemons, write_applied};
use crate::render::Rendered;
use crate::runtime::RuntimeSocket;

/// The result of a successful apply.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Applied {
    /// The kind of change made. A runtime change is escalated to a reload if HAProxy rejects a command.
    pub change: Change,
    /// The plan that was executed.
    pub plan: Plan,
    pub duration: Duration,
    /// The handover strategy and the reason for it, or `None` if no process was replaced.
    pub handover: Option<String>,
    /// The PID of the active process.
    pub pid: u32,
}

impl Proxy {
    /// Plans the least disruptive change to `rendered`, for [`Self::execute`]. It first cleans up after an interrupted
    /// apply.
    ///
    /// # Errors
    /// Fails if HAProxy is running but does not respond, or if the directory cannot be used.
    pub async fn plan(&mut self, rendered: &Rendered) -> Result<Plan, ApplyError> {
        if self.is_unfinished {
            self.mend()?;
        }
        self.find_again().await;
        self.old.look_after();
        Ok(self.inspector.plan(rendered).await?)
    }

    /// Like [`Self::plan`], but does not query HAProxy if the applied configuration is enough to derive the steps. That
    /// path cannot detect drift, so the caller must still call [`Self::plan`] periodically.
    ///
    /// # Errors
    /// See [`Self::plan`].
    pub async fn plan_soon(&mut self, rendered: &Rendered) -> Result<Plan, ApplyError> {
        let maps = self.map_ids(rendered).await;
        if let Some((plan, applied)) = self.known_plan(rendered, &maps)
            && let ChangedFiles::Nothing = self.inspector.newer_files(&applied, rendered).await
        {
            return Ok(plan);
        }
        self.plan(rendered).await
    }

    /// Queries the IDs of the process's maps, but only if the maps of `rendered` differ from the applied ones.
    async fn map_ids(&self, rendered: &Rendered) -> BTreeMap<String, u32> {
        let is_unchanged = match &*self.inspector.shared.applied.lock() {
            Some((_, previous)) => previous.maps() == rendered.maps(),
            None => true,
        };
        let Some(current) = self.inspector.alive().filter(|_| !is_unchanged) else {
            return BTreeMap::new();
        };
        let socket = RuntimeSocket::new(&current.socket);
        let ids = running::map_ids(&socket, rendered, self.inspector.files()).await;
        ids.unwrap_or_default()
    }

    /// Returns an incremental plan for `rendered` and the applied configuration, or `None` if HAProxy has to be queried
    /// for more than the IDs of its `maps`.
    fn known_plan(
        &self,
        rendered: &Rendered,
        maps: &BTreeMap<String, u32>,
    ) -> Option<(Plan, Arc<Known>)> {
        let current = self.inspector.alive()?;
        let last_applied = self.inspector.shared.applied.lock();
        let (process, previous) = last_applied.as_ref()?;
        let is_state_known = self.is_as_applied
            && !self.is_unfinished
            && current.process == *process
            && self.pending_removals.is_empty()
            && current.warming.is_empty()
            && current.left_out.is_empty();
        let applied = current.known.filter(|_| is_state_known)?;
        Some((plan::between(previous, rendered, &applied, maps)?, applied))
    }

    /// Plans and executes the change to `rendered`, the configuration of the spec's `revision`.
    ///
    /// # Errors
    /// See [`Self::plan`] and [`Self::execute`].
    pub async fn apply(
        &mut self,
        rendered: &Rendered,
        revision: Revision,
    ) -> Result<Applied, ApplyError> {
        let plan = self.plan(rendered).await?;
        self.carry_out(plan, rendered, revision).await
    }

    /// Executes `plan`, which must have just been made for `rendered`, the configuration of the spec's `revision`.
    /// HAProxy is started if it was found dead.
    ///
    /// This method is not cancel-safe. If it is cancelled, the next apply cleans up.
    ///
    /// # Errors
    /// After any error, HAProxy still runs its previous configuration without having lost a connection, and the file on
    /// disk matches it.
    pub async fn carry_out(
        &mut self,
        plan: Plan,
        rendered: &Rendered,
        revision: Revision,
    ) -> Result<Applied, ApplyError> {
        self.is_unfinished = true;
        let outcome = self.do_all_of(plan, rendered, revision).await?;
        self.is_unfinished = false;
        Ok(outcome)
    }

    async fn do_all_of(
        &mut self,
        mut plan: Plan,
        rendered: &Rendered,
        revision: Revision,
    ) -> Result<Applied, ApplyError> {
        let started_at = Instant::now();
        self.see_drift(&plan);
        self.is_as_applied = false;
        let mut handover = None;
        if plan.change == Change::Nothing || plan.change == Change::Runtime {
            plan = self.apply_softly(rendered, revision, plan).await?;
            self.is_as_applied = plan.change <= Change::Runtime;
        }
        if plan.change == Change::Reload || plan.change == Change::Start {
            self.stopwatch.begin("read the servers' state");
            // These are independent and mostly wait for I/O, so run them concurrently.
            let (carried, binary_check) = tokio::join!(self.carry_state(rendered), self.look_at_binary());
            let replaced = match binary_check {
                Ok(()) => self.replace(rendered, revision).await,
                Err(error) => Err(error),
            };
            self.forget_state();
            handover = replaced?;
            // The new process does not have the servers whose removal was pending.
            self.pending_removals = PendingRemovals::default();
            self.newcomers.expect(carried.newcomers);
            self.current.send_modify(|current| {
                if let Some(current) = current {
                    current.warming = carried.warming;
                }
            });
            self.stopwatch.begin("compare with the new process");
            self.settle(rendered).await;
        }
        self.was_applied = true;
        let process = self.process();
        *self.inspector.shared.applied.lock() = process.map(|process| (process, rendered.clone()));
        self.keep_by_hand(rendered);
        self.inspector.files().sweep_maps(rendered);
        self.inspector.certificates().sweep(rendered);
        Ok(Applied {
            change: plan.change,
            plan,
            duration: started_at.elapsed(),
            handover,
            pid: process.map(|process| process.pid).unwrap_or_default(),
        })
    }

    /// Returns the step timings recorded since the last call, including those of failed applies.
    pub fn take_steps(&mut self) -> Vec<Step> {
        self.stopwatch.take()
    }

    /// Records the drift that `plan` found, and logs each new item once.
    fn see_drift(&mut self, plan: &Plan) {
        for line in plan.drift.iter().filter(|line| !self.drift.contains(line)) {
            tracing::warn!(line, "drift detected: HAProxy was changed outside hafleet");
        }
        self.drift.clone_from(&plan.drift);
    }

    /// Restores the last good configuration file. A failure is only logged, so that it does not mask the original
    /// error.
    pub(super) fn restore_file(&self) {
        if let Err(error) = self.inspector.files().restore_config() {
            tracing::error!(error = %with_causes(&error), "failed to restore the last good configuration");
        }
    }

    /// Returns the complete configuration file for a process whose runtime socket is `socket`.
    pub(super) fn file_of(&self, rendered: &Rendered, socket: &Path) -> Result<String, ApplyError> {
        let prelude = self.inspector.prelude(rendered, socket).map_err(|error| {
            ApplyError::Invalid(Findings::from(Finding::new("", error.to_string())))
        })?;
        Ok(rendered.file(&prelude))
    }

    /// Writes the auxiliary files that the configuration refers to.
    pub(super) fn lay_out(&self, rendered: &Rendered) -> Result<Pending, ApplyError> {
        let files = self.inspector.files();
        let previous_files = match rendered.given().is_empty() {
            true => None,
            false => {
                let applied = self.inspector.shared.applied.lock();
                let previous = applied.as_ref().map(|(_, previous)| previous);
                previous.map(|previous| (files.maps_dir(previous), previous.given().to_vec()))
            }
        };
        Ok(files.write_maps(rendered, previous_files.as_ref())?)
    }

    /// Removes the sockets and PID files of processes that have exited.
    pub(super) fn sweep(&self) {
        let mut kept: Vec<_> = self.old.generations().collect();
        kept.extend(
            self.current
                .borrow()
                .as_ref()
                .map(|current| current.generation),
        );
        self.inspector.files().sweep(&kept);
    }

    /// Cleans up after an interrupted apply: restores the configuration file that is in effect, and soft-stops stray
    /// processes.
    fn mend(&mut self) -> Result<(), ApplyError> {
        adopt::mend_file(self.inspector.files())?;
        self.retire_strays();
        Ok(())
    }

    /// Soft-stops untracked processes, which remain if an agent died while starting them.
    pub(super) fn retire_strays(&mut self) {
        if self.inspector.settings().process.is_service() {
            return;
        }
        let current = self
            .current
            .borrow()
            .as_ref()
            .map(|current| current.process);
        for managed in find_ours(self.inspector.files()) {
            if Some(managed.process) != current && !self.old.has(managed.process) {
                let _ = managed.process.signal(Signal::USR1);
                self.retire(managed.process, managed.generation);
            }
        }
        take_remains_of_daemons(current);
    }

    /// Tracks `process` as an old process, which may drain until its `hard-stop-after` expires.
    pub(super) fn retire(&mut self, process: ProcessId, generation: u64) {
        let limit = adopt::hard_stop_after(self.inspector.files());
        self.old.add(process, generation, limit);
        self.old.look_after();
    }

    /// Writes the applied state for `current`, whose configuration file is `text`, to `applied.json`.
    pub(super) fn note(
        &self,
        current: &Current,
        revision: Revision,
        text: &str,
    ) -> Result<(), ApplyError> {
        let Some(applied) = current.known.clone() else {
            return Ok(());
        };
        let state = AppliedState {
            version: AppliedState::VERSION,
            revision,
            known: applied,
            file_digest: Digest::of(text.as_bytes()),
            generation: current.generation,
            socket: current.socket.clone(),
            process: current.process,
            haproxy: self.binary().version,
            listeners: current.listeners.to_vec(),
            sockets: Some(current.sockets.to_vec()),
            left_out: current.left_out.clone(),
            by_hand: self.inspector.by_hand().servers(),
        };
        write_applied(self.inspector.files(), &state)?;
        Ok(())
    }
}
