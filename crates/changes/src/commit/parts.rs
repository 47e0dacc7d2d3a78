//! Commits changes to a team's parts, and keeps the newest parts when an admin replaces the spec.
//!
//! A part change is authorized against one revision of the spec, and is committed only if that revision is still the
//! newest. A change therefore cannot be committed after an admin has revoked the team's grant.

use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;

use hafleet_api::call::WriteIntent;
use hafleet_api::{Failure, access};
use hafleet_cluster::Expect;
use hafleet_dataplane::SpecOrigin;
use hafleet_identity::Caller;
use hafleet_model::spec::{PartId, PartSelection};
use hafleet_model::{Digest, Document, Revision};
use hafleet_state::{Fleet, StoredParts, WriteResult, split_parts};
use tokio::sync::MutexGuard;

use super::edits::MAX_ATTEMPTS;
use super::{CommitCause, SpecWriter};
use crate::parts::{self, PARTS_KEY, PartEdits};
use crate::validate::ValidatedSpec;

pub(crate) enum PartAction {
    Edit(PartEdits),
    /// Restores the part from the given spec revision. `None` undoes the part's last change.
    Restore(PartId, Option<Revision>),
}

pub(crate) struct PartChange {
    pub(crate) caller: Caller,
    /// The RPC, whose access rule applies.
    pub(crate) method: &'static str,
    /// Contains every part that `action` names. The caller is authorized for the team of this selection.
    pub(crate) parts: PartSelection,
    pub(crate) action: PartAction,
    pub(crate) expect: ExpectPart,
    pub(crate) skip_team_tests: bool,
}

/// The state in which the parts must be for a change to succeed.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum ExpectPart {
    Any,
    Absent,
    Digest(Digest),
    /// Each part that would change must still be as in this revision.
    AsIn(Revision),
}

/// Blocks part changes while an admin's change to the spec is validated and committed.
pub(crate) struct PartsGuard<'w> {
    _lock: MutexGuard<'w, ()>,
    /// The newest spec when the lock was acquired.
    base: Arc<Document>,
}

impl PartChange {
    /// Checks that the caller may change the parts, according to the teams in `spec`.
    fn authorize(&self, fleet: &Fleet, spec: Option<&Document>) -> Result<(), Failure> {
        let loaded = spec.and_then(|spec| fleet.specs.read(spec).ok());
        let spec = loaded.as_ref().map(|loaded| &loaded.spec);
        access::authorize_for_team(&self.caller, self.method, spec, Some(self.parts.team()))
    }

    /// Checks `expect` against the `stored` parts. Of the parts that `edits` names, those in `changed` would change.
    fn check_precondition(
        &self,
        fleet: &Fleet,
        stored: &StoredParts,
        edits: &PartEdits,
        changed: &BTreeSet<&PartId>,
    ) -> Result<(), Failure> {
        let digest = |id| parts::text_of(stored, id).map(|text| Digest::of(text.as_bytes()));
        let conflict = match self.expect {
            ExpectPart::Any => None,
            ExpectPart::Absent => edits.keys().find(|id| stored.contains_key(id)),
            ExpectPart::Digest(expected) => edits.keys().find(|id| digest(id) != Some(expected)),
            ExpectPart::AsIn(revision) => {
                let earlier = parts_at(fleet, revision)?;
                let mut ids = changed.iter().copied();
                ids.find(|id| parts::text_of(&earlier, id) != parts::text_of(stored, id))
            }
        };
        conflict.map_or(Ok(()), |id| Err(Failure::PartConflict(id.clone())))
    }
}

impl SpecWriter {
    /// Commits `change` against the newest spec. For a restore, also returns the revision that the part was taken from.
    pub(crate) async fn change_part(
        &self,
        change: &PartChange,
        intent: &WriteIntent,
    ) -> Result<(WriteResult, Option<Revision>), Failure> {
        self.fleet.require_leader()?;
        // Authorize early, so that unauthorized callers cannot queue for the locks. Each attempt authorizes again.
        change.authorize(&self.fleet, self.fleet.specs.document().as_deref())?;
        let _queue = self.team_queue.lock().await;
        let _parts_lock = self.parts_lock.lock().await;
        let _edit_lock = self.edit_lock.lock().await;
        let mut attempts_left = MAX_ATTEMPTS;
        loop {
            attempts_left -= 1;
            match self.try_change_part(change, intent).await {
                Err(error) if error.is_conflict() && attempts_left > 0 => {}
                result => return result,
            }
        }
    }

    /// Makes one attempt at [`Self::change_part`]. Fails with a conflict if the spec changes before the commit.
    async fn try_change_part(
        &self,
        change: &PartChange,
        intent: &WriteIntent,
    ) -> Result<(WriteResult, Option<Revision>), Failure> {
        let fleet = &self.fleet;
        fleet.require_leader()?;
        let current = fleet.specs.document().ok_or(Failure::NoSpec)?;
        change.authorize(fleet, Some(&current))?;
        let stored = parts::read(&fleet.specs, current.body())?;

        let (edits, restored_from) = match &change.action {
            PartAction::Edit(edits) => (edits.clone(), None),
            PartAction::Restore(id, revision) => {
                let revision = match revision {
                    Some(revision) => *revision,
                    None => before_last_change(fleet, &stored, id)?,
                };
                let text = parts::text_of(&parts_at(fleet, revision)?, id).cloned();
                (PartEdits::from([(id.clone(), text)]), Some(revision))
            }
        };
        let next = parts::edited(&stored, &edits, &intent.author, current.revision());
        let changed = parts::changed(&stored, &next);
        change.check_precondition(fleet, &stored, &edits, &changed)?;
        if changed.is_empty() {
            let written = WriteResult::confirm_existing(&fleet.cluster, &current, &intent.author);
            return Ok((written.await, restored_from));
        }

        // All parts form one attachment of the spec. Commit the current spec with an updated attachment.
        let files = HashMap::from([(PARTS_KEY.to_owned(), parts::encode(&next)?)]);
        let resolved = self
            .validator
            .files
            .resolve_proposal(current.body(), files, None)
            .await?;
        let origin = SpecOrigin::Part {
            skip_team_tests: change.skip_team_tests,
        };
        let spec = self.validate(&resolved.text, origin, intent).await?;
        let expect = Expect::Exactly(current.revision_id());
        let label = PartSelection::of(change.parts.team(), changed);
        let written = self.commit(spec, CommitCause::Parts(&label), expect, intent.clone());
        Ok((written.await?, restored_from))
    }

    /// Stops parts from changing until the guard is dropped. Returns `None` if the fleet has no teams.
    pub(crate) async fn lock_parts(&self) -> Option<PartsGuard<'_>> {
        let has_teams = self
            .fleet
            .specs
            .newest()
            .is_some_and(|newest| !newest.spec.teams.is_empty());
        if !has_teams {
            return None;
        }
        let lock = self.parts_lock.lock().await;
        let base = self.fleet.specs.document()?;
        Some(PartsGuard { _lock: lock, base })
    }

    /// Replaces the current spec with `spec`. The write fails with a conflict in these cases:
    ///
    /// - `expected` is set, and is not the current revision.
    /// - `expected` is `None`, and the parts have changed since `guard` was acquired. The guard cannot prevent every
    ///   such change: a new leader may still receive the previous leader's last part change through replication.
    pub(crate) async fn replace(
        &self,
        spec: ValidatedSpec<'_>,
        expected: Option<Revision>,
        guard: Option<&PartsGuard<'_>>,
        intent: WriteIntent,
    ) -> Result<WriteResult, Failure> {
        let base = match guard {
            Some(guard) if expected.is_none() => &guard.base,
            _ => {
                let expect = expected.map_or(Expect::Any, Expect::Revision);
                return self
                    .commit(spec, CommitCause::Replace, expect, intent)
                    .await;
            }
        };
        // Block edits to the spec. An edit would change the revision that is read below, and cause a conflict.
        let _lock = self.edit_lock.lock().await;
        let current = self.fleet.specs.document().ok_or(Failure::NoSpec)?;
        let (_, current_parts_digest) = split_parts(current.body());
        let (_, base_parts_digest) = split_parts(base.body());
        let expected = match current_parts_digest == base_parts_digest {
            true => current.revision_id(),
            // The parts have changed. Expect the outdated revision, so that the commit fails with a conflict.
            false => base.revision_id(),
        };
        let expect = Expect::Exactly(expected);
        self.commit(spec, CommitCause::Replace, expect, intent)
            .await
    }
}

fn parts_at(fleet: &Fleet, revision: Revision) -> Result<StoredParts, Failure> {
    parts::read(&fleet.specs, fleet.revision(Some(revision))?.body())
}

/// Returns the spec revision that precedes the last change of the part `id`. Removing the part counts as a change.
fn before_last_change(
    fleet: &Fleet,
    stored: &StoredParts,
    id: &PartId,
) -> Result<Revision, Failure> {
    let previous = match stored.get(id) {
        Some(part) => part.previous,
        None => parts::before_removal(fleet, id)?,
    };
    previous.ok_or_else(|| {
        let problem = match stored.contains_key(id) {
            true => format!(
                "{id} has no earlier version, because a restore or the fleet's first spec added it; name a revision \
                 from `hafleet spec history`, or run `hafleet part remove {id}`"
            ),
            false => format!(
                "no earlier version of {id} is known; name a revision from `hafleet spec history`"
            ),
        };
        Failure::invalid("revision", problem)
    })
}
