//! Small changes to the fleet's spec, each made to the newest one.
//!
//! One is made after the other, so that none is refused for another's. Those that come while one is being made, from the same caller,
//! become one revision together.

use std::sync::Arc;

use hafleet_api::call::Intent;
use hafleet_api::v1::spec_edit::Action;
use hafleet_api::{Failure, v1};
use hafleet_cluster::Expect;
use hafleet_dataplane::SpecOrigin;
use hafleet_model::spec::Finding;
use hafleet_model::{Document, Revision};
use hafleet_state::Written;
use tokio::sync::oneshot;

use super::{Cause, SpecWriter};
use crate::edit::describe_edits;

/// So often a change is made anew because another write came between.
const ATTEMPTS: usize = 5;
/// What the first spec of a fleet is made of.
pub const EMPTY: &str = "version: 1\n";
/// The most calls that become one revision.
const TOGETHER: usize = 64;

/// A call that whoever has its turn may answer as well.
#[derive(Debug)]
pub(crate) struct Waiting {
    edits: Arc<[v1::SpecEdit]>,
    author: String,
    answer: oneshot::Sender<Written>,
}

impl SpecWriter {
    /// Applies `edits` to the newest spec, which must be the revision `expected` if one is given.
    pub(crate) async fn edit(
        &self,
        edits: &Arc<[v1::SpecEdit]>,
        origin: SpecOrigin,
        expected: Option<Revision>,
        mut intent: Intent,
    ) -> Result<Written, Failure> {
        // Only a call without options can share a revision with others.
        let is_plain = expected.is_none()
            && intent.comment.is_empty()
            && !intent.force
            && origin != SpecOrigin::Untested;
        if intent.comment.is_empty() {
            intent.comment = describe_edits(edits);
        }
        let (answer, mut answered) = oneshot::channel();
        if is_plain {
            self.waiting.lock().push(Waiting {
                edits: Arc::clone(edits),
                author: intent.author.clone(),
                answer,
            });
        }
        let _lock = self.edit_lock.lock().await;
        let mut written = answered.try_recv().ok();
        if written.is_none() && is_plain {
            written = self.make_together(&intent.author, edits).await;
        }
        let mut written = match written {
            Some(written) => written,
            None => self.make(edits, origin, expected, intent).await?,
        };
        written.warnings.extend(self.hidden(edits));
        Ok(written)
    }

    /// The calls of `author` that wait, in the order in which they came, without the one with `edits` itself.
    fn take_waiting(&self, author: &str, edits: &Arc<[v1::SpecEdit]>) -> Vec<Waiting> {
        let mut waiting = self.waiting.lock();
        // Who has gone away gets nothing.
        waiting.retain(|call| !Arc::ptr_eq(&call.edits, edits) && !call.answer.is_closed());
        let mut taken = 0;
        let is_taken = |call: &mut Waiting| {
            let is_taken = call.author == author && taken < TOGETHER;
            taken += usize::from(is_taken);
            is_taken
        };
        waiting.extract_if(.., is_taken).collect()
    }

    /// Makes `edits` and those of the calls of `author` that wait, and answers these. None where there are no others, or where one of
    /// them cannot be had: then each is made alone, and none is refused for another's fault.
    async fn make_together(&self, author: &str, edits: &Arc<[v1::SpecEdit]>) -> Option<Written> {
        let others = self.take_waiting(author, edits);
        if others.is_empty() {
            return None;
        }
        let all = others.iter().flat_map(|call| call.edits.iter());
        let all: Arc<[_]> = edits.iter().chain(all).cloned().collect();
        let intent = Intent::new(author.to_owned(), describe_edits(&all), false);
        let origin = SpecOrigin::to_apply(false);
        let written = self.make(&all, origin, None, intent).await.ok()?;
        for call in others {
            // Who is not there any more has its change all the same, as if the answer had been lost.
            let _ = call.answer.send(written.clone());
        }
        Some(written)
    }

    /// Makes `edits` to the newest spec, which is to be the revision `expected` if one is given; to an empty one where there is none
    /// yet.
    async fn make(
        &self,
        edits: &Arc<[v1::SpecEdit]>,
        origin: SpecOrigin,
        expected: Option<Revision>,
        intent: Intent,
    ) -> Result<Written, Failure> {
        let mut attempts = ATTEMPTS;
        loop {
            attempts -= 1;
            self.fleet.expect_leader()?;
            let current = self.fleet.specs.document();
            let expect = match (&current, expected) {
                (Some(current), _) => Expect::Revision(expected.unwrap_or(current.revision())),
                (None, None) => Expect::Absent,
                (None, Some(_)) => return Err(Failure::NoSpec),
            };
            let text = current.as_deref().map_or(EMPTY, Document::body);
            let edited = self.validator.files.edit(text, edits).await?;
            let edited = edited.map_err(|failure| match failure {
                // What it names is not there, as nothing is.
                Failure::InvalidArgument {
                    field: field @ ("backend" | "server" | "load_balancer"),
                    ..
                } if current.is_none() => Failure::invalid(field, Failure::NoSpec.to_string()),
                failure => failure,
            })?;
            let spec = self.validate(&edited.text, origin, &intent).await?;
            match self
                .commit(spec, Cause::Edits(edits), expect, intent.clone())
                .await
            {
                Err(error) if error.is_conflict() && expected.is_none() && attempts > 0 => {}
                written => return written,
            }
        }
    }

    /// What operators have asked of servers by hand, and that hides what `edits` set.
    fn hidden(&self, edits: &[v1::SpecEdit]) -> Vec<Finding> {
        let overrides = self.fleet.overrides.newest().value;
        let set = edits.iter().filter(|edit| edit.action() == Action::Set);
        let hidden = set.filter_map(|edit| {
            let path = format!("{}/{}", edit.backend, edit.server);
            let asked = overrides.servers.get(&path.parse().ok()?)?;
            let weight = asked.weight.filter(|_| edit.fields.contains("weight"))?;
            let message = format!(
                "{path} keeps weight {weight} because of an override by {}; run `hafleet server \
                 weight {path}` to remove the override",
                asked.provenance.author
            );
            Some(Finding::new("", message))
        });
        hidden.collect()
    }
}
