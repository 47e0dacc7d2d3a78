//! Bringing HAProxy to a configuration, so that a failure at any step costs nothing.
//!
//! What a running process can be told is in `soft`, what takes a new process is in `replace`; here is what decides
//! between them, and what both need: the file, and the notes on it.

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

/// What an apply did.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Applied {
    /// How deep the change went; deeper than planned where HAProxy refused a command.
    pub change: Change,
    /// The plan that was carried out.
    pub plan: Plan,
    /// How long it took in all.
    pub duration: Duration,
    /// How the old process handed over, and why so; none when none had to.
    pub handover: Option<String>,
    /// The process that serves now.
    pub pid: u32,
}

impl Proxy {
    /// Finds the least that brings HAProxy to `rendered`, for [`Self::carry_out`]. Clears up first after an apply that
    /// was cut short.
    ///
    /// # Errors
    /// When HAProxy runs but does not answer, or the directory cannot be used.
    pub async fn plan(&mut self, rendered: &Rendered) -> Result<Plan, ApplyError> {
        if self.is_unfinished {
            self.mend()?;
        }
        self.find_again().await;
        self.old.look_after();
        Ok(self.inspector.plan(rendered).await?)
    }

    /// The same soon: HAProxy is not asked what it runs where that is known, and tells what to do. What somebody else has changed in
    /// it is then not seen, so this is for changes between one [`Self::plan`] and the next.
    ///
    /// # Errors
    /// As there.
    pub async fn plan_soon(&mut self, rendered: &Rendered) -> Result<Plan, ApplyError> {
        let maps = self.map_ids(rendered).await;
        if let Some((plan, known)) = self.known_plan(rendered, &maps)
            && let ChangedFiles::Nothing = self.inspector.newer_files(&known, rendered).await
        {
            return Ok(plan);
        }
        self.plan(rendered).await
    }

    /// What the process calls its maps, where those of `rendered` are others than it was brought to.
    async fn map_ids(&self, rendered: &Rendered) -> BTreeMap<String, u32> {
        let is_same = match &*self.inspector.shared.applied.lock() {
            Some((_, before)) => before.maps() == rendered.maps(),
            None => true,
        };
        let Some(current) = self.inspector.alive().filter(|_| !is_same) else {
            return BTreeMap::new();
        };
        let socket = RuntimeSocket::new(&current.socket);
        let ids = running::map_ids(&socket, rendered, self.inspector.files()).await;
        ids.unwrap_or_default()
    }

    /// What leads to `rendered`, and what the process knows; none where HAProxy has to be asked more than what it calls its `maps`.
    fn known_plan(
        &self,
        rendered: &Rendered,
        maps: &BTreeMap<String, u32>,
    ) -> Option<(Plan, Arc<Known>)> {
        let current = self.inspector.alive()?;
        let applied = self.inspector.shared.applied.lock();
        let (process, before) = applied.as_ref()?;
        let is_sure = self.is_as_applied
            && !self.is_unfinished
            && current.process == *process
            && self.pending_removals.is_empty()
            && current.warming.is_empty()
            && current.left_out.is_empty();
        let known = current.known.filter(|_| is_sure)?;
        Some((plan::between(before, rendered, &known, maps)?, known))
    }

    /// Brings HAProxy to `rendered`, which the spec's `revision` became: [`Self::plan`] and [`Self::carry_out`].
    ///
    /// # Errors
    /// As those.
    pub async fn apply(
        &mut self,
        rendered: &Rendered,
        revision: Revision,
    ) -> Result<Applied, ApplyError> {
        let plan = self.plan(rendered).await?;
        self.carry_out(plan, rendered, revision).await
    }

    /// Brings HAProxy to `rendered`, which the spec's `revision` became, by a `plan` that was made for it a moment ago. A
    /// process that was found dead is started.
    ///
    /// Not cancel-safe: run it to its end. What a cancelled one leaves is mended by the next.
    ///
    /// # Errors
    /// What failed. HAProxy then runs what it ran before, without a connection lost, and the file on disk is that one.
    pub async fn carry_out(
        &mut self,
        plan: Plan,
        rendered: &Rendered,
        revision: Revision,
    ) -> Result<Applied, ApplyError> {
        self.is_unfinished = true;
        let applied = self.do_all_of(plan, rendered, revision).await?;
        self.is_unfinished = false;
        Ok(applied)
    }

    async fn do_all_of(
        &mut self,
        mut plan: Plan,
        rendered: &Rendered,
        revision: Revision,
    ) -> Result<Applied, ApplyError> {
        let begun = Instant::now();
        self.see_drift(&plan);
        self.is_as_applied = false;
        let mut handover = None;
        if plan.change == Change::Nothing || plan.change == Change::Runtime {
            plan = self.apply_softly(rendered, revision, plan).await?;
            self.is_as_applied = plan.change <= Change::Runtime;
        }
        if plan.change == Change::Reload || plan.change == Change::Start {
            self.stopwatch.begin("read the servers' state");
            // Neither needs the other, and both are mostly waiting.
            let (carried, found) = tokio::join!(self.carry_state(rendered), self.look_at_binary());
            let replaced = match found {
                Ok(()) => self.replace(rendered, revision).await,
                Err(error) => Err(error),
            };
            self.forget_state();
            handover = replaced?;
            // The new process has none of those that were on their way out of the one before it.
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
            duration: begun.elapsed(),
            handover,
            pid: process.map(|process| process.pid).unwrap_or_default(),
        })
    }

    /// How long each step took since this was last asked, also of applies that failed.
    pub fn take_steps(&mut self) -> Vec<Step> {
        self.stopwatch.take()
    }

    /// Keeps what a plan found changed behind our back, and says it once.
    fn see_drift(&mut self, plan: &Plan) {
        for line in plan.drift.iter().filter(|line| !self.drift.contains(line)) {
            tracing::warn!(line, "drift detected: HAProxy was changed outside hafleet");
        }
        self.drift.clone_from(&plan.drift);
    }

    /// Puts the last good file back. That this fails is no reason to hide why it is needed.
    pub(super) fn restore_file(&self) {
        if let Err(error) = self.inspector.files().restore_config() {
            tracing::error!(error = %with_causes(&error), "failed to restore the last good configuration");
        }
    }

    /// The file that `rendered` becomes for the process whose runtime socket is `socket`.
    pub(super) fn file_of(&self, rendered: &Rendered, socket: &Path) -> Result<String, ApplyError> {
        let prelude = self.inspector.prelude(rendered, socket).map_err(|error| {
            ApplyError::Invalid(Findings::from(Finding::new("", error.to_string())))
        })?;
        Ok(rendered.file(&prelude))
    }

    /// Writes what that file names beside it.
    pub(super) fn lay_out(&self, rendered: &Rendered) -> Result<Pending, ApplyError> {
        let files = self.inspector.files();
        let former = match rendered.given().is_empty() {
            true => None,
            false => {
                let applied = self.inspector.shared.applied.lock();
                let before = applied.as_ref().map(|(_, before)| before);
                before.map(|before| (files.maps_dir(before), before.given().to_vec()))
            }
        };
        Ok(files.write_maps(rendered, former.as_ref())?)
    }

    /// Removes sockets and pid files of processes that ended.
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

    /// Clears up after an apply that was cut short: processes of ours that nobody knows of are told to finish, and the file
    /// is again the one that runs.
    fn mend(&mut self) -> Result<(), ApplyError> {
        adopt::mend_file(self.inspector.files())?;
        self.retire_strays();
        Ok(())
    }

    /// Tells processes of ours to finish that nobody knows of: an agent before us died while it started them.
    pub(super) fn retire_strays(&mut self) {
        if self.inspector.settings().process.is_service() {
            return;
        }
        let current = self
            .current
            .borrow()
            .as_ref()
            .map(|current| current.process);
        for found in find_ours(self.inspector.files()) {
            if Some(found.process) != current && !self.old.has(found.process) {
                let _ = found.process.signal(Signal::USR1);
                self.retire(found.process, found.generation);
            }
        }
        take_remains_of_daemons(current);
    }

    /// Counts `process` among the old ones, for as long as its configuration allows.
    pub(super) fn retire(&mut self, process: ProcessId, generation: u64) {
        let limit = adopt::hard_stop_after(self.inspector.files());
        self.old.add(process, generation, limit);
        self.old.look_after();
    }

    pub(super) fn note(
        &self,
        current: &Current,
        revision: Revision,
        text: &str,
    ) -> Result<(), ApplyError> {
        let Some(known) = current.known.clone() else {
            return Ok(());
        };
        let state = AppliedState {
            version: AppliedState::VERSION,
            revision,
            known,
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
