//! Keeps a binary that lacks a feature from leading a fleet whose spec needs that feature.

use hafleet_model::{DocumentKind, Stamp};

use crate::features::Features;
use crate::node::documents::Documents;

/// The revisions of the spec and of the overrides, which hold the canary spec.
type Revisions = [Option<Stamp>; 2];

/// Compares the fleet's spec and the canary spec with this binary's features.
pub(crate) struct FeatureCheck {
    features: Features,
    documents: Documents,
    /// The last result. Gossip triggers a check far more often than the documents change.
    cached: Option<(Revisions, Option<String>)>,
}

impl FeatureCheck {
    pub(crate) fn new(features: Features, documents: Documents) -> Self {
        Self {
            features,
            documents,
            cached: None,
        }
    }

    /// Returns the reason why this binary must not lead, if a feature is missing.
    pub(super) fn missing(&mut self) -> Option<String> {
        if self.features.is_complete() {
            return None;
        }
        let cluster = self.documents.overrides.cluster();
        let revisions = [DocumentKind::Spec, DocumentKind::Overrides].map(|kind| {
            let newest = cluster.document(kind);
            let newest = newest.borrow();
            newest.as_ref().map(|document| document.stamp())
        });
        self.cached.take_if(|(cached, _)| *cached != revisions);
        if self.cached.is_none() {
            self.cached = Some((revisions, self.check()));
        }
        self.cached.as_ref()?.1.clone()
    }

    fn check(&self) -> Option<String> {
        let specs = &self.documents.specs;
        let canary = self.documents.rollout();
        let canary = canary.and_then(|(_, text)| specs.read_text(&text).ok());
        let mut loaded = specs.newest().into_iter().chain(canary);
        let findings = loaded.find_map(|loaded| self.features.check(&loaded).err())?;
        let first = findings.0.first()?;
        Some(format!("the spec {}", first.message))
    }
}
