//! Builds and reports the candidate spec that this node runs as a canary (see [`hafleet_model::rollout`]).

use std::sync::Arc;

use hafleet_model::report::{OwnConfiguration, Tries};
use hafleet_model::rollout::{Rollout, Wanted, wanted};
use hafleet_model::{Digest, Document, DocumentKind, Header, Revision, Stamp};
use hafleet_state::Outcome;

use crate::local_config::LocalConfig;
use crate::renderer::Renderer;

impl Renderer {
    /// Returns the candidate that this node must run instead of `spec`, as a synthetic document that is never stored or
    /// replicated. Reuses `cached`, the previous result, if the candidate has not changed.
    pub(crate) fn candidate(
        &self,
        spec: &Document,
        cached: Option<&Arc<Document>>,
    ) -> Option<(Arc<Document>, Arc<Rollout>)> {
        let stored = self.fleet.overrides.newest();
        let node = &self.inspector.node().id;
        let now_ms = stored.clock.now_ms();
        let digest = spec.stamp().digest;
        let Wanted::Candidate(change) = wanted(false, digest, &stored.value, now_ms, node) else {
            return None;
        };
        let rollout = stored.value.rollout.clone()?;
        if let Some(cached) = cached.filter(|cached| cached.stamp().digest == change.makes) {
            return Some((Arc::clone(cached), rollout));
        }
        let files = self.fleet.overrides.document();
        let provenance = &rollout.provenance;
        let header = Header {
            kind: DocumentKind::Spec,
            stamp: Stamp {
                revision: Revision::OWN,
                digest: change.makes,
            },
            parent: None,
            author: provenance.author.clone(),
            comment: provenance.comment.clone(),
            written_at_ms: provenance.since_ms,
            origin: None,
            kept: files
                .as_ref()
                .map(|files| files.header().kept.clone())
                .unwrap_or_default(),
        };
        let document = Document::new(header, change.apply(spec.body())?).ok()?;
        let document = match files {
            Some(files) => document.with(files.texts()),
            None => document,
        };
        Some((Arc::new(document), rollout))
    }
}

/// The reason why this node does not run the fleet's spec.
#[derive(Debug, Clone)]
pub(crate) enum Apart {
    /// The node has a local configuration.
    Own(Arc<LocalConfig>),
    /// The node is a canary for the candidate with this digest.
    Tries(Digest, Arc<Rollout>),
}

impl Apart {
    /// Builds the gossip report for an apply that ended with `outcome`. `running_candidate` is the candidate that
    /// HAProxy runs. A canary also reports a local configuration, for older agents that do not support rollouts.
    pub(crate) fn report(
        &self,
        outcome: &Outcome,
        running_candidate: Option<Digest>,
    ) -> (OwnConfiguration, Option<Tries>) {
        let error = match outcome {
            Outcome::Failed(error) => Some(error.clone()),
            _ => None,
        };
        match self {
            Self::Own(local_config) => (local_config.report(error), None),
            Self::Tries(spec, rollout) => {
                let provenance = &rollout.provenance;
                let local_config = OwnConfiguration {
                    author: provenance.author.clone(),
                    comment: "canary of a rollout in progress".to_owned(),
                    since_ms: provenance.since_ms,
                    error,
                };
                let is_running = running_candidate == Some(*spec);
                (local_config, Some(Tries { spec: *spec, runs: is_running }))
            }
        }
    }
}
