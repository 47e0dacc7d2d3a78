//! Builds and reports the candidate spec that this node runs as a canary (see [`hafleet_model::rollout`]).
//!
//! The overrides store the candidate as a patch to the fleet's spec. A node can also run a *local configuration*: a spec
//! that an operator has set for this node only. [`SpecSubstitute`] covers both cases.

use std::sync::Arc;

use hafleet_model::report::{CanaryState, LocalConfiguration};
use hafleet_model::rollout::{DesiredConfig, Rollout, desired_config};
use hafleet_model::{Digest, Document, DocumentKind, Header, Revision, RevisionId};
use hafleet_state::Outcome;

use crate::local_config::LocalConfig;
use crate::renderer::Renderer;

impl Renderer {
    /// Returns the candidate that this node must run instead of `spec`, if any. The returned document is never stored
    /// or replicated. `cached` is the previous result, and is reused if the candidate has not changed.
    pub(crate) fn candidate(
        &self,
        spec: &Document,
        cached: Option<&Arc<Document>>,
    ) -> Option<(Arc<Document>, Arc<Rollout>)> {
        let newest_overrides = self.fleet.overrides.newest();
        let node = &self.inspector.node().id;
        let now_ms = newest_overrides.clock.now_ms();
        let digest = spec.revision_id().digest;
        // The caller has already checked that this node has no local configuration.
        let has_local_config = false;
        let DesiredConfig::Candidate(patch) = desired_config(
            has_local_config,
            digest,
            &newest_overrides.value,
            now_ms,
            node,
        ) else {
            return None;
        };
        let candidate_digest = patch.result;
        let rollout = newest_overrides.value.rollout.clone()?;
        if let Some(cached) =
            cached.filter(|cached| cached.revision_id().digest == candidate_digest)
        {
            return Some((Arc::clone(cached), rollout));
        }
        // The candidate's attached files are replicated with the overrides document.
        let overrides = self.fleet.overrides.document();
        let provenance = &rollout.provenance;
        let header = Header {
            kind: DocumentKind::Spec,
            id: RevisionId {
                // `LOCAL` is the placeholder for any spec that is not in the fleet's history, including a candidate.
                revision: Revision::LOCAL,
                digest: candidate_digest,
            },
            parent: None,
            author: provenance.author.clone(),
            comment: provenance.comment.clone(),
            written_at_ms: provenance.since_ms,
            fleet_id: None,
            attachments: overrides
                .as_ref()
                .map(|overrides| overrides.header().attachments.clone())
                .unwrap_or_default(),
        };
        let document = Document::new(header, patch.apply(spec.body())?).ok()?;
        let document = match overrides {
            Some(overrides) => document.with_attachments(overrides.attachments()),
            None => document,
        };
        Some((Arc::new(document), rollout))
    }
}

/// The spec that this node runs instead of the fleet's spec.
#[derive(Debug, Clone)]
pub(crate) enum SpecSubstitute {
    Local(Arc<LocalConfig>),
    /// The node is a canary for the candidate with this digest.
    Canary(Digest, Arc<Rollout>),
}

impl SpecSubstitute {
    /// Returns the fields of the node's report that describe this substitute. `outcome` is the result of applying it.
    /// `running_candidate` is the digest of the candidate that HAProxy runs.
    ///
    /// A canary has no local configuration, but still reports a [`LocalConfiguration`]. Peers and API clients
    /// would otherwise assume that the node runs the fleet's spec.
    pub(crate) fn report(
        &self,
        outcome: &Outcome,
        running_candidate: Option<Digest>,
    ) -> (LocalConfiguration, Option<CanaryState>) {
        let error = match outcome {
            Outcome::Failed(error) => Some(error.clone()),
            _ => None,
        };
        match self {
            Self::Local(local_config) => (local_config.report(error), None),
            Self::Canary(candidate, rollout) => {
                let provenance = &rollout.provenance;
                let local_config = LocalConfiguration {
                    author: provenance.author.clone(),
                    comment: "canary of a rollout in progress".to_owned(),
                    since_ms: provenance.since_ms,
                    error,
                };
                let is_running = running_candidate == Some(*candidate);
                (
                    local_config,
                    Some(CanaryState {
                        candidate: *candidate,
                        is_running,
                    }),
                )
            }
        }
    }
}
