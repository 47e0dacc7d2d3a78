//! The steps of `hafleet apply`. Also defines [`Changes`], which bundles the services that change the spec.
//!
//! A rollout first runs the new spec (the *candidate*) on canary nodes. The rollout's *last wave* commits the candidate
//! as the fleet's spec, and then monitors the traffic so that the change can still be rolled back.

use std::collections::HashMap;
use std::sync::Arc;

use hafleet_api::call::WriteIntent;
use hafleet_api::{Failure, v1};
use hafleet_dataplane::{LocalNode, SpecOrigin};
use hafleet_model::rollout::Rollout;
use hafleet_model::spec::{Diagnostic, SpecPermission};
use hafleet_model::{Document, Revision};
use hafleet_state::{Features, Fleet, Permits, Traces, WriteResult};
use tokio::sync::watch;

use crate::commit::SpecWriter;
use crate::files::SpecFiles;
use crate::parts::{self, Replacement};
use crate::rollout::assessment::ChangeChecks;
use crate::rollout::outcomes::RolloutOutcomes;
use crate::rollout::waves::{ApplyOptions, Delivery};
use crate::rollout::{CriticalProblems, NodeStatistics, Rollouts};
use crate::rollout_store::{RolloutEnding, RolloutStore};
use crate::validate::Validator;
use crate::validate::undo::check_undo;

/// The services that validate, commit and roll out specs. Every RPC handler that changes the spec uses them.
#[derive(Clone)]
pub struct Changes {
    pub(crate) fleet: Fleet,
    pub(crate) local: LocalNode,
    pub(crate) validator: Validator,
    pub(crate) writer: Arc<SpecWriter>,
    pub rollouts: Rollouts,
    /// Limits concurrent validations for callers who lack the permission to apply specs.
    pub permits: Permits,
}

/// A spec that a caller wants to apply.
pub(crate) struct Proposal {
    pub(crate) text: String,
    /// The contents of the spec's files that the fleet may not have yet, by name.
    pub(crate) files: HashMap<String, String>,
    /// The teams' parts to store with the spec, or `None` to keep the newest parts.
    pub(crate) parts: Replacement,
    pub(crate) origin: SpecOrigin,
    /// The revision that must still be current when the spec is written.
    pub(crate) expected: Option<Revision>,
    /// The revision from which the caller started editing. The proposal must not undo changes that were made since.
    pub(crate) base_revision: Option<Revision>,
    pub(crate) options: ApplyOptions,
}

/// The outcome of [`Changes::apply`].
pub(crate) enum Applied {
    /// The spec is now the fleet's spec.
    Committed(Box<WriteResult>),
    /// The spec is the candidate of a rollout.
    Staged {
        response: Box<v1::WriteSpecResponse>,
        /// The revision of the overrides that this call wrote to start the rollout, or `None` if it wrote nothing.
        overrides_revision: Option<Revision>,
    },
}

impl Changes {
    pub fn new(
        local: LocalNode,
        features: Features,
        traces: Traces,
        statistics: Arc<dyn NodeStatistics>,
        problems: Arc<dyn CriticalProblems>,
    ) -> Self {
        let fleet = || local.fleet.clone();
        let specs = local.fleet.specs.clone();
        let store = RolloutStore { fleet: fleet() };
        let validator = Validator {
            fleet: fleet(),
            renderer: local.renderer.clone(),
            files: SpecFiles { specs },
            features,
        };
        let writer = Arc::new(SpecWriter::new(validator.clone(), store.clone(), traces));
        let rollouts = Rollouts {
            fleet: fleet(),
            validator: validator.clone(),
            writer: Arc::clone(&writer),
            store,
            statistics,
            problems,
            status: watch::Sender::default(),
            checks: ChangeChecks::default(),
            outcomes: RolloutOutcomes::default(),
        };
        // Callers who need a permit get only one validation at a time, because a validation may use 1 GiB of memory.
        let permits = Permits::new(1, "spec validations");
        Self {
            fleet: fleet(),
            local,
            validator,
            writer,
            rollouts,
            permits,
        }
    }

    /// Validates `text` as a *local configuration*, which replaces the fleet's spec on this node only. Therefore, the
    /// HAProxy versions of other nodes are not checked.
    pub async fn check_local_config(&self, text: &str) -> Result<(), Failure> {
        let origin = SpecOrigin::Proposed(SpecPermission::Apply);
        let rendered = self.local.renderer.read(text, origin)?;
        self.validator
            .check_with_haproxy(&rendered, text)
            .await
            .map(drop)
    }

    /// Parses and validates a proposal, and then commits it or starts its rollout.
    ///
    /// This method commits through [`SpecWriter::replace`], which calls [`SpecWriter::commit`]. All other spec changes
    /// call `commit` too. A commit has up to four steps. Their order matters, because the leader may fail midway:
    ///
    /// 1. **Overrides.** An *edit*, such as `hafleet file put`, is also applied to any running candidate. The overrides
    ///    keep both the unedited and the edited candidate, so that canaries never miss an edit (invariant I19).
    /// 2. **Endpoints.** The new spec's sources are read, and static servers that they replace are copied to the
    ///    endpoints, so that no backend starts empty.
    /// 3. **Spec.** This write is the commit. Just before it, the overrides receive any watch that the caller requests,
    ///    and lose any old candidate that is based on the new text and would become active again (I16).
    /// 4. **Overrides.** If the new spec ended a rollout, that is recorded. A failure here is harmless, because step 3
    ///    has already ended the rollout.
    pub(crate) async fn apply(
        &self,
        proposal: Proposal,
        intent: WriteIntent,
    ) -> Result<Applied, Failure> {
        let writer = &self.writer;
        let rollouts = &self.rollouts;
        let store = &self.rollouts.store;
        let origin = proposal.origin;
        let author = intent.author.as_str();

        let parts_guard = writer.lock_parts().await;
        let expected = parts::precondition(&self.fleet, proposal.expected, &proposal.parts)?;
        let files = parts::add_to_files(&self.fleet.specs, proposal.files, proposal.parts, author)?;
        let resolved = self
            .validator
            .files
            .resolve_proposal(&proposal.text, files, None)
            .await?;
        // Resolving the files and parts rewrites the text, which can move lines. `line_shift` maps the line numbers in
        // diagnostics back to the caller's text.
        let text = resolved.text.as_str();
        let line_shift = resolved.line_shift;

        // If the caller gave a base revision, `check_undo` checks whether the proposal undoes other users' later
        // changes. A concurrent write would invalidate that check. The commit therefore expects the revision that is
        // current now, unless the caller has specified an expected revision.
        let undo_checked_revision = proposal
            .base_revision
            .and(self.fleet.specs.document())
            .map(|spec| spec.revision());
        let expected = expected.or(undo_checked_revision);
        let mut warnings =
            check_undo(&self.fleet, text, author, proposal.base_revision, None).await?;

        // Builds the result for a proposal that is a rollout's candidate. The rollout controller commits it later.
        let staged_response = |current: &Document,
                               rollout: &Rollout,
                               written: WriteResult,
                               warnings: Vec<Diagnostic>| {
            let overrides_revision = (!written.is_unchanged).then_some(written.header.id.revision);
            let mut response = rollouts.apply_response(current, rollout, written);
            response.warnings = warnings.into_iter().map(Into::into).collect();
            response.sign_in_changes = self.validator.files.sign_in_changes(Some(current), text);
            response.exposures = self.validator.files.exposures(Some(current), text);
            Ok(Applied::Staged {
                response: response.into(),
                overrides_revision,
            })
        };
        // Start a rollout if the proposal needs one.
        let last_wave_plan = match rollouts.delivery(text, &intent, proposal.options).await? {
            Delivery::InProgress(current, rollout) => {
                let overrides = self.fleet.overrides.document().ok_or(Failure::NoRollout)?;
                let confirmed =
                    WriteResult::confirm_existing(&self.fleet.cluster, &overrides, author).await;
                return staged_response(&current, &rollout, confirmed, warnings);
            }
            Delivery::Waves(current, new_rollout) => {
                // If the previous rollout's last wave is still being monitored, the new rollout interrupts that wave.
                let previous_rollout = self.fleet.promoted_rollout();
                let started = rollouts.start(text, origin, expected, *new_rollout).await;
                let (rollout, written, rollout_warnings) =
                    started.map_err(|failure| line_shift.remap_failure(failure))?;
                if let Some(previous_rollout) = previous_rollout {
                    let ending = RolloutEnding::interrupted_by(author);
                    store
                        .interrupt_last_wave(&previous_rollout, author, &ending)
                        .await;
                }
                return staged_response(
                    &current,
                    &rollout,
                    written,
                    [line_shift.remap_diagnostics(rollout_warnings), warnings].concat(),
                );
            }
            // The caller has resubmitted the committed spec, which aborts the running rollout.
            Delivery::Aborts(rollout) => {
                warnings.push(store.abort_for_current_spec(&rollout, author).await?);
                None
            }
            Delivery::WithoutCanary(plan) => Some(*plan),
            Delivery::Direct => None,
        };

        // No canary is needed, so commit the spec now.
        let spec = writer.validate(text, origin, &intent).await;
        let mut spec = spec.map_err(|failure| line_shift.remap_failure(failure))?;
        spec.warnings = line_shift.remap_diagnostics(std::mem::take(&mut spec.warnings));
        let written = writer.replace(spec, expected, parts_guard.as_ref(), intent.clone());
        let mut written = written.await?;
        written.warnings.extend(warnings);

        // A fleet with one load balancer cannot have canaries. Its rollout has only the last wave, which starts here.
        if let Some(plan) = last_wave_plan
            && let Err(failure) = store.start_last_wave(plan, written.header.id, intent).await
        {
            let warning = format!("this change will not be rolled back automatically: {failure}");
            let no_field_path = "";
            written
                .warnings
                .push(Diagnostic::new(no_field_path, warning));
        }
        Ok(Applied::Committed(written.into()))
    }
}
