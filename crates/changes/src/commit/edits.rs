//! Applies edits, such as adding a server, to the newest spec, and commits the result.
//!
//! A *call* is one request with one or more edits. A lock serialises the calls so that they do not conflict. If several
//! calls from the same author are waiting for the lock, they are batched into one revision.
//!
//! A *feed update* is an edit by a job that replaces one file regularly, with `hafleet file put --feed`.

use std::sync::Arc;

use hafleet_api::call::WriteIntent;
use hafleet_api::v1::spec_edit::Action;
use hafleet_api::{Failure, v1};
use hafleet_cluster::Expect;
use hafleet_dataplane::SpecOrigin;
use hafleet_model::spec::Diagnostic;
use hafleet_model::{Document, Revision};
use hafleet_state::WriteResult;
use tokio::sync::oneshot;

use super::{CommitCause, SpecWriter};
use crate::edit::describe_edits;
use crate::parts::after_part_changes;

/// The maximum number of attempts to commit an edit that conflicts with concurrent writes.
pub(super) const MAX_ATTEMPTS: usize = 5;
/// The spec to which edits are applied if the fleet has no spec yet.
pub const EMPTY_SPEC: &str = "version: 1\n";
/// The maximum number of queued calls that are batched into one revision.
const MAX_BATCH_SIZE: usize = 64;

/// A call that is waiting for the edit lock. The lock's holder may commit this call's edits and send the `reply`.
#[derive(Debug)]
pub(crate) struct PendingEdit {
    edits: Arc<[v1::SpecEdit]>,
    author: String,
    reply: oneshot::Sender<WriteResult>,
}

/// Returns the name of the replaced file if `edits` are a valid feed update.
pub(super) fn feed_file(edits: &[v1::SpecEdit]) -> Option<&str> {
    match edits {
        [edit] if edit.feed && edit.action() == Action::Put && !edit.file.is_empty() => {
            Some(&edit.file)
        }
        _ => None,
    }
}

impl SpecWriter {
    /// Applies `edits` to the newest spec. `origin` selects the checks that the edited spec must pass.
    ///
    /// If `expected` is given, the call fails if the spec has changed since that revision. Changes to teams' parts do
    /// not count.
    pub(crate) async fn edit(
        &self,
        edits: &Arc<[v1::SpecEdit]>,
        origin: SpecOrigin,
        expected: Option<Revision>,
        mut intent: WriteIntent,
    ) -> Result<WriteResult, Failure> {
        let is_feed_update = edits.iter().any(|edit| edit.feed);
        if is_feed_update && feed_file(edits).is_none() {
            let problem = "a feed update must put a file, and be the only edit of its request";
            return Err(Failure::invalid("feed", problem));
        }

        // A batch is committed with default options. A call therefore cannot be batched if it has an expected revision
        // or a comment, is forced or watched, or skips the routing tests. A feed update also needs its own revision, so that a
        // rollback can keep the update while it undoes other edits.
        let can_batch = expected.is_none()
            && !is_feed_update
            && intent.comment.is_empty()
            && !intent.force
            && intent.watch.is_none()
            && origin != SpecOrigin::Untested;
        if intent.comment.is_empty() {
            intent.comment = describe_edits(edits);
        }

        // Queue the call before waiting for the lock, so that an earlier call can include it in a batch.
        let (sender, mut receiver) = oneshot::channel();
        if can_batch {
            self.pending_edits.lock().push(PendingEdit {
                edits: Arc::clone(edits),
                author: intent.author.clone(),
                reply: sender,
            });
        }
        let _lock = self.edit_lock.lock().await;
        // While this call waited for the lock, an earlier call may have committed these edits in a batch.
        let mut written = receiver.try_recv().ok();
        if written.is_none() && can_batch {
            written = self.commit_batch(&intent.author, edits).await;
        }
        let mut written = match written {
            Some(written) => written,
            None => self.commit_edits(edits, origin, expected, intent).await?,
        };
        written.warnings.extend(self.override_warnings(edits));
        Ok(written)
    }

    /// Dequeues the other pending calls of `author`, in arrival order. The current call is recognised by the address of
    /// its `edits`.
    fn take_pending(&self, author: &str, edits: &Arc<[v1::SpecEdit]>) -> Vec<PendingEdit> {
        let mut pending = self.pending_edits.lock();
        // Remove the current call and any cancelled calls from the queue.
        pending.retain(|call| !Arc::ptr_eq(&call.edits, edits) && !call.reply.is_closed());
        let mut taken = 0;
        let belongs_in_batch = |call: &mut PendingEdit| {
            let is_taken = call.author == author && taken < MAX_BATCH_SIZE;
            taken += usize::from(is_taken);
            is_taken
        };
        pending.extract_if(.., belongs_in_batch).collect()
    }

    /// Commits `edits` together with the pending calls of `author`, and replies to those calls.
    ///
    /// Returns `None` if no other call is pending or the batch fails. Each call is then committed separately, so an
    /// invalid edit fails only its own call.
    async fn commit_batch(&self, author: &str, edits: &Arc<[v1::SpecEdit]>) -> Option<WriteResult> {
        let others = self.take_pending(author, edits);
        if others.is_empty() {
            return None;
        }
        let batch = others.iter().flat_map(|call| call.edits.iter());
        let batch: Arc<[_]> = edits.iter().chain(batch).cloned().collect();
        let (force, skip_tests) = (false, false);
        let intent = WriteIntent::new(author.to_owned(), describe_edits(&batch), force);
        let origin = SpecOrigin::to_apply(skip_tests);
        let written = self.commit_edits(&batch, origin, None, intent).await.ok()?;
        for call in others {
            // If the caller has disconnected, its edit is still committed, as if the response had been lost.
            let _ = call.reply.send(written.clone());
        }
        Some(written)
    }

    /// Applies `edits` to the newest spec and commits the result. Retries after a conflict, unless `expected` is given.
    async fn commit_edits(
        &self,
        edits: &Arc<[v1::SpecEdit]>,
        origin: SpecOrigin,
        expected: Option<Revision>,
        intent: WriteIntent,
    ) -> Result<WriteResult, Failure> {
        let mut attempts_left = MAX_ATTEMPTS;
        loop {
            attempts_left -= 1;
            self.fleet.require_leader()?;
            let current = self.fleet.specs.document();
            let after_parts = |expected| after_part_changes(&self.fleet, expected);
            let expect = match (&current, expected.map(after_parts).transpose()?) {
                (current, None) => Expect::unchanged(current.as_deref()),
                (Some(current), Some(revision)) => Expect::Revision(revision).narrowed_to(current),
                (None, Some(_)) => return Err(Failure::NoSpec),
            };

            let text = current.as_deref().map_or(EMPTY_SPEC, Document::body);
            let edited = self.validator.files.edit(text, edits).await?;
            let edited = edited.map_err(|failure| match failure {
                // If the fleet has no spec at all, report that instead of an unknown backend, server or load balancer.
                Failure::InvalidArgument {
                    field: field @ ("backend" | "server" | "load_balancer"),
                    ..
                } if current.is_none() => Failure::invalid(field, Failure::NoSpec.to_string()),
                failure => failure,
            })?;
            let spec = self.validate(&edited.text, origin, &intent).await?;
            match self
                .commit(spec, CommitCause::Edits(edits), expect, intent.clone())
                .await
            {
                // Another write came first. Apply the edits again, to the new spec.
                Err(error) if error.is_conflict() && expected.is_none() && attempts_left > 0 => {}
                written => return written,
            }
        }
    }

    /// Warns about each edit that sets the weight of a server with a weight override. The override takes precedence.
    fn override_warnings(&self, edits: &[v1::SpecEdit]) -> Vec<Diagnostic> {
        let overrides = self.fleet.overrides.newest().value;
        let updates = edits.iter().filter(|edit| edit.action() == Action::Set);
        let warnings = updates.filter_map(|edit| {
            let path = format!("{}/{}", edit.backend, edit.server);
            let server_override = overrides.servers.get(&path.parse().ok()?)?;
            let weight = server_override
                .weight
                .filter(|_| edit.fields.contains("weight"))?;
            let message = format!(
                "{path} keeps weight {weight} because of an override by {}; run `hafleet server \
                 weight {path}` to remove the override",
                server_override.provenance.author
            );
            Some(Diagnostic::new("", message))
        });
        warnings.collect()
    }
}
