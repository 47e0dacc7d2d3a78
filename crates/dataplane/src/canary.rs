//! The spec that some nodes run before the others, as this node has it ([`hafleet_model::rollout`]).

use std::sync::Arc;

use hafleet_model::report::{OwnConfiguration, Tries};
use hafleet_model::rollout::{Rollout, Wanted, wanted};
use hafleet_model::{Digest, Document, DocumentKind, Header, Revision, Stamp};
use hafleet_state::Outcome;

use crate::local_config::LocalConfig;
use crate::renderer::Renderer;

impl Renderer {
    /// The candidate that this node runs in place of `spec`, in the form of a document, which none is. `last` is the one before, which
    /// is mostly the same.
    pub(crate) fn candidate(
        &self,
        spec: &Document,
        last: Option<&Arc<Document>>,
    ) -> Option<(Arc<Document>, Arc<Rollout>)> {
        let stored = self.fleet.overrides.newest();
        let node = &self.inspector.node().id;
        let now_ms = stored.clock.now_ms();
        let digest = spec.stamp().digest;
        let Wanted::Candidate(change) = wanted(false, digest, &stored.value, now_ms, node) else {
            return None;
        };
        let rollout = stored.value.rollout.clone()?;
        if let Some(last) = last.filter(|last| last.stamp().digest == change.makes) {
            return Some((Arc::clone(last), rollout));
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

/// Why this node runs something else than the fleet's spec.
#[derive(Debug, Clone)]
pub(crate) enum Apart {
    /// It has a configuration of its own.
    Own(Arc<LocalConfig>),
    /// It is one of those that run a candidate: the one with this digest.
    Tries(Digest, Arc<Rollout>),
}

impl Apart {
    /// What others are told of it, where bringing HAProxy to it had this `outcome`. `runs` is the candidate that HAProxy runs. Agents
    /// that know no candidates are told of a configuration of the node's own.
    pub(crate) fn report(
        &self,
        outcome: &Outcome,
        runs: Option<Digest>,
    ) -> (OwnConfiguration, Option<Tries>) {
        let error = match outcome {
            Outcome::Failed(error) => Some(error.clone()),
            _ => None,
        };
        match self {
            Self::Own(own) => (own.report(error), None),
            Self::Tries(spec, rollout) => {
                let provenance = &rollout.provenance;
                let own = OwnConfiguration {
                    author: provenance.author.clone(),
                    comment: "canary of a rollout in progress".to_owned(),
                    since_ms: provenance.since_ms,
                    error,
                };
                let runs = runs == Some(*spec);
                (own, Some(Tries { spec: *spec, runs }))
            }
        }
    }
}
